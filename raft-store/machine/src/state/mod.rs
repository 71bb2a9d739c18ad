//! The state of rooms: keys, locks and schedules, all of which are *entries*. `docs/internals/state.md` has the rules.
//!
//! This file gives out revisions, and keeps the entries with their totals and deadlines. `write.rs` decides a write,
//! and `writers.rs` remembers its answer. `history.rs` keeps changes for watchers, `due.rs` handles deadlines,
//! `schedule.rs` fires schedules, and `fired.rs` remembers their occurrences. `orphans.rs` pauses the locks of removed
//! rooms, and `suspension.rs` stops and resumes schedules. `joins.rs` hides earlier changes from new members.
//! `views.rs` reads, and `check.rs` has the invariants.

mod check;
mod due;
mod fired;
mod history;
pub(crate) mod joins;
pub(crate) mod orphans;
mod schedule;
pub(crate) mod suspension;
mod views;
mod write;
mod writers;

use prost::Message;
use unibus_proto::fields::{invalid, require};
use unibus_proto::id::RoomId;
use unibus_proto::log::Recovery;
use unibus_proto::row::{GroupRow, RoomStateRow, SkippedRevisionsRow, StateSize};
use unibus_proto::v1::{Reject, StateEntry, StateKind};
use unibus_trust::mutants;

pub(crate) use check::check_invariants;
pub use due::StateDeadlines;
pub(crate) use due::apply_state_tick;
pub(crate) use write::{apply_state_write, renew_lock};

use crate::deletion::wipe;
use crate::e2e::keyring;
use crate::event::Event;
use crate::key::{Key, ordinal, range_of_kind, range_of_room};
use crate::level::STATE_LEVEL;
use crate::room::retention::DeletionBudget;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Revisions of keys, locks and schedules are derived from log time, with this many per millisecond. A shard makes
/// fewer changes than that, so revisions never run ahead of the clock, and those after a restore are higher than the
/// lost ones.
const REVISIONS_PER_MS: u64 = 1_000;

fn revision_at(time_ms: u64) -> u64 {
    if mutants::is(mutants::REVISIONS_COUNTED) { 0 } else { time_ms.saturating_mul(REVISIONS_PER_MS) }
}

/// Returns a revision that separates all revisions before the last restore from all later ones, or 0 if there was no
/// restore.
fn revision_at_last_restore(group: &GroupRow) -> u64 {
    let by_time = group.restores.last().map_or(0, |restore| revision_at(restore.at_ms));
    by_time.max(group.state.map_or(0, |state| state.restored_revision))
}

/// Returns the shard's current revision. All its changes so far have this revision or a lower one.
fn current_revision(group: &GroupRow) -> u64 {
    group.state.map_or(0, |state| state.revision).max(revision_at_last_restore(group))
}

/// Returns the revision just below those that the shard gives out after its last outage, or 0 if it had none. A watcher may
/// begin there. If all disks were rolled back during that outage, no lost revision is higher.
fn revision_at_last_outage(group: &GroupRow) -> u64 {
    revision_at(group.outage_ended_ms).saturating_sub(1)
}

/// Before the first change after an outage, records which revisions the outage has left out. If all disks were rolled back
/// during it, the lost changes had those revisions.
fn record_skipped_revisions(step: &mut Step<'_>) {
    let after = current_revision(&step.group);
    let end = revision_at_last_outage(&step.group);
    if after.saturating_add(1) < end {
        rows::put(step.rows, &Key::SkippedRevisions(end), &SkippedRevisionsRow { after });
    }
}

/// Returns whether an outage has left `revision` out. The last revision of a millisecond does not count, because
/// readers name it in order to start at a time.
fn is_skipped_revision(rows: &dyn Rows, revision: u64) -> bool {
    if revision % REVISIONS_PER_MS == REVISIONS_PER_MS - 1 {
        return false;
    }
    let from = Key::SkippedRevisions(revision.saturating_add(1)).encode();
    let (_, to) = range_of_kind(ordinal::SKIPPED_REVISIONS);
    let next = rows.scan(&from, &to, 1).pop();
    next.is_some_and(|(key, value)| rows::decode::<SkippedRevisionsRow>(&key, value).after < revision)
}

/// After a restore, raises the shard's revision above any revision that the restore may have lost.
pub(crate) fn raise_revision_after_restore(step: &mut Step<'_>, recovery: &Recovery) {
    if step.group.feature_level >= STATE_LEVEL || recovery.history > 0 || recovery.revisions_from > 0 {
        let above = current_revision(&step.group).max(recovery.revisions_from).saturating_add(1);
        let state = step.group.state.get_or_insert_default();
        state.restored_revision = above;
        state.awaits_start = true;
    }
}

/// Raises the shard's revision once more at the first log entry after a restore, because the old cluster may have kept
/// running between the restore command and the start of the new nodes.
pub(crate) fn raise_revision_on_first_entry(group: &mut GroupRow) {
    if let Some(state) = group.state.as_mut().filter(|state| state.awaits_start) {
        state.awaits_start = false;
        state.started_ms = group.at_ms;
        state.restored_revision = state.restored_revision.max(revision_at(group.at_ms));
    }
}

/// Fails if a room has keys or schedules, which prevent a switch to forward secrecy. The schedules would keep
/// publishing under their keyrings, and the keys could no longer be re-encrypted.
pub(crate) fn require_no_keys_or_schedules(rows: &dyn Rows, room: RoomId, subject: &str) -> Result<(), Reject> {
    let StateSize { keys, schedules, .. } = RoomState::load(rows, room).row.size.unwrap_or_default();
    require(keys == 0 && schedules == 0, || {
        invalid(format!(
            "a forward-secret room can have no keys or schedules, but {subject} has some (keys: {keys}, schedules and \
             delayed messages: {schedules}); remove them first, or create another room"
        ))
    })
}

fn entry_key(room: RoomId, kind: StateKind, name: &str) -> Key<'_> {
    Key::Entry(room, kind as u8, name)
}

/// Returns whether a key or lock has expired, even if no tick has removed it yet. A lock from before the last restore
/// also counts as expired.
fn is_expired(entry: &StateEntry, group: &GroupRow) -> bool {
    let has_expired = entry.due_ms > 0 && entry.due_ms <= group.at_ms;
    match entry.kind() {
        StateKind::Key => has_expired,
        // In the lost part of the log, the lock may have gone to a successor.
        StateKind::Lock => has_expired || entry.revision < revision_at_last_restore(group),
        StateKind::Schedule | StateKind::Unspecified => false,
    }
}

fn keyring_of(entry: Option<&StateEntry>) -> &[u8] {
    entry.and_then(StateEntry::terms).map_or(&[], |terms| &terms.keyring_id)
}

/// Returns the size in bytes with which a state entry counts against the limits.
fn entry_size_bytes(entry: &StateEntry) -> u64 {
    (entry.name.len() + entry.content.as_ref().map_or(0, Message::encoded_len)) as u64
}

/// Adds an entry to the totals in `size` if `sign` is 1, or subtracts it if `sign` is -1.
fn adjust_size_totals(size: &mut StateSize, entry: &StateEntry, sign: i64) {
    let count = match entry.kind() {
        StateKind::Lock => &mut size.locks,
        StateKind::Schedule => &mut size.schedules,
        StateKind::Key | StateKind::Unspecified => &mut size.keys,
    };
    *count = count.saturating_add_signed(sign);
    size.bytes = size.bytes.saturating_add_signed(sign * entry_size_bytes(entry) as i64);
    size.suspended = size.suspended.saturating_add_signed(sign * i64::from(!entry.suspended.is_empty()));
}

/// A handle through which a command changes one room's keys, locks and schedules. It holds a working copy of their
/// counts and sizes.
struct RoomState {
    id: RoomId,
    row: RoomStateRow,
    before: RoomStateRow,
}

impl RoomState {
    fn load(rows: &dyn Rows, id: RoomId) -> Self {
        let row = rows::get(rows, &Key::RoomState(id)).unwrap_or_default();
        Self { id, row, before: row }
    }

    fn save(self, step: &mut Step<'_>) {
        if self.row != self.before {
            rows::put(step.rows, &Key::RoomState(self.id), &self.row);
        }
    }

    /// Applies `change` to the size totals of both the room and the shard.
    fn update_size_totals(&mut self, step: &mut Step<'_>, change: impl Fn(&mut StateSize)) {
        change(self.row.size.get_or_insert_default());
        change(step.group.state.get_or_insert_default().size.get_or_insert_default());
    }

    /// Reads a key, lock or schedule. If it has expired, removes it and returns `None`.
    fn read_live_entry(&mut self, step: &mut Step<'_>, kind: StateKind, name: &str) -> Option<StateEntry> {
        let entry = rows::get(step.rows, &entry_key(self.id, kind, name))?;
        if !is_expired(&entry, &step.group) {
            return Some(entry);
        }
        self.expire_entry(step, &entry);
        None
    }

    /// Removes an expired key or lock, or a finished schedule, and records the removal for watchers.
    fn expire_entry(&mut self, step: &mut Step<'_>, entry: &StateEntry) {
        if mutants::is(mutants::SILENT_EXPIRY) && entry.kind() == StateKind::Key {
            return self.replace_entry_row(step, Some(entry), None);
        }
        let removal = StateEntry { kind: entry.kind, name: entry.name.clone(), ..StateEntry::default() };
        self.record_change(step, Some(entry), removal);
    }

    /// Replaces `old` with `new`, records the change for watchers, and returns its revision. If `new` has no content,
    /// the entry is removed.
    fn record_change(&mut self, step: &mut Step<'_>, old: Option<&StateEntry>, mut new: StateEntry) -> u64 {
        record_skipped_revisions(step);
        let revision = current_revision(&step.group).saturating_add(1).max(revision_at(step.now()));
        step.group.state.get_or_insert_default().revision = revision;
        new.revision = revision;
        new.time_ms = step.now();

        self.replace_entry_row(step, old, new.content.is_some().then_some(&new));
        if new.content.is_none() && new.kind() == StateKind::Key {
            self.row.removed_revision = revision;
        }
        history::append_change(step, self, &new);
        step.events.push(Event::StateChanged { room: self.id, kind: new.kind(), name: new.name, revision });
        revision
    }

    /// Replaces or deletes the row of a key, lock or schedule, without notifying watchers. Also updates the size
    /// totals, the entry's deadline, and the reference count of the keyring that encrypts it.
    fn replace_entry_row(&mut self, step: &mut Step<'_>, old: Option<&StateEntry>, new: Option<&StateEntry>) {
        keyring::entries::move_keyring_reference(step.rows, self.id, keyring_of(old), keyring_of(new));
        if let Some(old) = old {
            self.update_size_totals(step, |size| adjust_size_totals(size, old, -1));
            due::entry_deadline_key(self.id, old).inspect(|due| rows::delete(step.rows, due));
        }
        match (old, new) {
            (_, Some(new)) => {
                self.update_size_totals(step, |size| adjust_size_totals(size, new, 1));
                due::entry_deadline_key(self.id, new).inspect(|due| rows::put(step.rows, due, &()));
                rows::put(step.rows, &entry_key(self.id, new.kind(), &new.name), new);
            }
            (Some(old), None) => {
                rows::delete(step.rows, &entry_key(self.id, old.kind(), &old.name));
                if old.kind() == StateKind::Schedule {
                    fired::delete_fired_record(step.rows, self.id, &old.name);
                }
            }
            (None, None) => {}
        }
    }
}

/// Deletes the keys, locks and schedules of a removed room, as far as `budget` allows. Returns whether all are gone.
/// The results of recent writes stay until they expire, so that a retry still gets the same result.
pub(crate) fn delete_for_removed_room(step: &mut Step<'_>, id: RoomId, budget: &mut DeletionBudget) -> bool {
    if !rows::exists(step.rows, &Key::RoomState(id)) {
        return true;
    }
    wipe::schedule_wipe_for_deletion(step, step.now());
    let mut state = RoomState::load(step.rows, id);
    let (from, to) = range_of_room(ordinal::ENTRY, id);
    for (key, row) in step.rows.scan(&from, &to, budget.left()) {
        state.replace_entry_row(step, Some(&rows::decode(&key, row)), None);
        budget.spend(1);
    }
    budget.spend(history::drop_oldest_changes(step, &mut state, budget.left(), |_, _| true));
    if budget.left() == 0 {
        state.save(step);
        return false;
    }
    rows::delete(step.rows, &due::history_trim_key(id, state.row.trim_due_ms));
    rows::delete(step.rows, &Key::RoomState(id));
    true
}
