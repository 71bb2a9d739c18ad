//! Seals and opens the messages of encrypted rooms for a device, with the state of the nodes, the device's own store
//! and the signatures that were checked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::Mutex;
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1;

use super::backup::saved::Saved;
use super::messages::inbound::InboundSession;
use super::store::{KeyStore, Records, Store};
use super::trust::people::Guests;
use super::trust::roster::Roster;
use super::{Refusal, Trust};
use crate::transport::event::Events;
use crate::transport::platform::Platform;
use crate::{Client, Error, ErrorCode, RoomCreation, RosterChange, Situation};

use super::keyrings::audience::Audience;
use super::keyrings::tickets::Tickets;
use super::keyrings::writer::Writer;
use super::letters::publishing::Checked;
use super::messages::reading::Absent;
use super::messages::signed::{SignedRooms, signed_place};
use super::state::firings::Firings;

/// Seals and opens messages for one device. Any number of sealers of a device may run at once, also across programs.
pub struct Sealer<P: Platform> {
    pub(super) client: Client<P>,
    pub(super) shared: Arc<Shared>,
    pub(super) state: Arc<Mutex<State>>,
}

/// The part of a sealer that its [forks](Sealer::fork) share.
pub(super) struct Shared {
    pub(super) keys: KeyStore,
    pub(super) trust: Trust,
    pub(super) store: OnceLock<Store>,
    /// The stored keyring with which this device writes in each room.
    pub(super) writers: parking_lot::Mutex<BTreeMap<RoomId, Arc<Writer>>>,
    /// The creations whose creators this program has [accepted](Sealer::check_creator).
    pub(super) creations: parking_lot::Mutex<BTreeMap<RoomId, RoomCreation>>,
    pub(super) guests: parking_lot::Mutex<Guests>,
    /// The newest history of the cluster in which this program has read a roster.
    pub(super) history: AtomicU64,
    /// The number of times that this program has saved a roster's hashes in the store.
    pub(super) saved_rosters: AtomicU64,
    /// The watchers of [`Sealer::uncompared_keys`].
    pub(super) uncompared: Events<Handle>,
}

/// The reason why a room is looked up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Read,
    Publish,
    /// Reading and writing keys, locks and schedules.
    State,
}

#[derive(Default)]
pub(super) struct State {
    /// Nodes have one-time keys of this store.
    pub(super) is_ready: bool,
    /// This store has offered its one-time keys, unless another store of the device has published some.
    pub(super) has_offered: bool,
    /// Time, by a node's clock, at which all letters were known to be read.
    pub(super) letters_read_ms: u64,
    /// Subjects of encrypted rooms, with the room that each stood for when it was first seen.
    pub(super) rooms: BTreeMap<String, RoomId>,
    pub(super) signed: SignedRooms,
    /// Rosters that agree with what this device saw before.
    pub(super) rosters: BTreeMap<RoomId, Roster>,
    /// The anchor of each roster when this program last compared it with the store.
    pub(super) anchors: BTreeMap<RoomId, [u8; 32]>,
    /// The audience that came with the lookup of a room, until the first message needs it.
    pub(super) audience: Option<Audience>,
    pub(super) checked: BTreeMap<RoomId, Checked>,
    /// Inbound sessions, by [`reading::session_name`].
    pub(super) openings: BTreeMap<Vec<u8>, InboundSession>,
    pub(super) tickets: Tickets,
    pub(super) firings: Firings,
    /// The backup of the cluster whose messages this sealer opens.
    pub(super) saved: Option<Saved>,
    /// The range of places that was read of each room without a gap: the first and the last.
    pub(super) passed: BTreeMap<RoomId, (u64, u64)>,
    /// The last message that this program sealed for each room: its session and its index.
    pub(super) sealed: BTreeMap<RoomId, (String, u32)>,
    /// The last stored message of this program in each room: its session, index and place.
    pub(super) stored: BTreeMap<RoomId, (String, u32, u64)>,
    /// The session that this program began last in each room, if it is a further replica of its device.
    pub(super) begun: BTreeMap<RoomId, Vec<u8>>,
    /// Sessions whose key was absent at the last attempt to find it.
    pub(super) absent: BTreeMap<Vec<u8>, Absent>,
    /// Rooms whose outbound session was compared with the state of the nodes.
    pub(super) compared: BTreeSet<RoomId>,
    /// Time of the last look for requests for keys.
    pub(super) attended: Option<Duration>,
    /// The store had unanswered requests for keys at the last look.
    pub(super) has_questions: bool,
    /// Sessions with seen messages that are not saved yet.
    pub(super) seen: BTreeSet<Vec<u8>>,
    /// A session was begun, and its key is not in the backup yet.
    pub(super) has_new_keys: bool,
}

/// Names the room for whose letters a key store was needed.
fn in_room(error: Error, subject: &Subject) -> Error {
    if error.situation != Situation::KeyStore {
        return error;
    }
    Error { message: format!("room {subject}: {}", error.message.replace("SUBJECT", subject.as_str())), ..error }
}

impl<P: Platform> Sealer<P> {
    /// Creates a sealer that keeps its sessions in `dir`. Nothing is sent or written yet.
    #[doc(hidden)]
    pub fn new(client: Client<P>, dir: &Path) -> Self {
        Self::with_store(client, KeyStore::in_dir(dir))
    }

    /// Creates a sealer with a key store. Nothing is sent or written yet.
    #[doc(hidden)]
    pub fn with_store(client: Client<P>, keys: KeyStore) -> Self {
        Self::of(client, keys, Trust::default())
    }

    /// Makes the sealer refuse rooms and users that contradict a trust file.
    #[doc(hidden)]
    pub fn trusting(self, trust: Trust) -> Self {
        Self::of(self.client, self.shared.keys.clone(), trust)
    }

    /// Makes the sealer use another key store.
    pub(crate) fn keeping(self, keys: KeyStore) -> Self {
        Self::of(self.client, keys, self.shared.trust.clone())
    }

    fn of(client: Client<P>, keys: KeyStore, trust: Trust) -> Self {
        let shared = Shared {
            keys,
            trust,
            store: OnceLock::new(),
            writers: parking_lot::Mutex::default(),
            creations: parking_lot::Mutex::default(),
            guests: parking_lot::Mutex::default(),
            history: AtomicU64::new(0),
            saved_rosters: AtomicU64::new(0),
            uncompared: Events::default(),
        };
        Self { client, shared: Arc::new(shared), state: Arc::default() }
    }

    /// A sealer for another reader or publisher of this program. It shares the key store and the keyrings for writing,
    /// but remembers on its own which messages it has seen.
    #[doc(hidden)]
    pub fn fork(&self) -> Self {
        Self { client: self.client.clone(), shared: self.shared.clone(), state: Arc::default() }
    }

    /// The client whose device this is.
    pub(crate) fn client(&self) -> &Client<P> {
        &self.client
    }

    /// This device's store for the cluster, whose id is known once a user has signed in.
    pub(super) async fn store(&self) -> Result<&Store, Error> {
        if self.client.cluster_id() == ClusterId::default() {
            self.client.who_am_i().await?;
        }
        let cluster = self.client.cluster_id();
        self.shared.trust.check_cluster(cluster)?;
        if let Some(store) = self.shared.store.get() {
            return Ok(store);
        }
        let store = Box::pin(self.shared.keys.of(&self.client.core.platform, self.client.identity(), cluster)).await?;
        Ok(self.shared.store.get_or_init(|| store))
    }

    /// Returns whether the key store outlives this program. Without such a store, the program reads no letters.
    #[doc(hidden)]
    pub async fn is_lasting(&self) -> Result<bool, Error> {
        Ok(self.store().await?.unwritable()?.is_none())
    }

    /// See [`Store::read`].
    pub(super) async fn read<T>(&self, read: impl FnOnce(&Records<'_, P>) -> Result<T, Error>) -> Result<T, Error> {
        self.store().await?.read(&self.client.core.platform, read).await
    }

    /// See [`Store::change`].
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut Records<'_, P>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.store().await?.change(&self.client.core.platform, change).await
    }

    /// Saves one record.
    pub(super) async fn put(&self, place: &str, value: &impl Serialize) -> Result<(), Error> {
        self.change(|records| {
            records.put(place, value);
            Ok(())
        })
        .await
    }

    /// The room of a subject, if it is encrypted. A subject that stood for an encrypted room before must stand for
    /// the same one: otherwise a node could redirect secrets to another room.
    #[doc(hidden)]
    pub async fn resolve(&self, subject: &Subject) -> Result<Option<RoomId>, Error> {
        self.resolve_for(subject, &self.client.room(subject).await?, Purpose::Read).await
    }

    /// Like [`resolve`](Self::resolve), for the room that a node has just named for the subject.
    pub(super) async fn resolve_for(
        &self,
        subject: &Subject,
        room: &v1::Room,
        purpose: Purpose,
    ) -> Result<Option<RoomId>, Error> {
        let mut state = self.state.lock().await;
        let Some(id) = self.verify_room(&mut state, subject, room, purpose).await? else { return Ok(None) };
        if !state.rosters[&id].uses_keyrings() {
            self.get_ready(&mut state).await.map_err(|error| in_room(error, subject))?;
        } else if purpose == Purpose::Read {
            self.offer_gently(&mut state).await?;
        }
        Ok(Some(id))
    }

    /// Checks a room that a node has named for a subject, and returns its id if it is encrypted.
    pub(super) async fn verify_room(
        &self,
        state: &mut State,
        subject: &Subject,
        room: &v1::Room,
        purpose: Purpose,
    ) -> Result<Option<RoomId>, Error> {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        self.check_creator(subject, id, room.policy.unwrap_or_default()).await?;
        if let Some(Err(error)) = state.rosters.get(&id).map(|roster| self.check_accepted(id, roster)) {
            state.drop_roster(id);
            return Err(error);
        }

        let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
        if is_encrypted && !state.rosters.contains_key(&id) {
            // The audience brings the roster along, which saves a new publisher a round trip.
            match room.keyrings && purpose == Purpose::Publish {
                true => state.audience = Some(self.read_audience(state, id).await?),
                false => self.read_roster(state, id).await?,
            }
        }
        let is_signed = !is_encrypted && room.policy.is_some_and(|policy| policy.sign);
        if is_signed && !state.rosters.contains_key(&id) {
            self.read_roster(state, id).await?;
        }
        // A publisher loses nothing if it takes a signed room for another kind, so it is spared the look at the store.
        let is_checked = is_signed || purpose != Purpose::Publish;
        let was_pinned = is_checked && self.check_signed(state, subject, id, is_signed).await?;
        self.pin(state, subject, id, is_encrypted).await?;
        if !is_encrypted && purpose != Purpose::Read {
            Box::pin(self.check_plaintext(subject, id)).await?;
        }
        if is_signed {
            if !was_pinned {
                self.put(&signed_place(subject.as_str()), &id.to_string()).await?;
            }
            state.signed.subjects.insert(subject.to_string(), id);
        }
        Ok(is_encrypted.then_some(id))
    }

    /// Prepares to receive the keys of the rooms that a filter selects, if some are encrypted.
    #[doc(hidden)]
    pub async fn expect(&self, filter: &SubjectFilter) -> Result<(), Error> {
        let (rooms, _) = self.client.list_rooms_page(Some(filter), PAGE_MAX, "").await?;
        let encrypted: Vec<&v1::Room> =
            rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.encrypt)).collect();
        let mut state = self.state.lock().await;
        if encrypted.iter().any(|room| !room.keyrings) {
            self.get_ready(&mut state).await?;
        } else if !encrypted.is_empty() {
            self.offer_gently(&mut state).await?;
        }
        Ok(())
    }

    /// Applies a change of members that arrived with the messages, and returns the reason if it is not accepted.
    /// Nodes are trusted for rooms that are neither encrypted nor signed.
    #[doc(hidden)]
    pub async fn note(&self, change: &RosterChange) -> Result<Option<Refusal>, Error> {
        let mut state = self.state.lock().await;
        state.pass(change.room_id, change.sequence.0);
        if self.is_misbound(&mut state, &change.subject, change.room_id).await? {
            return Ok(Some(Refusal::Misbound));
        }
        if !state.rooms.contains_key(&*change.subject) && !state.signed.has(&change.subject, change.room_id) {
            return Ok(None);
        }
        let stands = |state: &State| state.rosters.get(&change.room_id).is_some_and(|roster| roster.stands(change));
        if let Some(roster) = state.rosters.get_mut(&change.room_id)
            && change.event.as_ref().is_some_and(|event| event.height == roster.next_height())
        {
            roster.extend(vec![change.entry.clone()]).ok();
        }
        if !stands(&state) {
            self.read_roster(&mut state, change.room_id).await?;
        } else if state.has_new_anchor(change.room_id) {
            self.check_roster(&mut state, change.room_id, None).await?;
        }
        if !stands(&state) {
            return Ok(Some(Refusal::Forged));
        }
        if state.rosters.get(&change.room_id).is_some_and(Roster::is_closed) {
            self.let_go(&mut state, &change.subject, change.room_id).await?;
        }
        Ok(None)
    }
}
