//! Log time: the time that a group's leader stamps on proposals. Ages and waits are measured in log time, so that all
//! replicas decide alike.
//!
//! Log time never goes back, and it follows the time that most voters' clocks agree on: a single wrong clock, even the
//! leader's, has no effect. The agreed time advances with the monotonic clock
//! ([`since_boot`](unibus_raft_store::env::Clock::since_boot)), and only a majority of all voters corrects it.
//!
//! A node is *certain* of the agreed time once a majority has confirmed it in both directions. Until then it takes the
//! earliest possible time, because a later one could delete what the rooms hold.
//!
//! Log time can still be ahead of most clocks, if most were ahead earlier. It then advances more slowly than real
//! time until they have caught up: deadlines still arrive, a little later.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use unibus_proto::limits::CLOCK_SKEW_MAX;

use crate::cluster::peer::exchange::Reading;

/// The timestamps on log entries follow the leader's clock only while that is within this many milliseconds of the time
/// on which most clocks agree.
const CLOCK_SKEW_MAX_MS: u64 = CLOCK_SKEW_MAX.as_millis() as u64;
/// The timestamps on log entries (log time) count as wrong, or "in doubt", once they are more than this many
/// milliseconds ahead of the time on which most clocks agree. The limit is twice `CLOCK_SKEW_MAX_MS`, because a clock
/// that was read over a slow link may be off by another `CLOCK_SKEW_MAX_MS`.
pub const DOUBT_MS: u64 = 2 * CLOCK_SKEW_MAX_MS;
/// While the timestamps on log entries are ahead of real time, their clock runs slower by one part in this number.
/// Timeouts then stay close to their stated length, and real time makes up a lead of two hours within a day.
const LOG_CLOCK_SLOWDOWN_DIVISOR: u32 = 8;

/// This node's clock for the log time of one group, which is the timestamp that the leader puts on new entries.
#[derive(Debug, Default)]
pub struct LogClock(Mutex<LogClockState>);

#[derive(Debug, Default)]
struct LogClockState {
    /// The time that most voters' clocks last agreed on.
    agreed: Option<Reading>,
    /// True once a majority of the clocks has confirmed that `agreed` is neither too early nor too late. Until then,
    /// `agreed` is only a lower bound.
    is_certain: bool,
    /// The group's log time (the timestamp for log entries) at the moment when it was last moved forward.
    log: Reading,
    /// The timestamp of the last applied entry that this clock has seen.
    applied_ms: u64,
}

impl LogClock {
    /// Updates and returns this node's estimate of the time on which most clocks agree, in Unix milliseconds. `now` is
    /// the time since boot.
    ///
    /// The estimate is corrected if a majority of the voters' clocks in `voters_ms` is ahead of it or behind it.
    /// Returns `None` until this node has heard a majority since it started.
    pub fn agree(&self, now: Duration, voters_ms: Vec<Option<u64>>) -> Option<u64> {
        let mut known = self.lock_state();
        let carried_ms = known.agreed.map(|agreed| agreed.carried_to(now));
        let Some((latest_ms, earliest_ms)) = ceiling(&voters_ms).zip(time_reached_by_majority(voters_ms)) else {
            return carried_ms;
        };
        let ms = carried_ms.filter(|_| known.is_certain).map_or(earliest_ms, |ms| ms.clamp(earliest_ms, latest_ms));
        // Each new reading drops a fraction of a millisecond, so frequent ones would stop the time.
        if Some(ms) != carried_ms {
            known.agreed = Some(Reading { ms, at: now });
        }
        known.is_certain |= latest_ms - earliest_ms <= DOUBT_MS;
        Some(ms)
    }

    /// Returns the time that most clocks agree on, at `now` (time since boot); `None` until a majority has confirmed
    /// that it is neither too early nor too late.
    pub(super) fn certain_agreed_ms(&self, now: Duration) -> Option<u64> {
        let known = self.lock_state();
        known.agreed.filter(|_| known.is_certain).map(|agreed| agreed.carried_to(now))
    }

    /// Sets the time on which most clocks agree to `agreed_ms`, which comes from a node or group that is certain of it.
    pub(super) fn adopt_agreed_time(&self, now: Duration, agreed_ms: u64) {
        let mut known = self.lock_state();
        known.agreed = Some(Reading { ms: agreed_ms, at: now });
        known.is_certain = true;
    }

    /// Advances the clock for log timestamps to `applied_ms`, the timestamp of the last applied entry.
    ///
    /// The clock goes back if a new entry is far behind it. A leader that has restarted continues from the last entry,
    /// and all durations would jump to their end if a node that has counted on took over.
    pub fn follow(&self, now: Duration, applied_ms: u64) {
        let mut known = self.lock_state();
        let own_ms = extrapolate_slowed(known.log, now);
        let is_new = std::mem::replace(&mut known.applied_ms, applied_ms) != applied_ms;
        if applied_ms > own_ms || is_new && doubt(own_ms, applied_ms) > 0 {
            known.log = Reading { ms: applied_ms, at: now };
        }
    }

    /// Returns the timestamp for the next log entry, from the leader's wall clock `own_ms` and the time that most
    /// clocks agree on. Timestamps never decrease.
    pub fn stamp(&self, now: Duration, own_ms: u64, agreed_ms: u64) -> u64 {
        let mut known = self.lock_state();
        let ms = corrected(own_ms, agreed_ms);
        if ms > extrapolate_slowed(known.log, now) {
            known.log = Reading { ms, at: now };
        }
        extrapolate_slowed(known.log, now)
    }

    /// Estimates the group's log time, the timestamp for log entries, at `now` (time since boot), in Unix milliseconds.
    pub fn estimate(&self, now: Duration) -> u64 {
        let known = self.lock_state();
        extrapolate_slowed(known.log, now).max(known.agreed.map_or(0, |agreed| agreed.carried_to(now)))
    }

    /// Returns a log time that the group has certainly reached at `now`, within the tolerated skew. While log time is
    /// ahead, only its leader knows how far it has advanced since the last applied entry, which has `applied_ms`.
    pub fn reached(&self, now: Duration, applied_ms: u64) -> u64 {
        let estimate_ms = self.estimate(now);
        let agreed_ms = self.lock_state().agreed.map_or(0, |agreed| agreed.carried_to(now));
        applied_ms.max(if doubt(estimate_ms, agreed_ms) > 0 { agreed_ms } else { estimate_ms })
    }

    fn lock_state(&self) -> MutexGuard<'_, LogClockState> {
        self.0.lock()
    }
}

/// Extrapolates the reading `log` to `now`, at the reduced rate of a log time that is ahead of real time.
fn extrapolate_slowed(log: Reading, now: Duration) -> u64 {
    let age = log.age(now);
    log.ms.saturating_add((age - age / LOG_CLOCK_SLOWDOWN_DIVISOR).as_millis() as u64)
}

/// Returns the latest time that a majority of `clocks` has reached. An unknown clock counts as having reached no time.
fn time_reached_by_majority(mut clocks: Vec<Option<u64>>) -> Option<u64> {
    clocks.sort_unstable_by(|a, b| b.cmp(a));
    clocks.get(clocks.len() / 2).copied().flatten()
}

/// Returns the earliest time that a majority of `clocks` has not passed. An unknown clock counts as having passed every
/// time, so a single clock that is behind never lowers the result.
pub fn ceiling(clocks: &[Option<u64>]) -> Option<u64> {
    let mut known: Vec<_> = clocks.iter().flatten().copied().collect();
    known.sort_unstable();
    known.get(clocks.len() / 2).copied()
}

/// Returns a node's wall clock `own_ms`, clamped to within the tolerated clock skew of the agreed time.
pub fn corrected(own_ms: u64, agreed_ms: u64) -> u64 {
    own_ms.clamp(agreed_ms.saturating_sub(CLOCK_SKEW_MAX_MS), agreed_ms.saturating_add(CLOCK_SKEW_MAX_MS))
}

/// Returns true if a wall clock is so far ahead of the agreed time that its node should not lead.
pub fn is_ahead(own_ms: u64, agreed_ms: u64) -> bool {
    own_ms > agreed_ms.saturating_add(CLOCK_SKEW_MAX_MS)
}

/// Returns the milliseconds by which the log's timestamp `log_ms` is ahead of `agreed_ms`, the time on which most
/// clocks agree; 0 if the difference is within the tolerance.
pub fn doubt(log_ms: u64, agreed_ms: u64) -> u64 {
    let ahead = log_ms.saturating_sub(agreed_ms);
    if ahead > DOUBT_MS { ahead } else { 0 }
}

/// Prepends the timestamp `at_ms` to an encoded proposal that has none. The timestamp is protobuf field 1.
pub fn stamped(at_ms: u64, proposal: impl Buf) -> Bytes {
    let mut bytes = BytesMut::with_capacity(proposal.remaining() + 11);
    prost::encoding::uint64::encode(1, &at_ms, &mut bytes);
    bytes.put(proposal);
    bytes.freeze()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use unibus_proto::log::{Proposal, Tick, proposal::Command};

    use super::*;

    const HOUR: u64 = 3_600_000;
    /// An arbitrary time of day.
    const NOON: u64 = 1_800_000_000_000;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// The stamp of a leader that hears its whole group, after `ms`. `wrong_by` is the error of each clock, the
    /// leader's first.
    fn stamp(clock: &LogClock, ms: u64, wrong_by: [i64; 3]) -> u64 {
        let clocks = wrong_by.map(|wrong_by| (NOON + ms).checked_add_signed(wrong_by));
        let agreed = clock.agree(at(ms), clocks.to_vec()).expect("all are heard");
        clock.stamp(at(ms), clocks[0].expect("a time"), agreed) - NOON
    }

    #[test]
    fn log_time_follows_the_leaders_clock_while_the_others_agree_and_never_goes_back() {
        let clock = LogClock::default();
        assert_eq!(stamp(&clock, 5_000, [0, 10, -10]), 5_000);
        assert_eq!(stamp(&clock, 5_010, [-500, 10, -10]), 5_008, "it goes on, more slowly");
        assert_eq!(stamp(&clock, 6_000, [0, 10, -10]), 6_000);
    }

    #[test]
    fn one_wrong_clock_moves_nothing_be_it_the_leaders() {
        let clock = LogClock::default();
        let hours = 2 * HOUR as i64;
        assert_eq!(stamp(&clock, 1_000, [0, 0, 0]), 1_000);
        assert_eq!(stamp(&clock, 2_000, [0, hours, 0]), 2_000);
        assert_eq!(stamp(&clock, 3_000, [hours, 0, 0]), 4_000, "within what clocks may differ");
        assert_eq!(stamp(&clock, 10_000, [-hours, 0, 0]), 10_125, "nor does it stand still");
    }

    #[test]
    fn most_clocks_are_those_of_a_majority_of_all_voters() {
        let known = |clocks: &[u64]| clocks.iter().map(|&ms| Some(ms)).collect::<Vec<_>>();
        assert_eq!(time_reached_by_majority(known(&[7])), Some(7), "a cluster of one");
        assert_eq!(time_reached_by_majority(known(&[7, 9_000])), Some(7), "nobody knows which of two is ahead");
        assert_eq!(time_reached_by_majority(known(&[9_000, 7, 8])), Some(8));
        assert_eq!(time_reached_by_majority(known(&[9_000, 9_000, 7, 8])), Some(8));
        assert_eq!(time_reached_by_majority(vec![Some(9_000), Some(8), None]), Some(8), "two of three");
        assert_eq!(time_reached_by_majority(vec![Some(9_000), None, None]), None, "one clock of three decides nothing");
        assert_eq!(time_reached_by_majority(vec![]), None);
    }

    #[test]
    fn only_a_majority_of_all_voters_lowers_the_ceiling() {
        assert_eq!(ceiling(&[Some(7)]), Some(7));
        assert_eq!(ceiling(&[Some(9_000), Some(7), Some(8)]), Some(8));
        assert_eq!(ceiling(&[Some(9_000), Some(7), None]), Some(9_000));
        assert_eq!(ceiling(&[None, Some(7), None]), None);
    }

    #[test]
    fn what_was_agreed_on_is_carried_on_while_nobody_is_heard() {
        let clock = LogClock::default();
        assert_eq!(clock.agree(at(0), vec![Some(NOON + HOUR), None, None]), None, "one clock was never enough");
        assert_eq!(clock.agree(at(1_000), vec![Some(NOON + HOUR), Some(NOON), None]), Some(NOON));
        assert_eq!(clock.agree(at(61_000), vec![Some(NOON + HOUR), None, None]), Some(NOON + 60_000));
    }

    #[test]
    fn one_of_two_clocks_does_not_move_a_certain_time_however_often_it_is_read() {
        for wrong in [NOON - HOUR, NOON + HOUR] {
            let clock = LogClock::default();
            clock.agree(at(0), vec![Some(NOON); 3]);
            for micros in (0..1_000_000).step_by(300) {
                let ms = micros / 1_000;
                let clocks = vec![Some(NOON + ms), Some(wrong + ms), None];
                assert_eq!(clock.agree(Duration::from_micros(micros), clocks), Some(NOON + ms));
            }
            assert_eq!(clock.agree(at(1_000), vec![Some(wrong), Some(wrong), None]), Some(wrong), "both do");
        }
    }

    #[test]
    fn log_time_that_is_ahead_goes_on_slowly_until_most_clocks_have_caught_up() {
        let clock = LogClock::default();
        clock.follow(at(0), NOON + HOUR);
        let mut last = HOUR;
        for ms in (100..8 * HOUR).step_by(1_777_777) {
            let log_ms = stamp(&clock, ms, [0, 0, 0]);
            assert_eq!(log_ms, HOUR + ms - ms.div_ceil(8), "at {ms} ms");
            assert!(log_ms > last);
            last = log_ms;
        }
        assert!(doubt(NOON + HOUR, NOON) == HOUR && doubt(NOON + 1_500, NOON) == 0 && doubt(NOON, NOON + HOUR) == 0);
        assert_eq!(stamp(&clock, 9 * HOUR, [0, 0, 0]), 9 * HOUR);
    }

    #[test]
    fn log_time_that_is_ahead_goes_back_to_that_of_a_restarted_leader() {
        let clock = LogClock::default();
        clock.agree(at(0), vec![Some(NOON); 3]);
        clock.follow(at(0), NOON + HOUR);
        clock.follow(at(80_000), NOON + HOUR);
        assert_eq!(clock.estimate(at(80_000)), NOON + HOUR + 70_000);
        assert_eq!(clock.reached(at(80_000), NOON + HOUR), NOON + HOUR);

        clock.follow(at(80_000), NOON + HOUR + 1);
        assert_eq!(stamp(&clock, 88_000, [0, 0, 0]), HOUR + 7_001);
    }

    #[test]
    fn many_stamps_do_not_slow_it_down_further() {
        let clock = LogClock::default();
        clock.follow(at(0), NOON + HOUR);
        let micros = |us| Duration::from_micros(us);
        let last = (0..80_000).map(|step| clock.stamp(micros(step * 100), NOON, NOON)).last();
        assert_eq!(last, Some(NOON + HOUR + 6_999));
    }

    #[test]
    fn a_stamped_proposal_decodes_to_the_same_command() {
        let bare = Proposal { at_ms: 0, command: Some(Command::Tick(Tick::default())), ..Proposal::default() };
        let bytes = stamped(1_700_000_000_000, &bare.encode_to_vec()[..]);
        assert_eq!(bytes.as_ref(), Proposal { at_ms: 1_700_000_000_000, ..bare }.encode_to_vec());
    }
}
