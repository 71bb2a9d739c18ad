//! A watchdog that exits the process if a read of a tree never returns, which can happen in sled. The reader holds the
//! lock on its group's rows, so the node would otherwise hang for ever and still count as a member. The next start
//! discards the tree.
#![allow(clippy::disallowed_methods, reason = "production only: simulated trees do not hang")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

/// Interval at which the watchdog checks all open trees for reads that hang.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive watchdog checks without progress after which an on-disk key-value map counts as hung. A check
/// finds no progress if a read is running and none has finished since the previous check.
const CHECKS_WITHOUT_PROGRESS_MAX: u32 = 6;

/// Counts the reads of a tree that have begun and that have ended.
#[derive(Default)]
pub(super) struct ReadCounters {
    reads_begun: AtomicU64,
    reads_ended: AtomicU64,
}

/// A guard for a running read of a tree. Dropping it counts the read as ended.
pub(super) struct ReadGuard<'a>(&'a ReadCounters);

impl ReadCounters {
    /// Counts a new read. It ends when the returned guard is dropped.
    pub fn begin(&self) -> ReadGuard<'_> {
        self.reads_begun.fetch_add(1, Ordering::Relaxed);
        ReadGuard(self)
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.reads_ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// Detects that a tree's reads hang, by comparing the number of finished reads between periodic checks.
#[derive(Default)]
struct HangDetector {
    reads_ended: u64,
    stuck_checks: u32,
}

impl HangDetector {
    /// Runs one periodic check. Returns true if the tree's reads hang.
    fn detect_hang(&mut self, reads: &ReadCounters) -> bool {
        let reads_ended = reads.reads_ended.load(Ordering::Relaxed);
        let is_stuck = reads.reads_begun.load(Ordering::Relaxed) > reads_ended && reads_ended == self.reads_ended;
        self.stuck_checks = if is_stuck { self.stuck_checks + 1 } else { 0 };
        self.reads_ended = reads_ended;
        self.stuck_checks >= CHECKS_WITHOUT_PROGRESS_MAX
    }
}

struct WatchedTree {
    reads: Weak<ReadCounters>,
    hang_detector: HangDetector,
    damage_flag_path: PathBuf,
}

static WATCHED_TREES: Mutex<Vec<WatchedTree>> = Mutex::new(Vec::new());
static WATCHDOG_STARTED: Once = Once::new();

/// Watches the reads of a tree as long as it is open. When they hang, creates the file `damage_flag_path` and ends the
/// process.
pub(super) fn watch(reads: &Arc<ReadCounters>, damage_flag_path: &Path) {
    let watched = WatchedTree {
        reads: Arc::downgrade(reads),
        hang_detector: HangDetector::default(),
        damage_flag_path: damage_flag_path.into(),
    };
    WATCHED_TREES.lock().push(watched);
    WATCHDOG_STARTED.call_once(|| {
        if let Err(error) = thread::Builder::new().name("unibus-tree-watch".into()).spawn(run_watchdog) {
            tracing::warn!(%error, "cannot watch the trees for reads that hang");
        }
    });
}

fn run_watchdog() {
    loop {
        thread::sleep(CHECK_INTERVAL);
        let mut watched = WATCHED_TREES.lock();
        watched.retain(|tree| tree.reads.strong_count() > 0);
        let hangs =
            |tree: &mut WatchedTree| tree.reads.upgrade().is_some_and(|reads| tree.hang_detector.detect_hang(&reads));
        if let Some(tree) = watched.iter_mut().find_map(|tree| hangs(tree).then_some(&tree.damage_flag_path)) {
            mark_damaged_and_exit(tree);
        }
    }
}

fn mark_damaged_and_exit(damage_flag_path: &Path) -> ! {
    let marked = File::create(damage_flag_path)
        .and_then(|_| File::open(damage_flag_path.parent().unwrap_or(damage_flag_path))?.sync_all());
    let tree = damage_flag_path.display();
    tracing::error!(%tree, ?marked, "fatal: a read of the tables hangs; start the node again, which rebuilds them");
    std::process::exit(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_read_that_does_not_come_back_is_a_hang() {
        let (reads, mut hang_detector) = (ReadCounters::default(), HangDetector::default());
        assert!((0..20).all(|_| !hang_detector.detect_hang(&reads)), "nobody reads");
        for _ in 0..20 {
            let reading = reads.begin();
            assert!(!hang_detector.detect_hang(&reads), "they come back");
            drop(reading);
        }
        let stuck = reads.begin();
        assert!((0..CHECKS_WITHOUT_PROGRESS_MAX).all(|_| !hang_detector.detect_hang(&reads)), "it may only be slow");
        assert!(hang_detector.detect_hang(&reads), "it hangs");
        drop(stuck);
        assert!(!hang_detector.detect_hang(&reads));
    }
}
