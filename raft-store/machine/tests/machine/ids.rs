//! Message ids: a room stores each id once, for as long as it says.

use unibus_proto::limits::{MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN, ROOM_IDS_MAX};
use unibus_proto::log::PublishGroup;
use unibus_proto::v1::{MessageId, RoomRole};

use crate::common::{Log, Person, producer_id, publish, room_id, short};

const ROOM: &str = "shop.orders";
const DAY_MS: u64 = MESSAGE_ID_LIFETIME.as_millis() as u64;

fn shard(alice: &Person) -> Log {
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log
}

/// The messages of a producer from `first` on, each as its id and its body.
fn group(log: &Log, person: &Person, (producer, first): (&str, u64), messages: &[(&str, &str)]) -> PublishGroup {
    let bodies: Vec<_> = messages.iter().map(|(_, body)| *body).collect();
    let mut group = PublishGroup { opened_ms: log.at_ms, ..person.group(ROOM, producer, first, &bodies) };
    for (message, (id, _)) in group.messages.iter_mut().zip(messages) {
        message.id = Some(Box::new(MessageId { text: id.to_string(), ..MessageId::default() }));
    }
    group
}

fn send(log: &mut Log, person: &Person, producer: &str, messages: &[(&str, &str)]) -> Vec<String> {
    let group = group(log, person, (producer, 1), messages);
    short(&log.publish(group))
}

#[test]
fn a_repeated_id_gets_the_first_sequence_and_other_content_is_refused() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    assert_eq!(
        send(&mut log, &alice, "p", &[("a", "1"), ("b", "2"), ("a", "1")]),
        ["2 stored at 1", "1 duplicate of 1"]
    );

    let later = [("c", "3"), ("b", "2"), ("a", "other"), ("d", "4")];
    assert_eq!(
        send(&mut log, &alice, "q", &later),
        ["1 stored at 3", "1 duplicate of 2", "1 ID_REUSED", "1 stored at 4"]
    );
    let retried = ["1 duplicate of 3", "1 duplicate of 2", "1 ID_REUSED", "1 duplicate of 4"];
    assert_eq!(send(&mut log, &alice, "q", &later), retried);
    assert_eq!(send(&mut log, &alice, "q", &[("e", "3")]), ["1 ID_REUSED"], "a number keeps its id");
}

#[test]
fn users_share_only_room_wide_ids() {
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    let mut log = shard(&alice);
    log.add_member(&alice, ROOM, &bob, RoomRole::Member);
    assert_eq!(send(&mut log, &alice, "p", &[("a", "1")]), ["1 stored at 2"]);
    assert_eq!(send(&mut log, &bob, "q", &[("a", "1")]), ["1 stored at 3"]);

    for (person, producer, expected) in [(&alice, "r", "1 stored at 4"), (&bob, "s", "1 duplicate of 4")] {
        let mut wide = group(&log, person, (producer, 1), &[("a", "1")]);
        wide.messages[0].id.as_mut().unwrap().room_wide = true;
        assert_eq!(short(&log.publish(wide)), [expected]);
    }
}

#[test]
fn a_producer_from_before_the_upgrade_stands_for_its_id() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    log.publish(alice.group(ROOM, "named", 1, &["1"]));
    for (producer, body, expected) in [("p", "1", "1 duplicate of 1"), ("q", "other", "1 ID_REUSED")] {
        let mut again = group(&log, &alice, (producer, 1), &[("a", body)]);
        again.messages[0].id.as_mut().unwrap().producer_id = producer_id("named").to_bytes();
        assert_eq!(short(&log.publish(again)), [expected]);
    }
}

#[test]
fn an_id_is_remembered_for_a_day() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    send(&mut log, &alice, "p", &[("a", "1")]);
    log.pass(DAY_MS - 1);
    assert_eq!(send(&mut log, &alice, "q", &[("a", "1")]), ["1 duplicate of 1"]);
    log.pass(1);
    assert_eq!(log.machine.group_row().message_ids, 0);
    assert_eq!(send(&mut log, &alice, "r", &[("a", "1")]), ["1 stored at 2"]);
}

#[test]
fn a_full_room_takes_no_ids_until_its_oldest_have_had_their_time() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    let room = room_id(ROOM);
    log.at_ms = DAY_MS;
    let mut next = 1;
    while log.machine.takes_ids(room) {
        let ids: Vec<_> = (next..next + 250).map(|number| number.to_string()).collect();
        let messages: Vec<_> = ids.iter().map(|id| (id.as_str(), "")).collect();
        log.apply_unchecked(publish(vec![group(&log, &alice, ("p", next), &messages)]));
        next += 250;
    }
    assert_eq!(next - 1, ROOM_IDS_MAX + 10_000);

    let least_ms = MESSAGE_ID_LIFETIME_MIN.as_millis() as u64;
    assert_eq!(log.machine.next_deadline(), Some(DAY_MS + least_ms));
    log.pass(least_ms);
    assert!(log.machine.takes_ids(room));
    assert_eq!(log.machine.ids_reach_ms(room, log.at_ms), least_ms);
    let again = group(&log, &alice, ("q", 1), &[("10001", ""), ("1", "")]);
    let answers = crate::common::outcomes(log.apply_unchecked(publish(vec![again])));
    assert_eq!(short(&answers[0]), ["1 duplicate of 10001", "1 stored at 260001"]);
}
