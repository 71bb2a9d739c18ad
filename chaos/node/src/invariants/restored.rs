//! I18: a cluster that was restored from a backup keeps every promise to those who were answered before the backup
//! began: nothing is missing, nothing that was deleted comes back, no key is handed out again, replicas are equal.

use super::Violation;
use crate::history::History;

const INVARIANT: &str = "I18 a restored cluster has everything from before the backup";

/// Fails if the restored cluster breaks a promise.
pub fn check(history: &History) -> Result<(), Violation> {
    let broken = history.restored.as_deref().map(super::check).unwrap_or_default();
    match broken.into_iter().next() {
        Some(broken) => Err(Violation { invariant: INVARIANT, what: broken.to_string() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::removals::{Deleted, Seen};
    use crate::history::testing::{NODES, ROOM, honest};

    /// Judges a cluster that continues from a backup begun at `cut`, when its rooms end before sequence `end`.
    fn judge(cut: u64, end: u64, change: impl Fn(&mut History)) -> Result<(), Violation> {
        let whole = honest();
        let mut restored = whole.known_at(cut);
        restored.scans = whole.scans.clone();
        restored.floors = whole.floors.clone();
        restored.scans.values_mut().for_each(|entries| entries.retain(|entry| entry.sequence < end));
        change(&mut restored);
        check(&History { restored: Some(Box::new(restored)), ..whole })
    }

    #[test]
    fn catches_the_loss_of_what_was_acknowledged_before_and_of_nothing_later() {
        // Message 7 was acknowledged at 750 ns.
        assert_eq!(judge(751, 8, |_| ()), Ok(()));
        assert_eq!(judge(750, 7, |_| ()), Ok(()));
        assert!(judge(751, 7, |_| ()).unwrap_err().what.contains("I1 "));
    }

    #[test]
    fn catches_deleted_rooms_that_are_back_and_replicas_that_differ() {
        let is_back = |history: &mut History| {
            history.removals.deleted.push(Deleted { room: ROOM, below: None, at: 10 });
            history.removals.seen.push(Seen { room: ROOM, node: "n4".into(), asked: 900, floor: 0 });
        };
        assert!(judge(751, 8, is_back).unwrap_err().what.contains("I17 "));
        let differs = |history: &mut History| {
            history.scans.get_mut(&(NODES[0], ROOM)).unwrap().pop();
        };
        assert!(judge(0, 11, differs).unwrap_err().what.contains("I10 "));
    }
}
