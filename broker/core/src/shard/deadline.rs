//! Deadlines that end after a time without progress, however long the work takes.

use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_raft_store::env::{Env, Instant, InstantOf, now, timeout};

use super::Shards;

/// Part of the patience kept in reserve, so that the answer itself arrives in time.
const ANSWER_RESERVE: Duration = Duration::from_millis(150);
/// Duration of a write from which this node's disk counts as the cause of a delay, whatever the network moves.
const DISK_STUCK: Duration = Duration::from_secs(1);

/// A deadline that progress postpones.
pub(super) struct Deadline<E: Env> {
    at: InstantOf<E>,
    silence_max: Duration,
}

impl<E: Env> Deadline<E> {
    /// Ends `at` a time, or `silence_max` after the last progress if that is later.
    pub fn new(at: InstantOf<E>, silence_max: Duration) -> Self {
        Self { at, silence_max }
    }

    /// Ends `silence_max` from now, or from the last progress.
    pub fn after(silence_max: Duration) -> Self {
        Self::new(now::<E>() + silence_max, silence_max)
    }

    pub fn remaining(&self) -> Duration {
        self.at.saturating_duration_since(now::<E>())
    }

    /// Takes the time of the last progress into account.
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
        PROPOSE_PATIENCE - ANSWER_RESERVE + self.peers().allowance()
    }

    /// The last time at which entries of a group moved: from this leader to a majority, or to this follower.
    pub(super) fn moved_at(&self, group: GroupId) -> Option<InstantOf<E>> {
        let replica = self.group(group).ok().filter(|replica| replica.disk_waits() < DISK_STUCK)?;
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
