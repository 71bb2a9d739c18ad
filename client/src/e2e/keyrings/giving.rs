//! Gives stored keyrings to more readers: to a new device of this user, or to a member of a room. Keyrings of messages
//! are given only when the user asks for it, never because a node does.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_proto::feature::STATE_LEVEL;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::limits::WRAPS_PER_REQUEST_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AddWrapsRequest, FindMissingWrapsRequest, ListKeyringsRequest, MissingWraps, Room, Signed};

use super::keyring::{Giver, Keyring, Locked, Reader};
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::trust::roster::Roster;
use crate::rpc::rooms::is_guest_in;
use crate::transport::nodes::Target;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode, RoomKey};

/// Counts of the keyrings that a device was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SharedKeyrings {
    /// Number of rooms with keyrings.
    pub rooms: usize,
    /// Number of keyrings that the device was given.
    pub keyrings: usize,
    /// Number of keyrings from this user's memberships that the giving device cannot open itself. Another device may.
    pub unreadable: usize,
}

/// The result of giving the keyrings of a room's state to the members who lack them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SharedState {
    /// Number of keyrings that were given, counted once for each device.
    pub given: usize,
    /// Number of keyrings that some device lacks, and that the giving device cannot open itself. Another device may.
    pub unreadable: usize,
    /// The members who are given no keys: their removal was lost in a restore, their user key was replaced, or they have
    /// no active device. It is empty unless some device still lacks a keyring that the giving device has.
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

/// A walk through the keyrings of a room, a page at a time.
pub(in crate::e2e) struct Walk {
    room: RoomId,
    after: Option<[u8; 32]>,
    /// The key of this user's invitation, whose wraps are opened too.
    invitation: Option<SigningKey>,
    /// The roster events of the keyrings that did not open.
    pub unopened: Vec<[u8; 32]>,
}

impl Walk {
    /// A walk from the first keyring on.
    pub fn new(room: RoomId) -> Self {
        Self { room, after: None, invitation: None, unopened: Vec::new() }
    }
}

/// The roster event that a keyring was made under.
pub(in crate::e2e) fn head_of(keyring: &Keyring) -> [u8; 32] {
    keyring.terms().roster_hash[..].try_into().unwrap_or_default()
}

/// Returns whether a current member was one right after an event, with the same user key unless `earlier_key` is set.
fn was_member(roster: &Roster, user: &Handle, event: &[u8; 32], earlier_key: bool) -> bool {
    let Some((_, current)) = roster.standing_at(user.as_str(), u64::MAX) else { return false };
    roster.member_after(user, event).is_some_and(|key| earlier_key || key == current)
}

impl<P: Platform> Sealer<P> {
    /// The keyrings of the next page that this device can open; `None` after the last page.
    pub(in crate::e2e) async fn next_keyrings(&self, walk: &mut Walk) -> Result<Option<Vec<Keyring>>, Error> {
        let after = walk.after.map(|id| Bytes::copy_from_slice(&id)).unwrap_or_default();
        let page =
            self.client.keyrings(ListKeyringsRequest { room: Some(RoomKey::from(walk.room).wire()), after }).await?;
        let last = page.last().and_then(|stored| stored.keyring.as_ref()).map(|signed| signed.payload_hash());
        if last <= walk.after {
            return Ok(None);
        }
        walk.after = last;

        let mut keyrings = Vec::new();
        for stored in &page {
            let unlocked = match &walk.invitation {
                Some(key) => Locked::verify(self.client.cluster_id(), stored)
                    .and_then(|locked| locked.unlock_invited(self.client.identity(), key, &stored.wraps)),
                None => self.unlock(stored).await?.ok(),
            };
            match unlocked {
                // A node must not make this device pass on the keyring of another room.
                Some(keyring) => keyrings.extend((keyring.locked.verified.room == walk.room).then_some(keyring)),
                None => {
                    let signed =
                        stored.keyring.as_ref().and_then(|it| it.decode_unverified::<unibus_proto::v1::Keyring>().ok());
                    let terms = signed.and_then(|keyring| keyring.terms).unwrap_or_default();
                    walk.unopened.extend(<[u8; 32]>::try_from(&terms.roster_hash[..]));
                }
            }
        }
        Ok(Some(keyrings))
    }

    /// Wraps the chosen keyrings of a room for readers, and returns the number of those keyrings.
    pub(in crate::e2e) async fn give(
        &self,
        walk: &mut Walk,
        readers: &[Reader],
        is_chosen: impl Fn(&Keyring) -> bool,
    ) -> Result<usize, Error> {
        let giver = Giver::new(self.client.identity());
        let mut given = 0;
        while let Some(mut keyrings) = self.next_keyrings(walk).await? {
            keyrings.retain(&is_chosen);
            given += keyrings.len();
            for part in keyrings.chunks((WRAPS_PER_REQUEST_MAX / readers.len().max(1)).max(1)) {
                let pairs = part.iter().flat_map(|keyring| readers.iter().map(move |reader| (keyring, reader)));
                let wraps = pairs.filter_map(|(keyring, reader)| giver.wrap(keyring, reader)).collect();
                self.client.add_wraps(AddWrapsRequest { room: Some(RoomKey::from(walk.room).wire()), wraps }).await?;
            }
        }
        Ok(given)
    }

    /// Gives another device of this user every keyring that this device can open, in all rooms, so that it reads the
    /// messages from before it was added. Repeating it is harmless.
    pub async fn share_keyrings(&self, device: DeviceId) -> Result<SharedKeyrings, Error> {
        let sibling = [self.sibling(device).await?];
        let own = &self.client.identity().handle;
        let fingerprint = sha256(self.client.identity().user_key.as_bytes());
        let mut shared = SharedKeyrings::default();
        for room in self.client.list_rooms(None).await? {
            let Some((id, state)) = self.room_with_keyrings(&room).await? else { continue };
            let mut walk = Walk::new(id);
            match self.give(&mut walk, &sibling, |_| true).await {
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => continue,
                given => shared.keyrings += given?,
            }
            let was_member = |head: &&[u8; 32]| state.rosters[&id].member_after(own, head) == Some(fingerprint);
            shared.unreadable += walk.unopened.iter().filter(was_member).count();
            shared.rooms += 1;
        }
        Ok(shared)
    }

    /// Like [`listed_room`](Self::listed_room), but `None` unless nodes may keep keyrings of the room that this user may
    /// read.
    pub(in crate::e2e) async fn room_with_keyrings(&self, room: &Room) -> Result<Option<(RoomId, State)>, Error> {
        if !room.policy.is_some_and(|policy| policy.encrypt) || is_guest_in(room) {
            return Ok(None);
        }
        Ok(self.listed_room(room).await?.filter(|(id, state)| state.rosters[id].may_have_keyrings()))
    }

    /// Gives the keyrings of a room's state to the readers that lack them. The nodes say who lacks which, but the
    /// readers come from the verified audience, so no keyring reaches an outsider.
    pub(in crate::e2e) async fn share_state(&self, state: &mut State, room: RoomId) -> Result<SharedState, Error> {
        let mut shared = SharedState::default();
        if !state.rosters[&room].may_have_keyrings() {
            return Ok(shared);
        }
        let core = &self.client.core;
        let mut request = FindMissingWrapsRequest { room_id: room.to_bytes(), after: Bytes::new() };
        let mut readers = None;
        loop {
            let page = core.find_missing_wraps(&core.target(Target::Any), request.clone()).await?.keyrings;
            let last = page.last().and_then(|it| it.keyring.as_ref()?.keyring.as_ref()).map(Signed::payload_hash);
            let Some(last) = last.filter(|last| last[..] > request.after[..]) else { return Ok(shared) };
            request.after = Bytes::copy_from_slice(&last);

            for MissingWraps { keyring, device_ids } in page {
                let Ok(keyring) = self.unlock(&keyring.unwrap_or_default()).await? else {
                    shared.unreadable += 1;
                    continue;
                };
                let readers = match &mut readers {
                    Some(readers) => readers,
                    None => readers.insert(self.read_audience(state, room).await?.state_readers),
                };
                // A roster without the keyring's event may lack a removal that came before it.
                let is_known = state.rosters[&room].contains(&head_of(&keyring));
                if !(keyring.terms().is_for_state && keyring.locked.verified.room == room && is_known) {
                    continue;
                }
                let giver = Giver::new(self.client.identity());
                let lacking = readers.iter().filter(|reader| device_ids.iter().any(|id| id[..] == reader.device.0[..]));
                let wraps: Vec<_> = lacking.filter_map(|reader| giver.wrap(&keyring, reader)).collect();
                shared.given += wraps.len();
                if wraps.len() < device_ids.len() && shared.excluded.is_empty() {
                    let members = state.rosters[&room].members().into_iter().map(|(user, _)| user);
                    shared.excluded = members.filter(|user| readers.iter().all(|it| it.user != *user)).collect();
                }
                for part in wraps.chunks(WRAPS_PER_REQUEST_MAX) {
                    let room = Some(RoomKey::from(room).wire());
                    self.client.add_wraps(AddWrapsRequest { room, wraps: part.to_vec() }).await?;
                }
            }
        }
    }

    /// Gives the key of a user's open invitation the keyrings of a room's state and of its shared history.
    pub(in crate::e2e) async fn give_to_invited(&self, room: &Room, user: &Handle) -> Result<(), Error> {
        let Some((id, mut state)) = self.room_with_keyrings(room).await? else { return Ok(()) };
        self.share_state(&mut state, id).await?;
        self.give_to_member(&mut state, &mut Walk::new(id), user, false).await.map(drop)
    }

    /// Wraps the keyrings that were left for the key of this user's invitation for this device.
    pub(in crate::e2e) async fn take_invited(&self, room: RoomId, invitation: &SigningKey) -> Result<(), Error> {
        let identity = self.client.identity();
        let user = identity.handle.clone();
        let own = Reader { user, device: identity.device_id(), key: identity.curve25519_key(), expires_ms: 0 };
        let mut walk = Walk { invitation: Some(invitation.clone()), ..Walk::new(room) };
        self.give(&mut walk, &[own], |_| true).await.map(drop)
    }

    /// Gives a reinstated user the keys of values, schedules and the messages of their memberships, in all rooms with
    /// keyrings that they share with the caller. Repeating it is harmless. For a user with a new key, see
    /// [`Unibus::readmit`](crate::Unibus::readmit).
    #[doc(hidden)]
    pub async fn share_with_returned(&self, user: &Handle) -> Result<ReturnedKeys, Error> {
        let mut keys = ReturnedKeys::default();
        for room in self.client.list_rooms(None).await? {
            match Box::pin(self.give_to_returned(&room, user)).await {
                Ok(true) => keys.shared.push(room.subject),
                Ok(false) => {}
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => keys.left.push((room.subject, error)),
            }
        }
        Ok(keys)
    }

    /// Gives a returned user the keys of one room. Returns false if it has no keyrings, or the user is no member.
    async fn give_to_returned(&self, room: &Room, user: &Handle) -> Result<bool, Error> {
        let Some((id, mut state)) = self.room_with_keyrings(room).await? else { return Ok(false) };
        if state.rosters[&id].standing_at(user.as_str(), u64::MAX).is_none() {
            return Ok(false);
        }
        let subject = &room.subject;
        let mut walk = Walk::new(id);
        let (_, readers) = self.give_to_member(&mut state, &mut walk, user, false).await?;
        if readers == 0 {
            let message = format!(
                "{user} has no active device under the user key that the room has recorded; ask an admin of {subject} to \
                 run: unibusctl user readmit {user} --key {user}.pub"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        if room.feature_level >= STATE_LEVEL {
            self.share_state(&mut state, id).await?;
        }

        let roster = &state.rosters[&id];
        if walk.unopened.iter().any(|head| was_member(roster, user, head, false)) {
            let message = format!(
                "this device lacks some keys from the membership of {user}; if {user} misses messages, ask an earlier member \
                 to run: unibusctl room member share {subject} {user}"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        Ok(true)
    }

    /// A live device of this user, by the list that the user has signed.
    async fn sibling(&self, device: DeviceId) -> Result<Reader, Error> {
        let identity = self.client.identity();
        let known = self.acquaintances([&identity.handle]).await?;
        let devices = self.devices(&identity.handle).await?;
        let devices = devices.filter(|devices| devices.fingerprint == sha256(identity.user_key.as_bytes()));
        let mut readers = Vec::new();
        if let Some(mut devices) = devices {
            let replaced = self.replaced_key(&identity.handle).await?;
            self.meet(&known, std::slice::from_mut(&mut devices), replaced.as_ref()).await?;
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

    /// Gives a member the keyrings that they may read: those of their membership, and those that the room's policy
    /// shares. `earlier_key` includes memberships under a user key that was replaced. Returns the numbers of keyrings and
    /// of readers.
    pub(in crate::e2e) async fn give_to_member(
        &self,
        state: &mut State,
        walk: &mut Walk,
        user: &Handle,
        earlier_key: bool,
    ) -> Result<(usize, usize), Error> {
        let room = walk.room;
        let mut readers = self.read_audience(state, room).await?.readers;
        readers.retain(|reader| reader.user == *user);
        let roster: &Roster = &state.rosters[&room];
        if readers.is_empty() {
            return Ok((0, 0));
        }
        let may_read = |keyring: &Keyring| {
            let head = head_of(keyring);
            was_member(roster, user, &head, earlier_key) || (roster.policy().share_history && roster.shares(&head))
        };
        Ok((self.give(walk, &readers, may_read).await?, readers.len()))
    }
}
