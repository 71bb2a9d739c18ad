//! The part of a history that a backup has.

use super::registers::{Registers, Write};
use super::removals::Removals;
use super::{History, Outcome, Publish};

impl History {
    /// The history of a cluster that was restored from a backup begun at `cut`. What was answered later may be in the
    /// backup or not, like anything without an answer. Keys that were taken stay taken.
    #[must_use]
    pub fn known_at(&self, cut: u64) -> Self {
        let publish = |publish: &Publish| match publish.outcome {
            Outcome::Acked { at, .. } if at >= cut => Publish { outcome: Outcome::Unknown, ..publish.clone() },
            _ => publish.clone(),
        };
        let write = |write: &Write| Write { acked: write.acked.filter(|at| *at < cut), ..*write };
        let deleted = self.removals.deleted.iter().filter(|deleted| deleted.at < cut).cloned();
        Self {
            publishes: self.publishes.iter().map(publish).collect(),
            taken_keys: self.taken_keys.clone(),
            ack_begun: self.ack_begun.clone(),
            work_done: self.work_done.iter().copied().filter(|(_, at)| *at < cut).collect(),
            registers: Registers { writes: self.registers.writes.iter().map(write).collect(), reads: Vec::new() },
            removals: Removals { deleted: deleted.collect(), ..Removals::default() },
            ..Self::default()
        }
    }
}
