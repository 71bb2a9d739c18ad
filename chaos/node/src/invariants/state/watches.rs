//! I29: a snapshot and the changes of its watch add up to the rows of every replica. Expiries are changes too, and each
//! comes once its time to live is over, but not before.

use std::collections::BTreeMap;

use super::{in_each_room, none_is_overdue};
use crate::history::History;
use crate::history::state::{Change, End, KEYS, SCHEDULES, Timing, Version, Watch, Watched};
use crate::invariants::Violation;

const INVARIANT: &str = "I29 a watch misses no change";

/// Fails if a watch has shown something else than the room's changes, or if those do not lead to its rows.
pub fn check(history: &History) -> Result<(), Violation> {
    if history.state.restores.iter().any(|restore| !restore.is_watch_reset) {
        let what = "a watch has continued after a restore without a new snapshot".into();
        return Err(Violation { invariant: INVARIANT, what });
    }
    in_each_room(history, INVARIANT, |room| {
        none_is_overdue(room, KEYS)?;
        let Some(end) = &room.end else { return Ok(()) };
        check_rows(end)?;
        check_expiries(end)?;
        room.watches.iter().try_for_each(|watch| check_watch(end, watch))
    })
}

/// The entries with a prefix after the changes up to a revision.
fn entries_at(end: &End, prefix: &str, revision: u64) -> BTreeMap<String, Version> {
    let mut entries = BTreeMap::new();
    for change in end.changes.iter().filter(|change| change.revision <= revision && change.name.starts_with(prefix)) {
        entries.remove(&change.name);
        entries.extend(change.value.clone().map(|value| (change.name.clone(), (change.revision, value))));
    }
    entries
}

/// True if the first change of a key or lock after a revision is its expiry.
fn expires_next(end: &End, name: &str, revision: u64) -> bool {
    let next = end.changes.iter().find(|change| change.revision > revision && change.name == name);
    !name.starts_with(SCHEDULES) && next.is_some_and(|change| change.is_expiry)
}

fn check_rows(end: &End) -> Result<(), String> {
    let entries = entries_at(end, "", u64::MAX);
    let expected: BTreeMap<_, _> = entries.into_iter().map(|(name, (revision, _))| (name, revision)).collect();
    match end.rows.iter().find(|(_, rows)| **rows != expected) {
        Some((node, rows)) => Err(format!("{node} has {rows:?}, and the changes lead to {expected:?}")),
        None => Ok(()),
    }
}

fn check_expiries(end: &End) -> Result<(), String> {
    let mut last: BTreeMap<&str, &Change> = BTreeMap::new();
    for change in &end.changes {
        let put = last.insert(&change.name, change);
        let is_due = put.is_some_and(|put| match put.timing {
            Some(Timing::After(duration_ms)) => change.time_ms >= put.time_ms + duration_ms,
            // A time of day does not run on log time, so its firing is judged with the schedules.
            Some(Timing::At(_)) => true,
            Some(Timing::Every(_)) | None => false,
        });
        if change.is_expiry && !is_due {
            return Err(format!("{change:?} has come before the time of {put:?} was over"));
        }
    }
    Ok(())
}

fn check_watch(end: &End, watch: &Watch) -> Result<(), String> {
    let prefix = watch.prefix;
    let next_after = |position: u64| {
        let next = end.changes.iter().find(|change| change.revision > position && change.name.starts_with(prefix));
        next.map(|change| Watched::Change(change.revision, change.name.clone(), change.value.clone()))
    };

    let mut position = None;
    for item in &watch.items {
        let (revision, expected) = match item {
            Watched::Snapshot(revision, shown) => {
                // An entry whose time is over is absent for readers, even before the change that removes it.
                let mut entries = entries_at(end, prefix, *revision);
                entries.retain(|name, _| shown.contains_key(name) || !expires_next(end, name, *revision));
                let is_current = position.is_none_or(|position| position <= *revision);
                (revision, is_current.then_some(Watched::Snapshot(*revision, entries)))
            }
            Watched::Change(revision, ..) => (revision, position.and_then(next_after)),
        };
        if Some(item) != expected.as_ref() {
            return Err(format!("a watch of {prefix} at {position:?} has shown {item:?}, expected {expected:?}"));
        }
        position = Some(*revision);
    }
    match next_after(position.unwrap_or(0)).filter(|_| watch.is_complete) {
        Some(missed) => Err(format!("a watch of {prefix} has never shown {missed:?}")),
        None => Ok(()),
    }
}
