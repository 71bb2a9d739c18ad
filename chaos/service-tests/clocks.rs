//! Promise P27.
//!
//! Timestamps while node 3 is away and the clock of node 2 is wrong.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::NodeId;
use unibus_proto::limits::CLOCK_SKEW_MAX;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, earliest, node_config, plan, shard_of};
use crate::simulation::{now_ms, simulate};
use crate::state::put;

const MINUTE_MS: u64 = 60_000;
const ERROR_MS: i64 = 120_000;
/// Long enough for stamps that follow the slower clock to lag by several seconds.
const WHILE: Duration = Duration::from_secs(30);

async fn keeping(user: &User, subject: &str, max_age_ms: u64) -> Room {
    let retention = Some(RoomRetention { max_age_ms, ..RoomRetention::default() });
    user.create_with(subject, RoomPolicy { persist: true, retention, ..RoomPolicy::default() }).await
}

async fn stop(cluster: &mut Cluster, node: u64) {
    cluster.hosts.stop(cluster.nodes[node as usize - 1].clone()).await;
    cluster.firewall.cut(NodeId(node));
}

/// Stops nodes 3 down to `first`, and starts all but node 3 again.
async fn restart_from(cluster: &mut Cluster, first: u64, error_ms: i64) {
    for node in (first..=3).rev() {
        stop(cluster, node).await;
    }
    cluster.nodes.truncate(first as usize - 1);
    cluster.hosts.clock(NodeId(2)).set_error(error_ms);
    sleep::<SimEnv>(WHILE).await;
    for node in first..=2 {
        start(cluster, node).await;
    }
    sleep::<SimEnv>(WHILE).await;
}

async fn start(cluster: &mut Cluster, node: u64) {
    cluster.firewall.heal(NodeId(node));
    let started = cluster.hosts.start(node_config(NodeId(node), plan(3))).await;
    cluster.nodes.push(started);
}

#[track_caller]
fn assert_is_now(stamp_ms: u64) {
    let error = Duration::from_millis(stamp_ms.abs_diff(now_ms()));
    assert!(error < 2 * CLOCK_SKEW_MAX, "the stamp is off by {error:?}");
}

#[test]
fn the_time_stays_right_while_one_node_keeps_running() {
    for (first, error_ms) in [(3, -ERROR_MS), (2, -ERROR_MS), (2, ERROR_MS)] {
        simulate(async {
            let mut cluster = Cluster::start(3).await;
            let alice = cluster.user("alice", 1).await;
            let room = keeping(&alice, "ops.minute", MINUTE_MS).await;
            restart_from(&mut cluster, first, error_ms).await;

            for node in 1..=2 {
                assert_is_now(cluster.service(node).shards().stamp(shard_of(&room)).unwrap());
                let there = alice.at(cluster.service(node)).await;
                assert_is_now(there.publish(&room, node as u64, &["kept"]).await.unwrap().time_ms);
            }
        });
    }
}

#[test]
fn nodes_that_cannot_tell_the_time_refuse_only_what_could_expire_early() {
    for is_clock_corrected in [true, false] {
        simulate(async {
            let mut cluster = Cluster::start(3).await;
            let alice = cluster.user("alice", 1).await;
            let minute = keeping(&alice, "ops.minute", MINUTE_MS).await;
            let day = keeping(&alice, "ops.day", 24 * 60 * MINUTE_MS).await;
            let unlimited = alice.create("ops.unlimited").await;
            restart_from(&mut cluster, 1, -ERROR_MS).await;
            let alice = alice.at(cluster.service(1)).await;

            let message = PublishRequest { ttl_ms: MINUTE_MS, ..alice.publish_request(&unlimited, 1, &["brief"]) };
            let terms = Some(StateTerms { ttl_ms: MINUTE_MS, ..StateTerms::default() });
            let lock = WriteStateRequest {
                room_id: unlimited.room_id.clone(),
                kind: StateKind::Lock.into(),
                name: "job".into(),
                content: Some(StateContent { terms, ..StateContent::default() }),
                ..WriteStateRequest::default()
            };
            let key = WriteStateRequest { kind: StateKind::Key.into(), ..lock.clone() };
            let renewal = RenewLockRequest {
                room_id: unlimited.room_id.clone(),
                fence: Some(Fence { lock: "job".into(), ..Fence::default() }),
            };
            for failure in [
                alice.service.write_state(&alice.caller, key).await.unwrap_err(),
                alice.service.renew_lock(&alice.caller, renewal).await.unwrap_err(),
                alice.publish(&minute, 1, &["kept"]).await.unwrap_err(),
                alice.service.publish(&alice.caller, message).await.unwrap_err(),
                alice.service.write_state(&alice.caller, lock).await.unwrap_err(),
            ] {
                assert_eq!(failure.code, ErrorCode::NoLeader);
                assert!(failure.to_string().contains("correct the wrong clock or start the missing node"), "{failure}");
            }
            for room in [&day, &unlimited] {
                alice.publish(room, 1, &["kept"]).await.unwrap();
                assert_eq!(alice.get(room).await.unwrap().head, 1);
            }

            match is_clock_corrected {
                true => cluster.hosts.clock(NodeId(2)).set_error(0),
                false => start(&mut cluster, 3).await,
            }
            let deadline_ms = now_ms() + 10_000;
            let first_accepted = loop {
                match alice.publish(&minute, 1, &["kept"]).await {
                    Ok(published) => break published,
                    Err(failure) => assert!(now_ms() < deadline_ms, "{failure}"),
                }
                sleep::<SimEnv>(Duration::from_millis(10)).await;
            };
            assert_is_now(first_accepted.time_ms);
        });
    }
}

#[test]
fn durations_that_begin_under_a_slow_clock_do_not_end_early_when_it_is_corrected() {
    /// A hundredth of this duration exceeds the error of the clock.
    const DURATION: Duration = Duration::from_secs(450);
    /// Less than that error.
    const MARGIN: Duration = Duration::from_millis(1_500);

    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let expiring = alice.create("ops.expiring").await;
        let delayed = alice.create("ops.delayed").await;
        alice.publish(&expiring, 1, &["stays"]).await.unwrap();
        restart_from(&mut cluster, 1, -4_000).await;
        let alice = alice.at(cluster.service(1)).await;

        let ttl_ms = DURATION.as_millis() as u64;
        let message = PublishRequest { ttl_ms, ..alice.publish_request(&expiring, 2, &["expires"]) };
        alice.service.publish(&alice.caller, message).await.unwrap();
        put(&alice, &expiring, StateKind::Key, "key", StateTerms { ttl_ms, ..StateTerms::default() }).await;
        let timetable = Some(Timetable { times: Some(Times::AfterMs(ttl_ms)) });
        put(&alice, &delayed, StateKind::Schedule, "once", StateTerms { timetable, ..StateTerms::default() }).await;
        cluster.hosts.clock(NodeId(2)).set_error(0);

        let have_ended = async || {
            let start = Some(StartFrom { from: Some(earliest()) });
            let stored =
                SubscribeRequest { filter: "ops.expiring".into(), start, until_end: true, ..Default::default() };
            let mut reader = alice.subscribe_with(stored).await.unwrap();
            let mut bodies = Vec::new();
            while let Some(batch) = reader.batch().await {
                bodies.extend(batch.unwrap().into_chunks().concat());
            }
            let key =
                GetStateRequest { room_id: expiring.room_id.clone(), kind: StateKind::Key.into(), name: "key".into() };
            [
                !String::from_utf8_lossy(&bodies).contains("expires"),
                alice.service.get_state(&alice.caller, key).await.unwrap().entry.is_none(),
                alice.get(&delayed).await.unwrap().head == 1,
            ]
        };
        sleep::<SimEnv>(DURATION - MARGIN).await;
        assert_eq!(have_ended().await, [false; 3]);
        sleep::<SimEnv>(3 * MARGIN).await;
        assert_eq!(have_ended().await, [true; 3]);
    });
}

#[test]
fn a_scheduled_message_that_could_expire_early_waits_until_the_time_is_certain() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 1).await;
        let minute = keeping(&alice, "ops.minute", MINUTE_MS).await;
        let unlimited = bob.create("ops.unlimited").await;
        for (user, room) in [(&alice, &minute), (&bob, &unlimited)] {
            let timetable = Some(Timetable { times: Some(Times::AfterMs(15_000)) });
            put(user, room, StateKind::Schedule, "once", StateTerms { timetable, ..StateTerms::default() }).await;
        }
        restart_from(&mut cluster, 1, -ERROR_MS).await;
        let alice = alice.at(cluster.service(1)).await;
        let bob = bob.at(cluster.service(1)).await;
        assert_eq!(bob.get(&unlimited).await.unwrap().head, 1);
        assert_eq!(alice.get(&minute).await.unwrap().head, 0);

        start(&mut cluster, 3).await;
        sleep::<SimEnv>(Duration::from_secs(50)).await;
        let room = alice.get(&minute).await.unwrap();
        assert_eq!((room.floor, room.head), (1, 1), "the message is stored once, and still there");
    });
}

#[test]
fn a_node_that_has_just_started_plans_no_schedule_by_its_own_clock() {
    for error_ms in [ERROR_MS, -ERROR_MS] {
        simulate(async {
            let mut cluster = Cluster::start(3).await;
            let mut alice = cluster.user("alice", 1).await;
            let room = alice.create("ops.ticks").await;
            sleep::<SimEnv>(WHILE).await;
            stop(&mut cluster, 3).await;
            cluster.nodes.truncate(2);
            cluster.hosts.clock(NodeId(3)).set_error(error_ms);
            sleep::<SimEnv>(WHILE).await;
            let unheard = cluster.hosts.start(node_config(NodeId(3), plan(3))).await;
            cluster.nodes.push(unheard);
            alice.service = cluster.service(3);

            let timetable = Some(Timetable { times: Some(Times::EveryMs(1_000)) });
            let terms = Some(StateTerms { timetable, ..StateTerms::default() });
            let request = WriteStateRequest {
                room_id: room.room_id.clone(),
                kind: StateKind::Schedule.into(),
                name: "tick".into(),
                content: Some(StateContent { terms, ..StateContent::default() }),
                ..WriteStateRequest::default()
            };
            let write = async {
                let deadline_ms = now_ms() + 10_000;
                loop {
                    match alice.service.write_state(&alice.caller, request.clone()).await {
                        Ok(written) => break written,
                        Err(failure) => assert!(now_ms() < deadline_ms, "{failure}"),
                    }
                    sleep::<SimEnv>(Duration::from_millis(10)).await;
                }
            };
            let heal = async {
                sleep::<SimEnv>(Duration::from_millis(100)).await;
                cluster.firewall.heal(NodeId(3));
            };
            let (written, ()) = futures::future::join(write, heal).await;

            let error_ms = written.due_ms.abs_diff(now_ms());
            assert!(error_ms < 5_000, "the first occurrence is off by {error_ms} ms");
        });
    }
}
