//! The gate's on-disk record of idempotency keys, for keys that the nodes may forget within a day.
//!
//! A key is recorded before its message is published, and the message's sequence number is added afterwards. A restore
//! of the cluster invalidates all records, because it may have lost their messages.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redb::{
    Database, DatabaseError, Durability, ReadableDatabase, TableDefinition, TableError, TableHandle, WriteTransaction,
};
use ring::digest::{Context, SHA256};
use tokio::sync::oneshot;
use unibus_client::{Ack, ErrorCode, Message};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;

use super::key_file::ReopeningDatabase;
use super::writer::Published;
use crate::base::exit::{Failure, Result};

const DAY_MS: u64 = 24 * 3_600_000;

/// The gate's database of the idempotency keys that were used in the last day.
#[derive(Clone)]
pub struct IdempotencyKeys {
    file: Arc<ReopeningDatabase>,
    /// The writes that wait for the next transaction, so that concurrent requests share one fsync.
    waiting: Arc<Mutex<Vec<PendingWrite>>>,
}

struct PendingWrite {
    key: KeyId,
    used: KeyRecord,
    needs_sync: bool,
    written: oneshot::Sender<std::result::Result<(), String>>,
}

/// The record of an idempotency key that has been used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRecord {
    /// The sequence number of the first message that was published with this idempotency key. It is 0 until the publish
    /// is confirmed.
    pub first: u64,
    /// The sequence number of the last message that was published with this idempotency key. Until the publish is
    /// confirmed, it has no meaning.
    pub last: u64,
    /// The time at which the first message was stored, in milliseconds since the Unix epoch. Until the publish is
    /// confirmed, it is the time at which the idempotency key was recorded.
    pub time_ms: u64,
    /// A hash of the messages' headers and bodies. It is 0 for a file, and in an encrypted room.
    pub digest: u64,
}

/// The hash under which the database stores an idempotency key of a room.
pub type KeyId = u128;

/// Returns the database key for the idempotency key `name` in `room`. The hash includes `history`, the id of the
/// cluster's latest restore, so keys from before a restore are not found again.
pub fn hash_idempotency_key(room: RoomId, history: u64, name: &str) -> KeyId {
    let history = if history == 0 { Vec::new() } else { history.to_be_bytes().into() };
    let hash = sha256(&[&room.0[..], &history, name.as_bytes()].concat());
    KeyId::from_be_bytes(*hash.first_chunk().expect("a hash is longer"))
}

/// Returns a nonzero hash of the headers and bodies of `messages`.
pub fn digest_messages(messages: &[Message]) -> u64 {
    let mut hash = Context::new(&SHA256);
    let mut add = |part: &[u8]| {
        hash.update(&(part.len() as u64).to_be_bytes());
        hash.update(part);
    };
    for message in messages {
        for header in &message.headers {
            add(header.name.as_bytes());
            add(header.value.as_bytes());
        }
        add(&[]);
        add(&message.body);
    }
    // 0 stands for no digest.
    u64::from_be_bytes(*hash.finish().as_ref().first_chunk().expect("a hash is longer")).max(1)
}

impl KeyRecord {
    /// Creates the record for an idempotency key whose messages have been stored.
    pub fn of(Published { first, last, .. }: &Published, digest: u64) -> Self {
        Self { first: first.sequence.0, last: last.sequence.0, time_ms: first.time_ms, digest }
    }

    /// Rebuilds the acknowledgements of the messages that were published with this idempotency key, marked as
    /// duplicates. `None` if that publish was never confirmed.
    pub fn published(&self) -> Option<Published> {
        let ack = |sequence| Ack {
            sequence: Sequence(sequence),
            duplicate: true,
            time_ms: self.time_ms,
            voters: 0,
            sent_to: None,
            delayed: None,
        };
        (self.first > 0).then(|| Published {
            first: ack(self.first),
            last: ack(self.last),
            content: None,
            keeps_first: false,
        })
    }
}

/// Returns the definition of the table that holds the idempotency keys of one day.
fn table_for_day(day: &str) -> TableDefinition<'_, KeyId, (u64, u64, u64, u64)> {
    TableDefinition::new(day)
}

fn database_error(error: impl std::fmt::Display) -> Failure {
    let message = format!("the gate cannot use its file of idempotency keys: {error}");
    Failure::of_code(ErrorCode::Overloaded, message).remedy("free space on the gate's disk")
}

impl IdempotencyKeys {
    /// Opens the file, or creates it. Fails if another gate has it open.
    pub fn open(path: &Path) -> std::result::Result<Self, DatabaseError> {
        Ok(Self { file: Arc::new(ReopeningDatabase::open(path)?), waiting: Arc::default() })
    }

    /// Looks up a key that was used within the last day.
    pub fn find(&self, key: KeyId, now_ms: u64) -> Result<Option<KeyRecord>> {
        let used = self.file.run(|database| read_key_record(database, key, now_ms / DAY_MS)).map_err(database_error)?;
        Ok(used.filter(|used| used.time_ms + DAY_MS > now_ms))
    }

    /// Records the use of an idempotency key. The record of an unconfirmed publish is synced to disk before this
    /// returns. The record of a confirmed one is synced with a later write, because the nodes can also report its
    /// result.
    pub async fn record(&self, key: KeyId, used: KeyRecord, now_ms: u64) -> Result<()> {
        self.queue_and_write_record(key, used, used.first == 0, now_ms).await
    }

    /// Records the use of an idempotency key, and always syncs it to disk before returning.
    pub async fn record_durably(&self, key: KeyId, used: KeyRecord, now_ms: u64) -> Result<()> {
        self.queue_and_write_record(key, used, true, now_ms).await
    }

    async fn queue_and_write_record(&self, key: KeyId, used: KeyRecord, needs_sync: bool, now_ms: u64) -> Result<()> {
        let (written, result) = oneshot::channel();
        self.waiting.lock().push(PendingWrite { key, used, needs_sync, written });
        let keys = self.clone();
        let writing = tokio::task::spawn_blocking(move || keys.flush_pending_writes(now_ms / DAY_MS));
        writing.await.map_err(database_error)?;
        result.await.map_err(database_error)?.map_err(database_error)
    }

    fn flush_pending_writes(&self, day: u64) {
        let take_waiting = || std::mem::take(&mut *self.waiting.lock());
        let mut taken = None;
        let result = self.file.run(|database| {
            // This waits for the running transaction, while more notes arrive.
            let change = database.begin_write()?;
            let notes = taken.insert(take_waiting());
            if notes.is_empty() { Ok(()) } else { write_key_records(change, notes, day) }
        });

        for note in taken.unwrap_or_else(take_waiting) {
            note.written.send(result.clone()).ok();
        }
    }
}

/// Looks up the latest record of `key` in today's and yesterday's tables.
fn read_key_record(database: &Database, key: KeyId, today: u64) -> std::result::Result<Option<KeyRecord>, redb::Error> {
    let read = database.begin_read()?;
    for day in [today, today.saturating_sub(1)] {
        let found = match read.open_table(table_for_day(&day.to_string())) {
            Err(TableError::TableDoesNotExist(_)) => None,
            opened => opened?.get(key)?,
        };
        if let Some(found) = found {
            let (first, last, time_ms, digest) = found.value();
            return Ok(Some(KeyRecord { first, last, time_ms, digest }));
        }
    }
    Ok(None)
}

fn write_key_records(
    mut change: WriteTransaction,
    notes: &[PendingWrite],
    day: u64,
) -> std::result::Result<(), redb::Error> {
    let needs_sync = notes.iter().any(|note| note.needs_sync);
    if !needs_sync {
        change.set_durability(Durability::None)?;
    }
    // A gate that was killed must not read the whole file before it starts.
    change.set_quick_repair(needs_sync);
    let is_over = |name: &str| name.parse::<u64>().is_ok_and(|its| its + 1 < day);
    let over: Vec<_> = change.list_tables()?.filter(|table| is_over(table.name())).collect();
    for table in over {
        change.delete_table(table)?;
    }
    let mut today = change.open_table(table_for_day(&day.to_string()))?;
    for PendingWrite { key, used, .. } in notes {
        today.insert(key, (used.first, used.last, used.time_ms, used.digest))?;
    }
    drop(today);
    change.commit()?;
    Ok(())
}

/// A token bucket that limits how fast the gate accepts new idempotency keys for one room and records on disk.
pub struct TokenBucket {
    max: u32,
    refill_interval: Duration,
    /// The time of the last refill, and the number of tokens left.
    state: Mutex<(Instant, u32)>,
}

impl TokenBucket {
    /// Creates the rate limiter for idempotency keys that are sent as message ids and also recorded on the gate's disk.
    /// It allows 100 keys a second, which take about 1 GB a day.
    pub fn for_recorded_ids() -> Self {
        Self { max: 10_000, refill_interval: Duration::from_millis(10), state: Mutex::new((Instant::now(), 10_000)) }
    }

    /// Takes a token from the bucket. Returns false if the bucket is empty.
    pub fn try_take(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let (since, left) = &mut *state;
        let more = u32::try_from(now.saturating_duration_since(*since).as_millis() / self.refill_interval.as_millis());
        let more = more.unwrap_or(u32::MAX);
        *since += self.refill_interval * more;
        *left = left.saturating_add(more).min(self.max);
        let takes = *left > 0;
        *left = left.saturating_sub(1);
        takes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_MS: u64 = 20_000 * DAY_MS + DAY_MS / 2;

    #[tokio::test]
    async fn a_key_is_known_for_a_day_and_its_file_does_not_grow_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let keys = IdempotencyKeys::open(&path).unwrap();
        assert!(matches!(IdempotencyKeys::open(&path), Err(DatabaseError::DatabaseAlreadyOpen)));
        let used = |sequence, time_ms| KeyRecord { first: sequence, last: sequence, time_ms, digest: 7 };
        keys.record(1, used(0, NOON_MS), NOON_MS).await.unwrap();
        assert_eq!(keys.find(1, NOON_MS).unwrap(), Some(used(0, NOON_MS)));
        assert_eq!(used(0, NOON_MS).published(), None);
        keys.record(1, used(9, NOON_MS), NOON_MS).await.unwrap();
        keys.record(2, used(0, NOON_MS), NOON_MS).await.unwrap();
        drop(keys);
        let keys = IdempotencyKeys::open(&path).unwrap();
        assert_eq!(keys.find(1, NOON_MS + DAY_MS - 1).unwrap(), Some(used(9, NOON_MS)));
        assert_eq!(keys.find(1, NOON_MS + DAY_MS).unwrap(), None);
        assert_eq!(keys.find(3, NOON_MS).unwrap(), None);
        let later_ms = NOON_MS + 2 * DAY_MS;
        keys.record(3, used(0, later_ms), later_ms).await.unwrap();
        let names =
            |database: &Database| Ok(database.begin_read()?.list_tables()?.map(|it| it.name().to_owned()).collect());
        let tables: Vec<_> = keys.file.run(names).unwrap();
        assert_eq!(tables, [(later_ms / DAY_MS).to_string()]);
    }

    #[test]
    fn a_digest_covers_headers_and_body() {
        let of = |message: Message| digest_messages(&[message]);
        let one = of(Message::new("a").header("b", "c"));
        assert_eq!(one, of(Message::new("a").header("b", "c")));
        assert_ne!(one, of(Message::new("a").header("bc", "")));
        assert_ne!(one, of(Message::new("ab").header("b", "c")));
        assert_ne!(digest_messages(&["a".into(), "b".into()]), digest_messages(&["ab".into()]));
    }

    #[test]
    fn the_bucket_refills_up_to_its_size() {
        let bucket = TokenBucket::for_recorded_ids();
        let taken = |at| (0..20_000).filter(|_| bucket.try_take(at)).count();
        let begun = Instant::now();
        assert_eq!(taken(begun), 10_000);
        assert_eq!(taken(begun + Duration::from_secs(1)), 100);
        assert_eq!(taken(begun + Duration::from_secs(24 * 3_600)), 10_000);
    }
}
