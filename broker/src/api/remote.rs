//! The connections of the admin port. For other hosts it speaks TLS with the node's client certificate, and serves callers
//! that show a token or a certificate of their own.
#![allow(clippy::disallowed_methods)] // Production only: sockets, tokio's tasks and time.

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
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use unibus_proto::signed::sha256;

use crate::setup::config::AdminAccess;
use crate::setup::tls::{self, ClientTls};

/// Most connections at a time: one per Prometheus, and some for people.
const CONNECTIONS_MAX: usize = 64;
/// Time for a connection with its one request. Whoever is silent keeps others out for no longer.
const PATIENCE: Duration = Duration::from_secs(15);
/// Pause after a failed accept, such as one for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves the port until `stop` resolves. New connections get the certificate that the client port has then.
pub(super) async fn serve(
    listener: TcpListener,
    router: Router,
    access: Option<(AdminAccess, ClientTls)>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let router = match access.as_ref().and_then(|(access, _)| access.token) {
        Some(token) => router.layer(from_fn_with_state(token, check_token)),
        None => router,
    };
    let (open, mut stop) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), pin!(stop));
    loop {
        let accepted = async {
            let place = open.clone().acquire_owned().await.map_err(io::Error::other)?;
            Ok::<_, io::Error>((listener.accept().await?.0, place))
        };
        let (tcp, place) = tokio::select! {
            biased;
            () = stop.as_mut() => return Ok(()),
            accepted = accepted => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "accept a connection to the admin port");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
        };
        let config = access
            .as_ref()
            .map(|(access, certificate)| tls::admin_server(&certificate.current(), access.authorities.as_deref()));
        let tls = config.transpose().map_err(io::Error::other)?.map(|config| TlsAcceptor::from(Arc::new(config)));
        let answered = answer(tls, tcp, router.clone());
        tokio::spawn(async move {
            if !matches!(tokio::time::timeout(PATIENCE, answered).await, Ok(Ok(()))) {
                tracing::debug!("a connection to the admin port was refused or broke off");
            }
            drop(place);
        });
    }
}

async fn answer(tls: Option<TlsAcceptor>, tcp: TcpStream, router: Router) -> io::Result<()> {
    let service = TowerToHyperService::new(router);
    let mut http = http1::Builder::new();
    http.keep_alive(false);
    let served = match tls {
        Some(tls) => http.serve_connection(TokioIo::new(tls.accept(tcp).await?), service).await,
        None => http.serve_connection(TokioIo::new(tcp), service).await,
    };
    served.map_err(io::Error::other)
}

async fn check_token(State(token): State<[u8; 32]>, request: Request, next: Next) -> Response {
    let shown = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let shown = shown.and_then(|value| value.strip_prefix("Bearer "));
    if shown.is_some_and(|shown| sha256(shown.trim().as_bytes()) == token) {
        return next.run(request).await;
    }
    let text =
        "authentication is required: send the token from admin.token_file in the header Authorization: Bearer TOKEN\n";
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
}
