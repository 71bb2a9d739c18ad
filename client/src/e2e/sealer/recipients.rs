//! The devices that are given the keys of a room: the live devices of its members, as each member has signed them.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::v1::{
    DeviceBundle, DeviceLetter, DeviceName, OneTimeKey, OutgoingMail, UserStatus, device_letter::Content,
};

use super::{Sealer, State};
use crate::e2e::olm::Olm;
use crate::e2e::outbound::{Given, OutboundSession};
use crate::e2e::roster::Roster;
use crate::e2e::store::Records;
use crate::e2e::trust::{Devices, ReplacedKey};
use crate::platform::Platform;
use crate::{Error, ErrorCode};

/// Devices that are sent a key in one request. Nodes take such letters in one piece, and other publishers wait
/// meanwhile: with 250 their p99 was 2.4 times as high, with 32 unchanged (docs/reference/performance.md).
const TOLD_TOGETHER: usize = 32;

/// A device that is given keys.
pub(super) struct Recipient {
    /// A room of which its user is a member.
    pub room: RoomId,
    user: Handle,
    pub device: DeviceId,
    pub bundle: DeviceBundle,
}

/// A member of a room, as nodes show them.
struct Member {
    devices: Devices,
    /// The room's admins have signed this key.
    is_pinned: bool,
    /// An admin of the cluster has signed the replacement of the earlier key.
    replaced: Option<ReplacedKey>,
}

impl Recipient {
    pub fn name(&self) -> DeviceName {
        DeviceName { user: self.user.to_string(), device_id: self.device.to_bytes() }
    }
}

impl<P: Platform> Sealer<P> {
    /// A letter from this device, without its content.
    pub(super) fn letter(&self, to: Option<&Recipient>) -> DeviceLetter {
        let (identity, cluster) = (self.client.identity(), self.client.cluster_id());
        let proof = identity.actor_proof(cluster);
        DeviceLetter {
            to: to.map(Recipient::name),
            to_key: to.map(|to| to.bundle.ed25519_key.clone()).unwrap_or_default(),
            from: Some(identity.device_name()),
            user_key: proof.user_key,
            bundle: proof.bundle,
            content: None,
        }
    }

    /// The live devices of the room's members, as each member has signed them.
    pub(super) async fn recipients(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        room: RoomId,
    ) -> Result<Vec<Recipient>, Error> {
        self.read_roster_with(state, records, room).await?;
        let members = state.rosters[&room].members();
        let found = members.into_iter().map(|(user, fingerprint)| self.member(user, fingerprint));
        let mut recipients = Vec::new();
        for Member { devices, is_pinned, replaced } in futures::future::try_join_all(found).await?.into_iter().flatten()
        {
            let replaced = match replaced {
                Some(replaced) => self.note_replaced(state, records, &devices.user, replaced).await?,
                None => None,
            };
            if is_pinned {
                self.meet(state, records, &devices, replaced.as_ref())?;
                recipients.extend(live(room, devices));
            } else if replaced.is_none() {
                return Err(other_key(&devices.user));
            } else if devices.user == self.client.identity().handle {
                let message = format!(
                    "room {room}: you cannot publish here, because your user key was replaced and the room's member \
                     list still has your earlier key, so other members would reject your messages. You can publish \
                     once an admin of the room removes you and adds you again: unibusctl room member remove SUBJECT \
                     {0}, then unibusctl room member add SUBJECT {0} --role member",
                    devices.user
                );
                return Err(Error::new(ErrorCode::Forbidden, message));
            }
            // A member with a new key is given no room keys until an admin of the room has signed the new key. The
            // others are not held up.
        }
        Ok(recipients)
    }

    /// Finds a device if it is live and its user is a member, by the roster as it was read last.
    pub(super) async fn member_device(
        &self,
        state: &State,
        room: RoomId,
        name: &DeviceName,
    ) -> Result<Option<Recipient>, Error> {
        let devices = self.member_devices(state, room, &name.user).await?;
        Ok(devices.into_iter().find(|live| live.device.0[..] == name.device_id[..]))
    }

    /// The live devices of a user if they are a member, by the roster as it was read last.
    pub(super) async fn member_devices(
        &self,
        state: &State,
        room: RoomId,
        user: &str,
    ) -> Result<Vec<Recipient>, Error> {
        let members = state.rosters.get(&room).map(Roster::members).unwrap_or_default();
        let Some((user, fingerprint)) = members.into_iter().find(|(member, _)| member.as_str() == user) else {
            return Ok(Vec::new());
        };
        let Some(Member { devices, is_pinned, replaced }) = self.member(user, fingerprint).await? else {
            return Ok(Vec::new());
        };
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
        // A user who was revoked in the cluster is given no keys either, though the roster may still name them.
        if about.status() == UserStatus::Revoked {
            return Ok(None);
        }
        let replaced = ReplacedKey::read(self.client.cluster_id(), &about);
        let devices = match (devices, &replaced) {
            (Some(devices), _) => devices,
            // Nobody has signed in with the new key yet. The others are shown the change all the same.
            (None, Some(replaced)) if replaced.fingerprint != fingerprint => Devices::none(user, replaced.fingerprint),
            (None, _) => return Ok(None),
        };
        let is_pinned = devices.fingerprint == fingerprint;
        let replaced = replaced.filter(|replaced| replaced.fingerprint == devices.fingerprint);
        Ok(Some(Member { devices, is_pinned, replaced }))
    }

    /// Sends the session's key to the devices that lack it.
    pub(super) async fn share(
        &self,
        records: &mut Records<'_, P>,
        sealing: &mut OutboundSession,
        place: &str,
        recipients: Vec<Recipient>,
    ) -> Result<(), Error> {
        let own = self.client.identity().device_id();
        let lacks = |to: &Recipient| to.device != own && !sealing.given.to.contains_key(&to.device.to_string());
        let missing: Vec<Recipient> = recipients.into_iter().filter(lacks).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let from = sealing.next_index();
        let olm = Olm::load(records, self.client.identity())?;
        for part in missing.chunks(TOLD_TOGETHER) {
            let content = Some(Content::SessionKey(sealing.key()));
            let mut strangers = Vec::new();
            for to in part {
                if !Olm::knows(records, to.device)? {
                    strangers.push(to);
                }
            }
            let keys = self.claim(&strangers).await?;
            let mut mail = Vec::new();
            for to in part {
                let letter = DeviceLetter { content: content.clone(), ..self.letter(Some(to)) };
                let key = keys.get(&to.device).map(|key| &key[..]);
                let sealed = match olm.seal(records, (to.device, &to.bundle.curve25519_key), key, &letter) {
                    // A member whose device publishes malformed keys does not hold up the others.
                    Err(error) if error.code == ErrorCode::Invalid => {
                        tracing::debug!(user = %to.user, device = %to.device, %error, "a device is given no key");
                        continue;
                    }
                    sealed => sealed?,
                };
                // A device without a one-time key is sent the key once it has published some.
                let Some((kind, ciphertext)) = sealed else { continue };
                mail.push(OutgoingMail { to: Some(to.name()), kind, ciphertext });
            }
            if mail.is_empty() {
                continue;
            }
            // A ratchet that a letter was sent with is never used again, so it is saved first.
            records.put(place, sealing);
            records.commit()?;
            let told: Vec<String> = mail.iter().filter_map(|mail| device_of(mail.to.as_ref())).collect();
            let undelivered = self.client.send_mail(part[0].room, mail).await?;
            let lost: BTreeSet<String> =
                undelivered.iter().filter_map(|letter| device_of(letter.to.as_ref())).collect();
            let told = told.into_iter().filter(|device| !lost.contains(device));
            sealing.given.to.extend(told.map(|device| (device, from)));
        }
        records.put(&Given::place(&sealing.id()), &sealing.given);
        Ok(())
    }

    /// Claims a one-time key of each device, to begin an Olm session with. All devices must be of one room.
    pub(super) async fn claim(&self, strangers: &[&Recipient]) -> Result<BTreeMap<DeviceId, Vec<u8>>, Error> {
        let Some(room) = strangers.first().map(|to| to.room) else { return Ok(BTreeMap::new()) };
        let claimed = self.client.claim_keys(room, strangers.iter().map(|to| to.name()).collect()).await?;
        let mut keys = BTreeMap::new();
        for (to, claimed) in strangers.iter().zip(claimed) {
            let Some(signed) = claimed.key else { continue };
            let key = signed.verify::<OneTimeKey>(self.client.cluster_id(), &[&to.bundle.ed25519_key]).ok();
            let key = key.filter(|key| key.user == to.user.as_str() && key.device_id == to.device.0[..]);
            let key = key.ok_or_else(|| {
                let message = format!(
                    "cannot share the room's key: the one-time key of device {} of user {}, which is needed to \
                     encrypt for that device, has an invalid signature, so a node may have replaced it",
                    to.device, to.user
                );
                Error::new(ErrorCode::Corrupt, format!("{message}; nothing was sent"))
            })?;
            keys.insert(to.device, key.key.to_vec());
        }
        Ok(keys)
    }
}

fn other_key(user: &Handle) -> Error {
    let what = "a node reports a different key for this user than the one the room's admins signed; nothing was sent";
    Error::new(ErrorCode::Corrupt, format!("devices of {user}: {what}"))
}

fn live(room: RoomId, devices: Devices) -> impl Iterator<Item = Recipient> {
    let Devices { user, live, .. } = devices;
    live.into_iter().map(move |device| Recipient { room, user: user.clone(), device: device.id, bundle: device.bundle })
}

fn device_of(name: Option<&DeviceName>) -> Option<String> {
    DeviceId::from_bytes(&name?.device_id).ok().map(|device| device.to_string())
}
