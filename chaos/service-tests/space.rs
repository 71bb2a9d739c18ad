//! Full disks: messages go to nodes with space, and are refused in time when there is no majority with space.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use prost::Message;
use unibus_broker_core::service::{Caller, Failure};
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{Proposal, UserAdd};
use unibus_proto::v1::*;
use unibus_raft_store::StoreConfig;
use unibus_raft_store::env::{Instant, now, sleep};
use unibus_raft_store::space::{SpaceLevel, SpaceMarks};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, RETRY_PAUSE, User, add_user, earliest, eventually, identity, shard_of, unique};
use crate::simulation::simulate;

/// Below the low mark, above the reserve.
const LOW: u64 = 256 << 20;
const NONE: u64 = 0;
/// Time limit for a refusal.
const IN_TIME: Duration = Duration::from_millis(PROPOSE_PATIENCE.as_millis() as u64 + 500);

/// Sets the free bytes of a node's disk; `None` gives it plenty again.
fn leave(cluster: &Cluster, node: u64, bytes: Option<u64>) {
    cluster.hosts.disks().nth(node as usize - 1).expect("a node").report_free(bytes);
}

fn leader(cluster: &Cluster, group: GroupId) -> Option<NodeId> {
    cluster.nodes.iter().find_map(|node| {
        let group = node.service().shards().group(group).unwrap().clone();
        group.is_leader().then(|| node.identity().node)
    })
}

fn leads_something(cluster: &Cluster, node: u64) -> bool {
    cluster.service(node as usize).shards().ids().any(|group| leader(cluster, group) == Some(NodeId(node)))
}

impl User {
    /// This user at each node in turn, as an SDK moves on after a refusal. Messages are stored while two disks have
    /// space, so the third may fill up completely, and its node then sends clients elsewhere.
    fn at_each_node(&self, cluster: &Cluster) -> impl Iterator<Item = Self> {
        (1..=cluster.nodes.len()).cycle().map(|node| {
            let mut moved = self.clone();
            moved.service = cluster.service(node);
            moved
        })
    }

    /// Changes how long a room keeps its messages.
    async fn bound(&self, cluster: &Cluster, room: &Room, retention: RoomRetention) {
        let begun = now::<SimEnv>();
        for user in self.at_each_node(cluster) {
            let Err(failure) = user.try_bound(room, retention).await else { return };
            // Right after the messages, snapshots and tables may briefly take the remaining space.
            assert!(matches!(failure.code, ErrorCode::DiskFull | ErrorCode::Draining), "{failure}");
            assert!(begun.elapsed() < Duration::from_secs(20), "the room cannot be bounded: {failure}");
            sleep::<SimEnv>(Duration::from_millis(100)).await;
        }
    }

    async fn try_bound(&self, room: &Room, retention: RoomRetention) -> Result<(), Failure> {
        let newest = self.get(room).await?;
        let policy = RoomPolicy { persist: true, retention: Some(retention), ..RoomPolicy::default() };
        let event = RosterEvent {
            room_id: room.room_id.clone(),
            height: newest.roster_height + 1,
            previous_hash: newest.roster_hash,
            policy: Some(policy),
            ..self.event(RosterOp::Policy)
        };
        let (event, actor) = self.sign(&event);
        self.service.append_roster(&self.caller, AppendRosterRequest { event, actor }).await.map(drop)
    }
}

async fn refused(user: &User, room: &Room, number: u64) -> Failure {
    let begun = now::<SimEnv>();
    let failure = user.publish(room, number, &["no space"]).await.expect_err("there is no space");
    assert!(begun.elapsed() <= IN_TIME, "refused after {:?}: {failure}", begun.elapsed());
    failure
}

#[test]
fn a_leader_whose_disk_fills_up_gives_its_groups_away_and_gets_them_back() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.full").await;
        let full = leader(&cluster, shard_of(&room)).expect("a leader").0;
        let there = alice.at(cluster.service(full as usize)).await;
        there.publish(&room, 1, &["before"]).await.expect("stored");

        leave(&cluster, full, Some(LOW));
        let service = cluster.service(full as usize);
        eventually("the node says why", || {
            let why = cluster.nodes[full as usize - 1].not_ready().join("; ");
            why.contains("takes no new messages") && why.contains("256 MiB free") && why.contains("enlarge the disk")
        })
        .await;
        there.publish(&room, 2, &["through the full node"]).await.expect("forwarded to the next leader");
        eventually("it leads nothing", || !leads_something(&cluster, full)).await;
        assert_eq!(service.local_status().disk_free_bytes, LOW);
        assert!(!service.local_status().refuses_entries, "it goes on following");
        let mut reader = there.subscribe("ops.full", earliest()).await.expect("it goes on reading");
        assert_eq!(reader.messages(2).await.len(), 2);

        leave(&cluster, full, None);
        cluster.spread().await;
        assert!(leads_something(&cluster, full) && cluster.nodes[full as usize - 1].not_ready().is_empty());
        there.publish(&room, 3, &["after"]).await.expect("stored");
    });
}

#[test]
fn when_every_disk_is_low_messages_are_refused_and_the_rest_goes_on() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 1).await;
        let room = alice.create("ops.low").await;
        alice.publish(&room, 1, &["before"]).await.expect("stored");
        (1..=3).for_each(|node| leave(&cluster, node, Some(LOW)));
        eventually("all are full", || cluster.nodes.iter().all(|node| !node.not_ready().is_empty())).await;
        for node in 1..=3 {
            let failure = refused(&alice.at(cluster.service(node)).await, &room, 2).await;
            assert_eq!((failure.code, failure.code.outcome()), (ErrorCode::DiskFull, Outcome::None), "{failure}");
            assert!(
                failure.message.contains("nothing was stored") && failure.message.contains("MiB free"),
                "{failure}"
            );
        }
        // Commands that let retention free space or take access away are still accepted.
        alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await;
        (1..=3).for_each(|node| leave(&cluster, node, None));
        eventually("all take messages", || cluster.nodes.iter().all(|node| node.not_ready().is_empty())).await;
        alice.publish(&room, 2, &["after"]).await.expect("the number was not used up");
    });
}

#[test]
fn p5_the_reason_of_a_full_disk_is_told_when_time_runs_out() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let shards = cluster.service(1).shards().clone();
        leave(&cluster, 1, Some(LOW));
        eventually("there is little space", || shards.meta().space().level() == SpaceLevel::Low).await;
        let proposal =
            Proposal { at_ms: 0, command: Some(Command::UserAdd(UserAdd::default())), ..Proposal::default() }
                .encode_to_vec();
        // A quarter of the time for which a node with a full disk waits for another leader.
        let deadline = now::<SimEnv>() + Duration::from_millis(175);
        let failure = shards.propose_until(GroupId::META, proposal.into(), deadline).await.expect_err("no space");
        assert_eq!(failure.code, ErrorCode::DiskFull, "{failure}");
        assert!(
            failure.message.contains("256 MiB free") && failure.message.contains("nothing was stored"),
            "{failure}"
        );
    });
}

#[test]
fn p6_a_revocation_passes_a_full_disk_among_commands_that_do_not() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let bob = cluster.user("bob", 1).await;
        (1..=3).for_each(|node| leave(&cluster, node, Some(LOW)));
        eventually("all are full", || cluster.nodes.iter().all(|node| !node.not_ready().is_empty())).await;
        let service = cluster.service(1);
        let users: Vec<_> = (0..64).map(|n| add_user(&identity(&format!("user{n}")), UserRole::Member)).collect();
        let adding = users.into_iter().map(|user| service.add_user(&Caller::Local, user));
        let revoke = RevokeUserRequest { request_id: unique(16), handle: bob.identity.handle.to_string() };
        let are_answered = AtomicBool::new(false);
        // More commands wait for an entry of meta than are in flight.
        let added = async {
            let added = join_all(adding).await;
            are_answered.store(true, Ordering::Relaxed);
            added
        };
        let revoked = async {
            let revoked = service.revoke_user(&Caller::Local, revoke).await;
            assert!(!are_answered.load(Ordering::Relaxed), "it waited for what is refused");
            revoked
        };
        let (added, revoked) = join(added, revoked).await;
        let code = |added: &Result<_, Failure>| added.as_ref().map(|_| ()).map_err(|failure| failure.code);
        assert!(added.iter().all(|added| code(added) == Err(ErrorCode::DiskFull)), "users are refused");
        let (user, missing) = revoked.expect("what takes access away passes");
        assert_eq!((user.status(), missing), (UserStatus::Revoked, vec![]), "in every shard too");
    });
}

#[test]
fn with_two_disks_without_any_space_nothing_is_promised() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.two").await;
        let shard = shard_of(&room);
        let leads = leader(&cluster, shard).expect("a leader");
        let followers: Vec<u64> = (1..=3).filter(|node| *node != leads.0).collect();
        let there = alice.at(cluster.service(leads.0 as usize)).await;
        there.publish(&room, 1, &["before"]).await.expect("stored");

        followers.iter().for_each(|node| leave(&cluster, *node, Some(NONE)));
        let refusing = |node: &u64| cluster.service(*node as usize).local_status().refuses_entries;
        eventually("both refuse entries", || followers.iter().all(refusing)).await;
        // The first may be in flight when the leader learns of it; its refusal has the reason too.
        let first = refused(&there, &room, 2).await;
        assert!(first.message.contains("MiB free"), "{first}");
        let second = refused(&there, &room, 2).await;
        assert_eq!(second.code, ErrorCode::DiskFull, "{second}");
        assert!(second.message.contains("1 of 3 voters have enough disk space, but 2 are needed"), "{second}");

        leave(&cluster, followers[0], None);
        eventually("there is a majority again", || !refusing(&followers[0])).await;
        let begun = now::<SimEnv>();
        while let Err(failure) = there.publish(&room, 2, &["no space"]).await {
            assert!(begun.elapsed() < Duration::from_secs(10), "{failure}");
            sleep::<SimEnv>(RETRY_PAUSE).await;
        }
        leave(&cluster, followers[1], None);
        let last = cluster.service(followers[1] as usize);
        eventually("the last one catches up", || !refusing(&followers[1]) && last.shards().starved().is_none()).await;
        let through = alice.at(cluster.service(followers[1] as usize)).await;
        let mut reader = through.subscribe("ops.two", earliest()).await.expect("subscribed");
        assert_eq!(reader.messages(2).await.len(), 2, "once each");
    });
}

#[test]
fn a_node_that_hears_of_nothing_new_sends_readers_elsewhere() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.starved").await;
        let leads = leader(&cluster, shard_of(&room)).expect("a leader").0;
        let full = leads % 3 + 1;
        let there = alice.at(cluster.service(leads as usize)).await;
        let reading = alice.at(cluster.service(full as usize)).await;
        there.publish(&room, 1, &["before"]).await.expect("stored");
        let mut reader = reading.subscribe("ops.starved", earliest()).await.expect("subscribed");
        reader.messages(1).await;

        leave(&cluster, full, Some(NONE));
        let service = cluster.service(full as usize);
        eventually("it refuses entries", || service.local_status().refuses_entries).await;
        assert_eq!(service.shards().starved(), None, "there is nothing that it lacks");
        reading.get(&room).await.expect("what is here is read here");
        let begun = now::<SimEnv>();
        while there.publish(&room, 2, &["elsewhere"]).await.is_err() {
            assert!(begun.elapsed() < Duration::from_secs(10), "two of three have space");
            sleep::<SimEnv>(RETRY_PAUSE).await;
        }
        eventually("it knows that it lacks something", || service.shards().starved().is_some()).await;
        let begun = now::<SimEnv>();
        let unread = reading.get(&room).await.map(|_| ());
        // Meta, which has the directory of rooms, may lack nothing: then the read succeeds.
        assert!(unread.as_ref().map_or_else(|failure| failure.code == ErrorCode::Draining, |()| true), "{unread:?}");
        let mut again = reading.subscribe("ops.starved", earliest()).await.expect("what is here");
        let (sequences, ended) = again.drain().await;
        let ended = ended.expect("it ends, or the subscriber would wait in vain");
        assert!(!sequences.is_empty() && begun.elapsed() < IN_TIME, "{sequences:?} in {:?}", begun.elapsed());
        assert_eq!(ended.code, ErrorCode::Draining, "{ended}");
        assert!(ended.message.contains("use another node"), "{ended}");
        let (_, ended) = reader.drain().await;
        assert_eq!(ended.expect("it ends").code, ErrorCode::Draining);

        leave(&cluster, full, None);
        eventually("it has caught up", || service.shards().starved().is_none()).await;
        let mut reader = reading.subscribe("ops.starved", earliest()).await.expect("subscribed");
        assert_eq!(reader.messages(2).await.len(), 2);
    });
}

const DISK_BYTES: u64 = 80 << 20;

/// Limits the disks of the first `nodes` nodes to [`DISK_BYTES`].
fn shrink_disks(cluster: &Cluster, nodes: usize) {
    for disk in cluster.hosts.disks().take(nodes) {
        let used: u64 = disk.file_sizes().iter().map(|(_, length)| length).sum();
        disk.fill(Some(DISK_BYTES - used));
    }
}

/// Uses about a thousandth of the usual sizes.
fn small_files(store: &mut StoreConfig) {
    store.wal.file_bytes = 1 << 20;
    store.segment_bytes = 512 << 10;
    store.snapshot_log_bytes = 1 << 20;
    store.checkpoint_log_bytes = 256 << 10;
    // Nodes check their disks every 100 ms, and these fill up at the usual speed: the low mark cannot shrink as much.
    store.space = SpaceMarks { low_bytes: 32 << 20, reserve_bytes: 2 << 20 };
}

/// Publishes `count` messages of 16 KiB at no more than 16 MiB/s. Without a limit, the simulator would fill a small
/// disk between two checks of its free space.
async fn publish_large(user: &User, room: &Room, first_number: u64, count: usize) -> Result<PublishResponse, Failure> {
    sleep::<SimEnv>(Duration::from_millis(count as u64)).await;
    let body = "x".repeat(16 << 10);
    user.publish(room, first_number, &vec![body.as_str(); count]).await
}

/// Publishes until there is no space; returns the next number.
async fn fill(user: &User, room: &Room) -> u64 {
    for number in (1..).step_by(16) {
        match publish_large(user, room, number, 16).await {
            Ok(_) => assert!(number < 10_000, "the disks do not fill up"),
            Err(failure) => {
                assert_eq!(failure.code, ErrorCode::DiskFull, "{failure}");
                return number;
            }
        }
    }
    unreachable!("numbers do not end")
}

async fn until_stored(cluster: &Cluster, user: &User, room: &Room, number: u64) {
    let begun = now::<SimEnv>();
    for user in user.at_each_node(cluster) {
        let Err(failure) = user.publish(room, number, &["there is space again"]).await else { return };
        assert!(begun.elapsed() < Duration::from_secs(20), "no space comes back: {failure}");
        sleep::<SimEnv>(RETRY_PAUSE).await;
    }
}

#[test]
fn a_room_that_is_bounded_makes_room_on_full_disks() {
    simulate(async {
        // Messages stop before two of three nodes take no entries: otherwise the room could not be bounded either.
        for full in [3, 2] {
            let cluster = Cluster::start_with(3, small_files).await;
            let alice = cluster.user("alice", 1).await;
            let room = alice.create("ops.big").await;
            shrink_disks(&cluster, full);
            let next = fill(&alice, &room).await;
            alice.bound(&cluster, &room, RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() }).await;
            until_stored(&cluster, &alice, &room, next).await;
        }
    });
}

#[test]
fn a_room_is_bounded_through_another_node_when_one_has_no_space_at_all() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let elsewhere = alice.at(cluster.service(2)).await;
        let room = alice.create("ops.big").await;
        leave(&cluster, 1, Some(NONE));
        eventually("node 1 leads nothing", || !leads_something(&cluster, 1)).await;
        elsewhere.create("ops.missed").await;
        (2..=3).for_each(|node| leave(&cluster, node, Some(LOW)));
        eventually("all are full", || cluster.nodes.iter().all(|node| !node.not_ready().is_empty())).await;
        eventually("node 1 is behind", || cluster.service(1).shards().starved().is_some()).await;
        let refusal = alice.get(&room).await.expect_err("it lacks entries of meta");
        assert!(refusal.code == ErrorCode::Draining && refusal.message.contains("behind in group meta"), "{refusal}");

        let retention = RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() };
        alice.bound(&cluster, &room, retention).await;

        assert_eq!(elsewhere.get(&room).await.unwrap().policy.unwrap().retention, Some(retention));
    });
}

/// The others go on, and the node with the full disk follows them until it has space again.
#[test]
fn a_room_that_is_bounded_makes_room_on_the_only_full_disk() {
    simulate(async {
        let cluster = Cluster::start_with(3, small_files).await;
        let alice = cluster.user("alice", 2).await;
        let room = alice.create("ops.big").await;
        shrink_disks(&cluster, 1);
        let is_full = || !cluster.nodes[0].not_ready().is_empty();
        let mut number = 1;
        while !is_full() {
            publish_large(&alice, &room, number, 4).await.expect("two nodes have space");
            number += 4;
        }
        alice.bound(&cluster, &room, RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() }).await;
        eventually("it takes messages again", || !is_full()).await;
    });
}

/// Nobody writes to the shard whose messages expire, and nobody intervenes.
#[test]
fn what_expires_in_an_idle_shard_makes_room_on_full_disks() {
    simulate(async {
        let cluster = Cluster::start_with(3, small_files).await;
        let alice = cluster.user("alice", 1).await;
        let brief = alice.create("ops.brief").await;
        let mut others = 0;
        let other = loop {
            let other = alice.create(&format!("ops.other{others}")).await;
            if other.shard != brief.shard {
                break other;
            }
            others += 1;
        };
        shrink_disks(&cluster, 3);
        fill(&alice, &brief).await;
        alice.bound(&cluster, &brief, RoomRetention { max_age_ms: 1_000, ..RoomRetention::default() }).await;
        until_stored(&cluster, &alice, &other, 1).await;
    });
}
