//! Queries about keys, locks and schedules. An entry that has expired by log time is treated as absent, as it is in a
//! write.

use std::ops::ControlFlow;

use prost::Message;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::PAGE_BYTES_MAX;
use unibus_proto::row::ChangesRow;
use unibus_proto::v1::{GetStateResponse, ListStateResponse, StateEntry, StateKind, WatchStateResponse};

use super::{
    RoomState, current_revision, entry_key, history, is_expired, is_skipped_revision, revision_at,
    revision_at_last_restore,
};
use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::rows;

/// Number of rows that one scan reads. This many values of the maximum size fill a page of results.
const ROWS_PER_SCAN: usize = 32;

impl Machine {
    /// Returns the shard's current revision. All state changes in its rooms so far have this revision or a lower one.
    /// Call it only on a shard.
    pub fn state_position(&self) -> u64 {
        current_revision(&self.group_row())
    }

    /// True if a room has ever had keys, locks or schedules. Call it only on a shard.
    pub fn has_state(&self, room: RoomId) -> bool {
        rows::exists(self.rows(), &Key::RoomState(room))
    }

    /// Returns a key, lock or schedule, together with the shard's current revision. Call it only on a shard.
    pub fn state_entry(&self, room: RoomId, kind: StateKind, name: &str) -> GetStateResponse {
        let group = self.group_row();
        let entry = rows::get(self.rows(), &entry_key(room, kind, name)).filter(|entry| !is_expired(entry, &group));
        GetStateResponse { entry, position: current_revision(&group) }
    }

    /// Returns a page of the keys, locks or schedules whose names begin with `prefix` and sort after `after`. Call it
    /// only on a shard.
    pub fn state_page(&self, room: RoomId, kind: StateKind, prefix: &str, after: &str) -> ListStateResponse {
        let group = self.group_row();
        let (first, to) = key::range_of(&entry_key(room, kind, prefix).encode());
        let mut entries = Vec::new();
        let mut bytes = 0;
        let end =
            self.visit_rows_while(first.max(key::after(&entry_key(room, kind, after))), &to, |entry: StateEntry| {
                if !is_expired(&entry, &group) {
                    bytes += entry.encoded_len();
                    entries.push(entry);
                }
                bytes < PAGE_BYTES_MAX
            });
        ListStateResponse {
            entries,
            position: current_revision(&group).max(self.revision_before_creation(room)),
            has_more: end.is_break(),
        }
    }

    /// Returns a page of the changes after the revision `after`, for the entries whose names begin with `prefix`. Call
    /// it only on a shard.
    pub fn state_changes(&self, room: RoomId, kind: StateKind, prefix: &str, after: u64) -> WatchStateResponse {
        let group = self.group_row();
        let created = self.revision_before_creation(room);
        let floor = RoomState::load(self.rows(), room).row.floor.max(revision_at_last_restore(&group));
        let mut answer =
            WatchStateResponse { position: current_revision(&group).max(created), ..WatchStateResponse::default() };
        // A position from before the room's creation is that of an earlier room with the same subject.
        let is_of_earlier_room = (1..created).contains(&after);
        let is_lost = after > answer.position || after != created && is_skipped_revision(self.rows(), after);
        if after < floor || is_of_earlier_room || is_lost {
            return WatchStateResponse { is_reset: true, ..answer };
        }

        let (from, to) = history::scan_bounds_after(room, after);
        let mut last = after;
        let mut bytes = 0;
        let end = self.visit_rows_while(from, &to, |row: ChangesRow| {
            row.changes.into_iter().filter(|change| change.revision > after).all(|change| {
                last = change.revision;
                bytes += change.encoded_len();
                if change.kind() == kind && change.name.starts_with(prefix) {
                    answer.changes.push(change);
                }
                bytes < PAGE_BYTES_MAX
            })
        });
        if end.is_break() {
            answer.position = last;
        }
        answer
    }

    /// Like [`state_changes`](Self::state_changes), but answers with a reset if the room hides changes after `after` from
    /// `user`, who has joined later. It does not check that the user may read the room.
    pub fn state_changes_for(
        &self,
        room: RoomId,
        user: &Handle,
        kind: StateKind,
        prefix: &str,
        after: u64,
    ) -> WatchStateResponse {
        if self.member(room, user).is_some_and(|member| after < member.watch_floor) {
            let position = self.state_position().max(self.revision_before_creation(room));
            return WatchStateResponse { position, is_reset: true, ..WatchStateResponse::default() };
        }
        self.state_changes(room, kind, prefix, after)
    }

    /// Lists all keys, locks and schedules of a room, including expired ones that are still stored. Call it only on a
    /// shard.
    pub fn state_entries(&self, room: RoomId) -> Vec<StateEntry> {
        let (from, to) = key::range_of_room(ordinal::ENTRY, room);
        self.rows.scan(&from, &to, usize::MAX).into_iter().map(|(key, row)| rows::decode(&key, row)).collect()
    }

    /// All schedules of a room, without their bodies. Call it only on a shard.
    pub fn schedules(&self, room: RoomId) -> Vec<StateEntry> {
        let (from, to) = key::range_of(&entry_key(room, StateKind::Schedule, "").encode());
        let mut schedules = Vec::new();
        let _ = self.visit_rows_while(from, &to, |mut entry: StateEntry| {
            entry.content.iter_mut().for_each(|content| content.body.clear());
            schedules.push(entry);
            true
        });
        schedules
    }

    /// Returns a revision that marks the room's creation: all changes of the room's keys, locks and schedules have
    /// higher revisions, and all changes from before its creation have lower ones.
    fn revision_before_creation(&self, room: RoomId) -> u64 {
        self.room(room).map_or(0, |row| revision_at(row.created_ms).saturating_sub(1))
    }

    /// Decodes the rows in `from..to` in order, and passes each to `goes_on` until that returns false. Returns `Break`
    /// if it stopped early.
    fn visit_rows_while<M: Message + Default>(
        &self,
        mut from: Vec<u8>,
        to: &[u8],
        mut goes_on: impl FnMut(M) -> bool,
    ) -> ControlFlow<()> {
        loop {
            let found = self.rows.scan(&from, to, ROWS_PER_SCAN);
            for (key, row) in &found {
                if !goes_on(rows::decode(key, row.clone())) {
                    return ControlFlow::Break(());
                }
            }
            let Some((last, _)) = found.get(ROWS_PER_SCAN - 1) else { return ControlFlow::Continue(()) };
            from = [last, &[0][..]].concat();
        }
    }
}
