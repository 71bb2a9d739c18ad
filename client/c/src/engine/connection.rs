//! The `connect` call, and the calls with which the host program monitors the connection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use unibus_client::proto::warning::Warning;
use unibus_client::{ConnectionEvent, Credentials, Environment, Error, ErrorCode, Unibus, internal};

use super::reply::{Frame, Replies, describe_error};
use super::{Context, Shared, closed_error, invalid_error, locked};

/// Maximum number of warnings that wait for the `events` call. Further ones are dropped, which bounds the memory of a
/// host that never makes that call.
const QUEUED_WARNINGS_MAX: usize = 1_024;

/// The arguments of the `connect` call: where the credentials come from, and whether to sign in at once.
#[derive(Deserialize)]
pub struct Connect {
    profile: Option<String>,
    /// The credentials with which to sign in, given directly as the text of a credential bundle.
    credentials: Option<String>,
    /// Environment variables to use instead of those of the process, for a host program that keeps its own copy of
    /// them.
    environment: Option<BTreeMap<String, String>>,
    timeout_ms: Option<u64>,
    lazy: Option<bool>,
}

/// The state of the `events` call, which reports warnings and changes of the connection to the host program: those that
/// are not delivered yet, and the running call.
#[derive(Default)]
pub struct Events {
    queue: Option<mpsc::Receiver<ConnectionEvent>>,
    warnings: Option<mpsc::Receiver<Warning>>,
    host: Option<Replies>,
}

fn load_credentials(
    environment: &Environment,
    profile: Option<String>,
    bundle: Option<String>,
) -> Result<Credentials, Error> {
    Ok(match (profile, bundle) {
        (None, None) => environment.load()?,
        (Some(name), None) => environment.load_profile(&name)?,
        (None, Some(text)) => Credentials::from_bundle(&text)?,
        (Some(_), Some(_)) => {
            return Err(invalid_error("connect: found both a profile and credentials; give only one"));
        }
    })
}

/// Runs the `connect` call: loads the credentials and signs in. With `lazy`, it returns without waiting for the
/// sign-in.
pub async fn connect(shared: &Shared, fields: Connect) -> Result<Value, Error> {
    let Connect { profile, credentials, environment, timeout_ms, lazy } = fields;
    let environment = environment.map_or_else(Environment::of_process, Environment::of);
    let loaded = tokio::task::spawn_blocking(move || load_credentials(&environment, profile, credentials)).await;
    let credentials =
        loaded.map_err(|error| Error::new(ErrorCode::Internal, format!("load credentials: {error}")))??;

    let client = credentials.client(|config| match timeout_ms {
        Some(timeout_ms) => config.patience(Duration::from_millis(timeout_ms)),
        None => config,
    });
    let (sender, warnings) = mpsc::channel(QUEUED_WARNINGS_MAX);
    internal::on_warning(&client, move |warning| drop(sender.try_send(warning)));
    let is_lazy = lazy.unwrap_or(false);
    let bus = if is_lazy { credentials.sign_in_lazily(client) } else { credentials.sign_in(client).await? };

    shared
        .bus
        .set(bus.clone())
        .map_err(|_| invalid_error("connect: this engine is connected already; start another one"))?;
    shared.is_lazy.store(is_lazy, Ordering::Relaxed);
    locked(&shared.events).queue = Some(bus.connection_events());
    locked(&shared.events).warnings = Some(warnings);
    Ok(json!({ "user": bus.identity().handle.as_str() }))
}

/// Waits until the client is connected. Pending connection events are sent to the host first, so that its copy of the
/// connection state is current.
pub async fn wait_until_connected(shared: &Shared) -> Result<(), Error> {
    let connected = shared.bus()?.wait_connected().await;
    if let Events { queue: Some(queue), host: Some(host), .. } = &mut *locked(&shared.events) {
        while let Ok(event) = queue.try_recv() {
            host.push_item(event_frame(&event));
        }
    }
    connected
}

/// Waits until the client is connected, if the host called `connect` with `lazy`. Otherwise returns at once.
pub async fn wait_connected_if_lazy(shared: &Shared) -> Result<(), Error> {
    if shared.is_lazy.load(Ordering::Relaxed) { wait_until_connected(shared).await } else { Ok(()) }
}

/// Runs the `events` call: sends warnings and connection events to the host until the call is cancelled.
pub async fn forward_events(Context { shared, replies, .. }: Context) -> Result<Frame, Error> {
    locked(&shared.events).host = Some(replies.clone());
    let forward = poll_fn(|context| {
        let mut events = locked(&shared.events);
        if let Some(warnings) = &mut events.warnings {
            while let Poll::Ready(Some(Warning { code, message, .. })) = warnings.poll_recv(context) {
                replies.push_item(Frame::of(&json!({ "warning": code.as_str(), "message": message })));
            }
        }
        let Some(queue) = &mut events.queue else { return Poll::Ready(Err(closed_error())) };
        while let Some(event) = ready!(queue.poll_recv(context)) {
            replies.push_item(event_frame(&event));
        }
        Poll::Ready(Ok(Frame::empty()))
    });
    forward.await
}

fn event_frame(event: &ConnectionEvent) -> Frame {
    let level = if event.is_warning() { "warning" } else { "info" };
    let described = json!({
        "kind": event.kind.as_str(),
        "down_ms": event.down.as_millis() as u64,
        "error": event.error.as_ref().map(describe_error),
        "level": level,
        "message": event.to_string(),
    });
    Frame::of(&json!({ "event": described }))
}

/// Checks the cluster's health, and returns the result as JSON. An outage is reported in the result, and does not fail
/// the call.
pub async fn check_health(bus: &Unibus, timeout: Duration) -> Value {
    let begun = Instant::now();
    let error = bus.health(timeout).await.err();
    let latency_ms = begun.elapsed().as_secs_f64() * 1e3;
    json!({ "ok": error.is_none(), "latency_ms": latency_ms, "error": error.as_ref().map(describe_error) })
}

/// Returns the client's connection state and counters as JSON.
pub fn describe_stats(bus: &Unibus) -> Value {
    let stats = bus.stats();
    json!({
        "state": stats.state.as_str(),
        "published": stats.published,
        "received": stats.received,
        "jobs_done": stats.jobs_done,
        "jobs_failed": stats.jobs_failed,
        "requests": stats.requests,
        "retries": stats.retries,
        "outages": stats.outages,
    })
}
