//! Deliveries to the workers of a consumer with a key, and their acknowledgements.

use std::collections::BTreeMap;

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InOrder {
    /// Messages that workers received.
    pub received: Vec<Received>,
    /// The first time at which a worker began to acknowledge a sequence.
    pub ack_begun: BTreeMap<u64, u64>,
    /// Consumers from which retention took messages before they had acknowledged them.
    pub missed: Vec<String>,
}

/// A message that a worker received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// The value that orders it.
    pub key: String,
    /// Its sequence.
    pub sequence: u64,
    /// Time at which the worker had it.
    pub at: u64,
}
