//! Notices that an entry which a client has read was lost, because the disks of all nodes went back to an earlier copy.
//!
//! The nodes cannot tell such a start from an ordinary one. A client, however, can name the time of the entry that it has
//! read. No span reaches across an outage, and a lost entry was stored while this timeline had one. Its time therefore
//! lies in no span.

use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SpanRow};

use super::spans;
use crate::apply::Machine;
use crate::backlog::partition_point;
use crate::rows::Rows;

/// Returns the sequence from which a client must read again, or `None` if it has lost nothing. The client knows the
/// entries before `end`, and the newest of them was stored at `time_ms`.
pub(crate) fn first_lost_sequence(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    end: u64,
    time_ms: u64,
) -> Option<u64> {
    if time_ms == 0 || end <= room.floor {
        return None;
    }
    let span_at = |sequence: u64| spans::read_spans(rows, (id, room), sequence..sequence.saturating_add(1), 1).pop();
    let has_time = |span: &SpanRow| (span.first_ms..=span.last_ms).contains(&time_ms);
    if end <= room.next_sequence && span_at(end - 1).as_ref().is_none_or(has_time) {
        return None;
    }

    let is_earlier = |sequence| span_at(sequence).is_some_and(|span| span.first_ms <= time_ms);
    let cut = partition_point(room.floor..room.next_sequence, is_earlier);
    let last_kept = cut.checked_sub(1).and_then(span_at);
    if cut == end || end <= room.next_sequence && last_kept.as_ref().is_some_and(has_time) {
        return None;
    }
    // If entries behind the client are older than its own, the disks have moved on to a copy that it has never seen.
    Some(if cut < end { cut } else { room.floor.max(1) })
}

impl Machine {
    /// Returns the sequence from which a client must read a room again after a rollback of all disks, or `None` if it has
    /// lost nothing. The client knows the entries before `end`, and the newest of them was stored at `time_ms`. The
    /// replica must be up to date, unless the result is `None`. Call it only on a shard.
    pub fn cut_of_rollback(&self, id: RoomId, end: u64, time_ms: u64) -> Option<u64> {
        first_lost_sequence(self.rows(), (id, &self.room(id)?), end, time_ms)
    }

    /// Returns the time of a room's newest entry if that is the one before `end`, and otherwise 0. Call it only on a
    /// shard.
    pub fn head_time_ms(&self, id: RoomId, end: u64) -> u64 {
        let Some(room) = self.room(id).filter(|room| room.next_sequence == end) else { return 0 };
        spans::read_spans(self.rows(), (id, &room), end.saturating_sub(1)..end, 1).pop().map_or(0, |span| span.last_ms)
    }
}
