//! Decides which public keys are given a room's secrets: those of the members' devices, by each member's signed device
//! list, and those of open invitations.

use std::collections::BTreeSet;
use std::fmt;

use ed25519_dalek::VerifyingKey;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::signed::{sha256, stand_in_device};
use unibus_proto::v1::{
    DeviceBundle, DeviceList, GetDeviceListResponse, RoomInvitationProof, Signed, User, UserStatus,
};

use crate::device::{VerifiedDevice, verify_bundle};
use crate::mutants;
use crate::roster::Roster;
use crate::user::ReplacedKey;

/// A public key for which the secrets of keyrings are encrypted. It belongs to a device, to a user who has no devices
/// yet, or to an invitation.
#[derive(Clone, Debug)]
pub struct ReaderKey {
    /// The member, or the invited user.
    pub user: Handle,
    /// The device. A user key or an invitation has an id that stands in for one.
    pub device: DeviceId,
    /// The reader's public Curve25519 key.
    pub key: [u8; 32],
    /// The time at which the device expires, in milliseconds since the Unix epoch, or 0 if it never does.
    pub expires_ms: u64,
}

impl ReaderKey {
    /// Returns the key of an invitation as a reader, if the invitation is still open, the device that signed it is among
    /// `members`, and `has_ended` is false for its key.
    pub fn of_invitation(
        roster: &Roster,
        members: &[Self],
        proof: &RoomInvitationProof,
        has_ended: impl Fn(KeyId) -> bool,
        now_ms: u64,
    ) -> Option<Self> {
        let invitation = roster.open_invitation(proof, now_ms)?;
        let signer: DeviceBundle = proof.bundle.as_ref()?.decode_unverified().ok()?;
        // A device that is given no keys itself must not bring in a reader.
        members.iter().find(|it| it.user.as_str() == invitation.actor_user && signer.device_id == it.device.0[..])?;
        // The stand-in for an invitation's device has the id of the invitation's key.
        let device = stand_in_device(&invitation.invitation_key);
        if has_ended(KeyId(device.0)) && !mutants::is(mutants::ENDED_KEY_READS) {
            return None;
        }
        Some(Self {
            user: invitation.user.parse().ok()?,
            device,
            key: VerifyingKey::try_from(&invitation.invitation_key[..]).ok()?.to_montgomery().to_bytes(),
            expires_ms: invitation.expires_ms,
        })
    }
}

/// A user's devices as a node reports them, each verified against the user's signature.
pub struct VerifiedDevices {
    /// The user whose devices these are.
    pub user: Handle,
    /// SHA-256 of the user's Ed25519 key.
    pub fingerprint: [u8; 32],
    /// The devices that the list names, and that have not expired.
    pub live: Vec<VerifiedDevice>,
    /// The version of the device list, or 0 if the user has none.
    pub version: u64,
    /// SHA-256 of the device list.
    pub hash: [u8; 32],
    /// The ids of the devices that the list names as retired or revoked.
    pub(crate) ended: BTreeSet<[u8; 16]>,
    /// True if the node has returned the bundle of every active device in the list.
    has_all_bundles: bool,
    /// The node's answer, of which the list and the bundles of `live` were verified. Empty if the user has no list.
    pub signed: GetDeviceListResponse,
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
            signed: GetDeviceListResponse::default(),
        }
    }

    /// Removes the devices that a room's roster names as revoked, and those for which `has_ended` is true.
    pub fn exclude_revoked(&mut self, roster: &Roster, has_ended: impl Fn(KeyId) -> bool) {
        self.live.retain(|device| {
            !roster.has_ended_device(&device.id.0, u64::MAX)
                && !has_ended(KeyId::of_device(&self.fingerprint, &device.id.0))
        });
    }

    /// Returns the public keys for which a room's secrets are encrypted, so that this user can read the room. They are
    /// the keys of the user's active devices, or the user key if the user has no device list yet. A member can thus
    /// read what was sent before their first sign-in. That is safe, because only a holder of the user key can sign the
    /// first device list.
    pub fn readers(&self, user_key: &[u8]) -> Result<Vec<ReaderKey>, DevicesError> {
        if !self.has_all_bundles {
            return Err(DevicesError::new(&self.user, "the node has left out a device that the user's list names"));
        }
        let user = &self.user;
        if self.version == 0 {
            let key = VerifyingKey::try_from(user_key).ok().filter(|_| sha256(user_key) == self.fingerprint);
            let key = key.ok_or_else(|| DevicesError::new(user, "their key is not valid"))?.to_montgomery().to_bytes();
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
    ) -> Result<Option<Self>, DevicesError> {
        Self::read_among(cluster, user, answer, now_ms, |_| true)
    }

    /// Like [`read`](Self::read), but only `device` can be live, so the signatures of the others need no check.
    pub fn read_one(
        cluster: ClusterId,
        user: Handle,
        answer: &GetDeviceListResponse,
        device: DeviceId,
        now_ms: u64,
    ) -> Result<Option<Self>, DevicesError> {
        let is_wanted =
            |signed: &Signed| signed.decode_unverified::<DeviceBundle>().is_ok_and(|it| it.device_id == device.0[..]);
        Self::read_among(cluster, user, answer, now_ms, is_wanted)
    }

    /// Like [`read`](Self::read), but verifies only the list, so no device is live. That suffices for pinning the list.
    pub fn read_list(
        cluster: ClusterId,
        user: Handle,
        answer: &GetDeviceListResponse,
    ) -> Result<Option<Self>, DevicesError> {
        Self::read_among(cluster, user, answer, 0, |_| false)
    }

    fn read_among(
        cluster: ClusterId,
        user: Handle,
        answer: &GetDeviceListResponse,
        now_ms: u64,
        is_wanted: impl Fn(&Signed) -> bool,
    ) -> Result<Option<Self>, DevicesError> {
        let Some(signed) = &answer.device_list else { return Ok(None) };
        let list: DeviceList = signed
            .verify(cluster, &[&answer.user_key])
            .map_err(|error| DevicesError::new(&user, &error.to_string()))?;
        let mut live = Vec::new();
        for bundle in answer.bundles.iter().filter(|bundle| is_wanted(bundle)) {
            let device = verify_bundle(cluster, bundle, &user, &answer.user_key);
            let device = device.map_err(|reject| DevicesError::new(&user, &reject.message))?;
            let is_listed = list.bundle_hashes.iter().any(|hash| hash[..] == device.hash);
            if is_listed && device.check_live(now_ms).is_ok() {
                live.push(device);
            }
        }
        if list.user != user.as_str() {
            return Err(DevicesError::new(&user, "the list belongs to another user"));
        }
        let fingerprint = sha256(&answer.user_key);
        let hash = signed.payload_hash();
        let shown: Vec<[u8; 32]> = answer.bundles.iter().map(Signed::payload_hash).collect();
        let has_all_bundles = list.bundle_hashes.iter().all(|listed| shown.iter().any(|hash| listed[..] == hash[..]));
        let ended = list.ended.iter().filter_map(|ended| ended.device_id[..].try_into().ok()).collect();
        Ok(Some(Self {
            user,
            fingerprint,
            live,
            version: list.version,
            hash,
            ended,
            has_all_bundles,
            signed: answer.clone(),
        }))
    }

    /// Like [`read`](Self::read), but a user without a device list has the key that the node shows, and no devices.
    pub fn read_or_none(
        cluster: ClusterId,
        user: Handle,
        answer: &GetDeviceListResponse,
        now_ms: u64,
    ) -> Result<Self, DevicesError> {
        let devices = Self::read(cluster, user.clone(), answer, now_ms)?;
        Ok(devices.unwrap_or_else(|| Self::none(user, sha256(&answer.user_key))))
    }
}

/// A member's devices as the nodes report them, before they are compared with what this device has pinned.
pub struct ReportedMember {
    /// The devices of the reported user key.
    pub devices: VerifiedDevices,
    /// The result of comparing the reported user key with the roster's key.
    pub key: MemberKey,
}

/// How the key that the nodes report for a member relates to the one that the room's admins have signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberKey {
    /// It is the roster's key.
    Signed,
    /// It is the roster's key, and has replaced an earlier key of the user by this change.
    Readmitted(ReplacedKey),
    /// It has replaced the roster's key by this change. It is given nothing until an admin of the room has signed it.
    Replaced(ReplacedKey),
    /// It is another key, and no change explains that. The node lies.
    Unexplained,
}

impl ReportedMember {
    /// Combines the nodes' report about a member with `fingerprint`, the member's key in the signed roster. Returns
    /// `None` for a user who was revoked in the cluster. Such a user gets no keys, although the roster may still name
    /// them.
    pub fn new(
        about: &User,
        replaced: Option<ReplacedKey>,
        devices: VerifiedDevices,
        fingerprint: [u8; 32],
    ) -> Option<Self> {
        let replaced = replaced.filter(|replaced| replaced.fingerprint == devices.fingerprint);
        let key = match (devices.fingerprint == fingerprint, replaced) {
            (true, None) => MemberKey::Signed,
            (true, Some(change)) => MemberKey::Readmitted(change),
            (false, Some(change)) => MemberKey::Replaced(change),
            (false, None) => MemberKey::Unexplained,
        };
        (about.status() != UserStatus::Revoked).then_some(Self { devices, key })
    }
}

/// A node's answer about a user's devices is forged, incomplete, or contradicts a pin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DevicesError {
    /// The user whom the answer is about.
    pub user: Handle,
    /// What is wrong with the answer.
    pub problem: String,
}

impl DevicesError {
    pub(crate) fn new(user: &Handle, problem: &str) -> Self {
        Self { user: user.clone(), problem: problem.into() }
    }
}

impl fmt::Display for DevicesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "devices of {}: {}", self.user, self.problem)
    }
}

impl std::error::Error for DevicesError {}
