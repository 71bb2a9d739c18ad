//! The type [`Verifier`], which holds a device's key store and trust file, and the order of the checks of a room.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use serde::Serialize;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::Room;
use unibus_trust::Roster;

use super::file::Trust;
use super::people::GuestCache;
use super::rooms::VerifiedRooms;
use super::signed::signed_pin_record_name;
use crate::error::refusal::Refusal;
use crate::key_store::{KeyStore, Records, Store};
use crate::{Client, Error, ErrorCode, RoomCreation, RosterChange};

/// The use for which a room is looked up, which determines the checks and the keys that are needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookupPurpose {
    Read,
    Publish,
    /// The room is looked up in order to read or write its key-value entries, locks and schedules.
    State,
}

/// Is told of the rosters that a device accepts or gives up, so that nobody goes on encrypting for earlier readers.
pub(crate) trait RosterObserver: Send + Sync {
    /// Called when `roster` has passed its checks, or with `None` when the room's earlier rosters no longer count.
    fn roster_changed(&self, room: RoomId, roster: Option<&Roster>);
}

/// Verifies what the nodes say about rooms and users, and pins it in the device's key store. Clones share everything.
/// Each reader and publisher keeps its results in a [`VerifiedRooms`] of its own.
#[derive(Clone)]
pub(crate) struct Verifier {
    pub(super) client: Client,
    pub(super) shared: Arc<SharedByClones>,
}

/// What all readers and publishers of this program share.
pub(super) struct SharedByClones {
    /// The verifier's client, so that a background task needs only a weak reference to this value.
    client: Client,
    keys: KeyStore,
    store: OnceLock<Store>,
    pub(super) trust: Trust,
    pub(super) observer: Arc<dyn RosterObserver>,
    /// The verified creation events of the rooms whose creators have passed [the check](Verifier::check_creator) of
    /// their right to create the room.
    pub(super) accepted_creations: parking_lot::Mutex<BTreeMap<RoomId, RoomCreation>>,
    /// The verified roster of the room that this program has changed last, so that a series of changes fetches and
    /// verifies each event only once.
    pub(super) last_changed_roster: parking_lot::Mutex<Option<(RoomId, Roster)>>,
    pub(super) certified_guest_cache: parking_lot::Mutex<GuestCache>,
    /// The highest history number that the nodes have reported to this program with a room's membership. The number
    /// changes with each restore of the cluster from a backup.
    pub(super) history: AtomicU64,
    pub(super) roster_save_count: AtomicU64,
    /// True while a background task repeats the losses of access that a restore has undone.
    pub(super) is_repeating_losses: AtomicBool,
}

impl Verifier {
    /// Creates a verifier. Nothing is sent or written yet.
    pub(crate) fn new(client: Client, keys: KeyStore, trust: Trust, observer: Arc<dyn RosterObserver>) -> Self {
        let client = client.keeping_trust_in(keys.clone());
        // A store in memory may serve only one step of a program that has its journal on disk.
        if keys.has_directory() {
            client.core.journal.lock().follow_key_store(keys.dir());
        }
        let shared = SharedByClones {
            client: client.clone(),
            keys,
            store: OnceLock::new(),
            trust,
            observer,
            accepted_creations: parking_lot::Mutex::default(),
            last_changed_roster: parking_lot::Mutex::default(),
            certified_guest_cache: parking_lot::Mutex::default(),
            history: AtomicU64::new(0),
            roster_save_count: AtomicU64::new(0),
            is_repeating_losses: AtomicBool::new(false),
        };
        Self { client, shared: Arc::new(shared) }
    }

    /// Returns the verifier that `shared` belongs to, unless the program has dropped all its clones.
    pub(super) fn upgrade(shared: &Weak<SharedByClones>) -> Option<Self> {
        shared.upgrade().map(|shared| Self { client: shared.client.clone(), shared })
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn key_store(&self) -> &KeyStore {
        &self.shared.keys
    }

    pub(crate) fn trust_file(&self) -> &Trust {
        &self.shared.trust
    }

    /// Returns the number of times that this program has updated the key store's record of any room's roster.
    pub(crate) fn roster_save_count(&self) -> u64 {
        self.shared.roster_save_count.load(Ordering::Relaxed)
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
    pub(crate) async fn is_lasting(&self) -> Result<bool, Error> {
        Ok(self.store().await?.unwritable()?.is_none())
    }

    /// Fails if a person's key store has fallen back to memory. The device would forget what the person has just decided,
    /// and could encrypt for a removed reader again after a restore. A store that was put in memory on purpose promises nothing.
    pub(crate) async fn check_changes_last(&self) -> Result<(), Error> {
        if !(self.is_person() && self.shared.keys.has_directory()) {
            return Ok(());
        }
        self.store().await?.check_lasting()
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

    /// Verifies the room that a node reports for a subject, against the room's signed membership history and against
    /// what this device remembers. Then remembers the room as trusted. Returns the room's id if it is encrypted.
    pub(crate) async fn verify_room(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &Subject,
        room: &Room,
        purpose: LookupPurpose,
    ) -> Result<Option<RoomId>, Error> {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        // A store that cannot be looked into must not pass for one without pins.
        self.store().await?.check_visible()?;
        self.check_creator(subject, id, room.policy.unwrap_or_default()).await?;
        if let Some(Err(error)) = rooms.roster(id).map(|roster| self.check_accepted_creation(id, roster)) {
            rooms.drop_roster(id);
            return Err(error);
        }

        let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
        if is_encrypted && rooms.roster(id).is_none() {
            // The audience brings the roster along, which saves a new publisher a round trip.
            match room.keyrings && purpose == LookupPurpose::Publish {
                true => {
                    let audience = self.read_audience(rooms, id).await?;
                    rooms.keep_audience(audience);
                }
                false => self.read_roster(rooms, id).await?,
            }
        }
        let is_signed = !is_encrypted && room.policy.is_some_and(|policy| policy.sign);
        if is_signed && rooms.roster(id).is_none() {
            self.read_roster(rooms, id).await?;
        }
        // A publisher loses nothing if it takes a signed room for another kind, so it is spared the look at the store.
        let is_checked = is_signed || purpose != LookupPurpose::Publish;
        let was_pinned = is_checked && self.check_signed_room_pin(rooms, subject, id, is_signed).await?;
        self.check_and_pin_room(rooms, subject, id, is_encrypted).await?;
        if !is_encrypted && purpose != LookupPurpose::Read {
            Box::pin(self.check_plaintext_successor(subject, id)).await?;
        }
        if is_signed {
            if !was_pinned {
                self.put(&signed_pin_record_name(subject.as_str()), &id.to_string()).await?;
            }
            rooms.insert_signed(subject.as_str(), id);
        }
        Ok(is_encrypted.then_some(id))
    }

    /// Verifies and applies a change of a room's members that a subscription has delivered. Returns the reason if the
    /// change is refused.
    pub(crate) async fn verify_change(
        &self,
        rooms: &mut VerifiedRooms,
        change: &RosterChange,
    ) -> Result<Option<Refusal>, Error> {
        let room = change.room_id;
        if self.is_pinned_to_other_room(rooms, &change.subject, room).await? {
            return Ok(Some(Refusal::Misbound));
        }
        // The nodes are trusted for the members of a room that is neither encrypted nor signed.
        if rooms.encrypted_room(&change.subject).is_none() && !rooms.is_signed(&change.subject, room) {
            return Ok(None);
        }

        let stands = |rooms: &VerifiedRooms| {
            rooms.roster(room).is_some_and(|roster| roster.confirms_change(&change.entry, change.sequence))
        };
        if let Some(roster) = rooms.roster_mut(room)
            && change.event.as_ref().is_some_and(|event| event.height == roster.next_height())
        {
            roster.extend(vec![change.entry.clone()]).ok();
        }
        if !stands(rooms) {
            self.read_roster(rooms, room).await?;
        } else if rooms.has_new_anchor(room) {
            self.check_roster(rooms, room, None).await?;
        }
        if !stands(rooms) {
            return Ok(Some(Refusal::Forged));
        }

        if rooms.roster(room).is_some_and(Roster::is_closed) {
            self.unpin_room(rooms, &change.subject, room).await?;
        }
        Ok(None)
    }
}
