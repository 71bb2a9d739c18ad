//! Limits the publishes that a shard has in flight to what its links carry in a few round trips.
//!
//! A log is replicated in order, so every entry waits for all earlier ones. Publishes beyond the window wait before
//! the log instead, where small ones can pass them.

use std::time::Duration;

use unibus_proto::limits::BATCHES_IN_FLIGHT;
use unibus_raft_store::distance::extra_depth;
use unibus_raft_store::env::Instant;
use unibus_raft_store::meter::Meter;

/// The window of an idle shard: one part of a file.
const BYTES_MIN: usize = 256 << 10;
/// The window also holds the bytes committed during two round trips, so that it can double with each, and this time.
const QUEUE_TIME: Duration = Duration::from_millis(250);
/// Maximum bytes in flight of small publishes that have passed a full window.
const PASSING_BYTES_MAX: usize = 64 << 10;

/// The way in which a batch entered the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// From the head of the queue.
    InTurn,
    /// Past larger publishes, while the window was full.
    Passing,
}

/// The bytes in flight of one shard; `I` is a point in time.
pub(super) struct Window<I> {
    /// Indexed by [`Admission`].
    in_flight: [usize; 2],
    committed: Meter<I>,
    /// Set by a failed batch. The waiting publishes then leave together, instead of failing one window at a time.
    is_lifted: bool,
}

/// The number of batches in flight up to which a batch leaves without being full.
pub(super) fn depth(round_trip: Duration) -> usize {
    BATCHES_IN_FLIGHT + extra_depth(round_trip)
}

impl<I: Instant> Window<I> {
    pub fn new() -> Self {
        Self { in_flight: [0; 2], committed: Meter::default(), is_lifted: false }
    }

    /// The bytes that may still be admitted in this way.
    pub fn room(&self, admission: Admission, round_trip: Duration) -> usize {
        let size = match admission {
            _ if self.is_lifted => usize::MAX,
            Admission::InTurn => BYTES_MIN + self.committed.within(2 * round_trip + QUEUE_TIME) as usize,
            Admission::Passing => PASSING_BYTES_MAX,
        };
        size.saturating_sub(self.in_flight[admission as usize])
    }

    /// Records the departure of a batch. `is_last` says that the queue is now empty.
    pub fn enter(&mut self, admission: Admission, bytes: usize, is_last: bool) {
        self.in_flight[admission as usize] += bytes;
        self.is_lifted &= !is_last;
    }

    /// Records the outcome of a batch.
    pub fn leave(&mut self, admission: Admission, bytes: usize, is_committed: bool) {
        self.in_flight[admission as usize] -= bytes;
        self.is_lifted = !is_committed;
        if is_committed {
            self.committed.add(bytes as u64);
        }
    }
}
