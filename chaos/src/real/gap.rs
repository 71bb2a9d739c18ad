//! P11: publishing goes on. Finds and judges the longest time without an acknowledgement. Pure.

use std::time::Duration;

use unibus_sim_node::history::History;
use unibus_sim_node::invariants::Violation;

/// Longest permitted time without an acknowledgement when one node dies.
const GAP_MAX: Duration = Duration::from_secs(3);

/// The longest time without an acknowledgement from `from` to `to`.
pub fn longest(history: &History, from: u64, to: u64) -> Duration {
    find(history, from, to).1
}

/// Start, counted from `from`, and duration of the longest time without an acknowledgement. A load that gets no more
/// answers has a gap up to `to`.
pub fn find(history: &History, from: u64, to: u64) -> (Duration, Duration) {
    let mut acked: Vec<u64> = history.acked().map(|(_, at, _)| at).filter(|at| (from..to).contains(at)).collect();
    acked.extend([from, to]);
    acked.sort_unstable();
    let gaps = acked.windows(2).map(|pair| (pair[0] - from, pair[1] - pair[0]));
    let (after, lasts) = gaps.max_by_key(|(_, lasts)| *lasts).unwrap_or_default();
    (Duration::from_nanos(after), Duration::from_nanos(lasts))
}

/// Fails if nothing was acknowledged for longer than the failure of one node may cause.
pub fn judge(longest: Duration) -> Result<(), Violation> {
    if longest <= GAP_MAX {
        return Ok(());
    }
    let what = format!("nothing was acknowledged for {:.2} s, expected at most {GAP_MAX:?}", longest.as_secs_f64());
    Err(Violation { invariant: "P11 publishing goes on", what })
}

#[cfg(test)]
mod tests {
    use super::*;
    use unibus_sim_node::history::Outcome;
    use unibus_sim_node::history::testing::publish;

    const SECOND: u64 = 1_000_000_000;

    /// 100 a second for 60 s, none of them acknowledged in `hole`.
    fn history(hole: std::ops::Range<u64>) -> History {
        let times = (1..6_000).map(|number| number * SECOND / 100).filter(|at| !hole.contains(at));
        let publishes = times.zip(1..).map(|(at, sequence)| {
            let outcome = Outcome::Acked { at, sequence };
            unibus_sim_node::history::Publish { outcome, ..publish(sequence) }
        });
        History { publishes: publishes.collect(), ..History::default() }
    }

    #[test]
    fn a_hole_of_five_seconds_breaks_p11_wherever_it_is() {
        for begin in [0, 30, 55] {
            let (after, longest) = find(&history(begin * SECOND..(begin + 5) * SECOND), 0, 60 * SECOND);
            assert_eq!(after.as_secs_f64().round(), begin as f64);
            assert!(longest >= Duration::from_secs(5), "from {begin} s: {longest:?}");
            assert!(judge(longest).unwrap_err().what.contains("5.0"), "from {begin} s");
        }
    }

    #[test]
    fn a_hole_of_two_seconds_does_not_and_nothing_at_all_does() {
        assert_eq!(judge(longest(&history(10 * SECOND..12 * SECOND), 0, 60 * SECOND)), Ok(()));
        assert!(judge(longest(&History::default(), 0, 60 * SECOND)).is_err());
    }
}
