//! The health check, the counters, and the monitor task that distinguishes an outage from a failover.
//!
//! The results of ordinary calls cannot distinguish the two, because a node without a quorum still answers some calls.
//! A failed attempt therefore only wakes the monitor, which repeats the health check until it succeeds.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;
use unibus_macros::compiled_once;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{GetUserRequest, GetUserResponse};

use super::Unibus;
use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::nodes::Target;
use crate::{ConnectionChange, ConnectionEvent, ConnectionState, Error, SharedPlatform};

/// Time without a successful health check after which an outage is reported. A failover with an election is shorter.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);
/// Pause after each health check. It limits the load from a client whose calls keep failing for other reasons.
const HEALTH_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Interval between reminders during an outage, and between health checks while the nodes refuse the credentials.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The connection state of a bus, and counters of what the bus and its clones have done since it was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// The availability of the cluster.
    pub state: ConnectionState,
    /// Number of messages and files that were handed to publishers, whether or not they were stored.
    pub published: u64,
    /// Messages that subscriptions have delivered.
    pub received: u64,
    /// Jobs whose acknowledgement the cluster has recorded.
    pub jobs_done: u64,
    /// Deliveries whose failure the cluster has recorded.
    pub jobs_failed: u64,
    /// Number of requests that were started.
    pub requests: u64,
    /// Number of failed attempts to call a node, including those of health checks. One call may make several attempts.
    pub retries: u64,
    /// Number of outages that have begun.
    pub outages: u64,
}

#[compiled_once]
impl Unibus {
    /// Checks that a node answers, has a quorum and accepts the credentials, and returns the latency. The call retries
    /// for up to `timeout`, but not beyond the client's own timeout.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) {
    /// let is_ready = bus.health(std::time::Duration::from_secs(2)).await.is_ok();
    /// # }
    /// ```
    pub async fn health(&self, timeout: Duration) -> Result<Duration, Error> {
        let core = &self.client.core;
        let begun = core.platform.now();
        check_health(core, timeout).await?;
        Ok(core.platform.now() - begun)
    }

    /// Returns the counters, without asking the cluster.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// println!("{} jobs are done", bus.stats().jobs_done);
    /// # }
    /// ```
    pub fn stats(&self) -> Stats {
        let vitals = &self.client.core.vitals;
        Stats {
            state: self.connection_state().0,
            published: vitals.published.get(),
            received: vitals.received.get(),
            jobs_done: vitals.jobs_done.get(),
            jobs_failed: vitals.jobs_failed.get(),
            requests: vitals.requests.get(),
            retries: vitals.retries.get(),
            outages: vitals.outages.get(),
        }
    }

    /// Returns a channel that reports each outage and recovery from now on. The events are also logged with `tracing`.
    /// A bus that was made with `from_client` starts to watch for outages only with this call.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) {
    /// let mut events = bus.connection_events();
    /// while let Some(event) = events.recv().await {
    ///     eprintln!("{event}");
    /// }
    /// # }
    /// ```
    pub fn connection_events(&self) -> mpsc::Receiver<ConnectionEvent> {
        let events = self.client.core.vitals.events.watch();
        self.start_monitor();
        events
    }

    /// Waits until the bus has reached the cluster and knows of no outage. Fails only if waiting cannot help, as with
    /// revoked credentials.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// bus.wait_connected().await?;
    /// # Ok(()) }
    /// ```
    pub async fn wait_connected(&self) -> Result<(), Error> {
        let mut events = self.connection_events();
        loop {
            match self.connection_state() {
                (ConnectionState::Connected, _) => return Ok(()),
                (_, Some(error)) if !error.is_transient() => return Err(error),
                _ => drop(events.recv().await),
            }
        }
    }

    /// Returns the connection state and its error, as the background task that watches for outages last judged them.
    /// Without that task, a bus counts as connected from its first sign-in on.
    fn connection_state(&self) -> (ConnectionState, Option<Error>) {
        let core = &self.client.core;
        let assumed =
            if core.nodes().has_topology() { ConnectionState::Connected } else { ConnectionState::Connecting };
        core.vitals.connection_state.lock().clone().unwrap_or((assumed, None))
    }

    /// Starts the task that watches for outages, unless it is already running. The task ends when the last handle of
    /// the client is dropped.
    pub(crate) fn start_monitor(&self) {
        let core = &self.client.core;
        let (alarm, alarms) = mpsc::channel(1);
        if core.vitals.monitor_waker.set(alarm).is_ok() {
            let (state, _) = self.connection_state();
            *core.vitals.connection_state.lock() = Some((state, None));
            let is_connecting = state == ConnectionState::Connecting;
            core.platform.spawn(Box::pin(run_monitor(
                core.platform.clone(),
                Arc::downgrade(core),
                alarms,
                is_connecting,
            )));
        }
    }
}

/// Performs one health check. It reads the caller's own user, a read that nodes of every version confirm with a quorum.
async fn check_health(core: &Core, timeout: Duration) -> Result<(), Error> {
    let attempt = |rpc: Rpc| -> CallFuture<GetUserResponse> {
        let request = rpc.request(GetUserRequest { handle: core.identity.handle.to_string() });
        Box::pin(async move { UserServiceClient::new(rpc.channel).get_user(request).await })
    };
    core.read_within(timeout, &core.target(Target::Any), attempt).await.map(drop)
}

async fn run_monitor(
    platform: SharedPlatform,
    core: Weak<Core>,
    mut alarms: mpsc::Receiver<()>,
    mut is_connecting: bool,
) {
    while is_connecting || alarms.recv().await.is_some() {
        let begun = platform.now();
        let mut incident = IncidentState { is_connecting, ..IncidentState::default() };
        is_connecting = false;
        loop {
            let Some(core) = core.upgrade() else { return };
            let error = check_health(&core, OUTAGE_THRESHOLD).await.err();
            if let Some(event) = incident.record_check(platform.now() - begun, error.clone()) {
                core.vitals.report(event);
            }
            drop(core);

            // Discards the alarm that the failed attempts of this check have raised.
            alarms.try_recv().ok();
            platform.sleep(if incident.has_permanent_error { REMINDER_INTERVAL } else { HEALTH_CHECK_PAUSE }).await;
            if error.is_none() {
                break;
            }
        }
    }
}

/// What the outage monitor tracks about a possible outage, from a failed call until the next successful health check.
#[derive(Default)]
struct IncidentState {
    is_connecting: bool,
    /// True if the last health check has failed with a permanent error, such as revoked credentials.
    has_permanent_error: bool,
    /// How long the outage had lasted when its last event was reported; `None` before the first event.
    last_reported_after: Option<Duration>,
}

impl IncidentState {
    /// Records the result of a health check; `down` is the time since the possible outage began. Returns the connection
    /// event to report, if one is due.
    fn record_check(&mut self, down: Duration, error: Option<Error>) -> Option<ConnectionEvent> {
        self.has_permanent_error = error.as_ref().is_some_and(|error| !error.is_transient());
        let kind = match (&error, self.last_reported_after) {
            (None, Some(_)) => ConnectionChange::Reconnected,
            (None, None) if self.is_connecting => ConnectionChange::Connected,
            // A check gives up shortly before its time is over.
            (Some(_), None) if self.has_permanent_error || down + HEALTH_CHECK_PAUSE >= OUTAGE_THRESHOLD => {
                ConnectionChange::Disconnected
            }
            (Some(_), Some(at)) if self.has_permanent_error || down >= at + REMINDER_INTERVAL => {
                ConnectionChange::StillDisconnected
            }
            _ => return None,
        };
        self.last_reported_after = Some(down);
        Some(ConnectionEvent { kind, down, error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorCode;

    /// The events of checks that fail each second until `seconds` have passed.
    fn lines(code: ErrorCode, seconds: u64) -> Vec<String> {
        let mut incident = IncidentState::default();
        let event =
            |at| incident.record_check(Duration::from_secs(at), (at < seconds).then(|| Error::new(code, "why")));
        (0..=seconds).filter_map(event).map(|event| event.to_string()).collect()
    }

    #[test]
    fn a_failover_is_no_outage() {
        assert!(lines(ErrorCode::NoLeader, 3).is_empty());
    }

    #[test]
    fn an_outage_has_one_line_a_minute() {
        let expected = [
            "the cluster is unavailable: UNREACHABLE: why",
            "the cluster is still unavailable after 64 s: UNREACHABLE: why",
            "the cluster is available again after 75 s",
        ];
        assert_eq!(lines(ErrorCode::Unreachable, 75), expected);
    }

    #[test]
    fn refused_credentials_are_reported_at_once() {
        assert_eq!(lines(ErrorCode::Forbidden, 1)[0], "the cluster is unavailable: FORBIDDEN: why");
    }
}
