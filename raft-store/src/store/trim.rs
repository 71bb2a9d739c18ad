//! Frees disk space that would otherwise stay in use until new entries are written.
//!
//! *The shared log.* Its files are freed in the order in which they were written, so an idle group would keep
//! every file since its last entry, and each start would read them all.
//!
//! *Dropped segments.* Their files stay while a snapshot lists them, and snapshots are due after a certain
//! amount of log. Without publishes, as in an idle group or on a full disk, the files would stay for ever.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use unibus_proto::id::GroupId;
use unibus_proto::log::{CommandBatch, Proposal, proposal::Command};

use crate::env::{Env, Instant, InstantOf, WatchReceiver, now, pause, timeout};
use crate::group::Group;
use crate::replica::snapshot_interval;
use crate::space::{Ballast, SpaceLevel};
use crate::wal::Wal;
use crate::watched::WatchReceiverOf;

/// Interval between checks for disk space that snapshots could free.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for committing the empty entry that lets an idle group build a new snapshot and purge its log. After a
/// timeout, the next attempt simply proposes it again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between a group's snapshots that are built only to free disk space. While the disk is not full, a
/// regular snapshot usually comes first.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between snapshots that are built to free disk space, while the disk is so full that messages are
/// refused.
const RECLAIM_INTERVAL_DISK_FULL: Duration = Duration::from_secs(2);

/// While the disk is not full, the search for deletable segment files runs only once in this many checks of the disk
/// space.
const POLLS_PER_RECLAIM_CHECK: u32 = 5;
/// Bytes that an extra snapshot should free on disk for each byte of rows that it writes. If it would free less, the
/// wait before such a snapshot grows in proportion.
const RECLAIMED_BYTES_PER_ROW_BYTE: u64 = 4;

/// Number of write-ahead log files that are assumed to stay in use however much is purged.
const LOG_FILES_MIN: usize = 2;
/// Number of times that all groups are asked for a snapshot when the disk is full. A group needs two snapshots to purge
/// its whole log. The third is for a follower that had not yet applied the empty entry which an idle leader proposes
/// for this purpose.
const DISK_FULL_SNAPSHOT_ROUNDS: u32 = 3;
/// Minimum interval between two requests for snapshots of all groups on a full disk.
const DISK_FULL_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(5);

/// Requests snapshots that free old log files and dropped segments, and replaces a released ballast, until the store
/// stops. `log_bytes` is the growth of the shared log between two rounds of snapshots, and `file_bytes` is the size of
/// one log file.
pub(super) async fn run_space_reclaimer<E: Env>(
    wal: Wal<E>,
    groups: Vec<Group<E>>,
    ballast: Arc<Ballast<E>>,
    log_bytes: u64,
    file_bytes: u64,
    mut stop: WatchReceiverOf<E, bool>,
) {
    let mut log = LogTrimmer::new(wal, log_bytes, file_bytes);
    let mut spare = BTreeMap::new();
    for look in 0_u32.. {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            () = pause::<E>(POLL_INTERVAL) => {}
        }
        ballast.allocate_if_due().await;
        let is_full = groups.first().is_some_and(|group| group.space().level() >= SpaceLevel::Low);
        log.trim_if_due(&groups, is_full).await;
        if is_full || look.is_multiple_of(POLLS_PER_RECLAIM_CHECK) {
            groups.iter().for_each(|group| reclaim_dropped_segments(group, is_full, &mut spare));
        }
    }
}

/// Requests a snapshot of `group` if that would allow unneeded segment files to be deleted. The request is delayed
/// longer if the snapshot would write much and free little. `since` holds the start of that delay for each group: when
/// such files were first seen, or when a snapshot was last requested.
fn reclaim_dropped_segments<E: Env>(group: &Group<E>, is_full: bool, since: &mut BTreeMap<GroupId, InstantOf<E>>) {
    let replica = &group.0.replica;
    let bytes = replica.reclaimable_bytes();
    if bytes == 0 {
        since.remove(&group.id());
        return;
    }
    let since = since.entry(group.id()).or_insert_with(now::<E>);
    let period = if is_full { RECLAIM_INTERVAL_DISK_FULL } else { RECLAIM_INTERVAL };
    let rarer = u32::try_from(RECLAIMED_BYTES_PER_ROW_BYTE * replica.row_bytes() / bytes).unwrap_or(u32::MAX).max(1);
    if since.elapsed() < period.saturating_mul(rarer) {
        return;
    }
    *since = now::<E>();
    if is_full {
        replica.snapshots.unpin_transferred_snapshots();
    }
    tracing::debug!(group = %group.id(), bytes, "a snapshot is due: older ones still hold dropped segments");
    replica.request_snapshot();
}

/// Keeps the shared write-ahead log short by periodically requesting a snapshot of every group.
struct LogTrimmer<E: Env> {
    wal: Wal<E>,
    log_bytes: u64,
    file_bytes: u64,
    /// Total size in bytes of the log files that existed at startup.
    bytes_at_startup: u64,
    bytes_at_last_trim: u64,
    /// Each group's applied index when snapshots were last requested. An unchanged index means that the group is idle.
    last_applied_indexes: BTreeMap<GroupId, u64>,
    /// The number of times that a full disk has triggered snapshots of all groups, and the time of the last one. Both
    /// are reset when the log has grown by one file.
    disk_full_rounds: (u32, Option<InstantOf<E>>),
}

impl<E: Env> LogTrimmer<E> {
    fn new(wal: Wal<E>, log_bytes: u64, file_bytes: u64) -> Self {
        let bytes_at_startup = wal.stats().files as u64 * file_bytes;
        Self {
            wal,
            log_bytes,
            file_bytes,
            bytes_at_startup,
            bytes_at_last_trim: 0,
            last_applied_indexes: BTreeMap::new(),
            disk_full_rounds: (0, None),
        }
    }

    /// Requests a snapshot of every group if the shared write-ahead log is due to be shortened. It is due after it has
    /// grown by one [`snapshot_interval`], where the files found at startup count as growth. On a full disk, it is also
    /// due if the snapshots would free more bytes of log than they write.
    async fn trim_if_due(&mut self, groups: &[Group<E>], is_full: bool) {
        let stats = self.wal.stats();
        let length = self.bytes_at_startup + stats.bytes;
        let rows = groups.iter().map(|group| group.0.replica.row_bytes()).sum();
        if length >= self.bytes_at_last_trim + self.file_bytes {
            self.disk_full_rounds = (0, None);
        }
        let (rounds, last) = self.disk_full_rounds;
        let is_time =
            rounds < DISK_FULL_SNAPSHOT_ROUNDS && last.is_none_or(|last| last.elapsed() >= DISK_FULL_SNAPSHOT_INTERVAL);
        let spare = stats.files.saturating_sub(LOG_FILES_MIN) as u64 * self.file_bytes;
        let frees_space = is_full && is_time && spare > rows;
        if !frees_space && length < self.bytes_at_last_trim + snapshot_interval(self.log_bytes, rows) {
            return;
        }
        if frees_space {
            self.disk_full_rounds = (rounds + 1, Some(now::<E>()));
        }
        self.bytes_at_last_trim = length;
        self.request_all_snapshots(groups, frees_space).await;
    }

    /// Requests a snapshot of every group. The leader of an idle group first proposes an empty entry, because the log
    /// is purged only up to the older of two snapshots, and a second snapshot needs a newer index.
    ///
    /// A follower cannot propose, and its leader may have plenty of space. If it `needs_space`, it therefore makes do
    /// with one snapshot of an idle group.
    async fn request_all_snapshots(&mut self, groups: &[Group<E>], needs_space: bool) {
        for group in groups {
            let is_idle = self.last_applied_indexes.get(&group.id()) == Some(&group.applied_index());
            if is_idle && group.is_leader() {
                let proposed =
                    timeout::<E, _>(PROPOSAL_TIMEOUT, group.propose(empty_proposal().encode_to_vec().into())).await;
                tracing::debug!(group = %group.id(), ?proposed, "wrote an empty entry to purge an idle log");
            } else if is_idle && needs_space {
                let purged = Box::pin(group.purge_through_newest_snapshot()).await;
                tracing::debug!(group = %group.id(), ?purged, "purged an idle log to free disk space");
            }
            self.last_applied_indexes.insert(group.id(), group.applied_index());
            group.0.replica.request_snapshot();
        }
    }
}

/// Returns a proposal that changes nothing but adds a log entry. The command that advances time (a tick) cannot serve
/// here, because it would expire messages even while the cluster's time is uncertain.
fn empty_proposal() -> Proposal {
    Proposal { at_ms: 0, command: Some(Command::CommandBatch(CommandBatch::default())), ..Proposal::default() }
}

#[cfg(test)]
mod tests {
    use unibus_machine::key::Key;
    use unibus_machine::{Entry, Machine, MemoryRows, Rows};
    use unibus_proto::id::{ClusterId, RoomId};

    use super::*;

    #[test]
    fn the_entry_of_an_idle_group_lets_nothing_expire() {
        let group = GroupId(1);
        let mut rows = MemoryRows::default();
        rows.put(Key::RetentionDue(0, RoomId([1; 16])).encode(), Default::default());
        let mut machine = Machine::new(group, ClusterId([7; 16]), rows);
        let applied = machine.apply(Entry { group, index: 1, term: 1 }, empty_proposal());
        assert_eq!((applied.events, machine.next_deadline()), (vec![], Some(0)));
    }
}
