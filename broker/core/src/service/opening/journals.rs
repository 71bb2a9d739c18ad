//! The journals that devices hand in to a closed cluster. A node keeps them in memory for the opening, which verifies
//! their contents. No hand-in displaces that of another device, because a thief's key may still be valid here.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::restore::HANDED_IN_BYTES_MAX;
use unibus_proto::v1::{DeviceBundle, HandInRequest, HandInResponse, Journal, UserStatus};
use unibus_raft_store::env::Env;
use unibus_trust::verify_bundle;

use super::already_open;
use crate::service::people::access::access_height;
use crate::service::{Failure, Outcome, Service, check};

const STEP: &str = "hand in a journal";
/// Space for the signature and the signer's proof around a journal, in bytes.
const PROOF_BYTES_MAX: usize = 8 << 10;
/// Maximum total size of the journals of all users.
const TOTAL_BYTES_MAX: usize = 128 << 20;
/// Maximum total size of one user's journals, so that a few stolen keys cannot use up the node's space.
const USER_BYTES_MAX: usize = 4 * (HANDED_IN_BYTES_MAX + PROOF_BYTES_MAX);
/// A journal of up to this size is kept whatever others have handed in. It holds a few dozen changes.
const RESERVED_BYTES: usize = 16 << 10;
/// Maximum number of journals per user from devices that are newer than the backup. A user key can make any number.
const UNLISTED_DEVICES_MAX: usize = 4;

/// The newest journal of each device.
#[derive(Default)]
pub(in crate::service) struct Journals {
    by_device: BTreeMap<DeviceId, Bytes>,
    by_user: BTreeMap<Handle, Usage>,
    total_bytes: usize,
    refused: BTreeSet<Handle>,
}

/// The space that one user's journals take.
#[derive(Default)]
struct Usage {
    bytes: usize,
    unlisted_devices: usize,
}

impl Journals {
    /// Keeps an encoded hand-in in place of the device's earlier one. Returns false if there is no space for it.
    /// `is_listed` says whether the restored device list names the device.
    fn insert(&mut self, user: &Handle, device: DeviceId, is_listed: bool, encoded: Bytes) -> bool {
        let earlier_bytes = self.by_device.get(&device).map(Bytes::len);
        let usage = self.by_user.entry(user.clone()).or_default();
        let unlisted_devices = usage.unlisted_devices + usize::from(!is_listed && earlier_bytes.is_none());
        let user_bytes = (usage.bytes + encoded.len()).saturating_sub(earlier_bytes.unwrap_or(0));
        let total_bytes = self.total_bytes + encoded.len() - earlier_bytes.unwrap_or(0);

        let has_space = user_bytes <= USER_BYTES_MAX && total_bytes <= TOTAL_BYTES_MAX;
        if unlisted_devices > UNLISTED_DEVICES_MAX || (!has_space && encoded.len() > RESERVED_BYTES) {
            self.refused.insert(user.clone());
            return false;
        }
        *usage = Usage { bytes: user_bytes, unlisted_devices };
        self.total_bytes = total_bytes;
        self.by_device.insert(device, encoded);
        true
    }

    /// Returns what a device has handed in; an empty request if this node holds nothing of it.
    pub(super) fn get(&self, device: DeviceId) -> HandInRequest {
        self.by_device.get(&device).and_then(|encoded| HandInRequest::decode(encoded.clone()).ok()).unwrap_or_default()
    }

    pub(super) fn devices(&self) -> impl Iterator<Item = DeviceId> {
        self.by_device.keys().copied()
    }

    /// Returns the users of whom a journal was refused for lack of space.
    pub(super) fn refused_users(&self) -> impl Iterator<Item = &Handle> {
        self.refused.iter()
    }
}

impl<E: Env> Service<E> {
    /// Keeps a device's journal for the opening, and returns the point at which the restored data ends. A request
    /// without a journal only asks for that point.
    pub async fn hand_in(&self, request: HandInRequest) -> Outcome<HandInResponse> {
        self.check_running()?;
        self.shards().barrier(GroupId::META).await?;
        let (restore, access_height) = self.shards().meta().view(|it| (it.closed_restore(), access_height(it)));
        let restore = restore.ok_or_else(|| already_open(STEP))?;
        if request.journal.is_some() {
            self.keep_journal(&request).await?;
        }
        Ok(HandInResponse { access_height, lost_from_ms: restore.lost_from_ms, history: restore.history })
    }

    async fn keep_journal(&self, request: &HandInRequest) -> Outcome<()> {
        let signed = check::require_signed("journal", &request.journal)?;
        let actor = request.actor.clone().unwrap_or_default();
        let bundle = check::require_signed("actor's bundle", &actor.bundle)?;
        let user = check::parse_handle(&bundle.decode_unverified::<DeviceBundle>()?.user)?;

        // One answer for all, so that a stranger cannot tell which users exist.
        let unknown = || Failure::forbidden(format!("{STEP}: the restored cluster has no active user with this key"));
        let row = self.require_local_user(&user).ok().filter(|row| row.status() == UserStatus::Active);
        let cluster = self.inner.parts.identity.cluster;
        let device = verify_bundle(cluster, bundle, &user, &actor.user_key)?;
        let journal: Journal = signed.verify(cluster, &[&device.bundle.ed25519_key])?;
        row.filter(|row| row.user_key == actor.user_key).ok_or_else(unknown)?;
        self.require_history(STEP, journal.history)?;

        self.shards().barrier(self.shards().of_user(&user)).await?;
        let id = device.id;
        if self.has_device_ended(&user, id) || self.ended_devices(&user).iter().any(|it| it.device_id == id.0[..]) {
            return Err(Failure::forbidden(format!("{STEP}: device {id} of {user} is retired or revoked")));
        }

        let size = request.encoded_len();
        let is_listed = self.device_bundle(&user, id).is_ok();
        let mut journals = self.inner.journals.lock();
        if size > HANDED_IN_BYTES_MAX + PROOF_BYTES_MAX {
            journals.refused.insert(user);
            return Err(Failure::invalid(format!(
                "{STEP}: found {size} bytes, expected at most {HANDED_IN_BYTES_MAX}"
            )));
        }
        // Encoded again, because the request's fields share a buffer that may be much larger.
        if journals.insert(&user, id, is_listed, request.encode_to_vec().into()) {
            return Ok(());
        }
        let message = format!(
            "{STEP}: this node has no space for another journal of {user}; the device repeats its own lost changes once \
             the cluster is open"
        );
        Err(Failure::new(ErrorCode::QuotaExceeded, message))
    }

    /// Frees the journals once the cluster is open.
    pub(in crate::service) fn drop_journals_if_open(&self) {
        let is_empty = self.inner.journals.lock().by_user.is_empty();
        if !is_empty && !self.is_closed() {
            *self.inner.journals.lock() = Journals::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(journals: &mut Journals, user: u8, device: u8, is_listed: bool, content: &Bytes) -> bool {
        let mut id = [device; 16];
        id[0] = user;
        journals.insert(&format!("user{user}").parse().expect("a handle"), DeviceId(id), is_listed, content.clone())
    }

    #[test]
    fn a_user_fills_only_their_own_space() {
        let mut journals = Journals::default();
        let large = Bytes::from(vec![0; HANDED_IN_BYTES_MAX]);
        let small = large.slice(..RESERVED_BYTES);

        let kept = (0..10).filter(|device| insert(&mut journals, 1, *device, false, &small)).count();
        assert_eq!(kept, UNLISTED_DEVICES_MAX);
        assert!((0..4).all(|device| insert(&mut journals, 1, device, false, &large)), "each replaces its own");
        assert!(!insert(&mut journals, 1, 20, true, &large));
        assert!(insert(&mut journals, 1, 20, true, &small), "a listed device always has a slot");
        assert!(insert(&mut journals, 2, 0, true, &large));
        assert_eq!(journals.refused_users().map(Handle::as_str).collect::<Vec<_>>(), ["user1"]);
    }

    #[test]
    fn a_full_node_evicts_nobody_and_still_takes_small_journals() {
        let mut journals = Journals::default();
        let large = Bytes::from(vec![0; HANDED_IN_BYTES_MAX]);

        let kept = (0..200).filter(|user| insert(&mut journals, *user, 0, true, &large)).count();
        assert_eq!(kept * HANDED_IN_BYTES_MAX, TOTAL_BYTES_MAX);
        assert!(insert(&mut journals, 250, 0, true, &large.slice(..RESERVED_BYTES)));
        assert_eq!(journals.devices().count(), kept + 1);
    }
}
