//! Manages the process's limit on open files, which the store's files and the client connections share.

use unibus_host::open_files::{self, AMPLE, limit};
use unibus_proto::limits::CONNECTIONS_MAX;

/// Number of file descriptors that are reserved for storage and not used for connections: 64 segment files for each of
/// eight shards, plus the write-ahead log and the key-value database.
const RESERVED_FOR_STORE: u64 = 768;

/// Raises the soft limit on open files to the hard limit, and warns if that is too low for the maximum number of
/// connections.
pub fn raise_limit() {
    if let Err(error) = open_files::raise_limit() {
        tracing::warn!(%error, "the limit of open files stays at {}", limit());
    }
    if connections_max() < CONNECTIONS_MAX {
        tracing::warn!(
            "the limit of {} open files allows only {} client connections; raise the hard limit to {AMPLE}",
            limit(),
            connections_max()
        );
    }
}

/// Returns the maximum number of client connections that this process's limit on open files allows.
pub fn connections_max() -> usize {
    open_files::connections_max(CONNECTIONS_MAX, RESERVED_FOR_STORE)
}

/// Returns how many more file descriptors this process may open; `None` if the limit is ample or the number is unknown.
pub fn count_free_descriptors() -> Option<u64> {
    let limit = Some(limit()).filter(|limit| *limit < AMPLE)?;
    Some(limit.saturating_sub(crate::os::count_open_files()?))
}
