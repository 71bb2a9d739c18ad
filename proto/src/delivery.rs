//! [`DeliveryBatch`], the only message of the API that is not generated: its entries stay encoded.
//!
//! An entry is encoded once, when it is applied. It must not be encoded again for each subscriber, nor decoded by a
//! client before it is needed. On the wire a batch is the ordinary protobuf message that `message.proto` describes:
//! as a repeated field is encoded as its elements one after another, separately encoded entries are joined by
//! concatenating their bytes.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{
    self, DecodeContext, WireType, check_wire_type, decode_varint, encode_varint, encoded_len_varint,
};
use prost::{DecodeError, Message};

use crate::position::Sequence;
use crate::v1::delivery::Entry;
use crate::v1::{Delivery, StoredMessage};

const ROOM_ID_FIELD: u32 = 1;
const SUBJECT_FIELD: u32 = 2;
const DELIVERIES_FIELD: u32 = 3;
/// The protobuf key that precedes each entry of a batch: field 3, length-delimited.
const ENTRY_KEY: u8 = (DELIVERIES_FIELD << 3) as u8 | 2;
/// The protobuf key of an entry's sequence: field 1, varint.
const SEQUENCE_KEY: u8 = 1 << 3;
/// The protobuf key of an entry's time: field 2, varint.
const TIME_KEY: u8 = 2 << 3;
/// The protobuf key of an entry that is a part of a blob: field 5, length-delimited.
const PART_KEY: u8 = 5 << 3 | 2;
/// The protobuf key of an entry that is a run: field 7, length-delimited.
const RUN_KEY: u8 = 7 << 3 | 2;
/// The protobuf key of the count with which a run begins: field 1, varint.
const COUNT_KEY: u8 = 1 << 3;
/// The protobuf key of a message's expiry time: field 6, varint. [`Delivery`] does not declare this field, so its
/// decoders skip it.
const EXPIRES_KEY: u8 = 6 << 3;
/// The encoded `part` field of a [`Delivery`] with no content.
const EMPTY_PART: [u8; 2] = [PART_KEY, 0];

/// An entry of a room, such as a message or the record of a [run](crate::run), in its encoded form. It is encoded once, and
/// the same bytes are stored and delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredDelivery {
    /// The entry's sequence number in its room. For a run, it is that of the first message.
    pub sequence: Sequence,
    /// Log time at which the entry was stored, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The encoded [`Delivery`].
    pub bytes: Bytes,
}

impl StoredDelivery {
    /// Returns whether the entry is the record of a run.
    pub fn is_run(&self) -> bool {
        run_count(&self.bytes).is_some()
    }

    /// Returns the sequences that the entry takes: one, or one for each message of a run.
    pub fn sequences(&self) -> Range<u64> {
        self.sequence.0..self.sequence.0.saturating_add(count_of(&self.bytes))
    }
}

/// Entries of one room, in order.
#[derive(Clone, Default)]
pub struct DeliveryBatch {
    /// The room's id (16 bytes).
    pub room_id: Bytes,
    /// The room's subject.
    pub subject: Arc<str>,
    /// Buffers of consecutive encoded entries. No entry is split between two buffers.
    chunks: Vec<Bytes>,
    /// Entries that were decoded from the network, which follow those in `chunks`. They are copied into one buffer,
    /// because that costs less than a reference count for each entry.
    received: BytesMut,
}

/// Concatenates encoded entries into one chunk of a [`DeliveryBatch`].
#[derive(Debug, Default)]
pub struct ChunkWriter(BytesMut);

impl ChunkWriter {
    /// Creates a writer with a capacity of `bytes`. [`shown_bytes`] gives the size that each entry needs.
    pub fn with_capacity(bytes: usize) -> Self {
        Self(BytesMut::with_capacity(bytes))
    }

    /// Appends an encoded [`Delivery`]. If it is a part of a blob, its content is left out.
    pub fn push(&mut self, delivery: &[u8]) {
        let (head, rest) = chunk_slices(delivery);
        self.0.put_u8(ENTRY_KEY);
        encode_varint((head.len() + rest.len()) as u64, &mut self.0);
        self.0.put_slice(head);
        self.0.put_slice(rest);
    }

    /// Encodes and appends a [`Delivery`] that is no part of a blob.
    pub fn encode(&mut self, delivery: &Delivery) {
        let length = delivery.encoded_len();
        self.0.reserve(1 + encoded_len_varint(length as u64) + length);
        encoding::message::encode(DELIVERIES_FIELD, delivery, &mut self.0);
    }

    /// Returns the number of bytes written so far.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns the finished chunk.
    pub fn finish(self) -> Bytes {
        self.0.freeze()
    }
}

/// Returns the two byte slices that are concatenated to send an encoded [`Delivery`] in a batch. A part of an uploaded
/// file is sent without its content, so its slices are its sequence and time, and an empty `part` field. For any other
/// entry, they are the whole entry and an empty slice.
fn chunk_slices(delivery: &[u8]) -> (&[u8], &'static [u8]) {
    let (head, rest) = split_after_sequence_and_time(delivery);
    match rest.first() {
        Some(&PART_KEY) => (head, &EMPTY_PART),
        _ => (delivery, &[]),
    }
}

/// Splits an encoded [`Delivery`] after its sequence and time.
fn split_after_sequence_and_time(delivery: &[u8]) -> (&[u8], &[u8]) {
    let mut rest = delivery;
    for key in [SEQUENCE_KEY, TIME_KEY] {
        if let Some((found, mut number)) = rest.split_first()
            && *found == key
            && decode_varint(&mut number).is_ok()
        {
            rest = number;
        }
    }
    delivery.split_at(delivery.len() - rest.len())
}

/// Returns the number of messages in an encoded [`Delivery`] if it is a run.
fn run_count(delivery: &[u8]) -> Option<u32> {
    let mut run = split_after_sequence_and_time(delivery).1.strip_prefix(&[RUN_KEY])?;
    decode_varint(&mut run).ok()?;
    decode_varint(&mut run.strip_prefix(&[COUNT_KEY])?).ok()?.try_into().ok().filter(|count| *count > 0)
}

/// Returns the number of sequences that an encoded [`Delivery`] takes.
pub fn count_of(delivery: &[u8]) -> u64 {
    run_count(delivery).map_or(1, u64::from)
}

/// Appends an expiry time to an encoded [`Delivery`]. `expires_ms` is a log time in milliseconds; 0 means that the
/// message never expires, and appends nothing.
pub fn put_expires_ms(expires_ms: u64, delivery: &mut BytesMut) {
    if expires_ms > 0 {
        delivery.put_u8(EXPIRES_KEY);
        encode_varint(expires_ms, delivery);
    }
}

/// Returns the log time in milliseconds at which a stored [`Delivery`] expires, or 0 if it never does.
pub fn expires_ms(delivery: &[u8]) -> u64 {
    let Some((_, mut entry)) = split_after_sequence_and_time(delivery).1.split_first() else { return 0 };
    let length = decode_varint(&mut entry).unwrap_or(u64::MAX);
    match entry.get(usize::try_from(length).unwrap_or(usize::MAX)..).and_then(<[u8]>::split_first) {
        Some((&EXPIRES_KEY, mut time)) => decode_varint(&mut time).unwrap_or(0),
        _ => 0,
    }
}

/// Builds the placeholder that readers get for an expired or erased message. It is encoded as an empty part of an
/// uploaded file, and keeps the message's producer id and message number. A run must be split first.
pub fn expired(delivery: &Bytes) -> Result<Bytes, DecodeError> {
    let Delivery { sequence, time_ms, entry } = Delivery::decode(delivery.clone())?;
    let entry = match entry {
        Some(Entry::Message(message) | Entry::Part(message)) => {
            Some(Entry::Part(StoredMessage { headers: Vec::new(), body: Bytes::new(), id: String::new(), ..message }))
        }
        Some(Entry::Run(_)) => return Err(decode_error("a run that was not split")),
        other => other,
    };
    Ok(Delivery { sequence, time_ms, entry }.encode_to_vec().into())
}

/// Builds the placeholder that readers get for a message that is deleted entirely. It is encoded as an empty part of an
/// uploaded file, and keeps only the sequence.
pub fn deleted(sequence: u64) -> Bytes {
    let entry = Some(Entry::Part(StoredMessage::default()));
    Delivery { sequence, time_ms: 0, entry }.encode_to_vec().into()
}

/// Returns the number of bytes that an encoded [`Delivery`] takes in a [`DeliveryBatch`], which leaves out the content
/// of parts of uploaded files.
pub fn shown_bytes(delivery: &[u8]) -> usize {
    let (head, rest) = chunk_slices(delivery);
    entry_bytes(head.len() + rest.len())
}

/// Returns the number of bytes that an encoded entry of `length` bytes takes in a [`DeliveryBatch`], including its
/// protobuf key and length.
pub fn entry_bytes(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// Returns the byte range of the entry that starts at offset `at` of a chunk, without its protobuf key and length.
pub fn entry_at(chunk: &[u8], at: usize) -> Result<Range<usize>, DecodeError> {
    let cut_off = || decode_error("an entry that is cut off");
    let (key, mut rest) = chunk.get(at..).and_then(<[u8]>::split_first).ok_or_else(cut_off)?;
    if *key != ENTRY_KEY {
        return Err(decode_error("something else than an entry"));
    }
    let length = decode_varint(&mut rest)?;
    let begin = chunk.len() - rest.len();
    if length > rest.len() as u64 {
        return Err(cut_off());
    }
    Ok(begin..begin + length as usize)
}

/// The sequence of an encoded [`Delivery`].
pub fn sequence_of(delivery: &[u8]) -> Result<u64, DecodeError> {
    match delivery.split_first() {
        Some((&SEQUENCE_KEY, mut rest)) => decode_varint(&mut rest),
        _ => Ok(Delivery::decode(delivery)?.sequence),
    }
}

/// Returns the log time of an encoded [`Delivery`]. It is 0 for the placeholder of a deleted entry.
pub fn time_ms_of(delivery: &[u8]) -> Result<u64, DecodeError> {
    Ok(Delivery::decode(split_after_sequence_and_time(delivery).0)?.time_ms)
}

/// Returns the part of a chunk that has the sequences `wanted`. The chunk's entries must be consecutive, and begin with
/// the sequence `first`. A run that is only partly wanted is split.
pub fn cut_chunk(chunk: &Bytes, first: u64, wanted: Range<u64>) -> Result<Bytes, DecodeError> {
    let mut cut = ChunkWriter::default();
    let mut next = first;
    for entry in chunk_entries(chunk) {
        let entry = StoredDelivery { sequence: Sequence(next), at_ms: 0, bytes: chunk.slice_ref(entry?) };
        let sequences = entry.sequences();
        next = sequences.end;
        if wanted.start <= sequences.start && sequences.end <= wanted.end {
            cut.push(&entry.bytes);
        } else {
            entry.split(wanted.clone())?.iter().for_each(|single| cut.push(&single.bytes));
        }
    }
    Ok(cut.finish())
}

#[allow(deprecated, reason = "prost has no other way for a message that is written by hand")]
pub(crate) fn decode_error(why: &'static str) -> DecodeError {
    DecodeError::new(why)
}

impl DeliveryBatch {
    /// A batch without entries.
    pub fn new(room_id: Bytes, subject: Arc<str>) -> Self {
        Self { room_id, subject, ..Self::default() }
    }

    /// Creates a batch by encoding `deliveries`.
    pub fn of(room_id: Bytes, subject: &str, deliveries: &[Delivery]) -> Self {
        let mut chunk = ChunkWriter::default();
        deliveries.iter().for_each(|delivery| chunk.push(&delivery.encode_to_vec()));
        let mut batch = Self::new(room_id, subject.into());
        batch.push(chunk.finish());
        batch
    }

    /// Appends a buffer of encoded entries that a [`ChunkWriter`] has produced.
    pub fn push(&mut self, chunk: Bytes) {
        self.flush_received();
        self.chunks.push(chunk);
    }

    /// Returns the encoded entries as chunks. No entry is split between two chunks.
    pub fn into_chunks(mut self) -> Vec<Bytes> {
        self.flush_received();
        self.chunks
    }

    /// The entries, decoded.
    pub fn deliveries(&self) -> Result<Vec<Delivery>, DecodeError> {
        self.parts().flat_map(chunk_entries).map(|entry| Delivery::decode(entry?)).collect()
    }

    /// Number of bytes of all entries.
    pub fn entries_bytes(&self) -> usize {
        self.parts().map(<[u8]>::len).sum()
    }

    fn parts(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks.iter().map(|chunk| &chunk[..]).chain([&self.received[..]])
    }

    fn flush_received(&mut self) {
        if !self.received.is_empty() {
            self.chunks.push(self.received.split().freeze());
        }
    }

    fn merge_entry(&mut self, buf: &mut impl Buf) -> Result<(), DecodeError> {
        if self.received.is_empty() {
            self.received.reserve(1 + buf.remaining());
        }
        let length = decode_varint(buf)?;
        if length > buf.remaining() as u64 {
            return Err(decode_error("an entry that is cut off"));
        }
        self.received.put_u8(ENTRY_KEY);
        encode_varint(length, &mut self.received);
        self.received.put(buf.take(length as usize));
        Ok(())
    }
}

/// Iterates over the entries of a chunk. Each item is an encoded [`Delivery`].
fn chunk_entries(chunk: &[u8]) -> impl Iterator<Item = Result<&[u8], DecodeError>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let found = (at < chunk.len()).then(|| entry_at(chunk, at))?;
        // After a broken entry, the start of the next one is unknown.
        at = found.as_ref().map_or(chunk.len(), |entry| entry.end);
        Some(found.map(|entry| &chunk[entry]))
    })
}

impl Message for DeliveryBatch {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if !self.room_id.is_empty() {
            encoding::bytes::encode(ROOM_ID_FIELD, &self.room_id, buf);
        }
        if !self.subject.is_empty() {
            encoding::encode_key(SUBJECT_FIELD, WireType::LengthDelimited, buf);
            encode_varint(self.subject.len() as u64, buf);
            buf.put_slice(self.subject.as_bytes());
        }
        self.parts().for_each(|part| buf.put_slice(part));
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            ROOM_ID_FIELD => encoding::bytes::merge(wire_type, &mut self.room_id, buf, context),
            SUBJECT_FIELD => {
                let mut subject = String::new();
                encoding::string::merge(wire_type, &mut subject, buf, context)?;
                self.subject = subject.into();
                Ok(())
            }
            DELIVERIES_FIELD => {
                check_wire_type(WireType::LengthDelimited, wire_type)?;
                self.merge_entry(buf)
            }
            _ => encoding::skip_field(wire_type, tag, buf, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let field = |length: usize| if length == 0 { 0 } else { entry_bytes(length) };
        field(self.room_id.len()) + field(self.subject.len()) + self.entries_bytes()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl PartialEq for DeliveryBatch {
    fn eq(&self, other: &Self) -> bool {
        let same_room = self.room_id == other.room_id && self.subject == other.subject;
        same_room && self.parts().flatten().eq(other.parts().flatten())
    }
}

impl Eq for DeliveryBatch {}

impl Hash for DeliveryBatch {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.room_id.hash(state);
        self.subject.hash(state);
        self.parts().flatten().for_each(|byte| byte.hash(state));
    }
}

impl fmt::Debug for DeliveryBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("DeliveryBatch");
        shown.field("room_id", &self.room_id).field("subject", &self.subject);
        match self.deliveries() {
            Ok(deliveries) => shown.field("deliveries", &deliveries).finish(),
            Err(error) => shown.field("deliveries", &error).finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{SubscribeResponse, subscribe_response};

    /// The message as `message.proto` describes it, generated.
    #[derive(Clone, PartialEq, Message)]
    struct Plain {
        #[prost(bytes = "bytes", tag = "1")]
        room_id: Bytes,
        #[prost(string, tag = "2")]
        subject: String,
        #[prost(message, repeated, tag = "3")]
        deliveries: Vec<Delivery>,
    }

    fn delivery(sequence: u64, body: usize) -> Delivery {
        let message = StoredMessage { user: "alice".into(), body: vec![7; body].into(), ..StoredMessage::default() };
        Delivery { sequence, time_ms: 5, entry: Some(Entry::Message(message)) }
    }

    fn plain() -> Plain {
        let deliveries = [0, 100, 300, 20_000].into_iter().zip(0..).map(|(body, n)| delivery(n, body)).collect();
        Plain { room_id: vec![1; 16].into(), subject: "ops.log".into(), deliveries }
    }

    fn chunked(plain: &Plain) -> DeliveryBatch {
        let (first, second) = plain.deliveries.split_at(1);
        let mut batch = DeliveryBatch::of(plain.room_id.clone(), &plain.subject, first);
        DeliveryBatch::of(Bytes::new(), "", second).into_chunks().into_iter().for_each(|chunk| batch.push(chunk));
        batch
    }

    #[test]
    fn on_the_wire_it_is_the_message_of_the_proto_file() {
        let plain = plain();
        let batch = chunked(&plain);
        assert_eq!(batch.encode_to_vec(), plain.encode_to_vec());
        assert_eq!(batch.encoded_len(), plain.encoded_len());
        let read = DeliveryBatch::decode(&plain.encode_to_vec()[..]).unwrap();
        assert_eq!(read, batch);
        assert_eq!(read.deliveries().unwrap(), plain.deliveries);
        assert_eq!(Plain::decode(&read.encode_to_vec()[..]).unwrap(), plain);
        let within = SubscribeResponse { item: Some(subscribe_response::Item::Batch(batch)) };
        assert_eq!(SubscribeResponse::decode(&within.encode_to_vec()[..]).unwrap(), within);
        assert_eq!(DeliveryBatch::default().encode_to_vec(), [0; 0]);
    }

    #[test]
    fn entries_are_found_and_cut_without_decoding_them() {
        let plain = plain();
        let chunk = DeliveryBatch::of(Bytes::new(), "", &plain.deliveries).into_chunks().remove(0);
        let sequences = |chunk: &Bytes| -> Vec<u64> {
            chunk_entries(chunk).map(|entry| sequence_of(entry.unwrap()).unwrap()).collect()
        };
        assert_eq!(sequences(&chunk), [0, 1, 2, 3]);
        assert_eq!(sequences(&cut_chunk(&chunk, 0, 1..3).unwrap()), [1, 2]);
        assert_eq!(cut_chunk(&chunk, 0, 0..4).unwrap(), chunk);
        assert!(cut_chunk(&chunk, 0, 2..2).unwrap().is_empty());
        assert!(cut_chunk(&chunk.slice(..chunk.len() - 1), 0, 2..4).is_err());
        let lengths = plain.deliveries.iter().map(|delivery| entry_bytes(delivery.encoded_len()));
        assert_eq!(lengths.sum::<usize>(), chunk.len());
    }

    #[test]
    fn a_part_of_a_blob_is_shown_without_its_content() {
        let Delivery { entry: Some(Entry::Message(content)), .. } = delivery(1, 300_000) else { panic!() };
        for (sequence, time_ms) in [(1, 5), (0, 0), (u64::MAX, u64::MAX)] {
            let stored = Delivery { sequence, time_ms, entry: Some(Entry::Part(content.clone())) };
            let batch = DeliveryBatch::of(Bytes::new(), "", std::slice::from_ref(&stored));
            let empty = Some(Entry::Part(StoredMessage::default()));
            assert_eq!(batch.deliveries().unwrap(), [Delivery { entry: empty, ..stored.clone() }]);
            assert_eq!(shown_bytes(&stored.encode_to_vec()), batch.entries_bytes());
        }
    }

    #[test]
    fn a_message_whose_time_is_over_is_a_part_without_content() {
        for (sequence, body, expires) in [(0, 0, 0), (1, 300, 1), (u64::MAX, 20_000, u64::MAX)] {
            let message = delivery(sequence, body);
            let mut stored = BytesMut::from(&message.encode_to_vec()[..]);
            put_expires_ms(expires, &mut stored);
            let stored = stored.freeze();
            assert_eq!(expires_ms(&stored), expires);
            assert_eq!(Delivery::decode(stored.clone()).unwrap(), message, "readers skip the time");
            let empty = StoredMessage { user: "alice".into(), ..StoredMessage::default() };
            let shown = Delivery { entry: Some(Entry::Part(empty)), ..message };
            assert_eq!(Delivery::decode(expired(&stored).unwrap()).unwrap(), shown);
        }
        assert_eq!((expires_ms(&[]), expires_ms(&[8, 1, 26, 255]), expires_ms(&[26, 9, 48, 1])), (0, 0, 0), "cut off");
    }

    #[test]
    fn what_is_cut_off_or_altered_is_an_error() {
        let encoded = plain().encode_to_vec();
        for length in 0..400 {
            // A shorter message that ends with a field is valid.
            if let Ok(batch) = DeliveryBatch::decode(&encoded[..length]) {
                assert_eq!(batch.encode_to_vec(), encoded[..length]);
            }
        }
        assert!(DeliveryBatch::decode(&[ENTRY_KEY, 5, 0][..]).is_err(), "longer than the message");
        assert!(entry_at(&[0x22, 0], 0).is_err() && entry_at(&[ENTRY_KEY], 0).is_err() && entry_at(&[], 0).is_err());
        assert!(entry_at(&[ENTRY_KEY, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1], 0).is_err());
    }

    #[test]
    fn fields_of_a_later_version_are_skipped() {
        let mut encoded = plain().encode_to_vec();
        encoded.extend([9 << 3, 1]);
        assert_eq!(DeliveryBatch::decode(&encoded[..]).unwrap(), chunked(&plain()));
    }
}
