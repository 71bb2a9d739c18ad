//! Reading: letters with keys, and the messages that these open.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::state::PROOF_HEADER;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{
    DeviceBundle, DeviceLetter, Mail, ReadMailboxResponse, Room, SealedBody, SessionKey, device_letter::Content,
};

use super::inbound::{InboundSession, Shown};
use crate::e2e::Refusal;
use crate::e2e::backup::room_keys;
use crate::e2e::letters::olm::Olm;
use crate::e2e::letters::{history, questions};
use crate::e2e::sealer::{Purpose, Sealer, State};
use crate::e2e::state::firings;
use crate::e2e::store::Records;
use crate::e2e::trust::roster::{Roster, place_of};
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode, Received};

/// Largest difference between the clocks of nodes, in milliseconds.
const SKEW_MS: u64 = 2_000;

/// Pause before a key that did not arrive is looked for again.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// A session whose key is absent, or opens only later messages.
pub(in crate::e2e) struct Absent {
    /// Time of the last attempt to find the key.
    at: Duration,
    /// This device should have had the key of the message that was tried.
    was_due: bool,
    refusal: Refusal,
}

/// The result of opening a message.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The message, with its plaintext body if it could be opened.
    pub message: Received,
    /// The reason why it could not be opened.
    pub refusal: Option<Refusal>,
    /// Its room is neither encrypted nor signed, and the message is unchanged.
    pub is_plain: bool,
}

impl<P: Platform> Sealer<P> {
    /// Reads the device's letters and returns whether there were any.
    pub(in crate::e2e) async fn read_letters(&self, state: &mut State) -> Result<bool, Error> {
        let look = |records: &Records<'_, P>| {
            state.has_questions = questions::are_waiting(records)?;
            Ok(Olm::load(records, self.client.identity())?.read)
        };
        let read = self.read(look).await?;
        let ReadMailboxResponse { mail, time_ms } = self.client.read_mailbox(read, 0).await?;
        let Some(last) = mail.last().map(|letter| letter.sequence) else {
            self.take_histories().await?;
            state.letters_read_ms = state.letters_read_ms.max(time_ms);
            return Ok(false);
        };
        state.has_questions |= self.change(|records| self.open_letters(records, &mail)).await?;
        self.client.take_mail(last).await?;
        self.take_histories().await?;
        state.absent.clear();
        self.offer_keys(false).await?;
        self.back_up().await?;
        Ok(true)
    }

    /// Saves the content of letters, and returns whether some are requests for keys.
    fn open_letters(&self, records: &mut Records<'_, P>, mail: &[Mail]) -> Result<bool, Error> {
        let identity = self.client.identity();
        let mut olm = Olm::load(records, identity)?;
        let mut requests = Vec::new();
        // Another program of this device may have read some of them meanwhile.
        let read = olm.read;
        for mail in mail.iter().filter(|mail| mail.sequence > read) {
            olm.read = mail.sequence;
            let Some(letter) = olm.open(records, identity, self.client.cluster_id(), mail)? else { continue };
            match &letter.content {
                Some(Content::SessionKey(key)) => self.take_key(records, &letter, key)?,
                Some(Content::KeyRequest(request)) => requests.extend(letter.from.map(|from| (from, request.clone()))),
                Some(Content::KeyWithheld(answer)) => Self::note_withheld(records, letter.from.as_ref(), answer)?,
                Some(Content::RoomHistory(told)) => history::note(records, told),
                // A content of a later version.
                None => {}
            }
        }
        olm.save(records);

        let has_requests = !requests.is_empty();
        questions::note(records, requests)?;
        Ok(has_requests)
    }

    fn take_key(&self, records: &mut Records<'_, P>, letter: &DeviceLetter, key: &SessionKey) -> Result<(), Error> {
        let bundle = letter.bundle.as_ref().and_then(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
        let device_key = bundle.map(|bundle| bundle.ed25519_key).unwrap_or_default();
        let Some((id, opening)) = InboundSession::of(letter, key, self.client.cluster_id(), &device_key) else {
            return Ok(());
        };
        if keep(records, &id, opening)? {
            room_keys::note(records, &InboundSession::place(&id))?;
            history::keep_proof(records, &id, letter, key);
        }
        Ok(())
    }

    /// Opens a message, or says why it cannot be shown. Messages of plaintext rooms stay unchanged, except that a
    /// signature is verified and taken off.
    #[doc(hidden)]
    pub async fn open(&self, mut message: Received) -> Result<Opened, Error> {
        let mut state = self.state.lock().await;
        if self.is_misbound(&mut state, &message.subject, message.room_id).await? {
            return Ok(Opened { message, refusal: Some(Refusal::Misbound), is_plain: false });
        }
        if state.signed.has(&message.subject, message.room_id) {
            return self.open_signed(&mut state, message).await;
        }
        if !state.rooms.contains_key(&*message.subject) {
            drop(state);
            // By id, because the subject may stand for another room by now.
            let subject =
                message.subject.parse().map_err(|error| Error::new(ErrorCode::Invalid, format!("{error}")))?;
            match self.client.room(message.room_id).await {
                Ok(room) => {
                    let room = Room { room_id: message.room_id.to_bytes(), ..room };
                    if self.resolve_for(&subject, &room, Purpose::Read).await?.is_none() {
                        let mut state = self.state.lock().await;
                        if room.policy.is_some_and(|policy| policy.sign) {
                            return self.open_signed(&mut state, message).await;
                        }
                        return Ok(Opened { message, refusal: None, is_plain: true });
                    }
                }
                Err(error) => self.load_saved_roster(message.room_id, error).await?,
            }
            state = self.state.lock().await;
        }
        if firings::is_firing(&message) {
            return self.open_firing(&mut state, message).await;
        }
        let opened = self.unseal(&mut state, &message).await?;
        if matches!(opened, Err(Refusal::KeyPending | Refusal::Withheld)) {
            // The message was not read, so it would contradict the content of later ones once its key arrives.
            state.passed.remove(&message.room_id);
        }
        if opened.is_ok() && self.is_unverified_guest(&state, &message).await? {
            message.mark_unverified();
        }
        Ok(match opened {
            Ok(body) => Opened { message: Received { body, ..message }, refusal: None, is_plain: false },
            Err(refusal) => Opened { message, refusal: Some(refusal), is_plain: false },
        })
    }

    /// Returns whether an opened message comes from a guest whose user key is not the known one, or else not certified.
    async fn is_unverified_guest(&self, state: &State, message: &Received) -> Result<bool, Error> {
        let is_guest = |roster: &Roster| {
            roster.takes_guests_at(place_of(message)) && roster.standing_at(&message.user, place_of(message)).is_none()
        };
        if !state.rosters.get(&message.room_id).is_some_and(is_guest) {
            return Ok(false);
        }
        let Ok(user) = message.user.parse() else { return Ok(true) };
        let name = SealedBody::decode(message.body.clone()).map(|sealed| session_name(message, &sealed));
        let shown = name.ok().and_then(|name| state.openings.get(&name)).map(InboundSession::fingerprint);
        if shown == Some(sha256(self.client.identity().user_key.as_bytes())) && user == self.client.identity().handle {
            return Ok(false);
        }
        let Some(shown) = shown else { return Ok(true) };
        Ok(match self.known(&user).await? {
            Some(known) => known.fingerprint != shown,
            None => !Box::pin(self.is_certified_guest(user, shown)).await,
        })
    }

    async fn unseal(&self, state: &mut State, message: &Received) -> Result<Result<Bytes, Refusal>, Error> {
        let Ok(sealed) = SealedBody::decode(message.body.clone()) else { return Ok(Err(Refusal::NotEncrypted)) };
        if !state.rosters.contains_key(&message.room_id) {
            self.read_roster(state, message.room_id).await?;
        }
        if !message.ephemeral {
            state.pass(message.room_id, message.sequence.0);
        }
        let id = session_name(message, &sealed);
        let now_ms = self.client.core.platform.wall_ms();
        let has_keyring = !sealed.keyring_id.is_empty();
        let mut opened = try_open(state, &id, message, &sealed, now_ms);
        if opened == Err(Refusal::KeyPending) {
            let refusal = match has_keyring {
                true => self.open_ticket(state, message, &sealed).await?.err(),
                false => self.find_key(state, message, &sealed).await?,
            };
            if let Some(refusal) = refusal {
                return Ok(Err(refusal));
            }
            opened = try_open(state, &id, message, &sealed, now_ms);
        }
        // The members may have changed since they were read: a program need not pass on every change.
        if matches!(opened, Err(Refusal::BadCert | Refusal::GhostSender | Refusal::Forked)) {
            self.read_roster(state, message.room_id).await?;
            opened = try_open(state, &id, message, &sealed, now_ms);
        }
        if has_keyring {
            state.count_opened();
        } else if !message.ephemeral && opened.is_ok() {
            // Another program of this device reads messages that are not stored as well.
            state.seen.insert(id);
        }
        Ok(opened)
    }

    /// Finds the key that opens a message, in the store or in the mailbox. The sender put it there before the message
    /// was stored, or later if it was asked for it. Returns the reason if there is no key.
    async fn find_key(
        &self,
        state: &mut State,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Option<Refusal>, Error> {
        let (id, now) = (&sealed.session_id[..], self.client.core.platform.now());
        let is_read = state.letters_read_ms > message.time_ms.saturating_add(SKEW_MS);
        // For a session that began before this device's user was a member, the key of a later message may be due.
        let is_due = self.should_have(state, message);
        let is_new = |absent: &Absent| now - absent.at < LOOK_AGAIN && absent.was_due >= is_due;
        let mut is_read = match state.absent.get(id) {
            Some(absent) if is_read && is_new(absent) => return Ok(Some(absent.refusal)),
            Some(_) => false,
            None => is_read,
        };
        loop {
            if self.load_key(state, session_name(message, sealed), sealed).await? {
                return Ok(None);
            }
            if !self.is_lasting().await? {
                return Ok(Some(Refusal::KeyPending));
            }
            self.get_ready(state).await?;
            if is_read {
                // Letters are sent only between the members of a room that exists.
                let refusal = match state.is_only_saved(message.room_id) {
                    true => Refusal::KeyPending,
                    false => self.ask(state, message, id).await?,
                };
                state.absent.insert(id.to_vec(), Absent { at: now, was_due: is_due, refusal });
                return Ok(Some(refusal));
            }
            is_read = !self.read_letters(state).await?;
            // Only after letters were taken, which shows that the cluster has a majority to store the answers.
            if !is_read {
                self.answer(state).await;
            }
        }
    }

    /// Loads the saved key and returns whether it opens the message. A key that does not is loaded as well: it may
    /// open later messages of the session.
    async fn load_key(&self, state: &mut State, name: Vec<u8>, sealed: &SealedBody) -> Result<bool, Error> {
        let id = &sealed.session_id[..];
        let kept: Option<InboundSession> = self.read(|records| records.get(&InboundSession::place(id))).await?;
        let Some(kept) = kept else { return Ok(false) };
        let reaches = kept.reaches(&sealed.ciphertext);
        let is_news = match state.openings.get_mut(&name) {
            Some(known) => known.extend(kept),
            None => state.openings.insert(name, kept).is_none(),
        };
        Ok(reaches && is_news)
    }

    /// Says in whole sentences why this device lacks the key of a stored message that was refused with
    /// [`Refusal::KeyPending`], and what helps.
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
        Ok(match self.is_lasting().await? {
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

    /// Saves which messages were seen, so that a later replay at another place is detected.
    #[doc(hidden)]
    pub async fn flush(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let seen = std::mem::take(&mut state.seen);
        if seen.is_empty() {
            return Ok(());
        }
        self.change(|records| {
            for name in seen {
                let Some(opening) = state.openings.get_mut(&name) else { continue };
                let place = InboundSession::place(session_id(&name));
                // Another program may have saved the key from an earlier message on.
                let Some(saved) = records.get::<InboundSession>(&place)? else { continue };
                if !saved.has_owner_of(opening) {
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

/// The name under which the session of a message is loaded: its id, then its device. Any member can put another's session
/// id into a ticket of their own. The name is the same for a key from a letter, or else a node could replay a message
/// by removing its keyring.
pub(in crate::e2e) fn session_name(message: &Received, sealed: &SealedBody) -> Vec<u8> {
    [&sealed.session_id[..], &message.device.0].concat()
}

/// The session id in a [`session_name`].
fn session_id(name: &[u8]) -> &[u8] {
    &name[..name.len() - size_of::<DeviceId>()]
}

/// Saves a session if it opens more than the saved one, and returns whether it does. The first key that arrived
/// stays: another key under the same session id is not accepted, but the same one may arrive again from an earlier
/// message on.
pub(in crate::e2e) fn keep<P: Platform>(
    records: &mut Records<'_, P>,
    session_id: &[u8],
    opening: InboundSession,
) -> Result<bool, Error> {
    let place = InboundSession::place(session_id);
    let kept = match records.get::<InboundSession>(&place)? {
        None => opening,
        Some(mut known) => match known.extend(opening) {
            true => known,
            false => return Ok(false),
        },
    };
    records.put(&place, &kept);
    Ok(true)
}

impl State {
    /// Extends the range of read places by an entry of a room; after a gap the range begins anew.
    pub(in crate::e2e) fn pass(&mut self, room: RoomId, sequence: u64) {
        let passed = self.passed.entry(room).or_insert((sequence, sequence));
        let follows = sequence == passed.1.saturating_add(1) || sequence == passed.1;
        *passed = (if follows { passed.0 } else { sequence }, sequence);
    }
}

/// Opens a message with the session and the roster that are loaded.
fn try_open(
    state: &mut State,
    id: &[u8],
    message: &Received,
    sealed: &SealedBody,
    now_ms: u64,
) -> Result<Bytes, Refusal> {
    let (Some(opening), Some(roster)) = (state.openings.get_mut(id), state.rosters.get(&message.room_id)) else {
        return Err(Refusal::KeyPending);
    };
    // Otherwise a node could show a stored message again as one that is not stored, or as one of another room.
    if message.ephemeral == roster.policy().persist || *roster.subject() != *message.subject {
        return Err(Refusal::Misbound);
    }
    let shown = Shown {
        room: message.room_id,
        sequence: place_of(message),
        live_ms: message.ephemeral.then_some(now_ms),
        user: &message.user,
        device: &message.device.0,
        headers: &message.headers,
        read_from: state.passed.get(&message.room_id).map_or(u64::MAX, |(from, _)| *from),
    };
    opening.open(&shown, sealed, roster)
}
