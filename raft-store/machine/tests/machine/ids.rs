//! Message ids: a room stores each id once, for as long as it says.

use unibus_machine::Limits;
use unibus_machine::level::ID_LOG_LEVEL;
use unibus_proto::limits::MESSAGE_ID_LIFETIME;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, PublishGroup};
use unibus_proto::reason::Reason;
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::{ContentDigest, ContentMatch, MessageId, RoomRole, RosterOp, Upload};

use crate::common::{Log, PLAIN, Person, producer_id, publish, room_id, short};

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
fn a_full_room_refuses_only_new_ids_and_names_a_window_that_frees_space() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    let mut limits = Limits::default();
    limits.room_ids = 2;
    log.machine = log.machine.with_limits(limits);
    send(&mut log, &alice, "p", &[("a", "1"), ("b", "2")]);
    log.pass(DAY_MS / 2);

    let mut mixed = group(&log, &alice, ("q", 1), &[("c", "3"), ("a", "1"), ("", "4")]);
    mixed.messages[2].id = None;
    for (window, last) in [("360m", "1 stored at 3"), ("2m", "1 duplicate of 3")] {
        let outcomes = log.publish(mixed.clone());
        assert_eq!(short(&outcomes), ["1 QUOTA_EXCEEDED", "1 duplicate of 1", last]);
        let Some(Outcome::Reject(reject)) = &outcomes[0].outcome else { panic!("{outcomes:?}") };
        assert_eq!(reject.reason(), Some(Reason::TooManyIds));
        assert!(reject.message.contains(&format!("room update {ROOM} --id-window {window}`")), "{reject:?}");
    }

    log.roster(&alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(PLAIN);
        event.id_window_ms = Some(DAY_MS / 4);
    });
    log.pass(0);
    assert_eq!(send(&mut log, &alice, "r", &[("c", "3")]), ["1 stored at 5"]);
}

#[test]
fn a_file_that_a_full_room_has_refused_gets_the_same_cause_on_a_retry() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    let mut limits = Limits::default();
    limits.room_ids = 1;
    log.machine = log.machine.with_limits(limits);
    send(&mut log, &alice, "p", &[("a", "1")]);

    let mut part = alice.group(ROOM, "q", 1, &["content"]);
    part.messages[0].part = true;
    part.messages[0].upload = Some(Upload { id: 1, parts: 0, resumable: false });
    assert_eq!(short(&log.publish(part)), ["1 stored at 2"]);
    let mut file = group(&log, &alice, ("q", 2), &[("b", "a file")]);
    file.messages[0].upload = Some(Upload { id: 1, parts: 1, resumable: false });
    for _ in 0..2 {
        let outcomes = log.publish(file.clone());
        let Some(Outcome::Reject(reject)) = &outcomes[0].outcome else { panic!("{outcomes:?}") };
        assert_eq!(reject.reason(), Some(Reason::TooManyIds), "{reject:?}");
    }
}

/// Returns a shard at the feature `level` whose room has got 260,000 ids two minutes ago.
fn busy_shard(level: u32) -> Log {
    let alice = Person::new("alice");
    let mut log = Log::shard_at(level);
    log.apply(alice.create(ROOM));
    for first in (1..=260_000).step_by(250) {
        let ids: Vec<_> = (first..first + 250).map(|number: u64| number.to_string()).collect();
        let messages: Vec<_> = ids.iter().map(|id| (id.as_str(), "")).collect();
        log.apply_unchecked(publish(vec![group(&log, &alice, ("p", first), &messages)]));
    }
    log.pass(120_000);
    log
}

#[test]
fn only_old_logs_forget_the_ids_of_a_busy_room_early() {
    for (level, oldest) in [(ID_LOG_LEVEL - 1, "1 stored at 260001"), (ID_LOG_LEVEL, "1 duplicate of 1")] {
        let mut log = busy_shard(level);
        log.apply_unchecked(Command::FeatureLevel(FeatureLevel { level: ID_LOG_LEVEL }));
        let since_ms = if level < ID_LOG_LEVEL { log.at_ms - 120_000 + 1 } else { 0 };
        assert_eq!(log.machine.ids_since_ms(room_id(ROOM)), since_ms, "also after the upgrade");
        let again = group(&log, &Person::new("alice"), ("q", 1), &[("10001", ""), ("1", "")]);
        let answers = crate::common::outcomes(log.apply_unchecked(publish(vec![again])));
        assert_eq!(short(&answers[0]), ["1 duplicate of 10001", oldest]);
    }
}

#[test]
fn ids_and_batches_from_before_the_upgrade_last_for_the_rest_of_their_day() {
    let alice = Person::new("alice");
    let mut log = Log::shard_at(ID_LOG_LEVEL - 1);
    log.apply(alice.create(ROOM));
    send(&mut log, &alice, "p", &[("a", "1")]);
    send_batch(&mut log, ("b", 1), &batch_id(2, 7), 0..1);
    log.apply(Command::FeatureLevel(FeatureLevel { level: ID_LOG_LEVEL }));

    log.pass(DAY_MS - 1);
    let later = [("a", "1"), ("a", "other"), ("new", "2")];
    assert_eq!(send(&mut log, &alice, "q", &later), ["1 duplicate of 1", "1 ID_REUSED", "1 stored at 3"]);
    assert_eq!(send_batch(&mut log, ("c", 1), &batch_id(2, 7), 0..2), ["1 duplicate of 2", "1 stored at 4"]);
    assert_eq!(send_batch(&mut log, ("d", 1), &batch_id(2, 7), 0..2), ["1 duplicate of 2", "1 duplicate of 4"]);
    log.pass(1);
    assert_eq!(send(&mut log, &alice, "r", &[("a", "1"), ("new", "2")]), ["1 stored at 5", "1 duplicate of 3"]);
}

fn batch_id(batch_size: u32, value: u64) -> MessageId {
    let digest = Some(ContentDigest { key_tag: 1, value });
    let producer_id = producer_id("named").to_bytes();
    MessageId { text: "batch".into(), batch_size, digest, producer_id, ..MessageId::default() }
}

/// Sends some messages of a batch. The body of each is its index.
fn send_batch(log: &mut Log, producer: (&str, u64), id: &MessageId, indexes: std::ops::Range<u32>) -> Vec<String> {
    let bodies: Vec<_> = indexes.clone().map(|index| index.to_string()).collect();
    let messages: Vec<_> = bodies.iter().map(|body| ("", body.as_str())).collect();
    let mut group = group(log, &Person::new("alice"), producer, &messages);
    for (message, batch_index) in group.messages.iter_mut().zip(indexes) {
        message.id = Some(Box::new(MessageId { batch_index, ..id.clone() }));
    }
    short(&log.publish(group))
}

#[test]
fn two_producers_store_each_message_of_a_batch_once_and_in_order() {
    let mut log = shard(&Person::new("alice"));
    let id = batch_id(5, 7);
    assert_eq!(send_batch(&mut log, ("p", 1), &id, 0..2), ["2 stored at 1"]);
    assert_eq!(send_batch(&mut log, ("gap", 1), &id, 3..5), ["2 INVALID"]);
    assert_eq!(send_batch(&mut log, ("other", 1), &batch_id(5, 8), 0..5), ["5 ID_REUSED"]);
    assert_eq!(send_batch(&mut log, ("longer", 1), &batch_id(6, 7), 0..6), ["6 ID_REUSED"]);

    assert_eq!(send_batch(&mut log, ("q", 1), &id, 0..4), ["2 duplicate of 1", "2 stored at 3"]);
    assert_eq!(send_batch(&mut log, ("p", 3), &id, 2..5), ["2 duplicate of 3", "1 stored at 5"]);
    assert_eq!(log.machine.group_row().message_ids, 1);
}

#[test]
fn a_scattered_batch_keeps_its_first_sequences_and_its_last() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    let id = batch_id(70, 7);
    for index in 0..70 {
        let number = u64::from(index) + 1;
        send_batch(&mut log, ("p", number), &id, index..index + 1);
        log.publish(alice.group(ROOM, "between", number, &["x"]));
    }
    let again = send_batch(&mut log, ("q", 1), &id, 0..70);
    assert_eq!(again[63..], ["1 duplicate of 127", "5 duplicate of 0", "1 duplicate of 139"]);
    assert_eq!(send_batch(&mut log, ("q", 1), &id, 0..70), again);
}

#[test]
fn a_batch_continues_what_was_stored_before_the_upgrade() {
    let alice = Person::new("alice");
    let mut by_producer = shard(&alice);
    by_producer.publish(alice.group(ROOM, "named", 1, &["0", "1"]));
    let mut by_lines = shard(&alice);
    send(&mut by_lines, &alice, "lines", &[("batch line 1", "0"), ("batch line 2", "1")]);

    for mut log in [by_producer, by_lines] {
        assert_eq!(send_batch(&mut log, ("p", 1), &batch_id(3, 7), 0..3), ["2 duplicate of 1", "1 stored at 3"]);
        assert_eq!(send_batch(&mut log, ("q", 1), &batch_id(3, 7), 0..3), ["3 duplicate of 1"]);
    }
}

#[test]
fn a_lookup_compares_only_digests_under_the_same_key_and_finds_no_ids_of_others() {
    let mut log = shard(&Person::new("alice"));
    send_batch(&mut log, ("p", 1), &batch_id(2, 7), 0..2);
    let find = |user: &str, key_tag, value| {
        let id = MessageId { digest: Some(ContentDigest { key_tag, value }), ..batch_id(2, 0) };
        let found = log.machine.find_id(room_id(ROOM), &user.parse().unwrap(), &id);
        (found.runs.len(), found.content())
    };
    assert_eq!(find("alice", 1, 7), (1, ContentMatch::Same));
    assert_eq!(find("alice", 1, 8), (1, ContentMatch::Different));
    assert_eq!(find("alice", 2, 8), (1, ContentMatch::Unspecified));
    assert_eq!(find("bob", 1, 7), (0, ContentMatch::Unspecified));
}

#[test]
fn either_an_id_or_its_alias_makes_a_duplicate() {
    let alice = Person::new("alice");
    let mut log = shard(&alice);
    let mut group = group(&log, &alice, ("p", 1), &[("a", "1"), ("b", "1"), ("a", "1"), ("c", "1")]);
    for (message, alias) in group.messages.iter_mut().zip(["x", "x", "y", "c"]) {
        message.id.as_mut().unwrap().alias = alias.into();
    }
    assert_eq!(short(&log.publish(group)), ["1 stored at 1", "1 duplicate of 1", "1 duplicate of 1", "1 stored at 2"]);
    log.pass(DAY_MS);
    assert_eq!(log.machine.group_row().message_ids, 0);
}
