//! The fake cluster's rules: the answers of a cluster, without any replication.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use unibus_client::ErrorCode;
use unibus_client::proto::id::RoomId;
use unibus_client::proto::limits::PRODUCER_QUESTION;
use unibus_client::proto::v1::publish_outcome::Outcome;
use unibus_client::proto::v1::{
    Accepted, ClusterRoot, Delivery, Failure, OutgoingMessage, PublishOutcome, PublishRequest, PublishResponse, Reject,
    Room, RoomPolicy, RoomRole, RosterEntry, RosterEvent, Signed, Stored, StoredMessage, delivery,
};

/// The fault of one publish request.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The stream breaks, and nothing is stored.
    BreakBefore,
    /// The request is stored, but the stream breaks before the answer.
    BreakAfter,
    /// The request is stored, but no answer arrives.
    HangAfter,
    /// The request fails with this code; with `true` it is stored all the same.
    Fail(ErrorCode, bool),
    /// The stream ends with this status.
    End(ErrorCode),
}

/// The fault of one subscription.
#[derive(Clone, Debug, PartialEq)]
pub enum SubscribeFault {
    /// Breaks after this many batches.
    BreakAfter(usize),
    /// Reports damage on disk after this many batches.
    CorruptAfter(usize),
    /// Sends nothing more after this many batches, not even a heartbeat.
    SilentAfter(usize),
    /// Omits the entry with this sequence.
    Skip(u64),
    /// Repeats this many entries before the wanted one.
    Repeat(u64),
}

#[derive(Default)]
pub struct Node {
    pub down: bool,
    /// Accepts connections and never answers.
    pub deaf: bool,
    /// Delay of the answer to a sign-in.
    pub sign_in_takes: std::time::Duration,
    /// Reports after this time that no group has a leader.
    pub leaderless_after: Option<std::time::Duration>,
    /// Number of tokens that it still refuses.
    pub refuse_tokens: u32,
    pub publish_faults: VecDeque<Fault>,
    pub subscribe_faults: VecDeque<SubscribeFault>,
    pub call_faults: VecDeque<(ErrorCode, u64)>,
    /// Shows only this many entries of a room, like a lagging follower.
    pub shows: Option<u64>,
    /// First number and message count of each publish request.
    pub requests: Vec<(u64, usize)>,
    pub subscriptions: u32,
    /// Raised to kill the streams that were opened before.
    pub boot: u64,
}

#[derive(Default)]
pub struct Producer {
    pub last: u64,
    answers: BTreeMap<u64, (u64, Bytes)>,
}

pub struct RoomState {
    pub room: Room,
    pub timeline: Vec<Delivery>,
    pub producers: BTreeMap<Bytes, Producer>,
    pub roster: Vec<RosterEntry>,
}

impl RoomState {
    pub fn messages(&self) -> impl Iterator<Item = &StoredMessage> {
        self.timeline.iter().filter_map(|delivery| match &delivery.entry {
            Some(delivery::Entry::Message(message)) => Some(message),
            _ => None,
        })
    }

    pub fn head(&self) -> u64 {
        self.timeline.len() as u64 - 1
    }

    fn append(&mut self, message: StoredMessage) -> u64 {
        let sequence = self.timeline.len() as u64;
        self.timeline.push(Delivery { sequence, time_ms: sequence, entry: Some(delivery::Entry::Message(message)) });
        sequence
    }
}

#[derive(Default)]
pub struct State {
    pub nodes: BTreeMap<u64, Node>,
    pub rooms: BTreeMap<RoomId, RoomState>,
    pub leader: u64,
    pub nonces: BTreeMap<Bytes, u64>,
    pub nonce_count: u64,
    pub device_list: Option<(Signed, Vec<Signed>)>,
    /// Another change of the list comes just before the next one.
    pub device_list_changes: bool,
    /// Number of clients; seeds the randomness of each.
    pub clients: u64,
    pub sign_ins: u32,
    pub is_of_older_release: bool,
    /// The nodes say that no room has a replier.
    pub is_unserved: bool,
    /// Number of reads of a room.
    pub room_reads: u32,
    /// Number of requests that have released a producer.
    pub releases: u32,
    /// Requests that wait for a consumer's next message.
    pub waiting: usize,
    /// The traces that calls and publish requests named, in order.
    pub traceparents: Vec<String>,
    /// Publish requests on a stream whose token had expired.
    pub expired_requests: u32,
    pub token_lifetime_ms: u64,
    /// Seed of random faults.
    pub chaos: Option<u64>,
    /// Refuses messages with this body, under their number.
    pub refuse_body: Option<Bytes>,
    /// Log time, for tests in which the opening time of a producer matters.
    pub log_ms: Option<u64>,
    /// Error of the clients' clocks, in milliseconds.
    pub clients_off_ms: i64,
    /// Number of roster changes that are stored without an answer.
    pub lose_append_answers: u32,
    pub root: Option<ClusterRoot>,
    /// Number of answers that have said whether there is a root.
    pub root_reads: u32,
    /// Number of the first such answers that deny the root.
    pub root_hidden_reads: u32,
    /// True if reading the access log fails. Otherwise the log is empty.
    pub refuses_access_reads: bool,
}

impl State {
    pub fn new() -> Self {
        let nodes = (1..=3).map(|id| (id, Node::default())).collect();
        Self { nodes, leader: 1, token_lifetime_ms: 900_000, ..Self::default() }
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn kill(&mut self, id: u64) {
        let node = self.node(id);
        node.down = true;
        node.boot += 1;
    }

    pub fn add_room(&mut self, id: RoomId, subject: &str) {
        let policy = Some(RoomPolicy::default());
        let event = RosterEvent { room_id: id.to_bytes(), subject: subject.into(), policy, ..RosterEvent::default() };
        let event = Signed::sign(super::CLUSTER, &event, &[&super::alice().device_key]);
        let room = Room {
            room_id: id.to_bytes(),
            subject: subject.into(),
            shard: 1,
            roster_hash: Bytes::copy_from_slice(&event.payload_hash()),
            ..Room::default()
        };
        let creation =
            Delivery { sequence: 0, time_ms: 0, entry: Some(delivery::Entry::Roster(RosterEntry::default())) };
        let roster = vec![RosterEntry { event: Some(event), actor: None, sequence: 0 }];
        let state = RoomState { room, timeline: vec![creation], producers: BTreeMap::new(), roster };
        self.rooms.insert(id, state);
    }

    /// Appends an event to a room's roster, and returns its sequence; `None` if the event does not follow the newest.
    pub fn append_roster(&mut self, id: RoomId, event: Signed) -> Option<u64> {
        let decoded: RosterEvent = event.decode_unverified().unwrap();
        let room = self.rooms.get_mut(&id).unwrap();
        if decoded.height != room.room.roster_height + 1 || decoded.previous_hash != room.room.roster_hash {
            return None;
        }
        room.room.roster_height += 1;
        room.room.roster_hash = Bytes::copy_from_slice(&event.payload_hash());
        room.room.policy = decoded.policy.or(room.room.policy);
        let sequence = room.timeline.len() as u64;
        room.roster.push(RosterEntry { event: Some(event), actor: None, sequence });
        let entry = Some(delivery::Entry::Roster(RosterEntry::default()));
        room.timeline.push(Delivery { sequence, time_ms: 0, entry });
        Some(sequence)
    }

    /// Changes a room's policy as if another client had done so.
    pub fn set_policy(&mut self, id: RoomId, policy: RoomPolicy) {
        let room = self.room(id);
        let event = RosterEvent {
            room_id: room.room_id,
            height: room.roster_height + 1,
            previous_hash: room.roster_hash,
            policy: Some(policy),
            ..RosterEvent::default()
        };
        self.append_roster(id, Signed::sign(super::CLUSTER, &event, &[&super::alice().device_key])).unwrap();
    }

    /// Stores messages as if another client had published them.
    pub fn store(&mut self, id: RoomId, bodies: impl IntoIterator<Item = String>) {
        let room = self.rooms.get_mut(&id).unwrap();
        for body in bodies {
            room.append(stored(
                &PublishRequest::default(),
                1,
                &OutgoingMessage { body: body.into(), ..OutgoingMessage::default() },
            ));
        }
    }

    pub fn room(&self, id: RoomId) -> Room {
        let state = &self.rooms[&id];
        let own_role = RoomRole::Member.into();
        Room { head: state.head(), leader: self.leader, own_role, ..state.room.clone() }
    }

    fn roll(&mut self) -> Option<u64> {
        let state = self.chaos.as_mut()?;
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        Some(*state)
    }

    /// The fault of the next publish request.
    pub fn next_fault(&mut self, node: u64) -> Option<Fault> {
        if let Some(fault) = self.node(node).publish_faults.pop_front() {
            return Some(fault);
        }
        let roll = self.roll()?;
        self.leader = if roll % 29 == 0 { 1 + roll / 29 % 3 } else { self.leader };
        match roll % 100 {
            0..5 => Some(Fault::BreakBefore),
            5..10 => Some(Fault::BreakAfter),
            10..12 => Some(Fault::HangAfter),
            12..16 => Some(Fault::Fail(ErrorCode::NoLeader, false)),
            16..20 => Some(Fault::Fail(ErrorCode::Overloaded, false)),
            20..24 => Some(Fault::Fail(ErrorCode::OutcomeUnknown, true)),
            24..28 => Some(Fault::Fail(ErrorCode::OutcomeUnknown, false)),
            28 => Some(Fault::End(ErrorCode::Unauthenticated)),
            _ => None,
        }
    }

    /// Applies a publish request by the rules for producers: each number is stored once, in order.
    pub fn apply(&mut self, request: &PublishRequest) -> PublishResponse {
        let id = RoomId::from_bytes(&request.room_id).unwrap();
        self.releases += u32::from(request.first_number == PRODUCER_QUESTION && request.kept_ms > 0);
        self.traceparents.extend(request.traceparents.iter().cloned());
        let (leader, refuse, time_ms) = (self.leader, self.refuse_body.clone(), self.log_ms.unwrap_or(5));
        let is_late = self.log_ms.is_some_and(|log_ms| log_ms.abs_diff(request.opened_ms) >= 60_000);
        let room = self.rooms.get_mut(&id).unwrap();
        let mut outcomes = Vec::new();
        for (number, message) in (request.first_number..).zip(&request.messages) {
            let outcome = match room.room.policy {
                Some(policy) if !policy.persist => {
                    room.append(stored(request, number, message));
                    Outcome::Accepted(Accepted { nodes: 2 })
                }
                _ if is_late && !room.producers.contains_key(&request.producer_id) => {
                    Outcome::Reject(Reject::new(ErrorCode::UnknownProducer, "opened at another time"))
                }
                _ => publish_one(room, request, number, message, refuse.as_ref()),
            };
            outcomes.push(PublishOutcome { first_number: number, count: 1, outcome: Some(outcome) });
        }
        PublishResponse { request: request.request, outcomes, time_ms, leader, voters: 3, ..PublishResponse::default() }
    }
}

fn publish_one(
    room: &mut RoomState,
    request: &PublishRequest,
    number: u64,
    message: &OutgoingMessage,
    refuse: Option<&Bytes>,
) -> Outcome {
    let reject = |code, expected| Outcome::Reject(Reject { expected, ..Reject::new(code, "refused") });
    let fresh = !room.producers.contains_key(&request.producer_id);
    if fresh && number != 1 {
        return reject(ErrorCode::UnknownProducer, 0);
    }
    let producer = room.producers.entry(request.producer_id.clone()).or_default();
    if let Some((sequence, body)) = producer.answers.get(&number) {
        return match *body == message.body {
            true if *sequence == u64::MAX => reject(ErrorCode::Forbidden, 0),
            true => Outcome::Duplicate(Stored { first_sequence: *sequence }),
            false => reject(ErrorCode::IdReused, 0),
        };
    }
    if number != producer.last + 1 {
        return reject(ErrorCode::OutOfOrder, producer.last + 1);
    }
    producer.last = number;
    if refuse == Some(&message.body) {
        producer.answers.insert(number, (u64::MAX, message.body.clone()));
        return reject(ErrorCode::Forbidden, 0);
    }
    let sequence = room.timeline.len() as u64;
    producer.answers.insert(number, (sequence, message.body.clone()));
    room.append(stored(request, number, message));
    Outcome::Stored(Stored { first_sequence: sequence })
}

fn stored(request: &PublishRequest, number: u64, message: &OutgoingMessage) -> StoredMessage {
    StoredMessage {
        user: "alice".into(),
        device_id: Bytes::from_static(&[3; 16]),
        producer_id: if request.producer_id.is_empty() {
            Bytes::from_static(&[0; 8])
        } else {
            request.producer_id.clone()
        },
        number,
        original: None,
        headers: message.headers.clone(),
        body: message.body.clone(),
        id: String::new(),
    }
}

pub fn failure(request: u64, code: ErrorCode) -> PublishResponse {
    let failure = Failure {
        code: code.as_str().into(),
        message: "failed on demand".into(),
        outcome: code.outcome().as_str().into(),
        ..Failure::default()
    };
    PublishResponse { request, failure: Some(failure), ..PublishResponse::default() }
}
