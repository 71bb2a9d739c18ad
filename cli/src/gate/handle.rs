//! The handle by which an HTTP worker names one delivery of a job.

use std::fmt;
use std::str::FromStr;

use serde::Deserialize;
use unibus_client::{Job, Position};
use unibus_proto::position::Sequence;

/// One delivery of a job, written as `POSITION.LEASE`. The nodes ignore a result whose delivery is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct JobHandle {
    /// The position of the job's message.
    pub position: Position,
    lease_id: u64,
}

impl JobHandle {
    /// Returns the handle of the delivery that brought `job`.
    pub fn of(job: &Job) -> Self {
        Self { position: job.position, lease_id: job.lease_id }
    }

    /// Returns the sequence and the lease id, by which the SDK names a detached job.
    pub fn delivery(&self) -> (Sequence, u64) {
        (self.position.sequence, self.lease_id)
    }
}

impl fmt::Display for JobHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.position, self.lease_id)
    }
}

impl FromStr for JobHandle {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (position, lease_id) = text.split_once('.')?;
            Some(Self { position: position.parse().ok()?, lease_id: lease_id.parse().ok()? })
        };
        parse()
            .ok_or_else(|| format!("found {:?}, which names no delivery", text.chars().take(100).collect::<String>()))
    }
}

impl TryFrom<String> for JobHandle {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// Returns the position in a job's handle, for requests that refer to the job's message. Other text is unchanged.
pub fn without_lease(text: &str) -> &str {
    match text.split_once('.') {
        Some((position, _)) if text.parse::<JobHandle>().is_ok() => position,
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: &str = "01010101010101010101010101010101-0-12";

    #[test]
    fn a_handle_is_a_position_with_a_lease() {
        let text = format!("{POSITION}.7");
        let handle: JobHandle = text.parse().unwrap();

        assert_eq!(handle.delivery(), (Sequence(12), 7));
        assert_eq!(handle.to_string(), text);
        assert_eq!(without_lease(&text), POSITION);
        for other in [POSITION, "12", "12.7", "a.b"] {
            assert!(other.parse::<JobHandle>().is_err(), "{other}");
            assert_eq!(without_lease(other), other);
        }
    }
}
