//! The messages of one Megolm session that a reader has accepted, with which it detects replays and forks.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use serde::{Deserialize, Serialize};

use crate::error::refusal::Refusal;

/// The first half of the SHA-256 of a Megolm message.
pub(crate) type ShortHash = [u8; 16];

/// Names a message within its Megolm session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionPlace {
    /// The index of its Megolm message.
    pub index: u32,
    /// Its position in its run, or 0 if it belongs to none.
    pub position: u32,
}

/// One delivery of a message.
#[derive(Clone, Copy)]
pub(crate) struct Sighting {
    pub place: SessionPlace,
    pub megolm_hash: ShortHash,
    pub sequence: u64,
    /// True if the room does not store the message, which then has no place at which it could be read again.
    pub is_ephemeral: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct SeenMessages {
    /// For the index of each message that has its head to itself: its sequence and its hash.
    singles: BTreeMap<u32, (u64, ShortHash)>,
    /// The hash of each longer run's head, by its index. Such runs occur under keyrings, whose sessions are never saved.
    #[serde(skip)]
    heads: BTreeMap<u32, ShortHash>,
    /// The sequence of each message of a run.
    #[serde(skip)]
    in_runs: BTreeMap<SessionPlace, u64>,
}

impl SeenMessages {
    /// Returns the number of messages that are remembered.
    pub fn count(&self) -> usize {
        self.singles.len() + self.in_runs.len()
    }

    /// Returns the sequence at which a message was seen.
    pub fn sequence_of(&self, place: SessionPlace) -> Option<u64> {
        let single = self.singles.get(&place.index).filter(|_| place.position == 0);
        single.map(|(sequence, _)| sequence).or_else(|| self.in_runs.get(&place)).copied()
    }

    /// Records a message that has its head to itself, unless it contradicts an earlier one.
    pub fn record_single(&mut self, seen: Sighting) -> Result<(), Refusal> {
        self.check_index(&seen)?;
        self.singles.insert(seen.place.index, (seen.sequence, seen.megolm_hash));
        Ok(())
    }

    /// Records a message of a longer run, unless it contradicts an earlier one.
    pub fn record_in_run(&mut self, seen: Sighting) -> Result<(), Refusal> {
        self.check_index(&seen)?;
        let is_sibling = |(place, _): &(&SessionPlace, &u64)| place.index == seen.place.index;
        let before = self.in_runs.range(..seen.place).next_back().filter(is_sibling);
        let after = self.in_runs.range((Excluded(seen.place), Unbounded)).next().filter(is_sibling);
        let is_in_order = before.is_none_or(|(_, sequence)| *sequence < seen.sequence)
            && after.is_none_or(|(_, sequence)| *sequence > seen.sequence);
        if !is_in_order && !seen.is_ephemeral {
            return Err(Refusal::Forked);
        }

        self.heads.insert(seen.place.index, seen.megolm_hash);
        self.in_runs.insert(seen.place, seen.sequence);
        Ok(())
    }

    /// Fails if another Megolm message had the same index, or if this message is a replay.
    fn check_index(&self, seen: &Sighting) -> Result<(), Refusal> {
        let index = seen.place.index;
        let known_hash = self.singles.get(&index).map(|(_, hash)| hash).or_else(|| self.heads.get(&index));
        if known_hash.is_some_and(|hash| *hash != seen.megolm_hash) {
            return Err(Refusal::Rollback);
        }
        let is_replay =
            self.sequence_of(seen.place).is_some_and(|earlier| earlier != seen.sequence || seen.is_ephemeral);
        if is_replay { Err(Refusal::Replay) } else { Ok(()) }
    }
}
