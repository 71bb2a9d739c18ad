//! Rotates the secret of a service. The service's *keeper* has the user key and is never deployed. The service runs as
//! another device of that user, so its consumers, message ids and memberships outlive each secret.
//!
//! The keeper derives a device's keys from its own key and the device's time of creation. It therefore needs no storage
//! to continue an interrupted rotation.

use ed25519_dalek::SigningKey;
use ring::hmac;
use unibus_host::files::{Identity, PublicCard};
use unibus_macros::compiled_once;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceBundle, DeviceEnd, DeviceKind, RoomRole};

use crate::bus::{Unibus, invalid_error};
use crate::e2e::{KeyStore, Sealer, Trust};
use crate::{Client, Error, ErrorCode};

/// Creates the identity of a new [`Keeper`], the secret with which admins rotate a service's credentials. `fill` must
/// be a cryptographically secure random source.
pub fn keeper_identity(handle: Handle, kind: DeviceKind, now_ms: u64, fill: impl FnMut(&mut [u8])) -> Identity {
    let mut identity = Identity::generate(handle, kind, now_ms, fill);
    identity.device_key = derive_keeper_key(&identity).expect("a new user has its key");
    identity
}

/// Returns whether `identity` was made by [`keeper_identity`], solely for rotating a service's credentials. Any other
/// identity that holds a user key is unfit for that: a service may be running with it, and it would stay valid after a
/// rotation.
#[doc(hidden)]
pub fn is_keeper(identity: &Identity) -> bool {
    derive_keeper_key(identity).is_some_and(|key| key == identity.device_key)
}

fn derive_keeper_key(identity: &Identity) -> Option<SigningKey> {
    Some(SigningKey::from_bytes(&derive_secret(identity.user_signer()?, &[])))
}

fn derive_secret(key: &SigningKey, info: &[u8]) -> [u8; 32] {
    let tag =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), &[&b"unibus/keeper/v1"[..], info].concat());
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The result of ending a service's old secrets: the devices that a [`Keeper`] has retired or revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndedDevices {
    /// The ids of the retired or revoked devices.
    pub devices: Vec<DeviceId>,
    /// Descriptions of the parts of the cluster that may not have applied the change, and so may still serve the
    /// retired or revoked devices. Empty if the change holds everywhere.
    pub missing: Vec<String>,
}

/// The devices of a service, according to its signed device list.
#[derive(Default)]
struct ServiceDevices {
    /// The identities that were issued for the service to run with and are neither retired nor revoked, oldest first.
    deployed: Vec<Identity>,
    /// The service's live and retired devices, except the one that rotates its credentials (the keeper).
    unrevoked: Vec<DeviceId>,
    ended: Vec<DeviceId>,
}

/// Rotates the secret of a service: it issues and ends the identities with which the service runs. Every call can be
/// repeated after an interruption.
pub struct Keeper {
    client: Client,
}

#[compiled_once]
impl Keeper {
    /// Creates a keeper that acts as the identity of `bus`. The error is `INVALID` unless that identity was created as
    /// a service's keeper.
    pub fn new(bus: Unibus) -> Result<Self, Error> {
        let client = bus.client;
        if !is_keeper(client.identity()) {
            let step = format!("rotate {}", client.identity().handle);
            return Err(invalid_error(&step, "found an identity that may be deployed, expected the service's keeper"));
        }
        Ok(Self { client: Client { pins: None, ..client } })
    }

    /// Returns the service's newest identity, and adds one if there is none.
    pub async fn current(&self) -> Result<Identity, Error> {
        self.ensure_newest_identity(1).await
    }

    /// Issues a new identity for the service, with all the room keys (keyrings) that the keeper has. The previous
    /// identity works until [`finish`](Self::finish), and until then a repeated call returns the same new identity.
    pub async fn rotate(&self) -> Result<Identity, Error> {
        self.ensure_newest_identity(2).await
    }

    /// Completes a rotation by retiring all of the service's deployed identities except the newest. The schedules that
    /// they created keep firing.
    pub async fn finish(&self) -> Result<EndedDevices, Error> {
        let mut deployed = self.load_service_devices().await?.deployed;
        if let Some(newest) = deployed.pop() {
            self.share_keyrings_with(&newest).await?;
        }
        self.end_devices(deployed.iter().map(Identity::device_id).collect(), DeviceEnd::Retired).await
    }

    /// Revokes all of the service's devices except the one that rotates its credentials (the keeper), also those that
    /// were retired. The schedules of revoked devices are suspended. Call [`rotate`](Self::rotate) afterwards.
    pub async fn revoke(&self) -> Result<EndedDevices, Error> {
        self.end_devices(self.load_service_devices().await?.unrevoked, DeviceEnd::Revoked).await
    }

    /// Returns the service's newest identity. If the service has fewer than `count` live identities, one is added
    /// first.
    async fn ensure_newest_identity(&self, count: usize) -> Result<Identity, Error> {
        let root = self.client.root().await?;
        let ServiceDevices { mut deployed, ended, .. } = self.load_service_devices().await?;
        let has_enough = deployed.len() >= count;
        let device = match deployed.pop() {
            Some(newest) if has_enough => newest,
            earlier => {
                let earliest_ms = earlier.map_or(0, |earlier| earlier.created_ms + 1);
                let mut device = self.derive_device(self.client.core.platform.wall_ms().max(earliest_ms));
                while ended.contains(&device.device_id()) {
                    device = self.derive_device(device.created_ms + 1);
                }
                self.client.add_device(&device).await?;
                device
            }
        };
        self.share_keyrings_with(&device).await?;
        self.client.current_log().await?;
        Ok(device.with_root(Some(root)).with_access_head(self.client.known_head()))
    }

    async fn share_keyrings_with(&self, device: &Identity) -> Result<(), Error> {
        // The sealer's empty store would adopt the nodes' root in place of one that the keeper has kept.
        self.client.find_root().await?;
        // Keys go only to the keeper's own devices, and also those of rooms that only the service's trust file allows.
        let trust = Trust::default().accepting_any_creator();
        let sealer = Sealer::with_store(self.client.clone(), KeyStore::in_memory()).trusting(trust);
        Box::pin(sealer.share_keyrings(device.device_id())).await.map(drop)
    }

    async fn end_devices(&self, devices: Vec<DeviceId>, reason: DeviceEnd) -> Result<EndedDevices, Error> {
        // An earlier call may have ended the devices without the confirmation of every node.
        let mut missing = if devices.is_empty() { self.client.confirm_device_list().await? } else { Vec::new() };
        for device in &devices {
            missing = self.client.end_device(*device, reason).await?.missing;
        }
        Ok(EndedDevices { devices, missing })
    }

    fn derive_device(&self, created_ms: u64) -> Identity {
        let keeper = self.client.identity();
        let cluster = self.client.cluster_id();
        let mut index = 0u8;
        let fill = |secret: &mut [u8]| {
            index += 1;
            let info = [&cluster.0[..], &created_ms.to_be_bytes(), &[index]].concat();
            secret.copy_from_slice(&derive_secret(&keeper.device_key, &info));
        };
        let device = keeper.add_device(cluster, created_ms, fill, |_| {}).expect("a keeper has the user key");
        device.with_guest_secret_of(keeper)
    }

    async fn load_service_devices(&self) -> Result<ServiceDevices, Error> {
        let (_, list, bundles) = self.client.own_devices().await?;
        let ended = list.ended.iter().filter_map(|ended| DeviceId::from_bytes(&ended.device_id).ok()).collect();
        let mut devices = ServiceDevices { ended, ..ServiceDevices::default() };
        for hash in &list.bundle_hashes {
            let signed = bundles.iter().find(|bundle| bundle.payload_hash()[..] == hash[..]);
            let bundle = signed.and_then(|signed| signed.decode_unverified::<DeviceBundle>().ok()).unwrap_or_default();
            let id = DeviceId::from_bytes(&bundle.device_id).map_err(|_| {
                let message = format!(
                    "devices of {}: the node has left out a device that the user's list names. The node is faulty or \
                     compromised; use another one, and tell the cluster's admins",
                    list.user
                );
                Error::new(ErrorCode::Corrupt, message)
            })?;
            devices.unrevoked.extend(Some(id).filter(|id| *id != self.client.identity().device_id()));
            devices.deployed.extend(Some(self.derive_device(bundle.created_ms)).filter(|it| it.device_id() == id));
        }
        let retired = list.ended.iter().filter(|ended| ended.reason() == DeviceEnd::Retired);
        devices.unrevoked.extend(retired.filter_map(|ended| DeviceId::from_bytes(&ended.device_id).ok()));
        devices.deployed.sort_by_key(|device| device.created_ms);
        Ok(devices)
    }
}

#[compiled_once]
impl Unibus {
    /// Prepares a room for the replacement of the caller's key, so that `to` can afterwards readmit the caller with
    /// `unibusctl user readmit`. The user `to` gets all keyrings that this device can open, and the admin role if the
    /// caller has it.
    ///
    /// Cancel safe: repeating a cancelled call completes it.
    pub async fn entrust(&self, room: &Subject, to: &PublicCard) -> Result<(), Error> {
        let own = &self.client.identity().handle;
        if self.client.room(room).await?.own_role() == RoomRole::Admin {
            self.client.pass_role(room, own, &to.handle, sha256(&to.user_key)).await?;
        }
        Box::pin(self.keys().pass_keyrings(room, None, &to.handle)).await.map(drop)
    }
}
