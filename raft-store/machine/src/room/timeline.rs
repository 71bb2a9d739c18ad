//! Appends entries to a room's timeline: assigns their sequences, encodes them, and completes and seals the segments
//! that store them.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{self, WireType, encode_key, encode_varint};
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::{count_of, put_expires_ms};
use unibus_proto::fields::{invalid, parse_hash, reject, require};
use unibus_proto::id::RoomId;
use unibus_proto::log::SegmentSealed;
use unibus_proto::position::Sequence;
use unibus_proto::row::{GroupRow, RoomRow, SegmentRow};
use unibus_proto::v1::{Delivery, Original, OutgoingMessage, Reject, StoredMessage, StoredRun, delivery};
use unibus_trust::mutants;

use crate::event::{Event, StoredDelivery};
use crate::key::Key;
use crate::level::FILE_COUNTS_LEVEL;
use crate::meta::recovery;
use crate::room::files::Amount;
use crate::room::retention;
use crate::rows;
use crate::step::{CommandReply, Step, done};

/// Protobuf field number of the sequence in a `Delivery`.
const DELIVERY_SEQUENCE_FIELD: u32 = 1;
/// Protobuf field number of the time in a `Delivery`.
const DELIVERY_TIME_FIELD: u32 = 2;
/// Protobuf field number of a message in a `Delivery`.
const DELIVERY_MESSAGE_FIELD: u32 = 3;
/// Protobuf field number of a part of a blob in a `Delivery`.
const DELIVERY_PART_FIELD: u32 = 5;
/// Protobuf field number of the producer's message number in a `StoredMessage`.
const MESSAGE_NUMBER_FIELD: u32 = 4;
/// Protobuf field number of the headers in a `StoredMessage`.
const MESSAGE_HEADERS_FIELD: u32 = 5;
/// Protobuf field number of the body in a `StoredMessage`.
const MESSAGE_BODY_FIELD: u32 = 6;
/// Protobuf field number of the original in a `StoredMessage`.
const MESSAGE_ORIGINAL_FIELD: u32 = 7;
/// Protobuf field number of the id in a `StoredMessage`.
const MESSAGE_ID_FIELD: u32 = 8;
/// Size of an encoded delivery without its sender, headers and body, in bytes, rounded up.
const DELIVERY_OVERHEAD_BYTES: usize = 64;

/// Collects and encodes consecutive new entries of one room, until they are passed to the open segment.
#[derive(Default)]
pub(crate) struct Appender {
    deliveries: Vec<StoredDelivery>,
    /// Number of sequences that `deliveries` take.
    count: u64,
    bytes: u64,
    /// Buffer into which the next entry is encoded. All entries of this appender share its allocation.
    buffer: BytesMut,
    /// Scratch space for the fields before a message's body. prost writes numbers byte by byte, which costs a function
    /// call for each byte in a `BytesMut`, but not in a `Vec`.
    head: Vec<u8>,
    /// Time to live of the messages in ms, 0 = no limit; `None` for roster events.
    ttl_ms: Option<u64>,
    /// The id of the upload of each entry that is a part of a file, by sequence.
    uploads: BTreeMap<u64, u64>,
}

/// The user, device and producer that sent a series of messages, encoded once for all these messages.
pub(crate) struct Sender(Vec<u8>);

impl Sender {
    pub(crate) fn new(user: &str, device_id: &Bytes, producer_id: &Bytes) -> Self {
        let (device_id, producer_id) = (device_id.clone(), producer_id.clone());
        let fields = StoredMessage { user: user.into(), device_id, producer_id, ..StoredMessage::default() };
        Self(fields.encode_to_vec())
    }
}

/// What a stored message has beside its sender and its content.
#[derive(Default)]
pub(crate) struct Labels {
    /// The number that its producer gave it.
    pub number: u64,
    /// Set if it is a copy from a backup.
    pub original: Option<Original>,
    /// The id that readers get; empty = none.
    pub id: String,
}

/// Returns an upper bound of the size of a message's encoded entry, in bytes.
fn entry_bytes_max(sender: &Sender, message: &OutgoingMessage) -> usize {
    message.encoded_len() + sender.0.len() + DELIVERY_OVERHEAD_BYTES
}

/// Encodes a `uint64` field, which protobuf leaves out if it is 0.
fn put_number_field(field: u32, value: u64, out: &mut Vec<u8>) {
    if value != 0 {
        encoding::uint64::encode(field, &value, out);
    }
}

/// Returns the number of bytes that [`put_number_field`] writes.
fn number_field_len(field: u32, value: u64) -> usize {
    if value == 0 { 0 } else { encoding::uint64::encoded_len(field, &value) }
}

impl Appender {
    /// Creates an appender with enough capacity for `messages`. `ttl_ms` is their time to live, or 0 for no limit.
    pub(crate) fn for_messages(sender: &Sender, messages: &[OutgoingMessage], ttl_ms: u64) -> Self {
        let entries = || messages.iter().filter(|message| message.run_position.is_none() || !message.body.is_empty());
        let buffer = BytesMut::with_capacity(entries().map(|message| entry_bytes_max(sender, message)).sum());
        let head = Vec::with_capacity(sender.0.len() + DELIVERY_OVERHEAD_BYTES);
        Self {
            deliveries: Vec::with_capacity(entries().count()),
            buffer,
            head,
            ttl_ms: Some(ttl_ms),
            ..Self::default()
        }
    }

    /// Gives the entry the room's next sequence and encodes it.
    pub(crate) fn push(&mut self, room: &mut RoomRow, at_ms: u64, entry: delivery::Entry) -> Sequence {
        let delivery = Delivery { sequence: room.next_sequence, time_ms: at_ms, entry: Some(entry) };
        delivery.encode_raw(&mut self.buffer);
        self.finish_entry(room, at_ms)
    }

    /// Gives the messages of a run the room's next sequences, and encodes them as one entry.
    pub(crate) fn push_run(&mut self, room: &mut RoomRow, at_ms: u64, run: StoredRun) {
        let entry = Some(delivery::Entry::Run(run));
        Delivery { sequence: room.next_sequence, time_ms: at_ms, entry }.encode_raw(&mut self.buffer);
        self.finish_message(room, at_ms);
    }

    /// Gives a message the room's next sequence and encodes it. The bytes are the same as from [`push`](Self::push),
    /// but no `Delivery` is built first.
    pub(crate) fn push_message(
        &mut self,
        room: &mut RoomRow,
        at_ms: u64,
        sender: &Sender,
        message: &OutgoingMessage,
        Labels { number, original, id }: Labels,
    ) -> Sequence {
        let OutgoingMessage { headers, body, part, .. } = message;
        let field = if *part { DELIVERY_PART_FIELD } else { DELIVERY_MESSAGE_FIELD };
        let body_bytes = if body.is_empty() { 0 } else { encoding::bytes::encoded_len(MESSAGE_BODY_FIELD, body) };
        let id_bytes = if id.is_empty() { 0 } else { encoding::string::encoded_len(MESSAGE_ID_FIELD, &id) };
        let length = sender.0.len()
            + number_field_len(MESSAGE_NUMBER_FIELD, number)
            + encoding::message::encoded_len_repeated(MESSAGE_HEADERS_FIELD, headers)
            + body_bytes
            + original.map_or(0, |original| encoding::message::encoded_len(MESSAGE_ORIGINAL_FIELD, &original))
            + id_bytes;

        let head = &mut self.head;
        head.clear();
        put_number_field(DELIVERY_SEQUENCE_FIELD, room.next_sequence, head);
        put_number_field(DELIVERY_TIME_FIELD, at_ms, head);
        encode_key(field, WireType::LengthDelimited, head);
        encode_varint(length as u64, head);
        head.extend_from_slice(&sender.0);
        put_number_field(MESSAGE_NUMBER_FIELD, number, head);
        encoding::message::encode_repeated(MESSAGE_HEADERS_FIELD, headers, head);
        if !body.is_empty() {
            encode_key(MESSAGE_BODY_FIELD, WireType::LengthDelimited, head);
            encode_varint(body.len() as u64, head);
        }

        self.buffer.extend_from_slice(&self.head);
        self.buffer.extend_from_slice(body);
        if let Some(original) = &original {
            encoding::message::encode(MESSAGE_ORIGINAL_FIELD, original, &mut self.buffer);
        }
        if !id.is_empty() {
            encoding::string::encode(MESSAGE_ID_FIELD, &id, &mut self.buffer);
        }
        self.finish_message(room, at_ms)
    }

    fn finish_message(&mut self, room: &mut RoomRow, at_ms: u64) -> Sequence {
        put_expires_ms(retention::expires_ms(at_ms, self.ttl_ms.unwrap_or_default()), &mut self.buffer);
        self.finish_entry(room, at_ms)
    }

    /// Takes the encoded bytes from the buffer as the room's next entry, and returns its sequence.
    fn finish_entry(&mut self, room: &mut RoomRow, at_ms: u64) -> Sequence {
        let (sequence, bytes) = (Sequence(room.next_sequence), self.buffer.split().freeze());
        let count = count_of(&bytes);
        room.next_sequence += count;
        self.count += count;
        if mutants::is(mutants::SEQUENCE_SKIPPED) && sequence.0 % 50 == 49 {
            room.next_sequence += 1;
        }
        self.bytes += bytes.len() as u64;
        self.deliveries.push(StoredDelivery { sequence, at_ms, bytes });
        sequence
    }

    /// Records that the last entry is a part of an upload, and returns its size in bytes.
    pub(crate) fn assign_last_to_upload(&mut self, upload: u64) -> u64 {
        let last = self.deliveries.last().expect("the part was pushed");
        self.uploads.insert(last.sequence.0, upload);
        last.bytes.len() as u64
    }

    /// Returns an upper bound of the entries that this appender has once it has taken `message`.
    pub(crate) fn amount_with(&self, sender: &Sender, message: &OutgoingMessage, level: u32) -> Amount {
        let uncounted_parts = if level >= FILE_COUNTS_LEVEL { self.uploads.len() } else { 0 };
        Amount {
            entries: self.count - uncounted_parts as u64 + 1,
            bytes: self.bytes + entry_bytes_max(sender, message) as u64,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.deliveries.is_empty()
    }

    /// Passes the collected entries to the open segment, and completes the segment if it is full.
    pub(crate) fn finish(self, step: &mut Step<'_>, id: RoomId, room: &mut RoomRow) {
        let segment = step.group.segment;
        if let Some(first) = self.deliveries.first() {
            recovery::record_first_entry_after_restore(&step.group, room, first.sequence.0);
        }
        retention::add_to_spans(step, (id, room), segment, &self.deliveries, self.ttl_ms, &self.uploads);
        step.events.push(Event::Appended { segment, room: id, deliveries: self.deliveries });
        step.group.segment_bytes += self.bytes;
        if step.group.segment_bytes >= step.segment_bytes_max {
            complete_open_segment(step);
        }
    }
}

/// Completes the open segment; later entries go into a new one.
pub(crate) fn complete_open_segment(step: &mut Step<'_>) {
    let segment = step.group.segment;
    step.events.push(Event::SegmentCut { segment });
    let expires_ms = std::mem::take(&mut step.group.segment_expires_ms);
    let row = SegmentRow { live: step.group.segment_live, expires_ms, ..SegmentRow::default() };
    rows::put(step.rows, &Key::Segment(segment), &row);
    step.group.segment += 1;
    step.group.segment_bytes = 0;
    step.group.segment_live = 0;
}

/// Returns whether the open segment has entries, and all of them have been deleted from their rooms.
pub(crate) fn is_open_segment_deleted(group: &GroupRow) -> bool {
    group.segment_bytes > 0 && group.segment_live == 0
}

/// Commits the length and hash of a complete segment file. The first committed values are final, and each replica
/// compares its own file with them.
///
/// A command without length and hash has another purpose: it completes the open segment early, if all entries in that
/// segment are deleted.
pub(crate) fn seal_segment(step: &mut Step<'_>, sealed: SegmentSealed) -> Result<CommandReply, Reject> {
    let SegmentSealed { segment, length, .. } = sealed;
    if length == 0 && sealed.hash.is_empty() {
        // A message may have arrived since the command was proposed, or another such command.
        if segment == step.group.segment && is_open_segment_deleted(&step.group) {
            complete_open_segment(step);
        }
        return Ok(done());
    }
    let hash = parse_hash(&sealed.hash, "segment hash")?;
    require(segment < step.group.segment, || {
        invalid(format!("segment {segment} is not complete; the open one is {}", step.group.segment))
    })?;
    // A missing or rewritten row means that the segment was already sealed, and then dropped or rewritten.
    let row = rows::get::<SegmentRow>(step.rows, &Key::Segment(segment));
    let Some(row) = row.filter(|row| row.rewrite == 0) else { return Ok(done()) };
    if retention::is_sealed(&row) {
        require(row.length == length && row.hash == sealed.hash, || {
            let message = format!(
                "cannot record segment file {segment} as complete: the cluster has already recorded a different \
                 length or hash for it, so the copy on the node that sent this request may be damaged; check that \
                 node's log and disk"
            );
            reject(ErrorCode::AlreadyExists, message)
        })?;
        return Ok(done());
    }
    step.events.push(Event::SegmentSealed { segment, length, hash });
    retention::put_segment(step, segment, &SegmentRow { length, hash: sealed.hash, ..row });
    Ok(done())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use unibus_proto::v1::Header;

    use super::*;

    fn messages() -> impl Strategy<Value = Vec<OutgoingMessage>> {
        let header = ("[a-z]{0,4}", "[a-z]{0,200}").prop_map(|(name, value)| Header { name, value });
        let body = prop_oneof![Just(Vec::<u8>::new()), prop::collection::vec(any::<u8>(), 0..300)];
        let message = (prop::collection::vec(header, 0..3), body, any::<bool>()).prop_map(|(headers, body, part)| {
            OutgoingMessage { headers, body: body.into(), part, ..Default::default() }
        });
        prop::collection::vec(message, 0..8)
    }

    /// Numbers of every encoded length, and often 0, which is not encoded at all.
    fn numbers() -> impl Strategy<Value = u64> {
        prop_oneof![Just(0), (0..u64::MAX - 8, 0..64_u32).prop_map(|(number, shift)| number >> shift)]
    }

    proptest! {
        #[test]
        fn a_message_is_encoded_as_prost_would(
            (user, device, producer) in ("[a-z]{0,9}", any::<[u8; 32]>(), any::<[u8; 8]>()),
            (sequence, at_ms, first) in (numbers(), numbers(), numbers()),
            (messages, ttl_ms) in (messages(), prop_oneof![Just(0), any::<u64>()]),
        ) {
            let (device_id, producer_id) = (Bytes::copy_from_slice(&device), Bytes::copy_from_slice(&producer));
            let sender = Sender::new(&user, &device_id, &producer_id);
            let mut room = RoomRow { next_sequence: sequence, ..RoomRow::default() };
            let mut appender = Appender::for_messages(&sender, &messages, ttl_ms);
            for (number, message) in (first..).zip(messages) {
                let (device_id, producer_id, sequence) = (device_id.clone(), producer_id.clone(), room.next_sequence);
                let OutgoingMessage { headers, body, part, .. } = message.clone();
                let id = headers.first().map(|header| header.name.clone()).unwrap_or_default();
                let labels = Labels { number, original: None, id: id.clone() };
                let stored = StoredMessage { user: user.clone(), device_id, producer_id, number, headers, body, original: None, id };
                let entry = if part { delivery::Entry::Part(stored) } else { delivery::Entry::Message(stored) };
                let entry = Some(entry);
                let mut wanted = BytesMut::from(&Delivery { sequence, time_ms: at_ms, entry }.encode_to_vec()[..]);
                put_expires_ms(retention::expires_ms(at_ms, ttl_ms), &mut wanted);
                appender.push_message(&mut room, at_ms, &sender, &message, labels);
                prop_assert_eq!(&appender.deliveries.last().expect("pushed").bytes[..], &wanted[..]);
            }
            let bytes: usize = appender.deliveries.iter().map(|delivery| delivery.bytes.len()).sum();
            prop_assert_eq!(appender.bytes, bytes as u64);
        }
    }
}
