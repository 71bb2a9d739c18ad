//! Signatures of messages in signed rooms. The proposing node and the readers verify each signature. `apply` only
//! checks that a signature is present, so that replicas do not spend their single thread on signatures that readers
//! must verify anyway.

use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::message_signature::{self, Content};
use unibus_proto::row::RoomRow;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Header, MessageSignature, OutgoingMessage, Reject};

use crate::fields::{invalid, require};
use crate::meta::device::verify_bundle;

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

/// Builds the rejection for a message that lacks the signature that its room requires.
pub fn not_signed() -> Reject {
    invalid("the room is signed, and the message has no signature; publish with a version of unibus that signs")
}

fn is_signed_room(room: &RoomRow) -> bool {
    room.policy.is_some_and(|policy| policy.sign)
}

/// Refuses a message that lacks the signature that its room requires.
pub(super) fn require_signature(room: &RoomRow, message: &OutgoingMessage) -> Result<(), Reject> {
    require(!is_signed_room(room) || message.part || message_signature::split(&message.headers).is_some(), not_signed)
}

/// Returns the headers that are compared to recognise a repeated message. In a signed room they exclude the signature,
/// which differs when another run of the program publishes the message.
pub(super) fn comparable_headers<'a>(room: &RoomRow, message: &'a OutgoingMessage) -> &'a [Header] {
    match message_signature::split(&message.headers) {
        Some((_, covered)) if is_signed_room(room) => covered,
        _ => &message.headers,
    }
}
