//! Gets, makes and passes on the naming keyring of a room, whose secret all members share. The protocol is in
//! `docs/internals/naming.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::envelope::naming_key_tag;
use unibus_proto::id::RoomId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{GetNamingKeyRequest, GetNamingKeyResponse, KeyringTerms, RoomRole, StoredKeyring};
use unibus_trust::Roster;

use super::Keyrings;
use super::giving::roster_event_of;
use super::keyring::{Keyring, KeyringSecret, LockedKeyring};
use super::writer::{KEYRING_STORE_ATTEMPTS_MAX, other_cluster_error};
use crate::e2e::messages::kdf::derive_secret;
use crate::e2e::messages::naming_key::NamingKey;
use crate::e2e::messages::outbound::members_changed_error;
use crate::transport::platform::random;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, ErrorCode, RoomKey};

/// The maximum number of rooms whose naming keys a program caches.
const CACHED_NAMING_KEYS_MAX: usize = 1_024;
/// The time for which a device waits to be given the key. A member gives it right after adding the device or its user.
const WRAP_TIMEOUT: Duration = Duration::from_secs(3);
const WRAP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A room's naming key, with the conditions under which it must be fetched again.
pub(crate) struct RoomNames {
    pub key: NamingKey,
    /// The id and the secret of the keyring; `None` for a guest's own key.
    keyring: Option<([u8; 32], KeyringSecret)>,
    /// The roster's height and the epoch when the key was fetched. After later ones, a reader may lack it.
    generation: (u64, u64),
    /// The monotonic time at which the room may have forgotten its readable ids, if it has any.
    readable_ids_end: Option<Duration>,
    is_retired: AtomicBool,
}

impl RoomNames {
    /// Returns whether the key may be used at the monotonic time `now` without asking the nodes.
    pub fn is_usable(&self, now: Duration) -> bool {
        !self.is_retired.load(Ordering::Relaxed) && self.readable_ids_end.is_none_or(|end| now < end)
    }

    /// Makes all publishers of this program fetch the key again, because the nodes have refused a message that states it.
    pub fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }
}

/// The naming keys that a program has fetched, by room.
#[derive(Default)]
pub(super) struct NamingKeys(parking_lot::Mutex<BTreeMap<RoomId, Arc<RoomNames>>>);

fn generation_of(roster: &Roster) -> (u64, u64) {
    (roster.height(), roster.epoch())
}

impl Keyrings {
    /// Returns the naming key of a stored room, which is made if the room has none that this device can open.
    pub(crate) async fn naming_key(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<Arc<RoomNames>, Error> {
        self.verifier.load_roster(rooms, room).await?;
        let now = self.client.core.platform.now();
        let known = self.names.0.lock().get(&room).cloned();
        if let Some(known) =
            known.clone().filter(|it| it.is_usable(now) && it.generation >= generation_of(&rooms[room]))
        {
            return Ok(known);
        }

        let known = known.and_then(|known| known.keyring.clone());
        let names = Arc::new(Box::pin(self.fetch_or_make_naming_key(rooms, room, known)).await?);
        let mut cached = self.names.0.lock();
        if cached.len() >= CACHED_NAMING_KEYS_MAX && !cached.contains_key(&room) {
            cached.pop_first();
        }
        cached.insert(room, names.clone());
        Ok(names)
    }

    /// `known` is the keyring that this program has used so far. It still counts if a restore has lost this device's wrap.
    async fn fetch_or_make_naming_key(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        known: Option<([u8; 32], KeyringSecret)>,
    ) -> Result<RoomNames, Error> {
        let platform = &self.client.core.platform;
        let identity = self.client.identity();
        let waits_until = platform.now() + WRAP_TIMEOUT;
        let mut puts = 0;
        while puts < KEYRING_STORE_ATTEMPTS_MAX {
            let answer = self.fetch_naming_keyring(room).await?;
            if answer.keyring.is_some() && !self.is_writing_member(&rooms[room]) {
                self.verifier.read_roster(rooms, room).await?;
            }
            if !self.is_writing_member(&rooms[room]) {
                let info = [&b"names"[..], &self.client.cluster_id().0, &room.0];
                let key = derive_secret(&identity.guest_secret()[..], &info);
                return Ok(self.describe_naming_key(&rooms[room], &key, None, &answer));
            }

            let mut replaces = Bytes::new();
            if let Some(stored) = &answer.keyring {
                if let Some(keyring) = self.open_naming_keyring(rooms, room, stored, known.as_ref()).await? {
                    if answer.lacks_wraps {
                        // The key works without that, and the next publisher tries again.
                        self.share_state(rooms, room).await.ok();
                    }
                    let key = derive_secret(&keyring.secret[..], &[b"names"]);
                    return Ok(self.describe_naming_key(&rooms[room], &key, Some(keyring), &answer));
                }
                if platform.now() < waits_until {
                    platform.sleep(WRAP_POLL_INTERVAL).await;
                    continue;
                }
                replaces = stored.keyring.iter().flat_map(|signed| signed.payload_hash()).collect();
            }

            puts += 1;
            match self.put_naming_keyring(rooms, room, KeyringSecret::new(random(platform)), replaces).await {
                Err(error) if error.code != ErrorCode::EpochStale => return Err(error.without_effect()),
                _ => {}
            }
        }
        Err(members_changed_error(room))
    }

    async fn fetch_naming_keyring(&self, room: RoomId) -> Result<GetNamingKeyResponse, Error> {
        self.client.naming_keyring(GetNamingKeyRequest { room: Some(RoomKey::from(room).wire()) }).await
    }

    /// Returns whether the user writes as a member. A reader writes only as a guest, and cannot make the room's key.
    fn is_writing_member(&self, roster: &Roster) -> bool {
        let standing = roster.role_and_key_at(self.client.identity().handle.as_str(), u64::MAX);
        standing.is_some_and(|(role, _)| role >= RoomRole::Member)
    }

    fn describe_naming_key(
        &self,
        roster: &Roster,
        key: &[u8; 32],
        keyring: Option<Keyring>,
        answer: &GetNamingKeyResponse,
    ) -> RoomNames {
        // Unkeyed hashes let a node test guesses, so its word alone does not count in a room that never needs them.
        let readable_ids =
            Some(Duration::from_millis(answer.readable_ids_ms)).filter(|left| !left.is_zero() && !roster.hides_ids());
        let tag = keyring.as_ref().map_or(0, |keyring| naming_key_tag(&keyring.id()));
        RoomNames {
            key: NamingKey::new(key, self.client.identity().handle.clone(), tag, readable_ids.is_some()),
            keyring: keyring.map(|keyring| (keyring.id(), keyring.secret)),
            generation: generation_of(roster),
            readable_ids_end: readable_ids.map(|left| self.client.core.platform.now().saturating_add(left)),
            is_retired: AtomicBool::new(false),
        }
    }

    /// Opens a keyring that a node has named as the room's. Returns `None` if this device lacks its secret, or unless a member
    /// has made it for this purpose. Otherwise the node could choose a key that it knows.
    async fn open_naming_keyring(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        stored: &StoredKeyring,
        known: Option<&([u8; 32], KeyringSecret)>,
    ) -> Result<Option<Keyring>, Error> {
        let Some(locked) = LockedKeyring::verify(self.client.cluster_id(), stored) else { return Ok(None) };
        let keyring = match known.filter(|(id, _)| *id == locked.verified.id) {
            Some((_, secret)) => locked.unlock(secret.clone()),
            None => self.unlock_keyring(stored).await?.ok(),
        };
        let is_naming = |keyring: &Keyring| keyring.terms().is_for_names && keyring.locked.verified.room == room;
        let Some(keyring) = keyring.filter(is_naming) else { return Ok(None) };

        let event = roster_event_of(&keyring);
        if !rooms[room].contains(&event) {
            self.verifier.read_roster(rooms, room).await?;
        }
        let author = sha256(&keyring.locked.actor.user_key);
        let standing = rooms[room].role_and_key_after(&keyring.locked.verified.user, &event);
        if !standing.is_some_and(|(role, key)| role >= RoomRole::Member && key == author) {
            return Ok(None);
        }
        self.back_up_keyring(&keyring).await;
        Ok(Some(keyring))
    }

    async fn put_naming_keyring(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        secret: KeyringSecret,
        replaces: Bytes,
    ) -> Result<(), Error> {
        let audience = self.verifier.read_audience(rooms, room).await?;
        let terms = KeyringTerms { is_for_state: true, is_for_names: true, ..audience.terms };
        let keyring = Keyring::sign(self.client.identity(), self.client.cluster_id(), terms, 0, secret);
        self.put_with_wraps(&keyring.ok_or_else(|| other_cluster_error(room))?, &audience.state_readers, replaces).await
    }

    /// Returns the secret of a room's naming keyring, if it has one that this device can open.
    pub(crate) async fn naming_secret(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
    ) -> Result<Option<KeyringSecret>, Error> {
        self.verifier.load_roster(rooms, room).await?;
        let Some(stored) = self.fetch_naming_keyring(room).await?.keyring else { return Ok(None) };
        Ok(self.open_naming_keyring(rooms, room, &stored, None).await?.map(|keyring| keyring.secret))
    }

    /// Gives a room without a naming keyring one with this secret. Returns whether the room has that secret afterwards.
    pub(crate) async fn adopt_naming_secret(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        secret: KeyringSecret,
    ) -> Result<bool, Error> {
        for _ in 0..KEYRING_STORE_ATTEMPTS_MAX {
            if self.fetch_naming_keyring(room).await?.keyring.is_some() {
                return Ok(self.naming_secret(rooms, room).await? == Some(secret));
            }
            match self.put_naming_keyring(rooms, room, secret.clone(), Bytes::new()).await {
                Err(error) if error.code != ErrorCode::EpochStale => return Err(error),
                _ => {}
            }
        }
        Err(members_changed_error(room))
    }
}
