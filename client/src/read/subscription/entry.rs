//! Received entries of a timeline. They stay encoded until the reader takes them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::decode_varint;
use unibus_proto::delivery::{DeliveryBatch, count_of, entry_at};
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::limits::{RUN_BYTES_MAX, RUN_MESSAGES_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{Delivery, Header, RosterEvent, RunItem, SealedRun, StoredRun, delivery};

use crate::message::received::{Item, Received, RosterChange};
use crate::message::seal::{RunRecord, Seal, SealState};
use crate::{Error, ErrorCode};

/// Consecutive entries of a room, still encoded, that the reader has not taken yet.
#[derive(Clone, Debug)]
pub(super) struct EntryRun {
    pub room: RoomId,
    pub subject: Arc<str>,
    /// The encoded entries, concatenated as `unibus_proto::delivery` describes.
    pub chunk: Bytes,
    /// The byte range of `chunk` that holds the entries that are left.
    pub byte_range: Range<usize>,
    /// Sequence of the next entry; unused in an ephemeral room.
    pub next: u64,
    /// True if the entries are messages of an ephemeral room.
    pub ephemeral: bool,
    /// The remaining messages of a run that was taken out of `byte_range`.
    unpacked: VecDeque<Received>,
}

/// Decodes the messages of a batch, and skips all other entries.
pub(crate) fn messages(batch: DeliveryBatch) -> Result<Vec<Received>, Error> {
    let room = RoomId::from_bytes(&batch.room_id).map_err(malformed_error)?;
    let (subject, mut user, mut messages) = (batch.subject.clone(), Arc::default(), Vec::new());
    for chunk in batch.into_chunks() {
        let mut run = EntryRun::new(room, subject.clone(), chunk, false);
        while !run.is_empty() {
            if let Some(Item::Message(message)) = run.take(&mut user)? {
                messages.push(message);
            }
        }
    }
    Ok(messages)
}

impl EntryRun {
    /// Takes all entries of `chunk`.
    pub fn new(room: RoomId, subject: Arc<str>, chunk: Bytes, ephemeral: bool) -> Self {
        Self { room, subject, byte_range: 0..chunk.len(), chunk, next: 0, ephemeral, unpacked: VecDeque::new() }
    }

    /// Returns whether no entry is left.
    pub fn is_empty(&self) -> bool {
        self.byte_range.is_empty() && self.unpacked.is_empty()
    }

    /// Decodes and removes the next entry. An entry that cannot be decoded is not removed. Returns `None` for a part of
    /// a file, which is read with its file.
    ///
    /// `user` is the publisher of the previous message. It is often the same, so its allocation is reused.
    pub fn take(&mut self, user: &mut Arc<str>) -> Result<Option<Item>, Error> {
        let item = match self.unpacked.pop_front() {
            Some(message) => Some(Item::Message(message)),
            None => self.decode_next(user)?,
        };
        self.next = self.next.saturating_add(1);
        Ok(item)
    }

    fn decode_next(&mut self, user: &mut Arc<str>) -> Result<Option<Item>, Error> {
        let entry = entry_at(&self.chunk, self.byte_range.start).map_err(malformed_error)?;
        let end = entry.end;
        let item = match self.decode_message_fast(entry.clone(), user) {
            Some(message) => Some(Item::Message(message)),
            None => self.decode_with_prost(self.chunk.slice(entry), user)?,
        };
        self.byte_range.start = end;
        Ok(item)
    }

    /// The fast path for nearly every entry: decodes a message in the field order that nodes use, without copying its
    /// body. Returns `None` for anything else.
    fn decode_message_fast(&self, entry: Range<usize>, user: &mut Arc<str>) -> Option<Received> {
        let mut fields = FieldReader::new(&self.chunk, entry);
        let sequence = Sequence(fields.read_varint_field(1)?);
        let time_ms = fields.read_varint_field(2)?;
        let mut message = fields.read_nested_message(3)?;
        set_user(user, &self.chunk[message.bytes(1)?])?;
        Some(Received {
            room_id: self.room,
            subject: self.subject.clone(),
            sequence,
            ephemeral: self.ephemeral,
            time_ms,
            user: user.clone(),
            device: DeviceId(self.chunk[message.bytes(2)?].try_into().ok()?),
            producer: ProducerId(self.chunk[message.bytes(3)?].try_into().ok()?),
            number: message.read_varint_field(4)?,
            headers: message.headers()?,
            body: message.read_optional_bytes_field(6).map(|body| self.chunk.slice(body))?,
            id: match message.read_last_bytes_field(8)? {
                id if id.is_empty() => None,
                id => Some(std::str::from_utf8(&self.chunk[id]).ok()?.into()),
            },
            loaded_file: None,
            restores_sender: false,
            seal: Seal::default(),
        })
    }

    fn decode_with_prost(&mut self, entry: Bytes, user: &mut Arc<str>) -> Result<Option<Item>, Error> {
        let count = count_of(&entry);
        match Delivery::decode(entry).map_err(malformed_error)? {
            Delivery { sequence, time_ms, entry: Some(delivery::Entry::Run(run)) } => {
                self.unpacked = self.unpack(sequence..sequence.saturating_add(count), time_ms, run, user)?;
                Ok(self.unpacked.pop_front().map(Item::Message))
            }
            delivery => delivery_to_item(delivery, self.room, self.subject.clone(), self.ephemeral, user),
        }
    }

    /// Returns the messages of a run, still encrypted. Fails unless it has one for each of `sequences`.
    fn unpack(
        &self,
        sequences: Range<u64>,
        time_ms: u64,
        stored: StoredRun,
        user: &mut Arc<str>,
    ) -> Result<VecDeque<Received>, Error> {
        let count = sequences.end - sequences.start;
        if self.ephemeral || count > RUN_MESSAGES_MAX as u64 || stored.sealed.len() > RUN_BYTES_MAX {
            return Err(malformed_error(format!("the run at sequence {} is too large or ephemeral", sequences.start)));
        }
        let SealedRun { head, items } = SealedRun::decode(stored.sealed).map_err(malformed_error)?;
        if items.len() as u64 != count {
            return Err(malformed_error(format!(
                "the run at sequence {} does not have {count} messages",
                sequences.start
            )));
        }

        let record = Arc::new(RunRecord::new(head.unwrap_or_default(), items));
        let device = DeviceId::from_bytes(&stored.device_id).map_err(malformed_error)?;
        let producer = ProducerId::from_bytes(&stored.producer_id).map_err(malformed_error)?;
        set_user(user, stored.user.as_bytes());
        let message = |(position, (sequence, item)): (u32, (u64, &RunItem))| Received {
            room_id: self.room,
            subject: self.subject.clone(),
            sequence: Sequence(sequence),
            ephemeral: false,
            time_ms,
            user: user.clone(),
            device,
            producer,
            number: stored.first_number.wrapping_add(position.into()),
            id: None,
            headers: item.headers.clone(),
            body: item.ciphertext.clone(),
            loaded_file: None,
            restores_sender: stored.originals.get(position as usize).is_some_and(|original| original.restores_sender),
            seal: Seal(SealState::InRecord(record.clone(), position)),
        };
        Ok((0..).zip(sequences.zip(&record.items)).map(message).collect())
    }
}

/// Converts a decoded entry into an item; `None` for a part of a file. `user` is the publisher of the previous message,
/// whose allocation is reused.
pub(crate) fn delivery_to_item(
    delivery: Delivery,
    room_id: RoomId,
    subject: Arc<str>,
    ephemeral: bool,
    user: &mut Arc<str>,
) -> Result<Option<Item>, Error> {
    let sequence = Sequence(delivery.sequence);
    let time_ms = delivery.time_ms;
    match delivery.entry {
        Some(delivery::Entry::Message(message)) => {
            set_user(user, message.user.as_bytes());
            Ok(Some(Item::Message(Received {
                room_id,
                subject,
                sequence,
                ephemeral,
                time_ms,
                user: user.clone(),
                device: DeviceId::from_bytes(&message.device_id).map_err(malformed_error)?,
                producer: ProducerId::from_bytes(&message.producer_id).map_err(malformed_error)?,
                number: message.number,
                id: Some(message.id).filter(|id| !id.is_empty()),
                headers: message.headers,
                body: message.body,
                loaded_file: None,
                seal: Seal::default(),
                restores_sender: message.original.is_some_and(|original| original.restores_sender),
            })))
        }
        Some(delivery::Entry::Part(_)) => Ok(None),
        Some(delivery::Entry::Roster(entry)) => {
            let event = entry.event.as_ref().and_then(|event| RosterEvent::decode(event.payload.clone()).ok());
            Ok(Some(Item::Roster(RosterChange { room_id, subject, sequence, time_ms, entry, event })))
        }
        Some(delivery::Entry::Run(_)) | None => Err(malformed_error(format!(
            "the room's entry with sequence number {sequence} is of an unknown kind, probably from a \
             newer version of unibus; upgrade this client"
        ))),
    }
}

/// The error for data that this client does not understand.
pub(crate) fn malformed_error(error: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::VersionSkew, format!("subscription: {error}"))
}

fn set_user(user: &mut Arc<str>, name: &[u8]) -> Option<()> {
    if user.as_bytes() != name {
        *user = std::str::from_utf8(name).ok()?.into();
    }
    Some(())
}

/// A minimal Protobuf reader that expects fields in ascending order. Its methods return `None` at anything else, and
/// the entry is then decoded by prost.
struct FieldReader<'a> {
    chunk: &'a [u8],
    at: usize,
    end: usize,
}

const VARINT: u8 = 0;
const LENGTH_DELIMITED: u8 = 2;

impl<'a> FieldReader<'a> {
    fn new(chunk: &'a [u8], byte_range: Range<usize>) -> Self {
        Self { chunk, at: byte_range.start, end: byte_range.end }
    }

    fn varint(&mut self) -> Option<u64> {
        let mut rest = self.chunk.get(self.at..self.end)?;
        let value = decode_varint(&mut rest).ok()?;
        self.at = self.end - rest.len();
        Some(value)
    }

    /// Returns whether this field comes next; if so, skips its key.
    fn skip_key_if_next(&mut self, field: u8, kind: u8) -> bool {
        let is_next = self.at < self.end && self.chunk.get(self.at) == Some(&(field << 3 | kind));
        self.at += usize::from(is_next);
        is_next
    }

    fn read_varint_field(&mut self, field: u8) -> Option<u64> {
        if self.skip_key_if_next(field, VARINT) { self.varint() } else { None }
    }

    fn bytes(&mut self, field: u8) -> Option<Range<usize>> {
        if !self.skip_key_if_next(field, LENGTH_DELIMITED) {
            return None;
        }
        let length = usize::try_from(self.varint()?).ok()?;
        let byte_range = self.at..self.at.checked_add(length).filter(|end| *end <= self.end)?;
        self.at = byte_range.end;
        Some(byte_range)
    }

    /// Reads a bytes field. The range is empty if another field or none comes next.
    fn read_optional_bytes_field(&mut self, field: u8) -> Option<Range<usize>> {
        let is_next = self.at < self.end && self.chunk.get(self.at) == Some(&(field << 3 | LENGTH_DELIMITED));
        if is_next { self.bytes(field) } else { Some(self.at..self.at) }
    }

    /// Reads a bytes field that must be the last one of the message. The range is empty if the field is missing.
    fn read_last_bytes_field(&mut self, field: u8) -> Option<Range<usize>> {
        self.read_optional_bytes_field(field).filter(|_| self.at == self.end)
    }

    /// Reads a nested message that must be the last field of the enclosing message.
    fn read_nested_message(&mut self, field: u8) -> Option<FieldReader<'a>> {
        let byte_range = self.bytes(field)?;
        (self.at == self.end).then(|| FieldReader::new(self.chunk, byte_range))
    }

    fn headers(&mut self) -> Option<Vec<Header>> {
        let mut headers = Vec::new();
        while let Some(byte_range) = self.bytes(5) {
            headers.push(Header::decode(&self.chunk[byte_range]).ok()?);
        }
        Some(headers)
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::{DeliveryBatch, RosterEntry, StoredMessage};

    use super::*;

    fn stored(body: &[u8], headers: Vec<Header>) -> Delivery {
        let headers_id = headers.first().map(|header| header.name.clone()).unwrap_or_default();
        let message = StoredMessage {
            user: "alice".into(),
            device_id: vec![1; 16].into(),
            producer_id: vec![2; 8].into(),
            number: 300,
            headers,
            body: Bytes::copy_from_slice(body),
            original: None,
            id: headers_id,
        };
        Delivery { sequence: 7, time_ms: 1_709_210_096_789, entry: Some(delivery::Entry::Message(message)) }
    }

    fn run(delivery: &Delivery) -> EntryRun {
        let chunk = DeliveryBatch::of(Bytes::new(), "", std::slice::from_ref(delivery)).into_chunks().remove(0);
        EntryRun { next: 7, ..EntryRun::new(RoomId([9; 16]), "ops.log".into(), chunk, false) }
    }

    /// The results of both decoders for an entry.
    fn both(delivery: &Delivery) -> (Option<Item>, Result<Item, Error>) {
        let mut run = run(delivery);
        let entry = entry_at(&run.chunk, 0).unwrap();
        let mut user = Arc::from("bob");
        (
            run.decode_message_fast(entry.clone(), &mut user).map(Item::Message),
            run.decode_with_prost(run.chunk.slice(entry), &mut user).map(|item| item.expect("no part of a blob")),
        )
    }

    #[test]
    fn the_short_way_reads_what_prost_reads() {
        let header = |name: &str| Header { name: name.into(), value: "value".into() };
        for delivery in [
            stored(b"body", vec![]),
            stored(b"", vec![]),
            stored(&[0x32; 70_000], vec![header("a"), header("b")]),
            stored(b"", vec![header("")]),
        ] {
            let (short, long) = both(&delivery);
            assert_eq!(short.expect("as nodes encode it"), long.unwrap());
        }
    }

    #[test]
    fn what_is_unusual_goes_the_long_way() {
        let with = |change: fn(&mut StoredMessage)| {
            let mut delivery = stored(b"body", vec![]);
            let Some(delivery::Entry::Message(message)) = &mut delivery.entry else { panic!("a message") };
            change(message);
            delivery
        };
        let odd = [
            with(|message| message.number = 0),
            with(|message| message.device_id = vec![1; 15].into()),
            Delivery { sequence: 0, ..stored(b"", vec![]) },
            Delivery { entry: Some(delivery::Entry::Roster(RosterEntry::default())), ..stored(b"", vec![]) },
            Delivery { entry: None, ..stored(b"", vec![]) },
        ];
        let answers = odd.map(|delivery| {
            let (short, long) = both(&delivery);
            assert_eq!(short, None, "{delivery:?}");
            long.map_err(|error| error.code)
        });
        assert!(matches!(&answers[0], Ok(Item::Message(message)) if message.number == 0));
        assert_eq!(answers[1], Err(ErrorCode::VersionSkew));
        assert!(matches!(&answers[2], Ok(Item::Message(message)) if message.sequence == Sequence(0)));
        assert!(matches!(&answers[3], Ok(Item::Roster(_))));
        assert_eq!(answers[4], Err(ErrorCode::VersionSkew));
    }

    #[test]
    fn a_run_is_taken_to_its_end() {
        let deliveries = [stored(b"a", vec![]), Delivery { sequence: 8, ..stored(b"b", vec![]) }];
        let chunk = DeliveryBatch::of(Bytes::new(), "", &deliveries).into_chunks().remove(0);
        let mut run = EntryRun { byte_range: 0..chunk.len(), chunk, ..run(&deliveries[0]) };
        let mut user = Arc::default();
        let mut bodies = Vec::new();
        while !run.is_empty() {
            let Ok(Some(Item::Message(message))) = run.take(&mut user) else { panic!("a message") };
            bodies.push((message.sequence.0, message.body, run.next));
        }
        assert_eq!(bodies, [(7, Bytes::from("a"), 8), (8, Bytes::from("b"), 9)]);
    }
}
