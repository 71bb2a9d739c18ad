//! I5, consumers: a message is not handed out to requests made after its acknowledgement. The end of a run checks that
//! every message is handed out (`consumers.rs`).

use std::collections::BTreeMap;

use super::Violation;
use crate::history::History;

/// The name of the invariant.
pub const INVARIANT: &str = "I5 a consumer hands out each message until it is acknowledged";

/// Fails if a message was already done when a client asked and still got it, or is dead and reached no worker.
pub fn check(history: &History) -> Result<(), Violation> {
    if let Some(sequence) = history.dead_unseen.first() {
        let what = format!("sequence {sequence} is a dead letter, and no answer with it has arrived");
        return Err(Violation { invariant: INVARIANT, what });
    }
    let done: BTreeMap<u64, u64> = history.work_done.iter().copied().collect();
    let again = history.work.iter().find(|given| done.get(&given.sequence).is_some_and(|&done| done < given.asked));
    again.map_or(Ok(()), |given| {
        let what = format!(
            "sequence {} came again {} ns after it was done",
            given.sequence,
            given.asked - done[&given.sequence]
        );
        Err(Violation { invariant: INVARIANT, what })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Given;

    #[test]
    fn catches_what_comes_again_after_it_was_done() {
        let mut history = History { work: vec![Given { sequence: 4, asked: 10 }], ..History::default() };
        history.work_done = vec![(4, 12)];
        assert_eq!(check(&history), Ok(()), "the client had asked before");
        history.work.push(Given { sequence: 4, asked: 13 });
        assert!(check(&history).unwrap_err().what.contains("sequence 4"));
    }
}
