//! The ends of keys that a client knows. All its handles share them, and its key store keeps them between runs.

use unibus_proto::ended::EndedKeys;

/// The keys that have ended in any branch of the access log that the device has seen.
#[derive(Default)]
pub(crate) struct KnownEnds {
    keys: EndedKeys,
    /// The number of changes of `keys`. A list of readers that was verified before the last change is outdated.
    changes: u64,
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
        self.update(|keys| keys.merge(other));
    }

    /// Applies `change`, which returns whether it has changed the set, and returns the same.
    pub fn update(&mut self, change: impl FnOnce(&mut EndedKeys) -> bool) -> bool {
        let has_changed = !self.is_disabled && change(&mut self.keys);
        self.changes += u64::from(has_changed);
        has_changed
    }
}
