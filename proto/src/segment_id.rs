//! Ids of segment files. They have their own module because the state machine needs them without the file layouts,
//! which require the Cargo feature `hash`.

/// Returns the id of a rewritten segment file. The id combines the number of the file's last segment (`last`) with the
/// serial number of the rewrite.
pub fn rewritten_id(last: u64, rewrite: u32) -> u64 {
    u64::from(rewrite) << 32 | last
}

/// Returns the number of the last segment in the file `id`; a rewritten file can hold several segments. Segment files
/// are ordered by this number.
pub fn last_segment(id: u64) -> u64 {
    id & u64::from(u32::MAX)
}

/// Returns the number of the rewrite that produced the file `id`, or 0 if the file was never rewritten.
pub fn rewrite_number(id: u64) -> u32 {
    (id >> 32) as u32
}
