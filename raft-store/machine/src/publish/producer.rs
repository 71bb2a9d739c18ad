//! Producers: which message numbers of each producer were answered, and when a producer expires.
//!
//! A producer belongs to the device that opened it in a room; `answers.rs` stores its answers. It is forgotten
//! [`PRODUCER_LIFETIME`] after its last message or its opening, whichever is later. By then its opening time is too old
//! to open it again, so a late retry of message number 1 cannot be stored twice.
//!
//! A producer may request a shorter lifetime, and change it with each request. Its first request must then arrive
//! within [`PRODUCER_OPENING`] of its opening time, and it is not forgotten before that period has passed.

use prost::Message;
use prost::encoding::decode_varint;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::reject;
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING};
use unibus_proto::log::PublishGroup;
use unibus_proto::position::Sequence;
use unibus_proto::row::{AnswerRun, ProducerCountRow, ProducerRow};
use unibus_proto::v1::{Header, MessageId, OutgoingMessage, Reject, SealedBody};
use unibus_trust::mutants;

use crate::key::{Key, range_of_producers};
use crate::publish::answers::{self, Answers, PriorAnswer};
use crate::rows::{self, Rows};
use crate::step::Step;

const PRODUCER_LIFETIME_MS: u64 = PRODUCER_LIFETIME.as_millis() as u64;
const FIRST_REQUEST_WINDOW_MS: u64 = PRODUCER_OPENING.as_millis() as u64;
/// Interval between the expiry checks of a producer that sets its own lifetime, in milliseconds. The checks repeat
/// because the producer may shorten its lifetime, and a scheduled check cannot be moved: its row can be found only by
/// its time.
const EXPIRY_CHECK_INTERVAL_MS: u64 = 3_600 * 1_000;
/// Number of producers that one scan reads in the search for a device's newest encrypted message.
const ROWS_PER_SCAN: usize = 32;
/// Maximum number of live producers per user and room, for log entries that do not state a limit.
const DEFAULT_PRODUCERS_MAX: u32 = 64;
/// Maximum time in milliseconds by which a client's clock may be ahead of log time when it opens a producer.
const CLIENT_CLOCK_LEAD_MS_MAX: u64 = 10 * 60 * 1_000;

/// The working copy of a producer while a publish batch is applied. Its row is read once and written once.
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

    /// Returns the message number that the producer must send next.
    pub(crate) fn next_number(&self) -> u64 {
        self.row.last_number + 1
    }

    /// Looks up the earlier answer to a message number. Returns `None` if the number has not been answered yet.
    pub(crate) fn look_up(&mut self, rows: &dyn Rows, number: u64, digest: u32) -> Option<PriorAnswer> {
        (number <= self.row.last_number).then(|| self.answers.look_up(rows, number, digest))
    }

    /// Sets for how many milliseconds the producer is remembered after its last message. Does nothing if the producer
    /// was opened with the default lifetime of a day: if it were forgotten earlier, a late retry could open it again
    /// and be stored twice.
    pub(crate) fn set_lifetime(&mut self, kept_ms: u64) {
        let kept_ms = kept_ms.min(PRODUCER_LIFETIME_MS);
        if kept_ms != 0 && self.row.kept_ms != 0 && self.row.kept_ms != kept_ms {
            self.row.kept_ms = kept_ms;
            self.is_changed = true;
        }
    }

    /// Records that the producer's next message was stored at `sequence`. If `sealed` is given, also records the
    /// message's Megolm session and index.
    pub(crate) fn record_stored(
        &mut self,
        rows: &dyn Rows,
        sequence: Sequence,
        digest: u32,
        sealed: Option<SealedBody>,
    ) {
        self.record_answer(rows, sequence.0, "", digest);
        if let Some(sealed) = sealed {
            self.row.sealed_index = megolm_index(&sealed.ciphertext).unwrap_or_default();
            self.row.sealed_session = sealed.session_id;
        }
    }

    /// Records that the producer's next message was a duplicate, by its id, of the message at `sequence`.
    pub(crate) fn record_duplicate(&mut self, rows: &dyn Rows, sequence: Sequence, digest: u32) {
        self.record_answer(rows, sequence.0, "", digest);
        self.row.has_repeated = true;
    }

    /// Records a rejected publish. It still consumes the producer's next message number.
    pub(crate) fn record_rejection(&mut self, rows: &dyn Rows, code: &str, digest: u32) {
        self.record_answer(rows, 0, code, digest);
    }

    fn record_answer(&mut self, rows: &dyn Rows, first_sequence: u64, reject: &str, digest: u32) {
        let run = AnswerRun { first_number: self.next_number(), count: 1, first_sequence, reject: reject.into() };
        self.answers.record_answer(rows, run, digest);
        self.row.last_number += 1;
        self.is_changed = true;
    }

    /// Writes the producer and its answers if they changed.
    pub(crate) fn flush(mut self, step: &mut Step<'_>) {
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

/// Reads the message index of a Megolm message. Its first bytes are not encrypted: version 3, then the index as
/// protobuf field 1 (Megolm specification, "Message format").
fn megolm_index(ciphertext: &[u8]) -> Option<u32> {
    const MEGOLM_PREFIX: [u8; 2] = [3, 1 << 3];
    let mut rest = ciphertext.strip_prefix(&MEGOLM_PREFIX)?;
    decode_varint(&mut rest).ok()?.try_into().ok()
}

/// Computes the CRC-32C of `headers` and the message's body, each preceded by its length.
pub(crate) fn content_checksum(headers: &[Header], message: &OutgoingMessage) -> u32 {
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

/// Extends the checksum of a message's content with the message's id, if it has one. A retry must have the same
/// checksum as the original message.
pub(crate) fn extend_checksum_with_id(content: u32, id: Option<&MessageId>) -> u32 {
    id.map_or(content, |id| crc32c::crc32c_append(content, &id.encode_to_vec()))
}

/// Checks that a publish group may open a new producer: it starts at number 1, its opening time is recent, and its user
/// is below the limit of producers.
pub(crate) fn check_may_open_producer(
    step: &Step<'_>,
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
    let (opening_ms, words) =
        if kept_ms == 0 { (PRODUCER_LIFETIME_MS, "24 h") } else { (FIRST_REQUEST_WINDOW_MS, "a minute") };
    if step.expiry_clock_ms() >= opened_ms.saturating_add(opening_ms) {
        return unknown(format!(
            "producer {producer} is not known in room {room}, and is too old to be registered: it was opened at \
             {opened_ms} ms, more than {words} before the cluster's current time of {now} ms; open a new producer"
        ));
    }
    if opened_ms > now.saturating_add(CLIENT_CLOCK_LEAD_MS_MAX) {
        return unknown(format!(
            "producer {producer} is not known in room {room}, and its opening time of {opened_ms} ms is ahead of the \
             cluster's current time of {now} ms; correct the client's clock, and open a new producer"
        ));
    }
    let most = if producers_max == 0 { DEFAULT_PRODUCERS_MAX } else { producers_max };
    if count_user_producers(step.rows, room, user) >= most {
        // No row stores this text: the refused group has no producer that could remember its answer.
        let message = format!(
            "{user} has {most} live producers in room {room}, the most a user may have; keep one connection open \
             instead of connecting for each message, and retry in a few minutes, when the producers of ended programs \
             have expired; a named or resumable producer counts for up to a day"
        );
        return Err(reject(ErrorCode::QuotaExceeded, message));
    }
    Ok(())
}

fn count_user_producers(rows: &dyn Rows, room: RoomId, user: &str) -> u32 {
    rows::get::<ProducerCountRow>(rows, &Key::ProducerCount(room, user)).map_or(0, |row| row.count)
}

/// Opens a new producer, counts it against its user's limit, and schedules its expiry check.
pub(crate) fn open_producer(
    step: &mut Step<'_>,
    (room, producer): (RoomId, ProducerId),
    (user, device): (&str, DeviceId),
    &PublishGroup { opened_ms, kept_ms, .. }: &PublishGroup,
) -> Producer {
    let count = count_user_producers(step.rows, room, user) + 1;
    rows::put(step.rows, &Key::ProducerCount(room, user), &ProducerCountRow { count });
    let (device_id, used_ms) = (device.to_bytes(), step.now());
    let kept_ms = kept_ms.min(PRODUCER_LIFETIME_MS);
    let row = ProducerRow { device_id, user: user.into(), opened_ms, used_ms, kept_ms, ..ProducerRow::default() };
    let looked_at =
        if kept_ms == 0 { producer_expiry_ms(&row) } else { opened_ms.saturating_add(FIRST_REQUEST_WINDOW_MS) };
    step.rows.put(Key::ProducerExpiry(looked_at, room, producer).encode(), Default::default());
    Producer::new(room, producer, row)
}

/// Returns the log time at which a producer expires unless it is used again.
fn producer_expiry_ms(row: &ProducerRow) -> u64 {
    match row.kept_ms {
        0 => row.used_ms.max(row.opened_ms).saturating_add(PRODUCER_LIFETIME_MS),
        kept_ms => row.used_ms.saturating_add(kept_ms).max(row.opened_ms.saturating_add(FIRST_REQUEST_WINDOW_MS)),
    }
}

/// Returns the latest log time for which a producer's next expiry check may be scheduled.
pub(crate) fn latest_expiry_check_ms(row: &ProducerRow) -> u64 {
    match row.kept_ms {
        0 => producer_expiry_ms(row),
        _ => producer_expiry_ms(row).max(row.used_ms.saturating_add(EXPIRY_CHECK_INTERVAL_MS)),
    }
}

/// Deletes a producer that has been unused for its whole lifetime, and otherwise schedules the next check. Only this
/// function reschedules the check, which saves each publish that work.
pub(crate) fn expire_producer_if_idle(step: &mut Step<'_>, room: RoomId, producer: ProducerId) {
    let key = Key::Producer(room, producer);
    let mut row: ProducerRow = rows::get(step.rows, &key).expect("a deadline has its producer");
    if row.kept_ms != 0
        && producer_expiry_ms(&row) <= step.expiry_clock_ms()
        && has_newest_encrypted_message(step.rows, room, &row)
    {
        // A device that was rolled back to an older copy detects that by its last encrypted message, so the producer of
        // that message is kept for a day.
        row.kept_ms = 0;
        rows::put(step.rows, &key, &row);
    }
    let forgotten_at = producer_expiry_ms(&row);
    let now = step.expiry_clock_ms();
    if forgotten_at > now {
        let look_at = if row.kept_ms == 0 {
            forgotten_at
        } else {
            forgotten_at.min(now.saturating_add(EXPIRY_CHECK_INTERVAL_MS))
        };
        return step.rows.put(Key::ProducerExpiry(look_at, room, producer).encode(), Default::default());
    }
    rows::delete(step.rows, &key);
    answers::delete_answers(step.rows, room, producer);
    let key = Key::ProducerCount(room, &row.user);
    match count_user_producers(step.rows, room, &row.user) {
        0 | 1 => rows::delete(step.rows, &key),
        count => rows::put(step.rows, &key, &ProducerCountRow { count: count - 1 }),
    }
}

/// Returns whether this producer sent its device's newest encrypted message in the room. If the device still publishes
/// there, the scan usually finds a newer one among the first few producers.
fn has_newest_encrypted_message(rows: &dyn Rows, room: RoomId, row: &ProducerRow) -> bool {
    if row.sealed_session.is_empty() {
        return false;
    }
    let is_newer = |other: &ProducerRow| {
        let is_of_device = other.device_id == row.device_id && !other.sealed_session.is_empty();
        is_of_device && (other.used_ms, other.sealed_index) > (row.used_ms, row.sealed_index)
    };
    let (mut from, to) = range_of_producers(room);
    loop {
        let page = rows.scan(&from, &to, ROWS_PER_SCAN);
        let Some((last, _)) = page.last() else { return true };
        from = [&last[..], &[0]].concat();
        if page.into_iter().any(|(key, value)| is_newer(&rows::decode(&key, value))) {
            return false;
        }
    }
}
