//! Counts the messages that a purge or a change of settings would delete, so that a user can be asked first.

use std::collections::BTreeSet;
use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{PreviewDeletionResponse, RetentionSettings, RoomRetention};

use super::{files, retention, spans};
use crate::apply::Machine;
use crate::backlog;
use crate::consumer::sweep;
use crate::rows::Rows;

/// Upper bound on the bytes of the roster event that changes a room's settings. It counts for the new limits.
const SETTINGS_EVENT_BYTES: u64 = 1_024;
/// Number of spans that are read at a time.
const SPANS_PER_PAGE: usize = 256;

impl Machine {
    /// Counts the messages that a purge before `sequence` would delete. Call it only on a shard.
    pub fn preview_purge(&self, id: RoomId, sequence: u64) -> Option<PreviewDeletionResponse> {
        let room = self.room(id)?;
        Some(count_deleted(self.rows(), (id, &room), sequence.clamp(room.floor, room.next_sequence), &[]))
    }

    /// Counts the messages that the room would delete under `settings`. The entries below `too_old_below` exceed the new
    /// age limit. Call it only on a shard.
    pub fn preview_settings(
        &self,
        id: RoomId,
        settings: RetentionSettings,
        too_old_below: u64,
    ) -> Option<PreviewDeletionResponse> {
        let rows = self.rows();
        let before = self.room(id)?;
        let mut room = RoomRow { until_acked: settings.until_acked, ..before.clone() };
        room.policy.get_or_insert_default().retention = settings.retention;
        let limits = retention::deleting_limits(&room, self.group_row().feature_level);
        let floor = floor_within_limits(rows, (id, &room), limits, too_old_below.min(room.next_sequence));

        // A file that loses a part goes with its message, wherever that lies.
        let cut = files::messages_of_files_cut_at(rows, (id, &room), floor);
        let mut later: Vec<_> = cut.into_iter().map(|sequence| sequence..sequence + 1).collect();
        if room.until_acked && !before.until_acked {
            let finished = sweep::jobs_finished_by_all(rows, (id, &room), floor);
            later.retain(|message| !finished.iter().any(|range| range.contains(&message.start)));
            later.extend(finished);
        }
        Some(count_deleted(rows, (id, &room), floor, &later))
    }
}

/// Counts the messages below `floor` and within the ranges `later`, which must not overlap.
fn count_deleted(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    floor: u64,
    later: &[Range<u64>],
) -> PreviewDeletionResponse {
    let ranges: Vec<_> = std::iter::once(room.floor..floor).chain(later.iter().cloned()).collect();
    let messages: u64 = ranges.iter().map(|range| backlog::count_jobs_in(rows, (id, room), range.clone())).sum();
    PreviewDeletionResponse {
        messages: messages + files::count_files_without_message_below(rows, id, floor),
        unfinished: sweep::count_unfinished_jobs(rows, (id, room), &ranges),
        before_sequence: floor,
        ..PreviewDeletionResponse::default()
    }
}

/// Returns the floor, at least `lowest`, at which the room meets the `limits` on size and count once it has stored the
/// event that sets them.
fn floor_within_limits(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), limits: RoomRetention, lowest: u64) -> u64 {
    let excess = |found: u64, limit: u64| if limit == 0 { 0 } else { found.saturating_sub(limit) };
    let mut messages = excess(retention::counted_messages(room) + 1, limits.max_messages);
    let mut bytes = excess(retention::counted_bytes(room) + SETTINGS_EVENT_BYTES, limits.max_bytes);
    let mut cut_files = BTreeSet::new();

    let mut floor = room.floor;
    while (messages > 0 || bytes > 0) && floor < room.next_sequence {
        for span in spans::read_spans(rows, (id, room), floor..u64::MAX, SPANS_PER_PAGE) {
            if messages == 0 && bytes == 0 {
                break;
            }
            let span = spans::clip(&span, floor..u64::MAX).expect("the span reaches beyond the floor");
            floor = spans::end_sequence(&span);
            if span.upload != 0 {
                let file = files::read_file(rows, id, span.upload).expect("a part has its file");
                if file.is_complete && cut_files.insert(span.upload) {
                    bytes = bytes.saturating_sub(file.bytes);
                    messages = messages.saturating_sub(u64::from(file.message_sequence == 0));
                }
            } else if !span.is_deleted {
                floor = floor.min(spans::sequence_after_bytes(&span, bytes).max(span.first_sequence + messages));
                messages = messages.saturating_sub(span.count);
                bytes = bytes.saturating_sub(span.bytes);
            }
        }
    }
    floor.max(lowest)
}
