//! The largest file that a room's retention keeps. Each stored part may push older messages out of the room, so a file
//! must be known to fit before its first part is sent.

use unibus_proto::limits::FILE_PART_BYTES;
use unibus_proto::reason::phrase::{FILE_TOO_LARGE, ROOM_FULL};
use unibus_proto::v1::{Room, RoomPolicy};

use crate::{Error, ErrorCode};

/// Upper bound of the bytes that an entry takes beside its content: the sender, numbers, and a part's tag.
const ENTRY_BYTES: u64 = 192;
/// Upper bound of the bytes of a file's message beside the name: its header, the key and the hash.
const DESCRIPTION_BYTES: u64 = 160;
/// Upper bound of the bytes that encryption or a signature adds to that message.
const PROTECTION_BYTES: u64 = 2 << 10;

/// Returns whether a room keeps all parts of a file of `size` bytes, together with the message that names it.
pub(super) fn fits(policy: RoomPolicy, name: &str, size: u64) -> bool {
    if unibus_machine::mutants::is("upload-refused-late") {
        return true;
    }
    let limits = policy.retention.unwrap_or_default();
    let (entries, bytes) = stored_size(policy, name, size);
    !(1..entries).contains(&limits.max_messages) && !(1..bytes).contains(&limits.max_bytes)
}

/// Refuses a file for which a room has no space below its quota of `limit` bytes. The parts of an unfinished upload would
/// keep the room full.
pub(super) fn check_quota(room: &Room, limit: Option<u64>, name: &str, size: u64) -> Result<(), Error> {
    let (_, bytes) = stored_size(room.policy.unwrap_or_default(), name, size);
    let Some(limit) = limit.filter(|limit| room.size_bytes.saturating_add(bytes) > *limit) else { return Ok(()) };
    let Room { subject, size_bytes, .. } = room;
    let (code, problem) = match bytes > limit {
        true => {
            (ErrorCode::QuotaExceeded, format!("so {FILE_TOO_LARGE} room {subject}, whose quota is {limit} bytes;"))
        }
        false => (
            ErrorCode::DiskFull,
            format!(
                "but room {subject} has {ROOM_FULL} for it, with {size_bytes} of {limit} bytes used; \
                 purge the room, or"
            ),
        ),
    };
    let message = format!(
        "store the file {name:?}: found at least {size} bytes, which need {bytes} bytes with the overhead of its parts \
         and its message, {problem} ask an admin of the cluster for a larger quota"
    );
    Err(Error::new(code, message))
}

/// The entries of a file with its message, and an upper bound of their bytes.
fn stored_size(policy: RoomPolicy, name: &str, size: u64) -> (u64, u64) {
    let entries = size.div_ceil(FILE_PART_BYTES as u64).max(1) + 1;
    let protection = if policy.encrypt || policy.sign { PROTECTION_BYTES } else { 0 };
    let bytes = size.saturating_add(entries * ENTRY_BYTES + DESCRIPTION_BYTES + name.len() as u64 + protection);
    (entries, bytes)
}

/// Describes the limits of a room, as in `1048576 bytes`.
pub(super) fn in_words(policy: RoomPolicy) -> String {
    let limits = policy.retention.unwrap_or_default();
    let limits = [(limits.max_bytes, "bytes"), (limits.max_messages, "messages or parts of 256 KiB")];
    let set = limits.iter().filter(|(limit, _)| *limit > 0).map(|(limit, unit)| format!("{limit} {unit}"));
    set.collect::<Vec<_>>().join(" and ")
}
