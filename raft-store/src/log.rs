//! Implements openraft's log storage on a group's part of the write-ahead log (WAL).
//!
//! Truncations and purges are queued in order, and return without waiting for the disk. Entries are readable at once,
//! and are acknowledged after their sync. Only saving a vote waits for the sync. openraft limits reads by entries and
//! never by bytes, so this module limits the bytes of a request to a follower. A batch for `apply` is read whole,
//! because openraft collects all of it before it applies the first entry.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use prost::Message;

use crate::codec;
use crate::env::Env;
use crate::types::{Entry, LogId, Payload, Proposal, TypeConfig, Vote};
use crate::wal::{Form, GroupLog, LogEntry};

/// Maximum payload bytes of the entries that are read for one request to a follower.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// A group's Raft log, as openraft's log storage. Clones share the log.
#[derive(Debug)]
pub struct LogStore<E: Env>(GroupLog<E>);

impl<E: Env> Clone for LogStore<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<E: Env> LogStore<E> {
    /// Creates the log storage on a group's part of the write-ahead log.
    pub fn new(log: GroupLog<E>) -> Self {
        Self(log)
    }

    /// Returns the group's handle to the write-ahead log.
    pub fn wal(&self) -> &GroupLog<E> {
        &self.0
    }

    async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        self.0.read(range, bytes_max).await?.into_iter().map(from_wal_entry).collect()
    }
}

/// Converts a log entry to its form in the WAL. The proposal's bytes are shared, not copied.
pub(crate) fn to_wal_entry(entry: Entry) -> LogEntry {
    let (form, payload) = match entry.payload {
        Payload::Normal(Proposal(bytes)) => (Form::Normal, bytes),
        Payload::Blank => (Form::Blank, Bytes::new()),
        Payload::Membership(membership) => {
            (Form::Membership, codec::encode_membership(&membership).encode_to_vec().into())
        }
    };
    LogEntry::new(entry.log_id, form, payload)
}

fn from_wal_entry(entry: LogEntry) -> io::Result<Entry> {
    let payload = match entry.form {
        Form::Normal => Payload::Normal(Proposal(entry.payload)),
        Form::Blank => Payload::Blank,
        Form::Membership => {
            let message = codec::decode_message(entry.payload, "membership entry");
            let membership = message.and_then(|message| codec::decode_membership(&message));
            Payload::Membership(membership.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?)
        }
    };
    Ok(Entry { log_id: entry.log_id, payload })
}

fn to_half_open_range(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl<E: Env> RaftLogReader<TypeConfig<E>> for LogStore<E> {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(to_half_open_range(range), u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.read(start..end, REQUEST_BYTES_MAX).await?;
        // openraft purges no entry that a stream may still read, but takes the first one for the entry at `start`.
        // If that entry is ever missing, no answer meets the trait's contract: an error would stop the group, and later
        // entries would leave a hole in the follower's log. openraft logs an empty answer, and sends a heartbeat.
        let is_purged = entries.first().is_some_and(|first| first.log_id.index != start);
        Ok(if is_purged { Vec::new() } else { entries })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.state().vote)
    }

    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        Ok(self.0.key_log_ids(range.start().index, range.end().index))
    }
}

impl<E: Env> RaftLogStorage<TypeConfig<E>> for LogStore<E> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig<E>>> {
        let state = self.0.state();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.save_vote(*vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        committed.map_or(Ok(()), |committed| self.0.save_committed(committed))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.state().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig<E>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(to_wal_entry).collect();
        self.0.append(entries, Box::new(move |result| callback.io_completed(result))).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.0.truncate_after(last_log_id)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.0.purge(log_id)
    }
}
