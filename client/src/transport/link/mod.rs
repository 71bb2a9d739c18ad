//! A connection to a node with its measurements, and the timeouts that follow from them.
//!
//! A call times out if the node is silent for too long, however long the call takes in total. Each call has a
//! [`CallWatchdog`], which records when the node last sent anything: bytes of the answer, or the [progress
//! frames](unibus_proto::progress) that a node sends while it receives a request or works on it.

mod channel;
mod frames;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::limits::REQUESTS_PER_CONNECTION_MAX;
use unibus_proto::progress::CALL_DURATION_MAX;

use crate::transport::nodes::NodeLabel;
use crate::transport::platform::{Channel, SharedPlatform, label_errors, timeout};

/// The round-trip time at or above which a node counts as far away. A node on a LAN stays below it, even when it is
/// busy.
pub(crate) const LONG_ROUND_TRIP: Duration = Duration::from_millis(15);
/// The largest round-trip time by which timeouts are scaled: twice the supported 300 ms. A slower answer indicates a
/// slow node, and not a distant one.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(600);
/// The number of round trips that a timeout allows for: TCP, TLS, the call, and two for a retransmission.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 5;
/// A frame of at least this size counts as bulk data, behind which other calls may queue. It is half a default HTTP/2
/// frame.
const BULK_FRAME_BYTES_MIN: usize = 8 << 10;
/// The longest time for which a call's silence is excused because it may be queued behind other traffic on its
/// connection. It is the time to drain 2 MiB of buffers at 1 Mbit/s.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(17);
/// The minimum size of a message whose download time is used to measure the rate. Jitter dominates the time of smaller
/// ones.
const RATE_SAMPLE_BYTES_MIN: usize = 64 << 10;

/// A connection to a node. Clones share it.
#[derive(Clone)]
pub(crate) struct Link {
    channel: Channel,
    meter: Arc<LinkMeter>,
}

struct LinkMeter {
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    /// Counts the calls that wait for their response headers: each holds a clone of this `Arc`.
    unanswered_calls: Arc<()>,
    measurements: Mutex<LinkMeasurements>,
}

#[derive(Clone, Copy, Default)]
struct LinkMeasurements {
    heard_at: Option<Duration>,
    /// The last time at which the connection was congested: it carried bulk data, or had so many calls that some had to
    /// wait.
    congested_at: Option<Duration>,
    /// Shortest time from a request to its response headers.
    round_trip: Option<Duration>,
    /// The round-trip time to assume until one has been measured.
    assumed_round_trip: Duration,
    /// The download rate of the last large message, in bytes per second.
    download_rate: Option<f64>,
    reports_progress: bool,
}

impl LinkMeter {
    fn now(&self) -> Duration {
        (self.clock)()
    }

    fn begin_call(&self) -> Arc<()> {
        if Arc::strong_count(&self.unanswered_calls) > REQUESTS_PER_CONNECTION_MAX {
            self.measurements.lock().congested_at = Some(self.now());
        }
        self.unanswered_calls.clone()
    }

    fn note_frame_size(&self, frame_bytes: usize) {
        if frame_bytes >= BULK_FRAME_BYTES_MIN {
            self.measurements.lock().congested_at = Some(self.now());
        }
    }
}

impl Link {
    /// Creates a connection to `address`, which is opened by its first call.
    pub fn new(platform: &SharedPlatform, address: &str, label: Arc<NodeLabel>, assumed_round_trip: Duration) -> Self {
        let channel = match platform.saved_cluster() {
            Some(saved) => saved.into_channel(),
            None => label_errors(platform.connection(address), label),
        };
        let platform = platform.clone();
        let clock = Box::new(move || platform.now());
        let measurements = Mutex::new(LinkMeasurements { assumed_round_trip, ..LinkMeasurements::default() });
        let meter = LinkMeter { clock, unanswered_calls: Arc::default(), measurements };
        Self { channel, meter: Arc::new(meter) }
    }

    fn measurements(&self) -> LinkMeasurements {
        *self.meter.measurements.lock()
    }

    /// Returns a new [`CallWatchdog`] for one call on this connection.
    pub fn watch(&self) -> CallWatchdog {
        let call = CallProgress { last_data_at: self.meter.now(), heard_at: None, partial_download: None };
        CallWatchdog { link: self.clone(), call: Arc::new(Mutex::new(call)) }
    }

    pub fn round_trip(&self) -> Duration {
        let measurements = self.measurements();
        measurements.round_trip.unwrap_or(measurements.assumed_round_trip)
    }

    pub fn assume_round_trip(&self, round_trip: Duration) {
        self.meter.measurements.lock().assumed_round_trip = round_trip;
    }

    /// Returns the measured download rate in bytes per second, or `None` until a large message has arrived.
    pub fn download_rate(&self) -> Option<f64> {
        self.measurements().download_rate
    }

    /// Returns whether the node reports progress while it works on a call, as its last response showed.
    pub fn reports_progress(&self) -> bool {
        self.measurements().reports_progress
    }

    /// Returns whether the node has answered on this connection before, but has sent nothing for at least `time`.
    pub fn has_fallen_silent(&self, time: Duration) -> bool {
        self.measurements().heard_at.is_some_and(|at| at + time <= self.meter.now())
    }

    /// Adapts the timeout `limit` to the distance of the node. Returns half of `limit` (for the node's work) plus
    /// [`ROUND_TRIPS_PER_TIMEOUT`] round trips, but never less than `limit`.
    pub fn scale_timeout(&self, limit: Duration) -> Duration {
        limit.max(limit / 2 + ROUND_TRIPS_PER_TIMEOUT * self.round_trip())
    }

    /// Returns the time at which a call times out, if it was last heard from at `since` and may be silent for `limit`.
    fn silent_at(&self, since: Duration, limit: Duration) -> Duration {
        // Other calls count only while this one may be queued behind them: a proxy may send them to other nodes.
        let LinkMeasurements { heard_at, congested_at, .. } = self.measurements();
        let queued_until = congested_at.map(|at| at.min(since) + QUEUE_TIME_MAX);
        let others = heard_at.min(queued_until).unwrap_or_default();
        since.max(others).saturating_add(self.scale_timeout(limit))
    }
}

/// Records when a call or stream last received anything, in order to time out on silence. Clones share the record.
#[derive(Clone)]
pub(crate) struct CallWatchdog {
    link: Link,
    call: Arc<Mutex<CallProgress>>,
}

#[derive(Clone, Copy)]
struct CallProgress {
    /// The time at which the call last received any bytes, including progress frames.
    heard_at: Option<Duration>,
    /// The time at which the call last received bytes of a response message, not counting progress reports. Before
    /// that, it is the time at which the call began.
    last_data_at: Duration,
    /// While a message is partly received: the time of its first frame, and the number of bytes received since.
    partial_download: Option<(Duration, usize)>,
}

impl CallWatchdog {
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Resets the start of the call to now, so that the time of a preceding sign-in does not count as silence.
    pub fn restart(&self) {
        self.call.lock().last_data_at = self.link.meter.now();
    }

    /// Returns the time at which the call last received any bytes, including progress frames.
    pub fn heard_at(&self) -> Option<Duration> {
        self.call.lock().heard_at
    }

    /// Returns whether a message has begun to arrive and is not complete yet.
    pub fn is_downloading(&self) -> bool {
        self.call.lock().partial_download.is_some()
    }

    /// Returns the time at which a wait that began at `begun` times out, if nothing more arrives for `limit`.
    pub fn silent_at(&self, begun: Duration, limit: Duration) -> Duration {
        self.link.silent_at(begun.max(self.heard_at().unwrap_or_default()), limit)
    }

    /// Returns the time at which a wait that began at `begun` times out, if no bytes of a real message arrive for
    /// `limit`. Progress frames do not count.
    pub fn no_data_at(&self, begun: Duration, limit: Duration) -> Duration {
        let last_data_at = self.call.lock().last_data_at;
        self.link.silent_at(begun.max(last_data_at), limit)
    }

    /// Returns the deadline of an attempt that began at `begun`. That is `deadline`, extended while the attempt
    /// receives bytes or is queued behind other calls that do.
    ///
    /// A node also sends progress frames during the two seconds in which it looks for a quorum. They prove real
    /// progress only once the attempt has lasted for `limit`, so an earlier deadline is not extended.
    pub fn extended_deadline(&self, deadline: Duration, begun: Duration, limit: Duration) -> Duration {
        let is_heard = self.heard_at().is_some_and(|at| at > begun);
        let is_queued = self.link.measurements().congested_at.is_some_and(|at| at > begun);
        let is_alive = (is_heard || is_queued) && deadline.saturating_sub(begun) >= limit;
        if is_alive { deadline.max(self.silent_at(begun, limit).min(begun + CALL_DURATION_MAX)) } else { deadline }
    }

    /// Runs `future`, and returns `None` if the call receives nothing for `limit` before the future completes.
    pub async fn until_silent<T>(
        &self,
        platform: &SharedPlatform,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let begun = platform.now();
        run_until_deadline(platform, || self.silent_at(begun, limit), future).await
    }

    fn note_bytes_received(&self) {
        let now = Some(self.link.meter.now());
        self.call.lock().heard_at = now;
        self.link.meter.measurements.lock().heard_at = now;
    }

    /// Records that response headers have arrived, and measures the round-trip time from `sent_at`, the time of the
    /// request. Pass `None` if the headers' delay says nothing about the round trip.
    fn note_headers(&self, sent_at: Option<Duration>, reports_progress: bool) {
        self.note_bytes_received();
        let mut measurements = self.link.meter.measurements.lock();
        measurements.reports_progress = reports_progress;
        if let Some(sent_at) = sent_at {
            let sample = self.link.meter.now().saturating_sub(sent_at);
            measurements.round_trip = Some(sample.min(measurements.round_trip.unwrap_or(ROUND_TRIP_MAX)));
        }
    }

    fn note_data(&self, bytes: usize, is_mid_message: bool) {
        let meter = &self.link.meter;
        meter.note_frame_size(bytes);
        let now = meter.now();
        let mut call = self.call.lock();
        let (begun, total) = call.partial_download.map_or((now, 0), |(begun, total)| (begun, total + bytes));
        call.last_data_at = now;
        call.partial_download = is_mid_message.then_some((begun, total));
        if total >= RATE_SAMPLE_BYTES_MIN {
            meter.measurements.lock().download_rate = Some(total as f64 / now.saturating_sub(begun).as_secs_f64());
        }
    }
}

/// Runs `future`, and returns `None` if the deadline passes first. `deadline` is called again whenever it is reached,
/// so it can be extended meanwhile.
pub(crate) async fn run_until_deadline<T>(
    platform: &SharedPlatform,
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
