//! Finds the keys for reading in rooms with keyrings. A message names its keyring, the nodes return that keyring's wrap
//! for this device, and the keyring decrypts the ticket with the session's key. All keys stay in bounded caches in
//! memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{GetKeyringRequest, SealedBody};
use unibus_trust::Roster;

use super::Keyrings;
use super::keyring::Keyring;
use crate::e2e::messages::inbound_sessions::InboundSessions;
use crate::error::refusal::Refusal;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, Received, RoomKey};

/// The maximum number of keyrings that a reader caches. The same limit applies to the keyrings that it failed to open.
const CACHED_KEYRINGS_MAX: usize = 1_024;
/// The minimum time before a keyring that could not be opened is fetched again.
const KEYRING_REFETCH_DELAY: Duration = Duration::from_secs(1);
/// The time after joining a room until which a member waits for the keys of its shared history. The admin uploads them
/// after the join, and a reader cannot tell a slow upload from one that will never come. The wait holds up the reader's
/// other rooms, so it stays well below the 30 s that a call or a job may take by default.
const SHARED_HISTORY_TIMEOUT: Duration = Duration::from_secs(20);
const HISTORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The keyrings that one reader has opened, with which it decrypts session keys and a room's state.
pub(crate) struct KeyringReader {
    shared: Arc<Keyrings>,
    keyrings: BTreeMap<[u8; 32], Arc<Keyring>>,
    /// The ids of the keyrings that could not be opened, each with the monotonic time of the last attempt.
    unopened_keyrings: BTreeMap<[u8; 32], Duration>,
    /// For each room that this user has just joined: the sequence of the join, and the deadline of the wait for the
    /// shared history.
    shared_history_deadlines: BTreeMap<RoomId, (u64, Duration)>,
}

fn insert_bounded<T>(map: &mut BTreeMap<[u8; 32], T>, id: [u8; 32], value: T) {
    // Ids are hashes, so this drops an arbitrary one.
    if map.len() >= CACHED_KEYRINGS_MAX {
        map.pop_first();
    }
    map.insert(id, value);
}

/// Returns the sequence of `user`'s join, and how much longer the user waits for the keyring of the message at
/// `sequence`. Returns `None` if no admin is expected to be sharing that keyring at the wall time `now_ms`.
pub(crate) fn shared_history_wait(roster: &Roster, user: &str, sequence: u64, now_ms: u64) -> Option<(u64, Duration)> {
    let (since, joined_ms) = roster.latest_join_of(user)?;
    // An admin hands over keys only if the room shares its history at the time of the join.
    if sequence > since || !roster.shares_history_at(sequence) || !roster.shares_history_at(since) {
        return None;
    }

    // The join is dated by its signer's clock. A date in the future must not lengthen the wait.
    let age = Duration::from_millis(now_ms.abs_diff(joined_ms));
    Some((since, SHARED_HISTORY_TIMEOUT.checked_sub(age)?))
}

impl KeyringReader {
    pub(crate) fn new(shared: Arc<Keyrings>) -> Self {
        Self {
            shared,
            keyrings: BTreeMap::new(),
            unopened_keyrings: BTreeMap::new(),
            shared_history_deadlines: BTreeMap::new(),
        }
    }

    /// Loads the session of a message by decrypting its ticket (the session key, encrypted with a keyring). Returns the
    /// refusal if that is not possible.
    pub(crate) async fn load_session_from_ticket(
        &mut self,
        rooms: &mut VerifiedRooms,
        sessions: &mut InboundSessions,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Result<(), Refusal>, Error> {
        let mut found = self.find_ticket(message, sealed).await?;
        while matches!(found, Err(Refusal::KeyPending))
            && self.may_still_receive_keyring(rooms, message, sealed).await?
        {
            self.shared.client.core.platform.sleep(HISTORY_POLL_INTERVAL).await;
            self.unopened_keyrings.remove(&sealed.keyring_id[..]);
            found = self.find_ticket(message, sealed).await?;
        }
        Ok(found.and_then(|(keyring, ticket)| self.load_session(sessions, message, sealed, (&keyring, &ticket))))
    }

    /// Returns whether it is worth waiting for the missing keyring of a message, because this user has just joined the
    /// room and the admin may still be sharing the keys of earlier messages.
    async fn may_still_receive_keyring(
        &mut self,
        rooms: &mut VerifiedRooms,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<bool, Error> {
        let room = message.room_id;
        let Keyrings { client, verifier, .. } = &*self.shared;
        let own = client.identity().handle.as_str();
        let is_shared = |roster: &&Roster| roster.shares_history_at(message.sequence.0);
        let Some(roster) = rooms.roster(room).filter(is_shared) else { return Ok(false) };
        // A user who returns to a room gets its earlier messages before the event that has added them again.
        let has_left = roster.latest_join_of(own).is_some() && roster.role_and_key_at(own, u64::MAX).is_none();
        if has_left || sealed.epoch > roster.epoch() {
            verifier.read_roster(rooms, room).await?;
        }

        let Some(roster) = rooms.roster(room) else { return Ok(false) };
        let platform = &client.core.platform;
        let Some((since, remaining)) = shared_history_wait(roster, own, message.sequence.0, platform.wall_ms()) else {
            return Ok(false);
        };
        // The deadline is monotonic and set once per membership, so a wall clock that steps back cannot move it.
        let wait = self.shared_history_deadlines.entry(room).or_default();
        if wait.0 != since {
            *wait = (since, platform.now() + remaining);
        }
        Ok(platform.now() < wait.1)
    }

    /// Loads a message's session from the ticket (the encrypted session key) that the message carries, if its keyring
    /// is cached. Makes no call to a node. Returns whether the session was loaded.
    pub(crate) fn load_carried_ticket(
        &self,
        sessions: &mut InboundSessions,
        message: &Received,
        sealed: &SealedBody,
    ) -> bool {
        let id = <[u8; 32]>::try_from(&sealed.keyring_id[..]).ok().filter(|_| !sealed.ticket.is_empty());
        let keyring = id.and_then(|id| self.keyrings.get(&id).cloned());
        keyring.is_some_and(|keyring| self.load_session(sessions, message, sealed, (&keyring, &sealed.ticket)).is_ok())
    }

    fn load_session(
        &self,
        sessions: &mut InboundSessions,
        message: &Received,
        sealed: &SealedBody,
        (keyring, ticket): (&Keyring, &Bytes),
    ) -> Result<(), Refusal> {
        let is_senders =
            keyring.terms().device_id == message.device.0[..] && keyring.locked.verified.room == message.room_id;
        let opened = keyring.open_ticket(self.shared.client.cluster_id(), &sealed.session_id, ticket);
        let (true, Ok(session)) = (is_senders, opened) else { return Err(Refusal::BadCert) };

        sessions.insert_evictable(message, sealed, session);
        Ok(())
    }

    /// Returns the keyring and the ticket (the encrypted session key) of a message. They are fetched from the nodes
    /// unless the keyring is cached and the message carries its ticket.
    async fn find_ticket(
        &mut self,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Result<(Arc<Keyring>, Bytes), Refusal>, Error> {
        let session_id = if sealed.ticket.is_empty() { sealed.session_id.clone() } else { Bytes::new() };
        let found = self.find_keyring(message.room_id, &sealed.keyring_id, session_id).await?;
        Ok(found.and_then(|(keyring, stored)| {
            let ticket = if sealed.ticket.is_empty() { stored } else { sealed.ticket.clone() };
            if ticket.is_empty() { Err(Refusal::KeyPending) } else { Ok((keyring, ticket)) }
        }))
    }

    /// Returns a keyring from the cache or from the nodes. Unless `session_id` is empty, also fetches the stored ticket
    /// of that session.
    pub(crate) async fn find_keyring(
        &mut self,
        room: RoomId,
        keyring_id: &Bytes,
        session_id: Bytes,
    ) -> Result<Result<(Arc<Keyring>, Bytes), Refusal>, Error> {
        let Ok(id) = <[u8; 32]>::try_from(&keyring_id[..]) else { return Ok(Err(Refusal::BadCert)) };

        let known = self.keyrings.get(&id).cloned();
        if let Some(known) = known.clone().filter(|_| session_id.is_empty()) {
            return Ok(Ok((known, Bytes::new())));
        }
        let now = self.shared.client.core.platform.now();
        if self.unopened_keyrings.get(&id).is_some_and(|at| now - *at < KEYRING_REFETCH_DELAY) {
            return Ok(Err(Refusal::KeyPending));
        }

        let request =
            GetKeyringRequest { room: Some(RoomKey::from(room).wire()), keyring_id: keyring_id.clone(), session_id };
        let answer = self.shared.client.keyring(request).await?;
        let keyring = match (known, &answer.keyring) {
            (Some(known), _) => Ok(known),
            (None, Some(stored)) if stored.keyring.as_ref().is_none_or(|it| it.payload_hash() != id) => {
                Err(Refusal::BadCert)
            }
            (None, Some(stored)) => self.shared.unlock_keyring(stored).await?.map(Arc::new),
            (None, None) => Err(Refusal::KeyPending),
        };
        match &keyring {
            Ok(keyring) if !self.keyrings.contains_key(&id) => {
                self.shared.back_up_keyring(keyring).await;
                insert_bounded(&mut self.keyrings, id, keyring.clone());
            }
            Err(Refusal::KeyPending) => {
                insert_bounded(&mut self.unopened_keyrings, id, self.shared.client.core.platform.now())
            }
            _ => {}
        }
        Ok(keyring.map(|keyring| (keyring, answer.ticket)))
    }
}
