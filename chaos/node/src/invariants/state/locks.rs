//! I30: a lock has one holder at a time, and becomes free when that holder dies. Tokens rise, also across restores, and
//! a write with the token of a lost lock fails.

use super::{changes_of, in_each_room, none_is_overdue, revision_after};
use crate::history::History;
use crate::history::log_time::LogTime;
use crate::history::state::{Action, Answer, End, Hold, LOCKS, Restore, Room};
use crate::invariants::Violation;

const INVARIANT: &str = "I30 locks exclude and fence";

/// Fails if a lock has not protected its holder, or has outlived it.
pub fn check(history: &History) -> Result<(), Violation> {
    let restores = history.state.restores.iter().try_for_each(check_restore);
    restores.map_err(|what| Violation { invariant: INVARIANT, what: format!("after a restore, {what}") })?;

    in_each_room(history, INVARIANT, |room| {
        none_is_overdue(room, LOCKS)?;
        check_tokens(&room.holds)?;
        if !may_jump(&history.log_time) {
            check_exclusion(room)?;
        }
        room.end.iter().try_for_each(|end| check_grants(room, end).and_then(|()| check_fences(room, end)))
    })
}

/// True if the agreed time may have jumped, which ends locks early. That takes two wrong clocks, or one that is behind
/// while another is not heard.
fn may_jump(log_time: &LogTime) -> bool {
    log_time.clocks.iter().any(|(_, errors)| {
        errors.iter().any(|error| *error < 0) || errors.iter().filter(|error| **error != 0).count() > 1
    })
}

fn check_restore(Restore { highest, revisions, stale_fences, is_lock_granted, .. }: &Restore) -> Result<(), String> {
    if let Some(revision) = revisions.iter().find(|revision| *revision <= highest) {
        return Err(format!("a write got the revision {revision}, expected one above {highest}"));
    }
    if *stale_fences > 0 {
        return Err(format!("{stale_fences} writes were accepted with the token of an earlier lock"));
    }
    if *is_lock_granted {
        return Err("a lock was granted while forgotten holders may still be running".into());
    }
    Ok(())
}

/// All pairs of different holds of one lock, the lower token first.
fn pairs(holds: &[Hold]) -> impl Iterator<Item = (&Hold, &Hold)> {
    let all = holds.iter().enumerate().flat_map(|(at, one)| holds[at + 1..].iter().map(move |other| (one, other)));
    all.filter(|(one, other)| one.name == other.name)
        .map(|(one, other)| if one.token <= other.token { (one, other) } else { (other, one) })
}

fn check_tokens(holds: &[Hold]) -> Result<(), String> {
    match pairs(holds).find(|(lower, higher)| lower.token == higher.token || higher.acquired < lower.asked) {
        Some((lower, higher)) => Err(format!("{lower:?} came after {higher:?}, expected a higher token")),
        None => Ok(()),
    }
}

fn check_exclusion(room: &Room) -> Result<(), String> {
    let is_promised = |hold: &Hold, at: u64| hold.acquired < hold.until && at < hold.until;
    if let Some((lower, higher)) = pairs(&room.holds).find(|(lower, higher)| is_promised(lower, higher.acquired)) {
        return Err(format!("{higher:?} was granted during {lower:?}"));
    }
    for call in room.calls.iter().filter(|call| call.answer == Answer::LockLost) {
        let hold = room.holds.iter().find(|hold| call.fence.as_ref().is_some_and(|(_, token)| *token == hold.token));
        if hold.is_some_and(|hold| is_promised(hold, call.ended)) {
            return Err(format!("{call:?} was refused during {hold:?}"));
        }
    }
    Ok(())
}

/// Checks that each token is the revision of a change that has taken a free lock.
fn check_grants(room: &Room, end: &End) -> Result<(), String> {
    for hold in &room.holds {
        let changes = changes_of(end, hold.name);
        let Some(at) = changes.iter().position(|change| revision_after(change) == hold.token) else {
            return Err(format!("no change explains {hold:?}"));
        };
        if let Some(held) = changes[..at].last().filter(|before| before.value.is_some()) {
            return Err(format!("{hold:?} was granted although the lock was held since {held:?}"));
        }
    }
    Ok(())
}

fn check_fences(room: &Room, end: &End) -> Result<(), String> {
    for call in &room.calls {
        let (Some((lock, token)), Action::Put(value)) = (&call.fence, &call.action) else { continue };
        let Some(write) = end.changes.iter().find(|change| change.value.as_ref() == Some(value)) else { continue };
        let last = changes_of(end, lock).into_iter().rfind(|change| change.revision < write.revision);
        if last.map(revision_after) != Some(*token) {
            return Err(format!("{call:?} was applied as revision {}, after {last:?}", write.revision));
        }
    }
    Ok(())
}
