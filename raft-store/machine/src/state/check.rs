//! Checks the invariants of keys, locks and schedules.

use std::collections::BTreeMap;

use prost::Message;
use unibus_proto::id::RoomId;
use unibus_proto::row::{ChangesRow, FiredRow, KeyringRow, LockPausesRow, RoomRow, RoomStateRow, StateSize};
use unibus_proto::v1::{StateEntry, StateKind, Timetable};

use super::{RoomState, adjust_size_totals, current_revision, due, entry_key, history, keyring_of, orphans};
use crate::apply::Machine;
use crate::invariants::{Result, check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal};
use crate::room::closing;
use crate::rows::{self, Rows};

/// Totals that are recomputed from a shard's state rows, to be compared with the stored totals.
#[derive(Default)]
struct RecomputedTotals {
    shard: StateSize,
    rooms: BTreeMap<RoomId, StateSize>,
    keyrings: BTreeMap<(RoomId, Vec<u8>), u64>,
    deadlines: u64,
}

impl RecomputedTotals {
    fn add(&mut self, room: RoomId, change: impl Fn(&mut StateSize)) {
        change(&mut self.shard);
        change(self.rooms.entry(room).or_default());
    }
}

pub(crate) fn check_invariants(machine: &Machine) -> Result {
    let rows = machine.rows();
    let group = machine.group_row();
    let deadlines = count_rows(rows, &[ordinal::STATE_WRITER]) + count_rows(rows, &due::REVIEW_KEY_PREFIX);
    let mut found = RecomputedTotals { deadlines, ..RecomputedTotals::default() };
    check_each_row::<StateEntry>(rows, &[ordinal::ENTRY], |key, entry| {
        let Key::Entry(room, ..) = key else { return Ok(()) };
        ensure(key == entry_key(room, entry.kind(), &entry.name), || "it stands under another name".into())?;
        ensure(entry.revision <= current_revision(&group), || "its revision is in the future".into())?;
        found.add(room, |size| adjust_size_totals(size, &entry, 1));
        *found.keyrings.entry((room, keyring_of(Some(&entry)).to_vec())).or_default() += 1;
        let Some(due) = due::entry_deadline_key(room, &entry) else { return Ok(()) };
        found.deadlines += 1;
        ensure(rows::exists(rows, &due), || "its deadline is missing".into())
    })?;
    check_each_row::<FiredRow>(rows, &[ordinal::FIRED], |key, fired| {
        let Key::Fired(room, name) = key else { return Ok(()) };
        let entry: StateEntry = rows::get(rows, &entry_key(room, StateKind::Schedule, name)).unwrap_or_default();
        ensure(entry.timetable().is_some_and(Timetable::repeats), || "it has no repeating schedule".into())?;
        ensure(fired.runs.is_sorted_by(|one, next| one.last_ms < next.first_ms), || "its runs overlap".into())?;
        found.deadlines += 1;
        ensure(rows::exists(rows, &due::planning_time_key(room, name, fired.planned_ms)), || {
            "its note is missing".into()
        })
    })?;
    check_each_row::<LockPausesRow>(rows, &[ordinal::LOCK_PAUSES], |key, row| {
        let Key::LockPauses(subject) = key else { return Ok(()) };
        found.deadlines += 1;
        ensure(rows::exists(rows, &due::lock_pause_expiry_key(subject, orphans::last_pause_end_ms(&row))), || {
            "it would stay for ever".into()
        })
    })?;

    let mut newest = BTreeMap::new();
    check_each_row::<ChangesRow>(rows, &[ordinal::CHANGE], |key, row| {
        let Key::Change(room, from) = key else { return Ok(()) };
        let state = RoomState::load(rows, room).row;
        let previous = newest.entry(room).or_insert(state.floor);
        for change in &row.changes {
            found.add(room, |size| size.history_bytes += change.encoded_len() as u64);
            let revision = change.revision;
            ensure(from <= revision && history::shared_row_revision(revision) <= from, || {
                format!("{revision} is misplaced")
            })?;
            ensure(*previous < revision, || format!("{revision} is out of order, or below the floor"))?;
            ensure(revision <= current_revision(&group), || format!("{revision} is in the future"))?;
            *previous = revision;
        }
        ensure(!row.changes.is_empty(), || "it has no changes".into())?;
        ensure(state.trim_due_ms > 0, || "it would stay for ever".into())
    })?;

    check_each_row::<RoomStateRow>(rows, &[ordinal::ROOM_STATE], |key, state| {
        let Key::RoomState(room) = key else { return Ok(()) };
        found.deadlines += u64::from(state.trim_due_ms > 0);
        let size = found.rooms.remove(&room).unwrap_or_default();
        ensure(size == state.size.unwrap_or_default(), || format!("its rows add up to {size:?}"))?;
        ensure(rows::exists(rows, &Key::Room(room)), || "its room is gone".into())
    })?;
    ensure(found.rooms.is_empty(), || "state of a room without totals".into())?;
    let counted = group.state.and_then(|state| state.size).unwrap_or_default();
    ensure(counted == found.shard, || format!("state of {:?}, but the group counts {counted:?}", found.shard))?;
    ensure(found.deadlines == count_rows(rows, &[ordinal::STATE_DUE]), || "deadlines of state that is gone".into())?;
    check_keyring_entry_counts(rows, found.keyrings)
}

fn check_keyring_entry_counts(rows: &dyn Rows, mut used: BTreeMap<(RoomId, Vec<u8>), u64>) -> Result {
    check_each_row::<KeyringRow>(rows, &[ordinal::KEYRING], |key, keyring| {
        let Key::Keyring(room, id) = key else { return Ok(()) };
        let is_naming = rows::get::<RoomRow>(rows, &Key::Room(room)).is_some_and(|room| room.naming_keyring == id[..]);
        let entries = used.remove(&(room, id.to_vec())).unwrap_or_default() + u64::from(is_naming);
        ensure(entries == keyring.entries, || format!("{entries} entries, but it counts {}", keyring.entries))
    })?;
    let is_removed = |room| rows::get::<RoomRow>(rows, &Key::Room(room)).is_none_or(|room| closing::is_closed(&room));
    let is_kept = used.keys().all(|(room, keyring)| keyring.is_empty() || is_removed(*room));
    ensure(is_kept, || "the keyring of an entry is gone".into())
}
