//! I16: a node that starts with an older copy of its directory is refused with that reason, or the resulting conflict
//! is reported, or nothing acknowledged is missing.

use super::Violation;
use crate::history::History;
use crate::history::old_copies::{Outcome, Start};

const INVARIANT: &str = "I16 an older copy of a directory undoes nothing unnoticed";

/// Fails if such a start lost acknowledged messages without a report.
pub fn check(history: &History) -> Result<(), Violation> {
    history.old_copies.starts.iter().try_for_each(check_start)
}

fn check_start(Start { node, outcome }: &Start) -> Result<(), Violation> {
    match outcome {
        Outcome::Refused | Outcome::Conflict => Ok(()),
        Outcome::Accepted { missing } => match missing.iter().next() {
            Some((room, (acknowledged, last))) => {
                let what = format!(
                    "n{node} came back with less, nobody objects, and room {room} ends at {last}: {acknowledged} was acknowledged"
                );
                Err(Violation { invariant: INVARIANT, what })
            }
            None => Ok(()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::{ROOM, honest};

    fn judged(outcome: Outcome) -> Result<(), Violation> {
        let mut history = honest();
        history.old_copies.starts.push(Start { node: unibus_proto::id::NodeId(1), outcome });
        check(&history)
    }

    #[test]
    fn catches_what_is_gone_without_a_word() {
        assert!(judged(Outcome::Accepted { missing: [(ROOM, (9, 4))].into() }).is_err());
    }

    #[test]
    fn accepts_a_refusal_a_named_conflict_and_a_copy_that_lacks_nothing() {
        assert_eq!(judged(Outcome::Refused), Ok(()));
        assert_eq!(judged(Outcome::Conflict), Ok(()));
        assert_eq!(judged(Outcome::Accepted { missing: Default::default() }), Ok(()));
    }
}
