//! State after a restore: the keys that a backup must have, and a program that has seen more than the backup has.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::Refusal;
use unibus_client::state::{Change, Fence, Lock, StateError, StateKind, Watch};
use unibus_proto::limits::LOCK_TTL_MAX;
use unibus_proto::v1::RoomPolicy;
use unibus_raft_store::env::Clock;
use unibus_sim_node::cluster::Cluster;
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::history::state::{Call, Restore};
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::keys::LASTING;
use super::{ENCRYPTED, PLAINTEXT, Program, SimClient, open, users, version_of};
use crate::clients::keyrings::create_encrypted;
use crate::run::Run;

const KEY: &str = "key/outlives";
/// Longest wait for an item of a watch, and for a lock.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time in which the nodes read each other's clocks.
const CLOCKS_READ: Duration = Duration::from_secs(2);

impl Run {
    /// Reads the keys of a restored cluster, and removes its schedules so that it becomes quiet. In the `original`
    /// history each of these reads has begun with the backup, at `began`, and never ends.
    pub(crate) async fn read_restored_state(
        &self,
        seed: u64,
        original: &Recorder,
        began: u64,
    ) -> Result<(), StateError> {
        let [owner, ..] = users(seed);
        let client = self.client().await.as_user(owner);
        for setting in [&PLAINTEXT, &ENCRYPTED] {
            let program = open(&client, &setting.subject()).await?;
            for name in LASTING {
                let found = Box::pin(program.get(name)).await?;
                let read = Call::read(name, began, u64::MAX, found.as_ref().map(version_of));
                original.history().state.rooms.entry(setting.subject).or_default().calls.push(read);
            }
            for schedule in Box::pin(program.list_of(StateKind::Schedule, "")).await?.entries {
                program.unschedule(&schedule.name).await?;
            }
        }
        Ok(())
    }
}

/// A program that keeps running while its cluster is restored.
pub(crate) struct Survivor {
    program: Program,
    watch: Watch,
    /// The locks that it holds. A cluster that was itself restored a moment ago grants none.
    locks: Vec<Lock>,
    /// The highest revision that it has seen.
    highest: u64,
}

impl Survivor {
    /// Creates an encrypted room, and makes the changes that the backup has.
    pub async fn begin(client: &SimClient) -> Result<Self, StateError> {
        let subject = "outlive.state".parse().expect("a subject");
        create_encrypted(client, &subject, RoomPolicy { persist: true, ..RoomPolicy::default() }, true).await?;
        let program = open(client, &subject).await?;
        let mut survivor = Self { watch: program.watch(""), program, locks: Vec::new(), highest: 0 };
        survivor.advance("lock/saved").await?;
        Ok(survivor)
    }

    /// Takes a lock if that is possible, writes the key a few times, and lets the watch see that.
    async fn advance(&mut self, lock: &str) -> Result<(), StateError> {
        let lock = self.try_lock(lock).await?;
        self.locks.extend(lock);
        for _ in 0..3 {
            self.highest = self.program.put(KEY, "a value").await?.revision.max(self.highest);
        }
        self.watch = self.program.watch("");
        Box::pin(self.watch.next()).await.map(drop)
    }

    async fn try_lock(&self, name: &str) -> Result<Option<Lock>, StateError> {
        match self.program.lock(name).wait(Duration::ZERO).await {
            Err(StateError::LocksPaused { .. }) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Makes changes that the backup lacks.
    pub async fn get_ahead(&mut self) -> Result<(), StateError> {
        self.advance("lock/lost").await?;
        // Revisions rise across a restore only once the clocks have reached the log time of the old cluster.
        let lead_ms = (self.highest / 1_000 + 1).saturating_sub(SimClock::default().now_ms());
        SimRuntime::sleep(Duration::from_millis(lead_ms)).await;
        Ok(())
    }

    /// Uses the restored cluster, and returns the findings.
    pub async fn go_on(&mut self) -> Result<Restore, StateError> {
        let mut restore = Restore { highest: self.highest, ..Restore::default() };
        // The restored value is older than the one that this program has seen, and writing the key again mends that.
        match Box::pin(self.program.get(KEY)).await {
            Err(StateError::Unreadable(unreadable)) if unreadable.refusal == Refusal::Rollback => {}
            answer => drop(answer?),
        }
        for _ in 0..2 {
            restore.revisions.push(self.program.put(KEY, "after the restore").await?.revision);
        }

        let fences: Vec<Fence> = self.locks.iter().map(Lock::fence).collect();
        for fence in fences {
            match self.program.put(KEY, "under a lost lock").fence(fence).await {
                Err(StateError::LockLost { .. }) => {}
                answer => restore.stale_fences += answer.map(|_| 1)?,
            }
        }
        restore.is_lock_granted = self.try_lock("lock/new").await?.is_some();
        let next = SimRuntime::timeout(PATIENCE, Box::pin(self.watch.next())).await;
        restore.is_watch_reset = matches!(next, Ok(Ok(Change::Snapshot(_))));
        Ok(restore)
    }

    /// Returns the token of a lock from before the restore, acquired again. Setting all clocks forward ends the pause
    /// of locks, which would take long to simulate.
    pub async fn lock_again(self, cluster: &Cluster) -> Result<u64, StateError> {
        cluster.ids().into_iter().for_each(|id| cluster.set_clock(id, LOCK_TTL_MAX.as_millis() as i64));
        SimRuntime::sleep(CLOCKS_READ).await;
        Ok(self.program.lock("lock/saved").wait(PATIENCE).await?.token())
    }
}
