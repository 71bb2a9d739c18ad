//! Gives the keys of earlier messages to members and devices, in keyrings, in letters, or in both.

use unibus_macros::compiled_once;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::Room;

use super::Sealer;
use crate::e2e::keyrings::giving::{KeyringCursor, ReturnedKeys, SharedKeyrings};
use crate::e2e::keyrings::succession::HeldKeyrings;
use crate::e2e::letters::history::GivenHistory;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, ErrorCode};

#[compiled_once]
impl Sealer {
    /// Gives a member's devices the keys of messages that were published before the member joined, as far as this
    /// device has them. `None` if the room neither shares its history nor is a work queue with keyrings.
    #[doc(hidden)]
    pub async fn share_history(&self, subject: &Subject, user: &Handle) -> Result<Option<GivenHistory>, Error> {
        self.share_history_keys(subject, user, None).await
    }

    /// Like [`share_history`](Self::share_history), and also gives the member the keyrings from their own time as a
    /// member, which repairs devices that lack them. With `earlier_key`, that includes the time before their user key
    /// was replaced: first make sure that the new key is really theirs. Returns `None` if the room neither shares its
    /// history nor has keyrings.
    #[doc(hidden)]
    pub async fn share_with_member(
        &self,
        subject: &Subject,
        user: &Handle,
        earlier_key: bool,
    ) -> Result<Option<GivenHistory>, Error> {
        self.share_history_keys(subject, user, Some(earlier_key)).await
    }

    /// Gives a member the keys of a room's earlier messages. If `earlier_key` is `Some`, it acts as
    /// [`share_with_member`](Self::share_with_member), and otherwise as [`share_history`](Self::share_history).
    async fn share_history_keys(
        &self,
        subject: &Subject,
        user: &Handle,
        earlier_key: Option<bool>,
    ) -> Result<Option<GivenHistory>, Error> {
        let found = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let given = match Box::pin(self.verifier.verify_changed_room(&mut rooms, subject, &found)).await? {
            Some(room) => Box::pin(self.give_history(&mut rooms, (room, &found), user, earlier_key)).await?,
            None => None,
        };
        // A signed room has no keys to give, but it has a roster too.
        if let Ok(room) = RoomId::from_bytes(&found.room_id) {
            self.verifier.keep_changed_roster(rooms, room);
        }
        Ok(given)
    }

    /// Does the work of [`share_history_keys`](Self::share_history_keys) in a room that `rooms` has verified.
    async fn give_history(
        &self,
        rooms: &mut VerifiedRooms,
        (room, found): (RoomId, &Room),
        user: &Handle,
        earlier_key: Option<bool>,
    ) -> Result<Option<GivenHistory>, Error> {
        // A repair serves all readers, and relies on nothing that was given before.
        let is_repair = earlier_key.is_some();
        let only = Some(user).filter(|user| !is_repair && rooms[room].reader_key(user).is_some());
        self.keyrings.share_state_with(rooms, room, only).await?;

        let roster = &rooms[room];
        let shares = roster.policy().share_history;
        let has_keyrings = roster.may_have_keyrings();
        if !(shares || roster.shares_waiting_jobs() || has_keyrings && is_repair) {
            return Ok(None);
        }

        let subject = roster.subject().to_owned();
        if has_keyrings && is_repair && roster.role_and_key_at(user.as_str(), u64::MAX).is_none() {
            let message = format!(
                "{user} is not a member of room {subject}; to add them, run: unibusctl room member add {subject} {user}"
            );
            return Err(Error::new(ErrorCode::UserNotFound, message));
        }

        let mut given = GivenHistory { keys: 0, devices: 0, missed: 0 };
        let letters = &mut self.state.lock().await.letters;
        let shares_sessions = shares && (!rooms[room].uses_keyrings() || letters.keeps_sessions_of(room).await?);
        // Keyrings come first: they need no file, so they also reach the members of a work queue.
        if has_keyrings {
            let mut cursor = if is_repair { KeyringCursor::new(room) } else { KeyringCursor::without_repeats(room) };
            let (keyrings, readers) =
                self.keyrings.give_keyrings_to_member(rooms, &mut cursor, user, earlier_key == Some(true)).await?;
            if readers == 0 && is_repair {
                let message = format!(
                    "{user} cannot be given keys of room {subject}: the user is revoked, has no active device, has a new \
                     user key, or was removed by a change that a restore has lost. In the last two cases, remove the member \
                     and add them again; after `user rekey`, first verify the new key with `unibusctl device verify`"
                );
                return Err(Error::new(ErrorCode::Forbidden, message));
            }
            given.keys = keyrings;
            given.devices = if keyrings > 0 { readers } else { 0 };
        }
        if shares_sessions {
            let sessions = letters.share_sessions(rooms, room, found, user).await?;
            given.keys += sessions.keys;
            given.devices = given.devices.max(sessions.devices);
            given.missed = sessions.missed;
        }
        Ok(Some(given))
    }

    /// Gives another device of this user every keyring that this device can open, in all rooms, so that the other
    /// device can read messages from before it was added. Repeating the call is harmless.
    pub async fn share_keyrings(&self, device: DeviceId) -> Result<SharedKeyrings, Error> {
        self.keyrings.share_keyrings(device).await
    }

    /// Gives a reinstated user the encryption keys for stored values, for schedules, and for the messages from their
    /// time as a member.
    #[doc(hidden)]
    pub async fn share_with_returned(&self, user: &Handle) -> Result<ReturnedKeys, Error> {
        self.keyrings.share_with_returned(user).await
    }

    /// Returns whether the consumers of the user `from` may have unfinished jobs that the user `to` could not decrypt
    /// after taking over from `from`.
    #[doc(hidden)]
    pub async fn has_outside_jobs(&self, subject: &Subject, from: &Handle, to: &Handle) -> Result<bool, Error> {
        self.keyrings.has_outside_jobs(subject, from, to).await
    }

    /// Gives a member all keyrings of a room that this device can open, even if the room does not share its history.
    #[doc(hidden)]
    pub async fn share_all_history(&self, subject: &Subject, user: &Handle) -> Result<bool, Error> {
        self.keyrings.share_all_history(subject, user).await
    }

    /// Opens all keyrings of this device, so that a device with its user's next key can [take](Self::take_keyrings)
    /// them. Call it before the key is replaced.
    #[doc(hidden)]
    pub async fn hold_keyrings(&self) -> Result<HeldKeyrings, Error> {
        self.keyrings.hold_keyrings().await
    }

    /// Stores the `held` keyrings for this device, and returns the subjects of their rooms.
    #[doc(hidden)]
    pub async fn take_keyrings(&self, held: &HeldKeyrings) -> Result<Vec<String>, Error> {
        self.keyrings.take_keyrings(held).await
    }

    /// Gives the new room `copy` the naming key of the room `original`, which `source` reads, so that the original's ids
    /// count in the copy. Returns false if this device cannot open that key, if the original has none, or if the copy has
    /// another one. Repeating the call is harmless.
    #[doc(hidden)]
    pub async fn copy_naming_key(&self, source: &Sealer, original: RoomId, copy: RoomId) -> Result<bool, Error> {
        let secret = source.keyrings.naming_secret(&mut source.state.lock().await.rooms, original).await?;
        let Some(secret) = secret else { return Ok(false) };
        self.keyrings.adopt_naming_secret(&mut self.state.lock().await.rooms, copy, secret).await
    }

    /// Gives the member `to` the keyrings of the member `from`, or all keyrings. Returns false if this device lacks
    /// some of them.
    pub(crate) async fn pass_keyrings(
        &self,
        subject: &Subject,
        from: Option<&Handle>,
        to: &Handle,
    ) -> Result<bool, Error> {
        self.keyrings.pass_keyrings(subject, from, to).await
    }
}
