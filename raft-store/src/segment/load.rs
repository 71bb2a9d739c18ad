//! Opens and verifies the segment files that a manifest lists.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;

use super::footer::{Summary, TRAILER_BYTES};
use super::format::{FileOwner, HEADER_BYTES, rewrite_number};
use super::ledger::{OpenSegment, SegmentCatalog};
use super::{Horizon, SegmentEntry, segment_path};
use crate::env::{Disk, DiskFile, Env, OpenMode, create_dir_durable};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::open_whole;

/// Bytes per read while the open segment is scanned.
const READ_CHUNK_BYTES: u64 = 1 << 20;
/// Number of sealed files that are opened concurrently. Each needs a few short reads, one after another.
const CONCURRENT_FILE_LOADS: usize = 16;

/// Checks every segment file in `manifest`. Then truncates the open segment to its listed length, and removes unlisted
/// files except those in `keep`.
pub async fn load<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
    manifest: &[SegmentEntry],
    keep: &BTreeSet<u64>,
) -> Result<SegmentCatalog, StoreError> {
    create_dir_durable(env.disk(), dir).await.map_err(io_at("create", dir))?;
    let mut catalog = SegmentCatalog::new(owner);
    let (sealed, open): (Vec<SegmentEntry>, Vec<SegmentEntry>) = manifest.iter().partition(|entry| entry.sealed);
    for some in sealed.chunks(CONCURRENT_FILE_LOADS) {
        // Not a closure, since the compiler could not prove that its future is `Send`.
        let mut loads = Vec::with_capacity(some.len());
        for entry in some {
            loads.push(load_sealed_file(env, dir, owner, entry));
        }
        let summaries = try_join_all(loads).await?;
        some.iter().zip(summaries).for_each(|(entry, summary)| catalog.add_sealed_file(*entry, summary));
    }
    for entry in &open {
        load_open_file(env, dir, owner, entry, &mut catalog).await?;
    }
    remove_unlisted_data(env, dir, manifest, keep).await?;
    Ok(catalog)
}

/// Loads the footer of a sealed file, after checking its header and length. The records are verified when
/// they are read.
pub(super) async fn load_sealed_file<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
    entry: &SegmentEntry,
) -> Result<Summary, StoreError> {
    let path = &segment_path(dir, entry.id);
    let file = open_whole(env, path, entry.length.max(HEADER_BYTES)).await?;
    let length = file.len().await.map_err(io_at("measure", path))?;
    if length != entry.length {
        return Err(
            Damage::new(path, entry.length, format!("{length} bytes"), format!("{} bytes", entry.length)).into()
        );
    }
    check_header(&file, path, owner, entry.id).await?;
    let damaged = |found: String| Damage::new(path, length, found, "the footer of a sealed segment");
    let trailer = file.read_at(length - TRAILER_BYTES, TRAILER_BYTES as usize).await.map_err(io_at("read", path))?;
    let range = Summary::find(length, &trailer).map_err(damaged)?;
    let bytes = file.read_at(range.start, (range.end - range.start) as usize).await.map_err(io_at("read", path))?;
    Summary::decode(owner, entry.id, range.start, &bytes).map_err(|found| damaged(found).into())
}

/// Loads the open file up to its length in the manifest, and verifies every record and the hash.
async fn load_open_file<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
    entry: &SegmentEntry,
    catalog: &mut SegmentCatalog,
) -> Result<(), StoreError> {
    let path = &segment_path(dir, entry.id);
    let file = open_whole(env, path, entry.length.max(HEADER_BYTES)).await?;
    check_header(&file, path, owner, entry.id).await?;
    let mut open = OpenSegment::new(entry.id);
    open.extend(&owner.encode_header(entry.id));
    let mut rest = Bytes::new();
    while open.length() < entry.length {
        let at = open.length();
        match owner.decode_record(entry.id, at, &rest).map_err(|found| Damage::new(path, at, found, "a record"))? {
            Some(record) => {
                open.index_record(record.room, &record.delivery, at)
                    .map_err(|found| Damage::new(path, at, found, "consecutive records of each room"))?;
                open.extend(&rest.split_to(record.size as usize));
            }
            None => rest = read_next_chunk(&file, path, at, rest, entry.length).await?,
        }
    }
    if open.entry(false) != *entry {
        return Err(Damage::new(path, 0, "content with a different hash", "the hash in the snapshot's manifest").into());
    }
    catalog.set_open_file(open);
    Ok(())
}

/// Reads the next chunk of the file, up to the offset `end`, and appends it to `rest`, which begins at the offset `at`.
async fn read_next_chunk<F: DiskFile>(
    file: &F,
    path: &Path,
    at: u64,
    rest: Bytes,
    end: u64,
) -> Result<Bytes, StoreError> {
    let from = at + rest.len() as u64;
    if from >= end {
        return Err(Damage::new(path, at, "a record that is cut off", "a whole record").into());
    }
    let piece = file.read_at(from, READ_CHUNK_BYTES.min(end - from) as usize).await.map_err(io_at("read", path))?;
    if rest.is_empty() {
        return Ok(piece);
    }
    let mut joined = BytesMut::with_capacity(rest.len() + piece.len());
    joined.extend_from_slice(&rest);
    joined.extend_from_slice(&piece);
    Ok(joined.freeze())
}

async fn check_header<F: DiskFile>(file: &F, path: &Path, owner: FileOwner, segment: u64) -> Result<(), StoreError> {
    let header = file.read_at(0, HEADER_BYTES as usize).await.map_err(io_at("read", path))?;
    let damaged = |found| Damage::new(path, 0, found, format!("the header of segment {segment} of {}", owner.group));
    owner.check_header(segment, &header).map_err(|found| damaged(found).into())
}

/// Truncates the open segment to its length in `manifest`, and removes unlisted files except those in `keep`. Replaying
/// the log writes the removed data again.
async fn remove_unlisted_data<E: Env>(
    env: &E,
    dir: &Path,
    manifest: &[SegmentEntry],
    keep: &BTreeSet<u64>,
) -> Result<(), StoreError> {
    // Files newer than the base are appended to again from the beginning. A rewritten one is replaced as a whole.
    let base = Horizon::of(manifest.iter().map(|entry| entry.id));
    let keep = keep.iter().filter(|id| base.covers(**id) || rewrite_number(**id) > 0);
    let keep: BTreeSet<_> = keep.map(|id| segment_path(dir, *id)).collect();
    // A map, because there may be tens of thousands of files.
    let listed: BTreeMap<_, _> = manifest.iter().map(|entry| (segment_path(dir, entry.id), entry)).collect();
    for name in env.disk().list(dir).await.map_err(io_at("list", dir))? {
        let path = &dir.join(&name);
        match listed.get(path) {
            None if keep.contains(path) => {}
            None => match env.disk().remove_file(path).await {
                // Large files are removed in the background, which may have been faster.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.map_err(io_at("remove", path))?,
            },
            Some(entry) if !entry.sealed => {
                let file = env.disk().open(path, OpenMode::Write).await.map_err(io_at("open", path))?;
                file.set_len(entry.length).await.map_err(io_at("cut", path))?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}
