//! The admin port, which serves `/livez`, `/readyz` and `/metrics` over HTTP. It listens on loopback, or on other
//! addresses with TLS and authentication (`remote.rs`). The local socket serves the same pages for `unibus-node probe`.
//!
//! `/livez` succeeds as soon as the port is open, even while the node still waits for other nodes. `/readyz` lists the
//! reasons if the node is not ready. `/healthz` is another name for `/readyz`.
#![allow(clippy::disallowed_methods)] // Production only: sockets.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use tokio::net::TcpListener;
use tokio::sync::watch;
use unibus_proto::v1::ListAttentionResponse;

use super::metrics::{self, Sample};
use super::remote;
pub(crate) use super::remote::AdminPortSecurity;
use crate::env::listen;
use crate::setup::config::AdminAccess;
use crate::setup::tls::ClientTls;

/// Supplies the readiness and the metrics that the admin port reports for a node.
pub trait Probe: Send + Sync + 'static {
    /// Returns the reasons why the node is not ready, or an empty list if it is ready.
    fn not_ready(&self) -> Vec<String>;
    /// Collects the node's current measurements for `/metrics`.
    fn sample(&self) -> BoxFuture<'_, Sample>;
    /// Returns the problems that `unibusctl status` lists under "Needs attention". `/metrics` exports their number by
    /// kind.
    fn attention(&self) -> BoxFuture<'_, ListAttentionResponse> {
        Box::pin(async { ListAttentionResponse::default() })
    }
}

/// The reason that `/readyz` gives while the node is starting and has no [`Probe`] yet.
pub(crate) const STARTING_REASON: &str = "starting: reading the data directory";

/// A shared slot that holds a node's [`Probe`], the source of its readiness and metrics. Until the slot is filled, the
/// admin port reports that the node is starting.
#[derive(Clone, Default)]
pub struct Probed {
    probe: Arc<OnceLock<Box<dyn Probe>>>,
    waiting_for: Arc<RwLock<Option<String>>>,
}

impl Probed {
    /// Stores the `probe` from which the admin port reads readiness and metrics. Call it after the node has started and
    /// checked its readiness once. Later calls have no effect.
    pub fn set(&self, probe: impl Probe) {
        drop(self.probe.set(Box::new(probe)));
    }

    /// Sets the reason why the node has not started yet.
    pub(crate) fn set_waiting_reason(&self, reason: String) {
        *self.waiting_for.write() = Some(reason);
    }

    pub(crate) fn not_ready(&self) -> Vec<String> {
        let starting = || vec![self.waiting_for.read().clone().unwrap_or_else(|| STARTING_REASON.into())];
        self.probe.get().map_or_else(starting, |probe| probe.not_ready())
    }
}

/// Binds the TCP listener of the admin port, which serves health checks and metrics.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(listen::tcp(address)?)
}

/// Serves the admin port until `stop` resolves. With `access`, the port uses TLS and requires those credentials.
/// Without it, the port serves plain HTTP to any caller.
pub async fn serve(
    listener: TcpListener,
    probed: Probed,
    access: Option<(AdminAccess, ClientTls)>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_guarded(listener, probed, access.map(|(access, tls)| (watch::channel(access).1, tls)), stop).await
}

/// Like [`serve`], but the required credentials can be replaced while the port is open.
pub(crate) async fn serve_guarded(
    listener: TcpListener,
    probed: Probed,
    guard: Option<AdminPortSecurity>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    remote::serve(listener, health_and_metrics_routes(probed), guard, stop).await
}

/// Returns the routes of the health and metrics endpoints. They do not authenticate the caller.
pub(crate) fn health_and_metrics_routes(probed: Probed) -> Router {
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(show_readiness))
        .route("/healthz", get(show_readiness))
        .route("/metrics", get(show_metrics))
        .with_state(probed)
}

async fn show_readiness(State(probed): State<Probed>, headers: HeaderMap) -> Response {
    let reasons = probed.not_ready();
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let accepts = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if accepts.contains("application/json") {
        let body = serde_json::json!({
            "schema": "unibus.node.v1.ready", "ready": reasons.is_empty(), "not_ready": reasons,
        });
        return (status, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response();
    }
    let lines = if reasons.is_empty() { "ready".into() } else { reasons.join("\n") };
    (status, format!("{lines}\n")).into_response()
}

async fn show_metrics(State(probed): State<Probed>) -> Response {
    let Some(probe) = probed.probe.get() else {
        // Zeros would be taken for measurements.
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", probed.not_ready().join("\n"))).into_response();
    };
    let (sample, attention) = futures::future::join(probe.sample(), probe.attention()).await;
    match metrics::render(&sample, &attention) {
        Ok(text) => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], text).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("render metrics: {error}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_starts_has_no_figures_and_is_not_ready() {
        let probed = Probed::default();
        let metrics = show_metrics(State(probed.clone())).await;
        assert_eq!(metrics.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(show_readiness(State(probed), HeaderMap::new()).await.status(), StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_does_not_keep_its_descriptor() {
        use tokio::io::AsyncReadExt;

        let listener = bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let mut silent = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(serve(listener, Probed::default(), None, std::future::pending()));

        assert_eq!(silent.read(&mut [0]).await.unwrap(), 0);
    }
}
