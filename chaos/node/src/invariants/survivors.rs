//! I26: after a restore, a subscriber is told the cut and skips nothing, and the result of a lost job settles no other.
//! I27: after a restore, members read new encrypted messages, and a user whose removal was lost does not.

use crate::history::History;
use crate::history::survivors::Survived;
use crate::invariants::Violation;

const POSITIONS: &str = "I26 no position outlives a restore";
const KEYS: &str = "I27 after a restore, keys reach the members and nobody who was removed";

/// Fails if a client that has outlived a restore was misled.
pub fn check(history: &History) -> Result<(), Violation> {
    for Survived { cut, stored, told, read, unacked, member_reads, removed_reads } in &history.survivors {
        let broken = |invariant, what: String| Err(Violation { invariant, what });
        if *told != [*cut] || read != stored {
            let what =
                format!("a subscriber was told {told:?} and read {read:?}, expected the cut {cut} and {stored:?}");
            return broken(POSITIONS, what);
        }
        if *unacked as usize != stored.len() {
            return broken(POSITIONS, format!("{unacked} of {} jobs are left, although none was done", stored.len()));
        }
        if !member_reads {
            return broken(KEYS, "a member cannot open a new message".into());
        }
        if *removed_reads {
            return broken(KEYS, "a user who was removed after the backup opens a new message".into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(change: impl Fn(&mut Survived)) -> Option<&'static str> {
        let stored = vec![4, 5];
        let read = stored.clone();
        let mut survived =
            Survived { cut: 4, stored, told: vec![4], read, unacked: 2, member_reads: true, removed_reads: false };
        change(&mut survived);
        check(&History { survivors: vec![survived], ..History::default() }).err().map(|broken| broken.invariant)
    }

    #[test]
    fn catches_each_client_that_was_misled() {
        assert_eq!(judge(|_| ()), None);
        assert_eq!(judge(|survived| survived.told.clear()), Some(POSITIONS));
        assert_eq!(judge(|survived| survived.read = vec![5]), Some(POSITIONS));
        assert_eq!(judge(|survived| survived.unacked = 1), Some(POSITIONS));
        assert_eq!(judge(|survived| survived.member_reads = false), Some(KEYS));
        assert_eq!(judge(|survived| survived.removed_reads = true), Some(KEYS));
    }
}
