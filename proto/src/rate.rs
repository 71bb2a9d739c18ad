//! Validates, parses and formats a consumer's rate limit.

use std::fmt;
use std::str::FromStr;

use crate::input::units;
use crate::limits::RATE_COUNT_MAX;
use crate::v1::Rate;

const SECOND_MS: u64 = 1_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// The units in which a rate's period is printed, with their lengths in milliseconds, longest first.
const PERIOD_UNITS: [(&str, u64); 5] = [("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", SECOND_MS), ("ms", 1)];

impl Rate {
    /// Checks that the count and the period are within their limits. A count of 0 means no rate limit, and is valid
    /// with any period.
    pub fn check(&self) -> Result<(), String> {
        if self.count == 0 || self.count <= RATE_COUNT_MAX && (SECOND_MS..=DAY_MS).contains(&self.period_ms) {
            return Ok(());
        }
        Err(format!("rate: found {self}, expected at most {RATE_COUNT_MAX} deliveries in a period of 1 s to 24 h"))
    }
}

impl FromStr for Rate {
    type Err = String;

    /// Parses a rate such as `10/s` or `5/10m`, or `none`.
    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::default());
        }
        let rate = parse_rate(text).ok_or_else(|| {
            format!(
                "rate: found {text:?}, expected a count above 0 and a period, such as 10/s, 600/m or 5/10s, or none"
            )
        })?;
        rate.check().map(|()| rate)
    }
}

fn parse_rate(text: &str) -> Option<Rate> {
    let (count, period) = text.split_once('/')?;
    let count = count.trim().parse::<u32>().ok().filter(|count| *count > 0)?;
    let is_bare_unit = period.trim_start().starts_with(char::is_alphabetic);
    let period = if is_bare_unit { units::duration(&format!("1{period}")) } else { units::duration(period) };
    Some(Rate { count, period_ms: period.ok()?.as_millis() as u64 })
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |(_, unit_ms): &(&str, u64)| self.period_ms > 0 && self.period_ms.is_multiple_of(*unit_ms);
        let (unit, unit_ms) = PERIOD_UNITS.into_iter().find(fits).unwrap_or(("s", SECOND_MS));
        match (self.count, self.period_ms / unit_ms) {
            (0, _) => f.write_str("none"),
            (count, 1) => write!(f, "{count}/{unit}"),
            (count, number) => write!(f, "{count}/{number}{unit}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_printed_as_it_was_written() {
        assert_eq!("5/10s".parse(), Ok(Rate { count: 5, period_ms: 10_000 }));
        for text in ["none", "10/s", "600/m", "5/10s", "3/1500ms", "1000000/d"] {
            assert_eq!(text.parse::<Rate>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_period_is_read_like_any_duration() {
        for (text, period_ms) in [("5/min", 60_000), ("5 / hour", 3_600_000), ("5/1.5s", 1_500), ("5/1m30s", 90_000)] {
            assert_eq!(text.parse(), Ok(Rate { count: 5, period_ms }), "{text}");
        }
    }

    #[test]
    fn a_rate_outside_the_limits_is_refused() {
        for text in ["", "10", "0/s", "-1/s", "1/0s", "1/999ms", "1/25h", "1000001/s", "1/5", "1/9999999999999999d"] {
            assert!(text.parse::<Rate>().is_err(), "{text}");
        }
    }
}
