//! Restores: each begins a history, and clients of an earlier history change nothing by their old sequences.

use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerAck, PublishGroup, Recovery, RoomPurge};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, Position, Settlement};

use crate::common::{Log, Person, room_id, short};
use crate::consumers::{ROOM, consumer, fetch, put, which};

/// Applies a restore and returns its log time.
fn restore(log: &mut Log, history: u64) -> u64 {
    log.answer(Command::Recovery(Recovery { node_id: 1, history, ..Recovery::default() }));
    log.machine.log_time()
}

#[test]
fn the_cut_is_at_the_first_restore_that_a_client_has_not_seen() {
    let mut log = Log::shard();
    log.apply(Person::new("alice").create(ROOM));
    let before_ms = log.machine.log_time();
    assert_eq!(log.machine.cut_ms(0), None);

    let first_ms = restore(&mut log, 100);
    let second_ms = restore(&mut log, 200);

    assert!(before_ms < first_ms && first_ms < second_ms, "entries on both sides of a cut differ by their time");
    assert_eq!(log.machine.restored_ms(), 200);
    assert_eq!(log.machine.cut_ms(0), Some(first_ms));
    assert_eq!(log.machine.cut_ms(100), Some(second_ms));
    assert_eq!(log.machine.cut_ms(150), Some(second_ms), "a history that the second restore has lost");
    assert_eq!(log.machine.cut_ms(250), Some(second_ms), "the same, with a clock that was ahead");
    assert_eq!(log.machine.cut_ms(200), None);
}

#[test]
fn a_room_knows_its_cuts_after_their_entries_are_deleted() {
    let alice = Person::new("alice");
    let mut log = Log::shard();
    let cut = |log: &Log, history| log.machine.cut(&log.machine.room(room_id(ROOM)).unwrap(), history);
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["1"]));
    restore(&mut log, 100);
    assert_eq!(cut(&log, 0), Some(2));

    restore(&mut log, 200);
    log.publish(alice.group(ROOM, "p", 2, &["2", "3"]));
    log.publish(alice.group(ROOM, "p", 4, &["4"]));
    restore(&mut log, 300);
    log.publish(alice.group(ROOM, "p", 5, &["5", "6"]));
    let room_id = room_id(ROOM).to_bytes();
    log.answer(Command::RoomPurge(RoomPurge { room_id, user: "alice".into(), before_sequence: 7 }));

    assert_eq!([0, 100, 200, 300].map(|history| cut(&log, history)), [Some(2), Some(2), Some(5), None]);
}

#[test]
fn a_recovery_by_an_earlier_release_changes_neither_the_level_nor_the_history() {
    let mut log = Log::shard();
    let level = log.machine.group_row().feature_level;
    restore(&mut log, 0);
    assert_eq!(log.machine.group_row().feature_level, level);
    assert_eq!(log.machine.group_row().restores, []);

    restore(&mut log, 100);
    assert_eq!(log.machine.group_row().feature_level, 9);
}

#[test]
fn an_acknowledgement_from_before_a_restore_settles_nothing() {
    let alice = Person::new("alice");
    let mut log = Log::shard();
    log.apply(alice.create(ROOM));
    log.answer(put("alice", "work", ConsumerSettings::default()));
    restore(&mut log, 100);
    log.publish(alice.group(ROOM, "p", 1, &["a new job"]));
    assert_eq!(fetch(&mut log, 1), [(1, 1)]);
    let ack = |history| {
        let done = Settlement { first_sequence: 1, outcome: Outcome::Ack.into(), ..Settlement::default() };
        let consumer = which("alice", "work");
        Command::ConsumerAck(ConsumerAck { consumer, settlements: vec![done], history, ..ConsumerAck::default() })
    };

    log.answer(ack(Some(0)));
    assert_eq!(consumer(&log).unacked, 1);

    log.answer(ack(Some(100)));
    assert_eq!(consumer(&log).unacked, 0);
}

/// Replies of one producer to the messages at these subjects, histories and sequences.
pub fn replies(person: &Person, questions: &[(&str, u64, u64)]) -> PublishGroup {
    let mut group = person.group(ROOM, "replies", 1, &vec!["answer"; questions.len()]);
    for (message, &(subject, history, sequence)) in group.messages.iter_mut().zip(questions) {
        message.reply_to = Some(Box::new(Position { room_id: room_id(subject).to_bytes(), history, sequence }));
    }
    group
}

#[test]
fn a_reply_is_stored_only_if_its_question_was_kept() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["kept"]));
    restore(&mut log, 100);

    // The first reply takes the sequence of the lost question.
    let group = replies(&alice, &[(ROOM, 0, 1), (ROOM, 0, 2), (ROOM, 100, 2), ("other", 100, 1), (ROOM, 50, 1)]);
    let first = log.publish(group.clone());
    let retried = log.publish(group);

    assert_eq!(short(&first), ["1 stored at 2", "1 OUT_OF_RANGE", "1 stored at 3", "2 OUT_OF_RANGE"]);
    assert_eq!((&retried[1], &retried[3]), (&first[1], &first[3]));
}

#[test]
fn replies_are_not_checked_while_older_nodes_may_apply_them() {
    let alice = Person::new("alice");
    let mut log = Log::shard();
    log.apply(alice.create(ROOM));
    restore(&mut log, 100);

    assert_eq!(short(&log.publish(replies(&alice, &[(ROOM, 0, 1)]))), ["1 stored at 1"]);
}
