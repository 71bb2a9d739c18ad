//! The largest file that a room's retention keeps. Each stored part may push older messages out of the room, so a file
//! must be known to fit before its first part is sent.

use unibus_proto::limits::FILE_PART_BYTES;
use unibus_proto::v1::RoomPolicy;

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
    let entries = size.div_ceil(FILE_PART_BYTES as u64).max(1) + 1;
    let protection = if policy.encrypt || policy.sign { PROTECTION_BYTES } else { 0 };
    let bytes = size.saturating_add(entries * ENTRY_BYTES + DESCRIPTION_BYTES + name.len() as u64 + protection);
    !(1..entries).contains(&limits.max_messages) && !(1..bytes).contains(&limits.max_bytes)
}

/// Describes the limits of a room, as in `1048576 bytes`.
pub(super) fn in_words(policy: RoomPolicy) -> String {
    let limits = policy.retention.unwrap_or_default();
    let limits = [(limits.max_bytes, "bytes"), (limits.max_messages, "messages or parts of 256 KiB")];
    let set = limits.iter().filter(|(limit, _)| *limit > 0).map(|(limit, unit)| format!("{limit} {unit}"));
    set.collect::<Vec<_>>().join(" and ")
}
