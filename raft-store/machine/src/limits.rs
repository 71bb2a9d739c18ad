//! Internal limits that a simulation lowers, so that a short run reaches them.

use unibus_proto::limits::WAITING_MAX;

/// Internal limits of the state machine, which simulations lower. All replicas of a cluster must use the same ones, so
/// nodes always use the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum number of waiting jobs in a consumer's main row. Adjacent jobs that wait only for an earlier job with
    /// the same ordering key count as one.
    pub waiting: u32,
    /// Maximum number of rows of each kind that one tick handles, so that a tick cannot stall the Raft group. The
    /// remaining rows stay due for the next tick.
    pub tick_rows: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { waiting: WAITING_MAX, tick_rows: 1_000 }
    }
}
