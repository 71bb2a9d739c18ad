//! Parses sizes and durations as people type them, and as the programs print them.
//!
//! A number may have a decimal point, and a space before its unit. Units ignore case, except where case is all that
//! tells two meanings apart. A comma is refused, because `1,500` is one and a half in some countries.

use std::iter::repeat;
use std::time::Duration;

/// The maximum duration in days. With a thousand years, every time computed from it is still a valid date.
const DAYS_MAX: u128 = 365_000;

/// Numbers are computed exactly with this many decimal places, which resolve a byte of the largest unit.
const DECIMAL_PLACES: u32 = 18;
/// The number 1 with [`DECIMAL_PLACES`] decimal places.
const ONE: u128 = 10_u128.pow(DECIMAL_PLACES);

const MILLISECOND_NS: u128 = 1_000_000;
const SECOND_NS: u128 = 1_000 * MILLISECOND_NS;
const DAY_NS: u128 = 86_400 * SECOND_NS;

const NO_NUMBER: &str = ", expected a number with a unit";

/// Parses a size such as `1024`, `64KiB`, `1.5 GiB` or `500MB` into bytes. `KiB` to `PiB` are powers of 1,024, and `kB`
/// to `PB` powers of 1,000. A size such as `3.2 GiB` is rounded to the nearest byte.
///
/// # Errors
/// Fails for a negative size, a fraction of a byte, an ambiguous unit such as `M`, and a size beyond 64 bits. The error
/// says what was found and what is expected.
pub fn size(text: &str) -> Result<u64, String> {
    parse_size(text.trim()).map_err(|problem| format!("found {text:?}{problem}, such as 1024, 64KiB, 1.5GiB or 500MB"))
}

/// Parses a duration such as `200ms`, `1m30s`, `1.5h` or `30 days`. It is rounded up to whole milliseconds, in which
/// the cluster counts, so that a short duration never becomes the zero that means "no limit".
///
/// # Errors
/// Fails for a negative duration, a number without a unit, months and years, and more than 365,000 days. The error says
/// what was found and what is expected.
pub fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text.trim())
        .map_err(|problem| format!("found {text:?}{problem}, such as 200ms, 45s, 10m, 1.5h, 1m30s or 30 days"))
}

/// Like [`size`], but returns only the middle of the error message.
fn parse_size(text: &str) -> Result<u64, String> {
    const NO_SIZE: &str = ", expected a size in bytes";
    refuse_sign_and_comma(text)?;
    let (number, unit, rest) = split_term(text);
    let value = parse_number(number).filter(|_| rest.is_empty()).ok_or(NO_SIZE)?;

    // `M` is decimal for Kubernetes and binary for Docker, and `Mb` is a megabit.
    if let [prefix] | [prefix @ b'A'..=b'Z', b'b'] = *unit.as_bytes()
        && b"kmgtp".contains(&prefix.to_ascii_lowercase())
    {
        let prefix = char::from(prefix.to_ascii_uppercase());
        return Err(format!(", which may be {number}{prefix}B or {number}{prefix}iB{NO_SIZE}"));
    }
    let unit_bytes = bytes_of_unit(unit).ok_or(NO_SIZE)?;

    let exact = value.saturating_mul(unit_bytes);
    let rounded = u64::try_from(exact.saturating_add(ONE / 2) / ONE).map_err(|_| ", expected less than 16384PiB")?;
    if !exact.is_multiple_of(ONE) && (unit_bytes == 1 || exact < ONE) {
        return Err(", which has a fraction of a byte, expected whole bytes".into());
    }
    Ok(rounded)
}

/// Like [`duration`], but returns only the middle of the error message.
fn parse_duration(text: &str) -> Result<Duration, String> {
    refuse_sign_and_comma(text)?;
    if parse_number(text).is_some() {
        return Err(format!(", which may be {text}s or {text}m{NO_NUMBER}"));
    }

    let mut total: u128 = 0;
    let mut remaining = text;
    loop {
        let (number, unit, rest) = split_term(remaining);
        let value = parse_number(number).ok_or(NO_NUMBER)?;
        total = total.saturating_add(value.saturating_mul(nanoseconds_of_unit(unit)?));
        if rest.is_empty() {
            break;
        }
        remaining = rest;
    }

    if total > DAYS_MAX * DAY_NS * ONE {
        return Err(format!(", expected at most {DAYS_MAX}d"));
    }
    Ok(Duration::from_millis(total.div_ceil(MILLISECOND_NS * ONE) as u64))
}

fn bytes_of_unit(unit: &str) -> Option<u128> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "pb" => 1_000_000_000_000_000,
        "ki" | "kib" => 1 << 10,
        "mi" | "mib" => 1 << 20,
        "gi" | "gib" => 1 << 30,
        "ti" | "tib" => 1 << 40,
        "pi" | "pib" => 1 << 50,
        _ => return None,
    })
}

fn nanoseconds_of_unit(unit: &str) -> Result<u128, &'static str> {
    Ok(match unit.to_ascii_lowercase().as_str() {
        "m" if unit == "M" => return Err(", whose M may be minutes or months, expected m for minutes or d for days"),
        "ns" => 1,
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" | "millisecond" | "milliseconds" => MILLISECOND_NS,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600 * SECOND_NS,
        "d" | "day" | "days" => DAY_NS,
        "w" | "week" | "weeks" => 7 * DAY_NS,
        "mo" | "month" | "months" | "y" | "yr" | "year" | "years" => {
            return Err(", but months and years differ in length, expected weeks or a shorter unit");
        }
        _ => return Err(NO_NUMBER),
    })
}

fn refuse_sign_and_comma(text: &str) -> Result<(), &'static str> {
    if text.starts_with('-') {
        return Err(", expected a number that is not negative");
    }
    let is_comma_in_number = |bytes: &[u8]| matches!(bytes, [b'0'..=b'9', b',', b'0'..=b'9']);
    if text.as_bytes().windows(3).any(is_comma_in_number) {
        return Err(", expected a decimal point instead of a comma, and no separator between thousands");
    }
    Ok(())
}

/// Splits text into its first number, that number's unit and the rest. Each part may be empty.
fn split_term(text: &str) -> (&str, &str, &str) {
    let (number, rest) = split_leading(text, |c| c.is_ascii_digit() || c == '.');
    let (unit, rest) = split_leading(rest, char::is_alphabetic);
    (number, unit, rest)
}

/// Splits off the leading characters that `belongs` accepts, and drops the spaces after them.
fn split_leading(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    let (leading, rest) = text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()));
    (leading, rest.trim_start())
}

/// Parses a number such as `12`, `1.5` or `.5`, and returns it multiplied by [`ONE`]. The result saturates.
fn parse_number(text: &str) -> Option<u128> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if text.is_empty() || fraction.is_empty() || !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let places = fraction.bytes().chain(repeat(b'0')).take(DECIMAL_PLACES as usize);
    let append = |value: u128, digit: u8| value.saturating_mul(10).saturating_add(u128::from(digit - b'0'));
    Some(whole.bytes().chain(places).fold(0, append))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for (text, bytes) in [
            ("0", 0),
            ("1024", 1_024),
            ("007B", 7),
            ("512 bytes", 512),
            ("64KiB", 64 << 10),
            ("1 GiB", 1 << 30),
            ("1.0\u{a0}GiB", 1 << 30),
            ("1.5GiB", 3 << 29),
            (".5 mib", 1 << 19),
            (" 2Gi ", 2 << 30),
            ("3TiB", 3 << 40),
            ("3.2 GiB", 3_435_973_837),
            ("1.1 KiB", 1_126),
            ("1kB", 1_000),
            ("1KB", 1_000),
            ("500MB", 500_000_000),
            ("500mb", 500_000_000),
            ("1.5 GB", 1_500_000_000),
            ("9007199254740993", (1 << 53) + 1),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn a_wrong_size_is_refused_with_its_reason() {
        for (texts, reason) in [
            (&["", "MiB", "1.", "1.2.3MB", "1 000", "1GiB 5MiB", "1e3", "+1", "5 cows"][..], "a size in bytes"),
            (&["-1", "-1GiB"][..], "not negative"),
            (&["1,5GiB", "1,500 MB"][..], "decimal point"),
            (&["1.5", "1.5B", "0.0001KiB"][..], "fraction of a byte"),
            (&["500M", "500m", "500 Mb"][..], "may be 500MB or 500MiB"),
            (&["18446744073709551616", "16384PiB", "999999999999999999999999999999999999999999"][..], "less than"),
        ] {
            for text in texts {
                let error = size(text).unwrap_err();
                assert!(error.starts_with(&format!("found {text:?}")) && error.contains(reason), "{error}");
            }
        }
    }

    #[test]
    fn durations_are_read_as_people_type_them() {
        for (text, ms) in [
            ("0s", 0),
            ("200ms", 200),
            ("45 s", 45_000),
            ("10m", 600_000),
            ("3 min", 180_000),
            ("1 minute", 60_000),
            ("1m30s", 90_000),
            ("30s1m", 90_000),
            ("1.5h", 5_400_000),
            ("1 hour 30 minutes", 5_400_000),
            ("2H", 7_200_000),
            ("4d03h", 4 * DAY_MS + 10_800_000),
            ("30 days", 30 * DAY_MS),
            ("2w", 14 * DAY_MS),
            ("365000d", 365_000 * DAY_MS),
            ("4.56s", 4_560),
            ("12.3ms", 13),
            ("850\u{b5}s", 1),
            ("1ns", 1),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn a_wrong_duration_is_refused_with_its_reason() {
        for (texts, reason) in [
            (&["", "s", "10x", "1m30", "1.s", "1h-5m", "14:00", "1 5s"][..], "a number with a unit"),
            (&["10"][..], "may be 10s or 10m"),
            (&["-1s"][..], "not negative"),
            (&["1,5h"][..], "decimal point"),
            (&["6M"][..], "minutes or months"),
            (&["6 months", "1y"][..], "differ in length"),
            (&["365000d1ms", "18446744073709551615d", "99999999999999999999999999999999999999999s"][..], "365000d"),
        ] {
            for text in texts {
                let error = duration(text).unwrap_err();
                let said = error.strip_prefix(&format!("found {text:?}"));
                assert!(said.is_some_and(|said| said.contains(reason)), "{error}");
            }
        }
    }
}
