//! The limit of open files, which the store's files and the clients' connections share.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use unibus_proto::limits::CONNECTIONS_MAX;

/// Descriptors that connections leave to the store: 64 segments for each of eight shards, the log and the trees.
const FOR_FILES: u64 = 768;
/// A limit that no node reaches, so that counting its descriptors is not worth the time.
const AMPLE: u64 = 65_536;

/// Raises the soft limit to the hard one. Shells and containers usually start programs with a soft limit of 1,024.
pub fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = Some(maximum.unwrap_or(AMPLE).max(limit()));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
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
    let limit = limit();
    limit.saturating_sub(FOR_FILES).max(limit / 4).min(CONNECTIONS_MAX as u64) as usize
}

/// Number of further descriptors that this process may open; `None` if there are plenty, or if that is unknown.
pub fn free() -> Option<u64> {
    let limit = Some(limit()).filter(|limit| *limit < AMPLE)?;
    Some(limit.saturating_sub(crate::os::open_files()?))
}

fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
