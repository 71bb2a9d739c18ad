//! Examples of consumers, and of the fields that level 5 has added.

use unibus_proto::log::{self, proposal::Command, reply::Reply};
use unibus_proto::row;
use unibus_proto::v1::{
    Consumer, ConsumerSettings, FailureReason, PutConsumerResponse, SavedConsumer, SavedJob, Settlement,
    restore_consumer_request::Step, settlement::Outcome,
};

use super::{AT, id};

const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 30_000, deliveries_max: 20, unacked_max: 256, retry_ms: 1_000 };

fn which() -> Option<log::ConsumerRef> {
    Some(log::ConsumerRef { room_id: id(1), user: "alice".into(), name: "billing".into() })
}

pub fn commands() -> Vec<Command> {
    let nak = Settlement {
        first_sequence: 4,
        count: 2,
        outcome: Outcome::Nak.into(),
        delay_ms: 500,
        ..Settlement::default()
    };
    vec![
        Command::ConsumerPut(log::ConsumerPut {
            consumer: which(),
            settings: Some(SETTINGS),
            next_sequence: 3,
            ..log::ConsumerPut::default()
        }),
        Command::ConsumerRestore(log::ConsumerRestore {
            room_id: id(1),
            consumer: Some(SavedConsumer {
                user: "alice".into(),
                name: "billing".into(),
                settings: Some(SETTINGS),
                key_header: "customer".into(),
                paused: true,
                shared_with: vec!["bob".into()],
                rate: None,
                next_sequence: 9,
                jobs: vec![SavedJob {
                    sequence: 4,
                    deliveries: 2,
                    key: 7,
                    dead: true,
                    time_ms: AT,
                    reason: "no".into(),
                }],
                ..SavedConsumer::default()
            }),
            step: Step::Finish.into(),
        }),
        Command::RoomRestore(log::RoomRestore {
            room_id: id(1),
            step: unibus_proto::v1::restore_room_request::Step::Ids.into(),
            copy: Some(unibus_proto::v1::RoomCopy {
                source: id(2),
                user: "alice".into(),
                producer_id: id(3).slice(..8),
                restores_senders: true,
                copied_to: 4,
                is_complete: true,
            }),
            ids: vec![unibus_proto::v1::SavedId { hash: id(5), record: id(6), stored_ms: AT }],
        }),
        Command::ConsumerRemove(log::ConsumerRemove { consumer: which() }),
        Command::ConsumerFetch(log::ConsumerFetch {
            consumer: which(),
            count_max: 16,
            keys: None,
            ..Default::default()
        }),
        Command::ConsumerAck(log::ConsumerAck {
            consumer: which(),
            settlements: vec![nak],
            reasons: vec![],
            ..Default::default()
        }),
        Command::FilterChange(log::FilterChange {
            user: "alice".into(),
            name: "billing".into(),
            filter: "jobs.>".into(),
            kind: log::filter_change::Kind::Put.into(),
            change: Some(unibus_proto::v1::ConsumerChange {
                settings: Some(SETTINGS),
                paused: Some(true),
                ..Default::default()
            }),
            key_header: "host".into(),
            from_earliest: true,
            model: None,
        }),
        Command::FeatureLevel(log::FeatureLevel { level: 2 }),
    ]
}

/// Changes the pause of an existing consumer, and moves it.
pub fn put_in_part() -> log::ConsumerPut {
    let settings = Some(ConsumerSettings { retry_ms: 5_000, ..ConsumerSettings::default() });
    log::ConsumerPut {
        consumer: which(),
        settings,
        next_sequence: 1,
        keeps_unset: true,
        moves: true,
        ..log::ConsumerPut::default()
    }
}

pub fn replies() -> Vec<Reply> {
    let consumer = Consumer {
        name: "billing".into(),
        settings: Some(SETTINGS),
        next_sequence: 9,
        acked_to: 4,
        unacked: 2,
        dead: 1,
        dead_sequences: vec![3],
        missed: 1,
        created_ms: AT,
        ..Consumer::default()
    };
    let runs = vec![log::HandedOut { first_sequence: 4, count: 2, deliveries: 1 }];
    vec![
        Reply::Consumer(PutConsumerResponse { consumer: Some(consumer), created: true, moved_from: None }),
        Reply::Fetched(log::FetchReply { runs, until_ms: AT, ..Default::default() }),
    ]
}

pub fn row() -> row::ConsumerRow {
    let run = row::UnackedRun { first_sequence: 4, count: 2, deliveries: 1, due_ms: AT, ..row::UnackedRun::default() };
    let dead =
        row::UnackedRun { first_sequence: 7, count: 1, deliveries: 20, dead: true, ..row::UnackedRun::default() };
    row::ConsumerRow {
        settings: Some(SETTINGS),
        next_sequence: 9,
        unacked: vec![run, dead],
        missed: 1,
        created_ms: AT,
        ..row::ConsumerRow::default()
    }
}

/// A message that failed, and is not due yet.
pub fn waiting_row() -> row::ConsumerRow {
    let run = row::UnackedRun {
        first_sequence: 4,
        count: 2,
        deliveries: 1,
        due_ms: AT,
        waits: true,
        ..row::UnackedRun::default()
    };
    row::ConsumerRow { unacked: vec![run], ..row() }
}

/// Moves a paused consumer as if it were new.
pub fn reset() -> log::ConsumerPut {
    log::ConsumerPut { clears: true, paused: Some(false), must_exist: true, ..put_in_part() }
}

/// Says why a message failed.
pub fn failed() -> log::ConsumerAck {
    let settlement = Settlement { first_sequence: 7, outcome: Outcome::Term.into(), ..Settlement::default() };
    let reasons = vec![FailureReason { sequence: 7, reason: "exit code 2".into() }];
    log::ConsumerAck { consumer: which(), settlements: vec![settlement], reasons, ..Default::default() }
}

/// A paused consumer that knows why a message is dead.
pub fn paused_row() -> row::ConsumerRow {
    let failures = vec![row::FailureRow { sequence: 7, reason: "exit code 2".into(), at_ms: AT }];
    row::ConsumerRow { paused: true, failures, ..row() }
}

/// Creates a consumer whose messages are in order by a header.
pub fn put_with_key() -> log::ConsumerPut {
    log::ConsumerPut { consumer: which(), next_sequence: 1, key_header: "host".into(), ..log::ConsumerPut::default() }
}

/// Fetches with the keys of the next entries.
pub fn fetch_with_keys() -> log::ConsumerFetch {
    let keys = log::EntryKeys { header: "host".into(), first_sequence: 9, hashes: vec![7, 0, 8] };
    log::ConsumerFetch { consumer: which(), count_max: 16, keys: Some(keys), ..Default::default() }
}

/// A consumer whose second message waits for the first, as both have the same key.
pub fn row_with_key() -> row::ConsumerRow {
    let held = row::UnackedRun { first_sequence: 4, count: 1, deliveries: 1, due_ms: AT, key: 7, ..Default::default() };
    let next = row::UnackedRun { first_sequence: 5, deliveries: 0, waits: true, ..held };
    row::ConsumerRow { unacked: vec![held, next], key_header: "host".into(), ..row() }
}
