//! The local part of a wipe, which removes deleted data from a node's files after the segments have been rewritten.
//!
//! At that point the deleted bytes are still in the replaced segment files, which snapshots keep, and in the
//! write-ahead log. All groups share that log, so every group builds a snapshot and purges its log up to where it ended
//! when the local wipe began. Deleted values of keys, locks and schedules are also in the rows of older snapshots, and
//! in the tree. The tree is renewed last, since that needs the disk space which the other steps free. Finally a file in
//! the group's directory records the wipe. A node that stops before that starts the wipe again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use unibus_proto::id::GroupId;

use super::group_dir;
use crate::env::{Disk, DiskFile, Env, Instant, InstantOf, OpenMode, WatchReceiver, now, pause, sleep, write_whole};
use crate::error::{StoreError, io_at};
use crate::group::Group;
use crate::mutants;
use crate::replica::TreeRenewer;
use crate::space::SpaceLevel;
use crate::wal::Wal;
use crate::watched::WatchReceiverOf;

/// Name of the file that stores the serial number of the last completed wipe (removal of deleted data from disk). It
/// holds the number in 8 bytes and then their CRC-32C, both little-endian.
const LAST_WIPE_FILE: &str = "wiped";
const LAST_WIPE_FILE_BYTES: usize = 12;
/// Interval between checks for a new wipe, which is a request to remove deleted data from the node's files.
const NEW_WIPE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a wipe (removal of deleted data from disk) checks whether its current step has finished.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time that followers get to receive log entries before those are purged in order to remove deleted data from disk. A
/// slower follower then needs a snapshot.
const FOLLOWER_CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// Number of times that a follower asks Raft to purge its log before the purge counts as stuck. The second request
/// normally succeeds, and ten take two seconds.
const PURGE_REQUESTS_MAX: u32 = 10;
/// Delay before a failed attempt to wipe the values of keys, locks and schedules is retried. The usual cause is a full
/// disk.
const VALUE_WIPE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum pause after a wipe (removal of deleted data from disk). Up to this limit, the pause lasts as long as the
/// wipe did, so that wipes take at most half of the time.
const PAUSE_AFTER_WIPE_MAX: Duration = Duration::from_secs(30);

/// Reads the serial number of the last completed wipe (removal of deleted data from disk) from a group's directory.
/// Returns 0 if the file is missing or damaged.
pub(super) async fn load_wipe_number<E: Env>(env: &E, group_dir: &Path) -> u64 {
    let read = async {
        env.disk().open(&group_dir.join(LAST_WIPE_FILE), OpenMode::Read).await?.read_at(0, LAST_WIPE_FILE_BYTES).await
    };
    let Ok(mut bytes) = read.await else { return 0 };
    let number = bytes.get_u64_le();
    if bytes.get_u32_le() == crc32c::crc32c(&number.to_le_bytes()) { number } else { 0 }
}

async fn save_wipe_number<E: Env>(env: &E, group_dir: &Path, number: u64) -> Result<(), StoreError> {
    let mut bytes = BytesMut::with_capacity(LAST_WIPE_FILE_BYTES);
    bytes.put_u64_le(number);
    bytes.put_u32_le(crc32c::crc32c(&number.to_le_bytes()));
    write_whole(env.disk(), group_dir, LAST_WIPE_FILE, bytes.freeze())
        .await
        .map_err(io_at("record a wipe in", group_dir))
}

/// The background task that removes deleted data from this node's files whenever a shard's log orders that (a wipe).
/// Runs until the store stops. `dir` is the node's data directory.
pub(super) async fn run_wiper<E: Env>(
    env: E,
    dir: PathBuf,
    wal: Wal<E>,
    groups: Vec<Group<E>>,
    renewer: Arc<TreeRenewer<E>>,
    mut stop: WatchReceiverOf<E, bool>,
) {
    let mut wiper = Wiper { env, dir, wal, groups, renewer, unfinished_wipes: BTreeMap::new() };
    let work = async {
        loop {
            pause::<E>(NEW_WIPE_POLL_INTERVAL).await;
            let due = wiper.shards_due_for_wipe();
            if due.is_empty() && wiper.unfinished_wipes.is_empty() {
                continue;
            }
            let began = now::<E>();
            if !due.is_empty()
                && let Err(error) = Box::pin(wiper.remove_deleted_messages(&due)).await
            {
                tracing::warn!(%error, "cannot remove the files that hold deleted messages; it will be tried again");
            }
            Box::pin(wiper.try_finish_wipes()).await;
            sleep::<E>(began.elapsed().min(PAUSE_AFTER_WIPE_MAX)).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = work => {}
    }
}

struct Wiper<E: Env> {
    env: E,
    dir: PathBuf,
    wal: Wal<E>,
    groups: Vec<Group<E>>,
    renewer: Arc<TreeRenewer<E>>,
    unfinished_wipes: BTreeMap<GroupId, UnfinishedWipe<E>>,
}

/// A half-finished wipe (removal of deleted data from disk). The shard's deleted messages are gone, but the deleted
/// values of its keys, locks and schedules are still on disk. Later wipes can start meanwhile.
struct UnfinishedWipe<E: Env> {
    number: u64,
    /// An applied log index at which the state machine no longer holds the deleted values.
    index: u64,
    failed_at: Option<InstantOf<E>>,
}

impl<E: Env> Wiper<E> {
    /// Returns the shards whose deleted messages this node must now remove from its files, each with the serial number
    /// of that removal (wipe). These are the shards whose leader has finished compacting the segment files for it.
    fn shards_due_for_wipe(&self) -> Vec<(Group<E>, u64)> {
        let done = self.groups.iter().map(|group| (group.clone(), group.view(|machine| machine.wipes().done)));
        let reached =
            |group: &Group<E>| self.unfinished_wipes.get(&group.id()).map_or(group.wiped(), |wipe| wipe.number);
        done.filter(|(group, done)| *done > reached(group)).collect()
    }

    async fn remove_deleted_messages(&mut self, due: &[(Group<E>, u64)]) -> Result<(), StoreError> {
        let generation = self.retire_log_files().await?;
        let ends: Vec<_> = self.groups.iter().map(|group| (group, last_index(group))).collect();
        sleep::<E>(FOLLOWER_CATCH_UP_TIME).await;
        for (group, end) in &ends {
            Box::pin(purge_log(group, *end)).await?;
        }
        while !self.remove_log_files(generation).await? {
            sleep::<E>(STEP_POLL_INTERVAL).await;
        }

        for (group, end) in ends {
            let Some((_, number)) = due.iter().find(|(due, _)| due.id() == group.id()) else { continue };
            let index = end.unwrap_or(0).min(group.applied_index());
            Box::pin(wait_for_segment_removal(group, index)).await?;
            self.unfinished_wipes.insert(group.id(), UnfinishedWipe { number: *number, index, failed_at: None });
        }
        Ok(())
    }

    /// Tries once to finish each wipe (removal of deleted data from disk) that has yet to remove the deleted values of
    /// keys, locks and schedules.
    async fn try_finish_wipes(&mut self) {
        for group in &self.groups {
            let Some(mut wipe) = self.unfinished_wipes.remove(&group.id()) else { continue };
            if wipe.failed_at.is_none_or(|at| at.elapsed() >= VALUE_WIPE_RETRY_DELAY) {
                match self.wipe_values_and_record(group, &wipe).await {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(group = %group.id(), %error, "cannot complete a wipe; it will be tried again");
                        wipe.failed_at = Some(now::<E>());
                    }
                }
            }
            self.unfinished_wipes.insert(group.id(), wipe);
        }
    }

    /// Removes the deleted values of keys, locks and schedules from disk, and records the wipe as complete. Returns
    /// false if a running backup still keeps some of those values.
    async fn wipe_values_and_record(&self, group: &Group<E>, wipe: &UnfinishedWipe<E>) -> Result<bool, StoreError> {
        let replica = &group.0.replica;
        if group.view(|machine| machine.has_had_values()) {
            advance_snapshots_to(group, wipe.index).await?;
            if replica.snapshots.has_row_files_before(wipe.index).await? {
                return Ok(false);
            }
            self.renewer.wipe(replica).await?;
        }
        save_wipe_number(&self.env, &group_dir(&self.dir, group.id()), wipe.number).await?;
        group.0.last_completed_wipe.store(wipe.number, Ordering::Relaxed);
        tracing::info!(group = %group.id(), wipe = wipe.number, "deleted messages are gone from this node's files");
        Ok(true)
    }

    /// Switches the write-ahead log to a fresh file, waiting for disk space if necessary. Returns the new file's serial
    /// number (its generation).
    async fn retire_log_files(&self) -> Result<u64, StoreError> {
        if mutants::is("wipe-leaves-log") {
            return Ok(0);
        }
        loop {
            // The reserve is for files that the log cannot do without.
            let has_space = self.groups.iter().all(|group| group.space().level() < SpaceLevel::Reserve);
            if has_space
                && let Some(generation) = self.wal.leave_files().await.map_err(io_at("switch the log in", &self.dir))?
            {
                return Ok(generation);
            }
            sleep::<E>(NEW_WIPE_POLL_INTERVAL).await;
        }
    }

    async fn remove_log_files(&self, generation: u64) -> Result<bool, StoreError> {
        self.wal.remove_left_files(generation).await.map_err(io_at("remove old log files in", &self.dir))
    }
}

fn last_index<E: Env>(group: &Group<E>) -> Option<u64> {
    group.0.log.state().last.map(|last| last.index)
}

/// Purges a group's log up to the index `end`. First waits until that entry is applied and no older snapshot is being
/// sent.
async fn purge_log<E: Env>(group: &Group<E>, end: Option<u64>) -> Result<(), StoreError> {
    let stopped = |why: String| StoreError::Raft { group: group.id(), why };
    let mut requests = 0;
    loop {
        // A new leader may have truncated the log.
        let purged = group.0.log.state().purged.map(|purged| purged.index);
        let Some(end) = end.min(last_index(group)).filter(|end| purged < Some(*end)) else { return Ok(()) };
        if group.applied_index() >= end {
            advance_snapshots_to(group, end).await?;
            if !group.0.replica.snapshots.needs_log_entry(end) {
                requests += 1;
                if requests > PURGE_REQUESTS_MAX && !group.is_leader() {
                    // A leader postpones a purge while it sends the entries. If it is deposed meanwhile, Raft ignores
                    // further requests, and resumes the purge only with a newer snapshot.
                    requests = 0;
                    group.snapshot().await?;
                }
                // Raft purges only below a snapshot that it has heard of, which may take until the next attempt.
                group.0.raft.trigger().snapshot().await.map_err(|error| stopped(error.to_string()))?;
                group.0.raft.trigger().purge_log(end).await.map_err(|error| stopped(error.to_string()))?;
            }
        }
        sleep::<E>(STEP_POLL_INTERVAL / 10).await;
        if group.0.log.state().purged.is_none_or(|purged| purged.index < end) {
            sleep::<E>(STEP_POLL_INTERVAL).await;
        }
    }
}

/// Builds and deletes snapshots until all retained snapshots of the group reach `index`, which must be applied already.
async fn advance_snapshots_to<E: Env>(group: &Group<E>, index: u64) -> Result<(), StoreError> {
    let snapshots = &group.0.replica.snapshots;
    let reaches = || snapshots.current().is_some_and(|newest| newest.index() >= Some(index));
    while !(reaches() && snapshots.delete_snapshot_before(index).await?) {
        group.snapshot().await?;
    }
    Ok(())
}

/// Waits until the segment files that were dropped or replaced before `index` are deleted. A running backup delays
/// this.
async fn wait_for_segment_removal<E: Env>(group: &Group<E>, mut index: u64) -> Result<(), StoreError> {
    let snapshots = &group.0.replica.snapshots;
    let mut left: Option<BTreeSet<u64>> = None;
    loop {
        advance_snapshots_to(group, index).await?;
        let obsolete = snapshots.obsolete_segments().await?;
        if left.is_none() {
            // The list may have files that were replaced after `index`. Any snapshot but the newest can keep those.
            index = snapshots.current().and_then(|newest| newest.index()).unwrap_or(index);
        }
        // Files that become obsolete later belong to a later wipe.
        let left = left.get_or_insert_with(|| obsolete.clone());
        left.retain(|id| obsolete.contains(id));
        if left.is_empty() {
            return Ok(());
        }
        sleep::<E>(STEP_POLL_INTERVAL).await;
    }
}
