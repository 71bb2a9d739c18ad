//! Parses the rate limit of a consumer.

use unibus_proto::v1::Rate;

use super::units;

/// Parses a rate such as `10/s` or `5/10m`, or `none`.
///
/// # Errors
/// Fails for any other text, and for a rate outside the limits of [`Rate::check`].
pub fn parse(text: &str) -> Result<Rate, String> {
    if text == "none" {
        return Ok(Rate::default());
    }
    let rate = split(text).ok_or_else(|| {
        format!("rate: found {text:?}, expected a count above 0 and a period, such as 10/s, 600/m or 5/10s, or none")
    })?;
    rate.check().map(|()| rate)
}

fn split(text: &str) -> Option<Rate> {
    let (count, period) = text.split_once('/')?;
    let count = count.trim().parse::<u32>().ok().filter(|count| *count > 0)?;
    let is_bare_unit = period.trim_start().starts_with(char::is_alphabetic);
    let period = if is_bare_unit { units::duration(&format!("1{period}")) } else { units::duration(period) };
    Some(Rate { count, period_ms: period.ok()?.as_millis() as u64 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_printed_as_it_was_written() {
        assert_eq!(parse("5/10s"), Ok(Rate { count: 5, period_ms: 10_000 }));
        for text in ["none", "10/s", "600/m", "5/10s", "3/1500ms", "1000000/d"] {
            assert_eq!(parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_period_is_read_like_any_duration() {
        for (text, period_ms) in [("5/min", 60_000), ("5 / hour", 3_600_000), ("5/1.5s", 1_500), ("5/1m30s", 90_000)] {
            assert_eq!(parse(text), Ok(Rate { count: 5, period_ms }), "{text}");
        }
    }

    #[test]
    fn a_rate_outside_the_limits_is_refused() {
        for text in ["", "10", "0/s", "-1/s", "1/0s", "1/999ms", "1/25h", "1000001/s", "1/5", "1/9999999999999999d"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
