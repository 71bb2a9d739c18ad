//! Reads and changes device lists. Each user signs the list of their devices, and each version names the hash of the
//! previous one.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_host::files::Identity;
use unibus_macros::compiled_once;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{self, DeviceBundle, DeviceEnd, DeviceList, EndedDevice, Signed};

use super::signing::node_lie_error;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

/// The maximum number of attempts to change the caller's device list. An attempt is repeated if another change of the
/// list was stored first.
const LIST_CHANGE_ATTEMPTS_MAX: u32 = 10;

unary!(devices_publish, "DeviceService/PublishDeviceList", v1::PublishDeviceListRequest, v1::PublishDeviceListResponse);
unary!(read devices_get, "DeviceService/GetDeviceList", v1::GetDeviceListRequest, v1::GetDeviceListResponse);
unary!(addresses_record, "DeviceService/RecordAddresses", v1::RecordAddressesRequest, v1::RecordAddressesResponse);

/// The change of a user that the caller has just made. It counts even if a node hides it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub enum Ending {
    /// Only what the nodes report has ended.
    #[default]
    Reported,
    /// The user was revoked.
    Access,
    /// These devices of the user were revoked.
    Devices(Vec<DeviceId>),
}

#[compiled_once]
impl Client {
    /// Returns a user's public key, newest device list, and the signed key bundles of the user's active devices.
    /// Nothing is verified.
    pub async fn device_list(&self, user: &Handle) -> Result<v1::GetDeviceListResponse, Error> {
        let request = v1::GetDeviceListRequest { user: user.as_str().into() };
        self.core.devices_get(&self.core.target(Target::Any), request).await
    }

    /// Publishes the next version of the caller's device list.
    #[doc(hidden)]
    pub async fn publish_device_list(
        &self,
        list: Signed,
        bundles: Vec<Signed>,
    ) -> Result<v1::PublishDeviceListResponse, Error> {
        let request = v1::PublishDeviceListRequest { request_id: self.request_id(), device_list: Some(list), bundles };
        self.core.devices_publish(&self.core.target(Target::Any), request).await
    }

    /// Tells the cluster the node addresses in the caller's newest credential bundle. It then refuses to remove the last
    /// of those nodes.
    #[doc(hidden)]
    pub async fn record_addresses(&self, addresses: Vec<String>) -> Result<(), Error> {
        let request = v1::RecordAddressesRequest { addresses };
        self.core.addresses_record(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Adds a device to the caller's list. Needs the user key; `device` comes from [`Identity::add_device`].
    pub async fn add_device(&self, device: &Identity) -> Result<v1::PublishDeviceListResponse, Error> {
        let bundle = device.bundle(self.cluster_id());
        let hash = Bytes::copy_from_slice(&bundle.payload_hash());
        let add = |list: &mut DeviceList| match list.bundle_hashes.binary_search(&hash) {
            Ok(_) => false,
            Err(at) => {
                list.bundle_hashes.insert(at, hash.clone());
                true
            }
        };
        self.change_own_device_list(vec![bundle], |list, _| add(list)).await
    }

    /// Retires or revokes one of the caller's devices permanently. Needs the user key. A retired device can be revoked
    /// later, but a revoked one cannot become merely retired. If the key store cannot save the change, the call fails
    /// after it has made it.
    pub async fn end_device(
        &self,
        device: DeviceId,
        reason: DeviceEnd,
    ) -> Result<v1::PublishDeviceListResponse, Error> {
        let ended = EndedDevice { device_id: device.to_bytes(), reason: reason.into() };
        let end = |list: &mut DeviceList, bundles: &[Signed]| {
            let of_it = bundles.iter().filter(|bundle| {
                bundle.decode_unverified::<DeviceBundle>().is_ok_and(|bundle| bundle.device_id == ended.device_id)
            });
            let hashes: Vec<Bytes> = of_it.map(|bundle| Bytes::copy_from_slice(&bundle.payload_hash())).collect();
            list.bundle_hashes.retain(|hash| !hashes.contains(hash));
            match list.ended.iter_mut().find(|it| it.device_id == ended.device_id) {
                Some(before) if before.reason >= ended.reason => false,
                Some(before) => {
                    before.reason = ended.reason;
                    true
                }
                None => {
                    list.ended.push(ended.clone());
                    true
                }
            }
        };
        self.user_signer()?;
        // The log comes first, because nodes refuse a list with a revoked device that it has not ended.
        let missing = match reason {
            DeviceEnd::Revoked => Box::pin(self.end_own_device(device)).await?,
            _ => Vec::new(),
        };
        let has_ended_itself =
            self.has_ended(KeyId::of_device(&self.own_fingerprint(), &self.identity().device_id().0));
        let mut published = match has_ended_itself && device == self.identity().device_id() {
            true => v1::PublishDeviceListResponse::default(),
            false => self.change_own_device_list(Vec::new(), end).await?,
        };
        published.missing.extend(missing);
        published.missing.sort();
        published.missing.dedup();
        // This comes last, because a stolen device must be revocable without a usable key store.
        if let Some(pins) = &self.pins {
            pins.record_device_end(device).await?;
        }
        Ok(published)
    }

    /// Returns the devices that the list of the user key `key` names as revoked or that the access log has ended, and
    /// those of `ending`.
    pub(crate) async fn revoked_devices(
        &self,
        user: &Handle,
        key: [u8; 32],
        ending: &Ending,
    ) -> Result<Vec<DeviceId>, Error> {
        let answer = self.device_list(user).await?;
        let signed = answer.device_list.filter(|_| sha256(&answer.user_key) == key);
        let list = signed.and_then(|it| it.verify::<DeviceList>(self.cluster_id(), &[&answer.user_key]).ok());
        let revoked = list.unwrap_or_default().ended.into_iter().filter(|it| it.reason() == DeviceEnd::Revoked);
        let mut devices: Vec<_> = revoked.filter_map(|it| DeviceId::from_bytes(&it.device_id).ok()).collect();
        // A restored list may still name a device that the replayed log has ended.
        let listed = answer.bundles.iter().filter_map(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
        let listed = listed.filter_map(|bundle| DeviceId::from_bytes(&bundle.device_id).ok());
        devices.extend(listed.filter(|device| self.has_ended(KeyId::of_device(&key, &device.0))));
        if let Ending::Devices(named) = ending {
            devices.extend(named);
        }
        devices.sort();
        devices.dedup();
        Ok(devices)
    }

    /// Asks all nodes to confirm the caller's newest device list. Returns a description of each one that has not.
    pub(crate) async fn confirm_device_list(&self) -> Result<Vec<String>, Error> {
        Ok(self.change_own_device_list(Vec::new(), |_, _| false).await?.missing)
    }

    /// Returns the user's private signing key. Fails with `FORBIDDEN` if this device does not have it.
    pub(crate) fn user_signer(&self) -> Result<&SigningKey, Error> {
        let identity = self.identity();
        identity.user_signer().ok_or_else(|| {
            let message = format!(
                "device {} does not have the user key of {}, which is needed to add or revoke devices and to sign \
                 key backups; use the user's original identity file, which holds that key",
                identity.device_id(),
                identity.handle
            );
            Error::new(ErrorCode::Forbidden, message)
        })
    }

    /// Applies `change` to the caller's newest device list, then signs and publishes the result with the bundles in
    /// `fresh`. Retries if a concurrent change came first. `change` also gets the bundles of the active devices, and
    /// returns whether it changed anything. An unchanged list is published again, so that the answer names the nodes that
    /// still lack it.
    async fn change_own_device_list(
        &self,
        fresh: Vec<Signed>,
        change: impl Fn(&mut DeviceList, &[Signed]) -> bool,
    ) -> Result<v1::PublishDeviceListResponse, Error> {
        let signer = self.user_signer()?;
        let mut tries = 1;
        loop {
            let (newest, mut list, bundles) = self.own_devices().await?;
            // An ended device would stay listed as live if its bundle were missing.
            let shown: Vec<[u8; 32]> = bundles.iter().map(Signed::payload_hash).collect();
            if !list.bundle_hashes.iter().all(|hash| shown.iter().any(|shown| *hash == shown[..])) {
                return Err(node_lie_error(format!(
                    "the node has left out a device that the list of {} names",
                    list.user
                )));
            }
            let signed = if change(&mut list, &bundles) {
                list.version += 1;
                list.previous_hash = Bytes::copy_from_slice(&newest.payload_hash());
                Signed::sign(self.cluster_id(), &list, &[signer])
            } else {
                newest
            };
            match self.publish_device_list(signed.clone(), fresh.clone()).await {
                Err(error) if error.code == ErrorCode::SequenceMismatch && tries < LIST_CHANGE_ATTEMPTS_MAX => {
                    tries += 1
                }
                Ok(published) => {
                    let mut bundles = [bundles, fresh].concat();
                    bundles
                        .retain(|bundle| list.bundle_hashes.contains(&Bytes::copy_from_slice(&bundle.payload_hash())));
                    return self.journal_own_devices(signed, bundles).await.map(|()| published);
                }
                failed => return failed,
            }
        }
    }

    /// Fetches and verifies the caller's newest device list. Returns the signed list, the decoded list, and the bundles
    /// of the active devices.
    pub(crate) async fn own_devices(&self) -> Result<(Signed, DeviceList, Vec<Signed>), Error> {
        let handle = &self.identity().handle;
        let missing =
            || Error::new(ErrorCode::DeviceNotFound, format!("user {handle} has no device list; sign in first"));
        let answer = self.device_list(handle).await?;
        let signed = answer.device_list.ok_or_else(missing)?;
        let list = signed
            .verify(self.cluster_id(), &[self.identity().user_key.as_bytes()])
            .map_err(|error| Error::new(ErrorCode::Invalid, format!("own device list: {error}")))?;
        Ok((signed, list, answer.bundles))
    }
}
