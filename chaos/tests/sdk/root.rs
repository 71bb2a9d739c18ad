//! The SDK and the root: its absence and adoption, the keys that it signs, the rooms that programs use, and the spare
//! admin.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use unibus_broker_core::service::Caller;
use unibus_client::{Error, ErrorCode, Reason, RoomSettings, Start, Unibus};
use unibus_host::files::{Identity, Root};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, DeviceKind, Right, RoomPolicy, RoomRole, UserRole};
use unibus_raft_store::env::sleep;
use unibus_sim::liar::Liar;
use unibus_sim::root;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{self, Cluster, User, identity};
use crate::founding::{ADDRESS, add_user, found, program, recovery, rooted};
use crate::serve;
use crate::simulation::simulate;

pub const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };
pub const PLAINTEXT: RoomPolicy = RoomPolicy { encrypt: false, ..ENCRYPTED };
const SIGNED: RoomPolicy = RoomPolicy { sign: true, ..PLAINTEXT };

pub type Bus = Unibus;

/// A cluster with a root and a spare admin. Its users are services, unless a test says otherwise.
pub struct Team {
    pub cluster: Cluster,
    listeners: Listeners,
    pub liar: Liar,
    pub admin: Bus,
}

impl Team {
    pub async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let listeners = Listeners::default();
        let liar = Liar::new(serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &listeners));
        let admin = found(&cluster.nodes[0], &liar.platform()).await;
        Self { cluster, listeners, liar, admin }
    }

    pub fn program(&self, identity: Identity) -> Bus {
        program(&self.liar.platform(), identity)
    }

    pub async fn user(&self, name: &str) -> Bus {
        self.program(add_user(&self.admin, name, UserRole::Member).await)
    }

    /// Adds an admin through the node's local socket, whom the access log therefore lacks.
    pub async fn add_unsigned_admin(&self, name: &str) -> Bus {
        let request = cluster::add_user(&rooted(name), UserRole::Admin);
        self.cluster.service(1).add_user(&Caller::Local, request).await.unwrap();
        self.program(rooted(name))
    }

    pub async fn sign_users(&self) {
        let admin = self.admin.client();
        admin.sign_users(&admin.list_unsigned_users().await.unwrap()).await.unwrap();
    }

    /// Signs a program's device in at the node, for the calls that the SDK refuses to make.
    async fn without_sdk(&self, bus: &Bus) -> User {
        User::sign_in(self.cluster.service(1), bus.identity().clone()).await.unwrap()
    }

    pub async fn grant(&self, user: &str, right: Right, filter: &str) {
        self.admin.client().add_grant(&user.parse().unwrap(), &filter.parse().unwrap(), &[right]).await.unwrap();
    }
}

pub fn subject(text: &str) -> Subject {
    text.parse().unwrap()
}

/// Another identity of the same user.
pub fn new_key(name: &str) -> Identity {
    let mut new = rooted(&format!("{name}-new"));
    new.handle = name.parse().unwrap();
    new
}

/// Creates an encrypted room as a client did while the cluster had no root.
async fn create_older_room(creator: &User, room: &str) {
    let mut request = creator.create_request_for(room, ENCRYPTED, None);
    let creation: v1::RosterEvent = request.event.take().unwrap().decode_unverified().unwrap();
    request.event = creator.sign(&v1::RosterEvent { keyrings: Some(true), ..creation }).0;
    creator.service.create_room(&creator.caller, request).await.unwrap();
}

pub async fn room_with(owner: &Bus, room: &str, policy: RoomPolicy, member: &str) {
    owner.ensure_room(room, policy).await.unwrap();
    owner.add_member(room, member, RoomRole::Member).await.unwrap().history.unwrap();
}

pub async fn publish(bus: &Bus, room: &str) -> Result<(), Error> {
    bus.publisher(room).await?.send("text").await.map(drop)
}

pub async fn members(bus: &Bus, room: &str) -> Vec<String> {
    bus.members(room).await.unwrap().into_iter().map(|member| member.user).collect()
}

#[track_caller]
pub fn assert_uncertified<T>(result: Result<T, Error>, remedy: &str) {
    let error = result.map(drop).expect_err("a refusal");
    assert!(error.has(Reason::NotCertified) && error.message.contains(remedy), "{error}");
}

#[test]
fn without_a_root_only_plaintext_rooms_work_and_a_running_program_goes_on_once_there_is_one() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let alice = identity("alice");
        cluster.service(1).add_user(&Caller::Local, cluster::add_user(&alice, UserRole::Admin)).await.unwrap();
        create_older_room(&User::sign_in(cluster.service(1), alice.clone()).await.unwrap(), "older").await;
        let running = program(&platform, alice.clone());

        running.ensure_room("log", PLAINTEXT).await.unwrap();
        publish(&running, "log").await.unwrap();
        assert_uncertified(publish(&running, "older").await, "unibusctl trust init");
        for policy in [ENCRYPTED, SIGNED] {
            assert_uncertified(running.ensure_room("vault", policy).await, "unibusctl trust init");
            assert_eq!(running.room("vault").await.unwrap_err().code, ErrorCode::RoomNotFound);
        }

        root::create(program(&platform, alice).client(), &recovery()).await.unwrap();

        running.ensure_room("vault", ENCRYPTED).await.unwrap();
        assert_eq!(members(&running, "vault").await, ["alice", "recovery"]);
        for room in ["log", "older", "vault"] {
            publish(&running, room).await.unwrap();
        }
    });
}

#[test]
fn a_program_keeps_the_root_that_it_has_adopted() {
    simulate(async {
        let team = Team::start().await;
        let eve = team.user("eve").await;
        let service = team.program(team.user("billing").await.identity().clone().with_root(None));
        room_with(&team.admin, "vault", ENCRYPTED, "billing").await;
        room_with(&eve, "trap", PLAINTEXT, "billing").await;
        publish(&service, "vault").await.unwrap();

        team.liar.tell("GetCertificates", |answer: &mut v1::GetCertificatesResponse| answer.root = None);
        team.liar.tell("GetRoomCreation", |answer: &mut v1::GetRoomCreationResponse| answer.creator = None);

        assert_eq!(service.client().root().await.unwrap(), Root::of(&recovery()));
        assert_uncertified(publish(&service, "trap").await, "grant add eve create");
    });
}

#[test]
fn a_person_uses_the_room_of_a_certified_creator_and_ensures_only_that_of_an_entitled_one() {
    for policy in [ENCRYPTED, SIGNED, PLAINTEXT] {
        simulate(async move {
            let team = Team::start().await;
            let mut ann = add_user(&team.admin, "ann", UserRole::Member).await;
            ann.kind = DeviceKind::Person;
            let ann = team.program(ann);
            ann.client().who_am_i().await.unwrap();
            let eve = team.add_unsigned_admin("eve").await;
            room_with(&eve, "secrets", policy, "ann").await;

            assert_uncertified(publish(&ann, "secrets").await, "unibusctl trust init");

            team.user("eve").await;
            publish(&ann, "secrets").await.unwrap();
            assert_uncertified(ann.ensure_room("secrets", policy).await, "unibusctl trust room secrets");

            team.grant("eve", Right::Create, "secrets").await;
            assert!(!ann.ensure_room("secrets", policy).await.unwrap().created);
        });
    }
}

#[test]
fn a_service_uses_a_room_only_once_its_creator_is_entitled() {
    simulate(async {
        let team = Team::start().await;
        let eve = team.user("eve").await;
        let service = team.user("billing").await;
        for (room, policy) in [("a.in", ENCRYPTED), ("b.in", PLAINTEXT), ("c.in", SIGNED)] {
            room_with(&eve, room, policy, "billing").await;
            publish(&eve, room).await.unwrap();
            let remedy = format!("unibusctl grant add eve create {room}");
            let filter = room.replace("in", "*");
            service
                .change_consumer(subject(room), "w", Default::default(), Some(Start::Earliest), false)
                .await
                .unwrap();
            let jobs = service.worker(room, "w").jobs().unwrap();

            assert_uncertified(service.ensure_room(room, policy).await, &remedy);
            assert_uncertified(publish(&service, room).await, &remedy);
            assert_uncertified(service.state(room).await, &remedy);
            assert_uncertified(service.read(room, Start::Earliest, 10).await, &remedy);
            assert_uncertified(service.subscribe(room).await, &remedy);
            assert_uncertified(jobs.next().await, &remedy);
            let mut messages = service.subscribe(&filter).from_earliest().await.unwrap();
            assert_uncertified(messages.next().await.unwrap(), &remedy);

            team.grant("eve", Right::Create, room).await;
            publish(&service, room).await.unwrap();
            assert_eq!(messages.next().await.unwrap().unwrap().body, "text");
            assert_eq!(jobs.next().await.unwrap().message.body, "text");
        }
    });
}

#[test]
fn guests_and_grant_holders_check_each_room_of_a_subject() {
    simulate(async {
        let team = Team::start().await;
        let eve = team.user("eve").await;
        let service = team.user("billing").await;
        team.grant("billing", Right::Publish, ">").await;
        for (room, settings) in
            [("log", RoomSettings::new(PLAINTEXT)), ("drop", RoomSettings::new(ENCRYPTED).guests(true))]
        {
            team.admin.ensure_room_with(room, settings).await.unwrap();
            publish(&service, room).await.unwrap();

            team.admin.remove_room(room).await.unwrap();
            eve.ensure_room_with(room, settings).await.unwrap();
            assert_uncertified(publish(&service, room).await, "grant add eve create");
        }
    });
}

#[test]
fn a_fresh_service_refuses_a_false_policy_and_a_borrowed_creation() {
    simulate(async {
        let team = Team::start().await;
        let eve = team.user("eve").await;
        let service = team.user("billing").await;
        room_with(&team.admin, "vault", ENCRYPTED, "billing").await;
        room_with(&eve, "trap", ENCRYPTED, "billing").await;

        let first = std::sync::OnceLock::new();
        team.liar.tell("GetRoomCreation", move |answer: &mut v1::GetRoomCreationResponse| {
            *answer = first.get_or_init(|| answer.clone()).clone();
        });
        publish(&service, "vault").await.unwrap();
        assert_eq!(publish(&service, "trap").await.unwrap_err().code, ErrorCode::Corrupt);

        team.liar.tell("GetRoom", |answer: &mut v1::GetRoomResponse| {
            answer.room.get_or_insert_default().policy = Some(PLAINTEXT)
        });
        let error = publish(&team.program(service.identity().clone()), "vault").await.unwrap_err();
        assert!(error.message.contains("was created encrypted"), "{error}");
    });
}

#[test]
fn an_uncertified_key_gets_nothing_and_gives_nothing() {
    simulate(async {
        let team = Team::start().await;
        let admin = team.admin.client();
        let bob = identity("bob").public_card();
        team.add_unsigned_admin("bob").await;
        team.admin.create_room("vault").await.unwrap();
        let raw = admin.as_user(admin.identity().clone());

        assert_uncertified(team.admin.add_member("vault", "bob", RoomRole::Member).await, "trust init");
        assert_uncertified(raw.add_member(subject("vault"), &bob.handle, RoomRole::Member).await, "trust init");
        assert_uncertified(admin.set_user_role(&bob.handle, UserRole::Admin).await, "trust init");
        let as_bob = admin.as_user(identity("bob"));
        let carol = identity("carol").public_card();
        assert_uncertified(as_bob.add_user(&carol, UserRole::Member).await, "user role bob admin");
        assert_eq!(admin.user(&carol.handle).await.unwrap_err().code, ErrorCode::UserNotFound);

        team.sign_users().await;
        assert_eq!(admin.list_unsigned_users().await.unwrap(), []);
        as_bob.add_user(&carol, UserRole::Member).await.unwrap();
        raw.add_member(subject("vault"), &carol.handle, RoomRole::Member).await.unwrap();

        let stranger = admin.as_user(admin.identity().clone().with_root(Some(Root([1; 32]))));
        assert_uncertified(stranger.create_room(&subject("other"), ENCRYPTED).await, "another root");
    });
}

#[test]
fn a_new_key_replaces_a_known_one_but_no_compared_one_in_a_trust_file() {
    simulate(async {
        let team = Team::start().await;
        let ann = team.user("ann").await;
        team.user("bob").await;
        room_with(&ann, "lounge", ENCRYPTED, "bob").await;
        publish(&ann, "lounge").await.unwrap();
        let old = identity("bob").public_card();
        let new = new_key("bob").public_card();
        let comparing = team.program(ann.identity().clone());
        comparing.keys().pin_keys(&[&old]).await.unwrap();

        team.admin.client().rekey_user(&new).await.unwrap();
        team.program(new_key("bob")).client().who_am_i().await.unwrap();
        assert!(ann.readmit(&new.handle, sha256(&new.user_key)).await.unwrap().left.is_empty());

        room_with(&ann, "vault", ENCRYPTED, "bob").await;
        publish(&ann, "lounge").await.unwrap();
        assert_eq!(ann.keys().replaced_keys().await.unwrap(), []);
        let exported = comparing.keys().export_trust().await.unwrap();
        assert_eq!(
            comparing.keys().fingerprint_of(&old.handle).await.unwrap(),
            sha256(&new.user_key),
            "the old one has ended"
        );
        let pinned = team.program(ann.identity().clone()).trusting(exported).keys().known(&old.handle).await.unwrap();
        assert_eq!(pinned.unwrap().fingerprint, sha256(&old.user_key));
    });
}

#[test]
fn the_spare_admin_joins_only_the_rooms_that_allow_it() {
    simulate(async {
        let team = Team::start().await;
        let admin = &team.admin;
        let usual = RoomSettings::new(ENCRYPTED);
        for (room, settings) in
            [("private", usual.private(true)), ("secret", usual.keyrings(false)), ("agent.a.to.alice", usual)]
        {
            admin.ensure_room_with(room, settings).await.unwrap();
            admin.ensure_room(room, ENCRYPTED).await.unwrap();
            assert!(admin.add_spare_admin(room).await.unwrap().is_none());
            assert_eq!(members(admin, room).await, ["alice"]);
        }

        team.liar.overhear("AppendRoster");
        admin.create_room("usual").await.unwrap();
        assert_eq!(team.liar.overheard::<()>("AppendRoster").len(), 0, "the creation is one step");
        assert_eq!(members(admin, "usual").await, ["alice", "recovery"]);
        assert_eq!(admin.publisher("usual").await.unwrap().send("first").await.unwrap().sequence.0, 1);
        let as_private = admin.ensure_room_with("usual", usual.private(true)).await;
        assert_eq!(as_private.unwrap_err().code, ErrorCode::AlreadyExists);
        admin.remove_member("usual", "recovery").await.unwrap();

        create_older_room(&team.without_sdk(admin).await, "older").await;
        admin.ensure_room("older", ENCRYPTED).await.unwrap();
        assert_eq!(admin.client().rooms_without_spare_admin().await.unwrap(), [subject("older")]);
        admin.add_spare_admin("older").await.unwrap().unwrap().history.unwrap();
        assert_eq!(members(admin, "older").await, ["alice", "recovery"]);
    });
}

#[test]
fn an_absent_spare_admin_holds_no_job_and_later_appoints_a_successor() {
    simulate(async {
        let team = Team::start().await;
        let admin = &team.admin;
        let queue = subject("jobs");
        admin.client().create_room_with(&queue, RoomSettings::new(ENCRYPTED).until_acked(true)).await.unwrap();
        admin.change_consumer(&queue, "w", Default::default(), Some(Start::Earliest), false).await.unwrap();
        publish(admin, "jobs").await.unwrap();
        let jobs = admin.worker("jobs", "w").jobs().unwrap();
        jobs.next().await.unwrap().ack().await.unwrap();
        sleep::<SimEnv>(Duration::from_secs(30)).await;
        assert_eq!(admin.read("jobs", Start::Earliest, 10).await.unwrap().messages.len(), 0);
        admin.ensure_room("vault", RoomPolicy { share_history: true, ..ENCRYPTED }).await.unwrap();
        publish(admin, "vault").await.unwrap();
        let bob = team.user("bob").await;

        let recovery = team.program(recovery().with_root(Some(Root::of(&recovery()))));
        recovery.client().revoke_user(&admin.identity().handle).await.unwrap();
        recovery.add_member("vault", "bob", RoomRole::Admin).await.unwrap().history.unwrap();

        for reader in [recovery, bob] {
            assert_eq!(reader.read("vault", Start::Earliest, 10).await.unwrap().messages[0].message.body, "text");
        }
    });
}

/// Counts the unary calls of a new program's first publish.
async fn calls_to_publish(team: &Team, identity: Identity, room: &str) -> BTreeMap<String, usize> {
    let mut names = team.listeners.called();
    // One is a stream, and the other runs on a timer.
    names.retain(|name| name != "PublishStream" && name != "GetTopology");
    names.iter().for_each(|name| team.liar.overhear(name));
    publish(&team.program(identity), room).await.unwrap();
    let counts = names.into_iter().map(|name| (name.clone(), team.liar.overheard::<()>(&name).len()));
    counts.filter(|(_, count)| *count > 0).collect()
}

fn a_root_costs_two_calls(users: usize) {
    simulate(async move {
        let team = Team::start().await;
        let service = team.user("billing").await;
        let mut expected = Vec::new();
        for (room, policy) in [("vault", ENCRYPTED), ("log", PLAINTEXT)] {
            room_with(&team.admin, room, policy, "billing").await;
            // This stores the device's keyring, which the counted programs then find.
            publish(&service, room).await.unwrap();
            expected.push((room, calls_to_publish(&team, service.identity().clone(), room).await));
        }
        let names: Vec<String> = (0..users).map(|number| format!("user{number}")).collect();
        for names in names.chunks(20) {
            join_all(names.iter().map(|name| team.user(name))).await;
        }

        for (room, mut expected) in expected {
            let calls = calls_to_publish(&team, service.identity().clone(), room).await;
            // A page of the log holds about 10,000 users.
            assert!(calls["ReadAccess"] <= 1 + users / 10_000, "{calls:?}");
            expected.insert("ReadAccess".into(), calls["ReadAccess"]);
            assert_eq!(calls, expected);
            assert_eq!(calls.get("GetRoomCreation"), Some(&1));
            assert_eq!([calls.get("GetCertificates"), calls.get("ListKeyEnds")], [None, None]);

            expected.insert("GetCertificates".into(), 1);
            let adopting = service.identity().clone().with_root(None);
            assert_eq!(calls_to_publish(&team, adopting, room).await, expected);
        }
    });
}

#[test]
fn a_root_costs_the_first_publish_two_calls_with_10_users() {
    a_root_costs_two_calls(10);
}

#[test]
#[ignore = "slow; `.ci/full many-users` runs it"]
fn a_root_costs_the_first_publish_two_calls_with_10_000_users() {
    a_root_costs_two_calls(10_000);
}
