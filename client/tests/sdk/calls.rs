//! Unary calls: sign-in and renewal, failover, pins, signed roster changes.

use std::cell::Cell;
use std::time::Duration;

use unibus_client::e2e::{Opener, Sealer};
use unibus_client::proto::code::Outcome;
use unibus_client::proto::id::{ClusterId, DeviceId, Handle, ProducerId, RoomId};
use unibus_client::proto::position::Sequence;
use unibus_client::proto::subject::Subject;
use unibus_client::proto::v1::{DeviceEnd, DeviceList, RoomPolicy, RoomRetention, RoomRole};
use unibus_client::{
    Client, ClientConfig, ClientEvent, Error, ErrorCode, Item, Received, Start, SubscribeOptions, TokioPlatform,
};

use crate::fake::{self, Cluster, FakePlatform, ROOM, alice};

#[tokio::test(start_paused = true)]
async fn signs_in_once_with_the_first_device_list() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    assert_eq!(client.cluster_id(), fake::CLUSTER);
    let calls = futures::future::join_all((0..20).map(|_| client.who_am_i())).await;
    assert!(calls.iter().all(|answer| answer.as_ref().unwrap().user == "alice"));
    let state = cluster.lock();
    assert_eq!(state.sign_ins, 1);
    assert!(state.device_list.is_some());
}

#[tokio::test(start_paused = true)]
async fn renews_the_token_before_it_ends_and_when_it_is_refused() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    client.who_am_i().await.unwrap();
    assert_eq!(cluster.lock().sign_ins, 1);
    tokio::time::sleep(Duration::from_secs(120)).await;
    client.who_am_i().await.unwrap();
    assert_eq!(cluster.lock().sign_ins, 2);
    cluster.lock().node(1).refuse_tokens = 1;
    client.who_am_i().await.unwrap();
    assert_eq!(cluster.lock().sign_ins, 3);
    cluster.lock().node(1).refuse_tokens = 100;
    assert_eq!(client.who_am_i().await.unwrap_err().code, ErrorCode::Unauthenticated);
}

#[tokio::test]
async fn more_requests_than_a_connection_takes_wait_their_turn() {
    let address = Cluster::new().listen().await;
    let config = ClientConfig::new([&address]).pinned(Some(address.clone()));
    let client = Client::unconnected(TokioPlatform::without_tls(), config, alice());
    let mut events = client.events();
    let calls = futures::future::join_all((0..300).map(|_| client.who_am_i())).await;
    calls.into_iter().for_each(|answer| assert_eq!(answer.unwrap().user, "alice"));
    assert!(matches!(events.try_recv(), Ok(ClientEvent::SignedIn { .. })));
    let event = events.try_recv().ok();
    assert!(event.is_none(), "none is refused and tried again: {event:?}");
}

/// A connection to a node of the first release carries 100 streams; the next one waits without an error.
#[tokio::test]
async fn a_client_has_a_thousand_subscriptions_and_calls_beside_them_are_answered() {
    call_beside_subscriptions_within(Duration::from_secs(60)).await;
}

#[tokio::test]
#[ignore = "measures wall-clock time"]
async fn wall_clock_calls_beside_a_thousand_subscriptions_take_no_longer() {
    call_beside_subscriptions_within(Duration::from_secs(1)).await;
}

async fn call_beside_subscriptions_within(limit: Duration) {
    let address = Cluster::new().listen().await;
    let config = ClientConfig::new([&address]).pinned(Some(address.clone()));
    let client = Client::unconnected(TokioPlatform::without_tls(), config, alice());
    let filter = "ops.>".parse().unwrap();
    let open = (0..1_000).map(|_| client.subscribe(&filter, Start::Earliest, SubscribeOptions::default()));
    let opened = tokio::time::timeout(Duration::from_secs(60), futures::future::join_all(open)).await.expect("opened");
    let subscriptions: Vec<_> = opened.into_iter().map(Result::unwrap).collect();
    for _ in 0..20 {
        let answer = tokio::time::timeout(limit, client.who_am_i()).await;
        assert_eq!(answer.expect("in time").unwrap().user, "alice");
    }
    drop(subscriptions);
}

#[tokio::test]
async fn however_many_wait_for_messages_other_calls_go_through() {
    let cluster = Cluster::new();
    let address = cluster.listen().await;
    let for_ever = Duration::from_secs(3_600);
    let config = ClientConfig::new([&address]).pinned(Some(address.clone())).patience(for_ever);
    let config = ClientConfig { attempt_timeout: for_ever, ..config };
    let client = Client::unconnected(TokioPlatform::without_tls(), config, alice());
    let consumer = client.consumer(ROOM, "work".parse().unwrap());
    let waiting = futures::future::join_all((0..300).map(|_| consumer.fetch(1, for_ever)));
    let other = async {
        while cluster.lock().waiting < 32 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        client.who_am_i().await
    };
    tokio::select! {
        _ = waiting => panic!("there is no message"),
        answer = tokio::time::timeout(Duration::from_secs(60), other) => drop(answer.unwrap().unwrap()),
    }
}

#[tokio::test(start_paused = true)]
async fn another_cluster_is_refused_before_anything_is_signed() {
    let cluster = Cluster::new();
    let refused = cluster.client_with(|config| ClientConfig { cluster_id: Some(ClusterId([8; 16])), ..config }).await;
    let error = refused.unwrap_err();
    assert!(error.code == ErrorCode::Invalid && error.message.contains("07070707"), "{error}");
    assert_eq!(cluster.lock().sign_ins, 0);
}

#[tokio::test(start_paused = true)]
async fn goes_to_the_next_node_when_one_dies_or_has_no_leader() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    cluster.lock().kill(1);
    let started = tokio::time::Instant::now();
    assert_ne!(client.who_am_i().await.unwrap().node_id, 1);
    assert!(started.elapsed() < Duration::from_millis(100));
    let now = client.who_am_i().await.unwrap().node_id;
    cluster.lock().node(now).call_faults.push_back((ErrorCode::NoLeader, 0));
    assert_ne!(client.who_am_i().await.unwrap().node_id, now);
    cluster.lock().node(1).down = false;
    // Long enough for the failed nodes to be trusted again.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let now = client.who_am_i().await.unwrap().node_id;
    let other = 6 - 1 - now;
    cluster.lock().node(now).call_faults.push_back((ErrorCode::NotLeader, other));
    assert_eq!(client.who_am_i().await.unwrap().node_id, other);
}

/// A node that reaches the others, but gets no log entries from them, answers `OVERLOADED` without end.
#[tokio::test(start_paused = true)]
async fn p11_calls_and_subscriptions_leave_a_node_that_is_behind() {
    let connect = async || {
        let cluster = Cluster::new();
        let client = cluster.client().await;
        cluster.lock().node(1).call_faults.extend([(ErrorCode::Overloaded, 0); 1_000]);
        client
    };

    assert_eq!(connect().await.who_am_i().await.unwrap().node_id, 2);

    let filter = "ops.>".parse().unwrap();
    let subscription = connect().await.subscribe(&filter, Start::Earliest, SubscribeOptions::default()).await.unwrap();
    assert_eq!(subscription.node(), Some("n2:1"));
}

#[tokio::test(start_paused = true)]
async fn says_why_when_no_node_can_be_reached() {
    let cluster = Cluster::new();
    (1..=3).for_each(|node| cluster.lock().kill(node));
    let refused = cluster.client_with(|config| config.patience(Duration::from_secs(2))).await;
    let error = refused.unwrap_err();
    assert_eq!((error.code, error.outcome), (ErrorCode::Unreachable, Outcome::None));
    assert!(error.message.contains("n1:1") && error.message.contains("connection refused"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_of_an_older_release_is_refused_at_sign_in() {
    let cluster = Cluster::new();
    cluster.lock().is_of_older_release = true;
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), ClientConfig::new(["n1:1"]), alice());

    let error = client.who_am_i().await.unwrap_err();

    assert!(error.code == ErrorCode::VersionSkew && error.message.contains("upgrade all nodes"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_operator_signs_in_while_the_nodes_are_upgraded() {
    let cluster = Cluster::new();
    cluster.lock().is_of_older_release = true;
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), ClientConfig::new(["n1:1"]), alice());

    unibus_client::internal::accept_unfinished_upgrade(&client);

    assert_eq!(client.who_am_i().await.unwrap().node_id, 1);
}

#[tokio::test(start_paused = true)]
async fn one_configured_address_is_enough_to_outlive_its_node() {
    let cluster = Cluster::new();
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), ClientConfig::new(["n1:1"]), alice());
    assert_eq!(client.who_am_i().await.unwrap().node_id, 1);
    cluster.lock().kill(1);
    assert_ne!(client.who_am_i().await.unwrap().node_id, 1);
    assert_eq!(client.node_label("n1:1"), "n1 (n1:1)");
    assert_eq!(client.node_label("n9:1"), "n9:1");
}

#[tokio::test(start_paused = true)]
async fn silence_ends_with_the_patience() {
    let cluster = Cluster::new();
    let patience = Duration::from_secs(3);
    let client = cluster.client_with(|config| config.patience(patience)).await.unwrap();
    (1..=3).for_each(|node| cluster.lock().node(node).deaf = true);
    let started = tokio::time::Instant::now();
    let error = client.who_am_i().await.unwrap_err();
    assert_eq!((error.code, error.outcome), (ErrorCode::OutcomeUnknown, Outcome::None), "a read changes nothing");
    assert!(error.message.contains("has not answered within 3.0 s"), "{error}");
    assert!(started.elapsed() < patience + Duration::from_millis(200), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_a_call_ends_its_retries_in_an_outage() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    let second = Duration::from_secs(1);
    (1..=3).for_each(|node| cluster.lock().kill(node));

    let started = tokio::time::Instant::now();
    let error = client.publisher(ROOM).patience(second).open().await.unwrap_err();
    assert_eq!(error.code, ErrorCode::Unreachable);
    assert!(started.elapsed() < 2 * second, "{:?}", started.elapsed());

    // A fetch outlasts a failover at the end of its wait.
    let started = tokio::time::Instant::now();
    let error = client.consumer(ROOM, "w".parse().unwrap()).fetch(1, second).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::Unreachable);
    assert!((5 * second..7 * second).contains(&started.elapsed()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_timeout_after_several_attempts_names_the_whole_wait() {
    let cluster = Cluster::new();
    let client = cluster.client_with(|config| config.patience(Duration::from_secs(8))).await.unwrap();
    (1..=3).for_each(|node| cluster.lock().node(node).deaf = true);
    let error = client.who_am_i().await.unwrap_err();
    assert!(error.message.ends_with("; gave up after 8.0 s of attempts"), "{error}");
}

/// Returns the error of `call` at a node that refuses its first attempt with `DISK_FULL`, and does not answer the next
/// one before the deadline.
async fn refused_and_then_cut_short(call: impl AsyncFnOnce(&Client) -> Error) -> Error {
    let cluster = Cluster::new();
    let config = ClientConfig::new(["n1:1"]).pinned(Some("n1:1".to_owned())).patience(Duration::from_secs(1));
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), config, alice());
    client.who_am_i().await.unwrap();
    cluster.lock().node(1).call_faults.extend([(ErrorCode::DiskFull, 0); 100]);

    let mut events = client.events();
    let fall_silent = async {
        while !matches!(events.recv().await.unwrap(), ClientEvent::Retrying { .. }) {}
        cluster.lock().node(1).deaf = true;
    };
    tokio::join!(call(&client), fall_silent).0
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_the_deadline_cuts_short_does_not_hide_a_refusal() {
    let change = refused_and_then_cut_short(async |client| client.record_addresses(vec![]).await.unwrap_err()).await;
    assert_eq!((change.code, change.outcome), (ErrorCode::OutcomeUnknown, Outcome::Unknown), "{change}");
    for part in ["failed on demand", "has not answered", "(last error: DISK_FULL)"] {
        assert!(change.message.contains(part), "{change}");
    }

    let read = refused_and_then_cut_short(async |client| client.who_am_i().await.unwrap_err()).await;
    assert_eq!((read.code, read.outcome), (ErrorCode::DiskFull, Outcome::None), "{read}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_never_answers_is_left() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    cluster.lock().node(1).deaf = true;
    assert_ne!(client.who_am_i().await.unwrap().node_id, 1);
}

/// Three configured nodes, two of which accept connections and never answer.
async fn with_two_silent_nodes(patience: Duration) -> (Cluster, Client) {
    let cluster = Cluster::new();
    (1..=2).for_each(|node| cluster.lock().node(node).deaf = true);
    cluster.lock().leader = 3;
    let config = ClientConfig::new(["n1:1", "n2:1", "n3:1"]).patience(patience);
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), config, alice());
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn silent_nodes_do_not_hold_up_the_sign_in() {
    for _ in 0..3 {
        let (cluster, client) = with_two_silent_nodes(Duration::from_secs(30)).await;
        let started = tokio::time::Instant::now();
        assert_eq!(client.who_am_i().await.unwrap().node_id, 3);
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        assert_eq!(cluster.lock().sign_ins, 1);
        let started = tokio::time::Instant::now();
        assert_eq!(client.who_am_i().await.unwrap().node_id, 3);
        assert!(started.elapsed() < Duration::from_millis(100), "slower nodes are avoided");
    }
}

/// A node on another continent answers just after another one was asked as well.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_asked_a_moment_ago_is_not_silent() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    let ms = Duration::from_millis;
    for (node, takes) in [(1, ms(310)), (2, ms(100)), (3, ms(100))] {
        cluster.lock().node(node).sign_in_takes = takes;
    }
    cluster.lock().leader = 2;
    // The token expires, because no node can renew it.
    (1..=3).for_each(|node| cluster.lock().node(node).down = true);
    tokio::time::sleep(Duration::from_secs(1_005)).await;
    (1..=3).for_each(|node| cluster.lock().node(node).down = false);
    let started = tokio::time::Instant::now();
    client.publisher(ROOM).open().await.unwrap().send("x").await.unwrap();
    assert!((ms(310)..ms(350)).contains(&started.elapsed()), "{:?}", started.elapsed());
    let requests = [1, 2, 3].map(|node| cluster.lock().node(node).requests.len());
    assert_eq!(requests, [0, 1, 0], "the leader was asked beside the first node, and is well");
}

#[tokio::test(start_paused = true)]
async fn with_two_silent_nodes_a_publish_is_refused_in_time_with_the_reason() {
    let (cluster, client) = with_two_silent_nodes(Duration::from_secs(2)).await;
    // The answer of the remaining node for a shard without a quorum.
    let no_leader = std::iter::repeat_n(fake::Fault::Fail(ErrorCode::NoLeader, false), 1_000);
    cluster.lock().node(3).publish_faults.extend(no_leader);
    let started = tokio::time::Instant::now();
    let publisher = client.publisher(ROOM).patience(Duration::from_secs(1)).open().await.unwrap();
    let error = publisher.send("x").await.unwrap_err();
    assert_eq!((error.code, error.outcome), (ErrorCode::NoLeader, Outcome::None), "{error}");
    assert!(started.elapsed() <= Duration::from_secs(2), "{:?}", started.elapsed());
}

/// P5: a lone node looks for a leader for nearly two seconds before it reports that there is none. The nodes that are
/// asked beside it meanwhile are dead or silent, and neither may hide its answer nor be waited for.
#[tokio::test(start_paused = true)]
async fn without_a_quorum_a_read_is_refused_when_the_node_that_is_left_says_so() {
    for silent in [false, true] {
        let cluster = Cluster::new();
        for node in 1..=2 {
            cluster.lock().node(node).deaf = silent;
            cluster.lock().node(node).down = !silent;
        }
        cluster.lock().node(3).leaderless_after = Some(Duration::from_millis(1_900));
        let config = ClientConfig::new(["n1:1", "n2:1", "n3:1"]).patience(Duration::from_secs(3));
        let client = Client::unconnected(FakePlatform::new(cluster.clone()), config, alice());
        let started = tokio::time::Instant::now();
        let error = client.room(ROOM).await.unwrap_err();
        assert_eq!((error.code, error.outcome), (ErrorCode::NoLeader, Outcome::None), "{error}");
        assert!(started.elapsed() < Duration::from_millis(2_700), "silent {silent}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_fails_at_once_is_not_waited_for() {
    let cluster = Cluster::new();
    (1..=2).for_each(|node| cluster.lock().kill(node));
    let config = ClientConfig::new(["n1:1", "n2:1", "n3:1"]);
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), config, alice());
    let started = tokio::time::Instant::now();
    assert_eq!(client.who_am_i().await.unwrap().node_id, 3);
    assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_is_asked_elsewhere_while_a_node_is_silent() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    cluster.lock().node(1).deaf = true;
    let started = tokio::time::Instant::now();
    assert_ne!(client.who_am_i().await.unwrap().node_id, 1);
    assert!(started.elapsed() < Duration::from_millis(1_500), "{:?}", started.elapsed());
    let started = tokio::time::Instant::now();
    client.list_rooms(None).await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(100), "the slower node is avoided");
}

#[tokio::test(start_paused = true)]
async fn a_read_without_an_answer_has_changed_nothing() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    (1..=3).for_each(|node| cluster.lock().node(node).deaf = true);
    assert_eq!(client.list_rooms(None).await.unwrap_err().outcome, Outcome::None);
}

#[tokio::test(start_paused = true)]
async fn what_is_asked_about_the_cluster_is_asked_elsewhere_too() {
    for question in ["nodes", "config", "topology"] {
        let cluster = Cluster::new();
        let client = cluster.client().await;
        cluster.lock().node(1).deaf = true;
        let started = tokio::time::Instant::now();
        match question {
            "nodes" => drop(client.list_nodes().await.unwrap()),
            "config" => drop(client.node_config(None).await.unwrap()),
            _ => assert_ne!(client.topology().await.unwrap().node_id, 1),
        }
        assert!(started.elapsed() < Duration::from_millis(1_500), "{question}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pinned_client_talks_to_its_node_only() {
    let cluster = Cluster::new();
    for pin in ["n2", "n2:1"] {
        let client = cluster.client_with(|config| config.pinned(Some(pin.into()))).await.unwrap();
        assert_eq!(client.who_am_i().await.unwrap().node_id, 2, "{pin}");
    }
    let error = cluster.client_with(|config| config.pinned(Some("n9".into()))).await.unwrap_err();
    assert!(error.message.contains("n1, n2, n3"), "{error}");
    let client =
        cluster.client_with(|config| config.pinned(Some("n2".into())).patience(Duration::from_secs(2))).await.unwrap();
    cluster.lock().kill(2);
    assert_eq!(client.who_am_i().await.unwrap_err().code, ErrorCode::Unreachable);
}

#[tokio::test(start_paused = true)]
async fn creates_and_lists_rooms() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    let subject = "ops.new".parse().unwrap();
    let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
    let made = client.create_room(&subject, policy).await.unwrap();
    assert!(made.created);
    assert_eq!(client.room(&subject).await.unwrap().room_id, made.room.room_id);
    assert_eq!(client.list_rooms(None).await.unwrap().len(), 2);
    let missing = client.room("no.room".parse::<Subject>().unwrap()).await;
    assert_eq!(missing.unwrap_err().code, ErrorCode::RoomNotFound);
}

#[tokio::test(start_paused = true)]
async fn signs_again_when_another_change_came_first() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    let names: Vec<Handle> = (0..8).map(|at| format!("bob{at}").parse().unwrap()).collect();
    let adds = names.iter().map(|name| client.add_member(ROOM, name, RoomRole::Reader));
    let mut sequences: Vec<_> =
        futures::future::join_all(adds).await.into_iter().map(|answer| answer.unwrap().sequence).collect();
    sequences.sort();
    assert_eq!(sequences, (1..=8).collect::<Vec<_>>());
    assert_eq!(cluster.lock().rooms[&ROOM].room.roster_height, 8);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_policy_keeps_one_that_came_first() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    let asked = Cell::new(0);
    // Another admin's change commits while this one is signed.
    let change = |policy: RoomPolicy| {
        if asked.replace(asked.get() + 1) == 0 {
            let retention = Some(RoomRetention { max_bytes: 1 << 30, ..RoomRetention::default() });
            cluster.lock().set_policy(ROOM, RoomPolicy { retention, ..RoomPolicy::default() });
        }
        let retention = RoomRetention { max_age_ms: 60_000, ..policy.retention.unwrap_or_default() };
        RoomPolicy { retention: Some(retention), ..policy }
    };
    let done = client.update_room_policy(ROOM, change).await.unwrap();
    let retention = RoomRetention { max_age_ms: 60_000, max_bytes: 1 << 30, max_messages: 0 };
    assert_eq!((asked.get(), done.room.unwrap().policy.unwrap().retention), (2, Some(retention)));
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_to_a_roster_change_is_found_and_not_repeated() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    cluster.lock().lose_append_answers = 1;
    let answer = client.add_member(ROOM, &"bob".parse().unwrap(), RoomRole::Member).await;
    assert_eq!(answer.unwrap().sequence, 1);
    assert_eq!(cluster.lock().rooms[&ROOM].room.roster_height, 1);
}

#[tokio::test(start_paused = true)]
async fn nothing_configured_is_said_at_once() {
    let cluster = Cluster::new();
    let none: [&str; 0] = [];
    let refused = Client::connect(FakePlatform::new(cluster), ClientConfig::new(none), alice()).await;
    assert_eq!(refused.unwrap_err().code, ErrorCode::Invalid);
}

#[tokio::test(start_paused = true)]
async fn no_device_is_ended_while_a_node_hides_its_bundle() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    client.who_am_i().await.unwrap();
    let laptop = alice().add_device(fake::CLUSTER, 8, |bytes| bytes.fill(0x77), |_| {}).unwrap();
    client.add_device(&laptop).await.unwrap();

    cluster.lock().device_list.as_mut().unwrap().1.pop();
    let before = cluster.lock().device_list.clone();
    let refused = client.end_device(laptop.device_id(), DeviceEnd::Revoked).await.unwrap_err();

    assert_eq!(refused.code, ErrorCode::Corrupt, "{refused}");
    assert_eq!(cluster.lock().device_list, before);
}

#[tokio::test(start_paused = true)]
async fn devices_are_added_and_ended_by_who_has_the_users_key() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    client.who_am_i().await.unwrap();
    let laptop = alice().add_device(fake::CLUSTER, 8, |bytes| bytes.fill(0x77), |_| {}).unwrap();
    cluster.lock().device_list_changes = true;
    assert_eq!(client.add_device(&laptop).await.unwrap().version, 2, "signed again after another change");
    assert_eq!(client.add_device(&laptop).await.unwrap().version, 2, "it is listed already");
    let other = Client::unconnected(FakePlatform::new(cluster.clone()), ClientConfig::new(["n1:1"]), laptop.clone());
    let refused = other.end_device(alice().device_id(), DeviceEnd::Revoked).await.unwrap_err();
    assert!(
        refused.code == ErrorCode::Forbidden && refused.message.contains("does not have the user key"),
        "{refused}"
    );
    for (reason, version) in [(DeviceEnd::Retired, 3), (DeviceEnd::Revoked, 4), (DeviceEnd::Retired, 4)] {
        assert_eq!(client.end_device(laptop.device_id(), reason).await.unwrap().version, version, "{reason:?}");
    }
    let (list, bundles) = cluster.lock().device_list.clone().unwrap();
    let list: DeviceList = list.decode_unverified().unwrap();
    assert_eq!((bundles.len(), list.ended.len(), list.ended[0].reason()), (1, 1, DeviceEnd::Revoked));
}

#[tokio::test(start_paused = true)]
async fn of_each_plaintext_room_it_is_asked_once_whether_it_is_encrypted() {
    let (cluster, keys) = (Cluster::new(), tempfile::tempdir().unwrap());
    let client = cluster.client().await;
    let mut messages = Vec::new();
    for name in ["ops.a", "ops.b"] {
        let subject: Subject = name.parse().unwrap();
        client.create_room(&subject, RoomPolicy { persist: true, ..RoomPolicy::default() }).await.unwrap();
        let room_id = RoomId::from_bytes(&client.room(&subject).await.unwrap().room_id).unwrap();
        messages.push(Received {
            room_id,
            subject: name.into(),
            sequence: Sequence(1),
            ephemeral: false,
            time_ms: 1,
            user: "alice".into(),
            device: DeviceId::default(),
            producer: ProducerId::default(),
            number: 1,
            headers: Vec::new(),
            body: "hi".into(),
            loaded_file: None,
            id: None,
            seal: Default::default(),
            restores_sender: false,
        });
    }
    let before = cluster.lock().room_reads;
    let mut opener = Opener::new(Sealer::new(client, keys.path()));
    for message in messages.iter().cycle().take(20) {
        let opened = opener.open(Item::Message(message.clone())).await.unwrap();
        assert_eq!(opened, (Item::Message(message.clone()), None));
    }
    assert_eq!(cluster.lock().room_reads - before, 2);
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_is_not_the_next_choice_when_another_fails() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    cluster.lock().node(1).call_faults.push_back((ErrorCode::Draining, 0));
    let filter = "ops.>".parse().unwrap();
    let subscription = client.subscribe(&filter, Start::Earliest, SubscribeOptions::default()).await.unwrap();
    assert_eq!(subscription.node(), Some("n2:1"));

    // The node still answers some calls, and is named as a leader.
    client.node_config(Some("n1")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.lock().node(2).call_faults.push_back((ErrorCode::NotLeader, 1));
    assert_ne!(client.who_am_i().await.unwrap().node_id, 1);
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_follows_nodes_to_new_addresses_until_it_is_dropped() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let cluster = Cluster::new();
    let client = cluster.client().await;
    tokio::time::sleep(HOUR).await;

    for old in 1..=3 {
        let node = cluster.lock().nodes.remove(&old).unwrap();
        cluster.lock().nodes.insert(old + 3, node);
        tokio::time::sleep(unibus_client::ADDRESS_REFRESH_INTERVAL + Duration::from_secs(1)).await;
    }

    assert_eq!(client.node_addresses(), ["n4:1", "n5:1", "n6:1"]);
    assert!(client.who_am_i().await.unwrap().node_id > 3);
    drop(client);
    let sign_ins = cluster.lock().sign_ins;
    tokio::time::sleep(HOUR).await;
    assert_eq!(cluster.lock().sign_ins, sign_ins);
}
