//! The client port: gRPC over TLS 1.3. Any host can connect to this port, so the module sets every limit that tonic and
//! hyper leave unbounded by default.
#![allow(clippy::disallowed_methods)] // Production only: sockets, tokio's tasks and time.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, Router, Server};
use unibus_proto::limits::{CONNECTIONS_MAX, CONNECTIONS_PER_USER_MAX, STREAMS_PER_CONNECTION_MAX};

use super::connection::{Connection, ConnectionLimit, Connections, NOT_SIGNED_IN_MAX, Unwritten};
use super::gather::CoalescingStream;
use super::yielding::YieldingReader;
use crate::env::limits::Limit;
use crate::env::{descriptors, listen};
use crate::os;
use crate::setup::tls::ClientTls;

const HEADER_LIST_BYTES_MAX: u32 = 16 << 10;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for the reply to a keepalive ping. The ping may queue behind a download: a full socket buffer of 4 MiB
/// takes 34 s at 1 Mbit/s.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(3600);
/// Time that open streams get to finish after their connection has reached [`CONNECTION_AGE_MAX`]. The SDKs resume on a
/// new connection.
const CONNECTION_AGE_GRACE: Duration = Duration::from_secs(60);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent TLS handshakes, each of which costs the node a signature. The limit is far above the
/// number of connections that one IP address may have before signing in, so that one address cannot block others with
/// stalled handshakes.
const HANDSHAKES_MAX: usize = 4 * NOT_SIGNED_IN_MAX;
/// Time within which a client must sign in on a new connection. HTTP/2 has no such limit, not even for its preface.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(15);
/// HTTP/2 flow-control window of one stream. It lets a publish stream carry 110 Mbit/s over a round trip of 300 ms.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Time limits of a client connection.
#[derive(Clone, Copy, Debug)]
pub struct Lifetimes {
    /// Time within which a user must sign in on a new connection, or else the connection is closed.
    pub sign_in: Duration,
    /// Maximum lifetime of a connection. It is then closed even if it has open streams.
    pub whole: Duration,
}

impl Default for Lifetimes {
    fn default() -> Self {
        Self { sign_in: SIGN_IN_TIMEOUT, whole: CONNECTION_AGE_MAX + CONNECTION_AGE_GRACE }
    }
}

/// Returns a server builder with the HTTP/2 limits that all of the node's gRPC listeners share.
///
/// The server accepts as many streams as HTTP/2 announces. Requests beyond a lower limit are refused later with a
/// reason, so a client never waits for a stream without knowing why. `ClientStream` enforces the grace period after the
/// maximum connection age, because tonic 0.14.9 would send no GOAWAY and would only close the connection when the
/// period ends.
pub fn limited() -> Server {
    Server::builder()
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_max_header_list_size(HEADER_LIST_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_connection_age(CONNECTION_AGE_MAX)
        // A client may cancel all of its calls at once. Beyond these limits, h2 closes the connection.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .http2_max_local_error_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .tcp_nodelay(true)
}

/// The bound TCP port on which a node accepts gRPC clients over TLS.
pub struct ClientPort {
    listener: TcpListener,
    tls: ClientTls,
    connections: Arc<Connections>,
    lifetimes: Lifetimes,
}

impl ClientPort {
    /// Binds the TCP port for gRPC clients at `address`, with the default limits on connections.
    pub async fn bind(address: SocketAddr, tls: rustls::ServerConfig) -> io::Result<Self> {
        let listener = TcpListener::from_std(listen::tcp(address)?)?;
        let connections = Self::new_connection_table(CONNECTIONS_PER_USER_MAX);
        Ok(Self { listener, tls: ClientTls::new(tls), connections, lifetimes: Lifetimes::default() })
    }

    /// Replaces the time limits of connections.
    #[must_use]
    pub fn with_lifetimes(self, lifetimes: Lifetimes) -> Self {
        Self { lifetimes, ..self }
    }

    /// Sets the maximum number of connections per user.
    pub(crate) fn with_user_connections(self, per_user_max: usize) -> Self {
        Self { connections: Self::new_connection_table(per_user_max), ..self }
    }

    fn new_connection_table(per_user_max: usize) -> Arc<Connections> {
        let table = Connections::new(per_user_max).limited_to(descriptors::connections_max());
        Arc::new(table.reporting_to(report_refusal))
    }

    /// The address on which the port listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Returns a handle to the port's TLS configuration, through which its certificate can be replaced.
    pub fn tls(&self) -> ClientTls {
        self.tls.clone()
    }

    /// Returns a handle that reports the number of open client connections.
    pub fn connections(&self) -> ConnectionCount {
        ConnectionCount(self.connections.clone())
    }

    /// Serves `router` until `stop` resolves, and then waits for the open requests to finish.
    pub async fn serve(
        self,
        router: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), tonic::transport::Error> {
        let (sender, incoming) = mpsc::channel(HANDSHAKES_MAX);
        let accept = tokio::spawn(self.accept_clients(sender));
        let served = router.serve_with_incoming_shutdown(ReceiverStream::new(incoming), stop).await;
        accept.abort();
        served
    }

    async fn accept_clients(self, sender: mpsc::Sender<io::Result<ClientStream>>) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        loop {
            let Ok(handshake) = handshakes.clone().acquire_owned().await else { return };
            let (tcp, address) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    listen::pause_after_failed_accept("the client port", error).await;
                    continue;
                }
            };
            let connection = match self.connections.open(address.ip()) {
                Ok(connection) => connection,
                Err(why) => {
                    tracing::debug!(%address, why, "client refused");
                    continue;
                }
            };
            let (acceptor, sender, lifetimes) = (self.tls.current(), sender.clone(), self.lifetimes);
            tokio::spawn(async move {
                let tls = tls_handshake(acceptor, tcp, address).await;
                let stream = tls.map(|tls| ClientStream::new(tls, connection, lifetimes));
                drop(handshake);
                if let Some(stream) = stream {
                    drop(sender.send(Ok(stream)).await);
                }
            });
        }
    }
}

/// Counts and logs a refusal by the table of connections, with its remedy.
fn report_refusal(limit: ConnectionLimit, why: &str) {
    let (limit, remedy) = match limit {
        ConnectionLimit::Total if descriptors::connections_max() < CONNECTIONS_MAX => {
            (Limit::Connections, "; raise the hard limit of open files (LimitNOFILE), and restart the node")
        }
        ConnectionLimit::Total => (Limit::Connections, "; `unibusctl top` shows whose they are"),
        ConnectionLimit::Source => {
            (Limit::AddressConnections, "; start that host's clients in smaller groups, or block it in the firewall")
        }
        // The client gets this text too, so it has its remedy already.
        ConnectionLimit::User => (Limit::UserConnections, ""),
    };
    limit.record_refusal(format_args!("client refused: {why}{remedy}"));
}

async fn tls_handshake(acceptor: TlsAcceptor, tcp: TcpStream, address: SocketAddr) -> Option<TlsStream<TcpStream>> {
    drop(tcp.set_nodelay(true));
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(tcp)).await {
        Ok(Ok(tls)) if tls.get_ref().1.alpn_protocol() == Some(b"h2") => Some(tls),
        Ok(Ok(_)) => {
            tracing::debug!(%address, "client refused: it did not ask for HTTP/2");
            None
        }
        Ok(Err(error)) => {
            tracing::debug!(%address, %error, "client refused: TLS handshake failed");
            None
        }
        Err(_) => {
            Limit::SignInTime.record_refusal(format_args!(
                "client disconnected: the TLS handshake with {address} took longer than {HANDSHAKE_TIMEOUT:?}"
            ));
            None
        }
    }
}

/// A handle that reports the number of open connections on the client port.
#[derive(Clone)]
pub struct ConnectionCount(Arc<Connections>);

impl ConnectionCount {
    /// Returns the number of connections that are open now.
    pub fn open(&self) -> usize {
        self.0.count()
    }
}

/// A client's TLS connection. It counts towards the connection limits while it is open, and fails with a timeout when
/// it exceeds its [`Lifetimes`].
struct ClientStream {
    tls: CoalescingStream<TlsStream<TcpStream>>,
    unwritten: Arc<Unwritten>,
    connection: Connection,
    closes_at: Instant,
    is_past_sign_in_deadline: bool,
    timer: Pin<Box<Sleep>>,
    yielding: YieldingReader,
}

impl ClientStream {
    fn new(tls: TlsStream<TcpStream>, connection: Connection, lifetimes: Lifetimes) -> Self {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now + lifetimes.sign_in));
        Self {
            tls: CoalescingStream::new(tls),
            unwritten: connection.track_writes(),
            connection,
            closes_at: now + lifetimes.whole,
            is_past_sign_in_deadline: false,
            timer,
            yielding: YieldingReader::default(),
        }
    }

    /// Fails if a direct question waits and the client has gone, so that the question goes back to its requester. A
    /// busy runtime may not have read the socket's end yet, so the kernel is asked.
    fn begin_write(&self) -> io::Result<()> {
        if !self.unwritten.is_empty() && os::has_hung_up(self.tls.get_ref().get_ref().0) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.unwritten.note_write();
        Ok(())
    }

    /// Fails if the connection has exceeded its sign-in deadline or its lifetime. It is called on every read and write,
    /// so that a client that never reads is disconnected too.
    fn check_deadlines(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.is_past_sign_in_deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.is_past_sign_in_deadline = true;
            if !self.connection.is_signed_in() {
                let source = self.connection.source();
                Limit::SignInTime.record_refusal(format_args!("client disconnected: {source} did not sign in in time"));
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.timer.as_mut().reset(self.closes_at);
        }
        Ok(())
    }
}

impl Connected for ClientStream {
    type ConnectInfo = Connection;

    fn connect_info(&self) -> Connection {
        self.connection.clone()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_deadlines(cx)?;
        let tls = Pin::new(&mut this.tls);
        if this.connection.is_signed_in() {
            tls.poll_read(cx, buffer)
        } else {
            this.yielding.poll_read(tls, cx, buffer)
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_deadlines(cx)?;
        this.begin_write()?;
        Pin::new(&mut this.tls).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_deadlines(cx)?;
        this.begin_write()?;
        Pin::new(&mut this.tls).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_deadlines(cx)?;
        Pin::new(&mut this.tls).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().tls).poll_shutdown(cx)
    }
}
