//! Clusters whose nodes are far apart, or partly cut off from each other.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant};
use unibus_client::{Client, ClientConfig};
use unibus_proto::id::{GroupId, NodeId, RoomId};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::{Fault, Plan, Timed};
use unibus_sim_node::sim::geography::Route;
use unibus_sim_node::sim::hub::{Endpoint, LinkTiming};
use unibus_sim_node::sim::runtime::SimRuntime;
use unibus_sim_node::sim::timer::SimInstant;

use super::{liveness, unfit};
use crate::run::{READY, Report, Run, scripted};

const SECOND: Duration = Duration::from_secs(1);
/// Time in which the nodes measure their links and move the leaders.
const SETTLE: Duration = Duration::from_secs(15);
/// Time in which the nodes notice a cut and react to it.
const NOTICE: Duration = Duration::from_secs(12);

/// A thin and long link costs no election, and a read takes one round trip.
pub fn long_links(seed: u64, trace: Option<&Path>) -> Report {
    apart(seed, trace, [300; 3], async |run, room| {
        run.check_steady(room, SimInstant::now() - SETTLE).await?;
        for id in run.cluster.ids() {
            let node = run.cluster.node(id).expect("it runs");
            let began = SimInstant::now();
            node.service().shards().barrier(GroupId::META).await.map_err(failed)?;
            let took = began.elapsed();
            require("a read takes one round trip", took < Duration::from_millis(400), (id, took))?;
        }
        Ok(())
    })
}

/// P11: a far node leads nothing, and a failover takes few round trips, however long the log is.
pub fn far_node(seed: u64, trace: Option<&Path>) -> Report {
    apart(seed, trace, [20, 200, 200], async |run, _| {
        let found = leaders(run);
        require("only the near nodes lead", found == [Some(1), Some(2)].into(), &found)?;

        let service = run.cluster.node(NodeId(1)).expect("it runs").service();
        for _ in 0..40 {
            let entries = (0..50).map(|_| service.shards().propose_nothing(GroupId::META));
            futures::future::try_join_all(entries).await.map_err(failed)?;
        }
        SimRuntime::sleep(SECOND).await;
        let took = fail_over(run).await?;
        require("a failover takes less than 4 s", took < 4 * SECOND, took)
    })
}

/// P11: after a partial cut, the node that reaches all others leads, and every node names the cut.
pub fn partial_cut(seed: u64, trace: Option<&Path>) -> Report {
    apart(seed, trace, [20; 3], async |run, _| {
        cut(run, 1, 3);
        SimRuntime::sleep(NOTICE).await;

        let found = leaders(run);
        require("the node that reaches all leads", found == [Some(2)].into(), &found)?;
        for node in run.cluster.ids().into_iter().filter_map(|id| run.cluster.node(id)) {
            require("every node is ready", node.not_ready().is_empty(), node.not_ready())?;
            let problems = node.service().status().problems.concat();
            require("the cut is named", problems.contains("n1 and n3 cannot reach each other on UDP 7401"), &problems)?;
        }
        Ok(())
    })
}

/// The status comes from a node that reaches the others, whichever node is asked first.
pub fn status_across_cut(seed: u64, trace: Option<&Path>) -> Report {
    apart(seed, trace, [20; 3], async |run, _| {
        for (cut_from, expected) in [(3, [true, true, true]), (2, [false, true, true])] {
            cut(run, 1, cut_from);
            SimRuntime::sleep(NOTICE).await;

            let config = ClientConfig::new([&run.load().addresses[0]]);
            let client = Client::unconnected(run.platform(0), config, run.identity.clone());
            let reachable = async |node| -> Result<Vec<bool>, Violation> {
                Ok(client.status(node).await.map_err(failed)?.nodes.iter().map(|node| node.reachable).collect())
            };
            let best = reachable(None).await?;
            require("the status is that of the best connected node", best == expected, &best)?;
            let named = reachable(Some("n1")).await?;
            require("a node that is named gives its own view", !named[2], &named)?;
        }
        Ok(())
    })
}

/// A node that has just died is not blamed on the firewall.
pub fn death_or_firewall(seed: u64, trace: Option<&Path>) -> Report {
    apart(seed, trace, [20, 20, 300], async |run, _| {
        cut(run, 3, 1);
        cut(run, 3, 2);
        let survivor = run.cluster.node(NodeId(1)).expect("it runs").service();
        for _ in 0..100 {
            SimRuntime::sleep(SECOND / 10).await;
            let said = survivor.shards().no_leader(GroupId::META).message;
            let blames = said.contains("cannot reach each other") || said.contains("are needed");
            require("a death is not blamed on the firewall", !blames, &said)?;
        }
        Ok(())
    })
}

/// Constant elections make a node not ready.
pub fn constant_elections(seed: u64, trace: Option<&Path>) -> Report {
    apart(seed, trace, [2; 3], async |run, _| {
        for _ in 0..9 {
            fail_over(run).await?;
            run.cluster.hub().heal_all();
            SimRuntime::sleep(SECOND / 2).await;
        }
        let reasons = run.cluster.wait_ready(Duration::ZERO).await.err().unwrap_or_default();
        require("constant elections are reported", reasons.contains("5 or more elections in 20 s"), &reasons)
    })
}

/// Runs `story` on a settled cluster with these milliseconds between n1 and n2, n1 and n3, and n2 and n3.
fn apart(
    seed: u64,
    trace: Option<&Path>,
    millis: [u64; 3],
    story: impl AsyncFnOnce(&Run, RoomId) -> Result<(), Violation>,
) -> Report {
    let route = |(between, round_trip_ms)| Route {
        between,
        round_trip_ms,
        bytes_per_second: 125_000,
        queue_ms: 50,
        loss_per_million: 0,
    };
    let routes = [(1, 2), (1, 3), (2, 3)].into_iter().zip(millis).map(route).collect();
    let plan = Plan {
        nodes: 3,
        shards: 2,
        rooms: 1,
        link: LinkTiming::default(),
        sync_nanos: (100_000, 1_000_000),
        snapshot_log_bytes: 1 << 30,
        faults: vec![Timed { at_ms: 0, fault: Fault::Distance { routes } }],
        ..Plan::of_seed(seed)
    };
    scripted(&plan, trace, async |run, plan| {
        let rooms = run.set_up(plan).await?;
        SimRuntime::sleep(SETTLE).await;
        story(run, rooms[0]).await?;

        run.cluster.hub().heal_all();
        run.cluster.wait_ready(READY).await.map_err(|what| liveness(&what))?;
        run.publish(rooms[0], "after").await;
        run.scan(&rooms).await
    })
}

fn require(invariant: &'static str, holds: bool, found: impl Debug) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { invariant, what: format!("found {found:?}") }) }
}

fn failed(error: impl Debug) -> Violation {
    unfit(&format!("a call has failed: {error:?}"))
}

/// The leaders of all groups, with `None` for a group that has none.
fn leaders(run: &Run) -> BTreeSet<Option<u64>> {
    run.cluster.groups().map(|group| run.cluster.leader(group).map(|leader| leader.0)).collect()
}

fn cut(run: &Run, one: u64, other: u64) {
    run.cluster.hub().cut(Endpoint(one), Endpoint(other));
    run.cluster.hub().cut(Endpoint(other), Endpoint(one));
}

/// Cuts the leader of meta off, and returns the time until another node has committed an entry.
async fn fail_over(run: &Run) -> Result<Duration, Violation> {
    let old = run.cluster.leader(GroupId::META).ok_or_else(|| unfit("meta has no leader"))?.0;
    (1..=3).filter(|other| *other != old).for_each(|other| cut(run, old, other));
    let began = SimInstant::now();
    let survivor = run.cluster.node(NodeId(old % 3 + 1)).expect("it runs").service();
    while survivor.shards().propose_nothing(GroupId::META).await.is_err() {
        if began.elapsed() >= READY {
            return Err(liveness(&format!("meta has no new leader within {READY:?}")));
        }
    }
    Ok(began.elapsed())
}
