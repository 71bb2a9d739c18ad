//! The API for consumers. The state machine decides which messages a fetch gets (`machine/src/consumer/mod.rs`). Any
//! node can propose a fetch, wait for messages and read their bodies, and keeps no state of its own for that.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use prost::Message as _;
use tokio::task::yield_now;
use unibus_machine::{FORWARD_DEFAULT_START, KEYS_AHEAD_MAX, Machine, StoredDelivery, is_forward, is_search};
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::{ChunkWriter, DeliveryBatch, shown_bytes};
use unibus_proto::feature::{CLIENT_LEVEL, FEATURE_LEVEL};
use unibus_proto::id::{ConsumerName, GroupId, Handle, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, DEAD_MAX, FETCH_WAIT_MAX, PAGE_BYTES_MAX};
use unibus_proto::log::{
    ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRemove, FetchReply, HandedOut, proposal::Command, reply::Reply,
};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::settlement::Outcome as Became;
use unibus_proto::v1::{
    AckRequest, AckResponse, Consumer, Delivery, ExplainDeliveryRequest, ExplainDeliveryResponse, FetchRequest,
    FetchResponse, Header, ListConsumersRequest, ListConsumersResponse, ListDeadRequest, ListDeadResponse,
    PutConsumerRequest, PutConsumerResponse, RemoveConsumerRequest, RemoveConsumerResponse, SealedRun, Settlement,
    Sharing, delivery,
};
use unibus_raft_store::Runs;
use unibus_raft_store::env::{Env, Instant, InstantOf, now, sleep};
use unibus_trust::uses_keyrings;

use super::consumer_access::{AuthorizedConsumer, ConsumerAction, parse_consumer_name};
use super::messages::undecodable_entry_failure;
use super::older_clients::{lacks_envelopes, require_all_readable, require_client_level};
use crate::service::check::{parse_handle, unexpected_reply};
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service};

/// Maximum number of entries that are read in search of a consumer's oldest job, skipping entries that are not jobs.
const NON_JOBS_SKIPPED_MAX: u64 = 32;
/// Two fetched jobs are read from disk in one operation if at most this many entries lie between them. The extra
/// entries cost little, because the disk is read in whole records anyway.
const READ_GAP_ENTRIES_MAX: u64 = 16;
/// Interval at which a waiting fetch checks that this node still receives entries. It is short compared to a failover.
pub(super) const STALENESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a fetch is proposed again after it found nothing. A message that is due by this node's clock may not be
/// due yet by the leader's.
const CLOCK_SKEW_PAUSE: Duration = Duration::from_millis(50);
/// Number of consumers that one step of a listing examines.
const SCAN_BATCH_SIZE: usize = 1_000;
/// Maximum number of consumers in a listing that covers all rooms.
const LISTED_CONSUMERS_MAX: usize = 100;

impl AuthorizedConsumer {
    /// Returns the sequence at which the caller became a member; `None` if the room is not encrypted, or the caller is
    /// not a member.
    fn member_since(&self) -> Option<u64> {
        let is_encrypted = self.permit.row.policy.is_some_and(|policy| policy.encrypt);
        self.permit.member().filter(|_| is_encrypted).map(|member| member.since_sequence)
    }

    /// Checks whether the consumer has jobs that other workers could not decrypt, but that the caller can, because the
    /// caller joined the encrypted room earlier. If so, returns the sequence at which the caller joined.
    fn declined_jobs_start_sequence(&self, machine: &Machine) -> Option<u64> {
        self.member_since().filter(|since| machine.has_declined(self.permit.room, (&self.user, &self.name), *since))
    }
}

/// Refuses a key that looks like a whole header. No message would have it, so the consumer would order nothing.
pub(super) fn validate_key_header(consumer: &ConsumerName, key_header: &str) -> Outcome<()> {
    if !key_header.contains(':') {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "consumer {consumer}: the key {key_header:?} contains ':', but a key takes only the name of a header, such as \
         `host` for `host:web1`"
    )))
}

impl<E: Env> Service<E> {
    /// Returns true if a work queue must keep, rather than delete, the jobs that the caller makes a consumer skip. They
    /// are kept if the caller asks for that (`is_wanted`) or may not purge the room.
    fn must_keep_skipped_jobs(
        &self,
        AuthorizedConsumer { permit, actor, .. }: &AuthorizedConsumer,
        is_wanted: bool,
    ) -> bool {
        let may_purge = self.decide_action(actor, permit, Action::Purge).is_ok();
        is_wanted || !may_purge
    }

    /// Fails with `UserNotFound` if `sharing` adds a name to `shared_with` that no user has. Whoever got that name
    /// later would inherit the share.
    pub(super) async fn require_added_users(
        &self,
        consumer: &ConsumerName,
        sharing: &Sharing,
        shared_with: &[String],
    ) -> Outcome<()> {
        // The user may have been added through another node a moment ago.
        self.shards().barrier(GroupId::META).await?;
        for name in sharing.users.iter().filter(|name| !shared_with.contains(name)) {
            let user = parse_handle(name)?;
            if self.shards().meta().view(|machine| machine.user(&user)).is_none() {
                let message = format!("share consumer {consumer}: user {user} not found; ask an admin to add it");
                return Err(Failure::new(ErrorCode::UserNotFound, message));
            }
        }
        Ok(())
    }

    /// Creates a consumer, or changes an existing one.
    pub async fn put_consumer(&self, caller: &Caller, request: PutConsumerRequest) -> Outcome<PutConsumerResponse> {
        match self.put_consumer_once(caller, request.clone()).await {
            // Another user has taken the name meanwhile, so it now means that consumer.
            Err(failure) if failure.code == ErrorCode::AlreadyExists => self.put_consumer_once(caller, request).await,
            answer => answer,
        }
    }

    async fn put_consumer_once(&self, caller: &Caller, request: PutConsumerRequest) -> Outcome<PutConsumerResponse> {
        // A worker states its settings at each start.
        let is_worker = request.keeps_unset && !request.moves && request.paused.is_none() && request.sharing.is_none();
        let action = if is_worker { ConsumerAction::Work } else { ConsumerAction::Manage };
        let mut target = self.authorize_consumer(caller, request.room.as_ref(), &request.name, action).await?;
        if request.keeps_skipped {
            self.check_consumer_access(&target, &target.permit, ConsumerAction::WorkWithoutAdminRights)?;
        }
        validate_key_header(&target.name, &request.key_header)?;
        // "Latest" refers to what is committed now.
        target.permit = self.linearizable_permit(caller, &RoomLookup::Id(target.permit.room), Action::Read).await?;
        let replica = self.shards().group(target.permit.shard)?;
        let shared_with = replica.view(|it| it.consumer_shared_with(target.permit.room, &target.user, &target.name));
        let exists = shared_with.is_some();
        if let Some(sharing) = &request.sharing {
            self.require_added_users(&target.name, sharing, &shared_with.unwrap_or_default()).await?;
        }
        let mut must_exist = request.must_exist || target.user != target.actor;
        let start = match request.start.and_then(|start| start.from) {
            Some(start) => self.start_position(&target.permit, start).await,
            None if request.moves => return Err(Failure::invalid("start: not set, but `moves` needs one")),
            // A new webhook would get the room's whole history.
            None if is_forward(&target.name) && !target.permit.row.until_acked => Ok(FORWARD_DEFAULT_START),
            None => Ok(target.permit.row.floor),
        };
        let next_sequence = match start {
            // A start script goes on naming a message that the room has deleted long ago.
            Err(failure) if failure.code == ErrorCode::OutOfRange && exists && !request.moves => {
                must_exist = true;
                0
            }
            found => found?,
        };
        let put = ConsumerPut {
            consumer: target.to_consumer_ref(),
            settings: request.settings,
            next_sequence,
            keeps_unset: request.keeps_unset,
            moves: request.moves,
            clears: request.clears,
            paused: request.paused,
            must_exist,
            sharing: request.sharing,
            rate: request.rate,
            key_header: request.key_header,
            keeps_skipped: self.must_keep_skipped_jobs(&target, request.keeps_skipped),
            actor: target.actor.to_string(),
        };
        match self.shards().propose_and_see(target.permit.shard, Command::ConsumerPut(put)).await? {
            (_, Reply::Consumer(mut reply)) => {
                let AuthorizedConsumer { permit, user, name, .. } = target;
                let undelivered =
                    replica.view(|machine| machine.consumer_backlog(permit.room, &user, &name)).unwrap_or(0);
                reply.consumer = reply.consumer.map(|it| Consumer {
                    subject: permit.row.subject,
                    user: user.to_string(),
                    undelivered,
                    ..it
                });
                Ok(reply)
            }
            (_, other) => Err(unexpected_reply("consumer put", &other)),
        }
    }

    /// Lists the consumers of one room, or, without a room, those with the largest backlogs in all rooms. The list has
    /// the caller's own consumers, all that the caller may see, or those that one name means.
    pub async fn list_consumers(
        &self,
        caller: &Caller,
        request: ListConsumersRequest,
    ) -> Outcome<ListConsumersResponse> {
        let (user, _) = caller.user()?;
        let is_admin = request.of_all_users
            && request.name.is_empty()
            && self.admin_permit(caller, "list consumers").await.is_ok();
        if request.room.is_none() {
            return self.busiest_consumers(user, &request, is_admin).await;
        }
        let permit = self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Read).await?;
        let named = match request.name.as_str() {
            "" => None,
            name => Some(self.authorize_consumer(caller, request.room.as_ref(), name, ConsumerAction::Work).await?),
        };
        let sees_all = is_admin || request.of_all_users && self.decide_action(user, &permit, Action::Oversee).is_ok();
        let replica = self.shards().group(permit.shard)?;
        if let Some(named) = named.as_ref().filter(|_| request.only_limits) {
            let consumer = replica.view(|machine| machine.consumer_limits(permit.room, &named.user, &named.name));
            return Ok(ListConsumersResponse { consumers: Vec::from_iter(consumer), ..Default::default() });
        }

        let (mut found, others) = replica.view(|machine| {
            let mut consumers = machine.consumers_of_all(permit.room);
            let all = consumers.len();
            consumers.retain(|consumer| match &named {
                Some(named) => consumer.user == named.user.as_str() && consumer.name == named.name.as_str(),
                None => {
                    sees_all || consumer.user == user.as_str() || request.of_all_users && is_shared_with(consumer, user)
                }
            });
            let others = (all - consumers.len()) as u32;
            let row = machine.room(permit.room).unwrap_or_default();
            let todo = |consumer| ConsumerBacklog::of(permit.shard, permit.room, &row, consumer);
            (consumers.into_iter().map(todo).collect::<Vec<_>>(), others)
        });
        if request.counts_workers {
            self.fill_worker_counts(&mut found, Some(permit.room)).await;
        }
        let mut consumers = Vec::new();
        for mut todo in found {
            // Retention may delete the entry meanwhile: then its age is not known for a moment.
            let oldest_ms = self.oldest_unfinished_job_ms(&mut todo).await.ok().flatten().unwrap_or_default();
            consumers.push(Consumer { oldest_ms, ..todo.consumer });
        }
        Ok(ListConsumersResponse { consumers, others, more: false })
    }

    /// Lists the consumers with the most unfinished jobs in all rooms, among those that `user` may see.
    async fn busiest_consumers(
        &self,
        user: &Handle,
        request: &ListConsumersRequest,
        is_admin: bool,
    ) -> Outcome<ListConsumersResponse> {
        let named = (!request.name.is_empty()).then(|| parse_consumer_name(&request.name)).transpose()?;
        self.shards().barriers(self.shards().ids()).await?;
        let (mut busiest, mut more) = (Vec::new(), false);
        for group in self.shards().ids().filter(|group| !group.is_meta()) {
            let (replica, mut after) = (self.shards().group(group)?, None);
            loop {
                let last = replica.view(|machine| {
                    let (page, last) = machine.consumer_page(after.as_ref(), SCAN_BATCH_SIZE);
                    // Consumers of a room follow each other.
                    let mut rooms = None;
                    for (room, consumer) in page {
                        let is_own = consumer.user == user.as_str();
                        let is_wanted = match &named {
                            None => is_own || request.of_all_users,
                            Some((_, name)) if consumer.name != name.as_str() => false,
                            Some((Some(owner), _)) => consumer.user == owner.as_str(),
                            Some((None, name)) => {
                                matches!(&machine.consumer_owners(room, user, name)[..], [it] if it.as_str() == consumer.user)
                            }
                        };
                        if !is_wanted {
                            continue;
                        }
                        if rooms.as_ref().is_none_or(|(known, _)| *known != room) {
                            rooms = Some((room, machine.room_access(room, user)));
                        }
                        let Some((_, Some((row, may)))) = &rooms else { continue };
                        if may.subscribe && (is_own || is_admin || may.manage || is_shared_with(&consumer, user)) {
                            busiest.push(ConsumerBacklog::of(group, room, row, consumer));
                        }
                    }
                    last
                });
                busiest.sort_by_cached_key(|todo| (Reverse(todo.count()), todo.consumer.subject.clone()));
                more |= busiest.len() > LISTED_CONSUMERS_MAX;
                busiest.truncate(LISTED_CONSUMERS_MAX);
                if last.is_none() {
                    break;
                }
                after = last;
                // Others may use the node between two pages.
                yield_now().await;
            }
        }
        if request.counts_workers {
            self.fill_worker_counts(&mut busiest, None).await;
        }
        let mut consumers = Vec::new();
        for mut todo in busiest {
            if todo.unfinished.end - todo.unfinished.start <= NON_JOBS_SKIPPED_MAX {
                drop(self.oldest_unfinished_job_ms(&mut todo).await);
            }
            consumers.push(todo.consumer);
        }
        Ok(ListConsumersResponse { consumers, others: 0, more })
    }

    /// Fills in the number of workers of each consumer in `listed`. If `room` is given, all of them must belong to that
    /// room.
    async fn fill_worker_counts(&self, listed: &mut [ConsumerBacklog], room: Option<RoomId>) {
        if !listed.is_empty() {
            let census = self.collect_workers(room).await;
            listed.iter_mut().for_each(|todo| self.count_workers(todo, census.as_ref()));
        }
    }

    /// Advances the start of `todo.unfinished` to the consumer's first unfinished job, skipping entries that are known
    /// not to be jobs, such as membership changes.
    pub(in crate::service) fn skip_leading_non_jobs(&self, todo: &mut ConsumerBacklog) {
        let Ok(replica) = self.shards().group(todo.shard) else { return };
        let has_work = todo.consumer.undelivered > 0 || todo.consumer.unacked > 0;
        let first = replica.view(|machine| machine.next_job(todo.room, todo.unfinished.start)).filter(|_| has_work);
        todo.unfinished.start = first.map_or(todo.unfinished.end, |first| first.min(todo.unfinished.end));
    }

    /// Returns the timestamp of a consumer's oldest unfinished job, in Unix milliseconds. If there is none, returns
    /// `None` and sets the consumer's backlog to 0.
    ///
    /// Entries from before feature level 9 must be read to tell whether they are jobs. If the limit on such reads is
    /// reached before a job is found, the result is the timestamp of the last entry that was read.
    pub(in crate::service) async fn oldest_unfinished_job_ms(
        &self,
        todo: &mut ConsumerBacklog,
    ) -> Outcome<Option<u64>> {
        self.skip_leading_non_jobs(todo);
        let mut passed_ms = None;
        for sequence in todo.unfinished.clone().take(NON_JOBS_SKIPPED_MAX as usize) {
            let found = self.read_timeline(todo.shard, todo.room, sequence, 1, 1).await?;
            let Some(entry) = found.first() else { return Ok(None) };
            if is_job(entry)? {
                return Ok(Some(entry.at_ms));
            }
            passed_ms = Some(entry.at_ms);
        }
        if todo.unfinished.end - todo.unfinished.start > NON_JOBS_SKIPPED_MAX {
            return Ok(passed_ms);
        }
        todo.consumer.undelivered = 0;
        Ok(None)
    }

    /// Returns a page of a consumer's dead letters, each with the reason why it failed.
    pub async fn list_dead(&self, caller: &Caller, request: ListDeadRequest) -> Outcome<ListDeadResponse> {
        let target =
            self.authorize_consumer(caller, request.room.as_ref(), &request.name, ConsumerAction::Work).await?;
        self.shards().barrier(target.permit.shard).await?;
        let replica = self.shards().group(target.permit.shard)?;
        let page = DEAD_MAX as usize;
        let consumer = (&target.user, &target.name);
        let found =
            replica.view(|machine| machine.dead_page(target.permit.room, consumer, request.from_sequence, page + 1));
        let mut messages = found.ok_or_else(|| target.not_found())?;
        let next_sequence = messages.get(page).map_or(0, |next| next.sequence);
        messages.truncate(page);
        Ok(ListDeadResponse { messages, next_sequence })
    }

    /// Returns the delivery state of one message in a consumer.
    pub async fn explain_delivery(
        &self,
        caller: &Caller,
        request: ExplainDeliveryRequest,
    ) -> Outcome<ExplainDeliveryResponse> {
        let target =
            self.authorize_consumer(caller, request.room.as_ref(), &request.name, ConsumerAction::Work).await?;
        self.shards().barrier(target.permit.shard).await?;
        let replica = self.shards().group(target.permit.shard)?;
        let consumer = (&target.user, &target.name);
        let found = replica.view(|machine| machine.explain_delivery(target.permit.room, consumer, request.sequence));
        found.ok_or_else(|| target.not_found())
    }

    /// Deletes a consumer.
    pub async fn remove_consumer(
        &self,
        caller: &Caller,
        request: RemoveConsumerRequest,
    ) -> Outcome<RemoveConsumerResponse> {
        let target =
            self.authorize_consumer(caller, request.room.as_ref(), &request.name, ConsumerAction::Manage).await?;
        let remove = ConsumerRemove { consumer: target.to_consumer_ref() };
        self.shards().propose(target.permit.shard, Command::ConsumerRemove(remove)).await?;
        Ok(RemoveConsumerResponse {})
    }

    /// Delivers a consumer's next messages to a worker. If there are none, waits up to the request's `wait_ms` for one.
    /// A request that carries results never waits, because its worker needs to know that they are recorded.
    pub async fn fetch(&self, caller: &Caller, request: FetchRequest) -> Outcome<FetchResponse> {
        let FetchRequest {
            room, name, count_max, wait_ms, fetch_id, bytes_max, confirmed, prefetch, worker_id, ..
        } = request;
        let bytes_max = if bytes_max == 0 { PAGE_BYTES_MAX } else { PAGE_BYTES_MAX.min(bytes_max as usize) };
        if !(1..=BATCH_MESSAGES_MAX as u32).contains(&count_max) {
            let why = format!(
                "count_max: found {count_max}, expected 1 to {BATCH_MESSAGES_MAX} as the maximum number of \
                     messages to fetch"
            );
            return Err(Failure::invalid(why));
        }
        let action = ConsumerAction::work(request.without_admin_rights);
        let target = self.authorize_consumer(caller, room.as_ref(), &name, action).await?;
        if uses_keyrings(&target.permit.row) {
            // The worker would fail at a job's keyring, and use up one of the job's deliveries at each restart.
            require_client_level(caller, CLIENT_LEVEL)?;
        }
        let runs = if request.takes_runs { Runs::Whole } else { Runs::Split };
        let ends = now::<E>() + Duration::from_millis(wait_ms).min(FETCH_WAIT_MAX);
        let mut response = FetchResponse::default();
        let mut results =
            AckRequest { settlements: request.settlements, history: request.history, ..Default::default() };
        let has_results = !results.settlements.is_empty();
        if has_results && self.shards().served_level() < FEATURE_LEVEL {
            // An older node would ignore results inside a fetch.
            response.lost = self.propose_ack(&target, std::mem::take(&mut results)).await?.lost;
        }
        let mut results = (!results.settlements.is_empty()).then(|| Box::new(self.build_ack(&target, results)));
        if wait_ms == 0 && !has_results {
            // A caller that does not wait gets everything committed before its request.
            self.shards().barrier(target.permit.shard).await?;
        }
        let AuthorizedConsumer { permit, user, name, .. } = &target;
        let replica = self.shards().group(permit.shard)?;
        let overflows = || replica.view(|machine| machine.consumer_overflows(permit.room, user, name));
        let mut looked_at = count_max as usize * if overflows() { 2 } else { 1 };
        let mut patience = Duration::ZERO;
        while has_results || self.wait_for_jobs(&target, (fetch_id, worker_id), ends, patience).await? {
            self.reauthenticate_stream(caller).await?;
            if lacks_envelopes(caller) && results.is_none() {
                replica
                    .view(|machine| machine.room(permit.room))
                    .map_or(Ok(()), |room| require_all_readable(caller, &room))?;
            }
            let keys = self.read_next_ordering_keys(permit, (user, name), looked_at).await?;
            let takes_declined_from = replica.view(|machine| target.declined_jobs_start_sequence(machine));
            let fetch = ConsumerFetch {
                consumer: target.to_consumer_ref(),
                count_max,
                keys,
                fetch_id,
                confirmed,
                takes_declined_from,
                prefetch,
                actor: target.actor.to_string(),
                worker_id: Some(worker_id),
                results: results.take(),
            };
            let fetched = self.shards().propose_and_see(target.permit.shard, Command::ConsumerFetch(fetch)).await;
            let mut fetched = match fetched {
                Ok((_, Reply::Fetched(fetched))) => fetched,
                Ok((_, other)) => return Err(unexpected_reply("consumer fetch", &other)),
                Err(error) => return Err(self.explain_lost_room(&target, error).await),
            };
            response.lost.append(&mut fetched.lost);
            let found = self.build_fetch_response(caller, &target, fetched, bytes_max, runs).await?;
            if has_results || !found.deliveries.is_empty() {
                self.counters().delivered(found.deliveries.len());
                response = FetchResponse { lost: response.lost, ..found };
                break;
            }
            // All of those entries may have to wait for others with the same key.
            looked_at = (2 * looked_at).min(if overflows() { KEYS_AHEAD_MAX } else { BATCH_MESSAGES_MAX });
            patience = CLOCK_SKEW_PAUSE;
        }

        let now_ms = self.shards().log_time_now(permit.shard);
        response.missed =
            replica.view(|machine| machine.recently_missed(permit.room, (user, name), now_ms)).unwrap_or(0);
        Ok(response)
    }

    /// Settles delivered messages: acknowledges them, asks for a retry, or gives them up.
    pub async fn ack(&self, caller: &Caller, request: AckRequest) -> Outcome<AckResponse> {
        let action = ConsumerAction::work(request.without_admin_rights);
        let target = self.authorize_consumer(caller, request.room.as_ref(), &request.name, action).await?;
        self.propose_ack(&target, request).await
    }

    /// Builds the command that records a worker's results. It sets no jobs aside.
    fn build_ack(&self, target: &AuthorizedConsumer, request: AckRequest) -> ConsumerAck {
        let AckRequest { mut settlements, reasons, fetch_id, history, skips, unreadable, long_delays, .. } = request;
        for settlement in &mut settlements {
            settlement.waits = true;
        }
        ConsumerAck {
            consumer: target.to_consumer_ref(),
            settlements,
            reasons,
            fetch_id,
            history,
            keeps_skipped: skips && self.must_keep_skipped_jobs(target, false),
            unreadable,
            set_aside: Vec::new(),
            member_since: target.member_since().filter(|_| unreadable).unwrap_or(0),
            long_delays,
        }
    }

    async fn propose_ack(&self, target: &AuthorizedConsumer, request: AckRequest) -> Outcome<AckResponse> {
        let AuthorizedConsumer { permit, actor, user, name } = target;
        let mut ack = self.build_ack(target, request);
        if ack.unreadable && ack.settlements.len() <= BATCH_MESSAGES_MAX {
            // This node must know the membership and the sharing under which another node has delivered the jobs.
            self.shards().barrier(permit.shard).await?;
            let replica = self.shards().group(permit.shard)?;
            let times =
                replica.view(|machine| machine.times_to_set_aside(permit.room, (user, name), actor, &ack.settlements));
            ack.set_aside = times.unwrap_or_default();
        }
        let set_aside = ack.set_aside.clone();
        match self.shards().propose(permit.shard, Command::ConsumerAck(ack)).await {
            Ok((_, Reply::Settled(settled))) => Ok(AckResponse { set_aside, ..settled }),
            Ok(_) => Ok(AckResponse { set_aside, lost: Vec::new() }),
            Err(error) => Err(self.explain_lost_room(target, error).await),
        }
    }

    /// Replaces a `RoomNotFound` error of the state machine, which names only the room's id, with one that tells the
    /// worker why it has lost access. Other errors are returned unchanged.
    async fn explain_lost_room(
        &self,
        AuthorizedConsumer { permit, actor, .. }: &AuthorizedConsumer,
        error: impl Into<Failure>,
    ) -> Failure {
        let failure: Failure = error.into();
        if failure.code != ErrorCode::RoomNotFound || self.shards().barrier(permit.shard).await.is_err() {
            return failure;
        }
        let wanted = permit.row.subject.parse().map_or(RoomLookup::Id(permit.room), RoomLookup::Subject);
        self.lost_access_failure(actor, permit.shard, permit.room, &wanted)
    }

    /// Waits until the consumer has a job to deliver, and returns false if the deadline `ends` passes first. If the job
    /// has only just become due by this node's clock, waits for another `patience`, because the leader's clock may be
    /// behind.
    async fn wait_for_jobs(
        &self,
        target @ AuthorizedConsumer { permit, user, name, .. }: &AuthorizedConsumer,
        (fetch_id, worker_id): (u64, u64),
        ends: InstantOf<E>,
        patience: Duration,
    ) -> Outcome<bool> {
        let replica = self.shards().group(permit.shard)?;
        let _waiter = replica.await_commits();
        loop {
            let applied = replica.applied_index();
            let ready_ms =
                replica.view(|machine| machine.fetch_ready_ms(permit.room, (user, name), fetch_id, worker_id));
            let pause = match ready_ms {
                // A consumer that is unknown here may have been created a moment ago.
                None | Some(0) => return Ok(true),
                Some(_) if replica.view(|machine| target.declined_jobs_start_sequence(machine)).is_some() => {
                    return Ok(true);
                }
                Some(due_ms) => Duration::from_millis(due_ms.saturating_sub(self.shards().log_time_now(permit.shard))),
            };
            if pause.is_zero() {
                sleep::<E>(patience).await;
                return Ok(true);
            }
            let left = ends.saturating_duration_since(now::<E>());
            if left.is_zero() {
                return Ok(false);
            }
            // Callers without fetch ids expect empty answers during an outage, and may exit on an error.
            if fetch_id != 0 {
                self.shards().check_replicas_not_stale("fetch", |group| group == permit.shard)?;
            }
            let next_entry = replica.wait_applied(applied + 1, pause.min(left).min(STALENESS_CHECK_INTERVAL));
            if let Err(stopping) = self.while_running(next_entry).await {
                return if fetch_id == 0 { Ok(false) } else { Err(stopping) };
            }
        }
    }

    /// Reads the entries that the consumer has handed out for a fetch, and builds the worker's response. Entries that
    /// are not jobs are acknowledged at once. Jobs that do not fit into `bytes_max` are given back to the consumer.
    async fn build_fetch_response(
        &self,
        caller: &Caller,
        target: &AuthorizedConsumer,
        fetched: FetchReply,
        bytes_max: usize,
        form: Runs,
    ) -> Outcome<FetchResponse> {
        let replica = self.shards().group(target.permit.shard)?;
        // The room's first envelope may have arrived together with this fetch.
        let room = lacks_envelopes(caller).then(|| replica.view(|machine| machine.room(target.permit.room))).flatten();
        let end = room.and_then(|room| room.envelopes_from).unwrap_or(u64::MAX);
        let mut out = FetchResponseBuilder { bytes_max, end, lease_id: fetched.lease_id, ..Default::default() };
        for runs in
            fetched.runs.chunk_by(|run, next| next.first_sequence <= end_sequence_of(run) + READ_GAP_ENTRIES_MAX)
        {
            self.read_fetched_ranges(&target.permit, runs, form, &mut out).await?;
        }
        let FetchResponseBuilder { chunk, deliveries, own_settlements, .. } = out;
        if !own_settlements.is_empty() {
            self.propose_ack(target, AckRequest { settlements: own_settlements, ..AckRequest::default() }).await?;
        }
        // The entries may lie behind a removal that this node has applied since.
        let wanted = RoomLookup::Id(target.permit.room);
        let permit = self
            .local_permit(&target.actor, &wanted, Action::Read)
            .ok_or_else(|| self.no_access_failure(&target.actor, &wanted))?;
        self.check_consumer_access(target, &permit, ConsumerAction::Work)?;
        let mut batch = DeliveryBatch::new(permit.room.to_bytes(), permit.row.subject.into());
        if !deliveries.is_empty() {
            batch.push(chunk.finish());
        }
        let FetchReply { until_ms, confirm, ack_wait_ms, lease_id, .. } = fetched;
        let history = Some(self.history_id_of(permit.shard)?);
        let order = replica.view(|machine| machine.consumer_order(permit.room, &target.user, &target.name));
        let key_header = order.map(|(key_header, _)| key_header).unwrap_or_default();
        Ok(FetchResponse {
            batch: Some(batch),
            deliveries,
            until_ms,
            confirm,
            ack_wait_ms,
            history,
            missed: 0,
            lease_id,
            key_header,
            lost: Vec::new(),
        })
    }

    /// Reads fetched entries from disk and adds them to `out`. `runs` are their ranges of sequences, which lie close
    /// together, so that one read can cover several ranges.
    async fn read_fetched_ranges(
        &self,
        permit: &Permit,
        runs: &[HandedOut],
        form: Runs,
        out: &mut FetchResponseBuilder,
    ) -> Outcome<()> {
        let last_end = runs.last().map_or(0, end_sequence_of);
        let mut next = 0;
        // The runs that are not read to their end yet.
        let mut open = runs;
        while let Some(run) = open.first().filter(|_| !out.is_full) {
            next = next.max(run.first_sequence);
            let bytes_left = out.bytes_max.saturating_sub(out.chunk.bytes()).max(1);
            let count = (last_end - next) as usize;
            let read = match self.read_records(permit.shard, permit.room, next, bytes_left, count, form).await {
                // Retention removed the messages first; they count as missed once they are given back.
                Err(failure) if failure.code == ErrorCode::OutOfRange => Vec::new(),
                read => read?,
            };
            if read.is_empty() {
                out.release(next..end_sequence_of(run));
                open = &open[1..];
            }
            for entry in read {
                next = out.add_record(&entry, open)?;
                open = &open[open.partition_point(|run| end_sequence_of(run) <= next)..];
                if out.is_full {
                    break;
                }
            }
        }
        open.iter().for_each(|run| out.release(next.max(run.first_sequence)..end_sequence_of(run)));
        Ok(())
    }
}

fn end_sequence_of(run: &HandedOut) -> u64 {
    run.first_sequence + u64::from(run.count)
}

/// A consumer, with the range of sequences from its first unfinished entry to the end of its room.
#[derive(Clone)]
pub(in crate::service) struct ConsumerBacklog {
    pub shard: GroupId,
    pub room: RoomId,
    pub consumer: Consumer,
    pub unfinished: Range<u64>,
}

impl ConsumerBacklog {
    pub fn of(shard: GroupId, room: RoomId, row: &RoomRow, consumer: Consumer) -> Self {
        let unfinished = consumer.acked_to.max(row.floor).min(row.next_sequence)..row.next_sequence;
        Self { shard, room, consumer: Consumer { subject: row.subject.clone(), ..consumer }, unfinished }
    }

    /// Returns the number of the consumer's unfinished jobs: undelivered, unacknowledged and dead ones.
    pub fn count(&self) -> u64 {
        self.consumer.undelivered + u64::from(self.consumer.unacked) + u64::from(self.consumer.dead)
    }
}

fn is_shared_with(consumer: &Consumer, user: &Handle) -> bool {
    consumer.shared_with.iter().any(|with| with == user.as_str())
}

fn build_settlement(first_sequence: u64, count: u32, outcome: Became) -> Settlement {
    Settlement { first_sequence, count, outcome: outcome.into(), ..Settlement::default() }
}

/// The response to a fetch while it is being built.
#[derive(Default)]
struct FetchResponseBuilder {
    chunk: ChunkWriter,
    deliveries: Vec<u32>,
    /// The acknowledgements and releases that the node makes itself, for fetched entries that it does not pass to the
    /// worker.
    own_settlements: Vec<Settlement>,
    lease_id: u64,
    bytes_max: usize,
    /// The sequence from which on the worker cannot read the room's jobs.
    end: u64,
    is_full: bool,
}

impl FetchResponseBuilder {
    /// Adds those messages of `entry` that the ascending `runs` hand out. Returns the sequence after the entry, or that
    /// of its first message that does not fit.
    fn add_record(&mut self, entry: &StoredDelivery, runs: &[HandedOut]) -> Outcome<u64> {
        let all = entry.sequences();
        let deliveries_of = |sequence: u64| {
            let run = runs.get(runs.partition_point(|run| end_sequence_of(run) <= sequence));
            run.filter(|run| run.first_sequence <= sequence).map(|run| run.deliveries)
        };
        let deliveries: Vec<_> = all.clone().map(deliveries_of).collect();
        let Some(first) = deliveries.iter().position(Option::is_some) else { return Ok(all.end) };
        if entry.is_run()
            && deliveries.iter().all(Option::is_some)
            && self.chunk.bytes() + shown_bytes(&entry.bytes) <= self.bytes_max
            && job_headers(entry)?.iter().all(Option::is_some)
            && all.end <= self.end
        {
            self.chunk.push(&entry.bytes);
            self.deliveries.extend(deliveries.into_iter().flatten());
            return Ok(all.end);
        }

        let last = deliveries.iter().rposition(Option::is_some).unwrap_or(first);
        let singles = entry.split(all.start + first as u64..all.start + last as u64 + 1);
        let singles = singles.map_err(|error| undecodable_entry_failure(entry.sequence, &error))?;
        for (single, deliveries) in singles.iter().zip(deliveries.into_iter().skip(first)) {
            if let Some(deliveries) = deliveries
                && !self.add_single(single, deliveries)?
            {
                return Ok(single.sequence.0);
            }
        }
        Ok(all.end)
    }

    /// Adds a fetched entry to the response, or skips it if it is not a job. Returns false if the entry does not fit.
    fn add_single(&mut self, stored: &StoredDelivery, deliveries: u32) -> Outcome<bool> {
        if !is_job(stored)? {
            self.ack_non_job(stored.sequence.0);
            return Ok(true);
        }
        let bytes = self.chunk.bytes() + shown_bytes(&stored.bytes);
        self.is_full = (!self.deliveries.is_empty() && bytes > self.bytes_max) || stored.sequence.0 >= self.end;
        if !self.is_full {
            self.chunk.push(&stored.bytes);
            self.deliveries.push(deliveries);
        }
        Ok(!self.is_full)
    }

    /// Gives fetched entries back to the consumer.
    fn release(&mut self, Range { start, end }: Range<u64>) {
        let release = build_settlement(start, (end - start) as u32, Became::Release);
        self.own_settlements.push(Settlement { lease_id: self.lease_id, ..release });
    }

    /// Acknowledges an entry that is not a job, without delivering it: a roster change, a part of a file, or a search
    /// for a replier.
    fn ack_non_job(&mut self, sequence: u64) {
        match self.own_settlements.last_mut() {
            Some(last) if last.outcome() == Became::Ack && last.first_sequence + u64::from(last.count) == sequence => {
                last.count += 1;
            }
            _ => self.own_settlements.push(build_settlement(sequence, 1, Became::Ack)),
        }
    }
}

/// Returns true if a single entry of a timeline is a job for consumers, and not a roster change, a part of a file or a search
/// for a replier.
pub(in crate::service) fn is_job(stored: &StoredDelivery) -> Outcome<bool> {
    Ok(job_headers(stored)?.iter().all(Option::is_some))
}

/// Returns the headers at each sequence of an entry, or `None` where it has no job for consumers.
pub(super) fn job_headers(stored: &StoredDelivery) -> Outcome<Vec<Option<Vec<Header>>>> {
    let undecodable = |error| undecodable_entry_failure(stored.sequence, &error);
    let of_job = |headers: Vec<Header>| (!is_search(&headers)).then_some(headers);
    Ok(match Delivery::decode(stored.bytes.clone()).map_err(undecodable)?.entry {
        Some(delivery::Entry::Message(message)) => vec![of_job(message.headers)],
        Some(delivery::Entry::Run(run)) => SealedRun::decode(run.sealed)
            .map_err(undecodable)?
            .items
            .into_iter()
            .map(|item| of_job(item.headers))
            .collect(),
        _ => vec![None],
    })
}
