//! Monitors the free space on this node's disk, and limits what the node accepts as the disk fills.
//!
//! Only *content* is refused: message bodies and values (see [`stores_content`]). All other commands are small, and
//! include every remedy, so they are accepted for as long as the log can be written.
//!
//! There are two thresholds. While a voter is below the *low* mark, no leader accepts new content, and that voter gives
//! up its leaderships if other nodes can take them. A node that was away may still have content to catch up on. It
//! stops doing so below the *reserve*, which is kept for the other commands, for votes, and for the checkpoints and
//! snapshots that free files.
//!
//! The monitor also tells whether the node is nearly out of file descriptors, because failing to open a file is fatal.
//! A lack of descriptors says nothing about the disk, and does not change the [`SpaceLevel`].

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use unibus_proto::log::proposal::Command;
use unibus_proto::v1::{StateKind, WriteStateRequest};

use crate::env::{Disk, Env, Instant, InstantOf, WatchReceiver, now, pause};
use crate::wal::Wal;
use crate::watched::WatchReceiverOf;

mod ballast;

pub(crate) use ballast::Ballast;

/// Name of the file in the data directory that holds disk space for the deletion of data.
pub const BALLAST_FILE: &str = "ballast";

/// Interval between measurements of the free disk space.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between measurements of the free disk space while there is plenty: more than [`AMPLE_SPACE_BYTES`] beyond
/// the threshold for refusing messages. No disk fills that much within this interval.
const AMPLE_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const AMPLE_SPACE_BYTES: u64 = 8 << 30;
/// Time for which the disk counts as full after a failed allocation, even if it reports free space. A quota or the
/// inodes may be exhausted instead.
const ASSUME_FULL_AFTER_FAILURE_FOR: Duration = Duration::from_secs(1);
/// Number of file descriptors that must stay free for checkpoints, snapshots and new log files.
const RESERVED_FILE_DESCRIPTORS: u64 = 64;
/// Minimum interval between log messages about refused operations, which their callers retry immediately.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Below the reserve, a node still takes content up to this fraction of its free space. That covers the entries that
/// were on their way when the disk filled up, and which all later entries would otherwise wait behind.
const LATE_CONTENT_DIVISOR: u64 = 8;

/// The thresholds of free disk space below which a node refuses writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceMarks {
    /// With fewer free bytes than this, the node accepts no new messages.
    pub low_bytes: u64,
    /// With fewer free bytes than this, the node also stops catching up on the content that other nodes have stored.
    pub reserve_bytes: u64,
}

impl Default for SpaceMarks {
    fn default() -> Self {
        // The reserve holds a new file of the log (64 MiB), a checkpoint and small snapshots. The space above
        // it is for entries from other leaders meanwhile, and gives an operator time to notice.
        Self { low_bytes: 512 << 20, reserve_bytes: 128 << 20 }
    }
}

/// How scarce free disk space is, which determines what the node accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// There is enough space, and the node accepts everything.
    #[default]
    Enough,
    /// Free space is below the first threshold, `low_bytes`, and the node refuses new messages.
    Low,
    /// Free space is below the second threshold, `reserve_bytes`, and the node stops catching up on content.
    Reserve,
}

/// Returns whether `error` means that the disk is full or a quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns true if `command` stores message bodies or values, which is all that a full disk refuses.
pub fn stores_content(command: &Command) -> bool {
    match command {
        Command::PublishBatch(_) => true,
        Command::StateWrite(write) => write.request.as_ref().is_some_and(puts_content),
        Command::CommandBatch(batch) => batch.commands.iter().flat_map(|one| &one.command).any(stores_content),
        _ => false,
    }
}

fn puts_content(write: &WriteStateRequest) -> bool {
    match write.kind() {
        // Workers take locks in order to empty their queues.
        StateKind::Lock => false,
        // A rotation replaces each schedule with a copy that is signed again.
        StateKind::Schedule if write.if_revision > Some(0) => false,
        _ => write.content.is_some(),
    }
}

/// Monitors the free space on a node's disk, and tells what the node may still accept.
pub struct Space<E: Env> {
    env: E,
    dir: PathBuf,
    marks: SpaceMarks,
    state: Mutex<State<E>>,
}

struct State<E: Env> {
    free_bytes: u64,
    level: SpaceLevel,
    /// Bytes of content that were taken since free space fell below the reserve.
    late_content_bytes: u64,
    /// True if fewer than [`RESERVED_FILE_DESCRIPTORS`] descriptors are free.
    lacks_descriptors: bool,
    /// The time and the error text of the last failed allocation.
    last_allocation_failure: Option<(InstantOf<E>, String)>,
    /// Time of the last log message about a refusal.
    refusal_logged_at: Option<InstantOf<E>>,
}

impl<E: Env> State<E> {
    /// Returns the error text of the last failed allocation, if it is recent.
    fn recent_failure(&self) -> Option<&String> {
        self.last_allocation_failure
            .as_ref()
            .filter(|(at, _)| at.elapsed() < ASSUME_FULL_AFTER_FAILURE_FOR)
            .map(|(_, why)| why)
    }
}

impl<E: Env> Space<E> {
    /// Creates the monitor for the file system that holds `dir`, and takes a first measurement.
    pub async fn measure(env: E, dir: PathBuf, marks: SpaceMarks) -> Self {
        let state = State {
            free_bytes: u64::MAX,
            level: SpaceLevel::Enough,
            late_content_bytes: 0,
            lacks_descriptors: false,
            last_allocation_failure: None,
            refusal_logged_at: None,
        };
        let space = Self { env, dir, marks, state: Mutex::new(state) };
        space.look().await;
        space
    }

    /// Measures the free space periodically, until the store stops.
    pub(crate) async fn watch(self: Arc<Self>, wal: Wal<E>, mut stop: WatchReceiverOf<E, bool>) {
        loop {
            if let Some(why) = wal.stalled() {
                self.note_failure(why);
            }
            self.look().await;
            wal.set_disk_low(self.level() >= SpaceLevel::Low);
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = pause::<E>(self.poll_interval()) => {}
            }
        }
    }

    fn poll_interval(&self) -> Duration {
        if self.free_bytes() > self.marks.low_bytes.saturating_add(AMPLE_SPACE_BYTES) {
            AMPLE_SPACE_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        }
    }

    /// Measures the free disk space and file descriptors now, and updates the level.
    pub async fn look(&self) {
        self.record_free_descriptors(self.env.disk().free_descriptors());

        // If the disk does not report its free space, only failed allocations count.
        let Ok(free) = self.env.disk().free_bytes(&self.dir).await else { return };
        let (before, level) = {
            let mut state = self.state();
            let before = state.level;
            state.free_bytes = free;
            state.level = self.marks.level(free, before);
            if state.level < SpaceLevel::Reserve {
                state.late_content_bytes = 0;
            }
            (before, state.level)
        };
        match level.cmp(&before) {
            std::cmp::Ordering::Greater => tracing::warn!(?level, "{}", self.describe_full_disk(free)),
            std::cmp::Ordering::Less => tracing::info!(?level, free, "the disk has space again"),
            std::cmp::Ordering::Equal => {}
        }
    }

    fn record_free_descriptors(&self, free: Option<u64>) {
        let lacks = free.is_some_and(|free| free < RESERVED_FILE_DESCRIPTORS);
        let lacked = std::mem::replace(&mut self.state().lacks_descriptors, lacks);
        if lacks && !lacked {
            tracing::warn!("{OPEN_FILES_WARNING}");
        }
    }

    /// Returns true if this node could open only a few more files at the last measurement.
    pub fn lacks_descriptors(&self) -> bool {
        self.state().lacks_descriptors
    }

    /// Notes a failed allocation, so that the disk counts as full before the next measurement.
    pub fn note_failure(&self, why: String) {
        self.state().last_allocation_failure = Some((now::<E>(), why));
    }

    /// Returns the configured thresholds of free disk space.
    pub fn marks(&self) -> SpaceMarks {
        self.marks
    }

    /// Free bytes at the last measurement.
    pub fn free_bytes(&self) -> u64 {
        self.state().free_bytes
    }

    /// Returns the current space level, which also reflects recent failed allocations.
    pub fn level(&self) -> SpaceLevel {
        let state = self.state();
        if state.recent_failure().is_some() { SpaceLevel::Reserve } else { state.level }
    }

    /// True if an allocation failed recently.
    pub fn has_failed(&self) -> bool {
        self.state().recent_failure().is_some()
    }

    /// Measures the free space, and fails if fewer than `needed` bytes are free. `what` names the purpose in the error,
    /// which is also logged at a limited rate.
    pub(crate) async fn require_free_bytes(&self, what: &str, needed: u64) -> Result<(), String> {
        self.look().await;
        let free = self.free_bytes();
        if free >= needed {
            return Ok(());
        }
        let refused = format!("no space for {what}: {}", self.describe_shortage(free, needed));
        let refusal_logged_at = &mut self.state().refusal_logged_at;
        if refusal_logged_at.is_none_or(|refusal_logged_at| refusal_logged_at.elapsed() >= REFUSAL_LOG_INTERVAL) {
            tracing::warn!("{refused}");
            *refusal_logged_at = Some(now::<E>());
        }
        Err(refused)
    }

    /// Returns the reason why this node's disk is too full for new messages, or `None` if it has space.
    pub fn refuses_writes(&self) -> Option<String> {
        self.refusal_if_level_reached(SpaceLevel::Low)
    }

    /// Decides whether a node below its reserve still takes `bytes` of content, and counts them if it does.
    pub(crate) fn admit_late_content(&self, bytes: u64) -> bool {
        let mut state = self.state();
        let fits = state.late_content_bytes + bytes <= state.free_bytes / LATE_CONTENT_DIVISOR;
        if fits {
            state.late_content_bytes += bytes;
        }
        fits
    }

    /// Returns how many bytes a node may spend on a snapshot although that takes it below its reserve. The share of the
    /// free space is the same as for [entries](Self::admit_late_content).
    pub(crate) fn small_snapshot_bytes(&self) -> u64 {
        self.free_bytes() / LATE_CONTENT_DIVISOR
    }

    /// Returns the reason why this node may refuse entries from other leaders, or `None` if it accepts all of them.
    /// Unless an allocation [has failed](Self::has_failed), it still accepts the entries without content.
    pub fn refuses_entries(&self) -> Option<String> {
        self.refusal_if_level_reached(SpaceLevel::Reserve)
    }

    fn refusal_if_level_reached(&self, from: SpaceLevel) -> Option<String> {
        let level = self.level();
        if level < from {
            return None;
        }
        let (free, last_allocation_failure) = {
            let state = self.state();
            (state.free_bytes, state.recent_failure().cloned())
        };
        // A measurement that explains the refusal says more than a failed allocation.
        let last_allocation_failure =
            last_allocation_failure.filter(|_| self.marks.level(free, SpaceLevel::Enough) < level);
        Some(match last_allocation_failure {
            Some(why) => format!("{why}; {DISK_FULL_REMEDY}"),
            None => self.describe_full_disk(free),
        })
    }

    /// Describes the free space, and the amount with which the node takes messages again.
    fn describe_full_disk(&self, free: u64) -> String {
        let needed = self.marks.low_bytes;
        self.describe_shortage(free, needed.saturating_add(needed / HYSTERESIS_DIVISOR))
    }

    fn describe_shortage(&self, free: u64, needed: u64) -> String {
        let needed = needed.div_ceil(1 << 20);
        format!("{} has {} MiB free, {needed} MiB are needed; {DISK_FULL_REMEDY}", self.dir.display(), free >> 20)
    }

    fn state(&self) -> MutexGuard<'_, State<E>> {
        self.state.lock()
    }
}

/// The cause and the remedy for a node that [lacks descriptors](Space::lacks_descriptors).
pub const OPEN_FILES_WARNING: &str = "the node has nearly reached its hard limit of open files; raise the limit to \
                                      65536 (`ulimit -Hn`, or LimitNOFILE under systemd), and restart the node";
const DISK_FULL_REMEDY: &str = "free space there or enlarge the disk, and the node will continue by itself";
/// Sets the margin for leaving a low-space state: free space must exceed the threshold by `threshold /
/// HYSTERESIS_DIVISOR`. The margin keeps a node near a threshold from switching back and forth.
const HYSTERESIS_DIVISOR: u64 = 8;

impl SpaceMarks {
    fn level(self, free: u64, before: SpaceLevel) -> SpaceLevel {
        let is_below = |mark: u64, level| {
            let margin = if before >= level { mark / HYSTERESIS_DIVISOR } else { 0 };
            free < mark.saturating_add(margin)
        };
        if is_below(self.reserve_bytes, SpaceLevel::Reserve) {
            SpaceLevel::Reserve
        } else if is_below(self.low_bytes, SpaceLevel::Low) {
            SpaceLevel::Low
        } else {
            SpaceLevel::Enough
        }
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::{AccessAppend, CommandBatch, DeviceListPut, Proposal, PublishBatch, StateWrite, Tick};
    use unibus_proto::v1::{Signed, StateContent};

    use super::*;
    use crate::env::timeout;
    use crate::testing::{FREE_BYTES_FILE, TestEnv};

    #[test]
    fn only_bodies_and_values_are_content() {
        let write = |kind: StateKind, is_put: bool, if_revision| {
            let content = is_put.then(StateContent::default);
            let request = WriteStateRequest { kind: kind.into(), content, if_revision, ..Default::default() };
            Command::StateWrite(StateWrite { request: Some(request), ..StateWrite::default() })
        };
        let batch = |commands: [Command; 2]| {
            let commands = commands.map(|command| Proposal { command: Some(command), ..Proposal::default() });
            Command::CommandBatch(CommandBatch { commands: commands.into() })
        };
        let tick = || Command::Tick(Tick::default());

        for command in [
            Command::PublishBatch(PublishBatch::default()),
            write(StateKind::Key, true, None),
            write(StateKind::Key, true, Some(7)),
            write(StateKind::Schedule, true, None),
            write(StateKind::Schedule, true, Some(0)),
            batch([tick(), write(StateKind::Key, true, None)]),
        ] {
            assert!(stores_content(&command), "{command:?}");
        }
        for command in [
            write(StateKind::Key, false, None),
            write(StateKind::Lock, true, None),
            write(StateKind::Schedule, true, Some(7)),
            Command::DeviceListPut(DeviceListPut { bundles: vec![Signed::default()], ..DeviceListPut::default() }),
            Command::AccessAppend(AccessAppend::default()),
            batch([tick(), tick()]),
        ] {
            assert!(!stores_content(&command), "{command:?}");
        }
    }

    #[tokio::test]
    async fn late_content_is_bounded_until_the_reserve_is_free_again() {
        let dir = tempfile::tempdir().unwrap();
        let leave = |bytes: u64| std::fs::write(dir.path().join(FREE_BYTES_FILE), bytes.to_string()).unwrap();
        leave(80 << 20);
        let space = Space::measure(TestEnv::new(1), dir.path().into(), SpaceMarks::default()).await;
        assert_eq!([6, 6, 4, 1].map(|mib| space.admit_late_content(mib << 20)), [true, false, true, false]);

        for free in [200 << 20, 80 << 20] {
            leave(free);
            space.look().await;
        }
        assert!(space.admit_late_content(10 << 20));
    }

    #[test]
    fn a_mark_that_was_passed_holds_until_there_is_some_more() {
        let marks = SpaceMarks { low_bytes: 800, reserve_bytes: 80 };
        let mut level = SpaceLevel::Enough;
        let mut at = |free| {
            level = marks.level(free, level);
            level
        };
        assert_eq!([at(800), at(799), at(899), at(900)].map(|level| level as u8), [0, 1, 1, 0]);
        assert_eq!([at(79), at(89), at(90), at(900)].map(|level| level as u8), [2, 2, 1, 0]);
    }

    #[tokio::test]
    async fn a_failure_that_is_over_is_no_reason_any_more() {
        let dir = tempfile::tempdir().unwrap();
        let leave = |bytes: u64| std::fs::write(dir.path().join(FREE_BYTES_FILE), bytes.to_string()).unwrap();
        leave(79 << 20);
        let marks = SpaceMarks { low_bytes: 800 << 20, reserve_bytes: 80 << 20 };
        let space = Space::measure(TestEnv::new(1), dir.path().into(), marks).await;
        // Above the mark, but not yet by an eighth of it.
        leave(85 << 20);
        space.look().await;
        space.note_failure("no inode is left".into());
        let why = space.refuses_entries().expect("it failed just now");
        assert!(why.starts_with("no inode is left; free space"), "{why}");
        let over = async {
            while space.has_failed() {
                pause::<TestEnv>(POLL_INTERVAL).await;
            }
        };
        timeout::<TestEnv, _>(10 * ASSUME_FULL_AFTER_FAILURE_FOR, over).await.expect("it counts for a while only");
        let why = space.refuses_entries().expect("there is less than is needed");
        assert!(why.contains("has 85 MiB free, 900 MiB are needed"), "{why}");
    }

    #[tokio::test]
    async fn a_lack_of_descriptors_is_noticed_in_time_and_is_no_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::measure(TestEnv::new(1), dir.path().into(), SpaceMarks::default()).await;

        space.record_free_descriptors(Some(RESERVED_FILE_DESCRIPTORS - 1));
        assert!(space.lacks_descriptors());
        assert_eq!((space.level(), space.refuses_writes()), (SpaceLevel::Enough, None));

        space.record_free_descriptors(Some(RESERVED_FILE_DESCRIPTORS));
        assert!(!space.lacks_descriptors());
    }
}
