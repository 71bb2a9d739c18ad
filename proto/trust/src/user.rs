//! Verifies the documents by which an admin gives a user a key: invitations, and the changes of a key from before the
//! access log.

use prost::Message;
use serde::{Deserialize, Serialize};
use unibus_proto::fields::{invalid, parse, require, require_at_most};
use unibus_proto::id::{ClusterId, DeviceId};
use unibus_proto::limits::INVITATION_ROOMS_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{ActorProof, Invitation, KeyChange, KeyChangeProof, Reject, Signed, User};

use crate::device::verify_bundle;
use crate::signatures::{self, parse_public_key};

/// Maximum size of a signed invitation, in bytes. Each of its rooms takes at most 700 bytes.
const INVITATION_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a signed key change, in bytes. A typical one takes about 350 bytes.
const KEY_CHANGE_BYTES_MAX: usize = 1 << 10;

/// Checks that an invitation is signed by its own key and by a device of the user whom it names as its author. Returns
/// it with that device. Does not check that this user is an admin of the cluster.
pub fn verify_invitation(
    cluster: ClusterId,
    signed: &Signed,
    actor: &ActorProof,
) -> Result<(Invitation, DeviceId), Reject> {
    let invitation: Invitation = signed.decode_unverified().map_err(invalid)?;
    require_at_most(invitation.rooms.len(), INVITATION_ROOMS_MAX, "rooms of an invitation")?;
    require_at_most(signed.encoded_len(), INVITATION_BYTES_MAX, "bytes of an invitation")?;
    let bundle = actor.bundle.as_ref().ok_or_else(|| invalid("invitation: no device bundle"))?;
    let device = verify_bundle(cluster, bundle, &parse(&invitation.actor_user)?, &actor.user_key)?;
    let key = parse_public_key(&invitation.invitation_key, "invitation key")?;
    signatures::verify_cached::<Invitation>(cluster, signed, &[&device.bundle.ed25519_key, &key]).map_err(invalid)?;
    Ok((invitation, device.id))
}

/// Checks that a change of a user's key is signed by a device of the admin that it names. Does not check that
/// this user is an admin of the cluster.
pub fn verify_key_change(cluster: ClusterId, proof: &KeyChangeProof) -> Result<KeyChange, Reject> {
    let signed = proof.change.as_ref().ok_or_else(|| invalid("change of a key: not set"))?;
    let actor = proof.actor.as_ref().ok_or_else(|| invalid("change of a key: no proof of who signed it"))?;
    let bundle = actor.bundle.as_ref().ok_or_else(|| invalid("change of a key: no device bundle"))?;
    require_at_most(signed.encoded_len(), KEY_CHANGE_BYTES_MAX, "bytes of a change of a key")?;
    let change: KeyChange = signed.decode_unverified().map_err(invalid)?;
    let device = verify_bundle(cluster, bundle, &parse(&change.actor_user)?, &actor.user_key)?;
    require(change.actor_device == device.id.0[..], || invalid("change of a key: another device has signed it"))?;
    signatures::verify_cached::<KeyChange>(cluster, signed, &[&device.bundle.ed25519_key]).map_err(invalid)?;
    parse_public_key(&change.user_key, "user key")?;
    Ok(change)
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
    #[doc(hidden)]
    pub fn read(cluster: ClusterId, user: &User) -> Option<Self> {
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
