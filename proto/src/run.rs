//! Runs: messages that one signature covers through a hash tree. A run travels and is stored as one record, which anybody
//! can split into single messages without a key. The protocol is in `docs/internals/encryption.md`.
//!
//! Splitting is the only way to cut a record. A single message has nothing of the others but hashes, so whatever deletes,
//! erases or withholds a message of a run splits the record first, and then treats that message like any other.

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};
use prost::{DecodeError, Message};

use crate::delivery::{StoredDelivery, decode_error, expires_ms, put_expires_ms};
use crate::fields::{invalid, require, require_at_most};
use crate::limits::{RUN_BYTES_MAX, RUN_HEAD_BYTES_MAX, RUN_MESSAGES_MAX};
use crate::position::Sequence;
use crate::v1::delivery::Entry;
use crate::v1::{Delivery, Header, OutgoingMessage, Reject, RunItem, RunPlace, SealedBody, SealedRun, StoredMessage};

const LEAF_PREFIX: u8 = 0;
const INNER_PREFIX: u8 = 1;

/// A SHA-256 hash.
pub type Hash = [u8; 32];
/// Random bytes in a message's leaf. They are erased with the message, so its siblings cannot confirm a guess of it.
pub type Salt = [u8; 16];

/// Returns the SHA-256 of the concatenated `parts`.
#[cfg(feature = "ring")]
pub fn hash_parts(parts: &[&[u8]]) -> Hash {
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| hash.update(part));
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the SHA-256 of the concatenated `parts`.
#[cfg(not(feature = "ring"))]
pub fn hash_parts(parts: &[&[u8]]) -> Hash {
    use sha2::{Digest, Sha256};
    parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize().into()
}

/// Hashes the headers that nodes see of a message.
pub fn headers_hash(headers: &[Header]) -> Hash {
    static OF_NONE: LazyLock<Hash> = LazyLock::new(|| hash_parts(&[]));
    if headers.is_empty() {
        return *OF_NONE;
    }
    let lengths = headers.iter().map(Message::encoded_len);
    let mut encoded: Vec<u8> = Vec::with_capacity(lengths.map(|it| prost::length_delimiter_len(it) + it).sum());
    for header in headers {
        header.encode_length_delimited(&mut encoded).expect("a vector grows");
    }
    hash_parts(&[&encoded])
}

/// Hashes the message at `position` into its leaf.
pub fn leaf_hash(position: u32, salt: &Salt, headers: &[Header], ciphertext: &[u8]) -> Hash {
    let mut start = [LEAF_PREFIX; 53];
    start[1..5].copy_from_slice(&position.to_be_bytes());
    start[5..21].copy_from_slice(salt);
    start[21..].copy_from_slice(&headers_hash(headers));
    hash_parts(&[&start, ciphertext])
}

/// Hashes two neighbours in a tree into their parent.
pub fn inner_hash(left: &Hash, right: &Hash) -> Hash {
    let mut pair = [INNER_PREFIX; 65];
    pair[1..33].copy_from_slice(left);
    pair[33..].copy_from_slice(right);
    hash_parts(&[&pair])
}

/// The levels of a hash tree, from the leaves to the root.
pub struct Tree(Vec<Vec<Hash>>);

impl Tree {
    /// Builds the tree over a run's messages. Returns `None` if there are none, or if a salt has the wrong length.
    pub fn over(items: &[RunItem]) -> Option<Self> {
        let leaf = |(position, item): (u32, &RunItem)| {
            Some(leaf_hash(position, item.salt[..].try_into().ok()?, &item.headers, &item.ciphertext))
        };
        let leaves = (0..).zip(items).map(leaf).collect::<Option<Vec<_>>>().filter(|leaves| !leaves.is_empty())?;
        let parent = |pair: &[Hash]| pair.get(1).map_or(pair[0], |right| inner_hash(&pair[0], right));
        let above = |level: &Vec<Hash>| (level.len() > 1).then(|| level.chunks(2).map(parent).collect());
        Some(Self(std::iter::successors(Some(leaves), above).collect()))
    }

    /// Returns the hash that the run's head signs.
    pub fn root(&self) -> Hash {
        self.0[self.0.len() - 1][0]
    }

    fn path_of(&self, position: usize) -> Bytes {
        let partners = self.0.iter().enumerate().filter_map(|(height, level)| level.get((position >> height) ^ 1));
        partners.copied().collect::<Vec<_>>().into_flattened().into()
    }

    /// Returns the message at `position` of `run` in its single form. The tree must be that of the run's items.
    pub fn single(&self, run: &SealedRun, position: usize) -> OutgoingMessage {
        let RunItem { salt, headers, ciphertext } = run.items[position].clone();
        let place = RunPlace { position: position as u32, salt, path: self.path_of(position) };
        let sealed = SealedBody { attached: ciphertext, run: Some(place), ..run.head.clone().unwrap_or_default() };
        OutgoingMessage { headers, body: sealed.encode_to_vec().into(), ..OutgoingMessage::default() }
    }
}

/// Returns whether `next` is a further message of the record to which `previous` belongs, in a publish request.
pub fn continues_run(previous: &OutgoingMessage, next: &OutgoingMessage) -> bool {
    next.body.is_empty() && previous.run_position.zip(next.run_position).is_some_and(|(before, after)| before < after)
}

/// Decodes and checks the record that the first of `messages` carries. The others must [continue](continues_run) it. A
/// record that passes has a head and a [`Tree`], and an item at each message's position.
pub fn parse_record(messages: &[OutgoingMessage]) -> Result<SealedRun, Reject> {
    let malformed = |why: &str| invalid(format!("run: {why}; see SealedRun in message.proto"));
    let record = &messages[0].body;
    require_at_most(record.len(), RUN_BYTES_MAX, "bytes of a run")?;
    let run = SealedRun::decode(record.clone()).map_err(|_| malformed("its record cannot be decoded"))?;
    // Splitting would drop unknown fields, and versions that know more of them would split differently.
    require(run.encoded_len() == record.len(), || malformed("its record has unknown or repeated fields"))?;
    require_at_most(run.items.len(), RUN_MESSAGES_MAX, "messages of a run")?;

    let head = run.head.as_ref().filter(|head| head.has_envelope && head.attached.is_empty() && head.run.is_none());
    let head = head.ok_or_else(|| malformed("expected a head with has_envelope, and without attached and run"))?;
    require_at_most(head.encoded_len(), RUN_HEAD_BYTES_MAX, "bytes of a run's head")?;
    let has_salts = run.items.iter().all(|item| item.salt.len() == size_of::<Salt>());
    require(has_salts, || malformed("expected a salt of 16 bytes in each item"))?;
    let is_item = |message: &OutgoingMessage| {
        let is_bare = message.headers.is_empty() && !message.part && message.upload.is_none();
        is_bare && message.run_position.is_some_and(|position| (position as usize) < run.items.len())
    };
    require(messages.iter().all(is_item), || {
        malformed("expected messages at the positions of its items, without headers, part or upload")
    })?;
    Ok(run)
}

/// Replaces the messages of records in a publish request by their single forms.
pub fn split_records(messages: Vec<OutgoingMessage>) -> Result<Vec<OutgoingMessage>, Reject> {
    if messages.iter().all(|message| message.run_position.is_none()) {
        return Ok(messages);
    }
    let mut singles = Vec::with_capacity(messages.len());
    for together in messages.chunk_by(continues_run) {
        if together[0].run_position.is_none() {
            singles.extend_from_slice(together);
            continue;
        }
        let run = parse_record(together)?;
        let tree = Tree::over(&run.items).expect("the record was checked");
        singles.extend(together.iter().map(|message| tree.single(&run, message.run_position() as usize)));
    }
    Ok(singles)
}

impl StoredDelivery {
    /// Returns the messages of this entry whose sequences are `wanted`, each as an entry of its own.
    pub fn split(&self, wanted: Range<u64>) -> Result<Vec<Self>, DecodeError> {
        self.split_with(wanted, |items| Tree::over(items).map(Arc::new))
    }

    /// Like [`split`](Self::split), for a caller that may have kept the tree over the run's items.
    pub fn split_with(
        &self,
        wanted: Range<u64>,
        tree_over: impl FnOnce(&[RunItem]) -> Option<Arc<Tree>>,
    ) -> Result<Vec<Self>, DecodeError> {
        let Range { start: first, end } = self.sequences();
        let wanted = wanted.start.max(first)..wanted.end.min(end);
        if wanted.is_empty() || !self.is_run() {
            return Ok(wanted.map(|_| self.clone()).collect());
        }

        let Delivery { time_ms, entry: Some(Entry::Run(stored)), .. } = Delivery::decode(self.bytes.clone())? else {
            return Err(decode_error("a run that is followed by another entry"));
        };
        let run = SealedRun::decode(stored.sealed)?;
        let tree = tree_over(&run.items).filter(|_| run.items.len() as u64 == end - first);
        let tree = tree.ok_or_else(|| decode_error("a run whose items do not match its count"))?;
        let single = |sequence: u64| {
            let position = (sequence - first) as usize;
            let OutgoingMessage { headers, body, .. } = tree.single(&run, position);
            let message = StoredMessage {
                user: stored.user.clone(),
                device_id: stored.device_id.clone(),
                producer_id: stored.producer_id.clone(),
                number: stored.first_number.wrapping_add(position as u64),
                headers,
                body,
                original: stored.originals.get(position).copied(),
                id: String::new(),
            };
            let delivery = Delivery { sequence, time_ms, entry: Some(Entry::Message(message)) };
            let mut bytes = BytesMut::from(Bytes::from(delivery.encode_to_vec()));
            put_expires_ms(expires_ms(&self.bytes), &mut bytes);
            Self { sequence: Sequence(sequence), at_ms: self.at_ms, bytes: bytes.freeze() }
        };
        Ok(wanted.map(single).collect())
    }
}
