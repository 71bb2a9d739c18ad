//! The opening of a restored cluster: what it replays from which journal, and what a returning device repeats.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use unibus_broker_core::service::Caller;
use unibus_client::e2e::{InvitationTerms, KeyStore};
use unibus_client::opening::{self, Opening, Plan};
use unibus_client::state::When;
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Keeper, Reason, Unibus, internal, keeper_identity};
use unibus_host::files::{Identity, InvitationToken, Root};
use unibus_proto::id::{Handle, NodeId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, DeviceEnd, DeviceKind, RoomPolicy, RoomRole, StateKind, UserRole};
use unibus_raft_store::env::sleep;
use unibus_sim::platform::SimPlatform;
use unibus_sim::{backups, root};
use unibus_sim_node::cluster::{Cluster, Saved, client_address};
use unibus_sim_node::plan;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::authority_signature;
use unibus_sim_node::sim::hub::LinkTiming;
use unibus_sim_node::sim::random::Random;
use unibus_trust::access::{Sealer, seal};

use crate::cluster::{self, PATIENCE};
use crate::founding::{add_user, recovery, rooted};
use crate::simulation::{now_ms, seed, simulate};

const ROOM: &str = "team.vault";
const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };
/// A test restores at most twice, each time onto a new node.
const NODES_MAX: u64 = 3;

/// One node with the admins alice and ann, and the member bob. All three are in a room with one value, of which alice and
/// ann are admins. Alice is the operator, and has the root's credentials on her machine.
struct Site {
    cluster: Cluster,
    programs: Cell<u64>,
    alice: Unibus,
    root: Unibus,
    ann: Unibus,
    bob: Identity,
}

fn handle(name: &str) -> Handle {
    name.parse().unwrap()
}

fn room() -> Subject {
    ROOM.parse().unwrap()
}

/// Returns an identity whose keys `stream` decides, under the name of another user.
fn new_key(name: &str, stream: &str) -> Identity {
    let mut identity = rooted(stream);
    identity.handle = handle(name);
    identity
}

fn client(cluster: &Cluster, number: u64, identity: Identity) -> Client {
    let platform = SimPlatform::new(seed(), number, cluster.hub().clone(), cluster.listeners().clone());
    Client::unconnected(platform, ClientConfig::new((1..=NODES_MAX).map(|id| client_address(NodeId(id)))), identity)
}

async fn start_nodes(cluster: &Cluster) {
    cluster.ids().into_iter().for_each(|id| cluster.start(id));
    // A new cluster needs a moment until it has all features.
    sleep::<SimEnv>(Duration::from_secs(5)).await;
    cluster.wait_ready(PATIENCE).await.unwrap();
}

fn texts(plan: &Plan) -> Vec<&str> {
    plan.changes.iter().map(|change| change.text.as_str()).collect()
}

fn users(plan: &Plan) -> Vec<&str> {
    plan.users.iter().map(|access| access.user.as_str()).collect()
}

fn read_value(bus: &Unibus) -> LocalBoxFuture<'_, Result<Vec<u8>, Error>> {
    async { Ok(bus.state(ROOM).await?.get("door").await?.expect("the key exists").value().expect("its key").to_vec()) }
        .boxed_local()
}

/// Returns the members of the room's signed roster, with their roles.
async fn roster(bus: &Unibus) -> BTreeMap<String, RoomRole> {
    let members = Box::pin(bus.members(ROOM)).await.unwrap();
    members.into_iter().map(|member| (member.user.clone(), member.role())).collect()
}

impl Site {
    fn start() -> LocalBoxFuture<'static, Self> {
        async {
            let drawn = plan::Plan::of_seed(seed());
            let link = LinkTiming { stream_loss_per_million: 0, connection_loss_per_million: 0, ..drawn.link };
            let space = Default::default();
            let cluster = Cluster::new(&plan::Plan { nodes: 1, shards: 2, link, faults: Vec::new(), space, ..drawn });
            start_nodes(&cluster).await;
            let bus = |number, identity| Unibus::with_store(client(&cluster, number, identity), KeyStore::in_memory());

            let first = cluster::add_user(&rooted("alice"), UserRole::Admin);
            cluster.node(NodeId(1)).unwrap().service().add_user(&Caller::Local, first).await.unwrap();
            let alice = bus(1, rooted("alice"));
            root::create(alice.client(), &recovery()).await.unwrap();
            let root = bus(2, recovery().with_root(Some(Root::of(&recovery()))));
            internal::share_journal(alice.client(), root.client());
            let ann = bus(3, add_user(&alice, "ann", UserRole::Admin).await);
            let bob = add_user(&alice, "bob", UserRole::Member).await;
            for program in [&root, &ann, &bus(4, bob.clone())] {
                program.client().who_am_i().await.unwrap();
            }

            Box::pin(alice.ensure_room(ROOM, ENCRYPTED)).await.unwrap();
            let site = Self { cluster, programs: Cell::new(4), alice, root, ann, bob };
            site.add(&site.alice, "ann", RoomRole::Admin).await;
            site.add(&site.alice, "bob", RoomRole::Member).await;
            site.alice.state(ROOM).await.unwrap().put("door", "4711").await.unwrap();
            site
        }
        .boxed_local()
    }

    /// A new program on a machine of its own, which remembers nothing.
    fn program(&self, identity: &Identity) -> Unibus {
        Unibus::with_store(self.client(identity), KeyStore::in_memory())
    }

    fn client(&self, identity: &Identity) -> Client {
        self.programs.update(|count| count + 1);
        client(&self.cluster, self.programs.get(), identity.clone())
    }

    /// A new program on the operator's machine.
    fn beside_alice(&self, identity: &Identity) -> Unibus {
        let program = self.program(identity);
        internal::share_journal(self.alice.client(), program.client());
        program
    }

    /// A new program of a machine whose key stores are in `dir`.
    fn with_disk(&self, identity: &Identity, dir: &tempfile::TempDir) -> Unibus {
        Unibus::with_store(self.client(identity), KeyStore::in_dir(dir.path()))
    }

    async fn add(&self, by: &Unibus, user: &str, role: RoomRole) {
        Box::pin(by.add_member(ROOM, user, role)).await.unwrap().history.unwrap();
    }

    async fn back_up(&self) -> Saved {
        let mut files = BTreeMap::new();
        let record = Box::pin(backups::fetch(self.ann.client(), &mut files)).await.unwrap();
        sleep::<SimEnv>(Duration::from_secs(1)).await;
        Saved { began: 0, record, files }
    }

    /// Continues from a backup on a new node, which is closed.
    async fn restore(&mut self, saved: &Saved) {
        sleep::<SimEnv>(Duration::from_secs(1)).await;
        self.cluster.ids().into_iter().for_each(|id| self.cluster.kill(id, false));
        self.cluster = Box::pin(self.cluster.successor(saved)).await.unwrap();
        start_nodes(&self.cluster).await;
    }

    /// Ends the program of ann, so that her journal is not handed in. She gets a new one.
    fn stop_ann(&mut self) {
        self.ann = self.program(&rooted("ann"));
    }

    fn opening(&self) -> Opening {
        let authority = Arc::new(|message: &[u8]| vec![authority_signature(message).to_vec()]);
        Opening::new(self.alice.client(), authority)
            .sealing_with(self.root.identity().clone())
            .waiting(Duration::from_secs(20))
    }

    /// Opens the cluster as `unibusctl trust open` does, and returns what was repeated too. Nothing may be left.
    fn open_with(&self, opening: Opening) -> LocalBoxFuture<'_, (Plan, Vec<String>)> {
        async move {
            let plan = opening.plan().await.unwrap().expect("the cluster is closed");
            opening.open(&plan).await.unwrap();
            let repeated = opening::repeat(&[self.alice.clone(), self.root.clone()]).await.unwrap();
            assert_eq!((&plan.left, &repeated.left), (&Vec::new(), &Vec::new()));
            self.cluster.check_rows().unwrap();
            (plan, repeated.done)
        }
        .boxed_local()
    }

    async fn open(&self) -> (Plan, Vec<String>) {
        self.open_with(self.opening()).await
    }

    async fn signs_in(&self, identity: &Identity) -> bool {
        let signed_in = self.client(identity).who_am_i().await;
        signed_in.inspect_err(|error| assert!(!error.is_transient(), "{error}")).is_ok()
    }

    async fn reads(&self, identity: &Identity) -> bool {
        let read = read_value(&self.program(identity)).await;
        read.inspect_err(|error| assert!(!error.is_transient(), "{error}")).is_ok_and(|value| value == b"4711")
    }

    /// Adds a service with a keeper to the room. Returns the keeper, which is on the operator's machine, and the bundle.
    async fn add_service(&self) -> (Keeper, Identity) {
        let mut random = Random::stream(0, "billing", 0);
        let identity = keeper_identity(handle("billing"), DeviceKind::Service, now_ms(), |bytes| random.fill(bytes));
        let identity = identity.with_root(Some(Root::of(&recovery())));
        self.alice.client().add_user(&identity.public_card(), UserRole::Member).await.unwrap();
        let keeper = Keeper::new(self.beside_alice(&identity)).unwrap();
        let bundle = Box::pin(keeper.current()).await.unwrap();
        self.add(&self.alice, "billing", RoomRole::Member).await;
        (keeper, bundle)
    }
}

#[test]
fn a_restored_cluster_serves_nobody_until_it_is_opened_with_its_authority() {
    simulate(async {
        let mut site = Site::start().await;
        assert!(!site.alice.client().is_closed().await.unwrap());
        let saved = site.back_up().await;
        site.restore(&saved).await;

        assert!(site.alice.client().is_closed().await.unwrap());
        assert!(site.client(&site.bob).who_am_i().await.unwrap_err().has(Reason::Closed));
        let other = Opening::new(site.alice.client(), Arc::new(|_: &[u8]| vec![vec![1; 32]]));
        assert_eq!(other.plan().await.unwrap_err().code, ErrorCode::Forbidden);

        let (plan, repeated) = site.open().await;

        assert_eq!((texts(&plan), &plan.warnings, repeated), (vec![], &vec![], vec![]));
        assert_eq!(users(&plan), ["alice", "ann", "bob", "recovery"]);
        assert!(site.reads(&site.bob).await);
        assert!(site.opening().plan().await.unwrap().is_none());
    });
}

#[test]
fn the_operators_journal_replays_gains_and_losses_and_ends_invitations() {
    simulate(async {
        let mut site = Site::start().await;
        let token = |user: &str, byte| {
            InvitationToken::generate(handle(user), site.cluster.cluster_id(), String::new(), Vec::new(), |key| {
                key.fill(byte)
            })
        };
        let used = token("erin", 1);
        let open = token("finn", 2);
        let terms = InvitationTerms::new(vec![(room(), RoomRole::Reader)], Duration::from_secs(3_600));
        for token in [&used, &open] {
            Box::pin(site.alice.keys().invite(token, &terms)).await.unwrap();
        }
        let saved = site.back_up().await;
        let erin = site.program(&rooted("erin"));
        erin.client().accept_invitation(&used).await.unwrap();
        Box::pin(erin.keys().join_rooms(&used)).await.unwrap();
        drop(erin);
        site.alice.client().revoke_user(&handle("bob")).await.unwrap();
        site.restore(&saved).await;

        let (plan, repeated) = site.open().await;

        assert_eq!(users(&plan), ["alice", "ann", "erin", "recovery"]);
        assert!(plan.known_until_ms() > plan.lost_from_ms);
        assert_eq!(repeated, ["add erin to team.vault"]);
        assert!(!site.signs_in(&site.bob).await);
        assert!(site.reads(&rooted("erin")).await);
        for (token, thief) in [(&used, new_key("erin", "thief")), (&open, rooted("finn"))] {
            assert!(site.client(&thief).accept_invitation(token).await.is_err());
        }
    });
}

#[test]
fn a_running_program_hands_in_losses_but_no_gains() {
    simulate(async {
        let mut site = Site::start().await;
        let carol = add_user(&site.alice, "carol", UserRole::Member).await;
        let dora = add_user(&site.alice, "dora", UserRole::Member).await;
        assert!(site.signs_in(&dora).await);
        site.add(&site.alice, "dora", RoomRole::Reader).await;
        let saved = site.back_up().await;
        let dave = add_user(&site.ann, "dave", UserRole::Member).await;
        site.ann.client().revoke_user(&handle("carol")).await.unwrap();
        Box::pin(site.ann.remove_member(ROOM, "bob")).await.unwrap();
        site.stop_ann();
        let witness = site.program(&dora);
        read_value(&witness).await.unwrap();
        site.restore(&saved).await;

        let (plan, repeated) = site.open().await;

        assert_eq!(texts(&plan), ["revoke user carol", "remove bob from team.vault"]);
        assert!(plan.changes.iter().all(|change| change.is_foreign && change.is_loss && change.signer == "ann"));
        assert!(!site.signs_in(&carol).await && !site.signs_in(&dave).await && !site.reads(&site.bob).await);
        assert!(site.alice.client().access_log().await.unwrap().user("carol").unwrap().is_revoked);

        assert_eq!(repeated, ["remove bob from team.vault"]);
        assert!(!roster(&site.alice).await.contains_key("bob"));
    });
}

#[test]
fn a_barred_member_whom_the_roster_still_has_can_be_added_again() {
    simulate(async {
        let mut site = Site::start().await;
        let saved = site.back_up().await;
        Box::pin(site.ann.remove_member(ROOM, "bob")).await.unwrap();
        assert!(!roster(&site.beside_alice(site.root.identity())).await.contains_key("bob"));
        site.stop_ann();
        site.restore(&saved).await;
        let plan = site.opening().plan().await.unwrap().unwrap();
        site.opening().open(&plan).await.unwrap();
        assert!(!site.reads(&site.bob).await);

        site.add(&site.alice, "bob", RoomRole::Reader).await;

        assert!(site.reads(&site.bob).await);
    });
}

#[test]
fn the_removal_of_a_replaced_root_is_replayed() {
    simulate(async {
        let mut site = Site::start().await;
        let saved = site.back_up().await;
        // Bob stands for the earlier root: the event names the current one.
        Box::pin(site.alice.client().remove_replaced_root(&room(), &handle("bob"))).await.unwrap();
        site.restore(&saved).await;

        let (plan, repeated) = site.open().await;

        assert_eq!(texts(&plan), ["remove bob from team.vault"]);
        assert_eq!(repeated, ["remove bob from team.vault"]);
        assert!(!roster(&site.alice).await.contains_key("bob"));
        let by_hand: Vec<&str> = plan.by_hand.iter().map(|step| step.command.as_str()).collect();
        assert_eq!(
            by_hand,
            ["unibusctl room accept-restore team.vault", "unibusctl room member remove team.vault bob"]
        );
    });
}

#[test]
fn a_role_given_after_the_restore_outranks_a_lost_demotion() {
    simulate(async {
        let mut site = Site::start().await;
        site.stop_ann();
        let dir = tempfile::tempdir().unwrap();
        let saved = site.back_up().await;
        let laptop = site.with_disk(&rooted("ann"), &dir);
        // The demotion is then higher in its roster than the later promotion.
        for role in [RoomRole::Admin, RoomRole::Reader] {
            laptop.client().set_member_role(room(), &handle("bob"), role).await.unwrap();
        }
        drop(laptop);
        site.restore(&saved).await;
        site.open().await;
        site.alice.client().set_member_role(room(), &handle("bob"), RoomRole::Admin).await.unwrap();

        let laptop = site.with_disk(&rooted("ann"), &dir);
        laptop.client().who_am_i().await.unwrap();
        laptop.client().repeat_own_losses().await.unwrap();

        assert_eq!(roster(&site.alice).await["bob"], RoomRole::Admin);
    });
}

#[test]
fn a_revoked_admins_journal_takes_nothing_and_any_other_can_be_left_out() {
    for is_revoked in [true, false] {
        simulate(async {
            let mut site = Site::start().await;
            let saved = site.back_up().await;
            site.ann.client().revoke_user(&handle("bob")).await.unwrap();
            Box::pin(site.ann.remove_member(ROOM, "bob")).await.unwrap();
            // Her journal is then another branch than the one in which she is revoked.
            let journal = site.client(&rooted("ann"));
            internal::share_journal(site.ann.client(), &journal);
            site.stop_ann();
            site.restore(&saved).await;
            site.open().await;
            if is_revoked {
                site.alice.client().revoke_user(&handle("ann")).await.unwrap();
            }
            site.restore(&saved).await;
            assert!(journal.who_am_i().await.unwrap_err().has(Reason::Closed));

            let with_all = site.opening().plan().await.unwrap().unwrap();
            site.open_with(site.opening().without(handle("ann"))).await;

            let expected: &[&str] =
                if is_revoked { &["revoke user ann"] } else { &["revoke user bob", "remove bob from team.vault"] };
            assert_eq!(texts(&with_all), expected);
            assert!(site.reads(&site.bob).await);
        });
    }
}

#[test]
fn without_an_admins_key_the_nodes_enforce_the_losses() {
    simulate(async {
        let mut site = Site::start().await;
        let saved = site.back_up().await;
        site.ann.client().revoke_user(&handle("bob")).await.unwrap();
        site.restore(&saved).await;

        let authority = Arc::new(|message: &[u8]| vec![authority_signature(message).to_vec()]);
        let opening = Opening::new(&site.client(&rooted("stranger")), authority).waiting(Duration::from_secs(20));
        let (plan, _) = site.open_with(opening).await;

        assert!(plan.warnings[0].contains("only the nodes enforce"), "{:?}", plan.warnings);
        assert!(!site.signs_in(&site.bob).await);

        // The log still has bob, whatever the nodes' rows say.
        site.stop_ann();
        let saved = site.back_up().await;
        site.restore(&saved).await;
        let plan = site.opening().plan().await.unwrap().unwrap();
        assert!(users(&plan).contains(&"bob") && plan.warnings[0].contains("user revoke bob"), "{plan:?}");
    });
}

#[test]
fn a_takeover_in_a_members_journal_vouches_for_nothing() {
    simulate(async {
        let mut site = Site::start().await;
        let carol = add_user(&site.alice, "carol", UserRole::Member).await;
        let mut head = site.alice.client().access_log().await.unwrap().head();
        let saved = site.back_up().await;
        site.restore(&saved).await;

        let cluster = site.cluster.cluster_id();
        let access_from_height = head.height + 1;
        let user = |identity: &Identity, is_admin, is_revoked| -> v1::AccessChange {
            let user_key = identity.user_key.as_bytes().to_vec().into();
            v1::AccessUser { name: identity.handle.to_string(), user_key, is_admin, is_revoked, kept_rooms: Vec::new() }
                .into()
        };
        let mut entry = |signer: &Identity, changes| {
            let sealer = Sealer::Device { key: &signer.device_key, actor: &signer.actor_proof(cluster) };
            let record = seal(cluster, head, signer.handle.as_str(), now_ms(), changes, sealer);
            head = head.next(&record.entry);
            record
        };
        let made_up = rooted("mallory");
        let root = v1::AccessRoot { user: "mallory".into(), is_spare_admin: false };
        let access = vec![
            v1::AccessRecord { seal: None, ..entry(&rooted("alice"), vec![user(&carol, false, true)]) },
            entry(&made_up, vec![user(&made_up, true, false), root.into()]),
            entry(&made_up, vec![user(&rooted("other"), false, false)]),
        ];
        let history = site.opening().status().await.unwrap().history;
        let journal = v1::Journal { history, access_from_height, access, ..v1::Journal::default() };
        let journal = Some(v1::Signed::sign(cluster, &journal, &[&site.bob.device_key]));
        let request = v1::HandInRequest { journal, actor: Some(site.bob.actor_proof(cluster)) };
        site.cluster.node(NodeId(2)).unwrap().service().hand_in(request).await.unwrap();

        let (plan, _) = site.open().await;

        assert_eq!((texts(&plan), &plan.warnings), (vec![], &vec![]));
        assert!(plan.sources.iter().any(|source| source.user == Some(handle("bob"))));
        assert!(site.signs_in(&carol).await);
    });
}

#[test]
fn a_new_service_keeps_its_room_and_keys() {
    simulate(async {
        let mut site = Site::start().await;
        let saved = site.back_up().await;
        let (_, bundle) = Box::pin(site.add_service()).await;
        site.restore(&saved).await;

        let (plan, repeated) = site.open().await;

        assert!(texts(&plan).contains(&"make billing member of team.vault"), "{:?}", texts(&plan));
        assert_eq!(repeated, ["add billing to team.vault"]);
        assert!(site.reads(&bundle).await);
        assert_eq!(opening::repeat(std::slice::from_ref(&site.alice)).await.unwrap().done, [""; 0]);
    });
}

#[test]
fn a_rotated_bundle_keeps_working_with_its_schedule_and_the_leaked_one_does_not() {
    simulate(async {
        let mut site = Site::start().await;
        let (keeper, leaked) = Box::pin(site.add_service()).await;
        let state = site.program(&leaked).state(ROOM).await.unwrap();
        state.schedule("nightly", When::every(Duration::from_secs(3_600)), "run").await.unwrap();
        drop(state);
        let saved = site.back_up().await;
        Box::pin(keeper.revoke()).await.map(drop).unwrap();
        let bundle = Box::pin(keeper.current()).await.unwrap();
        let resumed = Box::pin(site.beside_alice(&bundle).resume_schedules()).await.unwrap();
        assert_eq!(resumed.schedules.len(), 1);
        site.restore(&saved).await;

        site.open().await;

        assert!(!site.signs_in(&leaked).await);
        assert!(site.reads(&bundle).await);
        let schedules = site.alice.state(ROOM).await.unwrap().list_of(StateKind::Schedule, "").await.unwrap();
        assert_eq!(schedules.entries[0].suspended(), None);
    });
}

#[test]
fn a_retired_bundle_stays_retired() {
    simulate(async {
        let mut site = Site::start().await;
        let (keeper, retired) = Box::pin(site.add_service()).await;
        let saved = site.back_up().await;
        let bundle = Box::pin(keeper.rotate()).await.unwrap();
        Box::pin(keeper.finish()).await.map(drop).unwrap();
        site.restore(&saved).await;

        site.open().await;

        assert!(!site.signs_in(&retired).await);
        assert!(site.reads(&bundle).await);
    });
}

#[test]
fn an_operator_with_a_new_key_on_a_new_laptop_is_readmitted() {
    simulate(async {
        let mut site = Site::start().await;
        let saved = site.back_up().await;
        let lost = site.alice.identity().clone();
        let new = new_key("alice", "new-laptop");
        site.alice = site.program(&new);
        site.root = site.beside_alice(site.root.identity());
        Box::pin(site.root.rekey_user(&new.public_card())).await.map(drop).unwrap();
        let readmitted = Box::pin(site.root.readmit(&new.handle, sha256(new.user_key.as_bytes()))).await.unwrap();
        assert_eq!(readmitted.rooms, [room()]);
        site.restore(&saved).await;

        let (_, repeated) = site.open().await;

        assert_eq!(repeated, ["readmit alice to team.vault with the new key"]);
        assert!(!site.signs_in(&lost).await);
        assert!(site.reads(&new).await);
        assert_eq!(roster(&site.alice).await["alice"], RoomRole::Admin);
    });
}

#[test]
fn a_hand_over_is_repeated_before_the_removal() {
    simulate(async {
        let mut site = Site::start().await;
        let carol = add_user(&site.alice, "carol", UserRole::Member).await;
        assert!(site.signs_in(&carol).await);
        let bob = site.program(&site.bob);
        bob.state(ROOM)
            .await
            .unwrap()
            .schedule("report", When::every(Duration::from_secs(3_600)), "run")
            .await
            .unwrap();
        Box::pin(bob.ensure_consumer(ROOM, "reports", Default::default())).await.unwrap();
        drop(bob);
        let saved = site.back_up().await;
        Box::pin(site.alice.revoke_user("bob")).await.map(drop).unwrap();
        Box::pin(site.root.hand_over(&handle("bob"), &handle("carol"), &[room()])).await.map(drop).unwrap();
        Box::pin(site.root.remove_member(ROOM, "bob")).await.unwrap();
        site.restore(&saved).await;

        site.open().await;

        assert!(!roster(&site.alice).await.contains_key("bob"));
        assert!(site.reads(&carol).await);
        assert_eq!(site.alice.client().dependencies(&handle("carol")).await.unwrap()[0].consumers, ["reports"]);
        let schedules = site.alice.state(ROOM).await.unwrap().list_of(StateKind::Schedule, "").await.unwrap();
        assert_eq!((&*schedules.entries[0].user, schedules.entries[0].suspended()), ("recovery", None));
    });
}

#[test]
fn the_last_word_about_a_member_counts_also_after_a_second_restore() {
    simulate(async {
        let mut site = Site::start().await;
        add_user(&site.alice, "carol", UserRole::Member).await;
        let saved = site.back_up().await;
        Box::pin(site.alice.remove_member(ROOM, "bob")).await.unwrap();
        site.add(&site.alice, "bob", RoomRole::Reader).await;
        site.add(&site.alice, "carol", RoomRole::Member).await;
        Box::pin(site.ann.remove_member(ROOM, "carol")).await.unwrap();
        site.alice.client().set_member_role(room(), &handle("ann"), RoomRole::Member).await.unwrap();
        let expected = roster(&site.alice).await;

        site.restore(&saved).await;
        site.open().await;
        assert_eq!(roster(&site.alice).await, expected);

        // This backup has the later membership of bob, which the removal in the journal must not hit.
        let saved = site.back_up().await;
        site.restore(&saved).await;
        let (plan, _) = site.open().await;
        assert_eq!(texts(&plan), [""; 0]);
        assert_eq!(roster(&site.alice).await, expected);
        assert!(site.reads(&site.bob).await);
    });
}

#[test]
fn a_device_that_returns_repeats_its_own_losses_once() {
    simulate(async {
        let mut site = Site::start().await;
        site.stop_ann();
        let dir = tempfile::tempdir().unwrap();
        let ann = rooted("ann");
        let mut random = Random::stream(0, "phone", 0);
        let phone = ann.add_device(site.cluster.cluster_id(), now_ms(), |bytes| random.fill(bytes), |_| {}).unwrap();
        site.ann.client().who_am_i().await.unwrap();
        site.ann.client().add_device(&phone).await.unwrap();
        let saved = site.back_up().await;
        let laptop = site.with_disk(&ann, &dir);
        Box::pin(laptop.remove_member(ROOM, "bob")).await.unwrap();
        laptop.client().end_device(phone.device_id(), DeviceEnd::Retired).await.unwrap();
        drop(laptop);
        site.restore(&saved).await;
        site.open().await;
        assert!(site.reads(&site.bob).await && site.signs_in(&phone).await);

        let laptop = site.with_disk(&ann, &dir);
        laptop.client().who_am_i().await.unwrap();
        laptop.client().repeat_own_losses().await.unwrap();

        assert!(!site.reads(&site.bob).await && !site.signs_in(&phone).await);
        site.add(&site.alice, "bob", RoomRole::Member).await;
        let laptop = site.with_disk(&ann, &dir);
        read_value(&laptop).await.unwrap();
        laptop.client().repeat_own_losses().await.unwrap();
        assert!(site.reads(&site.bob).await);
    });
}
