//! The type [`Sealer`], which encrypts and decrypts for one device, and its state in memory: verified rosters, pins and
//! sessions.

pub(super) mod reading;
pub(super) mod room;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use unibus_proto::id::RoomId;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1;

use self::reading::MissingKey;
use crate::e2e::keyrings::tickets::KeyringCache;
use crate::e2e::keyrings::writer::WritingKeyrings;
use crate::e2e::letters::publishing::ReadersCheck;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::signed::SignedRooms;
use crate::e2e::state::firings::SeenFirings;
use crate::error::refusal::Refusal;
use crate::key_store::KeyStore;
use crate::trust::file::Trust;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::verifier::{LookupPurpose, Verifier};
use crate::{Client, Error, Received, RosterChange, Situation};

/// Manages the keys of one device: it encrypts and decrypts messages, keeps the key backup, and decides which user keys
/// to trust. Any number of sealers of a device may run at once, even in different programs.
pub struct Sealer {
    pub(super) client: Client,
    pub(super) verifier: Verifier,
    pub(super) writers: Arc<WritingKeyrings>,
    pub(super) state: Arc<Mutex<SealerState>>,
}

#[derive(Default)]
pub(crate) struct SealerState {
    /// True once the nodes hold one-time keys from this key store, so that other devices can send it session keys.
    pub(crate) can_receive_letters: bool,
    /// True once this sealer has made its one attempt to publish one-time keys for rooms with keyrings.
    pub(crate) has_offered_keys: bool,
    /// The last time at which the mailbox was found empty, by a node's clock, in milliseconds since the Unix epoch.
    pub(crate) letters_read_ms: u64,
    pub(crate) rooms: VerifiedRooms,
    pub(crate) signed: SignedRooms,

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
        Self::of(self.client, self.verifier.key_store().clone(), trust)
    }

    /// Makes the sealer use another key store.
    pub(crate) fn with_key_store(self, keys: KeyStore) -> Self {
        Self::of(self.client, keys, self.verifier.trust_file().clone())
    }

    fn of(client: Client, keys: KeyStore, trust: Trust) -> Self {
        let writers = Arc::<WritingKeyrings>::default();
        let verifier = Verifier::new(client.clone(), keys, trust, writers.clone());
        Self { client, verifier, writers, state: Arc::default() }
    }

    /// Returns a sealer for another reader or publisher of this program. It shares the key store and the keyrings for
    /// writing, but keeps its own record of seen messages.
    #[doc(hidden)]
    pub fn fork(&self) -> Self {
        Self {
            client: self.client.clone(),
            verifier: self.verifier.clone(),
            writers: self.writers.clone(),
            state: Arc::default(),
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
    pub(crate) async fn resolve_for(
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
            self.ensure_keys_published(&mut state).await.map_err(|error| name_room_in_error(error, subject))?;
        } else if purpose == LookupPurpose::Read {
            self.publish_one_time_keys_if_first(&mut state).await?;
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
        self.verifier.verify_change(&mut state.rooms, change).await
    }
}
