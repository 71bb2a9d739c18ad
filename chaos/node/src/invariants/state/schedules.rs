//! I31: each occurrence of a schedule fires once, or is counted as missed. None fires early, or after its schedule was
//! removed or replaced.

use std::collections::BTreeSet;

use super::{changes_of, in_each_room, none_is_overdue};
use crate::history::History;
use crate::history::state::{Change, End, Firing, Room, SCHEDULES, Timing};
use crate::invariants::{Violation, log_time};

const INVARIANT: &str = "I31 each occurrence fires once";

/// Fails if the messages of a room are not exactly those of its schedules.
pub fn check(history: &History) -> Result<(), Violation> {
    let lead_ms = log_time::allowed_ms(&history.log_time, u64::MAX) as u64;
    in_each_room(history, INVARIANT, |room| {
        none_is_overdue(room, SCHEDULES)?;
        let Some(end) = &room.end else { return Ok(()) };
        end.firings.iter().try_for_each(|firing| check_firing(room, end, firing, lead_ms))?;
        let names: BTreeSet<_> = end.changes.iter().map(|change| &change.name).collect();
        names.into_iter().filter(|name| name.starts_with(SCHEDULES)).try_for_each(|name| check_schedule(end, name))
    })
}

/// Checks one message. Most clocks were never more than `lead_ms` ahead of true time.
fn check_firing(room: &Room, end: &End, firing: &Firing, lead_ms: u64) -> Result<(), String> {
    let changes = changes_of(end, &firing.name);
    let is_source = |put: &&Change| put.revision == firing.revision && put.value.as_ref() == Some(&firing.body);
    let Some(at) = changes.iter().position(is_source) else {
        return Err(format!("no schedule explains {firing:?}"));
    };
    if let Some(next) = changes.get(at + 1).filter(|next| next.time_ms < firing.time_ms) {
        return Err(format!("{firing:?} has come after {next:?}"));
    }

    let put = changes[at];
    let received_ms = room.received_ms.get(&firing.sequence);
    let is_early = match put.timing {
        Some(Timing::After(delay_ms)) => firing.time_ms < put.time_ms + delay_ms,
        _ => received_ms.is_some_and(|received_ms| received_ms + lead_ms < firing.due_ms),
    };
    if is_early {
        return Err(format!("{firing:?} of {put:?} is early; it was received at {received_ms:?}"));
    }
    Ok(())
}

/// Checks that the messages of one name cover the occurrences of its schedules, each once.
fn check_schedule(end: &End, name: &str) -> Result<(), String> {
    let changes = changes_of(end, name);
    // The period and the next occurrence of a repeating schedule, which the same schedule continues.
    let mut running = None;
    for (at, change) in changes.iter().enumerate() {
        let firings: Vec<_> = end.firings.iter().filter(|firing| firing.revision == change.revision).collect();
        let before = running.take();
        match change.timing {
            Some(Timing::Every(period_ms)) => {
                let continued = before.filter(|(before_ms, _)| *before_ms == period_ms);
                let mut next_ms = continued.map_or(change.due_ms, |(_, next_ms)| next_ms);
                for firing in firings {
                    if firing.due_ms != next_ms + firing.missed * period_ms || !firing.due_ms.is_multiple_of(period_ms)
                    {
                        return Err(format!("found {firing:?}, expected the occurrence at {next_ms} ms"));
                    }
                    next_ms = firing.due_ms + period_ms;
                }
                running = Some((period_ms, next_ms));
            }
            Some(timing) => {
                let due_ms = if let Timing::At(time_ms) = timing { time_ms } else { change.due_ms };
                let has_fired = changes.get(at + 1).is_some_and(|next| next.is_expiry);
                let found: Vec<_> = firings.iter().map(|firing| (firing.due_ms, firing.missed)).collect();
                if found != Vec::from_iter(has_fired.then_some((due_ms, 0))) {
                    return Err(format!(
                        "{change:?} has fired as {firings:?}, and then came {:?}",
                        changes.get(at + 1)
                    ));
                }
            }
            None => {}
        }
    }
    Ok(())
}
