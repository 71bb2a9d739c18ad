//! The counters of a client, and the state of its connection to the cluster as a whole.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::Error;
use crate::transport::event::Events;

/// The availability of the cluster for one bus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// The bus has not reached the cluster yet, and has not tried for long.
    Connecting,
    /// No outage is known.
    Connected,
    /// The cluster cannot be reached, has no quorum, or refuses the credentials.
    Disconnected,
}

impl ConnectionState {
    /// The name that all SDKs use, such as `connected`.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
        }
    }
}

/// The kind of a [`ConnectionEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionChange {
    /// A lazy bus has reached the cluster without an outage.
    Connected,
    /// The cluster has been unavailable for five seconds, or refuses the credentials.
    Disconnected,
    /// The outage has lasted for another minute.
    StillDisconnected,
    /// The outage is over.
    Reconnected,
}

impl ConnectionChange {
    /// The name that all SDKs use, such as `still_disconnected`.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
            Self::StillDisconnected => "still_disconnected",
            Self::Reconnected => "reconnected",
        }
    }
}

/// News about the availability of the cluster. It displays as a line for a log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionEvent {
    /// The kind of the event.
    pub kind: ConnectionChange,
    /// Time since the first failure was noticed.
    pub down: Duration,
    /// The error of the last health check, while the outage lasts.
    pub error: Option<Error>,
}

impl ConnectionEvent {
    /// Returns whether the event is logged as a warning. A recovery is, so that a log which shows an outage shows its end.
    #[doc(hidden)]
    pub fn is_warning(&self) -> bool {
        self.kind != ConnectionChange::Connected
    }
}

impl fmt::Display for ConnectionEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.down.as_secs();
        match self.kind {
            ConnectionChange::Connected => write!(f, "connected to the cluster"),
            ConnectionChange::Disconnected => write!(f, "the cluster is unavailable"),
            ConnectionChange::StillDisconnected => write!(f, "the cluster is still unavailable after {seconds} s"),
            ConnectionChange::Reconnected => write!(f, "the cluster is available again after {seconds} s"),
        }?;
        self.error.as_ref().map_or(Ok(()), |error| write!(f, ": {error}"))
    }
}

/// A number that only grows.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of `Stats`, and the state of the task that monitors the connection.
#[derive(Default)]
pub(crate) struct Vitals {
    pub published: Counter,
    pub received: Counter,
    pub jobs_done: Counter,
    pub jobs_failed: Counter,
    pub requests: Counter,
    pub retries: Counter,
    pub outages: Counter,
    pub events: Events<ConnectionEvent>,
    /// The monitor's verdict, with the error of an outage. `None` until the monitor is started.
    pub verdict: Mutex<Option<(ConnectionState, Option<Error>)>>,
    /// Wakes the monitor, once that is started.
    pub alarm: OnceLock<mpsc::Sender<()>>,
}

impl Vitals {
    /// Has the monitor check whether a failure at one node is an outage of the cluster.
    pub fn suspect_outage(&self) {
        if let Some(alarm) = self.alarm.get() {
            alarm.try_send(()).ok();
        }
    }

    /// Records and logs an event, and passes it to the watchers.
    pub fn report(&self, event: ConnectionEvent) {
        self.outages.add(usize::from(event.kind == ConnectionChange::Disconnected));
        if event.is_warning() {
            tracing::warn!("{event}");
        } else {
            tracing::info!("{event}");
        }

        // A caller who sees the new state also finds its event queued.
        let state = if event.error.is_some() { ConnectionState::Disconnected } else { ConnectionState::Connected };
        let mut verdict = self.verdict.lock();
        *verdict = Some((state, event.error.clone()));
        self.events.emit(event);
    }
}
