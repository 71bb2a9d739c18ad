//! The sealing stage: a task that encrypts the messages of one publisher in order, and encrypts them again if the room's
//! readers changed, or the nodes lost the publisher's producer, before they were stored.
//!
//! With a keyring, the task sends each message at once, and those that already wait as a run.
//! If keys travel in letters, it seals all waiting messages together, so that they share the writes to the key store.
//!
//! The messages of consecutive requests are sent at once, and acknowledged late. Those of concurrent requests are *paced*
//! instead: the task waits for a nearby node's acknowledgement, and the messages that arrive meanwhile share a signature.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::mpsc;
use unibus_proto::limits::{RUN_BYTES_MAX, RUN_HEAD_BYTES_MAX, RUN_MESSAGES_MAX};

use super::feed::SealedFeed;
use super::queue::{PendingMessage, SealingStage};
use crate::e2e::{
    KeyringSession, RoomNames, RoomSealer, SEAL_ATTEMPTS_MAX, STATED_PLACE_AGE_MAX, SendWindow, SessionPlace,
    members_changed_error,
};
use crate::transport::{retries, trace};
use crate::{Ack, Error, ErrorCode, Publisher, Receipt, SharedPlatform};

/// Number of messages that are encrypted in a row before the task passes arrived acknowledgements to the callers and
/// takes new messages from its queue. With more than one run, the last run would stay short although messages wait.
const SEAL_BATCH_SIZE: usize = RUN_MESSAGES_MAX;
/// Maximum size of the plaintexts of a run with several messages. The record has their headers twice, so it is then within its
/// limit. The signature is a small part of that much work.
const RUN_PLAINTEXT_BYTES_MAX: usize = (RUN_BYTES_MAX - RUN_HEAD_BYTES_MAX) / 2;
/// Bytes that a run counts for each message and each header beyond their size. They cover salts, tags and hashed values.
const FRAMING_BYTES: usize = 32;
/// Round-trip time up to which the messages of requests are paced. A longer wait would cost more than the signatures of
/// a full run.
const PACED_ROUND_TRIP_MAX: Duration = Duration::from_millis(2);
/// Number of single messages in a row after which pacing ends, because the requests no longer seem to be concurrent.
const PACED_SINGLES_MAX: u32 = 8;

impl SealingStage {
    /// Spawns the task that encrypts messages and passes them on to the send queue of `publisher`.
    pub(crate) fn start(sealer: RoomSealer, publisher: &Publisher) -> Self {
        let platform = sealer.sealer.client().core.platform.clone();
        let task = SealingTask {
            platform: platform.clone(),
            sealer,
            is_stored: publisher.room().policy.is_some_and(|policy| policy.persist),
            timeout: publisher.timeout,
            window: SealedFeed::new(publisher.window.clone()),
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            session: None,
            names: None,
            stored_sealed_at: Duration::ZERO,
            paced_singles_left: 0,
        };
        let (sender, queue) = mpsc::unbounded_channel();
        platform.spawn(Box::pin(task.run(queue)));
        Self(sender)
    }
}

struct SealingTask {
    platform: SharedPlatform,
    sealer: RoomSealer,
    /// Whether the room stores its messages.
    is_stored: bool,
    /// The publisher's timeout, which also applies to the calls to the nodes that encryption needs.
    timeout: Duration,
    window: SealedFeed,
    /// Messages that wait to be encrypted, in order.
    waiting: VecDeque<PendingMessage>,
    /// Encrypted messages that were sent and have no answer yet. All were encrypted in `session`.
    in_flight: VecDeque<InFlightMessage>,
    session: Option<KeyringSession>,
    /// The room's naming key, once a message of `session` has needed it. All later runs state it, so that none overtakes a
    /// message that the nodes refuse for its key.
    names: Option<Arc<RoomNames>>,
    /// The monotonic time at which the last message that `session` has recorded as stored was encrypted.
    stored_sealed_at: Duration,
    /// Number of single messages of requests that are still paced.
    paced_singles_left: u32,
}

struct InFlightMessage {
    message: PendingMessage,
    receipt: Receipt,
    place: SessionPlace,
    sealed_at: Duration,
    /// True while a run that is not full must wait for this message's answer.
    is_paced: bool,
}

impl InFlightMessage {
    /// Waits for the answer, and keeps it for its turn: earlier messages may still wait for a deferred one.
    async fn await_answer(&mut self) {
        let (done, receipt) = Receipt::pending();
        drop(done.send(std::mem::replace(&mut self.receipt, receipt).await));
        self.is_paced = false;
    }
}

impl SealingTask {
    /// Runs until the publisher is dropped and every message has its answer.
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Vec<PendingMessage>>) {
        loop {
            while let Ok(more) = queue.try_recv() {
                self.waiting.extend(more);
            }
            if self.waiting.len() < RUN_MESSAGES_MAX
                && let Some(newest) = self.in_flight.back_mut().filter(|newest| newest.is_paced)
            {
                newest.await_answer().await;
                continue;
            }
            if let Some(first) = self.waiting.front() {
                if let Err(error) =
                    trace::with_traceparent(first.plaintext.traceparent.clone(), self.send_batch()).await
                {
                    self.waiting.drain(..).for_each(|message| message.finish(Err(error.clone())));
                }
                continue;
            }
            let Some(oldest) = self.in_flight.front_mut() else {
                let Some(more) = queue.recv().await else { return };
                self.waiting.extend(more);
                continue;
            };
            tokio::select! {
                biased;
                answer = &mut oldest.receipt => self.handle_answer(answer).await,
                Some(more) = queue.recv() => self.waiting.extend(more),
            }
        }
    }

    /// Encrypts and sends the next waiting messages. An error applies to all messages that still wait.
    async fn send_batch(&mut self) -> Result<(), Error> {
        while let Some(answer) = self.in_flight.front_mut().and_then(|oldest| (&mut oldest.receipt).now_or_never()) {
            self.handle_answer(answer).await;
        }

        let retries_end = self.retries_end();
        if let Some(session) = &mut self.session {
            retries::with_deadline(retries_end, self.sealer.recheck_session(session)).await?;
        }
        let now_ms = self.platform.wall_ms();
        if !self.session.as_ref().is_some_and(|session| session.is_usable(now_ms)) {
            self.replace_session(now_ms).await?;
        }
        if self.session.is_none() {
            return self.send_with_letters().await;
        }
        let is_needed = self.names.is_some() || self.waiting.front().is_some_and(|first| self.needs_naming_key(first));
        if is_needed && !self.names.as_ref().is_some_and(|names| names.is_usable(self.platform.now())) {
            // Messages under the new key could overtake those in flight, which nodes may still refuse.
            self.await_answers().await;
            if self.session.is_none() {
                return Ok(());
            }
            self.names = Some(self.fetch_naming_key().await?);
        }

        let mut sealed_count = 0;
        while sealed_count < SEAL_BATCH_SIZE {
            let messages = self.next_messages_to_seal_together();
            if messages.is_empty() {
                break;
            }
            sealed_count += messages.len();
            self.seal_and_send(messages, now_ms).await;
        }
        Ok(())
    }

    fn needs_naming_key(&self, message: &PendingMessage) -> bool {
        self.is_stored && message.plaintext.needs_naming_key()
    }

    async fn fetch_naming_key(&self) -> Result<Arc<RoomNames>, Error> {
        retries::with_deadline(self.retries_end(), self.sealer.naming_key()).await
    }

    /// Takes the waiting messages that form the next run.
    fn next_messages_to_seal_together(&mut self) -> Vec<PendingMessage> {
        let mut messages: Vec<PendingMessage> = Vec::with_capacity(RUN_MESSAGES_MAX.min(self.waiting.len()));
        let mut bytes = 0;
        while messages.len() < RUN_MESSAGES_MAX
            && let Some(message) = self.next_message()
        {
            let next = &message.plaintext;
            bytes += next.size() + (1 + next.message.headers.len()) * FRAMING_BYTES;
            // A record has one time to live, and the nodes count the message of a file with its parts.
            let joins = messages.first().map(|first| &first.plaintext).is_none_or(|first| {
                bytes <= RUN_PLAINTEXT_BYTES_MAX && first.ttl == next.ttl && first.upload.or(next.upload).is_none()
            });
            if !joins || (self.names.is_none() && self.needs_naming_key(&message)) {
                self.waiting.push_front(message);
                break;
            }
            messages.push(message);
        }
        messages
    }

    async fn seal_and_send(&mut self, messages: Vec<PendingMessage>, now_ms: u64) {
        let is_paced = self.decide_pacing(&messages);
        let session = self.session.as_mut().expect("there is a session");
        let sealed_at = self.platform.now();
        if sealed_at > self.stored_sealed_at + STATED_PLACE_AGE_MAX {
            session.forget_stored();
        }
        let plaintexts: Vec<_> = messages.iter().map(|message| &message.plaintext).collect();
        let names = self.names.as_ref().map(|names| &names.key);
        let (mut sealed, index) = session.seal(&self.platform, names, &plaintexts, now_ms);
        // The next session waits for the acknowledgements of this one.
        let may_defer_acks = session.is_usable(now_ms) && !is_paced;
        for (sealed, plaintext) in sealed.iter_mut().zip(plaintexts) {
            sealed.defers_ack = may_defer_acks && plaintext.defers_ack;
        }

        match self.window.send_run(sealed).await {
            Ok(receipts) => {
                for (position, (message, receipt)) in (0..).zip(messages.into_iter().zip(receipts)) {
                    let place = SessionPlace { index, position };
                    self.in_flight.push_back(InFlightMessage { message, receipt, place, sealed_at, is_paced });
                }
            }
            Err(error) => messages.into_iter().for_each(|message| message.finish(Err(error.clone()))),
        }
    }

    /// Returns whether the next messages should wait for the acknowledgement of these, which are sealed together.
    fn decide_pacing(&mut self, messages: &[PendingMessage]) -> bool {
        if self.is_stored || !messages.iter().all(|message| message.plaintext.defers_ack) {
            return false;
        }
        self.paced_singles_left = match messages.len() {
            1 => self.paced_singles_left.saturating_sub(1),
            _ => PACED_SINGLES_MAX,
        };
        self.paced_singles_left > 0
            && self.sealer.sealer.client().core.nodes().round_trip_in_use() <= PACED_ROUND_TRIP_MAX
    }

    fn retries_end(&self) -> Duration {
        self.sealer.sealer.client().core.deadline_for_step(self.timeout)
    }

    /// Takes the next waiting message that may still be sent. On the way, it fails each message that follows a failed
    /// one of its [`Series`], or that the nodes have refused too often because the members changed.
    fn next_message(&mut self) -> Option<PendingMessage> {
        loop {
            let message = self.waiting.pop_front()?;
            match message.series.error() {
                Some(error) => message.finish(Err(error)),
                None if message.refusals >= SEAL_ATTEMPTS_MAX => {
                    message.finish(Err(members_changed_error(self.sealer.room)))
                }
                None => return Some(message),
            }
        }
    }

    /// Waits for the messages in flight, and then begins a new encryption session. No session is begun here for a room
    /// that sends its keys to each device separately, as a forward-secret room does.
    async fn replace_session(&mut self, now_ms: u64) -> Result<(), Error> {
        // Messages of the new session could overtake those in flight, which nodes may still refuse.
        self.await_answers().await;
        // A failure must not leave the previous session in place.
        self.session = None;
        self.names = None;
        self.session =
            retries::with_deadline(self.retries_end(), self.sealer.begin_session(self.is_stored, now_ms)).await?;
        Ok(())
    }

    async fn await_answers(&mut self) {
        while let Some(oldest) = self.in_flight.front_mut() {
            let answer = (&mut oldest.receipt).await;
            self.handle_answer(answer).await;
        }
    }

    /// Passes the nodes' answer to the caller of the oldest message in flight. If the nodes refused that message
    /// because the room's readers have changed, it instead awaits the remaining answers, and queues all messages that
    /// were refused for that reason to be encrypted again.
    async fn handle_answer(&mut self, mut answer: Result<Ack, Error>) {
        let mut refused = Vec::new();
        while let Some(InFlightMessage { mut message, place, sealed_at, .. }) = self.in_flight.pop_front() {
            match answer {
                Err(error) if error.code == ErrorCode::EpochStale => {
                    message.refusals += 1;
                    refused.push(message);
                }
                answer => {
                    self.note_stored(
                        place,
                        sealed_at,
                        answer.as_ref().ok().filter(|ack| message.plaintext.is_findable_at(ack)),
                    );
                    message.finish(answer);
                }
            }
            let Some(next) = self.in_flight.front_mut().filter(|_| !refused.is_empty()) else { break };
            answer = (&mut next.receipt).await;
        }

        if !refused.is_empty()
            && let Some(session) = self.session.take()
        {
            self.sealer.retire_session(session);
            self.names.iter().for_each(|names| names.retire());
            self.window.note_places_forgotten();
        }
        refused.into_iter().rev().for_each(|message| self.waiting.push_front(message));
    }

    /// Records the sequence of a stored message in the session, so that later messages can refer to it.
    fn note_stored(&mut self, place: SessionPlace, sealed_at: Duration, ack: Option<&Ack>) {
        if let Some((session, ack)) = self.session.as_mut().zip(ack) {
            session.note_stored(place, ack.sequence);
            self.stored_sealed_at = sealed_at;
        }
    }

    async fn send_with_letters(&mut self) -> Result<(), Error> {
        let is_needed = self.waiting.iter().any(|message| self.needs_naming_key(message));
        let names = if is_needed { Some(self.fetch_naming_key().await?) } else { None };
        let messages: Vec<PendingMessage> = std::iter::from_fn(|| self.next_message()).collect();
        if messages.is_empty() {
            return Ok(());
        }
        let plaintexts: Vec<_> = messages.iter().map(|message| &message.plaintext).collect();
        let mut acks = vec![None; messages.len()];
        let key = names.as_ref().map(|names| &names.key);
        let result = self.sealer.publish_with_letters(&self.window, key, &plaintexts, &mut acks).await;
        for (mut message, ack) in messages.into_iter().zip(acks) {
            match (ack, &result) {
                (Some(ack), _) => message.finish(Ok(ack)),
                (None, Err(error)) => message.finish(Err(error.clone())),
                // The room has switched to keyrings, or may have another naming key.
                (None, Ok(())) => {
                    names.iter().for_each(|names| names.retire());
                    message.refusals += 1;
                    self.waiting.push_back(message);
                }
            }
        }
        Ok(())
    }
}
