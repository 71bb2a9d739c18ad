//! Publishes messages, and reads ranges of a timeline.

use std::future::Future;

use futures::{FutureExt, TryFutureExt};
use tracing::field::Empty;
use unibus_machine::StoredDelivery;
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::{deleted, expired, expires_ms};
use unibus_proto::id::{GroupId, Handle, ProducerId, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, PAGE_BYTES_MAX, PRODUCER_QUESTION, PRODUCERS_PER_USER_MAX};
use unibus_proto::log::{PublishGroup, UploadChange, proposal::Command};
use unibus_proto::position::Sequence;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{
    Delivery, FetchRangeRequest, FetchRangeResponse, OutgoingMessage, PublishOutcome, PublishRequest, PublishResponse,
    publish_outcome,
};
use unibus_proto::validate::check_id;
use unibus_raft_store::env::Env;
use unibus_raft_store::{Runs, TimelineError};

use super::older_clients::readable_end;
use super::stream_rights::StreamRights;
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};
use crate::spans::{Spans, TARGET};

impl<E: Env> Service<E> {
    /// Stores messages; returns when they are fsynced on a majority. Messages of an ephemeral room are sent instead.
    pub async fn publish(&self, caller: &Caller, request: PublishRequest) -> Outcome<PublishResponse> {
        if request.messages.is_empty() && !request.find_ids.is_empty() {
            return self.look_up_message_ids(caller, &request).await;
        }
        if request.messages.is_empty() && request.upload_change.is_some() {
            return self.change_upload(caller, request).await;
        }
        let rights = StreamRights::default();
        let queued = self.admit_publish(caller, &rights, request).await?;
        queued.await
    }

    /// Renews, abandons or detaches one of the caller's uploads.
    async fn change_upload(&self, caller: &Caller, request: PublishRequest) -> Outcome<PublishResponse> {
        let (user, _) = caller.user()?;
        let room = RoomId::from_bytes(&request.room_id)?;
        let permit = self.permit(caller, &RoomLookup::Id(room), Action::Publish).await?;
        let change = UploadChange { room_id: request.room_id, user: user.to_string(), change: request.upload_change };
        self.shards().propose(permit.shard, Command::UploadChange(change)).await?;
        Ok(PublishResponse { request: request.request, ..PublishResponse::default() })
    }

    /// Looks up which message ids a room has stored for the caller, who needs the right to publish. The read is
    /// linearizable.
    async fn look_up_message_ids(&self, caller: &Caller, request: &PublishRequest) -> Outcome<PublishResponse> {
        let (user, _) = caller.user()?;
        let ids = &request.find_ids;
        if ids.len() > BATCH_MESSAGES_MAX {
            let message = format!("find_ids: found {}, expected at most {BATCH_MESSAGES_MAX}", ids.len());
            return Err(Failure::invalid(message));
        }
        ids.iter().try_for_each(check_id)?;
        let room = RoomId::from_bytes(&request.room_id)?;
        self.linearizable_permit(caller, &RoomLookup::Id(room), Action::Find).await?;
        let replica = self.shards().group(self.permit(caller, &RoomLookup::Id(room), Action::Publish).await?.shard)?;
        let found_ids = replica.view(|machine| ids.iter().map(|id| machine.find_id(room, user, id)).collect());
        Ok(PublishResponse { request: request.request, found_ids, ..PublishResponse::default() })
    }

    /// Checks a publish and queues it; the returned future waits for its outcome. Requests that are admitted in
    /// sequence enter the log in that order. The requests of one stream share their `rights`.
    pub async fn admit_publish(
        &self,
        caller: &Caller,
        rights: &StreamRights,
        request: PublishRequest,
    ) -> Outcome<impl Future<Output = Outcome<PublishResponse>> + Send + 'static + use<E>> {
        let spans = Spans::join(&request.traceparents, |traceparent| {
            tracing::debug_span!(
                target: TARGET, "publish", traceparent, otel.kind = "server", messages = request.messages.len(),
                otel.status_code = Empty, error.type = Empty
            )
        });
        let queued =
            self.queue_publish(caller, rights, request, &spans).await.inspect_err(|failure| spans.fail(failure))?;
        Ok(queued.inspect_err(move |failure| spans.fail(failure)))
    }

    async fn queue_publish(
        &self,
        caller: &Caller,
        rights: &StreamRights,
        request: PublishRequest,
        spans: &Spans,
    ) -> Outcome<impl Future<Output = Outcome<PublishResponse>> + Send + 'static + use<E>> {
        let (user, device) = caller.user()?;
        let room = RoomId::from_bytes(&request.room_id)?;
        ProducerId::from_bytes(&request.producer_id)?;
        check::validate_publish_size(&request)?;
        self.apply_rate_limit(user, &request.messages).await?;
        let permit = match self.standing_decision(caller, rights, room) {
            Some(decision) => decision.permit.clone(),
            None => self.permit(caller, &RoomLookup::Id(room), Action::Publish).await?,
        };
        self.check_signatures(caller, &permit, &request)?;
        if request.messages.iter().any(|message| message.id.is_some()) {
            Self::check_message_ids_allowed(&permit)?;
        }
        if Self::is_ephemeral(&permit) {
            if request.ttl_ms > 0 {
                let subject = &permit.row.subject;
                let message =
                    format!("publish: {subject} is ephemeral and stores no messages; publish without a time to live");
                return Err(Failure::invalid(message));
            }
            if request.messages.iter().any(|message| message.part) {
                return Err(Failure::invalid(
                    "publish: the room is ephemeral and cannot store files; use another room",
                ));
            }
            let sent = self.publish_ephemeral(caller, rights, request, &permit).await?;
            return Ok(std::future::ready(Ok(sent)).left_future());
        }
        let is_loose_part =
            |message: &OutgoingMessage| message.part && message.upload.is_none_or(|upload| upload.id == 0);
        if permit.row.until_acked && request.messages.iter().any(is_loose_part) {
            return Err(Failure::invalid(format!(
                "publish: {} is a work queue (`--retain work`) and cannot store the parts of a file without an upload; \
                 name an upload, or store the file in another room and publish its id to the work queue",
                permit.row.subject
            )));
        }
        let (tag, is_question) = (request.request, request.first_number == PRODUCER_QUESTION);
        let mut ttl_ms = request.ttl_ms;
        if !is_question {
            self.check_copy_is_complete(&permit, user, &request)?;
            let retention = permit.row.policy.and_then(|policy| policy.retention).unwrap_or_default();
            self.shards().check_clocks_allow_duration(permit.shard, retention.max_age_ms)?;
            ttl_ms = ttl_ms.saturating_add(self.shards().check_clocks_allow_duration(permit.shard, ttl_ms)?);
        }
        let group = PublishGroup {
            room_id: request.room_id,
            user: user.to_string(),
            device_id: device.to_bytes(),
            producer_id: request.producer_id,
            opened_ms: request.opened_ms,
            first_number: request.first_number,
            messages: request.messages,
            producers_max: if request.first_number == 1 { PRODUCERS_PER_USER_MAX } else { 0 },
            kept_ms: request.kept_ms,
            ttl_ms,
        };
        let queued = match self.room_space(&permit)?.filter(|_| !is_question) {
            Some(space) => self.publish_within_space(space, permit, group, spans)?.boxed().left_future(),
            None => self.shards().publish(permit.shard, group, spans)?.right_future(),
        };
        let service = self.clone();
        let stored = async move {
            let published = queued.await?;
            if !is_question {
                service.count_outcomes(&published.outcomes);
            }
            Ok(PublishResponse {
                request: tag,
                outcomes: published.outcomes,
                time_ms: published.at_ms,
                leader: published.leader.map_or(0, |leader| leader.0),
                voters: published.voters,
                ..PublishResponse::default()
            })
        };
        Ok(stored.right_future())
    }

    /// Checks that a room remembers message ids. The state machine decides whether it has space for more.
    pub(super) fn check_message_ids_allowed(permit: &Permit) -> Outcome<()> {
        if Self::is_ephemeral(permit) {
            let subject = &permit.row.subject;
            let message = format!("publish: {subject} is ephemeral and remembers no ids; publish without an id");
            return Err(Failure::invalid(message));
        }
        Ok(())
    }

    fn count_outcomes(&self, outcomes: &[PublishOutcome]) {
        for PublishOutcome { count, outcome, .. } in outcomes {
            match outcome {
                Some(publish_outcome::Outcome::Stored(_)) => self.counters().published(u64::from(*count)),
                Some(publish_outcome::Outcome::Reject(reject)) => self.counters().rejected(reject.error_code()),
                Some(publish_outcome::Outcome::Duplicate(_) | publish_outcome::Outcome::Accepted(_)) | None => {}
            }
        }
    }

    /// Reads a range or a page of a room's timeline.
    pub async fn fetch_range(&self, caller: &Caller, request: FetchRangeRequest) -> Outcome<FetchRangeResponse> {
        if let Some(page) = &request.page {
            return self.fetch_page(caller, &RoomLookup::of(request.room.as_ref())?, page).await;
        }
        let count = check::resolve_page_size("count_max", request.count_max)?;
        let (user, _) = caller.user()?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let from = request.from_sequence;
        let permit =
            match self.local_permit(user, &wanted, Action::Read).filter(|permit| from <= permit.row.next_sequence) {
                Some(permit) => permit,
                None => self.linearizable_permit(caller, &wanted, Action::SeeAudience).await?,
            };
        check_sequence_in_range(&permit.row, from)?;
        let mut stored = self.read_timeline(permit.shard, permit.room, from, PAGE_BYTES_MAX, count).await?;
        // The entries may lie behind a removal that this node has applied since.
        let now = self
            .local_permit(user, &wanted, Action::SeeAudience)
            .ok_or_else(|| self.no_access_failure(user, &wanted))?;
        let end = readable_end(caller, &now.row, from)?;
        stored.retain(|entry| entry.sequence.0 < end);
        let mut deliveries = decode(&stored)?;
        if self.decide_action(user, &now, Action::Read).is_err() {
            deliveries.iter_mut().for_each(|delivery| hide_unless_published_by(user, delivery));
        }
        self.counters().delivered(deliveries.len());
        Ok(FetchRangeResponse {
            deliveries,
            floor: now.row.floor,
            head: now.row.next_sequence.saturating_sub(1),
            page: None,
        })
    }

    /// Reads consecutive entries of a room, starting at the sequence `from`; the result is empty at the end of the
    /// timeline. Each message is an entry of its own. An expired one is returned without its content, even if it has
    /// already been deleted.
    pub(in crate::service) async fn read_timeline(
        &self,
        shard: GroupId,
        room: RoomId,
        from: u64,
        bytes_max: usize,
        count_max: usize,
    ) -> Outcome<Vec<StoredDelivery>> {
        self.read_records(shard, room, from, bytes_max, count_max, Runs::Split).await
    }

    /// Like [`read_timeline`](Self::read_timeline), with a choice of the form of runs.
    pub(in crate::service) async fn read_records(
        &self,
        shard: GroupId,
        room: RoomId,
        from: u64,
        bytes_max: usize,
        count_max: usize,
        runs: Runs,
    ) -> Outcome<Vec<StoredDelivery>> {
        let replica = self.shards().group(shard)?;
        match replica.read_timeline(room, Sequence(from), bytes_max, count_max, runs).await {
            Ok(deliveries) => hide_expired(deliveries, self.shards().expiry_clock_ms(shard)),
            Err(TimelineError::OutOfRange { floor, head }) => {
                let row = replica.view(|machine| machine.room(room)).ok_or_else(|| RoomLookup::Id(room).not_found())?;
                if (lowest_readable_sequence(&row)..row.floor).contains(&from) {
                    let entry =
                        |sequence| StoredDelivery { sequence: Sequence(sequence), at_ms: 0, bytes: deleted(sequence) };
                    return Ok((from..row.floor).take(count_max).map(entry).collect());
                }
                Err(out_of_range_failure(&row.subject, from, floor.0, head.0))
            }
            Err(TimelineError::NotFound) => Err(RoomLookup::Id(room).not_found()),
            Err(TimelineError::Corrupt(why)) => {
                let node = self.shards().name_of(self.node());
                let message = format!(
                    "read room {room} from sequence {from}: {node} found damage: {why}; read from another node"
                );
                Err(Failure::new(ErrorCode::Corrupt, message))
            }
        }
    }
}

/// Replaces the messages that have expired by `now_ms` by placeholders.
fn hide_expired(entries: Vec<StoredDelivery>, now_ms: u64) -> Outcome<Vec<StoredDelivery>> {
    let is_expired = |entry: &StoredDelivery| (1..=now_ms).contains(&expires_ms(&entry.bytes));
    if !entries.iter().any(is_expired) {
        return Ok(entries);
    }
    let mut shown = Vec::with_capacity(entries.len());
    for entry in entries {
        if !is_expired(&entry) {
            shown.push(entry);
            continue;
        }
        let undecodable = |error| undecodable_entry_failure(entry.sequence, &error);
        for single in entry.split(entry.sequences()).map_err(undecodable)? {
            shown.push(StoredDelivery { bytes: expired(&single.bytes).map_err(undecodable)?, ..single });
        }
    }
    Ok(shown)
}

/// Blanks an entry except for its sequence, unless `guest` published it. Guests may read their own entries, which they
/// need to resume a producer.
fn hide_unless_published_by(guest: &Handle, delivery: &mut Delivery) {
    let is_own = matches!(&delivery.entry, Some(Entry::Message(it) | Entry::Part(it)) if it.user == guest.as_str());
    if !is_own {
        *delivery = Delivery { sequence: delivery.sequence, ..Delivery::default() };
    }
}

/// Returns the lowest sequence at which a reader may start. That is the room's oldest stored entry, or an earlier one
/// if all entries in between were deleted because they expired.
fn lowest_readable_sequence(row: &RoomRow) -> u64 {
    row.floor.saturating_sub(row.expired)
}

/// Fails with `OutOfRange` unless `from` lies between the room's lowest readable sequence and its next sequence.
pub(in crate::service) fn check_sequence_in_range(row: &RoomRow, from: u64) -> Outcome<()> {
    if from < lowest_readable_sequence(row) || from > row.next_sequence {
        return Err(out_of_range_failure(&row.subject, from, row.floor, row.next_sequence.saturating_sub(1)));
    }
    Ok(())
}

fn out_of_range_failure(subject: &str, from: u64, floor: u64, head: u64) -> Failure {
    let message = match (floor <= head, from < floor) {
        (true, true) => {
            format!(
                "cannot read from sequence {from}: the log of room {subject} reaches from {floor} to {head}, and \
                 earlier entries are not kept; start from the earliest entry instead"
            )
        }
        (true, false) => {
            format!(
                "cannot read from sequence {from}, which does not exist yet: the log of room {subject} reaches from \
                 {floor} to {head}; start from the latest entry instead"
            )
        }
        (false, _) => format!(
            "cannot read from sequence {from}: the log of room {subject} holds no entry at the moment; start from \
             sequence {floor}, which the next entry will get"
        ),
    };
    Failure::new(ErrorCode::OutOfRange, message).fact("floor", floor).fact("head", head)
}

pub(super) fn undecodable_entry_failure(sequence: Sequence, error: &prost::DecodeError) -> Failure {
    let message = format!(
        "the room's entry with sequence number {sequence} cannot be decoded on this node: {error}; read from \
             another node"
    );
    Failure::new(ErrorCode::Corrupt, message)
}

/// Decodes stored bytes as messages; bodies are shared, not copied.
pub(in crate::service) fn decode(stored: &[StoredDelivery]) -> Outcome<Vec<Delivery>> {
    let decode = |stored: &StoredDelivery| {
        prost::Message::decode(stored.bytes.clone()).map_err(|error| undecodable_entry_failure(stored.sequence, &error))
    };
    stored.iter().map(decode).collect()
}
