//! I28 to I31, and I6 and I12 for values: the keys, locks and schedules of rooms.
//!
//! A room's changes give the order of its writes, so no checker has to search for one. The checkers prove that this
//! order explains everything that clients were told, and that it leads to the rows of every replica.

pub mod calls;
pub mod locks;
pub mod schedules;
pub mod watches;

use super::Violation;
use crate::history::History;
use crate::history::state::{Change, End, Room};

const ACCESS: &str = "I6 a removed member reads no value";
const SECRECY: &str = "I12 no node holds a value of an encrypted room";

/// Fails if a value has reached a node, or a member who was removed.
pub fn check_secrecy(history: &History) -> Result<(), Violation> {
    if let Some(file) = history.state.exposed.first() {
        return Err(Violation { invariant: SECRECY, what: format!("found one in {file}") });
    }
    in_each_room(history, ACCESS, |room| match room.reads_after_removal {
        0 => Ok(()),
        reads => Err(format!("{reads} reads were answered although they began after the removal")),
    })
}

/// Runs a check for each room, and names the room in its violation.
fn in_each_room(
    history: &History,
    invariant: &'static str,
    check: impl Fn(&Room) -> Result<(), String>,
) -> Result<(), Violation> {
    history.state.rooms.iter().try_for_each(|(subject, room)| {
        check(room).map_err(|what| Violation { invariant, what: format!("room {subject}: {what}") })
    })
}

/// Fails if a healed cluster has left a deadline of an entry with this prefix unhandled.
fn none_is_overdue(room: &Room, prefix: &str) -> Result<(), String> {
    match room.overdue.iter().find(|name| name.starts_with(prefix)) {
        Some(name) => Err(format!("the time of {name} is over, and a healed cluster has not acted on it")),
        None => Ok(()),
    }
}

fn changes_of<'a>(end: &'a End, name: &str) -> Vec<&'a Change> {
    end.changes.iter().filter(|change| change.name == name).collect()
}

/// The revision of the entry after a change; 0 if the change removes it.
fn revision_after(change: &Change) -> u64 {
    if change.value.is_some() { change.revision } else { 0 }
}

#[cfg(test)]
mod tests;
