//! The queue in front of the sealing stage. A message counts against the queue's limits until it is stored, because the
//! stage must encrypt it again if the room's readers change.

use std::sync::{Arc, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use unibus_proto::limits::{BATCH_BYTES_MAX, PRODUCER_WINDOW};

use super::publisher::publisher_ended_error;
use crate::message::outgoing::Outgoing;
use crate::transport::trace;
use crate::{Ack, Error, Receipt};

/// Maximum number of messages in the encryption queue. It is twice the number that a publisher may have unacknowledged,
/// so that the next messages are ready in time.
const QUEUED_MESSAGES_MAX: u32 = 2 * PRODUCER_WINDOW as u32;
/// Maximum total size in bytes of the messages in the encryption queue: twice what a publisher may have unacknowledged.
const QUEUED_BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// Maximum number of messages in a chunk, which is a group of messages that enter the queue together.
const CHUNK_MESSAGES_MAX: usize = PRODUCER_WINDOW as usize / 2;
/// Total size in bytes after which a chunk of messages ends.
const CHUNK_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// The first error among a series of messages. The messages share it, so that none is sent after an earlier one has
/// failed.
#[derive(Clone, Debug)]
pub(crate) struct Series(Option<Arc<OnceLock<Error>>>);

impl Default for Series {
    fn default() -> Self {
        Self(Some(Arc::default()))
    }
}

impl Series {
    /// Messages that do not stop each other.
    pub(super) const INDEPENDENT: Self = Self(None);

    /// The error of the first message that has failed.
    pub(super) fn error(&self) -> Option<Error> {
        self.0.as_ref()?.get().cloned()
    }
}

/// A message for an encrypted room. It is kept until it is acknowledged, because a change of members may require
/// encrypting it again.
pub(super) struct PendingMessage {
    pub plaintext: Outgoing,
    /// Number of times that the nodes have refused the message because the room's readers had changed since its
    /// encryption.
    pub refusals: u32,
    pub series: Series,
    done: oneshot::Sender<Result<Ack, Error>>,
    /// The permits for the queue's limits on count and bytes, which all messages of a chunk share.
    _permits: Arc<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

impl PendingMessage {
    /// Passes the acknowledgement or error to the caller that awaits this message. An error also stops the later
    /// messages of the same [`Series`].
    pub fn finish(self, answer: Result<Ack, Error>) {
        if let (Err(error), Some(first_error)) = (&answer, &self.series.0) {
            first_error.get_or_init(|| error.clone());
        }
        drop(self.done.send(answer));
    }
}

/// A handle for passing messages to the background task that encrypts and sends them. The task ends once every clone is
/// dropped and every message has its answer.
#[derive(Clone, Debug)]
pub(crate) struct SealingStage(pub(super) mpsc::UnboundedSender<Vec<PendingMessage>>);

/// Limits the number and total size of the unanswered messages that a publisher has handed to its encryption task.
#[derive(Debug)]
pub(super) struct SealingQueue {
    count_permits: Arc<Semaphore>,
    byte_permits: Arc<Semaphore>,
}

impl Default for SealingQueue {
    fn default() -> Self {
        Self {
            count_permits: Arc::new(Semaphore::new(QUEUED_MESSAGES_MAX as usize)),
            byte_permits: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
        }
    }
}

impl SealingQueue {
    /// Queues messages for the encryption task `stage`, and waits while the queue is full. If one message is invalid,
    /// none is queued.
    pub async fn push(
        &self,
        stage: &SealingStage,
        messages: Vec<Outgoing>,
        series: &Series,
    ) -> Result<Vec<Receipt>, Error> {
        messages.iter().try_for_each(Outgoing::check)?;
        let traceparent = trace::current();
        let mut receipts = Vec::with_capacity(messages.len());

        let mut messages = messages.into_iter();
        while !messages.as_slice().is_empty() {
            let (chunk_len, chunk_bytes) = measure_first_chunk(messages.as_slice());
            let count = self
                .count_permits
                .clone()
                .acquire_many_owned(chunk_len as u32)
                .await
                .map_err(|_| publisher_ended_error())?;
            let bytes = self
                .byte_permits
                .clone()
                .acquire_many_owned(chunk_bytes as u32)
                .await
                .map_err(|_| publisher_ended_error())?;
            let permits = Arc::new((count, bytes));

            let chunk = messages.by_ref().take(chunk_len).map(|mut plaintext| {
                plaintext.traceparent = traceparent.clone();
                let (done, receipt) = Receipt::pending();
                receipts.push(receipt);
                PendingMessage { plaintext, refusals: 0, series: series.clone(), done, _permits: permits.clone() }
            });
            stage.0.send(chunk.collect()).map_err(|_| publisher_ended_error())?;
        }
        Ok(receipts)
    }

    /// Waits until every message queued so far has its answer.
    pub async fn flush(&self) {
        drop(self.count_permits.acquire_many(QUEUED_MESSAGES_MAX).await);
    }
}

/// Returns the count and the total bytes of the leading `messages` that enter the encryption queue together, as one
/// chunk.
fn measure_first_chunk(messages: &[Outgoing]) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0;
    while count < messages.len().min(CHUNK_MESSAGES_MAX) && bytes < CHUNK_BYTES_MAX {
        bytes += messages[count].size();
        count += 1;
    }
    (count, bytes)
}
