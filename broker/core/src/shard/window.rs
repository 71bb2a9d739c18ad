//! Limits the publishes that a shard has in flight to what its links carry in a few round trips.
//!
//! A log is replicated in order, so every entry waits for all earlier ones. Publishes beyond the window wait before
//! the log instead, where small ones can pass them.

use std::time::Duration;

use unibus_proto::limits::BATCHES_IN_FLIGHT;
use unibus_raft_store::distance::extra_depth;
use unibus_raft_store::env::Instant;
use unibus_raft_store::meter::Meter;

/// Lowest value of a shard's limit on publish bytes in flight, which applies while the shard is idle. It is enough for
/// one part of a file.
const WINDOW_BYTES_MIN: usize = 256 << 10;
/// Target for the time that proposed publishes spend queued on their way to a commit.
///
/// A shard's limit on bytes in flight grows by the bytes that were committed within this time plus two round trips. The
/// two round trips let the limit double with each round trip.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(250);
/// Maximum total size in flight of the small publishes that were proposed ahead of the queue. Small publishes may do so
/// while the shard's main limit on bytes in flight is reached.
const OVERTAKING_PUBLISH_BYTES_MAX: usize = 64 << 10;

/// Whether a batch of publishes was proposed in queue order, or overtook others. Each kind has its own limit on bytes
/// in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The batch was taken from the head of the queue.
    InOrder,
    /// The batch overtook larger publishes, which were waiting because the limit on bytes in flight was reached.
    Overtaking,
}

/// Limits the bytes of publishes that one shard has in flight. `I` is the type of an instant.
pub(super) struct Window<I> {
    /// The bytes in flight, indexed by [`Admission`].
    bytes_in_flight: [usize; 2],
    committed: Meter<I>,
    /// True after a batch has failed. The limit then does not apply, so that the queued publishes are proposed together
    /// instead of failing one window at a time.
    is_limit_suspended: bool,
}

/// Returns the number of publish batches in flight from which only full batches are proposed. It grows with
/// `round_trip`.
pub(super) fn pipeline_depth(round_trip: Duration) -> usize {
    BATCHES_IN_FLIGHT + extra_depth(round_trip)
}

impl<I: Instant> Window<I> {
    pub fn new() -> Self {
        Self { bytes_in_flight: [0; 2], committed: Meter::default(), is_limit_suspended: false }
    }

    /// Returns how many more bytes of publishes may be proposed now, in order or by overtaking as `admission` says.
    pub fn available_bytes(&self, admission: Admission, round_trip: Duration) -> usize {
        let size = match admission {
            _ if self.is_limit_suspended => usize::MAX,
            Admission::InOrder => {
                WINDOW_BYTES_MIN + self.committed.within(2 * round_trip + TARGET_QUEUE_DELAY) as usize
            }
            Admission::Overtaking => OVERTAKING_PUBLISH_BYTES_MAX,
        };
        size.saturating_sub(self.bytes_in_flight[admission as usize])
    }

    /// Records that a batch was proposed. `is_last` means that the queue is now empty.
    pub fn record_proposed(&mut self, admission: Admission, bytes: usize, is_last: bool) {
        self.bytes_in_flight[admission as usize] += bytes;
        self.is_limit_suspended &= !is_last;
    }

    /// Records that a batch is no longer in flight, and whether it was committed.
    pub fn record_finished(&mut self, admission: Admission, bytes: usize, is_committed: bool) {
        self.bytes_in_flight[admission as usize] -= bytes;
        self.is_limit_suspended = !is_committed;
        if is_committed {
            self.committed.add(bytes as u64);
        }
    }
}
