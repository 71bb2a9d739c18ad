//! The queue of a publisher's messages for an encrypted room. A task of the `e2e` module seals them in order, and keeps
//! each until it is stored, because a change of members makes it seal them again.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use unibus_proto::id::RoomId;
use unibus_proto::limits::{BATCH_BYTES_MAX, PRODUCER_WINDOW};

use super::publisher::{Ack, Receipt, closed};
use crate::Error;
use crate::message::id::Outgoing;
use crate::transport::trace;

/// Limits of the queue: twice the publisher's window, so that the next messages are ready when it opens.
const MESSAGES_MAX: u32 = 2 * PRODUCER_WINDOW as u32;
const BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// Limits of the messages that enter the queue together.
const TOGETHER_MAX: usize = PRODUCER_WINDOW as usize / 2;
const TOGETHER_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// A series of messages of which none is sent after an earlier one has failed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Series(Arc<OnceLock<Error>>);

/// A message that waits to be sealed, or for its answer.
pub(crate) struct Job {
    pub outgoing: Outgoing,
    /// The caller's trace.
    pub traceparent: Option<Arc<str>>,
    /// Number of times that nodes have refused its seal as stale.
    pub refusals: u32,
    series: Series,
    done: oneshot::Sender<Result<Ack, Error>>,
    /// The share of the queue's count and bytes of the messages that entered together.
    _permits: Arc<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

impl Job {
    /// The error of an earlier message of its series.
    pub fn earlier_error(&self) -> Option<Error> {
        self.series.0.get().cloned()
    }

    /// Returns whether `ack` may be the place of another message: the first one with the same id.
    pub fn is_repeated(&self, ack: &Ack) -> bool {
        ack.duplicate && self.outgoing.id.is_some()
    }

    /// Answers the message.
    pub fn finish(self, answer: Result<Ack, Error>) {
        if let Err(error) = &answer {
            self.series.0.get_or_init(|| error.clone());
        }
        drop(self.done.send(answer));
    }
}

/// The task's end of the queue.
pub(crate) type Jobs = mpsc::UnboundedReceiver<Vec<Job>>;

/// The sealer, by its address, and the room that a task seals for.
pub(crate) type Owner = (usize, RoomId);

/// The publisher's end of the queue.
#[derive(Debug)]
pub(crate) struct Unsealed {
    /// The series of all messages whose callers do not wait for each answer.
    pub series: Series,
    task: Mutex<Option<(Owner, mpsc::UnboundedSender<Vec<Job>>)>>,
    count: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

impl Default for Unsealed {
    fn default() -> Self {
        Self {
            series: Series::default(),
            task: Mutex::default(),
            count: Arc::new(Semaphore::new(MESSAGES_MAX as usize)),
            bytes: Arc::new(Semaphore::new(BYTES_MAX)),
        }
    }
}

impl Unsealed {
    /// Queues messages for the task of `owner`, which `start` starts if there is none. Waits while the queue is full.
    /// If one message is invalid, none is queued.
    pub async fn push(
        &self,
        owner: Owner,
        start: impl FnOnce(Jobs),
        messages: Vec<Outgoing>,
        series: &Series,
    ) -> Result<Vec<Receipt>, Error> {
        messages.iter().try_for_each(Outgoing::check)?;
        let task = self.task_of(owner, start);
        let traceparent = trace::current();
        let mut receipts = Vec::with_capacity(messages.len());

        let mut messages = messages.into_iter();
        while !messages.as_slice().is_empty() {
            let mut together = 0;
            let mut bytes = 0;
            while together < messages.len().min(TOGETHER_MAX) && bytes < TOGETHER_BYTES_MAX {
                bytes += messages.as_slice()[together].size();
                together += 1;
            }
            let count = self.count.clone().acquire_many_owned(together as u32).await.map_err(|_| closed())?;
            let bytes = self.bytes.clone().acquire_many_owned(bytes as u32).await.map_err(|_| closed())?;
            let permits = Arc::new((count, bytes));
            let job = |outgoing| {
                let (done, answer) = oneshot::channel();
                receipts.push(Receipt { answer });
                let traceparent = traceparent.clone();
                Job { outgoing, traceparent, refusals: 0, series: series.clone(), done, _permits: permits.clone() }
            };
            task.send(messages.by_ref().take(together).map(job).collect()).map_err(|_| closed())?;
        }
        Ok(receipts)
    }

    fn task_of(&self, owner: Owner, start: impl FnOnce(Jobs)) -> mpsc::UnboundedSender<Vec<Job>> {
        let mut task = self.task.lock();
        if let Some((_, sender)) = task.as_ref().filter(|(known, _)| *known == owner) {
            return sender.clone();
        }
        let (sender, jobs) = mpsc::unbounded_channel();
        start(jobs);
        *task = Some((owner, sender.clone()));
        sender
    }

    /// Waits until every message queued so far has its answer. Fails if one has failed whose caller does not wait for it.
    pub async fn flush(&self) -> Result<(), Error> {
        drop(self.count.acquire_many(MESSAGES_MAX).await);
        self.series.0.get().cloned().map_or(Ok(()), Err)
    }
}
