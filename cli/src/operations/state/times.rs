//! Parses, validates and formats the times of a schedule.

use std::time::Duration;

use jiff::tz::TimeZone;
use unibus_client::e2e::Refusal;
use unibus_client::state::{When, time_zone};
use unibus_client::{Client, Received};
use unibus_proto::state::{DUE_HEADER, PROOF_HEADER};
use unibus_proto::v1::timetable::Times;

use super::escape_for_display;
use crate::base::exit::Failure;
use crate::base::time::{self, Disambiguation, Moment, exact_duration, now_ms, rfc3339};
use crate::base::warning::{Warning, WarningCode};

/// The zone of a cron expression for which none is given.
pub const ZONE_DEFAULT: &str = "UTC";
/// A schedule's time may be up to this many milliseconds in the past and still mean "now", because callers round to
/// minutes and requests take time.
const LATENESS_MAX_MS: u64 = 60_000;
/// Number of upcoming times of a schedule that are shown. Three are enough to reveal uneven intervals.
const UPCOMING_TIMES_SHOWN: usize = 3;
/// Maximum number of characters of a malformed time that an error message quotes.
const QUOTED_CHARS_MAX: usize = 60;

/// The times of a schedule as a caller gives them. Exactly one of `delay`, `at`, `every` and `cron` must be set.
#[derive(Default)]
pub struct Timing {
    /// Publishes once, after this delay.
    pub delay: Option<Duration>,
    /// Publishes once, at this time.
    pub at: Option<Moment>,
    /// Publishes repeatedly, at each multiple of this period.
    pub every: Option<Duration>,
    /// Publishes at the times of this cron expression.
    pub cron: Option<String>,
    /// The zone of the cron expression; UTC by default.
    pub zone: Option<String>,
}

/// What the command line, the gate or the MCP server calls the options for a schedule's [`Timing`]. Error messages use
/// these names.
pub struct FieldNames {
    /// The front end's name for [`Timing::at`].
    pub at: &'static str,
    /// A phrase that lists the front end's names for `delay`, `at`, `every` and `cron`.
    pub choices: &'static str,
}

/// The names of the command-line options for a schedule's times.
pub const CLI_FIELD_NAMES: FieldNames = FieldNames { at: "--at", choices: "--every, --cron, --in and --at" };

/// The times of a schedule after local validation, but before any comparison with a node's clock.
#[derive(Clone)]
pub enum TimingRule {
    /// A delay, a period or a cron expression.
    Compiled(When),
    /// A single point in time, with the name of the option that gave it, for error messages.
    At(Moment, &'static str),
}

impl Timing {
    /// Checks the times, and compiles a cron expression.
    pub fn compile(self, names: &FieldNames) -> Result<TimingRule, Failure> {
        if self.zone.is_some() && self.cron.is_none() {
            return Err(Failure::usage("found a zone without a cron expression, expected both or no zone"));
        }
        let choices = names.choices;
        match (self.delay, self.at, self.every, self.cron) {
            (Some(delay), None, None, None) => Ok(TimingRule::Compiled(When::after(delay))),
            (None, Some(moment), None, None) => Ok(TimingRule::At(moment, names.at)),
            (None, None, Some(period), None) => Ok(TimingRule::Compiled(When::every(period))),
            (None, None, None, Some(cron)) => {
                Ok(TimingRule::Compiled(When::cron(&cron, self.zone.as_deref().unwrap_or(ZONE_DEFAULT), now_ms())?))
            }
            (None, None, None, None) => {
                Err(Failure::usage(format!("found no time for the schedule, expected one of {choices}")))
            }
            _ => Err(Failure::usage(format!("found several times for the schedule, expected only one of {choices}"))),
        }
    }
}

/// A [`TimingRule`] that has been compared with the clock of a node.
pub(super) struct ResolvedTiming {
    pub when: When,
    /// Warnings that the resolved times may differ from what the caller meant.
    pub warnings: Vec<Warning>,
    /// The error to report if the schedule's time is in the past.
    pub past: Option<Failure>,
}

impl TimingRule {
    /// Resolves the rule to the times that are stored. For a single point in time, it checks against a node's clock
    /// whether that time has passed.
    pub(super) async fn resolve(self, client: &Client) -> Result<ResolvedTiming, Failure> {
        let (moment, field) = match self {
            Self::Compiled(when) => {
                let warnings = when.warnings().into_iter().map(|text| WarningCode::CronAmbiguous.with(text)).collect();
                return Ok(ResolvedTiming { when, warnings, past: None });
            }
            Self::At(moment, field) => (moment, field),
        };
        let nodes_ms = client.node_time_ms().await?;
        let (time_ms, note) = resolve_with_local_clock(moment, field, now_ms(), nodes_ms)?;

        let past = (time_ms + LATENESS_MAX_MS <= nodes_ms).then(|| {
            let message = format!(
                "{field}: {} is in the past; expected a time after {}, which is the current time on the cluster's nodes",
                rfc3339(time_ms),
                rfc3339(nodes_ms)
            );
            Failure::usage(message).remedy(match moment {
                Moment::At(_) => "give a later time, or publish the message without a delay",
                _ => "for a time on another day, write it like 'YYYY-MM-DD 09:00'",
            })
        });
        let warnings = Vec::from_iter(note.map(|note| WarningCode::TimeAmbiguous.with(format!("{field}: {note}"))));
        Ok(ResolvedTiming { when: When::at(time_ms.max(1)), warnings, past })
    }
}

/// Converts `moment` to milliseconds since the Unix epoch, with an optional note about a daylight saving change.
///
/// It uses this machine's time, `own_ms`, because a node must not influence a time that this device signs. If `moment`
/// has no date and the nodes' time, `nodes_ms`, would give a different day, it fails.
fn resolve_with_local_clock(
    moment: Moment,
    field: &str,
    own_ms: u64,
    nodes_ms: u64,
) -> Result<(u64, Option<String>), Failure> {
    let resolve = |now_ms| {
        moment.resolve(now_ms, Disambiguation::AsCron).map_err(|why| Failure::usage(format!("{field}: {why}")))
    };
    let resolved = resolve(own_ms)?;
    if matches!(moment, Moment::DaysAgo(..)) && resolve(nodes_ms)?.0 != resolved.0 {
        let message = format!(
            "{field}: the day is ambiguous, because it is {} on this machine and {} on the cluster's nodes",
            rfc3339(own_ms),
            rfc3339(nodes_ms)
        );
        return Err(Failure::usage(message).remedy("write the time with its date, like 'YYYY-MM-DD 09:00'"));
    }
    Ok(resolved)
}

/// Parses a schedule's time from the command line, where local times are allowed. Rejects a duration.
pub fn parse_moment(text: &str) -> Result<Moment, String> {
    match time::moment(text) {
        Ok(Moment::Ago(_)) => Err(format!("found the duration {text:?}, expected a time; for a delay, use --in")),
        Ok(moment) => Ok(moment),
        Err(_) => Err(format!(
            "found {text:?}, expected a local time such as 14:00 or '2027-01-04 09:00', or one with its zone such as \
             2027-01-04T08:00:00Z"
        )),
    }
}

/// Parses a time in RFC 3339, for callers that do not know the time zone of this machine.
pub fn parse_timestamp(text: &str) -> Result<Moment, String> {
    text.parse().map(Moment::At).map_err(|_| {
        let found: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        format!("found {found:?}, expected a time with its offset, such as 2027-01-31T14:00:00Z")
    })
}

/// Describes the times of a schedule, as in `every 1h`.
pub fn describe_times(when: &When) -> String {
    match &when.timetable().times {
        Some(Times::EveryMs(period)) => format!("every {}", exact_duration(*period)),
        Some(Times::Calendar(calendar)) => escape_for_display(&format!("{} in {}", calendar.expression, calendar.zone)),
        _ => "once".into(),
    }
}

/// Returns the next three times of a schedule, starting with `first_ms`, in milliseconds since the Unix epoch.
pub fn upcoming_times_ms(when: &When, first_ms: Option<u64>) -> impl Iterator<Item = u64> {
    std::iter::successors(first_ms, |last_ms| when.timetable().next_after(*last_ms)).take(UPCOMING_TIMES_SHOWN)
}

/// Formats a schedule's [next times](upcoming_times_ms) with their weekdays, in the schedule's time zone.
pub fn describe_upcoming(when: &When, first_ms: Option<u64>) -> String {
    let (zone, pattern) = match &when.timetable().times {
        Some(Times::Calendar(calendar)) => (time_zone(&calendar.zone).unwrap_or(TimeZone::UTC), "%a %F %H:%M %Z"),
        _ => (TimeZone::UTC, "%a %F %T %Z"),
    };
    let in_words = |ms: u64| time::timestamp_from_ms(ms).to_zoned_datetime(zone.clone()).strftime(pattern).to_string();
    upcoming_times_ms(when, first_ms).map(in_words).collect::<Vec<_>>().join(", ")
}

/// Returns an explanation if `message` is unreadable because its schedule published it before it was due. Returns
/// `None` if it is unreadable for another reason.
pub fn fired_early(message: &Received, refusal: Refusal) -> Option<String> {
    let header = |name: &str| message.headers.iter().find(|header| header.name == name);
    let due_ms: u64 = header(PROOF_HEADER).and(header(DUE_HEADER))?.value.parse().ok()?;
    (refusal == Refusal::KeyPending && due_ms > now_ms() + LATENESS_MAX_MS).then(|| {
        format!("it is not due until {}, so the nodes' clocks were ahead, or this machine's is behind", rfc3339(due_ms))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_do_not_choose_the_day_of_a_time() {
        let own_ms = 1_797_000_000_000;
        let later_ms = own_ms + 20 * 24 * 3_600_000;
        let today = Moment::DaysAgo(0, jiff::civil::time(9, 0, 0, 0));
        let signed =
            |moment, nodes_ms| resolve_with_local_clock(moment, "--at", own_ms, nodes_ms).ok().map(|(ms, _)| ms);

        assert_eq!(signed(today, own_ms), Some(today.resolve(own_ms, Disambiguation::AsCron).unwrap().0));
        assert_eq!(signed(today, later_ms), None);
        assert_eq!(signed(Moment::Ago(Duration::ZERO), later_ms), Some(own_ms));
    }
}
