//! Signed plaintext rooms. A reader pins such a room like an encrypted one, so that a node cannot pass it off as
//! unsigned, and verifies each message against the room's roster.

use std::collections::{BTreeMap, VecDeque};

use unibus_machine::verify_message;
use unibus_proto::id::{ClusterId, DeviceId, RoomId};
use unibus_proto::message_signature::Content;
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{MessageSignature, RoomRole};

use super::inbound::LIVE_MS;
use super::reading::Opened;
use crate::e2e::Refusal;
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::state::firings;
use crate::e2e::trust::roster::{Roster, place_of};
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode, Received};

/// Prefix of the records of the signed rooms that subjects stand for.
pub(in crate::e2e) const PLACES: &str = "signed/";
/// Runs of publishers that a reader remembers; the one that it met first is forgotten first.
const RUNS_MAX: usize = 1_024;
/// Messages of a run whose places are remembered. Only concurrent calls of one publisher change their order.
const WINDOW: usize = 256;

/// The record of the signed room that a subject stands for.
pub(in crate::e2e) fn signed_place(subject: &str) -> String {
    format!("{PLACES}{subject}")
}

type RunName = (RoomId, DeviceId, u64);

/// The signed rooms that a reader has verified, and the messages that it has seen there.
#[derive(Default)]
pub(in crate::e2e) struct SignedRooms {
    pub subjects: BTreeMap<String, RoomId>,
    /// The places of each run's newest messages, by counter.
    runs: BTreeMap<RunName, BTreeMap<u64, u64>>,
    order: VecDeque<RunName>,
}

impl SignedRooms {
    /// Returns whether a subject is known to stand for this signed room.
    pub fn has(&self, subject: &str, room: RoomId) -> bool {
        self.subjects.get(subject) == Some(&room)
    }

    /// Remembers the place of a message, and returns whether the message was seen at another one.
    fn is_replay(&mut self, message: &Received, signature: &MessageSignature) -> bool {
        let name = (message.room_id, message.device, signature.run);
        if !self.runs.contains_key(&name) {
            self.order.push_back(name);
            if self.order.len() > RUNS_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.runs.remove(&oldest);
            }
        }
        let places = self.runs.entry(name).or_default();
        let place = place_of(message);
        if let Some(first) = places.get(&signature.counter) {
            return message.ephemeral || *first != place;
        }
        if places.len() == WINDOW && places.first_key_value().is_some_and(|(oldest, _)| signature.counter < *oldest) {
            // A message that was signed before all of the window cannot stand behind all of it.
            return places.values().all(|later| *later <= place);
        }
        places.insert(signature.counter, place);
        if places.len() > WINDOW {
            places.pop_first();
        }
        false
    }
}

impl<P: Platform> Sealer<P> {
    /// Refuses a room in the place of a signed one that this device has used, unless an admin has replaced that room.
    /// `is_signed` is the claim of the nodes. Returns whether the room is pinned already.
    pub(in crate::e2e) async fn check_signed(
        &self,
        state: &mut State,
        subject: &Subject,
        id: RoomId,
        is_signed: bool,
    ) -> Result<bool, Error> {
        let lie = |what: String| {
            let message = format!(
                "{subject}: {what}. This means that {NODE_LIES} (it is faulty or compromised), and could forge \
                 messages; use another node, and tell the cluster's admins"
            );
            Err(Error::new(ErrorCode::Corrupt, message))
        };
        let is_proven = |roster: &Roster| roster.policy().sign && roster.subject() == subject.as_str();
        if is_signed != state.rosters.get(&id).is_some_and(is_proven) {
            return lie(format!("a node describes room {id} differently than the room's creator has signed it"));
        }

        let place = signed_place(subject.as_str());
        let stored: Option<String> = match self.store().await?.exists() {
            true => self.read(|records| records.get(&place)).await?,
            false => None,
        };
        let known = stored.and_then(|id| id.parse().ok()).or(state.signed.subjects.get(subject.as_str()).copied());
        match known {
            None => Ok(false),
            Some(known) if known == id && is_signed => Ok(true),
            Some(known) if known != id && self.replace(state, subject.as_str(), known, id).await? => Ok(false),
            Some(known) => {
                let kind = if is_signed { "signed" } else { "unsigned" };
                lie(format!(
                    "when this device last used this subject, it was the signed room {known}, but a node now reports the \
                     {kind} room {id}, without a signature of an admin who removed the original room (if an admin of the \
                     cluster has removed it with --force, run: unibusctl room accept-new {subject})"
                ))
            }
        }
    }

    /// Verifies a message of a signed room, and takes the signature off a valid one, or the body off any other.
    pub(in crate::e2e) async fn open_signed(&self, state: &mut State, mut message: Received) -> Result<Opened, Error> {
        if firings::is_firing(&message) {
            return self.open_firing(state, message).await;
        }
        let cluster = self.client.cluster_id();
        let mut verified = verify(cluster, state.rosters.get(&message.room_id), &message);
        // The members may have changed since they were read: a program need not pass on every change.
        if matches!(verified, Err(Refusal::GhostSender)) {
            self.read_roster(state, message.room_id).await?;
            verified = verify(cluster, state.rosters.get(&message.room_id), &message);
        }
        let now_ms = self.client.core.platform.wall_ms();
        let refusal = match verified {
            Err(refusal) => Some(refusal),
            Ok(signature) if message.ephemeral && now_ms.saturating_sub(signature.signed_ms) > LIVE_MS => {
                Some(Refusal::Stale)
            }
            Ok(signature) => state.signed.is_replay(&message, &signature).then_some(Refusal::Replay),
        };
        match refusal {
            None => drop(message.headers.pop()),
            Some(_) => message.body.clear(),
        }
        Ok(Opened { message, refusal, is_plain: false })
    }
}

/// Checks that the sender whom nodes name has signed a message, and was allowed to publish at its place.
fn verify(cluster: ClusterId, roster: Option<&Roster>, message: &Received) -> Result<MessageSignature, Refusal> {
    let (signature, headers) = MessageSignature::of_headers(&message.headers).ok_or(Refusal::Forged)?;
    let user = message.user.parse().map_err(|_| Refusal::Forged)?;
    let content = Content { cluster, room: message.room_id, headers, body: &message.body };
    let fingerprint = verify_message(content, &user, message.device, &signature).map_err(|_| Refusal::Forged)?;
    let roster = roster.ok_or(Refusal::GhostSender)?;
    if message.ephemeral == roster.policy().persist {
        return Err(Refusal::Forged);
    }
    match roster.standing_at(&message.user, place_of(message)) {
        Some((role, pinned)) if role >= RoomRole::Member && pinned == fingerprint => Ok(signature),
        _ => Err(Refusal::GhostSender),
    }
}
