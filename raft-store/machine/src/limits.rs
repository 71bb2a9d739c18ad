//! Internal limits that a simulation lowers, so that a short run reaches them.

use unibus_proto::limits::{AUDIT_ENTRIES_MAX, ROOM_IDS_MAX, WAITING_MAX};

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
    /// Maximum number of message ids per room.
    pub room_ids: u64,
    /// Maximum number of message ids per chunk. The default makes rows of 10 KiB, and a full room has 49,000 of the 65,536
    /// chunks that its index can name.
    pub id_chunk: usize,
    /// Maximum number of entries per page of the index of message ids. The default makes rows of at most 6 KiB.
    pub id_index_page: usize,
    /// Maximum number of entries in the audit log, once for ordinary users and once for all others.
    pub audit_entries: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            waiting: WAITING_MAX,
            tick_rows: 1_000,
            room_ids: ROOM_IDS_MAX,
            id_chunk: 512,
            id_index_page: 1_024,
            audit_entries: AUDIT_ENTRIES_MAX,
        }
    }
}
