//! Messages that were kept or deleted beside each other, and what was found of them later.

use std::collections::BTreeMap;

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Erasures {
    /// The acknowledged messages that nobody tried to erase, by sequence.
    pub kept: BTreeMap<u64, String>,
    /// The sequence before which somebody has tried to purge the room.
    pub purged_before: u64,
    /// The bodies of the messages whose erase was acknowledged, each with the time of the answer.
    pub erased: BTreeMap<String, u64>,
    /// Each complete reading of the room.
    pub readings: Vec<Reading>,
    /// Each deleted body that was in a node's file after the node had reported the wipe as complete.
    pub remains: Vec<Remains>,
}

/// The messages that a node returned for the room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The node.
    pub node: String,
    /// Time of the request.
    pub asked: u64,
    /// [`Erasures::purged_before`] when the reading ended.
    pub start: u64,
    /// The sequence after the last entry.
    pub end: u64,
    /// The bodies, by sequence.
    pub messages: BTreeMap<u64, String>,
}

/// A deleted body on a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    /// The node.
    pub node: String,
    /// The file.
    pub file: String,
    /// The body.
    pub body: String,
}
