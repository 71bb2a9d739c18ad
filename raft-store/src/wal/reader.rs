//! Reads and verifies entry payloads that are no longer cached in memory.

use std::io;

use bytes::Bytes;
use unibus_proto::id::GroupId;

use super::LogEntry;
use super::index::{Found, WalOffset};
use super::recover::file_name;
use super::shared::{Shared, lock};
use crate::env::{DiskFile, Env};
use crate::types::LogId;

/// Maximum size of one read that fetches several neighbouring payloads.
const READ_BYTES_MAX: u32 = 1 << 20;
/// Maximum gap between two payloads that are fetched in one read. The gap holds headers and other groups' entries, and
/// reading through it is cheaper than a second read.
const GAP_BYTES_MAX: u32 = 64 << 10;

/// Returns the entries in `found` with their payloads, reading from disk those that are not cached.
pub(super) async fn load_payloads<E: Env>(
    shared: &Shared<E>,
    group: GroupId,
    found: Vec<Found>,
) -> io::Result<Vec<LogEntry>> {
    let mut entries = Vec::with_capacity(found.len());
    let mut found = found.into_iter().peekable();
    while let Some(first) = found.next() {
        if let Some(payload) = first.payload {
            entries.push(build_log_entry(first.log_id, first.place, payload));
            continue;
        }
        let (mut run, mut last) = (vec![(first.log_id, first.place)], first.place);
        while let Some(next) = found.next_if(|next| fits_in_same_read(&first.place, &last, next)) {
            last = next.place;
            run.push((next.log_id, last));
        }
        let start = first.place.offset;
        let block = read_from_wal_file(shared, &first.place, (last.offset - start + last.length) as usize).await?;
        for (log_id, place) in run {
            let at = (place.offset - start) as usize;
            let payload = block.slice(at..at + place.length as usize);
            verify_payload_checksum(group, log_id.index, &place, &payload)?;
            entries.push(build_log_entry(log_id, place, payload));
        }
    }
    Ok(entries)
}

fn build_log_entry(log_id: LogId, place: WalOffset, payload: Bytes) -> LogEntry {
    LogEntry { log_id, form: place.form, payload, crc: place.crc }
}

/// Returns whether `next` is close enough behind `last` to join the read that begins at `first`.
fn fits_in_same_read(first: &WalOffset, last: &WalOffset, next: &Found) -> bool {
    let place = &next.place;
    let gap = place.offset.checked_sub(last.offset + last.length);
    next.payload.is_none()
        && place.generation == last.generation
        && gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
        && place.offset - first.offset + place.length <= READ_BYTES_MAX
}

async fn read_from_wal_file<E: Env>(shared: &Shared<E>, place: &WalOffset, length: usize) -> io::Result<Bytes> {
    let file = lock(&shared.files).get(&place.generation).cloned();
    let Some(file) = file else {
        let what = format!("read WAL: {} is not in use", file_name(place.generation));
        return Err(io::Error::new(io::ErrorKind::NotFound, what));
    };
    file.read_at(place.offset.into(), length).await
}

fn verify_payload_checksum(group: GroupId, index: u64, place: &WalOffset, payload: &[u8]) -> io::Result<()> {
    let computed = crc32c::crc32c(payload);
    if computed == place.crc {
        return Ok(());
    }
    let WalOffset { generation, offset, crc, .. } = place;
    let file = file_name(*generation);
    let what = format!(
        "read WAL: {file} at byte {offset}: entry {index} of group {group}: checksum {crc:#010x}, computed \
         {computed:#010x}; this node stops; start it again, and it will fetch the entry from another node"
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, what))
}
