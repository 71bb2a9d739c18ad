//! The admin port: `/livez`, `/readyz`, `/metrics` over HTTP; on loopback, or as `remote.rs` has it. The local
//! socket serves the same pages, for `unibus-node probe`.
//!
//! Liveness depends on nothing: it answers from the first second, while the node still waits for others. Readiness
//! gives the reasons when it fails. `/healthz` is another name for `/readyz`.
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
pub(crate) use super::remote::Guard;
use crate::env::listen;
use crate::setup::config::AdminAccess;
use crate::setup::tls::ClientTls;

/// The source of the admin port's answers about a node.
pub trait Probe: Send + Sync + 'static {
    /// The reasons why the node is not ready; empty when it is.
    fn not_ready(&self) -> Vec<String>;
    /// The sample that `/metrics` shows.
    fn sample(&self) -> BoxFuture<'_, Sample>;
    /// The list "Needs attention", whose totals `/metrics` shows.
    fn attention(&self) -> BoxFuture<'_, ListAttentionResponse> {
        Box::pin(async { ListAttentionResponse::default() })
    }
}

/// The reason why a node without a probe is not ready.
pub(crate) const STARTING: &str = "starting: reading the data directory";

/// The probe of a node, set once it can answer; until then the node is starting.
#[derive(Clone, Default)]
pub struct Probed {
    probe: Arc<OnceLock<Box<dyn Probe>>>,
    waiting_for: Arc<RwLock<Option<String>>>,
}

impl Probed {
    /// Sets the probe, after the node has started and checked itself.
    pub fn set(&self, probe: impl Probe) {
        drop(self.probe.set(Box::new(probe)));
    }

    /// Sets the reason why the node has not started yet.
    pub(crate) fn wait_for(&self, reason: String) {
        *self.waiting_for.write() = Some(reason);
    }

    pub(crate) fn not_ready(&self) -> Vec<String> {
        let starting = || vec![self.waiting_for.read().clone().unwrap_or_else(|| STARTING.into())];
        self.probe.get().map_or_else(starting, |probe| probe.not_ready())
    }
}

/// Opens the admin port.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(listen::tcp(address)?)
}

/// Serves the port until `stop` resolves: to everybody who reaches it, or over TLS to those who have access.
pub async fn serve(
    listener: TcpListener,
    probed: Probed,
    access: Option<(AdminAccess, ClientTls)>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_guarded(listener, probed, access.map(|(access, tls)| (watch::channel(access).1, tls)), stop).await
}

/// Like [`serve`], with credentials that may change.
pub(crate) async fn serve_guarded(
    listener: TcpListener,
    probed: Probed,
    guard: Option<Guard>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    remote::serve(listener, pages(probed), guard, stop).await
}

/// The pages, without any check of the caller.
pub(crate) fn pages(probed: Probed) -> Router {
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/healthz", get(readyz))
        .route("/metrics", get(show_metrics))
        .with_state(probed)
}

async fn readyz(State(probed): State<Probed>, headers: HeaderMap) -> Response {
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
    match metrics::render_with(&sample, &attention) {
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
        assert_eq!(readyz(State(probed), HeaderMap::new()).await.status(), StatusCode::SERVICE_UNAVAILABLE);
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
