//! The input side of a publisher's background task. It makes callers wait while too many messages are unanswered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use unibus_proto::limits::{BATCH_BYTES_MAX, PRODUCER_WINDOW};
use unibus_proto::v1::OutgoingMessage;

use super::inbox::{Command, Outbox, QueuedMessage};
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
    /// The time to live of the messages.
    pub ttl: Option<Duration>,
    commands: Arc<Outbox>,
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
    pub fn new(commands: Outbox, ttl: Option<Duration>, losses: Arc<AtomicU64>) -> Self {
        Self {
            ttl,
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

    async fn enqueue_knowing(&self, mut message: Outgoing, known_losses: Option<u64>) -> Result<Receipt, Error> {
        let size = message.size();
        let traceparent = message.traceparent.take();
        let defers_ack = message.defers_ack;
        let permits = self.acquire_permits(size).await?;
        self.queue_with_permits(message.into_wire(), size, traceparent, known_losses, defers_ack, permits)
    }

    pub async fn push(
        &self,
        message: OutgoingMessage,
        size: usize,
        traceparent: Option<Arc<str>>,
    ) -> Result<Receipt, Error> {
        let permits = self.acquire_permits(size).await?;
        self.queue_with_permits(message, size, traceparent, None, false, permits)
    }

    async fn acquire_permits(&self, size: usize) -> Result<(OwnedSemaphorePermit, OwnedSemaphorePermit), Error> {
        let count = self.count_permits.clone().acquire_owned().await.map_err(|_| publisher_ended_error())?;
        let bytes =
            self.byte_permits.clone().acquire_many_owned(size as u32).await.map_err(|_| publisher_ended_error())?;
        Ok((count, bytes))
    }

    fn queue_with_permits(
        &self,
        message: OutgoingMessage,
        size: usize,
        traceparent: Option<Arc<str>>,
        known_losses: Option<u64>,
        defers_ack: bool,
        permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    ) -> Result<Receipt, Error> {
        let (done, receipt) = Receipt::pending();
        let queued = QueuedMessage { message, size, traceparent, known_losses, defers_ack, done, permits };
        self.commands.send(Command::Push(queued))?;
        Ok(receipt)
    }

    /// Waits until every message enqueued so far has its answer; fails if the publisher has failed.
    pub async fn flush(&self) -> Result<(), Error> {
        let (done, flushed) = oneshot::channel();
        self.commands.send(Command::Flush(done))?;
        flushed.await.map_err(|_| publisher_ended_error())?
    }
}

impl SealedFeed {
    pub fn new(window: WindowHandle) -> Self {
        let known_losses = AtomicU64::new(window.losses.load(Ordering::Relaxed));
        Self { window, known_losses }
    }

    /// Like [`WindowHandle::enqueue`].
    pub async fn send(&self, message: Outgoing) -> Result<Receipt, Error> {
        self.window.enqueue_knowing(message, Some(self.known_losses.load(Ordering::Relaxed))).await
    }
}

impl SendWindow for SealedFeed {
    fn enqueue(&self, message: Outgoing) -> BoxFuture<'_, Result<Receipt, Error>> {
        Box::pin(self.send(message))
    }

    fn try_enqueue(&self, message: &Outgoing) -> Result<Option<Receipt>, Error> {
        let size = message.size();
        let window = &self.window;
        let known_losses = Some(self.known_losses.load(Ordering::Relaxed));
        let count = window.count_permits.clone().try_acquire_owned().ok();
        let permits = count.zip(window.byte_permits.clone().try_acquire_many_owned(size as u32).ok());
        permits
            .map(|permits| {
                let traceparent = message.traceparent.clone();
                let wire = message.clone().into_wire();
                window.queue_with_permits(wire, size, traceparent, known_losses, message.defers_ack, permits)
            })
            .transpose()
    }

    fn has_ttl(&self) -> bool {
        self.window.ttl.is_some()
    }

    fn note_places_forgotten(&self) {
        self.known_losses.store(self.window.losses.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}
