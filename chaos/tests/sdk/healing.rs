//! Nodes that run from a bundle: founding, the permission to form, and lost disks that heal or must not.

use std::time::Duration;

use futures::FutureExt;
use unibus_broker_core::cluster::healing::SILENCE_MIN;
use unibus_broker_core::service::Caller;
use unibus_proto::id::{GroupId, NodeId, RoomId};
use unibus_proto::v1::{ListUsersRequest, NodeInfo, NodeState, RemoveNodeRequest, SetSparesRequest, UserRole};
use unibus_raft_store::env::{sleep, timeout};
use unibus_sim::run::Run;
use unibus_sim_node::cluster::Cluster;
use unibus_sim_node::history::Outcome;
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::invariants;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::plan::healing::{Interruption, Mishap, Step};
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::hub::{Endpoint, LinkTiming};
use unibus_sim_node::sim::net::spare_id;

use crate::cluster::{PATIENCE, TestService, eventually, unique};
use crate::simulation::{seed, simulate};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const ALL: [NodeId; 3] = [N1, N2, N3];
/// A further host.
const TWIN: NodeId = NodeId(4);
/// A permission to form that outlasts every test.
const HOUR: Option<Duration> = Some(Duration::from_secs(3_600));
/// A node that is going to heal does so within this time.
const HEALING: Duration = SILENCE_MIN.saturating_mul(3);

fn plan() -> Plan {
    Plan {
        shards: 1,
        rooms: 1,
        link: LinkTiming::default(),
        sync_nanos: (1_000_000, 3_000_000),
        faults: Vec::new(),
        ..Plan::of_seed(seed())
    }
}

/// Three hosts with one bundle.
struct Site {
    run: Run,
    cluster: Cluster,
    rooms: Vec<RoomId>,
}

impl Site {
    fn blank(spares: u64, permission: Option<Duration>) -> Self {
        let cluster = Cluster::new(&plan());
        let run = Run::new(&plan(), cluster.clone(), Recorder::new());
        run.use_bundle(spares, permission);
        Self { run, cluster, rooms: Vec::new() }
    }

    /// A cluster in which the bundle's admin has stored a message.
    async fn founded(spares: u64, permission: Option<Duration>) -> Self {
        let mut site = Self::blank(spares, permission);
        site.rooms = site.run.set_up(&plan()).boxed_local().await.unwrap();
        site.publish("first").await;
        site
    }

    fn start(&self, hosts: &[NodeId]) {
        hosts.iter().for_each(|host| self.cluster.start(*host));
    }

    fn service(&self, host: NodeId) -> TestService {
        self.cluster.node(host).expect("the node is open").service()
    }

    async fn publish(&self, body: &'static str) {
        let outcome = self.run.publish(self.rooms[0], body).boxed_local().await;
        assert!(matches!(outcome, Outcome::Acked { .. }), "{body}: {outcome:?}");
    }

    async fn nodes(&self) -> Vec<NodeInfo> {
        self.service(N1).list_nodes(&Caller::Local).await.unwrap().nodes
    }

    async fn register(&self, host: NodeId, count: u64) -> Vec<u64> {
        let request = SetSparesRequest { request_id: unique(16), nodes: vec![self.cluster.spares(host, count)] };
        let registered = self.service(N1).set_spares(&Caller::Local, request).await.unwrap().nodes;
        registered.iter().flat_map(|node| &node.spares).map(|spare| spare.node_id).collect()
    }

    async fn lacks_spares(&self) -> Vec<String> {
        let items = self.service(N1).list_attention(&Caller::Local).await.items;
        items.into_iter().filter(|item| item.kind == "no-spare").map(|item| item.object).collect()
    }

    async fn heal(&self, host: NodeId, interruptions: &[Interruption]) {
        let limit = HEALING * (1 + interruptions.len() as u32);
        let healed = timeout::<SimEnv, _>(limit, self.run.lose_disk(host, interruptions).boxed()).await;
        let reasons = ALL.map(|host| self.cluster.not_ready(host));
        assert!(healed.is_some(), "n{host} with {interruptions:?}: {reasons:?}, {:?}", self.cluster.exits());
        self.cluster.wait_ready(PATIENCE).await.unwrap();
    }

    /// Starts blank hosts, and checks that they stay alive, write nothing and give a reason with all these words.
    async fn expect_waiting(&self, hosts: &[NodeId], words: &[&str]) {
        self.start(hosts);
        sleep::<SimEnv>(HEALING).await;
        for &host in hosts {
            let reason = self.cluster.not_ready(host).join("; ");
            assert!(words.iter().all(|word| reason.contains(word)), "n{host}: {reason:?} lacks one of {words:?}");
            assert_eq!(self.cluster.disk(host).unwrap().file_sizes(), [], "n{host}: {reason}");
        }
    }

    /// Checks that all nodes become ready, and that each has every acknowledged message.
    async fn expect_whole(&self) {
        self.cluster.wait_ready(HEALING).await.unwrap();
        self.publish("last").await;
        self.run.scan(&self.rooms).boxed_local().await.unwrap();
        assert_eq!(invariants::check(&self.run.recorder.history()), []);
        assert_eq!(self.cluster.check_rows(), Ok(()));
        assert_eq!(self.cluster.exits(), [""; 0]);
    }

    /// Waits until the first node is ready, or until n1 has completed this many syncs. True if a node is ready.
    async fn is_ready_before(&self, syncs: u64) -> bool {
        while self.cluster.disk(N1).unwrap().syncs() < syncs {
            if let Some(host) = ALL.into_iter().find(|host| self.cluster.not_ready(*host).is_empty()) {
                let rows = self.service(host).shards().meta().view(|machine| machine.node_rows());
                assert!(rows.iter().all(|row| row.expects_spares), "n{host} is ready before the founding");
                return true;
            }
            sleep::<SimEnv>(Duration::from_millis(1)).await;
        }
        false
    }
}

#[test]
fn a_power_cut_at_any_sync_of_the_founding_leaves_one_admin_and_all_spares() {
    let mut is_past_founding = false;
    let mut syncs = 0;
    while !is_past_founding {
        syncs += 1;
        simulate(async {
            let site = Site::blank(2, HOUR);
            site.start(&ALL);
            is_past_founding = timeout::<SimEnv, _>(PATIENCE, site.is_ready_before(syncs)).await.expect("progress");

            let victims = [&ALL[..], &ALL[..1], &ALL[1..]][((syncs + seed()) % 3) as usize];
            victims.iter().for_each(|host| site.cluster.kill(*host, true));
            site.start(victims);

            timeout::<SimEnv, _>(PATIENCE, site.is_ready_before(u64::MAX)).await;
            assert_eq!(site.cluster.wait_ready(PATIENCE).await, Ok(()), "{victims:?} after {syncs} syncs");
            let users = site.service(N1).list_users(&Caller::Local, ListUsersRequest::default()).await.unwrap().users;
            let users: Vec<_> = users.iter().map(|user| (user.handle.as_str(), user.role())).collect();
            assert_eq!(users, [("alice", UserRole::Admin)], "after {syncs} syncs");
            let spares: Vec<_> = site.nodes().await.into_iter().map(|node| node.spares).collect();
            assert_eq!(spares, [[101, 201], [102, 202], [103, 203]], "after {syncs} syncs");
        });
    }
    assert!(syncs > 10, "the founding took only {syncs} syncs");
}

#[test]
fn blank_nodes_form_no_cluster_until_they_have_the_permission() {
    simulate(async {
        let site = Site::blank(1, None);
        site.expect_waiting(&ALL, &["--form-until", "unibus-node restore"]).await;

        site.run.use_bundle(1, HOUR);
        ALL.into_iter().for_each(|host| site.cluster.kill(host, false));
        site.start(&ALL);
        site.cluster.wait_ready(PATIENCE).await.unwrap();
    });
}

#[test]
fn the_permission_expires_while_nodes_wait_for_the_last_one() {
    simulate(async {
        let permission = Duration::from_secs(5);
        let site = Site::blank(1, Some(permission));
        site.start(&[N1, N2]);
        sleep::<SimEnv>(permission).await;
        site.expect_waiting(&ALL, &["--form-until"]).await;
    });
}

#[test]
fn three_blank_volumes_ask_for_a_restore_and_the_old_disks_still_work() {
    simulate(async {
        let permission = Duration::from_secs(10);
        let site = Site::founded(1, Some(permission)).await;
        sleep::<SimEnv>(permission).await;
        let disks = ALL.map(|host| (host, site.cluster.lose_disk(host)));
        site.expect_waiting(&ALL, &["unibus-node restore"]).await;

        disks.into_iter().for_each(|(host, disk)| site.cluster.replace_disk(host, disk));
        site.start(&ALL);
        site.expect_whole().await;
    });
}

#[test]
fn two_blank_volumes_neither_heal_nor_form_until_one_disk_is_back() {
    for lost in [[N1, N2], [N2, N3]] {
        simulate(async {
            let site = Site::founded(1, HOUR).await;
            let [disk, _] = lost.map(|host| site.cluster.lose_disk(host));
            site.expect_waiting(&lost, &["unibus-node recover"]).await;

            site.cluster.replace_disk(lost[0], disk);
            site.start(&lost);
            site.expect_whole().await;
            assert_eq!(lost.map(|host| site.cluster.identity(host)), [lost[0], spare_id(lost[1], 1)]);
        });
    }
}

#[test]
fn two_blank_volumes_form_no_cluster_while_the_third_node_is_down() {
    simulate(async {
        let site = Site::founded(1, HOUR).await;
        site.cluster.kill(N3, false);
        site.cluster.lose_disk(N1);
        site.cluster.lose_disk(N2);
        site.expect_waiting(&[N1, N2], &["n3"]).await;
    });
}

#[test]
fn a_blank_twin_never_replaces_a_live_node_even_if_the_leader_cannot_hear_it() {
    simulate(async {
        let site = Site::founded(1, HOUR).await;
        let leader = site.cluster.leader(GroupId::META).unwrap();
        let live = if leader == N3 { N2 } else { N3 };
        site.cluster.add_twin(TWIN, live);
        site.expect_waiting(&[TWIN], &["is still running"]).await;

        site.cluster.hub().cut(Endpoint::node(live), Endpoint::node(leader));
        site.cluster.hub().cut(Endpoint::node(leader), Endpoint::node(live));
        site.expect_waiting(&[TWIN], &["is still running"]).await;
    });
}

#[test]
fn an_old_disk_beside_its_spare_serves_nothing_and_says_why() {
    simulate(async {
        let site = Site::founded(1, HOUR).await;
        let old = site.cluster.lose_disk(N3);
        site.heal(N3, &[]).await;

        site.cluster.add_twin(TWIN, N3);
        site.cluster.replace_disk(TWIN, old);
        site.start(&[TWIN]);
        eventually("it names its replacement", || {
            let reason = site.cluster.not_ready(TWIN).join("; ");
            assert_ne!(reason, "", "the old disk is ready");
            reason.contains("n3 (node 103) has replaced it")
        })
        .await;

        site.cluster.kill(TWIN, false);
        site.cluster.retire(TWIN);
        site.expect_whole().await;
    });
}

#[test]
fn a_node_without_spares_heals_only_after_an_admin_has_registered_a_fresh_one() {
    simulate(async {
        let site = Site::founded(1, HOUR).await;
        assert_eq!(site.lacks_spares().await, [""; 0]);
        site.heal(N3, &[]).await;
        assert_eq!(site.lacks_spares().await, ["n3"]);
        site.cluster.lose_disk(N3);
        site.expect_waiting(&[N3], &["no unused spare", "unibusctl node spares"]).await;

        // A bundle with more spares registers none, even if all nodes start from it.
        site.run.use_bundle(2, HOUR);
        ALL.into_iter().for_each(|host| site.cluster.kill(host, false));
        site.start(&ALL);
        site.expect_waiting(&[N3], &["no unused spare"]).await;

        assert_eq!(site.register(N3, 2).await, [203], "the used spare is skipped");
        site.expect_whole().await;
        assert_eq!(site.cluster.identity(N3), spare_id(N3, 2));
    });
}

#[test]
fn withdrawn_spares_do_not_heal() {
    simulate(async {
        let site = Site::founded(2, HOUR).await;
        assert_eq!(site.register(N3, 0).await, [0u64; 0]);
        site.cluster.lose_disk(N3);
        site.expect_waiting(&[N3], &["no unused spare"]).await;
    });
}

#[test]
fn the_spares_of_a_removed_node_are_void_and_cannot_be_registered_again() {
    simulate(async {
        let site = Site::founded(2, HOUR).await;
        eventually("the nodes hear of each other", || site.service(N1).peers_reachable() == 2).await;
        let request = RemoveNodeRequest { request_id: unique(16), node: "n3".into(), force: false };
        site.service(N1).remove_node(&Caller::Local, request).await.unwrap();
        site.cluster.lose_disk(N3);
        site.expect_waiting(&[N3], &["removed"]).await;

        assert_eq!(site.register(N3, 2).await, [0u64; 0]);
        let nodes: Vec<_> = site.nodes().await.iter().map(|node| (node.state(), node.spares.len())).collect();
        assert_eq!(nodes, [(NodeState::Voter, 2), (NodeState::Voter, 2), (NodeState::Removed, 0)]);
    });
}

#[test]
fn all_three_nodes_heal_in_turn_twice_and_keep_their_names() {
    simulate(async {
        let site = Site::founded(2, Some(SILENCE_MIN)).await;
        for (host, body) in ALL.into_iter().cycle().zip(["a", "b", "c", "d", "e", "f"]) {
            site.heal(host, &[]).await;
            site.publish(body).await;
        }
        site.run.power_cycle().await.unwrap();
        site.expect_whole().await;

        let nodes = site.nodes().await;
        let members = nodes.iter().filter(|node| node.state() != NodeState::Removed);
        let members: Vec<_> = members.map(|node| (node.name.as_str(), node.node_id)).collect();
        assert_eq!(members, [("n1", 201), ("n2", 202), ("n3", 203)]);
    });
}

#[test]
fn a_damaged_node_that_starts_first_is_repaired_by_peers_that_have_become_spares() {
    simulate(async {
        let site = Site::founded(1, HOUR).await;
        site.heal(N2, &[]).await;
        site.heal(N3, &[]).await;
        ALL.into_iter().for_each(|host| site.cluster.kill(host, false));
        assert_ne!(site.cluster.disk(N1).unwrap().rot(100), [""; 0]);

        site.start(&[N1]);
        sleep::<SimEnv>(Duration::from_secs(3)).await;
        site.start(&ALL);
        site.expect_whole().await;
    });
}

fn heals_despite(mishap: Mishap) {
    for (step, host) in Step::ALL.into_iter().zip(ALL.into_iter().cycle()) {
        simulate(async {
            let site = Site::founded(2, HOUR).await;
            site.heal(host, &[Interruption { step, after_micros: 0, mishap }]).await;
            let fired = site.run.fired();
            let suffix = format!("@{step:?}").to_lowercase();
            assert!(fired.keys().any(|name| name.ends_with(&suffix)), "{step:?} was missed: {fired:?}");
            site.expect_whole().await;
        });
    }
}

#[test]
fn a_node_heals_although_it_loses_power_at_any_step() {
    heals_despite(Mishap::Crash { leader: false, power: true, down_ms: 500 });
}

#[test]
fn a_node_heals_although_the_leader_of_meta_loses_power_at_any_step() {
    heals_despite(Mishap::Crash { leader: true, power: true, down_ms: 500 });
}

#[test]
fn a_node_heals_although_it_loses_the_new_disk_at_any_step() {
    heals_despite(Mishap::SecondLoss);
}

#[test]
fn a_node_heals_although_its_old_disk_comes_back_at_any_step() {
    heals_despite(Mishap::OldDisk { keeps_new: true });
}
