//! A bus's outboxes, and what closing it ends, against a real node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use unibus_client::state::StateError;
use unibus_client::{ErrorCode, Message, MessageId, Received, Unibus};

use super::bus::{PATIENCE, with_bus};
use crate::node::Node;

const HOUR: Duration = Duration::from_secs(3_600);

/// Creates a room of each kind that stores messages.
fn rooms(node: &Node) -> [&'static str; 3] {
    node.ok("room create plain --plaintext");
    node.ok("room create sealed");
    node.ok("room create secret --forward-secret");
    ["plain", "sealed", "secret"]
}

async fn stored(bus: &Unibus, room: &str) -> Vec<Received> {
    let mut messages = bus.subscribe(room).from_earliest().until_end().await.unwrap();
    let mut stored = Vec::new();
    while let Some(message) = messages.next().await {
        stored.push(message.unwrap());
    }
    stored
}

async fn bodies(bus: &Unibus, room: &str) -> Vec<String> {
    stored(bus, room).await.iter().map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect()
}

#[test]
fn messages_with_any_times_to_live_keep_their_order_and_share_a_producer() {
    with_bus(async |node, bus| {
        for room in rooms(node) {
            let mut answers = Vec::new();
            for number in 0..90 {
                let ttl = [None, Some(HOUR + Duration::from_secs(number)), Some(Duration::from_millis(1))];
                let message = Message::new(number.to_string()).with_ttl(ttl[number as usize % 3]);
                answers.push(bus.outbox(room).unwrap().enqueue(message).await);
            }
            let acks = try_join_all(answers).await.unwrap();
            assert!(acks.is_sorted_by_key(|ack| ack.sequence), "{room}");

            // The last message has expired once the cluster's clock has moved on.
            let outbox = bus.outbox(room).unwrap();
            while outbox.send("later").await.unwrap().time_ms < acks[89].time_ms + 10 {}
            let lasting: Vec<_> = (0..90).filter(|number| number % 3 != 2).map(|number| number.to_string()).collect();
            let found: Vec<_> = bodies(&bus, room).await.into_iter().filter(|body| body != "later").collect();
            assert_eq!(found, lasting, "{room}");
            let producers: BTreeSet<_> = stored(&bus, room).await.iter().map(|message| message.producer).collect();
            assert_eq!(producers.len(), 1, "{room}");
        }
    });
}

#[test]
fn queued_messages_with_ids_each_get_their_own_verdict() {
    with_bus(async |node, bus| {
        for room in rooms(node) {
            let outbox = bus.outbox(room).unwrap();
            let first = outbox.send(Message::new("paid").with_id("known")).await.unwrap().sequence;

            let mut answers = Vec::new();
            for round in 0..20 {
                let messages = [
                    Message::new("paid").with_id("known"),
                    Message::new("new").with_id(format!("new {round}")),
                    Message::new("other").with_id("known"),
                    Message::new("other").with_id(MessageId::new("known").keep_first()),
                    Message::new("without").into(),
                ];
                for message in messages {
                    answers.push(outbox.enqueue(message).await);
                }
            }

            let mut found = Vec::new();
            for answer in answers {
                found.push(answer.await.map(|ack| ack.duplicate.then_some(ack.sequence)).map_err(|error| error.code));
            }
            let expected = [Ok(Some(first)), Ok(None), Err(ErrorCode::IdReused), Ok(Some(first)), Ok(None)];
            assert_eq!(found, expected.repeat(20), "{room}");
            assert_eq!(bodies(&bus, room).await[1..], ["new", "without"].repeat(20), "{room}");
        }
    });
}

#[test]
fn a_refused_message_does_not_fail_those_behind_it() {
    with_bus(async |node, bus| {
        for room in rooms(node) {
            let outbox = bus.outbox(room).unwrap();
            outbox.send(Message::new("paid").with_id("order-17")).await.unwrap();

            let answers = join_all([
                outbox.enqueue(Message::new("refunded").with_id("order-17")).await,
                outbox.enqueue("second").await,
                outbox.enqueue(Message::new("invalid").header("", "no name")).await,
                outbox.enqueue(Message::new("third").with_id("order-18")).await,
            ]);

            let codes: Vec<_> = answers.await.into_iter().map(|answer| answer.err().map(|error| error.code)).collect();
            assert_eq!(codes, [Some(ErrorCode::IdReused), None, Some(ErrorCode::Invalid), None], "{room}");
            assert_eq!(bodies(&bus, room).await, ["paid", "second", "third"], "{room}");
        }
        bus.close(PATIENCE).await.unwrap();
    });
}

#[test]
fn an_outbox_follows_its_subject_to_a_new_room_but_not_into_plaintext() {
    with_bus(async |node, bus| {
        let log = bus.outbox("log").unwrap();
        assert_eq!(log.send("too early").await.unwrap_err().code, ErrorCode::RoomNotFound);
        for life in ["first", "second"] {
            node.ok("room create log --plaintext");
            log.send(life).await.unwrap();
            assert_eq!(bodies(&bus, "log").await, [life]);
            node.ok("room remove log --yes");
        }

        node.ok("room create vault");
        let vault = bus.outbox("vault").unwrap();
        vault.send("secret").await.unwrap();
        node.ok("room remove vault --yes");
        node.ok("room create vault --plaintext");
        for _ in 0..2 {
            assert_eq!(vault.send("secret").await.unwrap_err().code, ErrorCode::RoomClosed);
        }
        assert_eq!(bus.room("vault").await.unwrap().head, 0);

        // The bus still has the publisher of the encrypted room, to which this outbox has sent nothing.
        node.ok("room create safe");
        bus.outbox("safe").unwrap().send("secret").await.unwrap();
        node.ok("room remove safe --yes");
        node.ok("room create safe --plaintext");
        bus.outbox("safe").unwrap().send("public").await.unwrap();
        assert_eq!(bodies(&bus, "safe").await, ["public"]);
    });
}

#[test]
fn every_publish_leaves_out_the_headers_of_the_protocol() {
    with_bus(async |node, bus| {
        let forwarded = Message::new("x").header("unibus-type", "blob").header("unibus-failed", "true");
        let forwarded = forwarded.header("unibus-schedule-proof", "00").header("tenant", "acme");
        for room in rooms(node) {
            let publisher = bus.publisher(room).await.unwrap();
            bus.outbox(room).unwrap().send(forwarded.clone()).await.unwrap();
            publisher.send(forwarded.clone()).await.unwrap();
            try_join_all(publisher.submit(vec![forwarded.clone()]).await.unwrap()).await.unwrap();
            publisher.send_batch("batch", vec![forwarded.clone(); 2]).await.unwrap();
            for is_repeat in [false, true] {
                assert_eq!(publisher.send_with_id("id", forwarded.clone()).await.unwrap().duplicate, is_repeat);
            }

            let headers: Vec<_> = stored(&bus, room).await.into_iter().map(|message| message.headers).collect();
            assert_eq!(headers, vec![Message::default().header("tenant", "acme").headers; 6], "{room}");
        }
    });
}

#[test]
fn close_releases_locks_after_the_last_message_and_ends_the_waits_for_them() {
    with_bus(async |node, bus| {
        node.ok("room create jobs --plaintext");
        let state = bus.state("jobs").await.unwrap();
        let lock = state.lock("leader").await.unwrap();
        drop(bus.outbox("jobs").unwrap().enqueue("last words").await);

        let (waited, closed) = tokio::join!(biased; state.lock("leader").into_future(), bus.clone().close(PATIENCE));

        closed.unwrap();
        assert!(matches!(waited, Err(StateError::Failed(error)) if error.code == ErrorCode::Invalid));
        assert_eq!(lock.remaining(), Duration::ZERO);
        assert_eq!(bodies(&bus, "jobs").await, ["last words"]);
        assert!(state.lock("leader").wait(Duration::ZERO).await.unwrap().token() > lock.token());
    });
}
