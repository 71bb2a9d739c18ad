//! The times of a schedule. A cron expression and its zone are compiled here, so that nodes need neither.

use std::fmt;
use std::time::Duration;

use croner::Cron;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use unibus_proto::timetable::OFFSETS_MAX;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{Calendar, Timetable, ZoneOffset};

use crate::{Error, ErrorCode};

const DAY: SignedDuration = SignedDuration::from_hours(24);
/// Time for which a schedule knows the offsets of its zone. The last one holds after that.
const OFFSETS_AHEAD: SignedDuration = SignedDuration::from_hours(3_653 * 24);

/// The times at which a schedule fires.
#[derive(Clone, Debug, PartialEq)]
pub struct When(pub(super) Timetable);

pub(super) fn millis(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}

impl When {
    fn of(times: Times) -> Self {
        Self(Timetable { times: Some(times) })
    }

    /// Once, after a delay.
    pub fn after(delay: Duration) -> Self {
        Self::of(Times::AfterMs(millis(delay)))
    }

    /// Once, at a time in milliseconds since the Unix epoch. A time in the past fires at once.
    pub fn at(time_ms: u64) -> Self {
        Self::of(Times::AtMs(time_ms))
    }

    /// At each multiple of a period since the Unix epoch, so that an hourly schedule fires on the hour.
    pub fn every(period: Duration) -> Self {
        Self::of(Times::EveryMs(millis(period)))
    }

    /// At the times that a cron expression of five fields selects in a zone such as `Europe/Berlin` or `UTC`. The zone's
    /// rules for the ten years from `now_ms` on are read from this machine.
    pub fn cron(expression: &str, zone: &str, now_ms: u64) -> Result<Self, Error> {
        let refuse = |why: &dyn fmt::Display| {
            let message = format!(
                "cron expression {expression:?}: {why}; expected five fields (minute, hour, day, month, weekday), as in \
                 \"30 2 * * MON-FRI\""
            );
            Error::new(ErrorCode::Invalid, message)
        };
        let fields = expression.split_whitespace().count();
        if fields != 5 && !expression.trim_start().starts_with('@') {
            return Err(refuse(&format_args!("found {fields} fields")));
        }
        let pattern = expression.parse::<Cron>().map_err(|why| refuse(&why))?.pattern;
        if pattern.days.has_modifiers() || pattern.days_of_week.has_modifiers() {
            return Err(refuse(&"L, W and # are not supported"));
        }

        let bits = |values: Vec<u16>| values.into_iter().fold(0_u64, |bits, value| bits | 1 << value);
        let weekdays = bits(pattern.days_of_week.values()) as u32;
        let calendar = Calendar {
            expression: expression.into(),
            zone: zone.into(),
            minutes: bits(pattern.minutes.values()),
            hours: bits(pattern.hours.values()) as u32,
            days: bits(pattern.days.values()) as u32,
            months: bits(pattern.months.values()) as u32,
            // Both 0 and 7 are Sunday.
            weekdays: (weekdays | weekdays >> 7) & 0x7f,
            either_day: !(pattern.is_dom_wildcard() || pattern.is_dow_wildcard() || pattern.matches_dom_and_dow()),
            offsets: offsets(zone, now_ms)?,
        };
        let when = Self::of(Times::Calendar(calendar));
        when.0.check().map_err(|why| Error::new(ErrorCode::Invalid, why))?;
        if when.0.next_after(now_ms).is_none() {
            let message =
                format!("cron expression {expression:?} would never fire; choose days that exist in its months");
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Ok(when)
    }

    /// The times as the API describes them.
    pub fn timetable(&self) -> &Timetable {
        &self.0
    }
}

/// The times as a repeated put gives them. That leaves out what may depend on the moment of the put: the length of a
/// delay, and the offsets of a zone.
pub(super) fn comparable(timetable: &Timetable) -> String {
    match &timetable.times {
        None | Some(Times::AfterMs(_)) => "after".into(),
        Some(Times::AtMs(time_ms)) => format!("at {time_ms}"),
        Some(Times::EveryMs(period_ms)) => format!("every {period_ms}"),
        Some(Times::Calendar(Calendar { zone, expression, .. })) => format!("cron {zone} {expression}"),
    }
}

/// The offsets of a zone from the day before `now_ms` on.
fn offsets(name: &str, now_ms: u64) -> Result<Vec<ZoneOffset>, Error> {
    if name == "UTC" {
        return Ok(Vec::new());
    }
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        let message = format!(
            "time zone {name:?} is unknown on this machine; expected a name such as Europe/Berlin or UTC. If the name is right, \
             install the package tzdata"
        );
        Error::new(ErrorCode::Invalid, message)
    })?;
    let now = Timestamp::from_millisecond(now_ms.try_into().unwrap_or(0)).unwrap_or_default();
    let from = now.checked_sub(DAY).unwrap_or(now);
    let first = ZoneOffset { from_ms: 0, seconds: zone.to_offset(from).seconds() };
    let changes = zone.following(from).take_while(|change| change.timestamp().duration_since(now) < OFFSETS_AHEAD);
    let later = changes.map(|change| ZoneOffset {
        from_ms: change.timestamp().as_millisecond().try_into().unwrap_or(0),
        seconds: change.offset().seconds(),
    });
    Ok([first].into_iter().chain(later).take(OFFSETS_MAX).collect())
}
