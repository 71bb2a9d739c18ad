//! A connection to a node with its measurements, and the timeouts that follow from them.
//!
//! Calls time out on silence, not on duration. Each has a [`Watch`], which records when the node was last heard: the
//! bytes of an answer, or the [progress frames](unibus_proto::progress) that a node sends while it receives a request or
//! works on it.

mod channel;
mod frames;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::limits::REQUESTS_PER_CONNECTION_MAX;
use unibus_proto::progress::CALL_DURATION_MAX;

use crate::transport::nodes::Label;
use crate::transport::platform::{Channel, Platform, erase, timeout};

/// Round trip from which on a path counts as long: more than a LAN and a busy node cause.
pub(crate) const LONG_ROUND_TRIP: Duration = Duration::from_millis(15);
/// Largest round trip that timeouts follow: twice the supported distance. A slower answer shows a slow node.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(600);
/// Round trips that a timeout allows for: TCP, TLS, the call, and two for a retransmission.
const ROUND_TRIPS_ALLOWED: u32 = 5;
/// Size from which on a frame is bulk data, behind which other calls may queue: half a default HTTP/2 frame.
const BULK_BYTES: usize = 8 << 10;
/// Maximum time that a silent call is assumed to queue behind others: 2 MiB of buffers at 1 Mbit/s.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(17);
/// Bytes of a message from which on its download time measures the rate rather than jitter.
const RATE_SAMPLE_BYTES: usize = 64 << 10;

/// A connection to a node. Clones share it.
#[derive(Clone)]
pub(crate) struct Link {
    channel: Channel,
    meter: Arc<Meter>,
}

struct Meter {
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    /// Each call that waits for its response headers holds a clone.
    unanswered: Arc<()>,
    readings: Mutex<Readings>,
}

#[derive(Clone, Copy, Default)]
struct Readings {
    heard_at: Option<Duration>,
    /// Last time at which the connection carried bulk data, or more calls than it sends at once.
    congested_at: Option<Duration>,
    /// Shortest time from a request to its response headers.
    round_trip: Option<Duration>,
    /// The round trip that is assumed until one is measured.
    assumed_round_trip: Duration,
    /// Bytes per second of the last large message that was received.
    download_rate: Option<f64>,
    reports_progress: bool,
}

impl Meter {
    fn now(&self) -> Duration {
        (self.clock)()
    }

    fn begin_call(&self) -> Arc<()> {
        if Arc::strong_count(&self.unanswered) > REQUESTS_PER_CONNECTION_MAX {
            self.readings.lock().congested_at = Some(self.now());
        }
        self.unanswered.clone()
    }

    fn note_size(&self, frame_bytes: usize) {
        if frame_bytes >= BULK_BYTES {
            self.readings.lock().congested_at = Some(self.now());
        }
    }
}

impl Link {
    /// A connection that opens with its first call.
    pub fn new<P: Platform>(platform: &P, address: &str, label: Arc<Label>, assumed_round_trip: Duration) -> Self {
        let channel = erase(platform.channel(address), label);
        let platform = platform.clone();
        let clock = Box::new(move || platform.now());
        let readings = Mutex::new(Readings { assumed_round_trip, ..Readings::default() });
        let meter = Meter { clock, unanswered: Arc::default(), readings };
        Self { channel, meter: Arc::new(meter) }
    }

    fn readings(&self) -> Readings {
        *self.meter.readings.lock()
    }

    /// Begins to watch a call on this connection.
    pub fn watch(&self) -> Watch {
        let call = CallProgress { data_at: self.meter.now(), heard_at: None, download: None };
        Watch { link: self.clone(), call: Arc::new(Mutex::new(call)) }
    }

    pub fn round_trip(&self) -> Duration {
        let readings = self.readings();
        readings.round_trip.unwrap_or(readings.assumed_round_trip)
    }

    pub fn assume_round_trip(&self, round_trip: Duration) {
        self.meter.readings.lock().assumed_round_trip = round_trip;
    }

    /// Bytes per second from the node, once a large message has arrived.
    pub fn download_rate(&self) -> Option<f64> {
        self.readings().download_rate
    }

    /// Returns whether the node sends progress frames, according to its last response.
    pub fn reports_progress(&self) -> bool {
        self.readings().reports_progress
    }

    /// Returns whether the connection has worked, and has carried nothing from the node for `time`.
    pub fn has_fallen_silent(&self, time: Duration) -> bool {
        self.readings().heard_at.is_some_and(|at| at + time <= self.meter.now())
    }

    /// Extends a timeout for a distant node. Half of the timeout is the node's share, the rest that of the path.
    pub fn scaled(&self, limit: Duration) -> Duration {
        limit.max(limit / 2 + ROUND_TRIPS_ALLOWED * self.round_trip())
    }

    /// The time at which a call has been silent for `limit`, if it was last heard at `since`.
    fn silent_at(&self, since: Duration, limit: Duration) -> Duration {
        // Other calls count only while this one may be queued behind them: a proxy may send them to other nodes.
        let Readings { heard_at, congested_at, .. } = self.readings();
        let queued_until = congested_at.map(|at| at.min(since) + QUEUE_TIME_MAX);
        let others = heard_at.min(queued_until).unwrap_or_default();
        since.max(others).saturating_add(self.scaled(limit))
    }
}

/// The signs of life of one call or stream. Clones share them.
#[derive(Clone)]
pub(crate) struct Watch {
    link: Link,
    call: Arc<Mutex<CallProgress>>,
}

#[derive(Clone, Copy)]
struct CallProgress {
    /// Time of the last bytes of any kind.
    heard_at: Option<Duration>,
    /// Time of the last bytes of a real message, or of the start of the call.
    data_at: Duration,
    /// For a partly received message: the time of its first frame, and the bytes since.
    download: Option<(Duration, usize)>,
}

impl Watch {
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Records that the call starts only now, after a sign-in.
    pub fn restart(&self) {
        self.call.lock().data_at = self.link.meter.now();
    }

    /// Time of the last sign of life.
    pub fn heard_at(&self) -> Option<Duration> {
        self.call.lock().heard_at
    }

    /// Returns whether a message has arrived in part.
    pub fn is_downloading(&self) -> bool {
        self.call.lock().download.is_some()
    }

    /// The time at which a wait that began at `begun` has had no sign of life for `limit`.
    pub fn silent_at(&self, begun: Duration, limit: Duration) -> Duration {
        self.link.silent_at(begun.max(self.heard_at().unwrap_or_default()), limit)
    }

    /// Like [`silent_at`](Self::silent_at), but progress frames do not count.
    pub fn no_data_at(&self, begun: Duration, limit: Duration) -> Duration {
        let data_at = self.call.lock().data_at;
        self.link.silent_at(begun.max(data_at), limit)
    }

    /// The deadline `gives_up` of an attempt that began at `begun`, postponed while the attempt shows signs of life, or
    /// queues behind other calls that do.
    ///
    /// A node also sends progress frames during the two seconds in which it looks for a quorum. They prove progress
    /// only after `limit`, so an earlier deadline stays.
    pub fn postponed(&self, gives_up: Duration, begun: Duration, limit: Duration) -> Duration {
        let is_heard = self.heard_at().is_some_and(|at| at > begun);
        let is_queued = self.link.readings().congested_at.is_some_and(|at| at > begun);
        let is_alive = (is_heard || is_queued) && gives_up.saturating_sub(begun) >= limit;
        if is_alive { gives_up.max(self.silent_at(begun, limit).min(begun + CALL_DURATION_MAX)) } else { gives_up }
    }

    /// Runs `future` until the call has had no sign of life for `limit`.
    pub async fn until_silent<P: Platform, T>(
        &self,
        platform: &P,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let begun = platform.now();
        until(platform, || self.silent_at(begun, limit), future).await
    }

    fn note_heard(&self) {
        let now = Some(self.link.meter.now());
        self.call.lock().heard_at = now;
        self.link.meter.readings.lock().heard_at = now;
    }

    /// Records response headers; `sent_at` is the time of the request if they measure a round trip.
    fn note_headers(&self, sent_at: Option<Duration>, reports_progress: bool) {
        self.note_heard();
        let mut readings = self.link.meter.readings.lock();
        readings.reports_progress = reports_progress;
        if let Some(sent_at) = sent_at {
            let sample = self.link.meter.now().saturating_sub(sent_at);
            readings.round_trip = Some(sample.min(readings.round_trip.unwrap_or(ROUND_TRIP_MAX)));
        }
    }

    fn note_data(&self, bytes: usize, is_mid_message: bool) {
        let meter = &self.link.meter;
        meter.note_size(bytes);
        let now = meter.now();
        let mut call = self.call.lock();
        let (begun, total) = call.download.map_or((now, 0), |(begun, total)| (begun, total + bytes));
        call.data_at = now;
        call.download = is_mid_message.then_some((begun, total));
        if total >= RATE_SAMPLE_BYTES {
            meter.readings.lock().download_rate = Some(total as f64 / now.saturating_sub(begun).as_secs_f64());
        }
    }
}

/// Runs `future` until a deadline that may move further away meanwhile; `None` if it has passed.
pub(crate) async fn until<P: Platform, T>(
    platform: &P,
    deadline: impl Fn() -> Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    loop {
        let value = timeout(platform, deadline().saturating_sub(platform.now()), &mut future).await;
        if value.is_some() || deadline() <= platform.now() {
            return value;
        }
    }
}
