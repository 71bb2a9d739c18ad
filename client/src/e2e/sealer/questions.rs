//! Requests for keys that did not arrive: a device that lacks a key asks the device that seals with it, which sends
//! again what it sent before. A request begins a new Olm session, so that a broken one does not matter.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::{Either, select};
use serde::{Deserialize, Serialize};
use unibus_proto::id::RoomId;
use unibus_proto::v1::{DeviceLetter, DeviceName, KeyRequest, KeyWithheld, OutgoingMail, WithheldReason};
use unibus_proto::v1::{SessionKey, device_letter::Content};

use super::recipients::Recipient;
use super::{Sealer, State};
use crate::e2e::Refusal;
use crate::e2e::inbound::{Hex, InboundSession};
use crate::e2e::olm::Olm;
use crate::e2e::outbound::Given;
use crate::e2e::roster::{Roster, place_of};
use crate::e2e::store::Records;
use crate::platform::Platform;
use crate::{Error, Received};

/// Pause before the same key is requested again.
const ASK_AGAIN: Duration = Duration::from_secs(3600);
/// Unanswered requests kept; a device whose request is dropped has to ask again.
const WAITING_MAX: usize = 256;
/// Longest time that a reader waits for its request to be accepted.
const PATIENCE: Duration = Duration::from_secs(2);
/// Calls that a request may take; a round trip is added to that time for each.
const CALLS: u32 = 5;
/// Requests answered before the next messages are sealed.
const ANSWERS: usize = 16;

/// The devices that ask, and their requests.
pub(super) type Questions = VecDeque<(DeviceName, KeyRequest)>;

/// The state of a request for a key.
#[derive(Serialize, Deserialize)]
struct Asked {
    /// Time of the last request, in milliseconds since the Unix epoch.
    at_ms: u64,
    /// Id of the device that was asked.
    device: Vec<u8>,
    /// The device answered that there is no key.
    is_refused: bool,
}

fn place(session_id: &[u8]) -> String {
    format!("asked/{}", Hex(session_id))
}

impl<P: Platform> Sealer<P> {
    /// The reason why a message without a session here cannot be opened. If this device should have the key, its
    /// sender is asked for it.
    pub(super) async fn ask(&self, state: &State, message: &Received, session_id: &[u8]) -> Result<Refusal, Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let asked: Option<Asked> = self.records().await?.get(&place(session_id))?;
        let asked = asked.filter(|asked| asked.device == message.device.0);
        if asked.as_ref().is_some_and(|asked| asked.is_refused) {
            return Ok(Refusal::Withheld);
        }
        let is_recent = asked.is_some_and(|asked| now_ms.saturating_sub(asked.at_ms) < ASK_AGAIN.as_millis() as u64);
        if is_recent || !self.should_have(state, message) {
            return Ok(Refusal::KeyPending);
        }
        // Reading goes on if the sender cannot be asked: a cluster without a majority takes no letters.
        let asking = Box::pin(self.ask_owner(state, message, session_id));
        let patience = PATIENCE + CALLS * self.client.core.nodes().round_trip();
        if let Either::Left((Err(error), _)) = select(asking, self.client.core.platform.sleep(patience)).await {
            tracing::debug!(user = &*message.user, code = %error.code, "a sender is not asked for a key");
        }
        Ok(Refusal::KeyPending)
    }

    async fn ask_owner(&self, state: &State, message: &Received, session_id: &[u8]) -> Result<(), Error> {
        let asked =
            Asked { at_ms: self.client.core.platform.wall_ms(), device: message.device.0.to_vec(), is_refused: false };
        let mut records = self.records().await?;
        records.put(&place(session_id), &asked);
        records.commit()?;
        drop(records);
        let owner = DeviceName { user: message.user.to_string(), device_id: message.device.to_bytes() };
        let Some(owner) = self.member_device(state, message.room_id, &owner).await? else { return Ok(()) };
        let request = KeyRequest { room_id: message.room_id.to_bytes(), session_id: session_id.to_vec().into() };
        self.write(self.records().await?, &owner, Content::KeyRequest(request), true).await.map(drop)
    }

    /// Returns whether another device sent the message and this one should have its key: its user was a member when the
    /// message was stored, or the room shares its history.
    pub(super) fn should_have(&self, state: &State, message: &Received) -> bool {
        let own = self.client.identity();
        let is_meant = |roster: &Roster| {
            let was_member = roster.standing_at(own.handle.as_str(), place_of(message)).is_some();
            (was_member && own.created_ms <= message.time_ms) || roster.policy().share_history
        };
        state.rosters.get(&message.room_id).is_some_and(is_meant) && message.device != own.device_id()
    }

    /// Queues a request; [`answer`](Self::answer) takes it up.
    pub(super) fn note_question(&self, from: Option<DeviceName>, request: KeyRequest) {
        let mut questions = self.questions();
        if let Some(from) = from.filter(|_| questions.len() < WAITING_MAX) {
            questions.push_back((from, request));
        }
    }

    /// Records that there is no key, if the device that was asked says so.
    pub(super) fn note_withheld(
        records: &mut Records<'_, P>,
        from: Option<&DeviceName>,
        answer: &KeyWithheld,
    ) -> Result<(), Error> {
        let place = place(&answer.session_id);
        let asked: Option<Asked> = records.get(&place)?;
        if let Some(asked) = asked.filter(|asked| from.is_some_and(|from| from.device_id == asked.device[..])) {
            records.put(&place, &Asked { is_refused: true, ..asked });
        }
        Ok(())
    }

    /// Answers some requests. Neither many requests nor one that cannot be answered keeps this device from
    /// publishing.
    pub(super) async fn answer(&self, state: &mut State) {
        for _ in 0..ANSWERS {
            let next = self.questions().pop_front();
            let Some((asker, request)) = next else { return };
            if let Err(error) = self.answer_one(state, &asker, &request).await {
                tracing::debug!(user = asker.user, code = %error.code, "a question for a key is not answered");
            }
        }
    }

    async fn answer_one(&self, state: &mut State, asker: &DeviceName, request: &KeyRequest) -> Result<(), Error> {
        let Ok(room) = RoomId::from_bytes(&request.room_id) else { return Ok(()) };
        self.read_roster(state, room).await?;
        // A revoked device keeps the keys that it has, and is given none again.
        let Some(asker) = self.member_device(state, room, asker).await? else { return Ok(()) };
        let records = self.records().await?;
        let content = match Self::given(&records, &state.rosters[&room], &asker, request)? {
            Ok(key) => Content::SessionKey(key),
            Err(reason) => {
                let session_id = request.session_id.clone();
                Content::KeyWithheld(KeyWithheld { session_id, reason: reason.into() })
            }
        };
        self.write(records, &asker, content, false).await.map(drop)
    }

    /// The key as the device was given it before, or may have it now; else the reason why it is withheld.
    fn given(
        records: &Records<'_, P>,
        roster: &Roster,
        to: &Recipient,
        KeyRequest { room_id, session_id }: &KeyRequest,
    ) -> Result<Result<SessionKey, WithheldReason>, Error> {
        let given: Option<Given> = records.get(&Given::place(session_id))?;
        let opening: Option<InboundSession> = records.get(&InboundSession::place(session_id))?;
        // The asking device was found among the members of this room only.
        let opening = opening.filter(|opening| RoomId::from_bytes(room_id).is_ok_and(|room| opening.is_of(room)));
        let (Some(given), Some(mut opening)) = (given, opening) else { return Ok(Err(WithheldReason::Lost)) };
        let from = match given.to.get(&to.device.to_string()) {
            _ if opening.is_shared(roster) => opening.first_index(),
            Some(from) => *from,
            None => return Ok(Err(WithheldReason::NotShared)),
        };
        Ok(opening.again(given.cert(), from).ok_or(WithheldReason::Lost))
    }

    /// Sends one letter, in a new Olm session or in the newest one. Returns whether it was sealed and lies in the
    /// mailbox.
    pub(super) async fn write(
        &self,
        mut records: Records<'_, P>,
        to: &Recipient,
        content: Content,
        in_new_session: bool,
    ) -> Result<bool, Error> {
        let key = if in_new_session { self.claim(&[to]).await?.remove(&to.device) } else { None };
        let letter = DeviceLetter { content: Some(content), ..self.letter(Some(to)) };
        let olm = Olm::load(&records, self.client.identity())?;
        let sealed = olm.seal(&mut records, (to.device, &to.bundle.curve25519_key), key.as_deref(), &letter)?;
        records.commit()?;
        drop(records);
        let Some((kind, ciphertext)) = sealed else { return Ok(false) };
        let mail = OutgoingMail { to: Some(to.name()), kind, ciphertext };
        Ok(self.client.send_mail(to.room, vec![mail]).await?.is_empty())
    }
}
