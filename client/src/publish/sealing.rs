//! The sealing stage: a task that encrypts the messages of one publisher in order, and encrypts them again if the room's
//! readers changed before they were stored.
//!
//! Under a keyring it sends each message at once. If keys travel in letters, it seals all waiting messages together, so
//! that they share the writes of the key store.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::mpsc;

use super::feed::Feed;
use super::queue::{PendingMessage, SealingStage};
use crate::e2e::{KeyringSession, RoomSealer, SEALS_MAX, changed_too_often};
use crate::transport::{retries, trace};
use crate::{Ack, Error, ErrorCode, Platform, Publisher, Receipt};

/// Number of messages that are sealed before the answers that have arrived are passed on.
const SEAL_BATCH_SIZE: usize = 64;

impl SealingStage {
    /// Starts a stage in front of the window of `publisher`.
    pub(crate) fn start<P: Platform>(sealer: RoomSealer<P>, publisher: &Publisher) -> Self {
        let platform = sealer.sealer.client().core.platform.clone();
        let task = SealingTask {
            platform: platform.clone(),
            sealer,
            is_stored: publisher.room().policy.is_some_and(|policy| policy.persist),
            patience: publisher.patience,
            feed: publisher.feed.clone(),
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            session: None,
        };
        let (sender, queue) = mpsc::unbounded_channel();
        platform.spawn(Box::pin(task.run(queue)));
        Self(sender)
    }
}

struct SealingTask<P: Platform> {
    platform: P,
    sealer: RoomSealer<P>,
    /// Whether the room stores its messages.
    is_stored: bool,
    /// The time limit of the publisher, which also holds for the calls that sealing needs.
    patience: Duration,
    feed: Feed,
    /// Messages that are not sealed yet, in order.
    waiting: VecDeque<PendingMessage>,
    /// Sealed messages without an answer. All belong to `session`.
    in_flight: VecDeque<InFlight>,
    session: Option<KeyringSession>,
}

struct InFlight {
    message: PendingMessage,
    receipt: Receipt,
    /// The message's index in the session.
    index: u32,
}

impl<P: Platform> SealingTask<P> {
    /// Runs until the publisher is dropped and every message has its answer.
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Vec<PendingMessage>>) {
        loop {
            while let Ok(more) = queue.try_recv() {
                self.waiting.extend(more);
            }
            if let Some(first) = self.waiting.front() {
                if let Err(error) = trace::within(first.plaintext.traceparent.clone(), self.send_batch()).await {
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
                answer = &mut oldest.receipt => self.settle(answer).await,
                Some(more) = queue.recv() => self.waiting.extend(more),
            }
        }
    }

    /// Seals and sends the next waiting messages. An error applies to all messages that still wait.
    async fn send_batch(&mut self) -> Result<(), Error> {
        while let Some(answer) = self.in_flight.front_mut().and_then(|oldest| (&mut oldest.receipt).now_or_never()) {
            self.settle(answer).await;
        }

        let retries_end = self.retries_end();
        if let Some(session) = &mut self.session {
            retries::until(retries_end, self.sealer.recheck_session(session)).await?;
        }
        let now_ms = self.platform.wall_ms();
        if !self.session.as_ref().is_some_and(|session| session.is_usable(now_ms)) {
            self.replace_session(now_ms).await?;
        }
        if self.session.is_none() {
            self.send_with_letters().await;
            return Ok(());
        }

        for _ in 0..SEAL_BATCH_SIZE {
            let Some(message) = self.next_message() else { break };
            let session = self.session.as_mut().expect("there is a session");
            let (sealed, index) = self.sealer.seal(session, &message.plaintext, now_ms);
            match self.feed.enqueue(sealed).await {
                Ok(receipt) => self.in_flight.push_back(InFlight { message, receipt, index }),
                Err(error) => message.finish(Err(error)),
            }
        }
        Ok(())
    }

    fn retries_end(&self) -> Duration {
        self.sealer.sealer.client().core.end_of_patience(self.patience)
    }

    /// Takes the next waiting message that may still be sent, and fails those before it.
    fn next_message(&mut self) -> Option<PendingMessage> {
        loop {
            let message = self.waiting.pop_front()?;
            match message.series.error() {
                Some(error) => message.finish(Err(error)),
                None if message.refusals >= SEALS_MAX => message.finish(Err(changed_too_often(self.sealer.room))),
                None => return Some(message),
            }
        }
    }

    /// Begins a new session, or leaves none if the room needs letters.
    async fn replace_session(&mut self, now_ms: u64) -> Result<(), Error> {
        // Messages of the new session could overtake those in flight, which nodes may still refuse.
        while let Some(oldest) = self.in_flight.front_mut() {
            let answer = (&mut oldest.receipt).await;
            self.settle(answer).await;
        }
        // A failure must not leave the previous session in place.
        self.session = None;
        self.session = retries::until(self.retries_end(), self.sealer.begin_session(self.is_stored, now_ms)).await?;
        Ok(())
    }

    /// Passes on the answer to the oldest message in flight. If that message was sealed for former readers, so were the
    /// later ones: all go back to the front of the queue.
    async fn settle(&mut self, mut answer: Result<Ack, Error>) {
        let mut refused = Vec::new();
        while let Some(InFlight { mut message, index, .. }) = self.in_flight.pop_front() {
            match answer {
                Err(error) if error.code == ErrorCode::EpochStale => {
                    message.refusals += 1;
                    refused.push(message);
                }
                answer => {
                    self.note_stored(index, answer.as_ref().ok().filter(|ack| !message.plaintext.is_repeated(ack)));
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
        }
        refused.into_iter().rev().for_each(|message| self.waiting.push_front(message));
    }

    /// Lets later messages name the sequence of a stored one. Later readers do not see a message whose time to live is
    /// over, so no other message may refer to it.
    fn note_stored(&mut self, index: u32, ack: Option<&Ack>) {
        let session = self.session.as_mut().filter(|_| self.feed.ttl.is_none());
        if let Some((session, ack)) = session.zip(ack) {
            session.note_stored(index, ack.sequence);
        }
    }

    async fn send_with_letters(&mut self) {
        let messages: Vec<PendingMessage> = std::iter::from_fn(|| self.next_message()).collect();
        if messages.is_empty() {
            return;
        }
        let plaintexts: Vec<_> = messages.iter().map(|message| &message.plaintext).collect();
        let mut acks = vec![None; messages.len()];
        let result = self.sealer.publish_with_letters(&self.feed, &plaintexts, &mut acks).await;
        for (message, ack) in messages.into_iter().zip(acks) {
            message.finish(ack.ok_or_else(|| result.clone().expect_err("a message without an answer has an error")));
        }
    }
}
