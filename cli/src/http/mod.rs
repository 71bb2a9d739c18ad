//! Accepts the HTTP connections of the gate and the console, with a connection limit, timeouts and graceful shutdown.

pub mod attachment;

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, Sleep, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use unibus_host::open_files;

use crate::base::stop::ShutdownSignal;
use crate::base::warning::{Warning, WarningCode};

/// Timeout for the TLS handshake, and for receiving the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a write may block before the client is disconnected for not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that running requests get to finish when the server shuts down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// Pause after `accept` has failed, which usually means that file descriptors have run out.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of a connection's buffer for request headers and for unsent output.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of connections that are accepted beyond the server's connection limit. Each gets a single response,
/// so that health probes still work when the server is full.
const OVERFLOW_CONNECTIONS_MAX: usize = 64;
/// Time that a connection beyond the connection limit gets before it is closed to make room for a newer one. It is
/// enough for a TLS handshake and a request, and is below the 1 s timeout of a Kubernetes probe.
const OVERFLOW_GRACE: Duration = Duration::from_millis(500);
/// Number of file descriptors that regular connections must leave free. They are needed for overflow connections, the
/// configuration, the key store, and connections to nodes and webhook receivers.
const RESERVED_DESCRIPTORS: u64 = 256;

/// The settings and callbacks that [`serve`] needs from an HTTP server, which is the gate or the console.
pub trait HttpServer: Send + Sync + 'static {
    /// Returns the handle that signals the server's shutdown.
    fn stop(&self) -> &ShutdownSignal;

    /// Maximum number of open connections, if the limit of open files allows that many.
    fn connections_max(&self) -> usize;

    /// Returns the router that serves connections beyond the connection limit. Its handlers must answer at once.
    fn router_when_full(self: Arc<Self>) -> Router;

    /// Tells the operator about a problem.
    fn warn(&self, warning: Warning);

    /// Returns the TLS acceptor with the current certificate, or `None` if the server does not use TLS.
    fn tls(&self) -> Option<TlsAcceptor> {
        None
    }

    /// Records in the server's metrics that a connection was opened or closed.
    fn count(&self, _event: ConnectionEvent) {}
}

/// The opening or closing of a connection, for metrics. Connections beyond the connection limit are not counted.
pub enum ConnectionEvent {
    /// A connection was accepted.
    Opened,
    /// A connection has ended.
    Closed,
}

/// The number of requests that a connection may make.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestLimit {
    One,
    Unlimited,
}

/// Accepts and serves connections until a shutdown is requested, and then gives running requests time to finish.
pub async fn serve<S: HttpServer>(site: Arc<S>, router: Router, listener: TcpListener) {
    let free = Arc::new(Semaphore::new(fit_connections_to_file_limit(&*site)));
    let router_when_full = site.clone().router_when_full();
    let mut served = JoinSet::new();
    let mut overflow = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = site.stop().requested() => break,
        };
        while served.try_join_next().is_some() {}
        let Ok((stream, _)) = accepted else {
            sleep(ACCEPT_RETRY_PAUSE).await;
            continue;
        };

        let site = site.clone();
        if let Ok(place) = free.clone().try_acquire_owned() {
            let router = router.clone();
            served.spawn(async move {
                site.count(ConnectionEvent::Opened);
                handle_connection(&*site, router, stream, RequestLimit::Unlimited).await;
                site.count(ConnectionEvent::Closed);
                drop(place);
            });
        } else {
            free_overflow_slot(&mut overflow).await;
            let router = router_when_full.clone();
            let task = tokio::spawn(async move { handle_connection(&*site, router, stream, RequestLimit::One).await });
            overflow.push_back((Instant::now(), task));
        }
    }
    drop(listener);
    drop(timeout(SHUTDOWN_GRACE, async { while served.join_next().await.is_some() {} }).await);
}

/// Raises the process's limit of open files, and returns how many connections the server can have within that limit.
fn fit_connections_to_file_limit(site: &impl HttpServer) -> usize {
    // A failure matters only if the limit is too low, which the warning below reports.
    open_files::raise_limit().ok();
    let wanted = site.connections_max();
    let allowed = open_files::connections_max(wanted, RESERVED_DESCRIPTORS);
    if allowed < wanted {
        site.warn(WarningCode::FileLimitLow.with(format!(
            "the limit of {} open files allows only {allowed} of {wanted} connections; raise the hard limit to {} \
             (`ulimit -Hn`, or LimitNOFILE under systemd), and start again",
            open_files::limit(),
            (wanted as u64).saturating_add(RESERVED_DESCRIPTORS)
        )));
    }
    allowed
}

/// Makes room for one more connection beyond the server's connection limit. If there are too many of those already, the
/// oldest is closed after a short wait, so that idle connections cannot block health probes.
async fn free_overflow_slot(overflow: &mut VecDeque<(Instant, JoinHandle<()>)>) {
    overflow.retain(|(_, task)| !task.is_finished());
    if overflow.len() == OVERFLOW_CONNECTIONS_MAX
        && let Some((accepted_at, mut oldest)) = overflow.pop_front()
    {
        drop(timeout_at(accepted_at + OVERFLOW_GRACE, &mut oldest).await);
        oldest.abort();
    }
}

async fn handle_connection(site: &impl HttpServer, router: Router, stream: TcpStream, requests: RequestLimit) {
    // Events are small, and a reader waits for each.
    stream.set_nodelay(true).ok();
    let stream = WriteTimeoutStream { stream, write_timeout: None };
    match site.tls() {
        None => serve_requests(site.stop(), router, stream, requests).await,
        Some(tls) => {
            if let Ok(Ok(stream)) = timeout(HEADER_TIMEOUT, tls.accept(stream)).await {
                serve_requests(site.stop(), router, stream, requests).await;
            }
        }
    }
}

async fn serve_requests(
    stop: &ShutdownSignal,
    router: Router,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    requests: RequestLimit,
) {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder.max_buf_size(BUFFER_BYTES).max_header_size(BUFFER_BYTES);
    builder.keep_alive(requests == RequestLimit::Unlimited);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)));
    tokio::select! {
        // A client that disconnects early does not affect the others.
        _ = served.as_mut() => return,
        () = stop.requested() => served.as_mut().graceful_shutdown(),
    }
    drop(served.await);
}

/// A TCP stream whose writes time out when the client stops reading.
struct WriteTimeoutStream {
    stream: TcpStream,
    write_timeout: Option<Pin<Box<Sleep>>>,
}

impl WriteTimeoutStream {
    /// Passes on the result of a write, or fails with `TimedOut` once writes have been pending for too long.
    fn enforce_timeout<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.write_timeout = None;
            return written;
        }
        let write_timeout = self.write_timeout.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        write_timeout.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for WriteTimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for WriteTimeoutStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.enforce_timeout(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, bytes);
        self.enforce_timeout(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
