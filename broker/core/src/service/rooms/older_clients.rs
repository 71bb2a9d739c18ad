//! Refuses clients that cannot read a room's format, before they take an intact message for a forged one.

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{CLIENT_LEVEL, ENVELOPES_LEVEL};
use unibus_proto::row::RoomRow;

use crate::service::{Caller, Failure, Outcome};

/// Fails with `VERSION_SKEW` if the caller's client is below the level that a room needs. Clients show the message,
/// and neither retry the call nor wait for a key.
pub(super) fn require_client_level(caller: &Caller, expected: u32) -> Outcome<()> {
    let Caller::User { handle: user, device, client_level: found, .. } = caller else { return Ok(()) };
    if *found >= expected {
        return Ok(());
    }
    let message = format!(
        "read an encrypted or signed room: device {device} of {user} has signed in with a client of level \
         {found}, expected {expected}; upgrade this program's unibus SDK, or unibusctl, to the version of the nodes"
    );
    Err(Failure::new(ErrorCode::VersionSkew, message))
}

/// Returns whether the caller decrypts messages, but knows no envelopes. A client that states no level may not decrypt at
/// all, as a program on plain gRPC with a wide filter does not.
pub(super) fn lacks_envelopes(caller: &Caller) -> bool {
    (CLIENT_LEVEL..ENVELOPES_LEVEL).contains(&caller.client_level())
}

/// Returns the sequence before which the caller must stop reading a room. Fails if `from` is not below it.
pub(super) fn readable_end(caller: &Caller, room: &RoomRow, from: u64) -> Outcome<u64> {
    let end = room.envelopes_from.filter(|_| lacks_envelopes(caller)).unwrap_or(u64::MAX);
    if from >= end {
        require_client_level(caller, ENVELOPES_LEVEL)?;
    }
    Ok(end)
}

/// Fails if a room has envelopes, and the caller cannot read them.
pub(super) fn require_all_readable(caller: &Caller, room: &RoomRow) -> Outcome<()> {
    readable_end(caller, room, room.next_sequence).map(drop)
}
