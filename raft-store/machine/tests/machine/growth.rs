//! The number of rows that a query reads does not grow with a room's past.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use unibus_machine::{Machine, MemoryRows, RosterIndex, Rows};
use unibus_proto::log::PublishGroup;
use unibus_proto::v1::{RoomPolicy, RoomRole, RosterOp};

use crate::common::{Log, PLAIN, Person, copy_of, publish, room_id, rows_of};
use crate::keys::sealed;

const ROOM: &str = "team.notes";

struct CountingRows {
    rows: MemoryRows,
    reads: AtomicUsize,
}

impl Rows for CountingRows {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.rows.get(key)
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.rows.put(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.rows.delete(key);
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let found = self.rows.scan(from, to, limit);
        self.reads.fetch_add(found.len(), Ordering::Relaxed);
        found
    }
}

/// Returns the answer to a query, and the number of rows that it has read.
pub fn count_reads<T>(log: &Log, query: impl FnOnce(&Machine) -> T) -> (T, usize) {
    let rows = CountingRows { rows: rows_of(&log.machine).clone(), reads: AtomicUsize::new(0) };
    let machine = log.machine.over(rows);
    let reads = || machine.rows_as::<CountingRows>().reads.load(Ordering::Relaxed);
    let before = reads();
    (query(&machine), reads() - before)
}

/// Returns a plaintext room of alice with three messages.
fn room_with_messages(alice: &Person) -> Log {
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.apply(publish(vec![alice.group(ROOM, "p", 1, &["one", "two", "three"])]));
    log
}

fn encrypt(log: &mut Log, alice: &Person, share_history: bool) {
    log.roster(alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(RoomPolicy { encrypt: true, share_history, ..PLAIN });
    });
}

#[test]
fn counting_the_closed_messages_of_a_new_member_reads_only_the_new_events() {
    let alice = Person::new("alice");
    let mut log = room_with_messages(&alice);
    encrypt(&mut log, &alice, false);
    let mut index = RosterIndex::default();

    let mut reads = Vec::new();
    for number in 0..64 {
        let member = Person::new(&format!("u{number}"));
        log.add_member(&alice, ROOM, &member, RoomRole::Member);
        let (closed, count) =
            count_reads(&log, |machine| machine.closed_messages(room_id(ROOM), member.handle.as_str(), &mut index));
        assert_eq!(closed, 0, "the messages are plaintext, and roster events are no messages");
        reads.push(count);
    }

    // One binary search over the events remains.
    assert!(reads[63] <= reads[7] + 4, "{reads:?}");
}

#[test]
fn the_index_of_a_lost_branch_of_the_roster_is_rebuilt() {
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    let mut log = room_with_messages(&alice);
    let backup = copy_of(&log.machine);
    encrypt(&mut log, &alice, true);
    log.add_member(&alice, ROOM, &bob, RoomRole::Member);
    let mut index = RosterIndex::default();
    assert_eq!(log.machine.closed_messages(room_id(ROOM), "bob", &mut index), 0);

    log.machine = backup;
    encrypt(&mut log, &alice, false);
    let epoch = log.machine.room(room_id(ROOM)).unwrap().epoch;
    let messages = vec![sealed(epoch, 32), sealed(epoch, 32)];
    log.apply(publish(vec![PublishGroup { messages, ..alice.group(ROOM, "p", 4, &[]) }]));
    log.add_member(&alice, ROOM, &bob, RoomRole::Member);

    assert_eq!(log.machine.closed_messages(room_id(ROOM), "bob", &mut index), 2);
}
