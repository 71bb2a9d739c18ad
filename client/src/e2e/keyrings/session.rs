//! The Megolm session with which one publisher seals under a keyring. It exists only in memory, so sealing a message
//! needs no lock and no write to the key store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{DeviceName, SealedBody};

use super::Keyrings;
use super::writer::WritingKeyring;
use crate::e2e::messages::attached::SplitBody;
use crate::e2e::messages::outbound::OutboundSession;
use crate::e2e::messages::run::{RUN_MESSAGES_MIN, seal_run_messages};
use crate::e2e::messages::seen::SessionPlace;
use crate::message::outgoing::Outgoing;
use crate::transport::platform::{SharedPlatform, random};
use crate::{Error, Message};

/// The maximum number of messages in one in-memory session. Readers remember each message to detect replays, and can
/// forget only whole sessions.
const SESSION_MESSAGES_MAX: u32 = 10_000;
/// The number of messages at the start of a session that carry its ticket (the encrypted session key). The last of them
/// asks the nodes to store the ticket, so a shorter session leaves no stored ticket.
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
    /// Encrypts one message, or several as a run. Returns the
    /// encrypted messages with their places in the session.
    pub fn seal(
        &mut self,
        platform: &SharedPlatform,
        plaintexts: &[&Outgoing],
        now_ms: u64,
    ) -> Vec<(Outgoing, SessionPlace)> {
        let index = self.outbound.next_index();
        let bodies = if plaintexts.len() < RUN_MESSAGES_MIN {
            let Message { headers, body } = &plaintexts[0].message;
            let body = SplitBody::of(platform, body.clone());
            vec![self.outbound.seal(&self.author, self.room, headers, body, now_ms)]
        } else {
            let mut salts = vec![[0; 16]; plaintexts.len()];
            platform.fill_random(salts.as_flattened_mut());
            let salted: Vec<_> = plaintexts.iter().map(|plaintext| &plaintext.message).zip(salts).collect();
            let (run, bodies) = seal_run_messages(random(platform), &salted);
            let head = self.outbound.seal_head(&self.author, self.room, run, now_ms);
            bodies
                .into_iter()
                .map(|body| SealedBody { attached: body.attached, run: body.run, ..head.clone() })
                .collect()
        };

        let finish = |(position, (plaintext, body)): (u32, (&&Outgoing, SealedBody))| {
            (plaintext.with_body(self.add_keys(body).encode_to_vec()), SessionPlace { index, position })
        };
        (0..).zip(plaintexts.iter().zip(bodies)).map(finish).collect()
    }

    /// Adds the fields with which readers find the session's key to its next message.
    fn add_keys(&mut self, sealed: SealedBody) -> SealedBody {
        self.sealed_count += 1;
        let carries_ticket = !self.is_stored || self.sealed_count <= MESSAGES_WITH_TICKET;
        SealedBody {
            keyring_id: self.keyring_id.clone(),
            ticket: if carries_ticket { self.ticket.clone() } else { Bytes::new() },
            keeps_ticket: self.is_stored && self.sealed_count == MESSAGES_WITH_TICKET,
            in_memory: true,
            ..sealed
        }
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
