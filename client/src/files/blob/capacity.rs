//! Checks whether a file fits within a room's retention and quota, so that a hopeless upload ends early. Unless
//! the nodes track the upload, each part may push older messages out of the room, so the file must be certain to fit.

use unibus_proto::limits::FILE_PART_BYTES;
use unibus_proto::reason::phrase::{FILE_TOO_LARGE, ROOM_FULL};
use unibus_proto::v1::{Room, RoomPolicy};

use crate::{Error, ErrorCode, Reason};

/// Upper bound on the bytes that a stored message or file part takes beyond its content: for the sender, the sequence
/// numbers, and a part's authentication tag.
const ENTRY_OVERHEAD_BYTES: u64 = 192;
/// Upper bound on the size in bytes of the message that names a file, without the name: its header, key and hash.
const FILE_MESSAGE_BYTES: u64 = 160;
/// Upper bound on the bytes that encryption or a signature adds to the message that names a file.
const ENCRYPTION_OVERHEAD_BYTES: u64 = 2 << 10;

/// Returns whether a room's retention limits can hold all parts of an untracked file of `size` bytes, together with the
/// message that announces the file. Each such part counts as a message.
pub(super) fn fits_retention(policy: RoomPolicy, name: &str, size: u64) -> bool {
    let (entries, bytes) = stored_size(policy, name, size);
    let limits = policy.retention.unwrap_or_default();
    !(1..entries).contains(&limits.max_messages) && !(1..bytes).contains(&limits.max_bytes)
}

/// Returns false if a file of `size` bytes whose upload the nodes track is certain to exceed a room's retention limits.
/// Such a file counts as one message.
pub(super) fn may_fit_retention(policy: RoomPolicy, size: u64) -> bool {
    !(1..size).contains(&policy.retention.unwrap_or_default().max_bytes)
}

/// Fails if a file would take a room beyond its quota of `limit` bytes. The parts of an unfinished upload would
/// otherwise keep the room full.
pub(super) fn check_quota(room: &Room, limit: Option<u64>, name: &str, size: u64) -> Result<(), Error> {
    let (_, bytes) = stored_size(room.policy.unwrap_or_default(), name, size);
    let Some(limit) = limit.filter(|limit| room.size_bytes.saturating_add(bytes) > *limit) else { return Ok(()) };
    let Room { subject, size_bytes, .. } = room;
    let (code, reason, problem) = match bytes > limit {
        true => (
            ErrorCode::QuotaExceeded,
            Reason::FileTooLarge,
            format!("so {FILE_TOO_LARGE} room {subject}, whose quota is {limit} bytes;"),
        ),
        false => (
            ErrorCode::DiskFull,
            Reason::RoomFull,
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
    Err(Error::new(code, message).because(reason))
}

/// Returns the number of entries that a file takes, including its message, and an upper bound on their bytes.
fn stored_size(policy: RoomPolicy, name: &str, size: u64) -> (u64, u64) {
    let entries = size.div_ceil(FILE_PART_BYTES as u64).max(1) + 1;
    let protection = if policy.encrypt || policy.sign { ENCRYPTION_OVERHEAD_BYTES } else { 0 };
    let bytes =
        size.saturating_add(entries * ENTRY_OVERHEAD_BYTES + FILE_MESSAGE_BYTES + name.len() as u64 + protection);
    (entries, bytes)
}

/// Describes the retention limits of a room for an error message, as in `1048576 bytes`.
pub(super) fn describe_retention_limits(policy: RoomPolicy) -> String {
    let limits = policy.retention.unwrap_or_default();
    let limits = [(limits.max_bytes, "bytes"), (limits.max_messages, "messages")];
    let set = limits.iter().filter(|(limit, _)| *limit > 0).map(|(limit, unit)| format!("{limit} {unit}"));
    set.collect::<Vec<_>>().join(" and ")
}
