//! Rewrites of sealed segment files. The leader proposes which adjacent files to merge, what the new file omits, and
//! the new file's hash. This module checks that the rewrite omits nothing that a reader could still get.
//!
//! Spans keep the number of the segment to which they were first appended. The row of a rewritten file is keyed by the
//! file's last segment, and stores the number of its first segment.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use unibus_proto::fields::{invalid, parse_hash, require, require_at_most};
use unibus_proto::id::RoomId;
use unibus_proto::log::{RoomRange, RoomSequence, SegmentRewrite};
use unibus_proto::row::{RoomRow, SegmentRow};
use unibus_proto::segment_id::{last_segment, rewritten_id};
use unibus_proto::v1::Reject;

use super::{require_wipes_level, wipe};
use crate::apply::Machine;
use crate::event::Event;
use crate::key::{Key, ordinal, range_of_kind};
use crate::room::retention::is_sealed;
use crate::room::spans;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum number of rooms whose deleted entries one rewrite of segment files may leave out. It limits the rows that
/// one log entry reads.
pub const FLOORS_MAX: usize = 10_000;
/// Maximum number of deleted ranges above floors that one rewrite may leave out, for the same reason.
pub const GAPS_MAX: usize = 10_000;

/// A rewritten segment file, which replaces one or more adjacent files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// The id of the new file.
    pub id: u64,
    /// Number of the first segment in the new file. The new file replaces the files of all segments from this one to
    /// the last one, whose number is part of `id`.
    pub first: u64,
    /// Size of the new file, in bytes.
    pub length: u64,
    /// Hash of the new file.
    pub hash: [u8; 32],
    /// The deleted data that the new file leaves out.
    pub omissions: Omissions,
}

/// The deleted data that a rewritten segment file leaves out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Omissions {
    /// For each room, the sequence below which all entries are left out.
    pub floors: BTreeMap<RoomId, u64>,
    /// The erased messages, by room and sequence, whose content is left out.
    pub erased: BTreeSet<(RoomId, u64)>,
    /// A log time in milliseconds. The new file leaves out the content of all messages that had expired by then.
    pub expired_ms: u64,
}

impl Omissions {
    /// Merges in the omissions of an earlier rewrite, for a replica that performs both rewrites in one step.
    pub fn extend(&mut self, earlier: &Self) {
        for (room, floor) in &earlier.floors {
            let own = self.floors.entry(*room).or_default();
            *own = (*own).max(*floor);
        }
        self.erased.extend(&earlier.erased);
        self.expired_ms = self.expired_ms.max(earlier.expired_ms);
    }
}

/// The deleted entries above their rooms' floors that a rewritten segment file leaves out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps(BTreeMap<(RoomId, u64), u64>);

impl Gaps {
    /// Adds a range of a room's sequences, and joins it with the ranges that it touches.
    pub fn insert(&mut self, room: RoomId, Range { mut start, mut end }: Range<u64>) {
        while let Some(other) = self.last_range_from(room, end).filter(|other| other.end >= start) {
            self.0.remove(&(room, other.start));
            start = start.min(other.start);
            end = end.max(other.end);
        }
        self.0.insert((room, start), end);
    }

    /// Counts the sequences within `range` that are left out.
    pub fn count_in(&self, room: RoomId, range: Range<u64>) -> u64 {
        let earlier = self.0.range((room, 0)..(room, range.end)).rev();
        let overlapping = earlier.take_while(|(_, end)| **end > range.start);
        overlapping.map(|((_, start), end)| range.end.min(*end) - range.start.max(*start)).sum()
    }

    /// Iterates over the ranges by room and sequence.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (RoomId, Range<u64>)> {
        self.0.iter().map(|((room, start), end)| (*room, *start..*end))
    }

    /// Returns the room's last range that begins at or before `sequence`.
    fn last_range_from(&self, room: RoomId, sequence: u64) -> Option<Range<u64>> {
        self.0.range((room, 0)..=(room, sequence)).next_back().map(|((_, start), end)| *start..*end)
    }
}

pub(crate) fn apply_segment_rewrite(step: &mut Step<'_>, rewrite: SegmentRewrite) -> Result<CommandReply, Reject> {
    require_wipes_level(step)?;
    let SegmentRewrite { number, length, expires_ms, .. } = rewrite;
    require(Some(number) == step.group.rewrites.checked_add(1), || {
        invalid(format!("rewrite {number} is not the next one; the newest is {}", step.group.rewrites))
    })?;
    let sources = read_source_files(step.rows, &rewrite.files)?;
    let omissions = validate_omissions(step, &rewrite)?;
    let gaps = validate_gaps(step, &rewrite.gaps)?;
    let hash = parse_hash(&rewrite.hash, "segment hash")?;
    let (Some((oldest, oldest_row)), Some(&(last, _))) = (sources.first(), sources.last()) else {
        return Err(invalid("a rewrite without files"));
    };

    let first = if oldest_row.rewrite > 0 { oldest_row.first } else { *oldest };
    let live = sources.iter().map(|(_, row)| row.live).sum();
    sources.iter().for_each(|(segment, _)| rows::delete(step.rows, &Key::Segment(*segment)));
    // A copy, or the row would keep the whole log entry in memory.
    let row = SegmentRow { length, hash: Bytes::copy_from_slice(&hash), live, rewrite: number, first, expires_ms };
    rows::put(step.rows, &Key::Segment(last), &row);
    step.group.rewrites = number;
    if expires_ms > 0 {
        wipe::schedule_wipe_for_deletion(step, expires_ms);
    }
    let id = rewritten_id(last, number);
    let rewrite = Box::new(Rewrite { id, first, length, hash, omissions });
    let has_gaps = gaps != Gaps::default();
    step.events.push(if has_gaps {
        Event::SegmentsRewrittenWithGaps(rewrite, gaps)
    } else {
        Event::SegmentsRewritten(rewrite)
    });
    Ok(done())
}

/// Reads the rows of the segment files that a rewrite replaces. Fails unless the files with these ids exist, are
/// sealed, and are adjacent.
fn read_source_files(rows: &dyn Rows, ids: &[u64]) -> Result<Vec<(u64, SegmentRow)>, Reject> {
    let found = read_segment_files(rows, ids.first().copied().map_or(0, last_segment), ids.len());
    let sealed = found.iter().filter(|(_, row)| is_sealed(row));
    let is_current = sealed.map(|(last, row)| rewritten_id(*last, row.rewrite)).eq(ids.iter().copied());
    require(is_current, || invalid("the files of the rewrite have changed since it was planned"))?;
    Ok(found)
}

/// Parses the list of data that a rewritten segment file leaves out. Fails if the list includes anything that is not
/// deleted.
fn validate_omissions(step: &Step<'_>, rewrite: &SegmentRewrite) -> Result<Omissions, Reject> {
    require_at_most(rewrite.floors.len(), FLOORS_MAX, "rooms of a rewrite")?;
    let place = |at: &RoomSequence| Ok((RoomId::from_bytes(&at.room_id).map_err(invalid)?, at.sequence));
    let floors: BTreeMap<_, _> = rewrite.floors.iter().map(place).collect::<Result<_, Reject>>()?;
    let erased: BTreeSet<_> = rewrite.erased.iter().map(place).collect::<Result<_, Reject>>()?;
    let kept = |what: String| invalid(format!("the rewrite would drop {what}, which is not deleted"));
    for (&room, &below) in &floors {
        let floor = first_stored_sequence(step.rows, room);
        require(below <= floor, || kept(format!("sequence {floor} of room {room}")))?;
    }
    for &(room, sequence) in &erased {
        let is_erased = rows::exists(step.rows, &Key::Erasing(room, sequence));
        require(is_erased, || kept(format!("sequence {sequence} of room {room}")))?;
    }
    let expired_ms = rewrite.expired_ms;
    require(expired_ms <= step.group.wipes.map_or(0, |wipes| wipes.expired_ms), || {
        kept(format!("a message that expires at {expired_ms}"))
    })?;
    Ok(Omissions { floors, erased, expired_ms })
}

/// Parses the ranges above their rooms' floors that a rewritten file leaves out. Fails if one has a stored entry.
fn validate_gaps(step: &Step<'_>, ranges: &[RoomRange]) -> Result<Gaps, Reject> {
    require_at_most(ranges.len(), GAPS_MAX, "gaps of a rewrite")?;
    let mut gaps = Gaps::default();
    for RoomRange { room_id, start, end } in
        ranges.iter().filter(|range| range.start < range.end && step.has_gaps_level())
    {
        let id = RoomId::from_bytes(room_id).map_err(invalid)?;
        let room = rows::get::<RoomRow>(step.rows, &Key::Room(id));
        let stored = room.map_or(u64::MAX, |room| spans::first_stored_from(step.rows, (id, &room), *start));
        require(stored >= *end, || {
            invalid(format!("the rewrite would drop sequence {stored} of room {id}, which is not deleted"))
        })?;
        gaps.insert(id, *start..*end);
    }
    Ok(gaps)
}

/// Returns the first sequence that a room still stores, or `u64::MAX` if the room no longer exists.
fn first_stored_sequence(rows: &dyn Rows, room: RoomId) -> u64 {
    rows::get::<RoomRow>(rows, &Key::Room(room)).map_or(u64::MAX, |row| row.floor)
}

/// Reads the rows of up to `limit` complete segment files, starting at the segment number `from`. A rewritten file can
/// hold several segments, so each row comes with the number of its file's last segment.
pub(super) fn read_segment_files(rows: &dyn Rows, from: u64, limit: usize) -> Vec<(u64, SegmentRow)> {
    let (_, to) = range_of_kind(ordinal::SEGMENT);
    let file = |(key, row): (Bytes, Bytes)| match Key::parse(&key)? {
        Key::Segment(last) => Some((last, rows::decode(&key, row))),
        _ => None,
    };
    rows.scan(&Key::Segment(from).encode(), &to, limit).into_iter().filter_map(file).collect()
}

/// Finds the complete file that contains `segment`. Returns the file's last segment number and its row.
pub(crate) fn find_file_with_segment(rows: &dyn Rows, segment: u64) -> Option<(u64, SegmentRow)> {
    let own = rows::get(rows, &Key::Segment(segment)).map(|row| (segment, row));
    own.or_else(|| {
        read_segment_files(rows, segment, 1).pop().filter(|(_, row)| row.rewrite > 0 && row.first <= segment)
    })
}

impl Machine {
    /// Lists up to `limit` complete segment files, starting at the segment number `from`. A rewritten file can hold
    /// several segments, so each file's row comes with the number of its last segment. Call it only on a shard.
    pub fn segment_files(&self, from: u64, limit: usize) -> Vec<(u64, SegmentRow)> {
        read_segment_files(self.rows(), from, limit)
    }

    /// Returns the first sequence of a room that a rewrite of a segment file must keep, or `u64::MAX` if the room no
    /// longer exists. Call it only on a shard.
    pub fn kept_from(&self, room: RoomId) -> u64 {
        first_stored_sequence(self.rows(), room)
    }
}
