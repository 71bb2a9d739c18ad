//! Passes a member's keyrings on to a successor, and accepts a new room in place of one that was removed for lack of an
//! admin.

use unibus_proto::id::{Handle, RoomId};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Consumer, RoomMember, RoomRole};
use unibus_trust::Roster;

use super::giving::{KeyringCursor, roster_event_of};
use super::keyring::Keyring;
use crate::e2e::messages::signed::signed_pin_record_name;
use crate::e2e::sealer::{LookupPurpose, Sealer, SealerState};
use crate::trust::pins::room_pin_record_name;
use crate::trust::rosters;
use crate::{Error, ErrorCode, Reason};

/// A room that the nodes report under a subject at which this device remembers a different room.
#[doc(hidden)]
pub struct Replacement {
    /// The members of the new room, taken from its verified membership history. Empty if the room is neither encrypted
    /// nor signed.
    pub members: Vec<RoomMember>,
    /// True if the new room is encrypted.
    pub is_encrypted: bool,
    subject: Subject,
    old: RoomId,
    new: Option<(RoomId, Roster)>,
}

/// Returns whether a user who takes over from the user `from` gets the keys that were made right after the membership
/// event with the hash `event`. That is so if `from` was a member then, or if the room shares that part of its history.
fn successor_gets_keyring(roster: &Roster, from: &Handle, event: &[u8; 32]) -> bool {
    roster.was_member_after(from, event) || (roster.policy().share_history && roster.shares_history_after(event))
}

impl Sealer {
    /// Returns whether the consumers of the user `from` may have unfinished jobs that the user `to` could not decrypt
    /// after taking over from `from`. An example is a job from before `from` became a member. The answer is not
    /// verified, so use it only to ask a person, and never to [share keys](Self::share_all_history) automatically.
    #[doc(hidden)]
    pub async fn has_outside_jobs(&self, subject: &Subject, from: &Handle, to: &Handle) -> Result<bool, Error> {
        let found = self.client.room(subject).await?;
        let mut state = SealerState::default();
        let Some(room) = self.verify_room(&mut state, subject, &found, LookupPurpose::Read).await? else {
            return Ok(false);
        };
        let consumers = self.client.list_consumers(Some(room.into()), true).await?.consumers;
        let roster = &state.rosters[&room];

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
    #[doc(hidden)]
    pub async fn share_all_history(&self, subject: &Subject, user: &Handle) -> Result<bool, Error> {
        let (_, members) = Box::pin(self.room_with_members(subject)).await?;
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
        Box::pin(self.pass_keyrings(subject, None, user)).await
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
        let mut state = SealerState::default();
        let Some(room) = self.verify_room(&mut state, subject, &found, LookupPurpose::Read).await? else {
            return Ok(true);
        };
        if state.rosters[&room].role_and_key_at(to.as_str(), u64::MAX).is_none() {
            return Ok(true);
        }
        if !state.rosters[&room].may_have_keyrings() {
            return Ok(false);
        }

        let mut readers = self.read_audience(&mut state, room).await?.readers;
        readers.retain(|reader| reader.user == *to);
        if readers.is_empty() {
            let message = format!(
                "{to} has no active device under the key that the room has recorded; after `user rekey`, run: unibusctl \
                 user readmit {to} --key {to}.pub"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        self.share_state(&mut state, room).await?;

        let roster = &state.rosters[&room];
        let may_read = |keyring: &Keyring| {
            let head = roster_event_of(keyring);
            // A roster without the keyring's event may lack the removal of `to`.
            roster.contains(&head) && from.is_none_or(|from| successor_gets_keyring(roster, from, &head))
        };
        let mut cursor = KeyringCursor::new(room);
        self.give_chosen_keyrings(&mut cursor, &readers, may_read).await?;
        let is_wanted = |head: &[u8; 32]| from.is_none_or(|from| roster.was_member_after(from, head));
        Ok(roster.uses_keyrings() && !cursor.unopened_roster_events.iter().any(is_wanted))
    }

    /// Returns the room that the nodes report for `subject`, if the key store pins a different room under that subject.
    /// Changes nothing.
    #[doc(hidden)]
    pub async fn replacement(&self, subject: &Subject) -> Result<Option<Replacement>, Error> {
        let found = self.client.room(subject).await?;
        let id =
            RoomId::from_bytes(&found.room_id).map_err(|why| Error::new(ErrorCode::VersionSkew, why.to_string()))?;
        let pinned = self.load_pinned_room_id(subject.as_str()).await?.and_then(|pinned| pinned.parse::<RoomId>().ok());
        let Some(old) = pinned.filter(|old| *old != id) else { return Ok(None) };
        let plaintext =
            Replacement { members: Vec::new(), is_encrypted: false, subject: subject.clone(), old, new: None };
        if !found.policy.is_some_and(|policy| policy.encrypt || policy.sign) {
            return Ok(Some(plaintext));
        }

        let mut roster = Roster::new(id, self.client.cluster_id());
        self.fetch_and_apply_events(id, &mut roster, None).await?;
        let policy = roster.policy();
        if roster.subject() != subject.as_str() || !(policy.encrypt || policy.sign) {
            let message =
                format!("{subject}: room {id} was not created as it is described, so {NODE_LIES}; use another node");
            return Err(Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies));
        }
        let members = roster.member_list();
        Ok(Some(Replacement { members, is_encrypted: policy.encrypt, new: Some((id, roster)), ..plaintext }))
    }

    /// Makes this device trust a [new room](Self::replacement) in place of the room that it remembers under the same
    /// subject. The device cannot tell a removal by a cluster admin from a node's lie, so a person must first confirm
    /// the removal and the new members.
    #[doc(hidden)]
    pub async fn accept_replacement(&self, replacement: Replacement) -> Result<(), Error> {
        let Replacement { subject, old, new, is_encrypted, .. } = replacement;
        let mut state = self.state.lock().await;
        self.unpin_room(&mut state, subject.as_str(), old).await?;
        let Some((room, mut roster)) = new else { return Ok(()) };
        let now_ms = self.client.core.platform.wall_ms();
        let place = if is_encrypted { room_pin_record_name } else { signed_pin_record_name }(subject.as_str());
        self.change(|records| {
            rosters::pin_created_roster(records, room, &mut roster, now_ms)?;
            records.put(&place, &room.to_string());
            Ok(())
        })
        .await
    }
}
