//! The type [`Sealer`], which encrypts and decrypts for one device. It chooses between keyrings and letters, and hands
//! each of them the verified rooms and the inbound sessions.

mod backup;
mod reading;
pub(super) mod room;
mod sharing;
mod trust;

use std::path::Path;
use std::sync::Arc;

use tokio::sync::Mutex;
use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1;

use crate::e2e::backup::room_keys::RoomKeyBackup;
use crate::e2e::keyrings::Keyrings;
use crate::e2e::keyrings::tickets::KeyringReader;
use crate::e2e::keyrings::writer::WritingKeyrings;
use crate::e2e::letters::Letters;
use crate::e2e::messages::inbound_sessions::InboundSessions;
use crate::e2e::messages::signed::SignedMessages;
use crate::e2e::state::entries::StateSealer;
use crate::e2e::state::firings::SeenFirings;
use crate::error::refusal::Refusal;
use crate::key_store::KeyStore;
use crate::trust::file::Trust;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::verifier::{LookupPurpose, Verifier};
use crate::{Client, Error, Received, RoomSettings, RosterChange, Situation};

/// Manages the keys of one device: it encrypts and decrypts messages, keeps the key backup, and decides which user keys
/// to trust. Any number of sealers of a device may run at once, even in different programs.
pub struct Sealer {
    client: Client,
    verifier: Verifier,
    backup: Arc<RoomKeyBackup>,
    keyrings: Arc<Keyrings>,
    state: Arc<Mutex<SealerState>>,
}

/// The state of one reader or publisher. One lock guards all its parts, so that a room's roster cannot change between
/// a check and the use of a key.
struct SealerState {
    rooms: VerifiedRooms,
    sessions: InboundSessions,
    signed: SignedMessages,
    firings: SeenFirings,
    keyrings: KeyringReader,
    letters: Letters,
}

impl SealerState {
    fn shared(verifier: &Verifier, backup: &Arc<RoomKeyBackup>, keyrings: &Arc<Keyrings>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            rooms: VerifiedRooms::default(),
            sessions: InboundSessions::default(),
            signed: SignedMessages::default(),
            firings: SeenFirings::default(),
            keyrings: KeyringReader::new(keyrings.clone()),
            letters: Letters::new(verifier.clone(), backup.clone()),
        }))
    }
}

/// Adds a room's subject to an error about the key store, so that the user sees which room needs one. Other errors stay
/// unchanged.
fn name_room_in_error(error: Error, subject: &Subject) -> Error {
    if error.situation != Situation::KeyStore {
        return error;
    }
    Error { message: format!("room {subject}: {}", error.message.replace("SUBJECT", subject.as_str())), ..error }
}

#[compiled_once]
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
        Self::of(self.client, self.verifier.key_store().clone(), trust)
    }

    /// Makes the sealer use another key store.
    pub(crate) fn with_key_store(self, keys: KeyStore) -> Self {
        Self::of(self.client, keys, self.verifier.trust_file().clone())
    }

    fn of(client: Client, keys: KeyStore, trust: Trust) -> Self {
        let writers = Arc::<WritingKeyrings>::default();
        let verifier = Verifier::new(client, keys, trust, writers.clone());
        let client = verifier.client().clone();
        let backup = Arc::new(RoomKeyBackup::new(verifier.clone()));
        let keyrings = Arc::new(Keyrings::new(verifier.clone(), backup.clone(), writers));
        let state = SealerState::shared(&verifier, &backup, &keyrings);
        Self { client, verifier, backup, keyrings, state }
    }

    /// Returns a sealer for another reader or publisher of this program. It shares the key store and the keyrings for
    /// writing, but keeps its own record of seen messages.
    #[doc(hidden)]
    pub fn fork(&self) -> Self {
        self.with_state(SealerState::shared(&self.verifier, &self.backup, &self.keyrings))
    }

    fn with_state(&self, state: Arc<Mutex<SealerState>>) -> Self {
        Self {
            client: self.client.clone(),
            verifier: self.verifier.clone(),
            backup: self.backup.clone(),
            keyrings: self.keyrings.clone(),
            state,
        }
    }

    /// Returns the client of the device for which this sealer encrypts and decrypts.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn verifier(&self) -> &Verifier {
        &self.verifier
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
    async fn resolve_for(
        &self,
        subject: &Subject,
        room: &v1::Room,
        purpose: LookupPurpose,
    ) -> Result<Option<RoomId>, Error> {
        let mut state = self.state.lock().await;
        let Some(id) = self.verifier.verify_room(&mut state.rooms, subject, room, purpose).await? else {
            return Ok(None);
        };
        if !state.rooms[id].uses_keyrings() {
            state.letters.ensure_keys_published().await.map_err(|error| name_room_in_error(error, subject))?;
        } else if purpose == LookupPurpose::Read {
            state.letters.publish_one_time_keys_if_first().await?;
        }
        Ok(Some(id))
    }

    /// Returns whether this sealer remembers a different room under the subject of `message` than the room that the
    /// message came from.
    pub(crate) async fn knows_other_room(&self, message: &Received) -> bool {
        self.state.lock().await.rooms.encrypted_room(&message.subject).is_some_and(|known| known != message.room_id)
    }

    /// Prepares to receive the keys of the rooms that a filter selects, if some are encrypted.
    #[doc(hidden)]
    pub async fn expect(&self, filter: &SubjectFilter) -> Result<(), Error> {
        let (rooms, _) = self.client.list_rooms_page(Some(filter), PAGE_MAX, "").await?;
        let encrypted: Vec<&v1::Room> =
            rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.encrypt)).collect();
        let mut state = self.state.lock().await;
        if encrypted.iter().any(|room| !room.keyrings) {
            state.letters.ensure_keys_published().await?;
        } else if !encrypted.is_empty() {
            state.letters.publish_one_time_keys_if_first().await?;
        }
        Ok(())
    }

    /// Publishes one-time keys, so that this device can be sent keys in letters, even while it is offline. Does nothing
    /// unless the key store is [on disk](Self::is_lasting).
    #[doc(hidden)]
    pub async fn be_ready(&self) -> Result<(), Error> {
        if !self.verifier.is_lasting().await? {
            return Ok(());
        }
        self.state.lock().await.letters.ensure_keys_published().await
    }

    /// Prepares this device to read a room that is about to get these settings. Writers in a forward-secret room send
    /// keys only to devices with one-time keys, so those are uploaded, unless another key store of this device has some.
    #[doc(hidden)]
    pub async fn prepare_for_room(&self, settings: &RoomSettings) -> Result<(), Error> {
        if settings.keyrings != Some(false) || !settings.policy.encrypt || !self.verifier.is_lasting().await? {
            return Ok(());
        }
        self.state.lock().await.letters.offer_one_time_keys().await.map(drop)
    }

    /// Saves the keys that wait in this device's mailbox in the key store. Does nothing unless the key store is
    /// [on disk](Self::is_lasting).
    #[doc(hidden)]
    pub async fn collect_letters(&self) -> Result<(), Error> {
        if !self.verifier.is_lasting().await? {
            return Ok(());
        }
        self.state.lock().await.letters.collect().await
    }

    /// Forgets the rosters that are in memory, so that they are read again. The key store's pins stay.
    pub(super) async fn forget_rosters(&self) {
        self.state.lock().await.rooms.drop_all_rosters();
    }

    /// Verifies the room that a node has named for a subject, and returns what seals its keys, locks and schedules.
    /// Returns `None` if the room is neither encrypted nor signed.
    pub(crate) async fn state_sealer(&self, subject: &Subject, room: &v1::Room) -> Result<Option<StateSealer>, Error> {
        StateSealer::of(self.verifier.clone(), self.keyrings.clone(), subject, room).await
    }

    /// Verifies and applies a change of a room's members that a subscription has delivered. Returns the reason if the
    /// change is refused. For a room that is neither encrypted nor signed, the change is accepted unverified.
    #[doc(hidden)]
    pub async fn note(&self, change: &RosterChange) -> Result<Option<Refusal>, Error> {
        let mut state = self.state.lock().await;
        state.sessions.extend_read_range(change.room_id, change.sequence.0);
        self.verifier.verify_change(&mut state.rooms, change).await
    }
}
