//! The queue in front of the sealing stage. A message counts against its limits until it is stored, because a change of
//! the room's readers makes the stage seal it again.

use std::sync::{Arc, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use unibus_proto::limits::{BATCH_BYTES_MAX, PRODUCER_WINDOW};

use super::publisher::closed;
use crate::message::outgoing::Outgoing;
use crate::transport::trace;
use crate::{Ack, Error, Receipt};

/// Limits of the queue: twice the publisher's window, so that the next messages are ready when it opens.
const MESSAGES_MAX: u32 = 2 * PRODUCER_WINDOW as u32;
const BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// Limits of a chunk, whose messages enter the queue together.
const CHUNK_MESSAGES_MAX: usize = PRODUCER_WINDOW as usize / 2;
const CHUNK_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// A series of messages of which none is sent after an earlier one has failed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Series(Arc<OnceLock<Error>>);

impl Series {
    /// The error of the first message that has failed.
    pub(super) fn error(&self) -> Option<Error> {
        self.0.get().cloned()
    }
}

/// A message for an encrypted room. It is kept until it is acknowledged, because it may have to be sealed again.
pub(super) struct PendingMessage {
    pub plaintext: Outgoing,
    /// Number of times that nodes have refused it because it was sealed for former readers.
    pub refusals: u32,
    pub series: Series,
    done: oneshot::Sender<Result<Ack, Error>>,
    /// The share of the queue's count and bytes that its chunk holds.
    _permits: Arc<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

impl PendingMessage {
    /// Resolves the message's receipt. An error also ends its series.
    pub fn finish(self, answer: Result<Ack, Error>) {
        if let Err(error) = &answer {
            self.series.0.get_or_init(|| error.clone());
        }
        drop(self.done.send(answer));
    }
}

/// The way into a running sealing stage, which ends once every clone is dropped and every message has its answer.
#[derive(Clone, Debug)]
pub(crate) struct SealingStage(pub(super) mpsc::UnboundedSender<Vec<PendingMessage>>);

/// Limits the messages that a publisher has handed to sealing.
#[derive(Debug)]
pub(super) struct Queue {
    count: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

impl Default for Queue {
    fn default() -> Self {
        Self { count: Arc::new(Semaphore::new(MESSAGES_MAX as usize)), bytes: Arc::new(Semaphore::new(BYTES_MAX)) }
    }
}

impl Queue {
    /// Queues messages for `stage`, and waits while the queue is full. If one message is invalid, none is queued.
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
            let (chunk_len, chunk_bytes) = first_chunk(messages.as_slice());
            let count = self.count.clone().acquire_many_owned(chunk_len as u32).await.map_err(|_| closed())?;
            let bytes = self.bytes.clone().acquire_many_owned(chunk_bytes as u32).await.map_err(|_| closed())?;
            let permits = Arc::new((count, bytes));

            let chunk = messages.by_ref().take(chunk_len).map(|mut plaintext| {
                plaintext.traceparent = traceparent.clone();
                let (done, receipt) = Receipt::pending();
                receipts.push(receipt);
                PendingMessage { plaintext, refusals: 0, series: series.clone(), done, _permits: permits.clone() }
            });
            stage.0.send(chunk.collect()).map_err(|_| closed())?;
        }
        Ok(receipts)
    }

    /// Waits until every message queued so far has its answer.
    pub async fn flush(&self) {
        drop(self.count.acquire_many(MESSAGES_MAX).await);
    }
}

/// Returns the number of messages and of bytes in the first chunk of `messages`.
fn first_chunk(messages: &[Outgoing]) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0;
    while count < messages.len().min(CHUNK_MESSAGES_MAX) && bytes < CHUNK_BYTES_MAX {
        bytes += messages[count].size();
        count += 1;
    }
    (count, bytes)
}
