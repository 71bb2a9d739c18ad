//! The times of a schedule. A cron expression and its zone are compiled here, so that nodes need neither.

use std::time::Duration;

use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{Calendar, Timetable};

use super::{cron, zone};
use crate::message::publication::millis_rounded_up;
use crate::{Error, ErrorCode};

/// The times at which a schedule fires.
#[derive(Clone, Debug, PartialEq)]
pub struct When(pub(super) Timetable);

impl When {
    pub(crate) fn of(times: Times) -> Self {
        Self(Timetable { times: Some(times) })
    }

    /// Fires once, after a delay.
    pub fn after(delay: Duration) -> Self {
        Self::of(Times::AfterMs(millis_rounded_up(delay)))
    }

    /// Fires once, at a time in milliseconds since the Unix epoch. A time in the past fires at once.
    pub fn at(time_ms: u64) -> Self {
        Self::of(Times::AtMs(time_ms))
    }

    /// Fires at each multiple of a period since the Unix epoch, so that an hourly schedule fires on the hour.
    pub fn every(period: Duration) -> Self {
        Self::of(Times::EveryMs(millis_rounded_up(period)))
    }

    /// Fires at the times that a five-field cron expression selects in a time zone such as `Europe/Berlin` or `UTC`.
    /// The schedule stores the zone's rules for the ten years from `now_ms` on, as [`time_zone`](super::time_zone)
    /// returns them.
    pub fn cron(expression: &str, zone: &str, now_ms: u64) -> Result<Self, Error> {
        let fields = cron::parse(expression)?;
        let calendar = Calendar { zone: zone.into(), offsets: zone::offsets(zone, now_ms)?, ..fields };
        let when = Self::of(Times::Calendar(calendar));
        when.0.check().map_err(|why| Error::new(ErrorCode::Invalid, why))?;
        if when.0.next_after(now_ms).is_none() {
            let message =
                format!("cron expression {expression:?} would never fire; choose days that exist in its months");
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Ok(when)
    }

    /// Returns a warning if Debian's cron would fire at other times when the clocks change. It ends with a remedy.
    pub fn warnings(&self) -> Vec<String> {
        let Some(Times::Calendar(calendar)) = &self.0.times else { return Vec::new() };
        cron::clock_change_warning(calendar).into_iter().collect()
    }

    /// Returns whether this machine's rules for the schedule's time zone differ from the stored ones within two years
    /// from `now_ms`. Putting the schedule again with [`cron`](Self::cron) stores this machine's rules. Returns false
    /// for an unknown zone.
    #[doc(hidden)]
    pub fn has_other_zone_rules(&self, now_ms: u64) -> bool {
        let Some(Times::Calendar(calendar)) = &self.0.times else { return false };
        zone::offsets(&calendar.zone, now_ms)
            .is_ok_and(|present| zone::offsets_differ(&calendar.offsets, &present, now_ms))
    }

    /// Returns the times as the Protobuf message of the API.
    #[doc(hidden)]
    pub fn timetable(&self) -> &Timetable {
        &self.0
    }
}

/// Describes a schedule's times in a text that stays the same when the write of the schedule is repeated. The text
/// omits what may depend on the moment of writing: the length of a delay, and the offsets of a time zone.
pub(super) fn stable_description(timetable: &Timetable) -> String {
    match &timetable.times {
        None | Some(Times::AfterMs(_)) => "after".into(),
        Some(Times::AtMs(time_ms)) => format!("at {time_ms}"),
        Some(Times::EveryMs(period_ms)) => format!("every {period_ms}"),
        Some(Times::Calendar(Calendar { zone, expression, .. })) => format!("cron {zone} {expression}"),
    }
}
