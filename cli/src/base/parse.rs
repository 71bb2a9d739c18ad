//! Parsers of argument values. Each error says what was found and what is expected.

use std::fmt;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use unibus_client::{Client, MessageRef, Profiles, RoomKey, Start};
use unibus_host::input::units;
use unibus_proto::id::GroupId;
use unibus_proto::limits::{HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, MESSAGE_ID_BYTES_MAX};
use unibus_proto::subject::Subject;
use unibus_proto::v1::StateKind;
use unibus_proto::validate::check_id_window;

/// Where in a room a subscription or a consumer starts to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// Starts at the oldest message that can still be read.
    Earliest,
    /// Starts at the first message that is stored from now on.
    Latest,
    /// Starts at the message with this sequence number or position.
    Message(MessageRef),
}

impl StartAt {
    /// Converts this starting point to the SDK's [`Start`]. If it names a message by [position](MessageRef), that
    /// position is first checked to be still valid in `room`.
    pub async fn resolve(self, client: &Client, room: impl Into<RoomKey>) -> Result<Start, unibus_client::Error> {
        match self {
            Self::Message(message) => client.resolve(room, message).await.map(Start::Sequence),
            _ => Ok(self.unchecked()),
        }
    }

    /// Converts this starting point to the SDK's [`Start`] without asking the cluster. Of a message's
    /// [position](MessageRef), only the sequence number is kept.
    pub fn unchecked(self) -> Start {
        match self {
            Self::Latest => Start::Latest,
            Self::Earliest => Start::Earliest,
            Self::Message(message) => Start::Sequence(message.sequence()),
        }
    }
}

/// Parses a duration such as `200ms`, `1m30s` or `30 days`.
pub fn duration(text: &str) -> Result<Duration, String> {
    units::duration(text.trim())
}

/// Parses a duration, and rejects zero.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("found 0, expected a duration above zero".into()),
        duration => Ok(duration),
    }
}

/// Parses the rate of a consumer, such as `10/s` or `none`.
pub fn delivery_rate(text: &str) -> Result<unibus_proto::v1::Rate, String> {
    unibus_host::input::rate::parse(text.trim())
}

/// Returns whether `name` is a safe file name: a single path component, without a leading dot or control characters.
pub fn is_plain_file_name(name: &str) -> bool {
    let is_one = Path::new(name).file_name().is_some_and(|last| last == name);
    is_one && !name.starts_with('.') && !name.chars().any(char::is_control)
}

/// The address of a message, which is its room and its sequence number or position, as in `team.secrets/42`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessagePlace {
    /// The subject of the message's room.
    pub subject: Subject,
    /// The message's sequence number, or its position, which stays unambiguous after a restore of the cluster.
    pub sequence: MessageRef,
}

impl fmt::Display for MessagePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.subject, self.sequence)
    }
}

/// Parses the address of a message, such as `team.secrets/42`.
pub fn message_place(text: &str) -> Result<MessagePlace, String> {
    let invalid = || {
        format!(
            "found {text:?}, expected a room name and a sequence number separated by a slash, such as team.secrets/42"
        )
    };
    let (subject, sequence) = text.split_once('/').ok_or_else(invalid)?;
    let subject = subject.parse().map_err(|_| invalid())?;
    Ok(MessagePlace { subject, sequence: sequence.parse().map_err(|_| invalid())? })
}

/// Parses the id of a message or a file.
pub fn message_id(text: &str) -> Result<String, String> {
    match text.len() {
        1..=MESSAGE_ID_BYTES_MAX => Ok(text.into()),
        found => Err(format!("found {found} bytes, expected 1 to {MESSAGE_ID_BYTES_MAX}")),
    }
}

/// Parses the name of a Raft group: `meta` for the cluster's metadata, or a shard such as `s3` or `3`. Shards are
/// numbered from 1.
pub fn group(text: &str) -> Result<GroupId, String> {
    let number = text.strip_prefix('s').unwrap_or(text);
    match (text, number.parse()) {
        ("meta", _) => Ok(GroupId::META),
        (_, Ok(shard)) if shard > 0 => Ok(GroupId(shard)),
        _ => Err(format!("found {text:?}, expected meta, s1, s2, ...")),
    }
}

/// Parses a whole number.
pub fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("found {text:?}, expected a whole number"))
}

/// The thresholds at which a monitoring check reports a warning or a critical result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds<T> {
    /// The threshold for a warning, if the user gave one.
    pub warning: Option<T>,
    /// The threshold for a critical result.
    pub critical: T,
}

/// Returns a parser for thresholds in the form `CRITICAL` or `WARNING,CRITICAL`. `one` parses each value.
pub fn thresholds_of<T>(one: fn(&str) -> Result<T, String>) -> impl Fn(&str) -> Result<Thresholds<T>, String> + Clone {
    move |text| {
        Ok(match text.split_once(',') {
            Some((warning, critical)) => {
                Thresholds { warning: Some(one(warning.trim())?), critical: one(critical.trim())? }
            }
            None => Thresholds { warning: None, critical: one(text)? },
        })
    }
}

/// Parses a number of messages per second, such as `1500` or `1500/s`.
pub fn rate(text: &str) -> Result<NonZeroU32, String> {
    text.strip_suffix("/s").unwrap_or(text).parse().map_err(|_| {
        format!("found {text:?}, expected a positive number of messages per second, such as 1500 or 1500/s")
    })
}

/// Parses a maximum age for retention, such as `90m` or `7d`, into milliseconds. `none` gives 0, which means no limit.
pub fn retain_age(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(0),
        _ => Ok(positive_duration(text)?.as_millis() as u64),
    }
}

/// Parses the time for which a stored room remembers message ids, such as `10m`.
pub fn id_window(text: &str) -> Result<Duration, String> {
    let window = positive_duration(text)?;
    check_id_window(window, true).map_err(|reject| reject.message)?;
    Ok(window)
}

/// Parses a maximum size for retention, such as `64MiB`, into bytes. `none` gives 0, which means no limit.
pub fn retain_bytes(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(0),
        _ => match size(text)? {
            0 => Err("found 0, expected a size above zero, such as 64MiB or 1GiB, or `none` for no limit".into()),
            bytes => Ok(bytes as u64),
        },
    }
}

/// Parses a maximum rate such as `100MiB` or `100 MiB/s` into bytes per second. `none` gives 0, which means no limit.
pub fn bytes_per_second(text: &str) -> Result<u64, String> {
    retain_bytes(text.strip_suffix("/s").unwrap_or(text))
}

/// Parses the value of `--retain`. Returns true for `work`, which deletes acknowledged messages, and false for `all`.
pub fn retain_work(text: &str) -> Result<bool, String> {
    match text {
        "work" => Ok(true),
        "all" => Ok(false),
        _ => Err(format!("found {text:?}, expected work or all")),
    }
}

/// Parses a maximum number of entries for retention. `none` gives 0, which means no limit.
pub fn retain_messages(text: &str) -> Result<u64, String> {
    let invalid = || format!("found {text:?}, expected a number above zero, such as 100000, or `none` for no limit");
    match text {
        "none" => Ok(0),
        _ => text.parse().ok().filter(|count| *count > 0).ok_or_else(invalid),
    }
}

/// Parses a size such as `1024`, `1.5GiB` or `500MB` into bytes.
pub fn size(text: &str) -> Result<usize, String> {
    let bytes = units::size(text.trim())?;
    usize::try_from(bytes).map_err(|_| format!("found {text:?}, expected at most {} bytes", usize::MAX))
}

/// Parses where to start reading a room: `earliest`, `latest`, or a message's sequence number or position.
pub fn start_at(text: &str) -> Result<StartAt, String> {
    match text {
        "earliest" => Ok(StartAt::Earliest),
        "latest" => Ok(StartAt::Latest),
        _ => text.parse().map(StartAt::Message).map_err(|_| {
            format!("found {text:?}, expected earliest, latest or a sequence such as 4711, or a position")
        }),
    }
}

/// Parses a message header in the form `name:value`, and trims the spaces around both parts.
pub fn header(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once(':').ok_or_else(|| format!("found {text:?}, expected name:value, such as trace-id:7f3a"))?;
    let (name, value) = (name.trim(), value.trim());
    if name.is_empty() || name.len() > HEADER_NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return Err(format!(
            "header name has {} bytes, expected 1 to {HEADER_NAME_BYTES_MAX} without control characters",
            name.len()
        ));
    }
    if value.len() > HEADER_VALUE_BYTES_MAX {
        return Err(format!(
            "value of header {name:?} has {} bytes, expected at most {HEADER_VALUE_BYTES_MAX}",
            value.len()
        ));
    }
    Ok((name.into(), value.into()))
}

/// Returns a parser of the name of a key, a lock or a schedule.
pub fn state_name(kind: StateKind) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |text| kind.check_name(text).map(|()| text.into())
}

/// Returns whether `name` is a valid name for an environment variable in a shell.
pub fn is_variable_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Parses the value of `--profile` or `UNIBUS_PROFILE`. An empty value is accepted, and selects no profile.
pub fn chosen_profile(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { profile_name(text) }
}

/// Parses the name of a profile, which becomes a file name.
pub fn profile_name(text: &str) -> Result<String, String> {
    Profiles::check_name(text).map(|()| text.into())
}

/// Parses the name of a variant of the enum `T`. The error lists the valid names.
pub fn one_of<T: clap::ValueEnum>(text: &str) -> Result<T, String> {
    T::from_str(text, false).map_err(|_| {
        let choices = T::value_variants().iter().filter_map(T::to_possible_value);
        let words: Vec<_> = choices.map(|choice| choice.get_name().to_owned()).collect();
        format!("found {text:?}, expected one of {}", words.join(", "))
    })
}

/// Returns a parser for a comma-separated list, whose items are parsed by `one`.
pub fn list_of<T, E>(one: impl Fn(&str) -> Result<T, E>) -> impl Fn(&str) -> Result<Vec<T>, E> {
    move |text| text.split(',').map(str::trim).map(&one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::output::bytes;
    use crate::base::time::{exact_duration, format_duration};

    #[test]
    fn durations() {
        for (text, ms) in
            [("200ms", 200), ("45s", 45_000), ("10m", 600_000), ("2h", 7_200_000), ("1m30s", 90_000), ("0s", 0)]
        {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "s", "-1s", "1,5s", "10x", "1m30", "99999999999999999999s", "18446744073709551615d"] {
            let error = duration(text).unwrap_err();
            assert!(error.contains("such as 200ms"), "{text}: {error}");
        }
        assert!(positive_duration("0ms").is_err());
        assert!(duration("10").unwrap_err().contains("10s or 10m"));
        assert!(duration("213503982334d").unwrap_err().contains("at most 365000d"));
        assert_eq!(duration("30 days "), Ok(Duration::from_secs(30 * 86_400)));
    }

    #[test]
    fn every_printed_size_is_read_back_within_its_rounding() {
        for number in (0..39).flat_map(|power| [0, 1].map(|less| 3_u64.pow(power) - less)) {
            let printed = bytes(number);
            let read = size(&printed).unwrap() as u64;
            assert!(read.abs_diff(number) <= number / 20, "{number} as {printed} is read as {read}");
        }
    }

    #[test]
    fn every_printed_duration_is_read_back_within_its_rounding() {
        for microseconds in (0..34).map(|power| 3_u64.pow(power)) {
            let value = Duration::from_micros(microseconds);
            let printed = format_duration(value);
            let read = duration(&printed).unwrap();
            assert!(read.abs_diff(value) <= value / 24 + Duration::from_millis(1), "{printed} is read as {read:?}");

            let ms = microseconds / 1_000;
            let value = Duration::from_millis(ms);
            assert_eq!(duration(&format!("{value:?}")), Ok(value));
        }
        for ms in [0, 1, 1_500, 59_000, 5_400_000, 7_200_000, 2_592_000_000] {
            assert_eq!(duration(&exact_duration(ms)), Ok(Duration::from_millis(ms)));
        }
    }

    #[test]
    fn rates_and_sizes() {
        assert_eq!(rate("1500").map(NonZeroU32::get), Ok(1500));
        assert_eq!(rate("1500/s").map(NonZeroU32::get), Ok(1500));
        assert!(rate("0").is_err() && rate("-3").is_err() && rate("1/m").is_err());
        assert_eq!(size("1024"), Ok(1024));
        assert_eq!(size("64KiB"), Ok(65_536));
        assert_eq!(size("1MiB"), Ok(1 << 20));
        assert_eq!((size("1.5GiB"), size("1 GiB"), size("500MB")), (Ok(3 << 29), Ok(1 << 30), Ok(500_000_000)));
        assert_eq!((bytes_per_second("32MiB"), bytes_per_second("32.0 MiB/s")), (Ok(32 << 20), Ok(32 << 20)));
        assert!(size("1k").is_err() && size("").is_err() && size("99999999999999999999MiB").is_err());
    }

    #[test]
    fn groups() {
        assert_eq!(group("meta"), Ok(GroupId::META));
        assert_eq!((group("s3"), group("3")), (Ok(GroupId(3)), Ok(GroupId(3))));
        for text in ["s0", "0", "s", "", "-1", "META", "ss1"] {
            assert!(group(text).unwrap_err().contains("expected meta, s1, s2"), "{text}");
        }
    }

    #[test]
    fn retention() {
        assert_eq!((retain_age("none"), retain_age("7d")), (Ok(0), Ok(604_800_000)));
        assert_eq!((retain_bytes("none"), retain_bytes("1GiB")), (Ok(0), Ok(1 << 30)));
        assert_eq!((retain_messages("none"), retain_messages("100000")), (Ok(0), Ok(100_000)));
        assert!(retain_age("0s").is_err() && retain_bytes("0").is_err() && retain_messages("0").is_err());
        assert_eq!(retain_age("500us"), Ok(1), "0 would mean no limit");
        assert!(retain_messages("-1").unwrap_err().contains("above zero"));
    }

    #[test]
    fn starts() {
        assert_eq!(start_at("earliest"), Ok(StartAt::Earliest));
        assert_eq!(start_at("latest"), Ok(StartAt::Latest));
        assert_eq!(start_at("0"), Ok(StartAt::Message(0.into())));
        assert!(start_at("first").unwrap_err().contains("expected earliest, latest or a sequence"));
    }

    #[test]
    fn headers() {
        assert_eq!(header("a: b:c "), Ok(("a".into(), "b:c".into())));
        assert_eq!(header("a:"), Ok(("a".into(), String::new())));
        assert!(header("novalue").is_err());
        assert!(header(":v").is_err());
        assert!(header(&format!("{}:v", "n".repeat(129))).unwrap_err().contains("129 bytes"));
        assert!(header(&format!("n:{}", "v".repeat(4097))).unwrap_err().contains("4097 bytes"));
    }

    #[test]
    fn profile_names_stay_in_their_directory() {
        assert!(profile_name("bob-2.work").is_ok());
        for name in ["", "..", "a/b", ".hidden", "a b"] {
            assert!(profile_name(name).is_err(), "{name}");
        }
    }
}
