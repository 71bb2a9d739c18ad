//! The handle through which one group reads and writes the shared write-ahead log.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use unibus_proto::id::GroupId;

use super::frame::{Record, Row};
use super::reader;
use super::shared::{Append, Group, Request, Shared, lock};
use super::{Done, Lineage, LogEntry};
use crate::env::Env;
use crate::types::{LogId, Vote};

/// Maximum payload bytes of one append. A frame stores its payload size in 32 bits.
const APPEND_BYTES_MAX: usize = 1 << 30;

/// A group's persistent Raft state: its vote, its commit index, and the bounds of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last saved Raft vote.
    pub vote: Option<Vote>,
    /// The commit index, as last saved.
    pub committed: Option<LogId>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The last entry; the last purged one if the log is empty.
    pub last: Option<LogId>,
}

/// A handle to one group's Raft log and vote in the shared write-ahead log. Clones share the state.
pub struct GroupLog<E: Env> {
    pub(super) shared: Arc<Shared<E>>,
    pub(super) group: Arc<Group>,
    pub(super) queue: mpsc::UnboundedSender<Request>,
}

impl<E: Env> Clone for GroupLog<E> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), group: self.group.clone(), queue: self.queue.clone() }
    }
}

impl<E: Env> std::fmt::Debug for GroupLog<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupLog").field("group", &self.group.id).finish_non_exhaustive()
    }
}

impl<E: Env> GroupLog<E> {
    /// Returns the id of the group.
    pub fn group(&self) -> GroupId {
        self.group.id
    }

    /// Returns the vote, the commit index and the bounds of the log, including changes that are not on disk yet.
    pub fn state(&self) -> LogState {
        let index = lock(&self.group.index);
        LogState { vote: index.vote, committed: index.committed, purged: index.purged(), last: index.last() }
    }

    /// Returns the record of which leader wrote which entries, for the entries that are still in the log.
    pub fn lineage(&self) -> Lineage {
        lock(&self.group.index).lineage()
    }

    /// Returns the highest index up to which entries are either synced to this node's disk or purged.
    pub fn flushed_index(&self) -> Option<u64> {
        lock(&self.group.index).flushed()
    }

    /// Returns how long the current write to the write-ahead log has been running, or zero if there is none.
    pub fn disk_waits(&self) -> Duration {
        self.shared.stats().in_flight.unwrap_or_default()
    }

    /// Adds entries. They can be read once this returns, and are on disk once `done` is called. Waits while
    /// too many bytes are queued for the disk. After an error, nothing was added and `done` is not called.
    pub async fn append(&self, entries: Vec<LogEntry>, done: Done) -> io::Result<()> {
        self.shared.check_not_failed()?;
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        if bytes > APPEND_BYTES_MAX {
            let what = format!("append of {bytes} bytes, expected at most {APPEND_BYTES_MAX}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        let share = bytes.min(self.shared.config.queue_bytes) as u32;
        let room = self.shared.queue_permits.clone().acquire_many_owned(share).await;
        let permit = room.map_err(|_| self.shared.closed_error())?;
        let mut index = lock(&self.group.index);
        check_consecutive_indexes(index.next(), &entries)?;
        let ticket = index.append(&entries);
        // Sent under the lock, since the queue must have the order of the log.
        self.send(Request::Append(Append { group: self.group.clone(), ticket, entries, done, permit }))
    }

    /// Saves the vote; durable when this returns.
    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.shared.check_not_failed()?;
        let (done, saved) = completion_channel();
        {
            let mut index = lock(&self.group.index);
            index.vote = Some(vote);
            self.send(Request::Record(Row::bare(self.group.id, Record::Vote(vote)), Some(done)))?;
        }
        self.wait_for_completion(saved).await
    }

    /// Saves the commit index lazily: it is written with the next frame, or once the WAL is idle.
    pub fn save_committed(&self, committed: LogId) -> io::Result<()> {
        self.shared.check_not_failed()?;
        {
            let mut index = lock(&self.group.index);
            index.committed = Some(committed);
            index.committed_is_news = true;
        }
        if self.shared.mark_commit_index_unsaved() { self.send(Request::Wake) } else { Ok(()) }
    }

    /// Removes the entries after `after`, or all entries if it is `None`. The change is queued, and is durable before
    /// any later request completes.
    pub fn truncate_after(&self, after: Option<LogId>) -> io::Result<()> {
        self.shared.check_not_failed()?;
        let mut index = lock(&self.group.index);
        index.truncate_after(after.map(|id| id.index));
        self.send(Request::Record(Row::bare(self.group.id, Record::Truncate(after)), None))
    }

    /// Removes the entries up to and including `id`, which may lie beyond the last entry. The change is queued, and is
    /// durable before any later request completes.
    pub fn purge(&self, id: LogId) -> io::Result<()> {
        self.shared.check_not_failed()?;
        let mut index = lock(&self.group.index);
        if index.has_purged(id) {
            return Ok(());
        }
        index.purge(id);
        self.send(Request::Record(Row::bare(self.group.id, Record::Purge(id)), None))
    }

    /// Aligns the log with a snapshot or checkpoint whose last entry is `base`, and which may come from another node.
    /// If the log neither contains `base` nor has purged it, all entries are removed, and the log continues after
    /// `base`.
    pub async fn begin_after(&self, base: Option<LogId>) -> io::Result<()> {
        let purged = self.state().purged;
        let Some(base) = base.filter(|base| !lock(&self.group.index).has_purged(*base)) else {
            return Ok(());
        };
        if self.key_log_ids(base.index, base.index) == [base] {
            return Ok(());
        }
        self.truncate_after(purged)?;
        self.purge(base)?;
        self.barrier().await
    }

    /// Returns once all requests so far are on disk.
    pub async fn barrier(&self) -> io::Result<()> {
        let (done, reached) = completion_channel();
        self.send(Request::Barrier(done))?;
        self.wait_for_completion(reached).await
    }

    /// Reads the entries in `range` that exist. Stops before their payloads exceed `bytes_max`, but returns at least
    /// the first entry.
    pub async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<LogEntry>> {
        loop {
            let (found, epoch) = {
                let index = lock(&self.group.index);
                (index.find(range.clone(), bytes_max), index.epoch())
            };
            let read = reader::load_payloads(&self.shared, self.group.id, found).await;
            // A purge may have recycled the file meanwhile, which makes the places stale.
            if read.is_ok() || lock(&self.group.index).epoch() == epoch {
                return read;
            }
        }
    }

    /// Returns the total payload size in bytes of the log entries after `index`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let found = lock(&self.group.index).find(index + 1..u64::MAX, u64::MAX);
        found.iter().map(|entry| u64::from(entry.place.length)).sum()
    }

    /// Returns the log id of each leader's last entry within the indexes `first..=last`.
    pub fn key_log_ids(&self, first: u64, last: u64) -> Vec<LogId> {
        lock(&self.group.index).key_log_ids(first, last)
    }

    fn send(&self, request: Request) -> io::Result<()> {
        self.queue.send(request).map_err(|_| self.shared.closed_error())
    }

    async fn wait_for_completion(&self, receiver: oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
        receiver.await.unwrap_or_else(|_| Err(self.shared.closed_error()))
    }
}

fn completion_channel() -> (Done, oneshot::Receiver<io::Result<()>>) {
    let (sender, receiver) = oneshot::channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}

fn check_consecutive_indexes(next: Option<u64>, entries: &[LogEntry]) -> io::Result<()> {
    let mut expected = next;
    for entry in entries {
        let index = entry.log_id.index;
        if expected.is_some_and(|expected| expected != index) {
            let what =
                format!("append of entry {index}, expected {}: the log must have no hole", expected.unwrap_or(0));
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        expected = Some(index + 1);
    }
    Ok(())
}
