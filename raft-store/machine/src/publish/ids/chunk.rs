//! Packs the records of consecutive message ids into the columns of one row.
//!
//! The id of a single message takes 20 bytes: 12 of its hash, and 8 of checksums or digests. Its sequence takes no space
//! if it follows that of the previous id.

use unibus_proto::row::{BatchProgress, IdChunkRow, MessageIdRow};
use unibus_proto::v1::ContentDigest;

use super::IdHash;

/// Number of stored bytes of an id's hash. In a room that is always full, two of its ids collide once in 10^11 years,
/// and a member who wants to suppress any of another's next 25 million messages must compute 2^71 hashes.
const HASH_BYTES: usize = 12;

/// Returns `hash` with zeros in place of the bytes that a chunk does not store.
pub(super) fn shortened(mut hash: IdHash) -> IdHash {
    hash[HASH_BYTES..].fill(0);
    hash
}

/// Returns the bits of a content digest that a chunk stores.
pub(super) fn shortened_digest(digest: ContentDigest) -> ContentDigest {
    let low = u64::from(u32::MAX);
    ContentDigest { key_tag: digest.key_tag & low, value: digest.value & low }
}

/// The ids of one row, in their order of arrival.
pub(super) struct Chunk {
    /// The row without its hashes, which are kept apart so that they can grow.
    row: IdChunkRow,
    hashes: Vec<u8>,
}

impl Chunk {
    pub(super) fn from_row(mut row: IdChunkRow) -> Self {
        Self { hashes: std::mem::take(&mut row.hashes).into(), row }
    }

    pub(super) fn into_row(self) -> IdChunkRow {
        IdChunkRow { hashes: self.hashes.into(), ..self.row }
    }

    pub(super) fn len(&self) -> usize {
        self.hashes.len() / HASH_BYTES
    }

    /// Log time of the first id.
    pub(super) fn first_ms(&self) -> u64 {
        self.row.first_ms
    }

    /// Log time of the last id, from which the id window of the whole chunk counts.
    pub(super) fn last_ms(&self) -> u64 {
        self.row.last_ms
    }

    /// Returns the [`shortened`] hashes.
    pub(super) fn hashes(&self) -> impl Iterator<Item = IdHash> {
        self.hashes.as_chunks::<HASH_BYTES>().0.iter().map(|stored| {
            let mut hash = IdHash::default();
            hash[..HASH_BYTES].copy_from_slice(stored);
            hash
        })
    }

    /// Returns the record of the id at `index`.
    pub(super) fn record(&self, index: usize) -> MessageIdRow {
        let row = &self.row;
        let template = &row.templates[cell(&row.template_indexes, index) as usize];
        let key_tag = cell(&row.key_tags, index).into();
        let value = cell(&row.digests, index).into();
        MessageIdRow {
            sequence: self.sequence(index),
            digest: template.digest.map(|_| cell(&row.checksums, index)),
            content: template.content.map(|_| ContentDigest { key_tag, value }),
            is_content_short: true,
            ..template.clone()
        }
    }

    pub(super) fn sequence(&self, index: usize) -> u64 {
        let skipped = self.row.sequence_skips.iter().take(index + 1).fold(0, |sum: i64, skip| sum.wrapping_add(*skip));
        self.row.first_sequence.wrapping_add(index as u64).wrapping_add_signed(skipped)
    }

    /// Appends an id that was stored at the log time `stored_ms`.
    pub(super) fn push(&mut self, hash: IdHash, record: &MessageIdRow, stored_ms: u64) {
        let index = self.len();
        if index == 0 {
            self.row.first_sequence = record.sequence;
            self.row.first_ms = stored_ms;
        }
        let skip = record.sequence.wrapping_sub(self.sequence(index)).cast_signed();
        let template_index = self.find_or_add_template(record);
        let content = record.content.unwrap_or_default();

        let row = &mut self.row;
        append_cell(&mut row.template_indexes, index, template_index as u32);
        append_cell(&mut row.sequence_skips, index, skip);
        append_cell(&mut row.checksums, index, record.digest.unwrap_or(0));
        append_cell(&mut row.key_tags, index, content.key_tag as u32);
        append_cell(&mut row.digests, index, content.value as u32);
        row.last_ms = row.last_ms.max(stored_ms);
        self.hashes.extend_from_slice(&hash[..HASH_BYTES]);
    }

    fn find_or_add_template(&mut self, record: &MessageIdRow) -> usize {
        let template = MessageIdRow {
            sequence: 0,
            digest: record.digest.map(|_| 0),
            content: record.content.map(|_| ContentDigest::default()),
            is_content_short: false,
            ..record.clone()
        };
        let templates = &mut self.row.templates;
        // The template of a batch changes with its progress, so no other id may share it.
        let shared = templates.iter().position(|known| template.batch.is_none() && *known == template);
        shared.unwrap_or_else(|| {
            templates.push(template);
            templates.len() - 1
        })
    }

    /// Forgets how to compare the content of the id whose message has `sequence`. Returns whether there was one.
    pub(super) fn forget_content(&mut self, sequence: u64) -> bool {
        let is_of_message = |record: &MessageIdRow| {
            let mut runs = record.batch.iter().flat_map(|batch| &batch.runs);
            record.sequence == sequence
                || runs.any(|run| (run.first_sequence..run.first_sequence + u64::from(run.count)).contains(&sequence))
        };
        let mut has_changed = false;
        for index in 0..self.len() {
            let record = self.record(index);
            if is_of_message(&record) && (record.digest.is_some() || record.content.is_some()) {
                let template_index = self.find_or_add_template(&MessageIdRow { digest: None, content: None, ..record });
                let row = &mut self.row;
                set_cell(&mut row.template_indexes, index, template_index as u32);
                [&mut row.checksums, &mut row.key_tags, &mut row.digests]
                    .into_iter()
                    .for_each(|column| set_cell(column, index, 0));
                has_changed = true;
            }
        }
        has_changed
    }

    /// Replaces the progress of the batch whose id is at `index`.
    pub(super) fn set_batch(&mut self, index: usize, batch: Option<BatchProgress>) {
        let template_index = cell(&self.row.template_indexes, index);
        self.row.templates[template_index as usize].batch = batch;
    }
}

/// Reads from a column, which lacks its trailing zeros.
fn cell<T: Copy + Default>(column: &[T], index: usize) -> T {
    column.get(index).copied().unwrap_or_default()
}

fn set_cell(column: &mut Vec<u32>, index: usize, value: u32) {
    match column.get_mut(index) {
        Some(cell) => *cell = value,
        None => append_cell(column, index, value),
    }
}

fn append_cell<T: Copy + Default + PartialEq>(column: &mut Vec<T>, index: usize, value: T) {
    if value != T::default() {
        column.resize(index, T::default());
        column.push(value);
    }
}
