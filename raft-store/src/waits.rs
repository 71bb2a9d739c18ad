//! Counts local readers that wait for commits. While there are any, leaders notify this node of each commit at once.
//! Otherwise they send the commit index with the next entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Counts the subscriptions and linearizable reads that wait for commits on this node. All groups share one counter.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// Number of readers that are waiting now.
    waiting_now: AtomicUsize,
    /// Number of readers that have ever begun to wait.
    total_entered: AtomicU64,
}

/// A guard that counts as one reader waiting for commits, until it is dropped.
#[derive(Debug)]
pub struct Waiter(Waits);

impl Waits {
    /// Registers a reader that waits for commits, until the returned guard is dropped.
    pub fn enter(&self) -> Waiter {
        self.0.waiting_now.fetch_add(1, Ordering::Relaxed);
        self.0.total_entered.fetch_add(1, Ordering::Relaxed);
        Waiter(self.clone())
    }

    /// Returns whether a reader is waiting now, or has begun to wait since the last call. `seen` keeps the caller's
    /// state between calls, and starts at 0.
    pub fn any_since(&self, seen: &mut u64) -> bool {
        let total_entered = self.0.total_entered.load(Ordering::Relaxed);
        std::mem::replace(seen, total_entered) != total_entered || self.0.waiting_now.load(Ordering::Relaxed) > 0
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.0.waiting_now.fetch_sub(1, Ordering::Relaxed);
    }
}
