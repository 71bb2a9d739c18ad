//! Read indexes of leaders that stood still.
#![allow(clippy::disallowed_methods, reason = "what holds up a node's thread runs beside it")]

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use tokio::sync::oneshot;
use unibus_proto::id::NodeId;
use unibus_proto::log::{Proposal, proposal::Command};
use unibus_raft_store::env::sleep;
use unibus_raft_store::{RaftTiming, Role, StoreConfig};

use crate::common::{Person, publish};
use crate::replicas::lab::{self, Lab, LabEnv, SHARD};

const ROOM: &str = "agent.scout.in";

fn hasty() -> StoreConfig {
    let millis = Duration::from_millis;
    let raft = RaftTiming { heartbeat: millis(50), election_min: millis(100), election_max: millis(150) };
    StoreConfig { raft, ..Lab::small() }
}

fn encoded(command: Command) -> Bytes {
    Proposal { at_ms: 1_000, command: Some(command), ..Proposal::default() }.encode_to_vec().into()
}

/// The leader has a single thread, which waits to apply entries while a reader looks at the group's state.
/// Answers of its followers wait with it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_leader_that_stood_still_answers_no_read_by_what_it_knew_before() {
    let lab = Lab::formed(hasty()).await;
    let ada = Person::new("ada");
    lab.propose(SHARD, ada.create(ROOM)).await;
    let message = |producer: &str| encoded(publish(vec![ada.group(ROOM, producer, 1, &["x"])]));
    for round in 0..4 {
        let old = lab.leader(SHARD).await;
        let group = lab.nodes[&old].group(SHARD);
        let ((looks, looked), (go_on, stands)) = (oneshot::channel(), mpsc::channel());
        let watched = group.clone();
        let looking = tokio::task::spawn_blocking(move || {
            watched.view(|_| {
                looks.send(()).ok();
                stands.recv()
            })
        });
        looked.await.expect("somebody looks");
        let entries = (0..64).map(|number| message(&format!("{round}.{number}")));
        let proposing = tokio::spawn(join_all(entries.map(|entry| {
            let group = group.clone();
            async move {
                // A leader whose short lease has just lapsed refuses entries, and would not stand still.
                while group.propose(entry.clone()).await.is_err() {
                    sleep::<LabEnv>(Duration::from_millis(20)).await;
                }
            }
        })));

        let others = || lab.nodes.iter().filter(|(node, _)| **node != old).map(|(_, node)| node.group(SHARD));
        let written = loop {
            // The leader of the last round may not know yet that it is none any more.
            let new = lab::eventually("another leader", || others().find(|it| it.status().role == Role::Leader)).await;
            match new.propose(message(&format!("{round}"))).await {
                Ok(committed) => break committed.index,
                Err(_) => sleep::<LabEnv>(Duration::from_millis(5)).await,
            }
        };
        let reads = join_all((0..50).map(|_| group.read_index()));
        let (reads, ()) = futures::join!(reads, async { go_on.send(()).expect("it stands still") });

        for read in reads {
            let is_stale = read.as_ref().is_ok_and(|index| *index < written);
            assert!(!is_stale, "round {round}: {read:?}, though {written} was committed before");
        }
        looking.await.expect("no panic").expect("told to go on");
        proposing.abort();
    }
}

/// A leader that hands over sends no heartbeats, so that the others elect somebody if the request is lost.
/// Neither must its answers to readers keep them from it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p11_a_lost_handover_leaves_no_group_without_a_leader_however_many_read() {
    let millis = Duration::from_millis;
    let raft = RaftTiming { heartbeat: millis(500), election_min: millis(1_000), election_max: millis(1_500) };
    let lab = Lab::formed(StoreConfig { raft, ..Lab::small() }).await;
    let ada = Person::new("ada");
    let made = lab.propose(SHARD, ada.create(ROOM)).await;
    lab.agree(SHARD, made.index).await;
    let old = lab.leader(SHARD).await;
    let group = lab.nodes[&old].group(SHARD);
    let to = lab.nodes.keys().copied().find(|node| *node != old).expect("three nodes");
    let term = group.status().term;
    lab.hub.lose_handovers(NodeId(to));
    while let Err(why) = group.transfer_leader(NodeId(to)).await {
        assert!(why.contains("was heard"), "{why}");
        sleep::<LabEnv>(millis(10)).await;
    }

    let reader = group.clone();
    let reading = tokio::spawn(async move {
        loop {
            let _ = reader.read_index().await;
            sleep::<LabEnv>(millis(20)).await;
        }
    });
    let statuses = || lab.nodes.values().map(|node| node.group(SHARD).status());
    lab::eventually("an election", || statuses().find(|it| it.role == Role::Leader && it.term > term)).await;
    assert!(lab.hub.handovers_lost() > 0, "the handover was not lost");
    reading.abort();
}
