//! A simulated cluster, and its users.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use prost::Message;
use unibus_broker_core::cluster::plan::{Plan, PlanNode};
use unibus_broker_core::node::{Node, NodeConfig};
use unibus_broker_core::service::{Caller, Failure, Service, Subscription};
use unibus_host::files::Identity;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{ClusterId, GroupId, NodeId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::v1::*;
use unibus_raft_store::StoreConfig;
use unibus_raft_store::env::{Instant, Rng, now, sleep, timeout};
use unibus_sim_node::sim::env::{SimEnv, SimRng};
use unibus_sim_node::sim::firewall::Firewall;

use crate::simulation::{DATA_DIR, Hosts, now_ms};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
/// Time limit for every condition that a test waits for.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// Pause between two attempts at a call that may fail without any time passing.
pub const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub type TestService = Service<SimEnv>;

pub struct Cluster {
    pub hosts: Hosts,
    pub firewall: Arc<Firewall>,
    pub nodes: Vec<Node<SimEnv>>,
}

pub fn sign_key(node: u64) -> SigningKey {
    SigningKey::from_bytes(&sha256(&node.to_le_bytes()))
}

/// Nodes 1..=nodes and two shards.
pub fn plan(nodes: u64) -> Plan {
    let planned = (1..=nodes).map(|id| PlanNode {
        id: NodeId(id),
        name: format!("n{id}"),
        peer_address: format!("peer{id}:1"),
        client_address: format!("client{id}:1"),
        sign_key: sign_key(id).verifying_key().to_bytes(),
    });
    Plan { cluster: CLUSTER, shards: 2, nodes: planned.collect() }
}

pub fn node_config(node: NodeId, plan: Plan) -> NodeConfig {
    let mut store = StoreConfig::default();
    store.wal.file_bytes = 4 << 20;
    store.wal.spare_files = 0;
    NodeConfig { node, plan, join: false, data_dir: DATA_DIR.into(), store, version: "test".into() }
}

impl Cluster {
    /// Starts a cluster of nodes 1..=nodes with two shards, and waits until it has formed.
    pub async fn start(nodes: u64) -> Self {
        Self::start_with(nodes, |_| {}).await
    }

    /// Like [`start`](Self::start), with another configuration of the store.
    pub async fn start_with(nodes: u64, change: impl Fn(&mut StoreConfig)) -> Self {
        let cluster = Self::form(nodes, change).await;
        cluster.spread().await;
        // Until then, a new leader refuses to hand its group over. The SDK retries that, but these tests have no SDK.
        eventually("all followers have answered their leaders", || cluster.is_followed()).await;
        cluster
    }

    /// Starts a cluster, and returns as soon as its nodes are ready.
    pub async fn form(nodes: u64, change: impl Fn(&mut StoreConfig)) -> Self {
        let mut hosts = Hosts::new();
        let mut running = Vec::new();
        for id in (1..=nodes).map(NodeId) {
            let mut config = node_config(id, plan(nodes));
            change(&mut config.store);
            running.push(hosts.start(config).await);
        }
        let cluster = Self { firewall: hosts.firewall(), hosts, nodes: running };
        let start = now::<SimEnv>();
        while cluster.nodes.iter().any(|node| !node.not_ready().is_empty()) {
            let waits: Vec<_> = cluster.nodes.iter().map(Node::not_ready).collect();
            assert!(start.elapsed() < PATIENCE, "the cluster does not form: {waits:?}");
            sleep::<SimEnv>(Duration::from_millis(10)).await;
        }
        cluster
    }

    fn is_followed(&self) -> bool {
        let is_led = |group: GroupId| {
            self.nodes.iter().any(|node| {
                let shards = node.service().shards().clone();
                let status = shards.group(group).unwrap().status();
                let has_answered = |voter: &NodeId| *voter == shards.node() || status.matched.get(voter) > Some(&0);
                status.leader == Some(shards.node()) && status.voters.iter().all(has_answered)
            })
        };
        self.nodes[0].service().shards().ids().all(is_led)
    }

    /// The path and the length of each segment file of a group, on all nodes.
    pub fn segment_files(&self, group: GroupId) -> Vec<(PathBuf, u64)> {
        let dir = format!("{DATA_DIR}/groups/{group}");
        let files = self.hosts.disks().flat_map(|disk| disk.file_sizes());
        files.filter(|(path, _)| path.starts_with(&dir) && path.extension().is_some_and(|it| it == "segment")).collect()
    }

    /// Waits until each group is led by its preferred node.
    pub async fn spread(&self) {
        let shards = self.nodes[0].service().shards().clone();
        let led = |group| shards.group(group).unwrap().leader() == Some(shards.ranking(group).unwrap()[0]);
        eventually("leaders are spread", || shards.ids().all(led)).await;
    }

    /// Starts a node that asks to be admitted.
    pub async fn join(&mut self, id: u64) -> Node<SimEnv> {
        self.join_with(id, |_| {}).await
    }

    /// Like [`join`](Self::join), with another configuration of the store.
    pub async fn join_with(&mut self, id: u64, change: impl Fn(&mut StoreConfig)) -> Node<SimEnv> {
        let mut config = NodeConfig { join: true, ..node_config(NodeId(id), plan(id)) };
        change(&mut config.store);
        let node = self.hosts.start(config).await;
        self.nodes.push(node.clone());
        node
    }

    /// Stops a node and restarts it in its directory; returns when all are ready.
    pub async fn restart(&mut self, node: usize) {
        let id = NodeId(node as u64);
        let config = node_config(id, plan(self.nodes.len() as u64));
        self.hosts.stop(self.nodes.remove(node - 1)).await;
        // The end of a process breaks its connections.
        self.firewall.cut(id);
        let hears = |node: &Node<SimEnv>| node.service().shards().peers().is_reachable(id);
        eventually("the others notice", || !self.nodes.iter().any(hears)).await;
        self.firewall.heal(id);
        let again = self.hosts.start(config).await;
        self.nodes.insert(node - 1, again);
        eventually("all are ready", || self.nodes.iter().all(|node| node.not_ready().is_empty())).await;
    }

    pub fn service(&self, node: usize) -> TestService {
        self.nodes[node - 1].service()
    }

    /// Adds a user through the local socket, and signs them in at a node.
    pub async fn user(&self, name: &str, node: usize) -> User {
        let identity = identity(name);
        self.service(node).add_user(&Caller::Local, add_user(&identity, UserRole::Member)).await.unwrap();
        User::sign_in(self.service(node), identity).await.unwrap()
    }
}

pub fn identity(name: &str) -> Identity {
    let rng = SimRng::stream(0, name, 0);
    Identity::generate(name.parse().unwrap(), DeviceKind::Service, now_ms(), |bytes| rng.fill(bytes))
}

pub fn add_user(identity: &Identity, role: UserRole) -> AddUserRequest {
    AddUserRequest {
        request_id: unique(16),
        handle: identity.handle.to_string(),
        user_key: Bytes::copy_from_slice(identity.user_key.as_bytes()),
        role: role.into(),
        ..AddUserRequest::default()
    }
}

/// Returns bytes that no other call in this test returns.
pub fn unique(len: usize) -> Bytes {
    // Each test has its own thread, so its ids do not depend on which other tests run.
    thread_local!(static NEXT: Cell<u64> = const { Cell::new(0) });
    Bytes::copy_from_slice(&sha256(&NEXT.replace(NEXT.get() + 1).to_le_bytes())[..len])
}

/// Claims over a fresh challenge.
pub fn claims(service: &TestService, identity: &Identity) -> TokenClaims {
    let challenge = service.challenge().unwrap();
    TokenClaims {
        user: identity.handle.to_string(),
        device_id: identity.device_id().to_bytes(),
        nonce: challenge.nonce,
        issued_ms: challenge.now_ms,
        expires_ms: challenge.now_ms + challenge.token_lifetime_ms_max,
        node_id: challenge.node_id,
        client_level: FEATURE_LEVEL,
    }
}

pub fn signed(identity: &Identity, claims: &TokenClaims) -> Signed {
    Signed::sign(CLUSTER, claims, &[&identity.device_key])
}

/// A request to sign in, with the first device list.
pub fn sign_in_with_list(identity: &Identity, claims: &TokenClaims) -> SignInRequest {
    let (list, bundles) = identity.device_list(CLUSTER).expect("the user's own key");
    SignInRequest { claims: Some(signed(identity, claims)), device_list: Some(list), bundles }
}

/// A signed-in user at a node.
#[derive(Clone)]
pub struct User {
    pub identity: Identity,
    pub service: TestService,
    pub token: Bytes,
    pub caller: Caller,
    producer: Bytes,
    opened_ms: u64,
}

impl User {
    pub async fn sign_in(service: TestService, identity: Identity) -> Result<Self, Failure> {
        let request = sign_in_with_list(&identity, &claims(&service, &identity));
        let token = service.sign_in(request).await?.token.unwrap().encode_to_vec();
        let caller = service.authenticate(&token).await?;
        let (producer, opened_ms) = (unique(8), now_ms());
        Ok(Self { identity, service, token: token.into(), caller, producer, opened_ms })
    }

    /// The same user at another node, with the same token.
    pub async fn at(&self, service: TestService) -> Self {
        let caller = service.authenticate(&self.token).await.unwrap();
        Self { service, caller, ..self.clone() }
    }

    pub fn event(&self, op: RosterOp) -> RosterEvent {
        RosterEvent {
            op: op.into(),
            actor_user: self.identity.handle.to_string(),
            actor_device: self.identity.device_id().to_bytes(),
            actor_list_version: 1,
            created_ms: now_ms(),
            ..RosterEvent::default()
        }
    }

    pub fn sign(&self, event: &RosterEvent) -> (Option<Signed>, Option<ActorProof>) {
        let signed = Signed::sign(CLUSTER, event, &[&self.identity.device_key]);
        (Some(signed), Some(self.identity.actor_proof(CLUSTER)))
    }

    pub fn create_request(&self, subject: &str) -> CreateRoomRequest {
        self.create_request_with(subject, RoomPolicy { persist: true, ..RoomPolicy::default() })
    }

    fn create_request_with(&self, subject: &str, policy: RoomPolicy) -> CreateRoomRequest {
        self.create_request_for(subject, policy, None)
    }

    /// The request for a room that keeps messages until they are acknowledged, if `until_acked` is true.
    pub fn create_request_for(
        &self,
        subject: &str,
        policy: RoomPolicy,
        until_acked: Option<bool>,
    ) -> CreateRoomRequest {
        let create = RosterEvent {
            room_id: unique(16),
            subject_user: self.identity.handle.to_string(),
            subject_key_fingerprint: fingerprint(&self.identity),
            role: RoomRole::Admin.into(),
            policy: Some(policy),
            until_acked,
            subject: subject.into(),
            ..self.event(RosterOp::Create)
        };
        let (event, actor) = self.sign(&create);
        CreateRoomRequest { event, actor, spare_admin: None }
    }

    pub async fn create(&self, subject: &str) -> Room {
        self.create_with(subject, RoomPolicy { persist: true, ..RoomPolicy::default() }).await
    }

    pub async fn create_with(&self, subject: &str, policy: RoomPolicy) -> Room {
        let request = self.create_request_with(subject, policy);
        self.service.create_room(&self.caller, request).await.unwrap().room.unwrap()
    }

    /// Adds (with a role) or removes a member.
    pub async fn change(&self, room: &Room, member: &Identity, role: Option<RoomRole>) -> AppendRosterResponse {
        let newest = self.get(room).await.unwrap();
        let op = if role.is_some() { RosterOp::Add } else { RosterOp::Remove };
        let event = RosterEvent {
            room_id: room.room_id.clone(),
            height: newest.roster_height + 1,
            previous_hash: newest.roster_hash,
            subject_user: member.handle.to_string(),
            subject_key_fingerprint: role.map_or(Bytes::new(), |_| fingerprint(member)),
            role: role.unwrap_or_default().into(),
            ..self.event(op)
        };
        let (event, actor) = self.sign(&event);
        self.service.append_roster(&self.caller, AppendRosterRequest { event, actor }).await.unwrap()
    }

    /// The request that removes a room.
    pub async fn close_request(&self, room: &Room) -> AppendRosterRequest {
        let newest = self.get(room).await.unwrap();
        let event = RosterEvent {
            room_id: newest.room_id,
            height: newest.roster_height + 1,
            previous_hash: newest.roster_hash,
            ..self.event(RosterOp::Close)
        };
        let (event, actor) = self.sign(&event);
        AppendRosterRequest { event, actor }
    }

    pub async fn get(&self, room: &Room) -> Result<Room, Failure> {
        let request = GetRoomRequest { room: Some(by_subject(&room.subject)), ..Default::default() };
        Ok(self.service.get_room(&self.caller, request).await?.room.unwrap())
    }

    pub fn publish_request(&self, room: &Room, first_number: u64, bodies: &[&str]) -> PublishRequest {
        let message = |body: &&str| OutgoingMessage {
            body: Bytes::copy_from_slice(body.as_bytes()),
            ..OutgoingMessage::default()
        };
        PublishRequest {
            request: first_number,
            room_id: room.room_id.clone(),
            producer_id: self.producer.clone(),
            opened_ms: self.opened_ms,
            kept_ms: 0,
            first_number,
            messages: bodies.iter().map(message).collect(),
            ..PublishRequest::default()
        }
    }

    pub async fn publish(&self, room: &Room, first_number: u64, bodies: &[&str]) -> Result<PublishResponse, Failure> {
        self.service.publish(&self.caller, self.publish_request(room, first_number, bodies)).await
    }

    pub async fn subscribe(&self, filter: &str, from: start_from::From) -> Result<Reader, Failure> {
        let start = Some(StartFrom { from: Some(from) });
        self.subscribe_with(SubscribeRequest { filter: filter.into(), start, ..SubscribeRequest::default() }).await
    }

    pub async fn subscribe_with(&self, request: SubscribeRequest) -> Result<Reader, Failure> {
        Ok(Reader { subscription: self.service.subscribe(&self.caller, request).await?, caught_up: None })
    }
}

pub fn earliest() -> start_from::From {
    start_from::From::Earliest(Earliest {})
}

pub fn latest() -> start_from::From {
    start_from::From::Latest(Latest {})
}

pub fn fingerprint(identity: &Identity) -> Bytes {
    Bytes::copy_from_slice(&sha256(identity.user_key.as_bytes()))
}

pub fn by_subject(subject: &str) -> RoomRef {
    RoomRef { room: Some(room_ref::Room::Subject(subject.into())) }
}

pub fn shard_of(room: &Room) -> GroupId {
    GroupId(room.shard)
}

pub fn id_of(room: &Room) -> RoomId {
    RoomId::from_bytes(&room.room_id).unwrap()
}

/// Reads a subscription, and checks that no room has a gap or a duplicate.
pub struct Reader {
    subscription: Subscription<SimEnv>,
    pub caught_up: Option<CaughtUp>,
}

impl Reader {
    /// The next entries of a room; `None` after the end.
    pub async fn batch(&mut self) -> Option<Result<DeliveryBatch, Failure>> {
        loop {
            let next = timeout::<SimEnv, _>(PATIENCE, self.subscription.next()).await.expect("an element in time");
            match next? {
                Ok(SubscribeResponse { item: Some(subscribe_response::Item::Batch(batch)) }) => return Some(Ok(batch)),
                Ok(SubscribeResponse { item: Some(subscribe_response::Item::CaughtUp(caught_up)) }) => {
                    assert!(self.caught_up.replace(caught_up).is_none(), "caught up twice");
                }
                Ok(_) => {}
                Err(failure) => return Some(Err(failure)),
            }
        }
    }

    /// Reads until `count` messages have come; returns them with room and sequence.
    pub async fn messages(&mut self, count: usize) -> Vec<(String, u64, String)> {
        let mut found = Vec::new();
        while found.len() < count {
            let batch = self.batch().await.expect("the stream goes on").expect("no failure");
            for delivery in batch.deliveries().unwrap() {
                if let Some(delivery::Entry::Message(message)) = delivery.entry {
                    let body = String::from_utf8(message.body.to_vec()).unwrap();
                    found.push((batch.subject.to_string(), delivery.sequence, body));
                }
            }
        }
        found
    }

    /// Waits until the stream reports that it is caught up; nothing else may come before that.
    pub async fn until_caught_up(&mut self) {
        while self.caught_up.is_none() {
            let next = timeout::<SimEnv, _>(PATIENCE, self.subscription.next()).await.expect("an element in time");
            match next.expect("the stream goes on").expect("no failure").item {
                Some(subscribe_response::Item::CaughtUp(caught_up)) => self.caught_up = Some(caught_up),
                Some(subscribe_response::Item::Heartbeat(_)) => {}
                other => panic!("{other:?} before the stream is caught up"),
            }
        }
    }

    /// Reads until `count` messages of ephemeral rooms have come; returns room, number and body.
    pub async fn bursts(&mut self, count: usize) -> Vec<(String, u64, String)> {
        let mut found = Vec::new();
        while found.len() < count {
            found.extend(self.burst().await.expect("no failure"));
        }
        found
    }

    /// The next messages of an ephemeral room, or the failure that ended the stream.
    pub async fn burst(&mut self) -> Result<Vec<(String, u64, String)>, Failure> {
        let (subject, messages) = self.burst_messages().await?;
        let told = |message: StoredMessage| {
            (subject.clone(), message.number, String::from_utf8(message.body.to_vec()).unwrap())
        };
        Ok(messages.into_iter().map(told).collect())
    }

    /// Like [`burst`](Self::burst), with the room's subject and the whole messages.
    pub async fn burst_messages(&mut self) -> Result<(String, Vec<StoredMessage>), Failure> {
        let batch = loop {
            let next = timeout::<SimEnv, _>(PATIENCE, self.subscription.next()).await.expect("an element in time");
            if let Some(subscribe_response::Item::Ephemeral(batch)) = next.expect("the stream goes on")?.item {
                break batch;
            }
        };
        let told = batch.deliveries().unwrap().into_iter().map(|delivery| {
            assert_eq!(delivery.sequence, 0, "it has no place on the timeline");
            let Some(delivery::Entry::Message(message)) = delivery.entry else { panic!("no message") };
            message
        });
        Ok((batch.subject.to_string(), told.collect()))
    }

    /// All sequences until the stream ends, and the failure that ended it.
    pub async fn drain(&mut self) -> (Vec<u64>, Option<Failure>) {
        let mut sequences = Vec::new();
        loop {
            match self.batch().await {
                Some(Ok(batch)) => {
                    sequences.extend(batch.deliveries().unwrap().iter().map(|delivery| delivery.sequence))
                }
                Some(Err(failure)) => return (sequences, Some(failure)),
                None => return (sequences, None),
            }
        }
    }
}

/// Like [`eventually`], for a condition that takes requests.
pub async fn eventually_async<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let start = now::<SimEnv>();
    while !holds().await {
        assert!(start.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        sleep::<SimEnv>(Duration::from_millis(50)).await;
    }
}

/// Waits for a condition.
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let start = now::<SimEnv>();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        sleep::<SimEnv>(Duration::from_millis(10)).await;
    }
}

pub fn grant(filter: &str, rights: &[Right]) -> Option<Grant> {
    Some(Grant { filter: filter.into(), rights: rights.iter().map(|&right| right.into()).collect() })
}

/// Grants rights through the local socket of node 1, and checks that they hold everywhere.
pub async fn give(cluster: &Cluster, to: &str, filter: &str, rights: &[Right]) {
    let request = AddGrantRequest { request_id: unique(16), principal: to.into(), grant: grant(filter, rights) };
    let given = cluster.service(1).add_grant(&Caller::Local, request).await.unwrap();
    assert_eq!(given.missing, Vec::<String>::new());
}

pub async fn take(cluster: &Cluster, from: &str, filter: &str, rights: &[Right]) {
    let request = RemoveGrantRequest { request_id: unique(16), principal: from.into(), grant: grant(filter, rights) };
    let taken = cluster.service(1).remove_grant(&Caller::Local, request).await.unwrap();
    assert_eq!(taken.missing, Vec::<String>::new());
}
