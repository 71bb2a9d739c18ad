//! The spare admin: the root as a second admin of rooms, so that a room outlives the loss of its creator's key.

use unibus_host::files::Root;
use unibus_macros::compiled_once;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{AppendRosterResponse, Room, RoomRole, RosterEvent, RosterOp};

use super::certificates::root_bytes;
use super::rooms::{RoomKey, RoomSettings};
use super::signing::RosterChain;
use crate::{Client, Error, ErrorCode};

/// Returns whether `subject` names the room for an agent's answers to one user (`agent.NAME.to.USER`). Such a room
/// allows no third member.
pub(crate) fn is_agent_answer_room(subject: &Subject) -> bool {
    subject.as_str().strip_prefix("agent.").is_some_and(|rest| rest.contains(".to."))
}

impl RoomSettings {
    /// Returns whether a new room with these settings and this subject gets the recovery user as a second admin (the
    /// spare admin). Private rooms, forward-secret rooms and rooms for an agent's answers do not.
    #[doc(hidden)]
    pub fn takes_spare_admin(&self, subject: &Subject) -> bool {
        let is_forward_secret = self.policy.encrypt && self.keyrings == Some(false);
        !(self.private || is_forward_secret || is_agent_answer_room(subject))
    }
}

impl RosterChain {
    /// Returns whether the room should have the recovery user as a second admin (the spare admin), and has never had
    /// that user as a member. Once an admin has removed that user, it is not added again.
    fn lacks_spare_admin(&self) -> bool {
        let settings = RoomSettings::new(self.policy).keyrings(self.keyrings).private(self.spare_admin == Some(false));
        !self.root_was_ever_member && settings.takes_spare_admin(&self.subject)
    }

    /// Returns whether the room's creation was interrupted: the creator chose to add the spare admin, but the roster
    /// has no event after the creation.
    fn is_incomplete(&self) -> bool {
        self.height == 0 && self.spare_admin == Some(true)
    }
}

#[compiled_once]
impl Client {
    /// Returns the verified handle of the spare admin: the user of the root of trust, who is a second admin of new
    /// rooms. Returns `None` if this client has no root, or the root was created without that role.
    #[doc(hidden)]
    pub async fn spare_admin(&self) -> Result<Option<Handle>, Error> {
        Ok(self.root_certificate().await?.filter(|root| root.is_spare_admin).map(|root| root.user))
    }

    /// Returns the spare admin to add to a new room, or `None` if the room gets none or the caller is the root.
    pub(super) async fn spare_admin_for(
        &self,
        subject: &Subject,
        settings: &RoomSettings,
    ) -> Result<Option<Handle>, Error> {
        let is_root = self.root() == Some(Root::of(self.identity()));
        if is_root || !settings.takes_spare_admin(subject) {
            return Ok(None);
        }
        self.spare_admin().await
    }

    /// Adds the spare admin to a room that this client has just created. Returns the updated room, or `None` if nothing
    /// changed.
    pub(super) async fn add_spare_admin_to_new_room(
        &self,
        subject: &Subject,
        id: RoomId,
        spare: &Handle,
    ) -> Result<Option<Room>, Error> {
        let added = self.append_spare_admin(id.into(), subject, spare, |_| true).await.map_err(|error| {
            let message = format!(
                "room {subject} was created, but may lack its spare admin {spare}: {}; to add it, call `ensure_room`, or \
                 repeat `unibusctl room create`",
                error.message
            );
            Error { message, ..error }.after_partial_effect()
        })?;
        Ok(added.and_then(|added| added.room))
    }

    /// Adds the spare admin to a room of the caller whose creation was interrupted before that step. Returns false for
    /// any other room.
    #[doc(hidden)]
    pub async fn complete_room(&self, subject: &Subject) -> Result<bool, Error> {
        if self.root().is_none() {
            return Ok(false);
        }
        let room = self.room(subject).await?;
        let is_new = room.roster_height == 0 && room.own_role() == RoomRole::Admin;
        if !is_new || !self.verify_chain(&room, Some(subject)).await?.is_incomplete() {
            return Ok(false);
        }
        let Some(spare) = self.spare_admin().await? else { return Ok(false) };
        Ok(self.append_spare_admin(subject.into(), subject, &spare, RosterChain::is_incomplete).await?.is_some())
    }

    /// Returns the subjects of the rooms that the caller administers and to which it can [add the spare
    /// admin](crate::Unibus::add_spare_admin).
    #[doc(hidden)]
    pub async fn rooms_without_spare_admin(&self) -> Result<Vec<Subject>, Error> {
        let mut subjects = Vec::new();
        if self.spare_admin().await?.is_none() {
            return Ok(subjects);
        }
        let mut rooms = self.list_rooms(None).await?;
        rooms.retain(|room| room.own_role() == RoomRole::Admin);
        for room in rooms {
            match self.verify_chain(&room, None).await {
                Ok(chain) => subjects.extend(self.wants_spare_admin(&chain).await?.then_some(chain.subject)),
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(subjects)
    }

    /// Returns whether the recovery user should be added to a room as a second admin (the spare admin). That is so if
    /// the room lacks that user, and no admin has opted out by removing an earlier recovery user.
    pub(crate) async fn wants_spare_admin(&self, chain: &RosterChain) -> Result<bool, Error> {
        let Some(root) = self.root().filter(|_| chain.lacks_spare_admin()) else { return Ok(false) };
        if chain.members.awaits_key(root.0) {
            return Ok(true);
        }
        for (user, key) in &chain.admin_keys {
            let Ok(key) = <[u8; 32]>::try_from(&key[..]) else { continue };
            // Only a root has a certificate under its own key.
            if chain.members.has_left(user) && !self.fetch_certificates(Root(key), key).await?.paths.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes the user of a former root of trust from a room, so that this client's root can become the room's spare
    /// admin instead. Removing a root in any other way counts as opting out, and the room is then not listed by
    /// [`rooms_without_spare_admin`](Self::rooms_without_spare_admin).
    #[doc(hidden)]
    pub async fn remove_replaced_root(&self, subject: &Subject, user: &Handle) -> Result<(), Error> {
        let removal = RosterEvent {
            op: RosterOp::Remove.into(),
            subject_user: user.to_string(),
            returning_key: root_bytes(self.root()),
            ..RosterEvent::default()
        };
        self.append_roster_event(subject.into(), |_| removal.clone()).await.map(drop)
    }

    /// Adds the recovery user to a room as a second admin (the spare admin), if the room lacks that user and
    /// `is_wanted` returns true. The decision and the signed event use the same verified membership history, so a node
    /// cannot substitute another room in between.
    pub(crate) async fn append_spare_admin(
        &self,
        room: RoomKey,
        subject: &Subject,
        spare: &Handle,
        is_wanted: fn(&RosterChain) -> bool,
    ) -> Result<Option<AppendRosterResponse>, Error> {
        let change = |chain: &RosterChain| {
            (chain.lacks_spare_admin() && is_wanted(chain)).then(|| RosterEvent {
                op: RosterOp::Add.into(),
                role: RoomRole::Admin.into(),
                subject_user: spare.to_string(),
                subject_key_fingerprint: root_bytes(self.root()),
                ..RosterEvent::default()
            })
        };
        Box::pin(self.append_optional_event(&room, Some(subject), change)).await
    }
}
