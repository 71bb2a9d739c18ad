//! Rewrites, wipes and erased messages: the log accepts only the omission of what is deleted.

use unibus_machine::Event;
use unibus_proto::limits::{ERASING_MAX, WIPE_DELAY_MAX};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{
    FeatureLevel, MessageErase, PublishGroup, RoomPurge, RoomSequence, SegmentRewrite, SegmentSealed, WipeBegin,
    WipeDone,
};
use unibus_proto::segment_id::rewritten_id;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, RoomRole};

use crate::common::{Log, Person, room_id};
use crate::consumers::{self, fetch, put, settle_waiting};

const ROOM: &str = "ops.chat";

/// A shard with the messages 1 to 3 in the sealed segment 0, and 4 to 6 in the sealed segment 1.
fn shard(alice: &Person) -> Log {
    let mut log = Log::newest_shard();
    log.machine = log.machine.with_segment_bytes(3_000);
    log.apply(alice.create(ROOM));
    let body = "x".repeat(1_000);
    for (segment, first) in [(0, 1), (1, 4)] {
        log.publish(alice.group(ROOM, "p", first, &[&body, &body, &body]));
        log.apply(seal(segment));
    }
    log
}

fn seal(segment: u64) -> Command {
    Command::SegmentSealed(SegmentSealed { segment, length: 4_000, hash: vec![1; 32].into() })
}

fn purge(before_sequence: u64) -> Command {
    Command::RoomPurge(RoomPurge { room_id: room_id(ROOM).to_bytes(), user: "alice".into(), before_sequence })
}

fn erase(user: &str, sequence: u64) -> Command {
    Command::MessageErase(MessageErase { room_id: room_id(ROOM).to_bytes(), user: user.into(), sequence, stored_ms: 0 })
}

fn at(sequence: u64) -> Vec<RoomSequence> {
    vec![RoomSequence { room_id: room_id(ROOM).to_bytes(), sequence }]
}

fn rewrite(number: u32, files: &[u64]) -> SegmentRewrite {
    SegmentRewrite { number, files: files.to_vec(), length: 99, hash: vec![2; 32].into(), ..SegmentRewrite::default() }
}

#[test]
fn a_joined_file_counts_the_entries_of_all_its_segments_and_goes_with_the_last() {
    let mut log = shard(&Person::new("alice"));
    log.apply(purge(2));
    let applied = log.apply(Command::SegmentRewrite(SegmentRewrite { floors: at(2), ..rewrite(1, &[0, 1]) }));
    let [Event::SegmentsRewritten(made)] = &applied.events[..] else { panic!("{applied:?}") };
    assert_eq!((made.first, made.id), (0, rewritten_id(1, 1)));
    let live = |log: &Log| log.machine.segment_files(0, 9).iter().map(|(at, row)| (*at, row.live)).collect::<Vec<_>>();
    assert_eq!(live(&log), [(1, 5)]);

    assert_eq!(log.apply(seal(1)).events, [], "a late report of the replaced file");
    log.apply(purge(3));
    assert_eq!(live(&log), [(1, 4)]);
    assert_eq!(log.apply(purge(7)).events, [Event::SegmentDropped { segment: 1 }]);
}

#[test]
fn a_rewrite_that_would_lose_something_or_is_out_of_date_is_refused() {
    let mut log = shard(&Person::new("alice"));
    log.apply(purge(2));
    for (wrong, why) in [
        (SegmentRewrite { floors: at(3), ..rewrite(1, &[0]) }, "would drop sequence 2"),
        (SegmentRewrite { erased: at(3), ..rewrite(1, &[0]) }, "would drop sequence 3"),
        (SegmentRewrite { expired_ms: 1, ..rewrite(1, &[0]) }, "would drop a message that expires"),
        (rewrite(2, &[0]), "not the next one"),
        (rewrite(1, &[1, 2]), "have changed"),
        (rewrite(1, &[rewritten_id(0, 1)]), "have changed"),
        (rewrite(1, &[]), "without files"),
    ] {
        let reject = log.refused(Command::SegmentRewrite(wrong));
        assert!(reject.message.contains(why), "{reject:?}");
    }
}

#[test]
fn a_deletion_is_wiped_within_the_stated_delay_and_only_once() {
    let mut log = shard(&Person::new("alice"));
    log.apply(Command::WipeBegin(WipeBegin {}));
    assert_eq!((log.machine.wipes().asked, log.machine.wipe_due_ms()), (0, None));

    log.apply(purge(2));
    let due_ms = log.machine.wipe_due_ms().expect("something is deleted");
    assert!(due_ms <= log.at_ms + WIPE_DELAY_MAX.as_millis() as u64);
    for _ in 0..2 {
        log.apply(Command::WipeBegin(WipeBegin {}));
        assert_eq!((log.machine.wipes().asked, log.machine.wipe_due_ms()), (1, None));
    }
}

#[test]
fn a_time_to_live_behind_a_message_that_stays_needs_a_wipe_once_it_is_over() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    log.publish(PublishGroup { ttl_ms: 500, ..alice.group(ROOM, "p", 7, &["brief"]) });
    // A wipe for another reason comes first.
    log.apply(purge(2));
    log.apply(Command::WipeBegin(WipeBegin {}));
    assert!(!log.machine.needs_wipe(log.at_ms + 499) && log.machine.needs_wipe(log.at_ms + 500));
}

#[test]
fn deletions_from_before_the_upgrade_are_wiped_too() {
    let mut log = Log::shard();
    log.apply(Person::new("alice").create(ROOM));
    log.apply(purge(1));
    assert_eq!(log.machine.group_row().wipes, None);
    log.refused(erase("alice", 0));
    log.apply(Command::FeatureLevel(FeatureLevel { level: unibus_machine::level::WIPES_LEVEL }));
    assert!(log.machine.needs_wipe(log.at_ms));
}

#[test]
fn an_erased_message_is_hidden_until_its_own_wipe_is_done() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    log.add_member(&alice, ROOM, &Person::new("bob"), RoomRole::Member);
    assert_eq!(log.refused(erase("bob", 2)).code, "FORBIDDEN");
    assert_eq!(log.refused(erase("alice", 8)).code, "INVALID");

    for sequence in [2, 2, 5] {
        log.apply(erase("alice", sequence));
    }
    let room = room_id(ROOM);
    assert_eq!((log.machine.wipes().asked, log.machine.erasing(Some(room))), (2, vec![(room, 2), (room, 5)]));
    log.apply(Command::WipeDone(WipeDone { number: 1 }));
    assert_eq!(log.machine.erasing(None), [(room, 5)]);
    log.refused(Command::WipeDone(WipeDone { number: 3 }));
}

#[test]
fn erases_beyond_the_limit_wait_for_the_wipe() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    let limit = u64::from(ERASING_MAX);
    for first in (7..=limit).step_by(250) {
        log.publish(alice.group(ROOM, "p", first, &["x"; 250]));
    }
    for sequence in 1..=limit {
        log.apply_unchecked(erase("alice", sequence));
    }
    assert_eq!(log.refused(erase("alice", limit + 1)).code, "OVERLOADED");
    log.apply(Command::WipeDone(WipeDone { number: limit }));
    log.apply(erase("alice", limit + 1));
    assert_eq!(log.machine.erasing(None), [(room_id(ROOM), limit + 1)]);
}

#[test]
fn below_level_13_an_erased_job_is_no_dead_letter_and_is_due_at_once() {
    let alice = Person::new("alice");
    let mut log = Log::shard_at(12);
    log.apply(alice.create(consumers::ROOM));
    log.publish(alice.group(consumers::ROOM, "p", 1, &["dead", "waiting", "held"]));
    log.answer(put("alice", "work", ConsumerSettings { retry_ms: 600_000, ..ConsumerSettings::default() }));
    assert_eq!(fetch(&mut log, 3).len(), 3);
    settle_waiting(&mut log, 1, 1, Outcome::Term);
    settle_waiting(&mut log, 2, 1, Outcome::Nak);

    let room = room_id(consumers::ROOM);
    for sequence in 1..=3 {
        log.answer(Command::MessageErase(MessageErase {
            room_id: room.to_bytes(),
            user: "alice".into(),
            sequence,
            stored_ms: 0,
        }));
    }

    let dead = log.machine.dead_messages(room, &"alice".parse().unwrap(), &"work".parse().unwrap());
    assert_eq!(dead, Some(Vec::new()));
    assert_eq!(fetch(&mut log, 3), [(2, 2)]);
}
