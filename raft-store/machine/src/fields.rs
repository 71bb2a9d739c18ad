//! Converts the fields of a command to validated types, and builds the rejections for invalid fields.

use std::fmt::Display;
use std::str::FromStr;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::v1::Reject;

use crate::signatures;

/// Builds a rejection with this error code and message.
pub(crate) fn reject(code: ErrorCode, message: impl Into<String>) -> Reject {
    Reject::new(code, message)
}

/// Builds the rejection for a malformed field or document.
pub(crate) fn invalid(problem: impl Display) -> Reject {
    Reject::new(ErrorCode::Invalid, problem.to_string())
}

/// Builds the rejection for a missing room. A caller who may not read a room gets the same one, and so cannot tell
/// whether the room exists.
pub(crate) fn room_not_found(room: RoomId) -> Reject {
    reject(
        ErrorCode::RoomNotFound,
        format!("room {room}: not found, or you are no member; ask an admin of the room to add you"),
    )
}

/// Parses an id, a handle or a subject.
pub(crate) fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, Reject> {
    text.parse().map_err(invalid)
}

/// Parses a field of 32 bytes.
pub(crate) fn parse_hash(bytes: &[u8], what: &str) -> Result<[u8; 32], Reject> {
    bytes.try_into().map_err(|_| invalid(format!("{what}: found {} bytes, expected 32", bytes.len())))
}

/// Parses an Ed25519 key, and refuses keys under which signatures cannot be trusted.
pub(crate) fn parse_public_key(bytes: &[u8], what: &str) -> Result<[u8; 32], Reject> {
    let key = parse_hash(bytes, what)?;
    match signatures::is_safe_public_key(&key) {
        true => Ok(key),
        false => {
            Err(invalid(format!("{what}: found 32 bytes that are no usable Ed25519 public key; make a new identity")))
        }
    }
}

/// Rejects a count or length `found` that exceeds `max`. `what` names the quantity in the error message.
pub(crate) fn require_at_most(found: usize, max: usize, what: &str) -> Result<(), Reject> {
    if found <= max { Ok(()) } else { Err(invalid(format!("{what}: found {found}, expected at most {max}"))) }
}

/// Returns the rejection that `problem` builds, unless `holds` is true.
pub(crate) fn require(holds: bool, problem: impl FnOnce() -> Reject) -> Result<(), Reject> {
    if holds { Ok(()) } else { Err(problem()) }
}
