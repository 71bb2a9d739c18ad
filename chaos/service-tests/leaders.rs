//! Leaderships: spread over the nodes, moved on request, and kept away from a node that declines.

use std::time::Duration;

use futures::FutureExt;
use openraft_rt::AsyncRuntime;
use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::*;
use unibus_raft_store::env::{Instant, now};
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::cluster::{Cluster, TestService, eventually, shard_of};
use crate::simulation::simulate;

fn leader(service: &TestService, group: u32) -> Option<NodeId> {
    service.shards().group(GroupId(group)).unwrap().leader()
}

fn at_leader(cluster: &Cluster, group: u32) -> TestService {
    cluster.service(leader(&cluster.service(1), group).expect("a leader").0 as usize)
}

fn to(group: u32, to: u64) -> TransferLeaderRequest {
    TransferLeaderRequest { group, to }
}

#[test]
fn each_node_leads_its_share_and_a_node_that_comes_back_gets_it_again() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let led = |node: u64| (0..3).filter(|&group| leader(&cluster.service(1), group) == Some(NodeId(node))).count();
        assert_eq!([led(1), led(2), led(3)], [1, 1, 1]);
        cluster.firewall.cut(NodeId(3));
        eventually("the others take over", || led(3) == 0 && led(1) + led(2) == 3).await;
        cluster.firewall.heal(NodeId(3));
        cluster.spread().await;
        assert_eq!([led(1), led(2), led(3)], [1, 1, 1]);
    });
}

#[test]
fn publishing_sees_no_error_while_leaderships_move() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.moves").await;
        let shard = shard_of(&room).0;
        let (mut number, mut moves, mut longest) = (0, 0, Duration::ZERO);
        while moves < 8 {
            let there = alice.at(cluster.service(moves % 3 + 1)).await;
            let from = leader(&there.service, shard).unwrap_or(NodeId(1));
            let moving = cluster.service(from.0 as usize);
            let mut transfer =
                SimRuntime::spawn(
                    async move { moving.shards().transfer(GroupId(shard), NodeId(from.0 % 3 + 1)).await },
                );
            let moved = loop {
                number += 1;
                let begun = now::<SimEnv>();
                let stored = there.publish(&room, number, &[&number.to_string()]).await;
                stored.unwrap_or_else(|failure| panic!("message {number} after {moves} moves: {failure}"));
                longest = longest.max(begun.elapsed());
                if let Some(moved) = (&mut transfer).now_or_never() {
                    break moved;
                }
            };
            // The spreading moves it too: this node then no longer leads, and refuses.
            moves += usize::from(moved.unwrap().is_ok());
        }
        assert!(longest < Duration::from_millis(1_500), "a publish took {longest:?} while the leader moved");
    });
}

#[test]
fn a_group_moved_on_request_is_confirmed_and_stays() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (group, other) = (1, 2);
        let from = leader(&cluster.service(1), group).unwrap().0;
        let wanted = from % 3 + 1;
        let moved = at_leader(&cluster, group).transfer_leader(&Caller::Local, to(group, wanted)).await.unwrap();
        assert_eq!(moved.leader, wanted);
        assert!(moved.took_us > 0);
        // A group moved without a request returns to its preferred leader, which shows that the spreading is at work.
        let home = leader(&cluster.service(1), other).unwrap();
        let astray = NodeId(home.0 % 3 + 1);
        at_leader(&cluster, other).shards().transfer(GroupId(other), astray).await.unwrap();
        eventually("it goes back", || leader(&cluster.service(1), other) == Some(home)).await;
        assert_eq!(leader(&cluster.service(1), group), Some(NodeId(wanted)));
        let info = cluster.service(1).list_groups().groups.remove(group as usize);
        assert_eq!((info.leader, info.preferred, info.members.len()), (wanted, from, 3));
    });
}

#[test]
fn a_node_that_declines_leads_nothing_until_it_is_well() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let led = |node: u64| (0..3).any(|group| leader(&cluster.service(1), group) == Some(NodeId(node)));
        cluster.service(2).shards().decline_leadership(Some("its disk is full".into()));
        eventually("it hands over", || !led(2)).await;
        let refused = at_leader(&cluster, 0).transfer_leader(&Caller::Local, to(0, 2)).await.expect_err("it declines");
        assert!(refused.message.contains("its disk is full"), "{refused}");
        cluster.service(2).shards().decline_leadership(None);
        cluster.spread().await;
        assert!(led(2));
    });
}

#[test]
fn p11_a_leader_whose_entries_reach_nobody_is_replaced_though_the_others_hear_it() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.slow").await;
        let group = shard_of(&room);
        let old = leader(&cluster.service(1), group.0).unwrap();
        let there = alice.at(cluster.service((old.0 % 3 + 1) as usize)).await;
        // A node that lacks the room's own entries would refuse her.
        there.service.shards().barrier(group).await.unwrap();
        let others = (1..=3).map(NodeId).filter(|&node| node != old);
        others.for_each(|node| cluster.firewall.hold(node, group));
        let dropped = there.publish(&room, 1, &["goes on"]).await.expect_err("the old leader took it, and is replaced");
        assert_eq!(dropped.code, ErrorCode::OutcomeUnknown, "{dropped}");
        there.publish(&room, 1, &["goes on"]).await.unwrap();
        assert_ne!(leader(&there.service, group.0), Some(old));
        let rests = || {
            cluster.service(old.0 as usize).shards().unfit().is_some_and(|why| why.contains("not committed in time"))
        };
        eventually("it rests", rests).await;
    });
}

#[test]
fn p11_a_leader_whose_heartbeats_alone_pass_is_replaced_though_it_can_ask_nobody() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.slow").await;
        let group = shard_of(&room);
        let old = leader(&cluster.service(1), group.0).unwrap();
        let here = alice.at(cluster.service(old.0 as usize)).await;
        let others = || (1..=3).map(NodeId).filter(|&node| node != old);
        cluster.firewall.reject_requests(old);
        let hears = |node| here.service.shards().peers().is_reachable(node);
        eventually("it hears nobody", || !others().any(hears)).await;
        others().for_each(|node| cluster.firewall.hold(node, group));
        let other = cluster.service(others().next().unwrap().0 as usize);
        let replaced = eventually("another one leads", || leader(&other, group.0).is_some_and(|leader| leader != old));
        let (dropped, ()) = tokio::join!(here.publish(&room, 1, &["stays here"]), replaced);
        assert_eq!(dropped.expect_err("no majority has it").code, ErrorCode::OutcomeUnknown);
        others().for_each(|node| cluster.firewall.release(node, group));
        alice.at(other).await.publish(&room, 2, &["goes on"]).await.unwrap();
    });
}

#[test]
fn a_leader_that_was_cut_off_with_entries_leads_again_when_it_is_back() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.cut").await;
        let group = shard_of(&room);
        // Until then leaderships move, and a node that no longer leads proposes nothing.
        cluster.spread().await;
        let old = leader(&cluster.service(1), group.0).unwrap();
        let here = alice.at(cluster.service(old.0 as usize)).await;
        here.publish(&room, 1, &["reaches all"]).await.unwrap();
        cluster.firewall.cut(old);
        let other = cluster.service((old.0 % 3 + 1) as usize);
        let replaced = async {
            eventually("another one leads", || leader(&other, group.0).is_some_and(|leader| leader != old)).await;
            let hears = |node: &NodeId| here.service.shards().peers().is_reachable(*node);
            eventually("it hears nobody", || !(1..=3).map(NodeId).any(|node| hears(&node))).await;
            cluster.firewall.heal(old);
        };
        let (dropped, ()) = tokio::join!(here.publish(&room, 2, &["reaches nobody"]), replaced);
        assert_eq!(dropped.expect_err("no majority has it").code, ErrorCode::OutcomeUnknown);
        cluster.spread().await;
        assert_eq!(here.service.shards().unfit(), None);
        // The first node knew it first.
        eventually("it leads again", || leader(&other, group.0) == Some(old)).await;
    });
}

#[test]
fn a_move_that_cannot_be_is_refused_in_words() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let refused = at_leader(&cluster, 1).transfer_leader(&Caller::Local, to(1, 9)).await.expect_err("no voter");
        assert_eq!(refused.code, ErrorCode::Invalid);
        assert!(refused.message.contains("it is not a voter of the group, expected one of n1, n2, n3"), "{refused}");
        let refused = at_leader(&cluster, 1).transfer_leader(&Caller::Local, to(7, 1)).await.expect_err("no group");
        assert_eq!(refused.code, ErrorCode::Invalid);
        let leads = leader(&cluster.service(1), 1).unwrap().0;
        let silent = leads % 3 + 1;
        cluster.firewall.cut(NodeId(silent));
        let at_leader = cluster.service(leads as usize);
        eventually("its silence is noticed", || !at_leader.shards().peers().is_reachable(NodeId(silent))).await;
        let refused = at_leader.transfer_leader(&Caller::Local, to(1, silent)).await.expect_err("silent");
        assert!(refused.message.contains("nothing was heard from it for 2 s"), "{refused}");
        let alice = cluster.user("alice", leads as usize).await;
        let refused = at_leader.transfer_leader(&alice.caller, to(1, 1)).await.expect_err("no admin");
        assert_eq!(refused.code, ErrorCode::Forbidden);
    });
}
