//! Quotas for the size of rooms, and the limits of work queues: a full room refuses new messages before they reach the
//! log, and deletes nothing.
//!
//! The node that receives a publish decides by its own replicas. It acknowledges messages under a limit only once it
//! has applied them itself, so a node that has fallen behind cannot keep filling a room that it takes for empty.

use std::future::Future;
use std::time::Duration;

use prost::Message;
use unibus_machine::QueueFill;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::{PublishGroup, QuotaSet, proposal::Command};
use unibus_proto::reason::Reason;
use unibus_proto::reason::phrase::ROOM_FULL;
use unibus_proto::row::RoomRow;
use unibus_proto::run::continues_run;
use unibus_proto::v1::publish_outcome::Outcome as Became;
use unibus_proto::v1::{
    GetQuotasResponse, OutgoingMessage, PublishOutcome, Quotas, Reject, SetQuotaRequest, SetQuotaResponse,
};
use unibus_raft_store::env::Env;

use crate::service::permit::Permit;
use crate::service::{Caller, Failure, Outcome, Service, check};
use crate::shard::batcher::Published;
use crate::spans::Spans;

/// Retry delay suggested to a publisher whose room has reached its size quota. Finished jobs are deleted at this
/// interval.
const ROOM_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Approximate bytes that a stored message takes beside its content and its sender's handle: ids, numbers and a time.
const ENTRY_OVERHEAD_BYTES: usize = 44;

/// A cache of the rooms' size quotas, so that a publish need not look them up. It records the index of the metadata log
/// at which the quotas were read.
#[derive(Default)]
pub(in crate::service) struct CachedQuotas {
    index: Option<u64>,
    quotas: Quotas,
}

/// The contents of a room, with the limits at which its publishers wait.
#[derive(Clone, Copy)]
pub(super) struct RoomSpace {
    size_bytes: u64,
    quota_bytes: Option<u64>,
    queue: Option<QueueFill>,
}

impl RoomSpace {
    fn is_above_quota(&self) -> bool {
        self.quota_bytes.is_some_and(|quota| self.size_bytes > quota)
    }

    /// Counts a message of about `bytes` if the room has space for it, and returns whether it has.
    fn take(&mut self, message: &OutgoingMessage, bytes: u64) -> bool {
        // Only the first part of a file waits for a queue, so that other publishers cannot starve an upload.
        let continues_upload = message.upload.is_some_and(|upload| upload.id != 0 && upload.parts > 0);
        if self.is_above_quota() || !continues_upload && self.queue.is_some_and(|queue| queue.is_full()) {
            return false;
        }
        self.size_bytes += bytes;
        if let Some(queue) = self.queue.as_mut().filter(|_| !message.part) {
            queue.jobs += 1;
            queue.bytes += bytes;
        }
        true
    }

    /// Returns how many messages of `group` fit into the room, including the one that takes it above a limit on its
    /// size. Duplicates, which `repeats` marks, take no space.
    fn count_fitting(mut self, group: &PublishGroup, repeats: &[bool]) -> usize {
        // The messages of a run share the size of their record.
        let sized = group.messages.chunk_by(continues_run).flat_map(|together| {
            let bytes = (together[0].encoded_len() + group.user.len() + ENTRY_OVERHEAD_BYTES) / together.len();
            together.iter().map(move |message| (message, bytes as u64))
        });
        let fits = |(at, (message, bytes)): &(usize, (&OutgoingMessage, u64))| {
            repeats.get(*at) == Some(&true) || self.take(message, *bytes)
        };
        sized.enumerate().take_while(fits).count()
    }
}

impl<E: Env> Service<E> {
    /// Returns the cluster's quotas for the size of rooms.
    pub async fn get_quotas(&self) -> Outcome<GetQuotasResponse> {
        self.shards().barrier(GroupId::META).await?;
        Ok(GetQuotasResponse { quotas: Some(self.shards().meta().view(|machine| machine.quotas())) })
    }

    /// Sets or removes one quota.
    pub async fn change_quota(&self, caller: &Caller, request: SetQuotaRequest) -> Outcome<SetQuotaResponse> {
        const STEP: &str = "change a quota";
        let admin = self.admin_permit(caller, STEP).await?;
        let SetQuotaRequest { request_id, change } = request;
        check::parse_request_id(&request_id)?;
        let set = QuotaSet { request_id, change, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::QuotaSet(set)).await?;
        Ok(SetQuotaResponse {})
    }

    /// Returns the space of a room, or `None` if it has no limit at which its publishers wait.
    pub(super) fn room_space(&self, permit: &Permit) -> Outcome<Option<RoomSpace>> {
        let row = &permit.row;
        let quota_bytes = self.room_size_limit(row);
        let retention = row.policy.and_then(|policy| policy.retention).unwrap_or_default();
        // Most publishes need no look at the replica.
        let queue = match row.until_acked && (retention.max_messages > 0 || retention.max_bytes > 0) {
            true => self.shards().group(permit.shard)?.view(|machine| machine.queue_fill(permit.room)),
            false => None,
        };
        let space = RoomSpace { size_bytes: row.size_bytes, quota_bytes, queue };
        Ok((quota_bytes.is_some() || queue.is_some()).then_some(space))
    }

    /// The size in bytes above which a room's quota refuses messages.
    fn room_size_limit(&self, room: &RoomRow) -> Option<u64> {
        let meta = self.shards().meta();
        let index = Some(meta.applied_index());
        let mut known = self.inner.space_quotas.lock();
        if known.index != index {
            *known = CachedQuotas { index, quotas: meta.view(|machine| machine.quotas()) };
        }
        known.quotas.limit(&room.subject, room.policy)
    }

    /// Queues as many messages of a publish request as fit into the room's `space`. The remaining messages keep
    /// their numbers, and the publisher sends them again. Only the returned future waits, so other rooms on the same
    /// stream are not held up.
    pub(super) fn publish_within_space(
        &self,
        space: RoomSpace,
        permit: Permit,
        mut group: PublishGroup,
        spans: &Spans,
    ) -> Outcome<impl Future<Output = Outcome<Published>> + Send + 'static + use<E>> {
        let Permit { shard, row, .. } = permit;
        let replica = self.shards().group(shard)?;
        let mut taken = space.count_fitting(&group, &[]);
        if taken < group.messages.len() {
            taken = space.count_fitting(&group, &replica.view(|machine| machine.repeats(&group)));
        }
        let left = group.messages.drain(taken..).count();
        let waiter = replica.await_commits();
        let queued = (taken > 0).then(|| self.shards().publish(shard, group, spans)).transpose()?;

        let shards = self.shards().clone();
        Ok(async move {
            let _waiter = waiter;
            let Some(queued) = queued else {
                // A replica that is stuck would refuse for ever. This code sends the publisher to another node.
                shards.barrier(shard).await.map_err(|failure| Failure { code: ErrorCode::NoLeader, ..failure })?;
                return Err(room_full_failure(&row, space));
            };
            let mut published = queued.await?;
            shards.wait_applied(shard, published.index, PROPOSE_PATIENCE).await?;
            reject_remaining_messages(&mut published.outcomes, left as u32, &row.subject);
            Ok(published)
        })
    }
}

/// Appends a rejection to `outcomes` for the last `count` messages of a publish request, which did not fit into the
/// room.
fn reject_remaining_messages(outcomes: &mut Vec<PublishOutcome>, count: u32, subject: &str) {
    let Some(last) = outcomes.last_mut().filter(|_| count > 0) else { return };
    let names_position =
        |reject: &Reject| matches!(reject.error_code(), ErrorCode::OutOfOrder | ErrorCode::UnknownProducer);
    if matches!(&last.outcome, Some(Became::Reject(reject)) if names_position(reject)) {
        last.count += count;
        return;
    }
    let expected = last.first_number.saturating_add(last.count.into());
    let message = format!(
        "message number {expected} was not stored, because room {subject} is full; resend from number {expected}"
    );
    let reject = Reject { expected, ..Reject::new(ErrorCode::OutOfOrder, message) };
    outcomes.push(PublishOutcome { first_number: expected, count, outcome: Some(Became::Reject(reject)) });
}

/// Builds the failure for a full room. The code is `DISK_FULL`, because clients of all versions wait and retry after it,
/// but not after `QUOTA_EXCEEDED`.
fn room_full_failure(room: &RoomRow, space: RoomSpace) -> Failure {
    let RoomRow { subject, floor, .. } = room;
    let raise_limit = |flag| format!("raise the limit with `unibusctl room update {subject} {flag}`");
    let (found, limit, unit, raise) = match space.queue.filter(|_| !space.is_above_quota()) {
        Some(queue) if (1..=queue.jobs).contains(&queue.jobs_max) => {
            (queue.jobs, queue.jobs_max, "jobs", raise_limit("--retain-messages COUNT"))
        }
        Some(queue) => (queue.bytes, queue.bytes_max, "bytes", raise_limit("--retain-bytes SIZE")),
        None => {
            let raise = format!(
                "ask an admin of the cluster for a larger quota: `unibusctl policy quota {subject} --room-bytes SIZE`"
            );
            (space.size_bytes, space.quota_bytes.unwrap_or_default(), "bytes", raise)
        }
    };
    let remedy = match room.until_acked {
        true => format!(
            "a work queue keeps each job until all its consumers have finished it, so start a worker if it has no \
             consumer, and have each consumer finish its jobs from sequence {floor} on, dead letters included"
        ),
        false => "purge the room or lower its retention".into(),
    };
    let message = format!(
        "room {subject} has {ROOM_FULL}: found {found} {unit}, at most {limit} are allowed; {remedy}, or {raise}"
    );
    Failure::new(ErrorCode::DiskFull, message).with_cause(Reason::RoomFull).after(ROOM_FULL_RETRY_DELAY)
}
