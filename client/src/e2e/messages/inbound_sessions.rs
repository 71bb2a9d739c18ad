//! The inbound sessions that one reader has loaded, and their records in the key store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::v1::SealedBody;
use unibus_trust::Roster;

use super::inbound::{Hex, InboundSession, Plaintext, ReportedMessage};
use crate::error::refusal::Refusal;
use crate::key_store::Records;
use crate::message::seal::SealState;
use crate::trust::verifier::Verifier;
use crate::{Error, Received};

/// The maximum number of sessions that a reader caches. With [`SEEN_MESSAGES_MAX`] remembered messages they take about
/// 20 MiB. The replay of a message is detected only while its session is cached.
const CACHED_SESSIONS_MAX: usize = 4_096;

const SEEN_MESSAGES_MAX: usize = 250_000;

/// The size of the session cache is checked each time that this many messages were decrypted.
const MESSAGES_PER_EVICTION_CHECK: usize = 1_024;

/// A reader's sessions for decrypting, with what it has read under them in order to detect replays and forks.
#[derive(Default)]
pub(crate) struct InboundSessions {
    /// The sessions, by their [`session_cache_key`].
    sessions: BTreeMap<Vec<u8>, InboundSession>,
    /// The sessions whose record of seen messages has changed since it was saved in the key store.
    unsaved: BTreeSet<Vec<u8>>,
    /// The sessions that have no record in the key store and may be evicted, oldest first.
    evictable: VecDeque<Vec<u8>>,
    /// The number of messages that were opened with such sessions.
    messages_opened: usize,
    has_evicted: bool,
    /// For each room, the first and the last sequence of the latest range that was read without a gap.
    read_ranges: BTreeMap<RoomId, (u64, u64)>,
}

impl InboundSessions {
    /// Returns the session with this [`session_cache_key`].
    pub fn get(&self, name: &[u8]) -> Option<&InboundSession> {
        self.sessions.get(name)
    }

    pub(super) fn get_mut(&mut self, name: &[u8]) -> Option<&mut InboundSession> {
        self.sessions.get_mut(name)
    }

    /// Adds the session of `message`, whose key can be found again after an eviction.
    pub fn insert_evictable(&mut self, message: &Received, sealed: &SealedBody, mut session: InboundSession) {
        let name = session_cache_key(message, sealed);
        if let Some(known) = self.sessions.get_mut(&name) {
            known.extend(session);
            return;
        }
        // The session may have been loaded before, and its record of earlier messages is then lost.
        if self.has_evicted {
            session.seen_from = message.sequence.0;
        }
        self.evictable.push_back(name.clone());
        self.sessions.insert(name, session);
    }

    /// Counts one message of an evictable session. Every [`MESSAGES_PER_EVICTION_CHECK`] messages, evicts the oldest
    /// sessions if the cache exceeds its limits.
    pub fn count_message_and_evict(&mut self) {
        self.messages_opened += 1;
        if !self.messages_opened.is_multiple_of(MESSAGES_PER_EVICTION_CHECK) {
            return;
        }
        let mut seen: usize =
            self.evictable.iter().filter_map(|name| self.sessions.get(name)).map(|it| it.seen_count()).sum();
        while (self.evictable.len() > CACHED_SESSIONS_MAX || seen > SEEN_MESSAGES_MAX)
            && let Some(oldest) = self.evictable.pop_front()
        {
            seen -= self.sessions.remove(&oldest).map_or(0, |session| session.seen_count());
            self.has_evicted = true;
        }
    }

    /// Loads a session's key from the key store into the cache. Returns true if the cache did not have that
    /// key yet, and the key can decrypt `sealed`. A key that decrypts only later messages is cached too.
    ///
    /// Another member may have claimed the session's id, so that member's key is taken only if `accepts_rival` is set.
    pub async fn load_stored(
        &mut self,
        verifier: &Verifier,
        message: &Received,
        sealed: &SealedBody,
        accepts_rival: bool,
    ) -> Result<bool, Error> {
        let name = session_cache_key(message, sealed);
        let kept =
            verifier.read(|records| records.get(&session_record_name(records, &sealed.session_id, &message.device.0)?));
        let mut kept: Option<InboundSession> = kept.await?;
        if kept.is_none() && accepts_rival {
            kept = verifier.read(|records| records.get(&InboundSession::record_name(&sealed.session_id))).await?;
        }
        let Some(kept) = kept else { return Ok(false) };
        let reaches = kept.can_decrypt(&sealed.ciphertext);
        let is_news = match self.sessions.get_mut(&name) {
            Some(known) => known.extend(kept),
            None => self.sessions.insert(name, kept).is_none(),
        };
        Ok(reaches && is_news)
    }

    /// Decrypts a message with the session `name` and the room's roster, without loading or fetching anything.
    pub fn open(
        &mut self,
        name: &[u8],
        message: &Received,
        sealed: &SealedBody,
        roster: Option<&Roster>,
        now_ms: u64,
    ) -> Result<Plaintext, Refusal> {
        let read_from = self.read_range_start(message.room_id, message.roster_sequence());
        let (Some(opening), Some(roster)) = (self.sessions.get_mut(name), roster) else {
            return Err(Refusal::KeyPending);
        };
        // Otherwise a node could show a stored message again as one that is not stored, or as one of another room.
        if message.ephemeral == roster.policy().persist || *roster.subject() != *message.subject {
            return Err(Refusal::Misbound);
        }
        let shown = ReportedMessage {
            room: message.room_id,
            sequence: message.roster_sequence(),
            ephemeral_now_ms: message.ephemeral.then_some(now_ms),
            user: &message.user,
            device: &message.device.0,
            headers: &message.headers,
            record: match &message.seal.0 {
                SealState::InRecord(record, position) => Some((record, *position)),
                _ => None,
            },
            read_from,
        };
        opening.open(&shown, sealed, roster)
    }

    /// Makes the next [`flush`](Self::flush) save the session `name`.
    pub fn mark_unsaved(&mut self, name: Vec<u8>) {
        self.unsaved.insert(name);
    }

    /// Saves the record of seen messages in the key store.
    pub async fn flush(&mut self, verifier: &Verifier) -> Result<(), Error> {
        let seen = std::mem::take(&mut self.unsaved);
        if seen.is_empty() {
            return Ok(());
        }
        verifier
            .change(|records| {
                for name in seen {
                    let Some(opening) = self.sessions.get_mut(&name) else { continue };
                    let place = session_record_name(records, session_id_of_cache_key(&name), opening.device())?;
                    // Another program may have saved the key from an earlier message on.
                    let Some(saved) = records.get::<InboundSession>(&place)? else { continue };
                    if !saved.has_same_owner(opening) {
                        continue;
                    }
                    opening.extend(saved);
                    records.put(&place, opening);
                }
                Ok(())
            })
            .await
    }

    /// Records that the entry at `sequence` was read. This extends the room's range of entries read without a gap, or
    /// starts a new range after a gap.
    pub fn extend_read_range(&mut self, room: RoomId, sequence: u64) {
        self.read_ranges.insert(room, (self.read_range_start(room, sequence), sequence));
    }

    /// Returns the sequence from which a room has been read without a gap up to the entry at `sequence`.
    fn read_range_start(&self, room: RoomId, sequence: u64) -> u64 {
        match self.read_ranges.get(&room) {
            Some(&(first, last)) if sequence == last || sequence == last.saturating_add(1) => first,
            _ => sequence,
        }
    }

    /// Records that an entry of a room was passed over, so that the next one starts a new range.
    pub fn end_read_range(&mut self, room: RoomId) {
        self.read_ranges.remove(&room);
    }
}

/// Returns the lookup key of a message's session in the session cache: the session id followed by the sender's device
/// id.
///
/// The device id is included because any member can claim another member's session id. The id of the message's keyring
/// is left out, because a node could otherwise replay a message by removing that id.
pub(crate) fn session_cache_key(message: &Received, sealed: &SealedBody) -> Vec<u8> {
    [&sealed.session_id[..], &message.device.0].concat()
}

/// Returns the session id within a [`session_cache_key`].
fn session_id_of_cache_key(name: &[u8]) -> &[u8] {
    &name[..name.len() - size_of::<DeviceId>()]
}

/// Returns the name of the record for a session of `device`. Any member can claim another one's session id, so the
/// device that comes second gets a record of its own, which is neither backed up nor passed on.
fn session_record_name(records: &Records<'_>, session_id: &[u8], device: &[u8]) -> Result<String, Error> {
    let first = InboundSession::record_name(session_id);
    let is_taken = records.get::<InboundSession>(&first)?.is_some_and(|saved| saved.device() != device);
    Ok(if is_taken { format!("rival/{}/{}", Hex(session_id), Hex(device)) } else { first })
}

/// Saves an inbound session if it is new, or decrypts earlier messages than the saved one. Returns whether the first
/// record of its id has changed. A different key under the same session id does not replace the key that its owner has
/// sent.
pub(crate) fn save_inbound_session(
    records: &mut Records<'_>,
    session_id: &[u8],
    opening: InboundSession,
) -> Result<bool, Error> {
    let place = session_record_name(records, session_id, opening.device())?;
    let kept = match records.get::<InboundSession>(&place)? {
        None => opening,
        Some(mut known) => match known.extend(opening) {
            true => known,
            false => return Ok(false),
        },
    };
    records.put(&place, &kept);
    Ok(place.starts_with(InboundSession::RECORD_PREFIX))
}
