//! The state of rooms: keys, locks and schedules, all of which are *entries*. `docs/internals/state.md` has the rules.
//!
//! This file gives out revisions, and keeps the entries with their totals and deadlines. `request.rs` checks the fields
//! of a write, `write.rs` decides it, and `writers.rs` remembers its answer. `history.rs` keeps changes for watchers,
//! `due.rs` handles deadlines, `schedule.rs` fires schedules, and `fired.rs` remembers their occurrences. `orphans.rs`
//! pauses the locks of removed rooms, and `suspension.rs` stops and resumes schedules. `views.rs` reads, and `check.rs`
//! has the invariants.

mod check;
mod due;
mod fired;
mod history;
pub(crate) mod orphans;
mod request;
mod schedule;
pub(crate) mod suspension;
mod views;
mod write;
mod writers;

use prost::Message;
use unibus_proto::feature::STATE_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::log::Recovery;
use unibus_proto::row::{GroupRow, RoomStateRow, StateSize};
use unibus_proto::v1::{Reject, StateEntry, StateKind};

pub(crate) use check::check;
pub use due::StateDeadlines;
pub(crate) use due::tick;
pub use request::check_write;
pub(crate) use write::{renew, write};

use crate::deletion::wipe;
use crate::e2e::keyring;
use crate::event::Event;
use crate::fields::{invalid, require};
use crate::key::{Key, ordinal, range_of_room};
use crate::mutants;
use crate::room::retention::Work;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Revisions per millisecond of log time. A shard makes fewer changes than that, so revisions do not run ahead of the
/// clock, and those after a restore are above the lost ones.
const REVISIONS_PER_MS: u64 = 1_000;

fn revision_at(time_ms: u64) -> u64 {
    if mutants::is(mutants::REVISIONS_COUNTED) { 0 } else { time_ms.saturating_mul(REVISIONS_PER_MS) }
}

/// A revision that is above all from before the last restore, and below all after it; 0 before the first restore.
fn restored_revision(group: &GroupRow) -> u64 {
    let by_time = group.restores.last().map_or(0, |restore| revision_at(restore.at_ms));
    by_time.max(group.state.map_or(0, |state| state.restored_revision))
}

/// The revision up to which the shard has made its changes.
fn position(group: &GroupRow) -> u64 {
    group.state.map_or(0, |state| state.revision).max(restored_revision(group))
}

/// Moves the revisions above those that a restore may have lost.
pub(crate) fn note_restore<R: Rows>(step: &mut Step<'_, R>, recovery: &Recovery) {
    if step.group.feature_level >= STATE_LEVEL || recovery.history > 0 || recovery.revisions_from > 0 {
        let above = position(&step.group).max(recovery.revisions_from).saturating_add(1);
        let state = step.group.state.get_or_insert_default();
        state.restored_revision = above;
        state.awaits_start = true;
    }
}

/// Moves the revisions on once more with the first entry after a restore. The old cluster may have gone on between the
/// restore command and the start of the new nodes.
pub(crate) fn note_start(group: &mut GroupRow) {
    if let Some(state) = group.state.as_mut().filter(|state| state.awaits_start) {
        state.awaits_start = false;
        state.started_ms = group.at_ms;
        state.restored_revision = state.restored_revision.max(revision_at(group.at_ms));
    }
}

/// Refuses forward secrecy for a room with keys or schedules. Its schedules would go on publishing under their
/// keyrings, and its keys could no longer be sealed anew.
pub(crate) fn require_no_values<R: Rows>(rows: &R, room: RoomId, subject: &str) -> Result<(), Reject> {
    let StateSize { keys, schedules, .. } = RoomState::load(rows, room).row.size.unwrap_or_default();
    require(keys == 0 && schedules == 0, || {
        invalid(format!(
            "a forward-secret room can have no keys or schedules, but {subject} has some (keys: {keys}, schedules and \
             delayed messages: {schedules}); remove them first, or create another room"
        ))
    })
}

fn place(room: RoomId, kind: StateKind, name: &str) -> Key<'_> {
    Key::Entry(room, kind as u8, name)
}

/// True if the time to live of a key or lock is over, whether or not a tick has removed it.
fn is_over(entry: &StateEntry, group: &GroupRow) -> bool {
    let has_expired = entry.due_ms > 0 && entry.due_ms <= group.at_ms;
    match entry.kind() {
        StateKind::Key => has_expired,
        // In the lost part of the log, the lock may have gone to a successor.
        StateKind::Lock => has_expired || entry.revision < restored_revision(group),
        StateKind::Schedule | StateKind::Unspecified => false,
    }
}

fn keyring_of(entry: Option<&StateEntry>) -> &[u8] {
    entry.and_then(StateEntry::terms).map_or(&[], |terms| &terms.keyring_id)
}

/// The bytes that an entry counts against the limits.
fn bytes_of(entry: &StateEntry) -> u64 {
    (entry.name.len() + entry.content.as_ref().map_or(0, Message::encoded_len)) as u64
}

/// Adds an entry to a size, or takes it off with a `sign` of -1.
fn tally(size: &mut StateSize, entry: &StateEntry, sign: i64) {
    let count = match entry.kind() {
        StateKind::Lock => &mut size.locks,
        StateKind::Schedule => &mut size.schedules,
        StateKind::Key | StateKind::Unspecified => &mut size.keys,
    };
    *count = count.saturating_add_signed(sign);
    size.bytes = size.bytes.saturating_add_signed(sign * bytes_of(entry) as i64);
    size.suspended = size.suspended.saturating_add_signed(sign * i64::from(!entry.suspended.is_empty()));
}

/// The state of one room while a command changes it.
struct RoomState {
    id: RoomId,
    row: RoomStateRow,
    before: RoomStateRow,
}

impl RoomState {
    fn load<R: Rows>(rows: &R, id: RoomId) -> Self {
        let row = rows::get(rows, &Key::RoomState(id)).unwrap_or_default();
        Self { id, row, before: row }
    }

    fn save<R: Rows>(self, step: &mut Step<'_, R>) {
        if self.row != self.before {
            rows::put(step.rows, &Key::RoomState(self.id), &self.row);
        }
    }

    /// Changes the size of the room's state, and that of the shard's.
    fn resize<R: Rows>(&mut self, step: &mut Step<'_, R>, change: impl Fn(&mut StateSize)) {
        change(self.row.size.get_or_insert_default());
        change(step.group.state.get_or_insert_default().size.get_or_insert_default());
    }

    /// Returns an entry. One whose time to live is over is removed instead.
    fn current<R: Rows>(&mut self, step: &mut Step<'_, R>, kind: StateKind, name: &str) -> Option<StateEntry> {
        let entry = rows::get(step.rows, &place(self.id, kind, name))?;
        if !is_over(&entry, &step.group) {
            return Some(entry);
        }
        self.expire(step, &entry);
        None
    }

    /// Removes an entry whose time has come.
    fn expire<R: Rows>(&mut self, step: &mut Step<'_, R>, entry: &StateEntry) {
        if mutants::is(mutants::SILENT_EXPIRY) && entry.kind() == StateKind::Key {
            return self.replace(step, Some(entry), None);
        }
        let removal = StateEntry { kind: entry.kind, name: entry.name.clone(), ..StateEntry::default() };
        self.change(step, Some(entry), removal);
    }

    /// Makes a change that watchers see, and returns its revision. An entry without content removes the old one.
    fn change<R: Rows>(&mut self, step: &mut Step<'_, R>, old: Option<&StateEntry>, mut new: StateEntry) -> u64 {
        let revision = position(&step.group).saturating_add(1).max(revision_at(step.now()));
        step.group.state.get_or_insert_default().revision = revision;
        new.revision = revision;
        new.time_ms = step.now();

        self.replace(step, old, new.content.is_some().then_some(&new));
        if new.content.is_none() && new.kind() == StateKind::Key {
            self.row.removed_revision = revision;
        }
        history::append(step, self, &new);
        step.events.push(Event::StateChanged { room: self.id, kind: new.kind(), name: new.name, revision });
        revision
    }

    /// Replaces the row of an entry, together with everything that counts or indexes it.
    fn replace<R: Rows>(&mut self, step: &mut Step<'_, R>, old: Option<&StateEntry>, new: Option<&StateEntry>) {
        keyring::entries::move_entry(step.rows, self.id, keyring_of(old), keyring_of(new));
        if let Some(old) = old {
            self.resize(step, |size| tally(size, old, -1));
            due::of_entry(self.id, old).inspect(|due| rows::delete(step.rows, due));
        }
        match (old, new) {
            (_, Some(new)) => {
                self.resize(step, |size| tally(size, new, 1));
                due::of_entry(self.id, new).inspect(|due| rows::put(step.rows, due, &()));
                rows::put(step.rows, &place(self.id, new.kind(), &new.name), new);
            }
            (Some(old), None) => {
                rows::delete(step.rows, &place(self.id, old.kind(), &old.name));
                if old.kind() == StateKind::Schedule {
                    fired::forget(step.rows, self.id, &old.name);
                }
            }
            (None, None) => {}
        }
    }
}

/// Deletes the state of a removed room as far as this log entry may, and returns true if none is left. Writers stay
/// until their deadlines, so that a retry still gets its first answer.
pub(crate) fn tidy<R: Rows>(step: &mut Step<'_, R>, id: RoomId, work: &mut Work) -> bool {
    if !rows::exists(step.rows, &Key::RoomState(id)) {
        return true;
    }
    wipe::note_deletion(step, step.now());
    let mut state = RoomState::load(step.rows, id);
    let (from, to) = range_of_room(ordinal::ENTRY, id);
    for (key, row) in step.rows.scan(&from, &to, work.left()) {
        state.replace(step, Some(&rows::decode(&key, row)), None);
        work.spend(1);
    }
    work.spend(history::drop_oldest(step, &mut state, work.left(), |_, _| true));
    if work.left() == 0 {
        state.save(step);
        return false;
    }
    rows::delete(step.rows, &due::of_history(id, state.row.trim_due_ms));
    rows::delete(step.rows, &Key::RoomState(id));
    true
}
