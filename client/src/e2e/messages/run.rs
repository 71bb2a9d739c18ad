//! Runs: messages that share one Megolm message, their head, and so one signature. The head holds the key of their
//! envelopes and the root of a hash tree over them. Every member has that key, so only the tree proves the sender.

use bytes::Bytes;
use prost::Message as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use unibus_proto::limits::RUN_MESSAGES_MAX;
use unibus_proto::run::{Hash, Salt, Tree, inner_hash, leaf_hash};
use unibus_proto::v1::{Envelope, Header, Run, RunItem, RunPlace, SealedBody};

use crate::message::seal::{ReasonSeed, RunRecord};

/// Plaintexts are padded to a multiple of this many bytes, so that they show no more of their length than under Megolm.
const PADDING_BLOCK_BYTES: usize = 16;
const PADDING_MARK: u8 = 0x80;
const TAG_BYTES: usize = 16;

/// A message that is ready for the encryption of its run.
pub struct RunPlaintext {
    /// The content to encrypt.
    pub envelope: Envelope,
    /// The headers that nodes get.
    pub shown_headers: Vec<Header>,
    /// Random bytes that are used for nothing else.
    pub salt: Salt,
}

/// Encrypts messages under `key`, which must be used for nothing else. Returns the content of their head, the messages,
/// and the tree over them.
///
/// # Panics
///
/// If there is no message, or more than 64.
pub fn encrypt_run(key: [u8; 32], messages: Vec<RunPlaintext>) -> (Run, Vec<RunItem>, Tree) {
    assert!((1..=RUN_MESSAGES_MAX).contains(&messages.len()), "readers would refuse the run");
    let cipher = run_cipher(&key).expect("the cipher's keys have 32 bytes");
    let item_bytes =
        |message: &RunPlaintext| size_of::<Salt>() + padded_length(message.envelope.encoded_len()) + TAG_BYTES;
    let mut buffer = Vec::with_capacity(messages.iter().map(item_bytes).sum());
    for (position, message) in (0..).zip(&messages) {
        buffer.extend_from_slice(&message.salt);
        let start = buffer.len();
        message.envelope.encode_raw(&mut buffer);
        pad(&mut buffer, start);
        let tag = cipher.seal_in_place_separate_tag(nonce_at(position), Aad::empty(), &mut buffer[start..]);
        buffer.extend_from_slice(tag.expect("a message is short").as_ref());
    }

    let mut rest = Bytes::from(buffer);
    let to_item = |message: RunPlaintext| {
        let mut ciphertext = rest.split_to(item_bytes(&message));
        RunItem { salt: ciphertext.split_to(size_of::<Salt>()), headers: message.shown_headers, ciphertext }
    };
    let items: Vec<_> = messages.into_iter().map(to_item).collect();
    let tree = Tree::over(&items).expect("there are messages with salts");
    let run = Run { key: key.to_vec().into(), root: tree.root().to_vec().into(), count: items.len() as u32 };
    (run, items, tree)
}

/// A message of a run that was verified and decrypted.
pub(crate) struct OpenedItem {
    pub position: u32,
    pub plaintext: Bytes,
    pub seed: ReasonSeed,
}

/// Returns the plaintext of a single message of `run`, or `None` unless the run's root covers exactly this message at its
/// position.
pub fn open_run_message(run: &Run, sealed: &SealedBody, headers: &[Header]) -> Option<Bytes> {
    open_single(run, sealed, headers, &mut PairCache::default()).map(|opened| opened.plaintext)
}

/// Like [`open_run_message`], and faster if `pairs` was last used for a neighbour of the message.
pub(crate) fn open_single(
    run: &Run,
    sealed: &SealedBody,
    headers: &[Header],
    pairs: &mut PairCache,
) -> Option<OpenedItem> {
    let RunPlace { position, salt, path } = sealed.run.as_ref()?;
    let salt = salt[..].try_into().ok()?;
    let leaf = leaf_hash(*position, salt, headers, &sealed.attached);
    if !has_position(run, *position) || root_above(leaf, *position, run.count, path, pairs)?[..] != run.root[..] {
        return None;
    }
    decrypt(run, *position, salt, &sealed.attached)
}

/// Decrypts the message at `position` of a record. Returns `None` unless the record has exactly the messages of `run`.
pub(crate) fn open_in_record(run: &Run, record: &RunRecord, position: u32) -> Option<OpenedItem> {
    if !has_position(run, position) || record.items.len() != run.count as usize || record.root()?[..] != run.root[..] {
        return None;
    }
    let item = &record.items[position as usize];
    decrypt(run, position, item.salt[..].try_into().ok()?, &item.ciphertext)
}

fn has_position(run: &Run, position: u32) -> bool {
    position < run.count && run.count as usize <= RUN_MESSAGES_MAX
}

fn decrypt(run: &Run, position: u32, salt: &Salt, ciphertext: &[u8]) -> Option<OpenedItem> {
    let mut plaintext = ciphertext.to_vec();
    let padded = run_cipher(&run.key)?.open_in_place(nonce_at(position), Aad::empty(), &mut plaintext).ok()?;
    let length = unpadded_length(padded)?;
    plaintext.truncate(length);
    Some(OpenedItem {
        position,
        plaintext: plaintext.into(),
        seed: ReasonSeed::new(run.key[..].try_into().ok()?, salt),
    })
}

/// Pads the plaintext that begins at `start` and ends with `buffer`.
pub(super) fn pad(buffer: &mut Vec<u8>, start: usize) {
    let end = start + padded_length(buffer.len() - start);
    buffer.push(PADDING_MARK);
    buffer.resize(end, 0);
}

/// Returns the length of a plaintext before [`pad`], or `None` if it lacks exactly that padding.
pub(super) fn unpadded_length(padded: &[u8]) -> Option<usize> {
    let is_end = |at: &usize| padded[*at] == PADDING_MARK && padded.len() == padded_length(*at);
    padded.iter().rposition(|byte| *byte != 0).filter(is_end)
}

fn padded_length(bytes: usize) -> usize {
    (bytes + 1).next_multiple_of(PADDING_BLOCK_BYTES)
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

fn run_cipher(key: &[u8]) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, key).ok().map(LessSafeKey::new)
}

fn nonce_at(position: u32) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u32>()..].copy_from_slice(&position.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}
