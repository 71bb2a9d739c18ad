//! The reading side of encryption: takes keys from letters, and decrypts and verifies received messages.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::state::PROOF_HEADER;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceBundle, DeviceLetter, Mail, ReadMailboxResponse, Room, SealedBody, SessionKey};
use unibus_trust::Roster;

use super::{Sealer, SealerState};
use crate::e2e::backup::room_keys;
use crate::e2e::letters::olm::OlmAccount;
use crate::e2e::letters::{history, questions};
use crate::e2e::messages::inbound::{Hex, InboundSession, ReportedMessage};
use crate::e2e::state::firings;
use crate::error::refusal::Refusal;
use crate::key_store::Records;
use crate::trust::verifier::LookupPurpose;
use crate::{Error, ErrorCode, Received};

/// Largest difference between the clocks of nodes, in milliseconds.
const CLOCK_SKEW_MAX_MS: u64 = 2_000;

/// Pause before a key that did not arrive is looked for again.
const KEY_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// A cached failure to find a session's key. The key is missing, or decrypts only later messages.
pub(crate) struct MissingKey {
    /// Time of the last attempt to find the key.
    looked_up_at: Duration,
    /// True if this device should have been sent the key of the message for which the lookup failed.
    was_expected: bool,
    refusal: Refusal,
}

/// The result of decrypting and verifying a message.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The message, with its plaintext body if it could be opened.
    pub message: Received,
    /// The reason why the message could not be decrypted or verified, or `None` if it could.
    pub refusal: Option<Refusal>,
    /// True if the room is neither encrypted nor signed, so that the message is unchanged.
    pub is_plain: bool,
}

impl Sealer {
    /// Reads and processes the device-to-device messages (letters) in this device's mailbox, which carry keys and key
    /// requests. Returns whether there were any.
    pub(crate) async fn read_letters(&self, state: &mut SealerState) -> Result<bool, Error> {
        let look = |records: &Records<'_>| {
            state.has_key_requests = questions::has_pending_key_requests(records)?;
            Ok(OlmAccount::load(records, self.client.identity())?.read)
        };
        let read = self.verifier.read(look).await?;
        let ReadMailboxResponse { mail, time_ms } = self.client.read_mailbox(read, 0).await?;
        let Some(last) = mail.last().map(|letter| letter.sequence) else {
            self.download_announced_histories().await?;
            state.letters_read_ms = state.letters_read_ms.max(time_ms);
            return Ok(false);
        };
        state.has_key_requests |= self.verifier.change(|records| self.open_letters(records, &mail)).await?;
        self.client.take_mail(last).await?;
        self.download_announced_histories().await?;
        state.missing_keys.clear();
        self.publish_one_time_keys(false).await?;
        self.back_up_sessions().await?;
        Ok(true)
    }

    /// Decrypts letters and saves their content in the key store. Returns whether any of them is a key request.
    fn open_letters(&self, records: &mut Records<'_>, mail: &[Mail]) -> Result<bool, Error> {
        let identity = self.client.identity();
        let mut olm = OlmAccount::load(records, identity)?;
        let mut requests = Vec::new();
        // Another program of this device may have read some of them meanwhile.
        let read = olm.read;
        for mail in mail.iter().filter(|mail| mail.sequence > read) {
            olm.read = mail.sequence;
            let Some(letter) = olm.open(records, identity, self.client.cluster_id(), mail)? else { continue };
            match &letter.content {
                Some(Content::SessionKey(key)) => self.save_key_from_letter(records, &letter, key)?,
                Some(Content::KeyRequest(request)) => requests.extend(letter.from.map(|from| (from, request.clone()))),
                Some(Content::KeyWithheld(answer)) => Self::record_withheld_key(records, letter.from.as_ref(), answer)?,
                Some(Content::RoomHistory(told)) => history::save_history_announcement(records, told),
                // A content of a later version.
                None => {}
            }
        }
        olm.save(records);

        let has_requests = !requests.is_empty();
        questions::save_key_requests(records, requests)?;
        Ok(has_requests)
    }

    fn save_key_from_letter(
        &self,
        records: &mut Records<'_>,
        letter: &DeviceLetter,
        key: &SessionKey,
    ) -> Result<(), Error> {
        let bundle = letter.bundle.as_ref().and_then(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
        let device_key = bundle.map(|bundle| bundle.ed25519_key).unwrap_or_default();
        let Some((id, opening)) = InboundSession::from_letter(letter, key, self.client.cluster_id(), &device_key)
        else {
            return Ok(());
        };
        if save_inbound_session(records, &id, opening)? {
            room_keys::queue_for_backup(records, &InboundSession::record_name(&id))?;
            history::save_ownership_proof(records, &id, letter, key);
        }
        Ok(())
    }

    /// Decrypts and verifies a message, or reports why it is refused. Messages of plaintext rooms stay unchanged,
    /// except that a signature is verified and removed.
    #[doc(hidden)]
    pub async fn open(&self, mut message: Received) -> Result<Opened, Error> {
        let mut state = self.state.lock().await;
        if self.verifier.is_pinned_to_other_room(&mut state.rooms, &message.subject, message.room_id).await? {
            return Ok(Opened { message, refusal: Some(Refusal::Misbound), is_plain: false });
        }
        if state.rooms.is_signed(&message.subject, message.room_id) {
            return self.open_signed(&mut state, message).await;
        }
        if state.rooms.encrypted_room(&message.subject).is_none() {
            drop(state);
            // By id, because the subject may stand for another room by now.
            let subject =
                message.subject.parse().map_err(|error| Error::new(ErrorCode::Invalid, format!("{error}")))?;
            let room = Room { room_id: message.room_id.to_bytes(), ..self.client.room(message.room_id).await? };
            if self.resolve_for(&subject, &room, LookupPurpose::Read).await?.is_none() {
                let mut state = self.state.lock().await;
                if room.policy.is_some_and(|policy| policy.sign) {
                    return self.open_signed(&mut state, message).await;
                }
                return Ok(Opened { message, refusal: None, is_plain: true });
            }
            state = self.state.lock().await;
        }
        if firings::is_firing(&message) {
            return self.open_firing(&mut state, message).await;
        }
        // A message counts as read only once it is decided. Later messages name its place, and would otherwise seem to
        // reveal a fork after an error, after a cancelled call, or when its key arrives.
        let opened = self.decrypt_message(&mut state, &message).await?;
        match opened {
            Err(Refusal::KeyPending | Refusal::Withheld) => _ = state.read_ranges.remove(&message.room_id),
            Err(Refusal::NotEncrypted) => {}
            _ if message.ephemeral => {}
            _ => state.extend_read_range(message.room_id, message.sequence.0),
        }
        if opened.is_ok() && self.is_unverified_guest(&state, &message).await? {
            message.mark_unverified();
        }
        Ok(match opened {
            Ok(body) => Opened { message: Received { body, ..message }, refusal: None, is_plain: false },
            Err(refusal) => Opened { message, refusal: Some(refusal), is_plain: false },
        })
    }

    /// Returns whether a decrypted message comes from a guest whose identity is unverified: the guest's user key
    /// has ended, differs from the one that this device knows, or is unknown and not certified.
    async fn is_unverified_guest(&self, state: &SealerState, message: &Received) -> Result<bool, Error> {
        let is_guest = |roster: &Roster| {
            roster.takes_guests_at(message.roster_sequence())
                && roster.role_and_key_at(&message.user, message.roster_sequence()).is_none()
        };
        if !state.rooms.roster(message.room_id).is_some_and(is_guest) {
            return Ok(false);
        }
        let Ok(user) = message.user.parse() else { return Ok(true) };
        let name = SealedBody::decode(message.body.clone()).map(|sealed| session_cache_key(message, &sealed));
        let shown = name.ok().and_then(|name| state.inbound_sessions.get(&name)).map(InboundSession::fingerprint);
        if shown == Some(sha256(self.client.identity().user_key.as_bytes())) && user == self.client.identity().handle {
            return Ok(false);
        }
        let has_ended = |key: &[u8; 32]| {
            [KeyId::of(key), KeyId::of_device(key, &message.device.0)].map(|id| self.client.has_ended(id))
        };
        let Some(shown) = shown.filter(|key| has_ended(key) == [false; 2]) else { return Ok(true) };
        Ok(match self.verifier.known(&user).await? {
            Some(known) => known.fingerprint != shown,
            None => !Box::pin(self.verifier.is_certified_guest(user, shown)).await,
        })
    }

    async fn decrypt_message(
        &self,
        state: &mut SealerState,
        message: &Received,
    ) -> Result<Result<Bytes, Refusal>, Error> {
        let Ok(sealed) = SealedBody::decode(message.body.clone()) else { return Ok(Err(Refusal::NotEncrypted)) };
        if state.rooms.roster(message.room_id).is_none() {
            self.verifier.read_roster(&mut state.rooms, message.room_id).await?;
        }
        let id = session_cache_key(message, &sealed);
        let now_ms = self.client.core.platform.wall_ms();
        let has_keyring = !sealed.keyring_id.is_empty();
        let mut opened = open_with_loaded_keys(state, &id, message, &sealed, now_ms);
        if opened == Err(Refusal::KeyPending) {
            let refusal = match has_keyring {
                true => self.load_session_from_ticket(state, message, &sealed).await?.err(),
                false => self.find_key(state, message, &sealed).await?,
            };
            if let Some(refusal) = refusal {
                return Ok(Err(refusal));
            }
            opened = open_with_loaded_keys(state, &id, message, &sealed, now_ms);
        }
        // The members may have changed since they were read: a program need not pass on every change. A restore can
        // also take the epoch back.
        let is_of_earlier_epoch = |roster: &Roster| sealed.epoch < roster.epoch();
        let contradicts_roster = match opened {
            Err(Refusal::BadCert | Refusal::GhostSender | Refusal::Forked) => true,
            Err(Refusal::Stale) => state.rooms.roster(message.room_id).is_some_and(is_of_earlier_epoch),
            _ => false,
        };
        if contradicts_roster {
            self.verifier.read_roster(&mut state.rooms, message.room_id).await?;
            opened = open_with_loaded_keys(state, &id, message, &sealed, now_ms);
        }
        if has_keyring {
            state.count_message_and_evict_sessions();
        } else if !message.ephemeral && opened.is_ok() {
            // Another program of this device reads messages that are not stored as well.
            state.unsaved_sessions.insert(id);
        }
        Ok(opened)
    }

    /// Loads a message's session key from the key store, and checks this device's mailbox on the nodes if the store
    /// lacks it. The sender puts the key into the mailbox before it publishes the message, or later on request. Returns
    /// `None` on success, and otherwise the reason why the message is unreadable.
    async fn find_key(
        &self,
        state: &mut SealerState,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Option<Refusal>, Error> {
        let (id, now) = (&sealed.session_id[..], self.client.core.platform.now());
        let is_read = state.letters_read_ms > message.time_ms.saturating_add(CLOCK_SKEW_MAX_MS);
        // For a session that began before this device's user was a member, the key of a later message may be due.
        let is_due = self.should_have_key(state, message);
        let is_new =
            |absent: &MissingKey| now - absent.looked_up_at < KEY_LOOKUP_INTERVAL && absent.was_expected >= is_due;
        let mut is_read = match state.missing_keys.get(id) {
            Some(absent) if is_read && is_new(absent) => return Ok(Some(absent.refusal)),
            Some(_) => false,
            None => is_read,
        };
        loop {
            if self.load_key(state, message, sealed, is_read).await? {
                return Ok(None);
            }
            if !self.verifier.is_lasting().await? {
                return Ok(Some(Refusal::KeyPending));
            }
            self.ensure_keys_published(state).await?;
            if is_read {
                let refusal = self.request_missing_key(state, message, id).await?;
                state.missing_keys.insert(id.to_vec(), MissingKey { looked_up_at: now, was_expected: is_due, refusal });
                return Ok(Some(refusal));
            }
            is_read = !self.read_letters(state).await?;
            // Only after letters were taken, which shows that the cluster has a majority to store the answers.
            if !is_read {
                self.answer_key_requests(state).await;
            }
        }
    }

    /// Loads a session's key from the key store into the cache in `state`. Returns true if the cache did not have that
    /// key yet, and the key can decrypt `sealed`. A key that decrypts only later messages is cached too.
    ///
    /// Another member may have claimed the session's id, so that member's key is taken only once `is_mailbox_read`.
    async fn load_key(
        &self,
        state: &mut SealerState,
        message: &Received,
        sealed: &SealedBody,
        is_mailbox_read: bool,
    ) -> Result<bool, Error> {
        let name = session_cache_key(message, sealed);
        let kept = self
            .verifier
            .read(|records| records.get(&session_record_name(records, &sealed.session_id, &message.device.0)?));
        let mut kept: Option<InboundSession> = kept.await?;
        if kept.is_none() && is_mailbox_read {
            kept = self.verifier.read(|records| records.get(&InboundSession::record_name(&sealed.session_id))).await?;
        }
        let Some(kept) = kept else { return Ok(false) };
        let reaches = kept.can_decrypt(&sealed.ciphertext);
        let is_news = match state.inbound_sessions.get_mut(&name) {
            Some(known) => known.extend(kept),
            None => state.inbound_sessions.insert(name, kept).is_none(),
        };
        Ok(reaches && is_news)
    }

    /// Returns an explanation for people of why this device lacks the key of a stored message, and of what they can do.
    /// Call it for a message that was refused with [`Refusal::KeyPending`].
    #[doc(hidden)]
    pub async fn missing_key(&self, message: &Received) -> Result<String, Error> {
        let Received { user, device, subject, .. } = message;
        let own = self.client.identity();
        // The caller's copy of the message may have no body.
        let stored = self.client.fetch(message.room_id, message.sequence.0, 1).await?.deliveries.pop();
        let Some(Entry::Message(stored)) = stored.and_then(|delivery| delivery.entry) else {
            return Ok("The message is no longer stored".into());
        };
        let handle = &own.handle;
        let members = self.client.members(message.room_id).await?;
        let since = members.iter().find(|member| member.user == handle.as_str()).map_or(0, |it| it.since_sequence);
        let is_earlier = message.sequence.0 < since;
        let otherwise = format!(
            "Otherwise no key will come, and workers set the message aside. If a consumer keeps delivering it, this gives up \
             all its jobs before sequence {since}, including readable ones: unibusctl consumer skip {subject} NAME --before {since}"
        );
        let is_scheduled = stored.headers.last().is_some_and(|header| header.name == PROOF_HEADER);
        if is_scheduled && is_earlier {
            return Ok(format!(
                "A schedule of {user} published the message before {handle} became a member at sequence {since}. If that \
                 schedule still exists, ask a member to run: unibusctl kv share {subject}. {otherwise}"
            ));
        }
        if is_scheduled {
            return Ok(format!(
                "A schedule of {user} has published the message. Either this device has not been given the keys of the room's \
                 state: ask a member to run: unibusctl kv share {subject}. Or the message is not due yet by this machine's \
                 clock: check the clock"
            ));
        }
        let has_keyring = SealedBody::decode(stored.body).is_ok_and(|sealed| !sealed.keyring_id.is_empty());
        if has_keyring && is_earlier {
            return Ok(format!(
                "The message was published before {handle} became a member at sequence {since}. If the room shares its history, \
                 or {handle} was a member then too, ask a member to run: unibusctl room member share {subject} {handle} (with \
                 --earlier-key if {handle} has got a new user key since). {otherwise}"
            ));
        }
        if has_keyring {
            return Ok(format!(
                "This device has not been given the keyring of {user} (device {device}). The message was probably published \
                 before this device was added, or while your user was revoked. If another device of {} can read it, run \
                 there: unibusctl key share {}. If none can, although you were a member, ask a member who can read it to \
                 run: unibusctl room member share {subject} {0}",
                own.handle,
                own.device_id()
            ));
        }
        Ok(match self.verifier.is_lasting().await? {
            true if self.client.room(message.room_id).await?.keyrings => format!(
                "The sender, {user} (device {device}), sent the key only in letters, and this device has none. If it should \
                 have, the sender has now been asked, and answers when they next publish to a forward-secret room or with a \
                 client older than 0.2. A key that was lost with a key store is not sent again. If you have a key backup, \
                 run: unibusctl key backup restore"
            ),
            true => "This device has no key for the message. It was probably published before you were a member, or before \
                 this device first used an encrypted room. If you were a member, the sender has now been asked for the key, \
                 and answers when they next publish. A key that was lost with a key store is not sent again. If you have a \
                 key backup, run: unibusctl key backup restore"
                .into(),
            false => format!(
                "The sender, {user} (device {device}), sent the key only in letters, because their client is older than 0.2 or the room \
                 had no keyrings then. Letters need a lasting key store, which this program lacks: upgrade that sender, or \
                 set UNIBUS_KEY_STORE to a writable directory that outlives the program"
            ),
        })
    }

    /// Saves the record of seen messages in the key store, so that a later run detects their replay at another
    /// sequence.
    #[doc(hidden)]
    pub async fn flush(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let seen = std::mem::take(&mut state.unsaved_sessions);
        if seen.is_empty() {
            return Ok(());
        }
        self.verifier
            .change(|records| {
                for name in seen {
                    let Some(opening) = state.inbound_sessions.get_mut(&name) else { continue };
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

impl SealerState {
    /// Records that the entry at `sequence` was read. This extends the room's range of entries read without a gap, or
    /// starts a new range after a gap.
    pub(crate) fn extend_read_range(&mut self, room: RoomId, sequence: u64) {
        self.read_ranges.insert(room, (self.read_range_start(room, sequence), sequence));
    }

    /// Returns the sequence from which a room has been read without a gap up to the entry at `sequence`.
    fn read_range_start(&self, room: RoomId, sequence: u64) -> u64 {
        match self.read_ranges.get(&room) {
            Some(&(first, last)) if sequence == last || sequence == last.saturating_add(1) => first,
            _ => sequence,
        }
    }
}

/// Decrypts a message with the session and the roster in `state`, without loading or fetching anything.
fn open_with_loaded_keys(
    state: &mut SealerState,
    id: &[u8],
    message: &Received,
    sealed: &SealedBody,
    now_ms: u64,
) -> Result<Bytes, Refusal> {
    let read_from = state.read_range_start(message.room_id, message.roster_sequence());
    let (Some(opening), Some(roster)) = (state.inbound_sessions.get_mut(id), state.rooms.roster(message.room_id))
    else {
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
        read_from,
    };
    opening.open(&shown, sealed, roster)
}
