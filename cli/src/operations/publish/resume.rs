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
    Ids(IdProgress),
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
            Self::Ids(IdProgress { line, since_ms }) => write!(f, "{LINE_PREFIX}{line}-{since_ms:x}"),
        }
    }
}

impl FromStr for Resume {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse_progress = || {
            let (line, since_ms) = text.strip_prefix(LINE_PREFIX)?.split_once('-')?;
            Some(IdProgress { line: line.parse().ok()?, since_ms: u64::from_str_radix(since_ms, 16).ok()? })
        };
        parse_progress().map_or_else(|| text.parse().map(Self::Producer), |progress| Ok(Self::Ids(progress)))
    }
}
