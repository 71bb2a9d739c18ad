//! The Megolm session with which one publisher seals under a keyring. It exists only in memory, so sealing a message
//! needs no lock and no write to the key store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{DeviceName, SealedBody};

use super::Keyrings;
use super::writer::WritingKeyring;
use crate::Error;
use crate::e2e::messages::naming_key::NamingKey;
use crate::e2e::messages::outbound::OutboundSession;
use crate::e2e::messages::seen::SessionPlace;
use crate::message::outgoing::Outgoing;
use crate::transport::platform::{SharedPlatform, random};

/// The maximum number of messages in one in-memory session. Readers remember each message to detect replays, and can
/// forget only whole sessions.
const SESSION_MESSAGES_MAX: u32 = 10_000;
/// The number of messages at the start of a session that carry its ticket (the encrypted session key). The run with the last
/// of them asks the nodes to store the ticket, so a shorter session leaves no stored ticket.
const MESSAGES_WITH_TICKET: u32 = 32;
/// The interval at which a publisher checks the local key store for changes of the room's members that another program
/// of this device has seen.
pub(crate) const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An in-memory session for encrypting messages. Its key reaches the readers as a ticket, that is, encrypted with the
/// writer's keyring.
pub(crate) struct KeyringSession {
    room: RoomId,
    writer: Arc<WritingKeyring>,
    /// The monotonic time at which the key store was last checked for a newer roster.
    store_checked_at: Duration,
    outbound: OutboundSession,
    author: DeviceName,
    keyring_id: Bytes,
    ticket: Bytes,
    /// Whether the room stores its messages. If not, the nodes do not store the session's encrypted key either.
    is_stored: bool,
    /// The number of messages that were encrypted. A run has several under one Megolm index.
    sealed_count: u32,
}

impl Keyrings {
    /// Begins an encryption session that is kept only in memory, and whose key is encrypted with the keyring of
    /// `writer`.
    pub fn begin_session(&self, writer: Arc<WritingKeyring>, is_stored: bool, now_ms: u64) -> KeyringSession {
        let room = writer.keyring.locked.verified.room;

        let client = &self.client;
        let terms = writer.keyring.terms();
        let roster = (terms.epoch, terms.roster_hash.clone());
        let outbound = OutboundSession::for_epoch(client.identity(), client.cluster_id(), room, roster, now_ms);
        let ticket = writer.keyring.seal_ticket(&outbound.id(), &outbound.key(), random(&client.core.platform));
        KeyringSession {
            room,
            keyring_id: Bytes::copy_from_slice(&writer.keyring.id()),
            writer,
            store_checked_at: client.core.platform.now(),
            outbound,
            author: client.identity().device_name(),
            ticket,
            is_stored,
            sealed_count: 0,
        }
    }

    /// Makes the session unusable if another program of this device has seen a newer roster. Checks
    /// at most once per [`STORE_CHECK_INTERVAL`].
    pub async fn recheck_session(&self, session: &mut KeyringSession) -> Result<(), Error> {
        let now = self.client.core.platform.now();
        if now - session.store_checked_at >= STORE_CHECK_INTERVAL {
            self.retire_keyring_if_outdated(session.room, &session.writer).await?;
            session.store_checked_at = now;
        }
        Ok(())
    }

    /// Discards an encryption session after the nodes have refused its messages as encrypted for outdated readers. The
    /// next session then uses a new keyring.
    pub fn retire_session(&self, session: KeyringSession) {
        self.writers.retire(session.room, &session.writer);
    }
}

impl KeyringSession {
    /// Encrypts messages as a run. Returns the encrypted messages, and the index that they share in the session.
    pub fn seal(
        &mut self,
        platform: &SharedPlatform,
        names: Option<&NamingKey>,
        plaintexts: &[&Outgoing],
        now_ms: u64,
    ) -> (Vec<Outgoing>, u32) {
        let index = self.outbound.next_index();
        let mut run = self.outbound.seal(platform, (&self.author, self.room), names, plaintexts, now_ms);
        let carries_ticket = !self.is_stored || self.sealed_count < MESSAGES_WITH_TICKET;
        self.sealed_count += plaintexts.len() as u32;
        run.head = SealedBody {
            keyring_id: self.keyring_id.clone(),
            ticket: if carries_ticket { self.ticket.clone() } else { Bytes::new() },
            keeps_ticket: self.is_stored && carries_ticket && self.sealed_count >= MESSAGES_WITH_TICKET,
            in_memory: true,
            ..run.head
        };
        // The node would split the record of an ephemeral room at once, and hash its messages again for that.
        (run.into_outgoing(names, plaintexts, self.is_stored), index)
    }

    /// Returns whether the session may seal more messages.
    pub fn is_usable(&self, now_ms: u64) -> bool {
        self.sealed_count < SESSION_MESSAGES_MAX && self.outbound.is_recent(now_ms) && self.writer.is_usable(now_ms)
    }

    /// Records that the session's message at `place` was stored at `sequence` in the room. Later messages carry
    /// this pair, so that readers notice if a node reorders messages.
    pub fn note_stored(&mut self, place: SessionPlace, sequence: Sequence) {
        self.outbound.stored = Some((place, sequence.0));
    }

    /// Keeps later messages from carrying the pair that [`note_stored`](Self::note_stored) has recorded.
    pub fn forget_stored(&mut self) {
        self.outbound.stored = None;
    }
}
