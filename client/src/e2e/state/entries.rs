//! Seals and opens the keys, locks and schedules of encrypted and signed rooms. The protocol is in
//! `docs/internals/state.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::state::Place;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Envelope, KeyringTerms, Room, RoomRole, StateContent, StateEntry, StateKind, StateTerms};
use unibus_trust::{ReaderKey, Roster, verify_bundle};

use crate::e2e::keyrings::Keyrings;
use crate::e2e::keyrings::giving::SharedState;
use crate::e2e::keyrings::keyring::{Keyring, delay_period, derive_delay_terms, derive_schedule_terms};
use crate::e2e::keyrings::naming::RoomNames;
use crate::e2e::keyrings::session::STORE_CHECK_INTERVAL;
use crate::e2e::keyrings::tickets::KeyringReader;
use crate::e2e::messages::inbound::Plaintext;
use crate::e2e::messages::naming_key::{NamingKey, shown_headers};
use crate::error::refusal::Refusal;
use crate::transport::platform::random;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::rosters;
use crate::trust::verifier::{LookupPurpose, Verifier};
use crate::{Error, ErrorCode};

/// Maximum number of keyrings for delayed messages that a writer keeps derived. It is twice what ten years need.
const DELAY_KEYRINGS_MAX: usize = 128;

/// A verified key, lock or schedule: its plaintext, and the user key of its author.
pub(super) struct VerifiedEntry {
    /// The fingerprint of the user key that vouches for the signing device.
    pub fingerprint: [u8; 32],
    pub plaintext: Plaintext,
}

/// The keyrings with which this device encrypts a room's key-value entries, locks and schedules, together with their
/// readers. A keyring is not uploaded before a write, because the nodes usually have it already. If they do not, they
/// refuse the write.
struct StateWriter {
    keyring: Arc<Keyring>,
    /// The keyrings of delayed messages, by [period](delay_period). They are apart from `keyring`, which every later
    /// member gets.
    delay_keyrings: parking_lot::Mutex<BTreeMap<u64, Arc<Keyring>>>,
    /// The ids of the keyrings that this program has stored for these readers.
    stored: parking_lot::Mutex<BTreeSet<[u8; 32]>>,
    readers: Vec<ReaderKey>,
    /// True if the room shared its history when this keyring was made, so that later members may read what it encrypts.
    shares_history: bool,
}

/// The verified roster of a [`StateSealer`]'s room, and the keyrings that it has opened.
struct LoadedKeys {
    rooms: VerifiedRooms,
    keyrings: KeyringReader,
}

/// Encrypts, signs and verifies the keys, locks and schedules of one encrypted or signed room.
pub(crate) struct StateSealer {
    verifier: Verifier,
    keyrings: Arc<Keyrings>,
    state: tokio::sync::Mutex<LoadedKeys>,
    room: RoomId,
    subject: Subject,
    is_encrypted: bool,
    writer: tokio::sync::Mutex<Option<Arc<StateWriter>>>,
    renewals: AtomicU64,
    /// The last check that the key store knows no newer membership change than this program. Holds the monotonic time
    /// of the check, and the value of `Verifier::roster_save_count` then.
    last_store_check: parking_lot::Mutex<Option<(Duration, u64)>>,
}

impl StateSealer {
    /// Verifies the room that a node has named for a subject. `None` if it is neither encrypted nor signed.
    pub async fn of(
        verifier: Verifier,
        keyrings: Arc<Keyrings>,
        subject: &Subject,
        found: &Room,
    ) -> Result<Option<Self>, Error> {
        let mut rooms = VerifiedRooms::default();
        let encrypted = verifier.verify_room(&mut rooms, subject, found, LookupPurpose::State).await?;
        let room = encrypted.or(rooms.signed_room(subject.as_str()));
        let is_encrypted = encrypted.is_some();
        Ok(room.map(|room| Self {
            verifier,
            state: LoadedKeys { rooms, keyrings: KeyringReader::new(keyrings.clone()) }.into(),
            keyrings,
            room,
            subject: subject.clone(),
            is_encrypted,
            writer: Default::default(),
            renewals: 0.into(),
            last_store_check: Default::default(),
        }))
    }

    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    pub fn verifier(&self) -> &Verifier {
        &self.verifier
    }

    /// Shares the encryption keys for the room's key-value entries, locks and schedules with the readers that lack
    /// them. See [`Keyrings::share_state`].
    pub async fn share(&self) -> Result<SharedState, Error> {
        let mut state = self.state.lock().await;
        self.verifier.load_roster(&mut state.rooms, self.room).await?;
        self.keyrings.share_state(&mut state.rooms, self.room).await
    }

    /// Returns the room's naming key, which hashes the ids and headers of schedules. The room must be encrypted.
    pub async fn naming_key(&self) -> Result<Arc<RoomNames>, Error> {
        // A room that cannot take the schedule gets no key for it.
        self.current_state_writer().await?;
        self.keyrings.naming_key(&mut self.state.lock().await.rooms, self.room).await
    }

    /// Signs the body of a key-value entry, lock or schedule together with its metadata, and encrypts the body if the
    /// room is encrypted. A schedule's headers and id are encrypted with its body, and `names` hashes the headers. If the nodes refuse the write with `EPOCH_STALE`, call [`renew`](Self::renew) before trying
    /// again.
    pub async fn seal(
        &self,
        kind: StateKind,
        name: &str,
        mut terms: StateTerms,
        body: Bytes,
        names: Option<&NamingKey>,
    ) -> Result<StateContent, Error> {
        let client = self.verifier.client();
        let place = Place { cluster: client.cluster_id(), room: self.room, kind, name };
        let mut content = StateContent { body, ..StateContent::default() };
        // Readers of a signed room get no ids, and in an encrypted room the envelope has it.
        let id = std::mem::take(&mut terms.id);
        if self.is_encrypted && kind == StateKind::Schedule {
            let shown = shown_headers(names, &terms.headers);
            let headers = std::mem::replace(&mut terms.headers, shown);
            content.body = Envelope { headers, id, body: content.body }.encode_to_vec().into();
            terms.has_envelope = true;
            terms.naming_key = names.map_or(0, |names| names.tag);
        }
        if self.is_encrypted {
            let writer = self.current_state_writer().await?;
            let repeats = terms.timetable.as_ref().is_some_and(|timetable| timetable.repeats());
            let keyring = match repeats && !writer.shares_history {
                true => self.store_schedule_keyring(&writer, name, &content.body).await?.into(),
                false => self.shared_keyring(&writer, &terms)?,
            };
            terms.keyring_id = Bytes::copy_from_slice(&keyring.id());
            content.body = keyring.seal_entry(place, &content.body, random(&client.core.platform));
        } else {
            let mut state = self.state.lock().await;
            self.verifier.load_roster(&mut state.rooms, self.room).await?;
            terms.roster_hash = state.rooms[self.room].head();
            content.actor = Some(client.identity().actor_proof(place.cluster));
        }
        content.terms = Some(terms);
        content.sign(place, &client.identity().device_key);
        Ok(content)
    }

    /// Returns the keyring that an entry with these terms shares with others.
    fn shared_keyring(&self, writer: &StateWriter, terms: &StateTerms) -> Result<Arc<Keyring>, Error> {
        let Some(period) = delay_period(terms) else { return Ok(writer.keyring.clone()) };
        let mut derived = writer.delay_keyrings.lock();
        if let Some(keyring) = derived.get(&period) {
            return Ok(keyring.clone());
        }

        let terms = derive_delay_terms(writer.keyring.terms(), period);
        let keyring = Arc::new(self.keyrings.derive_keyring(self.room, terms, 0)?);
        if derived.len() >= DELAY_KEYRINGS_MAX {
            derived.pop_first();
        }
        derived.insert(period, keyring.clone());
        Ok(keyring)
    }

    /// Derives a keyring that encrypts only one repeating schedule, and stores it on the nodes. New members get the
    /// keyrings of all such schedules. With one keyring for all, they could also decrypt the messages that other
    /// schedules published before they joined.
    async fn store_schedule_keyring(&self, writer: &StateWriter, name: &str, body: &[u8]) -> Result<Keyring, Error> {
        let terms = derive_schedule_terms(self.verifier.client().identity(), writer.keyring.terms(), name, body);
        let keyring = self.keyrings.derive_keyring(self.room, terms, 0)?;
        self.keyrings.put_keyring(&keyring, &writer.readers).await?;
        self.keyrings.back_up_keyring(&keyring).await;
        Ok(keyring)
    }

    /// Returns the keyring for the next write. A new one is derived once this program has seen a later roster, or a
    /// reader has expired.
    async fn current_state_writer(&self) -> Result<Arc<StateWriter>, Error> {
        let mut writer = self.writer.lock().await;
        let mut state = self.state.lock().await;
        let now_ms = self.verifier.client().core.platform.wall_ms();
        let is_current = |writer: &Arc<StateWriter>| {
            let has_head =
                state.rooms.roster(self.room).is_some_and(|it| it.head() == writer.keyring.terms().roster_hash);
            has_head && writer.readers.iter().all(|reader| reader.expires_ms == 0 || reader.expires_ms > now_ms)
        };
        let current = writer.take().filter(is_current);
        let next = match current {
            Some(current) if !self.is_roster_outdated(&state.rooms[self.room]).await? => current,
            _ => self.derive_state_writer(&mut state).await?,
        };
        Ok(writer.insert(next).clone())
    }

    /// Returns whether the key store knows of a member's removal that `roster` does not contain yet. Writing with such
    /// a roster would expose the value to the removed member, because a node sees even a write that it refuses. A
    /// removal by this program is noticed at once, and one by another program within a second.
    async fn is_roster_outdated(&self, roster: &Roster) -> Result<bool, Error> {
        let now = self.verifier.client().core.platform.now();
        let saved = self.verifier.roster_save_count();
        let last_store_check = *self.last_store_check.lock();
        if last_store_check.is_some_and(|(at, saved_then)| saved_then == saved && now < at + STORE_CHECK_INTERVAL) {
            return Ok(false);
        }

        let is_behind =
            self.verifier.read(|records| rosters::is_roster_behind_pins(records, self.room, roster)).await?;
        *self.last_store_check.lock() = (!is_behind).then_some((now, saved));
        Ok(is_behind)
    }

    async fn derive_state_writer(&self, state: &mut LoadedKeys) -> Result<Arc<StateWriter>, Error> {
        let subject = &self.subject;
        let no_keyrings = || {
            let message = format!(
                "room {subject} is forward secret, so later readers could not decrypt its values and schedules; use an \
                 encrypted room with keyrings. Locks without a value work here"
            );
            Error::new(ErrorCode::Invalid, message)
        };
        let audience = self.verifier.read_audience(&mut state.rooms, self.room).await?;
        if !state.rooms[self.room].uses_keyrings() {
            return Err(no_keyrings());
        }
        let keyring =
            self.keyrings.derive_keyring(self.room, KeyringTerms { is_for_state: true, ..audience.terms }, 0)?;
        let shares_history = state.rooms[self.room].policy().share_history;
        Ok(Arc::new(StateWriter {
            keyring: keyring.into(),
            delay_keyrings: Default::default(),
            stored: Default::default(),
            readers: audience.state_readers,
            shares_history,
        }))
    }

    /// Returns how often [`renew`](Self::renew) has read the readers again.
    pub fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }

    /// Prepares for another attempt after the nodes have refused a write with `EPOCH_STALE`, by storing a new keyring
    /// for its `terms` or reading the roster. `renewals_before` is the value of [`renewals`](Self::renewals) when the
    /// write was sealed: if a concurrent write has read the readers since, they are not read again.
    pub async fn renew(&self, terms: &StateTerms, renewals_before: u64) -> Result<(), Error> {
        let mut writer = self.writer.lock().await;
        let mut state = self.state.lock().await;
        if !self.is_encrypted {
            return self.verifier.read_roster(&mut state.rooms, self.room).await;
        }

        let renewed = writer.clone().filter(|_| self.renewals() != renewals_before);
        let is_first = renewed.is_none();
        let renewed = match renewed {
            Some(renewed) => renewed,
            None => writer.insert(self.derive_state_writer(&mut state).await?).clone(),
        };
        let keyring = self.shared_keyring(&renewed, terms)?;
        if renewed.stored.lock().contains(&keyring.id()) {
            return Ok(());
        }
        self.keyrings.put_keyring(&keyring, &renewed.readers).await?;
        renewed.stored.lock().insert(keyring.id());
        self.keyrings.back_up_keyring(&keyring).await;
        if !is_first {
            return Ok(());
        }

        self.renewals.fetch_add(1, Ordering::Relaxed);
        self.keyrings.share_state(&mut state.rooms, self.room).await.map(drop)
    }

    /// Returns whether an entry is encrypted for the room's current readers, so that it need not be encrypted again.
    /// Always true in a signed room.
    pub async fn is_fresh(&self, entry: &StateEntry) -> Result<bool, Error> {
        if !self.is_encrypted {
            return Ok(true);
        }
        let own = self.current_state_writer().await?;
        let id = entry.terms().map(|terms| terms.keyring_id.clone()).unwrap_or_default();
        let mut state = self.state.lock().await;
        let found = state.keyrings.find_keyring(self.room, &id, Bytes::new()).await?;
        let readers = |terms: &KeyringTerms| {
            // The keyrings of schedules and of delayed messages have audience hashes of their own.
            let audience = (entry.kind() != StateKind::Schedule).then(|| terms.audience_hash.clone());
            (terms.epoch, terms.roster_hash.clone(), audience)
        };
        Ok(found.is_ok_and(|(keyring, _)| readers(keyring.terms()) == readers(own.keyring.terms())))
    }

    /// Forgets the keyring for writing, so that the next write reads the room's current readers.
    pub async fn forget_writer(&self) {
        *self.writer.lock().await = None;
    }

    /// Verifies an entry, and returns its body. The headers and the id of a schedule's envelope replace those of its terms.
    pub async fn open(&self, entry: &mut StateEntry) -> Result<Result<Bytes, Refusal>, Error> {
        let LoadedKeys { rooms, keyrings } = &mut *self.state.lock().await;
        let verified = open_entry(&self.verifier, rooms, keyrings, self.room, entry).await?;
        Ok(verified.map(|VerifiedEntry { plaintext: Plaintext { body, labels, .. }, .. }| {
            let terms = entry.content.as_mut().and_then(|content| content.terms.as_mut());
            if let Some((terms, (headers, id))) = terms.zip(labels) {
                terms.headers = headers;
                terms.id = id;
            }
            body
        }))
    }
}

/// Verifies and decrypts a key-value entry, lock or schedule. The device that the nodes name as its author must
/// have signed the entry. That device's user must have had the right to publish, as of the membership event that
/// the entry names.
pub(super) async fn open_entry(
    verifier: &Verifier,
    rooms: &mut VerifiedRooms,
    keyrings: &mut KeyringReader,
    room: RoomId,
    entry: &StateEntry,
) -> Result<Result<VerifiedEntry, Refusal>, Error> {
    verifier.load_roster(rooms, room).await?;
    let place = Place { cluster: verifier.client().cluster_id(), room, kind: entry.kind(), name: &entry.name };
    let (Some(content), Ok(user)) = (&entry.content, entry.user.parse::<Handle>()) else {
        return Ok(Err(Refusal::Forged));
    };
    let no_terms = StateTerms::default();
    let terms = content.terms.as_ref().unwrap_or(&no_terms);

    let signed = if !rooms[room].policy().encrypt {
        verify_signed_entry(place, entry, &user, content).map(|author| (author, terms.roster_hash.clone()))
    } else if terms.keyring_id.is_empty() {
        Err(Refusal::NotEncrypted)
    } else {
        let found = keyrings.find_keyring(room, &terms.keyring_id, Bytes::new()).await?;
        found.and_then(|(keyring, _)| {
            Ok((open_encrypted_entry(place, entry, content, &keyring)?, keyring.terms().roster_hash.clone()))
        })
    };
    let (author, event) = match signed {
        Ok((author, event)) => (author, <[u8; 32]>::try_from(&event[..]).unwrap_or_default()),
        Err(refusal) => return Ok(Err(refusal)),
    };

    if !rooms[room].contains(&event) {
        verifier.read_roster(rooms, room).await?;
    }
    Ok(match rooms[room].role_and_key_after(&user, &event) {
        Some((role, pinned)) if role >= RoomRole::Member && pinned == author.fingerprint => Ok(author),
        _ => Err(Refusal::GhostSender),
    })
}

fn verify_signed_entry(
    place: Place<'_>,
    entry: &StateEntry,
    user: &Handle,
    content: &StateContent,
) -> Result<VerifiedEntry, Refusal> {
    let actor = content.actor.as_ref().ok_or(Refusal::Forged)?;
    let bundle = actor.bundle.as_ref().ok_or(Refusal::Forged)?;
    let device = verify_bundle(place.cluster, bundle, user, &actor.user_key).map_err(|_| Refusal::Forged)?;
    if entry.device_id != device.id.0[..] || !content.is_by(place, &device.bundle.ed25519_key) {
        return Err(Refusal::Forged);
    }
    let plaintext = Plaintext { body: content.body.clone(), labels: None, seed: None };
    Ok(VerifiedEntry { fingerprint: sha256(&actor.user_key), plaintext })
}

fn open_encrypted_entry(
    place: Place<'_>,
    entry: &StateEntry,
    content: &StateContent,
    keyring: &Keyring,
) -> Result<VerifiedEntry, Refusal> {
    let terms = keyring.terms();
    let is_authors = terms.user == entry.user && terms.device_id == entry.device_id;
    if !(terms.is_for_state && is_authors && keyring.locked.verified.room == place.room) {
        return Err(Refusal::BadCert);
    }
    if !content.is_by(place, &keyring.locked.verified.device.bundle.ed25519_key) {
        return Err(Refusal::Forged);
    }
    let body = keyring.open_entry(place, &content.body).ok_or(Refusal::Forged)?;
    let seed = (place.kind == StateKind::Schedule).then(|| keyring.reason_seed(&content.body)).flatten();
    let plaintext = match content.terms.as_ref().is_some_and(|terms| terms.has_envelope) {
        true => Plaintext::of_envelope(body, seed).ok_or(Refusal::Misbound)?,
        false => Plaintext { body, labels: None, seed },
    };
    Ok(VerifiedEntry { fingerprint: sha256(&keyring.locked.actor.user_key), plaintext })
}
