//! Accepts connections on the admin port. If the port is open to other hosts, it uses TLS with the certificate of the
//! node's client port, and callers must present a bearer token or a client certificate.
#![allow(clippy::disallowed_methods)] // Production only: sockets, tokio's tasks and time.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use unibus_proto::signed::sha256;

use crate::env::limits::Limit;
use crate::env::listen;
use crate::setup::config::AdminAccess;
use crate::setup::tls::{self, ClientTls};

/// Maximum number of concurrent connections: enough for one per Prometheus server, and some for operators.
const CONNECTIONS_MAX: usize = 64;
/// Time limit for a connection, which serves a single request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The shorter time limit of the oldest connection while [`CONNECTIONS_MAX`] are open. It keeps idle connections from
/// failing the health probes of a healthy node.
const CONNECTION_TIMEOUT_WHEN_FULL: Duration = Duration::from_millis(500);

/// The protection of the admin port: the credentials that callers must currently present, and the TLS certificate that
/// the port shares with the client port.
pub(crate) type AdminPortSecurity = (watch::Receiver<AdminAccess>, ClientTls);

/// Serves the admin port until `stop` resolves. Each new connection uses the certificate and credentials that are
/// current when it is accepted.
pub(super) async fn serve(
    listener: TcpListener,
    router: Router,
    access: Option<AdminPortSecurity>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let router = match &access {
        Some((access, _)) => router.layer(from_fn_with_state(access.clone(), require_bearer_token)),
        None => router,
    };
    let mut open = VecDeque::new();
    let mut stop = pin!(stop);
    loop {
        let accepted = async {
            wait_for_free_slot(&mut open).await;
            listener.accept().await
        };
        let (tcp, _) = tokio::select! {
            biased;
            () = stop.as_mut() => return Ok(()),
            accepted = accepted => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    listen::pause_after_failed_accept("the admin port", error).await;
                    continue;
                }
            },
        };
        let config = access.as_ref().map(|(access, certificate)| {
            tls::admin_server(&certificate.current(), access.borrow().authorities.as_deref())
        });
        let tls = config.transpose().map_err(io::Error::other)?.map(|config| TlsAcceptor::from(Arc::new(config)));
        let answered = serve_one_request(tls, tcp, router.clone());
        let task = tokio::spawn(async move {
            if !matches!(tokio::time::timeout(CONNECTION_TIMEOUT, answered).await, Ok(Ok(()))) {
                tracing::debug!("a connection to the admin port was refused or broke off");
            }
        });
        open.push_back((Instant::now(), task));
    }
}

/// Waits until fewer than [`CONNECTIONS_MAX`] connections are open, and closes the oldest connection if necessary.
async fn wait_for_free_slot(open: &mut VecDeque<(Instant, JoinHandle<()>)>) {
    open.retain(|(_, task)| !task.is_finished());
    if open.len() == CONNECTIONS_MAX
        && let Some((accepted_at, mut oldest)) = open.pop_front()
        && tokio::time::timeout_at(accepted_at + CONNECTION_TIMEOUT_WHEN_FULL, &mut oldest).await.is_err()
    {
        oldest.abort();
        Limit::AdminConnections.record_refusal(format_args!(
            "the admin port has reached its limit of {CONNECTIONS_MAX} connections and closes the oldest, which can \
             fail a scrape or a probe; let the firewall pass only your monitoring"
        ));
    }
}

async fn serve_one_request(tls: Option<TlsAcceptor>, tcp: TcpStream, router: Router) -> io::Result<()> {
    let service = TowerToHyperService::new(router);
    let mut http = http1::Builder::new();
    http.keep_alive(false);
    let served = match tls {
        Some(tls) => http.serve_connection(TokioIo::new(tls.accept(tcp).await?), service).await,
        None => http.serve_connection(TokioIo::new(tcp), service).await,
    };
    served.map_err(io::Error::other)
}

async fn require_bearer_token(
    State(access): State<watch::Receiver<AdminAccess>>,
    request: Request,
    next: Next,
) -> Response {
    let token = access.borrow().token;
    let shown = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let shown = shown.and_then(|value| value.strip_prefix("Bearer "));
    if token.is_none() || shown.map(|shown| sha256(shown.trim().as_bytes())) == token {
        return next.run(request).await;
    }
    let text =
        "authentication is required: send the token from admin.token_file in the header Authorization: Bearer TOKEN\n";
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::limits::refusal_totals;

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_soon_gives_way_to_a_new_one() {
        let begun = Instant::now();
        let mut open: VecDeque<_> =
            (0..CONNECTIONS_MAX).map(|_| (begun, tokio::spawn(std::future::pending()))).collect();

        wait_for_free_slot(&mut open).await;

        assert_eq!((open.len(), begun.elapsed()), (CONNECTIONS_MAX - 1, CONNECTION_TIMEOUT_WHEN_FULL));
        assert!(refusal_totals().contains(&("admin-connections", 1)), "{:?}", refusal_totals());
    }
}
