//! Detects the rollback of a key's value. Each signed value has a *basis*, the revision that its writer had seen, and
//! the bases of one key only rise. This device remembers the highest basis of each key. A value with a lower basis is
//! an old one that a node shows again, or that a restore has brought back.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use unibus_proto::id::RoomId;
use unibus_proto::limits::ROOM_STATE_ENTRIES_MAX;
use unibus_proto::v1::StateContent;

use crate::Error;
use crate::key_store::Records;
use crate::trust::verifier::Verifier;

/// The minimum time between two saves of the revisions with which this device detects a rollback of key-value entries.
/// Each save costs an fsync of the key store.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The place of a value in the order of all values of one key-value entry, used to detect rollbacks. It consists of the
/// revision that the value's writer had seen (the basis), and the first bytes of the value's signature. The signature
/// breaks ties, so that a node cannot alternate between two values with the same basis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ValueRank(u64, u64);

impl ValueRank {
    pub fn of(content: &StateContent) -> Self {
        let basis = content.terms.as_ref().map_or(0, |terms| terms.basis);
        Self(basis, content.signature.first_chunk().copied().map_or(0, u64::from_be_bytes))
    }

    /// Returns the lowest possible rank of a value that overwrites this one. A rank is a value's place in the order of
    /// all values of one key.
    pub fn of_successor(self) -> Self {
        Self(self.0.saturating_add(1), 0)
    }
}

/// Detects when a node serves an outdated value of a room's key-value entry. Each value is signed with the revision
/// that its writer had seen (its basis). This type remembers the highest basis seen for each key, so a lower one
/// reveals a rollback.
pub(crate) struct HighestBases {
    /// The name prefix of the key store's records that protect this room's key-value entries against rollbacks, one
    /// record for each key.
    record_prefix: String,
    /// The name of the record that counts how often any program with this key store has reset the room's rollback
    /// protection.
    generation_record_name: String,
    in_memory: Mutex<BasesInMemory>,
}

#[derive(Default)]
struct BasesInMemory {
    /// For each key, the place of the newest value that this program has seen or loaded, in the order of that key's
    /// values. Any older value is a rollback. A key that the key store does not know has the lowest place.
    highest: BTreeMap<String, ValueRank>,
    unsaved: BTreeMap<String, ValueRank>,
    saved_at: Option<Duration>,
    /// The number of times that the room's rollback protection had been reset when these values were recorded.
    generation: u64,
}

/// Raises the entry of `key` in `bases` to `basis`, which marks the newest known value of that key, and returns whether
/// the entry has risen. If a new key does not fit, the first key in the map is evicted.
fn raise_basis(bases: &mut BTreeMap<String, ValueRank>, key: &str, basis: ValueRank) -> bool {
    if let Some(known) = bases.get_mut(key) {
        return std::mem::replace(known, basis.max(*known)) < basis;
    }
    if bases.len() as u64 >= ROOM_STATE_ENTRIES_MAX {
        bases.pop_first();
    }
    bases.insert(key.into(), basis);
    basis > ValueRank::default()
}

impl HighestBases {
    pub fn new(room: RoomId) -> Self {
        Self {
            record_prefix: format!("basis/{room}/"),
            generation_record_name: format!("accepted/{room}"),
            in_memory: Mutex::default(),
        }
    }

    /// Returns how often the room's rollback protection was [reset](Self::forget), as far as this program knows.
    pub fn generation(&self) -> u64 {
        self.in_memory.lock().generation
    }

    /// Discards the cached revisions that detect rollbacks, if another program has [reset](Self::forget) the room's
    /// rollback protection in the key store. Returns the number of resets so far.
    pub async fn refresh(&self, verifier: &Verifier) -> Result<u64, Error> {
        if verifier.store().await?.exists() {
            self.advance_generation(verifier.read(|records| self.saved_generation(records)).await?);
        }
        Ok(self.generation())
    }

    fn saved_generation(&self, records: &Records<'_>) -> Result<u64, Error> {
        Ok(records.get(&self.generation_record_name)?.unwrap_or_default())
    }

    fn advance_generation(&self, generation: u64) {
        let mut known = self.in_memory.lock();
        if known.generation < generation {
            *known = BasesInMemory { generation, ..BasesInMemory::default() };
        }
    }

    /// Returns the place of the newest known value of `key` in the order of that key's values. If a later read returns
    /// a value with a lower place, the node has rolled the key back.
    pub async fn of_key(&self, verifier: &Verifier, key: &str) -> Result<ValueRank, Error> {
        if let Some(known) = self.in_memory.lock().highest.get(key) {
            return Ok(*known);
        }
        let saved = match verifier.store().await?.exists() {
            true => {
                verifier.read(|records| records.get(&format!("{}{key}", self.record_prefix))).await?.unwrap_or_default()
            }
            false => ValueRank::default(),
        };
        raise_basis(&mut self.in_memory.lock().highest, key, saved);
        Ok(saved)
    }

    /// Returns, for each known key that begins with `prefix`, the place of its newest known value in the order of that
    /// key's values. A value with a lower place is a rollback.
    pub async fn of_prefix(&self, verifier: &Verifier, prefix: &str) -> Result<BTreeMap<String, ValueRank>, Error> {
        let load = |records: &Records<'_>| {
            let mut saved = BTreeMap::new();
            for place in records.names(&format!("{}{prefix}", self.record_prefix))? {
                saved.insert(place[self.record_prefix.len()..].to_owned(), records.get(&place)?.unwrap_or_default());
            }
            Ok(saved)
        };
        let mut bases = if verifier.store().await?.exists() { verifier.read(load).await? } else { BTreeMap::new() };
        let known = self.in_memory.lock();
        for (key, basis) in known.highest.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix)) {
            raise_basis(&mut bases, key, *basis);
        }
        Ok(bases)
    }

    /// Records the basis of a verified value (the revision that its writer had seen), so that older values are refused.
    /// If the key `expires`, the basis is kept only in memory, because such keys come and go.
    pub fn note(&self, key: &str, basis: ValueRank, expires: bool) {
        let mut known = self.in_memory.lock();
        if raise_basis(&mut known.highest, key, basis) && !expires {
            raise_basis(&mut known.unsaved, key, basis);
        }
    }

    /// Saves the newly recorded revisions in the key store, at most once per [`SAVE_INTERVAL`].
    pub async fn save(&self, verifier: &Verifier) -> Result<(), Error> {
        let now = verifier.client().core.platform.now();
        let (generation, unsaved) = {
            let mut known = self.in_memory.lock();
            if known.unsaved.is_empty() || known.saved_at.is_some_and(|at| now - at < SAVE_INTERVAL) {
                return Ok(());
            }
            known.saved_at = Some(now);
            (known.generation, known.unsaved.clone())
        };
        let save = |records: &mut Records<'_>| {
            let saved_generation = self.saved_generation(records)?;
            if saved_generation > generation {
                // These bases may be from before the restore for which another program has forgotten the saved ones.
                self.advance_generation(saved_generation);
                return Ok(());
            }
            for (key, basis) in &unsaved {
                let place = format!("{}{key}", self.record_prefix);
                if records.get::<ValueRank>(&place)?.is_none_or(|saved| saved < *basis) {
                    records.put(&place, basis);
                }
            }
            Ok(())
        };
        if verifier.is_lasting().await? {
            verifier.change(save).await?;
        }
        // A save that fails or is cancelled leaves them to the next one.
        self.in_memory.lock().unsaved.retain(|key, basis| unsaved.get(key) != Some(&*basis));
        Ok(())
    }

    /// Resets the room's rollback protection: forgets the highest revision of every key, and counts the reset as a new
    /// generation.
    pub async fn forget(&self, verifier: &Verifier) -> Result<(), Error> {
        verifier.check_changes_last().await?;
        let forget = |records: &mut Records<'_>| {
            records.names(&self.record_prefix)?.iter().for_each(|place| records.remove(place));
            let generation = self.saved_generation(records)?.max(self.generation()) + 1;
            records.put(&self.generation_record_name, &generation);
            Ok(generation)
        };
        self.advance_generation(verifier.change(forget).await?);
        Ok(())
    }
}
