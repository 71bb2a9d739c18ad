//! Warnings about the root of trust, its replacement in rooms, and the files that store the root and the head of its
//! access log beside an identity.

use std::path::Path;

use unibus_client::{Client, Error, Unibus};
use unibus_host::files::{KnownHead, Root};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, RoomRole};

use crate::base::exit::{Failure, Result};
use crate::base::warning::{Warning, WarningCode};
use crate::operations::Context;
use crate::session::{During, sealer};

/// The advice for a user who trusts a root that was replaced. It does not quote the new root's fingerprint, because that
/// would come from a node, which could lie.
pub const REPLACE_ROOT_ADVICE: &str = "ask an admin for the fingerprint that `unibusctl trust root` prints, and run: \
                                       unibusctl trust root FINGERPRINT --replace";

/// Warns if the cluster has another root of trust than the caller trusts. Errors are ignored, because this is only advice.
pub async fn warn_if_replaced(cx: &Context) {
    let Ok(Some(own)) = cx.client.find_root().await else { return };
    if matches!(cx.client.cluster_root().await, Ok(Some(reported)) if reported.fingerprint[..] != own.0) {
        let message = format!("the cluster reports another root than this device trusts; {REPLACE_ROOT_ADVICE}");
        cx.warn(WarningCode::RootMismatch.with(message));
    }
}

/// Returns a warning if `user` has the key of a former root of trust. Errors give `None`, because this is only advice.
pub async fn former_root_warning(client: &Client, user: &Handle) -> Option<Warning> {
    let found = client.user(user).await.ok()?;
    let is_former = client.is_former_root(sha256(&found.user_key)).await.unwrap_or(false);
    is_former.then(|| {
        WarningCode::FormerRoot.with(format!(
            "{user} is a replaced root, whose bundle may be lost or leaked. While it has access, whoever has that \
             bundle can use its role and read its rooms; to end that, run: unibusctl user revoke {user}"
        ))
    })
}

/// The result of removing a replaced root from the rooms that one user administers.
#[derive(Default)]
pub struct RootRemoval {
    /// The rooms that it was removed from.
    pub rooms: Vec<Subject>,
    /// True if it may remain in some room.
    pub has_failed: bool,
}

/// Removes the user of the `earlier` root of trust from the rooms that the user of `bus` administers.
///
/// `adder`, if given, first adds the current root to each of these rooms. A repeat after an interruption thus finds every
/// unfinished room by the earlier root.
pub async fn remove_replaced_root(
    cx: &Context,
    bus: &Unibus,
    earlier: Option<Root>,
    adder: Option<&Unibus>,
) -> Result<RootRemoval> {
    let mut removal = RootRemoval::default();
    let current = bus.client().find_root().await.during("look up the root")?;
    let is_replaced = |earlier: &Root| ![current, Some(Root::of(bus.identity()))].contains(&Some(*earlier));
    let Some(earlier) = earlier.filter(is_replaced) else { return Ok(removal) };
    let mut rooms = bus.client().list_rooms(None).await.during("list your rooms")?;
    rooms.retain(|room| room.own_role() == RoomRole::Admin);

    for subject in rooms.iter().filter_map(|room| room.subject.parse::<Subject>().ok()) {
        match Box::pin(replace_root_in_room(cx, bus, &subject, earlier, adder)).await {
            Ok(None) => {}
            Ok(Some(user)) => {
                cx.hint(format!("removed {user} from {subject}"));
                removal.rooms.push(subject);
            }
            Err(error) if error.is_transient() => {
                return Err(error).during(format!("remove the earlier root from room {subject}"));
            }
            Err(error) => {
                let user = name_of_root(bus.client(), earlier).await;
                let mut commands = vec![format!("unibusctl room member remove {subject} {user}")];
                // After a removal by hand, no command offers the new root to the room.
                commands.extend(spare_admin_commands(bus.client(), &subject).await);
                cx.warn_of_undone(WarningCode::FormerRoot.with(format!(
                    "the earlier root may remain in {subject}: {}\nrepeating this command does not remove it; left to \
                     do for an admin of the room:\n  {}",
                    error.message,
                    commands.join("\n  ")
                )));
                removal.has_failed = true;
            }
        }
    }
    Ok(removal)
}

/// Makes the new root the spare admin of `room`, as the service of `bus`. A failure that a repeat would not mend is
/// reported as undone work.
async fn add_new_root(
    cx: &Context,
    bus: &Unibus,
    room: &Subject,
    members: &[RoomMember],
) -> std::result::Result<(), Error> {
    let spare = Box::pin(bus.client().spare_admin()).await?;
    let is_admin = |user: &Handle| members.iter().any(|it| it.user == user.as_str() && it.role() == RoomRole::Admin);
    let added = match spare.filter(is_admin) {
        // An interrupted run may have added it without the keys.
        Some(spare) => Ok(Box::pin(bus.give_keys_to_spare_admin(room, &spare)).await.err()),
        None => Box::pin(bus.add_spare_admin(room.as_str())).await.map(|added| added?.history.err()),
    };
    let (error, steps_done) = match added {
        Ok(None) => return Ok(()),
        Ok(Some(error)) => (error, 1),
        Err(error) => (error, 0),
    };
    if error.is_transient() {
        return Err(error);
    }

    let commands: Vec<_> = spare_admin_commands(bus.client(), room).await.into_iter().skip(steps_done).collect();
    cx.warn_of_undone(WarningCode::StepFailed.with(format!(
        "{room}: the new root may lack its role or its keys: {}\nrepeating this command does not add them; once the \
         cause is mended, {} or another admin of the room runs:\n  {}",
        error.message,
        bus.identity().handle,
        commands.join("\n  ")
    )));
    Ok(())
}

/// Returns the name of the user with the key `root`, or a placeholder if the caller cannot look it up.
async fn name_of_root(client: &Client, root: Root) -> String {
    let users = client.list_users().await.unwrap_or_default();
    let holder = users.into_iter().find(|user| sha256(&user.user_key) == root.0);
    holder.map_or_else(|| "EARLIER_ROOT".to_owned(), |user| user.handle)
}

/// Returns the two commands that make the current root a room's spare admin: the first gives it the role, and the second
/// the keys. Returns none if the root is no spare admin.
async fn spare_admin_commands(client: &Client, subject: &Subject) -> Vec<String> {
    let user = match Box::pin(client.spare_admin()).await {
        Ok(Some(user)) => user.to_string(),
        Ok(None) => return Vec::new(),
        Err(_) => "NEW_ROOT".to_owned(),
    };
    vec![
        format!("unibusctl room member add {subject} {user} --role admin"),
        format!("unibusctl room member share {subject} {user} --all-history"),
    ]
}

/// Removes the member with the key `root` from a room, after `adder` has added the new root. Returns that member if there
/// was one.
async fn replace_root_in_room(
    cx: &Context,
    bus: &Unibus,
    subject: &Subject,
    root: Root,
    adder: Option<&Unibus>,
) -> std::result::Result<Option<Handle>, Error> {
    let members = bus.members(subject.as_str()).await?;
    let holder = members.iter().find(|member| member.key_fingerprint[..] == root.0);
    let Some(user) = holder.and_then(|member| member.user.parse().ok()) else { return Ok(None) };
    if let Some(adder) = adder {
        Box::pin(add_new_root(cx, adder, subject, &members)).await?;
    }
    bus.client().remove_replaced_root(subject, &user).await?;
    Ok(Some(user))
}

/// Saves the cluster's root of trust, if there is one, in a file next to the identity file `identity`.
pub fn save_beside(identity: &Path, root: Option<Root>) -> Result<()> {
    let Some(root) = root else { return Ok(()) };
    root.save_beside(identity).map_err(|error| Failure::local(format!("save the root: {error}")))
}

/// Saves the head of the access log, if it has begun, in a file next to the identity file `identity`.
pub fn save_head_beside(identity: &Path, head: Option<KnownHead>) -> Result<()> {
    let Some(head) = head else { return Ok(()) };
    head.save_beside(identity).map_err(|error| Failure::local(format!("save the head of the access log: {error}")))
}

/// Gives the new identity file `identity` the caller's head of the access log, and returns that head. No node can then
/// hide an earlier change of access from the new device.
pub async fn pass_head_on(caller: &Client, identity: &Path) -> Result<Option<KnownHead>> {
    let head = sealer(caller.clone())?.access_head().await.during("read the access log")?;
    save_head_beside(identity, head).map(|()| head)
}
