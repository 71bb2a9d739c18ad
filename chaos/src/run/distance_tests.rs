//! Clusters whose nodes are far apart, or partly cut off from each other.

use std::collections::BTreeSet;

use unibus_proto::id::GroupId;
use unibus_proto::v1::GetStatusResponse;

use super::*;
use crate::sim::geography::Route;
use crate::sim::hub::LinkTiming;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `story` on a settled cluster with these milliseconds between n1 and n2, n1 and n3, and n2 and n3.
fn apart(millis: [u64; 3], story: impl AsyncFnOnce(&Run, RoomId)) {
    let route = |(between, round_trip_ms)| Route {
        between,
        round_trip_ms,
        bytes_per_second: 125_000,
        queue_ms: 50,
        loss_per_million: 0,
    };
    let routes = [(1, 2), (1, 3), (2, 3)].into_iter().zip(millis).map(route).collect();
    let plan = Plan {
        shards: 2,
        rooms: 1,
        link: LinkTiming::default(),
        sync_nanos: (100_000, 1_000_000),
        snapshot_log_bytes: 1 << 30,
        faults: vec![Timed { at_ms: 0, fault: Fault::Distance { routes } }],
        ..Plan::of_seed(1)
    };
    let report = scripted(&plan, None, async |run, plan| {
        let rooms = run.set_up(plan).await?;
        SimRuntime::sleep(15 * SECOND).await;
        story(run, rooms[0]).await;
        run.cluster.hub().heal_all();
        run.cluster.wait_ready(READY).await.map_err(liveness)?;
        run.scan(&rooms).await
    });
    assert_eq!(report.violations, []);
}

fn leaders(run: &Run) -> BTreeSet<u64> {
    run.cluster.groups().map(|group| run.cluster.leader(group).expect("a leader").0).collect()
}

fn cut(run: &Run, one: u64, other: u64) {
    run.cluster.hub().cut(Endpoint(one), Endpoint(other));
    run.cluster.hub().cut(Endpoint(other), Endpoint(one));
}

/// Cuts the leader of meta off, and returns the time until another node has committed an entry.
async fn fail_over(run: &Run) -> Duration {
    let old = run.cluster.leader(GroupId::META).expect("a leader").0;
    (1..=3).filter(|other| *other != old).for_each(|other| cut(run, old, other));
    let began = SimInstant::now();
    let survivor = run.cluster.node(NodeId(old % 3 + 1)).expect("it runs").service();
    while survivor.shards().propose_nothing(GroupId::META).await.is_err() {
        assert!(began.elapsed() < READY, "no new leader");
    }
    began.elapsed()
}

#[test]
fn a_thin_and_long_link_costs_no_election_and_a_read_one_round_trip() {
    apart([300; 3], async |run, room| {
        assert_eq!(run.check_steady(room, SimInstant::now() - 15 * SECOND).await, Ok(()));
        for id in run.cluster.ids() {
            let began = SimInstant::now();
            run.cluster.node(id).unwrap().service().shards().barrier(GroupId::META).await.unwrap();
            assert!(began.elapsed() < Duration::from_millis(400), "{:?} at n{id}", began.elapsed());
        }
    });
}

#[test]
fn p11_a_far_node_leads_nothing_and_failover_takes_few_round_trips_however_long_the_log() {
    apart([20, 200, 200], async |run, _| {
        assert_eq!(leaders(run), [1, 2].into());
        let service = run.cluster.node(NodeId(1)).unwrap().service();
        for _ in 0..40 {
            let entries = (0..50).map(|_| service.shards().propose_nothing(GroupId::META));
            futures::future::try_join_all(entries).await.unwrap();
        }
        SimRuntime::sleep(SECOND).await;
        let took = fail_over(run).await;
        assert!(took < 4 * SECOND, "{took:?}");
    });
}

#[test]
fn p11_after_a_partial_cut_the_node_that_reaches_all_leads_and_the_cut_is_named() {
    apart([20; 3], async |run, _| {
        cut(run, 1, 3);
        SimRuntime::sleep(12 * SECOND).await;
        assert_eq!(leaders(run), [2].into());
        for node in run.cluster.ids().into_iter().filter_map(|id| run.cluster.node(id)) {
            assert_eq!(node.not_ready(), [""; 0]);
            let problems = node.service().status().problems.concat();
            assert!(problems.contains("n1 and n3 cannot reach each other on UDP 7401"), "{problems}");
        }
    });
}

#[test]
fn status_comes_from_a_node_that_reaches_the_others_whichever_is_asked_first() {
    apart([20; 3], async |run, _| {
        for (cut_from, expected) in [(3, [true, true, true]), (2, [false, true, true])] {
            cut(run, 1, cut_from);
            SimRuntime::sleep(12 * SECOND).await;
            let config = unibus_client::ClientConfig::new([&run.load.addresses[0]]);
            let client = Client::unconnected(run.platform(0), config, run.identity.clone());
            let reachable = |status: GetStatusResponse| status.nodes.iter().map(|it| it.reachable).collect::<Vec<_>>();
            assert_eq!(reachable(client.status(None).await.unwrap()), expected);
            assert!(!reachable(client.status(Some("n1")).await.unwrap())[2], "the view of a node that is named");
        }
    });
}

#[test]
fn a_node_that_has_just_died_is_not_blamed_on_the_firewall() {
    apart([20, 20, 300], async |run, _| {
        cut(run, 3, 1);
        cut(run, 3, 2);
        let survivor = run.cluster.node(NodeId(1)).expect("it runs").service();
        for _ in 0..100 {
            SimRuntime::sleep(SECOND / 10).await;
            let said = survivor.shards().no_leader(GroupId::META).message;
            assert!(!said.contains("cannot reach each other") && !said.contains("are needed"), "{said}");
        }
    });
}

#[test]
fn constant_elections_make_a_node_not_ready() {
    apart([2; 3], async |run, _| {
        for _ in 0..9 {
            fail_over(run).await;
            run.cluster.hub().heal_all();
            SimRuntime::sleep(SECOND / 2).await;
        }
        let reasons = run.cluster.wait_ready(Duration::ZERO).await.unwrap_err();
        assert!(reasons.contains("5 or more elections in 20 s"), "{reasons}");
    });
}
