//! Requests for keys that did not arrive: a device that lacks a session key asks the device that owns the session. Each
//! request begins a new Olm session, so that it works even if the existing one is broken.
//!
//! A request proves only the device's identity, which a thief of the identity file has too. A key that was sent is
//! therefore repeated only in Olm sessions that existed by then, which no later key store can decrypt. Only the keys
//! of a shared history go to any store that asks.
//!
//! Only one program of a device gets a letter, and it may end at any moment. So a request stays in the store until
//! some program has answered it.

use std::time::Duration;

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use unibus_proto::id::RoomId;
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceName, KeyRequest, KeyWithheld, OutgoingMail, WithheldReason};
use unibus_trust::Roster;

use super::Letters;
use super::olm::{OlmAccount, OlmRoute};
use crate::e2e::messages::inbound::{Hex, InboundSession};
use crate::e2e::messages::outbound::{KeyRecipients, OutboundSession};
use crate::e2e::timeout::with_short_timeout;
use crate::error::refusal::Refusal;
use crate::key_store::Records;
use crate::trust::recipients::Recipient;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, Received, Situation};

/// Pause before the same key is requested again.
const KEY_REQUEST_INTERVAL: Duration = Duration::from_secs(3600);
/// The maximum number of unanswered key requests that are kept. A device whose request is dropped has to ask again.
const PENDING_KEY_REQUESTS_MAX: usize = 256;
/// The pause before this device tries again to answer another device's key request, after a failure such as a lost
/// quorum.
const ANSWER_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The maximum number of key requests that are answered before publishing or reading continues.
const KEY_REQUESTS_PER_BATCH: usize = 16;

/// The prefix of the key store's records for unanswered key requests.
const RECORD_PREFIX: &str = "question/";
/// Length of a Megolm session's id.
const SESSION_ID_BYTES: usize = 32;

/// Another device's request for a session key, which this device has not answered yet.
#[derive(Serialize, Deserialize)]
struct PendingKeyRequest {
    user: String,
    device: Vec<u8>,
    room: [u8; 16],
    session_id: [u8; SESSION_ID_BYTES],
    /// Time of the last failed attempt to answer, in milliseconds since the Unix epoch; 0 if there was none.
    failed_ms: u64,
}

/// This device's answer to another device's request for a session key. If the key was sent before, the answer holds
/// both the key and a refusal. The refusal takes effect if the asking device can no longer decrypt the message with the
/// key.
struct KeyRequestAnswer {
    /// The letters that carry the requested key, one for each Olm session in which it is sent.
    keys: Vec<OutgoingMail>,
    withheld: Option<WithheldReason>,
}

/// Saves key requests that arrived in letters, for [`Letters::answer_key_requests`]. Drops malformed requests, and those
/// above the limit.
pub(crate) fn save_key_requests(
    records: &mut Records<'_>,
    requests: Vec<(DeviceName, KeyRequest)>,
) -> Result<(), Error> {
    let space = PENDING_KEY_REQUESTS_MAX.saturating_sub(records.names(RECORD_PREFIX)?.len());
    let questions = requests.into_iter().filter_map(|(from, request)| {
        let room = RoomId::from_bytes(&request.room_id).ok()?.0;
        let session_id = request.session_id[..].try_into().ok()?;
        Some(PendingKeyRequest { user: from.user, device: from.device_id.to_vec(), room, session_id, failed_ms: 0 })
    });
    for question in questions.take(space) {
        records.put(&format!("{RECORD_PREFIX}{}/{}", Hex(&question.device), Hex(&question.session_id)), &question);
    }
    Ok(())
}

/// Returns whether the key store has unanswered key requests.
pub(crate) fn has_pending_key_requests(records: &Records<'_>) -> Result<bool, Error> {
    Ok(!records.names(RECORD_PREFIX)?.is_empty())
}

/// The key store's record of a key request that this device has sent.
#[derive(Serialize, Deserialize)]
struct SentKeyRequest {
    /// Time of the last request, in milliseconds since the Unix epoch.
    at_ms: u64,
    /// Id of the device that was asked.
    device: Vec<u8>,
    /// True if the device that was asked has refused the key, or has lost it.
    is_refused: bool,
}

fn sent_request_record_name(session_id: &[u8]) -> String {
    format!("asked/{}", Hex(session_id))
}

/// Returns the saved key requests that are due for an answer, each with the name of its record.
fn load_due_key_requests(records: &Records<'_>, now_ms: u64) -> Result<Vec<(String, PendingKeyRequest)>, Error> {
    let mut due = Vec::new();
    for place in records.names(RECORD_PREFIX)? {
        let question = records.get::<PendingKeyRequest>(&place)?;
        let is_due =
            |question: &PendingKeyRequest| now_ms.abs_diff(question.failed_ms) >= ANSWER_RETRY_DELAY.as_millis() as u64;
        due.extend(question.filter(is_due).map(|question| (place, question)));
    }
    Ok(due)
}

impl Letters {
    /// Returns the refusal for a message whose session key is missing. If this device should have the key and has not
    /// asked recently, also sends a key request to the message's sender.
    pub(crate) async fn request_missing_key(
        &self,
        rooms: &VerifiedRooms,
        message: &Received,
        session_id: &[u8],
    ) -> Result<Refusal, Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let asked: Option<SentKeyRequest> =
            self.verifier.read(|records| records.get(&sent_request_record_name(session_id))).await?;
        let asked = asked.filter(|asked| asked.device == message.device.0);
        if asked.as_ref().is_some_and(|asked| asked.is_refused) {
            return Ok(Refusal::Withheld);
        }
        let is_recent =
            asked.is_some_and(|asked| now_ms.saturating_sub(asked.at_ms) < KEY_REQUEST_INTERVAL.as_millis() as u64);
        if is_recent || !self.should_have_key(rooms, message) {
            return Ok(Refusal::KeyPending);
        }
        // Reading goes on if the sender cannot be asked: a cluster without a majority takes no letters.
        if let Err(error) = with_short_timeout(&self.client, self.send_key_request(rooms, message, session_id)).await {
            tracing::debug!(user = &*message.user, code = %error.code, "a sender is not asked for a key");
        }
        Ok(Refusal::KeyPending)
    }

    async fn send_key_request(
        &self,
        rooms: &VerifiedRooms,
        message: &Received,
        session_id: &[u8],
    ) -> Result<(), Error> {
        let asked = SentKeyRequest {
            at_ms: self.client.core.platform.wall_ms(),
            device: message.device.0.to_vec(),
            is_refused: false,
        };
        self.verifier.put(&sent_request_record_name(session_id), &asked).await?;
        let owner = DeviceName { user: message.user.to_string(), device_id: message.device.to_bytes() };
        let Some(owner) = self.verifier.fetch_member_device(rooms, message.room_id, &owner).await? else {
            return Ok(());
        };
        let request = KeyRequest { room_id: message.room_id.to_bytes(), session_id: session_id.to_vec().into() };
        self.send_letter(&owner, Content::KeyRequest(request), true).await.map(drop)
    }

    /// Returns whether this device should have been sent the key of another device's message. That is so if the device
    /// existed and its user was a member when the message was stored, or if the room shares its history.
    pub(crate) fn should_have_key(&self, rooms: &VerifiedRooms, message: &Received) -> bool {
        let own = self.client.identity();
        let is_meant = |roster: &Roster| {
            let was_member = roster.role_and_key_at(own.handle.as_str(), message.roster_sequence()).is_some();
            (was_member && own.created_ms <= message.time_ms) || roster.policy().share_history
        };
        rooms.roster(message.room_id).is_some_and(is_meant) && message.device != own.device_id()
    }

    /// Records that a requested key was refused, provided that the refusal comes from the device that was asked.
    pub(crate) fn record_withheld_key(
        records: &mut Records<'_>,
        from: Option<&DeviceName>,
        answer: &KeyWithheld,
    ) -> Result<(), Error> {
        let place = sent_request_record_name(&answer.session_id);
        let asked: Option<SentKeyRequest> = records.get(&place)?;
        if let Some(asked) = asked.filter(|asked| from.is_some_and(|from| from.device_id == asked.device[..])) {
            records.put(&place, &SentKeyRequest { is_refused: true, ..asked });
        }
        Ok(())
    }

    /// Answers a limited number of saved key requests. Errors are only logged, so that neither many requests nor an
    /// unanswerable one keeps this device from publishing or reading.
    pub(crate) async fn answer_key_requests(&mut self, rooms: &mut VerifiedRooms) {
        if std::mem::take(&mut self.has_key_requests)
            && let Err(error) = self.answer_due_requests(rooms).await
        {
            tracing::debug!(code = %error.code, "requests for keys are answered later");
        }
    }

    async fn answer_due_requests(&mut self, rooms: &mut VerifiedRooms) -> Result<(), Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let due = self.verifier.read(|records| load_due_key_requests(records, now_ms)).await?;
        let has_more = due.len() > KEY_REQUESTS_PER_BATCH;
        for (place, question) in due.into_iter().take(KEY_REQUESTS_PER_BATCH) {
            match with_short_timeout(&self.client, self.answer_key_request(rooms, &question)).await {
                Err(error) if error.situation == Situation::KeyStore => return Err(error),
                Err(error) if error.is_transient() => {
                    self.verifier.put(&place, &PendingKeyRequest { failed_ms: now_ms, ..question }).await?;
                    return Err(error);
                }
                Err(error) => tracing::debug!(user = question.user, code = %error.code, "a key request is dropped"),
                Ok(()) => {}
            }
            self.verifier
                .change(|records| {
                    records.remove(&place);
                    Ok(())
                })
                .await?;
        }
        self.has_key_requests = has_more;
        Ok(())
    }

    async fn answer_key_request(&self, rooms: &mut VerifiedRooms, question: &PendingKeyRequest) -> Result<(), Error> {
        let room = RoomId(question.room);
        self.verifier.read_roster(rooms, room).await?;
        // A revoked device keeps the keys that it has, and is given none again.
        let asker = DeviceName { user: question.user.clone(), device_id: question.device.clone().into() };
        let Some(asker) = self.verifier.fetch_member_device(rooms, room, &asker).await? else { return Ok(()) };
        let session_id = &question.session_id;
        let roster = &rooms[room];
        let answer =
            self.verifier.change(|records| self.seal_key_request_answer(records, roster, &asker, session_id)).await?;

        let undelivered =
            try_join_all(answer.keys.into_iter().map(|mail| self.client.send_mail(room, vec![mail]))).await?;
        if undelivered.iter().any(Vec::is_empty) {
            self.verifier.change(|records| record_key_delivered(records, &asker, session_id)).await?;
        }
        let Some(reason) = answer.withheld else { return Ok(()) };
        self.verifier.change(|records| end_session_if_key_was_lost(records, &asker, session_id)).await?;
        let withheld = KeyWithheld { session_id: session_id.to_vec().into(), reason: reason.into() };
        self.send_letter(&asker, Content::KeyWithheld(withheld), false).await.map(drop)
    }

    /// Decides whether the device `to` may have a session's key. If so, encrypts a letter with the key, starting at the
    /// first message that the device may read.
    fn seal_key_request_answer(
        &self,
        records: &mut Records<'_>,
        roster: &Roster,
        to: &Recipient,
        session_id: &[u8],
    ) -> Result<KeyRequestAnswer, Error> {
        let withhold = |reason| Ok(KeyRequestAnswer { keys: Vec::new(), withheld: Some(reason) });
        let given: Option<KeyRecipients> = records.get(&KeyRecipients::record_name(session_id))?;
        let opening: Option<InboundSession> = records.get(&InboundSession::record_name(session_id))?;
        // The asking device was found among the members of this room only.
        let opening = opening.filter(|opening| opening.is_of(to.room));
        let (Some(mut given), Some(mut opening)) = (given, opening) else { return withhold(WithheldReason::Lost) };

        let device = to.device.to_string();
        let carriers = given.carriers.get(&device).cloned().unwrap_or_default();
        let (from, is_repeated) = match (given.due.get(&device), given.to.get(&device)) {
            _ if opening.may_be_shared_as_history(roster) => (opening.first_index(), false),
            (Some(from), _) => (*from, false),
            (None, Some(from)) => (*from, true),
            (None, None) => return withhold(WithheldReason::NotShared),
        };
        let Some(key) = opening.export_key_from(given.cert(), from) else { return withhold(WithheldReason::Lost) };
        let routes: Vec<OlmRoute<'_>> = match is_repeated {
            true => carriers.iter().map(|id| OlmRoute::Session(id)).collect(),
            false => vec![OlmRoute::NewestSession],
        };

        let olm = OlmAccount::load(records, self.client.identity())?;
        let mut keys = Vec::new();
        for route in routes {
            let sealed = self.seal_letter(records, &olm, to, route, Content::SessionKey(key.clone()))?;
            let Some((mail, key_carrier_ids)) = sealed else { continue };
            keys.push(mail);
            if given.due.contains_key(&device) {
                given.carriers.insert(device.clone(), key_carrier_ids);
                records.put(&KeyRecipients::record_name(session_id), &given);
            }
        }
        // Nothing shows whether the store that asks can open a repeated key.
        Ok(KeyRequestAnswer { keys, withheld: is_repeated.then_some(WithheldReason::NotShared) })
    }
}

/// Records that the letter with a requested session key is stored in the mailbox of the device `to`.
fn record_key_delivered(records: &mut Records<'_>, to: &Recipient, session_id: &[u8]) -> Result<(), Error> {
    let place = KeyRecipients::record_name(session_id);
    let device = to.device.to_string();
    if let Some(mut given) = records.get::<KeyRecipients>(&place)?
        && let Some(&from) = given.due.get(&device)
    {
        given.confirm(device, from);
        records.put(&place, &given);
    }
    Ok(())
}

/// Ends the room's current outbound session if a device asks for a key that it was already sent. That device may have
/// lost its keys, and could then read later messages only under a new session.
fn end_session_if_key_was_lost(records: &mut Records<'_>, asker: &Recipient, session_id: &[u8]) -> Result<(), Error> {
    let was_sent = |given: &KeyRecipients| given.to.contains_key(&asker.device.to_string());
    let has_lost_keys =
        records.get::<KeyRecipients>(&KeyRecipients::record_name(session_id))?.is_some_and(|given| was_sent(&given));
    if has_lost_keys && OutboundSession::load(records, asker.room)?.is_some_and(|sealing| was_sent(&sealing.given)) {
        records.remove(&OutboundSession::record_name(asker.room));
    }
    Ok(())
}
