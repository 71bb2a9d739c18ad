//! Leases: a fetched message stays with its worker while a background task keeps extending the consumer's ack wait.
//!
//! Each renewal and result names its lease. If the nodes answer that the lease is over, the job is *lost* to this worker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{AckResponse, SequenceRange};

use super::consumer::{FetchAnswer, FetchSize, HeldMessage, Report};
use super::job::FailureAction;
use super::rooms_consumer::is_consumer_gone;
use super::source::{JobSource, LeasedMessages};
use super::{FailedJob, JobError, JobOutcome, Notice};
use crate::e2e::ReasonKey;
use crate::transport::platform::{random, timeout};
use crate::{Consumer, Error, Fetched, SharedPlatform, in_same_trace};

/// The messages of one fetch, whose leases are extended with one call.
struct LeaseBatch {
    source: Arc<JobSource>,
    room_id: RoomId,
    subject: Arc<str>,
    /// The consumer that settles the messages. It names the room by id, so that no settlement reaches a later room with
    /// the same subject.
    consumer: Consumer,
    lease_id: u64,
    /// The header that holds the consumer's ordering key; empty if there is none.
    key_header: String,
    /// True if the fetch has asked for more messages than handlers were free.
    may_be_prefetched: bool,
    renewal_interval: Duration,
    /// The messages that are still held, each with the time until which its lease is extended.
    deadlines: Mutex<BTreeMap<Sequence, Duration>>,
    /// The messages that a renewal has found to be lost.
    lost: Mutex<BTreeSet<Sequence>>,
    /// Locked while a renewal of the leases is in flight.
    renewing: tokio::sync::Mutex<()>,
    /// Dropping this sender ends the task that renews the leases.
    _alive: oneshot::Sender<()>,
}

/// A worker's lease on one message. Dropping it ends the renewals without settling the message.
pub(super) struct Lease {
    batch: Arc<LeaseBatch>,
    pub(super) sequence: Sequence,
    pub(super) deliveries: u32,
    /// Encrypts the reason of a failure. It is set once the message is decrypted.
    pub(super) reason_key: Option<ReasonKey>,
}

/// Begins to extend the leases of the messages that `consumer` has just fetched, and returns them in the same order.
pub(super) fn begin_leases(
    source: &Arc<JobSource>,
    consumer: &Consumer,
    FetchAnswer { messages: fetched, lease_id, key_header, may_be_prefetched, .. }: &FetchAnswer,
) -> Vec<Lease> {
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
        consumer: source.client().consumer(first.room_id, source.name.clone()).in_history(history),
        lease_id: *lease_id,
        key_header: key_header.clone(),
        may_be_prefetched: *may_be_prefetched,
        renewal_interval,
        lost: Mutex::default(),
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
        reason_key: None,
    };
    fetched.iter().map(lease).collect()
}

/// Extends the leases of a batch at each interval, until the batch is dropped.
async fn renew_leases(
    platform: SharedPlatform,
    batch: Weak<LeaseBatch>,
    interval: Duration,
    mut dropped: oneshot::Receiver<()>,
) {
    while timeout(&platform, interval, &mut dropped).await.is_none() {
        let Some(batch) = batch.upgrade() else { return };
        let _renewing = batch.renewing.lock().await;
        let now = platform.now();
        let held = |(sequence, deadline): (&Sequence, &Duration)| {
            (now < *deadline).then_some(HeldMessage { sequence: *sequence, lease_id: batch.lease_id })
        };
        let held: Vec<_> = batch.deadlines.lock().iter().filter_map(held).collect();
        // If this call fails, the messages may be delivered again, and the next renewal says so.
        let Ok(answer) = batch.consumer.report(&held, &Report::of(Outcome::InProgress)).await else { continue };
        for sequence in lost_among(&held, &answer.lost) {
            batch.deadlines.lock().remove(&sequence);
            batch.lost.lock().insert(sequence);
            batch.source.lease_lost.notify_one();
        }
    }
}

fn lost_among(held: &[HeldMessage], lost: &[SequenceRange]) -> Vec<Sequence> {
    let is_lost = |sequence: &Sequence| lost.iter().any(|range| (range.start..range.end).contains(&sequence.0));
    held.iter().map(|message| message.sequence).filter(is_lost).collect()
}

impl LeaseBatch {
    /// Reports a result to the consumer, and warns of each message for which it came too late.
    async fn report(&self, held: &[HeldMessage], report: Report) -> Result<AckResponse, Error> {
        let answer = self.source.retry_during_outage(|| self.consumer.report(held, &report)).await?;
        if report.is_from_handler() {
            lost_among(held, &answer.lost).into_iter().for_each(|sequence| self.warn_of_loss(sequence));
        }
        Ok(answer)
    }

    fn warn_of_loss(&self, sequence: Sequence) {
        self.source.queue_notice(Notice::Lost { subject: self.subject.clone(), sequence });
    }
}

impl Lease {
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

    pub(super) fn key_header(&self) -> &str {
        &self.batch.key_header
    }

    pub(super) fn held_message(&self) -> HeldMessage {
        HeldMessage { sequence: self.sequence, lease_id: self.batch.lease_id }
    }

    /// Returns whether a renewal has found that the lease is over.
    pub(super) fn is_lost(&self) -> bool {
        self.batch.lost.lock().contains(&self.sequence)
    }

    pub(super) fn warn_of_loss(&self) {
        self.batch.warn_of_loss(self.sequence);
    }

    /// Restarts the job timeout, so that it counts from `now`.
    pub(super) fn restart_job_timeout(&self, now: Duration) {
        self.batch.deadlines.lock().insert(self.sequence, now.saturating_add(self.batch.source.job_timeout));
    }

    /// Tells the consumer in the background that a handler has begun the job, if it may have been prefetched. Its delivery
    /// then counts even if the worker dies.
    pub(super) fn confirm_begin(&self) {
        if !self.batch.may_be_prefetched {
            return;
        }
        let consumer = self.batch.consumer.clone();
        let held = [self.held_message()];
        // If this call fails, the job may get one more delivery than its limit.
        let confirm = async move { drop(consumer.report(&held, &Report::of(Outcome::Begun)).await) };
        self.batch.source.platform().spawn(Box::pin(in_same_trace(confirm)));
    }

    /// Stops renewing the lease, and waits for a renewal that is in flight. If that renewal reached the nodes after the
    /// job's failure, the job would be retried after a full lease duration instead of its retry delay.
    async fn end(self) -> Arc<LeaseBatch> {
        let batch = self.batch.clone();
        drop(self);
        drop(batch.renewing.lock().await);
        batch
    }

    /// Reports a failure with its reason. After its last delivery, the job becomes a dead letter. Returns `None` if the
    /// job is lost.
    pub(super) async fn fail(self, error: JobError) -> Result<Option<FailedJob>, Error> {
        let JobError { action, reason } = error;
        let Self { sequence, deliveries, .. } = self;
        let room_id = self.room_id();
        let is_final = action == FailureAction::DeadLetter;
        let (deliveries_max, is_dead) = self.batch.source.decide_dead_letter(room_id, deliveries, is_final).await?;

        let held = [self.held_message()];
        let sealed = self.reason_key.as_ref().map(|key| key.seal(&reason, random(self.batch.source.platform())));
        let batch = self.end().await;
        let delay = match action {
            FailureAction::RetryIn(delay) if !is_dead => Some(delay),
            _ => None,
        };
        let failure = || Report::failure(sequence, sealed.as_ref().unwrap_or(&reason), is_dead);
        let report = delay.map_or_else(failure, Report::retry_in);
        if !batch.report(&held, report).await?.lost.is_empty() {
            return Ok(None);
        }
        batch.source.client().core.vitals.jobs_failed.add(1);
        let subject = batch.subject.clone();
        Ok(Some(FailedJob { room_id, subject, sequence, deliveries, deliveries_max, reason, is_dead, delay }))
    }

    /// Turns a message that no handler has seen into a dead letter.
    pub(super) async fn give_up(self, reason: &str) -> Result<(), Error> {
        let held = self.held_message();
        self.end().await.report(&[held], Report::failure(held.sequence, reason, true)).await.map(drop)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.batch.deadlines.lock().remove(&self.sequence);
    }
}

/// Groups leases by consumer, which is identified by its room, user and name, and orders each group by sequence. Leases
/// from before a restore of the cluster form groups of their own.
pub(super) fn group_by_consumer(mut leases: Vec<Lease>) -> Vec<Vec<Lease>> {
    leases.sort_by_key(|lease| lease.sequence);
    let mut consumers = BTreeMap::<_, Vec<Lease>>::new();
    for lease in leases {
        let source = &lease.batch.source;
        let consumer = (lease.room_id(), source.client().identity().handle.clone(), source.name.clone());
        consumers.entry((consumer, lease.batch.consumer.history_of(lease.sequence))).or_default().push(lease);
    }
    consumers.into_values().collect()
}

/// Ends the renewals of leases of one consumer. Returns one of their batches and all their messages, or `None` if
/// `leases` is empty.
async fn end_renewals(leases: Vec<Lease>) -> Option<(Arc<LeaseBatch>, Vec<HeldMessage>)> {
    let held = leases.iter().map(Lease::held_message).collect();
    let mut last = None;
    for lease in leases {
        last = Some(lease.end().await);
    }
    Some((last?, held))
}

/// Gives back messages whose decryption keys are missing, to be delivered again after `delay`. Returns the ranges of
/// sequences that the consumer skips instead, because its user was not a member then.
pub(super) async fn defer_unreadable(leases: Vec<Lease>, delay: Duration) -> Result<Vec<Range<u64>>, Error> {
    let Some((batch, held)) = end_renewals(leases).await else { return Ok(Vec::new()) };
    let answer = batch.report(&held, Report::unreadable(delay)).await?;
    Ok(answer.set_aside.iter().map(|range| range.start..range.end).collect())
}

/// Ends leases of one consumer, and reports the same outcome for all their messages. Returns the sequences of those that
/// were lost.
pub(super) async fn settle(leases: Vec<Lease>, outcome: JobOutcome) -> Result<Vec<Sequence>, Error> {
    let Some((batch, held)) = end_renewals(leases).await else { return Ok(Vec::new()) };
    report_outcome(batch, held, outcome).await
}

/// Like [`settle`], for messages whose renewals have ended.
async fn report_outcome(
    batch: Arc<LeaseBatch>,
    held: Vec<HeldMessage>,
    outcome: JobOutcome,
) -> Result<Vec<Sequence>, Error> {
    let lost = lost_among(&held, &batch.report(&held, report_of(outcome)).await?.lost);
    count_outcomes(&batch.source, outcome, held.len() - lost.len());
    Ok(lost)
}

/// The outcome of a fetch that has acknowledged jobs.
pub(super) struct Exchange {
    /// The sequences of those jobs that were lost, or the error of the acknowledgement. It is pending only if the
    /// acknowledgement waits for its shard, while the worker of a filter goes on with its other rooms.
    pub lost: BoxFuture<'static, Result<Vec<Sequence>, Error>>,
    pub fetched: Result<LeasedMessages, Error>,
}

/// Acknowledges up to 256 jobs of one consumer, and fetches its next messages in the same commit. Does not wait for
/// messages.
pub(super) async fn acknowledge_and_fetch(leases: Vec<Lease>, size: FetchSize) -> Exchange {
    let (batch, held) = end_renewals(leases).await.expect("there are jobs to acknowledge");
    let source = &batch.source;
    let consumer = source.client().consumer(batch.room_id, source.name.clone());
    let request = consumer.fetch_after(&held, batch.consumer.history_of(held[0].sequence), size);

    let fetch = || consumer.fetch_with_request(request.clone(), Duration::ZERO);
    let has_other_rooms = source.single_room_consumer().is_none();
    let answer = if has_other_rooms { fetch().await } else { source.retry_during_outage(fetch).await };
    let (lost, fetched) = match answer {
        Ok(answer) => {
            let lost = lost_among(&held, &answer.lost);
            lost.iter().for_each(|sequence| batch.warn_of_loss(*sequence));
            (Ok(lost), Ok(source.lease(&consumer, answer)))
        }
        Err(error) if error.is_transient() && has_other_rooms => {
            return Exchange {
                lost: report_outcome(batch.clone(), held, JobOutcome::Done).boxed(),
                fetched: Ok(Vec::new()),
            };
        }
        Err(error) if error.is_transient() => (Err(error.clone()), Err(error)),
        // The fetch may have been refused together with its results. If its room is gone, the next fetch finds out
        // whether the worker can go on.
        Err(error) => {
            let answer = batch.report(&held, Report::of(Outcome::Ack)).await;
            let fetched = if is_consumer_gone(&error) { Ok(Vec::new()) } else { Err(error) };
            (answer.map(|answer| lost_among(&held, &answer.lost)), fetched)
        }
    };
    if let Ok(lost) = &lost {
        count_outcomes(source, JobOutcome::Done, held.len() - lost.len());
    }
    Exchange { lost: ready(lost).boxed(), fetched }
}

/// Reports the same outcome for messages of a consumer whose leases are not known.
pub(super) async fn settle_by_sequence(
    source: &JobSource,
    consumer: &Consumer,
    sequences: Vec<Sequence>,
    outcome: JobOutcome,
) -> Result<(), Error> {
    let count = sequences.len();
    consumer.report_by_sequence(sequences, report_of(outcome)).await?;
    count_outcomes(source, outcome, count);
    Ok(())
}

/// Reports an outcome for the deliveries of detached jobs, or renews their leases if `outcome` is `None`. Returns the
/// sequences of those whose delivery is over.
pub(super) async fn report_detached(
    source: &JobSource,
    consumer: &Consumer,
    jobs: &[(Sequence, u64)],
    outcome: Option<JobOutcome>,
) -> Result<Vec<Sequence>, Error> {
    let mut held: Vec<_> = jobs.iter().map(|&(sequence, lease_id)| HeldMessage { sequence, lease_id }).collect();
    held.sort_by_key(|message| message.sequence);
    let report = outcome.map_or_else(|| Report::of(Outcome::InProgress), report_of);
    let lost = lost_among(&held, &consumer.report(&held, &report).await?.lost);
    if let Some(outcome) = outcome {
        count_outcomes(source, outcome, held.len() - lost.len());
    }
    Ok(lost)
}

fn report_of(outcome: JobOutcome) -> Report {
    match outcome {
        JobOutcome::Done => Report::of(Outcome::Ack),
        JobOutcome::Retry => Report::of(Outcome::Nak),
        JobOutcome::RetryIn(delay) => Report::retry_in(delay),
        JobOutcome::DeadLetter => Report::of(Outcome::Term),
        JobOutcome::Release => Report::of(Outcome::Release),
        JobOutcome::Defer(delay) => Report::delayed(Outcome::Release, delay),
    }
}

/// Updates the client's job counters.
fn count_outcomes(source: &JobSource, outcome: JobOutcome, count: usize) {
    let vitals = &source.client().core.vitals;
    match outcome {
        JobOutcome::Done => vitals.jobs_done.add(count),
        JobOutcome::Retry | JobOutcome::RetryIn(_) | JobOutcome::DeadLetter => vitals.jobs_failed.add(count),
        JobOutcome::Release | JobOutcome::Defer(_) => {}
    }
}
