//! Consumers: a durable position in a room, shared by any number of processes. Each message is delivered to
//! one of those processes, and is redelivered until it is acknowledged.
//!
//! This file manages consumers. `fetch.rs` sends a fetch, `open_fetch.rs` recovers a cancelled one, `settle.rs` reports
//! results, `held.rs` guards against restores, and `filter.rs` manages consumers over filters.

mod fetch;
mod filter;
mod held;
mod open_fetch;
mod settle;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::ACK_WAIT_MS_MIN;
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;
use unibus_proto::v1;
use unibus_proto::v1::{Settlement, settlement::Outcome};

pub use self::filter::ConsumerUpdate;
use self::held::FetchedRanges;
pub(crate) use self::open_fetch::OpenFetch;
pub(crate) use self::settle::{HeldMessage, Report};
use crate::message::received::Received;
use crate::read::subscription::{Start, messages};
use crate::transport::core::Core;
use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::transport::retries;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, RoomKey};

unary!(put_consumer, "ConsumerService/PutConsumer", v1::PutConsumerRequest, v1::PutConsumerResponse);
unary!(read list_consumers, "ConsumerService/ListConsumers", v1::ListConsumersRequest, v1::ListConsumersResponse);
unary!(read list_dead, "ConsumerService/ListDead", v1::ListDeadRequest, v1::ListDeadResponse);
unary!(remove_consumer, "ConsumerService/RemoveConsumer", v1::RemoveConsumerRequest, v1::RemoveConsumerResponse);
unary!(read explain_delivery, "WorkService/ExplainDelivery", v1::ExplainDeliveryRequest, v1::ExplainDeliveryResponse);
unary!(ack, "ConsumerService/Ack", v1::AckRequest, v1::AckResponse);

/// A message that a consumer has delivered.
#[derive(Clone, Debug, PartialEq)]
#[doc(hidden)]
pub struct Fetched {
    /// The message.
    pub message: Received,
    /// Number of deliveries, this one included.
    pub deliveries: u32,
}

/// The number of messages that a fetch asks for.
#[derive(Clone, Copy)]
pub(crate) struct FetchSize {
    pub count_max: u32,
    /// Number of those messages that will wait for a free handler.
    pub prefetch: u32,
    /// The id under which a worker's fetches count together towards its share of the jobs; 0 for a single batch.
    pub worker_id: u64,
}

impl FetchSize {
    fn request(self, fetch_id: u64) -> v1::FetchRequest {
        let Self { count_max, prefetch, worker_id } = self;
        v1::FetchRequest { fetch_id, count_max, prefetch, worker_id, ..v1::FetchRequest::default() }
    }
}

impl From<u32> for FetchSize {
    fn from(count_max: u32) -> Self {
        Self { count_max, prefetch: 0, worker_id: 0 }
    }
}

/// The messages that one fetch has delivered.
#[derive(Default)]
pub(crate) struct FetchAnswer {
    pub messages: Vec<Fetched>,
    /// Identifies this delivery; 0 if the nodes are too old for that.
    pub lease_id: u64,
    /// The header that holds the consumer's ordering key; empty if it has none, or if the node is too old to say.
    pub key_header: String,
    /// True if the fetch has asked for more messages than handlers were free.
    pub may_be_prefetched: bool,
    /// The messages whose results the fetch has carried too late.
    pub lost: Vec<v1::SequenceRange>,
}

impl FetchAnswer {
    pub fn held_messages(&self) -> Vec<HeldMessage> {
        let held = |fetched: &Fetched| HeldMessage { sequence: fetched.message.sequence, lease_id: self.lease_id };
        self.messages.iter().map(held).collect()
    }
}

/// A handle for fetching and settling the messages of a consumer. Clones and other processes share the consumer.
///
/// Settling a message that this handle fetched before a restore of the cluster has no effect, because its sequence may
/// now name another message.
#[doc(hidden)]
pub struct Consumer {
    core: Arc<Core>,
    room: RoomKey,
    /// The consumer's name as requests carry it: `user/name` if the client names its owner.
    name: Arc<str>,
    without_admin_rights: bool,
    /// The duration of a lease on a job (the ack wait) in milliseconds, as the last fetch reported it. Before the first
    /// fetch, this is the shortest possible duration.
    ack_wait_ms: Arc<AtomicU64>,
    /// Number of jobs that were deleted before the consumer had finished them, as the last fetch reported it.
    missed: Arc<AtomicU64>,
    fetched_ranges: Arc<Mutex<FetchedRanges>>,
}

impl Clone for Consumer {
    fn clone(&self) -> Self {
        Self {
            core: self.core.clone(),
            room: self.room.clone(),
            name: self.name.clone(),
            without_admin_rights: self.without_admin_rights,
            ack_wait_ms: self.ack_wait_ms.clone(),
            missed: self.missed.clone(),
            fetched_ranges: self.fetched_ranges.clone(),
        }
    }
}

#[compiled_once]
impl Client {
    /// Returns a client whose consumer calls refer only to the consumers that `user` has created. That is needed only
    /// where several consumers of a room have one name.
    #[doc(hidden)]
    pub fn with_consumers_of(&self, user: Handle) -> Self {
        Self { consumers_of: (user != self.identity().handle).then(|| user.into()), ..self.clone() }
    }

    /// Returns a client for a program that acts for callers with fewer rights. Even if the user is an admin of the room,
    /// it works only on the consumers that the user has created or shares, and a work queue keeps the jobs that it skips.
    pub(crate) fn without_admin_rights(&self) -> Self {
        Self { without_admin_rights: true, ..self.clone() }
    }

    /// Returns the user to whose consumers this client refers; `None` if it finds them by their names alone.
    #[doc(hidden)]
    pub fn consumers_of(&self) -> Option<&Handle> {
        self.consumers_of.as_deref()
    }

    fn consumer_name(&self, name: &ConsumerName) -> String {
        self.consumers_of().map_or_else(|| name.to_string(), |user| format!("{user}/{name}"))
    }

    /// Creates a consumer, or replaces all settings of an existing one. Returns its state, and whether it is new.
    /// [`change_consumer`](Self::change_consumer) keeps the settings that are not given.
    #[doc(hidden)]
    pub async fn put_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        settings: v1::ConsumerSettings,
        start: Start,
    ) -> Result<(v1::Consumer, bool), Error> {
        let room = Some(room.into().wire());
        let name = self.consumer_name(name);
        let (settings, start) = (Some(settings), Some(start.wire()));
        let request = v1::PutConsumerRequest { room, name, settings, start, ..v1::PutConsumerRequest::default() };
        let answer = self.core.put_consumer(&self.core.target(Target::Any), request).await?;
        Ok((answer.consumer.ok_or_else(missing_consumer_error)?, answer.created))
    }

    /// Creates a consumer that begins at `start`, or else at the earliest message. If the consumer exists, the call
    /// changes the settings that are not 0 and, if `moves` is set, the position. Unacknowledged deliveries before the
    /// new position are kept.
    ///
    /// The error is `VERSION_SKEW` if a node is too old to change single settings. Nothing has changed then.
    #[doc(hidden)]
    pub async fn change_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        named: v1::ConsumerSettings,
        start: Option<Start>,
        moves: bool,
    ) -> Result<(v1::Consumer, v1::PutConsumerResponse), Error> {
        self.change_ordered_consumer(room, name, "", named, start, moves).await
    }

    /// Like [`change_consumer`](Self::change_consumer), with an ordering key. Messages with the same value of the
    /// header `key` are delivered one after another, each when the previous one is acknowledged or dead. Messages
    /// without that header have no order. Headers are not encrypted, even in encrypted rooms. The key of an existing
    /// consumer never changes.
    ///
    /// The error is `VERSION_SKEW` if a node is too old for ordering keys. Nothing has changed then.
    #[doc(hidden)]
    pub async fn change_ordered_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        key: &str,
        named: v1::ConsumerSettings,
        start: Option<Start>,
        moves: bool,
    ) -> Result<(v1::Consumer, v1::PutConsumerResponse), Error> {
        let room = room.into();
        let request = v1::PutConsumerRequest {
            room: Some(room.wire()),
            name: self.consumer_name(name),
            settings: Some(named),
            start: start.map(Start::wire),
            keeps_unset: true,
            moves,
            key_header: key.into(),
            keeps_skipped: self.without_admin_rights,
            ..v1::PutConsumerRequest::default()
        };
        let mut answer = self.core.put_consumer(&self.core.target(Target::Any), request).await?;
        Ok((answer.consumer.take().ok_or_else(missing_consumer_error)?, answer))
    }

    /// Moves a consumer to `to`, as if it had just been created there. Messages from `to` on are delivered again, and
    /// earlier ones no longer have to be acknowledged. Dead letters stay. Returns the consumer and its previous
    /// position.
    pub async fn reset_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        to: Start,
    ) -> Result<(v1::Consumer, u64), Error> {
        let start = Some(to.wire());
        let change = v1::PutConsumerRequest { start, moves: true, clears: true, ..v1::PutConsumerRequest::default() };
        let (consumer, answer) = self.change_existing_consumer(room.into(), name, change).await?;
        Ok((consumer, answer.moved_from.unwrap_or_default()))
    }

    /// Pauses or resumes the deliveries of a consumer. During a pause, workers keep the jobs that they have and wait
    /// for more.
    pub async fn pause_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        paused: bool,
    ) -> Result<v1::Consumer, Error> {
        let change = v1::PutConsumerRequest { paused: Some(paused), ..v1::PutConsumerRequest::default() };
        Ok(self.change_existing_consumer(room.into(), name, change).await?.0)
    }

    async fn change_existing_consumer(
        &self,
        room: RoomKey,
        name: &ConsumerName,
        change: v1::PutConsumerRequest,
    ) -> Result<(v1::Consumer, v1::PutConsumerResponse), Error> {
        let room = Some(room.wire());
        let name = self.consumer_name(name);
        let request = v1::PutConsumerRequest { room, name, keeps_unset: true, must_exist: true, ..change };
        let mut answer = self.core.put_consumer(&self.core.target(Target::Any), request).await?;
        Ok((answer.consumer.take().ok_or_else(missing_consumer_error)?, answer))
    }

    /// Lists all dead letters of a consumer, with the reasons for which they failed.
    #[doc(hidden)]
    pub async fn dead_messages(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
    ) -> Result<Vec<v1::DeadMessage>, Error> {
        let room = room.into();
        let mut from = Sequence(0);
        let mut all = Vec::new();
        loop {
            let page = self.dead_messages_page(room.clone(), name, from).await?;
            all.extend(page.messages);
            if page.next_sequence <= from.0 {
                return Ok(all);
            }
            from = Sequence(page.next_sequence);
        }
    }

    /// Lists up to 1,024 [dead letters](Self::dead_messages) from a sequence on. The answer's `next_sequence` is the
    /// start of the next page, or 0 on the last page.
    #[doc(hidden)]
    pub async fn dead_messages_page(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        from: Sequence,
    ) -> Result<v1::ListDeadResponse, Error> {
        let room = Some(room.into().wire());
        let request = v1::ListDeadRequest { room, name: self.consumer_name(name), from_sequence: from.0 };
        self.core.list_dead(&self.core.target(Target::Any), request).await
    }

    /// Makes a consumer skip all messages before a sequence, including dead letters, and returns its new state. Later
    /// messages are not affected. A work queue keeps the skipped messages, unless the caller may purge it. The call is
    /// safe to repeat.
    #[doc(hidden)]
    pub async fn skip_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        before: Sequence,
    ) -> Result<v1::Consumer, Error> {
        let room = room.into();
        let unchanged = v1::PutConsumerRequest::default;
        let (mut state, _) = self.change_existing_consumer(room.clone(), name, unchanged()).await?;
        if state.next_sequence < before.0 {
            let start = Some(Start::Sequence(before).wire());
            self.change_existing_consumer(
                room.clone(),
                name,
                v1::PutConsumerRequest { start, moves: true, ..unchanged() },
            )
            .await?;
        }
        let first = state.dead_sequences.first().map_or(state.acked_to, |dead| state.acked_to.min(*dead));
        // The jobs that were set aside may lie anywhere before that.
        let first = if state.set_aside > 0 { 0 } else { first };
        for first_sequence in (first..before.0).step_by(u32::MAX as usize) {
            let count = u32::try_from(before.0 - first_sequence).unwrap_or(u32::MAX);
            let done = Settlement { first_sequence, count, outcome: Outcome::Ack.into(), ..Settlement::default() };
            let request = v1::AckRequest {
                room: Some(room.wire()),
                name: self.consumer_name(name),
                settlements: vec![done],
                skips: true,
                ..v1::AckRequest::default()
            };
            self.core.ack(&self.core.target(Target::Any), request).await?;
        }
        (state, _) = self.change_existing_consumer(room, name, unchanged()).await?;
        Ok(state)
    }

    /// Returns the state of one message in a consumer, which explains why the message is not being delivered.
    #[doc(hidden)]
    pub async fn explain_delivery(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        sequence: Sequence,
    ) -> Result<v1::ExplainDeliveryResponse, Error> {
        let room = Some(room.into().wire());
        let request = v1::ExplainDeliveryRequest { room, name: self.consumer_name(name), sequence: sequence.0 };
        self.core.explain_delivery(&self.core.target(Target::Any), request).await
    }

    /// Shares an existing consumer with these users, who replace those it was shared with before.
    pub async fn share_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        users: &[Handle],
    ) -> Result<v1::Consumer, Error> {
        let sharing = Some(v1::Sharing { users: users.iter().map(Handle::to_string).collect() });
        let change = v1::PutConsumerRequest { sharing, ..v1::PutConsumerRequest::default() };
        Ok(self.change_existing_consumer(room.into(), name, change).await?.0)
    }

    /// Limits the deliveries of an existing consumer, for all its workers together. A count of 0 removes the limit.
    pub async fn set_consumer_rate(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
        rate: v1::Rate,
    ) -> Result<v1::Consumer, Error> {
        self.check_consumer_rate(name, rate)?;
        let change = v1::PutConsumerRequest { rate: Some(rate), ..v1::PutConsumerRequest::default() };
        Ok(self.change_existing_consumer(room.into(), name, change).await?.0)
    }

    /// Fails if the cluster would refuse this rate, so that a caller can find out before it creates the consumer.
    #[doc(hidden)]
    pub fn check_consumer_rate(&self, name: &ConsumerName, rate: v1::Rate) -> Result<(), Error> {
        rate.check().map_err(|why| Error::new(ErrorCode::Invalid, format!("consumer {name}: {why}")))
    }

    /// Returns the state of a room's consumer, or `None` if there is none of that name. The error is `FORBIDDEN` if the
    /// caller may not work on it.
    pub async fn find_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &ConsumerName,
    ) -> Result<Option<v1::Consumer>, Error> {
        Ok(self.list_consumers_named(Some(room.into()), name).await?.consumers.pop())
    }

    /// Like [`find_consumer`](Self::find_consumer), but only the settings and the numbers of dead letters are filled in.
    pub(crate) async fn find_consumer_limits(
        &self,
        room: RoomKey,
        name: &ConsumerName,
    ) -> Result<Option<v1::Consumer>, Error> {
        let name = self.consumer_name(name);
        let request =
            v1::ListConsumersRequest { room: Some(room.wire()), name, only_limits: true, ..Default::default() };
        Ok(self.core.list_consumers(&self.core.target(Target::Any), request).await?.consumers.pop())
    }

    /// Lists the consumers that `name` means in one room, or else in the 100 rooms in which they have the most work.
    pub(crate) async fn list_consumers_named(
        &self,
        room: Option<RoomKey>,
        name: &ConsumerName,
    ) -> Result<v1::ListConsumersResponse, Error> {
        let room = room.as_ref().map(RoomKey::wire);
        let request = v1::ListConsumersRequest { room, name: self.consumer_name(name), ..Default::default() };
        self.core.list_consumers(&self.core.target(Target::Any), request).await
    }

    /// Lists the consumers that the caller has created in a room, ordered by name.
    pub async fn consumers(&self, room: impl Into<RoomKey>) -> Result<Vec<v1::Consumer>, Error> {
        let mut found = self.list_consumers(Some(room.into()), self.consumers_of.is_some()).await?.consumers;
        found.retain(|consumer| self.consumers_of().is_none_or(|user| consumer.user == user.as_str()));
        Ok(found)
    }

    /// Lists the consumers of a room, ordered by user and name. Without a room, it lists the 100 consumers that have
    /// the most work in any room.
    ///
    /// `of_all_users` adds the consumers of other users. Cluster admins see those in every room that they may read, and
    /// other users in the rooms that they administer.
    #[doc(hidden)]
    pub async fn list_consumers(
        &self,
        room: Option<RoomKey>,
        of_all_users: bool,
    ) -> Result<v1::ListConsumersResponse, Error> {
        let request =
            v1::ListConsumersRequest { room: room.as_ref().map(RoomKey::wire), of_all_users, ..Default::default() };
        self.core.list_consumers(&self.core.target(Target::Any), request).await
    }

    /// Like [`list_consumers`](Self::list_consumers), but also fills in `workers` and `owner_lacks_access` of each
    /// consumer. For that, the node first asks the other nodes.
    #[doc(hidden)]
    pub async fn list_consumers_with_workers(
        &self,
        room: Option<RoomKey>,
        of_all_users: bool,
    ) -> Result<v1::ListConsumersResponse, Error> {
        let request = v1::ListConsumersRequest {
            room: room.as_ref().map(RoomKey::wire),
            of_all_users,
            counts_workers: true,
            ..Default::default()
        };
        self.core.list_consumers(&self.core.target(Target::Any), request).await
    }

    /// The number of consumers that the caller has in a room, and the number that other users have.
    pub(crate) async fn count_consumers(&self, room: impl Into<RoomKey>) -> Result<(usize, usize), Error> {
        let answer = self.list_consumers(Some(room.into()), false).await?;
        Ok((answer.consumers.len(), answer.others as usize))
    }

    /// Removes a consumer. It is no error if the consumer does not exist.
    pub async fn remove_consumer(&self, room: impl Into<RoomKey>, name: &ConsumerName) -> Result<(), Error> {
        let request = v1::RemoveConsumerRequest { room: Some(room.into().wire()), name: self.consumer_name(name) };
        self.core.remove_consumer(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Returns a handle for fetching from an existing consumer. Nothing is sent yet.
    #[doc(hidden)]
    pub fn consumer(&self, room: impl Into<RoomKey>, name: ConsumerName) -> Consumer {
        let ack_wait_ms = Arc::new(AtomicU64::new(ACK_WAIT_MS_MIN));
        let name = self.consumer_name(&name).into();
        Consumer {
            core: self.core.clone(),
            room: room.into(),
            name,
            without_admin_rights: self.without_admin_rights,
            ack_wait_ms,
            missed: Arc::default(),
            fetched_ranges: Arc::default(),
        }
    }
}

#[compiled_once]
impl Consumer {
    /// Waits for messages and returns up to `count_max` of them (at most 256), or none once `wait` has passed.
    ///
    /// On a slow connection, it returns as many messages as download in about two seconds, and their leases do not
    /// expire meanwhile. A lost answer never makes a message a dead letter.
    pub async fn fetch(&self, count_max: u32, wait: Duration) -> Result<Vec<Fetched>, Error> {
        let retries_end = retries::deadline_for_wait(&self.core.platform, wait);
        let fetch = self.fetch_with_id(self.new_fetch_id(), count_max.into(), wait);
        Ok(retries::with_deadline(retries_end, fetch).await?.messages)
    }

    fn new_fetch_id(&self) -> u64 {
        u64::from_le_bytes(random(&self.core.platform))
    }

    async fn fetch_with_id(&self, fetch_id: u64, size: FetchSize, wait: Duration) -> Result<FetchAnswer, Error> {
        self.fetch_with_request(size.request(fetch_id), wait).await
    }

    /// Builds a fetch that first acknowledges up to 256 messages, which were fetched in `history`. It is safe to repeat.
    pub(crate) fn fetch_after(&self, done: &[HeldMessage], history: Option<u64>, size: FetchSize) -> v1::FetchRequest {
        let settlements = settle::to_settlements(done, &Report::of(Outcome::Ack));
        v1::FetchRequest { settlements, history, ..size.request(self.new_fetch_id()) }
    }

    /// Fetches on behalf of another program. If that program does not get the messages, a fetch with the same `key`
    /// returns them again.
    pub(crate) async fn fetch_with_key(&self, key: &str, count_max: u32, wait: Duration) -> Result<FetchAnswer, Error> {
        let fetch_id = u64::from_le_bytes(*sha256(key.as_bytes()).first_chunk().expect("32 bytes")).max(1);
        self.fetch_with_request(
            v1::FetchRequest { fetch_id, count_max, confirmed: true, ..v1::FetchRequest::default() },
            wait,
        )
        .await
    }

    pub(crate) async fn fetch_with_request(
        &self,
        mut request: v1::FetchRequest,
        wait: Duration,
    ) -> Result<FetchAnswer, Error> {
        request.room = Some(self.room.wire());
        request.name = self.name.to_string();
        request.without_admin_rights = self.without_admin_rights;
        let platform = &self.core.platform;
        let ends = platform.now() + wait;
        loop {
            let left = ends.saturating_sub(platform.now());
            let wait = left.min(self.core.config.attempt_timeout.min(self.core.config.patience) / 2);
            request.wait_ms = wait.as_millis() as u64;
            let answer = self.fetch_once(request.clone()).await?;
            self.missed.store(answer.missed, Ordering::Relaxed);
            let found = answer.batch.map_or_else(|| Ok(Vec::new()), messages)?;
            // Work must not be done for a message of another room, which more users may write to.
            if let Some(other) = found.iter().find(|message| !self.room.is_of(message)) {
                let message = format!(
                    "consumer {}: the node delivered a message of the wrong room {}, which this consumer \
                             does not read, so the client rejected the fetched messages; use another node, and tell \
                             the cluster's admins",
                    self.name, other.subject
                );
                return Err(Error::new(ErrorCode::Corrupt, message));
            }
            if let (Some(history), Some(first), Some(last)) = (answer.history, found.first(), found.last()) {
                self.fetched_ranges.lock().note(history, first.sequence.0..=last.sequence.0);
            }
            let messages =
                found.into_iter().zip(answer.deliveries).map(|(message, deliveries)| Fetched { message, deliveries });
            let fetched = FetchAnswer {
                messages: messages.collect(),
                lease_id: answer.lease_id,
                key_header: answer.key_header,
                may_be_prefetched: request.prefetch > 0,
                lost: answer.lost,
            };
            if answer.confirm {
                // A confirmation without an answer may have counted, so the caller gets the messages in any case.
                drop(self.report(&fetched.held_messages(), &Report::of(Outcome::InProgress)).await);
            }
            if !fetched.messages.is_empty() || left == wait {
                return Ok(fetched);
            }
        }
    }

    /// Returns the total number of jobs that the consumer has missed, as the last fetch reported it. It is 0 unless
    /// retention has deleted an unfinished job in the last 24 hours.
    pub(crate) fn missed(&self) -> u64 {
        self.missed.load(Ordering::Relaxed)
    }

    /// Returns the number that identifies the cluster's last restore before this handle fetched a sequence; `None` if
    /// that is unknown.
    pub(crate) fn history_of(&self, sequence: Sequence) -> Option<u64> {
        self.fetched_ranges.lock().history_of(sequence.0)
    }

    /// Returns a handle whose acknowledgements carry `history`, the number that identifies the cluster's last restore
    /// before the messages were fetched. The nodes ignore those acknowledgements after a later restore.
    pub(crate) fn in_history(self, history: Option<u64>) -> Self {
        Self { fetched_ranges: Arc::new(FetchedRanges::only_in(history).into()), ..self }
    }
}

fn missing_consumer_error() -> Error {
    Error::new(ErrorCode::VersionSkew, "put consumer: the node's response contains no consumer")
}
