//! The input side of a publisher's background task. It makes callers wait while too many messages are unanswered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use unibus_proto::limits::{BATCH_BYTES_MAX, PRODUCER_WINDOW};
use unibus_proto::v1::OutgoingMessage;

use super::inbox::{Command, CommandSender, QueuedMessage};
use super::publisher::publisher_ended_error;
use crate::e2e::SendWindow;
use crate::message::outgoing::Outgoing;
use crate::{Error, Receipt};

/// Maximum size in bytes of a publisher's unanswered messages: two full requests, so that the next is ready while one
/// is in flight.
const WINDOW_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

/// Hands validated messages to a publisher's background task. The task ends after the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct WindowHandle {
    commands: Arc<CommandSender>,
    count_permits: Arc<Semaphore>,
    byte_permits: Arc<Semaphore>,
    /// Number of this publisher's producers that the nodes have lost. The task counts them.
    losses: Arc<AtomicU64>,
}

/// Hands encrypted messages to a publisher's background task.
///
/// They state the sequence of an earlier message, which the nodes may have lost together with its producer. After such
/// a loss, the task therefore refuses them with `EPOCH_STALE` until [`SendWindow::note_places_forgotten`] is called.
pub(super) struct SealedFeed {
    window: WindowHandle,
    known_losses: AtomicU64,
}

impl WindowHandle {
    pub fn new(commands: CommandSender, losses: Arc<AtomicU64>) -> Self {
        Self {
            commands: Arc::new(commands),
            count_permits: Arc::new(Semaphore::new(PRODUCER_WINDOW as usize)),
            byte_permits: Arc::new(Semaphore::new(WINDOW_BYTES_MAX)),
            losses,
        }
    }

    /// Queues a message for sending, and returns the future of its answer. Waits only while too many messages are
    /// unanswered.
    pub async fn enqueue(&self, message: Outgoing) -> Result<Receipt, Error> {
        self.enqueue_knowing(message, None).await
    }

    async fn enqueue_knowing(&self, message: Outgoing, known_losses: Option<u64>) -> Result<Receipt, Error> {
        let permits = self.acquire_permits(1, message.size()).await?;
        self.queue_with_permits(message, known_losses, permits)
    }

    /// Like [`enqueue`](Self::enqueue), for a part of a file.
    pub async fn push(
        &self,
        message: OutgoingMessage,
        size: usize,
        ttl: Option<Duration>,
        traceparent: Option<Arc<str>>,
    ) -> Result<Receipt, Error> {
        let permits = Some(self.acquire_permits(1, size).await?);
        let (done, receipt) = Receipt::pending();
        let ttl_ms = ttl_ms(ttl);
        let queued =
            QueuedMessage { message, size, ttl_ms, traceparent, known_losses: None, defers_ack: false, done, permits };
        self.commands.send(Command::Push(queued))?;
        Ok(receipt)
    }

    async fn acquire_permits(
        &self,
        count: usize,
        size: usize,
    ) -> Result<(OwnedSemaphorePermit, OwnedSemaphorePermit), Error> {
        let count =
            self.count_permits.clone().acquire_many_owned(count as u32).await.map_err(|_| publisher_ended_error())?;
        let bytes =
            self.byte_permits.clone().acquire_many_owned(size as u32).await.map_err(|_| publisher_ended_error())?;
        Ok((count, bytes))
    }

    fn queue_with_permits(
        &self,
        message: Outgoing,
        known_losses: Option<u64>,
        permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    ) -> Result<Receipt, Error> {
        let (queued, receipt) = to_queued(message.size(), message, known_losses);
        self.commands.send(Command::Push(QueuedMessage { permits: Some(permits), ..queued }))?;
        Ok(receipt)
    }

    /// Waits until every message enqueued so far has its answer; fails if the publisher has failed.
    pub async fn flush(&self) -> Result<(), Error> {
        let (done, flushed) = oneshot::channel();
        self.commands.send(Command::Flush(done))?;
        flushed.await.map_err(|_| publisher_ended_error())?
    }
}

/// Prepares a message of `size` bytes for the background task, without its permits.
fn to_queued(size: usize, mut message: Outgoing, known_losses: Option<u64>) -> (QueuedMessage, Receipt) {
    let (done, receipt) = Receipt::pending();
    let queued = QueuedMessage {
        size,
        ttl_ms: ttl_ms(message.ttl),
        traceparent: message.traceparent.take(),
        known_losses,
        defers_ack: message.defers_ack,
        message: message.into_wire(),
        done,
        permits: None,
    };
    (queued, receipt)
}

/// Converts a time to live into the milliseconds of a request, in which 0 means no limit.
fn ttl_ms(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1))
}

impl SealedFeed {
    pub fn new(window: WindowHandle) -> Self {
        let known_losses = AtomicU64::new(window.losses.load(Ordering::Relaxed));
        Self { window, known_losses }
    }

    fn known_losses(&self) -> Option<u64> {
        Some(self.known_losses.load(Ordering::Relaxed))
    }

    /// Like [`WindowHandle::enqueue`], for all messages of a run. They reach the task together, so that one request can take
    /// their record.
    pub async fn send_run(&self, messages: Vec<Outgoing>) -> Result<Vec<Receipt>, Error> {
        let count = messages.len();
        let queue = |message: Outgoing| {
            let record = if message.run_position.is_some() { message.message.body.len() } else { 0 };
            to_queued(message.size() - record + record.div_ceil(count), message, self.known_losses())
        };
        let (mut queued, receipts): (Vec<_>, Vec<_>) = messages.into_iter().map(queue).unzip();
        let permits = self.window.acquire_permits(count, queued.iter().map(|message| message.size).sum()).await?;
        if let Some(last) = queued.last_mut() {
            last.permits = Some(permits);
        }
        self.window.commands.send_all(queued.into_iter().map(Command::Push))?;
        Ok(receipts)
    }
}

impl SendWindow for SealedFeed {
    fn enqueue(&self, message: Outgoing) -> BoxFuture<'_, Result<Receipt, Error>> {
        Box::pin(self.window.enqueue_knowing(message, self.known_losses()))
    }

    fn try_enqueue(&self, message: &Outgoing) -> Result<Option<Receipt>, Error> {
        let size = message.size();
        let window = &self.window;
        let count = window.count_permits.clone().try_acquire_owned().ok();
        let permits = count.zip(window.byte_permits.clone().try_acquire_many_owned(size as u32).ok());
        permits.map(|permits| window.queue_with_permits(message.clone(), self.known_losses(), permits)).transpose()
    }

    fn note_places_forgotten(&self) {
        self.known_losses.store(self.window.losses.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}
