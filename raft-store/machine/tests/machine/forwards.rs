//! The consumer of a forward continues where a removed one of the same name stood.

use unibus_machine::FORWARD_DEFAULT_START;
use unibus_machine::level::FORWARD_POSITIONS_LEVEL;
use unibus_proto::limits::CONSUMERS_PER_USER_MAX;
use unibus_proto::log::filter_change::Kind;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerFetch, ConsumerPut, ConsumerRemove, FilterChange};
use unibus_proto::v1::RoomRole;

use crate::common::{Log, Person, room_id};
use crate::consumers::{ROOM, handed_out, which};

/// The sequence after the last message of [`room_with_messages`].
const END: u64 = 4;

/// Creates a room of alice with the messages 1 to 3.
fn room_with_messages(mut log: Log) -> Log {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["a", "b", "c"]));
    log.at_ms += 1;
    log
}

/// Creates a consumer, and returns the sequence at which it begins.
fn create(log: &mut Log, user: &str, name: &str, next_sequence: u64) -> u64 {
    log.apply(Command::ConsumerPut(ConsumerPut {
        consumer: which(user, name),
        next_sequence,
        ..ConsumerPut::default()
    }));
    position(log, name)
}

fn position(log: &Log, name: &str) -> u64 {
    let consumers = log.machine.consumers_of_all(room_id(ROOM));
    consumers.iter().find(|consumer| consumer.name == name).unwrap().next_sequence
}

fn remove(log: &mut Log, user: &str, name: &str) {
    log.apply(Command::ConsumerRemove(ConsumerRemove { consumer: which(user, name) }));
}

#[test]
fn a_forward_continues_at_its_first_unacknowledged_message_unless_it_names_a_start() {
    let mut log = room_with_messages(Log::newest_shard());
    create(&mut log, "alice", "gate-a", 2);
    let fetch = ConsumerFetch { consumer: which("alice", "gate-a"), count_max: 1, ..ConsumerFetch::default() };
    assert_eq!(handed_out(&mut log, Command::ConsumerFetch(fetch)).len(), 1);

    remove(&mut log, "alice", "gate-a");

    assert_eq!(create(&mut log, "alice", "gate-new", FORWARD_DEFAULT_START), END);
    assert_eq!(create(&mut log, "alice", "gate-a", FORWARD_DEFAULT_START), 2);
    remove(&mut log, "alice", "gate-a");
    assert_eq!(create(&mut log, "alice", "gate-a", END), END);
}

#[test]
fn a_filter_continues_only_a_forward_and_only_from_its_feature_level_on() {
    let cases = [
        (FORWARD_POSITIONS_LEVEL, "gate-a", 2),
        (FORWARD_POSITIONS_LEVEL, "work", END),
        (FORWARD_POSITIONS_LEVEL - 1, "gate-a", END),
    ];
    for (level, name, expected) in cases {
        let mut log = room_with_messages(Log::shard_at(level));
        create(&mut log, "alice", name, 2);
        remove(&mut log, "alice", name);

        log.apply(Command::FilterChange(FilterChange {
            user: "alice".into(),
            name: name.into(),
            filter: ROOM.into(),
            kind: Kind::Put.into(),
            ..FilterChange::default()
        }));

        assert_eq!(position(&log, name), expected, "{name} at level {level}");
    }
}

#[test]
fn another_user_continues_a_forward_and_pushes_out_only_own_positions() {
    let mut log = room_with_messages(Log::newest_shard());
    log.add_member(&Person::new("alice"), ROOM, &Person::new("bob"), RoomRole::Member);
    create(&mut log, "alice", "gate-a", 1);
    remove(&mut log, "alice", "gate-a");

    for number in 0..=CONSUMERS_PER_USER_MAX {
        let name = format!("gate-{number}");
        create(&mut log, "bob", &name, if number == 0 { 2 } else { 3 });
        remove(&mut log, "bob", &name);
    }

    assert_eq!(create(&mut log, "bob", "gate-a", FORWARD_DEFAULT_START), 1);
    assert_eq!(create(&mut log, "bob", "gate-1", FORWARD_DEFAULT_START), 3);
    assert!(create(&mut log, "bob", "gate-0", FORWARD_DEFAULT_START) >= END);
}
