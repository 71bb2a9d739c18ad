//! The value of `--resume`, which says where a failed run has stopped.

use std::fmt;
use std::str::FromStr;

use unibus_client::ResumePoint;

/// The point at which a run continues an earlier one. Its text form is a single word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resume {
    /// The nodes have counted the messages of the run's producer.
    Producer(ResumePoint),
    /// The run had `--id`. A long run can outlast the room's id window, so the point skips the lines that are stored.
    Ids {
        progress: IdProgress,
        /// The cluster's history when the run began. A restore since then may have lost any of the stored lines.
        history: u64,
    },
}

/// How far a run with `--id` has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdProgress {
    /// The first input line that is not known to be stored.
    pub line: u64,
    /// The nodes' time, in milliseconds since the Unix epoch, before which neither that line nor a later one was stored.
    /// The run can continue while the room remembers every id since then.
    pub since_ms: u64,
}

const LINE_PREFIX: &str = "line";

impl fmt::Display for Resume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Producer(point) => point.fmt(f),
            Self::Ids { progress: IdProgress { line, since_ms }, history } => {
                write!(f, "{LINE_PREFIX}{line}-{since_ms:x}")?;
                if *history > 0 { write!(f, "-{history:x}") } else { Ok(()) }
            }
        }
    }
}

impl FromStr for Resume {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse_ids = || {
            let (line, times) = text.strip_prefix(LINE_PREFIX)?.split_once('-')?;
            let (since_ms, history) = times.split_once('-').unwrap_or((times, "0"));
            let progress = IdProgress { line: line.parse().ok()?, since_ms: u64::from_str_radix(since_ms, 16).ok()? };
            Some(Self::Ids { progress, history: u64::from_str_radix(history, 16).ok()? })
        };
        parse_ids().map_or_else(|| text.parse().map(Self::Producer), Ok)
    }
}
