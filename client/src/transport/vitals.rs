//! The counters of a client, and the state of its connection to the cluster as a whole.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use unibus_host::warning::WarningCode;

use crate::Error;
use crate::transport::event::EventBroadcaster;
use crate::transport::warnings;

/// Whether a [`Unibus`](crate::Unibus) can currently use its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// The bus has not reached the cluster yet, but has not tried long enough for that to count as an outage.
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
    /// A bus that connects lazily has reached the cluster for the first time, without an outage before.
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

/// A change in the availability of the cluster. Its `Display` output is a line for a log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionEvent {
    /// The kind of the event.
    pub kind: ConnectionChange,
    /// The duration of the outage so far, counted from the first failure that was noticed.
    pub down: Duration,
    /// The error of the last health check, while the outage lasts.
    pub error: Option<Error>,
}

impl ConnectionEvent {
    /// Returns whether the event is logged as a warning. The end of an outage is a warning too, so that every log that
    /// shows an outage also shows its end.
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

/// An atomic counter that only increases.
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

/// The counters behind [`Stats`](crate::Stats), and the state of the task that monitors the connection to the cluster.
#[derive(Default)]
pub(crate) struct ClientHealth {
    pub published: Counter,
    pub received: Counter,
    pub jobs_done: Counter,
    pub jobs_failed: Counter,
    pub requests: Counter,
    pub retries: Counter,
    pub outages: Counter,
    pub events: EventBroadcaster<ConnectionEvent>,
    /// The connection's state according to the monitor task, with the error during an outage. `None` until the monitor
    /// is started.
    pub connection_state: Mutex<Option<(ConnectionState, Option<Error>)>>,
    /// The channel that wakes the monitor task. It is set when the monitor is started.
    pub monitor_waker: OnceLock<mpsc::Sender<()>>,
}

impl ClientHealth {
    /// Asks the monitor task to check whether a failure at one node is an outage of the whole cluster.
    pub fn suspect_outage(&self) {
        if let Some(alarm) = self.monitor_waker.get() {
            alarm.try_send(()).ok();
        }
    }

    /// Records and logs an event, and passes it to the watchers.
    pub fn report(&self, event: ConnectionEvent) {
        self.outages.add(usize::from(event.kind == ConnectionChange::Disconnected));
        if event.is_warning() {
            warnings::log(&WarningCode::Outage.with(event.to_string()));
        } else {
            tracing::info!("{event}");
        }

        // A caller who sees the new state also finds its event queued.
        let state = if event.error.is_some() { ConnectionState::Disconnected } else { ConnectionState::Connected };
        let mut verdict = self.connection_state.lock();
        *verdict = Some((state, event.error.clone()));
        self.events.emit(event);
    }
}
