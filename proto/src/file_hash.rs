//! The length and hash of a file. The hash is BLAKE3 over the BLAKE3 hashes of its blocks: each byte is hashed once,
//! and the same pass gives the hashes that locate damage later.

use bytes::{BufMut, BytesMut};

/// Size of the blocks in which files are hashed.
pub const BLOCK_BYTES: u64 = 64 << 10;

const HASH_DOMAIN_KEY: &[u8; 32] = b"unibus hash of a file, v1       ";

/// The length and hash of a file, or of a prefix of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileSum {
    /// Length in bytes.
    pub length: u64,
    /// Keyed BLAKE3 hash of the length followed by the hashes of all blocks.
    pub hash: [u8; 32],
}

/// Computes the [`FileSum`] of a file incrementally, from its first byte on.
#[derive(Clone, Debug, Default)]
pub struct FileHasher {
    length: u64,
    blocks: Vec<[u8; 32]>,
    /// Bytes of the last, incomplete block. Hashing a whole block at once is several times faster.
    rest: BytesMut,
}

impl FileHasher {
    /// Returns the number of bytes hashed so far.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Adds the next bytes of the file to the hash.
    pub fn update(&mut self, mut bytes: &[u8]) {
        self.length += bytes.len() as u64;
        while !bytes.is_empty() {
            let missing = BLOCK_BYTES as usize - self.rest.len();
            let (now, later) = bytes.split_at(missing.min(bytes.len()));
            bytes = later;
            if now.len() == BLOCK_BYTES as usize {
                self.blocks.push(blake3::hash(now).into());
                continue;
            }
            self.rest.put_slice(now);
            if self.rest.len() == BLOCK_BYTES as usize {
                self.blocks.push(blake3::hash(&self.rest).into());
                self.rest.clear();
            }
        }
    }

    /// The hash of each block; the last one may be short.
    pub fn blocks(&self) -> Vec<[u8; 32]> {
        let rest = (!self.rest.is_empty()).then(|| blake3::hash(&self.rest).into());
        self.blocks.iter().copied().chain(rest).collect()
    }

    /// The hashes of the complete blocks.
    pub fn whole_blocks(&self) -> &[[u8; 32]] {
        &self.blocks
    }

    /// Rewinds the hasher to the first `length` bytes. Fails unless `length` is the end of a complete block.
    pub fn cut(&mut self, length: u64) -> Result<(), String> {
        let blocks = length / BLOCK_BYTES;
        if length != blocks * BLOCK_BYTES || blocks > self.blocks.len() as u64 {
            return Err(format!("byte {length} is not the end of one of the {} full blocks", self.blocks.len()));
        }
        self.blocks.truncate(blocks as usize);
        self.rest.clear();
        self.length = length;
        Ok(())
    }

    /// Returns the length and hash of the bytes added so far.
    pub fn sum(&self) -> FileSum {
        FileSum::of_blocks(self.length, &self.blocks())
    }
}

impl FileSum {
    /// Computes the hash of `length` bytes from the hashes of their blocks.
    pub fn of_blocks(length: u64, blocks: &[[u8; 32]]) -> Self {
        let mut whole = blake3::Hasher::new_keyed(HASH_DOMAIN_KEY);
        whole.update(&length.to_le_bytes());
        whole.update(blocks.as_flattened());
        Self { length, hash: whole.finalize().into() }
    }

    /// Hashes bytes in memory.
    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = FileHasher::default();
        hasher.update(bytes);
        hasher.sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pieces_do_not_matter(cuts in proptest::collection::vec(0..200_000usize, 0..6), length in 0..200_000usize) {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(length)).collect();
            cuts.extend([0, length]);
            cuts.sort_unstable();
            let mut hasher = FileHasher::default();
            cuts.windows(2).for_each(|pair| hasher.update(&bytes[pair[0]..pair[1]]));
            prop_assert_eq!(hasher.sum(), FileSum::of(&bytes));
            prop_assert_eq!(hasher.blocks().len(), length.div_ceil(BLOCK_BYTES as usize));
        }
    }

    #[test]
    fn length_and_every_byte_count() {
        assert_ne!(FileSum::of(&[]).hash, FileSum::of(&[0]).hash);
        let mut bytes = vec![0; 3 * BLOCK_BYTES as usize];
        let whole = FileSum::of(&bytes);
        bytes[BLOCK_BYTES as usize] = 1;
        assert_ne!(FileSum::of(&bytes).hash, whole.hash);
    }
}
