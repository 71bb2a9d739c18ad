//! I17: what was deleted does not come back, on any node. A consumer goes on where it was moved to, and delivers nothing
//! while it is paused.

use crate::history::History;
use crate::history::removals::{Deleted, Delivered, Seen};
use crate::invariants::Violation;

const INVARIANT: &str = "I17 what was deleted stays deleted";

/// Fails if a removed room or a purged message was found after the cluster had answered that it is gone.
pub fn check(history: &History) -> Result<(), Violation> {
    let removals = &history.removals;
    for seen in &removals.seen {
        let gone = removals.deleted.iter().find(|deleted| is_back(deleted, seen));
        if let Some(Deleted { room, below, at }) = gone {
            let Seen { node, asked, floor, .. } = seen;
            let was = below.map_or("removed".into(), |below| format!("purged below sequence {below}"));
            let what = format!("room {room} was {was} at {at} ns; at {asked} ns {node} has it from {floor} on");
            return Err(Violation { invariant: INVARIANT, what });
        }
    }
    match removals.delivered.iter().find(|delivered| is_wrong(delivered)) {
        Some(wrong) => Err(Violation { invariant: INVARIANT, what: format!("a consumer that was moved: {wrong:?}") }),
        None => Ok(()),
    }
}

fn is_back(deleted: &Deleted, seen: &Seen) -> bool {
    let is_there = deleted.below.is_none_or(|below| seen.floor < below);
    deleted.room == seen.room && deleted.at < seen.asked && is_there
}

fn is_wrong(delivered: &Delivered) -> bool {
    let Delivered { to, is_paused, first } = *delivered;
    first.is_some_and(|first| is_paused || first < to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::{ROOM, honest};

    fn seen(below: Option<u64>, asked: u64, floor: u64) -> Result<(), Violation> {
        let mut history = honest();
        history.removals.deleted.push(Deleted { room: ROOM, below, at: 10 });
        history.removals.seen.push(Seen { room: ROOM, node: "n1".into(), asked, floor });
        check(&history)
    }

    #[test]
    fn catches_what_comes_back() {
        assert_eq!((seen(Some(5), 11, 5), seen(None, 9, 0)), (Ok(()), Ok(())));
        assert!(seen(Some(5), 11, 4).unwrap_err().what.contains("purged below sequence 5"));
        assert!(seen(None, 11, 9).unwrap_err().what.contains("n1 has it"));
    }

    #[test]
    fn catches_a_consumer_that_goes_on_elsewhere_or_in_a_pause() {
        let delivered = |is_paused, first| {
            let mut history = honest();
            history.removals.delivered.push(Delivered { to: 4, is_paused, first });
            check(&history).is_ok()
        };
        assert!(delivered(true, None) && delivered(false, Some(4)) && delivered(false, None));
        assert!(!delivered(true, Some(4)) && !delivered(false, Some(3)));
    }
}
