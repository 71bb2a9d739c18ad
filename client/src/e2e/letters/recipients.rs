//! The devices that are given the keys of a room: the live devices of its members, as each member has signed them.

use std::collections::BTreeMap;

use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::v1::{DeviceBundle, DeviceName, User, UserStatus};

use crate::e2e::sealer::{Sealer, State};
use crate::e2e::trust::acquaintance::{Acquaintance, Devices, ReplacedKey};
use crate::e2e::trust::roster::Roster;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// A device that is given keys.
#[derive(Clone)]
pub(in crate::e2e) struct Recipient {
    /// A room of which its user is a member.
    pub room: RoomId,
    pub user: Handle,
    pub device: DeviceId,
    pub bundle: DeviceBundle,
}

/// A member of a room, as nodes show them.
pub(in crate::e2e) struct Member {
    devices: Devices,
    /// The room's admins have signed this key.
    is_pinned: bool,
    /// An admin of the cluster has signed the replacement of the earlier key.
    replaced: Option<ReplacedKey>,
}

impl Member {
    /// A member whose key, by the room's admins, has this fingerprint. `None` for a user who was revoked in the cluster,
    /// who is given no keys, though the roster may still name them.
    pub fn new(about: &User, replaced: Option<ReplacedKey>, devices: Devices, fingerprint: [u8; 32]) -> Option<Self> {
        let is_pinned = devices.fingerprint == fingerprint;
        let replaced = replaced.filter(|replaced| replaced.fingerprint == devices.fingerprint);
        (about.status() != UserStatus::Revoked).then_some(Self { devices, is_pinned, replaced })
    }
}

impl Recipient {
    pub fn name(&self) -> DeviceName {
        DeviceName { user: self.user.to_string(), device_id: self.device.to_bytes() }
    }
}

impl<P: Platform> Sealer<P> {
    /// The live devices of the room's members, as each member has signed them.
    pub(in crate::e2e) async fn recipients(&self, state: &mut State, room: RoomId) -> Result<Vec<Recipient>, Error> {
        self.read_roster(state, room).await?;
        let members = state.rosters[&room].readers();
        // Before nodes are asked: a later device list that another program saves meanwhile is no sign of a lie.
        let known = self.acquaintances(members.iter().map(|(user, _)| user)).await?;
        let found = members.into_iter().map(|(user, fingerprint)| self.member(user, fingerprint));
        let found = futures::future::try_join_all(found).await?;
        let admitted = self.admit(room, &known, found.into_iter().flatten().collect()).await?;
        Ok(admitted.into_iter().flat_map(|devices| live(room, devices)).collect())
    }

    /// The devices of those members who may be given keys. Fails if a member contradicts the roster, or what was `known`
    /// before nodes were asked.
    pub(in crate::e2e) async fn admit(
        &self,
        room: RoomId,
        known: &BTreeMap<Handle, Acquaintance>,
        members: Vec<Member>,
    ) -> Result<Vec<Devices>, Error> {
        let (usual, others): (Vec<Member>, Vec<Member>) =
            members.into_iter().partition(|member| member.is_pinned && member.replaced.is_none());

        let mut admitted: Vec<Devices> = usual.into_iter().map(|member| member.devices).collect();
        self.meet(known, &mut admitted, None).await?;

        for Member { mut devices, is_pinned, replaced } in others {
            let replaced = match replaced {
                Some(replaced) => self.note_replaced(&devices.user, replaced).await?,
                None => None,
            };
            if is_pinned {
                self.meet(known, std::slice::from_mut(&mut devices), replaced.as_ref()).await?;
                admitted.push(devices);
            } else if replaced.is_none() {
                return Err(other_key(&devices.user));
            } else if devices.user == self.client.identity().handle {
                let message = format!(
                    "room {room}: you cannot publish here, because your user key was replaced and the room's member \
                     list still has your earlier key, so other members would reject your messages. You can publish \
                     once another admin of the room adds you again with `unibusctl user readmit {0} --key {0}.pub`; \
                     `unibusctl room list` names those admins, or the remedy if there is none",
                    devices.user
                );
                return Err(Error::new(ErrorCode::Forbidden, message));
            }
            // A member with a new key is given no room keys until an admin of the room has signed the new key. The
            // others are not held up.
        }
        Ok(admitted)
    }

    /// Finds a device if it is live and its user is a member, by the roster as it was read last.
    pub(in crate::e2e) async fn member_device(
        &self,
        state: &State,
        room: RoomId,
        name: &DeviceName,
    ) -> Result<Option<Recipient>, Error> {
        let devices = self.member_devices(state, room, &name.user).await?;
        Ok(devices.into_iter().find(|live| live.device.0[..] == name.device_id[..]))
    }

    /// The live devices of a user if they are a member, by the roster as it was read last.
    pub(in crate::e2e) async fn member_devices(
        &self,
        state: &State,
        room: RoomId,
        user: &str,
    ) -> Result<Vec<Recipient>, Error> {
        let members = state.rosters.get(&room).map(Roster::readers).unwrap_or_default();
        let Some((user, fingerprint)) = members.into_iter().find(|(member, _)| member.as_str() == user) else {
            return Ok(Vec::new());
        };
        let known = self.acquaintances([&user]).await?;
        let Some(Member { mut devices, is_pinned, replaced }) = self.member(user, fingerprint).await? else {
            return Ok(Vec::new());
        };
        known.values().for_each(|known| devices.exclude_ended(known));
        match (is_pinned, replaced) {
            (true, _) => Ok(live(room, devices).collect()),
            (false, Some(_)) => Ok(Vec::new()),
            (false, None) => Err(other_key(&devices.user)),
        }
    }

    /// A member with the key of this fingerprint, which the room's admins have signed. `None` if there are no devices
    /// to seal for.
    async fn member(&self, user: Handle, fingerprint: [u8; 32]) -> Result<Option<Member>, Error> {
        let (about, devices) = futures::future::try_join(self.client.user(&user), self.devices(&user)).await?;
        let replaced = ReplacedKey::read(self.client.cluster_id(), &about);
        let devices = match (devices, &replaced) {
            (Some(devices), _) => devices,
            // Nobody has signed in with the new key yet. The others are shown the change all the same.
            (None, Some(replaced)) if replaced.fingerprint != fingerprint => Devices::none(user, replaced.fingerprint),
            (None, _) => return Ok(None),
        };
        Ok(Member::new(&about, replaced, devices, fingerprint))
    }
}

fn other_key(user: &Handle) -> Error {
    let what = "a node reports a different key for this user than the one the room's admins signed; nothing was sent";
    Error::new(ErrorCode::Corrupt, format!("devices of {user}: {what}"))
}

pub(in crate::e2e) fn live(room: RoomId, devices: Devices) -> impl Iterator<Item = Recipient> {
    let Devices { user, live, .. } = devices;
    live.into_iter().map(move |device| Recipient { room, user: user.clone(), device: device.id, bundle: device.bundle })
}
