//! HTTP connections of the gate and the console: their number, time limits and ends.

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
use unibus_proto::open_files;

use crate::base::stop::Stop;

/// Time limit for the TLS handshake and the head of a request.
const HEAD_PATIENCE: Duration = Duration::from_secs(10);
/// Time after which a reader that takes nothing is disconnected.
const READER_PATIENCE: Duration = Duration::from_secs(60);
/// Time that current requests have to finish when the server ends.
const GOODBYE: Duration = Duration::from_secs(10);
/// Pause after the operating system refused a connection, usually for lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);
/// Buffer for a request's head, and for unwritten output.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of connections above the site's limit, each of which gets one answer.
const SURPLUS_MAX: usize = 64;
/// Time for which such a connection keeps its place while others wait. It covers a TLS handshake and a request, and is
/// below the 1 s for which Kubernetes waits for a probe.
const SURPLUS_PATIENCE: Duration = Duration::from_millis(500);
/// Descriptors that the site's connections leave free: for the surplus, the configuration, the key store, and
/// connections to nodes and to the receivers of webhooks.
const RESERVED_DESCRIPTORS: u64 = 256;

/// The server behind the connections.
pub trait Site: Send + Sync + 'static {
    /// The request to end.
    fn stop(&self) -> &Stop;

    /// Maximum number of open connections, if the limit of open files allows that many.
    fn connections_max(&self) -> usize;

    /// The routes for connections above the limit. They must answer at once.
    fn router_when_full(self: Arc<Self>) -> Router;

    /// Tells the operator about a problem.
    fn warn(&self, text: &str);

    /// The current certificate; `None` without TLS.
    fn tls(&self) -> Option<TlsAcceptor> {
        None
    }

    /// Records an event for metrics.
    fn count(&self, _event: Event) {}
}

/// An event in the life of a connection within the limit.
pub enum Event {
    /// It was accepted.
    Opened,
    /// It has ended.
    Closed,
}

/// The number of requests that a connection may make.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Requests {
    One,
    Unlimited,
}

/// Serves connections until the site should end.
pub async fn serve<S: Site>(site: Arc<S>, router: Router, listener: TcpListener) {
    let free = Arc::new(Semaphore::new(fit_connections(&*site)));
    let router_when_full = site.clone().router_when_full();
    let mut served = JoinSet::new();
    let mut surplus = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = site.stop().wanted() => break,
        };
        while served.try_join_next().is_some() {}
        let Ok((stream, _)) = accepted else {
            sleep(PAUSE).await;
            continue;
        };

        let site = site.clone();
        if let Ok(place) = free.clone().try_acquire_owned() {
            let router = router.clone();
            served.spawn(async move {
                site.count(Event::Opened);
                connection(&*site, router, stream, Requests::Unlimited).await;
                site.count(Event::Closed);
                drop(place);
            });
        } else {
            make_room(&mut surplus).await;
            let router = router_when_full.clone();
            let task = tokio::spawn(async move { connection(&*site, router, stream, Requests::One).await });
            surplus.push_back((Instant::now(), task));
        }
    }
    drop(listener);
    drop(timeout(GOODBYE, async { while served.join_next().await.is_some() {} }).await);
}

/// Raises the limit of open files, and returns the number of the site's connections that fit into it.
fn fit_connections(site: &impl Site) -> usize {
    // A failure matters only if the limit is too low, which the warning below reports.
    open_files::raise_limit().ok();
    let wanted = site.connections_max();
    let allowed = open_files::connections_max(wanted, RESERVED_DESCRIPTORS);
    if allowed < wanted {
        site.warn(&format!(
            "the limit of {} open files allows only {allowed} of {wanted} connections; raise the hard limit to {} \
             (`ulimit -Hn`, or LimitNOFILE under systemd), and start again",
            open_files::limit(),
            (wanted as u64).saturating_add(RESERVED_DESCRIPTORS)
        ));
    }
    allowed
}

/// Waits for a place among the surplus connections. Closes the oldest if need be, so that idle ones keep no probe out.
async fn make_room(surplus: &mut VecDeque<(Instant, JoinHandle<()>)>) {
    surplus.retain(|(_, task)| !task.is_finished());
    if surplus.len() == SURPLUS_MAX
        && let Some((accepted_at, mut oldest)) = surplus.pop_front()
    {
        drop(timeout_at(accepted_at + SURPLUS_PATIENCE, &mut oldest).await);
        oldest.abort();
    }
}

async fn connection(site: &impl Site, router: Router, stream: TcpStream, requests: Requests) {
    // Events are small, and a reader waits for each.
    stream.set_nodelay(true).ok();
    let stream = Patient { stream, stalled: None };
    match site.tls() {
        None => answer(site.stop(), router, stream, requests).await,
        Some(tls) => {
            if let Ok(Ok(stream)) = timeout(HEAD_PATIENCE, tls.accept(stream)).await {
                answer(site.stop(), router, stream, requests).await;
            }
        }
    }
}

async fn answer(stop: &Stop, router: Router, stream: impl AsyncRead + AsyncWrite + Unpin, requests: Requests) {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_PATIENCE).max_buf_size(BUFFER_BYTES);
    builder.keep_alive(requests == Requests::Unlimited);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)));
    tokio::select! {
        // A client that disconnects early does not affect the others.
        _ = served.as_mut() => return,
        () = stop.wanted() => served.as_mut().graceful_shutdown(),
    }
    drop(served.await);
}

/// A connection that ends when its reader takes nothing for too long.
struct Patient {
    stream: TcpStream,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl Patient {
    /// Limits the time for which a write may wait.
    fn judge<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(READER_PATIENCE)));
        stalled.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Patient {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Patient {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.judge(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, bytes);
        self.judge(context, written)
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
