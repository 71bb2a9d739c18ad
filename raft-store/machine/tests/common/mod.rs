//! People with keys and devices, and a log that checks the machine's invariants after each entry.
#![allow(dead_code)] // Each test binary uses a part of it.

pub mod records;

use std::collections::BTreeMap;

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_machine::{Applied, Entry, Machine, MemoryRows};
use unibus_proto::id::{ClusterId, DeviceId, GroupId, Handle, ProducerId, RoomId};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply as CommandReply;
use unibus_proto::log::{
    ClusterInit, DeviceListPut, PlannedNode, Proposal, PublishBatch, PublishGroup, RoomCreate, RosterAppend, UserAdd,
    UserAttach,
};
use unibus_proto::signed::sha256;
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::{
    ActorProof, DeviceBundle, DeviceKind, DeviceList, Header, OutgoingMessage, PublishOutcome, Reject, RoomPolicy,
    RoomRole, RosterEvent, RosterOp, Signed, UserRole,
};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const SHARD: GroupId = GroupId(1);
pub const PLAIN: RoomPolicy =
    RoomPolicy { encrypt: false, persist: true, sign: false, share_history: false, retention: None };

/// The first bytes of a hash of a name, for keys and ids that are the same in each run.
pub fn derive<const N: usize>(name: &str) -> [u8; N] {
    sha256(name.as_bytes())[..N].try_into().unwrap()
}

pub fn room_id(subject: &str) -> RoomId {
    RoomId(derive(subject))
}

pub fn producer_id(name: &str) -> ProducerId {
    ProducerId(derive(name))
}

/// A user with one device.
#[derive(Clone)]
pub struct Person {
    pub handle: Handle,
    pub device_name: String,
    pub user_key: SigningKey,
    pub device_key: SigningKey,
    pub bundle: DeviceBundle,
}

impl Person {
    pub fn new(handle: &str) -> Self {
        Self::with_device(handle, "main")
    }

    pub fn with_device(handle: &str, device: &str) -> Self {
        let user_key = SigningKey::from_bytes(&derive(&format!("{handle} user")));
        let device_key = SigningKey::from_bytes(&derive(&format!("{handle} {device}")));
        let ed25519 = device_key.verifying_key().to_bytes();
        let curve25519: [u8; 32] = derive(&format!("{handle} {device} curve"));
        let bundle = DeviceBundle {
            user: handle.into(),
            user_key_fingerprint: sha256(user_key.verifying_key().as_bytes()).to_vec().into(),
            device_id: DeviceId::of_keys(&ed25519, &curve25519).to_bytes(),
            ed25519_key: ed25519.to_vec().into(),
            curve25519_key: curve25519.to_vec().into(),
            kind: DeviceKind::Service.into(),
            created_ms: 1,
            ..DeviceBundle::default()
        };
        Self { handle: handle.parse().unwrap(), device_name: device.into(), user_key, device_key, bundle }
    }

    pub fn public_key(&self) -> Bytes {
        self.user_key.verifying_key().to_bytes().to_vec().into()
    }

    pub fn fingerprint(&self) -> Bytes {
        self.bundle.user_key_fingerprint.clone()
    }

    pub fn device(&self) -> DeviceId {
        DeviceId::from_bytes(&self.bundle.device_id).unwrap()
    }

    pub fn signed_bundle(&self) -> Signed {
        Signed::sign(CLUSTER, &self.bundle, &[&self.device_key, &self.user_key])
    }

    pub fn proof(&self) -> ActorProof {
        ActorProof { user_key: self.public_key(), bundle: Some(self.signed_bundle()) }
    }

    /// An event with its actor and its place in the chain, but without a subject.
    pub fn event(&self, subject: &str, height: u64, previous_hash: Bytes, op: RosterOp) -> RosterEvent {
        RosterEvent {
            room_id: room_id(subject).to_bytes(),
            height,
            previous_hash,
            op: op.into(),
            actor_user: self.handle.to_string(),
            actor_device: self.bundle.device_id.clone(),
            actor_list_version: 1,
            created_ms: 5,
            ..RosterEvent::default()
        }
    }

    pub fn create_event(&self, subject: &str, policy: RoomPolicy) -> RosterEvent {
        RosterEvent {
            subject_user: self.handle.to_string(),
            subject_key_fingerprint: self.fingerprint(),
            role: RoomRole::Admin.into(),
            policy: Some(policy),
            subject: subject.into(),
            ..self.event(subject, 0, Bytes::new(), RosterOp::Create)
        }
    }

    pub fn sign(&self, event: &RosterEvent) -> Signed {
        Signed::sign(CLUSTER, event, &[&self.device_key])
    }

    pub fn create(&self, subject: &str) -> Command {
        let event = Some(self.sign(&self.create_event(subject, PLAIN)));
        Command::RoomCreate(RoomCreate { event, actor: Some(self.proof()), until_acked: true, ..Default::default() })
    }

    pub fn group(&self, subject: &str, producer: &str, first_number: u64, bodies: &[&str]) -> PublishGroup {
        PublishGroup {
            room_id: room_id(subject).to_bytes(),
            user: self.handle.to_string(),
            device_id: self.bundle.device_id.clone(),
            producer_id: producer_id(producer).to_bytes(),
            opened_ms: 1_000,
            first_number,
            messages: bodies.iter().map(|body| message(body)).collect(),
            producers_max: 0,
            kept_ms: 0,
            ttl_ms: 0,
        }
    }
}

pub fn message(body: &str) -> OutgoingMessage {
    let headers = vec![Header { name: "lang".into(), value: "en".into() }];
    OutgoingMessage { headers, body: Bytes::copy_from_slice(body.as_bytes()), ..Default::default() }
}

pub fn publish(groups: Vec<PublishGroup>) -> Command {
    Command::PublishBatch(PublishBatch { groups })
}

pub fn user_add(person: &Person, role: UserRole, request: u8) -> Command {
    Command::UserAdd(UserAdd {
        request_id: vec![request; 16].into(),
        handle: person.handle.to_string(),
        user_key: person.public_key(),
        role: role.into(),
        actor: "local".into(),
        origin: String::new(),
    })
}

pub fn planned_node(id: u64) -> PlannedNode {
    PlannedNode {
        node_id: id,
        name: format!("n{id}"),
        peer_address: format!("10.0.0.{id}:7400"),
        client_address: format!("10.0.0.{id}:7500"),
        sign_key: SigningKey::from_bytes(&derive(&format!("node {id}"))).verifying_key().to_bytes().to_vec().into(),
        directory_id: vec![id as u8; 16].into(),
    }
}

pub fn cluster_init(shards: u32) -> ClusterInit {
    ClusterInit { cluster_id: CLUSTER.to_bytes(), shards, nodes: (1..=3).map(planned_node).collect() }
}

/// The rows of a machine that keeps them in memory.
pub fn rows_of(machine: &Machine) -> &MemoryRows {
    machine.rows_as()
}

/// A copy of a machine that keeps its rows in memory.
pub fn copy_of(machine: &Machine) -> Machine {
    machine.over(rows_of(machine).clone())
}

/// A machine with its log. The invariants are checked after each applied entry.
pub struct Log {
    pub machine: Machine,
    pub entries: Vec<Proposal>,
    pub at_ms: u64,
    pub index: u64,
}

impl Log {
    pub fn new(group: GroupId) -> Self {
        let machine = Machine::new(group, CLUSTER, MemoryRows::default());
        Self { machine, entries: Vec::new(), at_ms: 1_000, index: 0 }
    }

    pub fn shard() -> Self {
        Self::new(SHARD)
    }

    /// A shard at the newest feature level.
    pub fn newest_shard() -> Self {
        let mut log = Self::shard();
        log.apply(Command::FeatureLevel(unibus_proto::log::FeatureLevel {
            level: unibus_proto::feature::FEATURE_LEVEL,
        }));
        log
    }

    /// A shard at an earlier feature level.
    pub fn shard_at(level: u32) -> Self {
        let mut log = Self::shard();
        log.answer(Command::FeatureLevel(unibus_proto::log::FeatureLevel { level }));
        log
    }

    /// Lets time pass until nothing is due any more, without checking the invariants after each tick.
    pub fn pass(&mut self, ms: u64) {
        self.at_ms += ms;
        while self.machine.next_deadline().is_some_and(|due_ms| due_ms <= self.at_ms) {
            self.apply_unchecked(Command::Tick(unibus_proto::log::Tick::default()));
        }
        self.machine.check().unwrap();
    }

    /// Applies the first entry after an outage of all nodes that has lasted `ms`.
    pub fn restart_after(&mut self, ms: u64) {
        self.at_ms += ms;
        self.index += 1;
        let entry = Entry { group: self.machine.group(), index: self.index, term: 1 };
        let command = Some(Command::Tick(unibus_proto::log::Tick::default()));
        self.machine.apply(entry, Proposal { at_ms: self.at_ms, command, follows_outage: true });
        self.machine.check().unwrap();
    }

    /// Applies a command to a machine with so many rows that checking them each time would take too long.
    pub fn apply_unchecked(&mut self, command: Command) -> CommandReply {
        self.index += 1;
        let entry = Entry { group: self.machine.group(), index: self.index, term: 1 };
        self.machine
            .apply(entry, Proposal { at_ms: self.at_ms, command: Some(command), ..Proposal::default() })
            .reply
            .reply
            .unwrap()
    }

    /// A shard that knows these people and their devices.
    pub fn with_devices(people: &[&Person]) -> Self {
        let mut log = Self::shard();
        for person in people {
            let handle = person.handle.to_string();
            log.answer(Command::UserAttach(UserAttach { handle, user_key: person.public_key() }));
            let bundle = person.signed_bundle();
            let list = DeviceList {
                user: person.handle.to_string(),
                version: 1,
                bundle_hashes: vec![bundle.payload_hash().to_vec().into()],
                ..DeviceList::default()
            };
            let device_list = Some(Signed::sign(CLUSTER, &list, &[&person.user_key]));
            let put = log.answer(Command::DeviceListPut(DeviceListPut { device_list, bundles: vec![bundle] }));
            assert!(matches!(put, CommandReply::DeviceList(_)), "{put:?}");
        }
        log
    }

    pub fn apply(&mut self, command: Command) -> Applied {
        let proposal = Proposal { at_ms: self.at_ms, command: Some(command), ..Proposal::default() };
        self.entries.push(proposal.clone());
        self.index += 1;
        let entry = Entry { group: self.machine.group(), index: self.index, term: 1 };
        let applied = self.machine.apply(entry, proposal);
        self.machine.check().unwrap_or_else(|problem| panic!("after entry {}: {problem}", self.index));
        applied
    }

    pub fn answer(&mut self, command: Command) -> CommandReply {
        self.apply(command).reply.reply.unwrap()
    }

    /// Applies a command that must be refused, and checks that it changed nothing.
    pub fn refused(&mut self, command: Command) -> Reject {
        let before = rows_of(&self.machine).clone();
        let at = self.machine.log_time();
        let applied = self.apply(command);
        assert!(applied.events.is_empty(), "a refusal has no events: {:?}", applied.events);
        if self.machine.log_time() == at {
            assert!(without_requests(rows_of(&self.machine)) == without_requests(&before), "a refusal changes no rows");
        }
        match applied.reply.reply.unwrap() {
            CommandReply::Rejected(reject) => reject,
            other => panic!("expected a reject, found {other:?}"),
        }
    }

    /// Publishes one group and returns its outcomes.
    pub fn publish(&mut self, group: PublishGroup) -> Vec<PublishOutcome> {
        outcomes(self.answer(publish(vec![group]))).remove(0)
    }

    /// Appends the next roster event of a room.
    pub fn roster(&mut self, actor: &Person, subject: &str, edit: impl FnOnce(&mut RosterEvent)) -> CommandReply {
        let command = self.roster_command(actor, subject, edit);
        self.answer(command)
    }

    pub fn roster_command(&self, actor: &Person, subject: &str, edit: impl FnOnce(&mut RosterEvent)) -> Command {
        let row = self.machine.room(room_id(subject)).unwrap_or_default();
        let mut event = actor.event(subject, row.roster_height + 1, row.roster_hash, RosterOp::Unspecified);
        edit(&mut event);
        Command::RosterAppend(RosterAppend {
            event: Some(actor.sign(&event)),
            actor: Some(actor.proof()),
            until_acked: true,
        })
    }

    pub fn add_member(&mut self, actor: &Person, subject: &str, member: &Person, role: RoomRole) -> CommandReply {
        self.roster(actor, subject, |event| {
            event.set_op(RosterOp::Add);
            event.subject_user = member.handle.to_string();
            event.subject_key_fingerprint = member.fingerprint();
            event.set_role(role);
        })
    }
}

/// All rows but the remembered refusals.
fn without_requests(rows: &MemoryRows) -> BTreeMap<Vec<u8>, Bytes> {
    let is_request = |key: &[u8]| matches!(key[0], 7 | 8);
    rows.iter().filter(|(key, _)| !is_request(key)).map(|(key, value)| (key.to_vec(), value.clone())).collect()
}

pub fn outcomes(answer: CommandReply) -> Vec<Vec<PublishOutcome>> {
    match answer {
        CommandReply::Publish(reply) => reply.groups.into_iter().map(|group| group.outcomes).collect(),
        other => panic!("expected outcomes, found {other:?}"),
    }
}

/// The outcomes of a group in short, such as `5 stored at 7`, `1 duplicate of 7`, `2 OUT_OF_ORDER`.
pub fn short(outcomes: &[PublishOutcome]) -> Vec<String> {
    let one = |outcome: &PublishOutcome| match outcome.outcome.as_ref().unwrap() {
        Outcome::Stored(stored) => format!("{} stored at {}", outcome.count, stored.first_sequence),
        Outcome::Duplicate(stored) => format!("{} duplicate of {}", outcome.count, stored.first_sequence),
        Outcome::Accepted(_) => unreachable!("the log accepts nothing without storing it"),
        Outcome::Reject(reject) => format!("{} {}", outcome.count, reject.code),
    };
    outcomes.iter().map(one).collect()
}
