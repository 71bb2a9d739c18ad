//! Full disks: bodies and values are refused in time as soon as one voter is low, and everything else goes on.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use prost::Message;
use unibus_broker_core::service::{Caller, Failure};
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{Proposal, PublishBatch, StateWrite};
use unibus_proto::v1::*;
use unibus_raft_store::StoreConfig;
use unibus_raft_store::env::{Instant, now, sleep};
use unibus_raft_store::space::{BALLAST_FILE, SpaceLevel, SpaceMarks};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, RETRY_PAUSE, User, by_subject, earliest, eventually, shard_of, unique};
use crate::simulation::simulate;

/// Below the low mark, above the reserve.
const LOW: u64 = 256 << 20;
/// Below the reserve.
const RESERVE: u64 = 64 << 20;
const NONE: u64 = 0;
/// Time limit for a refusal.
const IN_TIME: Duration = Duration::from_millis(PROPOSE_PATIENCE.as_millis() as u64 + 500);

/// Sets the free bytes of a node's disk; `None` gives it plenty again.
fn leave(cluster: &Cluster, node: u64, bytes: Option<u64>) {
    cluster.hosts.disks().nth(node as usize - 1).expect("a node").report_free(bytes);
}

/// Sets the number of files that a node can still open; `None` gives it plenty again.
fn leave_descriptors(cluster: &Cluster, node: u64, count: Option<u64>) {
    cluster.hosts.disks().nth(node as usize - 1).expect("a node").report_free_descriptors(count);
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
    /// This user at each node in turn, as an SDK moves on after a refusal. A full node that has fallen behind sends
    /// clients elsewhere.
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
        eventually("it leads nothing", || !leads_something(&cluster, full)).await;
        let failure = refused(&there, &room, 2).await;
        assert_eq!(failure.code, ErrorCode::DiskFull, "{failure}");
        assert!(failure.message.contains(&format!("the disk of n{full} is full")), "{failure}");
        assert_eq!(service.local_status().disk_free_bytes, LOW);
        assert!(!service.local_status().refuses_entries, "it goes on following");
        let mut reader = there.subscribe("ops.full", earliest()).await.expect("it goes on reading");
        assert_eq!(reader.messages(1).await.len(), 1);

        leave(&cluster, full, None);
        cluster.spread().await;
        assert!(leads_something(&cluster, full) && cluster.nodes[full as usize - 1].not_ready().is_empty());
        there.publish(&room, 2, &["after"]).await.expect("stored");
    });
}

#[test]
fn a_node_that_lacks_descriptors_gives_its_groups_away_and_the_others_go_on_storing() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.files").await;
        let short = leader(&cluster, shard_of(&room)).expect("a leader").0;
        let there = alice.at(cluster.service(short as usize)).await;
        let not_ready = || cluster.nodes[short as usize - 1].not_ready().join("; ");

        leave_descriptors(&cluster, short, Some(3));
        eventually("the node says why", || not_ready().contains("limit of open files")).await;
        eventually("it leads nothing", || !leads_something(&cluster, short)).await;

        for node in 1..=3 {
            alice.at(cluster.service(node)).await.publish(&room, node as u64, &["meanwhile"]).await.expect("stored");
        }
        let status = cluster.service(short as usize).local_status();
        assert!(status.lacks_descriptors && status.disk_full.is_empty(), "{status:?}");

        leave_descriptors(&cluster, short, None);
        eventually("it is ready", || not_ready().is_empty()).await;
        cluster.spread().await;
        assert!(leads_something(&cluster, short));
        let mut reader = there.subscribe("ops.files", earliest()).await.expect("it reads");
        assert_eq!(reader.messages(3).await.len(), 3);
    });
}

#[test]
fn without_a_majority_that_has_descriptors_messages_are_refused_with_the_true_cause() {
    for nodes in [1, 3] {
        simulate(async move {
            let cluster = Cluster::start(nodes).await;
            let alice = cluster.user("alice", 1).await;
            let room = alice.create("ops.files").await;
            let short = 1..=(nodes / 2 + 1);

            short.clone().for_each(|node| leave_descriptors(&cluster, node, Some(3)));
            sleep::<SimEnv>(Duration::from_secs(5)).await;

            let failure = refused(&alice, &room, 1).await;
            let names = |node: u64| failure.message.contains(&format!("n{node}: the node has nearly reached"));
            assert!(short.clone().all(names) && !failure.message.contains("disk"), "{failure}");
            assert_eq!(failure.code.outcome(), Outcome::None, "{failure}");

            leave_descriptors(&cluster, 1, None);
            sleep::<SimEnv>(Duration::from_secs(5)).await;
            alice.publish(&room, 1, &["after"]).await.expect("stored");
        });
    }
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
        cluster.user("carol", 2).await.create("ops.new").await;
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
            Proposal { at_ms: 0, command: Some(Command::PublishBatch(PublishBatch::default())), ..Proposal::default() }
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
        let request = WriteStateRequest { content: Some(StateContent::default()), ..WriteStateRequest::default() };
        let put = Command::StateWrite(StateWrite { request: Some(request), ..StateWrite::default() });
        let groups = service.shards().ids().flat_map(|group| [group; 64]);
        let putting = groups.map(|group| service.shards().propose(group, put.clone()));
        let revoke = RevokeUserRequest { request_id: unique(16), handle: bob.identity.handle.to_string() };
        let are_answered = AtomicBool::new(false);
        // In each group, more commands wait for an entry than are in flight.
        let puts = async {
            let puts = join_all(putting).await;
            are_answered.store(true, Ordering::Relaxed);
            puts
        };
        let revoked = async {
            let revoked = service.revoke_user(&Caller::Local, revoke).await;
            assert!(!are_answered.load(Ordering::Relaxed), "it waited for what is refused");
            revoked
        };
        let (puts, revoked) = join(puts, revoked).await;
        let code = |put: &Result<_, Failure>| put.as_ref().map(|_| ()).map_err(|failure| failure.code);
        assert!(puts.iter().all(|put| code(put) == Err(ErrorCode::DiskFull)), "values are refused");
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
        let names = |node: &u64| second.message.contains(&format!("the disk of n{node} is full"));
        assert!(followers.iter().all(names), "{second}");

        followers.iter().for_each(|node| leave(&cluster, *node, None));
        let begun = now::<SimEnv>();
        while let Err(failure) = there.publish(&room, 2, &["no space"]).await {
            assert!(begun.elapsed() < Duration::from_secs(10), "{failure}");
            sleep::<SimEnv>(RETRY_PAUSE).await;
        }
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
        cluster.firewall.cut(NodeId(full));
        let begun = now::<SimEnv>();
        while there.publish(&room, 2, &["elsewhere"]).await.is_err() {
            assert!(begun.elapsed() < Duration::from_secs(10), "all nodes that can be reached have space");
            sleep::<SimEnv>(RETRY_PAUSE).await;
        }
        cluster.firewall.heal(NodeId(full));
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
fn a_room_is_bounded_although_another_program_has_taken_the_last_byte_of_every_disk() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.big").await;
        (1..=3).for_each(|node| leave(&cluster, node, Some(NONE)));
        eventually("all are full", || cluster.nodes.iter().all(|node| !node.not_ready().is_empty())).await;

        let retention = RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() };
        alice.try_bound(&room, retention).await.expect("the log has space");

        for node in 1..=3 {
            let there = alice.at(cluster.service(node)).await;
            assert_eq!(there.get(&room).await.unwrap().policy.unwrap().retention, Some(retention));
        }
    });
}

#[test]
fn a_purge_frees_its_space_although_another_program_has_taken_the_last_byte_of_every_disk() {
    simulate(async {
        let cluster = Cluster::start_with(3, |store| {
            small_files(store);
            // A checkpoint then needs its usual margin, which is more than the small log can free.
            store.checkpoint_log_bytes = StoreConfig::default().checkpoint_log_bytes;
        })
        .await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.big").await;
        for number in (1..512).step_by(16) {
            publish_large(&alice, &room, number, 16).await.expect("stored");
        }
        let segment_bytes = || cluster.segment_files(shard_of(&room)).iter().map(|(_, length)| length).sum::<u64>();
        let is_ballast = |(path, _): &(PathBuf, u64)| path.ends_with(BALLAST_FILE);
        let ballasts = || cluster.hosts.disks().filter(|disk| disk.file_sizes().iter().any(is_ballast)).count();

        // The other program also takes what the nodes free of their logs.
        for _ in 0..3 {
            cluster.hosts.disks().for_each(|disk| disk.fill(Some(NONE)));
            sleep::<SimEnv>(Duration::from_secs(10)).await;
        }
        assert!(segment_bytes() > 21 << 20, "each node has about 8 MiB");
        assert_eq!(ballasts(), 3, "nothing is deleted yet");

        let before = Some(purge_room_request::Before::Sequence(512));
        let purge = PurgeRoomRequest { room: Some(by_subject("ops.big")), before };
        alice.service.purge_room(&alice.caller, purge).await.expect("the log has space");

        eventually("no node keeps the purged messages", || segment_bytes() < 3 << 20).await;
        until_stored(&cluster, &alice, &room, 513).await;

        cluster.hosts.disks().for_each(|disk| disk.fill(None));
        sleep::<SimEnv>(Duration::from_secs(30)).await;
        eventually("the nodes are prepared for the next full disk", || ballasts() == 3).await;
    });
}

#[test]
fn messages_that_were_on_their_way_to_disks_that_fill_up_block_nothing() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.late").await;
        let leads = leader(&cluster, shard_of(&room)).expect("a leader").0;
        let there = alice.at(cluster.service(leads as usize)).await;
        let followers: Vec<u64> = (1..=3).filter(|node| *node != leads).collect();

        // The followers notice their disks before the leader hears of them.
        for node in &followers {
            leave(&cluster, *node, Some(RESERVE));
            cluster.service(*node as usize).shards().meta().space().look().await;
        }
        there.publish(&room, 1, &["on its way"]).await.expect("stored");

        there.try_bound(&room, RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() }).await.unwrap();
    });
}

#[test]
fn a_room_that_is_bounded_makes_room_on_the_only_full_disk() {
    simulate(async {
        let cluster = Cluster::start_with(3, small_files).await;
        let alice = cluster.user("alice", 2).await;
        let room = alice.create("ops.big").await;
        shrink_disks(&cluster, 1);

        let next = fill(&alice, &room).await;
        assert!(!cluster.service(1).local_status().refuses_entries, "the others have stopped in time");

        alice.bound(&cluster, &room, RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() }).await;
        until_stored(&cluster, &alice, &room, next).await;
    });
}

#[test]
fn a_full_node_that_has_fallen_behind_gets_rid_of_deleted_messages() {
    // With rare snapshots, the leader's log still has the messages that the node has missed.
    for snapshot_log_bytes in [1 << 20, 24 << 20] {
        simulate(async move {
            let cluster = Cluster::start_with(3, |store| {
                small_files(store);
                store.snapshot_log_bytes = snapshot_log_bytes;
                store.space = SpaceMarks { low_bytes: 32 << 20, reserve_bytes: 28 << 20 };
            })
            .await;
            let alice = cluster.user("alice", 2).await;
            let room = alice.create("ops.big").await;
            for number in (1..1_920).step_by(16) {
                publish_large(&alice, &room, number, 16).await.expect("stored");
            }
            cluster.firewall.cut(NodeId(1));
            sleep::<SimEnv>(Duration::from_secs(5)).await;
            for number in (1_921..2_304).step_by(16) {
                publish_large(&alice, &room, number, 16).await.expect("stored");
            }
            // The reading stays below the reserve, whatever the node frees of its log.
            leave(&cluster, 1, Some(26 << 20));
            sleep::<SimEnv>(Duration::from_secs(2)).await;
            cluster.firewall.heal(NodeId(1));
            sleep::<SimEnv>(Duration::from_secs(10)).await;
            let applied = |node| cluster.service(node).shards().group(shard_of(&room)).unwrap().applied_index();
            assert!(applied(1) < applied(2), "it has no space for the messages that it has missed");

            alice.bound(&cluster, &room, RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() }).await;
            // The others take two snapshots, each after up to 15 s.
            sleep::<SimEnv>(Duration::from_secs(30)).await;

            let disk = cluster.hosts.disks().next().expect("a node");
            let is_segment = |path: &Path| path.extension().is_some_and(|it| it == "segment");
            let segment_files = || disk.file_sizes().iter().filter(|(path, _)| is_segment(path)).count();
            eventually("it has caught up", || applied(1) == applied(2)).await;
            eventually("a few of its 60 segment files are left", || segment_files() < 10).await;
            leave(&cluster, 1, None);
            until_stored(&cluster, &alice, &room, 2_305).await;
        });
    }
}

/// Starts a cluster whose first node is cut off, is below its reserve, and has missed 6 MiB of a new room.
async fn first_node_is_full_and_away() -> (Cluster, User, Room) {
    let cluster = Cluster::start_with(3, |store| {
        small_files(store);
        store.space = SpaceMarks { low_bytes: 32 << 20, reserve_bytes: 28 << 20 };
    })
    .await;
    let alice = cluster.user("alice", 2).await;
    let room = alice.create("ops.big").await;
    cluster.firewall.cut(NodeId(1));
    sleep::<SimEnv>(Duration::from_secs(5)).await;
    for number in (1..384).step_by(16) {
        publish_large(&alice, &room, number, 16).await.expect("stored");
    }
    leave(&cluster, 1, Some(26 << 20));
    sleep::<SimEnv>(Duration::from_secs(2)).await;
    (cluster, alice, room)
}

#[test]
fn a_full_node_takes_a_small_snapshot_that_frees_nothing() {
    simulate(async {
        let (cluster, alice, room) = first_node_is_full_and_away().await;
        alice.try_bound(&room, RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() }).await.unwrap();
        // The others take two snapshots, each after up to 15 s.
        sleep::<SimEnv>(Duration::from_secs(30)).await;

        cluster.firewall.heal(NodeId(1));
        sleep::<SimEnv>(Duration::from_secs(10)).await;

        let applied = |node| cluster.service(node).shards().group(shard_of(&room)).unwrap().applied_index();
        eventually("it has caught up", || applied(1) == applied(2)).await;
    });
}

#[test]
fn a_full_node_that_is_behind_is_blamed_only_if_the_majority_needs_it() {
    simulate(async {
        let (cluster, alice, room) = first_node_is_full_and_away().await;
        cluster.firewall.heal(NodeId(1));
        sleep::<SimEnv>(Duration::from_secs(10)).await;
        let reasons: Vec<String> = cluster.nodes.iter().flat_map(|node| node.not_ready()).collect();
        assert!(!reasons.iter().any(|why| why.contains("no leader")), "{reasons:?}");

        cluster.firewall.cut(NodeId(3));
        sleep::<SimEnv>(Duration::from_secs(10)).await;

        let retention = RoomRetention { max_bytes: 1 << 20, ..RoomRetention::default() };
        let failure = alice.try_bound(&room, retention).await.expect_err("the first node cannot catch up");
        assert!(failure.message.contains("the disk of n1 is full"), "{failure}");
        assert!(failure.message.contains("36 MiB are needed") && failure.message.contains("start n3"), "{failure}");
    });
}

#[test]
fn a_follower_that_is_low_on_space_frees_its_log_although_the_leaders_have_plenty() {
    simulate(async {
        let cluster = Cluster::start_with(3, |store| {
            store.wal.file_bytes = 1 << 20;
            store.wal.spare_files = 2;
        })
        .await;
        let alice = cluster.user("alice", 2).await;
        let room = alice.create("ops.big").await;
        for number in (1..512).step_by(16) {
            publish_large(&alice, &room, number, 16).await.expect("stored");
        }
        let disk = cluster.hosts.disks().next().expect("a node");
        let is_log = |path: &Path| path.parent().is_some_and(|dir| dir.ends_with("wal"));
        let log_files = || disk.file_sizes().iter().filter(|(path, _)| is_log(path)).count();
        assert!(log_files() > 8);

        leave(&cluster, 1, Some(LOW));

        eventually("it keeps at most two files and a spare", || log_files() <= 3).await;
    });
}

#[test]
fn the_status_follows_data_that_grows_fast() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.growing").await;
        let used = || cluster.service(1).local_status().disk_used_bytes;
        let before = used();

        for number in (1..2_048).step_by(16) {
            publish_large(&alice, &room, number, 16).await.expect("stored");
        }
        sleep::<SimEnv>(Duration::from_secs(2)).await;

        assert!(used() >= before + (32 << 20), "{before} bytes before, and {} after", used());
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
