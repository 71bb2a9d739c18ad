//! Log time that is ahead of most clocks: ages are judged only by the time that ticks report from these
//! clocks. A message's time to live follows log time.

use unibus_proto::log::proposal::Command;
use unibus_proto::log::{PublishGroup, RoomCreate, Tick};
use unibus_proto::v1::{ConsumerSettings, RoomPolicy, RoomRetention};

use crate::common::{Log, PLAIN, Person, room_id, short};
use crate::consumers::{self, consumer, put};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Time at which the room is created.
const NOON_MS: u64 = 1_000 * HOUR_MS;
const ROOM: &str = "hour";

/// A room that keeps messages for an hour, with one message from noon.
fn at_noon() -> (Log, Person) {
    let (mut log, alice) = (Log::shard(), Person::new("alice"));
    log.at_ms = NOON_MS;
    let policy = RoomPolicy { retention: Some(RoomRetention { max_age_ms: HOUR_MS, ..Default::default() }), ..PLAIN };
    let event = Some(alice.sign(&alice.create_event(ROOM, policy)));
    log.apply(Command::RoomCreate(RoomCreate {
        event,
        actor: Some(alice.proof()),
        until_acked: true,
        ..Default::default()
    }));
    send(&mut log, &alice, 1);
    (log, alice)
}

/// Publishes a message and returns its outcome.
fn send(log: &mut Log, alice: &Person, number: u64) -> Vec<String> {
    let group = alice.group(ROOM, "p", number, &["kept for an hour"]);
    short(&log.publish(PublishGroup { opened_ms: NOON_MS, ..group }))
}

/// A tick while log time is in doubt: most clocks are `after_noon_ms` past noon.
fn doubt(log: &mut Log, after_noon_ms: u64) {
    let log_ms = std::mem::replace(&mut log.at_ms, NOON_MS + after_noon_ms);
    log.apply(Command::Tick(Tick { in_doubt: true }));
    log.at_ms = log_ms;
}

fn floor(log: &Log) -> u64 {
    log.machine.room(room_id(ROOM)).expect("it was made").floor
}

#[test]
fn nothing_is_dropped_by_age_before_most_clocks_say_so() {
    let (mut log, alice) = at_noon();
    log.at_ms = NOON_MS + 5 * HOUR_MS;
    doubt(&mut log, MINUTE_MS);
    assert_eq!(send(&mut log, &alice, 2), ["1 stored at 2"]);
    assert_eq!((log.machine.log_time(), floor(&log)), (NOON_MS + 5 * HOUR_MS, 0), "a minute after noon by most clocks");
    doubt(&mut log, HOUR_MS);
    assert_eq!(floor(&log), 2, "an hour after noon the message of noon is old, whatever log time says");
    doubt(&mut log, 5 * HOUR_MS);
    assert_eq!(floor(&log), 2);
    log.at_ms = NOON_MS + 6 * HOUR_MS;
    log.apply(Command::Tick(Tick::default()));
    assert_eq!(floor(&log), 3, "log time is not in doubt any more, and decides");
}

#[test]
fn a_producer_is_remembered_while_log_time_is_a_month_ahead() {
    let (mut log, alice) = at_noon();
    log.at_ms = NOON_MS + 30 * 24 * HOUR_MS;
    doubt(&mut log, MINUTE_MS);
    assert_eq!(send(&mut log, &alice, 2), ["1 stored at 2"]);
}

#[test]
fn a_message_expires_by_log_time_while_that_is_in_doubt() {
    for (mut log, jobs_left) in [(Log::newest_shard(), 0), (Log::shard_at(13), 1)] {
        let alice = Person::new("alice");
        log.at_ms = NOON_MS;
        log.apply(alice.create(consumers::ROOM));
        log.apply(put("alice", "work", ConsumerSettings::default()));
        log.at_ms = NOON_MS + 5 * HOUR_MS;
        let group = alice.group(consumers::ROOM, "p", 1, &["lasts a minute"]);
        log.publish(PublishGroup { opened_ms: log.at_ms, ttl_ms: MINUTE_MS, ..group });
        doubt(&mut log, MINUTE_MS);
        assert_eq!(consumer(&log).undelivered, 1);

        // Another entry advances log time.
        log.at_ms += 2 * MINUTE_MS;
        log.apply(alice.create("other"));
        doubt(&mut log, 3 * MINUTE_MS);

        assert_eq!(consumer(&log).undelivered, jobs_left);
    }
}
