//! The input side of a publisher's background task. It makes callers wait while too many messages are unanswered.

use std::sync::Arc;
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
}

impl WindowHandle {
    pub fn new(commands: Outbox, ttl: Option<Duration>) -> Self {
        Self {
            ttl,
            commands: Arc::new(commands),
            count_permits: Arc::new(Semaphore::new(PRODUCER_WINDOW as usize)),
            byte_permits: Arc::new(Semaphore::new(WINDOW_BYTES_MAX)),
        }
    }

    /// Queues a message for sending, and returns the future of its answer. Waits only while too many messages are
    /// unanswered.
    pub async fn enqueue(&self, mut message: Outgoing) -> Result<Receipt, Error> {
        let size = message.size();
        let traceparent = message.traceparent.take();
        self.push(message.into_wire(), size, traceparent).await
    }

    pub async fn push(
        &self,
        message: OutgoingMessage,
        size: usize,
        traceparent: Option<Arc<str>>,
    ) -> Result<Receipt, Error> {
        let count = self.count_permits.clone().acquire_owned().await.map_err(|_| publisher_ended_error())?;
        let bytes =
            self.byte_permits.clone().acquire_many_owned(size as u32).await.map_err(|_| publisher_ended_error())?;
        self.queue_with_permits(message, size, traceparent, (count, bytes))
    }

    fn queue_with_permits(
        &self,
        message: OutgoingMessage,
        size: usize,
        traceparent: Option<Arc<str>>,
        permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    ) -> Result<Receipt, Error> {
        let (done, receipt) = Receipt::pending();
        self.commands.send(Command::Push(QueuedMessage { message, size, traceparent, done, permits }))?;
        Ok(receipt)
    }

    /// Waits until every message enqueued so far has its answer; fails if the publisher has failed.
    pub async fn flush(&self) -> Result<(), Error> {
        let (done, flushed) = oneshot::channel();
        self.commands.send(Command::Flush(done))?;
        flushed.await.map_err(|_| publisher_ended_error())?
    }
}

impl SendWindow for WindowHandle {
    fn enqueue(&self, message: Outgoing) -> BoxFuture<'_, Result<Receipt, Error>> {
        Box::pin(WindowHandle::enqueue(self, message))
    }

    fn try_enqueue(&self, message: &Outgoing) -> Result<Option<Receipt>, Error> {
        let size = message.size();
        let count = self.count_permits.clone().try_acquire_owned().ok();
        let permits = count.zip(self.byte_permits.clone().try_acquire_many_owned(size as u32).ok());
        permits
            .map(|permits| {
                self.queue_with_permits(message.clone().into_wire(), size, message.traceparent.clone(), permits)
            })
            .transpose()
    }

    fn has_ttl(&self) -> bool {
        self.ttl.is_some()
    }
}
