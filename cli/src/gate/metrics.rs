//! The gate's monitoring endpoints, `/metrics` and `/readyz`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use unibus_proto::code::ErrorCode;

use super::Gate;
use super::problem::Problem;
use super::routes::HandlerResult;

const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Time for which the result of a readiness probe is cached, so that anonymous requests to `/readyz` cannot load the
/// cluster.
const READINESS_CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// Timeout of a readiness probe. It allows several round trips to distant nodes, and is shorter than load balancers
/// wait.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

type Labels<const N: usize> = [(&'static str, String); N];

/// The gate's metrics. Their label values come from the configuration, and never from the text of a request.
pub struct Metrics {
    registry: Registry,
    requests: Family<[(&'static str, u16); 1], Counter>,
    deliveries: Family<Labels<2>, Counter>,
    posts: Family<Labels<2>, Counter>,
    paused: Family<Labels<1>, Gauge>,
    /// Number of open HTTP connections.
    pub connections: Gauge,
    /// Number of configuration, secret and certificate files that are unusable.
    pub config_errors: Gauge,
}

impl Metrics {
    /// Registers all metrics.
    pub fn new() -> Self {
        let mut metrics = Self {
            registry: Registry::with_prefix("unibus_gate"),
            requests: Family::default(),
            deliveries: Family::default(),
            posts: Family::default(),
            paused: Family::default(),
            connections: Gauge::default(),
            config_errors: Gauge::default(),
        };
        let registry = &mut metrics.registry;
        registry.register("requests", "HTTP requests by the status of their answer", metrics.requests.clone());
        registry.register("hook_deliveries", "Incoming webhooks by hook and outcome", metrics.deliveries.clone());
        registry.register("forward_posts", "Outgoing webhooks by forward and outcome", metrics.posts.clone());
        registry.register("forward_paused", "1 while a forward cannot deliver", metrics.paused.clone());
        registry.register("connections", "Open HTTP connections", metrics.connections.clone());
        registry.register("config_errors", "Configuration files that cannot be used", metrics.config_errors.clone());
        metrics
    }

    /// Counts an HTTP response by its status.
    fn count_request(&self, status: StatusCode) {
        self.requests.get_or_create(&[("status", status.as_u16())]).inc();
    }

    /// Counts an incoming webhook by its outcome. `hook` is empty if the request named an unknown hook.
    pub fn count_delivery(&self, hook: &str, outcome: &str) {
        self.deliveries.get_or_create(&[("hook", escape_label(hook)), ("outcome", outcome.into())]).inc();
    }

    /// Counts one post of the outgoing webhook `forward` under the label `outcome`.
    pub fn count_post(&self, forward: &str, outcome: &str) {
        self.posts.get_or_create(&[("forward", forward.into()), ("outcome", outcome.into())]).inc();
    }

    /// Sets the gauge that shows whether the outgoing webhook `forward` is paused because its URL or room is
    /// unavailable.
    pub fn note_paused(&self, forward: &str, is_paused: bool) {
        self.paused.get_or_create(&[("forward", forward.into())]).set(is_paused.into());
    }

    /// Removes the `forward_paused` metric of a deleted outgoing webhook, so that an alert on it does not keep firing.
    pub fn forget_forward(&self, forward: &str) {
        self.paused.remove(&[("forward", forward.into())]);
    }
}

/// Makes a hook's name safe as a label value. The name may be any text, and the metrics encoder escapes nothing.
fn escape_label(name: &str) -> String {
    name.replace(|c: char| c.is_control() || matches!(c, '"' | '\\'), "_")
}

/// Middleware that counts each response by its status.
pub async fn count_response(State(gate): State<Arc<Gate>>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    gate.metrics.count_request(response.status());
    response
}

/// Handles `/metrics`. The metrics reveal the names of webhooks, so a token is required unless the gate listens on a
/// loopback address.
pub async fn serve_metrics(State(gate): State<Arc<Gate>>, headers: HeaderMap) -> HandlerResult {
    if !gate.is_local {
        gate.token(&headers)?;
    }
    let mut text = String::new();
    encode(&mut text, &gate.metrics.registry).expect("a string takes any text");
    Ok(([(header::CONTENT_TYPE, OPENMETRICS_CONTENT_TYPE)], text).into_response())
}

/// The time of the last readiness check, and whether the cluster was ready then.
#[derive(Default)]
pub struct ReadinessCache(tokio::sync::Mutex<Option<(Instant, bool)>>);

/// Handles `/readyz`. The gate is ready if its configuration is usable and every shard of the cluster has a quorum.
pub async fn serve_readiness(State(gate): State<Arc<Gate>>) -> HandlerResult {
    gate.usable_config()?;
    let mut last = gate.probe.0.lock().await;
    if last.is_none_or(|(at, _)| at.elapsed() >= READINESS_CACHE_LIFETIME) {
        let listed = tokio::time::timeout(PROBE_TIMEOUT, gate.bus.list_rooms_page(None, 1, "")).await;
        *last = Some((Instant::now(), matches!(listed, Ok(Ok(_)))));
    }
    if last.is_some_and(|(_, is_ready)| is_ready) {
        return Ok("ok\n".into_response());
    }
    let message = "the gate is not ready: the cluster does not answer it, or refuses its user";
    let problem = Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Unreachable, message);
    Err(problem.remedy("run `unibusctl whoami` and `unibusctl status` with the gate's profile"))
}
