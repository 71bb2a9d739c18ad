//! The encrypted room of the workload: what was published, who was a member when, and what programs could read.

use std::collections::BTreeMap;

use unibus_proto::id::DeviceId;

use super::Outcome;

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyrings {
    /// Every publish, by its text.
    pub said: BTreeMap<String, Said>,
    /// The room's final roster, in order.
    pub changes: Vec<Change>,
    /// Every program that has read.
    pub readings: Vec<Reading>,
    /// Revoked devices, each with a time at which the room had followed the revocation.
    pub revoked: Vec<(DeviceId, u64)>,
    /// Revoked devices, each with the sequence of a message whose keyring a replica has wrapped for it.
    pub wrapped: Vec<(DeviceId, u64)>,
    /// Errors in which the SDK accused the nodes, which are honest.
    pub accusations: Vec<String>,
}

/// A publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Said {
    /// Number of its publisher.
    pub publisher: usize,
    /// Its number, which rises with each publish.
    pub number: usize,
    /// Time of the client's call.
    pub began: u64,
    /// Its result.
    pub outcome: Outcome,
}

/// The start or the end of a membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Sequence of the roster event.
    pub sequence: u64,
    /// The user.
    pub user: String,
    /// True if the user is a member afterwards.
    pub is_member: bool,
}

/// The messages that one program without a disk has received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// Its user.
    pub user: String,
    /// Its name, e.g. "a later device of lee".
    pub name: String,
    /// True if it read the whole timeline after the last publish was answered.
    pub is_complete: bool,
    /// The text of each message or the reason why it did not open, by sequence.
    pub read: BTreeMap<u64, Result<String, &'static str>>,
}

impl Keyrings {
    /// Returns whether a user was a member when the message of this sequence was stored.
    pub fn is_member(&self, user: &str, sequence: u64) -> bool {
        let last = self.changes.iter().rfind(|change| change.user == user && change.sequence < sequence);
        last.is_some_and(|change| change.is_member)
    }
}
