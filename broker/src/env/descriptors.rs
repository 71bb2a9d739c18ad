//! The limit of open files, which the store's files and the clients' connections share.

use unibus_proto::limits::CONNECTIONS_MAX;
use unibus_proto::open_files::{self, AMPLE, limit};

/// Descriptors that connections leave to the store: 64 segments for each of eight shards, the log and the trees.
const FOR_FILES: u64 = 768;

/// Raises the soft limit to the hard one, and warns if that is too low for all connections.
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

/// Maximum number of client connections under the current limit.
pub fn connections_max() -> usize {
    open_files::connections_max(CONNECTIONS_MAX, FOR_FILES)
}

/// Number of further descriptors that this process may open; `None` if there are plenty, or if that is unknown.
pub fn free() -> Option<u64> {
    let limit = Some(limit()).filter(|limit| *limit < AMPLE)?;
    Some(limit.saturating_sub(crate::os::open_files()?))
}
