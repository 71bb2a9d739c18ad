//! Verifies who has sent a message of a signed room.

use unibus_proto::fields::{invalid, require};
use unibus_proto::id::{ClusterId, DeviceId, Handle, RoomId};
use unibus_proto::message_signature::Content;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Header, MessageSignature, Reject, RoomRole};

use crate::device::verify_bundle;
use crate::roster::Roster;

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

/// A message of a signed room, as the nodes show it.
#[derive(Clone, Copy, Debug)]
pub struct ShownMessage<'a> {
    /// The room in which the nodes deliver it.
    pub room: RoomId,
    /// Its sequence, or `None` if the nodes call it ephemeral.
    pub sequence: Option<u64>,
    /// The user whom the nodes name as its sender.
    pub user: &'a str,
    /// The device that the nodes name as its sender.
    pub device: DeviceId,
    /// Its headers, the last of which must be the signature.
    pub headers: &'a [Header],
    /// Its body.
    pub body: &'a [u8],
}

/// The reason why a message of a signed room is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderError {
    /// The named device has not signed this message for this room.
    Forged,
    /// The signer could not publish at the message's sequence, as far as the roster is known.
    GhostSender,
}

/// Checks that a message was signed by the sender whom the nodes name, and that the sender could publish at its
/// sequence. Returns the signature.
pub fn verify_sender(
    cluster: ClusterId,
    roster: Option<&Roster>,
    message: ShownMessage<'_>,
) -> Result<MessageSignature, SenderError> {
    let (signature, headers) = MessageSignature::of_headers(message.headers).ok_or(SenderError::Forged)?;
    let user = message.user.parse().map_err(|_| SenderError::Forged)?;
    let content = Content { cluster, room: message.room, headers, body: message.body };
    let fingerprint = verify_message(content, &user, message.device, &signature).map_err(|_| SenderError::Forged)?;

    let roster = roster.ok_or(SenderError::GhostSender)?;
    // A node could otherwise repeat a stored message as an ephemeral one, or store an ephemeral one.
    if message.sequence.is_some() != roster.policy().persist {
        return Err(SenderError::Forged);
    }
    // The newest roster applies to an ephemeral message.
    let sequence = message.sequence.unwrap_or(u64::MAX);
    match roster.role_and_key_at(message.user, sequence) {
        _ if roster.has_ended_device(&message.device.0, sequence) => Err(SenderError::GhostSender),
        Some((role, pinned)) if role >= RoomRole::Member && pinned == fingerprint => Ok(signature),
        _ => Err(SenderError::GhostSender),
    }
}
