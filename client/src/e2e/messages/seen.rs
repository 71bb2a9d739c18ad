//! The messages of one Megolm session that a reader has accepted, with which it detects replays and forks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::e2e::Refusal;

/// The first half of the SHA-256 of a Megolm message.
pub(in crate::e2e) type ShortHash = [u8; 16];

/// Names a message within its Megolm session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionPlace {
    /// The index of its Megolm message.
    pub index: u32,
    /// Its position in its run, or 0 if it belongs to none.
    pub position: u32,
}

/// One delivery of a message.
#[derive(Clone, Copy)]
pub(in crate::e2e) struct Sighting {
    pub place: SessionPlace,
    pub megolm_hash: ShortHash,
    pub sequence: u64,
    /// True if the room does not store the message, which then has no place at which it could be read again.
    pub is_ephemeral: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::e2e) struct SeenMessages {
    /// For the index of each message outside of a run: its sequence and its hash.
    singles: BTreeMap<u32, (u64, ShortHash)>,
    /// The runs by the index of their head. They occur under keyrings, whose sessions are never saved.
    #[serde(skip)]
    runs: BTreeMap<u32, SeenRun>,
}

struct SeenRun {
    head_hash: ShortHash,
    /// The sequence of each position that was read.
    sequences: Vec<Option<u64>>,
}

impl Sighting {
    /// Fails if this message was seen before, at `earlier`, and this is not the same delivery again.
    fn check_no_replay(&self, earlier: Option<u64>) -> Result<(), Refusal> {
        let is_replay = earlier.is_some_and(|sequence| sequence != self.sequence || self.is_ephemeral);
        if is_replay { Err(Refusal::Replay) } else { Ok(()) }
    }
}

impl SeenMessages {
    /// Returns the number of messages for which memory is kept.
    pub fn count(&self) -> usize {
        self.singles.len() + self.runs.values().map(|run| run.sequences.len()).sum::<usize>()
    }

    /// Returns the sequence at which a message was seen.
    pub fn sequence_of(&self, place: SessionPlace) -> Option<u64> {
        match self.runs.get(&place.index) {
            Some(run) => *run.sequences.get(place.position as usize)?,
            None => self.singles.get(&place.index).filter(|_| place.position == 0).map(|(sequence, _)| *sequence),
        }
    }

    /// Records a message outside of a run, unless it contradicts an earlier one.
    pub fn record_single(&mut self, seen: Sighting) -> Result<(), Refusal> {
        self.check_index(&seen)?;
        self.singles.insert(seen.place.index, (seen.sequence, seen.megolm_hash));
        Ok(())
    }

    /// Records a message of a run of `count`, unless it contradicts an earlier one. Its position must be verified.
    pub fn record_in_run(&mut self, seen: Sighting, count: u32) -> Result<(), Refusal> {
        self.check_index(&seen)?;
        let new_run = || SeenRun { head_hash: seen.megolm_hash, sequences: vec![None; count as usize] };
        let sequences = &mut self.runs.entry(seen.place.index).or_insert_with(new_run).sequences;
        let position = seen.place.position as usize;

        let before = sequences[..position].iter().rev().flatten().next();
        let after = sequences[position + 1..].iter().flatten().next();
        let is_in_order =
            before.is_none_or(|before| *before < seen.sequence) && after.is_none_or(|after| *after > seen.sequence);
        if !is_in_order && !seen.is_ephemeral {
            return Err(Refusal::Forked);
        }
        sequences[position] = Some(seen.sequence);
        Ok(())
    }

    /// Fails if another Megolm message had the same index, or if this message is a replay.
    fn check_index(&self, seen: &Sighting) -> Result<(), Refusal> {
        let index = seen.place.index;
        let single_hash = self.singles.get(&index).map(|(_, hash)| *hash);
        let known_hash = single_hash.or_else(|| self.runs.get(&index).map(|run| run.head_hash));
        if known_hash.is_some_and(|hash| hash != seen.megolm_hash) {
            return Err(Refusal::Rollback);
        }
        seen.check_no_replay(self.sequence_of(seen.place))
    }
}
