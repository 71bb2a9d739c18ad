//! Publishes to ephemeral rooms. This node checks the rights itself, while it holds the leases of all groups involved,
//! and sends the messages at once.

use prost::Message;
use unibus_machine::is_ephemeral;
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::ChunkWriter;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::request::{Audience, DIRECT, REQUEST, addressee, audiences, is_marked, kind};
use unibus_proto::run::split_records;
use unibus_proto::v1::publish_outcome::Outcome as Became;
use unibus_proto::v1::{
    Accepted, Delivery, FindReplierRequest, FindReplierResponse, OutgoingMessage, PublishOutcome, PublishRequest,
    PublishResponse, Reject, StoredMessage, delivery,
};
use unibus_raft_store::env::Env;

use super::stream_rights::StreamRights;
use crate::delivery::ephemeral::Route;
use crate::delivery::fanout::{Burst, CHUNK_BYTES};
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Outcome, Service};

impl<E: Env> Service<E> {
    /// Sends the messages of a publish request to the subscribers of an ephemeral room. The caller must have validated
    /// the request's size and its permit `found`.
    pub(in crate::service) async fn publish_ephemeral(
        &self,
        caller: &Caller,
        rights: &StreamRights,
        request: PublishRequest,
        found: &Permit,
    ) -> Outcome<PublishResponse> {
        let (user, device) = caller.user()?;
        let decision = self.decide_under_leases(caller, rights, found).await?;
        let permit = &decision.permit;
        // Each message of a run has a route of its own.
        let messages = split_records(request.messages)?;
        let refusals = self.check_ephemeral_messages(caller, permit, &messages).await?;
        let (time_ms, tag) = (self.now_ms(), request.request);
        let mut writer = BurstWriter::new(permit.room);
        let mut outcomes = Vec::new();
        for ((number, message), refusal) in (request.first_number..).zip(messages).zip(refusals) {
            let route = match refusal.map_or_else(|| self.route_of(permit, &message), Err) {
                Ok(route) => route,
                Err(reject) => {
                    outcomes.push(PublishOutcome {
                        first_number: number,
                        count: 1,
                        outcome: Some(Became::Reject(reject)),
                    });
                    continue;
                }
            };
            let delivery = build_delivery((user, device), &request.producer_id, number, message, time_ms);
            writer.push(self, &delivery, route);
            record_accepted(&mut outcomes, number);
        }
        writer.flush(self);
        let nodes = writer.nodes_reached;
        for PublishOutcome { count, outcome, .. } in &mut outcomes {
            match outcome {
                Some(Became::Accepted(accepted)) => {
                    accepted.nodes = nodes;
                    self.counters().ephemeral_sent(u64::from(*count));
                }
                Some(Became::Reject(reject)) => self.counters().rejected(reject.error_code()),
                _ => {}
            }
        }
        Ok(PublishResponse { request: tag, outcomes, time_ms, ..PublishResponse::default() })
    }

    /// Checks the messages for an ephemeral room. Returns for each message the reason to reject it, if any.
    ///
    /// If a message was encrypted for a different generation of the room's keys (epoch), this node catches up with the
    /// leader and checks again, because it may not yet know the members and keys that the sender used.
    async fn check_ephemeral_messages(
        &self,
        caller: &Caller,
        permit: &Permit,
        messages: &[OutgoingMessage],
    ) -> Outcome<Vec<Option<Reject>>> {
        let (_, device) = caller.user()?;
        let room = permit.room;
        let replica = self.shards().group(permit.shard)?;
        let refusals = replica.view(|machine| machine.refusals(room, device, messages));
        if !refusals.iter().flatten().any(|reject| reject.error_code() == ErrorCode::EpochStale) {
            return Ok(refusals);
        }
        self.shards().barrier(permit.shard).await?;
        self.permit(caller, &RoomLookup::Id(room), Action::Publish).await?;
        Ok(replica.view(|machine| machine.refusals(room, device, messages)))
    }

    /// Returns the route of a message, or `None` if all nodes with subscribers get it. A question that no known
    /// subscriber would receive is rejected and sent nowhere, so its requester may ask another replier even if this
    /// node's knowledge is out of date.
    fn route_of(&self, permit: &Permit, message: &OutgoingMessage) -> Result<Option<Route>, Reject> {
        let headers = &message.headers;
        let Some((kind, id)) = kind(headers) else { return Ok(None) };
        let route_to = |audiences: &[Audience]| self.inner.ephemeral.route_to(permit.room, audiences);
        let route_to_audiences = || route_to(&audiences(headers).collect::<Vec<_>>());
        let Some(replier) = addressee(headers).filter(|_| kind == REQUEST) else { return Ok(route_to_audiences()) };
        if let Some(route) = route_to(&[Audience::Replier(replier)]) {
            // A question after a search also releases the offers of the other repliers.
            let is_direct = is_marked(headers, DIRECT, id);
            return Ok(if is_direct { Some(route.for_direct_question()) } else { route_to_audiences() });
        }
        let message = format!(
            "request to {}: replier {replier} is no longer subscribed, so nothing was sent; search for another replier",
            permit.row.subject
        );
        Err(Reject::new(ErrorCode::Overloaded, message))
    }

    /// Says whether a program serves the requests of a room, which may also be a stored one.
    pub async fn find_replier(&self, caller: &Caller, request: FindReplierRequest) -> Outcome<FindReplierResponse> {
        let permit = self.permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Read).await?;
        Ok(FindReplierResponse { is_served: self.inner.ephemeral.is_served(permit.room) })
    }

    /// Returns the number of nodes that have confirmed which ephemeral rooms have subscribers on this node.
    pub fn told_nodes(&self) -> usize {
        self.inner.ephemeral.told_nodes()
    }

    /// Returns true if a room's messages are not stored.
    pub(in crate::service) fn is_ephemeral(permit: &Permit) -> bool {
        is_ephemeral(&permit.row)
    }
}

/// Collects the ephemeral messages of one request into batches of limited size, and sends the batches to the
/// subscribers' nodes.
struct BurstWriter {
    room: RoomId,
    chunk: ChunkWriter,
    count: u32,
    /// The route of all messages in `chunk`.
    route: Option<Route>,
    nodes_reached: u32,
}

impl BurstWriter {
    fn new(room: RoomId) -> Self {
        Self { room, chunk: ChunkWriter::default(), count: 0, route: None, nodes_reached: 0 }
    }

    fn push<E: Env>(&mut self, service: &Service<E>, delivery: &Delivery, route: Option<Route>) {
        if route != self.route || self.chunk.bytes() + delivery.encoded_len() > CHUNK_BYTES {
            self.flush(service);
        }
        self.route = route;
        self.chunk.encode(delivery);
        self.count += 1;
    }

    fn flush<E: Env>(&mut self, service: &Service<E>) {
        if self.count > 0 {
            let bytes = std::mem::take(&mut self.chunk).finish();
            let burst = Burst::new(self.room, std::mem::take(&mut self.count), bytes);
            self.nodes_reached = self.nodes_reached.max(service.inner.ephemeral.send(&burst, self.route.as_ref()));
        }
    }
}

fn build_delivery(
    (user, device): (&Handle, DeviceId),
    producer: &bytes::Bytes,
    number: u64,
    message: OutgoingMessage,
    time_ms: u64,
) -> Delivery {
    let message = StoredMessage {
        user: user.to_string(),
        device_id: device.to_bytes(),
        producer_id: producer.clone(),
        number,
        headers: message.headers,
        body: message.body,
        ..StoredMessage::default()
    };
    Delivery { sequence: 0, time_ms, entry: Some(delivery::Entry::Message(message)) }
}

/// Records in a publish response's `outcomes` that the message with this `number` was accepted.
fn record_accepted(outcomes: &mut Vec<PublishOutcome>, number: u64) {
    match outcomes.last_mut() {
        Some(last) if matches!(last.outcome, Some(Became::Accepted(_))) => last.count += 1,
        _ => {
            let outcome = Some(Became::Accepted(Accepted::default()));
            outcomes.push(PublishOutcome { first_number: number, count: 1, outcome });
        }
    }
}
