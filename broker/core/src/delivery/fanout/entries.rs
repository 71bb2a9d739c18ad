//! Chunks of a room's timeline entries, which are encoded once and shared by all its subscribers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use unibus_machine::StoredDelivery;
use unibus_proto::delivery::{ChunkWriter, cut_chunk, expires_ms, shown_bytes};
use unibus_proto::id::RoomId;

use super::Returnable;

/// Maximum size of one chunk of entries in bytes, unless a single entry is larger.
pub const CHUNK_BYTES: usize = 256 << 10;

/// Consecutive timeline entries of one room. Cheap to clone. The bytes are a copy, because a reference to the whole
/// Raft log entry would let a slow subscriber of a quiet room keep the bodies of all other rooms in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entries {
    /// The room to which the entries belong.
    pub room: RoomId,
    /// Sequence of the first entry.
    pub first: u64,
    /// Number of sequences that the entries take; at least one.
    pub count: u64,
    /// True if an entry may be the record of a run.
    pub has_runs: bool,
    /// The entries, encoded as a chunk of a `DeliveryBatch`.
    pub bytes: Bytes,
    /// Time since boot at which this node learned that the entries were committed; `None` if they were read from the
    /// segment files.
    pub committed: Option<Duration>,
    /// The time at which the first of these messages expires, in Unix milliseconds on the clock of the Raft log; 0 if
    /// no message has a time to live.
    pub expires_ms: u64,
}

impl Entries {
    /// Returns the sequence number that follows the last of these entries.
    pub fn end(&self) -> u64 {
        self.first + self.count
    }

    /// Returns the entries with sequence numbers from `from` (inclusive) to `end` (exclusive); `None` if there are
    /// none.
    pub fn within(&self, from: u64, end: u64) -> Option<Self> {
        let (first, end) = (self.first.max(from), self.end().min(end));
        if first >= end {
            return None;
        }
        let bytes = match end - first == self.count {
            true => self.bytes.clone(),
            false => cut_chunk(&self.bytes, self.first, first..end).expect("this process joined them"),
        };
        Some(Self { first, count: end - first, bytes, ..*self })
    }
}

/// Messages of one ephemeral room that are sent together. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Burst {
    /// The room to which the messages were published.
    pub room: RoomId,
    /// Number of messages; at least one.
    pub count: u32,
    /// The messages, encoded as a chunk of a `DeliveryBatch`.
    pub bytes: Bytes,
    /// Set if the only message is a direct question that goes back to its requester unless it is delivered.
    pub returnable: Option<Arc<Returnable>>,
}

impl Burst {
    /// Creates a burst whose messages are simply lost if they reach nobody.
    pub fn new(room: RoomId, count: u32, bytes: Bytes) -> Self {
        Self { room, count, bytes, returnable: None }
    }
}

/// Combines consecutive timeline entries of one room into chunks of [`Entries`].
#[derive(Debug, Default)]
pub struct Joiner<'a> {
    room: RoomId,
    pending_deliveries: Vec<&'a StoredDelivery>,
    bytes: usize,
    committed: Option<Duration>,
}

impl<'a> Joiner<'a> {
    /// Creates a joiner for entries that have just been committed. `now` is the time since boot.
    pub fn of_committed(now: Duration) -> Self {
        Self { committed: Some(now), ..Self::default() }
    }

    /// Adds an entry to the current chunk. If the entry cannot extend that chunk, it starts a new one, and the finished
    /// chunk is returned.
    pub fn add(&mut self, room: RoomId, delivery: &'a StoredDelivery) -> Option<Entries> {
        let bytes = shown_bytes(&delivery.bytes);
        let follows = self.pending_deliveries.last().is_some_and(|last| last.sequences().end == delivery.sequence.0);
        let before = match follows && room == self.room && self.bytes + bytes <= CHUNK_BYTES {
            true => None,
            false => self.finish(),
        };
        self.room = room;
        self.bytes += bytes;
        self.pending_deliveries.push(delivery);
        before
    }

    /// Finishes and returns the current chunk; `None` if it is empty.
    pub fn finish(&mut self) -> Option<Entries> {
        let first = self.pending_deliveries.first()?.sequence.0;
        let mut chunk = ChunkWriter::with_capacity(std::mem::take(&mut self.bytes));
        let count = self.pending_deliveries.last()?.sequences().end - first;
        let has_runs = self.pending_deliveries.iter().any(|delivery| delivery.is_run());
        let expires_ms =
            self.pending_deliveries.iter().map(|delivery| expires_ms(&delivery.bytes)).filter(|ms| *ms > 0).min();
        self.pending_deliveries.drain(..).for_each(|delivery| chunk.push(&delivery.bytes));
        let (bytes, expires_ms) = (chunk.finish(), expires_ms.unwrap_or(0));
        Some(Entries { room: self.room, first, count, has_runs, bytes, committed: self.committed, expires_ms })
    }

    /// Combines entries that were read from one room into as few chunks as possible.
    pub fn join(room: RoomId, deliveries: &'a [StoredDelivery]) -> Vec<Entries> {
        let mut joiner = Self::default();
        let mut joined: Vec<_> = deliveries.iter().filter_map(|delivery| joiner.add(room, delivery)).collect();
        joined.extend(joiner.finish());
        joined
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::delivery::entry_bytes;
    use unibus_proto::position::Sequence;

    use super::*;

    const ROOM: RoomId = RoomId([1; 16]);

    fn deliveries(first: u64, sizes: &[usize]) -> Vec<StoredDelivery> {
        let delivery = |(n, &size): (u64, &usize)| StoredDelivery {
            sequence: Sequence(first + n),
            at_ms: 1,
            bytes: vec![n as u8; size].into(),
        };
        (0..).zip(sizes).map(delivery).collect()
    }

    #[test]
    fn chunks_hold_everything_once_and_are_of_bounded_size() {
        let sizes = [10, CHUNK_BYTES - 100, 10, CHUNK_BYTES - 20, 10, 1 << 20, 1];
        let joined = Joiner::join(ROOM, &deliveries(5, &sizes)).into_iter();
        let joined: Vec<_> = joined.map(|entries| (entries.first, entries.count, entries.bytes.len())).collect();
        let size = |length: usize| entry_bytes(length);
        let first: usize = sizes[..3].iter().copied().map(size).sum();
        let second: usize = sizes[3..5].iter().copied().map(size).sum();
        assert_eq!(joined, [(5, 3, first), (8, 2, second), (10, 1, size(1 << 20)), (11, 1, size(1))]);
        assert!(Joiner::join(ROOM, &[]).is_empty());
    }

    #[test]
    fn only_what_follows_in_the_same_room_is_joined() {
        let (first, gap) = (deliveries(1, &[1, 2]), deliveries(9, &[3]));
        let mut joiner = Joiner::default();
        assert_eq!(joiner.add(ROOM, &first[0]), None);
        assert_eq!(joiner.add(ROOM, &first[1]), None);
        assert_eq!(joiner.add(ROOM, &gap[0]).map(|entries| (entries.first, entries.count)), Some((1, 2)));
        let other = joiner.add(RoomId([2; 16]), &gap[0]).expect("another room");
        assert_eq!((other.room, other.first, other.end()), (ROOM, 9, 10));
        assert_eq!(joiner.finish().expect("one waits").room, RoomId([2; 16]));
        assert_eq!(joiner.finish(), None);
    }

    #[test]
    fn a_part_is_what_lies_within() {
        let all = Joiner::join(ROOM, &deliveries(5, &[1, 200, 3])).remove(0);
        assert_eq!(all.within(0, u64::MAX), Some(all.clone()));
        assert_eq!(all.within(8, u64::MAX), None);
        assert_eq!(all.within(0, 5), None);
        let middle = all.within(6, 7).expect("one lies within");
        assert_eq!((middle.first, middle.count, middle.bytes.len()), (6, 1, entry_bytes(200)));
        assert_eq!(middle.within(6, 7), Some(middle.clone()));
    }
}
