//! The Megolm session with which one publisher seals under a keyring. It exists only in memory, so sealing a message
//! needs no lock and no write to the key store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{DeviceName, SealedBody};

use super::writer::WritingKeyring;
use crate::e2e::RoomSealer;
use crate::e2e::messages::attached::SplitBody;
use crate::e2e::messages::outbound::OutboundSession;
use crate::message::outgoing::Outgoing;
use crate::transport::platform::{Platform, random};
use crate::{Error, Message};

/// The maximum number of messages in one in-memory session. Readers remember each message to detect replays, and can
/// forget only whole sessions.
const SESSION_MESSAGES_MAX: u32 = 10_000;
/// The number of messages at the start of a session that carry its ticket (the encrypted session key). The last of them
/// asks the nodes to store the ticket, so a shorter session leaves no stored ticket.
const MESSAGES_WITH_TICKET: u32 = 32;
/// The interval at which a publisher checks the local key store for changes of the room's members that another program
/// of this device has seen.
pub(in crate::e2e) const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An in-memory session for encrypting messages. Its key reaches the readers as a ticket, that is, encrypted with the
/// writer's keyring.
pub(crate) struct KeyringSession {
    writer: Arc<WritingKeyring>,
    /// The monotonic time at which the key store was last checked for a newer roster.
    store_checked_at: Duration,
    outbound: OutboundSession,
    author: DeviceName,
    keyring_id: Bytes,
    ticket: Bytes,
    /// Whether the room stores its messages. If not, the nodes do not store the session's encrypted key either.
    is_stored: bool,
}

impl<P: Platform> RoomSealer<P> {
    /// Begins an encryption session that is kept only in memory, and whose key is encrypted with this device's keyring
    /// for the room. Returns `None` if the room has no keyrings, or if a reader runs an older client that must be sent
    /// each key directly.
    pub async fn begin_session(&self, is_stored: bool, now_ms: u64) -> Result<Option<KeyringSession>, Error> {
        let writer = self.sealer.current_writing_keyring(self.room).await?;
        let Some(writer) = writer.filter(|writer| writer.letter_readers.is_empty()) else { return Ok(None) };

        let client = &self.sealer.client;
        let terms = writer.keyring.terms();
        let roster = (terms.epoch, terms.roster_hash.clone());
        let outbound = OutboundSession::for_epoch(client.identity(), client.cluster_id(), self.room, roster, now_ms);
        let ticket = writer.keyring.seal_ticket(&outbound.id(), &outbound.key(), random(&client.core.platform));
        Ok(Some(KeyringSession {
            keyring_id: Bytes::copy_from_slice(&writer.keyring.id()),
            writer,
            store_checked_at: client.core.platform.now(),
            outbound,
            author: client.identity().device_name(),
            ticket,
            is_stored,
        }))
    }

    /// Makes the session unusable if another program of this device has seen a newer roster. Reads the key store at
    /// most once per [`STORE_CHECK_INTERVAL`].
    pub async fn recheck_session(&self, session: &mut KeyringSession) -> Result<(), Error> {
        let now = self.sealer.client.core.platform.now();
        if now - session.store_checked_at >= STORE_CHECK_INTERVAL {
            self.sealer.retire_keyring_if_outdated(self.room, &session.writer).await?;
            session.store_checked_at = now;
        }
        Ok(())
    }

    /// Discards an encryption session after the nodes have refused its messages as encrypted for outdated readers. The
    /// next session then uses a new keyring.
    pub fn retire_session(&self, session: KeyringSession) {
        self.sealer.retire_writing_keyring(self.room, &session.writer);
    }

    /// Encrypts a message, and returns the encrypted message with its index in the session.
    pub fn seal(&self, session: &mut KeyringSession, plaintext: &Outgoing, now_ms: u64) -> (Outgoing, u32) {
        let index = session.outbound.next_index();
        let Message { headers, body } = &plaintext.message;
        let body = SplitBody::of(&self.sealer.client.core.platform, body.clone());
        let sealed = session.outbound.seal(&session.author, self.room, headers, body, now_ms);

        let carries_ticket = !session.is_stored || index < MESSAGES_WITH_TICKET;
        let sealed = SealedBody {
            keyring_id: session.keyring_id.clone(),
            ticket: if carries_ticket { session.ticket.clone() } else { Bytes::new() },
            keeps_ticket: session.is_stored && index == MESSAGES_WITH_TICKET - 1,
            in_memory: true,
            ..sealed
        };
        (plaintext.with_body(sealed.encode_to_vec()), index)
    }
}

impl KeyringSession {
    /// Returns whether the session may seal more messages.
    pub fn is_usable(&self, now_ms: u64) -> bool {
        self.outbound.next_index() < SESSION_MESSAGES_MAX
            && self.outbound.is_recent(now_ms)
            && self.writer.allows_in_memory_session(now_ms)
    }

    /// Records that the session's message number `index` was stored at `sequence` in the room. Later messages carry
    /// this pair, so that readers notice if a node reorders messages.
    pub fn note_stored(&mut self, index: u32, sequence: Sequence) {
        self.outbound.stored = Some((index, sequence.0));
    }

    /// Keeps later messages from carrying the pair that [`note_stored`](Self::note_stored) has recorded.
    pub fn forget_stored(&mut self) {
        self.outbound.stored = None;
    }
}
