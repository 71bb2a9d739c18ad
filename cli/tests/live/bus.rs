//! The front door of the SDK against a real node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use tokio::sync::Barrier;
use unibus_client::e2e::{Refusal, Trust};
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::limits::{BODY_BYTES_MAX, PRODUCER_LIFETIME};
use unibus_client::proto::subject::Subject;
use unibus_client::proto::v1::{RoomPolicy, RoomRetention, RoomRole, UserRole};
use unibus_client::{Entry, ErrorCode, Item, Page, ResumePoint, Start, Unibus};

use crate::node::{Node, until};

pub async fn connect(node: &Node) -> Unibus {
    let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
    let identity = Identity::load(&profile.identity).unwrap();
    Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap().keys_in(node.path().join("keys"))
}

#[test]
fn encrypted_and_plaintext_rooms_are_written_and_read_alike() {
    let node = Node::start();
    node.ok("room create team.plain --plaintext");
    tokio::runtime::Runtime::new().unwrap().block_on(write_and_read(&node));
}

async fn write_and_read(node: &Node) {
    let bus = connect(node).await;
    bus.create_room("team.secrets").await.unwrap();
    assert_eq!(bus.create_room("team.secrets").await.unwrap_err().code, ErrorCode::AlreadyExists);
    for room in ["team.plain", "team.secrets"] {
        let publisher = bus.publisher(room).await.unwrap();
        for number in 1..=3 {
            publisher.send(format!("{room} {number}")).await.unwrap();
        }
    }

    let mut messages = bus.subscribe("team.>").from_earliest().until_end().await.unwrap();
    let mut read = Vec::new();
    loop {
        // A caller that gives up and asks again misses nothing.
        let next = tokio::time::timeout(Duration::from_millis(1), messages.next());
        match next.await {
            Err(_) => continue,
            Ok(None) => break,
            Ok(Some(message)) => read.push(String::from_utf8(message.unwrap().body.to_vec()).unwrap()),
        }
    }
    read.sort();
    let expected = ["team.plain", "team.secrets"].iter().flat_map(|room| (1..=3).map(move |n| format!("{room} {n}")));
    assert_eq!(read, expected.collect::<Vec<_>>());
    assert_eq!(bus.publisher("no room").await.err().unwrap().code, ErrorCode::Invalid);
}

/// Messages after an expired one can be opened, also by a device that never had the expired one.
#[test]
fn after_its_time_to_live_a_sealed_message_is_gone() {
    let node = Node::start();
    node.ok("room create team.secrets --share-history");
    node.ok("pub team.secrets first");
    let begun = Instant::now();
    node.ok("pub team.secrets brief --ttl 3s");
    node.ok("pub team.secrets last");
    let read = || node.ok("sub team.secrets --from earliest --until-end --raw");
    let left = until("the message is gone", || Some(read()).filter(|read| read != "firstbrieflast"));
    assert_eq!(left, "firstlast");
    assert!(begun.elapsed() >= Duration::from_secs(3), "it was readable for its time to live");
    node.ok("room create live.cpu --plaintext --ephemeral");
    let refused = node.shell("u pub live.cpu now --ttl 8s");
    assert!(refused.code == Some(1) && refused.err.contains("ephemeral"), "{refused:?}");
}

/// A refusal uses up a number, so numbers are no count of the stored messages.
#[test]
fn a_run_goes_on_after_messages_that_were_sealed_anew() {
    let node = Node::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (room, name) in [("team.secrets", None), ("team.named", Some("import"))] {
        node.ok(&format!("room create {room}"));
        let point = runtime.block_on(publish_while_members_change(&node, room, name));
        let run = name.map_or_else(|| format!("--resume {point}"), |name| format!("--producer {name}"));
        for _ in 0..2 {
            let said = node.shell(&format!("printf 'one\\ntwo\\nthree\\nfour\\n' | u pub {room} --lines {run}"));
            assert_eq!(said.code, Some(0), "{}", said.err);
            assert_eq!(node.ok(&format!("sub {room} --from earliest --until-end --raw")), "one\ntwo\nthree\nfour\n");
        }
    }
}

/// Publishes two messages, the second of them first sealed for the members before a change, and returns the run.
async fn publish_while_members_change(node: &Node, room: &str, name: Option<&str>) -> ResumePoint {
    let bus = connect(node).await.keys_in(node.path().join("data/unibus/keys"));
    // A program knows of its own changes, so another program makes this one.
    let other = connect(node).await.keys_in_memory();
    let publisher = bus.publisher_with(room, |publisher| match name {
        Some(name) => publisher.named(name),
        None => publisher.kept(PRODUCER_LIFETIME),
    });
    let publisher = publisher.await.unwrap();
    publisher.send("one\n").await.unwrap();
    let retention = Some(RoomRetention { max_age_ms: 7 * 24 * 3_600_000, ..RoomRetention::default() });
    let subject: Subject = room.parse().unwrap();
    other.client().update_room_policy(&subject, |policy| RoomPolicy { retention, ..policy }).await.unwrap();
    publisher.send("two\n").await.unwrap();
    let last = bus.client().look_back(&subject, |_| true).await.unwrap().unwrap();
    assert!(last.number > 2, "nothing was refused: {last:?}");
    publisher.resume_point()
}

/// Longest wait for an answer; a healthy node needs milliseconds.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Runs a test with a bus of the node's admin.
pub fn with_bus(test: impl AsyncFnOnce(&Node, Unibus)) {
    let node = Node::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(Box::pin(async { test(&node, connect(&node).await).await }));
}

/// Adds the user bob, who then signs in.
async fn add_bob(node: &Node) -> Unibus {
    node.ok("identity new bob");
    node.ok("user add bob --key bob.pub");
    let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
    let identity = Identity::load(&node.path().join("bob.identity")).unwrap();
    Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap().keys_in(node.path().join("bob-keys"))
}

fn bodies(page: Page) -> Vec<Bytes> {
    page.messages.into_iter().map(|opened| opened.into_message().unwrap().body).collect()
}

#[test]
fn a_subscription_is_a_stream_and_a_range_is_read_in_pages() {
    with_bus(async |_, bus| {
        bus.create_room("team.secrets").await.unwrap();
        let publisher = bus.publisher("team.secrets").await.unwrap();
        let live = bus.subscribe("team.secrets").await.unwrap();
        let sending = async {
            for body in ["one", "two", "three"] {
                publisher.send(body).await.unwrap();
            }
        };
        let (streamed, ()) = tokio::join!(live.take(3).map(|message| message.unwrap()).collect::<Vec<_>>(), sending);
        assert_eq!(streamed.iter().map(|message| &*message.body).collect::<Vec<_>>().concat(), b"onetwothree");

        let first = bus.read("team.secrets", Start::Earliest, 2).await.unwrap();
        let second = bus.read("team.secrets", Start::Sequence(first.next), 2).await.unwrap();
        assert_eq!(bodies(first), ["one", "two"]);
        assert_eq!(bodies(second), ["three"]);
        let entry = bus.read_one("team.secrets", streamed[1].sequence.0).await.unwrap();
        assert!(matches!(&entry, Entry::Message(opened) if opened.message.body == "two"), "{entry:?}");
        assert!(matches!(bus.read_one("team.secrets", 0).await.unwrap(), Entry::Roster(_)));
    });
}

#[test]
fn a_missing_key_is_a_refusal_without_ciphertext_and_no_damage() {
    with_bus(async |node, bus| {
        let bob = add_bob(node).await;
        bus.create_room("team.secrets").await.unwrap();
        bus.publisher("team.secrets").await.unwrap().send("before bob").await.unwrap();
        let added = bus.add_member("team.secrets", "bob", RoomRole::Member).await.unwrap();
        assert_eq!((added.history, added.closed_messages), (Ok(None), 1));

        let mut messages = bob.subscribe("team.secrets").from_earliest().until_end().await.unwrap();
        let error = messages.next().await.unwrap().unwrap_err();
        assert_eq!(error.refusal(), Some(Refusal::NotShared), "{error}");
        assert_eq!(error.code, ErrorCode::Forbidden);
        assert!(messages.next().await.is_none());
        let mut items = bob.subscribe("team.secrets").from_earliest().until_end().await.unwrap();
        let (refused, refusal) = loop {
            if let (Item::Message(message), refusal) = items.next_item().await.unwrap().unwrap() {
                break (message, refusal);
            }
        };
        assert!(refusal.is_some() && refused.body.is_empty(), "{refused:?}");
        let page = bob.read("team.secrets", Start::Earliest, 10).await.unwrap();
        assert!(page.messages[0].refusal.is_some() && page.messages[0].message.body.is_empty(), "{page:?}");
    });
}

#[test]
fn adding_a_user_does_not_copy_the_access_log() {
    with_bus(async |node, bus| {
        node.ok("identity new bob");
        let card = Identity::load(&node.path().join("bob.identity")).unwrap().public_card();
        let place = async || bus.client().access_log().await.map(|log| (Arc::as_ptr(&log), log.head().height)).unwrap();
        let (address, height) = place().await;

        bus.client().add_user(&card, UserRole::Member).await.unwrap();

        assert_eq!(place().await, (address, height + 1));
    });
}

#[test]
fn rooms_are_found_or_ensured_and_members_come_and_go() {
    with_bus(async |node, bus| {
        let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
        assert_eq!(bus.room("team.chat").await.unwrap_err().code, ErrorCode::RoomNotFound);
        assert!(bus.ensure_room("team.chat", policy).await.unwrap().created);
        assert!(!bus.ensure_room("team.chat", policy).await.unwrap().created);
        let other = bus.ensure_room("team.chat", RoomPolicy { encrypt: false, ..policy }).await;
        assert_eq!(other.unwrap_err().code, ErrorCode::AlreadyExists);

        let bob = add_bob(node).await;
        assert_eq!(bob.ensure_room("team.chat", policy).await.unwrap_err().code, ErrorCode::AlreadyExists);
        bus.add_member("team.chat", "bob", RoomRole::Member).await.unwrap().history.unwrap();
        assert_eq!(bus.members("team.chat").await.unwrap().len(), 3);
        bus.remove_member("team.chat", "bob").await.unwrap();
        assert_eq!(bus.members("team.chat").await.unwrap().len(), 2);
        bus.remove_room("team.chat").await.unwrap();
        assert!(bus.room("team.chat").await.is_err());
    });
}

#[test]
fn a_file_comes_back_as_it_was_stored() {
    with_bus(async |_, bus| {
        bus.create_room("team.files").await.unwrap();
        let content: Vec<u8> = (0..700_000_u32).map(|at| (at % 251) as u8).collect();
        let stored = bus.put_file("team.files", "numbers.bin", &content[..]).await.unwrap();

        let file = bus.get_file("team.files", stored.sequence.0).await.unwrap();
        assert_eq!((file.name(), file.size()), ("numbers.bin", 700_000));
        let pieces: Vec<Bytes> = file.into_stream().map(Result::unwrap).collect().await;
        assert!(pieces.concat() == content);

        let text = bus.publisher("team.files").await.unwrap().send("no file").await.unwrap();
        assert_eq!(bus.get_file("team.files", text.sequence.0).await.err().unwrap().code, ErrorCode::Invalid);
    });
}

#[test]
fn an_upload_that_has_consumed_its_source_forbids_a_retry() {
    with_bus(async |node, bus| {
        node.ok("room create team.files --retain-bytes 2");
        let error = bus.put_file("team.files", "a.txt", &b"content"[..]).await.unwrap_err();
        assert_eq!(error.code, ErrorCode::QuotaExceeded);
        assert_eq!(error.remedy(), Some("open the source again, and pass the new one"));

        let mut outage = error;
        outage.code = ErrorCode::Unreachable;
        assert_eq!((outage.retry().as_str(), outage.is_transient()), ("never", false));
    });
}

#[test]
fn concurrent_requests_are_handled_in_parallel() {
    with_bus(async |node, bus| {
        node.ok("room create rpc.echo --ephemeral");
        // No handler ends before all eight run.
        let all_running = Arc::new(Barrier::new(8));
        let service = bus.serve("rpc.echo").await.unwrap().parallel(8).limit(8);
        let serving = service.run(|request| {
            let all_running = all_running.clone();
            async move {
                all_running.wait().await;
                Ok::<_, String>(request.message.body)
            }
        });
        let ask = async |number: u32| {
            let reply = bus.request("rpc.echo", number.to_string(), PATIENCE).await.unwrap();
            assert_eq!(reply.message.body, number.to_string());
        };
        let (answered, _) = tokio::join!(serving, join_all((0..8).map(ask)));
        assert_eq!(answered, Ok(8));
    });
}

#[test]
fn a_service_outlives_an_answer_that_is_too_large_and_a_panic() {
    with_bus(async |node, bus| {
        node.ok("room create rpc.zeros --ephemeral");
        let serving = bus.serve("rpc.zeros").await.unwrap().limit(4).run(|request| async move {
            let size: usize = String::from_utf8_lossy(&request.message.body).parse().expect("a size");
            Ok::<_, String>(vec![0; size])
        });
        let ask = async |question: String| bus.request("rpc.zeros", question, PATIENCE).await;
        let asking = async {
            match ask(BODY_BYTES_MAX.to_string()).await {
                Ok(at_limit) => assert_eq!(at_limit.message.body.len(), BODY_BYTES_MAX),
                Err(error) => assert_eq!(error.code, ErrorCode::ServiceFailed),
            }
            assert_eq!(ask((BODY_BYTES_MAX + 1).to_string()).await.unwrap_err().code, ErrorCode::ServiceFailed);
            assert_eq!(ask("no size".into()).await.unwrap_err().code, ErrorCode::ServiceFailed);
            assert_eq!(ask("3".into()).await.unwrap().message.body, [0; 3][..]);
        };
        assert_eq!(tokio::join!(serving, asking).0, Ok(4));
    });
}

#[test]
fn requests_follow_a_subject_to_its_new_room() {
    with_bus(async |node, bus| {
        for _ in 0..2 {
            node.ok("room create rpc.ping --ephemeral --plaintext");
            let serving = bus.serve("rpc.ping").await.unwrap().limit(1).run(|_| async { Ok::<_, String>("pong") });
            let asking = async { bus.request("rpc.ping", "ping", PATIENCE).await.unwrap() };
            assert_eq!(tokio::join!(serving, asking).1.message.body, "pong");
            bus.remove_room("rpc.ping").await.unwrap();
        }
    });
}

#[test]
fn close_waits_for_the_messages_of_a_dropped_publisher() {
    with_bus(async |node, bus| {
        node.ok("room create ops.log --plaintext");
        let publisher = bus.publisher("ops.log").await.unwrap();
        drop(publisher.enqueue(vec!["line".into(); 500]).await.unwrap());
        drop(publisher);

        bus.clone().close(PATIENCE).await.unwrap();
        assert_eq!(bus.room("ops.log").await.unwrap().head, 500);
    });
}

#[test]
fn a_trust_file_applies_to_requests_in_a_room_that_was_asked_without_it() {
    with_bus(async |node, bus| {
        node.ok("room create rpc.ping --ephemeral --plaintext");
        let mut trust = Trust::default();
        trust.require_encryption("rpc.>".parse().unwrap(), Vec::new());
        let serving = bus.serve("rpc.ping").await.unwrap().limit(2).run(|_| async { Ok::<_, String>("pong") });

        let asking = async {
            bus.request("rpc.ping", "ping", PATIENCE).await.unwrap();
            let strict = bus.clone().trusting(trust);
            let refused = strict.request("rpc.ping", "secret", PATIENCE).await.unwrap_err();
            assert_eq!(refused.code, strict.publisher("rpc.ping").await.err().unwrap().code);
            bus.request("rpc.ping", "ping", PATIENCE).await.unwrap();
        };
        assert_eq!(tokio::join!(serving, asking).0, Ok(2));
    });
}

#[test]
fn no_room_is_created_that_the_trust_file_would_refuse() {
    with_bus(async |node, bus| {
        let encrypted = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
        bus.ensure_room("ops.pinned", encrypted).await.unwrap();
        let mut trust = bus.keys().export_trust().await.unwrap();
        trust.require_encryption("team.>".parse().unwrap(), vec![[0; 32]]);
        bus.remove_room("ops.pinned").await.unwrap();
        let bob = add_bob(node).await.trusting(trust.clone());

        for (room, why) in [("ops.pinned", "pins an earlier room"), ("team.new", "only other users")] {
            let refused = bob.ensure_room(room, encrypted).await.unwrap_err();
            assert!(refused.code == ErrorCode::Forbidden && refused.message.contains(why), "{refused}");
            assert_eq!(bob.room(room).await.unwrap_err().code, ErrorCode::RoomNotFound);
        }

        let alice = bus.trusting(trust);
        assert!(alice.ensure_room("ops.pinned", encrypted).await.unwrap().created);
        alice.publisher("ops.pinned").await.unwrap().send("again").await.unwrap();
    });
}

#[test]
fn a_service_outlives_a_handler_that_panics_before_it_returns_its_future() {
    with_bus(async |node, bus| {
        node.ok("room create rpc.ping --ephemeral");
        let serving = bus.serve("rpc.ping").await.unwrap().limit(2).run(|request| {
            assert!(request.message.body == "ping", "this panic is part of the test");
            async { Ok::<_, String>("pong") }
        });

        let asking = async {
            assert_eq!(bus.request("rpc.ping", "panic", PATIENCE).await.unwrap_err().code, ErrorCode::ServiceFailed);
            assert_eq!(bus.request("rpc.ping", "ping", PATIENCE).await.unwrap().message.body, "pong");
        };
        assert_eq!(tokio::join!(serving, asking).0, Ok(2));
    });
}
