//! Producers: the numbers of a producer that were decided, and the decisions.
//!
//! A producer belongs to the device that opened it in a room; its answers are in `answers.rs`. It is
//! forgotten [`PRODUCER_LIFETIME`] after its last message or its opening, whichever is later. By then its
//! opening time is too old to open it again, so a late retry of number 1 cannot be stored twice.
//!
//! A producer may ask for a shorter lifetime, and change it with each request. It must then be opened within
//! [`PRODUCER_OPENING`] of its opening time, and is not forgotten before that has passed.

use prost::Message;
use prost::encoding::decode_varint;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING};
use unibus_proto::log::PublishGroup;
use unibus_proto::position::Sequence;
use unibus_proto::row::{AnswerRun, ProducerCountRow, ProducerRow};
use unibus_proto::v1::{Header, MessageId, OutgoingMessage, Reject, SealedBody};

use crate::fields::reject;
use crate::key::{Key, range_of_producers};
use crate::mutants;
use crate::publish::answers::{self, Answers, Known};
use crate::rows::{self, Rows};
use crate::step::Step;

const LIFETIME_MS: u64 = PRODUCER_LIFETIME.as_millis() as u64;
const OPENING_MS: u64 = PRODUCER_OPENING.as_millis() as u64;
/// Interval between checks of a producer that sets its own lifetime, since it may shorten it later. The row
/// of its deadline is found by that deadline alone, so a changed lifetime does not move it.
const LOOK_MS: u64 = 3_600 * 1_000;
/// Producers that one scan reads while looking for the newest of a device.
const PAGE: usize = 32;
/// Limit on a user's live producers in a room, for entries that do not carry one.
const PRODUCERS_UNSAID: u32 = 64;
/// The most that a client's clock may be ahead of log time when it opens a producer.
const OPENED_AHEAD_MS_MAX: u64 = 10 * 60 * 1_000;

/// A producer while a batch is decided; it is read once and written once.
pub(crate) struct Producer {
    row: ProducerRow,
    answers: Answers,
    is_changed: bool,
}

impl Producer {
    pub(crate) fn new(room: RoomId, producer: ProducerId, row: ProducerRow) -> Self {
        Self { row, answers: Answers::new(room, producer), is_changed: false }
    }

    /// True if the producer belongs to this device of this user.
    pub(crate) fn belongs_to(&self, user: &str, device: DeviceId) -> bool {
        self.row.user == user && self.row.device_id == device.0[..]
    }

    /// The next number.
    pub(crate) fn next(&self) -> u64 {
        self.row.last_number + 1
    }

    /// Looks up the decision about `number`; `None` if it was not decided yet.
    pub(crate) fn known<R: Rows>(&mut self, rows: &R, number: u64, digest: u32) -> Option<Known> {
        (number <= self.row.last_number).then(|| self.answers.known(rows, number, digest))
    }

    /// Sets the producer's lifetime after its last message, in ms. A producer that was opened for a day keeps
    /// that: until then, a late retry could open it again.
    pub(crate) fn keep(&mut self, kept_ms: u64) {
        let kept_ms = kept_ms.min(LIFETIME_MS);
        if kept_ms != 0 && self.row.kept_ms != 0 && self.row.kept_ms != kept_ms {
            self.row.kept_ms = kept_ms;
            self.is_changed = true;
        }
    }

    /// Records that the next number was stored, and the session and index of its seal in `sealed`.
    pub(crate) fn stored<R: Rows>(&mut self, rows: &R, sequence: Sequence, digest: u32, sealed: Option<SealedBody>) {
        self.decided(rows, sequence.0, "", digest);
        if let Some(sealed) = sealed {
            self.row.sealed_index = megolm_index(&sealed.ciphertext).unwrap_or_default();
            self.row.sealed_session = sealed.session_id;
        }
    }

    /// Records that the next number has the id of the message at `sequence`, which is its answer.
    pub(crate) fn repeated<R: Rows>(&mut self, rows: &R, sequence: Sequence, digest: u32) {
        self.decided(rows, sequence.0, "", digest);
        self.row.has_repeated = true;
    }

    /// Records that the next number was refused, which uses it up.
    pub(crate) fn refused<R: Rows>(&mut self, rows: &R, code: &str, digest: u32) {
        self.decided(rows, 0, code, digest);
    }

    fn decided<R: Rows>(&mut self, rows: &R, first_sequence: u64, reject: &str, digest: u32) {
        let run = AnswerRun { first_number: self.next(), count: 1, first_sequence, reject: reject.into() };
        self.answers.decided(rows, run, digest);
        self.row.last_number += 1;
        self.is_changed = true;
    }

    /// Writes the producer and its answers if they changed.
    pub(crate) fn flush<R: Rows>(mut self, step: &mut Step<'_, R>) {
        if self.is_changed {
            self.row.used_ms = step.now();
            if mutants::is(mutants::NOISE_IN_A_ROW) {
                use std::hash::{BuildHasher, RandomState};
                self.row.used_ms += RandomState::new().hash_one(0) % 2;
            }
            rows::put(step.rows, &self.answers.key(), &self.row);
            self.answers.flush(step.rows);
        }
    }
}

/// The index of a Megolm message, which its first bytes hold in clear: version 3, then the index as protobuf
/// field 1 (Megolm specification, "Message format").
fn megolm_index(ciphertext: &[u8]) -> Option<u32> {
    const BEGINNING: [u8; 2] = [3, 1 << 3];
    let mut rest = ciphertext.strip_prefix(&BEGINNING)?;
    decode_varint(&mut rest).ok()?.try_into().ok()
}

/// CRC-32C over some headers of a message and its body, each with its length.
pub(crate) fn digest(headers: &[Header], message: &OutgoingMessage) -> u32 {
    let mut crc = 0;
    for header in headers {
        for text in [&header.name, &header.value] {
            crc = crc32c::crc32c_append(crc, &(text.len() as u64).to_le_bytes());
            crc = crc32c::crc32c_append(crc, text.as_bytes());
        }
    }
    if message.part {
        crc = crc32c::crc32c_append(crc, b"part");
    }
    crc = crc32c::crc32c_append(crc, &(message.body.len() as u64).to_le_bytes());
    crc32c::crc32c_append(crc, &message.body)
}

/// The digest by which a producer recognises a number's message: that of its content, continued with its id.
pub(crate) fn numbered_digest(content: u32, id: Option<&MessageId>) -> u32 {
    id.map_or(content, |id| crc32c::crc32c_append(content, &id.encode_to_vec()))
}

/// Checks that this group may open an unknown producer now.
pub(crate) fn check_open<R: Rows>(
    step: &Step<'_, R>,
    (room, user, producer): (RoomId, &str, ProducerId),
    &PublishGroup { first_number, opened_ms, producers_max, kept_ms, .. }: &PublishGroup,
) -> Result<(), Reject> {
    let unknown = |message: String| Err(reject(ErrorCode::UnknownProducer, message));
    let now = step.now();
    if first_number != 1 {
        return unknown(format!(
            "producer {producer} is not known in room {room}, and a new producer must start at message number 1, not \
             {first_number}; open a new producer"
        ));
    }
    let (opening_ms, words) = if kept_ms == 0 { (LIFETIME_MS, "24 h") } else { (OPENING_MS, "a minute") };
    if step.aged_ms() >= opened_ms.saturating_add(opening_ms) {
        return unknown(format!(
            "producer {producer} is not known in room {room}, and is too old to be registered: it was opened at \
             {opened_ms} ms, more than {words} before the cluster's current time of {now} ms; open a new producer"
        ));
    }
    if opened_ms > now.saturating_add(OPENED_AHEAD_MS_MAX) {
        return unknown(format!(
            "producer {producer} is not known in room {room}, and its opening time of {opened_ms} ms is ahead of the \
             cluster's current time of {now} ms; correct the client's clock, and open a new producer"
        ));
    }
    let most = if producers_max == 0 { PRODUCERS_UNSAID } else { producers_max };
    if count(step.rows, room, user) >= most {
        let message = format!(
            "{user} has {most} live producers in room {room}, the most a user may have; \
             publish more messages with each, or wait until one has been idle for 24 h"
        );
        return Err(reject(ErrorCode::QuotaExceeded, message));
    }
    Ok(())
}

fn count<R: Rows>(rows: &R, room: RoomId, user: &str) -> u32 {
    rows::get::<ProducerCountRow>(rows, &Key::ProducerCount(room, user)).map_or(0, |row| row.count)
}

/// Opens a producer: counts it and sets its deadline.
pub(crate) fn open<R: Rows>(
    step: &mut Step<'_, R>,
    (room, producer): (RoomId, ProducerId),
    (user, device): (&str, DeviceId),
    &PublishGroup { opened_ms, kept_ms, .. }: &PublishGroup,
) -> Producer {
    let count = count(step.rows, room, user) + 1;
    rows::put(step.rows, &Key::ProducerCount(room, user), &ProducerCountRow { count });
    let (device_id, used_ms) = (device.to_bytes(), step.now());
    let kept_ms = kept_ms.min(LIFETIME_MS);
    let row = ProducerRow { device_id, user: user.into(), opened_ms, used_ms, kept_ms, ..ProducerRow::default() };
    let looked_at = if kept_ms == 0 { forgotten_at(&row) } else { opened_ms.saturating_add(OPENING_MS) };
    step.rows.put(Key::ProducerExpiry(looked_at, room, producer).encode(), Default::default());
    Producer::new(room, producer, row)
}

/// The log time at which a producer is forgotten unless it is used again.
fn forgotten_at(row: &ProducerRow) -> u64 {
    match row.kept_ms {
        0 => row.used_ms.max(row.opened_ms).saturating_add(LIFETIME_MS),
        kept_ms => row.used_ms.saturating_add(kept_ms).max(row.opened_ms.saturating_add(OPENING_MS)),
    }
}

/// The latest log time of a producer's next check.
pub(crate) fn deadline(row: &ProducerRow) -> u64 {
    match row.kept_ms {
        0 => forgotten_at(row),
        _ => forgotten_at(row).max(row.used_ms.saturating_add(LOOK_MS)),
    }
}

/// Checks a producer that is due: forgets it, or sets a later check if it was used since. So the use of a
/// producer writes no row but its own.
pub(crate) fn expire<R: Rows>(step: &mut Step<'_, R>, room: RoomId, producer: ProducerId) {
    let key = Key::Producer(room, producer);
    let mut row: ProducerRow = rows::get(step.rows, &key).expect("a deadline has its producer");
    if row.kept_ms != 0 && forgotten_at(&row) <= step.aged_ms() && is_last_sealed(step.rows, room, &row) {
        // A device that was reset to an older copy recognises that by the last message it sealed, which is
        // therefore kept for a day.
        row.kept_ms = 0;
        rows::put(step.rows, &key, &row);
    }
    let forgotten_at = forgotten_at(&row);
    let now = step.aged_ms();
    if forgotten_at > now {
        let look_at = if row.kept_ms == 0 { forgotten_at } else { forgotten_at.min(now.saturating_add(LOOK_MS)) };
        return step.rows.put(Key::ProducerExpiry(look_at, room, producer).encode(), Default::default());
    }
    rows::delete(step.rows, &key);
    answers::delete(step.rows, room, producer);
    let key = Key::ProducerCount(room, &row.user);
    match count(step.rows, room, &row.user) {
        0 | 1 => rows::delete(step.rows, &key),
        count => rows::put(step.rows, &key, &ProducerCountRow { count: count - 1 }),
    }
}

/// True if no other producer of the same device in the room has sealed a message later. In a room where the
/// device goes on publishing, the first few producers settle it.
fn is_last_sealed<R: Rows>(rows: &R, room: RoomId, row: &ProducerRow) -> bool {
    if row.sealed_session.is_empty() {
        return false;
    }
    let is_newer = |other: &ProducerRow| {
        let is_of_device = other.device_id == row.device_id && !other.sealed_session.is_empty();
        is_of_device && (other.used_ms, other.sealed_index) > (row.used_ms, row.sealed_index)
    };
    let (mut from, to) = range_of_producers(room);
    loop {
        let page = rows.scan(&from, &to, PAGE);
        let Some((last, _)) = page.last() else { return true };
        from = [&last[..], &[0]].concat();
        if page.into_iter().any(|(key, value)| is_newer(&rows::decode(&key, value))) {
            return false;
        }
    }
}
