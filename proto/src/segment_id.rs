//! Ids of message files. The state machine needs them without the layout of the files, which is behind the feature `hash`.

/// The id of the file that the rewrite with this number makes of the segments up to `last`.
pub fn rewritten_id(last: u64, rewrite: u32) -> u64 {
    u64::from(rewrite) << 32 | last
}

/// The number of the last segment in the file with this id. Files are ordered by it.
pub fn last_segment(id: u64) -> u64 {
    id & u64::from(u32::MAX)
}

/// The number of the rewrite that made the file with this id; 0 for a file that was appended to.
pub fn rewrite_number(id: u64) -> u32 {
    (id >> 32) as u32
}
