//! Keys, locks and schedules through the Rust SDK, against a real node.

use std::time::Duration;

use futures::future::join_all;
use unibus_client::e2e::Refusal;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::limits::STATE_VALUE_BYTES_MAX;
use unibus_client::proto::v1::{ListKeyringsRequest, RoomRef, RoomRole, room_ref};
use unibus_client::state::{Change, RoomState, StateError, StateKind, When};
use unibus_client::{Message, Unibus};

use super::bus::connect;
use super::keyrings::add_profile;
use crate::node::{Node, until};

const ROOMS: [&str; 3] = ["team.encrypted", "team.plain", "team.signed"];

fn run(test: impl AsyncFnOnce(&Node, Unibus)) {
    let node = Node::start();
    node.ok("room create team.encrypted && u room create team.plain --plaintext");
    node.ok("room create team.signed --plaintext --sign");
    tokio::runtime::Runtime::new().unwrap().block_on(async { test(&node, connect(&node).await).await });
}

async fn value(state: &RoomState, key: &str) -> Option<String> {
    let entry = state.get(key).await.unwrap()?;
    Some(String::from_utf8(entry.value().unwrap().to_vec()).unwrap())
}

fn line(change: Change) -> String {
    match change {
        Change::Snapshot(snapshot) => {
            format!("{:?}", snapshot.entries.iter().map(|entry| &entry.name).collect::<Vec<_>>())
        }
        Change::Put(entry) => format!("{} = {:?}", entry.name, entry.value().unwrap()),
        Change::Removed { name, user, .. } => format!("{name} removed by {user:?}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn keys_locks_and_schedules_work_alike_in_all_kinds_of_rooms() {
    run(async |_, bus| {
        join_all(ROOMS.map(async |room| {
            let state = bus.state(room).await.unwrap();
            watch_keys(&state).await;
            count_under_a_lock(&state).await;
            fire(&bus, &state).await;
        }))
        .await;
    });
}

async fn watch_keys(state: &RoomState) {
    let first = state.put("db/host", "a").if_absent().await.unwrap().revision;
    let failed = state.put("db/host", "b").if_absent().await.unwrap_err();
    assert_eq!(failed, StateError::ConditionFailed { name: "db/host".into(), revision: first });

    let mut watch = state.watch("db/");
    assert_eq!(line(watch.next().await.unwrap()), r#"["db/host"]"#);
    state.put("other", "").await.unwrap();
    state.put("db/host", "c").if_revision(first).await.unwrap();
    state.delete("db/host").await.unwrap();
    state.put("db/lease", "d").ttl(Duration::from_millis(300)).await.unwrap();

    for mut watch in [watch, state.watch("db/").after(first)] {
        for expected in [
            r#"db/host = b"c""#,
            r#"db/host removed by Some("alice")"#,
            r#"db/lease = b"d""#,
            "db/lease removed by None",
        ] {
            assert_eq!(line(watch.next().await.unwrap()), expected);
        }
    }
    assert_eq!(value(state, "db/lease").await, None);
}

async fn count_under_a_lock(state: &RoomState) {
    let increment = async |_| {
        let lock = state.lock("counter").value("me").await.unwrap();
        let count: u32 = value(state, "count").await.map_or(0, |count| count.parse().unwrap());
        state.put("count", (count + 1).to_string()).fence(lock.fence()).await.unwrap();
        let fence = lock.fence();
        lock.release().await.unwrap();
        assert_eq!(state.put("count", "0").fence(fence).await.unwrap_err().name(), "LOCK_LOST");
    };
    join_all((0..5).map(increment)).await;
    assert_eq!(value(state, "count").await.unwrap(), "5");
}

async fn fire(bus: &Unibus, state: &RoomState) {
    let mut messages = bus.subscribe(state.subject().as_str()).await.unwrap();
    state.schedule("once", When::after(Duration::from_millis(100)), "soon").header("kind", "test").await.unwrap();
    let message = messages.next().await.unwrap().unwrap();
    let names: Vec<_> = message.headers.iter().map(|header| &*header.name).collect();
    assert_eq!((&message.body[..], names), (&b"soon"[..], vec!["kind", "unibus-schedule", "unibus-due"]));

    let first = state.schedule("beat", When::every(Duration::from_secs(1)), "tick").await.unwrap().due_ms.unwrap();
    let message = messages.next().await.unwrap().unwrap();
    assert!(message.body == "tick" && message.headers[1].value.parse::<u64>().unwrap() >= first, "{message:?}");
    assert!(state.unschedule("beat").await.unwrap().revision > 0);
}

#[test]
fn a_later_member_reads_the_values_but_not_the_earlier_messages() {
    run(async |node, bus| {
        let room = ROOMS[0];
        bus.state(room).await.unwrap().put("password", "hunter2").await.unwrap();
        node.ok("pub team.encrypted earlier && u identity new bob && u user add bob --key bob.pub");
        let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
        let identity = Identity::load(&node.path().join("bob.identity")).unwrap();
        let bob = Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap().keys_in_memory();

        // Like an invitation, this adds the member and gives no keys.
        bus.client()
            .add_member(bus.state(room).await.unwrap().room_id(), &"bob".parse().unwrap(), RoomRole::Reader)
            .await
            .unwrap();
        let state = bob.state(room).await.unwrap();
        assert!(
            matches!(state.get("password").await, Err(StateError::Unreadable(it)) if it.refusal == Refusal::KeyPending)
        );
        let mut watch = state.watch("");
        assert!(matches!(watch.next().await.unwrap(), Change::Snapshot(it) if it.entries[0].value().is_err()));

        let admin = bus.state(room).await.unwrap();
        assert!(
            matches!(watch.next().await.unwrap(), Change::Snapshot(it) if it.entries[0].value().unwrap() == "hunter2")
        );
        assert!(bob.subscribe(room).from_earliest().until_end().await.unwrap().next().await.unwrap().is_err());
        assert_eq!(state.put("password", "mine").await.unwrap_err().name(), "FORBIDDEN");

        bus.remove_member(room, "bob").await.unwrap();
        assert_eq!(watch.next().await.unwrap_err().name(), "ROOM_NOT_FOUND");
        assert_eq!([admin.reseal().await.unwrap().keys, admin.reseal().await.unwrap().keys], [1, 0]);
        assert_eq!(value(&admin, "password").await.unwrap(), "hunter2");
    });
}

#[test]
fn a_later_member_reads_the_schedules_but_their_earlier_messages_only_if_the_room_shares_its_history() {
    let node = Node::start();
    node.ok("identity new bob && u user add bob --key bob.pub");
    add_profile(&node, "bob");
    for (room, option, expected) in [("team.notes", "", "later"), ("team.log", "--share-history", "earlierlater")] {
        node.ok(&format!("room create {room} {option} && u kv put {room} key value"));
        node.ok(&format!("schedule put {room} note earlier --in 1ms && u sub {room} --from 1 --count 1"));
        node.ok(&format!("schedule put {room} note pending --in 1h"));
        node.ok(&format!("room member add {room} bob && u pub {room} later"));

        let as_bob = |command: String| node.shell(&format!("u --profile bob {command}")).out;
        assert_eq!(as_bob(format!("sub {room} --from earliest --until-end --raw")), expected);
        assert_eq!(as_bob(format!("kv get {room} key")), "value");
        assert_eq!(as_bob(format!("schedule list {room} --bodies | cut -f 7")), "pending\n");
    }
}

#[test]
fn a_later_member_reads_the_delayed_messages_that_wait_and_none_of_a_period_that_is_over() {
    run(async |node, bus| {
        node.ok("identity new bob && u user add bob --key bob.pub");
        add_profile(node, "bob");
        let room = ROOMS[0];
        let outbox = bus.outbox(room).unwrap();
        let count_keyrings = async || {
            let room = Some(RoomRef { room: Some(room_ref::Room::Subject(room.into())) });
            bus.client().keyrings(ListKeyringsRequest { room, ..Default::default() }).await.unwrap().len()
        };
        let delay = |text: &str, seconds| Message::new(text.to_owned()).with_delay(Duration::from_secs(seconds));

        // Two periods may meet while the messages are sent.
        let reminders = (0..300).map(|number| outbox.send(delay("reminder", 86_400).with_id(number.to_string())));
        assert!(join_all(reminders).await.into_iter().all(|ack| !ack.unwrap().duplicate));
        assert!(count_keyrings().await <= 2);

        outbox.send(delay("earlier", 0)).await.unwrap();
        node.ok(&format!("sub {room} --from 1 --count 1 && u room member add {room} bob"));
        let as_bob = |command: String| node.shell(&format!("u --profile bob {command}")).out;
        assert_eq!(as_bob(format!("sub {room} --from earliest --until-end --raw")), "");
        assert_eq!(as_bob(format!("schedule list {room} --bodies | grep -c reminder")), "300\n");

        // The first message of this period is published before Carol joins, and the second one after.
        outbox.send(delay("first", 0)).await.unwrap();
        outbox.send(delay("soon", 600)).await.unwrap();
        node.ok("identity new carol && u user add carol --key carol.pub");
        add_profile(node, "carol");
        node.ok(&format!("sub {room} --from 1 --count 2 && u room member add {room} carol"));
        assert_eq!(node.shell(&format!("u --profile carol schedule list {room} --bodies | grep -c soon")).out, "1\n");

        // The outbox still has the keyring that Bob was given.
        outbox.send(delay("with bob", 86_400)).await.unwrap();
        let known = count_keyrings().await;
        node.ok(&format!("room member remove {room} bob"));
        outbox.send(delay("without bob", 86_400)).await.unwrap();
        assert_eq!(count_keyrings().await, known + 1);
    });
}

#[test]
fn resealing_keeps_the_times_and_headers_of_schedules() {
    run(async |node, bus| {
        node.ok("identity new bob && u user add bob --key bob.pub && u room member add team.encrypted bob");
        let state = bus.state(ROOMS[0]).await.unwrap();
        state.schedule("once", When::after(Duration::from_secs(3_600)), "a").header("to", "all").await.unwrap();
        state.schedule("yearly", When::cron("@yearly", "UTC", 0).unwrap(), "b").await.unwrap();
        let schedules = async || {
            let entries = state.list_of(StateKind::Schedule, "").await.unwrap().entries;
            entries.iter().map(|it| (it.due_ms, it.headers().to_vec(), it.value().unwrap().clone())).collect::<Vec<_>>()
        };
        let before = schedules().await;

        bus.remove_member(ROOMS[0], "bob").await.unwrap();

        assert_eq!([state.reseal().await.unwrap().schedules, state.reseal().await.unwrap().schedules], [2, 0]);
        assert_eq!(schedules().await, before);
    });
}

#[test]
fn kv_run_follows_a_room_that_was_created_again() {
    let node = Node::start();
    node.ok("room create app.config && u kv put app.config PW old");
    let script = "echo $PW >>seen; [ \"$PW\" = new ] || exec sleep 60";
    let mut run = node.spawn(&["kv", "run", "app.config", "--restart", "--", "sh", "-c", script]);
    let seen = || std::fs::read_to_string(node.path().join("seen")).unwrap_or_default();
    until("the command has started", || (seen() == "old\n").then_some(()));

    node.ok("room remove app.config --yes && u room create app.config && u kv put app.config PW new");

    until("the command has the new value", || seen().ends_with("new\n").then_some(()));
    run.wait().unwrap();
}

#[test]
fn a_snapshot_of_many_pages_shows_one_moment() {
    run(async |_, bus| {
        let state = bus.state(ROOMS[1]).await.unwrap();
        let large = vec![0; STATE_VALUE_BYTES_MAX];
        for written in
            join_all((0..70).map(|number| state.put(&format!("m{number}"), large.clone()).into_future())).await
        {
            written.unwrap();
        }
        // The first key is on the first page, and is always written before the last key.
        let write = async {
            for count in 1_u32.. {
                state.put("a", count.to_string()).await.unwrap();
                state.put("z", count.to_string()).await.unwrap();
            }
        };
        let read = async {
            for _ in 0..5 {
                let entries = state.list("").await.unwrap().entries;
                let count = |name: &str| {
                    let entry = entries.iter().find(|entry| entry.name == name);
                    entry.map_or(0, |entry| str::from_utf8(entry.value().unwrap()).unwrap().parse::<i32>().unwrap())
                };
                assert!(entries.len() >= 70 && (0..=1).contains(&(count("a") - count("z"))), "{entries:?}");
            }
        };
        tokio::select! {
            () = write => {}
            () = read => {}
        }
    });
}

#[test]
fn cron_expressions_are_compiled_or_refused() {
    // Thursday, 1 January 1970.
    let next_day =
        |expression| When::cron(expression, "UTC", 0).unwrap().timetable().next_after(0).unwrap() / 86_400_000;
    assert_eq!(
        ["0 0 * * 0", "0 0 * * 7", "0 0 * * SUN", "@weekly", "0 0 13 * FRI", "0 0 1 MAR *"].map(next_day),
        [3, 3, 3, 3, 1, 59]
    );

    for (expression, zone, cause) in [
        ("0 0 30 2 *", "UTC", "never fire"),
        ("0 0 * *", "UTC", "found 4 fields"),
        ("61 0 * * *", "UTC", "five fields"),
        ("0 0 L * *", "UTC", "not supported"),
        ("@reboot", "UTC", "five fields"),
        ("0 0 * * *", "Mars/Olympus", "unknown"),
    ] {
        let error = When::cron(expression, zone, 0).unwrap_err();
        assert!(error.message.contains(cause), "{error}");
    }
}
