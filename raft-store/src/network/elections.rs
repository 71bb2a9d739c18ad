//! Delays elections between distant nodes, and counts elections.
//!
//! openraft's timeouts are fixed and suit a local network. At a distance, a lost heartbeat or the first request of a
//! new leader takes longer than they allow. For that additional time, this node neither sends nor grants pre-votes.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

use crate::env::{Env, Instant, InstantOf, now, sleep};
use crate::types::LogId;

/// Number of recent elections whose start times are remembered.
const ELECTION_HISTORY_LENGTH: usize = 16;
/// The error text for a pre-vote that is suppressed because a leader or candidate was heard recently.
pub(super) const PRE_VOTE_SUPPRESSED_ERROR: &str = "a leader or candidate was heard recently";

/// Tracks a group's recent elections, and the time until which this node suppresses pre-votes.
pub(crate) struct Elections<E: Env> {
    pre_votes_suppressed_until: Mutex<InstantOf<E>>,
    /// Term and start time of each recent election, oldest first.
    recent_elections: Mutex<VecDeque<(u64, InstantOf<E>)>>,
    announced_commit: Mutex<Option<LogId>>,
}

impl<E: Env> Elections<E> {
    pub(super) fn new() -> Self {
        Self {
            pre_votes_suppressed_until: Mutex::new(now::<E>()),
            recent_elections: Mutex::default(),
            announced_commit: Mutex::default(),
        }
    }

    /// Records the commit index that a leader has announced.
    pub(super) fn record_announced_commit(&self, committed: Option<LogId>) {
        let mut announced_commit = self.announced_commit.lock();
        *announced_commit = (*announced_commit).max(committed);
    }

    /// Returns the highest commit index that a leader has announced since this node started. This node may not have
    /// received that entry yet.
    pub fn highest_announced_commit(&self) -> Option<LogId> {
        *self.announced_commit.lock()
    }

    /// Refuses a candidate whose last log entry `last` is older than the highest commit index that a leader has
    /// announced. Such a candidate could win only with the vote of a node that was started from an old copy of its
    /// data. openraft would then mistake the candidate's new entries for the committed ones.
    pub(super) fn reject_outdated_candidate(&self, last: Option<LogId>) -> Result<(), &'static str> {
        if last < self.highest_announced_commit() { Err("the candidate lacks a committed entry") } else { Ok(()) }
    }

    /// Suppresses pre-votes for at least `time` from now.
    pub(super) fn suppress_pre_votes(&self, time: Duration) {
        let mut until = self.pre_votes_suppressed_until.lock();
        *until = (*until).max(now::<E>() + time);
    }

    /// Returns the remaining time for which pre-votes are suppressed.
    pub(super) fn pre_vote_suppression_left(&self) -> Duration {
        self.pre_votes_suppressed_until.lock().saturating_duration_since(now::<E>())
    }

    /// Waits until pre-votes are no longer suppressed. Fails if the suppression was extended meanwhile.
    pub(super) async fn wait_until_pre_votes_allowed(&self) -> Result<(), &'static str> {
        let remaining = self.pre_vote_suppression_left();
        if !remaining.is_zero() {
            sleep::<E>(remaining).await;
        }
        if self.pre_vote_suppression_left().is_zero() { Ok(()) } else { Err(PRE_VOTE_SUPPRESSED_ERROR) }
    }

    /// Records an election in `term`, unless that term or a later one is recorded already.
    pub(super) fn record_election(&self, term: u64) {
        let mut recent_elections = self.recent_elections.lock();
        if recent_elections.back().is_none_or(|(last, _)| *last < term) {
            recent_elections.push_back((term, now::<E>()));
        }
        if recent_elections.len() > ELECTION_HISTORY_LENGTH {
            recent_elections.pop_front();
        }
    }

    /// Returns the number of elections that began during the last `time`.
    pub fn count_within(&self, time: Duration) -> usize {
        self.recent_elections.lock().iter().filter(|(_, began)| began.elapsed() <= time).count()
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
        elections.suppress_pre_votes(SECOND);
        let heartbeat = async {
            sleep::<TestEnv>(SECOND / 2).await;
            elections.suppress_pre_votes(SECOND);
        };
        assert_eq!(
            futures::join!(elections.wait_until_pre_votes_allowed(), heartbeat).0,
            Err(PRE_VOTE_SUPPRESSED_ERROR)
        );
        assert_eq!(elections.wait_until_pre_votes_allowed().await, Ok(()));
        assert_eq!(began.elapsed(), SECOND * 3 / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn each_term_counts_once() {
        let elections = Elections::<TestEnv>::new();
        for term in [1, 2, 2, 3] {
            elections.record_election(term);
            sleep::<TestEnv>(SECOND).await;
        }
        assert_eq!(elections.count_within(10 * SECOND), 3);
        assert_eq!(elections.count_within(2 * SECOND), 1);
    }
}
