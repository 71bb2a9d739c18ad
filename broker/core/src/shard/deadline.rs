//! Deadlines that end after a time without progress, however long the work takes.

use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_raft_store::env::{Env, Instant, InstantOf, now, timeout};

use super::Shards;

/// Part of a proposal's timeout that is reserved for the response to reach the caller in time.
const RESPONSE_TIME_RESERVE: Duration = Duration::from_millis(150);
/// Once a write to this node's disk has taken this long, progress on the network no longer postpones deadlines.
const DISK_STUCK_AFTER: Duration = Duration::from_secs(1);

/// A deadline that is postponed whenever the work makes progress.
pub(super) struct Deadline<E: Env> {
    at: InstantOf<E>,
    silence_max: Duration,
}

impl<E: Env> Deadline<E> {
    /// Creates a deadline that passes at `at`, or `silence_max` after the last progress if that is later.
    pub fn new(at: InstantOf<E>, silence_max: Duration) -> Self {
        Self { at, silence_max }
    }

    /// Creates a deadline that passes `silence_max` from now, or `silence_max` after the last progress if that is
    /// later.
    pub fn after(silence_max: Duration) -> Self {
        Self::new(now::<E>() + silence_max, silence_max)
    }

    pub fn remaining(&self) -> Duration {
        self.at.saturating_duration_since(now::<E>())
    }

    /// Moves the deadline to `silence_max` after `progress`, the time of the last progress, if that is later.
    pub fn postpone(&mut self, progress: Option<InstantOf<E>>) {
        self.at = progress.map_or(self.at, |at| self.at.max(at + self.silence_max));
    }

    /// Runs `work` until the deadline; `None` if it passes. `progress` returns the time of the last progress.
    pub async fn run<T>(
        &mut self,
        work: impl Future<Output = T> + Send,
        progress: impl Fn() -> Option<InstantOf<E>>,
    ) -> Option<T> {
        let mut work = std::pin::pin!(work);
        loop {
            if let Some(done) = timeout::<E, _>(self.remaining(), work.as_mut()).await {
                return Some(done);
            }
            self.postpone(progress());
            if self.remaining().is_zero() {
                return None;
            }
        }
    }
}

impl<E: Env> Shards<E> {
    /// The time without progress after which a proposal or a read fails.
    pub(super) fn silence_max(&self) -> Duration {
        PROPOSE_PATIENCE - RESPONSE_TIME_RESERVE + self.peers().allowance()
    }

    /// Returns the last time at which a group's replication made progress: from this leader to a majority, or from the
    /// leader to this follower. Returns `None` while this node's disk is stuck.
    pub(super) fn last_replication_progress(&self, group: GroupId) -> Option<InstantOf<E>> {
        let replica = self.group(group).ok().filter(|replica| replica.disk_waits() < DISK_STUCK_AFTER)?;
        if replica.is_leader() { replica.replicated_at() } else { replica.received_at() }
    }
}

#[cfg(test)]
mod tests {
    use unibus_raft_store::testing::TestEnv;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn p5_work_fails_one_silence_after_its_last_progress() {
        for moving in [0, 1, 61].map(Duration::from_secs) {
            let began = now::<TestEnv>();
            let progress = || Some(now::<TestEnv>().min(began + moving));
            let mut deadline = Deadline::<TestEnv>::after(PROPOSE_PATIENCE);
            assert_eq!(deadline.run(std::future::pending::<()>(), progress).await, None);
            assert_eq!(began.elapsed(), moving + PROPOSE_PATIENCE);
        }
    }
}
