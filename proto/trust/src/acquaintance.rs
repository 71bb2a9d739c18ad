//! The user keys and device lists that a device has pinned. Later answers of the nodes must agree with them, which
//! detects a node that shows another key, or a list from before a device was revoked.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use unibus_proto::id::DeviceId;
use unibus_proto::v1::RestoreNotice;

use crate::pins::PinTrail;
use crate::readers::{DevicesError, VerifiedDevices};

/// This device's pins for one user: the user's key and newest known device list.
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
    #[doc(hidden)]
    pub fn check_and_update(
        before: Option<Self>,
        devices: &VerifiedDevices,
        now_ms: u64,
    ) -> Result<Self, DevicesError> {
        let VerifiedDevices { fingerprint, version, hash, .. } = *devices;
        let Some(before) = before else {
            let trail = PinTrail::default().push_if_changed((version, hash), now_ms);
            let ended = devices.ended.clone();
            return Ok(Self { fingerprint, since_ms: now_ms, verified_ms: None, version, hash, trail, ended });
        };
        before.check(devices)?;
        let trail =
            before.trail.reconciled_with(Some((before.version, before.hash))).push_if_changed((version, hash), now_ms);
        Ok(Self { version, hash, trail, ended: &before.ended | &devices.ended, ..before })
    }

    /// Refuses `devices` that contradict the pinned key or device list.
    #[doc(hidden)]
    pub fn check(&self, devices: &VerifiedDevices) -> Result<(), DevicesError> {
        let refuse = |problem: &str| Err(DevicesError::new(&devices.user, problem));
        let version = devices.version;
        if self.fingerprint != devices.fingerprint {
            return refuse("their key differs from the one that was seen before");
        }
        // An older list may still name a device that has been revoked since.
        if version < self.version {
            return refuse(&format!(
                "the node returned version {version} of this user's device list, although the newer version {} was seen \
                 before",
                self.version
            ));
        }
        if version == self.version && devices.hash != self.hash {
            return refuse(&format!("there are two lists with version {version}"));
        }
        Ok(())
    }

    /// Records that the remembered device list has survived a restore of the cluster, because the nodes have shown it
    /// under the restore's `history` number. The list is then no longer rolled back for that restore.
    #[doc(hidden)]
    pub fn confirm_in_history(self, history: u64) -> Self {
        Self { trail: self.trail.confirm_in_history(history), ..self }
    }

    /// Forgets the versions of the user's device list that were lost in the restores that the verified `notices`
    /// describe. The user's key, and the ids of retired or revoked devices, stay remembered.
    #[doc(hidden)]
    pub fn roll_back_for_restores(self, notices: &[RestoreNotice]) -> Self {
        let Some(trail) =
            self.trail.clone().reconciled_with(Some((self.version, self.hash))).roll_back_for_restores(notices)
        else {
            return self;
        };
        let (version, hash) = trail.pin().unwrap_or_default();
        Self { version, hash, trail, ..self }
    }

    /// Like [`check_and_update`](Self::check_and_update), after a person has compared one of the user's device ids.
    /// The verified key replaces any other key that the nodes showed before.
    #[doc(hidden)]
    pub fn update_as_verified(
        before: Option<Self>,
        devices: &VerifiedDevices,
        now_ms: u64,
    ) -> Result<Self, DevicesError> {
        let before = before.filter(|before| before.fingerprint == devices.fingerprint);
        Ok(Self { verified_ms: Some(now_ms), ..Self::check_and_update(before, devices, now_ms)? })
    }

    /// Returns the pin of this device's own user, whose key has the given `fingerprint`, after this device has ended
    /// another `device` of that user.
    #[doc(hidden)]
    pub fn update_for_own_ending(before: Option<Self>, fingerprint: [u8; 32], device: DeviceId, now_ms: u64) -> Self {
        let first = || Self { since_ms: now_ms, ..Self::from_pinned_values(fingerprint, 0, [0; 32]) };
        let mut known = before.filter(|before| before.fingerprint == fingerprint).unwrap_or_else(first);
        known.ended.insert(device.0);
        known
    }

    /// Creates the pin of a user from the values in a trust file.
    #[doc(hidden)]
    pub fn from_pinned_values(fingerprint: [u8; 32], version: u64, hash: [u8; 32]) -> Self {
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

    /// Removes from `devices` those that this pin remembers as retired or revoked. The nodes' list can show them as active
    /// again only if a restore of the cluster has lost that change.
    #[doc(hidden)]
    pub fn exclude_ended(&self, devices: &mut VerifiedDevices) {
        devices.live.retain(|device| !self.ended.contains(&device.id.0));
    }
}
