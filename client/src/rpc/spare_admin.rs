//! The spare admin: the root as a second admin of rooms, so that a room outlives the loss of its creator's key.

use std::sync::atomic::{AtomicBool, Ordering};

use unibus_host::files::Root;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{AppendRosterResponse, RoomRole, RosterEvent, RosterOp, Signed};

use super::rooms::{RoomKey, RoomSettings};
use super::root::root_bytes;
use super::signing::RosterChain;
use crate::{Client, Error, ErrorCode};

/// Returns whether `subject` names the room for an agent's answers to one user (`agent.NAME.to.USER`). Such a room
/// allows no third member.
pub(crate) fn is_agent_answer_room(subject: &Subject) -> bool {
    subject.as_str().strip_prefix("agent.").is_some_and(|rest| rest.contains(".to."))
}

/// True once a client has warned that its root was replaced.
#[derive(Default)]
struct FormerRootWarning(AtomicBool);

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
}

#[compiled_once]
impl Client {
    /// Returns the verified handle of the spare admin: the user of the root of trust, who is a second admin of new
    /// rooms. Returns `None` if the cluster has no root, the root was created without that role, or it was replaced.
    #[doc(hidden)]
    pub async fn spare_admin(&self) -> Result<Option<Handle>, Error> {
        if self.find_root().await?.is_none() {
            return Ok(None);
        }
        let root = self.root().await?;
        let log = self.current_log().await?;
        // Any admin can name the log's root, so only a person's choice makes another key read new rooms.
        if log.is_taken_over() || log.is_former_root(&root.0) {
            if !self.core.shared::<FormerRootWarning>().0.swap(true, Ordering::Relaxed) {
                self.core.warn(WarningCode::FormerRoot.with(format!(
                    "the root {root} of these credentials was replaced, so new rooms get no spare admin. Ask an admin of \
                     the cluster for the new fingerprint, and run `unibusctl trust root FINGERPRINT --replace`; a service \
                     needs `unibusctl service refresh`"
                )));
            }
            return Ok(None);
        }
        if log.head().height == 0 {
            return Err(self.no_log_error(root).await);
        }
        Ok(log.spare_admin().and_then(|spare| spare.user.parse().ok()))
    }

    /// Returns the spare admin to add to a new room, or `None` if the room gets none or the caller is the root.
    pub(super) async fn spare_admin_for(
        &self,
        subject: &Subject,
        settings: &RoomSettings,
    ) -> Result<Option<Handle>, Error> {
        let is_root = self.find_root().await? == Some(Root::of(self.identity()));
        if is_root || !settings.takes_spare_admin(subject) {
            return Ok(None);
        }
        self.spare_admin().await
    }

    /// Signs the event that adds the spare admin to the room `id` together with its signed `creation`.
    pub(super) async fn sign_spare_admin(
        &self,
        id: RoomId,
        creation: &Signed,
        spare: &Handle,
    ) -> Result<Signed, Error> {
        let event = RosterEvent {
            room_id: id.to_bytes(),
            height: 1,
            previous_hash: creation.payload_hash().to_vec().into(),
            ..addition_of(spare, self.root().await?)
        };
        Ok(self.sign_event(event).await?.0)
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
                Ok(chain) => subjects.extend(self.wants_spare_admin(&chain).await?.then(|| chain.subject.clone())),
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(subjects)
    }

    /// Returns whether the recovery user should be added to a room as a second admin (the spare admin). That is so if
    /// the room lacks that user, and no admin has opted out by removing an earlier recovery user.
    pub(crate) async fn wants_spare_admin(&self, chain: &RosterChain) -> Result<bool, Error> {
        if !chain.lacks_spare_admin() {
            return Ok(false);
        }
        let root = self.root().await?;
        if chain.members.awaits_key(root.0) {
            return Ok(true);
        }
        for (user, key) in &chain.admin_keys {
            let Ok(key) = <[u8; 32]>::try_from(&key[..]) else { continue };
            if chain.members.has_left(user) && self.is_former_root(key).await? {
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
            returning_key: root_bytes(Some(self.root().await?)),
            ..RosterEvent::default()
        };
        self.append_roster_event(subject.into(), |_| removal.clone()).await.map(drop)
    }

    /// Adds the recovery user to a room as a second admin (the spare admin), if the room lacks that user. The
    /// decision and the signed event use the same verified membership history, so a node cannot substitute another room
    /// in between.
    pub(crate) async fn append_spare_admin(
        &self,
        room: RoomKey,
        subject: &Subject,
        spare: &Handle,
    ) -> Result<Option<AppendRosterResponse>, Error> {
        let root = self.root().await?;
        let change = |chain: &RosterChain| chain.lacks_spare_admin().then(|| addition_of(spare, root));
        Box::pin(self.append_optional_event(&room, Some(subject), change)).await
    }
}

/// Returns the unsigned event that makes the user of `root` an admin of a room, without its place in the roster.
fn addition_of(spare: &Handle, root: Root) -> RosterEvent {
    RosterEvent {
        op: RosterOp::Add.into(),
        role: RoomRole::Admin.into(),
        subject_user: spare.to_string(),
        subject_key_fingerprint: root_bytes(Some(root)),
        ..RosterEvent::default()
    }
}
