//! Frees disk space that would otherwise stay in use until new entries are written.
//!
//! *The shared log.* Its files are freed in the order in which they were written, so an idle group would keep
//! every file since its last entry, and each start would read them all.
//!
//! *Dropped segments.* Their files stay while a snapshot lists them, and snapshots are due after a certain
//! amount of log. Without publishes, as in an idle group or on a full disk, the files would stay for ever.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use unibus_proto::id::GroupId;
use unibus_proto::log::{CommandBatch, Proposal, proposal::Command};

use crate::env::{Env, Instant, InstantOf, WatchReceiver, now, pause, timeout};
use crate::group::Group;
use crate::replica::snapshot_interval;
use crate::space::SpaceLevel;
use crate::wal::Wal;
use crate::watched::WatchReceiverOf;

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(1);
/// Longest wait for the entry of an idle group. It is not urgent: without a quorum, the next round proposes
/// it again.
const PATIENCE: Duration = Duration::from_secs(1);

/// Shortest interval between snapshots of a group that are built only to free space. While the disk is not
/// full, regular snapshots mostly come first.
const SPARE_PERIOD: Duration = Duration::from_secs(10);
/// The same interval while messages are refused for lack of space.
const SPARE_PERIOD_FULL: Duration = Duration::from_secs(2);

/// While the disk is not full, only every fifth check looks for dropped segments.
const SPARE_LOOKS: u32 = 5;
/// Bytes that must be freed per byte of rows written; with fewer, such snapshots are built less often.
const SPARE_PER_ROW: u64 = 4;

/// Number of log files that are in use at least.
const LOG_FILES_MIN: usize = 2;
/// Rounds of snapshots for a full disk. Two snapshots of each group purge the log up to now; the third round
/// is for a follower that missed the idle leader's entry in one of them.
const FULL_ROUNDS: u32 = 3;
/// Shortest interval between these rounds.
const FULL_ROUND_PERIOD: Duration = Duration::from_secs(5);

/// Frees such space until the store stops. `log_bytes` is the growth of the whole log between two rounds of
/// snapshots, `file_bytes` the size of its files.
pub(super) async fn run<E: Env>(
    wal: Wal<E>,
    groups: Vec<Group<E>>,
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
            () = pause::<E>(PERIOD) => {}
        }
        let is_full = groups.first().is_some_and(|group| group.space().level() >= SpaceLevel::Low);
        log.look(&groups, is_full).await;
        if is_full || look.is_multiple_of(SPARE_LOOKS) {
            groups.iter().for_each(|group| look_for_spare(group, is_full, &mut spare));
        }
    }
}

/// Requests a snapshot of a group if only older snapshots keep dropped segment files. Weighs the rows to
/// write against the bytes to free. `since` holds the time at which such files were first seen in each group,
/// or of the last request.
fn look_for_spare<E: Env>(group: &Group<E>, is_full: bool, since: &mut BTreeMap<GroupId, InstantOf<E>>) {
    let replica = &group.0.replica;
    let bytes = replica.spare_bytes();
    if bytes == 0 {
        since.remove(&group.id());
        return;
    }
    let since = since.entry(group.id()).or_insert_with(now::<E>);
    let period = if is_full { SPARE_PERIOD_FULL } else { SPARE_PERIOD };
    let rarer = u32::try_from(SPARE_PER_ROW * replica.row_bytes() / bytes).unwrap_or(u32::MAX).max(1);
    if since.elapsed() < period.saturating_mul(rarer) {
        return;
    }
    *since = now::<E>();
    if is_full {
        replica.snapshots.forget_sent();
    }
    tracing::debug!(group = %group.id(), bytes, "a snapshot is due: older ones still hold dropped segments");
    replica.ask_snapshot();
}

/// Keeps the shared log short.
struct LogTrimmer<E: Env> {
    wal: Wal<E>,
    log_bytes: u64,
    file_bytes: u64,
    /// Bytes of log that existed at the start.
    inherited: u64,
    trimmed_at: u64,
    /// The applied index of each group in the last round.
    seen: BTreeMap<GroupId, u64>,
    /// The number of rounds for a full disk since the log last grew by a file, and the time of the last one.
    full_rounds: (u32, Option<InstantOf<E>>),
}

impl<E: Env> LogTrimmer<E> {
    fn new(wal: Wal<E>, log_bytes: u64, file_bytes: u64) -> Self {
        let inherited = wal.stats().files as u64 * file_bytes;
        Self { wal, log_bytes, file_bytes, inherited, trimmed_at: 0, seen: BTreeMap::new(), full_rounds: (0, None) }
    }

    /// Requests a snapshot of every group each time the whole log, including what existed at the start, has
    /// grown by [`snapshot_interval`] of `log_bytes`. On a full disk it also does so when the log holds more
    /// bytes than the snapshots write.
    async fn look(&mut self, groups: &[Group<E>], is_full: bool) {
        let stats = self.wal.stats();
        let length = self.inherited + stats.bytes;
        let rows = groups.iter().map(|group| group.0.replica.row_bytes()).sum();
        if length >= self.trimmed_at + self.file_bytes {
            self.full_rounds = (0, None);
        }
        let (rounds, last) = self.full_rounds;
        let is_time = rounds < FULL_ROUNDS && last.is_none_or(|last| last.elapsed() >= FULL_ROUND_PERIOD);
        let spare = stats.files.saturating_sub(LOG_FILES_MIN) as u64 * self.file_bytes;
        let frees_space = is_full && is_time && spare > rows;
        if !frees_space && length < self.trimmed_at + snapshot_interval(self.log_bytes, rows) {
            return;
        }
        if frees_space {
            self.full_rounds = (rounds + 1, Some(now::<E>()));
        }
        self.trimmed_at = length;
        self.ask_all(groups).await;
    }

    /// Requests a snapshot of every group. The log is purged below the older of two snapshots, and an idle
    /// group would only ever have one. So its leader first proposes an entry that changes nothing.
    async fn ask_all(&mut self, groups: &[Group<E>]) {
        for group in groups {
            if group.is_leader() && self.seen.get(&group.id()) == Some(&group.applied_index()) {
                let proposed = timeout::<E, _>(PATIENCE, group.propose(nothing().encode_to_vec().into())).await;
                tracing::debug!(group = %group.id(), ?proposed, "wrote an empty entry to purge an idle log");
            }
            self.seen.insert(group.id(), group.applied_index());
            group.0.replica.ask_snapshot();
        }
    }
}

/// A proposal that changes nothing. A tick would not do: it lets messages expire by log time, even while that
/// is in doubt.
fn nothing() -> Proposal {
    Proposal { at_ms: 0, command: Some(Command::CommandBatch(CommandBatch::default())) }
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
        let applied = machine.apply(Entry { group, index: 1, term: 1 }, nothing());
        assert_eq!((applied.events, machine.next_deadline()), (vec![], Some(0)));
    }
}
