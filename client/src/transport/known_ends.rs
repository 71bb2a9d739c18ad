//! The ends of keys that a client knows. All its handles share them, and its key store keeps them between runs.

use unibus_proto::ended::{End, EndedKeys, KeyId};

/// The set of ended keys, with the state of its comparison with the nodes' set.
#[derive(Default)]
pub(crate) struct KnownEnds {
    keys: EndedKeys,
    /// The number of changes of `keys`. A list of readers that was verified before the last change is outdated.
    changes: u64,
    /// The nodes' combined marks when their ends were last fetched.
    pub fetched_marks: u64,
    /// True for a client that reads a backup, whose rooms were certified before the later ends.
    is_disabled: bool,
}

impl KnownEnds {
    pub fn new(keys: EndedKeys) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Returns a set that stays empty.
    pub fn disabled() -> Self {
        Self { is_disabled: true, ..Self::default() }
    }

    pub fn keys(&self) -> &EndedKeys {
        &self.keys
    }

    pub fn changes(&self) -> u64 {
        self.changes
    }

    pub fn merge(&mut self, other: &EndedKeys) {
        self.changes += u64::from(!self.is_disabled && self.keys.merge(other));
    }

    pub fn insert(&mut self, id: KeyId, end: End) {
        self.changes += u64::from(!self.is_disabled && self.keys.insert(id, end));
    }

    /// Returns whether nodes that report these combined marks may have an end that this set lacks.
    pub fn may_lack(&self, marks: u64) -> bool {
        let is_known = marks == 0 || marks == self.fetched_marks || self.is_disabled;
        !is_known && marks != self.keys.marks().fold(0, |all, mark| all ^ mark)
    }
}
