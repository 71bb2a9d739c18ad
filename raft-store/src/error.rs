//! The errors of a store. Each names the step, the object, what was found, what was expected and a remedy.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use unibus_proto::id::{GroupId, NodeId};

use crate::identity::IdentityError;
use crate::obstacle::{CONFLICT, OLDER_COPY};
use crate::space::is_full;
use crate::wal::WalError;

/// The remedy that error messages give for a damaged file which this node cannot rebuild alone.
pub const REPLACE_NODE: &str = "move the data directory away, keep it for analysis, and start the node again, which then \
                                heals from the others; they keep working as long as they are a majority";

/// The reason why a store cannot be opened or cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The directory belongs to another node, or is incomplete.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A file operation failed.
    #[error("{step} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        step: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file is damaged.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The write-ahead log cannot be opened.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// A group's tables, the on-disk copy of its state machine's rows, cannot be used. The next start rebuilds them.
    #[error("group {group}: tables: {why}; start the node again, which rebuilds them")]
    Tables {
        /// The group whose tables cannot be used.
        group: GroupId,
        /// A description of what is wrong with the tables.
        why: String,
    },
    /// An invalid setting.
    #[error("store configuration: {0}")]
    Config(String),
    /// A fatal error occurred during startup.
    #[error("during startup: {0}")]
    Fault(String),
    /// Raft refused to start, or stopped.
    #[error("group {group}: {why}")]
    Raft {
        /// The group whose Raft instance failed.
        group: GroupId,
        /// A description of the failure.
        why: String,
    },
}

impl StoreError {
    /// Returns whether the cause is a full disk or an exceeded quota.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_full(source))
    }
}

/// The reason why a node must stay out of the cluster although its data directory is intact.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Barred {
    /// This node's write-ahead log is shorter than a peer remembers, so the data directory is an old copy.
    #[error(
        "{OLDER_COPY}this node's log has {found} frames, but node {by} knows that it once had {known}; {OLD_COPY_HELP}"
    )]
    OlderCopy {
        /// The peer that remembers a longer write-ahead log.
        by: NodeId,
        /// Number of frames that the peer remembers this node's write-ahead log to have had.
        known: u64,
        /// Number of frames that this node's write-ahead log has now.
        found: u64,
    },
    /// This node has acknowledged entries to a leader, but its log no longer contains them.
    #[error(
        "{OLDER_COPY}this node's log of group {group} ends at entry {found}, but it had confirmed entry {known} to \
         node {by}; {OLD_COPY_HELP}"
    )]
    Forgotten {
        /// The leader that received the acknowledgements.
        by: NodeId,
        /// The group whose log lacks the entries.
        group: GroupId,
        /// Index of the last entry that this node had acknowledged.
        known: u64,
        /// Index of the last entry that this node's log has now.
        found: u64,
    },
    /// The other nodes have committed a history that contradicts entries which this node has committed.
    #[error(
        "{CONFLICT}node {with} has committed other entries than this node in {}. Nothing was changed here, and this \
         node stays out of the cluster. One of the two histories must be given up. Copy this data directory first, \
         then choose as described in docs/operating/failures.md, \"Two histories\"",
        ConflictRanges(groups)
    )]
    Conflict {
        /// A node that has the conflicting history.
        with: NodeId,
        /// The conflicting range of each group's log: the index of the first entry that differs, and the index of this
        /// node's last entry.
        groups: BTreeMap<GroupId, (u64, u64)>,
    },
}

/// The remedy that error messages give for a node that was started from an old copy of its data directory.
const OLD_COPY_HELP: &str = "this node has forgotten which entries it confirmed and whom it voted for, so it stays out \
                             of the cluster. Start it with its newest directory. If that directory is lost, start \
                             it with an empty one, and it heals from the other nodes, which \
                             keep working as long as they are a majority. If so many nodes report this that the \
                             others are no majority, stop all nodes, and run `unibus-node recover` on one that does \
                             not report it";

struct ConflictRanges<'a>(&'a BTreeMap<GroupId, (u64, u64)>);

impl fmt::Display for ConflictRanges<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (group, (from, until))) in self.0.iter().enumerate() {
            let comma = if number == 0 { "" } else { ", " };
            write!(f, "{comma}group {group} from entry {from} to {until}")?;
        }
        Ok(())
    }
}

/// Describes damage in a file: where it is, what was found and what was expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Path of the damaged file.
    pub path: PathBuf,
    /// Offset of the first wrong byte.
    pub offset: u64,
    /// The contents that were found.
    pub found: String,
    /// The contents that were expected.
    pub expected: String,
}

impl Damage {
    /// Describes damage at byte `offset` of the file `path`, with what was found there and what was expected.
    pub fn new(path: &Path, offset: u64, found: impl Into<String>, expected: impl Into<String>) -> Self {
        Self { path: path.to_path_buf(), offset, found: found.into(), expected: expected.into() }
    }

    /// Describes the damage without the remedy, for damage that the node can repair itself.
    pub fn finding(&self) -> String {
        let Self { path, offset, found, expected } = self;
        format!("{} is damaged at byte {offset}: found {found}, expected {expected}", path.display())
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {REPLACE_NODE}", self.finding())
    }
}

impl std::error::Error for Damage {}

/// Returns a function for `map_err` that adds the failed step and the path to an I/O error.
pub(crate) fn io_at<'a>(step: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> StoreError + 'a {
    move |source| StoreError::Io { step, path: path.to_path_buf(), source }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        let kind = match &error {
            StoreError::Io { source, .. } => source.kind(),
            StoreError::Damaged(_) => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error.to_string())
    }
}
