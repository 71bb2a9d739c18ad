//! The in-memory index of a group's log: where each entry is on disk, which leader wrote it, and the payloads of the
//! newest entries.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::LogEntry;
use super::frame::Form;
use super::lineage::Lineage;
use crate::types::{LeaderId, LogId, Vote};

/// The location of an entry's payload in the WAL's files, with its length and checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOffset {
    /// Serial number of the WAL file that holds the payload, or 0 if the entry is not written yet.
    pub generation: u64,
    /// Offset from the start of the file.
    pub offset: u32,
    /// Size of the payload, in bytes.
    pub length: u32,
    /// Checksum of the payload.
    pub crc: u32,
    /// The kind of payload that the entry has.
    pub form: Form,
}

/// A log entry as the index knows it: its id, its location, and its payload if that is cached.
#[derive(Clone, Debug)]
pub struct Found {
    /// The entry's log id.
    pub log_id: LogId,
    /// The location of the entry's payload on disk.
    pub place: WalOffset,
    /// The entry's payload, if it is still in memory.
    pub payload: Option<Bytes>,
}

/// A range of consecutive log entries that one leader wrote.
#[derive(Clone, Copy, Debug)]
struct LeaderRun {
    first: u64,
    leader: LeaderId,
}

/// The index range of an append that is not on disk yet. Truncations shorten the range.
#[derive(Clone, Copy, Debug)]
struct PendingAppend {
    ticket: u64,
    first: u64,
    /// The index after the append's last entry. It is at or below `first` if all entries were truncated.
    end: u64,
}

/// The in-memory index of one group's log, with its vote and commit index. It includes changes that are not on disk
/// yet.
#[derive(Clone, Debug, Default)]
pub struct Index {
    /// The group's latest Raft vote.
    pub vote: Option<Vote>,
    /// The commit index.
    pub committed: Option<LogId>,
    /// True if `committed` has changed since it was last written to disk.
    pub committed_is_news: bool,
    /// The last purged entry.
    purged: Option<LogId>,
    /// Index of the first entry.
    first: u64,
    locations: VecDeque<WalOffset>,
    leader_runs: VecDeque<LeaderRun>,
    /// Payloads of the newest entries.
    cached_payloads: VecDeque<Bytes>,
    tail_bytes: usize,
    pending: VecDeque<PendingAppend>,
    last_ticket: u64,
    /// The index after the newest entry that is on disk.
    durable_end_index: u64,
    /// Number of truncations and purges so far. A change tells readers that entry locations which they looked up
    /// earlier may be stale.
    epoch: u64,
}

impl Index {
    /// Returns the index after the last entry.
    fn end(&self) -> u64 {
        self.first + self.locations.len() as u64
    }

    /// True if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.locations.is_empty()
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The last entry; the last purged one if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.end().checked_sub(1).and_then(|index| self.log_id(index)).or(self.purged)
    }

    /// Returns which leader wrote which entries of the log.
    pub fn lineage(&self) -> Lineage {
        let leader_runs = self.leader_runs.iter().map(|run| LogId { leader_id: run.leader, index: run.first });
        let purged = self.purged.filter(|purged| self.leader_runs.front().is_none_or(|run| run.first > purged.index));
        Lineage::new(purged.into_iter().chain(leader_runs).collect(), self.last().map_or(0, |last| last.index))
    }

    /// Returns the number of truncations and purges so far. If it changes, locations that were looked up earlier may be
    /// stale.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the highest index up to which entries are either on disk or purged.
    pub fn flushed(&self) -> Option<u64> {
        self.durable_end_index.checked_sub(1)
    }

    /// Total size of the payloads in memory.
    pub fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// Returns the file generation and offset of the oldest cached payload, if it is on disk and can therefore be
    /// evicted.
    pub fn oldest_evictable(&self) -> Option<(u64, u32)> {
        let place = self.locations.get((self.first_cached_index() - self.first) as usize)?;
        (self.first_cached_index() < self.durable_end_index).then_some((place.generation, place.offset))
    }

    fn first_cached_index(&self) -> u64 {
        self.end() - self.cached_payloads.len() as u64
    }

    /// Returns the index that the next appended entry must have, or `None` if the log is new and any index is allowed.
    pub fn next(&self) -> Option<u64> {
        if self.locations.is_empty() { self.purged.map(|id| id.index + 1) } else { Some(self.end()) }
    }

    /// The log id at `index`, if the entry exists.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        if !(self.first..self.end()).contains(&index) {
            return None;
        }
        let run = self.leader_runs.partition_point(|run| run.first <= index).checked_sub(1)?;
        Some(LogId { leader_id: self.leader_runs[run].leader, index })
    }

    /// Returns whether the entry `id` exists and its payload is stored at the file location `place`.
    pub fn has(&self, id: LogId, place: &WalOffset) -> bool {
        let found = id.index.checked_sub(self.first).and_then(|at| self.locations.get(at as usize));
        found == Some(place) && self.log_id(id.index) == Some(id)
    }

    /// Adds an entry's location at the end of the index, and records its leader if that has changed.
    fn push(&mut self, id: LogId, place: WalOffset) {
        if self.locations.is_empty() {
            self.first = id.index;
        }
        if self.leader_runs.back().is_none_or(|run| run.leader != id.leader_id) {
            self.leader_runs.push_back(LeaderRun { first: id.index, leader: id.leader_id });
        }
        self.locations.push_back(place);
    }

    /// Adds an entry that recovery found on disk.
    pub fn restore(&mut self, id: LogId, place: WalOffset) {
        self.push(id, place);
        self.durable_end_index = self.end();
    }

    /// Sets the last purged entry, as found during recovery. The log must be empty.
    pub fn restore_purged(&mut self, purged: Option<LogId>) {
        self.purged = purged;
        self.first = purged.map_or(0, |id| id.index + 1);
        self.durable_end_index = self.first;
    }

    /// Adds entries that are about to be written. Returns a serial number for this append, which the writer later
    /// passes to [`Self::written`].
    pub fn append(&mut self, entries: &[LogEntry]) -> u64 {
        for entry in entries {
            let (length, crc, form) = (entry.payload.len() as u32, entry.crc, entry.form);
            self.push(entry.log_id, WalOffset { generation: 0, offset: 0, length, crc, form });
            self.tail_bytes += entry.payload.len();
            self.cached_payloads.push_back(entry.payload.clone());
        }
        self.last_ticket += 1;
        let first = self.end() - entries.len() as u64;
        self.pending.push_back(PendingAppend { ticket: self.last_ticket, first, end: self.end() });
        self.last_ticket
    }

    /// Records that the append with the serial number `ticket` is on disk. Its payloads lie one after another in the
    /// file `generation`, starting at `offset`.
    pub fn written(&mut self, ticket: u64, entries: &[LogEntry], generation: u64, offset: u64) {
        let Some(pending) = self.pending.front().copied().filter(|pending| pending.ticket == ticket) else { return };
        self.pending.pop_front();
        let mut offset = offset;
        for (index, entry) in (pending.first..pending.end).zip(entries) {
            let place = index.checked_sub(self.first).and_then(|at| self.locations.get_mut(at as usize));
            if let Some(place) = place {
                place.generation = generation;
                place.offset = u32::try_from(offset).expect("files are smaller than 4 GiB");
            }
            offset += entry.payload.len() as u64;
        }
        if pending.end > pending.first {
            self.durable_end_index = self.durable_end_index.max(pending.end);
        }
    }

    /// Removes the entries after `after`; `None` removes all.
    pub fn truncate_after(&mut self, after: Option<u64>) {
        let end = after.map_or(0, |index| index.saturating_add(1));
        let keep = end.saturating_sub(self.first).min(self.locations.len() as u64) as usize;
        let cut = self.locations.len() - keep;
        self.locations.truncate(keep);
        for _ in 0..cut.min(self.cached_payloads.len()) {
            self.tail_bytes -= self.cached_payloads.pop_back().map_or(0, |payload| payload.len());
        }
        while self.leader_runs.back().is_some_and(|run| run.first >= end) {
            self.leader_runs.pop_back();
        }
        for pending in &mut self.pending {
            pending.end = pending.end.min(end);
        }
        let floor = self.purged.map_or(0, |id| id.index + 1);
        self.durable_end_index = self.durable_end_index.min(end.max(floor));
        self.epoch += 1;
    }

    /// Returns whether the log has been purged up to or beyond the entry `id`. Returns false if the last purged entry
    /// has the same index but another leader, which can happen after the repair of a damaged entry that was never
    /// committed.
    pub fn has_purged(&self, id: LogId) -> bool {
        self.purged.is_some_and(|purged| purged.index > id.index || purged == id)
    }

    /// Removes the entries up to `id`, which may lie beyond the last one.
    pub fn purge(&mut self, id: LogId) {
        if self.has_purged(id) {
            return;
        }
        let first = id.index + 1;
        let gone = first.saturating_sub(self.first).min(self.locations.len() as u64) as usize;
        for _ in 0..gone {
            if self.cached_payloads.len() == self.locations.len() {
                self.tail_bytes -= self.cached_payloads.pop_front().map_or(0, |payload| payload.len());
            }
            self.locations.pop_front();
        }
        self.first = if self.locations.is_empty() { first } else { self.first + gone as u64 };
        while self.leader_runs.get(1).is_some_and(|run| run.first <= self.first) || self.locations.is_empty() {
            if self.leader_runs.pop_front().is_none() {
                break;
            }
        }
        self.purged = Some(id);
        self.durable_end_index = self.durable_end_index.max(first);
        self.epoch += 1;
    }

    /// Drops the oldest payloads that are also on disk, until at least `enough` bytes are freed. Returns the
    /// freed bytes.
    pub fn evict(&mut self, enough: usize) -> usize {
        let before = self.tail_bytes;
        while before - self.tail_bytes < enough && self.first_cached_index() < self.durable_end_index {
            let Some(payload) = self.cached_payloads.pop_front() else { break };
            self.tail_bytes -= payload.len();
        }
        before - self.tail_bytes
    }

    /// Looks up the entries in `range` that exist. Stops before their payloads exceed `bytes_max`, but returns at least
    /// the first entry.
    pub fn find(&self, range: Range<u64>, bytes_max: u64) -> Vec<Found> {
        let range = range.start.max(self.first)..range.end.min(self.end());
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut run = self.leader_runs.partition_point(|run| run.first <= range.start).saturating_sub(1);
        for index in range {
            while self.leader_runs.get(run + 1).is_some_and(|next| next.first <= index) {
                run += 1;
            }
            let place = self.locations[(index - self.first) as usize];
            bytes += u64::from(place.length);
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            let payload =
                index.checked_sub(self.first_cached_index()).map(|at| self.cached_payloads[at as usize].clone());
            found.push(Found { log_id: LogId { leader_id: self.leader_runs[run].leader, index }, place, payload });
        }
        found
    }

    /// Returns the log id of each leader's last entry within the indexes `first..=last`, from which openraft builds its
    /// own index of the log. (The documentation of `get_key_log_ids` asks for the first entry, but openraft's code and
    /// test suite expect the last.)
    pub fn key_log_ids(&self, first: u64, last: u64) -> Vec<LogId> {
        let (first, end) = (first.max(self.first), last.saturating_add(1).min(self.end()));
        let ends = self.leader_runs.iter().skip(1).map(|run| run.first).chain([self.end()]);
        let ends = ends.filter(|run_end| *run_end > first && *run_end < end).chain([end]);
        ends.filter(|end| *end > first).filter_map(|end| self.log_id(end - 1)).collect()
    }
}

#[cfg(test)]
#[path = "index_tests.rs"]
mod tests;
