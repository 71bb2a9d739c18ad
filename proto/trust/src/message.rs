//! Verifies the signature of a message in a signed room.

use unibus_proto::fields::{invalid, require};
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::message_signature::Content;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{MessageSignature, Reject};

use crate::device::verify_bundle;

/// Checks that a device of a user has signed a message, and returns the fingerprint of the user key that vouches for
/// the device. The caller compares it with the room's roster.
pub fn verify_message(
    content: Content<'_>,
    user: &Handle,
    device: DeviceId,
    signature: &MessageSignature,
) -> Result<[u8; 32], Reject> {
    let bundle = signature.bundle.as_ref().ok_or_else(|| invalid("message signature: no device bundle"))?;
    let signer = verify_bundle(content.cluster, bundle, user, &signature.user_key)?;
    require(signer.id == device, || {
        invalid(format!("message signature: it is by device {}, expected the publishing device {device}", signer.id))
    })?;
    require(signature.is_by(content, &signer.bundle.ed25519_key), || {
        invalid(
            "message signature: it does not match the room, the headers or the body; sign the message as it is sent",
        )
    })?;
    Ok(sha256(&signature.user_key))
}
