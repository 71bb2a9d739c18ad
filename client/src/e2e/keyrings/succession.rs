//! Passes a member's keyrings on to a successor.

use unibus_proto::id::{Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::journal_gift::{Gift, History};
use unibus_proto::v1::{Consumer, Room, RoomMember, RoomRole};
use unibus_trust::Roster;

use super::Keyrings;
use super::giving::{KeyringCursor, roster_event_of};
use super::keyring::Keyring;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::verifier::LookupPurpose;
use crate::{Error, ErrorCode};

/// Returns whether a user who takes over from the user `from` gets the keys that were made right after the membership
/// event with the hash `event`. That is so if `from` was a member then, or if the room shares that part of its history.
fn successor_gets_keyring(roster: &Roster, from: &Handle, event: &[u8; 32]) -> bool {
    roster.was_member_after(from, event) || roster.shares_keyring_after(event)
}

/// All keyrings that one device could open, in memory. They outlast the replacement of its user's key, after which the
/// nodes no longer serve that device.
#[derive(Default)]
#[doc(hidden)]
pub struct HeldKeyrings {
    rooms: Vec<(String, RoomId, Vec<Keyring>)>,
}

impl Keyrings {
    /// Opens all keyrings of this device in all its rooms. Leaves out the rooms that the device refuses or has lost.
    pub(crate) async fn hold_keyrings(&self) -> Result<HeldKeyrings, Error> {
        let mut held = HeldKeyrings::default();
        for room in self.client.list_rooms(None).await? {
            match Box::pin(self.open_room_keyrings(&room)).await {
                Ok(opened) => held.rooms.extend(opened.map(|(id, keyrings)| (room.subject, id, keyrings))),
                Err(error) if error.is_transient() => return Err(error),
                Err(_) => {}
            }
        }
        Ok(held)
    }

    async fn open_room_keyrings(&self, room: &Room) -> Result<Option<(RoomId, Vec<Keyring>)>, Error> {
        let Some((id, _)) = self.verify_room_with_keyrings(room).await? else { return Ok(None) };
        let mut cursor = KeyringCursor::new(id);
        let mut keyrings = Vec::new();
        while let Some(page) = self.fetch_next_keyrings(&mut cursor).await? {
            keyrings.extend(page);
        }
        Ok(Some((id, keyrings)))
    }

    /// Stores the `held` keyrings for this device, and returns the subjects of their rooms.
    pub(crate) async fn take_keyrings(&self, held: &HeldKeyrings) -> Result<Vec<String>, Error> {
        let mut subjects = Vec::new();
        for (subject, room, keyrings) in &held.rooms {
            match self.give_keyrings(*room, keyrings, &[self.own_reader_key()]).await {
                Ok(()) => subjects.push(subject.clone()),
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(subjects)
    }

    /// Returns whether the consumers of the user `from` may have unfinished jobs that the user `to` could not decrypt
    /// after taking over from `from`. An example is a job from before `from` became a member. The answer is not
    /// verified, so use it only to ask a person, and never to [share keys](Self::share_all_history) automatically.
    pub(crate) async fn has_outside_jobs(&self, subject: &Subject, from: &Handle, to: &Handle) -> Result<bool, Error> {
        let found = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let Some(room) = self.verifier.verify_room(&mut rooms, subject, &found, LookupPurpose::Read).await? else {
            return Ok(false);
        };
        let consumers = self.client.list_consumers(Some(room.into()), true).await?.consumers;
        let roster = &rooms[room];

        let mut outside = roster.sequence_ranges_by_event(found.head.saturating_add(1));
        outside
            .retain(|(event, _)| !(successor_gets_keyring(roster, from, event) || roster.was_member_after(to, event)));
        let has_job = |consumer: &Consumer| {
            outside.iter().any(|(_, span)| {
                span.start.max(consumer.acked_to).max(found.floor) < span.end
                    || consumer.dead_sequences.iter().any(|dead| span.contains(dead))
            })
        };
        Ok(roster.uses_keyrings() && consumers.iter().filter(|it| it.user == from.as_str()).any(has_job))
    }

    /// Gives a member all keyrings of a room that this device can open, even if the room does not share its history.
    /// The caller must be an admin of the room. Returns false if some keys were not passed on. Repeating it is
    /// harmless.
    pub(crate) async fn share_all_history(&self, subject: &Subject, user: &Handle) -> Result<bool, Error> {
        let (_, members) = Box::pin(self.verifier.room_with_members(subject)).await?;
        let role_of = |user: &Handle| members.iter().find(|member| member.user == user.as_str()).map(RoomMember::role);
        if role_of(&self.client.identity().handle) != Some(RoomRole::Admin) {
            let message = format!("only an admin of room {subject} can share all its history; ask one to do it");
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        if role_of(user).is_none() {
            let message = format!(
                "{user} is not a member of room {subject}; to add them, run: unibusctl room member add {subject} {user}"
            );
            return Err(Error::new(ErrorCode::UserNotFound, message));
        }
        let is_complete = Box::pin(self.pass_keyrings(subject, None, user)).await?;
        self.client.journal_gifts(subject, vec![(user.to_string(), Gift::History(History {}))]).await;
        Ok(is_complete)
    }

    /// Gives the member `to` the encryption keys for a room's key-value state, for its shared history, and for the
    /// messages from the time when `from` was a member. If `from` is `None`, gives the keys for all messages. Returns
    /// false if this device lacks some keys for those messages. Gives nothing if `to` is not a member.
    pub(crate) async fn pass_keyrings(
        &self,
        subject: &Subject,
        from: Option<&Handle>,
        to: &Handle,
    ) -> Result<bool, Error> {
        let found = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let Some(room) = self.verifier.verify_room(&mut rooms, subject, &found, LookupPurpose::Read).await? else {
            return Ok(true);
        };
        if rooms[room].role_and_key_at(to.as_str(), u64::MAX).is_none() {
            return Ok(true);
        }
        if !rooms[room].may_have_keyrings() {
            return self.share_state(&mut rooms, room).await.map(|_| false);
        }

        let readers = self.verifier.read_readers_of(&mut rooms, room, to).await?;
        if readers.is_empty() {
            let message = format!(
                "{to} has no active device under the key that the room has recorded; after `user rekey`, run: unibusctl \
                 user readmit {to} --key {to}.pub"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        self.share_state(&mut rooms, room).await?;

        let roster = &rooms[room];
        let may_read = |keyring: &Keyring| {
            let head = roster_event_of(keyring);
            // A roster without the keyring's event may lack the removal of `to`.
            roster.contains(&head) && from.is_none_or(|from| successor_gets_keyring(roster, from, &head))
        };
        let mut cursor = KeyringCursor::new(room);
        self.give_chosen_keyrings(&mut cursor, &readers, may_read).await?;
        if from.is_none() || roster.shares_waiting_jobs() {
            self.report_all_history(room, to).await?;
        }
        let is_wanted = |head: &[u8; 32]| from.is_none_or(|from| roster.was_member_after(from, head));
        Ok(roster.uses_keyrings() && !cursor.unopened_roster_events.iter().any(is_wanted))
    }
}
