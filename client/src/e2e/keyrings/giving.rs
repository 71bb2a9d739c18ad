//! Shares stored keyrings with more readers: a new device of this user, or a member of a room. The keyrings of messages
//! are shared only when the user asks for it, and never because a node does.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::limits::WRAPS_PER_REQUEST_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AddWrapsRequest, FindMissingWrapsRequest, ListKeyringsRequest, MissingWraps, Room, Signed};
use unibus_trust::{ReaderKey, Roster, VerifiedDevices};

use super::Keyrings;
use super::keyring::{Keyring, KeyringWrapper, LockedKeyring};
use crate::rpc::rooms::is_guest_in;
use crate::transport::nodes::Target;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, ErrorCode, RoomKey};

/// The result of sharing this device's keyrings with another device of the same user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SharedKeyrings {
    /// The number of the user's rooms that keep their encryption keys on the nodes, in keyrings.
    pub rooms: usize,
    /// Number of keyrings that the device was given.
    pub keyrings: usize,
    /// The number of keyrings that the user is entitled to, but that this device cannot decrypt and so could not share.
    /// Another device of the user may be able to share them.
    pub unreadable: usize,
}

/// The result of sharing the encryption keys for a room's key-value entries, locks and schedules with the members who
/// lack them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SharedState {
    /// Number of keyrings that were given, counted once for each device.
    pub given: usize,
    /// The number of keyrings that some device lacks, and that this device could not share, because it cannot open them
    /// itself. Another device may be able to.
    pub unreadable: usize,
    /// The members from whom keys are withheld, because a restore of the cluster has undone their removal, their user
    /// key was replaced, or they have no active device. The list is filled only if some device still lacks a keyring
    /// that this device has.
    pub excluded: Vec<Handle>,
}

/// The result of giving keys to a user who has regained access.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct ReturnedKeys {
    /// The subjects of the rooms in which the user was given the keys.
    pub shared: Vec<String>,
    /// The rooms in which the user may still lack keys, each with the reason.
    pub left: Vec<(String, Error)>,
}

/// A cursor for reading the keyrings of a room, one page at a time.
pub(crate) struct KeyringCursor {
    room: RoomId,
    after: Option<[u8; 32]>,
    /// The key of this user's invitation. If set, the cursor also opens keyrings whose secret was encrypted for that
    /// key.
    invitation: Option<SigningKey>,
    /// For each keyring that this device has failed to decrypt so far, the hash of the room's newest membership event
    /// at the time when the keyring was made.
    pub(super) unopened_roster_events: Vec<[u8; 32]>,
    /// The devices to which the keyrings go, if those that this device has given to all of them before are left out.
    unless_given_to: Option<Vec<Bytes>>,
    /// The number of keyrings that the nodes have left out so far.
    left_out: usize,
}

impl KeyringCursor {
    /// Creates a cursor at the room's first keyring.
    pub fn new(room: RoomId) -> Self {
        Self {
            room,
            after: None,
            invitation: None,
            unopened_roster_events: Vec::new(),
            unless_given_to: None,
            left_out: 0,
        }
    }

    /// Creates a cursor with which no keyring is given to the same readers twice. A member who returns to a room then
    /// costs only the keyrings that were made meanwhile.
    pub fn without_repeats(room: RoomId) -> Self {
        Self { unless_given_to: Some(Vec::new()), ..Self::new(room) }
    }
}

/// Returns the hash of the event that was the newest in the room's membership history (roster) when `keyring` was made.
pub(crate) fn roster_event_of(keyring: &Keyring) -> [u8; 32] {
    keyring.terms().roster_hash[..].try_into().unwrap_or_default()
}

/// Returns whether `user` is a member now, and also was one right after the roster event with the hash `event`. The
/// user key must be the same at both times, unless `earlier_key` is set.
fn is_and_was_member(roster: &Roster, user: &Handle, event: &[u8; 32], earlier_key: bool) -> bool {
    let Some((_, current)) = roster.role_and_key_at(user.as_str(), u64::MAX) else { return false };
    roster.member_key_after(user, event).is_some_and(|key| earlier_key || key == current)
}

impl Keyrings {
    /// Fetches the next page of keyrings, and returns those that this device can open. Returns `None` after the last
    /// page.
    pub(crate) async fn fetch_next_keyrings(&self, cursor: &mut KeyringCursor) -> Result<Option<Vec<Keyring>>, Error> {
        let after = cursor.after.map(|id| Bytes::copy_from_slice(&id)).unwrap_or_default();
        let room = Some(RoomKey::from(cursor.room).wire());
        let unless_given_to = cursor.unless_given_to.clone().unwrap_or_default();
        let core = &self.client.core;
        let request = ListKeyringsRequest { room, after, unless_given_to };
        let answer = core.keyrings_list(&core.target(Target::Any), request).await?;
        cursor.left_out = cursor.left_out.saturating_add(answer.left_out as usize);
        let page = answer.keyrings;
        let last = page.last().and_then(|stored| stored.keyring.as_ref()).map(|signed| signed.payload_hash());
        if last <= cursor.after {
            return Ok(None);
        }
        cursor.after = last;

        let mut keyrings = Vec::new();
        for stored in &page {
            let unlocked = match &cursor.invitation {
                Some(key) => LockedKeyring::verify(self.client.cluster_id(), stored)
                    .and_then(|locked| locked.unlock_with_invitation(self.client.identity(), key, &stored.wraps)),
                None => self.unlock_keyring(stored).await?.ok(),
            };
            match unlocked {
                // A node must not make this device pass on the keyring of another room.
                Some(keyring) => keyrings.extend((keyring.locked.verified.room == cursor.room).then_some(keyring)),
                None => {
                    let signed =
                        stored.keyring.as_ref().and_then(|it| it.decode_unverified::<unibus_proto::v1::Keyring>().ok());
                    let terms = signed.and_then(|keyring| keyring.terms).unwrap_or_default();
                    cursor.unopened_roster_events.extend(<[u8; 32]>::try_from(&terms.roster_hash[..]));
                }
            }
        }
        Ok(Some(keyrings))
    }

    /// Shares each of a room's keyrings for which `is_chosen` is true, by storing a copy of its secret that is
    /// encrypted for each of `readers`. Returns the number of those keyrings, with any that the cursor has left out.
    pub(crate) async fn give_chosen_keyrings(
        &self,
        cursor: &mut KeyringCursor,
        readers: &[ReaderKey],
        is_chosen: impl Fn(&Keyring) -> bool,
    ) -> Result<usize, Error> {
        if let Some(devices) = &mut cursor.unless_given_to {
            *devices = readers.iter().map(|reader| reader.device.to_bytes()).collect();
        }
        let mut given: usize = 0;
        while let Some(mut keyrings) = self.fetch_next_keyrings(cursor).await? {
            keyrings.retain(&is_chosen);
            given += keyrings.len();
            self.give_keyrings(cursor.room, &keyrings, readers).await?;
        }
        Ok(given.saturating_add(cursor.left_out))
    }

    /// Stores a copy of each keyring's secret that is encrypted for each of `readers`.
    pub(super) async fn give_keyrings(
        &self,
        room: RoomId,
        keyrings: &[Keyring],
        readers: &[ReaderKey],
    ) -> Result<(), Error> {
        let wrapper = KeyringWrapper::new(self.client.identity());
        for part in keyrings.chunks((WRAPS_PER_REQUEST_MAX / readers.len().max(1)).max(1)) {
            let pairs = part.iter().flat_map(|keyring| readers.iter().map(move |reader| (keyring, reader)));
            let wraps = pairs.filter_map(|(keyring, reader)| wrapper.wrap(keyring, reader)).collect();
            let room = Some(RoomKey::from(room).wire());
            self.client.add_wraps(AddWrapsRequest { room, wraps, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Returns this device as a reader of keyrings.
    pub(super) fn own_reader_key(&self) -> ReaderKey {
        let identity = self.client.identity();
        let user = identity.handle.clone();
        ReaderKey { user, device: identity.device_id(), key: identity.curve25519_key(), expires_ms: 0 }
    }

    /// Gives another device of this user every keyring that this device can open, in all rooms, so that the other
    /// device can read messages from before it was added.
    pub(crate) async fn share_keyrings(&self, device: DeviceId) -> Result<SharedKeyrings, Error> {
        let sibling = [self.fetch_own_device_reader_key(device).await?];
        let own = &self.client.identity().handle;
        let fingerprint = sha256(self.client.identity().user_key.as_bytes());
        let mut shared = SharedKeyrings::default();
        for room in self.client.list_rooms(None).await? {
            let Some((id, rooms)) = self.verify_room_with_keyrings(&room).await? else { continue };
            let mut cursor = KeyringCursor::new(id);
            match self.give_chosen_keyrings(&mut cursor, &sibling, |_| true).await {
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => continue,
                given => shared.keyrings += given?,
            }
            let was_member = |head: &&[u8; 32]| rooms[id].member_key_after(own, head) == Some(fingerprint);
            shared.unreadable += cursor.unopened_roster_events.iter().filter(was_member).count();
            shared.rooms += usize::from(rooms[id].may_have_keyrings());
        }
        Ok(shared)
    }

    /// Verifies a room from a listing, like [`verify_listed_encrypted`](Verifier::verify_listed_encrypted). Also returns
    /// `None` if the room cannot have keyrings (keys stored on the nodes), or if this user may not read them.
    pub(crate) async fn verify_room_with_keyrings(
        &self,
        room: &Room,
    ) -> Result<Option<(RoomId, VerifiedRooms)>, Error> {
        if !room.policy.is_some_and(|policy| policy.encrypt) || is_guest_in(room) {
            return Ok(None);
        }
        Ok(self.verifier.verify_listed_encrypted(room).await?.filter(|(id, rooms)| rooms[*id].may_have_any_keyring()))
    }

    /// Shares the keyrings that encrypt a room's key-value entries, locks and schedules with the devices that lack
    /// them. The nodes report which device lacks which keyring, but only verified readers of the room get one, so a
    /// lying node cannot obtain a keyring for an outsider.
    pub(crate) async fn share_state(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<SharedState, Error> {
        Box::pin(self.share_state_with(rooms, room, None)).await
    }

    /// Like [`share_state`](Self::share_state). With `only`, it serves just that member, at a cost that does not depend on
    /// the number of the others.
    pub(crate) async fn share_state_with(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        only: Option<&Handle>,
    ) -> Result<SharedState, Error> {
        let mut shared = SharedState::default();
        if !rooms[room].may_have_any_keyring() {
            return Ok(shared);
        }
        let core = &self.client.core;
        let only_user = only.map(Handle::to_string).unwrap_or_default();
        let mut request = FindMissingWrapsRequest { room_id: room.to_bytes(), after: Bytes::new(), only_user };
        let mut readers = None;
        loop {
            let page = core.find_missing_wraps(&core.target(Target::Any), request.clone()).await?.keyrings;
            let last = page.last().and_then(|it| it.keyring.as_ref()?.keyring.as_ref()).map(Signed::payload_hash);
            let Some(last) = last.filter(|last| last[..] > request.after[..]) else { return Ok(shared) };
            request.after = Bytes::copy_from_slice(&last);

            for MissingWraps { keyring, device_ids } in page {
                let Ok(keyring) = self.unlock_keyring(&keyring.unwrap_or_default()).await? else {
                    shared.unreadable += 1;
                    continue;
                };
                let readers = match &mut readers {
                    Some(readers) => readers,
                    None => readers.insert(match only {
                        Some(user) => self.verifier.read_readers_of(rooms, room, user).await?,
                        None => self.verifier.read_audience(rooms, room).await?.state_readers,
                    }),
                };
                // A roster without the keyring's event may lack a removal that came before it.
                let is_known = rooms[room].contains(&roster_event_of(&keyring));
                if !(keyring.terms().is_for_state && keyring.locked.verified.room == room && is_known) {
                    continue;
                }
                let wrapper = KeyringWrapper::new(self.client.identity());
                let lacking = readers.iter().filter(|reader| device_ids.iter().any(|id| id[..] == reader.device.0[..]));
                let wraps: Vec<_> = lacking.filter_map(|reader| wrapper.wrap(&keyring, reader)).collect();
                shared.given += wraps.len();
                if only.is_none() && wraps.len() < device_ids.len() && shared.excluded.is_empty() {
                    let members = rooms[room].members().into_iter().map(|(user, _)| user);
                    shared.excluded = members.filter(|user| readers.iter().all(|it| it.user != *user)).collect();
                }
                for part in wraps.chunks(WRAPS_PER_REQUEST_MAX) {
                    let room = Some(RoomKey::from(room).wire());
                    self.client.add_wraps(AddWrapsRequest { room, wraps: part.to_vec(), ..Default::default() }).await?;
                }
            }
        }
    }

    /// Shares a room's keyrings with an invited user who has not joined yet, by encrypting them for the invitation's
    /// key. This covers the keyrings of the room's state and of its shared history.
    pub(crate) async fn give_keyrings_to_invitee(&self, room: &Room, user: &Handle) -> Result<(), Error> {
        let Some((id, mut rooms)) = self.verify_room_with_keyrings(room).await? else { return Ok(()) };
        self.share_state(&mut rooms, id).await?;
        self.give_keyrings_to_member(&mut rooms, &mut KeyringCursor::new(id), user, false).await.map(drop)
    }

    /// Opens the keyrings that were encrypted for this user's invitation key, and stores copies that are encrypted for
    /// this device.
    pub(crate) async fn take_invitation_keyrings(&self, room: RoomId, invitation: &SigningKey) -> Result<(), Error> {
        let mut cursor = KeyringCursor { invitation: Some(invitation.clone()), ..KeyringCursor::new(room) };
        self.give_chosen_keyrings(&mut cursor, &[self.own_reader_key()], |_| true).await.map(drop)
    }

    /// Gives a reinstated user the encryption keys for stored values, for schedules, and for the messages from their
    /// time as a member. It covers all rooms with keyrings that the user shares with the caller. Repeating it is
    /// harmless. For a user with a new key, see [`Unibus::readmit`](crate::Unibus::readmit).
    pub(crate) async fn share_with_returned(&self, user: &Handle) -> Result<ReturnedKeys, Error> {
        let mut keys = ReturnedKeys::default();
        for room in self.client.list_rooms(None).await? {
            match Box::pin(self.give_keyrings_to_reinstated(&room, user)).await {
                Ok(true) => keys.shared.push(room.subject),
                Ok(false) => {}
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => keys.left.push((room.subject, error)),
            }
        }
        Ok(keys)
    }

    /// Gives a reinstated user the keyrings of one room. Returns false if its messages have none, or the user is not
    /// a member.
    async fn give_keyrings_to_reinstated(&self, room: &Room, user: &Handle) -> Result<bool, Error> {
        let Some((id, mut rooms)) = self.verify_room_with_keyrings(room).await? else { return Ok(false) };
        if rooms[id].role_and_key_at(user.as_str(), u64::MAX).is_none() {
            return Ok(false);
        }
        if !rooms[id].may_have_keyrings() {
            return self.share_state(&mut rooms, id).await.map(|_| false);
        }
        let subject = &room.subject;
        let mut cursor = KeyringCursor::new(id);
        let (_, readers) = self.give_keyrings_to_member(&mut rooms, &mut cursor, user, false).await?;
        if readers == 0 {
            let message = format!(
                "{user} has no active device under the user key that the room has recorded; ask an admin of {subject} to \
                 run: unibusctl user readmit {user} --key {user}.pub"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        self.share_state(&mut rooms, id).await?;

        let roster = &rooms[id];
        if cursor.unopened_roster_events.iter().any(|head| is_and_was_member(roster, user, head, false)) {
            let message = format!(
                "this device lacks some keys from the membership of {user}; if {user} misses messages, ask an earlier member \
                 to run: unibusctl room member share {subject} {user}"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        Ok(true)
    }

    /// Returns another active device of this user as a reader, after verifying it against the user's signed device
    /// list.
    async fn fetch_own_device_reader_key(&self, device: DeviceId) -> Result<ReaderKey, Error> {
        let identity = self.client.identity();
        let known = self.verifier.load_user_pins([&identity.handle]).await?;
        let answer = self.client.device_list(&identity.handle).await?;
        let now_ms = self.client.core.platform.wall_ms();
        let devices =
            VerifiedDevices::read_one(self.client.cluster_id(), identity.handle.clone(), &answer, device, now_ms)?;
        let devices = devices.filter(|devices| devices.fingerprint == sha256(identity.user_key.as_bytes()));
        let mut readers = Vec::new();
        if let Some(mut devices) = devices {
            let replaced = self.verifier.replaced_key(&identity.handle).await?;
            self.verifier.check_and_pin_users(&known, std::slice::from_mut(&mut devices), replaced.as_ref()).await?;
            readers = devices.readers(identity.user_key.as_bytes())?;
        }
        readers.into_iter().find(|reader| reader.device == device).ok_or_else(|| {
            let message = format!(
                "share keyrings: device {device} is not an active device of {}; to see the devices, run: unibusctl device list",
                identity.handle
            );
            Error::new(ErrorCode::DeviceNotFound, message)
        })
    }

    /// Gives a member the keyrings that they may read: those from their time as a member, and those that the room
    /// shares as history or as waiting jobs. `earlier_key` includes memberships under a user key that was replaced. Returns the number of
    /// keyrings, and the number of the member's readers.
    pub(crate) async fn give_keyrings_to_member(
        &self,
        rooms: &mut VerifiedRooms,
        cursor: &mut KeyringCursor,
        user: &Handle,
        earlier_key: bool,
    ) -> Result<(usize, usize), Error> {
        let room = cursor.room;
        let readers = self.verifier.read_readers_of(rooms, room, user).await?;
        let roster: &Roster = &rooms[room];
        if readers.is_empty() {
            return Ok((0, 0));
        }
        let may_read = |keyring: &Keyring| {
            let head = roster_event_of(keyring);
            is_and_was_member(roster, user, &head, earlier_key) || roster.shares_keyring_after(&head)
        };
        let given = self.give_chosen_keyrings(cursor, &readers, may_read).await?;
        if roster.shares_waiting_jobs() {
            self.report_all_history(room, user).await?;
        }
        Ok((given, readers.len()))
    }

    /// Tells the nodes that `user` was given all keyrings of a room, so that the user's consumers deliver the jobs that
    /// they have set aside.
    pub(super) async fn report_all_history(&self, room: RoomId, user: &Handle) -> Result<(), Error> {
        let room = Some(RoomKey::from(room).wire());
        self.client.add_wraps(AddWrapsRequest { room, wraps: Vec::new(), all_history_for: user.to_string() }).await
    }
}
