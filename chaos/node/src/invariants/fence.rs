//! I6 (P6): once a user's access is gone, they receive nothing that was published later until they get it back, on any
//! node, on streams already open.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{History, Overheard};

const INVARIANT: &str = "I6 a user without access receives nothing newer";

/// Fails if the user received a message that they may not have.
pub fn check(history: &History) -> Result<(), Violation> {
    let began: BTreeMap<u64, u64> = history.publishes.iter().map(|publish| (publish.body, publish.began)).collect();
    for Overheard { node, body, at } in &history.fences.overheard {
        let Some(began) = began.get(body) else { continue };
        let lost =
            history.fences.lost.iter().find(|(from, until)| from < began && until.is_none_or(|until| *at < until));
        if let Some((from, _)) = lost {
            return Err(Violation {
                invariant: INVARIANT,
                what: format!(
                    "through {node} the user got message {body:016x} at {at} ns, published at {began} ns, though access \
                     was gone since {from} ns"
                ),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::{honest, publish};

    /// Message 5 is published at 500 ns.
    fn heard(at: u64, lost: (u64, Option<u64>)) -> Result<(), Violation> {
        let mut history = honest();
        history.fences.overheard.push(Overheard { node: "n1".into(), body: publish(5).body, at });
        history.fences.lost.push(lost);
        check(&history)
    }

    #[test]
    fn passes_what_was_published_before_or_read_afterwards() {
        assert_eq!(heard(520, (510, None)), Ok(()), "published before");
        assert_eq!(heard(700, (400, Some(650))), Ok(()), "access is back, and missed messages are read");
        assert_eq!(heard(520, (600, None)), Ok(()), "before access was lost");
    }

    #[test]
    fn catches_what_comes_through_the_fence() {
        assert!(heard(520, (400, None)).unwrap_err().what.contains("through n1"));
        assert!(heard(520, (400, Some(600))).is_err());
    }
}
