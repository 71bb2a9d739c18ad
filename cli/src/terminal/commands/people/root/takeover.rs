//! The list that `trust init --replace` shows when no admin of the access log hands the cluster over to the new root.

use unibus_client::Client;
use unibus_host::files::Root;
use unibus_proto::signed::sha256;
use unibus_trust::access::Effect;

use super::existing::describe_user;
use crate::base::exit::Result;
use crate::session::During;

/// Describes all access in the log of the `reported` root, because the new root's signature vouches for it. The list is
/// empty for an ordinary replacement, by an admin of that log who trusts its root as their `own`.
pub async fn describe(client: &Client, own: Option<Root>, reported: Root) -> Result<Vec<String>> {
    let log = client.unverified_access_log().await.during("read the access log")?;
    let caller = log.certified(&sha256(client.identity().user_key.as_bytes()));
    if log.head().height == 0 || (own == Some(reported) && caller.is_some_and(|caller| caller.is_admin)) {
        return Ok(Vec::new());
    }

    let mut lines = vec![
        "The new root takes over the access log, and vouches for all of it. Check these users, rooms and invitations:"
            .to_owned(),
    ];
    for key in log.users().map(|(_, user)| sha256(&user.user_key)).filter(|key| *key != reported.0) {
        lines.extend(log.certified(&key).map(|it| describe_user(&it.user, key, it.is_admin, &it.creates)));
    }
    for effect in log.history().into_iter().flat_map(|step| step.effects) {
        if let Effect::Room(room) = effect {
            lines.push(format!("  certified room {}", room.subject));
        }
    }
    lines.extend(log.invitations().map(|(user, open)| format!("  invitation of {user}, by {}", open.signer)));
    Ok(lines)
}
