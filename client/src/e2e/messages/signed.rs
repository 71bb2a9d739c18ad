//! Verifies each message of a signed plaintext room against the room's roster.

use std::collections::{BTreeMap, VecDeque};

use unibus_proto::id::{ClusterId, DeviceId, RoomId};
use unibus_proto::v1::MessageSignature;
use unibus_trust::{Roster, SenderError, ShownMessage, verify_sender};

use super::Opened;
use super::inbound::EPHEMERAL_SKEW_MAX_MS;
use crate::error::refusal::Refusal;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::verifier::Verifier;
use crate::{Error, Received};

/// The maximum number of publisher runs (series of messages that one publisher has numbered) that a reader remembers to
/// detect replays. The oldest run is forgotten first.
const PUBLISHER_RUNS_MAX: usize = 1_024;
/// The number of each publisher's newest messages whose sequences a reader remembers in order to detect replays. A
/// small window suffices, because only concurrent calls of one publisher reorder its messages.
const REPLAY_WINDOW_MESSAGES: usize = 256;

type PublisherRunId = (RoomId, DeviceId, u64);

/// The messages that a reader has seen in signed rooms.
#[derive(Default)]
pub(crate) struct SignedMessages {
    /// The sequences of the newest messages of each publisher instance (a run). The inner map's key is the counter that
    /// the publisher has signed with the message.
    sequences_by_run: BTreeMap<PublisherRunId, BTreeMap<u64, u64>>,
    runs_oldest_first: VecDeque<PublisherRunId>,
}

impl SignedMessages {
    /// Verifies the signature of a message in a signed plaintext room. Removes the signature header from a valid
    /// message, and the body from an invalid one.
    pub async fn open(
        &mut self,
        verifier: &Verifier,
        rooms: &mut VerifiedRooms,
        mut message: Received,
    ) -> Result<Opened, Error> {
        let cluster = verifier.client().cluster_id();
        let mut verified = verify_message_signature(cluster, rooms.roster(message.room_id), &message);
        // The members may have changed since they were read: a program need not pass on every change.
        if matches!(verified, Err(Refusal::GhostSender)) {
            verifier.read_roster(rooms, message.room_id).await?;
            verified = verify_message_signature(cluster, rooms.roster(message.room_id), &message);
        }
        let now_ms = verifier.client().core.platform.wall_ms();
        let refusal = match verified {
            Err(refusal) => Some(refusal),
            Ok(signature)
                if message.ephemeral && now_ms.saturating_sub(signature.signed_ms) > EPHEMERAL_SKEW_MAX_MS =>
            {
                Some(Refusal::Stale)
            }
            Ok(signature) => self.is_replay(&message, &signature).then_some(Refusal::Replay),
        };
        match refusal {
            None => drop(message.headers.pop()),
            Some(_) => message.body.clear(),
        }
        Ok(Opened { message, refusal, is_plain: false })
    }

    /// Remembers a message's sequence, and returns whether the message is a replay: it was seen at another sequence, or
    /// is ephemeral and was seen before.
    fn is_replay(&mut self, message: &Received, signature: &MessageSignature) -> bool {
        let name = (message.room_id, message.device, signature.run);
        if !self.sequences_by_run.contains_key(&name) {
            self.runs_oldest_first.push_back(name);
            if self.runs_oldest_first.len() > PUBLISHER_RUNS_MAX
                && let Some(oldest) = self.runs_oldest_first.pop_front()
            {
                self.sequences_by_run.remove(&oldest);
            }
        }
        let places = self.sequences_by_run.entry(name).or_default();
        let place = message.roster_sequence();
        if let Some(first) = places.get(&signature.counter) {
            return message.ephemeral || *first != place;
        }
        if places.len() == REPLAY_WINDOW_MESSAGES
            && places.first_key_value().is_some_and(|(oldest, _)| signature.counter < *oldest)
        {
            // A message that was signed before all of the window cannot stand behind all of it.
            return places.values().all(|later| *later <= place);
        }
        places.insert(signature.counter, place);
        if places.len() > REPLAY_WINDOW_MESSAGES {
            places.pop_first();
        }
        false
    }
}

/// Checks that a message was signed by the sender whom the nodes name, and that the sender could publish at its
/// sequence. Returns the signature.
fn verify_message_signature(
    cluster: ClusterId,
    roster: Option<&Roster>,
    message: &Received,
) -> Result<MessageSignature, Refusal> {
    let shown = ShownMessage {
        room: message.room_id,
        sequence: (!message.ephemeral).then_some(message.sequence.0),
        user: &message.user,
        device: message.device,
        headers: &message.headers,
        body: &message.body,
    };
    verify_sender(cluster, roster, shown).map_err(|error| match error {
        SenderError::Forged => Refusal::Forged,
        SenderError::GhostSender => Refusal::GhostSender,
    })
}
