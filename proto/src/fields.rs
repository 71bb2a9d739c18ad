//! Converts the fields of a command or a signed document to validated types, and builds the rejections for invalid fields.

use std::fmt::Display;
use std::str::FromStr;

use crate::code::ErrorCode;
use crate::id::RoomId;
use crate::v1::Reject;

/// Builds a rejection with this error code and message.
pub fn reject(code: ErrorCode, message: impl Into<String>) -> Reject {
    Reject::new(code, message)
}

/// Builds the rejection for a malformed field or document.
pub fn invalid(problem: impl Display) -> Reject {
    Reject::new(ErrorCode::Invalid, problem.to_string())
}

/// Builds the rejection for a missing room. A caller who may not read a room gets the same one, and so cannot tell
/// whether the room exists.
pub fn room_not_found(room: RoomId) -> Reject {
    reject(
        ErrorCode::RoomNotFound,
        format!("room {room}: not found, or you are no member; ask an admin of the room to add you"),
    )
}

/// Parses an id, a handle or a subject.
pub fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, Reject> {
    text.parse().map_err(invalid)
}

/// Parses a field of 32 bytes.
pub fn parse_hash(bytes: &[u8], what: &str) -> Result<[u8; 32], Reject> {
    bytes.try_into().map_err(|_| invalid(format!("{what}: found {} bytes, expected 32", bytes.len())))
}

/// Rejects a count or length `found` that exceeds `max`. `what` names the quantity in the error message.
pub fn require_at_most(found: usize, max: usize, what: &str) -> Result<(), Reject> {
    if found <= max { Ok(()) } else { Err(invalid(format!("{what}: found {found}, expected at most {max}"))) }
}

/// Returns the rejection that `problem` builds, unless `holds` is true.
pub fn require(holds: bool, problem: impl FnOnce() -> Reject) -> Result<(), Reject> {
    if holds { Ok(()) } else { Err(problem()) }
}
