//! Ephemeral rooms of a subscription. Their rosters are followed like those of any room; their messages are delivered
//! live or never, and only while this node holds the leases to decide who may read.

use std::sync::Arc;

use prost::Message as _;
use unibus_machine::is_ephemeral;
use unibus_proto::feature::ENVELOPES_LEVEL;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::request::Selector;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Delivery, DeliveryBatch, SealedBody, SubscribeResponse, start_from::From, subscribe_response};
use unibus_raft_store::env::Env;
use unibus_raft_store::mutants;

use super::Subscription;
use super::stream::to_subscribe_response;
use crate::delivery::ephemeral::Listening;
use crate::delivery::ephemeral::listeners::Listener;
use crate::delivery::fanout::{Burst, CHUNK_BYTES, Item, Unwritten};
use crate::service::permit::Permit;
use crate::service::rooms::older_clients::{lacks_envelopes, require_client_level};
use crate::service::{Failure, Outcome};

impl<E: Env> Subscription<E> {
    /// Fails if a subscription to one ephemeral room asks for stored messages, or to stop at the end. `is_resumed`
    /// means that the subscription continues from an earlier position, which is allowed.
    pub(super) fn check_ephemeral_start(&self, permit: &Permit, is_resumed: bool) -> Outcome<()> {
        let is_live = !self.until_end && (is_resumed || matches!(self.start, From::Latest(_)));
        if is_live || self.single_room != Some(permit.room) || !is_ephemeral(&permit.row) {
            return Ok(());
        }
        let subject = &permit.row.subject;
        if self.until_end {
            return Err(Failure::invalid(format!(
                "cannot subscribe until the end of room {subject}: the room is ephemeral and stores no messages, so \
                 it has no end to stop at; subscribe to new messages only (start position `latest`), without asking \
                 to stop at the end"
            )));
        }
        Err(Failure::invalid(format!(
            "cannot subscribe to earlier messages: room {subject} is ephemeral and stores no messages; subscribe to \
             new messages only (start position `latest`)"
        )))
    }

    /// Starts listening to a room, if it is ephemeral.
    pub(super) async fn listen(&self, permit: &Permit) -> Outcome<Option<Listening<E>>> {
        if self.until_end || !is_ephemeral(&permit.row) {
            return Ok(None);
        }
        let ephemeral = &self.service.inner.ephemeral;
        ephemeral.obtain(permit.shard, &self.user).await?;
        ephemeral.listen((permit.shard, permit.room), &self.user, self.selector, &self.mailbox).map(Some)
    }

    /// Makes the subscriber known to all nodes if it is a replier of a stored room.
    pub(super) fn announce_replier(&self, permit: &Permit) -> Outcome<Option<Listener>> {
        match self.selector {
            Some(Selector::Replier(replier)) if !is_ephemeral(&permit.row) => {
                self.service.inner.ephemeral.announce(permit.room, replier, &self.mailbox).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Lets a direct question go back to its requester until the subscriber's connection writes. Without this call, it
    /// counts as delivered once it is in a response.
    pub fn return_unwritten(&mut self, unwritten: Arc<Unwritten>) {
        self.unwritten = Some(unwritten);
    }

    /// Queues `first` and the ephemeral messages of the same room that wait directly behind it, if the subscriber may
    /// receive them. All have arrived before that check, so one check covers them.
    pub(super) fn deliver_bursts(&mut self, first: Burst) -> Outcome<()> {
        let room = first.room;
        let Some((shard, subject)) = self.check_ephemeral_access(room)? else { return Ok(()) };
        self.refuse_envelopes_to_older_client(shard, &first)?;
        let mut messages = first.count;
        self.queue_burst(first, &subject);
        let is_same_room = |item: &Item| matches!(item, Item::Ephemeral(burst) if burst.room == room);
        while self.pending_items.front().is_some_and(is_same_room)
            && let Some(Item::Ephemeral(burst)) = self.pending_items.pop_front()
        {
            self.refuse_envelopes_to_older_client(shard, &burst)?;
            messages += burst.count;
            self.queue_burst(burst, &subject);
        }
        self.service.counters().ephemeral_delivered(messages.into());
        self.advise_after(messages, shard);
        Ok(())
    }

    /// Fails if `burst` has a message whose format the subscriber does not know. An ephemeral room has no record of that.
    fn refuse_envelopes_to_older_client(&self, shard: GroupId, burst: &Burst) -> Outcome<()> {
        if !lacks_envelopes(&self.caller) {
            return Ok(());
        }
        let room = self.service.shards().group(shard)?.view(|machine| machine.room(burst.room));
        let mut batch = DeliveryBatch::default();
        if room.and_then(|room| room.policy).is_some_and(|policy| policy.encrypt) {
            batch.push(burst.bytes.clone());
        }
        let has_envelope = |delivery: Delivery| match delivery.entry {
            Some(Entry::Message(message)) => SealedBody::decode(message.body).is_ok_and(|sealed| sealed.has_envelope),
            _ => false,
        };
        let is_newer = batch.deliveries().unwrap_or_default().into_iter().any(has_envelope);
        if is_newer { require_client_level(&self.caller, ENVELOPES_LEVEL) } else { Ok(()) }
    }

    /// Returns the shard and the subject of an ephemeral room if the user may still read it. Fails unless this node is up
    /// to date enough to decide that (it holds the leases).
    fn check_ephemeral_access(&self, room: RoomId) -> Outcome<Option<(GroupId, Arc<str>)>> {
        let Some(followed) = self.rooms.get(&room) else { return Ok(None) };
        let Some(listening) = &followed.listening else { return Ok(None) };
        if !listening.holds() {
            return Err(self.service.inner.ephemeral.refusal(followed.shard, &self.user));
        }
        // Only the shard knows: the room may be newer than this node's directory. If the user may not read it, the
        // notice that ends it is on its way.
        let replica = self.service.shards().group(followed.shard)?;
        let access = replica.view(|machine| machine.room_access(room, &self.user));
        let may_read = access.is_some_and(|(_, may)| may.subscribe) || mutants::is("removal-unnoticed");
        Ok(may_read.then(|| (followed.shard, followed.subject.clone())))
    }

    fn queue_burst(&mut self, burst: Burst, subject: &Arc<str>) {
        match (burst.returnable, &self.unwritten) {
            (Some(question), Some(unwritten)) => unwritten.hold(question),
            (Some(question), None) => question.mark_delivered(),
            (None, _) => {}
        }

        let (room_id, filled) = (burst.room.to_bytes(), self.last_batch_bytes + burst.bytes.len());
        if let Some(SubscribeResponse { item: Some(subscribe_response::Item::Ephemeral(last)) }) =
            self.pending_responses.back_mut()
            && last.room_id == room_id
            && filled <= CHUNK_BYTES
        {
            self.last_batch_bytes = filled;
            return last.push(burst.bytes);
        }
        self.last_batch_bytes = burst.bytes.len();
        let mut batch = DeliveryBatch::new(room_id, subject.clone());
        batch.push(burst.bytes);
        self.pending_responses.push_back(to_subscribe_response(subscribe_response::Item::Ephemeral(batch)));
    }

    /// Fails if this node's permission to check access to the subscription's ephemeral rooms locally (a lease) has
    /// expired at any time. The failure ends the subscription, because messages may be missing, and this node may not
    /// know of a member's removal.
    pub(super) fn check_leases(&self) -> Outcome<()> {
        let is_broken = |listening: &Listening<E>| !listening.holds();
        let broken = self.rooms.values().find(|followed| followed.listening.as_ref().is_some_and(is_broken));
        broken.map_or(Ok(()), |followed| Err(self.service.inner.ephemeral.refusal(followed.shard, &self.user)))
    }
}
