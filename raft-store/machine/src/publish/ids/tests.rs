//! The store of message ids against a plain map, with any hashes, and the work that it needs at full size.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use unibus_proto::id::{ClusterId, GroupId, RoomId};
use unibus_proto::row::{BatchProgress, GroupRow, MessageIdRow, RoomRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::ContentDigest;

use super::chunk::{shortened, shortened_digest};
use super::{IdHash, IdStore, check_invariants, check_soon, delete_expired_ids};
use crate::key::{Key, ordinal};
use crate::level::ID_LOG_LEVEL;
use crate::rows::{self, MemoryRows, Rows};
use crate::step::{Step, done};
use crate::{Limits, Machine};

const ROOMS: [RoomId; 2] = [RoomId([0; 16]), RoomId([255; 16])];
const WINDOW_MS: u64 = 640_000;

/// Rows that count the reads of chunks and of pages of the index.
#[derive(Default)]
struct CountingRows {
    rows: MemoryRows,
    page_reads: AtomicU64,
}

impl Rows for CountingRows {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.page_reads.fetch_add(matches!(key[0], ordinal::ID_CHUNK | ordinal::ID_INDEX).into(), Ordering::Relaxed);
        self.rows.get(key)
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.rows.put(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.rows.delete(key);
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        self.rows.scan(from, to, limit)
    }
}

struct Shard {
    machine: Machine,
    now_ms: u64,
}

impl Shard {
    fn new(limits: Limits) -> Self {
        let mut rows = CountingRows::default();
        rows::put(&mut rows, &Key::Group, &GroupRow { feature_level: ID_LOG_LEVEL, ..GroupRow::default() });
        for room in ROOMS {
            rows::put(&mut rows, &Key::Room(room), &RoomRow { id_window_ms: WINDOW_MS, ..RoomRow::default() });
        }
        Self { machine: Machine::new(GroupId(1), ClusterId::default(), rows).with_limits(limits), now_ms: 1 }
    }

    fn rows(&self) -> &CountingRows {
        self.machine.rows_as()
    }

    /// Applies one log entry, and returns the number of chunks and pages that it has read.
    fn apply(&mut self, command: impl FnOnce(&mut Step<'_>)) -> u64 {
        let mut step = Step::begin(&mut self.machine, self.now_ms);
        command(&mut step);
        step.finish(done());
        self.rows().page_reads.swap(0, Ordering::Relaxed)
    }

    fn with_store(&mut self, room: RoomId, command: impl FnOnce(&mut Step<'_>, &mut IdStore)) -> u64 {
        self.apply(|step| {
            let mut store = IdStore::open(step.rows, room);
            command(step, &mut store);
            store.save(step.rows);
        })
    }

    /// Applies ticks until nothing is due, and returns the most reads of one tick.
    fn tick(&mut self) -> u64 {
        let mut reads_max = 0;
        while self.machine.next_deadline().is_some_and(|due_ms| due_ms <= self.now_ms) {
            reads_max = reads_max.max(self.apply(delete_expired_ids));
        }
        reads_max
    }

    /// Drops the filter, as a restart does.
    fn restart(&mut self) {
        self.machine = self.machine.over(CountingRows { rows: self.rows().rows.clone(), ..CountingRows::default() });
    }

    /// Returns the size of all rows of ids.
    fn id_bytes(&self) -> usize {
        let of_ids = self.rows().rows.iter().filter(|(key, _)| !matches!(key[0], ordinal::GROUP | ordinal::ROOM));
        of_ids.map(|(key, value)| key.len() + value.len()).sum()
    }
}

struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 += 1;
        u64::from_be_bytes(*sha256(&self.0.to_be_bytes()).first_chunk().unwrap())
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    fn record(&mut self, sequence: u64) -> MessageIdRow {
        let batch = BatchProgress { size: 9, stored: 1, ..BatchProgress::default() };
        MessageIdRow {
            sequence: if self.below(4) == 0 { self.next() } else { sequence },
            digest: (self.below(2) == 0).then(|| self.below(3) as u32),
            content: (self.below(2) == 0).then(|| ContentDigest { key_tag: self.below(2), value: self.next() }),
            batch: (self.below(4) == 0).then_some(batch),
            revision: self.below(2),
            ..MessageIdRow::default()
        }
    }
}

fn hash_of(number: u64) -> IdHash {
    *sha256(&number.to_le_bytes()).first_chunk().unwrap()
}

/// Returns a hash of which up to five leading bytes were chosen, as if by trying many ids.
fn ground_hash_of(number: u64) -> IdHash {
    let mut hash = hash_of(number);
    hash[..number as usize % 6].fill(0xff);
    hash
}

/// Returns the part of a record that every place keeps.
fn essence(record: &MessageIdRow) -> MessageIdRow {
    MessageIdRow { content: record.content.map(shortened_digest), is_content_short: false, ..record.clone() }
}

#[test]
fn random_operations_match_a_map_and_need_no_filter() {
    for seed in 0..8 {
        let mut random = Random(seed << 32);
        let id_chunk = 1 + random.below(6) as usize;
        let id_index_page = 1 + random.below(12) as usize;
        let limits = Limits { id_chunk, id_index_page, tick_rows: 4, ..Limits::default() };
        let mut shards = [Shard::new(limits), Shard::new(limits)];
        let mut model: BTreeMap<(RoomId, IdHash), (MessageIdRow, u64)> = BTreeMap::new();

        for round in 0..300_u64 {
            let room = ROOMS[random.below(2) as usize];
            let elapsed_ms = random.below(if round % 70 == 69 { WINDOW_MS } else { WINDOW_MS / 50 });
            let draw = |at: u64| (ground_hash_of(random.below(600)), random.record(round * 8 + at));
            let sent: Vec<_> = (0..8).map(draw).collect();
            let mut found = [Vec::new(), Vec::new()];
            shards[1].restart();
            for (shard, found) in shards.iter_mut().zip(&mut found) {
                shard.now_ms += elapsed_ms;
                shard.apply(delete_expired_ids);
                shard.with_store(room, |step, store| {
                    found.extend(sent.iter().map(|(hash, record)| send(step, store, *hash, record)));
                });
            }
            assert!(shards[0].rows().rows == shards[1].rows().rows, "seed {seed}: the filter has changed the rows");
            check_invariants(&shards[0].machine).unwrap();

            let now_ms = shards[0].now_ms;
            for ((hash, record), found) in sent.iter().zip(&found[0]) {
                let key = (room, shortened(*hash));
                let Some(found) = found else {
                    let earlier = model.insert(key, (essence(record), now_ms));
                    assert!(earlier.is_none_or(|(_, stored_ms)| stored_ms + WINDOW_MS <= now_ms), "seed {seed}");
                    continue;
                };
                let (expected, _) = model.get_mut(&key).expect("an id that was never sent is not found");
                assert_eq!(essence(found), *expected, "seed {seed}");
                expected.batch.iter_mut().for_each(|batch| batch.stored += 1);
            }
        }

        let [mut shard, _] = shards;
        let listed = |room| shard.machine.remembered_ids(room).map(move |id| ((room, id.hash), essence(&id.row)));
        let listed: BTreeMap<_, _> = ROOMS.into_iter().flat_map(listed).collect();
        let mut live = model.iter().filter(|(_, (_, stored_ms))| stored_ms + WINDOW_MS > shard.now_ms);
        assert!(live.all(|(key, (record, _))| listed.get(key) == Some(record)), "seed {seed}");
        shard.now_ms += WINDOW_MS;
        shard.tick();
        assert_eq!(shard.id_bytes(), 0, "seed {seed}");
    }
}

/// Stores a new id, or advances the batch of a known one. Returns the record that it has found.
fn send(step: &mut Step<'_>, store: &mut IdStore, hash: IdHash, record: &MessageIdRow) -> Option<MessageIdRow> {
    let found = store.find(step, hash);
    assert_eq!(store.read(step.rows, hash), found);
    match found.clone() {
        None => store.insert(step, hash, record, step.now()),
        Some(mut known) => {
            known.batch.iter_mut().for_each(|batch| batch.stored += 1);
            store.update_batch(step.rows, hash, known);
        }
    }
    found
}

/// Stores the ids of encrypted messages, 100 per log entry. Returns the number of chunks and pages that were read.
fn fill(shard: &mut Shard, numbers: std::ops::Range<u64>, hash_of: fn(u64) -> IdHash) -> u64 {
    let fill_entry = |first: u64| {
        shard.with_store(ROOMS[0], |step, store| {
            for sequence in first..numbers.end.min(first + 100) {
                let hash = hash_of(sequence);
                let content = Some(ContentDigest { key_tag: sequence, value: sequence });
                assert_eq!(store.find(step, hash), None);
                store.insert(step, hash, &MessageIdRow { sequence, content, ..MessageIdRow::default() }, step.now());
            }
        })
    };
    numbers.clone().step_by(100).map(fill_entry).sum()
}

#[test]
fn a_large_room_is_compact_reads_little_and_is_removed_in_small_steps() {
    let mut shard = Shard::new(Limits { tick_rows: 40, ..Limits::default() });
    let reads = fill(&mut shard, 0..200_000, hash_of);
    assert!(reads < 200_000 / 6, "{reads} reads");
    assert!(shard.id_bytes() < 200_000 * 26, "{} bytes", shard.id_bytes());

    shard.apply(|step| {
        rows::put(step.rows, &Key::Room(ROOMS[0]), &RoomRow { closed_ms: 1, ..RoomRow::default() });
        check_soon(step, ROOMS[0]);
    });
    let reads_max = shard.tick();
    assert!(reads_max <= 20, "{reads_max} reads in one tick");
    assert_eq!(shard.id_bytes(), 0);
}

#[test]
fn three_ids_a_day_take_a_few_hundred_bytes() {
    let mut shard = Shard::new(Limits::default());
    for number in 0..100 {
        shard.now_ms += WINDOW_MS / 3;
        shard.tick();
        fill(&mut shard, number..number + 1, hash_of);
        assert!(shard.id_bytes() < 500, "{} bytes", shard.id_bytes());
    }
}

#[test]
fn ids_that_collide_in_a_prefix_make_neither_large_rows_nor_long_lookups() {
    let mut shard = Shard::new(Limits::default());
    fill(&mut shard, 0..12_000, ground_hash_of);
    assert!(shard.rows().rows.iter().all(|(_, value)| value.len() < 12_000));
    for number in (0..12_000).step_by(97) {
        let reads = shard.with_store(ROOMS[0], |step, store| {
            assert_eq!(store.find(step, ground_hash_of(number)).map(|record| record.sequence), Some(number));
        });
        assert!(reads <= 17, "{reads} reads");
    }
}
