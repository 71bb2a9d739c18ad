//! The encryption state of a received message, before and after it is decrypted.

use std::fmt;
use std::sync::{Arc, OnceLock};

use unibus_proto::run::{Hash, Tree};
use unibus_proto::v1::{RunItem, SealedBody};

/// The part of a [`Received`](crate::Received) that only the SDK's encryption uses.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Seal(pub(crate) SealState);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum SealState {
    /// The message is plaintext, or its body is a whole `SealedBody`.
    #[default]
    None,
    /// The message came at this position of a record, and is not decrypted yet.
    InRecord(Arc<RunRecord>, u32),
    /// The message was decrypted.
    Opened(ReasonSeed),
}

/// The record of a run as a node has delivered it. Its messages share it, so that it is hashed once.
#[derive(Debug)]
pub(crate) struct RunRecord {
    pub head: SealedBody,
    pub items: Vec<RunItem>,
    root: OnceLock<Option<Hash>>,
}

impl RunRecord {
    pub fn new(head: SealedBody, items: Vec<RunItem>) -> Self {
        Self { head, items, root: OnceLock::new() }
    }

    /// Returns the root of the tree over the items, or `None` if they are malformed.
    pub fn root(&self) -> Option<Hash> {
        *self.root.get_or_init(|| Some(Tree::over(&self.items)?.root()))
    }
}

impl PartialEq for RunRecord {
    fn eq(&self, other: &Self) -> bool {
        self.head == other.head && self.items == other.items
    }
}

/// Secret bytes of a message, from which the key for the reasons of its failures is derived.
#[derive(Clone, PartialEq)]
pub(crate) struct ReasonSeed(pub [u8; 48]);

impl ReasonSeed {
    /// Joins a key that all readers have with bytes that are erased with the message.
    pub fn new(key: &[u8; 32], salt: &[u8; 16]) -> Self {
        let mut seed = [0; 48];
        seed[..32].copy_from_slice(key);
        seed[32..].copy_from_slice(salt);
        Self(seed)
    }
}

impl fmt::Debug for ReasonSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReasonSeed")
    }
}
