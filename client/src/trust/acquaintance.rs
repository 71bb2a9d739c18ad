//! The user keys and device lists that this device has pinned. Later answers of the nodes must agree with them, which
//! detects a node that shows another key, or a list from before a device was revoked.

use std::collections::BTreeSet;

use ed25519_dalek::VerifyingKey;
use serde::{Deserialize, Serialize};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::signed::{sha256, stand_in_device};
use unibus_proto::v1::{DeviceList, GetDeviceListResponse, RestoreNotice, Signed, User};
use unibus_trust::{VerifiedDevice, verify_bundle, verify_key_change};

use super::trail::PinTrail;
use crate::key_store::Records;
use crate::{Error, ErrorCode, Reason};

const RECORD_PREFIX: &str = "user/";

/// A public key for which the secrets of keyrings are encrypted. It belongs to a device, to a user who has no devices
/// yet, or to an invitation.
#[derive(Clone, Debug)]
pub(crate) struct ReaderKey {
    pub user: Handle,
    pub device: DeviceId,
    /// The reader's public Curve25519 key.
    pub key: [u8; 32],
    /// The time at which the device expires, in milliseconds since the Unix epoch, or 0 if it never does.
    pub expires_ms: u64,
}

/// A user's devices as a node reports them, each verified against the user's signature.
pub(crate) struct VerifiedDevices {
    pub user: Handle,
    /// SHA-256 of the user's Ed25519 key.
    pub fingerprint: [u8; 32],
    pub live: Vec<VerifiedDevice>,
    /// The version of the device list, or 0 if the user has none. `hash` is the list's SHA-256.
    pub version: u64,
    pub hash: [u8; 32],
    /// The ids of the devices that the list names as retired or revoked.
    ended: BTreeSet<[u8; 16]>,
    /// True if the node has returned the bundle of every active device in the list.
    has_all_bundles: bool,
}

impl VerifiedDevices {
    /// Returns the empty set of devices of a user who has not signed in yet.
    pub fn none(user: Handle, fingerprint: [u8; 32]) -> Self {
        Self {
            user,
            fingerprint,
            live: Vec::new(),
            version: 0,
            hash: [0; 32],
            ended: BTreeSet::new(),
            has_all_bundles: true,
        }
    }

    /// Removes the devices that this device remembers as retired or revoked, and returns their ids. The nodes' list can
    /// show them as active again only if a restore of the cluster has lost that change.
    pub fn exclude_ended(&mut self, known: &Acquaintance) -> Vec<DeviceId> {
        self.live.extract_if(.., |device| known.ended.contains(&device.id.0)).map(|device| device.id).collect()
    }

    /// Returns the public keys for which a room's secrets are encrypted, so that this user can read the room. They are
    /// the keys of the user's active devices, or the user key if the user has no device list yet. A member can thus
    /// read what was sent before their first sign-in. That is safe, because only a holder of the user key can sign the
    /// first device list.
    pub fn readers(&self, user_key: &[u8]) -> Result<Vec<ReaderKey>, Error> {
        if !self.has_all_bundles {
            return Err(node_lie_error(&self.user, "the node has left out a device that the user's list names"));
        }
        let user = &self.user;
        if self.version == 0 {
            let key = VerifyingKey::try_from(user_key).ok().filter(|_| sha256(user_key) == self.fingerprint);
            let key = key.ok_or_else(|| node_lie_error(user, "their key is not valid"))?.to_montgomery().to_bytes();
            return Ok(vec![ReaderKey { user: user.clone(), device: stand_in_device(user_key), key, expires_ms: 0 }]);
        }
        let reader = |device: &VerifiedDevice| ReaderKey {
            user: user.clone(),
            device: device.id,
            key: device.bundle.curve25519_key[..].try_into().expect("the bundle was verified"),
            expires_ms: device.bundle.expires_ms,
        };
        let mut readers: Vec<ReaderKey> = self.live.iter().map(reader).collect();
        readers.sort_by_key(|reader| reader.device);
        readers.dedup_by_key(|reader| reader.device);
        Ok(readers)
    }

    /// Verifies a node's answer about a user's devices. Returns `None` if the user has no device list yet.
    pub fn read(
        cluster: ClusterId,
        user: Handle,
        answer: &GetDeviceListResponse,
        now_ms: u64,
    ) -> Result<Option<Self>, Error> {
        let Some(signed) = &answer.device_list else { return Ok(None) };
        let list: DeviceList =
            signed.verify(cluster, &[&answer.user_key]).map_err(|error| node_lie_error(&user, &error.to_string()))?;
        let mut live = Vec::new();
        for bundle in &answer.bundles {
            let device = verify_bundle(cluster, bundle, &user, &answer.user_key);
            let device = device.map_err(|reject| node_lie_error(&user, &reject.message))?;
            let is_listed = list.bundle_hashes.iter().any(|hash| hash[..] == device.hash);
            if is_listed && device.check_live(now_ms).is_ok() {
                live.push(device);
            }
        }
        if list.user != user.as_str() {
            return Err(node_lie_error(&user, "the list belongs to another user"));
        }
        let (fingerprint, hash) = (sha256(&answer.user_key), signed.payload_hash());
        let shown: Vec<[u8; 32]> = answer.bundles.iter().map(Signed::payload_hash).collect();
        let has_all_bundles = list.bundle_hashes.iter().all(|listed| shown.iter().any(|hash| listed[..] == hash[..]));
        let ended = list.ended.iter().filter_map(|ended| ended.device_id[..].try_into().ok()).collect();
        Ok(Some(Self { user, fingerprint, live, version: list.version, hash, ended, has_all_bundles }))
    }
}

/// A user's new key, given to them after the earlier one was lost or stolen, and signed by an admin of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedKey {
    /// SHA-256 of the user's current Ed25519 key.
    pub fingerprint: [u8; 32],
    /// The handle of the admin who signed the change.
    pub by: String,
    /// SHA-256 of the admin's Ed25519 key.
    pub by_fingerprint: [u8; 32],
    /// Time of the signature by the admin's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl ReplacedKey {
    /// Extracts and verifies the last key change from a node's description of a user. Returns `None` if the key was
    /// never replaced, or no valid signature covers the current key.
    pub(crate) fn read(cluster: ClusterId, user: &User) -> Option<Self> {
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

/// What this device has pinned about a user: the user's key, and the newest device list that it has seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquaintance {
    /// SHA-256 of the user's Ed25519 key.
    pub fingerprint: [u8; 32],
    /// The time at which this device first saw the key, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The time at which a person verified the key by comparing a device id, in milliseconds since the Unix epoch.
    /// `None` if the key was trusted on first use.
    pub verified_ms: Option<u64>,
    version: u64,
    hash: [u8; 32],
    /// The versions and hashes of the user's recent device lists. After a confirmed restore of the cluster, this device
    /// falls back to one of them as the newest list that it expects.
    #[serde(default)]
    trail: PinTrail<(u64, [u8; 32])>,
    /// The ids of the devices that any of the user's lists has named as retired or revoked.
    #[serde(default)]
    ended: BTreeSet<[u8; 16]>,
}

impl Acquaintance {
    /// Checks a user's `devices` against what this device remembered about the user (`before`), and returns the updated
    /// record. An unknown user is trusted on first use. Afterwards the user key must stay the same, and the version of
    /// the device list may only grow.
    pub(crate) fn check_and_update(
        before: Option<Self>,
        devices: &VerifiedDevices,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let VerifiedDevices { fingerprint, version, hash, .. } = *devices;
        let Some(before) = before else {
            let trail = PinTrail::default().push_if_changed((version, hash), now_ms);
            let ended = devices.ended.clone();
            return Ok(Self { fingerprint, since_ms: now_ms, verified_ms: None, version, hash, trail, ended });
        };
        if let Some(what) = before.describe_contradiction(devices) {
            return Err(node_lie_error(&devices.user, &what));
        }
        let trail =
            before.trail.reconciled_with(Some((before.version, before.hash))).push_if_changed((version, hash), now_ms);
        Ok(Self { version, hash, trail, ended: &before.ended | &devices.ended, ..before })
    }

    /// Describes how a user's `devices` contradict the key or the device list that this device remembers. Returns
    /// `None` if they agree.
    pub(crate) fn describe_contradiction(&self, devices: &VerifiedDevices) -> Option<String> {
        let version = devices.version;
        if self.fingerprint != devices.fingerprint {
            return Some("their key differs from the one that was seen before".into());
        }
        if version < self.version {
            return Some(format!(
                "the node returned version {version} of this user's device list, although the newer version {} was seen \
                 before",
                self.version
            ));
        }
        let is_fork = version == self.version && devices.hash != self.hash;
        is_fork.then(|| format!("there are two lists with version {version}"))
    }

    /// Records that the remembered device list has survived a restore of the cluster, because the nodes have shown it
    /// under the restore's `history` number. The list is then no longer rolled back for that restore.
    pub(crate) fn confirm_in_history(self, history: u64) -> Self {
        Self { trail: self.trail.confirm_in_history(history), ..self }
    }

    /// Forgets the versions of the user's device list that were lost in the restores that the verified `notices`
    /// describe. The user's key, and the ids of retired or revoked devices, stay remembered.
    pub(crate) fn roll_back_for_restores(self, notices: &[RestoreNotice]) -> Self {
        let Some(trail) =
            self.trail.clone().reconciled_with(Some((self.version, self.hash))).roll_back_for_restores(notices)
        else {
            return self;
        };
        let (version, hash) = trail.pin().unwrap_or_default();
        Self { version, hash, trail, ..self }
    }

    /// Like [`check_and_update`](Self::check_and_update), after a person has compared one of the user's device ids.
    /// That comparison overrides a different key that the nodes showed before.
    pub(crate) fn update_as_verified(
        before: Option<Self>,
        devices: &VerifiedDevices,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let before = before.filter(|before| before.fingerprint == devices.fingerprint);
        Ok(Self { verified_ms: Some(now_ms), ..Self::check_and_update(before, devices, now_ms)? })
    }

    /// Returns the pin of this device's own user, whose key has the given `fingerprint`, after this device has ended
    /// another `device` of that user.
    pub(crate) fn update_for_own_ending(
        before: Option<Self>,
        fingerprint: [u8; 32],
        device: DeviceId,
        now_ms: u64,
    ) -> Self {
        let first = || Self { since_ms: now_ms, ..Self::from_pinned_values(fingerprint, 0, [0; 32]) };
        let mut known = before.filter(|before| before.fingerprint == fingerprint).unwrap_or_else(first);
        known.ended.insert(device.0);
        known
    }

    /// Creates the pin of a user from the values in a trust file.
    pub(crate) fn from_pinned_values(fingerprint: [u8; 32], version: u64, hash: [u8; 32]) -> Self {
        Self {
            fingerprint,
            since_ms: 0,
            verified_ms: None,
            version,
            hash,
            trail: PinTrail::default(),
            ended: BTreeSet::new(),
        }
    }

    /// Loads a user's pin from the key store.
    pub(crate) fn load(records: &Records<'_>, user: &Handle) -> Result<Option<Self>, Error> {
        records.get(&record_name(user))
    }

    /// Saves this pin of `user` in the key store.
    pub(crate) fn save(&self, records: &mut Records<'_>, user: &Handle) {
        records.put(&record_name(user), self);
    }

    /// Returns the handles of all users that the key store has pinned.
    pub(crate) fn list_pinned_users(records: &Records<'_>) -> Result<Vec<Handle>, Error> {
        Ok(records
            .names(RECORD_PREFIX)?
            .iter()
            .filter_map(|name| name.strip_prefix(RECORD_PREFIX)?.parse().ok())
            .collect())
    }
}

fn record_name(user: &Handle) -> String {
    format!("{RECORD_PREFIX}{user}")
}

fn node_lie_error(user: &Handle, what: &str) -> Error {
    let message = format!(
        "devices of {user}: {what}. Either {NODE_LIES} (it is faulty or compromised), or the cluster has lost \
             data, for example in a restore from a backup; nothing was sent"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use unibus_host::files::Identity;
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

    fn read(owner: &Identity, list: &DeviceList) -> VerifiedDevices {
        let read = VerifiedDevices::read(CLUSTER, owner.handle.clone(), &told(owner, list), NOW);
        read.expect("signed as it must be").expect("there is one")
    }

    #[test]
    fn p7_a_device_list_is_never_set_back() {
        let bob = identity("bob");
        let known = Acquaintance::check_and_update(None, &read(&bob, &list(&bob, 2)), NOW).expect("seen first");
        let known =
            Acquaintance::check_and_update(Some(known), &read(&bob, &list(&bob, 3)), NOW + 1).expect("a newer one");
        assert_eq!((known.since_ms, known.verified_ms), (NOW, None));
        let older = Acquaintance::check_and_update(Some(known.clone()), &read(&bob, &list(&bob, 2)), NOW);
        let message = older.expect_err("a device may have been revoked since").message;
        assert!(
            message.contains("version 2 of this user's device list, although the newer version 3 was seen before"),
            "{message}"
        );
        let ended = vec![EndedDevice { device_id: vec![1; 16].into(), reason: DeviceEnd::Revoked.into() }];
        let other = DeviceList { ended, ..list(&bob, 3) };
        let forked = Acquaintance::check_and_update(Some(known.clone()), &read(&bob, &other), NOW);
        assert!(forked.expect_err("a fork").message.contains("two lists with version 3"));
        Acquaintance::check_and_update(Some(known), &read(&bob, &list(&bob, 3)), NOW).expect("the same again");
    }

    #[test]
    fn p7_a_restore_sets_a_list_back_but_brings_no_revoked_device_back() {
        const HOUR: u64 = 3_600_000;
        let bob = identity("bob");
        let ended = vec![EndedDevice { device_id: bob.device_id().to_bytes(), reason: DeviceEnd::Revoked.into() }];
        let known = Acquaintance::check_and_update(None, &read(&bob, &list(&bob, 2)), NOW).expect("seen first");
        let revoking = read(&bob, &DeviceList { ended, ..list(&bob, 3) });
        let known = Acquaintance::check_and_update(Some(known), &revoking, NOW + 2 * HOUR).expect("a newer one");
        let restored_ms = NOW + 3 * HOUR;
        let notice = RestoreNotice {
            history: restored_ms,
            lost_from_ms: NOW + HOUR,
            lost_until_ms: restored_ms,
            signatures: vec![],
        };

        let known = known.roll_back_for_restores(&[notice]);

        let too_old = Acquaintance::check_and_update(Some(known.clone()), &read(&bob, &list(&bob, 1)), restored_ms);
        assert!(too_old.is_err(), "version 2 is in the backup");
        let mut restored = read(&bob, &list(&bob, 2));
        let known =
            Acquaintance::check_and_update(Some(known), &restored, restored_ms).expect("the list of the backup");
        assert_eq!(restored.live.len(), 1);
        assert_eq!(restored.exclude_ended(&known), [bob.device_id()]);
        assert_eq!(restored.live.len(), 0);
    }

    #[test]
    fn p7_a_users_key_stays_unless_his_device_was_compared() {
        let (bob, impostor) = (identity("bob"), somebody("bob", "another key"));
        let known =
            Acquaintance::check_and_update(None, &read(&impostor, &list(&impostor, 1)), NOW).expect("seen first");
        let real = read(&bob, &list(&bob, 1));
        let message = Acquaintance::check_and_update(Some(known.clone()), &real, NOW).expect_err("another key").message;
        assert!(message.contains("differs from the one that was seen before"), "{message}");
        let compared =
            Acquaintance::update_as_verified(Some(known), &real, NOW + 5).expect("bob read out the device's id");
        assert_eq!((compared.fingerprint, compared.verified_ms), (real.fingerprint, Some(NOW + 5)));
        assert!(Acquaintance::check_and_update(Some(compared), &read(&impostor, &list(&impostor, 9)), NOW).is_err());
    }

    #[test]
    fn p7_a_node_cannot_add_a_device() {
        let (bob, mallory) = (identity("bob"), identity("mallory"));
        let mut answer = told(&bob, &list(&bob, 1));
        answer.bundles.push(mallory.bundle(CLUSTER));
        assert!(VerifiedDevices::read(CLUSTER, bob.handle.clone(), &answer, NOW).is_err(), "nobody vouches for it");
        let unlisted =
            bob.add_device(CLUSTER, NOW, |bytes| bytes.fill(9), |_| ()).expect("bob has the user key").bundle(CLUSTER);
        let answer = GetDeviceListResponse { bundles: vec![unlisted], ..told(&bob, &list(&bob, 1)) };
        let read =
            VerifiedDevices::read(CLUSTER, bob.handle, &answer, NOW).expect("bob signed it once").expect("a list");
        assert!(read.live.is_empty(), "a device that the newest list does not name");
    }
}
