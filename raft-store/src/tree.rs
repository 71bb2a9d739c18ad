//! The interface of a tree: the ordered key-value map on disk that stores a group's rows. It may be larger than memory,
//! and is not trusted.
//!
//! A [`Tree`] guarantees little: written rows can be read while the process lives, and after [`Tree::sync`] they
//! probably survive a power cut. The modules [`checkpoint`](crate::checkpoint) and [`tables`](crate::tables) provide
//! the rest: atomic batches, and verification of each value and of the sum of all rows. Production uses [`SledTrees`],
//! the only user of sled. The simulator and the tests use [`LogTrees`] on their own [`Disk`](crate::env::Disk).

use std::future::Future;
use std::io;
use std::path::Path;

use bytes::Bytes;

mod hang;
mod log_trees;
mod sled_trees;
mod value_file;

pub use log_trees::{LogTree, LogTrees};
pub use sled_trees::{SledTree, SledTrees};
pub(crate) use value_file::has_stub;

/// Name of the flag file, next to a tree's directory, which records that the tree returned wrong data or hung.
pub const DAMAGED: &str = "tree-damaged";

/// A row of a tree, as its key and value.
pub type TreeRow = (Bytes, Bytes);
/// A change to a key: its new value, or `None` to delete it.
pub type TreeWrite = (Bytes, Option<Bytes>);

/// Read access to a tree. Reads are synchronous and may block on the disk, but never wait for a writer.
pub trait TreeRead: Send + Sync + 'static {
    /// Returns the value of `key`, or `None` if the tree has no such row.
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>>;
    /// The first `limit` rows with `from <= key`, and `key < to` if `to` is given, ascending.
    fn scan(&self, from: &[u8], to: Option<&[u8]>, limit: usize) -> io::Result<Vec<TreeRow>>;
}

/// An ordered map on disk.
pub trait Tree: TreeRead + Clone {
    /// Preallocates disk space for `bytes` bytes of rows, so that [`Tree::write`] and [`Tree::sync`] cannot run out of
    /// space halfway, which would destroy the tree.
    fn reserve(&self, bytes: u64) -> impl Future<Output = io::Result<()>> + Send;
    /// Writes rows, neither durably nor atomically.
    fn write(&self, rows: Vec<TreeWrite>) -> impl Future<Output = io::Result<()>> + Send;
    /// Makes the written rows durable. A failed sync is never retried; the tree is discarded.
    fn sync(&self) -> impl Future<Output = io::Result<()>> + Send;
}

/// A factory that opens trees, which are ordered key-value maps on disk.
pub trait Trees: Clone + Send + Sync + 'static {
    /// The type of an open tree, which is an ordered key-value map on disk.
    type Tree: Tree;
    /// Opens the tree in `dir`, which is created if missing, with about `cache_bytes` of memory for its
    /// pages.
    fn open(&self, dir: &Path, cache_bytes: u64) -> impl Future<Output = io::Result<Self::Tree>> + Send;
}
