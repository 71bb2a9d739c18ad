//! Holds elections back between distant nodes, and counts them.
//!
//! openraft's timeouts are fixed and suit a local network. At a distance, a lost heartbeat or the first request of a
//! new leader takes longer than they allow. For that additional time, this node neither sends nor grants pre-votes.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

use crate::env::{Env, Instant, InstantOf, now, sleep};
use crate::types::LogId;

/// Number of elections that are remembered.
const REMEMBERED: usize = 16;
/// The reason for not taking part in a pre-vote.
pub(super) const HELD: &str = "a leader or candidate was heard recently";

/// The elections of one group, as this node sees them.
pub(crate) struct Elections<E: Env> {
    held_until: Mutex<InstantOf<E>>,
    /// Term and start of the last elections, oldest first.
    recent: Mutex<VecDeque<(u64, InstantOf<E>)>>,
    announced: Mutex<Option<LogId>>,
}

impl<E: Env> Elections<E> {
    pub(super) fn new() -> Self {
        Self { held_until: Mutex::new(now::<E>()), recent: Mutex::default(), announced: Mutex::default() }
    }

    /// Notes the last committed entry that a leader has announced.
    pub(super) fn note_announced(&self, committed: Option<LogId>) {
        let mut announced = self.announced.lock();
        *announced = (*announced).max(committed);
    }

    /// The last entry that leaders have announced as committed since this node started. It may not have arrived yet.
    pub fn announced(&self) -> Option<LogId> {
        *self.announced.lock()
    }

    /// Refuses a candidate whose log ends before an announced entry. Only the vote of a node that was started from an old
    /// copy could elect it, and openraft would then take its new entries for the committed ones.
    pub(super) fn check_candidate(&self, last: Option<LogId>) -> Result<(), &'static str> {
        if last < self.announced() { Err("the candidate lacks a committed entry") } else { Ok(()) }
    }

    /// Holds pre-votes back for at least `time`.
    pub(super) fn hold(&self, time: Duration) {
        let mut until = self.held_until.lock();
        *until = (*until).max(now::<E>() + time);
    }

    /// The time for which pre-votes are still held back.
    pub(super) fn held_for(&self) -> Duration {
        self.held_until.lock().saturating_duration_since(now::<E>())
    }

    /// Waits for the end of the current hold. Fails if the hold was renewed meanwhile.
    pub(super) async fn released(&self) -> Result<(), &'static str> {
        let remaining = self.held_for();
        if !remaining.is_zero() {
            sleep::<E>(remaining).await;
        }
        if self.held_for().is_zero() { Ok(()) } else { Err(HELD) }
    }

    /// Counts the election of `term`, once.
    pub(super) fn count(&self, term: u64) {
        let mut recent = self.recent.lock();
        if recent.back().is_none_or(|(last, _)| *last < term) {
            recent.push_back((term, now::<E>()));
        }
        if recent.len() > REMEMBERED {
            recent.pop_front();
        }
    }

    /// The number of elections that began within `time`.
    pub fn count_within(&self, time: Duration) -> usize {
        self.recent.lock().iter().filter(|(_, began)| began.elapsed() <= time).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestEnv;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_pre_vote_waits_for_the_hold_and_is_dropped_if_the_leader_is_heard_again() {
        let elections = Elections::<TestEnv>::new();
        let began = now::<TestEnv>();
        elections.hold(SECOND);
        let heartbeat = async {
            sleep::<TestEnv>(SECOND / 2).await;
            elections.hold(SECOND);
        };
        assert_eq!(futures::join!(elections.released(), heartbeat).0, Err(HELD));
        assert_eq!(elections.released().await, Ok(()));
        assert_eq!(began.elapsed(), SECOND * 3 / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn each_term_counts_once() {
        let elections = Elections::<TestEnv>::new();
        for term in [1, 2, 2, 3] {
            elections.count(term);
            sleep::<TestEnv>(SECOND).await;
        }
        assert_eq!(elections.count_within(10 * SECOND), 3);
        assert_eq!(elections.count_within(2 * SECOND), 1);
    }
}
