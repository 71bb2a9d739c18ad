//! The keys and device lists of other users as this device knows them. Later answers of nodes must fit, so a node
//! that shows another key, or a list from before a device was revoked, is detected.

use std::collections::BTreeSet;

use ed25519_dalek::VerifyingKey;
use serde::{Deserialize, Serialize};
use unibus_machine::{VerifiedDevice, verify_bundle, verify_key_change};
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::signed::{sha256, stand_in_device};
use unibus_proto::v1::{DeviceList, GetDeviceListResponse, RestoreNotice, Signed, User};

use super::trail::Trail;
use crate::e2e::keyrings::keyring::Reader;
use crate::e2e::store::Records;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

const PLACE: &str = "user/";

/// The devices of a user as a node shows them, each verified by the user's signature.
pub(in crate::e2e) struct Devices {
    pub user: Handle,
    /// SHA-256 of the user's Ed25519 key.
    pub fingerprint: [u8; 32],
    pub live: Vec<VerifiedDevice>,
    /// Version and SHA-256 of the device list; 0 if the user has none.
    pub version: u64,
    pub hash: [u8; 32],
    /// The devices that the list names as ended.
    ended: BTreeSet<[u8; 16]>,
    /// The node has shown the bundle of every listed device.
    is_whole: bool,
}

impl Devices {
    /// The devices of a user who has not signed in yet.
    pub fn none(user: Handle, fingerprint: [u8; 32]) -> Self {
        Self { user, fingerprint, live: Vec::new(), version: 0, hash: [0; 32], ended: BTreeSet::new(), is_whole: true }
    }

    /// Leaves out the devices whose end this device has seen. A list names them as live only if a restore has lost that.
    pub fn exclude_ended(&mut self, known: &Acquaintance) {
        self.live.retain(|device| !known.ended.contains(&device.id.0));
    }

    /// The keys for which keyrings are wrapped: those of the live devices, or the user key while there is no device
    /// list. Only a holder of that key can sign the first list, so a member reads what was sent before their first sign-in.
    pub fn readers(&self, user_key: &[u8]) -> Result<Vec<Reader>, Error> {
        if !self.is_whole {
            return Err(lie(&self.user, "the node has left out a device that the user's list names"));
        }
        let user = &self.user;
        if self.version == 0 {
            let key = VerifyingKey::try_from(user_key).ok().filter(|_| sha256(user_key) == self.fingerprint);
            let key = key.ok_or_else(|| lie(user, "their key is not valid"))?.to_montgomery().to_bytes();
            return Ok(vec![Reader { user: user.clone(), device: stand_in_device(user_key), key, expires_ms: 0 }]);
        }
        let reader = |device: &VerifiedDevice| Reader {
            user: user.clone(),
            device: device.id,
            key: device.bundle.curve25519_key[..].try_into().expect("the bundle was verified"),
            expires_ms: device.bundle.expires_ms,
        };
        let mut readers: Vec<Reader> = self.live.iter().map(reader).collect();
        readers.sort_by_key(|reader| reader.device);
        readers.dedup_by_key(|reader| reader.device);
        Ok(readers)
    }

    /// Verifies the answer of a node. `None` if the user has no devices yet.
    pub fn read(
        cluster: ClusterId,
        user: Handle,
        answer: &GetDeviceListResponse,
        now_ms: u64,
    ) -> Result<Option<Self>, Error> {
        let Some(signed) = &answer.device_list else { return Ok(None) };
        let list: DeviceList =
            signed.verify(cluster, &[&answer.user_key]).map_err(|error| lie(&user, &error.to_string()))?;
        let mut live = Vec::new();
        for bundle in &answer.bundles {
            let device = verify_bundle(cluster, bundle, &user, &answer.user_key);
            let device = device.map_err(|reject| lie(&user, &reject.message))?;
            let is_listed = list.bundle_hashes.iter().any(|hash| hash[..] == device.hash);
            if is_listed && device.check_live(now_ms).is_ok() {
                live.push(device);
            }
        }
        if list.user != user.as_str() {
            return Err(lie(&user, "the list belongs to another user"));
        }
        let (fingerprint, hash) = (sha256(&answer.user_key), signed.payload_hash());
        let shown: Vec<[u8; 32]> = answer.bundles.iter().map(Signed::payload_hash).collect();
        let is_whole = list.bundle_hashes.iter().all(|listed| shown.iter().any(|hash| listed[..] == hash[..]));
        let ended = list.ended.iter().filter_map(|ended| ended.device_id[..].try_into().ok()).collect();
        Ok(Some(Self { user, fingerprint, live, version: list.version, hash, ended, is_whole }))
    }
}

/// A user's new key, given to them after the earlier one was lost or stolen, and signed by an admin of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedKey {
    /// SHA-256 of the user's current Ed25519 key.
    pub fingerprint: [u8; 32],
    /// Handle of the admin.
    pub by: String,
    /// SHA-256 of the admin's Ed25519 key.
    pub by_fingerprint: [u8; 32],
    /// Time of the signature by the admin's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl ReplacedKey {
    /// The replaced key that a node shows for a user. `None` if the key was never replaced, or no admin has signed
    /// the current one.
    pub(in crate::e2e) fn read(cluster: ClusterId, user: &User) -> Option<Self> {
        let proof = user.key_change.as_ref()?;
        let change = verify_key_change(cluster, proof).ok()?;
        let is_its_own = change.user == user.handle && change.user_key == user.user_key;
        is_its_own.then(|| Self {
            fingerprint: sha256(&change.user_key),
            by: change.actor_user,
            by_fingerprint: proof.actor.as_ref().map(|actor| sha256(&actor.user_key)).unwrap_or_default(),
            at_ms: change.created_ms,
        })
    }
}

/// A user whom this device has met: their key, and the newest list of their devices.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquaintance {
    /// SHA-256 of the user's Ed25519 key.
    pub fingerprint: [u8; 32],
    /// Time of the first meeting, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Time at which one of the user's devices was compared; `None` if the key was accepted at first sight.
    pub verified_ms: Option<u64>,
    version: u64,
    hash: [u8; 32],
    /// The versions and hashes of the user's lists over time.
    #[serde(default)]
    trail: Trail<(u64, [u8; 32])>,
    /// The devices that any of those lists has ended.
    #[serde(default)]
    ended: BTreeSet<[u8; 16]>,
}

impl Acquaintance {
    /// Accepts a user at first sight. Afterwards their key must stay the same, and the version of their device list
    /// may only grow.
    pub(in crate::e2e) fn meet(before: Option<Self>, devices: &Devices, now_ms: u64) -> Result<Self, Error> {
        let Devices { fingerprint, version, hash, .. } = *devices;
        let Some(before) = before else {
            let trail = Trail::default().learn((version, hash), now_ms);
            let ended = devices.ended.clone();
            return Ok(Self { fingerprint, since_ms: now_ms, verified_ms: None, version, hash, trail, ended });
        };
        if before.fingerprint != fingerprint {
            return Err(lie(&devices.user, "their key differs from the one that was seen before"));
        }
        if version < before.version {
            let what = format!(
                "the node returned version {version} of this user's device list, although the newer version {} \
                     was seen before",
                before.version
            );
            return Err(lie(&devices.user, &what));
        }
        if version == before.version && hash != before.hash {
            return Err(lie(&devices.user, &format!("there are two lists with version {version}")));
        }
        let trail = before.trail.of(Some((before.version, before.hash))).learn((version, hash), now_ms);
        Ok(Self { version, hash, trail, ended: &before.ended | &devices.ended, ..before })
    }

    /// Records that nodes have shown the user's list in a history of the cluster.
    pub(in crate::e2e) fn confirm(self, history: u64) -> Self {
        Self { trail: self.trail.confirm(history), ..self }
    }

    /// Forgets the lists that verified notices release. The user's key and ended devices stay.
    pub(in crate::e2e) fn release(self, notices: &[RestoreNotice]) -> Self {
        let Some(trail) = self.trail.clone().of(Some((self.version, self.hash))).release(notices) else { return self };
        let (version, hash) = trail.pin().unwrap_or_default();
        Self { version, hash, trail, ..self }
    }

    /// Like `meet`, after one of the user's devices was compared. The comparison outweighs a different key that nodes
    /// showed before.
    pub(in crate::e2e) fn verify(before: Option<Self>, devices: &Devices, now_ms: u64) -> Result<Self, Error> {
        let before = before.filter(|before| before.fingerprint == devices.fingerprint);
        Ok(Self { verified_ms: Some(now_ms), ..Self::meet(before, devices, now_ms)? })
    }

    /// A user as a trust file pins them.
    pub(in crate::e2e) fn pinned(fingerprint: [u8; 32], version: u64, hash: [u8; 32]) -> Self {
        Self {
            fingerprint,
            since_ms: 0,
            verified_ms: None,
            version,
            hash,
            trail: Trail::default(),
            ended: BTreeSet::new(),
        }
    }

    /// Loads a known user.
    pub(in crate::e2e) fn load<P: Platform>(records: &Records<'_, P>, user: &Handle) -> Result<Option<Self>, Error> {
        records.get(&place(user))
    }

    /// Saves the user.
    pub(in crate::e2e) fn save<P: Platform>(&self, records: &mut Records<'_, P>, user: &Handle) {
        records.put(&place(user), self);
    }

    /// Handles of all known users.
    pub(in crate::e2e) fn all<P: Platform>(records: &Records<'_, P>) -> Result<Vec<Handle>, Error> {
        Ok(records.names(PLACE)?.iter().filter_map(|name| name.strip_prefix(PLACE)?.parse().ok()).collect())
    }
}

fn place(user: &Handle) -> String {
    format!("{PLACE}{user}")
}

fn lie(user: &Handle, what: &str) -> Error {
    let message = format!(
        "devices of {user}: {what}. Either {NODE_LIES} (it is faulty or compromised), or the cluster has lost \
             data, for example in a restore from a backup; nothing was sent"
    );
    Error::new(ErrorCode::Corrupt, message)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use unibus_proto::files::Identity;
    use unibus_proto::v1::{DeviceEnd, EndedDevice};

    use super::*;
    use crate::e2e::tests::{CLUSTER, NOW, identity, somebody};

    fn told(owner: &Identity, list: &DeviceList) -> GetDeviceListResponse {
        let signer = owner.user_signer().expect("the first device of a user");
        GetDeviceListResponse {
            user_key: Bytes::copy_from_slice(owner.user_key.as_bytes()),
            device_list: Some(Signed::sign(CLUSTER, list, &[signer])),
            bundles: vec![owner.bundle(CLUSTER)],
        }
    }

    fn list(owner: &Identity, version: u64) -> DeviceList {
        let (signed, _) = owner.device_list(CLUSTER).expect("the first device of a user");
        DeviceList { version, ..signed.decode_unverified().expect("a list") }
    }

    fn read(owner: &Identity, list: &DeviceList) -> Devices {
        let read = Devices::read(CLUSTER, owner.handle.clone(), &told(owner, list), NOW);
        read.expect("signed as it must be").expect("there is one")
    }

    #[test]
    fn p7_a_device_list_is_never_set_back() {
        let bob = identity("bob");
        let known = Acquaintance::meet(None, &read(&bob, &list(&bob, 2)), NOW).expect("seen first");
        let known = Acquaintance::meet(Some(known), &read(&bob, &list(&bob, 3)), NOW + 1).expect("a newer one");
        assert_eq!((known.since_ms, known.verified_ms), (NOW, None));
        let older = Acquaintance::meet(Some(known.clone()), &read(&bob, &list(&bob, 2)), NOW);
        let message = older.expect_err("a device may have been revoked since").message;
        assert!(
            message.contains("version 2 of this user's device list, although the newer version 3 was seen before"),
            "{message}"
        );
        let ended = vec![EndedDevice { device_id: vec![1; 16].into(), reason: DeviceEnd::Revoked.into() }];
        let other = DeviceList { ended, ..list(&bob, 3) };
        let forked = Acquaintance::meet(Some(known.clone()), &read(&bob, &other), NOW);
        assert!(forked.expect_err("a fork").message.contains("two lists with version 3"));
        Acquaintance::meet(Some(known), &read(&bob, &list(&bob, 3)), NOW).expect("the same again");
    }

    #[test]
    fn p7_a_restore_sets_a_list_back_but_brings_no_revoked_device_back() {
        const HOUR: u64 = 3_600_000;
        let bob = identity("bob");
        let ended = vec![EndedDevice { device_id: bob.device_id().to_bytes(), reason: DeviceEnd::Revoked.into() }];
        let known = Acquaintance::meet(None, &read(&bob, &list(&bob, 2)), NOW).expect("seen first");
        let revoking = read(&bob, &DeviceList { ended, ..list(&bob, 3) });
        let known = Acquaintance::meet(Some(known), &revoking, NOW + 2 * HOUR).expect("a newer one");
        let restored_ms = NOW + 3 * HOUR;
        let notice = RestoreNotice {
            history: restored_ms,
            lost_from_ms: NOW + HOUR,
            lost_until_ms: restored_ms,
            signatures: vec![],
        };

        let known = known.release(&[notice]);

        let too_old = Acquaintance::meet(Some(known.clone()), &read(&bob, &list(&bob, 1)), restored_ms);
        assert!(too_old.is_err(), "version 2 is in the backup");
        let mut restored = read(&bob, &list(&bob, 2));
        let known = Acquaintance::meet(Some(known), &restored, restored_ms).expect("the list of the backup");
        assert_eq!(restored.live.len(), 1);
        restored.exclude_ended(&known);
        assert_eq!(restored.live.len(), 0);
    }

    #[test]
    fn p7_a_users_key_stays_unless_his_device_was_compared() {
        let (bob, impostor) = (identity("bob"), somebody("bob", "another key"));
        let known = Acquaintance::meet(None, &read(&impostor, &list(&impostor, 1)), NOW).expect("seen first");
        let real = read(&bob, &list(&bob, 1));
        let message = Acquaintance::meet(Some(known.clone()), &real, NOW).expect_err("another key").message;
        assert!(message.contains("differs from the one that was seen before"), "{message}");
        let compared = Acquaintance::verify(Some(known), &real, NOW + 5).expect("bob read out the device's id");
        assert_eq!((compared.fingerprint, compared.verified_ms), (real.fingerprint, Some(NOW + 5)));
        assert!(Acquaintance::meet(Some(compared), &read(&impostor, &list(&impostor, 9)), NOW).is_err());
    }

    #[test]
    fn p7_a_node_cannot_add_a_device() {
        let (bob, mallory) = (identity("bob"), identity("mallory"));
        let mut answer = told(&bob, &list(&bob, 1));
        answer.bundles.push(mallory.bundle(CLUSTER));
        assert!(Devices::read(CLUSTER, bob.handle.clone(), &answer, NOW).is_err(), "nobody vouches for it");
        let unlisted =
            bob.add_device(CLUSTER, NOW, |bytes| bytes.fill(9), |_| ()).expect("bob has the user key").bundle(CLUSTER);
        let answer = GetDeviceListResponse { bundles: vec![unlisted], ..told(&bob, &list(&bob, 1)) };
        let read = Devices::read(CLUSTER, bob.handle, &answer, NOW).expect("bob signed it once").expect("a list");
        assert!(read.live.is_empty(), "a device that the newest list does not name");
    }
}
