//! Runs: messages that share one Megolm message, their head, and so one signature. The head holds the key of their
//! bodies and the root of a hash tree over them. Every member has that key, so only the tree proves the sender.

use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use unibus_proto::v1::{Header, Run, RunPlace, SealedBody};

use super::hash::{Hash, hash_parts};
use super::inbound::headers_hash;
use crate::Message;

/// The smallest run. A message alone gains nothing from a head.
pub(crate) const RUN_MESSAGES_MIN: usize = 2;
/// The largest run. The signature is then a small part of the work, and each doubling adds 32 bytes to every message.
pub(crate) const RUN_MESSAGES_MAX: usize = 32;
/// Bodies are padded to a multiple of this many bytes, so that they show no more of their length than under Megolm.
const PADDING_BLOCK_BYTES: usize = 16;
const PADDING_MARK: u8 = 0x80;
const LEAF_PREFIX: u8 = 0;
const INNER_PREFIX: u8 = 1;

/// Random bytes in a message's leaf. They are erased with the message, so its siblings cannot confirm a guess of it.
type Salt = [u8; 16];

/// Encrypts messages under `key`, which must be used for nothing else. Returns the content of their head, and their
/// bodies with only `attached` and `run` set.
///
/// # Panics
///
/// If there are fewer than 2 or more than 32 messages.
pub fn seal_run_messages(key: [u8; 32], messages: &[(&Message, [u8; 16])]) -> (Run, Vec<SealedBody>) {
    assert!((RUN_MESSAGES_MIN..=RUN_MESSAGES_MAX).contains(&messages.len()), "readers would refuse the run");
    let cipher = run_cipher(&key).expect("the cipher's keys have 32 bytes");
    let mut leaves = Vec::with_capacity(messages.len());
    let mut ciphertexts = Vec::with_capacity(messages.len());
    for (position, (message, salt)) in (0..).zip(messages) {
        let padded_len = padded_length(message.body.len());
        let mut ciphertext = Vec::with_capacity(padded_len + CHACHA20_POLY1305.tag_len());
        ciphertext.extend_from_slice(&message.body);
        ciphertext.push(PADDING_MARK);
        ciphertext.resize(padded_len, 0);
        cipher.seal_in_place_append_tag(nonce_at(position), Aad::empty(), &mut ciphertext).expect("a body is short");
        leaves.push(leaf_hash(position, salt, &message.headers, &ciphertext));
        ciphertexts.push(ciphertext);
    }

    let tree = Tree::over(leaves);
    let bodies = ciphertexts.into_iter().zip(messages).enumerate().map(|(position, (ciphertext, (_, salt)))| {
        let place =
            RunPlace { position: position as u32, salt: Bytes::copy_from_slice(salt), path: tree.path_of(position) };
        SealedBody { attached: ciphertext.into(), run: Some(place), ..SealedBody::default() }
    });
    let bodies = bodies.collect();
    let run = Run { key: Bytes::copy_from_slice(&key), root: tree.root(), count: messages.len() as u32 };
    (run, bodies)
}

/// Returns the body of a message of `run`, or `None` unless the run's root covers exactly this message at its position.
pub fn open_run_message(run: &Run, sealed: &SealedBody, headers: &[Header]) -> Option<Bytes> {
    open_with_cache(run, sealed, headers, &mut PairCache::default())
}

/// Like [`open_run_message`], and faster if `pairs` was last used for a neighbour of the message.
pub(crate) fn open_with_cache(
    run: &Run,
    sealed: &SealedBody,
    headers: &[Header],
    pairs: &mut PairCache,
) -> Option<Bytes> {
    let RunPlace { position, salt, path } = sealed.run.as_ref()?;
    let has_place = (RUN_MESSAGES_MIN..=RUN_MESSAGES_MAX).contains(&(run.count as usize)) && *position < run.count;
    let leaf = leaf_hash(*position, salt[..].try_into().ok()?, headers, &sealed.attached);
    if !has_place || root_above(leaf, *position, run.count, path, pairs)?[..] != run.root[..] {
        return None;
    }

    let mut body = sealed.attached.to_vec();
    let padded = run_cipher(&run.key)?.open_in_place(nonce_at(*position), Aad::empty(), &mut body).ok()?;
    let is_end = |at: &usize| padded[*at] == PADDING_MARK && padded.len() == padded_length(*at);
    let length = padded.iter().rposition(|byte| *byte != 0).filter(is_end)?;
    body.truncate(length);
    Some(body.into())
}

fn padded_length(body_bytes: usize) -> usize {
    (body_bytes + 1).next_multiple_of(PADDING_BLOCK_BYTES)
}

/// The levels of a hash tree, from the leaves to the root.
struct Tree(Vec<Vec<Hash>>);

impl Tree {
    fn over(leaves: Vec<Hash>) -> Self {
        let parent = |pair: &[Hash]| pair.get(1).map_or(pair[0], |right| inner_hash(&pair[0], right));
        let above = |level: &Vec<Hash>| (level.len() > 1).then(|| level.chunks(2).map(parent).collect());
        Self(std::iter::successors(Some(leaves), above).collect())
    }

    fn root(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0[self.0.len() - 1][0])
    }

    fn path_of(&self, position: usize) -> Bytes {
        let mut path = Vec::with_capacity(self.0.len() * size_of::<Hash>());
        for partner in self.0.iter().enumerate().filter_map(|(height, level)| level.get((position >> height) ^ 1)) {
            path.extend_from_slice(partner);
        }
        path.into()
    }
}

/// The pair that was hashed last at each step of a path, with its hash. Neighbours share most of their pairs, so a run
/// that is read in order needs one hash per message instead of five.
///
/// An entry is used only for the same 64 bytes, so no earlier message, true or false, can change a result.
#[derive(Default)]
pub(crate) struct PairCache(Vec<([Hash; 2], Hash)>);

impl PairCache {
    fn hash(&mut self, step: usize, pair: [Hash; 2]) -> Hash {
        if let Some((_, parent)) = self.0.get(step).filter(|(known, _)| *known == pair) {
            return *parent;
        }
        let parent = inner_hash(&pair[0], &pair[1]);
        match self.0.get_mut(step) {
            Some(entry) => *entry = (pair, parent),
            None => self.0.push((pair, parent)),
        }
        parent
    }
}

/// Follows `path` from the leaf at `position` to the root of a tree with `count` leaves. Returns `None` if the path is
/// too short or too long for that.
fn root_above(leaf: Hash, mut position: u32, mut count: u32, mut path: &[u8], pairs: &mut PairCache) -> Option<Hash> {
    let mut hash = leaf;
    let mut step = 0;
    while count > 1 {
        if (position ^ 1) < count {
            let (partner, rest) = path.split_first_chunk::<32>()?;
            hash = pairs.hash(step, if position.is_multiple_of(2) { [hash, *partner] } else { [*partner, hash] });
            path = rest;
            step += 1;
        }
        position /= 2;
        count = count.div_ceil(2);
    }
    path.is_empty().then_some(hash)
}

fn leaf_hash(position: u32, salt: &Salt, headers: &[Header], ciphertext: &[u8]) -> Hash {
    hash_parts(&[&[LEAF_PREFIX], &position.to_be_bytes(), salt, &headers_hash(headers), ciphertext])
}

fn inner_hash(left: &Hash, right: &Hash) -> Hash {
    hash_parts(&[&[INNER_PREFIX], left, right])
}

fn run_cipher(key: &[u8]) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, key).ok().map(LessSafeKey::new)
}

fn nonce_at(position: u32) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u32>()..].copy_from_slice(&position.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}
