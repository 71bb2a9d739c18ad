//! Checkers of the promises, one file each, over one history.

pub mod acked_durable;
pub mod consumers;
pub mod ephemeral;
pub mod erasures;
pub mod fence;
pub mod healing;
pub mod in_order;
pub mod keyrings;
pub mod log_time;
pub mod monotonic_reads;
pub mod no_phantom;
pub mod old_copies;
pub mod one_time_keys;
pub mod producer_order;
pub mod raft_safety;
pub mod real_time;
pub mod registers;
pub mod removals;
pub mod replicas_agree;
pub mod restored;
pub mod state;
pub mod steady;
pub mod survivors;
pub mod total_order;

use std::fmt;

use crate::history::History;

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Its name, e.g. "I1 no acknowledged publish is lost".
    pub invariant: &'static str,
    /// Found and expected facts.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// A checker.
pub type Check = fn(&History) -> Result<(), Violation>;

/// Every checker.
pub const ALL: [Check; 27] = [
    acked_durable::check,
    total_order::check,
    real_time::check,
    no_phantom::check,
    producer_order::check,
    monotonic_reads::check,
    replicas_agree::check,
    raft_safety::check,
    ephemeral::check,
    fence::check,
    one_time_keys::check,
    consumers::check,
    registers::check,
    log_time::check,
    old_copies::check,
    healing::check,
    removals::check,
    erasures::check,
    restored::check,
    survivors::check,
    in_order::check,
    keyrings::check,
    state::calls::check,
    state::watches::check,
    state::locks::check,
    state::schedules::check,
    state::check_secrecy,
];

/// Runs every checker, and returns all violations.
pub fn check(history: &History) -> Vec<Violation> {
    ALL.iter().filter_map(|check| check(history).err()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::honest;

    #[test]
    fn an_honest_history_passes_every_checker() {
        assert_eq!(check(&honest()), []);
    }

    #[test]
    fn an_empty_history_passes_every_checker() {
        assert_eq!(check(&History::default()), []);
    }
}
