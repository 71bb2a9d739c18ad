//! A sparse index of a saved room's entries, so that a read can begin at any sequence, time or message.

use prost::Message as _;
use unibus_proto::delivery::{StoredDelivery, expires_ms};
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Delivery, StoredMessage};

use crate::base::exit::{Failure, Result};
use crate::base::time::now_ms;
use crate::terminal::commands::cluster::backup::saved_room::{Cursor, Timeline};

/// Distance between two marks in a segment file, in bytes. It is the size of a file's part, so a download skips little,
/// and the index takes 160 KiB for each GiB.
const MARK_DISTANCE_BYTES: u64 = 256 << 10;

/// An entry at which a read can begin.
struct Mark {
    cursor: Cursor,
    time_ms: u64,
    messages_before: u64,
}

/// The entries of a saved room, as a node would deliver them.
pub struct IndexedTimeline {
    timeline: Timeline,
    marks: Vec<Mark>,
    /// Number of messages, without those that were erased or have expired.
    messages: u64,
    /// The time by which messages count as expired. It is fixed, so that every read agrees with the index.
    opened_ms: u64,
}

impl IndexedTimeline {
    /// Reads all entries once. Fails if one is damaged or missing. Messages that had expired at `log_time_ms`, the
    /// time of the backup, stay hidden even if this machine's clock is behind.
    pub fn new(timeline: Timeline, log_time_ms: u64) -> Result<Self> {
        let opened_ms = now_ms().max(log_time_ms);
        let mut marks = Vec::<Mark>::new();
        let mut messages = 0;
        let mut entries = timeline.entries();
        while let Some((cursor, stored)) = entries.read_stored()? {
            let is_near = |last: &Mark| {
                last.cursor.file == cursor.file && cursor.offset - last.cursor.offset < MARK_DISTANCE_BYTES
            };
            if !marks.last().is_some_and(is_near) {
                marks.push(Mark { cursor, time_ms: stored.at_ms, messages_before: messages });
            }
            messages += u64::from(is_message(&decode_entry(&timeline, stored, opened_ms)?));
        }
        Ok(Self { timeline, marks, messages, opened_ms })
    }

    /// Calls `visit` for each sequence from `from` on, until it returns false. An entry that was deleted or erased, or
    /// has expired, appears as a part without content.
    pub fn visit_from(&self, from: u64, mut visit: impl FnMut(Delivery) -> bool) -> Result<()> {
        let mut next = from;
        let mut time_ms = 0;
        if let Some(mark) = self.last_mark(|mark| mark.cursor.sequence <= from) {
            let mut entries = self.timeline.entries_at(mark.cursor);
            while let Some((cursor, stored)) = entries.read_stored()? {
                time_ms = stored.at_ms;
                if cursor.sequence < next {
                    continue;
                }
                if !(next..cursor.sequence).all(|deleted| visit(placeholder(deleted, time_ms)))
                    || !visit(decode_entry(&self.timeline, stored, self.opened_ms)?)
                {
                    return Ok(());
                }
                next = cursor.sequence + 1;
            }
        }
        for deleted in next..self.timeline.row.next_sequence {
            if !visit(placeholder(deleted, time_ms)) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the sequence of the first entry that was stored at or after `time_ms`, or else the end of the room.
    pub fn first_at(&self, time_ms: u64) -> Result<u64> {
        self.find(self.last_mark(|mark| mark.time_ms < time_ms), |entry| entry.time_ms >= time_ms)
    }

    /// Returns the sequence at which the last `count` messages begin, and their number, which may be lower.
    pub fn first_of_last(&self, count: u64) -> Result<(u64, u64)> {
        let Some(skipped) = self.messages.checked_sub(count) else {
            return Ok((self.timeline.row.floor, self.messages));
        };
        let mark = self.last_mark(|mark| mark.messages_before <= skipped);
        let mut seen = mark.map_or(0, |mark| mark.messages_before);
        let first = self.find(mark, |entry| {
            seen += u64::from(is_message(entry));
            seen > skipped
        })?;
        Ok((first, count))
    }

    /// Returns the last mark for which `is_before` holds, or else the first mark.
    fn last_mark(&self, is_before: impl FnMut(&Mark) -> bool) -> Option<&Mark> {
        self.marks.get(self.marks.partition_point(is_before).saturating_sub(1))
    }

    /// Returns the sequence of the first entry from `mark` on that `is_wanted` accepts, or else the end of the room.
    fn find(&self, mark: Option<&Mark>, mut is_wanted: impl FnMut(&Delivery) -> bool) -> Result<u64> {
        let end = self.timeline.row.next_sequence;
        let mut found = None;
        self.visit_from(mark.map_or(end, |mark| mark.cursor.sequence), |entry| {
            found = is_wanted(&entry).then_some(entry.sequence);
            found.is_none()
        })?;
        Ok(found.unwrap_or(end))
    }
}

/// Returns whether an entry is a message, and neither a part of a file nor a change of members.
pub fn is_message(entry: &Delivery) -> bool {
    matches!(entry.entry, Some(Entry::Message(_)))
}

fn decode_entry(timeline: &Timeline, stored: StoredDelivery, at_ms: u64) -> Result<Delivery> {
    let sequence = stored.sequence.0;
    if timeline.erased_unwiped.contains(&sequence) || (1..=at_ms).contains(&expires_ms(&stored.bytes)) {
        return Ok(placeholder(sequence, stored.at_ms));
    }
    Delivery::decode(stored.bytes).map_err(|error| {
        Failure::local(format!("entry {sequence} of room {}: {error}", timeline.row.subject))
            .remedy("use another backup")
    })
}

fn placeholder(sequence: u64, time_ms: u64) -> Delivery {
    Delivery { sequence, time_ms, entry: Some(Entry::Part(StoredMessage::default())) }
}
