//! SHA-256 for the bytes of messages. `ring` has vector code for processors without SHA instructions, and `sha2` has
//! none.

use ring::digest::{Context, SHA256};

pub(super) type Hash = [u8; 32];

/// Returns the SHA-256 of the concatenated `parts`.
pub(super) fn hash_parts(parts: &[&[u8]]) -> Hash {
    let mut hash = Context::new(&SHA256);
    parts.iter().for_each(|part| hash.update(part));
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}
