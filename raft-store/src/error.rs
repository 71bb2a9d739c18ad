//! The errors of a store. Each names the step, the object, what was found, what was expected and a remedy.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use unibus_proto::id::{GroupId, NodeId};

use crate::identity::IdentityError;
use crate::obstacle::CONFLICT;
use crate::wal::WalError;

/// Remedy for a damaged file that this node cannot rebuild alone.
pub const REPLACE_NODE: &str = "keep the directory for analysis, and replace this node with `unibus-node plan --add`, \
                                then `unibusctl node replace`; the other nodes keep working as long as they are a \
                                majority";

/// The reason why a store cannot be opened or cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The directory belongs to another node, or is incomplete.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// An operation of the system failed.
    #[error("{step} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        step: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The contents of a file are wrong.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The write-ahead log cannot be opened.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The tables of a group cannot be used.
    #[error("group {group}: tables: {why}; start the node again, which rebuilds them")]
    Tables {
        /// The group.
        group: GroupId,
        /// The reason.
        why: String,
    },
    /// An invalid setting.
    #[error("store configuration: {0}")]
    Config(String),
    /// A fault that would stop a running node occurred while it started.
    #[error("during startup: {0}")]
    Fault(String),
    /// Raft refused to start, or stopped.
    #[error("group {group}: {why}")]
    Raft {
        /// The group.
        group: GroupId,
        /// The reason.
        why: String,
    },
}

/// The reason why a node must not take part, although its directory is complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Barred {
    /// Another node knows of writes to this node's log that are missing here.
    #[error(
        "older copy: this node's log has {found} frames, but node {by} knows that it once had {known}; {OLDER_COPY}"
    )]
    OlderCopy {
        /// The node that knows of them.
        by: NodeId,
        /// The number of frames that were once on disk.
        known: u64,
        /// The number of frames that are there.
        found: u64,
    },
    /// A leader has confirmations from this node for entries that are missing here.
    #[error(
        "older copy: this node's log of group {group} ends at entry {found}, but it had confirmed entry {known} to \
         node {by}; {OLDER_COPY}"
    )]
    Forgotten {
        /// The leader.
        by: NodeId,
        /// The group.
        group: GroupId,
        /// The last entry that was confirmed.
        known: u64,
        /// The last one that is there.
        found: u64,
    },
    /// The other nodes went on without entries that this node has committed.
    #[error(
        "{CONFLICT}node {with} has committed other entries than this node in {}. Nothing was changed here, and this \
         node stays out of the cluster. One of the two histories must be given up. Copy this data directory first, \
         then choose as described in docs/operating/failures.md, \"Two histories\"",
        Stretches(groups)
    )]
    Conflict {
        /// One of the other nodes.
        with: NodeId,
        /// For each group, the first entry that differs and the last entry in this log.
        groups: BTreeMap<GroupId, (u64, u64)>,
    },
}

/// Remedy for a node that was reset to an older copy of its directory.
const OLDER_COPY: &str = "this node has forgotten which entries it confirmed and whom it voted for, so it stays out \
                          of the cluster. Start it with its newest directory. If that directory is lost, replace the \
                          node with `unibus-node plan --add`, then `unibusctl node replace`; the other nodes keep \
                          working as long as they are a majority";

struct Stretches<'a>(&'a BTreeMap<GroupId, (u64, u64)>);

impl fmt::Display for Stretches<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (group, (from, until))) in self.0.iter().enumerate() {
            let comma = if number == 0 { "" } else { ", " };
            write!(f, "{comma}group {group} from entry {from} to {until}")?;
        }
        Ok(())
    }
}

/// A file whose contents are wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub path: PathBuf,
    /// Offset of the first wrong byte.
    pub offset: u64,
    /// The contents that were found.
    pub found: String,
    /// The contents that were expected.
    pub expected: String,
}

impl Damage {
    /// Damage in the file `path` at `offset`.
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

/// Adds step and file to an I/O error.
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
