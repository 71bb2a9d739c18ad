//! The keyring with which this device writes in a room. It is derived from the verified audience, and stored on the
//! nodes before a message uses it. Nodes refuse messages under an outdated keyring, so a writer never polls for
//! changes. A writer does not rely on that refusal, though: it retires a keyring as soon as this device has seen a
//! later roster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use unibus_proto::feature::ENVELOPES_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::limits::WRAPS_PER_REQUEST_MAX;
use unibus_proto::v1::{KeyringTerms, PutKeyringRequest};
use unibus_trust::{ReaderKey, Roster};

use super::Keyrings;
use super::keyring::{Keyring, KeyringWrapper};
use crate::trust::audience::Audience;
use crate::trust::ended::load_ended_keys;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::rosters;
use crate::trust::verifier::RosterObserver;
use crate::{Error, ErrorCode};

/// The maximum number of rooms for which a program caches the keyring that it publishes with. After an eviction, the
/// room's next publisher makes one additional read from the nodes.
const CACHED_WRITING_KEYRINGS_MAX: usize = 1_024;
/// The maximum number of attempts to store a keyring while the room's readers keep changing.
pub(super) const KEYRING_STORE_ATTEMPTS_MAX: u32 = 16;

/// The keyring with which this device publishes in one room, after it was stored on the nodes.
pub(crate) struct WritingKeyring {
    pub(super) keyring: Keyring,
    /// The time at which the first of the keyring's readers expires, in milliseconds since the Unix epoch.
    first_expiry_ms: u64,
    /// The hash of the newest membership event that may have taken a right away (the [anchor](Roster::anchor)), at the
    /// time when the keyring was made.
    anchor: Option<[u8; 32]>,
    /// See [`Audience::known_end_changes`].
    known_end_changes: u64,
    /// True once the keyring must no longer be used, because the room's readers have changed or it was evicted from the
    /// cache.
    is_retired: AtomicBool,
}

impl WritingKeyring {
    /// Returns whether a publisher may use this keyring: it is still current, and no reader's device has expired.
    pub fn is_usable(&self, now_ms: u64) -> bool {
        now_ms < self.first_expiry_ms && !self.is_retired.load(Ordering::Relaxed)
    }

    fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_made_for(&self, roster: &Roster) -> bool {
        let terms = self.keyring.terms();
        roster.uses_keyrings() && terms.roster_hash == roster.head() && terms.epoch == roster.epoch()
    }
}

/// The stored keyring with which this device writes in each room. All publishers of a program share them.
#[derive(Default)]
pub(crate) struct WritingKeyrings(parking_lot::Mutex<BTreeMap<RoomId, Arc<WritingKeyring>>>);

impl RosterObserver for WritingKeyrings {
    /// Retires a room's keyring, unless it was made for the members in `roster`.
    fn roster_changed(&self, room: RoomId, roster: Option<&Roster>) {
        if let Some(known) = self.get(room).filter(|known| !roster.is_some_and(|it| known.is_made_for(it))) {
            self.retire(room, &known);
        }
    }
}

impl WritingKeyrings {
    /// Returns this program's cached keyring for writing in a room.
    fn get(&self, room: RoomId) -> Option<Arc<WritingKeyring>> {
        self.0.lock().get(&room).cloned()
    }

    /// Retires a keyring, so that no publisher of this program uses it any more.
    pub(super) fn retire(&self, room: RoomId, writer: &Arc<WritingKeyring>) {
        writer.retire();
        let mut writers = self.0.lock();
        if writers.get(&room).is_some_and(|known| Arc::ptr_eq(known, writer)) {
            writers.remove(&room);
        }
    }

    /// Caches `writer` as the keyring of its room, and returns the cached keyring. An equal keyring that is already
    /// cached stays in use, and any other is retired.
    fn insert(&self, room: RoomId, writer: WritingKeyring) -> Arc<WritingKeyring> {
        let mut writers = self.0.lock();
        if let Some(known) = writers.remove(&room) {
            if known.keyring.id() == writer.keyring.id() {
                return writers.entry(room).or_insert(known).clone();
            }
            known.retire();
        }
        if writers.len() >= CACHED_WRITING_KEYRINGS_MAX
            && let Some((_, forgotten)) = writers.pop_first()
        {
            forgotten.retire();
        }
        writers.entry(room).or_insert(Arc::new(writer)).clone()
    }
}

impl Keyrings {
    /// Returns whether no key is known to have ended since a keyring was made.
    fn is_up_to_date(&self, writer: &WritingKeyring) -> bool {
        writer.known_end_changes == self.client.core.ends.lock().changes()
    }

    /// Retires a keyring if the key store shows that another program of this device has since seen a roster change that
    /// may remove a reader, or the end of a key.
    pub(crate) async fn retire_keyring_if_outdated(
        &self,
        room: RoomId,
        writer: &Arc<WritingKeyring>,
    ) -> Result<(), Error> {
        if self.are_readers_outdated(room, writer.anchor, writer.known_end_changes).await? {
            self.writers.retire(room, writer);
        }
        Ok(())
    }

    /// Returns whether this device has learnt of a removal or of the end of a key since it verified a room's readers.
    async fn are_readers_outdated(
        &self,
        room: RoomId,
        anchor: Option<[u8; 32]>,
        known_end_changes: u64,
    ) -> Result<bool, Error> {
        let (seen, ended) =
            self.verifier.read(|records| Ok((rosters::load_anchor(records, room)?, load_ended_keys(records)?))).await?;
        self.verifier.exchange_loaded_ends(ended).await?;
        Ok((seen.is_some() && seen != anchor) || known_end_changes != self.client.core.ends.lock().changes())
    }

    /// Returns the keyring with which to encrypt the next messages of a room, and stores a new one on the nodes if
    /// needed. Returns `None` if the room has no keyrings, because its keys travel only from device to device.
    pub(crate) async fn current_writing_keyring(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
    ) -> Result<Option<Arc<WritingKeyring>>, Error> {
        self.verifier.load_roster(rooms, room).await?;
        let now_ms = self.client.core.platform.wall_ms();
        let is_usable = |known: &Arc<WritingKeyring>| {
            known.is_made_for(&rooms[room]) && now_ms < known.first_expiry_ms && self.is_up_to_date(known)
        };
        let known = self.writers.get(room).filter(is_usable);
        match known {
            Some(known) => {
                rooms.take_audience();
                Ok(Some(known))
            }
            None => self.renew_writing_keyring(rooms, room).await,
        }
    }

    /// Fetches a room's current readers, and stores this device's keyring for those readers on the nodes, unless it is
    /// there already. Returns `None` if the room has no keyrings, because its keys travel only from device to device.
    async fn renew_writing_keyring(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
    ) -> Result<Option<Arc<WritingKeyring>>, Error> {
        let mut puts = 0;
        while rooms.roster(room).is_some_and(|roster| roster.uses_keyrings()) {
            let audience = self.current_audience(rooms, room).await?;
            if !rooms[room].uses_keyrings() {
                break;
            }
            puts += 1;
            match self.store_keyring(audience, rooms[room].anchor()).await {
                Err(error) if error.code == ErrorCode::EpochStale && puts < KEYRING_STORE_ATTEMPTS_MAX => {}
                stored => return stored.map(Some),
            }
        }
        Ok(None)
    }

    /// Returns the readers that came with the room's lookup, or else fetches them. A publisher may send its first message
    /// long after that lookup, and a lying node would accept a keyring for the readers of that time.
    async fn current_audience(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<Audience, Error> {
        let kept = rooms.take_audience().filter(|it| it.room == room && it.terms.roster_hash == rooms[room].head());
        if let Some(audience) = kept
            && !self.are_readers_outdated(room, rooms[room].anchor(), audience.known_end_changes).await?
        {
            return Ok(audience);
        }
        self.verifier.read_audience(rooms, room).await
    }

    async fn store_keyring(&self, audience: Audience, anchor: Option<[u8; 32]>) -> Result<Arc<WritingKeyring>, Error> {
        let Audience { room, terms, readers, stored_keyring_id, known_end_changes, .. } = audience;
        let keyring = self.derive_keyring(room, terms, ENVELOPES_LEVEL)?;
        if stored_keyring_id != keyring.id()[..] {
            self.put_keyring(&keyring, &readers).await?;
        }
        self.back_up_keyring(&keyring).await;

        let expiries = readers.iter().map(|reader| reader.expires_ms).filter(|at_ms| *at_ms > 0);
        let first_expiry_ms = expiries.min().unwrap_or(u64::MAX);
        Ok(self.writers.insert(
            room,
            WritingKeyring { keyring, first_expiry_ms, anchor, known_end_changes, is_retired: false.into() },
        ))
    }

    /// Derives this device's keyring for the room and the readers that `terms` describe, and for clients of
    /// `client_level` or newer. Fails if the device belongs to another cluster.
    pub(crate) fn derive_keyring(
        &self,
        room: RoomId,
        terms: KeyringTerms,
        client_level: u32,
    ) -> Result<Keyring, Error> {
        Keyring::derive(self.client.identity(), self.client.cluster_id(), terms, client_level)
            .ok_or_else(|| other_cluster_error(room))
    }

    /// Stores a keyring on the nodes, with an encrypted copy of its secret for each reader except this device, which
    /// derives the secret.
    pub(crate) async fn put_keyring(&self, keyring: &Keyring, readers: &[ReaderKey]) -> Result<(), Error> {
        let own = self.client.identity().device_id();
        let others: Vec<_> = readers.iter().filter(|reader| reader.device != own).cloned().collect();
        self.put_with_wraps(keyring, &others, Bytes::new()).await
    }

    /// Stores a keyring with a wrap for each of `readers`. A naming keyring takes the place of the one that it `replaces`.
    pub(super) async fn put_with_wraps(
        &self,
        keyring: &Keyring,
        readers: &[ReaderKey],
        replaces: Bytes,
    ) -> Result<(), Error> {
        let wrapper = KeyringWrapper::new(self.client.identity());
        let mut rest = readers;
        loop {
            let (part, later) = rest.split_at(rest.len().min(WRAPS_PER_REQUEST_MAX));
            rest = later;
            // A member whose device has a malformed key does not hold up the others.
            let wraps = part.iter().filter_map(|reader| wrapper.wrap(keyring, reader));
            let request = PutKeyringRequest {
                keyring: Some(keyring.locked.signed.clone()),
                actor: Some(keyring.locked.actor.clone()),
                wraps: wraps.collect(),
                has_more: !rest.is_empty(),
                replaces: replaces.clone(),
            };
            self.client.put_keyring(request).await?;
            if rest.is_empty() {
                return Ok(());
            }
        }
    }
}

pub(super) fn other_cluster_error(room: RoomId) -> Error {
    let message = format!("room {room}: this device was added in another cluster; use an identity file of this one");
    Error::new(ErrorCode::Invalid, message)
}
