//! Repairs segment files block by block. A segment has the same bytes on every node, and its hash is known: the log
//! records it for a sealed segment, and the checkpoint for the saved part of the open one.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt;
use unibus_proto::id::GroupId;
use unibus_proto::peer::SegmentWant;
use unibus_proto::peer::repair_request::Want;

use super::Repair;
use super::combine::{BlockCandidates, choose_candidates};
use super::peer::Peer;
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{StoreError, io_at};
use crate::file_hash::{self, BLOCK_BYTES, FileHasher, FileSum};
use crate::segment::{SegmentEntry, segment_path, segments_dir};
use crate::store::group_dir;

/// Maximum number of blocks in one segment file that are reconstructed by mixing several nodes' damaged copies. Each
/// further block multiplies the number of combinations to try.
const RECONSTRUCTED_BLOCKS_MAX: usize = 4;
/// Number of segments that are repaired concurrently.
const CONCURRENT_SEGMENT_REPAIRS: usize = 8;
/// Number of blocks requested in one batch, so that a distant peer's round-trip time does not limit the rate.
const BLOCKS_PER_REQUEST_BATCH: usize = 16;

/// The BLAKE3 hash of one 64 KiB block of a segment file.
pub(super) type Hash = [u8; 32];

impl<E: Env> Repair<E> {
    /// Repairs the segment files `entries` from peers. Returns false if any of them has missing data that no peer can
    /// supply. The others are still repaired, since a newer snapshot usually needs them too.
    ///
    /// The repairs run concurrently, because peers keep deleting old segments and a slow repair would never catch up.
    pub(crate) async fn segments(&self, group: GroupId, entries: &[SegmentEntry]) -> Result<bool, StoreError> {
        // A loop, since the compiler could not prove that a closure's future is `Send`.
        let mut repairs = Vec::with_capacity(entries.len());
        for entry in entries {
            repairs.push(self.segment(group, entry));
        }
        let mut repairs = futures::stream::iter(repairs).buffer_unordered(CONCURRENT_SEGMENT_REPAIRS);
        let mut are_whole = true;
        while let Some(is_whole) = repairs.next().await {
            are_whole &= is_whole?;
        }
        Ok(are_whole)
    }

    /// Repairs a segment file by fetching its damaged blocks from peers. Returns false if no node has the missing data.
    pub async fn segment(&self, group: GroupId, entry: &SegmentEntry) -> Result<bool, StoreError> {
        let what = format!("segment {} of group {group}", entry.id);
        let mut round = 0;
        loop {
            let (mut peers, all) = self.connect_to_peers().await;
            if let Some(blocks) = self.repair_segment_blocks(group, entry, &mut peers).await? {
                tracing::info!(%group, segment = entry.id, blocks, "a damaged segment has been repaired");
                return Ok(true);
            }
            if all {
                tracing::error!(what, "data is damaged, and no other node has an intact copy of the missing part");
                return Ok(false);
            }
            self.wait(round, &what).await;
            round += 1;
        }
    }

    /// Replaces the damaged blocks of a segment. Returns how many were replaced, or `None` if some could not be
    /// repaired.
    async fn repair_segment_blocks(
        &self,
        group: GroupId,
        entry: &SegmentEntry,
        peers: &mut [Peer<E>],
    ) -> Result<Option<usize>, StoreError> {
        let dir = segments_dir(&group_dir(&self.local.dir, group));
        let (path, disk) = (segment_path(&dir, entry.id), self.local.env.disk());
        let file = disk.open(&path, OpenMode::Create).await.map_err(io_at("open", &path))?;
        let there = file.len().await.map_err(io_at("measure", &path))?.min(entry.length);
        let mut own = FileHasher::default();
        file_hash::read(&mut own, &file, there).await.map_err(io_at("read", &path))?;
        let own = own.blocks();
        let (right, mut combined) = match self.find_block_hashes(group, entry, &own, peers).await {
            Ok(right) => (right, BTreeMap::new()),
            Err(said) => match reconstruct_blocks(group, entry, &file, &said, peers).await {
                Some(combined) => combined,
                None => return Ok(None),
            },
        };
        let wrong: Vec<usize> = (0..right.len()).filter(|at| own.get(*at) != Some(&right[*at])).collect();
        for some in wrong.chunks(BLOCKS_PER_REQUEST_BATCH) {
            let unknown = some.iter().copied().filter(|at| !combined.contains_key(at)).collect();
            let mut fetched = fetch_blocks(group, entry, unknown, &right, peers).await;
            for at in some {
                let Some(block) = combined.remove(at).or_else(|| fetched.remove(at)) else { return Ok(None) };
                file.write_at(*at as u64 * BLOCK_BYTES, vec![block]).await.map_err(io_at("write", &path))?;
            }
        }
        if entry.sealed {
            file.set_len(entry.length).await.map_err(io_at("cut", &path))?;
        }
        file.sync_data().await.map_err(io_at("sync", &path))?;
        disk.sync_dir(&dir).await.map_err(io_at("sync", &dir))?;
        Ok(Some(wrong.len()))
    }

    /// Determines the correct hash of each block of a segment file. Each node reports a list of block hashes, which is
    /// checked against the known hash of the whole file. If damage has made every list wrong, tries the hash that most
    /// nodes report for each block. On failure, the error holds all the lists.
    async fn find_block_hashes(
        &self,
        group: GroupId,
        entry: &SegmentEntry,
        own: &[Hash],
        peers: &mut [Peer<E>],
    ) -> Result<Vec<Hash>, Vec<Vec<Hash>>> {
        let count = entry.length.div_ceil(BLOCK_BYTES) as usize;
        let expected = FileSum { length: entry.length, hash: entry.hash };
        let is_right = |hashes: &Vec<Hash>| FileSum::of_blocks(entry.length, hashes) == expected;
        let mut said = vec![own.to_vec()];
        for peer in peers {
            let want = SegmentWant { group: group.0, segment: entry.id, offset: 0, length: entry.length };
            let Ok(Some(hashes)) = peer.fetch_piece(Want::Hashes(want)).await else { continue };
            let hashes: Vec<Hash> = hashes.chunks_exact(32).map(|hash| hash.try_into().expect("32 bytes")).collect();
            if hashes.len() == count && is_right(&hashes) {
                return Ok(hashes);
            }
            said.push(hashes);
        }
        let most = (0..count).map(|at| most_frequent_block_hash(&said, at).map(|(hash, _)| hash));
        most.collect::<Option<Vec<Hash>>>().filter(is_right).ok_or(said)
    }
}

/// Returns the hash that most nodes reported for the block `at`, and the number of those nodes.
fn most_frequent_block_hash(said: &[Vec<Hash>], at: usize) -> Option<(Hash, usize)> {
    let mut counts = BTreeMap::new();
    said.iter().filter_map(|hashes| hashes.get(at)).for_each(|hash| *counts.entry(*hash).or_insert(0) += 1);
    counts.into_iter().max_by_key(|(_, count)| *count)
}

/// Reconstructs the blocks on which no two nodes agree, by combining their copies. Returns the hashes of all blocks,
/// and the reconstructed blocks by block number.
async fn reconstruct_blocks<E: Env>(
    group: GroupId,
    entry: &SegmentEntry,
    own: &impl DiskFile,
    said: &[Vec<Hash>],
    peers: &mut [Peer<E>],
) -> Option<(Vec<Hash>, BTreeMap<usize, Bytes>)> {
    let (mut hashes, mut unknown) = (Vec::new(), Vec::new());
    for at in 0..entry.length.div_ceil(BLOCK_BYTES) as usize {
        let (hash, count) = most_frequent_block_hash(said, at)?;
        hashes.push(hash);
        if count > 1 {
            continue;
        }
        if unknown.len() == RECONSTRUCTED_BLOCKS_MAX {
            return None;
        }
        let want = build_block_request(group, entry, at);
        let mut copies: Vec<Bytes> = own.read_at(want.offset, want.length as usize).await.into_iter().collect();
        for peer in &mut *peers {
            copies.extend(peer.fetch_piece(Want::Part(want)).await.ok().flatten());
        }
        copies.retain(|copy| copy.len() as u64 == want.length);
        if copies.is_empty() {
            return None;
        }
        unknown.push(BlockCandidates::of(at, &copies));
    }
    let expected = FileSum { length: entry.length, hash: entry.hash };
    let (hashes, blocks) = choose_candidates(expected, hashes, &unknown)?;
    Some((hashes, unknown.iter().map(|block| block.at).zip(blocks).collect()))
}

/// Fetches the `missing` blocks of a segment file from peers. A copy is accepted only if it matches the block's correct
/// hash in `right`. Blocks that no peer has intact are left out of the result.
async fn fetch_blocks<E: Env>(
    group: GroupId,
    entry: &SegmentEntry,
    mut missing: Vec<usize>,
    right: &[Hash],
    peers: &mut [Peer<E>],
) -> BTreeMap<usize, Bytes> {
    let mut found = BTreeMap::new();
    for peer in peers {
        let wants = missing.iter().map(|at| Want::Part(build_block_request(group, entry, *at))).collect();
        let answers = peer.fetch_pieces(wants).await.unwrap_or_default();
        let blocks = missing.iter().zip(answers).filter_map(|(at, block)| Some((*at, block?)));
        found.extend(blocks.filter(|(at, block)| blake3::hash(block).as_bytes() == &right[*at]));
        missing.retain(|at| !found.contains_key(at));
    }
    found
}

fn build_block_request(group: GroupId, entry: &SegmentEntry, at: usize) -> SegmentWant {
    let offset = at as u64 * BLOCK_BYTES;
    SegmentWant { group: group.0, segment: entry.id, offset, length: BLOCK_BYTES.min(entry.length - offset) }
}
