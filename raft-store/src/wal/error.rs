//! The errors of opening a WAL.

use std::io;
use std::path::PathBuf;

use super::recover::Damage;

/// The reason why a WAL cannot be created or opened. Nothing was changed on disk.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// There is no WAL in the directory.
    #[error(
        "open WAL: {dir} holds no .wal file, although this node had a log. Its log and votes are gone, so it must not \
         vote again under its id. Start it with an empty data directory, and it heals from the other \
         nodes, which keep working as long as they are a majority"
    )]
    Missing {
        /// The WAL directory that has no WAL files.
        dir: PathBuf,
    },
    /// The directory holds a WAL already.
    #[error("create WAL: {dir} holds a WAL already, expected an empty directory")]
    Exists {
        /// The directory that already holds a WAL.
        dir: PathBuf,
    },
    /// Acknowledged data is damaged on disk.
    #[error(
        "open WAL: {dir}/{damage}. Acknowledged data is damaged, so this node must not vote again under its id; the \
         other nodes have the data. Move the directory away for analysis, and start the node again, which \
         then heals; the other nodes keep working as long as they are a majority"
    )]
    Damaged {
        /// The directory of the damaged WAL.
        dir: PathBuf,
        /// The file and offset of the damage, and its description.
        damage: Damage,
    },
    /// An operation of the disk failed.
    #[error("{step}: {path}: {source}")]
    Io {
        /// The failed operation.
        step: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The disk's error.
        source: io::Error,
    },
}

impl WalError {
    /// Adds step and path to an I/O error, for `map_err`.
    pub(super) fn io(step: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { step, path, source }
    }
}
