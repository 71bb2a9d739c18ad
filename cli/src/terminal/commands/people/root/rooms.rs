//! Adds the user of the root of trust to the caller's existing rooms as their spare (second) admin.

use std::collections::BTreeSet;

use unibus_client::{Certified, Unibus};
use unibus_proto::subject::Subject;
use unibus_proto::v1::Room;

use crate::base::exit::Result;
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::session::During;
use crate::terminal::args::Global;
use crate::terminal::confirm_loss;

/// An upper bound of the size of the entry that adds a member, in bytes.
const MEMBER_ENTRY_BYTES: u64 = 4 << 10;

/// The outcome of offering to add the root of trust's user to the caller's rooms, as a second ("spare") admin.
#[derive(Default)]
pub struct SpareAdminOutcome {
    /// Subjects of the rooms to which the root of trust's user was added as a second admin.
    pub added: Vec<String>,
    /// Whether adding the second admin, or sharing a room's keys with that admin, failed in any room.
    pub has_failed: bool,
}

/// Offers to add the root of trust's user as a second ("spare") admin to the caller's rooms that lack that user. Lists
/// those rooms, and changes them if the caller agrees. `vacated` are the rooms that a replaced root has just left.
pub async fn offer_spare_admin(
    bus: &Unibus,
    root: &Certified,
    vacated: &[Subject],
    global: &Global,
    out: Output,
) -> Result<SpareAdminOutcome> {
    let mut offered = SpareAdminOutcome::default();
    let mut rooms = bus.client().rooms_without_spare_admin().await.during("list your rooms")?;
    rooms.retain(|subject| !is_scratch_room(subject.as_str()));
    if rooms.is_empty() {
        return Ok(offered);
    }

    let name = &root.user;
    let listed = bus.client().list_rooms(None).await.during("list your rooms")?;
    let full: BTreeSet<_> = listed.iter().filter(|room| is_full(room)).map(|room| room.subject.as_str()).collect();
    for subject in rooms.extract_if(.., |subject| full.contains(subject.as_str()) && !vacated.contains(subject)) {
        out.hint(format!(
            "note: {subject} gets no spare admin, because that entry would push out its oldest message; to add it anyway, \
             run: unibusctl room member add {subject} {name} --role admin"
        ));
    }
    if rooms.is_empty() {
        return Ok(offered);
    }

    let subjects: Vec<_> = rooms.iter().map(Subject::as_str).collect();
    out.notify(format!("your rooms that are to get the spare admin: {}", subjects.join(", ")));
    let consequence = format!(
        "{name} will be an admin of these rooms, and can read them, including all earlier messages that you can read"
    );
    if confirm_loss(global, out, &consequence, "add").is_err() {
        out.notify(format!(
            "these rooms stay as they are. To let {name} administer and read all of them, with their earlier messages, \
             run `unibusctl trust root \"$(unibusctl trust root)\" --yes`; for one, run `unibusctl room member add \
             SUBJECT {name} --role admin` and `unibusctl room member share SUBJECT {name} --all-history`"
        ));
        return Ok(offered);
    }

    for subject in subjects {
        let problem = match Box::pin(bus.add_spare_admin(subject)).await {
            Ok(None) => None,
            Ok(Some(added)) => {
                offered.added.push(subject.into());
                added.history.err().map(|error| (error, format!("share {subject} {name} --all-history")))
            }
            Err(error) if error.is_transient() => return Err(error).during(format!("add {name} to room {subject}")),
            Err(error) => Some((error, format!("add {subject} {name} --role admin"))),
        };
        if let Some((error, command)) = problem {
            out.warn(
                WarningCode::StepFailed
                    .with(format!("{subject}: {}\nleft to do: unibusctl room member {command}", error.message)),
            );
            offered.has_failed = true;
        }
    }
    out.hint(format!(
        "added {name} as an admin of {}, with the keys of earlier messages",
        count(offered.added.len() as u64, "room")
    ));
    Ok(offered)
}

/// Returns whether one more entry may make the room's limits delete a message. A work queue deletes none.
fn is_full(room: &Room) -> bool {
    let limits = room.policy.and_then(|policy| policy.retention).unwrap_or_default();
    let entries = (room.head + 1).saturating_sub(room.floor);
    let has_all_messages = limits.max_messages > 0 && entries >= limits.max_messages;
    let has_all_bytes = limits.max_bytes > 0 && room.size_bytes + MEMBER_ENTRY_BYTES > limits.max_bytes;
    !room.until_acked && (has_all_messages || has_all_bytes)
}
