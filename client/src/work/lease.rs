//! Leases: a fetched message stays with its worker while a background task keeps extending the consumer's ack wait.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::job::FailureAction;
use super::source::JobSource;
use super::{FailedJob, JobError, JobOutcome};
use crate::transport::platform::timeout;
use crate::{Consumer, Error, Fetched, Platform, in_same_trace};

/// The messages of one fetch, whose leases are extended with one call.
struct LeaseBatch<P: Platform> {
    source: Arc<JobSource<P>>,
    room_id: RoomId,
    subject: Arc<str>,
    /// The consumer that settles the messages. It names the room by id, so that no settlement reaches a later room with
    /// the same subject.
    consumer: Consumer<P>,
    renewal_interval: Duration,
    /// The messages that are still held, each with the time until which its lease is extended.
    deadlines: Mutex<BTreeMap<Sequence, Duration>>,
    /// Locked while a renewal of the leases is in flight.
    renewing: tokio::sync::Mutex<()>,
    /// Dropping this sender ends the task that renews the leases.
    _alive: oneshot::Sender<()>,
}

/// A worker's lease on one message. Dropping it ends the renewals without settling the message.
pub(super) struct Lease<P: Platform> {
    batch: Arc<LeaseBatch<P>>,
    pub(super) sequence: Sequence,
    pub(super) deliveries: u32,
}

/// Begins to extend the leases of the messages that `consumer` has just fetched, and returns them in the same order.
pub(super) fn begin_leases<P: Platform>(
    source: &Arc<JobSource<P>>,
    consumer: &Consumer<P>,
    fetched: &[Fetched],
) -> Vec<Lease<P>> {
    let Some(Fetched { message: first, .. }) = fetched.first() else { return Vec::new() };
    let renewal_interval = consumer.renewal_interval();
    let history = consumer.history_of(first.sequence);
    let platform = source.platform();
    let deadline = platform.now().saturating_add(source.job_timeout);
    let (alive, dropped) = oneshot::channel();
    let batch = Arc::new(LeaseBatch {
        source: source.clone(),
        room_id: first.room_id,
        subject: first.subject.clone(),
        consumer: source.client.consumer(first.room_id, source.name.clone()).in_history(history),
        renewal_interval,
        deadlines: Mutex::new(fetched.iter().map(|fetched| (fetched.message.sequence, deadline)).collect()),
        renewing: tokio::sync::Mutex::default(),
        _alive: alive,
    });
    platform.spawn(Box::pin(in_same_trace(renew_leases(
        platform.clone(),
        Arc::downgrade(&batch),
        renewal_interval,
        dropped,
    ))));

    let lease = |fetched: &Fetched| Lease {
        batch: batch.clone(),
        sequence: fetched.message.sequence,
        deliveries: fetched.deliveries,
    };
    fetched.iter().map(lease).collect()
}

/// Extends the leases of a batch at each interval, until the batch is dropped.
async fn renew_leases<P: Platform>(
    platform: P,
    batch: Weak<LeaseBatch<P>>,
    interval: Duration,
    mut dropped: oneshot::Receiver<()>,
) {
    while timeout(&platform, interval, &mut dropped).await.is_none() {
        let Some(batch) = batch.upgrade() else { return };
        let _renewing = batch.renewing.lock().await;
        let now = platform.now();
        let held: Vec<_> =
            batch.deadlines.lock().iter().filter(|(_, deadline)| now < **deadline).map(|(held, _)| *held).collect();
        // If this call is lost, the messages may be delivered again, but they are not lost.
        drop(batch.consumer.in_progress(held).await);
    }
}

impl<P: Platform> Lease<P> {
    /// Returns the number that identifies the cluster's last restore before the message was fetched; 0 if there was
    /// none.
    pub(super) fn history(&self) -> u64 {
        self.batch.consumer.history_of(self.sequence).unwrap_or_default()
    }

    pub(super) fn room_id(&self) -> RoomId {
        self.batch.room_id
    }

    pub(super) fn renewal_interval(&self) -> Duration {
        self.batch.renewal_interval
    }

    /// Restarts the job timeout, so that it counts from now.
    pub(super) fn restart_job_timeout(&self) {
        let source = &self.batch.source;
        self.batch.deadlines.lock().insert(self.sequence, source.platform().now().saturating_add(source.job_timeout));
    }

    /// Stops renewing the lease, and waits for a renewal that is in flight. If that renewal reached the nodes after the
    /// job's failure, the job would be retried after a full lease duration instead of its retry delay.
    async fn end(self) -> Arc<LeaseBatch<P>> {
        let batch = self.batch.clone();
        drop(self);
        drop(batch.renewing.lock().await);
        batch
    }

    /// Reports a failure with its reason. After its last delivery, the job becomes a dead letter.
    pub(super) async fn fail(self, error: JobError) -> Result<FailedJob, Error> {
        let JobError { action, reason, detail } = error;
        let Self { sequence, deliveries, .. } = self;
        let room_id = self.room_id();
        let is_final = action == FailureAction::DeadLetter;
        let (deliveries_max, is_dead) = self.batch.source.decide_dead_letter(room_id, deliveries, is_final).await?;

        let batch = self.end().await;
        let delay = match action {
            FailureAction::RetryIn(delay) if !is_dead => Some(delay),
            _ => None,
        };
        match delay {
            Some(delay) => batch.source.retry_during_outage(|| batch.consumer.retry_in(vec![sequence], delay)).await?,
            None => batch.source.retry_during_outage(|| batch.consumer.fail(sequence, &reason, is_dead)).await?,
        }
        batch.source.client.core.vitals.jobs_failed.add(1);
        let subject = batch.subject.clone();
        Ok(FailedJob { room_id, subject, sequence, deliveries, deliveries_max, reason, detail, is_dead, delay })
    }

    /// Turns a message that no handler has seen into a dead letter.
    pub(super) async fn give_up(self, reason: &str) -> Result<(), Error> {
        let sequence = self.sequence;
        let batch = self.end().await;
        batch.source.retry_during_outage(|| batch.consumer.fail(sequence, reason, true)).await
    }
}

impl<P: Platform> Drop for Lease<P> {
    fn drop(&mut self) {
        self.batch.deadlines.lock().remove(&self.sequence);
    }
}

/// Groups leases by consumer, which is identified by its room, user and name, and orders each group by sequence. Leases
/// from before a restore of the cluster form groups of their own.
pub(super) fn group_by_consumer<P: Platform>(mut leases: Vec<Lease<P>>) -> Vec<Vec<Lease<P>>> {
    leases.sort_by_key(|lease| lease.sequence);
    let mut consumers = BTreeMap::<_, Vec<Lease<P>>>::new();
    for lease in leases {
        let source = &lease.batch.source;
        let consumer = (lease.room_id(), source.client.identity().handle.clone(), source.name.clone());
        consumers.entry((consumer, lease.batch.consumer.history_of(lease.sequence))).or_default().push(lease);
    }
    consumers.into_values().collect()
}

/// Ends the renewals of leases of one consumer. Returns one of their batches and all their sequences, or `None` if
/// `leases` is empty.
async fn end_renewals<P: Platform>(leases: Vec<Lease<P>>) -> Option<(Arc<LeaseBatch<P>>, Vec<Sequence>)> {
    let sequences: Vec<_> = leases.iter().map(|lease| lease.sequence).collect();
    let mut last = None;
    for lease in leases {
        last = Some(lease.end().await);
    }
    Some((last?, sequences))
}

/// Gives back messages whose decryption keys are missing, to be delivered again after `delay`. Returns the ranges of
/// sequences that the consumer skips instead, because its user was not a member then.
pub(super) async fn defer_unreadable<P: Platform>(
    leases: Vec<Lease<P>>,
    delay: Duration,
) -> Result<Vec<Range<u64>>, Error> {
    let Some((batch, sequences)) = end_renewals(leases).await else { return Ok(Vec::new()) };
    batch.source.retry_during_outage(|| batch.consumer.defer_unreadable(sequences.clone(), delay)).await
}

/// Ends leases of one consumer, and reports the same outcome for all their messages.
pub(super) async fn settle<P: Platform>(leases: Vec<Lease<P>>, outcome: JobOutcome) -> Result<(), Error> {
    let Some((batch, sequences)) = end_renewals(leases).await else { return Ok(()) };
    batch
        .source
        .retry_during_outage(|| report_outcome(&batch.source, &batch.consumer, sequences.clone(), outcome))
        .await
}

/// Reports the same outcome for messages of a consumer, and updates the client's job counters.
pub(super) async fn report_outcome<P: Platform>(
    source: &JobSource<P>,
    consumer: &Consumer<P>,
    sequences: Vec<Sequence>,
    outcome: JobOutcome,
) -> Result<(), Error> {
    let count = sequences.len();
    match outcome {
        JobOutcome::Done => consumer.ack(sequences).await,
        JobOutcome::Retry => consumer.nak(sequences, Duration::ZERO).await,
        JobOutcome::RetryIn(delay) => consumer.retry_in(sequences, delay).await,
        JobOutcome::DeadLetter => consumer.term(sequences).await,
        JobOutcome::Release => consumer.release(sequences).await,
        JobOutcome::Defer(delay) => consumer.defer(sequences, delay).await,
    }?;

    let vitals = &source.client.core.vitals;
    match outcome {
        JobOutcome::Done => vitals.jobs_done.add(count),
        JobOutcome::Retry | JobOutcome::RetryIn(_) | JobOutcome::DeadLetter => vitals.jobs_failed.add(count),
        JobOutcome::Release | JobOutcome::Defer(_) => {}
    }
    Ok(())
}
