//! Reconstructs a block whose copies are all damaged, but in different places. The copies differ in only a few ranges,
//! so there are few ways to combine them, and the file's hash identifies the right combination.

use bytes::{Bytes, BytesMut};

use super::segment::Hash;
use crate::file_hash::FileSum;

/// Maximum number of candidates that are built for one damaged block by mixing the copies of several nodes.
/// `FILE_COMBINATIONS_MAX` limits the combinations of candidates that are tried for the whole file.
const BLOCK_CANDIDATES_MAX: usize = 256;
const FILE_COMBINATIONS_MAX: usize = 4_096;
/// When copies of a block are compared, differences that lie less than this many bytes apart count as one damaged
/// range. They were probably damaged together, as in one disk sector.
const DAMAGE_MERGE_DISTANCE_BYTES: usize = 512;

/// The possible contents of one damaged block, built by combining its copies.
pub(super) struct BlockCandidates {
    /// The number of the block in the file.
    pub at: usize,
    /// Hash and bytes of each candidate.
    candidates: Vec<(Hash, Bytes)>,
}

impl BlockCandidates {
    /// Builds the candidates for the damaged block number `at`, by mixing the nodes' `copies` in every way where they
    /// differ. If that would give too many, the copies themselves are the candidates. All copies must have the same
    /// length.
    pub fn of(at: usize, copies: &[Bytes]) -> Self {
        let places = differing_ranges(copies);
        let count = u32::try_from(places.len()).ok().and_then(|places| copies.len().checked_pow(places));
        let candidates = match count {
            Some(count) if count <= BLOCK_CANDIDATES_MAX => {
                (0..count).map(|way| combine_copies(copies, &places, way)).collect()
            }
            _ => copies.to_vec(),
        };
        Self { at, candidates: candidates.into_iter().map(|way| (blake3::hash(&way).into(), way)).collect() }
    }
}

/// The ranges in which the copies differ.
fn differing_ranges(copies: &[Bytes]) -> Vec<std::ops::Range<usize>> {
    let [first, others @ ..] = copies else { return Vec::new() };
    let mut places: Vec<std::ops::Range<usize>> = Vec::new();
    for at in (0..first.len()).filter(|at| others.iter().any(|other| other[*at] != first[*at])) {
        match places.last_mut() {
            Some(last) if at < last.end + DAMAGE_MERGE_DISTANCE_BYTES => last.end = at + 1,
            _ => places.push(at..at + 1),
        }
    }
    places
}

/// Builds one candidate for a damaged block, taking each byte range in `places` from one of the `copies`. Written in
/// base `copies.len()`, `way` has one digit per range, which selects the copy.
fn combine_copies(copies: &[Bytes], places: &[std::ops::Range<usize>], mut way: usize) -> Bytes {
    let mut block = BytesMut::from(&copies[0][..]);
    for place in places {
        block[place.clone()].copy_from_slice(&copies[way % copies.len()][place.clone()]);
        way /= copies.len();
    }
    block.freeze()
}

/// Searches for the right contents of the damaged blocks in `unknown`: one candidate per block, such that the whole
/// file has the `expected` hash. Returns the hashes of all blocks, and the chosen contents in the order of `unknown`.
pub(super) fn choose_candidates(
    expected: FileSum,
    mut hashes: Vec<Hash>,
    unknown: &[BlockCandidates],
) -> Option<(Vec<Hash>, Vec<Bytes>)> {
    let count = unknown.iter().try_fold(1_usize, |count, block| count.checked_mul(block.candidates.len()))?;
    for number in 0..count.min(FILE_COMBINATIONS_MAX) {
        let (mut rest, mut chosen) = (number, Vec::new());
        for BlockCandidates { at, candidates } in unknown {
            let (hash, bytes) = &candidates[rest % candidates.len()];
            rest /= candidates.len();
            hashes[*at] = *hash;
            chosen.push(bytes.clone());
        }
        if FileSum::of_blocks(expected.length, &hashes) == expected {
            return Some((hashes, chosen));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_hash::BLOCK_BYTES;

    fn damaged(block: &[u8], places: &[usize]) -> Bytes {
        let mut block = block.to_vec();
        places.iter().for_each(|place| block[*place] ^= 4);
        block.into()
    }

    #[test]
    fn copies_that_are_damaged_in_different_places_are_put_together() {
        let file: Vec<u8> = (0..2 * BLOCK_BYTES + 5_000).map(|at| (at % 251) as u8).collect();
        let blocks: Vec<&[u8]> = file.chunks(BLOCK_BYTES as usize).collect();
        let hashes: Vec<Hash> = blocks.iter().map(|block| blake3::hash(block).into()).collect();
        let mut said = hashes.clone();
        (said[0], said[2]) = ([0; 32], [0; 32]);
        let first = [damaged(blocks[0], &[7, 30_000]), damaged(blocks[0], &[40_000, 40_001])];
        let last = [damaged(blocks[2], &[0]), damaged(blocks[2], &[600, 4_999]), damaged(blocks[2], &[2_000])];
        let unknown = [BlockCandidates::of(0, &first), BlockCandidates::of(2, &last)];
        let (found, chosen) = choose_candidates(FileSum::of(&file), said.clone(), &unknown).expect("there is a way");
        assert_eq!((found, &chosen[0][..], &chosen[1][..]), (hashes, blocks[0], blocks[2]));
        let same_place = [damaged(blocks[0], &[7]), damaged(blocks[0], &[7, 9_000])];
        assert!(
            choose_candidates(
                FileSum::of(&file),
                said,
                &[BlockCandidates::of(0, &same_place), BlockCandidates::of(2, &last)]
            )
            .is_none()
        );
    }
}
