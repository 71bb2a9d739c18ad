//! Parses cron expressions, and refuses those that other crons read differently.

use croner::parser::CronParser;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{Calendar, Timetable};

use crate::{Error, ErrorCode};

/// Maximum length in bytes of a cron expression that nodes store.
const EXPRESSION_BYTES_MAX: usize = 255;
/// The five fields of a cron expression, each with its name and its number of possible values.
const CRON_FIELDS: [(&str, u32); 5] = [("minute", 60), ("hour", 24), ("day", 31), ("month", 12), ("weekday", 7)];

/// Compiles a cron expression into a calendar that has no time zone yet.
pub(super) fn parse(expression: &str) -> Result<Calendar, Error> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        let message =
            format!("cron expression: found {} bytes, expected at most {EXPRESSION_BYTES_MAX} bytes", expression.len());
        return Err(Error::new(ErrorCode::Invalid, message));
    }
    let refuse = |why: &str| {
        let message = format!(
            "cron expression {expression:?}: {why}; expected five fields (minute, hour, day, month, weekday), as in \
             \"30 2 * * MON-FRI\""
        );
        Error::new(ErrorCode::Invalid, message)
    };
    let fields: Vec<_> = expression.split_whitespace().collect();
    if fields.len() != CRON_FIELDS.len() && !expression.trim_start().starts_with('@') {
        return Err(refuse(&format!("found {} fields", fields.len())));
    }
    // The library would repeat such a character unescaped.
    if let Some(found) = expression.chars().find(|c| !c.is_ascii_graphic() && !c.is_whitespace()) {
        return Err(refuse(&format!("found the character {found:?}")));
    }
    if fields.iter().copied().flat_map(ranges_with_steps).any(|(range, _)| range.is_empty()) {
        return Err(refuse("found a step without a start; write it like */15"));
    }
    // Crons disagree on whether such a step ends on Saturday or on Sunday.
    if fields
        .get(4)
        .is_some_and(|weekday| ranges_with_steps(weekday).any(|(range, _)| !range.contains(['*', '?', '-'])))
    {
        return Err(refuse("found a step of weekdays without an end; write it like MON-FRI/2"));
    }

    let parsed = CronParser::builder().sloppy_ranges(true).build().parse(expression);
    let pattern = parsed.map_err(|why| refuse(&why.to_string()))?.pattern;
    if pattern.days.has_modifiers() || pattern.days_of_week.has_modifiers() {
        return Err(refuse("L, W and # are not supported"));
    }
    let bits = |values: Vec<u16>| values.into_iter().fold(0_u64, |bits, value| bits | 1 << value);
    let weekdays = bits(pattern.days_of_week.values()) as u32;
    let calendar = Calendar {
        expression: expression.into(),
        minutes: bits(pattern.minutes.values()),
        hours: bits(pattern.hours.values()) as u32,
        days: bits(pattern.days.values()) as u32,
        months: bits(pattern.months.values()) as u32,
        // Both 0 and 7 are Sunday.
        weekdays: (weekdays | weekdays >> 7) & 0x7f,
        either_day: !(pattern.is_dom_wildcard() || pattern.is_dow_wildcard() || pattern.matches_dom_and_dow()),
        ..Calendar::default()
    };
    match find_ambiguity(&calendar) {
        Some(why) => Err(Error::new(ErrorCode::Invalid, format!("cron expression {expression:?}: {why}"))),
        None => Ok(calendar),
    }
}

/// Returns the range and the step of each item in a cron field that has a step, such as `*` and `15` for `*/15`.
fn ranges_with_steps(field: &str) -> impl Iterator<Item = (&str, &str)> {
    field.split(',').filter_map(|item| item.split_once('/'))
}

/// Returns the reason why an expression would fire on other days or more often than its author may expect, with a remedy.
fn find_ambiguity(calendar: &Calendar) -> Option<String> {
    let fields: Vec<_> = calendar.expression.split_whitespace().collect();
    let [_, _, day, _, weekday] = fields[..] else { return None };

    for (field, (name, values)) in fields.iter().zip(CRON_FIELDS) {
        let mut steps = ranges_with_steps(field).filter_map(|(_, step)| step.parse::<u32>().ok());
        if let Some(step) = steps.find(|step| *step > values) {
            return Some(format!(
                "the step {step} exceeds the {values} values of the {name} field, so it would select only the first one; \
                 for even intervals, give a period instead of a cron expression"
            ));
        }
    }

    // Debian's cron takes every field that begins with a star for a wildcard.
    let selects_all_days = calendar.days.count_ones() == 31 && calendar.weekdays.count_ones() == 7;
    (calendar.either_day && (day.starts_with('*') || weekday.starts_with('*')) && !selects_all_days).then(|| {
        format!(
            "crons disagree on whether a date must match both the day {day:?} and the weekday {weekday:?}; for both, \
             write the weekday as \"+{weekday}\", and for either, put two schedules"
        )
    })
}

/// Returns the warning about a cron expression that [`When::warnings`](super::When::warnings) describes.
pub(super) fn clock_change_warning(calendar: &Calendar) -> Option<String> {
    let [minute, hour, _, _, _] = calendar.expression.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let follows_clocks = calendar.hours.count_ones() == 24;
    let follows_clocks_in_debian = minute.starts_with('*') || hour.starts_with('*');
    let rule = |follows: bool| match follows {
        true => "fires a repeated time twice and a skipped time never",
        false => "fires a repeated time once and a skipped time after the gap",
    };
    (follows_clocks != follows_clocks_in_debian && fires_during_clock_change(calendar)).then(|| {
        format!(
            "when the clocks change, this schedule {}, while Debian's cron {}; the zone UTC has no such changes",
            rule(follows_clocks),
            rule(follows_clocks_in_debian)
        )
    })
}

/// Returns whether a calendar selects a local time that the clocks skip or repeat.
fn fires_during_clock_change(calendar: &Calendar) -> bool {
    let local = Timetable { times: Some(Times::Calendar(Calendar { offsets: Vec::new(), ..calendar.clone() })) };
    calendar.offsets.iter().zip(calendar.offsets.iter().skip(1)).any(|(before, after)| {
        let local_ms = |seconds: i32| after.from_ms.saturating_add_signed(i64::from(seconds) * 1_000);
        let start_ms = local_ms(before.seconds.min(after.seconds));
        let end_ms = local_ms(before.seconds.max(after.seconds));
        local.next_after(start_ms.saturating_sub(1)).is_some_and(|next_ms| next_ms < end_ms)
    })
}
