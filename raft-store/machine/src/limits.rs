//! Internal limits that a simulation lowers, so that a short run reaches them.

use unibus_proto::limits::WAITING_MAX;

/// Limits of `apply`. All replicas of a cluster must use the same ones, so nodes always use the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Places in a consumer's row for jobs that wait for another delivery.
    pub waiting: u32,
    /// Rows of each kind that one tick handles, so that it cannot hold up the group. The rest is due at once.
    pub tick_rows: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { waiting: WAITING_MAX, tick_rows: 1_000 }
    }
}
