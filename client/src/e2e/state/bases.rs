//! The highest basis that this device has seen of each key. The bases of a key rise, so a value with a lower one is an old
//! value that a node shows again, or that a restore has brought back.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use unibus_proto::id::RoomId;
use unibus_proto::limits::ROOM_STATE_ENTRIES_MAX;
use unibus_proto::v1::StateContent;

use crate::Error;
use crate::e2e::sealer::Sealer;
use crate::e2e::store::Records;
use crate::transport::platform::Platform;

/// Least time between two saves, each of which syncs the key store.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The basis of a value, followed by the first bytes of its signature. Those order two values for which a node has stated
/// the same position, so that it cannot show them in turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Rank(u64, u64);

impl Rank {
    pub fn of(content: &StateContent) -> Self {
        let basis = content.terms.as_ref().map_or(0, |terms| terms.basis);
        Self(basis, content.signature.first_chunk().copied().map_or(0, u64::from_be_bytes))
    }

    /// The lowest rank of a value that replaces this one.
    pub fn of_successor(self) -> Self {
        Self(self.0.saturating_add(1), 0)
    }
}

/// The bases of one room's keys.
pub(crate) struct Bases {
    /// Prefix of the room's records.
    places: String,
    /// The record that counts how often the bases were forgotten, by any program with this key store.
    generation_place: String,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The bases that this program has seen or loaded; the lowest for a key that the store lacks.
    highest: BTreeMap<String, Rank>,
    unsaved: BTreeMap<String, Rank>,
    saved_at: Option<Duration>,
    /// The generation to which these bases belong.
    generation: u64,
}

/// Raises the basis of a key in a bounded map, and returns whether it has risen.
fn raise(bases: &mut BTreeMap<String, Rank>, key: &str, basis: Rank) -> bool {
    if let Some(known) = bases.get_mut(key) {
        return std::mem::replace(known, basis.max(*known)) < basis;
    }
    if bases.len() as u64 >= ROOM_STATE_ENTRIES_MAX {
        bases.pop_first();
    }
    bases.insert(key.into(), basis);
    basis > Rank::default()
}

impl Bases {
    pub fn new(room: RoomId) -> Self {
        Self { places: format!("basis/{room}/"), generation_place: format!("accepted/{room}"), known: Mutex::default() }
    }

    /// The generation of the bases in memory.
    pub fn generation(&self) -> u64 {
        self.known.lock().generation
    }

    /// Forgets the bases in memory if another program has [forgotten](Self::forget) the saved ones, and returns the
    /// current generation.
    pub async fn refresh<P: Platform>(&self, sealer: &Sealer<P>) -> Result<u64, Error> {
        if sealer.store().await?.exists() {
            self.enter(sealer.read(|records| self.saved_generation(records)).await?);
        }
        Ok(self.generation())
    }

    fn saved_generation<P: Platform>(&self, records: &Records<'_, P>) -> Result<u64, Error> {
        Ok(records.get(&self.generation_place)?.unwrap_or_default())
    }

    fn enter(&self, generation: u64) {
        let mut known = self.known.lock();
        if known.generation < generation {
            *known = Known { generation, ..Known::default() };
        }
    }

    /// The least basis that a key's value may have in an answer that is requested from now on.
    pub async fn of_key<P: Platform>(&self, sealer: &Sealer<P>, key: &str) -> Result<Rank, Error> {
        if let Some(known) = self.known.lock().highest.get(key) {
            return Ok(*known);
        }
        let saved = match sealer.store().await?.exists() {
            true => sealer.read(|records| records.get(&format!("{}{key}", self.places))).await?.unwrap_or_default(),
            false => Rank::default(),
        };
        raise(&mut self.known.lock().highest, key, saved);
        Ok(saved)
    }

    /// The same for all keys that begin with a prefix.
    pub async fn of_prefix<P: Platform>(
        &self,
        sealer: &Sealer<P>,
        prefix: &str,
    ) -> Result<BTreeMap<String, Rank>, Error> {
        let load = |records: &Records<'_, P>| {
            let mut saved = BTreeMap::new();
            for place in records.names(&format!("{}{prefix}", self.places))? {
                saved.insert(place[self.places.len()..].to_owned(), records.get(&place)?.unwrap_or_default());
            }
            Ok(saved)
        };
        let mut bases = if sealer.store().await?.exists() { sealer.read(load).await? } else { BTreeMap::new() };
        let known = self.known.lock();
        for (key, basis) in known.highest.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix)) {
            raise(&mut bases, key, *basis);
        }
        Ok(bases)
    }

    /// Notes the basis of a verified value. That of a key which expires is not saved, since such keys come and go.
    pub fn note(&self, key: &str, basis: Rank, expires: bool) {
        let mut known = self.known.lock();
        if raise(&mut known.highest, key, basis) && !expires {
            raise(&mut known.unsaved, key, basis);
        }
    }

    /// Saves the noted bases, unless that was done a moment ago.
    pub async fn save<P: Platform>(&self, sealer: &Sealer<P>) -> Result<(), Error> {
        let now = sealer.client.core.platform.now();
        let (generation, unsaved) = {
            let mut known = self.known.lock();
            if known.unsaved.is_empty() || known.saved_at.is_some_and(|at| now - at < SAVE_INTERVAL) {
                return Ok(());
            }
            known.saved_at = Some(now);
            (known.generation, std::mem::take(&mut known.unsaved))
        };
        if !sealer.is_lasting().await? {
            return Ok(());
        }
        let save = |records: &mut Records<'_, P>| {
            let saved_generation = self.saved_generation(records)?;
            if saved_generation > generation {
                // These bases may be from before the restore for which another program has forgotten the saved ones.
                self.enter(saved_generation);
                return Ok(());
            }
            for (key, basis) in unsaved {
                let place = format!("{}{key}", self.places);
                if records.get::<Rank>(&place)?.is_none_or(|saved| saved < basis) {
                    records.put(&place, &basis);
                }
            }
            Ok(())
        };
        sealer.change(save).await
    }

    /// Forgets all bases of the room, and begins a new generation.
    pub async fn forget<P: Platform>(&self, sealer: &Sealer<P>) -> Result<(), Error> {
        let forget = |records: &mut Records<'_, P>| {
            records.names(&self.places)?.iter().for_each(|place| records.remove(place));
            let generation = self.saved_generation(records)?.max(self.generation()) + 1;
            records.put(&self.generation_place, &generation);
            Ok(generation)
        };
        self.enter(sealer.change(forget).await?);
        Ok(())
    }
}
