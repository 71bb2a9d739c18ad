//! The API for consumers that cover all rooms matching a subject filter (`machine/src/consumer/filter.rs`). Each shard
//! has its own copy of such a consumer, and an index of the rooms that have jobs for it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{select_all, try_join_all};
use tokio::task::yield_now;
use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, GroupId, Handle, RoomId};
use unibus_proto::limits::FETCH_WAIT_MAX;
use unibus_proto::log::{FilterChange, filter_change, proposal::Command};
use unibus_proto::row::RoomRow;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::change_filter_request::Kind;
use unibus_proto::v1::{
    ChangeFilterRequest, ChangeFilterResponse, Consumer, FilterConsumer, FindWorkRequest, FindWorkResponse,
    ListFiltersResponse,
};
use unibus_raft_store::env::{Env, Instant, now, sleep};

use super::consumers::{STALENESS_CHECK_INTERVAL, parse_consumer_owner_and_name, validate_key_header};
use crate::service::{Caller, Failure, Outcome, Service};

/// Maximum number of rooms in one response to `FindWork`.
const ROOMS_PER_RESPONSE_MAX: usize = 32;
/// Minimum pause between two searches for jobs on behalf of a waiting worker. Without it, each applied log entry would
/// start a search.
const JOB_SEARCH_PAUSE: Duration = Duration::from_millis(2);
/// Number of consumers that one step of a scan examines.
const SCAN_BATCH_SIZE: usize = 1_000;
/// Timeout for applying a change of a wildcard consumer to all the rooms that match its filter. A shard updates 32,000
/// rooms a second.
const ALL_ROOMS_UPDATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies a consumer that covers all rooms matching a filter: by its owner, name and filter.
struct FilterConsumerId {
    user: Handle,
    name: ConsumerName,
    filter: SubjectFilter,
}

impl FilterConsumerId {
    fn matches_room(&self, room: &RoomRow) -> bool {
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

    fn not_found(&self, actor: &Handle) -> Failure {
        let Self { user, name, filter } = self;
        let has = if user == actor { "you have".into() } else { format!("{user} has") };
        let message = format!("consumer {name}: {has} no consumer with that name in any room that matches {filter}");
        Failure::new(ErrorCode::ConsumerNotFound, message)
    }
}

impl<E: Env> Service<E> {
    fn room_shards(&self) -> impl Iterator<Item = GroupId> {
        self.shards().ids().filter(|group| !group.is_meta())
    }

    /// Returns true if every shard has a consumer with the owner and name in `named`, whose filter is the same or
    /// wider.
    fn all_shards_have_consumer(&self, named: &FilterConsumerId) -> bool {
        self.room_shards().all(|shard| self.shard_has_consumer(shard, named))
    }

    fn shard_has_consumer(&self, shard: GroupId, named: &FilterConsumerId) -> bool {
        self.shards().group(shard).is_ok_and(|it| it.view(|machine| named.is_covered_in_shard(machine)))
    }

    /// Returns true if a consumer that not all shards have is being removed, rather than created. Every change reaches
    /// the first shard before the others.
    async fn is_being_removed(&self, named: &FilterConsumerId) -> Outcome<bool> {
        if !self.room_shards().any(|shard| self.shard_has_consumer(shard, named)) {
            return Ok(false);
        }
        self.shards().barriers(self.room_shards().take(1)).await?;
        Ok(!self.room_shards().take(1).all(|first| self.shard_has_consumer(first, named)))
    }

    /// Creates, changes or removes a consumer that covers all rooms matching a filter. The change is made in every
    /// shard.
    pub async fn change_filter(&self, caller: &Caller, request: ChangeFilterRequest) -> Outcome<ChangeFilterResponse> {
        let named = FilterConsumerId {
            user: caller.user()?.0.clone(),
            name: request.name.parse()?,
            filter: request.filter.parse()?,
        };
        let kind = match request.kind() {
            Kind::Put | Kind::Adopt => filter_change::Kind::Put,
            Kind::Change => filter_change::Kind::Change,
            Kind::Remove => filter_change::Kind::Remove,
            Kind::Unspecified => return Err(Failure::invalid("kind: not set, expected put, adopt, change or remove")),
        };
        validate_key_header(&named.name, &request.key_header)?;
        self.shards().barriers(self.room_shards()).await?;
        if request.kind() == Kind::Adopt && self.all_shards_have_consumer(&named) {
            return self.wait_until_all_rooms_updated(&named).await.map(|()| ChangeFilterResponse {});
        }
        if request.kind() == Kind::Adopt && self.is_being_removed(&named).await? {
            return Err(named.not_found(&named.user));
        }

        let model = if kind == filter_change::Kind::Put {
            self.find_template_consumer(&named, &request.key_header).await?
        } else {
            None
        };
        if request.kind() == Kind::Adopt && model.is_none() {
            return Err(named.not_found(&named.user));
        }
        let change = FilterChange {
            user: named.user.to_string(),
            name: request.name,
            filter: request.filter,
            kind: kind.into(),
            change: request.change,
            key_header: request.key_header,
            from_earliest: request.from_earliest,
            model,
        };
        // All shards decide alike, so a refusal by the first one leaves all unchanged.
        let propose = |shard| self.shards().propose_and_see(shard, Command::FilterChange(change.clone()));
        try_join_all(self.room_shards().take(1).map(propose)).await?;
        try_join_all(self.room_shards().skip(1).map(propose)).await?;
        self.wait_until_all_rooms_updated(&named).await.map(|()| ChangeFilterResponse {})
    }

    /// Finds the existing consumer from which a new wildcard consumer inherits its settings.
    ///
    /// The candidates have the same owner and name, and cover either one matching room or a narrower filter. The oldest
    /// is chosen. Fails if `key_header` is set and a candidate orders its jobs by a different header.
    async fn find_template_consumer(
        &self,
        named: &FilterConsumerId,
        key_header: &str,
    ) -> Outcome<Option<FilterConsumer>> {
        let mut oldest: Option<FilterConsumer> = None;
        let mut note = |found: FilterConsumer| {
            if !key_header.is_empty() && found.key_header != key_header {
                return Err(Failure::invalid(format!(
                    "cannot update consumer {}: the request names the key header {key_header:?}, but in {} the consumer \
                     has the key header {:?}, and that setting cannot be changed; create another consumer",
                    named.name, found.filter, found.key_header
                )));
            }
            if oldest.as_ref().is_none_or(|oldest| found.created_ms < oldest.created_ms) {
                oldest = Some(found);
            }
            Ok(())
        };
        for shard in self.room_shards() {
            let replica = self.shards().group(shard)?;
            let filters = replica.view(|machine| machine.filter_consumers(&named.user, Some(&named.name)));
            let is_narrower = |found: &FilterConsumer| found.filter.parse().is_ok_and(|it| named.filter.covers(&it));
            filters.into_iter().filter(is_narrower).try_for_each(&mut note)?;
            let mut after = None;
            loop {
                after = replica.view(|machine| {
                    let (page, last) = machine.consumer_page(after.as_ref(), SCAN_BATCH_SIZE);
                    for (room, found) in page {
                        let is_named = found.user == named.user.as_str() && found.name == named.name.as_str();
                        if let Some(row) =
                            is_named.then(|| machine.room(room)).flatten().filter(|row| named.matches_room(row))
                        {
                            note(to_filter_consumer_template(row.subject, found))?;
                        }
                    }
                    Ok::<_, Failure>(last)
                })?;
                if after.is_none() {
                    break;
                }
                // Others may use the node between two pages.
                yield_now().await;
            }
        }
        Ok(oldest)
    }

    async fn wait_until_all_rooms_updated(
        &self,
        FilterConsumerId { user, name, filter }: &FilterConsumerId,
    ) -> Outcome<()> {
        let began = now::<E>();
        for shard in self.room_shards() {
            let replica = self.shards().group(shard)?;
            while replica.view(|machine| machine.is_sweeping(user, name, filter)) {
                if began.elapsed() > ALL_ROOMS_UPDATE_TIMEOUT {
                    let message =
                        format!("consumer {name}: the change has not reached all rooms of {filter} yet; it goes on");
                    return Err(Failure::new(ErrorCode::OutcomeUnknown, message));
                }
                replica.wait_applied(replica.applied_index() + 1, STALENESS_CHECK_INTERVAL).await.ok();
            }
        }
        Ok(())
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
        let (user, name) = parse_consumer_owner_and_name(actor, &request.name)?;
        let named = FilterConsumerId { user, name, filter: request.filter.parse()? };
        let ends = now::<E>() + Duration::from_millis(request.wait_ms).min(FETCH_WAIT_MAX);
        let replicas = self.room_shards().map(|shard| self.shards().group(shard)).collect::<Result<Vec<_>, _>>()?;
        let _waiters: Vec<_> = replicas.iter().map(|replica| replica.await_commits()).collect();
        let parked = request.parked_room_ids.iter().filter_map(|id| RoomId::from_bytes(id).ok()).collect();
        let mut is_current = false;
        loop {
            let applied: Vec<u64> = replicas.iter().map(|replica| replica.applied_index()).collect();
            let (room_ids, pause) = self.search_rooms_with_jobs(actor, &named, &parked)?;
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
            select_all(waits).await.0.ok();
        }
    }

    /// Returns the rooms whose jobs have waited longest, and the time to wait before searching again.
    fn search_rooms_with_jobs(
        &self,
        actor: &Handle,
        named: &FilterConsumerId,
        parked: &BTreeSet<RoomId>,
    ) -> Outcome<(Vec<bytes::Bytes>, Duration)> {
        let mut ready = Vec::new();
        let mut pause = STALENESS_CHECK_INTERVAL;
        for shard in self.room_shards() {
            let estimate_ms = self.shards().log_time_now(shard);
            self.shards().group(shard)?.view(|machine| {
                let now_ms = estimate_ms.max(machine.log_time());
                let until_ms = now_ms + STALENESS_CHECK_INTERVAL.as_millis() as u64;
                let wanted = |room| !parked.contains(&room) && may_fetch_in_room(machine, room, actor, named);
                for (due_ms, room) in
                    machine.rooms_with_work((&named.user, &named.name), until_ms, ROOMS_PER_RESPONSE_MAX, wanted)
                {
                    // An outage extends leases, but not their times in the index.
                    let ready_ms = machine.fetch_ready_ms(room, &named.user, &named.name, 0).unwrap_or(0);
                    match due_ms.max(ready_ms).saturating_sub(now_ms) {
                        0 => ready.push((due_ms, room)),
                        ms => pause = pause.min(Duration::from_millis(ms)),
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

/// Returns true if `room` matches the filter of the consumer `named`, and `actor` may fetch that consumer's jobs in the
/// room.
fn may_fetch_in_room(machine: &Machine, room: RoomId, actor: &Handle, named: &FilterConsumerId) -> bool {
    let readable = |user| machine.room_access(room, user).filter(|(row, may)| may.subscribe && row.closed_ms == 0);
    if !readable(&named.user).is_some_and(|(row, _)| named.matches_room(&row)) {
        return false;
    }
    let is_shared = || {
        let users = machine.consumer_shared_with(room, &named.user, &named.name);
        users.is_some_and(|users| users.iter().any(|user| user == actor.as_str()))
    };
    *actor == named.user || readable(actor).is_some_and(|(_, may)| may.manage || is_shared())
}

/// Converts the consumer of one room to the template for a consumer over a filter. The paused state is not copied,
/// because it is meant for that room only.
fn to_filter_consumer_template(subject: String, consumer: Consumer) -> FilterConsumer {
    let Consumer { name, settings, key_header, created_ms, rate, .. } = consumer;
    FilterConsumer { filter: subject, name, settings, key_header, created_ms, rate, ..FilterConsumer::default() }
}
