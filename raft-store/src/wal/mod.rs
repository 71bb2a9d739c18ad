//! The write-ahead log (WAL), which makes entries and votes durable before they are acknowledged.
//!
//! One WAL serves all groups of a node. Handles ([`GroupLog`]) put appends, votes, truncations and purges into one
//! ordered queue. A single writer task takes all queued requests as one *round*, and writes them as one frame with one
//! sync. Only then does it complete their callbacks and start the next round.
//!
//! - [`frame`]: the layout; [`recover`]: bytes to state, a pure function; [`ledger`]: the resulting state;
//! - [`index`]: a group's log in memory, with the newest payloads; `reader`: older ones from disk;
//! - [`Lineage`]: the leaders who wrote a group's log;
//! - `mend`: repair of damaged payloads with copies from other nodes;
//! - `writer`: rounds; `files`: files of fixed size, recycled under a new generation once every group
//!   has purged past them, and the pool of spare ones.
//!
//! A file named `<generation>.wal` always starts with a complete frame that restates the votes and log bounds of all
//! groups, because the file gets that name only after the frame is synced.

mod error;
mod files;
pub mod frame;
mod handle;
pub mod index;
pub mod ledger;
mod lineage;
mod mend;
mod open;
mod reader;
pub mod recover;
mod shared;
mod writer;

use std::io;
use std::time::Duration;

use bytes::Bytes;

pub use error::WalError;
pub use frame::Form;
pub use handle::{GroupLog, LogState};
pub use lineage::Lineage;
pub use open::Wal;
pub use recover::Lost;
pub use shared::WalStats;

use crate::types::LogId;

/// Sizes and delays of a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalConfig {
    /// Size of a file in bytes. Larger files need fewer directory syncs, smaller ones are recycled sooner.
    pub file_bytes: u64,
    /// Maximum payload bytes that may be queued for writing. Further appends wait.
    pub queue_bytes: usize,
    /// Payload bytes at which the writer stops adding requests to a frame. This bounds how long a vote can be delayed.
    pub round_bytes: u64,
    /// Payload size in bytes from which a frame is padded to the end of a disk block. The next few frames are then
    /// padded too.
    pub padded_from: u64,
    /// Bytes of the newest payloads that are kept in memory, for all groups together.
    pub tail_bytes: usize,
    /// Number of zero-filled files that are kept ready.
    pub spare_files: usize,
    /// Maximum number of fully purged files that are kept for reuse. It should cover the files that are freed at once,
    /// since new ones would otherwise have to be allocated under load.
    pub kept_files: usize,
    /// Idle time after which an empty frame is written. After a crash, that frame proves that the one before it was
    /// completely written, so that damage there is not mistaken for an interrupted write.
    pub cover_after: Duration,
}

impl Default for WalConfig {
    fn default() -> Self {
        Self {
            file_bytes: 64 << 20,
            queue_bytes: 64 << 20,
            round_bytes: 8 << 20,
            padded_from: 64 << 10,
            tail_bytes: 32 << 20,
            spare_files: 2,
            kept_files: 8,
            cover_after: Duration::from_millis(5),
        }
    }
}

/// A callback that is called once: when its request has been synced, or with the error that stopped the WAL.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A log entry as the WAL stores it: a log id and an opaque payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's log id.
    pub log_id: LogId,
    /// The kind of payload that the entry has.
    pub form: Form,
    /// The payload. The in-memory cache and the write to disk share this buffer.
    pub payload: Bytes,
    /// Checksum of the payload.
    pub crc: u32,
}

impl LogEntry {
    /// Creates an entry and computes its checksum.
    pub fn new(log_id: LogId, form: Form, payload: Bytes) -> Self {
        let crc = crc32c::crc32c(&payload);
        Self { log_id, form, payload, crc }
    }
}
