//! Protects the root of trust's user during `apply`. It stays a user and a spare admin, whether or not the file lists
//! it.

use unibus_client::Client;
use unibus_proto::subject::Subject;

use super::file::{MemberRole, Org, Role, entries, get};
use super::plan::{Change, Plan};
use crate::base::exit::Result;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::root::warn_if_missing;
use crate::operations::state::abbreviated_names;
use crate::session::During;

const STEP: &str = "look up the root";

/// Makes sure that `apply` keeps the user who holds the cluster's root key (the root of trust), by adding that user and
/// its room memberships to `wanted`. Returns a message for each part of the file that conflicts with this.
pub async fn keep_root_user(client: &Client, present: &Org, wanted: &mut Org) -> Result<Vec<String>> {
    let mut unresolved = Vec::new();
    let Some(root) = client.root_certificate().await.during(STEP)? else { return Ok(unresolved) };
    let name = root.user.as_str();

    // The key in the file does not count, because the export of another cluster has that cluster's root.
    if let Some((users, known)) = wanted.users.as_mut().zip(get(&present.users, name))
        && let Some(listed) = users.insert(name.into(), known.clone())
        && (listed.revoked || listed.role == Some(Role::Member))
    {
        unresolved.push(format!("user {name} is the root, and stays an admin until: unibusctl trust init --replace"));
    }

    for (subject, room) in wanted.rooms.iter_mut().flatten() {
        let listed = get(&room.members, name).copied();
        let Some(known) = get(&present.rooms, subject) else {
            // A room whose file gives the root a lesser role must not begin with the root as an admin.
            room.private |= listed.is_some_and(|role| role != MemberRole::Admin);
            if root.is_spare_admin && subject.parse().is_ok_and(|it| room.settings().takes_spare_admin(&it)) {
                room.members.get_or_insert_default().insert(name.into(), MemberRole::Admin);
            }
            continue;
        };
        let Some(role) = get(&known.members, name).filter(|_| listed.is_none()) else { continue };
        if let Some(members) = &mut room.members {
            members.insert(name.into(), *role);
        }
        if room.private {
            unresolved.push(format!(
                "room {subject} is private in the file, but has the member {name}; run: unibusctl room member remove \
                 {subject} {name}"
            ));
        }
    }
    Ok(unresolved)
}

/// Marks as unresolved each planned change that would revoke the holder of the cluster's root key, or remove that user
/// from a room. This is for callers whose credentials lack the root, and who therefore have only a node's word for who
/// holds it.
pub async fn block_root_removals(client: &Client, plan: &mut Plan) -> Result<()> {
    let Some(root) = client.cluster_root().await.during(STEP)? else { return Ok(()) };
    let removes_root = |change: &mut Change| matches!(change, Change::Revoke { user } | Change::RemoveMember { user, .. } if *user == root.user);
    for change in plan.changes.extract_if(.., removes_root) {
        plan.unresolved.push(format!(
            "{change}: the nodes call this user the root, which `apply` keeps; run: unibusctl trust root FINGERPRINT"
        ));
    }
    Ok(())
}

/// Adds the spare admin (the default second admin of new rooms) to each room in the file that lacks it because the
/// room's creation was interrupted.
pub async fn add_missing_spare_admins(cx: &Context, present: &Org, wanted: &Org) -> Result<()> {
    let client = &cx.client;
    let Some(spare) = client.spare_admin().await.during(STEP)? else { return Ok(()) };
    for (subject, room) in entries(&wanted.rooms) {
        let is_alone = get(&present.rooms, subject).is_some_and(|known| entries(&known.members).count() == 1);
        let Some(subject) = subject.parse::<Subject>().ok().filter(|_| is_alone && !room.private) else { continue };
        match client.complete_room(&subject).await {
            Ok(true) => cx.notify(format!("note: finished the creation of room {subject} by adding {spare}")),
            Ok(false) => {}
            Err(error) => cx.warn(
                WarningCode::StepFailed.with(format!("room {subject} may lack the spare admin: {}", error.message)),
            ),
        }
    }
    Ok(())
}

/// Warns about users whose key or rights are not certified under the cluster's root of trust. `apply` certifies only
/// what it changes itself, because the rest of the file may have been exported from an unverified node.
pub async fn warn_of_uncertified(cx: &Context) {
    let client = &cx.client;
    warn_if_missing(cx).await;
    if client.root().is_none() {
        return;
    }
    let users = client.list_uncertified().await.unwrap_or_default();
    if !users.is_empty() {
        let names = abbreviated_names(users.iter().map(|it| &it.user), "unibusctl status");
        cx.warn(
            WarningCode::UserUncertified
                .with(format!("only the nodes vouch for the key or rights of {names}; run: unibusctl trust init")),
        );
    }
}
