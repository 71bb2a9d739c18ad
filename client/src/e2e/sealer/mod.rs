//! The type [`Sealer`], which encrypts and decrypts for one device, and its state in memory: verified rosters, pins and
//! sessions.

pub(super) mod room;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::Mutex;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1;
use unibus_trust::Roster;

use crate::e2e::keyrings::tickets::KeyringCache;
use crate::e2e::keyrings::writer::WritingKeyring;
use crate::e2e::letters::publishing::ReadersCheck;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::reading::MissingKey;
use crate::e2e::messages::signed::{SignedRooms, signed_pin_record_name};
use crate::e2e::state::firings::SeenFirings;
use crate::error::refusal::Refusal;
use crate::key_store::{KeyStore, Records, Store};
use crate::trust::audience::Audience;
use crate::trust::file::Trust;
use crate::trust::people::GuestCache;
use crate::{Client, Error, ErrorCode, RoomCreation, RosterChange, Situation};

/// Manages the keys of one device: it encrypts and decrypts messages, keeps the key backup, and decides which user keys
/// to trust. Any number of sealers of a device may run at once, even in different programs.
pub struct Sealer {
    pub(crate) client: Client,
    pub(crate) shared: Arc<SharedByForks>,
    pub(crate) state: Arc<Mutex<SealerState>>,
}

/// The encryption state that all readers and publishers of this program share. Each of them has a sealer of its own,
/// made with [`Sealer::fork`].
pub(crate) struct SharedByForks {
    pub(crate) keys: KeyStore,
    pub(crate) trust: Trust,
    pub(crate) store: OnceLock<Store>,
    /// The stored keyring with which this device writes in each room.
    pub(crate) writing_keyrings: parking_lot::Mutex<BTreeMap<RoomId, Arc<WritingKeyring>>>,
    /// The verified creation events of the rooms whose creators have passed [the check](Sealer::check_creator) of their
    /// right to create the room.
    pub(crate) accepted_creations: parking_lot::Mutex<BTreeMap<RoomId, RoomCreation>>,
    pub(crate) certified_guest_cache: parking_lot::Mutex<GuestCache>,
    /// The highest history number that the nodes have reported to this program with a room's membership. The number
    /// changes with each restore of the cluster from a backup.
    pub(crate) history: AtomicU64,
    /// The number of times that this program has updated the key store's record of any room's membership history.
    pub(crate) roster_save_count: AtomicU64,
}

/// The use for which a room is looked up, which determines the checks and the keys that are needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookupPurpose {
    Read,
    Publish,
    /// The room is looked up in order to read or write its key-value entries, locks and schedules.
    State,
}

#[derive(Default)]
pub(crate) struct SealerState {
    /// True once the nodes hold one-time keys from this key store, so that other devices can send it session keys.
    pub(crate) can_receive_letters: bool,
    /// True once this sealer has made its one attempt to publish one-time keys for rooms with keyrings.
    pub(crate) has_offered_keys: bool,
    /// The last time at which the mailbox was found empty, by a node's clock, in milliseconds since the Unix epoch.
    pub(crate) letters_read_ms: u64,
    /// For each subject, the id of the encrypted room that this device has verified and remembers under it.
    pub(crate) rooms: BTreeMap<String, RoomId>,
    pub(crate) signed: SignedRooms,
    /// The verified rosters, which agree with everything that this device has seen before.
    pub(crate) rosters: BTreeMap<RoomId, Roster>,
    /// For each room, the hash of the newest membership event that may have taken a right away (the
    /// [anchor](Roster::anchor)), as of this program's last comparison with the key store.
    pub(crate) compared_anchors: BTreeMap<RoomId, [u8; 32]>,
    /// The verified devices that may read a room, fetched together with the room's lookup. They are kept until the
    /// first publish needs them.
    pub(crate) audience: Option<Audience>,
    pub(crate) reader_checks: BTreeMap<RoomId, ReadersCheck>,
    /// The cached sessions for decrypting messages, by session id and sending device (see
    /// [`session_cache_key`](super::messages::reading::session_cache_key)).
    pub(crate) inbound_sessions: BTreeMap<Vec<u8>, InboundSession>,
    pub(crate) keyring_cache: KeyringCache,
    pub(crate) seen_firings: SeenFirings,
    /// For each room, the first and the last sequence of the latest range that was read without a gap.
    pub(crate) read_ranges: BTreeMap<RoomId, (u64, u64)>,
    /// For each room, the session id and the index of the last message that this program encrypted.
    pub(crate) last_sealed: BTreeMap<RoomId, (String, u32)>,
    /// For each room, the session id, index and sequence of this program's last stored message, and the monotonic time
    /// at which its publish began.
    pub(crate) last_stored: BTreeMap<RoomId, (String, u32, u64, Duration)>,
    /// The sessions whose key was missing at the last lookup, by session id.
    pub(crate) missing_keys: BTreeMap<Vec<u8>, MissingKey>,
    /// The rooms for which this program has checked that the key store was not rolled back, by comparing the stored
    /// encryption session with this device's last message on the nodes.
    pub(crate) rollback_checked_rooms: BTreeSet<RoomId>,
    /// The monotonic time at which the mailbox was last checked for key requests.
    pub(crate) mailbox_checked_at: Option<Duration>,
    /// True if the key store had unanswered key requests when it was last read.
    pub(crate) has_key_requests: bool,
    /// The cached sessions that have decrypted messages whose replay protection is not saved in the key store yet.
    pub(crate) unsaved_sessions: BTreeSet<Vec<u8>>,
    /// True if an outbound session was begun whose key is not in the key backup yet.
    pub(crate) has_new_keys: bool,
}

/// Adds a room's subject to an error about the key store, so that the user sees which room needs one. Other errors stay
/// unchanged.
fn name_room_in_error(error: Error, subject: &Subject) -> Error {
    if error.situation != Situation::KeyStore {
        return error;
    }
    Error { message: format!("room {subject}: {}", error.message.replace("SUBJECT", subject.as_str())), ..error }
}

impl Sealer {
    /// Creates a sealer that keeps its sessions in `dir`. Nothing is sent or written yet.
    #[doc(hidden)]
    pub fn new(client: Client, dir: &Path) -> Self {
        Self::with_store(client, KeyStore::in_dir(dir))
    }

    /// Creates a sealer with a key store. Nothing is sent or written yet.
    #[doc(hidden)]
    pub fn with_store(client: Client, keys: KeyStore) -> Self {
        Self::of(client, keys, Trust::default())
    }

    /// Makes the sealer refuse rooms and users that contradict a trust file.
    #[doc(hidden)]
    pub fn trusting(self, trust: Trust) -> Self {
        Self::of(self.client, self.shared.keys.clone(), trust)
    }

    /// Makes the sealer use another key store.
    pub(crate) fn with_key_store(self, keys: KeyStore) -> Self {
        Self::of(self.client, keys, self.shared.trust.clone())
    }

    fn of(client: Client, keys: KeyStore, trust: Trust) -> Self {
        let shared = SharedByForks {
            keys,
            trust,
            store: OnceLock::new(),
            writing_keyrings: parking_lot::Mutex::default(),
            accepted_creations: parking_lot::Mutex::default(),
            certified_guest_cache: parking_lot::Mutex::default(),
            history: AtomicU64::new(0),
            roster_save_count: AtomicU64::new(0),
        };
        Self { client, shared: Arc::new(shared), state: Arc::default() }
    }

    /// Returns a sealer for another reader or publisher of this program. It shares the key store and the keyrings for
    /// writing, but keeps its own record of seen messages.
    #[doc(hidden)]
    pub fn fork(&self) -> Self {
        Self { client: self.client.clone(), shared: self.shared.clone(), state: Arc::default() }
    }

    /// Returns the client of the device for which this sealer encrypts and decrypts.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns this device's key store for the cluster. Signs in first if the cluster's id is not known yet.
    pub(crate) async fn store(&self) -> Result<&Store, Error> {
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

    /// Returns whether the key store is on disk, and so outlives this program. Without such a store, the program does
    /// not receive the keys that other devices send to it directly.
    #[doc(hidden)]
    pub async fn is_lasting(&self) -> Result<bool, Error> {
        Ok(self.store().await?.unwritable()?.is_none())
    }

    /// Reads records of the key store in one transaction. See [`Store::read`].
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&Records<'_>) -> Result<T, Error>) -> Result<T, Error> {
        self.store().await?.read(&self.client.core.platform, read).await
    }

    /// Changes records of the key store in one transaction. See [`Store::change`].
    pub(crate) async fn change<T>(
        &self,
        change: impl FnOnce(&mut Records<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.store().await?.change(&self.client.core.platform, change).await
    }

    /// Saves one record in the key store.
    pub(crate) async fn put(&self, place: &str, value: &impl Serialize) -> Result<(), Error> {
        self.change(|records| {
            records.put(place, value);
            Ok(())
        })
        .await
    }

    /// Looks up and verifies the room of a subject, and returns its id if it is encrypted. A subject that belonged to
    /// an encrypted room before must still belong to the same room, because a node could otherwise redirect secrets to
    /// another one.
    #[doc(hidden)]
    pub async fn resolve(&self, subject: &Subject) -> Result<Option<RoomId>, Error> {
        self.resolve_for(subject, &self.client.room(subject).await?, LookupPurpose::Read).await
    }

    /// Verifies the room that a node has just named for a subject, as [`resolve`](Self::resolve) does after its lookup.
    /// Returns the room's id if it is encrypted.
    pub(crate) async fn resolve_for(
        &self,
        subject: &Subject,
        room: &v1::Room,
        purpose: LookupPurpose,
    ) -> Result<Option<RoomId>, Error> {
        let mut state = self.state.lock().await;
        let Some(id) = self.verify_room(&mut state, subject, room, purpose).await? else { return Ok(None) };
        if !state.rosters[&id].uses_keyrings() {
            self.ensure_keys_published(&mut state).await.map_err(|error| name_room_in_error(error, subject))?;
        } else if purpose == LookupPurpose::Read {
            self.publish_one_time_keys_if_first(&mut state).await?;
        }
        Ok(Some(id))
    }

    /// Verifies the room that a node reports for a subject, against the room's signed membership history and against
    /// what this device remembers. Then remembers the room as trusted. Returns the room's id if it is encrypted.
    pub(crate) async fn verify_room(
        &self,
        state: &mut SealerState,
        subject: &Subject,
        room: &v1::Room,
        purpose: LookupPurpose,
    ) -> Result<Option<RoomId>, Error> {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        self.check_creator(subject, id, room.policy.unwrap_or_default()).await?;
        if let Some(Err(error)) = state.rosters.get(&id).map(|roster| self.check_accepted_creation(id, roster)) {
            state.drop_roster(id);
            return Err(error);
        }

        let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
        if is_encrypted && !state.rosters.contains_key(&id) {
            // The audience brings the roster along, which saves a new publisher a round trip.
            match room.keyrings && purpose == LookupPurpose::Publish {
                true => state.audience = Some(self.read_audience(state, id).await?),
                false => self.read_roster(state, id).await?,
            }
        }
        let is_signed = !is_encrypted && room.policy.is_some_and(|policy| policy.sign);
        if is_signed && !state.rosters.contains_key(&id) {
            self.read_roster(state, id).await?;
        }
        // A publisher loses nothing if it takes a signed room for another kind, so it is spared the look at the store.
        let is_checked = is_signed || purpose != LookupPurpose::Publish;
        let was_pinned = is_checked && self.check_signed_room_pin(state, subject, id, is_signed).await?;
        self.check_and_pin_room(state, subject, id, is_encrypted).await?;
        if !is_encrypted && purpose != LookupPurpose::Read {
            Box::pin(self.check_plaintext_successor(subject, id)).await?;
        }
        if is_signed {
            if !was_pinned {
                self.put(&signed_pin_record_name(subject.as_str()), &id.to_string()).await?;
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
            self.ensure_keys_published(&mut state).await?;
        } else if !encrypted.is_empty() {
            self.publish_one_time_keys_if_first(&mut state).await?;
        }
        Ok(())
    }

    /// Verifies and applies a change of a room's members that a subscription has delivered. Returns the reason if the
    /// change is refused. For a room that is neither encrypted nor signed, the change is accepted unverified.
    #[doc(hidden)]
    pub async fn note(&self, change: &RosterChange) -> Result<Option<Refusal>, Error> {
        let mut state = self.state.lock().await;
        state.extend_read_range(change.room_id, change.sequence.0);
        if self.is_pinned_to_other_room(&mut state, &change.subject, change.room_id).await? {
            return Ok(Some(Refusal::Misbound));
        }
        if !state.rooms.contains_key(&*change.subject) && !state.signed.is_verified(&change.subject, change.room_id) {
            return Ok(None);
        }
        let stands = |state: &SealerState| {
            state
                .rosters
                .get(&change.room_id)
                .is_some_and(|roster| roster.confirms_change(&change.entry, change.sequence))
        };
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
            self.unpin_room(&mut state, &change.subject, change.room_id).await?;
        }
        Ok(None)
    }
}
