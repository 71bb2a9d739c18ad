//! I19: a consumer with a key delivers a message only when all earlier ones with the same key are done. A room that keeps
//! messages until they are acknowledged takes none away before.

use std::collections::BTreeMap;

use crate::history::History;
use crate::history::in_order::Received;
use crate::invariants::Violation;

const INVARIANT: &str = "I19 messages with the same key come one after another";

/// Fails if a worker received a message while an earlier one with the same key was not acknowledged.
pub fn check(history: &History) -> Result<(), Violation> {
    if let Some(missed) = history.in_order.missed.first() {
        return Err(Violation { invariant: INVARIANT, what: format!("messages went before they were done: {missed}") });
    }
    let mut of_key: BTreeMap<&str, Vec<&Received>> = BTreeMap::new();
    for received in &history.in_order.received {
        of_key.entry(&received.key).or_default().push(received);
    }
    for (key, mut received) in of_key {
        received.sort_by_key(|received| received.sequence);
        // The latest time at which one of the earlier messages was still unfinished.
        let mut unfinished = (0, 0);
        for same in received.chunk_by(|one, other| one.sequence == other.sequence) {
            let sequence = same[0].sequence;
            if let Some(early) = same.iter().find(|received| received.at < unfinished.0) {
                let what =
                    format!("sequence {sequence} of {key:?} came at {} ns, before {} was done", early.at, unfinished.1);
                return Err(Violation { invariant: INVARIANT, what });
            }
            let done = history.in_order.ack_begun.get(&sequence).copied().unwrap_or(u64::MAX);
            unfinished = unfinished.max((done, sequence));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catches_a_message_that_overtakes_another_of_its_key() {
        let received = |key: &str, sequence, at| Received { key: key.into(), sequence, at };
        let mut history = History::default();
        history.in_order.received = vec![received("a", 1, 10), received("b", 2, 10), received("a", 3, 20)];
        history.in_order.ack_begun.insert(1, 15);
        assert_eq!(check(&history), Ok(()));
        history.in_order.ack_begun.insert(1, 21);
        assert!(check(&history).unwrap_err().what.contains("sequence 3 of \"a\" came at 20 ns, before 1 was done"));
        history.in_order.ack_begun.clear();
        assert!(check(&history).is_err(), "it was never done");
    }

    #[test]
    fn catches_messages_that_went_before_they_were_done() {
        let mut history = History::default();
        history.in_order.missed.push("plain on n2: 3".into());
        assert!(check(&history).unwrap_err().what.contains("plain on n2"));
    }
}
