//! Signatures of messages in signed rooms. The proposing node and the readers verify each signature. `apply` only
//! checks that a signature is present, so that replicas do not spend their single thread on signatures that readers
//! must verify anyway.

use unibus_proto::fields::{invalid, require};
use unibus_proto::message_signature;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{Header, OutgoingMessage, Reject};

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
