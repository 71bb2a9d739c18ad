//! Formats and parses times and durations. Times are printed as RFC 3339 in UTC, with milliseconds.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use unibus_client::state::time_zone;

use crate::base::parse;

/// The file that sets the time zone unless `TZ` does.
const SYSTEM_TIME_ZONE_PATH: &str = "/etc/localtime";

/// Returns this machine's current time, in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Formats milliseconds since the Unix epoch as in `2026-11-20T10:00:00.123Z`.
pub fn rfc3339(ms: u64) -> String {
    format!("{:.3}", timestamp_from_ms(ms))
}

/// Formats milliseconds since the Unix epoch in the local time zone, with a `strftime` pattern. If that zone is
/// unknown, the time is in UTC and says so.
pub fn in_local_zone(ms: u64, pattern: &str) -> String {
    match local_zone() {
        Ok(zone) => zone.to_datetime(timestamp_from_ms(ms)).strftime(pattern).to_string(),
        Err(_) => format!("{} UTC", timestamp_from_ms(ms).strftime(pattern)),
    }
}

/// The time zone of this machine, which is UTC if none is configured. Fails if the configured zone cannot be read.
fn local_zone() -> Result<TimeZone, String> {
    if let Some(zone) = TimeZone::try_system().ok().filter(|zone| !zone.is_unknown()) {
        return Ok(zone);
    }
    let (source, name) = match (std::env::var_os("TZ"), std::fs::read_link(SYSTEM_TIME_ZONE_PATH)) {
        (Some(name), _) => ("TZ", PathBuf::from(name)),
        (None, Ok(target)) => (SYSTEM_TIME_ZONE_PATH, target),
        (None, Err(_)) if Path::new(SYSTEM_TIME_ZONE_PATH).exists() => {
            (SYSTEM_TIME_ZONE_PATH, SYSTEM_TIME_ZONE_PATH.into())
        }
        (None, Err(_)) => return Ok(TimeZone::UTC),
    };
    // These zones need no file.
    if ["UTC", ":UTC", "GMT"].iter().any(|utc| name.ends_with(utc)) {
        return Ok(TimeZone::UTC);
    }
    // A container often has TZ, or a link to a zone file, without the zone files.
    let path = name.to_string_lossy();
    if let Ok(zone) = time_zone(path.rsplit("zoneinfo/").next().unwrap_or_default().trim_start_matches(':')) {
        return Ok(zone);
    }
    Err(format!(
        "a local time needs the time zone, but {source} names {name:?}, which this machine does not know; set TZ to a name \
         such as Europe/Berlin, or give the time with its offset, such as 2026-12-23T14:00:00+01:00"
    ))
}

/// Converts milliseconds since the Unix epoch to a [`Timestamp`], saturating at its maximum.
pub fn timestamp_from_ms(ms: u64) -> Timestamp {
    i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX)
}

/// Formats a duration for people: `850us`, `12.3ms`, `4.56s`, `3m05s`, `2h07m`, `4d03h`.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match () {
        () if duration < Duration::from_millis(1) => format!("{}us", duration.as_micros()),
        () if duration < Duration::from_secs(1) => format!("{:.1}ms", duration.as_secs_f64() * 1e3),
        () if seconds < 60 => format!("{:.2}s", duration.as_secs_f64()),
        () if seconds < 3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        () if seconds < 86_400 => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
        () => format!("{}d{:02}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Formats `ms` milliseconds exactly, in the largest unit that divides them, such as `7d` or `90m`.
pub fn exact_duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit));
    unit.map_or_else(|| format!("{ms}ms"), |(unit, name)| format!("{}{name}", ms / unit))
}

/// A point in time as a user wrote it. Resolving it may need the current time and the local time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// A duration before now.
    Ago(Duration),
    /// An absolute time.
    At(Timestamp),
    /// A local time of day on a recent date, as the number of days before today and the time on that day.
    DaysAgo(u8, Time),
    /// A local date and time.
    Local(DateTime),
}

/// How to resolve a local time that occurs twice, or not at all, because of a clock change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disambiguation {
    /// Takes the earlier of the two possible times.
    First,
    /// Takes the later of the two possible times.
    Second,
    /// Resolves as cron does: takes the earlier of two times, and moves a skipped time to the end of the gap.
    AsCron,
}

/// Parses a point in time such as `15m` (ago), `2026-12-23T14:00:00Z`, `2026-12-23 14:00`, `14:00` or `yesterday
/// 14:00`.
pub fn moment(found: &str) -> Result<Moment, String> {
    let text = found.trim();
    let days_ago = |days, rest: &str| match rest.trim() {
        "" => Some(Moment::DaysAgo(days, Time::midnight())),
        time => parse_time_of_day(time).map(|time| Moment::DaysAgo(days, time)),
    };
    let moment = match (text.strip_prefix("yesterday"), text.strip_prefix("today")) {
        (Some(rest), _) => days_ago(1, rest),
        (_, Some(rest)) => days_ago(0, rest),
        _ => (parse::duration(text.strip_suffix(" ago").unwrap_or(text)).ok().map(Moment::Ago))
            .or_else(|| text.parse().ok().map(Moment::At))
            .or_else(|| parse_time_of_day(text).map(|time| Moment::DaysAgo(0, time)))
            .or_else(|| parse_local_datetime(text).map(Moment::Local)),
    };
    moment.ok_or_else(|| {
        format!(
            "found {found:?}{}, expected a duration, such as 200ms or 15m, a local time such as 14:00, 'yesterday 14:00' or '2026-12-23 \
             14:00', or one with its zone such as 2026-12-23T14:00:00Z",
            suggest_iso_dates(text).unwrap_or_default()
        )
    })
}

/// For a date such as `23.12.2026` or `01/02/2026`, returns a phrase for an error message that suggests the ISO dates
/// that it may mean.
fn suggest_iso_dates(text: &str) -> Option<String> {
    let numbers: Option<Vec<i16>> = text.split(['.', '/', '-']).map(|number| number.parse().ok()).collect();
    let [first, second, year] = numbers?[..] else { return None };
    let date = |month: i16, day: i16| Date::new(year, month.try_into().ok()?, day.try_into().ok()?).ok();
    let mut dates: Vec<String> =
        [date(second, first), date(first, second)].into_iter().flatten().map(|date| date.to_string()).collect();
    dates.dedup();
    (year > 999 && !dates.is_empty()).then(|| format!(", which may be {}", dates.join(" or ")))
}

/// Parses a time of day such as `14:00` or `14:00:30`.
fn parse_time_of_day(text: &str) -> Option<Time> {
    let is_clock = text.as_bytes().get(2) == Some(&b':') && text.bytes().all(|byte| b"0123456789:.".contains(&byte));
    text.parse().ok().filter(|_| is_clock)
}

/// Parses a local date with an optional time, such as `2026-12-23` or `2026-12-23 14:00`.
fn parse_local_datetime(text: &str) -> Option<DateTime> {
    let is_local = text.as_bytes().get(4) == Some(&b'-') && text.bytes().all(|byte| b"0123456789-:. T".contains(&byte));
    text.parse().ok().filter(|_| is_local)
}

impl Moment {
    /// Converts the moment to milliseconds since the Unix epoch, given the current time `now_ms`. Also returns a note
    /// for the user if a clock change skips or repeats the local time. Fails for a local time if the machine's time
    /// zone is unknown.
    pub fn resolve(self, now_ms: u64, disambiguation: Disambiguation) -> Result<(u64, Option<String>), String> {
        let zone = if matches!(self, Self::Ago(_) | Self::At(_)) { TimeZone::UTC } else { local_zone()? };
        self.resolve_in(now_ms, &zone, disambiguation)
    }

    fn resolve_in(
        self,
        now_ms: u64,
        zone: &TimeZone,
        disambiguation: Disambiguation,
    ) -> Result<(u64, Option<String>), String> {
        let ms = |timestamp: Timestamp| timestamp.as_millisecond().max(0) as u64;
        let local = match self {
            Self::Ago(duration) => return Ok((now_ms.saturating_sub(duration.as_millis() as u64), None)),
            Self::At(timestamp) => return Ok((ms(timestamp), None)),
            Self::Local(local) => local,
            Self::DaysAgo(days, time) => {
                let mut date: Date = zone.to_datetime(timestamp_from_ms(now_ms)).date();
                for _ in 0..days {
                    date = date.yesterday().map_err(|error| error.to_string())?;
                }
                date.to_datetime(time)
            }
        };
        let found = zone.to_ambiguous_timestamp(local);
        let offset = found.offset();
        let taken = if disambiguation == Disambiguation::Second { found.later() } else { found.earlier() };
        let mut taken = taken.map_err(|error| format!("{local}: {error}"))?;
        if disambiguation == Disambiguation::AsCron && matches!(offset, AmbiguousOffset::Gap { .. }) {
            taken = zone.following(taken).next().map_or(taken, |change| change.timestamp());
        }
        let shown = |offset: Offset| offset.to_timestamp(local).map(|at| at.display_with_offset(offset).to_string());
        let note = match offset {
            AmbiguousOffset::Unambiguous { .. } => None,
            AmbiguousOffset::Gap { .. } => {
                Some(format!("{local} does not exist in this time zone because of a clock change; using {taken:.0}"))
            }
            AmbiguousOffset::Fold { before, after } => {
                let (first, second) = (shown(before).unwrap_or_default(), shown(after).unwrap_or_default());
                let (taken, other) =
                    if disambiguation == Disambiguation::Second { (second, first) } else { (first, second) };
                Some(format!(
                    "{local} occurs twice in this time zone because of a clock change; using {taken}; the other \
                     possible time is {other}"
                ))
            }
        };
        Ok((ms(taken), note))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_the_calendar_corners() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_709_210_096_789), "2024-02-29T12:34:56.789Z");
        assert_eq!(rfc3339(1_735_689_599_999), "2024-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
        assert!(rfc3339(u64::MAX).starts_with("9999-12-"), "an impossible time does not fail");
    }

    #[test]
    fn durations_read_well() {
        let shown = [850, 12_345, 4_560_000, 185_000_000, 7_620_000_000, 356_400_000_000]
            .map(|micros| format_duration(Duration::from_micros(micros)));
        assert_eq!(shown, ["850us", "12.3ms", "4.56s", "3m05s", "2h07m", "4d03h"]);
    }

    /// Central Europe: an hour ahead of UTC, two in summer.
    fn zone() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    /// The result of parsing a text at 09:12 on 2026-12-23.
    fn understood(text: &str, disambiguation: Disambiguation) -> (String, Option<String>) {
        let now: Timestamp = "2026-12-23T09:12:00+01".parse().unwrap();
        let (ms, note) =
            moment(text).unwrap().resolve_in(now.as_millisecond() as u64, &zone(), disambiguation).unwrap();
        (rfc3339(ms), note)
    }

    #[test]
    fn moments_are_understood_as_people_write_them() {
        for (text, expected) in [
            ("15m", "2026-12-23T07:57:00.000Z"),
            ("15 min ago", "2026-12-23T07:57:00.000Z"),
            ("2026-12-23T14:00:00Z", "2026-12-23T14:00:00.000Z"),
            ("2026-11-20T10:00:00.123Z", "2026-11-20T10:00:00.123Z"),
            ("2026-12-23 14:00+02:00", "2026-12-23T12:00:00.000Z"),
            ("2026-12-23 14:00", "2026-12-23T13:00:00.000Z"),
            ("2026-07-01 14:00:30", "2026-07-01T12:00:30.000Z"),
            ("2026-12-22", "2026-12-21T23:00:00.000Z"),
            ("2026-12-22 ", "2026-12-21T23:00:00.000Z"),
            ("08:00", "2026-12-23T07:00:00.000Z"),
            ("today 08:00", "2026-12-23T07:00:00.000Z"),
            ("yesterday 14:00", "2026-12-22T13:00:00.000Z"),
            ("yesterday", "2026-12-21T23:00:00.000Z"),
        ] {
            assert_eq!(understood(text, Disambiguation::First), (expected.into(), None), "{text}");
        }
        for text in ["", "14", "14:60", "2026-13-01", "2026", "tomorrow", "yesterday noon", "-5m", "23.12.2026"] {
            assert!(moment(text).unwrap_err().contains("such as 200ms or 15m"), "{text}");
        }
        assert!(moment("01/02/2026").unwrap_err().contains("which may be 2026-02-01 or 2026-01-02,"));
        assert!(moment("23.12.2026").unwrap_err().contains("which may be 2026-12-23,"));
    }

    #[test]
    fn an_hour_that_comes_twice_or_never_is_said() {
        let (first, note) = understood("2026-10-25 02:30", Disambiguation::First);
        let note = note.unwrap();
        assert_eq!(first, "2026-10-25T00:30:00.000Z");
        assert!(note.contains("occurs twice") && note.contains("+02:00;") && note.contains("+01:00"), "{note}");
        assert_eq!(understood("2026-10-25 02:30", Disambiguation::Second).0, "2026-10-25T01:30:00.000Z");
        assert!(
            understood("2026-03-29 02:30", Disambiguation::First)
                .1
                .unwrap()
                .contains("does not exist in this time zone")
        );
    }
}
