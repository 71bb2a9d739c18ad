//! Reading under keyrings: a message names its keyring, nodes have that keyring's wrap for this device, and the keyring
//! opens the ticket with the session's key. All of it stays in memory, within fixed bounds.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{GetKeyringRequest, SealedBody, StoredKeyring};

use super::keyring::{Keyring, Locked};
use crate::e2e::Refusal;
use crate::e2e::messages::reading::session_name;
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::trust::roster::Roster;
use crate::transport::platform::Platform;
use crate::{Error, Received, RoomKey};

/// Keyrings that a reader remembers, and those of which it remembers that it cannot open them.
const KEYRINGS_MAX: usize = 1_024;
/// Sessions that a reader remembers, and their messages: about 20 MiB together. The replay of a message is detected only
/// while its session is remembered.
const SESSIONS_MAX: usize = 4_096;
const SEEN_MAX: usize = 250_000;
/// Messages between two counts of the remembered ones.
const COUNT_EVERY: usize = 1_024;
/// Pause before a keyring that did not open is fetched again.
const FETCH_AGAIN: Duration = Duration::from_secs(1);
/// An admin shares the history right after adding a member, which takes a few round trips. A reader waits this long for
/// it, once for each membership, and looks for it at this interval.
const HISTORY_WAIT: Duration = Duration::from_secs(5);
const HISTORY_INTERVAL: Duration = Duration::from_millis(100);
/// Age in milliseconds up to which a membership counts as new: the wait, and ten seconds for clocks that differ.
const NEW_MEMBER_MS: u64 = 15_000;

/// The keys that a reader has taken from keyrings.
#[derive(Default)]
pub(in crate::e2e) struct Tickets {
    keyrings: BTreeMap<[u8; 32], Arc<Keyring>>,
    /// Keyrings that did not open, with the time of the attempt.
    absent: BTreeMap<[u8; 32], Duration>,
    /// The place of this user's new membership in each room, and the end of the wait for its history.
    history_waits: BTreeMap<RoomId, (u64, Duration)>,
    /// The names of the loaded sessions, oldest first.
    sessions: VecDeque<Vec<u8>>,
    opened: usize,
    has_dropped: bool,
}

impl State {
    /// Counts a message under a keyring, and drops the oldest sessions once too much is remembered.
    pub(in crate::e2e) fn count_opened(&mut self) {
        let Tickets { sessions, opened, has_dropped, .. } = &mut self.tickets;
        *opened += 1;
        if !opened.is_multiple_of(COUNT_EVERY) {
            return;
        }
        let mut seen: usize =
            sessions.iter().filter_map(|name| self.openings.get(name)).map(|it| it.seen_count()).sum();
        while (sessions.len() > SESSIONS_MAX || seen > SEEN_MAX)
            && let Some(oldest) = sessions.pop_front()
        {
            seen -= self.openings.remove(&oldest).map_or(0, |session| session.seen_count());
            *has_dropped = true;
        }
    }
}

fn insert_bounded<T>(map: &mut BTreeMap<[u8; 32], T>, id: [u8; 32], value: T) {
    // Ids are hashes, so this drops an arbitrary one.
    if map.len() >= KEYRINGS_MAX {
        map.pop_first();
    }
    map.insert(id, value);
}

impl<P: Platform> Sealer<P> {
    /// Loads the session of a message from its ticket, or returns the reason why that is not possible.
    pub(in crate::e2e) async fn open_ticket(
        &self,
        state: &mut State,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Result<(), Refusal>, Error> {
        let mut found = self.find_ticket(state, message, sealed).await?;
        while matches!(found, Err(Refusal::KeyPending)) && self.awaits_history(state, message, sealed).await? {
            self.client.core.platform.sleep(HISTORY_INTERVAL).await;
            state.tickets.absent.remove(&sealed.keyring_id[..]);
            found = self.find_ticket(state, message, sealed).await?;
        }
        Ok(found.and_then(|(keyring, ticket)| self.load_session(state, message, sealed, (&keyring, &ticket))))
    }

    /// Returns whether the admin who has just added this user may still be sharing the keyring of a message.
    async fn awaits_history(&self, state: &mut State, message: &Received, sealed: &SealedBody) -> Result<bool, Error> {
        let room = message.room_id;
        let own = self.client.identity().handle.as_str();
        let is_shared = |roster: &&Roster| state.saved.is_none() && roster.shares_at(message.sequence.0);
        let Some(roster) = state.rosters.get(&room).filter(is_shared) else { return Ok(false) };
        // A user who returns to a room gets its earlier messages before the event that has added them again.
        let has_left = roster.joined(own).is_some() && roster.standing_at(own, u64::MAX).is_none();
        if has_left || sealed.epoch > roster.epoch() {
            self.read_roster(state, room).await?;
        }

        let Some((since, joined_ms)) = state.rosters.get(&room).and_then(|roster| roster.joined(own)) else {
            return Ok(false);
        };
        let platform = &self.client.core.platform;
        if message.sequence.0 > since || platform.wall_ms().abs_diff(joined_ms) > NEW_MEMBER_MS {
            return Ok(false);
        }
        let wait = state.tickets.history_waits.entry(room).or_default();
        if wait.0 != since {
            *wait = (since, platform.now() + HISTORY_WAIT);
        }
        Ok(platform.now() < wait.1)
    }

    /// Loads the session of a message if that needs no call, and returns whether it did.
    pub(in crate::e2e) fn load_carried_ticket(
        &self,
        state: &mut State,
        message: &Received,
        sealed: &SealedBody,
    ) -> bool {
        let id = <[u8; 32]>::try_from(&sealed.keyring_id[..]).ok().filter(|_| !sealed.ticket.is_empty());
        let keyring = id.and_then(|id| state.tickets.keyrings.get(&id).cloned());
        keyring.is_some_and(|keyring| self.load_session(state, message, sealed, (&keyring, &sealed.ticket)).is_ok())
    }

    fn load_session(
        &self,
        state: &mut State,
        message: &Received,
        sealed: &SealedBody,
        (keyring, ticket): (&Keyring, &Bytes),
    ) -> Result<(), Refusal> {
        let is_senders =
            keyring.terms().device_id == message.device.0[..] && keyring.locked.verified.room == message.room_id;
        let opened = keyring.session(self.client.cluster_id(), &sealed.session_id, ticket);
        let (true, Ok(mut session)) = (is_senders, opened) else { return Err(Refusal::BadCert) };

        let name = session_name(message, sealed);
        if let Some(known) = state.openings.get_mut(&name) {
            known.extend(session);
            return Ok(());
        }
        if state.tickets.has_dropped {
            session.seen_from = message.sequence.0;
        }
        state.tickets.sessions.push_back(name.clone());
        state.openings.insert(name, session);
        Ok(())
    }

    /// The keyring and the ticket of a message, from memory and the message itself, or else from nodes.
    async fn find_ticket(
        &self,
        state: &mut State,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Result<(Arc<Keyring>, Bytes), Refusal>, Error> {
        let session_id = if sealed.ticket.is_empty() { sealed.session_id.clone() } else { Bytes::new() };
        let found = self.find_keyring(state, message.room_id, &sealed.keyring_id, session_id).await?;
        Ok(found.and_then(|(keyring, stored)| {
            let ticket = if sealed.ticket.is_empty() { stored } else { sealed.ticket.clone() };
            if ticket.is_empty() { Err(Refusal::KeyPending) } else { Ok((keyring, ticket)) }
        }))
    }

    /// A keyring from memory or from nodes, with the stored ticket of a session unless `session_id` is empty.
    pub(in crate::e2e) async fn find_keyring(
        &self,
        state: &mut State,
        room: RoomId,
        keyring_id: &Bytes,
        session_id: Bytes,
    ) -> Result<Result<(Arc<Keyring>, Bytes), Refusal>, Error> {
        let Ok(id) = <[u8; 32]>::try_from(&keyring_id[..]) else { return Ok(Err(Refusal::BadCert)) };
        let is_only_saved = state.is_only_saved(room);
        let tickets = &mut state.tickets;
        let known = tickets.keyrings.get(&id).cloned();
        if let Some(known) = known.clone().filter(|_| session_id.is_empty()) {
            return Ok(Ok((known, Bytes::new())));
        }
        let now = self.client.core.platform.now();
        if tickets.absent.get(&id).is_some_and(|at| now - *at < FETCH_AGAIN) {
            return Ok(Err(Refusal::KeyPending));
        }

        let request = GetKeyringRequest {
            room: Some(RoomKey::from(room).wire()),
            keyring_id: keyring_id.clone(),
            session_id: session_id.clone(),
        };
        let mut answer = if is_only_saved { Default::default() } else { self.client.keyring(request).await? };
        if let Some(saved) = &state.saved {
            saved.keys.complete(&mut answer, self.client.identity(), &id, &session_id);
        }
        let keyring = match (known, &answer.keyring) {
            (Some(known), _) => Ok(known),
            (None, Some(stored)) if stored.keyring.as_ref().is_none_or(|it| it.payload_hash() != id) => {
                Err(Refusal::BadCert)
            }
            (None, Some(stored)) => self.unlock(stored).await?.map(Arc::new),
            (None, None) => Err(Refusal::KeyPending),
        };
        match &keyring {
            Ok(keyring) if !tickets.keyrings.contains_key(&id) => {
                self.back_up_keyring(keyring).await;
                insert_bounded(&mut tickets.keyrings, id, keyring.clone());
            }
            Err(Refusal::KeyPending) => insert_bounded(&mut tickets.absent, id, self.client.core.platform.now()),
            _ => {}
        }
        Ok(keyring.map(|keyring| (keyring, answer.ticket)))
    }

    /// Verifies a keyring, and opens it with its wraps or with a secret that was restored from the key backup.
    pub(in crate::e2e) async fn unlock(&self, stored: &StoredKeyring) -> Result<Result<Keyring, Refusal>, Error> {
        let cluster = self.client.cluster_id();
        let Some(locked) = Locked::verify(cluster, stored) else { return Ok(Err(Refusal::BadCert)) };
        let secret = match locked.secret(self.client.identity(), cluster, &stored.wraps) {
            Some(secret) => Some(secret),
            None => self.restored_secret(&locked.verified.id).await?,
        };
        Ok(secret.and_then(|secret| locked.unlock(secret)).ok_or(Refusal::KeyPending))
    }
}
