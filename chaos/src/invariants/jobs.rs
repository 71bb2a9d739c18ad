//! I22: a consumer over a filter delivers every job of its rooms, also of later rooms and also after it was a dead letter.
//! I23: a room stores each message id once.

use crate::history::History;
use crate::invariants::Violation;

const DELIVERED: &str = "I22 a consumer over a filter delivers every job";
const ONCE: &str = "I23 a message id is stored once";

/// Fails if an id is at two places, or if a job of a room that still exists was never done.
pub fn check(history: &History) -> Result<(), Violation> {
    let jobs = &history.jobs;
    for ((room, id), sequences) in &jobs.places {
        if sequences.len() > 1 {
            return Err(Violation { invariant: ONCE, what: format!("{id} is at {sequences:?} in {room}") });
        }
        let is_due = jobs.due.contains(&(*room, id.clone())) && !jobs.removed.contains(room);
        if let Some(sequence) = sequences.iter().find(|sequence| is_due && !jobs.done.contains(&(*room, **sequence))) {
            return Err(Violation {
                invariant: DELIVERED,
                what: format!("{id}, at {sequence} in {room}, was never done"),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::RoomId;

    use super::*;

    const ROOM: RoomId = RoomId([1; 16]);

    #[test]
    fn catches_an_id_at_two_places() {
        let mut history = History::default();
        history.jobs.places.insert((ROOM, "job-1".into()), [3, 5].into());
        assert_eq!(check(&history).unwrap_err().invariant, ONCE);
    }

    #[test]
    fn catches_a_job_that_is_left_unless_its_room_was_removed() {
        let mut history = History::default();
        history.jobs.places.insert((ROOM, "job-1".into()), [3].into());
        assert_eq!(check(&history), Ok(()), "the workers may still get to it");
        history.jobs.due.insert((ROOM, "job-1".into()));
        assert_eq!(check(&history).unwrap_err().invariant, DELIVERED);
        history.jobs.removed.insert(ROOM);
        assert_eq!(check(&history), Ok(()));
    }
}
