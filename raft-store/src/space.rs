//! Monitors the free space on this node's disk, and limits what the node accepts as the disk fills.
//!
//! There are two thresholds. Below the *low* mark, the node accepts no new messages as a leader, and gives up its
//! leaderships if other nodes can take them. Below the *reserve*, it also refuses entries from other leaders. The
//! reserve is kept for votes, commit indexes and purges, and for the checkpoints and snapshots that free log files. The
//! node thus degrades in steps, and can still keep everything that it has acknowledged.
//!
//! A node that is nearly out of file descriptors behaves as below the low mark, because failing to open a file is
//! fatal.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::env::{Disk, Env, Instant, InstantOf, WatchReceiver, now, pause};
use crate::wal::Wal;
use crate::watched::WatchReceiverOf;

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

/// The thresholds of free disk space below which a node refuses writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceMarks {
    /// With fewer free bytes than this, the node accepts no new messages.
    pub low_bytes: u64,
    /// With fewer free bytes than this, the node also refuses the log entries that leaders on other nodes send to it.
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
    /// Free space is below the second threshold, `reserve_bytes`, and the node writes only what Raft itself needs.
    Reserve,
}

/// Returns whether `error` means that the disk is full or a quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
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
            (before, state.level)
        };
        match level.cmp(&before) {
            std::cmp::Ordering::Greater => tracing::warn!(?level, "{}", self.describe_level(level, free)),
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

    /// Returns the current space level, which also reflects recent failed allocations and a lack of file descriptors.
    pub fn level(&self) -> SpaceLevel {
        let state = self.state();
        match state.level {
            _ if state.recent_failure().is_some() => SpaceLevel::Reserve,
            SpaceLevel::Enough if state.lacks_descriptors => SpaceLevel::Low,
            level => level,
        }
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

    /// Returns the reason why this node refuses new messages, or `None` if it accepts them.
    pub fn refuses_writes(&self) -> Option<String> {
        self.refusal_if_level_reached(SpaceLevel::Low)
    }

    /// Returns the reason why this node refuses entries from other leaders, or `None` if it accepts them.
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
            None if level == SpaceLevel::Low && self.state().lacks_descriptors => OPEN_FILES_WARNING.into(),
            None => self.describe_level(level, free),
        })
    }

    fn describe_level(&self, level: SpaceLevel, free: u64) -> String {
        let needed = match level {
            SpaceLevel::Reserve => self.marks.reserve_bytes,
            _ => self.marks.low_bytes,
        };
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

const OPEN_FILES_WARNING: &str = "the node has nearly reached its hard limit of open files; raise the limit to 65536 \
                                  (`ulimit -Hn`, or LimitNOFILE under systemd), and restart the node";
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
    use super::*;
    use crate::env::timeout;
    use crate::testing::{FREE_BYTES_FILE, TestEnv};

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
        assert!(why.contains("has 85 MiB free, 90 MiB are needed"), "{why}");
    }

    #[tokio::test]
    async fn writes_are_refused_before_descriptors_run_out() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::measure(TestEnv::new(1), dir.path().into(), SpaceMarks::default()).await;

        space.record_free_descriptors(Some(RESERVED_FILE_DESCRIPTORS - 1));
        assert_eq!(space.refuses_writes().as_deref(), Some(OPEN_FILES_WARNING));
        assert_eq!(space.refuses_entries(), None);

        space.record_free_descriptors(Some(RESERVED_FILE_DESCRIPTORS));
        assert_eq!(space.refuses_writes(), None);
    }
}
