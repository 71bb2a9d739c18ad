//! Verifies the documents by which an admin gives a user a key: invitations, and changes of a key.

use prost::Message;
use unibus_proto::fields::{invalid, parse, require, require_at_most};
use unibus_proto::id::{ClusterId, DeviceId};
use unibus_proto::limits::INVITATION_ROOMS_MAX;
use unibus_proto::v1::{ActorProof, Invitation, KeyChange, KeyChangeProof, Reject, Signed};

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
