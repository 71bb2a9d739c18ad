//! Generates publishing load, either as a closed loop (each acknowledgement triggers the next message) or at a steady
//! rate.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::ends::{PendingAck, Sender};
use super::measure::Measurement;
use crate::base::exit::{Failure, Result};
use crate::terminal::args::TIMESTAMP_BYTES;
use crate::terminal::pace::due_after;

/// Interval between checks of the subscribers' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The messages that a benchmark sends, and when its measurement begins and ends. All publishers share it.
pub struct LoadPlan {
    body: Bytes,
    has_timestamps: bool,
    in_flight: usize,
    started: Instant,
    /// The end of the warm-up. Only messages sent from this time on are measured.
    pub measure_from: Instant,
    /// The time after which no more messages are sent. `None` if the run is limited by a number of messages.
    pub send_until: Option<Instant>,
    remaining: Option<AtomicU64>,
    stopped: AtomicBool,
    acked: AtomicU64,
    backpressure: Option<Backpressure>,
}

/// Makes publishers wait when they get too far ahead of the slowest subscriber.
pub struct Backpressure {
    /// Maximum number of messages by which the publishers may lead the slowest subscriber.
    pub ahead: u64,
    /// The number of messages that each subscriber has received.
    pub received: Vec<Arc<AtomicU64>>,
}

impl LoadPlan {
    /// Plans a run that sends random bodies of `size` bytes, with `in_flight` messages per publisher, and measures for
    /// `duration` after `warmup`.
    pub fn new(size: usize, in_flight: u32, warmup: Duration, duration: Duration) -> Self {
        let mut body = vec![0; size];
        SystemRandom::new().fill(&mut body).expect("the operating system has randomness");
        let started = Instant::now();
        let measure_from = started + warmup;
        Self {
            body: body.into(),
            has_timestamps: false,
            in_flight: in_flight as usize,
            started,
            measure_from,
            send_until: Some(measure_from + duration),
            remaining: None,
            stopped: AtomicBool::new(false),
            acked: AtomicU64::new(0),
            backpressure: None,
        }
    }

    /// Limits the run by a number of messages instead of a duration.
    pub fn count(self, count: u64) -> Self {
        Self { remaining: Some(AtomicU64::new(count)), send_until: None, ..self }
    }

    /// Makes each body start with the time at which its message is due, so that subscribers can measure latency.
    pub fn with_timestamps(self) -> Self {
        Self { has_timestamps: true, ..self }
    }

    /// Makes the publishers wait for these subscribers.
    pub fn with_backpressure(self, backpressure: Backpressure) -> Self {
        Self { backpressure: Some(backpressure), ..self }
    }

    /// Ends the run early.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Messages acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.acked.load(Ordering::Relaxed)
    }

    /// Returns the body for a message that is due to be sent at `due`.
    pub fn body(&self, due: Instant) -> Bytes {
        if !self.has_timestamps {
            return self.body.clone();
        }
        let mut body = BytesMut::from(&self.body[..]);
        let since = (due - self.started).as_nanos() as u64;
        body[..TIMESTAMP_BYTES].copy_from_slice(&since.to_le_bytes());
        body.freeze()
    }

    /// Reads from a time-stamped `body` when its message was due to be sent.
    pub fn read_send_time(&self, body: &[u8]) -> Option<Instant> {
        let since = body.first_chunk::<TIMESTAMP_BYTES>()?;
        self.started.checked_add(Duration::from_nanos(u64::from_le_bytes(*since)))
    }

    fn is_over(&self, now: Instant) -> bool {
        self.stopped.load(Ordering::Relaxed) || self.send_until.is_some_and(|end| now >= end)
    }

    /// Returns whether the benchmark may send another message at `now`. If a number of messages was set, each
    /// successful call after the warm-up counts against it.
    pub fn claim_message(&self, now: Instant) -> bool {
        if self.is_over(now) {
            return false;
        }
        match &self.remaining {
            Some(remaining) if now >= self.measure_from => remaining
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(1))
                .is_ok(),
            _ => true,
        }
    }

    /// Returns whether the slowest subscriber is too far behind.
    fn is_subscriber_too_far_behind(&self) -> bool {
        let Some(backpressure) = &self.backpressure else { return false };
        let slowest = backpressure.received.iter().map(|received| received.load(Ordering::Relaxed)).min();
        self.acked() > slowest.unwrap_or(u64::MAX).saturating_add(backpressure.ahead)
    }

    /// Records in `to` that a message sent at `sent` has just been acknowledged.
    pub fn record(&self, sent: Instant, to: &mut Measurement) {
        to.record(sent, Instant::now(), self.measure_from);
        self.acked.fetch_add(1, Ordering::Relaxed);
    }

    fn record_outcome(
        &self,
        answer: std::result::Result<unibus_client::Ack, unibus_client::Error>,
        sent: Instant,
        to: &mut Measurement,
    ) {
        match answer {
            Ok(ack) => {
                self.record(sent, to);
                to.voters = ack.voters;
            }
            Err(error) => {
                to.fail(error.into());
                self.stop();
            }
        }
    }
}

/// Runs the publishers until the run ends and all acknowledgements have arrived. Without a `rate`, each publisher sends
/// a new message whenever one is acknowledged.
pub async fn run(publishers: Vec<Sender>, rate: Option<NonZeroU32>, plan: &Arc<LoadPlan>) -> Result<Measurement> {
    let mut tasks = JoinSet::new();
    let count = publishers.len();
    for (place, publisher) in (0..).zip(publishers) {
        match rate {
            None => tasks.spawn(Box::pin(run_closed_loop(publisher, plan.clone()))),
            Some(rate) => {
                let due = send_times(place, count, rate);
                tasks.spawn(run_open_loop(due, publisher, plan.clone())?)
            }
        };
    }
    let mut total = Measurement::new()?;
    while let Some(done) = tasks.join_next().await {
        total.add(done.map_err(|error| Failure::local(format!("bench: {error}")))??);
    }
    Ok(total)
}

/// Runs one publisher as a closed loop, which sends a new message whenever one is acknowledged. When the plan ends, it
/// collects the remaining acknowledgements.
async fn run_closed_loop(publisher: Sender, plan: Arc<LoadPlan>) -> Result<Measurement> {
    let mut measured = Measurement::new()?;
    let mut waiting: VecDeque<(Instant, PendingAck)> = VecDeque::with_capacity(plan.in_flight);
    loop {
        let mut held = false;
        while waiting.len() < plan.in_flight {
            held = plan.is_subscriber_too_far_behind();
            let now = Instant::now();
            if held || !plan.claim_message(now) {
                break;
            }
            match publisher.enqueue(plan.body(now)).await {
                Ok(receipt) => waiting.push_back((now, receipt)),
                Err(error) => {
                    measured.fail(error.into());
                    plan.stop();
                }
            }
        }
        match waiting.pop_front() {
            Some((sent, receipt)) => plan.record_outcome(receipt.await, sent, &mut measured),
            None if held && !plan.is_over(Instant::now()) => tokio::time::sleep(POLL_INTERVAL).await,
            None => return Ok(measured),
        }
    }
}

/// Returns when publisher number `place` sends its messages, as offsets from the start of the benchmark. The `count`
/// publishers take turns, so that together they send `rate` messages per second.
fn send_times(place: u64, count: usize, rate: NonZeroU32) -> impl Iterator<Item = Duration> {
    (place..).step_by(count).map(move |n| due_after(n, rate))
}

/// Runs one publisher at a steady rate, whether or not acknowledgements arrive. A dedicated thread sends each message
/// when it is due, because tokio's timers have a resolution of a millisecond. The returned future collects the
/// acknowledgements.
fn run_open_loop(
    due: impl Iterator<Item = Duration> + Send + 'static,
    publisher: Sender,
    plan: Arc<LoadPlan>,
) -> Result<impl Future<Output = Result<Measurement>>> {
    // Bounded by the window of the publisher.
    let (sent, mut answers) = mpsc::unbounded_channel();
    let (runtime, plan_of_clock) = (Handle::current(), plan.clone());
    thread::Builder::new().name("bench-clock".into()).spawn(move || {
        for due in due.map(|after| plan_of_clock.started + after) {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if plan_of_clock.is_over(due) {
                return;
            }
            let receipt = runtime.block_on(publisher.enqueue(plan_of_clock.body(due)));
            let refused = receipt.is_err();
            if sent.send((due, receipt)).is_err() || refused {
                return;
            }
        }
    })?;
    Ok(async move {
        let mut measured = Measurement::new()?;
        while let Some((due, receipt)) = answers.recv().await {
            let answer = match receipt {
                Ok(receipt) => receipt.await,
                Err(refused) => Err(refused),
            };
            plan.record_outcome(answer, due, &mut measured);
        }
        Ok(measured)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn a_plan() -> LoadPlan {
        LoadPlan::new(1_024, 4, Duration::from_secs(1), Duration::from_secs(10))
    }

    #[test]
    fn plan_ends_by_time_by_count_and_by_stop() {
        let plan = a_plan();
        assert_eq!(plan.body(plan.started).len(), 1024);
        assert!(plan.claim_message(plan.measure_from));
        assert!(!plan.claim_message(plan.measure_from + Duration::from_secs(10)));
        plan.stop();
        assert!(!plan.claim_message(plan.measure_from));
        let plan = a_plan().count(2);
        let warm = plan.measure_from - Duration::from_millis(1);
        assert!(
            plan.claim_message(warm) && plan.claim_message(warm) && plan.claim_message(warm),
            "the warm-up is not counted"
        );
        assert!(plan.claim_message(plan.measure_from) && plan.claim_message(plan.measure_from));
        assert!(!plan.claim_message(plan.measure_from + Duration::from_secs(60)));
    }

    #[test]
    fn a_stamped_body_says_when_it_was_due() {
        let plan = a_plan().with_timestamps();
        let due = plan.measure_from + Duration::from_nanos(1_234_567);
        let body = plan.body(due);
        assert_eq!((plan.read_send_time(&body), body.len()), (Some(due), 1_024));
        assert_eq!(plan.read_send_time(b"short"), None);
    }

    #[test]
    fn publishers_wait_for_the_slowest_subscriber() {
        let received: Vec<Arc<AtomicU64>> = (0..2).map(|_| Arc::default()).collect();
        let plan = a_plan().with_backpressure(Backpressure { ahead: 10, received: received.clone() });
        plan.acked.store(11, Ordering::Relaxed);
        received[0].store(11, Ordering::Relaxed);
        assert!(plan.is_subscriber_too_far_behind());
        received[1].store(1, Ordering::Relaxed);
        assert!(!plan.is_subscriber_too_far_behind());
    }

    #[test]
    fn publishers_at_a_steady_rate_send_in_turn() {
        let rate = NonZeroU32::new(1_000).unwrap();
        let due = |place| send_times(place, 2, rate).take(4).map(|due| due.as_millis()).collect::<Vec<_>>();
        assert_eq!((due(0), due(1)), (vec![0, 2, 4, 6], vec![1, 3, 5, 7]));
    }
}
