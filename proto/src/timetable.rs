//! The times at which a schedule fires. Replicas and readers must agree on them for ever, so they are computed here
//! from the compiled [`Calendar`], without a parser or a zone database.

use crate::limits::SCHEDULE_PERIOD_MIN;
use crate::v1::timetable::Times;
use crate::v1::{Calendar, Timetable, ZoneOffset};

const MINUTE_MS: i64 = 60_000;
const MINUTES_PER_DAY: i64 = 24 * 60;
const SECONDS_PER_DAY: u32 = 24 * 3_600;
const ALL_HOURS_MASK: u32 = (1 << 24) - 1;
/// Number of days that are searched for a calendar's next occurrence. Two leap days can be eight years apart.
const SEARCH_HORIZON_DAYS: i64 = 8 * 366;
/// Maximum number of missed firings that a calendar schedule counts after an outage, so that the counting stays fast.
const MISSED_FIRINGS_COUNTED_MAX: u64 = 1_000;
/// Maximum number of UTC offsets in a calendar. It covers ten years of a time zone that changes its offset six times a
/// year.
pub const OFFSETS_MAX: usize = 64;
const EXPRESSION_OR_ZONE_BYTES_MAX: usize = 255;
/// The latest supported time: the end of the year 9999, in milliseconds since the Unix epoch. Arithmetic on earlier
/// times cannot overflow.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

impl Timetable {
    /// Validates the timetable. The error is a complete message for the user.
    pub fn check(&self) -> Result<(), String> {
        match &self.times {
            None => Err("schedule: it has no times; give a delay, a time, a period or a cron expression".into()),
            Some(Times::AfterMs(ms) | Times::AtMs(ms) | Times::EveryMs(ms)) if *ms > TIME_MS_MAX => {
                Err(format!("schedule: {ms} ms reach beyond the year 9999; choose an earlier time"))
            }
            Some(Times::EveryMs(ms)) if u128::from(*ms) < SCHEDULE_PERIOD_MIN.as_millis() => {
                Err(format!("schedule: found a period of {ms} ms, expected at least {SCHEDULE_PERIOD_MIN:?}"))
            }
            Some(Times::Calendar(calendar)) => calendar.check(),
            Some(_) => Ok(()),
        }
    }

    /// True if the schedule fires more than once.
    pub fn repeats(&self) -> bool {
        matches!(self.times, Some(Times::EveryMs(_) | Times::Calendar(_)))
    }

    /// Returns whether two timetables were compiled from the same rule. The time zone offsets are not compared, because
    /// they depend on the day on which a calendar was compiled.
    pub fn has_rule_of(&self, other: &Self) -> bool {
        match (&self.times, &other.times) {
            (Some(Times::Calendar(own)), Some(Times::Calendar(other))) => {
                own.expression == other.expression && own.zone == other.zone
            }
            (own, other) => own == other,
        }
    }

    /// Returns the first occurrence of a repeating schedule after `time_ms`. Returns `None` if there is none, or if the
    /// schedule does not repeat.
    pub fn next_after(&self, time_ms: u64) -> Option<u64> {
        let time_ms = time_ms.min(TIME_MS_MAX);
        let next = match self.times.as_ref()? {
            Times::EveryMs(period) => (time_ms.checked_div(*period)? + 1).checked_mul(*period),
            Times::Calendar(calendar) => calendar.next_after(time_ms as i64).and_then(|next| next.try_into().ok()),
            Times::AfterMs(_) | Times::AtMs(_) => None,
        };
        next.filter(|next| *next <= TIME_MS_MAX)
    }

    /// Determines the firing of a schedule that has been due since `due_ms`. Returns the latest firing time up to
    /// `now_ms`, and the number of earlier firings that were missed. A calendar advances by at most 1,000 firings per
    /// call.
    pub fn catch_up(&self, due_ms: u64, now_ms: u64) -> (u64, u64) {
        if let Some(Times::EveryMs(period @ 1..)) = self.times {
            let missed = now_ms.saturating_sub(due_ms) / period;
            return (due_ms + missed * period, missed);
        }
        let mut latest = due_ms;
        let mut missed = 0;
        while let Some(next) =
            self.next_after(latest).filter(|next| *next <= now_ms && missed < MISSED_FIRINGS_COUNTED_MAX)
        {
            latest = next;
            missed += 1;
        }
        (latest, missed)
    }
}

impl Calendar {
    fn check(&self) -> Result<(), String> {
        if self.expression.len().max(self.zone.len()) > EXPRESSION_OR_ZONE_BYTES_MAX {
            return Err(format!(
                "schedule: its cron expression and its zone may have at most {EXPRESSION_OR_ZONE_BYTES_MAX} bytes each"
            ));
        }
        let is_sound =
            |offset: &ZoneOffset| offset.from_ms <= TIME_MS_MAX && offset.seconds.unsigned_abs() < SECONDS_PER_DAY;
        let is_ordered = self.offsets.is_sorted_by(|one, next| one.from_ms < next.from_ms);
        if self.offsets.len() > OFFSETS_MAX || !is_ordered || !self.offsets.iter().all(is_sound) {
            return Err(format!(
                "schedule: the offsets of zone {:?} are malformed; expected at most {OFFSETS_MAX}, in ascending order of \
                 time, each of less than a day",
                self.zone
            ));
        }
        Ok(())
    }

    /// Returns the calendar's first occurrence after `time_ms`, in UTC milliseconds.
    ///
    /// A local time that a daylight saving change skips fires at the end of the gap, and a repeated local time fires
    /// once. A calendar that selects every hour follows the clocks instead, so that its intervals stay even.
    fn next_after(&self, time_ms: i64) -> Option<i64> {
        let utc = [ZoneOffset::default()];
        let offsets = if self.offsets.is_empty() { &utc[..] } else { &self.offsets };
        let shift = |at: usize| i64::from(offsets[at].seconds) * 1_000;
        let begin = |at: usize| offsets.get(at).map_or(i64::MAX, |offset| offset.from_ms.min(TIME_MS_MAX) as i64);
        let has_fixed_hours = self.hours & ALL_HOURS_MASK != ALL_HOURS_MASK;

        for at in (0..offsets.len()).filter(|at| begin(at + 1) > time_ms) {
            let from = if at == 0 { time_ms + 1 } else { begin(at).max(time_ms + 1) };
            let mut local_from = from + shift(at);
            if at > 0 && has_fixed_hours {
                let reached = begin(at) + shift(at - 1);
                local_from = if from == begin(at) { reached } else { local_from.max(reached) };
            }
            let next = (self.next_local_time_ms(local_from)? - shift(at)).max(from);
            if next < begin(at + 1) {
                return Some(next);
            }
        }
        None
    }

    /// Returns the first local time at or after `from_ms` that the calendar selects. Both times are in milliseconds.
    fn next_local_time_ms(&self, from_ms: i64) -> Option<i64> {
        let from = (from_ms + MINUTE_MS - 1).div_euclid(MINUTE_MS);
        let today = from.div_euclid(MINUTES_PER_DAY);
        let is_selected = |minute: &i64| self.hours >> (minute / 60) & 1 == 1 && self.minutes >> (minute % 60) & 1 == 1;
        let earliest = (0..MINUTES_PER_DAY).find(is_selected)?;
        let first_of = |day: i64| {
            let minute = if day == today {
                (from - day * MINUTES_PER_DAY..MINUTES_PER_DAY).find(is_selected)?
            } else {
                earliest
            };
            Some((day * MINUTES_PER_DAY + minute) * MINUTE_MS)
        };
        (today..=today + SEARCH_HORIZON_DAYS).filter(|day| self.selects_day(*day)).find_map(first_of)
    }

    /// Returns whether the calendar selects `day`, which is counted from the Unix epoch.
    fn selects_day(&self, day: i64) -> bool {
        let (month, day_of_month) = month_and_day(day);
        let has_day = self.days >> day_of_month & 1 == 1;
        // The epoch was a Thursday.
        let has_weekday = self.weekdays >> (day + 4).rem_euclid(7) & 1 == 1;
        self.months >> month & 1 == 1 && if self.either_day { has_day || has_weekday } else { has_day && has_weekday }
    }
}

/// Converts a number of days since the Unix epoch into the Gregorian month and day of the month, both counted from 1.
fn month_and_day(day: i64) -> (i64, i64) {
    // Counted from 1 March 2000, each cycle of 400, 100, 4 and 1 years ends with its leap day, if it has one.
    let in_cycle = (day - 11_017).rem_euclid(146_097);
    let in_century = in_cycle - (in_cycle / 36_524).min(3) * 36_524;
    let in_four_years = in_century % 1_461;
    let in_year = in_four_years - (in_four_years / 365).min(3) * 365;

    // From March on, each five months have 153 days.
    let months = (5 * in_year + 2) / 153;
    ((months + 2) % 12 + 1, in_year - (153 * months + 2) / 5 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const DAY: u64 = 24 * HOUR;
    /// 28 March and 31 October 2027 at 01:00 UTC, when Berlin's clocks go forward and back.
    const SPRING: u64 = 1_806_195_600_000;
    const AUTUMN: u64 = 1_824_944_400_000;

    fn daily(hours: u32, minutes: u64) -> Calendar {
        Calendar { minutes, hours, days: !1, months: 0x1ffe, weekdays: 0x7f, ..Calendar::default() }
    }

    fn in_berlin(calendar: Calendar) -> Timetable {
        let offsets =
            [(0, 3_600), (SPRING, 7_200), (AUTUMN, 3_600)].map(|(from_ms, seconds)| ZoneOffset { from_ms, seconds });
        of(Calendar { offsets: offsets.into(), ..calendar })
    }

    fn of(calendar: Calendar) -> Timetable {
        Timetable { times: Some(Times::Calendar(calendar)) }
    }

    /// The next occurrences, in minutes after `origin`.
    fn minutes_after(timetable: &Timetable, from_ms: u64, origin: u64, count: usize) -> Vec<i64> {
        let times = std::iter::successors(timetable.next_after(from_ms), |last| timetable.next_after(*last));
        times.take(count).map(|time| (time as i64 - origin as i64) / MINUTE_MS).collect()
    }

    #[test]
    fn months_and_days_follow_the_gregorian_calendar() {
        let mut day = 0;
        for year in 1970..2500 {
            let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
            for (month, length) in (1..).zip([31, 28 + i64::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]) {
                for day_of_month in 1..=length {
                    assert_eq!(month_and_day(day), (month, day_of_month), "{year}");
                    day += 1;
                }
            }
        }
    }

    #[test]
    fn a_skipped_time_fires_after_the_gap_and_a_repeated_one_once() {
        let half_past_two = in_berlin(daily(1 << 2, 1 << 30));
        assert_eq!(minutes_after(&half_past_two, SPRING - DAY, SPRING, 3), [30 - 1_440, 0, 1_440 - 30]);
        assert_eq!(minutes_after(&half_past_two, SPRING - 1, SPRING, 1), [0]);
        assert_eq!(minutes_after(&half_past_two, AUTUMN - HOUR, AUTUMN, 2), [-30, 1_440 + 30]);
        assert_eq!(minutes_after(&half_past_two, AUTUMN + 1, AUTUMN, 1), [1_440 + 30]);
    }

    #[test]
    fn an_hourly_calendar_keeps_even_intervals_when_the_clocks_change() {
        let hourly = in_berlin(daily(ALL_HOURS_MASK, 1 << 30));
        for change in [SPRING, AUTUMN] {
            assert_eq!(minutes_after(&hourly, change - 2 * HOUR, change, 4), [-90, -30, 30, 90]);
        }
    }

    #[test]
    fn days_and_weekdays_select_together_or_each() {
        // The epoch was Thursday, 1 January. The first Friday the 13th came in February.
        let both = Calendar { days: 1 << 13, weekdays: 1 << 5, ..daily(1, 1) };
        assert_eq!(of(both.clone()).next_after(0), Some(43 * DAY));
        let either = of(Calendar { either_day: true, ..both });
        assert_eq!(minutes_after(&either, 0, 0, 3), [1_440, 8 * 1_440, 12 * 1_440]);
    }

    #[test]
    fn a_leap_day_is_found_and_the_30th_of_february_is_not() {
        let february = |day: u32| of(Calendar { days: 1 << day, months: 1 << 2, ..daily(1, 1) });
        assert_eq!(february(29).next_after(0), Some((2 * 365 + 59) * DAY));
        assert_eq!(february(30).next_after(0), None);
        assert_eq!(of(daily(0, 0)).next_after(u64::MAX), None);
    }

    #[test]
    fn missed_occurrences_are_counted() {
        let every = Timetable { times: Some(Times::EveryMs(HOUR)) };
        for hourly in [every, of(daily(ALL_HOURS_MASK, 1))] {
            assert_eq!(hourly.catch_up(HOUR, 2 * HOUR - 1), (HOUR, 0));
            assert_eq!(hourly.catch_up(HOUR, 4 * HOUR), (4 * HOUR, 3));
        }
        assert_eq!(
            of(daily(ALL_HOURS_MASK, 1)).catch_up(0, 1_000 * DAY),
            (MISSED_FIRINGS_COUNTED_MAX * HOUR, MISSED_FIRINGS_COUNTED_MAX)
        );
    }
}
