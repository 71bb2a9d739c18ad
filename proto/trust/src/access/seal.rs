//! Makes and verifies the seals of the access log, and leaves out those that a brief page does not need.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most};
use unibus_proto::id::ClusterId;
use unibus_proto::limits::ACCESS_ENTRY_BYTES_MAX;
use unibus_proto::row::LoggedRoot;
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{
    AccessChange, AccessEntry, AccessHead, AccessRecord, AccessSeal, ActorProof, DeviceBundle, Reject, Signed,
};

use super::head::Head;
use super::step::{Authority, Effect, Signer, Step};
use crate::certificate::{is_void, verify_certificates};
use crate::device::verify_bundle;
use crate::signatures::verify_cached;

/// Maximum size of a signed head, in bytes. One with two signatures takes about 260 bytes.
const SIGNED_HEAD_BYTES_MAX: usize = 512;
/// Bytes of an entry beside its changes: the time, a handle and a device id take about 100.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Bytes that an entry needs for the tag and the length of a change.
const CHANGE_OVERHEAD_BYTES: usize = 4;

/// The keys that seal an entry.
#[derive(Clone, Copy)]
pub enum Sealer<'a> {
    /// An admin's device.
    Device {
        /// The device's key.
        key: &'a SigningKey,
        /// The proof that the device belongs to the admin.
        actor: &'a ActorProof,
    },
    /// A user key that revokes its own devices.
    UserKey(&'a SigningKey),
    /// An invited user.
    Invitee {
        /// The key from the invitation's token.
        invitation_key: &'a SigningKey,
        /// The new user key.
        user_key: &'a SigningKey,
    },
}

/// Builds and seals the entry that follows the head `after`.
pub fn seal(
    cluster: ClusterId,
    after: Head,
    signer: &str,
    created_ms: u64,
    changes: Vec<AccessChange>,
    sealer: Sealer<'_>,
) -> AccessRecord {
    let (keys, actor) = match sealer {
        Sealer::Device { key, actor } => (vec![key], Some(actor.clone())),
        Sealer::UserKey(key) => (vec![key], None),
        Sealer::Invitee { invitation_key, user_key } => (vec![invitation_key, user_key], None),
    };
    let bundle = actor.as_ref().and_then(|actor| actor.bundle.as_ref()?.decode_unverified::<DeviceBundle>().ok());
    let signer_device = bundle.unwrap_or_default().device_id;
    let entry = AccessEntry { created_ms, signer: signer.into(), changes, signer_device };
    seal_with(after, &entry, actor, |head| Signed::sign(cluster, head, &keys))
}

/// Like [`seal`], for keys that only `sign` can use. With an `actor`, the entry must name that device.
pub fn seal_with(
    after: Head,
    entry: &AccessEntry,
    actor: Option<ActorProof>,
    sign: impl FnOnce(&AccessHead) -> Signed,
) -> AccessRecord {
    let entry = Bytes::from(entry.encode_to_vec());
    let head = sign(&after.next(&entry).into());
    let seal = Box::new(AccessSeal { head: Some(head), actor, path: None });
    AccessRecord { entry, seal: Some(seal), changes_sealers: false }
}

/// Returns the item of `kept_rooms` for the creation with this hash.
pub fn kept_room(creation_hash: &[u8]) -> Bytes {
    KeyId::of(creation_hash).to_bytes()
}

/// Groups changes, in their order, into as few entries as their size allows. It does not split a change.
pub fn split_changes(changes: Vec<AccessChange>) -> Vec<Vec<AccessChange>> {
    let mut entries: Vec<Vec<AccessChange>> = Vec::new();
    let mut free = 0;
    for change in changes {
        let size = change.encoded_len() + CHANGE_OVERHEAD_BYTES;
        match entries.last_mut() {
            Some(entry) if size <= free => entry.push(change),
            _ => {
                entries.push(vec![change]);
                free = ACCESS_ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES;
            }
        }
        free = free.saturating_sub(size);
    }
    entries
}

/// Removes the seals for which a later admin's seal in the page vouches. The records must have been verified, which sets
/// their `changes_sealers`.
pub fn make_brief(page: &mut [AccessRecord]) {
    let mut is_vouched_for = false;
    for record in page.iter_mut().rev() {
        if is_vouched_for && !record.changes_sealers {
            record.seal = None;
            continue;
        }
        let entry = AccessEntry::decode(record.entry.clone()).unwrap_or_default();
        // A reader may stop before an entry that names a root, so the page must be able to end there.
        let names_root = entry.changes.iter().any(|change| matches!(change.change, Some(Change::Root(_))));
        let is_by_admin = !entry.signer_device.is_empty() && record.seal.is_some();
        is_vouched_for = !names_root && (is_vouched_for || is_by_admin);
    }
}

/// Checks that a record's seal is for `head`. It comes before the rule, so that a signer who was overtaken learns that.
pub(super) fn check_place(record: &AccessRecord, head: Head) -> Result<(), Reject> {
    let sealed = Head::sealed_in(record)?;
    require(sealed == head, || {
        let problem = format!(
            "it was sealed as entry {} after other entries than this log has; read the log, and seal the change again",
            sealed.height
        );
        reject(ErrorCode::SequenceMismatch, problem)
    })
}

/// Checks that the signer of `step` has made the record's seal. `root` is the root after the entry.
pub(super) fn verify_seal(
    cluster: ClusterId,
    record: &AccessRecord,
    step: &Step,
    root: Option<&LoggedRoot>,
    old_end: &dyn Fn(KeyId) -> Option<End>,
) -> Result<(), Reject> {
    let Some(seal @ AccessSeal { head: Some(signed), .. }) = record.seal.as_deref() else {
        return Err(invalid("found no seal, expected its signer's"));
    };
    require_at_most(signed.encoded_len(), SIGNED_HEAD_BYTES_MAX, "bytes of the signed head")?;
    // Nodes store the seal, so it must not carry parts that nobody checks.
    let is_upgrade = step.authority == Authority::Certificate;
    require(seal.actor.is_some() == step.signer.device.is_some() && seal.path.is_some() == is_upgrade, || {
        invalid("its seal lacks a proof of the signer, or has one too many")
    })?;

    let find_key = |id: KeyId| {
        let mut keys = signed.signatures.iter().map(|signature| &signature.public_key);
        let key = keys.find(|key| KeyId::of(&sha256(key)) == id);
        key.cloned().ok_or_else(|| reject(ErrorCode::Forbidden, "its seal lacks the signature of a required key"))
    };
    let keys = match (&seal.actor, &step.effects[..]) {
        (Some(actor), _) => vec![verify_device(cluster, actor, &step.signer)?],
        (None, [Effect::Accepted { user_key, invitation, .. }]) => vec![user_key.clone(), find_key(*invitation)?],
        (None, _) => vec![find_key(step.signer.key)?],
    };
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    verify_cached::<AccessHead>(cluster, signed, &keys).map_err(invalid)?;

    let (Some(path), Some(actor), Some(root)) = (&seal.path, &seal.actor, root) else { return Ok(()) };
    let root = parse_hash(&root.fingerprint, "fingerprint of the root")?;
    let certified = verify_certificates(cluster, &root, &sha256(&actor.user_key), std::slice::from_ref(path));
    let certified = certified.map_err(invalid)?;
    let has_ended = is_void(path, old_end) || step.signer.device_key.and_then(old_end).is_some_and(End::ends_access);
    require(certified.is_admin && certified.user.as_str() == step.signer.user && !has_ended, || {
        let signer = &step.signer.user;
        let remedy = "let the root or a certified admin run `unibusctl trust init`";
        reject(ErrorCode::Forbidden, format!("its signer {signer} is no certified admin; {remedy}"))
    })
}

/// Checks that `actor` proves the device that the entry names, and returns that device's key.
fn verify_device(cluster: ClusterId, actor: &ActorProof, signer: &Signer) -> Result<Bytes, Reject> {
    let name = &signer.user;
    require(KeyId::of(&sha256(&actor.user_key)) == signer.key, || {
        reject(ErrorCode::Forbidden, format!("it was sealed with another key than {name} has in the log"))
    })?;
    let bundle = actor.bundle.as_ref().ok_or_else(|| invalid("its seal has no device bundle"))?;
    let device = verify_bundle(cluster, bundle, &parse(name)?, &actor.user_key)?;
    require(Some(device.id) == signer.device, || invalid("it was sealed by another device than it names"))?;
    Ok(device.bundle.ed25519_key)
}
