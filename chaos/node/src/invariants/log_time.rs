//! A minority of wrong clocks has no effect: log time is not ahead of what most clocks allow, no message is dropped
//! before its time, and an unacknowledged message comes again when it is due.

use unibus_proto::limits::CLOCK_SKEW_MAX;

use super::Violation;
use crate::history::History;
use crate::history::log_time::LogTime;

const AHEAD: &str = "log time follows most clocks";
const KEPT: &str = "a message is kept for its time";
const AGAIN: &str = "unacknowledged messages come again";

/// Greatest age of a node's knowledge of another clock, in nanoseconds.
const KNOWN_FOR: u64 = 3_000_000_000;
/// Half of the longest round trip in which a clock is read, in milliseconds.
const READING_MS: i64 = 1_000;
/// Longest time by which a message may be dropped early, in milliseconds. Its stamp and the time of the decision may
/// both be off by the difference that clocks may have, and log time that most clocks took for ahead has lagged since,
/// by an eighth of a run.
const EARLY_MS: u64 = 10_000;
/// Longest time until a redelivery, in nanoseconds. The shortest wait for an acknowledgement is one second. The rest is
/// for a change of leader, and for log time that is slow because it is ahead.
const AGAIN_WITHIN: u64 = 5_000_000_000;
/// Longest extension of a lease by a jump of log time, in nanoseconds. The jump counts as an outage, which a lease
/// outlasts by two seconds of a log time that may be slow.
const JUMP_EXTENDS_BY: u64 = 3_000_000_000;
/// Milliseconds by which log time may be ahead of true time while most clocks are right.
const TOLERATED_MS: i64 = CLOCK_SKEW_MAX.as_millis() as i64 + READING_MS;

/// Fails if a wrong clock had one of these effects.
pub fn check(history: &History) -> Result<(), Violation> {
    let log_time = &history.log_time;
    is_kept(log_time)?;
    comes_again(log_time)?;
    follows_most_clocks(log_time)
}

fn follows_most_clocks(log_time: &LogTime) -> Result<(), Violation> {
    let broken = log_time.ahead.iter().find(|ahead| ahead.by_ms > allowed_ms(log_time, ahead.at));
    broken.map_or(Ok(()), |ahead| {
        let allowed = allowed_ms(log_time, ahead.at);
        let what = format!(
            "{} is {} ms ahead of true time at {} ns, and most clocks never allowed more than {allowed} ms",
            ahead.replica, ahead.by_ms, ahead.at
        );
        Err(Violation { invariant: AHEAD, what })
    })
}

/// Milliseconds by which log time may be ahead of true time. It never goes back, so everything that most clocks allowed
/// until then counts.
pub(super) fn allowed_ms(log_time: &LogTime, until: u64) -> i64 {
    let began = log_time.clocks.iter().filter(|(at, _)| *at <= until);
    let most = began.map(|(at, errors)| {
        let mut known = errors.clone();
        // The errors that held when that time began count as well, however long ago they were set.
        let first = log_time.clocks.iter().rposition(|(set, _)| *set <= at.saturating_sub(KNOWN_FOR)).unwrap_or(0);
        for (_, before) in log_time.clocks[first..].iter().take_while(|(set, _)| set < at) {
            known.iter_mut().zip(before).for_each(|(error, before)| *error = (*error).max(*before));
        }
        known.sort_unstable_by(|a, b| b.cmp(a));
        known.get(known.len() / 2).copied().unwrap_or(0)
    });
    most.max().unwrap_or(0).max(0) + TOLERATED_MS
}

fn is_kept(log_time: &LogTime) -> Result<(), Violation> {
    for &(at, floor) in &log_time.floors {
        let least = log_time.kept_ms.saturating_sub(EARLY_MS + allowed_ms(log_time, at) as u64);
        let age = |began: u64| at.saturating_sub(began) / 1_000_000;
        let young = log_time.sent.iter().find(|(sequence, began)| *sequence < floor && age(*began) < least);
        if let Some((sequence, began)) = young {
            let what = format!(
                "sequence {sequence} is gone {} ms after it was published, in a room that keeps {} ms",
                age(*began),
                log_time.kept_ms
            );
            return Err(Violation { invariant: KEPT, what });
        }
    }
    Ok(())
}

fn comes_again(log_time: &LogTime) -> Result<(), Violation> {
    let within = |at: u64| AGAIN_WITHIN + if allowed_ms(log_time, at) > TOLERATED_MS { JUMP_EXTENDS_BY } else { 0 };
    let late = log_time.handed_out.windows(2).find(|pair| pair[1] - pair[0] > within(pair[1]));
    late.map_or(Ok(()), |pair| {
        let what = format!("handed out at {} ns for a second, and not again before {} ns", pair[0], pair[1]);
        Err(Violation { invariant: AGAIN, what })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::log_time::Ahead;

    const SECOND: u64 = 1_000_000_000;
    const HOUR_MS: i64 = 3_600_000;

    /// The first clock is an hour ahead from 2 s on, the second one from `second_from` on.
    fn history(second_from: Option<u64>) -> History {
        let mut clocks = vec![(0, vec![0, 0, 0]), (2 * SECOND, vec![HOUR_MS, 0, 0])];
        clocks.extend(second_from.map(|at| (at, vec![HOUR_MS, HOUR_MS, 0])));
        let sent = (0..30).map(|second| (second, second * SECOND)).collect();
        History { log_time: LogTime { clocks, kept_ms: 60_000, sent, ..LogTime::default() }, ..History::default() }
    }

    fn broken(history: &History) -> Option<&'static str> {
        check(history).err().map(|violation| violation.invariant)
    }

    #[test]
    fn catches_log_time_that_follows_one_clock() {
        let ahead = |at, by_ms| vec![Ahead { at, replica: "n1 in group 1".into(), by_ms }];
        let mut one = history(None);
        one.log_time.ahead = ahead(3 * SECOND, 1_900);
        assert_eq!(broken(&one), None);
        one.log_time.ahead = ahead(3 * SECOND, HOUR_MS);
        assert_eq!(broken(&one), Some(AHEAD));
        let mut two = history(Some(5 * SECOND));
        two.log_time.ahead = ahead(3 * SECOND, HOUR_MS);
        assert_eq!(broken(&two), Some(AHEAD), "the second clock was right then");
        two.log_time.ahead = ahead(6 * SECOND, HOUR_MS);
        assert_eq!(broken(&two), None, "nobody can tell which are right");
    }

    #[test]
    fn a_clock_that_was_wrong_for_long_counts_until_its_readings_are_too_old() {
        let verdict = |second_from: u64| {
            let mut history = history(None);
            history.log_time.clocks.extend([(10 * SECOND, vec![0, 0, 0]), (second_from, vec![0, HOUR_MS, 0])]);
            history.log_time.ahead = vec![Ahead { at: second_from, replica: "n3 in group 1".into(), by_ms: HOUR_MS }];
            broken(&history)
        };
        assert_eq!(verdict(11 * SECOND), None);
        assert_eq!(verdict(14 * SECOND), Some(AHEAD));
    }

    #[test]
    fn catches_a_message_that_is_dropped_before_its_time() {
        let mut history = history(None);
        history.log_time.floors = vec![(0, 0), (61 * SECOND, 2)];
        assert_eq!(broken(&history), None);
        history.log_time.floors.push((62 * SECOND, 29));
        assert_eq!(broken(&history), Some(KEPT));
    }

    #[test]
    fn catches_what_does_not_come_again() {
        let mut history = history(None);
        history.log_time.handed_out = vec![SECOND, 2 * SECOND, 5 * SECOND];
        assert_eq!(broken(&history), None);
        history.log_time.handed_out.push(11 * SECOND);
        assert_eq!(broken(&history), Some(AGAIN));
    }

    #[test]
    fn a_jump_of_most_clocks_extends_a_lease_but_not_for_ever() {
        let mut history = history(Some(6 * SECOND));
        history.log_time.handed_out = vec![5 * SECOND, 12 * SECOND];
        assert_eq!(broken(&history), None);
        history.log_time.handed_out.push(21 * SECOND);
        assert_eq!(broken(&history), Some(AGAIN));
    }
}
