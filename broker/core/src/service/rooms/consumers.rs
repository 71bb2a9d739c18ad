//! Consumers. The log decides which consumer gets which message (`machine/src/consumer/mod.rs`). Any node can propose,
//! wait for messages and read their bodies, and keeps no state of its own.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use tokio::task::yield_now;
use unibus_machine::{KEYS_AHEAD_MAX, Machine, Rows, StoredDelivery, is_search, other_key};
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::{ChunkWriter, DeliveryBatch, shown_bytes};
use unibus_proto::feature::{
    CONSUMER_CHANGES_LEVEL, CONSUMERS_LEVEL, FETCH_IDS_LEVEL, JOBS_LEVEL, ORDERING_KEYS_LEVEL,
};
use unibus_proto::id::{ConsumerName, GroupId, Handle, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, DEAD_MAX, FETCH_WAIT_MAX, PAGE_BYTES_MAX};
use unibus_proto::log::{
    ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRef, ConsumerRemove, FetchReply, HandedOut, proposal::Command,
    reply::Reply,
};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::settlement::Outcome as Became;
use unibus_proto::v1::{
    AckRequest, AckResponse, Consumer, Delivery, Earliest, ExplainDeliveryRequest, ExplainDeliveryResponse,
    FetchRequest, FetchResponse, Latest, ListConsumersRequest, ListConsumersResponse, ListDeadRequest,
    ListDeadResponse, PutConsumerRequest, PutConsumerResponse, RemoveConsumerRequest, RemoveConsumerResponse, RoomRef,
    Settlement, StoredMessage, delivery, start_from::From,
};
use unibus_raft_store::env::{Env, Instant, InstantOf, now, sleep};

use crate::service::check::unexpected;
use crate::service::permit::{Action, Permit, Refusal, Wanted};
use crate::service::{Caller, Failure, Outcome, Service};

/// Most entries without work that are passed over in search of the oldest message.
const OTHERS_LOOKED_AT: u64 = 32;
/// Entries between two jobs of a fetch that are read with them. Each read takes whole records from the disk anyway.
const GAP_MAX: u64 = 16;
/// Interval at which a waiting fetch checks that this node still receives entries; short against a failover.
pub(super) const STALENESS_CHECK: Duration = Duration::from_millis(500);
/// A message that is due by this node's clock may not be due by the leader's.
const CLOCKS_APART: Duration = Duration::from_millis(50);
/// Consumers examined at a time.
const LOOK: usize = 1_000;
/// Consumers in a list over all rooms.
const BUSIEST_MAX: usize = 100;

/// The consumer of a request, in a room that its user may read.
struct Asked {
    permit: Permit,
    /// The caller.
    actor: Handle,
    /// The user whose consumer it is.
    user: Handle,
    name: ConsumerName,
}

/// The things that a caller may do with the consumer of another user.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// Fetch and settle messages: for admins of the room, and for users with whom it is shared.
    Work,
    /// Change or remove it: for admins of the room.
    Repair,
}

/// Splits "USER/NAME"; a name alone is that of one of the caller's own consumers.
pub(super) fn owner_and_name(caller: &Handle, name: &str) -> Outcome<(Handle, ConsumerName)> {
    Ok(match name.split_once('/') {
        Some((user, name)) => (user.parse()?, name.parse()?),
        None => (caller.clone(), name.parse()?),
    })
}

impl Asked {
    fn reference(&self) -> Option<ConsumerRef> {
        let room_id = self.permit.room.to_bytes();
        let user = self.user.to_string();
        let name = self.name.to_string();
        Some(ConsumerRef { room_id, user, name })
    }

    /// The sequence at which the caller became a member, in an encrypted room.
    fn member_since(&self) -> Option<u64> {
        let is_encrypted = self.permit.row.policy.is_some_and(|policy| policy.encrypt);
        self.permit.member().filter(|_| is_encrypted).map(|member| member.since_sequence)
    }

    /// The same, if the workers of later members have declined jobs from there on.
    fn takes_declined_from<R: Rows>(&self, machine: &Machine<R>) -> Option<u64> {
        self.member_since().filter(|since| machine.has_declined(self.permit.room, (&self.user, &self.name), *since))
    }

    fn not_found(&self) -> Failure {
        let has = if self.user == self.actor { "you have".into() } else { format!("{} has", self.user) };
        let message =
            format!("consumer {}: {has} no consumer with that name in {}", self.name, self.permit.row.subject);
        Failure::new(ErrorCode::ConsumerNotFound, message)
    }
}

impl<E: Env> Service<E> {
    async fn asked(&self, caller: &Caller, room: Option<&RoomRef>, name: &str, purpose: Use) -> Outcome<Asked> {
        let (actor, _) = caller.user()?;
        let wanted = Wanted::of(room)?;
        let permit = self.permit(caller, &wanted, Action::Read).await?;
        let (user, name) = owner_and_name(actor, name)?;
        let mut asked = Asked { permit, actor: actor.clone(), user, name };
        if asked.user == *actor {
            return Ok(asked);
        }
        // The sharing may have ended a moment ago.
        asked.permit = self.permit_now(caller, &wanted, Action::Read).await?;
        self.check_use(&asked, &asked.permit, purpose)?;
        Ok(asked)
    }

    fn check_use(&self, Asked { actor, user, name, .. }: &Asked, permit: &Permit, purpose: Use) -> Outcome<()> {
        if actor == user {
            return Ok(());
        }
        match self.decide(actor, permit, Action::Moderate) {
            Err(Refusal::NoRight) => {}
            decided => return decided.map_err(|_| other_key(&permit.row, actor.as_str()).into()),
        }
        let shared =
            self.shards().group(permit.shard)?.view(|machine| machine.consumer_shared_with(permit.room, user, name));
        if purpose == Use::Work && shared.is_some_and(|users| users.iter().any(|user| user == actor.as_str())) {
            return Ok(());
        }
        let subject = &permit.row.subject;
        let remedy = match purpose {
            Use::Work => format!("ask {user} to run: unibusctl consumer put {subject} {name} --share {actor}"),
            Use::Repair => format!("only {user} and the admins of the room may change or remove it"),
        };
        Err(Failure::new(
            ErrorCode::Forbidden,
            format!("consumer {name} of {user} in {subject} is not yours; {remedy}"),
        ))
    }

    /// Returns whether a work queue keeps the jobs that this caller skips, on request or because the caller may not purge it.
    fn keeps_skipped(&self, Asked { permit, actor, .. }: &Asked, is_wanted: bool) -> bool {
        let may_purge = self.decide(actor, permit, Action::Purge).is_ok();
        (is_wanted || !may_purge) && self.shards().feature_level() >= JOBS_LEVEL
    }

    /// Creates a consumer, or changes it.
    pub async fn put_consumer(&self, caller: &Caller, request: PutConsumerRequest) -> Outcome<PutConsumerResponse> {
        let mut asked = self.asked(caller, request.room.as_ref(), &request.name, Use::Repair).await?;
        self.needs_level("consumers", CONSUMERS_LEVEL).await?;
        // "Latest" refers to what is committed now.
        asked.permit = self.permit_now(caller, &Wanted::Id(asked.permit.room), Action::Read).await?;
        let must_exist = request.must_exist || asked.user != asked.actor;
        if request.sharing.is_some() {
            self.enable_work_queues(&format!("consumer {}: sharing", asked.name)).await?;
        }
        if request.rate.is_some() {
            self.enable_level(&format!("consumer {}: a rate", asked.name), JOBS_LEVEL).await?;
        }
        if request.clears || must_exist || request.paused.is_some() {
            self.needs_level(&format!("consumer {}: resetting or pausing", asked.name), CONSUMER_CHANGES_LEVEL).await?;
        }
        if !request.key_header.is_empty() {
            self.needs_level(&format!("consumer {}: ordering by key", asked.name), ORDERING_KEYS_LEVEL).await?;
        }
        let is_partial = (request.keeps_unset || request.moves) && self.changes_in_part(&asked).await?;
        let start = match request.start.and_then(|start| start.from) {
            Some(start) => start,
            None if asked.permit.row.until_acked => From::Earliest(Earliest {}),
            None => From::Latest(Latest {}),
        };
        let next_sequence = self.start_position(&asked.permit, start).await?;
        let put = ConsumerPut {
            consumer: asked.reference(),
            settings: request.settings,
            next_sequence,
            keeps_unset: is_partial && request.keeps_unset,
            moves: is_partial && request.moves,
            clears: request.clears,
            paused: request.paused,
            must_exist,
            sharing: request.sharing,
            rate: request.rate,
            key_header: request.key_header,
            keeps_skipped: self.keeps_skipped(&asked, request.keeps_skipped),
        };
        match self.shards().propose_and_see(asked.permit.shard, Command::ConsumerPut(put)).await? {
            (_, Reply::Consumer(mut reply)) => {
                let Asked { permit, user, name, .. } = asked;
                let replica = self.shards().group(permit.shard)?;
                let undelivered =
                    replica.view(|machine| machine.consumer_backlog(permit.room, &user, &name)).unwrap_or(0);
                reply.consumer = reply.consumer.map(|it| Consumer { subject: permit.row.subject, undelivered, ..it });
                Ok(reply)
            }
            (_, other) => Err(unexpected("consumer put", &other)),
        }
    }

    /// Returns true if a partial change can be proposed. Fails if the consumer exists and an older node would change
    /// all of it; returns false if it does not exist, where the difference does not matter.
    async fn changes_in_part(&self, Asked { permit, user, name, .. }: &Asked) -> Outcome<bool> {
        if self.shards().feature_level() >= CONSUMER_CHANGES_LEVEL {
            return Ok(true);
        }
        let known = self.shards().group(permit.shard)?.view(|machine| machine.consumers(permit.room, user));
        if !known.iter().any(|consumer| consumer.name == name.as_str()) {
            return Ok(false);
        }
        self.needs_level(
            &format!("consumer {name}: changing individual settings or the position of an existing consumer"),
            CONSUMER_CHANGES_LEVEL,
        )
        .await?;
        Ok(true)
    }

    /// The consumers of a room, or those with the most to do of all rooms: the caller's own, and on request those of
    /// others that the caller may see.
    pub async fn list_consumers(
        &self,
        caller: &Caller,
        request: ListConsumersRequest,
    ) -> Outcome<ListConsumersResponse> {
        let (user, _) = caller.user()?;
        let is_admin = request.of_all_users && self.admin_permit(caller, "list consumers").await.is_ok();
        if request.room.is_none() {
            return self.busiest_consumers(user, &request, is_admin).await;
        }
        let permit = self.permit_now(caller, &Wanted::of(request.room.as_ref())?, Action::Read).await?;
        let sees_all = is_admin || request.of_all_users && self.decide(user, &permit, Action::Oversee).is_ok();
        let replica = self.shards().group(permit.shard)?;
        let (mut found, others) = replica.view(|machine| {
            let mut consumers = machine.consumers_of_all(permit.room);
            let all = consumers.len();
            consumers.retain(|consumer| {
                sees_all || consumer.user == user.as_str() || request.of_all_users && is_shared(consumer, user)
            });
            let others = (all - consumers.len()) as u32;
            let row = machine.room(permit.room).unwrap_or_default();
            let todo = |consumer| ToDo::of(permit.shard, permit.room, &row, consumer);
            (consumers.into_iter().map(todo).collect::<Vec<_>>(), others)
        });
        if request.counts_workers {
            self.add_workers(&mut found, Some(permit.room)).await;
        }
        let mut consumers = Vec::new();
        for mut todo in found {
            // Retention may delete the entry meanwhile: then its age is not known for a moment.
            let oldest_ms = self.first_message_ms(&mut todo).await.ok().flatten().unwrap_or_default();
            consumers.push(Consumer { oldest_ms, ..todo.consumer });
        }
        Ok(ListConsumersResponse { consumers, others, more: false })
    }

    /// The consumers with the most to do among those that the user may see.
    async fn busiest_consumers(
        &self,
        user: &Handle,
        request: &ListConsumersRequest,
        is_admin: bool,
    ) -> Outcome<ListConsumersResponse> {
        self.shards().barriers(self.shards().ids()).await?;
        let (mut busiest, mut more) = (Vec::new(), false);
        for group in self.shards().ids().filter(|group| !group.is_meta()) {
            let (replica, mut after) = (self.shards().group(group)?, None);
            loop {
                let last = replica.view(|machine| {
                    let (page, last) = machine.consumer_page(after.as_ref(), LOOK);
                    // Consumers of a room follow each other.
                    let mut rooms = None;
                    for (room, consumer) in page {
                        let is_own = consumer.user == user.as_str();
                        if !is_own && !request.of_all_users {
                            continue;
                        }
                        if rooms.as_ref().is_none_or(|(known, _)| *known != room) {
                            rooms = Some((room, machine.room_access(room, user)));
                        }
                        let Some((_, Some((row, may)))) = &rooms else { continue };
                        if may.subscribe && (is_own || is_admin || may.manage || is_shared(&consumer, user)) {
                            busiest.push(ToDo::of(group, room, row, consumer));
                        }
                    }
                    last
                });
                busiest.sort_by_cached_key(|todo| (Reverse(todo.count()), todo.consumer.subject.clone()));
                more |= busiest.len() > BUSIEST_MAX;
                busiest.truncate(BUSIEST_MAX);
                if last.is_none() {
                    break;
                }
                after = last;
                // Others may use the node between two pages.
                yield_now().await;
            }
        }
        if request.counts_workers {
            self.add_workers(&mut busiest, None).await;
        }
        let mut consumers = Vec::new();
        for mut todo in busiest {
            if todo.left.end - todo.left.start <= OTHERS_LOOKED_AT {
                drop(self.first_message_ms(&mut todo).await);
            }
            consumers.push(todo.consumer);
        }
        Ok(ListConsumersResponse { consumers, others: 0, more })
    }

    /// Counts the workers of listed consumers, which are those of one room if it is given.
    async fn add_workers(&self, listed: &mut [ToDo], room: Option<RoomId>) {
        if !listed.is_empty() {
            let census = self.census(room).await;
            listed.iter_mut().for_each(|todo| self.count_workers(todo, census.as_ref()));
        }
    }

    /// Drops the first entries that a consumer has left, as far as the shard knows that they hold no work.
    pub(in crate::service) fn skip_to_job(&self, todo: &mut ToDo) {
        let Ok(replica) = self.shards().group(todo.shard) else { return };
        let has_work = todo.consumer.undelivered > 0 || todo.consumer.unacked > 0;
        let first = replica.view(|machine| machine.next_job(todo.room, todo.left.start)).filter(|_| has_work);
        todo.left.start = first.map_or(todo.left.end, |first| first.min(todo.left.end));
    }

    /// Log time of the first message that a consumer has not finished; `None` if it has none, and then its backlog is 0.
    /// Entries from before feature level 9 have to be read to tell whether they hold work. After many that hold none, the
    /// result is the time of the last one that was read.
    pub(in crate::service) async fn first_message_ms(&self, todo: &mut ToDo) -> Outcome<Option<u64>> {
        self.skip_to_job(todo);
        let mut passed_ms = None;
        for sequence in todo.left.clone().take(OTHERS_LOOKED_AT as usize) {
            let found = self.read_timeline(todo.shard, todo.room, sequence, 1, 1).await?;
            let Some(entry) = found.first() else { return Ok(None) };
            if is_message(entry)? {
                return Ok(Some(entry.at_ms));
            }
            passed_ms = Some(entry.at_ms);
        }
        if todo.left.end - todo.left.start > OTHERS_LOOKED_AT {
            return Ok(passed_ms);
        }
        todo.consumer.undelivered = 0;
        Ok(None)
    }

    /// A page of the dead messages of a consumer, with the reasons.
    pub async fn list_dead(&self, caller: &Caller, request: ListDeadRequest) -> Outcome<ListDeadResponse> {
        let asked = self.asked(caller, request.room.as_ref(), &request.name, Use::Work).await?;
        self.shards().barrier(asked.permit.shard).await?;
        let replica = self.shards().group(asked.permit.shard)?;
        let page = DEAD_MAX as usize;
        let consumer = (&asked.user, &asked.name);
        let found =
            replica.view(|machine| machine.dead_page(asked.permit.room, consumer, request.from_sequence, page + 1));
        let mut messages = found.ok_or_else(|| asked.not_found())?;
        let next_sequence = messages.get(page).map_or(0, |next| next.sequence);
        messages.truncate(page);
        Ok(ListDeadResponse { messages, next_sequence })
    }

    /// The state of a message in a consumer.
    pub async fn explain_delivery(
        &self,
        caller: &Caller,
        request: ExplainDeliveryRequest,
    ) -> Outcome<ExplainDeliveryResponse> {
        let asked = self.asked(caller, request.room.as_ref(), &request.name, Use::Work).await?;
        self.shards().barrier(asked.permit.shard).await?;
        let replica = self.shards().group(asked.permit.shard)?;
        let consumer = (&asked.user, &asked.name);
        let found = replica.view(|machine| machine.explain_delivery(asked.permit.room, consumer, request.sequence));
        found.ok_or_else(|| asked.not_found())
    }

    /// Deletes a consumer.
    pub async fn remove_consumer(
        &self,
        caller: &Caller,
        request: RemoveConsumerRequest,
    ) -> Outcome<RemoveConsumerResponse> {
        let asked = self.asked(caller, request.room.as_ref(), &request.name, Use::Repair).await?;
        let remove = ConsumerRemove { consumer: asked.reference() };
        self.shards().propose(asked.permit.shard, Command::ConsumerRemove(remove)).await?;
        Ok(RemoveConsumerResponse {})
    }

    /// Hands out messages; waits for one if there is none.
    pub async fn fetch(&self, caller: &Caller, request: FetchRequest) -> Outcome<FetchResponse> {
        let FetchRequest { room, name, count_max, wait_ms, fetch_id, bytes_max, confirmed } = request;
        let confirmed = confirmed && self.shards().feature_level() >= JOBS_LEVEL;
        let fetch_id = self.known_fetch_id(fetch_id);
        let bytes_max = if bytes_max == 0 { PAGE_BYTES_MAX } else { PAGE_BYTES_MAX.min(bytes_max as usize) };
        if !(1..=BATCH_MESSAGES_MAX as u32).contains(&count_max) {
            let why = format!(
                "count_max: found {count_max}, expected 1 to {BATCH_MESSAGES_MAX} as the maximum number of \
                     messages to fetch"
            );
            return Err(Failure::invalid(why));
        }
        let asked = self.asked(caller, room.as_ref(), &name, Use::Work).await?;
        let ends = now::<E>() + Duration::from_millis(wait_ms).min(FETCH_WAIT_MAX);
        if wait_ms == 0 {
            // A caller that does not wait gets everything committed before its request.
            self.shards().barrier(asked.permit.shard).await?;
        }
        let Asked { permit, user, name, .. } = &asked;
        let replica = self.shards().group(permit.shard)?;
        let overflows = || replica.view(|machine| machine.consumer_overflows(permit.room, user, name));
        let mut looked_at = count_max as usize * if overflows() { 2 } else { 1 };
        let mut patience = Duration::ZERO;
        let mut response = FetchResponse::default();
        while self.until_ready(&asked, fetch_id, ends, patience).await? {
            let keys = self.next_keys(permit, (user, name), looked_at).await?;
            let takes_declined_from = replica.view(|machine| asked.takes_declined_from(machine));
            let fetch = ConsumerFetch {
                consumer: asked.reference(),
                count_max,
                keys,
                fetch_id,
                confirmed,
                takes_declined_from,
            };
            let fetched = match self.shards().propose_and_see(asked.permit.shard, Command::ConsumerFetch(fetch)).await {
                Ok((_, Reply::Fetched(fetched))) => fetched,
                Ok((_, other)) => return Err(unexpected("consumer fetch", &other)),
                Err(error) => return Err(self.explain_lost_room(&asked, error).await),
            };
            let found = self.read_out(&asked, fetched, bytes_max).await?;
            if !found.deliveries.is_empty() {
                self.counters().delivered(found.deliveries.len());
                response = found;
                break;
            }
            // All of those entries may have to wait for others with the same key.
            looked_at = (2 * looked_at).min(if overflows() { KEYS_AHEAD_MAX } else { BATCH_MESSAGES_MAX });
            patience = CLOCKS_APART;
        }

        let now_ms = self.shards().log_time_now(permit.shard);
        response.missed =
            replica.view(|machine| machine.recently_missed(permit.room, (user, name), now_ms)).unwrap_or(0);
        Ok(response)
    }

    /// The id of a fetch for the log: none while an older node would ignore it.
    fn known_fetch_id(&self, fetch_id: u64) -> u64 {
        if self.shards().feature_level() >= FETCH_IDS_LEVEL { fetch_id } else { 0 }
    }

    /// Settles messages that were handed out.
    pub async fn ack(&self, caller: &Caller, request: AckRequest) -> Outcome<AckResponse> {
        let asked = self.asked(caller, request.room.as_ref(), &request.name, Use::Work).await?;
        if request.settlements.iter().any(|settlement| settlement.outcome() == Became::Due) {
            self.enable_work_queues(&format!("consumer {}: ending the pause before a retry", asked.name)).await?;
        }
        self.tell_consumer(&asked, request).await
    }

    async fn tell_consumer(&self, asked: &Asked, request: AckRequest) -> Outcome<AckResponse> {
        let AckRequest { mut settlements, mut reasons, fetch_id, history, skips, unreadable, long_delays, .. } =
            request;
        let fetch_id = self.known_fetch_id(fetch_id);
        let waits = self.shards().feature_level() >= CONSUMER_CHANGES_LEVEL;
        for settlement in &mut settlements {
            settlement.waits = waits;
            // An older node would hand the message out again at once, in a loop.
            if !waits && settlement.outcome() == Became::Release && settlement.delay_ms > 0 {
                settlement.set_outcome(Became::Nak);
            }
        }
        if !waits {
            reasons.clear();
        }

        let Asked { permit, actor, user, name } = asked;
        let knows_jobs = self.shards().feature_level() >= JOBS_LEVEL;
        let unreadable = unreadable && knows_jobs;
        let mut set_aside = Vec::new();
        if unreadable && settlements.len() <= BATCH_MESSAGES_MAX {
            // This node must know the membership and the sharing under which another node has delivered the jobs.
            self.shards().barrier(permit.shard).await?;
            let replica = self.shards().group(permit.shard)?;
            let times =
                replica.view(|machine| machine.times_to_set_aside(permit.room, (user, name), actor, &settlements));
            set_aside = times.unwrap_or_default();
        }
        let ack = ConsumerAck {
            consumer: asked.reference(),
            settlements,
            reasons,
            fetch_id,
            history,
            keeps_skipped: skips && self.keeps_skipped(asked, false),
            unreadable,
            set_aside: set_aside.clone(),
            member_since: asked.member_since().filter(|_| unreadable).unwrap_or(0),
            long_delays: long_delays && knows_jobs,
        };
        match self.shards().propose(permit.shard, Command::ConsumerAck(ack)).await {
            Ok(_) => Ok(AckResponse { set_aside }),
            Err(error) => Err(self.explain_lost_room(asked, error).await),
        }
    }

    /// Tells a worker why it has lost its room during a call. The log's own refusal names only the room's id.
    async fn explain_lost_room(&self, Asked { permit, actor, .. }: &Asked, error: impl Into<Failure>) -> Failure {
        let failure: Failure = error.into();
        if failure.code != ErrorCode::RoomNotFound || self.shards().barrier(permit.shard).await.is_err() {
            return failure;
        }
        let wanted = permit.row.subject.parse().map_or(Wanted::Id(permit.room), Wanted::Subject);
        self.lost(actor, permit.shard, permit.room, &wanted)
    }

    /// Waits until there is something to hand out; returns false when the time is up first. If an entry is due only by
    /// this node's clock, it waits for `patience` more.
    async fn until_ready(
        &self,
        asked @ Asked { permit, user, name, .. }: &Asked,
        fetch_id: u64,
        ends: InstantOf<E>,
        patience: Duration,
    ) -> Outcome<bool> {
        let replica = self.shards().group(permit.shard)?;
        let _waiter = replica.await_commits();
        loop {
            let applied = replica.applied_index();
            let pause = match replica.view(|machine| machine.fetch_ready_ms(permit.room, user, name, fetch_id)) {
                // A consumer that is unknown here may have been created a moment ago.
                None | Some(0) => return Ok(true),
                Some(_) if replica.view(|machine| asked.takes_declined_from(machine)).is_some() => return Ok(true),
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
                self.shards().check_current("fetch", |group| group == permit.shard)?;
            }
            replica.wait_applied(applied + 1, pause.min(left).min(STALENESS_CHECK)).await.ok();
        }
    }

    /// Reads the messages that were handed out. Entries that are no messages are settled here; messages that do not
    /// fit are given back.
    async fn read_out(&self, asked: &Asked, fetched: FetchReply, bytes_max: usize) -> Outcome<FetchResponse> {
        let mut out = ReadOut { bytes_max, ..ReadOut::default() };
        for runs in fetched.runs.chunk_by(|run, next| next.first_sequence <= end_of(run) + GAP_MAX) {
            self.read_runs(&asked.permit, runs, &mut out).await?;
        }
        let ReadOut { chunk, deliveries, others, .. } = out;
        if !others.is_empty() {
            self.tell_consumer(asked, AckRequest { settlements: others, ..AckRequest::default() }).await?;
        }
        // The entries may lie behind a removal that this node has applied since.
        let wanted = Wanted::Id(asked.permit.room);
        let permit =
            self.permit_here(&asked.actor, &wanted, Action::Read).ok_or_else(|| self.gone(&asked.actor, &wanted))?;
        self.check_use(asked, &permit, Use::Work)?;
        let mut batch = DeliveryBatch::new(permit.room.to_bytes(), permit.row.subject.into());
        if !deliveries.is_empty() {
            batch.push(chunk.finish());
        }
        let FetchReply { until_ms, confirm, ack_wait_ms, .. } = fetched;
        let history = Some(self.history_of(permit.shard)?);
        Ok(FetchResponse { batch: Some(batch), deliveries, until_ms, confirm, ack_wait_ms, history, missed: 0 })
    }

    /// Reads runs that lie close together, in as few reads as their size allows.
    async fn read_runs(&self, permit: &Permit, runs: &[HandedOut], out: &mut ReadOut) -> Outcome<()> {
        let last_end = runs.last().map_or(0, end_of);
        let mut read = Vec::<StoredDelivery>::new().into_iter();
        for run in runs {
            let mut next = run.first_sequence;
            while next < end_of(run) && !out.is_full {
                if let Some(stored) = read.find(|stored| stored.sequence.0 >= next) {
                    next += u64::from(out.take(&stored, run.deliveries)?);
                    continue;
                }
                let bytes_left = out.bytes_max.saturating_sub(out.chunk.bytes()).max(1);
                read = match self
                    .read_timeline(permit.shard, permit.room, next, bytes_left, (last_end - next) as usize)
                    .await
                {
                    Ok(found) if found.is_empty() => break,
                    Ok(found) => found.into_iter(),
                    // Retention removed the messages first; they count as missed once they are given back.
                    Err(failure) if failure.code == ErrorCode::OutOfRange => break,
                    Err(failure) => return Err(failure),
                };
            }
            if next < end_of(run) {
                out.others.push(settlement(next, (end_of(run) - next) as u32, Became::Release));
            }
        }
        Ok(())
    }
}

fn end_of(run: &HandedOut) -> u64 {
    run.first_sequence + u64::from(run.count)
}

/// A consumer with the entries of its room from the first one on that is not done.
#[derive(Clone)]
pub(in crate::service) struct ToDo {
    pub shard: GroupId,
    pub room: RoomId,
    pub consumer: Consumer,
    pub left: Range<u64>,
}

impl ToDo {
    pub fn of(shard: GroupId, room: RoomId, row: &RoomRow, consumer: Consumer) -> Self {
        let left = consumer.acked_to.max(row.floor).min(row.next_sequence)..row.next_sequence;
        Self { shard, room, consumer: Consumer { subject: row.subject.clone(), ..consumer }, left }
    }

    /// Entries that the consumer has not finished.
    pub fn count(&self) -> u64 {
        self.consumer.undelivered + u64::from(self.consumer.unacked) + u64::from(self.consumer.dead)
    }
}

fn is_shared(consumer: &Consumer, user: &Handle) -> bool {
    consumer.shared_with.iter().any(|with| with == user.as_str())
}

fn settlement(first_sequence: u64, count: u32, outcome: Became) -> Settlement {
    Settlement { first_sequence, count, outcome: outcome.into(), ..Settlement::default() }
}

/// The answer to a fetch while it is assembled.
#[derive(Default)]
struct ReadOut {
    chunk: ChunkWriter,
    deliveries: Vec<u32>,
    /// Entries that the service settles itself, and not the caller.
    others: Vec<Settlement>,
    bytes_max: usize,
    is_full: bool,
}

impl ReadOut {
    /// Adds an entry; returns false when it no longer fits.
    fn take(&mut self, stored: &StoredDelivery, deliveries: u32) -> Outcome<bool> {
        if !is_message(stored)? {
            self.pass_over(stored.sequence.0);
            return Ok(true);
        }
        let bytes = self.chunk.bytes() + shown_bytes(&stored.bytes);
        self.is_full = !self.deliveries.is_empty() && bytes > self.bytes_max;
        if !self.is_full {
            self.chunk.push(&stored.bytes);
            self.deliveries.push(deliveries);
        }
        Ok(!self.is_full)
    }

    /// Skips an entry that holds no work: a change of the roster, a part of a blob, or a search for a replier.
    fn pass_over(&mut self, sequence: u64) {
        match self.others.last_mut() {
            Some(last) if last.outcome() == Became::Ack && last.first_sequence + u64::from(last.count) == sequence => {
                last.count += 1;
            }
            _ => self.others.push(settlement(sequence, 1, Became::Ack)),
        }
    }
}

/// Returns true if an entry holds work for a consumer.
pub(in crate::service) fn is_message(stored: &StoredDelivery) -> Outcome<bool> {
    Ok(work_in(stored)?.is_some())
}

/// The message in which an entry holds work for a consumer.
pub(super) fn work_in(stored: &StoredDelivery) -> Outcome<Option<StoredMessage>> {
    let entry = super::messages::decode(std::slice::from_ref(stored))?.pop().and_then(|Delivery { entry, .. }| entry);
    Ok(match entry {
        Some(delivery::Entry::Message(message)) if !is_search(&message.headers) => Some(message),
        _ => None,
    })
}
