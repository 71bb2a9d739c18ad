//! The in-memory index of a group's log: the place of each entry, the leaders, and the payloads of the newest
//! entries.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::LogEntry;
use super::frame::Form;
use super::lineage::Lineage;
use crate::types::{LeaderId, LogId, Vote};

/// The place of an entry on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOffset {
    /// Generation of the file; 0 while the entry is not written.
    pub generation: u64,
    /// Offset from the start of the file.
    pub offset: u32,
    /// Size of the payload, in bytes.
    pub length: u32,
    /// Checksum of the payload.
    pub crc: u32,
    /// The meaning of the payload.
    pub form: Form,
}

/// An entry that a read has found in the index.
#[derive(Clone, Debug)]
pub struct Found {
    /// Its log id.
    pub log_id: LogId,
    /// Its place on disk.
    pub place: WalOffset,
    /// Its payload, if that is in memory.
    pub payload: Option<Bytes>,
}

/// Consecutive entries of one leader.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u64,
    leader: LeaderId,
}

/// An append that is not on disk yet, without entries that were truncated since.
#[derive(Clone, Copy, Debug)]
struct Pending {
    ticket: u64,
    first: u64,
    /// One past its last entry; at or below `first` if all of them were truncated.
    end: u64,
}

/// The log and hard state of a group, including requests that are not written yet.
#[derive(Clone, Debug, Default)]
pub struct Index {
    /// The vote.
    pub vote: Option<Vote>,
    /// The commit index.
    pub committed: Option<LogId>,
    /// True if `committed` is newer than the written value.
    pub committed_is_news: bool,
    /// The last purged entry.
    purged: Option<LogId>,
    /// Index of the first entry.
    first: u64,
    places: VecDeque<WalOffset>,
    runs: VecDeque<Run>,
    /// Payloads of the newest entries.
    tail: VecDeque<Bytes>,
    tail_bytes: usize,
    pending: VecDeque<Pending>,
    tickets: u64,
    /// One past the newest entry that is on disk.
    flushed_end: u64,
    /// Number of truncations and purges.
    epoch: u64,
}

impl Index {
    /// One past the last entry.
    fn end(&self) -> u64 {
        self.first + self.places.len() as u64
    }

    /// True if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The last entry; the last purged one if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.end().checked_sub(1).and_then(|index| self.log_id(index)).or(self.purged)
    }

    /// The leaders who wrote the log.
    pub fn lineage(&self) -> Lineage {
        let runs = self.runs.iter().map(|run| LogId { leader_id: run.leader, index: run.first });
        let purged = self.purged.filter(|purged| self.runs.front().is_none_or(|run| run.first > purged.index));
        Lineage::new(purged.into_iter().chain(runs).collect(), self.last().map_or(0, |last| last.index))
    }

    /// Number of truncations and purges. Places that were looked up before one of them may be stale.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The newest entry that is on disk, or that a purge has made unnecessary.
    pub fn flushed(&self) -> Option<u64> {
        self.flushed_end.checked_sub(1)
    }

    /// Total size of the payloads in memory.
    pub fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// File and offset of the oldest payload that may leave memory because it is on disk too.
    pub fn oldest_evictable(&self) -> Option<(u64, u32)> {
        let place = self.places.get((self.tail_first() - self.first) as usize)?;
        (self.tail_first() < self.flushed_end).then_some((place.generation, place.offset))
    }

    fn tail_first(&self) -> u64 {
        self.end() - self.tail.len() as u64
    }

    /// The index of the next entry; `None` if any is allowed, because there never was one.
    pub fn next(&self) -> Option<u64> {
        if self.places.is_empty() { self.purged.map(|id| id.index + 1) } else { Some(self.end()) }
    }

    /// The log id at `index`, if the entry exists.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        if !(self.first..self.end()).contains(&index) {
            return None;
        }
        let run = self.runs.partition_point(|run| run.first <= index).checked_sub(1)?;
        Some(LogId { leader_id: self.runs[run].leader, index })
    }

    /// True if the entry `id` exists and lies at `place`.
    pub fn has(&self, id: LogId, place: &WalOffset) -> bool {
        let found = id.index.checked_sub(self.first).and_then(|at| self.places.get(at as usize));
        found == Some(place) && self.log_id(id.index) == Some(id)
    }

    /// Adds an entry at the end.
    fn push(&mut self, id: LogId, place: WalOffset) {
        if self.places.is_empty() {
            self.first = id.index;
        }
        if self.runs.back().is_none_or(|run| run.leader != id.leader_id) {
            self.runs.push_back(Run { first: id.index, leader: id.leader_id });
        }
        self.places.push_back(place);
    }

    /// Adds an entry that recovery found on disk.
    pub fn restore(&mut self, id: LogId, place: WalOffset) {
        self.push(id, place);
        self.flushed_end = self.end();
    }

    /// Sets the purge position that recovery found. The log must be empty.
    pub fn restore_purged(&mut self, purged: Option<LogId>) {
        self.purged = purged;
        self.first = purged.map_or(0, |id| id.index + 1);
        self.flushed_end = self.first;
    }

    /// Adds entries that are about to be written. Returns the ticket for [`Self::written`].
    pub fn append(&mut self, entries: &[LogEntry]) -> u64 {
        for entry in entries {
            let (length, crc, form) = (entry.payload.len() as u32, entry.crc, entry.form);
            self.push(entry.log_id, WalOffset { generation: 0, offset: 0, length, crc, form });
            self.tail_bytes += entry.payload.len();
            self.tail.push_back(entry.payload.clone());
        }
        self.tickets += 1;
        let first = self.end() - entries.len() as u64;
        self.pending.push_back(Pending { ticket: self.tickets, first, end: self.end() });
        self.tickets
    }

    /// Notes that the append with this ticket is on disk, with its payloads in sequence from `offset` on.
    pub fn written(&mut self, ticket: u64, entries: &[LogEntry], generation: u64, offset: u64) {
        let Some(pending) = self.pending.front().copied().filter(|pending| pending.ticket == ticket) else { return };
        self.pending.pop_front();
        let mut offset = offset;
        for (index, entry) in (pending.first..pending.end).zip(entries) {
            let place = index.checked_sub(self.first).and_then(|at| self.places.get_mut(at as usize));
            if let Some(place) = place {
                place.generation = generation;
                place.offset = u32::try_from(offset).expect("files are smaller than 4 GiB");
            }
            offset += entry.payload.len() as u64;
        }
        if pending.end > pending.first {
            self.flushed_end = self.flushed_end.max(pending.end);
        }
    }

    /// Removes the entries after `after`; `None` removes all.
    pub fn truncate_after(&mut self, after: Option<u64>) {
        let end = after.map_or(0, |index| index.saturating_add(1));
        let keep = end.saturating_sub(self.first).min(self.places.len() as u64) as usize;
        let cut = self.places.len() - keep;
        self.places.truncate(keep);
        for _ in 0..cut.min(self.tail.len()) {
            self.tail_bytes -= self.tail.pop_back().map_or(0, |payload| payload.len());
        }
        while self.runs.back().is_some_and(|run| run.first >= end) {
            self.runs.pop_back();
        }
        for pending in &mut self.pending {
            pending.end = pending.end.min(end);
        }
        let floor = self.purged.map_or(0, |id| id.index + 1);
        self.flushed_end = self.flushed_end.min(end.max(floor));
        self.epoch += 1;
    }

    /// True if the log begins after `id` or later. The repair of a damaged entry that was never committed can leave
    /// another leader's entry at the index of `id`, and that does not count.
    pub fn has_purged(&self, id: LogId) -> bool {
        self.purged.is_some_and(|purged| purged.index > id.index || purged == id)
    }

    /// Removes the entries up to `id`, which may lie beyond the last one.
    pub fn purge(&mut self, id: LogId) {
        if self.has_purged(id) {
            return;
        }
        let first = id.index + 1;
        let gone = first.saturating_sub(self.first).min(self.places.len() as u64) as usize;
        for _ in 0..gone {
            if self.tail.len() == self.places.len() {
                self.tail_bytes -= self.tail.pop_front().map_or(0, |payload| payload.len());
            }
            self.places.pop_front();
        }
        self.first = if self.places.is_empty() { first } else { self.first + gone as u64 };
        while self.runs.get(1).is_some_and(|run| run.first <= self.first) || self.places.is_empty() {
            if self.runs.pop_front().is_none() {
                break;
            }
        }
        self.purged = Some(id);
        self.flushed_end = self.flushed_end.max(first);
        self.epoch += 1;
    }

    /// Drops the oldest payloads that are also on disk, until at least `enough` bytes are freed. Returns the
    /// freed bytes.
    pub fn evict(&mut self, enough: usize) -> usize {
        let before = self.tail_bytes;
        while before - self.tail_bytes < enough && self.tail_first() < self.flushed_end {
            let Some(payload) = self.tail.pop_front() else { break };
            self.tail_bytes -= payload.len();
        }
        before - self.tail_bytes
    }

    /// Finds the existing entries of `range` until their payloads exceed `bytes_max`, but at least the first
    /// one.
    pub fn find(&self, range: Range<u64>, bytes_max: u64) -> Vec<Found> {
        let range = range.start.max(self.first)..range.end.min(self.end());
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut run = self.runs.partition_point(|run| run.first <= range.start).saturating_sub(1);
        for index in range {
            while self.runs.get(run + 1).is_some_and(|next| next.first <= index) {
                run += 1;
            }
            let place = self.places[(index - self.first) as usize];
            bytes += u64::from(place.length);
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            let payload = index.checked_sub(self.tail_first()).map(|at| self.tail[at as usize].clone());
            found.push(Found { log_id: LogId { leader_id: self.runs[run].leader, index }, place, payload });
        }
        found
    }

    /// The last entry of each leader between `first` and `last`, from which openraft builds its own index of
    /// the log. (The documentation of `get_key_log_ids` says the first entry, but openraft's code and test
    /// suite expect the last.)
    pub fn key_log_ids(&self, first: u64, last: u64) -> Vec<LogId> {
        let (first, end) = (first.max(self.first), last.saturating_add(1).min(self.end()));
        let ends = self.runs.iter().skip(1).map(|run| run.first).chain([self.end()]);
        let ends = ends.filter(|run_end| *run_end > first && *run_end < end).chain([end]);
        ends.filter(|end| *end > first).filter_map(|end| self.log_id(end - 1)).collect()
    }
}

#[cfg(test)]
#[path = "index_tests.rs"]
mod tests;
