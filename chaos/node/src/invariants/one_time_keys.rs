//! I7 (P8): a one-time key is handed out once, over any crash, retry and failover.

use std::collections::BTreeSet;

use super::Violation;
use crate::history::History;

const INVARIANT: &str = "I7 a one-time key is handed out once";

/// Fails if a key was handed out twice, or a repeated request got another one.
pub fn check(history: &History) -> Result<(), Violation> {
    if history.other_answers > 0 {
        let what = format!("{} requests were answered otherwise when they came again", history.other_answers);
        return Err(Violation { invariant: INVARIANT, what });
    }
    let mut taken = BTreeSet::new();
    match history.taken_keys.iter().find(|key| !taken.insert(**key)) {
        None => Ok(()),
        Some(twice) => Err(Violation { invariant: INVARIANT, what: format!("key {twice} was handed out twice") }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::honest;

    #[test]
    fn catches_a_key_with_two_takers() {
        let mut history = honest();
        history.taken_keys = vec![1, 3, 2];
        assert_eq!(check(&history), Ok(()));
        history.taken_keys.push(3);
        assert!(check(&history).unwrap_err().what.contains("key 3"));
        history = History { other_answers: 1, ..honest() };
        assert!(check(&history).unwrap_err().what.contains("answered otherwise"));
    }
}
