//! Tracks messages with a time to live until they expire and a tick marks them as skipped. Each page of [`skips`] that
//! has such messages has one row for them, keyed by the earliest expiry time. Times are rounded up to whole seconds,
//! the interval of ticks, so that a busy room has few runs.

use std::collections::BTreeMap;
use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{ExpiringRow, ExpiringRun, RoomRow};

use super::skips;
use crate::apply::Machine;
use crate::key::{Key, ordinal, range_of_kind};
use crate::rows::{self, Rows};
use crate::step::Step;

const SECOND_MS: u64 = 1_000;
/// Maximum number of pages of expiring messages that one tick processes, so that a tick cannot stall the Raft group.
const PAGES_PER_TICK_MAX: usize = 256;

/// Creates a run (a range of messages that expire together) that holds a single message. Its expiry time is rounded up
/// to a whole second.
pub(super) fn single_message_run(sequence: u64, expires_ms: u64) -> ExpiringRun {
    let expires_ms = expires_ms.div_ceil(SECOND_MS).saturating_mul(SECOND_MS);
    ExpiringRun { first_sequence: sequence, count: 1, expires_ms }
}

/// Returns the sequence that follows the last message in `run`.
pub(super) fn end_sequence(run: &ExpiringRun) -> u64 {
    run.first_sequence + run.count
}

/// Appends a range of expiring messages to `runs`, or merges it into the last range if the two are adjacent and expire
/// at the same time.
pub(super) fn push_run(runs: &mut Vec<ExpiringRun>, run: ExpiringRun) {
    match runs.last_mut() {
        Some(last) if end_sequence(last) == run.first_sequence && last.expires_ms == run.expires_ms => {
            last.count += run.count
        }
        _ => runs.push(run),
    }
}

/// Stores the expiry times of newly stored messages, so that a later tick can remove them from the room's backlogs.
pub(super) fn store_expiring_runs(rows: &mut dyn Rows, id: RoomId, runs: &[ExpiringRun]) {
    let mut parts = Vec::new();
    for run in runs {
        for (page, part) in skips::split_by_page(run.first_sequence..end_sequence(run)) {
            parts.push((page, ExpiringRun { first_sequence: part.start, count: part.end - part.start, ..*run }));
        }
    }

    for of_page in parts.chunk_by(|(one, _), (other, _)| one == other) {
        let page = of_page[0].0;
        let key = Key::Expiring(skips::read_page(rows, id, page).due_ms, id, page);
        let mut runs = rows::get::<ExpiringRow>(rows, &key).unwrap_or_default().runs;
        of_page.iter().for_each(|(_, run)| push_run(&mut runs, *run));
        replace_runs(rows, id, page, runs);
    }
}

/// Stores `runs` as the list of messages with a time to live in one page (a fixed range of a room's sequences). The
/// list is keyed by its earliest expiry time, so its row moves if that time changes.
fn replace_runs(rows: &mut dyn Rows, id: RoomId, page: u64, runs: Vec<ExpiringRun>) {
    let mut row = skips::read_page(rows, id, page);
    let due_ms = runs.iter().map(|run| run.expires_ms).min().unwrap_or(0);
    if due_ms != row.due_ms {
        if row.due_ms != 0 {
            rows::delete(rows, &Key::Expiring(row.due_ms, id, page));
        }
        row.due_ms = due_ms;
        rows::put(rows, &Key::SkipPage(id, page), &row);
    }
    if due_ms != 0 {
        rows::put(rows, &Key::Expiring(due_ms, id, page), &ExpiringRow { runs });
    }
}

/// Marks the messages whose time to live has passed, so that consumers skip them. Returns their sequence ranges by
/// room.
pub(crate) fn skip_expired_messages(step: &mut Step<'_>) -> BTreeMap<RoomId, Vec<Range<u64>>> {
    let mut expired = BTreeMap::<_, Vec<_>>::new();
    let now_ms = step.ttl_clock_ms();
    let (from, _) = range_of_kind(ordinal::EXPIRING);
    let to = [&[ordinal::EXPIRING], &now_ms.saturating_add(1).to_be_bytes()[..]].concat();
    for (key, value) in step.rows.scan(&from, &to, PAGES_PER_TICK_MAX) {
        let Some(Key::Expiring(_, id, page)) = Key::parse(&key) else {
            unreachable!("{key:?} among the expiring messages")
        };
        let room: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a page has its room");
        let mut runs = rows::decode::<ExpiringRow>(&key, value).runs;
        for run in runs.extract_if(.., |run| run.expires_ms <= now_ms) {
            skips::mark_skipped(step.rows, (id, &room), run.first_sequence..end_sequence(&run));
            expired.entry(id).or_default().push(run.first_sequence.max(room.floor)..end_sequence(&run));
        }
        replace_runs(step.rows, id, page, runs);
    }
    expired
}

impl Machine {
    /// Returns the log time at which the next message expires, or `None` if no message has a time to live.
    pub fn next_message_expiry_ms(&self) -> Option<u64> {
        let (from, to) = range_of_kind(ordinal::EXPIRING);
        let (key, _) = self.rows.scan(&from, &to, 1).pop()?;
        if let Key::Expiring(due_ms, ..) = Key::parse(&key)? { Some(due_ms) } else { None }
    }
}
