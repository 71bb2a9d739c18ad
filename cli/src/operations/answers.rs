//! The answer room `agent.NAME.to.USER`, in which an agent answers a user who has no inbox. The room is encrypted for
//! these two users, and whichever of them needs it first creates it.

use std::time::Duration;

use unibus_client::{ErrorCode, Unibus};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, RoomPolicy, RoomRole};

use crate::base::exit::{Failure, Result};
use crate::operations::people::user::KeyChanges;
use crate::session::During;

/// Maximum number of attempts to open the room for an agent's answers to a user, while the other of the two is still
/// creating it.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// Returns the subject of the room in which `agent` answers `user`.
///
/// If the user key of either has been replaced, the subject ends with a hash of both keys, and so names a new room. The
/// new key cannot read the earlier room, which may have no admin left to grant access.
pub async fn subject(bus: &Unibus, agent: &str, user: &str) -> Result<Subject> {
    let no_room = |why: String| Failure::local(format!("the answers of {agent} to {user} have no room: {why}"));
    let changes = KeyChanges::read(bus.client()).await?;
    let mut keys = Vec::new();
    let mut has_new_key = false;
    for name in [agent, user] {
        let handle: Handle = name.parse().map_err(|error| no_room(format!("{error}")))?;
        let found = bus.client().user(&handle).await.during(format!("look up {name}"))?;
        keys.extend_from_slice(&found.user_key);
        has_new_key |= changes.of(&found).is_some();
    }

    let suffix = if has_new_key { format!(".{}", hex::encode(&sha256(&keys)[..4])) } else { String::new() };
    format!("agent.{agent}.to.{user}{suffix}").parse().map_err(|error| no_room(format!("{error}")))
}

/// Returns the room in which `agent` answers `user`, and creates it if needed. `bus` must be signed in as one of the
/// two.
pub async fn ensure_answer_room(bus: &Unibus, agent: &str, user: &str) -> Result<Room> {
    let subject = subject(bus, agent, user).await?;
    let step = format!("open the room for answers, {subject}");
    let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    let mut attempts = 1;
    loop {
        match bus.room(subject.as_str()).await {
            Err(error) if error.code == ErrorCode::RoomNotFound => {}
            found => break found.map(drop).during(&step)?,
        }
        if bus.keys().check_new_room(&subject, policy).is_err() {
            // An admin cannot create this room in their place, because it must have no third member.
            let message = format!("{step}: this program's trust file would refuse the room; nothing was created");
            return Err(Failure::of_code(ErrorCode::Forbidden, message).remedy(format!(
                "in the trust file, allow the keys of {agent} and {user} in each rule under \"encrypted\" that covers the \
                 room, and delete any earlier room of this subject under \"rooms\""
            )));
        }
        match bus.client().create_room(&subject, policy).await {
            Err(error) if error.code == ErrorCode::AlreadyExists && attempts < ATTEMPTS_MAX => attempts += 1,
            made => break made.map(drop).during(&step)?,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }

    // Any user may have created a room with this subject.
    let (room, members) = bus.keys().room_with_members(&subject).await.during(&step)?;
    let stranger = members.iter().find(|member| member.user != agent && member.user != user);
    let found = match stranger {
        Some(stranger) => Some(format!("the member {}", stranger.user)),
        None => room.policy.is_none_or(|policy| !policy.encrypt).then(|| "a plaintext room".to_owned()),
    };
    if let Some(found) = found {
        let message = format!("{step}: found {found}, expected an encrypted room of {agent} and {user} alone");
        return Err(Failure::local(message).remedy(format!(
            "ask its admin to run `unibusctl room remove {subject}`; if they refuse, an admin of the cluster runs \
             `unibusctl user revoke USER` and then that removal with --force"
        )));
    }

    // A third user may have created the room, and left it.
    Box::pin(bus.keys().check_adoption(&subject)).await.during(&step)?;

    for name in [agent, user] {
        if members.iter().all(|member| member.user != name) {
            match bus.add_member(subject.as_str(), name, RoomRole::Member).await {
                // Another program has added the member meanwhile.
                Err(error) if error.code == ErrorCode::AlreadyExists => {}
                added => drop(added.during(&step)?),
            }
        }
    }
    Ok(room)
}
