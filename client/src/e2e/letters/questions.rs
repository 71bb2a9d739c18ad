//! Requests for keys that did not arrive: a device that lacks a key asks the device that seals with it. A request
//! begins a new Olm session, so that a broken one does not matter.
//!
//! A request proves only the device's identity, which a thief of the identity file has too. A key that was sent is
//! therefore repeated only in the Olm session of its first letter, which no other key store can decrypt. Only the keys of
//! a shared history go to any store that asks.
//!
//! Only one program of a device gets a letter, and it may end at any moment. So a request stays in the store until
//! some program has answered it.

use std::time::Duration;

use futures::future::{Either, select};
use serde::{Deserialize, Serialize};
use unibus_proto::id::RoomId;
use unibus_proto::v1::{DeviceName, KeyRequest, KeyWithheld, OutgoingMail, WithheldReason, device_letter::Content};

use super::olm::{Olm, Route};
use super::recipients::Recipient;
use crate::e2e::Refusal;
use crate::e2e::messages::inbound::{Hex, InboundSession};
use crate::e2e::messages::outbound::{Given, OutboundSession};
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::store::Records;
use crate::e2e::trust::roster::{Roster, place_of};
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode, Received, Situation};

/// Pause before the same key is requested again.
const ASK_AGAIN: Duration = Duration::from_secs(3600);
/// Unanswered requests kept; a device whose request is dropped has to ask again.
const WAITING_MAX: usize = 256;
/// Pause before another attempt to answer a request, for example one about a room whose shard has no majority.
const ANSWER_AGAIN: Duration = Duration::from_secs(60);
/// Longest time that a reader or publisher spends on sending one request or answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// Calls that a request or answer may take; a round trip is added to that time for each.
const CALLS: u32 = 5;
/// Requests answered before the next messages are sealed.
const ANSWERS: usize = 16;

/// Prefix of the records of unanswered requests.
const PLACES: &str = "question/";
/// Length of a Megolm session's id.
const SESSION_ID_BYTES: usize = 32;

/// A request of another device that is not answered yet.
#[derive(Serialize, Deserialize)]
struct Question {
    user: String,
    device: Vec<u8>,
    room: [u8; 16],
    session_id: [u8; SESSION_ID_BYTES],
    /// Time of the last failed attempt to answer, in milliseconds since the Unix epoch; 0 if there was none.
    failed_ms: u64,
}

/// The answer to a request. A repeated key comes with a refusal, for a store that cannot open it.
struct Answer {
    /// The sealed letter with the key.
    key: Option<OutgoingMail>,
    withheld: Option<WithheldReason>,
}

/// Saves the requests that came with letters; [`answer`](Sealer::answer) takes them up. Malformed ones are dropped.
pub(in crate::e2e) fn note<P: Platform>(
    records: &mut Records<'_, P>,
    requests: Vec<(DeviceName, KeyRequest)>,
) -> Result<(), Error> {
    let space = WAITING_MAX.saturating_sub(records.names(PLACES)?.len());
    let questions = requests.into_iter().filter_map(|(from, request)| {
        let room = RoomId::from_bytes(&request.room_id).ok()?.0;
        let session_id = request.session_id[..].try_into().ok()?;
        Some(Question { user: from.user, device: from.device_id.to_vec(), room, session_id, failed_ms: 0 })
    });
    for question in questions.take(space) {
        records.put(&format!("{PLACES}{}/{}", Hex(&question.device), Hex(&question.session_id)), &question);
    }
    Ok(())
}

/// Returns whether saved requests wait for an answer.
pub(in crate::e2e) fn are_waiting<P: Platform>(records: &Records<'_, P>) -> Result<bool, Error> {
    Ok(!records.names(PLACES)?.is_empty())
}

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

/// The saved requests that should be answered now, with the names of their records.
fn due<P: Platform>(records: &Records<'_, P>, now_ms: u64) -> Result<Vec<(String, Question)>, Error> {
    let mut due = Vec::new();
    for place in records.names(PLACES)? {
        let question = records.get::<Question>(&place)?;
        let is_due = |question: &Question| now_ms.abs_diff(question.failed_ms) >= ANSWER_AGAIN.as_millis() as u64;
        due.extend(question.filter(is_due).map(|question| (place, question)));
    }
    Ok(due)
}

impl<P: Platform> Sealer<P> {
    /// The reason why a message without a session here cannot be opened. If this device should have the key, its
    /// sender is asked for it.
    pub(in crate::e2e) async fn ask(
        &self,
        state: &State,
        message: &Received,
        session_id: &[u8],
    ) -> Result<Refusal, Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let asked: Option<Asked> = self.read(|records| records.get(&place(session_id))).await?;
        let asked = asked.filter(|asked| asked.device == message.device.0);
        if asked.as_ref().is_some_and(|asked| asked.is_refused) {
            return Ok(Refusal::Withheld);
        }
        let is_recent = asked.is_some_and(|asked| now_ms.saturating_sub(asked.at_ms) < ASK_AGAIN.as_millis() as u64);
        if is_recent || !self.should_have(state, message) {
            return Ok(Refusal::KeyPending);
        }
        // Reading goes on if the sender cannot be asked: a cluster without a majority takes no letters.
        if let Err(error) = self.briefly(self.ask_owner(state, message, session_id)).await {
            tracing::debug!(user = &*message.user, code = %error.code, "a sender is not asked for a key");
        }
        Ok(Refusal::KeyPending)
    }

    /// Gives up on a request or answer long before the client would, because messages wait meanwhile.
    pub(in crate::e2e) async fn briefly(&self, letter: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        let patience = PATIENCE + CALLS * self.client.core.nodes().round_trip();
        match select(Box::pin(letter), self.client.core.platform.sleep(patience)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(Error::new(ErrorCode::Overloaded, "the letter was not stored in time")),
        }
    }

    async fn ask_owner(&self, state: &State, message: &Received, session_id: &[u8]) -> Result<(), Error> {
        let asked =
            Asked { at_ms: self.client.core.platform.wall_ms(), device: message.device.0.to_vec(), is_refused: false };
        self.put(&place(session_id), &asked).await?;
        let owner = DeviceName { user: message.user.to_string(), device_id: message.device.to_bytes() };
        let Some(owner) = self.member_device(state, message.room_id, &owner).await? else { return Ok(()) };
        let request = KeyRequest { room_id: message.room_id.to_bytes(), session_id: session_id.to_vec().into() };
        self.write(&owner, Content::KeyRequest(request), true).await.map(drop)
    }

    /// Returns whether another device sent the message and this one should have its key: its user was a member when the
    /// message was stored, or the room shares its history.
    pub(in crate::e2e) fn should_have(&self, state: &State, message: &Received) -> bool {
        let own = self.client.identity();
        let is_meant = |roster: &Roster| {
            let was_member = roster.standing_at(own.handle.as_str(), place_of(message)).is_some();
            (was_member && own.created_ms <= message.time_ms) || roster.policy().share_history
        };
        state.rosters.get(&message.room_id).is_some_and(is_meant) && message.device != own.device_id()
    }

    /// Records that there is no key, if the device that was asked says so.
    pub(in crate::e2e) fn note_withheld(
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

    /// Answers some saved requests. Neither many requests nor one that cannot be answered keeps this device from
    /// publishing or reading.
    pub(in crate::e2e) async fn answer(&self, state: &mut State) {
        if std::mem::take(&mut state.has_questions)
            && let Err(error) = self.answer_some(state).await
        {
            tracing::debug!(code = %error.code, "requests for keys are answered later");
        }
    }

    async fn answer_some(&self, state: &mut State) -> Result<(), Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let due = self.read(|records| due(records, now_ms)).await?;
        let has_more = due.len() > ANSWERS;
        for (place, question) in due.into_iter().take(ANSWERS) {
            match self.briefly(self.answer_one(state, &question)).await {
                Err(error) if error.situation == Situation::KeyStore => return Err(error),
                Err(error) if error.is_transient() => {
                    self.put(&place, &Question { failed_ms: now_ms, ..question }).await?;
                    return Err(error);
                }
                Err(error) => tracing::debug!(user = question.user, code = %error.code, "a key request is dropped"),
                Ok(()) => {}
            }
            self.change(|records| {
                records.remove(&place);
                Ok(())
            })
            .await?;
        }
        state.has_questions = has_more;
        Ok(())
    }

    async fn answer_one(&self, state: &mut State, question: &Question) -> Result<(), Error> {
        let room = RoomId(question.room);
        self.read_roster(state, room).await?;
        // A revoked device keeps the keys that it has, and is given none again.
        let asker = DeviceName { user: question.user.clone(), device_id: question.device.clone().into() };
        let Some(asker) = self.member_device(state, room, &asker).await? else { return Ok(()) };
        let session_id = &question.session_id;
        let roster = &state.rosters[&room];
        let answer = self.change(|records| self.seal_answer(records, roster, &asker, session_id)).await?;

        if let Some(mail) = answer.key
            && self.client.send_mail(room, vec![mail]).await?.is_empty()
        {
            self.change(|records| confirm_answer(records, &asker, session_id)).await?;
        }
        let Some(reason) = answer.withheld else { return Ok(()) };
        self.change(|records| end_lost_session(records, &asker, session_id)).await?;
        let withheld = KeyWithheld { session_id: session_id.to_vec().into(), reason: reason.into() };
        self.write(&asker, Content::KeyWithheld(withheld), false).await.map(drop)
    }

    /// Decides a request, and seals the key from the first message on that the device may read.
    fn seal_answer(
        &self,
        records: &mut Records<'_, P>,
        roster: &Roster,
        to: &Recipient,
        session_id: &[u8],
    ) -> Result<Answer, Error> {
        let withhold = |reason| Ok(Answer { key: None, withheld: Some(reason) });
        let given: Option<Given> = records.get(&Given::place(session_id))?;
        let opening: Option<InboundSession> = records.get(&InboundSession::place(session_id))?;
        // The asking device was found among the members of this room only.
        let opening = opening.filter(|opening| opening.is_of(to.room));
        let (Some(mut given), Some(mut opening)) = (given, opening) else { return withhold(WithheldReason::Lost) };

        let device = to.device.to_string();
        let carrier = given.carriers.get(&device).cloned();
        let (from, route) = match (given.due.get(&device), given.to.get(&device), &carrier) {
            _ if opening.is_shared(roster) => (opening.first_index(), Route::NewestSession),
            (Some(from), ..) => (*from, Route::NewestSession),
            (None, Some(from), Some(carrier)) => (*from, Route::Session(carrier)),
            _ => return withhold(WithheldReason::NotShared),
        };
        let Some(key) = opening.key_from(given.cert(), from) else { return withhold(WithheldReason::Lost) };
        let olm = Olm::load(records, self.client.identity())?;
        let sealed = self.seal_letter(records, &olm, to, route, Content::SessionKey(key))?;

        if let Some((_, carrier)) = sealed.as_ref().filter(|_| given.due.contains_key(&device)) {
            given.carriers.insert(device, carrier.clone());
            records.put(&Given::place(session_id), &given);
        }
        // Nothing shows whether the store that asks is the one that can open a repeated key.
        let withheld = matches!(route, Route::Session(_)).then_some(WithheldReason::NotShared);
        Ok(Answer { key: sealed.map(|(mail, _)| mail), withheld })
    }
}

/// Records that the answer with a session's key lies in a device's mailbox.
fn confirm_answer<P: Platform>(records: &mut Records<'_, P>, to: &Recipient, session_id: &[u8]) -> Result<(), Error> {
    let place = Given::place(session_id);
    let device = to.device.to_string();
    if let Some(mut given) = records.get::<Given>(&place)?
        && let Some(&from) = given.due.get(&device)
    {
        given.confirm(device, from);
        records.put(&place, &given);
    }
    Ok(())
}

/// Ends the room's running session if a device asks for a key that it was sent. That device may have lost its keys, and
/// could then read later messages only under a new one.
fn end_lost_session<P: Platform>(
    records: &mut Records<'_, P>,
    asker: &Recipient,
    session_id: &[u8],
) -> Result<(), Error> {
    let was_sent = |given: &Given| given.to.contains_key(&asker.device.to_string());
    let has_lost_keys = records.get::<Given>(&Given::place(session_id))?.is_some_and(|given| was_sent(&given));
    if has_lost_keys && OutboundSession::load(records, asker.room)?.is_some_and(|sealing| was_sent(&sealing.given)) {
        records.remove(&OutboundSession::place(asker.room));
    }
    Ok(())
}
