//! Repair of segments, block by block. A segment has the same bytes on every node, and the hash over all its
//! blocks is known: from the log for a sealed segment, from the checkpoint for the beginning of the open one.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt;
use unibus_proto::id::GroupId;
use unibus_proto::peer::SegmentWant;
use unibus_proto::peer::repair_request::Want;

use super::Repair;
use super::combine::{Ways, choose};
use super::peer::Peer;
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{StoreError, io_at};
use crate::file_hash::{self, BLOCK_BYTES, FileHasher, FileSum};
use crate::segment::{SegmentEntry, segment_path, segments_dir};
use crate::store::group_dir;

/// Largest number of blocks that are reconstructed together; each one multiplies the combinations.
const UNKNOWN_MAX: usize = 4;
/// Segments that are repaired at a time.
const SEGMENTS_AT_ONCE: usize = 8;
/// Blocks that are asked for without waiting for an answer, so that a distant node's round trip does not set the pace.
const BLOCKS_AT_ONCE: usize = 16;

/// The hash of a block.
pub(super) type Hash = [u8; 32];

impl<E: Env> Repair<E> {
    /// Repairs several segments at a time: the other nodes keep dropping old ones, so a slow repair never catches up.
    /// Returns false if no node has the missing data of one of them. The others are repaired all the same, because a
    /// newer state mostly needs them too.
    pub(crate) async fn segments(&self, group: GroupId, entries: &[SegmentEntry]) -> Result<bool, StoreError> {
        // A loop, since the compiler could not prove that a closure's future is `Send`.
        let mut repairs = Vec::with_capacity(entries.len());
        for entry in entries {
            repairs.push(self.segment(group, entry));
        }
        let mut repairs = futures::stream::iter(repairs).buffer_unordered(SEGMENTS_AT_ONCE);
        let mut are_whole = true;
        while let Some(is_whole) = repairs.next().await {
            are_whole &= is_whole?;
        }
        Ok(are_whole)
    }

    /// Repairs a segment. Returns false if no node has the missing data.
    pub async fn segment(&self, group: GroupId, entry: &SegmentEntry) -> Result<bool, StoreError> {
        let what = format!("segment {} of group {group}", entry.id);
        let mut round = 0;
        loop {
            let (mut peers, all) = self.reach().await;
            if let Some(blocks) = self.mend_segment(group, entry, &mut peers).await? {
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

    /// Replaces the wrong blocks. Returns their number, or `None` if some are still wrong.
    async fn mend_segment(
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
        let (right, mut combined) = match self.hashes(group, entry, &own, peers).await {
            Ok(right) => (right, BTreeMap::new()),
            Err(said) => match combine(group, entry, &file, &said, peers).await {
                Some(combined) => combined,
                None => return Ok(None),
            },
        };
        let wrong: Vec<usize> = (0..right.len()).filter(|at| own.get(*at) != Some(&right[*at])).collect();
        for some in wrong.chunks(BLOCKS_AT_ONCE) {
            let unknown = some.iter().copied().filter(|at| !combined.contains_key(at)).collect();
            let mut fetched = blocks(group, entry, unknown, &right, peers).await;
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

    /// Finds the hashes of the blocks, verified by the hash over all of them. If no single node has them
    /// right, because each has damage of its own, takes the most frequent hash of each block. The error holds
    /// the hashes of each node.
    async fn hashes(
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
            let Ok(Some(hashes)) = peer.ask(Want::Hashes(want)).await else { continue };
            let hashes: Vec<Hash> = hashes.chunks_exact(32).map(|hash| hash.try_into().expect("32 bytes")).collect();
            if hashes.len() == count && is_right(&hashes) {
                return Ok(hashes);
            }
            said.push(hashes);
        }
        let most = (0..count).map(|at| most_frequent(&said, at).map(|(hash, _)| hash));
        most.collect::<Option<Vec<Hash>>>().filter(is_right).ok_or(said)
    }
}

/// The most frequent hash of a block, and how many nodes have it.
fn most_frequent(said: &[Vec<Hash>], at: usize) -> Option<(Hash, usize)> {
    let mut counts = BTreeMap::new();
    said.iter().filter_map(|hashes| hashes.get(at)).for_each(|hash| *counts.entry(*hash).or_insert(0) += 1);
    counts.into_iter().max_by_key(|(_, count)| *count)
}

/// Reconstructs the blocks of which no two nodes have the same bytes. Returns the hashes of all blocks, and
/// these blocks.
async fn combine<E: Env>(
    group: GroupId,
    entry: &SegmentEntry,
    own: &impl DiskFile,
    said: &[Vec<Hash>],
    peers: &mut [Peer<E>],
) -> Option<(Vec<Hash>, BTreeMap<usize, Bytes>)> {
    let (mut hashes, mut unknown) = (Vec::new(), Vec::new());
    for at in 0..entry.length.div_ceil(BLOCK_BYTES) as usize {
        let (hash, count) = most_frequent(said, at)?;
        hashes.push(hash);
        if count > 1 {
            continue;
        }
        if unknown.len() == UNKNOWN_MAX {
            return None;
        }
        let want = block_of(group, entry, at);
        let mut copies: Vec<Bytes> = own.read_at(want.offset, want.length as usize).await.into_iter().collect();
        for peer in &mut *peers {
            copies.extend(peer.ask(Want::Part(want)).await.ok().flatten());
        }
        copies.retain(|copy| copy.len() as u64 == want.length);
        if copies.is_empty() {
            return None;
        }
        unknown.push(Ways::of(at, &copies));
    }
    let expected = FileSum { length: entry.length, hash: entry.hash };
    let (hashes, blocks) = choose(expected, hashes, &unknown)?;
    Some((hashes, unknown.iter().map(|block| block.at).zip(blocks).collect()))
}

/// Fetches the blocks `missing`, each from any node whose copy has the `right` hash. Leaves out those that none has.
async fn blocks<E: Env>(
    group: GroupId,
    entry: &SegmentEntry,
    mut missing: Vec<usize>,
    right: &[Hash],
    peers: &mut [Peer<E>],
) -> BTreeMap<usize, Bytes> {
    let mut found = BTreeMap::new();
    for peer in peers {
        let wants = missing.iter().map(|at| Want::Part(block_of(group, entry, *at))).collect();
        let answers = peer.ask_all(wants).await.unwrap_or_default();
        let blocks = missing.iter().zip(answers).filter_map(|(at, block)| Some((*at, block?)));
        found.extend(blocks.filter(|(at, block)| blake3::hash(block).as_bytes() == &right[*at]));
        missing.retain(|at| !found.contains_key(at));
    }
    found
}

fn block_of(group: GroupId, entry: &SegmentEntry, at: usize) -> SegmentWant {
    let offset = at as u64 * BLOCK_BYTES;
    SegmentWant { group: group.0, segment: entry.id, offset, length: BLOCK_BYTES.min(entry.length - offset) }
}
