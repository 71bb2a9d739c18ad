//! Rooms and their members. This client's device signs every change as an event; nodes order events, but cannot
//! create them.

use std::time::Duration;

use bytes::Bytes;
use unibus_macros::compiled_once;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{self, RoomPolicy, RoomRole, RosterEvent, RosterOp, room_ref};
use unibus_proto::validate::check_id_window;

use super::root::no_root_error;
use super::signing::RosterChain;
use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Received};

/// The maximum number of times that a roster change is signed again because a concurrent change came first. More
/// conflicts in a row indicate a fault.
pub(crate) const ROSTER_CONFLICTS_MAX: u32 = 16;

/// Names a room by id or by subject.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoomKey {
    /// The room's id, which never changes.
    Id(RoomId),
    /// The room's subject, which the cluster resolves to a room.
    Subject(Subject),
}

impl From<RoomId> for RoomKey {
    fn from(id: RoomId) -> Self {
        Self::Id(id)
    }
}

impl From<Subject> for RoomKey {
    fn from(subject: Subject) -> Self {
        Self::Subject(subject)
    }
}

impl From<&Subject> for RoomKey {
    fn from(subject: &Subject) -> Self {
        Self::Subject(subject.clone())
    }
}

impl RoomKey {
    pub(crate) fn wire(&self) -> v1::RoomRef {
        let room = match self {
            Self::Id(id) => room_ref::Room::RoomId(id.to_bytes()),
            Self::Subject(subject) => room_ref::Room::Subject(subject.as_str().into()),
        };
        v1::RoomRef { room: Some(room) }
    }

    pub(super) fn as_subject(&self) -> Option<&Subject> {
        match self {
            Self::Id(_) => None,
            Self::Subject(subject) => Some(subject),
        }
    }

    /// Returns whether `message` belongs to this room, according to the node that delivered it.
    pub(crate) fn is_of(&self, message: &Received) -> bool {
        match self {
            Self::Id(id) => *id == message.room_id,
            Self::Subject(subject) => subject.as_str() == &*message.subject,
        }
    }
}

/// The point up to which a purge deletes a room's entries. It identifies the oldest entry that is kept. A file whose
/// message is kept also keeps its earlier parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeBefore {
    /// Keeps the entries from this sequence on. To delete everything, pass the room's newest sequence plus one.
    Sequence(Sequence),
    /// Keeps the entries stored at or after this time, by the cluster's clock, in milliseconds since the Unix epoch.
    TimeMs(u64),
}

/// The settings of a room: its [`RoomPolicy`], and further options that are not part of the policy.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct RoomSettings {
    /// How the room treats messages, such as whether it encrypts and stores them, and for how long.
    pub policy: RoomPolicy,
    /// Whether the room is a work queue, which deletes each message once every consumer has acknowledged it.
    /// With `None`, a new room is no work queue, and an existing room stays as it is.
    pub until_acked: Option<bool>,
    /// Whether the nodes store the keys of an encrypted room, encrypted for each member, so that a member's identity
    /// suffices to read it. Otherwise keys travel only in letters from device to device, which gives forward secrecy
    /// but needs a lasting key store. `None`: a new room uses keyrings once every node supports them, and an existing
    /// one stays as it is.
    pub keyrings: Option<bool>,
    /// Whether users with a publish grant may write to a room with keyrings as guests, who cannot read it. `None`: a
    /// new room takes no guests, and an existing one stays as it is.
    pub guests: Option<bool>,
    /// The time for which the room remembers a [message id](crate::MessageId), from two minutes to a day. A shorter time
    /// lets the room take more ids a second, and also applies to the ids that it has. `None`: a new room remembers ids
    /// for a day, and an existing one stays as it is.
    pub id_window: Option<Duration>,
    /// Whether a new room is created without the spare admin: the root's user, who by default is a second admin of new
    /// rooms and can read them. It has no effect on an existing room.
    pub private: bool,
    /// Whether a new encrypted room is the copy of one that remembers ids which were stored readable.
    #[doc(hidden)]
    pub has_readable_ids: bool,
}

impl RoomSettings {
    /// The default settings with this policy.
    pub fn new(policy: RoomPolicy) -> Self {
        Self {
            policy,
            until_acked: None,
            keyrings: None,
            guests: None,
            id_window: None,
            private: false,
            has_readable_ids: false,
        }
    }

    /// Sets whether the room is a work queue. See [`until_acked`](Self#structfield.until_acked).
    pub fn until_acked(self, until_acked: bool) -> Self {
        Self { until_acked: Some(until_acked), ..self }
    }

    /// Sets whether the nodes store the room's keys, encrypted for its members. See
    /// [`keyrings`](Self#structfield.keyrings).
    pub fn keyrings(self, keyrings: bool) -> Self {
        Self { keyrings: Some(keyrings), ..self }
    }

    /// Sets whether users who are not members may publish as guests. See [`guests`](Self#structfield.guests).
    pub fn guests(self, guests: bool) -> Self {
        Self { guests: Some(guests), ..self }
    }

    /// Sets the time for which the room remembers a message id. See [`id_window`](Self#structfield.id_window).
    pub fn id_window(self, window: Duration) -> Self {
        Self { id_window: Some(window), ..self }
    }

    /// Returns the chosen id window in milliseconds, as a roster event has it.
    #[doc(hidden)]
    pub fn id_window_ms(&self) -> Option<u64> {
        self.id_window.map(|window| u64::try_from(window.as_millis()).unwrap_or(u64::MAX))
    }

    /// Sets whether a new room is created without the spare admin, who could read it. See
    /// [`private`](Self#structfield.private).
    pub fn private(self, private: bool) -> Self {
        Self { private, ..self }
    }

    /// Checks that the settings fit together, for a new room or as a change of the room `before`. Creating or changing
    /// a room makes the same check. Nothing is sent.
    ///
    /// # Errors
    /// `INVALID`, with the settings that contradict each other.
    #[doc(hidden)]
    pub fn check(&self, before: Option<&v1::Room>) -> Result<(), Error> {
        if self.keyrings == Some(true) && !self.policy.encrypt {
            let message = "a plaintext room has no keys; encrypt the room, or do not ask for keyrings";
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        if self.policy.sign && self.policy.encrypt {
            let message = "only a plaintext room can be signed, as encryption already proves the sender";
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        if let Some(window) = self.id_window {
            check_id_window(window, self.policy.persist).map_err(|reject| Error::from_reject(&reject))?;
        }

        let until_acked = self.until_acked.unwrap_or(before.is_some_and(|room| room.until_acked));
        let keyrings = self.keyrings.unwrap_or(before.is_none_or(|room| room.keyrings));
        let guests = self.guests.unwrap_or(before.is_some_and(|room| room.guests));
        if guests && !(self.policy.encrypt && keyrings) {
            let message = "only an encrypted room with keyrings can take guests; use keyrings, or turn guests off. In a \
                           plaintext room, a publish grant is enough";
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        let conflicts = self.policy.encrypt && self.policy.share_history && until_acked && !keyrings;
        // A room that has this conflict already can still be changed in other ways.
        let conflicted = before
            .is_some_and(|room| room.policy.is_some_and(|old| old.share_history) && room.until_acked && !room.keyrings);
        if conflicts && !conflicted {
            let message = "a forward-secret room shares its history as a file of keys, but a work queue (`--retain \
                           work`) would delete it; use keyrings, or give up either the shared history or the work \
                           retention";
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Ok(())
    }
}

/// The result of creating a room.
#[derive(Clone, Debug, PartialEq)]
pub struct CreatedRoom {
    /// The room's description.
    pub room: v1::Room,
    /// True if this call created the room, and false if an earlier attempt had already created it.
    pub created: bool,
}

unary!(create, "RoomService/CreateRoom", v1::CreateRoomRequest, v1::CreateRoomResponse);
unary!(read get_room, "RoomService/GetRoom", v1::GetRoomRequest, v1::GetRoomResponse);
unary!(read rooms_page, "RoomService/ListRooms", v1::ListRoomsRequest, v1::ListRoomsResponse);
unary!(read members_page, "RoomService/ListMembers", v1::ListMembersRequest, v1::ListMembersResponse);
unary!(read read_roster, "RoomService/ReadRoster", v1::ReadRosterRequest, v1::ReadRosterResponse);
unary!(purge, "RoomService/PurgeRoom", v1::PurgeRoomRequest, v1::PurgeRoomResponse);
unary!(read fetch_range, "MessageService/FetchRange", v1::FetchRangeRequest, v1::FetchRangeResponse);

#[compiled_once]
impl Client {
    /// Creates a room with the caller as its first admin.
    #[doc(hidden)]
    pub async fn create_room(&self, subject: &Subject, policy: RoomPolicy) -> Result<CreatedRoom, Error> {
        self.create_room_with(subject, RoomSettings::new(policy)).await
    }

    /// Creates a room with these settings. The field `keyrings` of the returned room says whether the room uses
    /// keyrings.
    ///
    /// The [spare admin](Self::spare_admin) joins in the same step, unless the room is private, forward-secret or for an
    /// agent's answers.
    #[doc(hidden)]
    pub async fn create_room_with(&self, subject: &Subject, settings: RoomSettings) -> Result<CreatedRoom, Error> {
        check_settings(&format!("create room {subject}"), &settings, None)?;
        self.root_for_room(subject, settings.policy).await?;
        let RoomSettings { policy, until_acked, keyrings, guests, private, .. } = settings;
        let spare = Box::pin(self.spare_admin_for(subject, &settings)).await?;
        let id = new_room_id(self.core.signing_ms(), random(&self.core.platform));
        let event = RosterEvent {
            room_id: id.to_bytes(),
            op: RosterOp::Create.into(),
            subject_user: self.identity().handle.as_str().into(),
            subject_key_fingerprint: user_key_fingerprint(self.identity().user_key.as_bytes()),
            role: RoomRole::Admin.into(),
            policy: Some(policy),
            until_acked,
            keyrings: keyrings.or(policy.encrypt.then_some(true)),
            guests,
            id_window_ms: settings.id_window_ms(),
            hides_ids: policy.encrypt && !settings.has_readable_ids,
            spare_admin: (private || spare.is_some()).then_some(!private),
            subject: subject.as_str().into(),
            ..RosterEvent::default()
        };
        let (event, actor) = self.sign_event(event).await?;
        let addition = match &spare {
            Some(spare) => Some(Box::pin(self.sign_spare_admin(id, &event, spare)).await?),
            None => None,
        };
        let request = v1::CreateRoomRequest {
            event: Some(event.clone()),
            actor: Some(actor.clone()),
            spare_admin: addition.clone(),
        };
        let answer = self.core.create(&self.core.target(Target::Any), request).await?;

        let room = answer.room.unwrap_or_default();
        if let Some(pins) = self.pins.as_ref().filter(|_| policy.encrypt || policy.sign)
            && !unibus_trust::mutants::is("own-room-unpinned")
        {
            let entry = |event| v1::RosterEntry { event: Some(event), actor: Some(actor.clone()), sequence: 0 };
            let entries = [event].into_iter().chain(addition).map(entry).collect();
            pins.record_creation(id, entries, room.history).await?;
        }
        let room = v1::Room { room_id: id.to_bytes(), subject: subject.to_string(), ..room };
        Ok(CreatedRoom { room, created: answer.created })
    }

    /// Looks up a room that the caller may read.
    #[doc(hidden)]
    pub async fn room(&self, room: impl Into<RoomKey>) -> Result<v1::Room, Error> {
        let request = v1::GetRoomRequest { room: Some(room.into().wire()), leader_only: false };
        let answer = self.core.get_room(&self.core.target(Target::Any), request).await?;
        answer.room.ok_or_else(|| Error::new(ErrorCode::VersionSkew, "get room: the node's response contains no room"))
    }

    /// Returns one page of the rooms that the caller may read, ordered by subject, and the token of the next page. Pass
    /// an empty token for the first page. The returned token is empty after the last page.
    #[doc(hidden)]
    pub async fn list_rooms_page(
        &self,
        filter: Option<&SubjectFilter>,
        page_size: u32,
        page_token: &str,
    ) -> Result<(Vec<v1::Room>, String), Error> {
        let filter = filter.map(|filter| filter.as_str().to_owned()).unwrap_or_default();
        let request = v1::ListRoomsRequest { filter, page_size, page_token: page_token.into() };
        let page = self.core.rooms_page(&self.core.target(Target::Any), request).await?;
        Ok((page.rooms, page.next_page_token))
    }

    /// Returns all rooms that match `filter` and that the caller may read, ordered by subject.
    pub async fn list_rooms(&self, filter: Option<&SubjectFilter>) -> Result<Vec<v1::Room>, Error> {
        list_all(|token| async move { self.list_rooms_page(filter, PAGE_MAX, &token).await }).await
    }

    /// Returns all members of a room, ordered by handle.
    #[doc(hidden)]
    pub async fn members(&self, room: impl Into<RoomKey>) -> Result<Vec<v1::RoomMember>, Error> {
        let room = &room.into().wire();
        list_all(|page_token| async move {
            let request = v1::ListMembersRequest { room: Some(room.clone()), page_size: PAGE_MAX, page_token };
            let page = self.core.members_page(&self.core.target(Target::Any), request).await?;
            Ok((page.members, page.next_page_token))
        })
        .await
    }

    /// Returns up to 1,000 signed events of a room's roster, starting at `from_height`. The creation has height 0.
    #[doc(hidden)]
    pub async fn roster(&self, room: impl Into<RoomKey>, from_height: u64) -> Result<Vec<v1::RosterEntry>, Error> {
        Ok(self.read_roster(room.into(), from_height, 0).await?.entries)
    }

    /// Fetches a page of a room's membership events, like [`roster`](Self::roster). Also returns up to 1,000 changes of
    /// the room's key generation (epoch) that no membership event has caused, starting at `from_epoch`.
    pub(crate) async fn read_roster(
        &self,
        room: RoomKey,
        from_height: u64,
        from_epoch: u64,
    ) -> Result<v1::ReadRosterResponse, Error> {
        let request = v1::ReadRosterRequest { room: Some(room.wire()), from_height, page_size: PAGE_MAX, from_epoch };
        let page = self.core.read_roster(&self.core.target(Target::Any), request).await?;
        self.notice_access(page.access.as_ref()).await?;
        Ok(page)
    }

    /// Fetches up to `count_max` entries of a room, starting at `from_sequence`. Nothing is decrypted.
    #[doc(hidden)]
    pub async fn fetch(
        &self,
        room: impl Into<RoomKey>,
        from_sequence: u64,
        count_max: u32,
    ) -> Result<v1::FetchRangeResponse, Error> {
        let request = v1::FetchRangeRequest { room: Some(room.into().wire()), from_sequence, count_max, page: None };
        self.core.fetch_range(&self.core.target(Target::Any), request).await
    }

    /// Adds a member under the user key that the cluster reports for that user. Fails with `FORBIDDEN` unless the key
    /// is certified for the user, or was verified on this device.
    #[doc(hidden)]
    pub async fn add_member(
        &self,
        room: impl Into<RoomKey>,
        user: &Handle,
        role: RoomRole,
    ) -> Result<v1::AppendRosterResponse, Error> {
        if self.find_root().await?.is_none() {
            return Box::pin(self.add_plaintext_member(room.into(), user, role)).await;
        }
        let fingerprint = Box::pin(self.fetch_signable_fingerprint(user)).await?;
        self.add_known_member(room, user, role, fingerprint).await
    }

    /// Adds a member under an uncertified key, in a cluster without a root. It refuses an encrypted or signed room itself,
    /// because a node could report a root by the time that the event is signed.
    async fn add_plaintext_member(
        &self,
        room: RoomKey,
        user: &Handle,
        role: RoomRole,
    ) -> Result<v1::AppendRosterResponse, Error> {
        let fingerprint = sha256(&self.device_list(user).await?.user_key);
        if let Some(pins) = &self.pins
            && pins.doubts_key(user, fingerprint).await?
        {
            return Err(no_root_error());
        }
        let change = |chain: &RosterChain| {
            (!chain.policy.encrypt && !chain.policy.sign).then(|| addition_event(user, role, fingerprint))
        };
        self.append_optional_event(&room, room.as_subject(), change).await?.ok_or_else(no_root_error)
    }

    /// Adds a member under the user key whose SHA-256 is `fingerprint`. The nodes refuse the change if the user has
    /// another key.
    #[doc(hidden)]
    pub async fn add_known_member(
        &self,
        room: impl Into<RoomKey>,
        user: &Handle,
        role: RoomRole,
        fingerprint: [u8; 32],
    ) -> Result<v1::AppendRosterResponse, Error> {
        let room = room.into();
        let add = || self.append_roster_event(room.clone(), |_| addition_event(user, role, fingerprint));
        let exists = match add().await {
            Err(error) if error.code == ErrorCode::AlreadyExists => error,
            added => return added,
        };
        // The opening of a restored cluster has barred a member who is in the roster, and whom the nodes do not list.
        let is_restored = self.core.history.load(std::sync::atomic::Ordering::Relaxed) > 0;
        if !is_restored || self.members(room.clone()).await?.iter().any(|member| member.user == user.as_str()) {
            return Err(exists);
        }
        Box::pin(self.remove_member(room.clone(), user)).await?;
        add().await.map_err(Error::after_partial_effect)
    }

    /// Removes a member, who can no longer read or publish in the room.
    #[doc(hidden)]
    pub async fn remove_member(
        &self,
        room: impl Into<RoomKey>,
        user: &Handle,
    ) -> Result<v1::AppendRosterResponse, Error> {
        self.append_roster_event(room.into(), |_| RosterEvent {
            op: RosterOp::Remove.into(),
            ..roster_event_about(user)
        })
        .await
    }

    /// Changes a member's role.
    pub async fn set_member_role(
        &self,
        room: impl Into<RoomKey>,
        user: &Handle,
        role: RoomRole,
    ) -> Result<v1::AppendRosterResponse, Error> {
        let change = |_| RosterEvent { op: RosterOp::Role.into(), role: role.into(), ..roster_event_about(user) };
        self.append_roster_event(room.into(), change).await
    }

    /// Removes a room with all its messages. Its readers and publishers fail with `ROOM_CLOSED`, and the subject
    /// becomes free. This device signs the removal, so that members can tell it from a node's false claim.
    #[doc(hidden)]
    pub async fn remove_room(&self, room: impl Into<RoomKey>) -> Result<(), Error> {
        self.append_roster_event(room.into(), removal_event).await.map(drop)
    }

    /// Removes the room `id`, which a lookup of `subject` has returned. Unlike [`remove_room`](Self::remove_room), it
    /// verifies both, so it cannot remove a newer room with the same subject, or another room whose id a lying node has
    /// returned.
    #[doc(hidden)]
    pub async fn remove_room_with_id(&self, subject: &Subject, id: RoomId) -> Result<(), Error> {
        self.append_event_checking_subject(&id.into(), Some(subject), removal_event).await.map(drop)
    }

    /// Deletes a room's entries before a sequence or a time, for all readers. Returns the room's description after the
    /// purge.
    ///
    /// An admin of the cluster may purge any room. The audit log records it unless the admin may manage that room.
    pub async fn purge_room(&self, room: impl Into<RoomKey>, before: PurgeBefore) -> Result<v1::Room, Error> {
        Ok(self.purge_and_count(room.into(), before).await?.room.unwrap_or_default())
    }

    /// Like [`purge_room`](Self::purge_room), but returns the node's whole answer.
    #[compiled_once]
    pub(crate) async fn purge_and_count(
        &self,
        room: RoomKey,
        before: PurgeBefore,
    ) -> Result<v1::PurgeRoomResponse, Error> {
        let before = match before {
            PurgeBefore::Sequence(sequence) => v1::purge_room_request::Before::Sequence(sequence.0),
            PurgeBefore::TimeMs(time_ms) => v1::purge_room_request::Before::TimeMs(time_ms),
        };
        let request = v1::PurgeRoomRequest { room: Some(room.wire()), before: Some(before) };
        self.core.purge(&self.core.target(Target::Any), request).await
    }

    /// Removes the caller from a room's members.
    pub async fn leave_room(&self, room: impl Into<RoomKey>) -> Result<v1::AppendRosterResponse, Error> {
        let change = |_| RosterEvent { op: RosterOp::Leave.into(), ..roster_event_about(&self.identity().handle) };
        self.append_roster_event(room.into(), change).await
    }

    /// Changes a room's policy with `change`, which is called again if a concurrent change came first. A work queue
    /// remains a work queue.
    #[doc(hidden)]
    pub async fn update_room_policy(
        &self,
        room: impl Into<RoomKey>,
        change: impl Fn(RoomPolicy) -> RoomPolicy,
    ) -> Result<v1::AppendRosterResponse, Error> {
        self.change_settings(room.into(), |settings| RoomSettings::new(change(settings.policy))).await
    }

    /// Changes a room's settings with `change`, which gets the current policy and may be called several times.
    pub async fn update_room_with(
        &self,
        room: impl Into<RoomKey>,
        change: impl Fn(RoomSettings) -> RoomSettings,
    ) -> Result<v1::AppendRosterResponse, Error> {
        let room = room.into();
        let before = self.room(room.clone()).await?;
        let wanted = change(RoomSettings::new(before.policy.unwrap_or_default()));
        check_settings(&format!("change room {}", before.subject), &wanted, Some(&before))?;
        self.change_settings(room, change).await
    }

    async fn change_settings(
        &self,
        room: RoomKey,
        change: impl Fn(RoomSettings) -> RoomSettings,
    ) -> Result<v1::AppendRosterResponse, Error> {
        let change = |policy| {
            let settings = change(RoomSettings::new(policy));
            let RoomSettings { policy, until_acked, keyrings, guests, .. } = settings;
            RosterEvent {
                op: RosterOp::Policy.into(),
                policy: Some(policy),
                until_acked,
                keyrings,
                guests,
                id_window_ms: settings.id_window_ms(),
                ..RosterEvent::default()
            }
        };
        self.append_roster_event(room, change).await
    }
}

/// Refuses settings that contradict each other, or those of the room `before` the change.
fn check_settings(step: &str, settings: &RoomSettings, before: Option<&v1::Room>) -> Result<(), Error> {
    settings.check(before).map_err(|error| Error::new(error.code, format!("{step}: {}", error.message)))
}

/// Creates a room id that begins with the current time, like a UUIDv7 (RFC 9562, section 5.7). Nodes sort their stored
/// rows by room id, so the rows of new rooms are then written next to each other.
fn new_room_id(now_ms: u64, mut random: [u8; 16]) -> RoomId {
    random[..6].copy_from_slice(&now_ms.to_be_bytes()[2..]);
    RoomId(random)
}

/// Returns whether, according to the nodes, the caller is a guest of an encrypted room, who may publish but not read.
pub(crate) fn is_guest_in(room: &v1::Room) -> bool {
    room.guests && room.own_role() == RoomRole::Unspecified
}

fn addition_event(user: &Handle, role: RoomRole, fingerprint: [u8; 32]) -> RosterEvent {
    RosterEvent {
        op: RosterOp::Add.into(),
        role: role.into(),
        subject_key_fingerprint: Bytes::copy_from_slice(&fingerprint),
        ..roster_event_about(user)
    }
}

fn removal_event(_: RoomPolicy) -> RosterEvent {
    RosterEvent { op: RosterOp::Close.into(), ..RosterEvent::default() }
}

fn roster_event_about(user: &Handle) -> RosterEvent {
    RosterEvent { subject_user: user.as_str().into(), ..RosterEvent::default() }
}

fn user_key_fingerprint(user_key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&sha256(user_key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rooms_are_ordered_by_when_they_were_made() {
        let at = 1_797_000_000_000;
        let ids = [
            new_room_id(at, [0xff; 16]),
            new_room_id(at + 1, [0; 16]),
            new_room_id(at + 1, [1; 16]),
            new_room_id(at + 256, [0; 16]),
        ];
        assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
    }
}
