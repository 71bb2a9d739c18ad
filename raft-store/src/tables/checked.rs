//! Checksums for the rows in a tree. Each value is stored with a keyed hash of its key and value, so that damaged or
//! misplaced data is never returned.

use std::io;
use std::sync::Arc;

use blake3::Hasher;
use bytes::{BufMut, Bytes, BytesMut};

use crate::segment::FileOwner;
use crate::tree::{TreeRead, TreeRow};

/// The key under which a group's on-disk map stores the description of its last checkpoint. It cannot collide with the
/// state machine's keys, which begin at 1.
pub const MARKER_KEY: [u8; 1] = [0];
/// The lowest key that a row of the state machine can have.
pub const FIRST_ROW: [u8; 1] = [1];

const HASH_BYTES: usize = 16;

/// Appends a keyed checksum to each value that a group stores in its tree, and verifies it on reads.
#[derive(Clone)]
pub struct Seal(Hasher);

impl Seal {
    /// Derives the checksum key of a group. Values from other groups or clusters fail verification with it.
    pub fn new(owner: FileOwner) -> Self {
        let mut key = Hasher::new_derive_key("unibus 2026 stored value of the tables, v1");
        key.update(&owner.cluster.0).update(&owner.group.0.to_le_bytes());
        Self(Hasher::new_keyed(key.finalize().as_bytes()))
    }

    /// Returns `value` with its checksum appended, as it is stored in the tree.
    pub fn seal(&self, key: &[u8], value: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(value.len() + HASH_BYTES);
        out.put_slice(value);
        out.put_slice(&self.hash(key, value));
        out.freeze()
    }

    /// Verifies a stored value and returns its contents.
    pub fn open(&self, key: &[u8], stored: &Bytes) -> io::Result<Bytes> {
        let wrong = || {
            let found = format!("the stored value of row {key:02x?} does not match its hash");
            io::Error::new(io::ErrorKind::InvalidData, found)
        };
        let length = stored.len().checked_sub(HASH_BYTES).ok_or_else(wrong)?;
        let value = stored.slice(..length);
        if self.hash(key, &value) == stored[length..] { Ok(value) } else { Err(wrong()) }
    }

    fn hash(&self, key: &[u8], value: &[u8]) -> [u8; HASH_BYTES] {
        let mut hasher = self.0.clone();
        hasher.update(&(key.len() as u32).to_le_bytes()).update(key).update(value);
        let mut hash = [0; HASH_BYTES];
        hasher.finalize_xof().fill(&mut hash);
        hash
    }
}

/// The rows of a tree, each verified when it is read. Clones share the tree.
#[derive(Clone)]
pub struct CheckedRows {
    tree: Arc<dyn TreeRead>,
    seal: Seal,
}

impl CheckedRows {
    /// Creates a reader for `tree` that verifies each row with `seal`.
    pub fn new(tree: Arc<dyn TreeRead>, seal: Seal) -> Self {
        Self { tree, seal }
    }

    /// Returns the value of `key` after verifying its checksum, or `None` if the tree has no such row.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.tree.get(key)?.map(|stored| self.seal.open(key, &stored)).transpose()
    }

    /// The first `limit` rows with `from <= key`, and `key < to` if `to` is given, ascending.
    pub fn scan(&self, from: &[u8], to: Option<&[u8]>, limit: usize) -> io::Result<Vec<TreeRow>> {
        let mut rows = self.tree.scan(from, to, limit)?;
        for (key, value) in &mut rows {
            *value = self.seal.open(key, value)?;
        }
        Ok(rows)
    }

    /// Returns up to `limit` rows of the state machine whose keys are greater than `after`, in ascending order.
    pub fn page(&self, after: Option<&[u8]>, limit: usize) -> io::Result<Vec<TreeRow>> {
        match after {
            Some(after) => self.scan(&[after, &[0]].concat(), None, limit),
            None => self.scan(&FIRST_ROW, None, limit),
        }
    }
}
