//! Implements openraft's state machine interface, which applies entries to a replica and handles its snapshots.

use std::io;
use std::mem::replace;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};

use crate::env::{Env, go_last};
use crate::mutants;
use crate::replica::{LogSynced, Replica, log_sync_waiter};
use crate::snapshot::SnapshotData;
use crate::types::{LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig};
use crate::wal::GroupLog;

/// A snapshot with its metadata, as openraft passes it on.
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;

/// openraft's state machine, implemented on a [`Replica`].
pub struct StateMachine<E: Env> {
    replica: Arc<Replica<E>>,
    log: GroupLog<E>,
}

impl<E: Env> StateMachine<E> {
    /// Creates openraft's state machine for `replica`, whose entries are in `log`.
    pub fn new(replica: Arc<Replica<E>>, log: GroupLog<E>) -> Self {
        Self { replica, log }
    }

    fn new_snapshot_builder(&self, always_builds: bool) -> SnapshotBuilder<E> {
        SnapshotBuilder { replica: self.replica.clone(), synced: log_sync_waiter(self.log.clone()), always_builds }
    }
}

impl<E: Env> RaftStateMachine<TypeConfig<E>> for StateMachine<E> {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder<E>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let meta = self.replica.applied_meta();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig<E>>, io::Error>> + Unpin + OptionalSend,
    {
        let mut is_first = true;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if replace(&mut is_first, false) && responder.is_none() {
                // The next entries arrived together with this commit, and the leader waits until they are on
                // disk.
                go_last().await;
            }
            if mutants::is("follower-skips-an-entry") && responder.is_none() && entry.log_id.index % 97 == 0 {
                continue;
            }
            self.replica.wait_for_rewrite_space(&entry).await;
            let (answer, events) = match self.replica.apply(&entry) {
                Ok(applied) => applied,
                Err(error) => return Err(self.replica.diagnose_apply_error(error).await),
            };
            if let Some(responder) = responder {
                responder.send(answer);
            }
            if !events.is_empty() {
                self.replica.send_events(entry.log_id.index, events, false).await;
            }
            self.replica.wait_while_overlay_full().await;
            self.replica.segments.request_write().await?;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder<E>> {
        // Snapshots are built outside openraft, where a full disk is not fatal; openraft only learns of them.
        let known = self.replica.snapshots.current();
        (force || known.is_some()).then(|| self.new_snapshot_builder(force))
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<E> {
        self.new_snapshot_builder(true)
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        // A truncation of entries that contradict the snapshot may still be on its way to the disk, and a
        // base beside contradicting entries cannot be opened.
        self.log.barrier().await?;
        Ok(self.replica.install(&snapshot).await?)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.replica.snapshots.current().map(to_openraft_snapshot))
    }
}

/// Gives openraft the newest snapshot, or builds one if openraft demands it.
pub struct SnapshotBuilder<E: Env> {
    replica: Arc<Replica<E>>,
    synced: LogSynced,
    always_builds: bool,
}

impl<E: Env> RaftSnapshotBuilder<TypeConfig<E>> for SnapshotBuilder<E> {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if !self.always_builds
            && let Some(current) = self.replica.snapshots.current()
        {
            return Ok(to_openraft_snapshot(current));
        }
        Ok(to_openraft_snapshot(self.replica.build_snapshot(&self.synced).await?))
    }
}

fn to_openraft_snapshot(data: SnapshotData) -> Snapshot {
    Snapshot { meta: data.meta().clone(), snapshot: data }
}

#[cfg(test)]
mod tests;
