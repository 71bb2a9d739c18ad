//! Promise P28.
//!
//! Rollbacks of all disks: the time of a lost entry gives it away, and an ordinary restart changes nothing.

use unibus_proto::log::proposal::Command;
use unibus_proto::log::{PublishGroup, RoomPurge};
use unibus_proto::position::DatedHistory;

use crate::common::{Log, Person, copy_of, room_id, short};
use crate::consumers::ROOM;
use crate::restores::replies;

fn new_room() -> Log {
    let mut log = Log::newest_shard();
    log.apply(Person::new("alice").create(ROOM));
    log
}

/// Publishes messages, each 10 ms after the one before, and returns their times.
fn publish<const N: usize>(log: &mut Log) -> [u64; N] {
    std::array::from_fn(|_| {
        log.at_ms += 10;
        let group = Person::new("alice").group(ROOM, &log.at_ms.to_string(), 1, &["text"]);
        assert!(short(&log.publish(PublishGroup { opened_ms: log.at_ms, ..group }))[0].starts_with("1 stored"));
        log.at_ms
    })
}

/// Copies the rows after message 1, publishes the messages 2 to 4, and goes back to the copy. Returns the four times.
fn roll_back(log: &mut Log) -> [u64; 4] {
    let [kept] = publish(log);
    let copy = copy_of(&log.machine);
    let [second, third, fourth] = publish(log);
    log.machine = copy;
    [kept, second, third, fourth]
}

/// Returns the cut of a reader whose last message had this sequence and time.
fn cut_after(log: &Log, sequence: u64, time_ms: u64) -> Option<u64> {
    log.machine.cut_of_rollback(room_id(ROOM), sequence + 1, time_ms)
}

#[test]
fn a_lost_message_has_a_cut_however_many_new_ones_there_are() {
    let mut log = new_room();
    let [kept, second, third, fourth] = roll_back(&mut log);
    let cuts = |log: &Log| [(1, kept), (2, second), (3, third), (4, fourth)].map(|(at, ms)| cut_after(log, at, ms));
    assert_eq!(cuts(&log), [None, Some(2), Some(2), Some(2)]);

    log.restart_after(100);
    for sequence in 2..8 {
        let [new] = publish(&mut log);
        assert_eq!(cuts(&log), [None, Some(2), Some(2), Some(2)]);
        assert_eq!(cut_after(&log, sequence, new), None);
    }
    assert_eq!(cut_after(&log, 1, second), None, "a page that begins at the first lost message skips nothing");
    assert_eq!(cut_after(&log, 4, 0), None, "a reader without a time cannot be told");
}

#[test]
fn restarts_and_retention_cut_nothing() {
    let mut log = new_room();
    let mut times = Vec::new();
    for outage_ms in [0, 1, 60_000, 5] {
        times.extend(publish::<2>(&mut log));
        log.restart_after(outage_ms);
    }

    for before_sequence in 1..=9 {
        let room_id = room_id(ROOM).to_bytes();
        log.answer(Command::RoomPurge(RoomPurge { room_id, user: "alice".into(), before_sequence }));
        for (sequence, time_ms) in (1..).zip(&times) {
            // The second position is the start of a page that begins with the message.
            let cuts = [sequence, sequence - 1].map(|last| cut_after(&log, last, *time_ms));
            assert_eq!(cuts, [None; 2], "message {sequence}, purged before {before_sequence}");
        }
    }
}

#[test]
fn a_reader_starts_again_if_the_disks_return_to_what_a_rollback_had_lost() {
    let mut log = new_room();
    publish::<1>(&mut log);
    let copy = copy_of(&log.machine);
    publish::<3>(&mut log);
    let original = std::mem::replace(&mut log.machine, copy);
    log.restart_after(100);
    let [read] = publish(&mut log);

    log.machine = original;
    log.restart_after(100);

    assert_eq!(cut_after(&log, 2, read), Some(1));
}

#[test]
fn only_the_head_has_a_head_time() {
    let mut log = new_room();
    let [_, newest] = publish(&mut log);

    assert_eq!([2, 3, 4].map(|end| log.machine.head_time_ms(room_id(ROOM), end)), [0, newest, 0]);
}

#[test]
fn a_reply_to_a_message_that_a_rollback_has_lost_is_refused() {
    let mut log = new_room();
    let [kept, second, _, fourth] = roll_back(&mut log);
    log.restart_after(100);
    let [new] = publish(&mut log);

    let question = |(sequence, time_ms): (u64, u64)| (ROOM, DatedHistory::new(0, time_ms).unwrap().number(), sequence);
    let questions = [(2, second), (4, fourth), (1, kept), (2, new)].map(question);
    let group = PublishGroup { opened_ms: log.at_ms, ..replies(&Person::new("alice"), &questions) };

    let outcomes = short(&log.publish(group));
    assert_eq!(outcomes.last().map(String::as_str), Some("2 stored at 3"), "{outcomes:?}");
    assert!(outcomes[..outcomes.len() - 1].iter().all(|outcome| outcome.ends_with("OUT_OF_RANGE")), "{outcomes:?}");
}
