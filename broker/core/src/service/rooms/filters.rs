//! The API for consumers that cover all rooms matching a subject filter (`machine/src/consumer/filter.rs`). Each shard
//! has its own copy of such a consumer, and an index of the rooms that have jobs for it. This file lists them and finds
//! their work; `filter_changes.rs` changes them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::select_all;
use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, GroupId, Handle, RoomId};
use unibus_proto::limits::FETCH_WAIT_MAX;
use unibus_proto::row::RoomRow;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{FindWorkRequest, FindWorkResponse, ListFiltersResponse};
use unibus_raft_store::env::{Env, Instant, now, sleep};

use super::consumer_access::parse_consumer_name;
use super::consumers::STALENESS_CHECK_INTERVAL;
use crate::service::{Caller, Failure, Outcome, Service};

/// Maximum number of rooms in one response to `FindWork`.
const ROOMS_PER_RESPONSE_MAX: usize = 32;
/// Minimum pause between two searches for jobs on behalf of a waiting worker. Without it, each applied log entry would
/// start a search.
const JOB_SEARCH_PAUSE: Duration = Duration::from_millis(2);

/// Identifies a consumer that covers all rooms matching a filter: by its owner, name and filter.
pub(super) struct FilterConsumerId {
    pub user: Handle,
    pub name: ConsumerName,
    pub filter: SubjectFilter,
}

impl FilterConsumerId {
    pub fn matches_room(&self, room: &RoomRow) -> bool {
        room.subject.parse().is_ok_and(|subject| self.filter.matches(&subject))
    }

    /// Returns true if the shard whose state is `machine` has a consumer with this owner and name, whose filter matches
    /// at least the same rooms as this one's.
    fn is_covered_in_shard(&self, machine: &Machine) -> bool {
        let found = machine.filter_consumers(&self.user, Some(&self.name));
        found
            .iter()
            .filter_map(|found| found.filter.parse().ok())
            .any(|wider: SubjectFilter| wider.covers(&self.filter))
    }

    pub fn not_found(&self, actor: &Handle) -> Failure {
        let Self { user, name, filter } = self;
        let of_user = if user == actor { String::new() } else { format!(" of {user}") };
        let message = format!("consumer {name}: no room that matches {filter} has a consumer{of_user} with that name");
        Failure::new(ErrorCode::ConsumerNotFound, message)
    }
}

impl<E: Env> Service<E> {
    pub(super) fn room_shards(&self) -> impl Iterator<Item = GroupId> {
        self.shards().ids().filter(|group| !group.is_meta())
    }

    /// Returns true if every shard has a consumer with the owner and name in `named`, whose filter is the same or
    /// wider.
    pub(super) fn all_shards_have_consumer(&self, named: &FilterConsumerId) -> bool {
        self.room_shards().all(|shard| self.shard_has_consumer(shard, named))
    }

    pub(super) fn shard_has_consumer(&self, shard: GroupId, named: &FilterConsumerId) -> bool {
        self.shards().group(shard).is_ok_and(|it| it.view(|machine| named.is_covered_in_shard(machine)))
    }

    /// Lists the caller's consumers that cover all rooms matching a filter, including those that an interrupted change
    /// has left in only some shards.
    pub async fn list_filters(&self, caller: &Caller) -> Outcome<ListFiltersResponse> {
        let (user, _) = caller.user()?;
        self.shards().barriers(self.room_shards()).await?;
        let mut consumers = Vec::new();
        for shard in self.room_shards() {
            consumers.extend(self.shards().group(shard)?.view(|machine| machine.filter_consumers(user, None)));
        }
        consumers.sort_by(|one, other| (&one.name, &one.filter).cmp(&(&other.name, &other.filter)));
        consumers.dedup_by(|one, other| (&one.name, &one.filter) == (&other.name, &other.filter));
        Ok(ListFiltersResponse { consumers })
    }

    /// Returns the rooms in which a wildcard consumer has jobs, and waits for a job if there is none. The call does not
    /// take the jobs.
    pub async fn find_work(&self, caller: &Caller, request: FindWorkRequest) -> Outcome<FindWorkResponse> {
        let (actor, _) = caller.user()?;
        let (owner, name) = parse_consumer_name(&request.name)?;
        let user = owner.unwrap_or_else(|| actor.clone());
        let named = FilterConsumerId { user, name, filter: request.filter.parse()? };
        let ends = now::<E>() + Duration::from_millis(request.wait_ms).min(FETCH_WAIT_MAX);
        let replicas = self.room_shards().map(|shard| self.shards().group(shard)).collect::<Result<Vec<_>, _>>()?;
        let _waiters: Vec<_> = replicas.iter().map(|replica| replica.await_commits()).collect();
        let parked = request.parked_room_ids.iter().filter_map(|id| RoomId::from_bytes(id).ok()).collect();
        let mut is_current = false;
        loop {
            let applied: Vec<u64> = replicas.iter().map(|replica| replica.applied_index()).collect();
            let (room_ids, pause) = self.search_rooms_with_jobs(actor, &named, &parked, request.worker_id)?;
            if !room_ids.is_empty() {
                return Ok(FindWorkResponse { room_ids });
            }
            let has_filter = self.all_shards_have_consumer(&named);
            // This node may lag: it says that there is nothing only once it has all that was committed.
            if !is_current && (request.wait_ms == 0 || !has_filter) {
                self.shards().barriers(self.room_shards()).await?;
                is_current = true;
                continue;
            }
            if !has_filter {
                return Err(named.not_found(actor));
            }
            let left = ends.saturating_duration_since(now::<E>());
            if left.is_zero() {
                return Ok(FindWorkResponse::default());
            }
            self.shards().check_replicas_not_stale("find work", |group| !group.is_meta())?;
            sleep::<E>(JOB_SEARCH_PAUSE).await;
            let patience = pause.min(left).min(STALENESS_CHECK_INTERVAL);
            let waits =
                replicas.iter().zip(applied).map(|(replica, at)| Box::pin(replica.wait_applied(at + 1, patience)));
            self.while_running(select_all(waits)).await?.0.ok();
        }
    }

    /// Returns the rooms whose jobs have waited longest, and the time to wait before searching again.
    fn search_rooms_with_jobs(
        &self,
        actor: &Handle,
        named: &FilterConsumerId,
        parked: &BTreeSet<RoomId>,
        worker_id: u64,
    ) -> Outcome<(Vec<bytes::Bytes>, Duration)> {
        let mut ready = Vec::new();
        let mut pause = STALENESS_CHECK_INTERVAL;
        for shard in self.room_shards() {
            let estimate_ms = self.shards().log_time_now(shard);
            self.shards().group(shard)?.view(|machine| {
                let now_ms = estimate_ms.max(machine.log_time());
                let until_ms = now_ms + STALENESS_CHECK_INTERVAL.as_millis() as u64;
                let owners = if named.user == *actor { machine.owners_with_work() } else { vec![named.user.clone()] };
                for owner in &owners {
                    let consumer = (owner, &named.name);
                    let wanted =
                        |room| !parked.contains(&room) && may_fetch_in_room(machine, room, actor, owner, named);
                    for (due_ms, room) in machine.rooms_with_work(consumer, until_ms, ROOMS_PER_RESPONSE_MAX, wanted) {
                        // The index knows neither the worker's share, nor the outages that extend leases.
                        let ready_ms = machine.fetch_ready_ms(room, consumer, 0, worker_id).unwrap_or(0);
                        match due_ms.max(ready_ms).saturating_sub(now_ms) {
                            0 => ready.push((due_ms, room)),
                            ms => pause = pause.min(Duration::from_millis(ms)),
                        }
                    }
                }
            });
        }
        ready.sort_unstable();
        ready.truncate(ROOMS_PER_RESPONSE_MAX);
        // Ids ascend with the time of creation, so each round takes the rooms in the same order.
        ready.sort_unstable_by_key(|(_, room)| *room);
        Ok((ready.into_iter().map(|(_, room)| room.to_bytes()).collect(), pause))
    }
}

/// Returns true if `room` matches the filter of `named`, and `actor` may fetch the jobs of the consumer that `owner` has
/// there under that name.
fn may_fetch_in_room(
    machine: &Machine,
    room: RoomId,
    actor: &Handle,
    owner: &Handle,
    named: &FilterConsumerId,
) -> bool {
    let Some((row, may)) = machine.room_access(room, actor) else { return false };
    if !may.subscribe || row.closed_ms != 0 || !named.matches_room(&row) {
        return false;
    }
    let is_shared = || {
        let users = machine.consumer_shared_with(room, owner, &named.name);
        users.is_some_and(|users| users.iter().any(|user| user == actor.as_str()))
    };
    let is_meant = named.user == *owner || machine.consumer_owners(room, actor, &named.name) == [owner.clone()];
    is_meant && (actor == owner || may.manage || is_shared())
}
