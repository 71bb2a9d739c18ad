//! Opens received messages: finds out how a message is protected, has its key found, and decrypts and verifies it.

use prost::Message as _;
use unibus_macros::compiled_once;
use unibus_proto::ended::KeyId;
use unibus_proto::signed::sha256;
use unibus_proto::state::PROOF_HEADER;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Room, RoomRole, SealedBody};
use unibus_trust::Roster;

use super::{Sealer, SealerState};
use crate::e2e::messages::Opened;
use crate::e2e::messages::ahead::ParallelDecryption;
use crate::e2e::messages::inbound::{InboundSession, Plaintext};
use crate::e2e::messages::inbound_sessions::session_cache_key;
use crate::e2e::state::firings;
use crate::error::refusal::Refusal;
use crate::trust::verifier::LookupPurpose;
use crate::{Error, ErrorCode, Received};

#[compiled_once]
impl Sealer {
    /// Decrypts and verifies a message, or reports why it is refused. Messages of plaintext rooms stay unchanged,
    /// except that a signature is verified and removed.
    #[doc(hidden)]
    pub async fn open(&self, message: Received) -> Result<Opened, Error> {
        self.open_unboxed(message).await
    }

    /// Like [`open`](Self::open), without an allocation for the future of each message.
    pub(crate) async fn open_unboxed(&self, message: Received) -> Result<Opened, Error> {
        let mut opened = self.open_as_published(message).await?;
        if opened.message.restores_sender {
            opened.message.restores_sender =
                opened.refusal.is_none() && (opened.is_plain || self.is_from_admin(&opened.message).await);
            opened.message.restore_sender();
        }
        Ok(opened)
    }

    /// Returns whether the signed roster had a message's publisher as an admin. Otherwise a lying node could help any
    /// member to write under another name.
    async fn is_from_admin(&self, message: &Received) -> bool {
        let state = self.state.lock().await;
        let roster = state.rooms.roster(message.room_id);
        let standing = roster.and_then(|roster| roster.role_and_key_at(&message.user, message.roster_sequence()));
        standing.is_some_and(|(role, _)| role == RoomRole::Admin)
    }

    /// Opens a message as one of the user whom the nodes name.
    async fn open_as_published(&self, mut message: Received) -> Result<Opened, Error> {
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
        // Only the sender can state an id here.
        message.id = None;
        if firings::is_firing(&message) {
            let opened = self.open_firing(&mut state, message).await?;
            return Ok(self.mark_if_not_shared(&state, opened));
        }
        // A message counts as read only once it is decided. Later messages name its place, and would otherwise seem to
        // reveal a fork after an error, after a cancelled call, or when its key arrives.
        let opened = self.decrypt_message(&mut state, &message).await?;
        match opened {
            Err(Refusal::KeyPending | Refusal::Withheld) => state.sessions.end_read_range(message.room_id),
            Err(Refusal::NotEncrypted) => {}
            _ if message.ephemeral => {}
            _ => state.sessions.extend_read_range(message.room_id, message.sequence.0),
        }
        Ok(match opened {
            Ok(plaintext) => {
                let is_unverified = self.is_unverified_guest(&state, &message).await?;
                plaintext.replace_in(&mut message);
                if is_unverified {
                    message.mark_unverified();
                }
                Opened { message, refusal: None, is_plain: false }
            }
            Err(refusal) => {
                self.mark_if_not_shared(&state, Opened { message, refusal: Some(refusal), is_plain: false })
            }
        })
    }

    /// Tells a key that will never come from one that is still to come, by the room's signed roster.
    fn mark_if_not_shared(&self, state: &SealerState, opened: Opened) -> Opened {
        let Received { room_id, sequence, ephemeral, .. } = opened.message;
        let is_hidden = |roster: &Roster| roster.hides_from(self.client.identity().handle.as_str(), sequence.0);
        let lacks_key = opened.refusal == Some(Refusal::KeyPending) && !ephemeral;
        match lacks_key && state.rooms.roster(room_id).is_some_and(is_hidden) {
            true => Opened { refusal: Some(Refusal::NotShared), ..opened },
            false => opened,
        }
    }

    async fn open_signed(&self, state: &mut SealerState, mut message: Received) -> Result<Opened, Error> {
        // No signature covers an id.
        message.id = None;
        if firings::is_firing(&message) {
            return self.open_firing(state, message).await;
        }
        state.signed.open(&self.verifier, &mut state.rooms, message).await
    }

    async fn open_firing(&self, state: &mut SealerState, message: Received) -> Result<Opened, Error> {
        state.sessions.extend_read_range(message.room_id, message.sequence.0);
        state.firings.open(&self.verifier, &mut state.rooms, &mut state.keyrings, message).await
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
        let name = message.sealed_body().map(|sealed| session_cache_key(message, &sealed));
        let shown = name.and_then(|name| state.sessions.get(&name)).map(InboundSession::fingerprint);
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
    ) -> Result<Result<Plaintext, Refusal>, Error> {
        let Some(sealed) = message.sealed_body() else { return Ok(Err(Refusal::NotEncrypted)) };
        let SealerState { rooms, sessions, keyrings, letters, .. } = state;
        self.verifier.load_roster(rooms, message.room_id).await?;
        let id = session_cache_key(message, &sealed);
        let now_ms = self.client.core.platform.wall_ms();
        let has_keyring = !sealed.keyring_id.is_empty();
        let mut opened = sessions.open(&id, message, &sealed, rooms.roster(message.room_id), now_ms);
        if opened == Err(Refusal::KeyPending) {
            let refusal = match has_keyring {
                true => keyrings.load_session_from_ticket(rooms, sessions, message, &sealed).await?.err(),
                false => letters.find_key(rooms, sessions, message, &sealed).await?,
            };
            if let Some(refusal) = refusal {
                return Ok(Err(refusal));
            }
            opened = sessions.open(&id, message, &sealed, rooms.roster(message.room_id), now_ms);
        }
        // The members may have changed since they were read: a program need not pass on every change. A restore can
        // also take the epoch back.
        let is_of_earlier_epoch = |roster: &Roster| sealed.epoch < roster.epoch();
        let contradicts_roster = match opened {
            Err(Refusal::BadCert | Refusal::GhostSender | Refusal::Forked) => true,
            Err(Refusal::Stale) => rooms.roster(message.room_id).is_some_and(is_of_earlier_epoch),
            _ => false,
        };
        if contradicts_roster {
            self.verifier.read_roster(rooms, message.room_id).await?;
            opened = sessions.open(&id, message, &sealed, rooms.roster(message.room_id), now_ms);
        }
        if has_keyring {
            sessions.count_message_and_evict();
        } else if !message.ephemeral && opened.is_ok() {
            // Another program of this device reads messages that are not stored as well.
            sessions.mark_unsaved(id);
        }
        Ok(opened)
    }

    /// Decrypts messages on several cores and caches the results for [`open`](Self::open), which still makes all
    /// checks. Messages whose keys are not loaded, and those that fail to decrypt, are left to `open`.
    #[doc(hidden)]
    pub async fn open_ahead<'a>(&self, messages: impl IntoIterator<Item = &'a Received>) {
        let ahead = self.begin_parallel_decryption(messages).await;
        self.finish_parallel_decryption(ahead).await;
    }

    /// Begins [`open_ahead`](Self::open_ahead) on other threads, and returns at once.
    pub(crate) async fn begin_parallel_decryption<'a>(
        &self,
        messages: impl IntoIterator<Item = &'a Received>,
    ) -> ParallelDecryption {
        let SealerState { sessions, keyrings, .. } = &mut *self.state.lock().await;
        sessions.begin_parallel_decryption(messages, |sessions, message, sealed| {
            keyrings.load_carried_ticket(sessions, message, sealed)
        })
    }

    /// Waits for the threads of a parallel decryption, and caches their results in the sessions.
    pub(crate) async fn finish_parallel_decryption(&self, ahead: ParallelDecryption) {
        if let Some(batch) = ahead.join() {
            self.state.lock().await.sessions.cache_decrypted(batch);
        }
    }

    /// Saves the record of seen messages in the key store, so that a later run detects their replay at another
    /// sequence.
    #[doc(hidden)]
    pub async fn flush(&self) -> Result<(), Error> {
        self.state.lock().await.sessions.flush(&self.verifier).await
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
            "Otherwise an admin of the room can open all its messages: unibusctl room member share {subject} {handle} --all-history"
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
}
