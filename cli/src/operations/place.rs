//! Parses a point in a room's timeline, which users give as a sequence number, a position, a time, `earliest` or
//! `latest`.

use unibus_client::MessageRef;

use crate::base::exit::{Failure, Result};
use crate::base::time::{self, Disambiguation, Moment};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::During;

/// A point in a room's log, as a user gives it on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The oldest entry that can still be read.
    Earliest,
    /// The point after the newest entry.
    Latest,
    /// The entry with this sequence number or position.
    Message(MessageRef),
    /// The first entry stored at this time or later.
    Time(Moment),
}

/// Parses a sequence or a time: a number without a unit is a sequence.
fn sequence_or_time(text: &str) -> std::result::Result<Place, String> {
    match text.trim().parse() {
        Ok(message) => Ok(Place::Message(message)),
        Err(_) => time::moment(text).map(Place::Time).map_err(|error| format!("{error}, or a sequence such as 4711")),
    }
}

/// Parses `earliest`, `latest`, a sequence, a position or a time.
pub fn any(text: &str) -> std::result::Result<Place, String> {
    match text.trim() {
        "earliest" => Ok(Place::Earliest),
        "latest" => Ok(Place::Latest),
        _ => sequence_or_time(text).map_err(|error| format!("{error}, earliest or latest")),
    }
}

/// Converts `moment` to milliseconds since the Unix epoch. It uses a node's clock, because this machine's may be wrong.
/// `option` names the command-line option in messages.
pub async fn time_ms(cx: &Context, option: &str, moment: Moment) -> Result<u64> {
    let now_ms = cx.client.node_time_ms().await.during(option)?;
    let (ms, note) =
        moment.resolve(now_ms, Disambiguation::First).map_err(|error| Failure::usage(format!("{option}: {error}")))?;
    cx.warn_or_refuse(note.map(|note| WarningCode::TimeAmbiguous.with(format!("{option}: {note}"))))?;
    Ok(ms)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_bare_number_is_a_sequence_and_all_else_a_time() {
        assert_eq!(sequence_or_time("4711"), Ok(Place::Message(4711.into())));
        assert_eq!(sequence_or_time("2h"), Ok(Place::Time(Moment::Ago(Duration::from_secs(7_200)))));
        assert!(sequence_or_time("yesterday 14:00").is_ok());
        assert_eq!((any("latest"), any("7")), (Ok(Place::Latest), Ok(Place::Message(7.into()))));
        assert!(sequence_or_time("all").unwrap_err().contains("or a sequence"));
    }
}
