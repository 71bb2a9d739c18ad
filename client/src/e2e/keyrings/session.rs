//! The task that seals the messages of one publisher, in order, and seals them again if the room's readers changed before
//! they were stored.
//!
//! Under a keyring it has a session in memory, and sends each message at once, without a lock or a sync. If keys travel in
//! letters, it hands all waiting messages to `publishing.rs` together, so that they share the writes of the key store.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use prost::Message as _;
use unibus_proto::code::Outcome;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{DeviceName, SealedBody};

use super::writer::Writer;
use crate::e2e::letters::publishing::{SEALS_MAX, changed_too_often};
use crate::e2e::messages::attached::Body;
use crate::e2e::messages::outbound::OutboundSession;
use crate::e2e::sealer::Sealer;
use crate::message::id::Outgoing;
use crate::publish::feed::Feed;
use crate::publish::queue::{Job, Jobs, Series};
use crate::transport::platform::{Platform, random};
use crate::transport::trace;
use crate::{Ack, Error, ErrorCode, Message, Publisher, Receipt};

/// Messages of a session in memory. Readers remember each in order to detect replays, and forget whole sessions.
const SESSION_MESSAGES_MAX: u32 = 10_000;
/// Messages that carry their session's ticket. The last of them asks nodes to keep it, so that a short run leaves no row.
const TICKETS_CARRIED: u32 = 32;
/// Messages sealed before the answers that have arrived are passed on.
const SEALED_TOGETHER: usize = 64;
/// Interval at which a session's keyring is compared with what other programs of the device have seen.
pub(in crate::e2e) const COMPARE_EVERY: Duration = Duration::from_secs(1);

impl<P: Platform> Sealer<P> {
    /// Publishes messages to an encrypted room, in order; returns once all are stored. If the readers change meanwhile,
    /// messages that were not stored yet are sealed again for the new ones. Concurrent calls travel together.
    ///
    /// If the future is dropped, the messages may still be stored.
    pub async fn publish(&self, publisher: &Publisher, room: RoomId, messages: &[Message]) -> Result<Vec<Ack>, Error> {
        let messages = messages.iter().cloned().map(Outgoing::from).collect();
        let receipts = self.submit(publisher, room, messages, &Series::default()).await?;
        let mut answers = Vec::with_capacity(receipts.len());
        for receipt in receipts {
            answers.push(receipt.await);
        }
        let may_be_stored =
            |answer: &Result<Ack, Error>| !answer.as_ref().is_err_and(|error| error.outcome == Outcome::None);
        let is_partly_stored = answers.iter().any(may_be_stored);
        let acks: Result<Vec<Ack>, Error> = answers.into_iter().collect();
        acks.map_err(|error| if is_partly_stored { Error { outcome: Outcome::Unknown, ..error } } else { error })
    }

    /// Queues messages for the publisher's lane, and returns their pending answers.
    pub(in crate::e2e) async fn submit(
        &self,
        publisher: &Publisher,
        room: RoomId,
        messages: Vec<Outgoing>,
        series: &Series,
    ) -> Result<Vec<Receipt>, Error> {
        let start = |jobs| {
            let lane = Lane {
                sealer: Self { client: self.client.clone(), shared: self.shared.clone(), state: self.state.clone() },
                room,
                author: self.client.identity().device_name(),
                is_stored: publisher.room().policy.is_some_and(|policy| policy.persist),
                feed: publisher.feed.clone(),
                waiting: VecDeque::new(),
                flying: VecDeque::new(),
                session: None,
            };
            self.client.core.platform.spawn(Box::pin(lane.run(jobs)));
        };
        // The lane keeps the state alive, so no other sealer can have its address.
        let owner = (Arc::as_ptr(&self.state).addr(), room);
        publisher.unsealed.push(owner, start, messages, series).await
    }
}

struct Lane<P: Platform> {
    sealer: Sealer<P>,
    room: RoomId,
    author: DeviceName,
    is_stored: bool,
    feed: Feed,
    waiting: VecDeque<Job>,
    /// Sealed messages without an answer. All belong to `session`.
    flying: VecDeque<Flying>,
    session: Option<Session>,
}

struct Flying {
    job: Job,
    receipt: Receipt,
    /// Its index in the session.
    index: u32,
}

/// A session that exists only in memory.
struct Session {
    writer: Arc<Writer>,
    compared: Duration,
    sealing: OutboundSession,
    keyring_id: Bytes,
    ticket: Bytes,
}

impl<P: Platform> Lane<P> {
    /// Runs until the publisher is dropped and every message has its answer.
    async fn run(mut self, mut jobs: Jobs) {
        loop {
            while let Ok(more) = jobs.try_recv() {
                self.waiting.extend(more);
            }
            if let Some(first) = self.waiting.front() {
                if let Err(error) = trace::within(first.traceparent.clone(), self.send_some()).await {
                    self.waiting.drain(..).for_each(|job| job.finish(Err(error.clone())));
                }
                continue;
            }
            let Some(oldest) = self.flying.front_mut() else {
                let Some(more) = jobs.recv().await else { return };
                self.waiting.extend(more);
                continue;
            };
            tokio::select! {
                biased;
                answer = &mut oldest.receipt => self.settle(answer).await,
                Some(more) = jobs.recv() => self.waiting.extend(more),
            }
        }
    }

    /// Sends the next waiting messages. An error is that of all messages that still wait.
    async fn send_some(&mut self) -> Result<(), Error> {
        while let Some(answer) = self.flying.front_mut().and_then(|oldest| (&mut oldest.receipt).now_or_never()) {
            self.settle(answer).await;
        }
        let now = self.sealer.client.core.platform.now();
        if let Some(session) = self.session.as_mut().filter(|session| now - session.compared >= COMPARE_EVERY) {
            self.sealer.compare_writer(self.room, &session.writer).await?;
            session.compared = now;
        }
        let now_ms = self.sealer.client.core.platform.wall_ms();
        if !self.session.as_ref().is_some_and(|session| session.is_usable(now_ms))
            && !self.begin_session(now_ms).await?
        {
            self.send_with_letters().await;
            return Ok(());
        }

        for _ in 0..SEALED_TOGETHER {
            let Some(job) = self.next_job() else { break };
            let session = self.session.as_mut().expect("it was just begun");
            let index = session.sealing.next_index();
            let Message { headers, body } = &job.outgoing.message;
            let body = Body::of(&self.sealer.client.core.platform, body.clone());
            let sealed = session.sealing.seal(&self.author, self.room, headers, body, now_ms);
            let message = job.outgoing.with_body(session.with_keys(sealed, index, self.is_stored).encode_to_vec());
            match self.feed.enqueue(message, job.traceparent.clone()).await {
                Ok(receipt) => self.flying.push_back(Flying { job, receipt, index }),
                Err(error) => job.finish(Err(error)),
            }
        }
        Ok(())
    }

    /// The next waiting message that may still be sent.
    fn next_job(&mut self) -> Option<Job> {
        loop {
            let job = self.waiting.pop_front()?;
            match job.earlier_error() {
                Some(error) => job.finish(Err(error)),
                None if job.refusals >= SEALS_MAX => job.finish(Err(changed_too_often(self.room))),
                None => return Some(job),
            }
        }
    }

    /// Begins a session in memory, and returns false if the room needs letters instead.
    async fn begin_session(&mut self, now_ms: u64) -> Result<bool, Error> {
        // Messages of the new session could overtake those in flight, which nodes may still refuse.
        while let Some(oldest) = self.flying.front_mut() {
            let answer = (&mut oldest.receipt).await;
            self.settle(answer).await;
        }
        self.session = None;
        let writer = self.sealer.writer(self.room).await?;
        let Some(writer) = writer.filter(|writer| writer.letter_readers.is_empty()) else { return Ok(false) };

        let client = &self.sealer.client;
        let terms = writer.keyring.terms();
        let under = (terms.epoch, terms.roster_hash.clone());
        let sealing = OutboundSession::under(client.identity(), client.cluster_id(), self.room, under, now_ms);
        let ticket = writer.keyring.ticket(&sealing.id(), &sealing.key(), random(&client.core.platform));
        let keyring_id = Bytes::copy_from_slice(&writer.keyring.id());
        self.session = Some(Session { writer, compared: client.core.platform.now(), sealing, keyring_id, ticket });
        Ok(true)
    }

    /// Passes on the answer to the oldest message in flight. If its seal was stale, so are those of the later ones: all
    /// go back to the front of the queue.
    async fn settle(&mut self, mut answer: Result<Ack, Error>) {
        let mut refused = Vec::new();
        while let Some(Flying { mut job, index, .. }) = self.flying.pop_front() {
            match answer {
                Err(error) if error.code == ErrorCode::EpochStale => {
                    job.refusals += 1;
                    refused.push(job);
                }
                answer => {
                    self.note_stored(index, answer.as_ref().ok().filter(|ack| !job.is_repeated(ack)));
                    job.finish(answer);
                }
            }
            let Some(next) = self.flying.front_mut().filter(|_| !refused.is_empty()) else { break };
            answer = (&mut next.receipt).await;
        }

        if !refused.is_empty()
            && let Some(session) = self.session.take()
        {
            self.sealer.retire_writer(self.room, &session.writer);
        }
        refused.into_iter().rev().for_each(|job| self.waiting.push_front(job));
    }

    /// Lets later messages name the place of a stored one. Later readers do not see a message whose time to live is over,
    /// so no other message may refer to it.
    fn note_stored(&mut self, index: u32, ack: Option<&Ack>) {
        let session = self.session.as_mut().filter(|_| self.feed.ttl.is_none());
        if let Some((session, ack)) = session.zip(ack) {
            session.sealing.stored = Some((index, ack.sequence.0));
        }
    }

    async fn send_with_letters(&mut self) {
        let jobs: Vec<Job> = std::iter::from_fn(|| self.next_job()).collect();
        if jobs.is_empty() {
            return;
        }
        let mut acks = vec![None; jobs.len()];
        let result = self.sealer.publish_with_letters(&self.feed, self.room, &jobs, &mut acks).await;
        for (job, ack) in jobs.into_iter().zip(acks) {
            job.finish(ack.ok_or_else(|| result.clone().expect_err("a message without an answer has an error")));
        }
    }
}

impl Session {
    fn is_usable(&self, now_ms: u64) -> bool {
        self.sealing.next_index() < SESSION_MESSAGES_MAX
            && self.sealing.is_recent(now_ms)
            && self.writer.suffices(now_ms)
    }

    /// Adds the way to the session's key to its message of this index.
    fn with_keys(&self, sealed: SealedBody, index: u32, is_stored: bool) -> SealedBody {
        let carries_ticket = !is_stored || index < TICKETS_CARRIED;
        SealedBody {
            keyring_id: self.keyring_id.clone(),
            ticket: if carries_ticket { self.ticket.clone() } else { Bytes::new() },
            keeps_ticket: is_stored && index == TICKETS_CARRIED - 1,
            in_memory: true,
            ..sealed
        }
    }
}
