//! Reads a room's timeline. The segment files hold its entries, and the rows say which of them are deleted or erased.

use std::ops::Range;

use unibus_machine::StoredDelivery;
use unibus_proto::delivery::{deleted, expired};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use crate::env::Env;
use crate::group::Group;
use crate::mutants;
use crate::segment::TimelineError;

/// Maximum number of entries that one read returns from a part of a timeline with gaps. Looking for gaps blocks `apply`.
const ENTRIES_AMONG_GAPS_MAX: u64 = 4_096;

/// The form in which a read returns the messages of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runs {
    /// Each message is an entry of its own.
    Split,
    /// A run is one entry if the read covers all its messages, and none of them is erased.
    Whole,
    /// Like `Whole`, but the first and the last run may reach beyond the read, and below the room's floor. This saves
    /// their hashing for a caller that only looks at headers. Such entries must not leave the node.
    Overhanging,
}

impl<E: Env> Group<E> {
    /// Reads a room's stored deliveries, starting at the sequence `from`. Returns at most `count_max` sequences and
    /// `bytes_max` bytes, but at least one delivery if there is any. The result is empty if `from` is the room's next
    /// sequence.
    ///
    /// A sequence below the room's floor is refused, even if its segment still exists. If the data is damaged on disk,
    /// the call waits for the repair. Erased messages, and entries that were deleted above the floor, are returned
    /// without content.
    pub async fn read_timeline(
        &self,
        room: RoomId,
        from: Sequence,
        bytes_max: usize,
        count_max: usize,
        runs: Runs,
    ) -> Result<Vec<StoredDelivery>, TimelineError> {
        let mut plan = self.plan_read(room, from, count_max)?;
        loop {
            let read = self.read_around_gaps(room, &plan, bytes_max, runs).await;
            if read.as_ref().is_ok_and(|found| !found.is_empty() || plan.range.is_empty()) {
                return read;
            }
            // A file may have gone because its entries were deleted meanwhile.
            let newer = self.plan_read(room, from, count_max)?;
            if newer.gaps == plan.gaps {
                return read;
            }
            plan = newer;
        }
    }

    /// Decides which entries a read covers. Fails unless `from` lies between the room's floor and its next sequence.
    fn plan_read(&self, room: RoomId, from: Sequence, count_max: usize) -> Result<ReadPlan, TimelineError> {
        self.view(|machine| {
            let row = machine.room(room).ok_or(TimelineError::NotFound)?;
            if !(row.floor..=row.next_sequence).contains(&from.0) {
                let head = Sequence(row.next_sequence.saturating_sub(1));
                return Err(TimelineError::OutOfRange { floor: Sequence(row.floor), head });
            }
            let end = from.0.saturating_add(count_max.max(1) as u64).min(row.next_sequence);
            if from.0 >= row.deleted_below {
                return Ok(ReadPlan { range: from.0..end, gaps: Vec::new() });
            }
            let range = from.0..end.min(from.0 + ENTRIES_AMONG_GAPS_MAX);
            Ok(ReadPlan { gaps: machine.gaps(room, range.clone()), range })
        })
    }

    async fn read_around_gaps(
        &self,
        room: RoomId,
        plan: &ReadPlan,
        bytes_max: usize,
        runs: Runs,
    ) -> Result<Vec<StoredDelivery>, TimelineError> {
        // A run must not reach into a gap, whose entries are deleted.
        let runs = if runs == Runs::Overhanging && !plan.gaps.is_empty() { Runs::Whole } else { runs };
        let mut found = Vec::new();
        let mut bytes_left = bytes_max;
        let mut next = plan.range.start;
        let mut gaps = plan.gaps.iter().peekable();
        while next < plan.range.end {
            let (end, piece) = match gaps.next_if(|(gap, _)| gap.start <= next) {
                Some((gap, at_ms)) => {
                    let end = gap.end.min(plan.range.end);
                    let placeholder = |sequence| StoredDelivery {
                        sequence: Sequence(sequence),
                        at_ms: *at_ms,
                        bytes: deleted(sequence),
                    };
                    (end, (next..end).map(placeholder).collect())
                }
                None => {
                    let end = gaps.peek().map_or(plan.range.end, |(gap, _)| gap.start);
                    (end, self.read_stored(room, next..end, bytes_left, runs).await?)
                }
            };
            found.reserve(piece.len());
            for delivery in piece {
                if delivery.bytes.len() > bytes_left && !found.is_empty() {
                    return Ok(found);
                }
                bytes_left = bytes_left.saturating_sub(delivery.bytes.len());
                next = delivery.sequences().end;
                found.push(delivery);
            }
            if next < end {
                break;
            }
        }
        Ok(found)
    }

    /// Reads entries from the segment files, and hides the content of the erased ones.
    async fn read_stored(
        &self,
        room: RoomId,
        range: Range<u64>,
        bytes_max: usize,
        runs: Runs,
    ) -> Result<Vec<StoredDelivery>, TimelineError> {
        let segments = &self.0.replica.segments;
        // An erase passes from the rows to a pending file, and then into that file. Asking in this order misses none.
        let in_rows = self.view(|machine| machine.erasing(Some(room)));
        let mut erased = segments.erasing(room);
        erased.extend(in_rows.into_iter().map(|(_, sequence)| sequence));

        let count = (range.end - range.start) as usize;
        let records = segments.read_mended(room, Sequence(range.start), bytes_max, count).await?;
        let undecodable = |error: prost::DecodeError| TimelineError::Corrupt(error.to_string());
        let mut deliveries = Vec::with_capacity(records.len());
        let mut bytes = 0;
        for record in records {
            let all = record.sequences();
            let is_wanted_whole = match runs {
                Runs::Split => !record.is_run(),
                Runs::Whole => range.start <= all.start && all.end <= range.end,
                Runs::Overhanging => true,
            };
            let has_erased =
                erased.range(all).next().is_some() && !(record.is_run() && mutants::is("erased-in-run-served"));
            if is_wanted_whole && !has_erased {
                deliveries.push(record);
                continue;
            }
            // Split messages are larger than their record, and the caller takes no more than `bytes_max`.
            if bytes > bytes_max {
                break;
            }
            let trees = &self.0.replica.run_trees;
            let singles = record.split_with(range.clone(), |items| trees.get_or_build((room, record.sequence), items));
            for mut single in singles.map_err(undecodable)? {
                if has_erased && erased.contains(&single.sequence.0) {
                    single.bytes = expired(&single.bytes).map_err(undecodable)?;
                }
                bytes += single.bytes.len();
                deliveries.push(single);
            }
        }
        Ok(deliveries)
    }
}

/// The entries that one read covers.
struct ReadPlan {
    range: Range<u64>,
    /// The deleted ranges that reach into `range`, ascending, each with a log time for its placeholders.
    gaps: Vec<(Range<u64>, u64)>,
}
