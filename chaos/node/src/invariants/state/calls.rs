//! I28: competing gets, puts, deletes and compare-and-sets are linearizable. A write without an answer is applied at
//! most once, and one that was refused is never applied.

use std::collections::BTreeSet;

use super::{changes_of, in_each_room, revision_after};
use crate::history::History;
use crate::history::state::{Action, Answer, Call, Change, LOCKS};
use crate::invariants::Violation;

const INVARIANT: &str = "I28 keys are linearizable";

/// Fails unless the changes of each entry explain all calls, in an order that agrees with real time.
pub fn check(history: &History) -> Result<(), Violation> {
    in_each_room(history, INVARIANT, |room| {
        if let Some(failure) = room.failures.first() {
            return Err(format!("a member's call has failed: {failure}"));
        }
        let Some(end) = &room.end else { return Ok(()) };
        let names = room.calls.iter().map(|call| &call.name).chain(end.changes.iter().map(|change| &change.name));
        for name in names.filter(|name| !name.starts_with(LOCKS)).collect::<BTreeSet<_>>() {
            let calls: Vec<_> = room.calls.iter().filter(|call| call.name == *name).collect();
            let entry = Entry { changes: changes_of(end, name), calls };
            entry.check().map_err(|what| format!("{name}: {what}"))?;
        }
        Ok(())
    })
}

/// The changes and the calls of one entry. Its version n is its state after n changes.
struct Entry<'a> {
    changes: Vec<&'a Change>,
    calls: Vec<&'a Call>,
}

/// A point in the order of an entry: the change that makes a version, and after it the calls that see the version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Point {
    version: usize,
    is_after: bool,
}

impl Entry<'_> {
    fn check(&self) -> Result<(), String> {
        let earliest = self.earliest_times()?;

        // The earliest possible point of each call leaves the most freedom to those that follow it.
        let mut calls = self.calls.clone();
        calls.retain(|call| !matches!(call.answer, Answer::Unknown | Answer::Refused | Answer::LockLost));
        calls.sort_by_key(|call| call.began);
        let mut placed: Vec<(Point, &Call)> = Vec::new();
        for call in calls {
            let points = self.points_of(call);
            if points.is_empty() {
                return Err(format!("no change explains {call:?}"));
            }
            let before = placed.iter().filter(|(_, other)| other.ended < call.began).max_by_key(|(point, _)| *point);
            let Some(point) = points.into_iter().find(|point| before.is_none_or(|(least, _)| point >= least)) else {
                return Err(format!("{call:?} is older than {:?}, which had ended", before.map(|(_, other)| other)));
            };
            if earliest[point.version] > call.ended {
                return Err(format!("{call:?} follows a write that began only at {} ns", earliest[point.version]));
            }
            placed.push((point, call));
        }
        Ok(())
    }

    fn revision(&self, version: usize) -> u64 {
        version.checked_sub(1).map_or(0, |at| revision_after(self.changes[at]))
    }

    /// Finds the write behind each change, and returns for each version the time before which it cannot have existed.
    fn earliest_times(&self) -> Result<Vec<u64>, String> {
        let mut earliest = vec![0];
        let mut values = BTreeSet::new();
        let is_open_delete = |call: &Call| call.action == Action::Delete && call.answer == Answer::Unknown;
        let mut open_deletes = self.calls.iter().filter(|call| is_open_delete(call)).count();

        for (version, change) in self.changes.iter().enumerate() {
            if change.is_expiry {
                earliest.push(earliest[version]);
                continue;
            }
            let action = change.value.clone().map_or(Action::Delete, Action::Put);
            let previous = self.revision(version);
            let with_answer = |answer: Answer| {
                let fits = |call: &Call| call.action == action && call.if_revision.is_none_or(|it| it == previous);
                self.calls.iter().filter(|call| call.answer == answer && fits(call)).map(|call| call.began).min()
            };
            let answered = with_answer(Answer::Done(change.revision));
            let Some(began) = answered.or_else(|| with_answer(Answer::Unknown)) else {
                let call = self.calls.iter().find(|call| call.action == action && change.value.is_some());
                return Err(format!("no call explains {change:?} after revision {previous}; its value is of {call:?}"));
            };

            let is_repeated = match &change.value {
                Some(value) => !values.insert(value),
                None if answered.is_some() => false,
                None if open_deletes == 0 => true,
                None => {
                    open_deletes -= 1;
                    false
                }
            };
            if is_repeated {
                return Err(format!("{change:?} repeats a write that was already applied"));
            }
            earliest.push(began.max(earliest[version]));
        }
        Ok(earliest)
    }

    /// The points at which a call would get its answer, in ascending order.
    fn points_of(&self, call: &Call) -> Vec<Point> {
        let point = |version: usize| {
            let change = version.checked_sub(1).map(|at| self.changes[at]);
            let value = change.and_then(|change| change.value.as_ref());
            let revision = self.revision(version);
            let (fits, is_after) = match (&call.action, &call.answer) {
                (Action::Get, Answer::Found(found)) => {
                    (found.as_ref().map(|(revision, value)| (*revision, value)) == value.map(|it| (revision, it)), true)
                }
                (Action::Delete, Answer::Done(0)) => (revision == 0 && call.if_revision.unwrap_or(0) == 0, true),
                (action, Answer::Done(done)) => {
                    let is_own = change.is_some_and(|change| change.revision == *done && !change.is_expiry);
                    (is_own && *action == value.cloned().map_or(Action::Delete, Action::Put), false)
                }
                (_, Answer::ConditionFailed(found)) => {
                    (*found == revision && call.if_revision.is_some_and(|wanted| wanted != revision), true)
                }
                _ => (false, true),
            };
            fits.then_some(Point { version, is_after })
        };
        (0..=self.changes.len()).filter_map(point).collect()
    }
}
