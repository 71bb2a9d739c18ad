//! The free space of this node's disk, and the limits that follow from it.
//!
//! There are two marks. Below the *low* one, the node accepts no new messages as a leader, and leads nothing
//! while others can. Below the *reserve*, it also refuses entries from other leaders: the rest is for votes,
//! commit indexes and purges, and for the checkpoints and snapshots that free files of the log. So a disk
//! fills up in steps, and everything that was promised before the last one can be kept.
//!
//! A node that can open only few more files behaves as below the low mark, because a file that cannot be opened ends it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::env::{Disk, Env, Instant, InstantOf, WatchReceiver, now, pause};
use crate::wal::Wal;
use crate::watched::WatchReceiverOf;

/// Interval between checks of the disk.
const PERIOD: Duration = Duration::from_millis(100);
/// The interval while there are [`FAR_BYTES`] more than the low mark: no disk fills up faster than that.
const PERIOD_FAR: Duration = Duration::from_secs(1);
const FAR_BYTES: u64 = 8 << 30;
/// Time for which the disk counts as full after a failed allocation, whatever it reports, since quotas and
/// inodes may be exhausted too.
const FAILED_FOR: Duration = Duration::from_secs(1);
/// Descriptors that stay free for checkpoints, snapshots and new files of the log.
const DESCRIPTORS_RESERVED: u64 = 64;
/// Shortest interval between log messages about refusals, which are retried at once.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Free bytes below which a node accepts less.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceMarks {
    /// Below this, it accepts no new messages.
    pub low_bytes: u64,
    /// Below this, it also accepts no entries from other leaders.
    pub reserve_bytes: u64,
}

impl Default for SpaceMarks {
    fn default() -> Self {
        // The reserve holds a new file of the log (64 MiB), a checkpoint and small snapshots. The space above
        // it is for entries from other leaders meanwhile, and gives an operator time to notice.
        Self { low_bytes: 512 << 20, reserve_bytes: 128 << 20 }
    }
}

/// The amount that a node accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// Everything.
    #[default]
    Enough,
    /// Everything but new messages.
    Low,
    /// Only what Raft itself needs.
    Reserve,
}

/// True if the error says that there is no space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The free space of a node, measured periodically.
pub struct Space<E: Env> {
    env: E,
    dir: PathBuf,
    marks: SpaceMarks,
    state: Mutex<State<E>>,
}

struct State<E: Env> {
    free_bytes: u64,
    level: SpaceLevel,
    /// True if fewer than [`DESCRIPTORS_RESERVED`] descriptors are free.
    lacks_descriptors: bool,
    /// The last failed allocation, with its time.
    failed: Option<(InstantOf<E>, String)>,
    /// Time of the last log message about a refusal.
    told: Option<InstantOf<E>>,
}

impl<E: Env> State<E> {
    /// The reason of a recent failed allocation.
    fn failed_lately(&self) -> Option<&String> {
        self.failed.as_ref().filter(|(at, _)| at.elapsed() < FAILED_FOR).map(|(_, why)| why)
    }
}

impl<E: Env> Space<E> {
    /// Measures the file system that holds `dir`.
    pub async fn measure(env: E, dir: PathBuf, marks: SpaceMarks) -> Self {
        let state = State {
            free_bytes: u64::MAX,
            level: SpaceLevel::Enough,
            lacks_descriptors: false,
            failed: None,
            told: None,
        };
        let space = Self { env, dir, marks, state: Mutex::new(state) };
        space.look().await;
        space
    }

    /// Measures the disk until the store stops.
    pub(crate) async fn watch(self: Arc<Self>, wal: Wal<E>, mut stop: WatchReceiverOf<E, bool>) {
        loop {
            if let Some(why) = wal.stalled() {
                self.note_failure(why);
            }
            self.look().await;
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = pause::<E>(self.period()) => {}
            }
        }
    }

    fn period(&self) -> Duration {
        if self.free_bytes() > self.marks.low_bytes.saturating_add(FAR_BYTES) { PERIOD_FAR } else { PERIOD }
    }

    /// Measures the disk now.
    pub async fn look(&self) {
        self.note_descriptors(self.env.disk().free_descriptors());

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
            std::cmp::Ordering::Greater => tracing::warn!(?level, "{}", self.found(level, free)),
            std::cmp::Ordering::Less => tracing::info!(?level, free, "the disk has space again"),
            std::cmp::Ordering::Equal => {}
        }
    }

    fn note_descriptors(&self, free: Option<u64>) {
        let lacks = free.is_some_and(|free| free < DESCRIPTORS_RESERVED);
        let lacked = std::mem::replace(&mut self.state().lacks_descriptors, lacks);
        if lacks && !lacked {
            tracing::warn!("{FEW_DESCRIPTORS}");
        }
    }

    /// Notes a failed allocation, so that the disk counts as full before the next measurement.
    pub fn note_failure(&self, why: String) {
        self.state().failed = Some((now::<E>(), why));
    }

    /// The marks.
    pub fn marks(&self) -> SpaceMarks {
        self.marks
    }

    /// Free bytes at the last measurement.
    pub fn free_bytes(&self) -> u64 {
        self.state().free_bytes
    }

    /// The amount that the node accepts now.
    pub fn level(&self) -> SpaceLevel {
        let state = self.state();
        match state.level {
            _ if state.failed_lately().is_some() => SpaceLevel::Reserve,
            SpaceLevel::Enough if state.lacks_descriptors => SpaceLevel::Low,
            level => level,
        }
    }

    /// True if an allocation failed recently.
    pub fn has_failed(&self) -> bool {
        self.state().failed_lately().is_some()
    }

    /// Refuses an operation that needs `needed` bytes if they are not free now. Also logs this, but not each
    /// time.
    pub(crate) async fn check(&self, what: &str, needed: u64) -> Result<(), String> {
        self.look().await;
        let free = self.free_bytes();
        if free >= needed {
            return Ok(());
        }
        let refused = format!("no space for {what}: {}", self.lacks(free, needed));
        let told = &mut self.state().told;
        if told.is_none_or(|told| told.elapsed() >= TELL_EVERY) {
            tracing::warn!("{refused}");
            *told = Some(now::<E>());
        }
        Err(refused)
    }

    /// The reason why this node accepts no new messages, if it does not.
    pub fn refuses_writes(&self) -> Option<String> {
        self.refuses(SpaceLevel::Low)
    }

    /// The reason why this node accepts no entries from other leaders, if it does not.
    pub fn refuses_entries(&self) -> Option<String> {
        self.refuses(SpaceLevel::Reserve)
    }

    fn refuses(&self, from: SpaceLevel) -> Option<String> {
        let level = self.level();
        if level < from {
            return None;
        }
        let (free, failed) = {
            let state = self.state();
            (state.free_bytes, state.failed_lately().cloned())
        };
        // A measurement that explains the refusal says more than a failed allocation.
        let failed = failed.filter(|_| self.marks.level(free, SpaceLevel::Enough) < level);
        Some(match failed {
            Some(why) => format!("{why}; {REMEDY}"),
            None if level == SpaceLevel::Low && self.state().lacks_descriptors => FEW_DESCRIPTORS.into(),
            None => self.found(level, free),
        })
    }

    fn found(&self, level: SpaceLevel, free: u64) -> String {
        let needed = match level {
            SpaceLevel::Reserve => self.marks.reserve_bytes,
            _ => self.marks.low_bytes,
        };
        self.lacks(free, needed.saturating_add(needed / MARGIN))
    }

    fn lacks(&self, free: u64, needed: u64) -> String {
        let needed = needed.div_ceil(1 << 20);
        format!("{} has {} MiB free, {needed} MiB are needed; {REMEDY}", self.dir.display(), free >> 20)
    }

    fn state(&self) -> MutexGuard<'_, State<E>> {
        self.state.lock()
    }
}

const FEW_DESCRIPTORS: &str = "the node has nearly reached its hard limit of open files; raise the limit to 65536 \
                               (`ulimit -Hn`, or LimitNOFILE under systemd), and restart the node";
const REMEDY: &str = "free space there or enlarge the disk, and the node will continue by itself";
/// Part of a mark that must be free on top before the level improves again, so that a node at the mark does
/// not switch back and forth.
const MARGIN: u64 = 8;

impl SpaceMarks {
    fn level(self, free: u64, before: SpaceLevel) -> SpaceLevel {
        let is_below = |mark: u64, level| {
            let margin = if before >= level { mark / MARGIN } else { 0 };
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
                pause::<TestEnv>(PERIOD).await;
            }
        };
        timeout::<TestEnv, _>(10 * FAILED_FOR, over).await.expect("it counts for a while only");
        let why = space.refuses_entries().expect("there is less than is needed");
        assert!(why.contains("has 85 MiB free, 90 MiB are needed"), "{why}");
    }

    #[tokio::test]
    async fn writes_are_refused_before_descriptors_run_out() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::measure(TestEnv::new(1), dir.path().into(), SpaceMarks::default()).await;

        space.note_descriptors(Some(DESCRIPTORS_RESERVED - 1));
        assert_eq!(space.refuses_writes().as_deref(), Some(FEW_DESCRIPTORS));
        assert_eq!(space.refuses_entries(), None);

        space.note_descriptors(Some(DESCRIPTORS_RESERVED));
        assert_eq!(space.refuses_writes(), None);
    }
}
