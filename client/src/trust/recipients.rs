//! Determines the devices that are given a room's keys: the active devices of its members, according to each member's
//! signed device list.

use std::collections::BTreeMap;

use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::v1::{DeviceBundle, DeviceName};
use unibus_trust::{Acquaintance, MemberKey, ReportedMember, Roster, VerifiedDevices};

use super::rooms::VerifiedRooms;
use super::verifier::Verifier;
use crate::{Error, ErrorCode};

/// A room member's device, to which this device sends the room's session keys in encrypted device-to-device messages
/// (letters).
#[derive(Clone)]
pub(crate) struct Recipient {
    /// The room whose keys the device is sent. The device's user is a member of it.
    pub room: RoomId,
    pub user: Handle,
    pub device: DeviceId,
    pub bundle: DeviceBundle,
}

impl Recipient {
    pub fn name(&self) -> DeviceName {
        DeviceName { user: self.user.to_string(), device_id: self.device.to_bytes() }
    }
}

impl Verifier {
    /// Updates a room's roster, and returns the verified active devices of its members.
    pub(crate) async fn fetch_recipients(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
    ) -> Result<Vec<Recipient>, Error> {
        self.read_roster(rooms, room).await?;
        let members = rooms[room].readers();
        // Load the known users before asking the nodes: a newer device list that another program saves meanwhile must
        // not make the nodes' answer look outdated.
        let known = self.load_user_pins(members.iter().map(|(user, _)| user)).await?;
        let found = members.into_iter().map(|(user, fingerprint)| self.fetch_reported_member(user, fingerprint));
        let found = futures::future::try_join_all(found).await?;
        let found = found.into_iter().flatten().collect();
        let admitted = self.select_trusted_member_devices(&rooms[room], &known, found).await?;
        Ok(admitted.into_iter().flat_map(|devices| active_recipients(room, devices)).collect())
    }

    /// Returns the devices of those members who may be given keys. Fails if a member's key or device list contradicts
    /// the room's signed membership history, or what this device remembers about the users (`known`). Load `known`
    /// before fetching the members from the nodes.
    pub(crate) async fn select_trusted_member_devices(
        &self,
        roster: &Roster,
        known: &BTreeMap<Handle, Acquaintance>,
        members: Vec<ReportedMember>,
    ) -> Result<Vec<VerifiedDevices>, Error> {
        let mut unended = Vec::new();
        for mut member in members {
            if self.drop_ended_devices(roster, &mut member.devices).await? {
                unended.push(member);
            }
        }
        let (usual, others): (Vec<ReportedMember>, Vec<ReportedMember>) =
            unended.into_iter().partition(|member| member.key == MemberKey::Signed);

        let mut admitted: Vec<VerifiedDevices> = usual.into_iter().map(|member| member.devices).collect();
        self.check_and_pin_users(known, &mut admitted, None).await?;

        for ReportedMember { mut devices, key } in others {
            let (MemberKey::Readmitted(change) | MemberKey::Replaced(change)) = &key else {
                return Err(key_mismatch_error(&devices.user));
            };
            self.record_key_replacement(&devices.user, change).await?;
            if matches!(key, MemberKey::Readmitted(_)) {
                self.check_and_pin_users(known, std::slice::from_mut(&mut devices), Some(change)).await?;
                admitted.push(devices);
            } else if devices.user == self.client.identity().handle {
                let room = roster.subject();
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

    /// Looks up a device. Returns `None` unless it is active and its user is a member according to the loaded roster.
    pub(crate) async fn fetch_member_device(
        &self,
        rooms: &VerifiedRooms,
        room: RoomId,
        name: &DeviceName,
    ) -> Result<Option<Recipient>, Error> {
        let devices = self.fetch_member_devices(rooms, room, &name.user).await?;
        Ok(devices.into_iter().find(|live| live.device.0[..] == name.device_id[..]))
    }

    /// Returns the active devices of a user, or none if the user is not a member according to the loaded roster.
    pub(crate) async fn fetch_member_devices(
        &self,
        rooms: &VerifiedRooms,
        room: RoomId,
        user: &str,
    ) -> Result<Vec<Recipient>, Error> {
        let Ok(user) = user.parse::<Handle>() else { return Ok(Vec::new()) };
        let Some(fingerprint) = rooms.roster(room).and_then(|roster| roster.reader_key(&user)) else {
            return Ok(Vec::new());
        };
        let known = self.load_user_pins([&user]).await?;
        let Some(ReportedMember { mut devices, key }) = self.fetch_reported_member(user, fingerprint).await? else {
            return Ok(Vec::new());
        };
        for known in known.values() {
            known.exclude_ended(&mut devices);
        }
        if !self.drop_ended_devices(&rooms[room], &mut devices).await? {
            return Ok(Vec::new());
        }
        match key {
            MemberKey::Signed | MemberKey::Readmitted(_) => Ok(active_recipients(room, devices).collect()),
            MemberKey::Replaced(_) => Ok(Vec::new()),
            MemberKey::Unexplained => Err(key_mismatch_error(&devices.user)),
        }
    }

    /// Fetches the devices of a member whose key in the signed roster has this `fingerprint`. Returns `None` if the
    /// user is revoked or has no devices.
    async fn fetch_reported_member(
        &self,
        user: Handle,
        fingerprint: [u8; 32],
    ) -> Result<Option<ReportedMember>, Error> {
        let (about, devices) =
            futures::future::try_join(self.client.user(&user), self.fetch_verified_devices(&user)).await?;
        let replaced = self.client.find_key_replacement(&about).await?;
        let devices = match (devices, &replaced) {
            (Some(devices), _) => devices,
            // Nobody has signed in with the new key yet. The others are shown the change all the same.
            (None, Some(replaced)) if replaced.fingerprint != fingerprint => {
                VerifiedDevices::none(user, replaced.fingerprint)
            }
            (None, _) => return Ok(None),
        };
        Ok(ReportedMember::new(&about, replaced, devices, fingerprint))
    }
}

fn key_mismatch_error(user: &Handle) -> Error {
    let what = "a node reports a different key for this user than the one the room's admins signed; nothing was sent";
    Error::new(ErrorCode::Corrupt, format!("devices of {user}: {what}"))
}

pub(crate) fn active_recipients(room: RoomId, devices: VerifiedDevices) -> impl Iterator<Item = Recipient> {
    let VerifiedDevices { user, live, .. } = devices;
    live.into_iter().map(move |device| Recipient { room, user: user.clone(), device: device.id, bundle: device.bundle })
}
