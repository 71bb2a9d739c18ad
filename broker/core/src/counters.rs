//! Counters since the start of the node, for `/metrics`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use unibus_proto::code::ErrorCode;
use unibus_raft_store::durations::Durations;

/// The node's monotonic counters and latency histograms, for `/metrics`.
#[derive(Debug, Default)]
pub struct Counters {
    published: AtomicU64,
    delivered: AtomicU64,
    sign_ins: AtomicU64,
    sign_ins_failed: AtomicU64,
    forwarded: AtomicU64,
    ephemeral_sent: AtomicU64,
    ephemeral_forwarded: AtomicU64,
    ephemeral_delivered: AtomicU64,
    ephemeral_dropped: AtomicU64,
    rejected: Mutex<BTreeMap<ErrorCode, u64>>,
    /// Commit latency: the time from when this node, as the leader, proposes an entry until it has applied the entry.
    pub(crate) commits: Durations,
    /// Delivery latency: the time from when this node learns of a commit until a subscriber gets the entries.
    pub(crate) deliveries: Durations,
}

/// A snapshot of the node's counters.
#[derive(Clone, Debug, Default)]
pub struct Counted {
    /// Messages that were stored for clients of this node.
    pub published: u64,
    /// Number of timeline entries that were delivered to clients of this node.
    pub delivered: u64,
    /// Number of successful sign-ins.
    pub sign_ins: u64,
    /// Sign-ins that were refused.
    pub sign_ins_failed: u64,
    /// Log entries forwarded to a leader on another node; clients send to the leader directly where they can.
    pub forwarded: u64,
    /// Messages of ephemeral rooms that clients of this node sent.
    pub ephemeral_sent: u64,
    /// Messages of ephemeral rooms that were queued for other nodes, counted once per node.
    pub ephemeral_forwarded: u64,
    /// Number of ephemeral messages that were delivered to clients of this node.
    pub ephemeral_delivered: u64,
    /// Messages of ephemeral rooms that were dropped by a full queue or a lost connection, counted once per queue.
    pub ephemeral_dropped: u64,
    /// Number of refused requests and messages, by error code.
    pub rejected: BTreeMap<ErrorCode, u64>,
    /// Time from a proposal to its commit, on the leader.
    pub commits: Durations,
    /// Time from a commit until its entries reach a subscriber that is up to date.
    pub deliveries: Durations,
}

impl Counters {
    /// Counts stored messages.
    pub(crate) fn published(&self, count: u64) {
        self.published.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts timeline entries that were delivered to clients.
    pub(crate) fn delivered(&self, count: usize) {
        self.delivered.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Counts an attempt to sign in.
    pub(crate) fn signed_in(&self, worked: bool) {
        let counter = if worked { &self.sign_ins } else { &self.sign_ins_failed };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a log entry that is forwarded to the leader on another node.
    pub(crate) fn forwarded(&self) {
        self.forwarded.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts ephemeral messages that clients of this node have sent.
    pub(crate) fn ephemeral_sent(&self, count: u64) {
        self.ephemeral_sent.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts ephemeral messages that were queued for another node.
    pub(crate) fn ephemeral_forwarded(&self, count: u64) {
        self.ephemeral_forwarded.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts ephemeral messages that were delivered to clients.
    pub(crate) fn ephemeral_delivered(&self, count: u64) {
        self.ephemeral_delivered.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts ephemeral messages that were dropped.
    pub(crate) fn ephemeral_dropped(&self, count: u64) {
        self.ephemeral_dropped.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts a refused request or message.
    pub(crate) fn rejected(&self, code: ErrorCode) {
        *self.rejected.lock().entry(code).or_default() += 1;
    }

    /// Returns a snapshot of all counters.
    pub fn now(&self) -> Counted {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counted {
            published: read(&self.published),
            delivered: read(&self.delivered),
            sign_ins: read(&self.sign_ins),
            sign_ins_failed: read(&self.sign_ins_failed),
            forwarded: read(&self.forwarded),
            ephemeral_sent: read(&self.ephemeral_sent),
            ephemeral_forwarded: read(&self.ephemeral_forwarded),
            ephemeral_delivered: read(&self.ephemeral_delivered),
            ephemeral_dropped: read(&self.ephemeral_dropped),
            rejected: self.rejected.lock().clone(),
            commits: self.commits.clone(),
            deliveries: self.deliveries.clone(),
        }
    }
}
