//! The client port: gRPC over TLS 1.3. Any host can connect to it, so it sets every limit that tonic and hyper leave
//! open.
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
use unibus_proto::limits::{CONNECTIONS_PER_USER_MAX, STREAMS_PER_CONNECTION_MAX};

use super::connection::{Connection, Connections, NOT_SIGNED_IN_MAX};
use super::gather::Gathering;
use super::yielding::Yielding;
use crate::env::{descriptors, listen};
use crate::setup::tls::ClientTls;

const HEADER_LIST_BYTES_MAX: u32 = 16 << 10;
const KEEPALIVE_EVERY: Duration = Duration::from_secs(30);
/// A ping may queue behind a download: a full socket buffer of 4 MiB takes 34 s at 1 Mbit/s.
const KEEPALIVE_PATIENCE: Duration = Duration::from_secs(40);
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(3600);
/// Time for which streams may go on after that age, to end by themselves; SDKs resume on a new connection.
const CONNECTION_AGE_GRACE: Duration = Duration::from_secs(60);
const PENDING_RESETS_MAX: usize = 20;
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(5);
/// Most concurrent handshakes, as each costs a signature. Far more than one source may have open, so that a source
/// whose connections stay silent holds up nobody else.
const HANDSHAKES_MAX: usize = 4 * NOT_SIGNED_IN_MAX;
/// Time limit for the sign-in on a new connection. HTTP/2 itself has none, not even for its preface.
const SIGN_IN_PATIENCE: Duration = Duration::from_secs(15);
/// Lets a publish stream carry 110 Mbit/s over a round trip of 300 ms.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Pause after a failed accept, such as one for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Time limits of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Lifetimes {
    /// Time until a user must have signed in on it.
    pub sign_in: Duration,
    /// Time until it is closed, whatever is still open on it.
    pub whole: Duration,
}

impl Default for Lifetimes {
    fn default() -> Self {
        Self { sign_in: SIGN_IN_PATIENCE, whole: CONNECTION_AGE_MAX + CONNECTION_AGE_GRACE }
    }
}

/// Sets all limits of HTTP/2, the same on each listener. Every stream that HTTP/2 announces is served: the gate
/// refuses requests beyond a lower limit, with the reason, so that a client that keeps to the announced limits never
/// waits for a stream without knowing why. `ClientStream` enforces the grace after the greatest age: tonic 0.14.9
/// would send no GOAWAY, and only cut off at its end.
pub fn limited() -> Server {
    Server::builder()
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_max_header_list_size(HEADER_LIST_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_EVERY))
        .http2_keepalive_timeout(Some(KEEPALIVE_PATIENCE))
        .max_connection_age(CONNECTION_AGE_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .http2_max_local_error_reset_streams(Some(PENDING_RESETS_MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .tcp_nodelay(true)
}

/// An open client port.
pub struct ClientPort {
    listener: TcpListener,
    tls: ClientTls,
    connections: Arc<Connections>,
    lifetimes: Lifetimes,
}

impl ClientPort {
    /// Opens the port.
    pub async fn bind(address: SocketAddr, tls: rustls::ServerConfig) -> io::Result<Self> {
        let listener = TcpListener::from_std(listen::tcp(address)?)?;
        let connections = Self::connection_table(CONNECTIONS_PER_USER_MAX);
        Ok(Self { listener, tls: ClientTls::new(tls), connections, lifetimes: Lifetimes::default() })
    }

    /// Replaces the time limits of connections.
    #[must_use]
    pub fn with_lifetimes(self, lifetimes: Lifetimes) -> Self {
        Self { lifetimes, ..self }
    }

    /// Sets the maximum number of connections per user.
    pub(crate) fn with_user_connections(self, per_user_max: usize) -> Self {
        Self { connections: Self::connection_table(per_user_max), ..self }
    }

    fn connection_table(per_user_max: usize) -> Arc<Connections> {
        Arc::new(Connections::new(per_user_max).limited_to(descriptors::connections_max()))
    }

    /// The address on which the port listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// The certificate of the port.
    pub fn tls(&self) -> ClientTls {
        self.tls.clone()
    }

    /// The counter of open connections.
    pub fn connections(&self) -> ConnectionCount {
        ConnectionCount(self.connections.clone())
    }

    /// Serves until `stop` resolves, then lets open requests end.
    pub async fn serve(
        self,
        router: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), tonic::transport::Error> {
        let (sender, incoming) = mpsc::channel(HANDSHAKES_MAX);
        let accept = tokio::spawn(self.accept(sender));
        let served = router.serve_with_incoming_shutdown(ReceiverStream::new(incoming), stop).await;
        accept.abort();
        served
    }

    async fn accept(self, sender: mpsc::Sender<io::Result<ClientStream>>) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        loop {
            let Ok(handshake) = handshakes.clone().acquire_owned().await else { return };
            let (tcp, address) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "accept a client");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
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
                let tls = shake(acceptor, tcp, address).await;
                let stream = tls.map(|tls| ClientStream::new(tls, connection, lifetimes));
                drop(handshake);
                if let Some(stream) = stream {
                    drop(sender.send(Ok(stream)).await);
                }
            });
        }
    }
}

async fn shake(acceptor: TlsAcceptor, tcp: TcpStream, address: SocketAddr) -> Option<TlsStream<TcpStream>> {
    drop(tcp.set_nodelay(true));
    match tokio::time::timeout(HANDSHAKE_PATIENCE, acceptor.accept(tcp)).await {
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
            tracing::debug!(%address, "client refused: TLS handshake took longer than {HANDSHAKE_PATIENCE:?}");
            None
        }
    }
}

/// Counts the connected clients.
#[derive(Clone)]
pub struct ConnectionCount(Arc<Connections>);

impl ConnectionCount {
    /// Current number of connections.
    pub fn open(&self) -> usize {
        self.0.count()
    }
}

/// A client's connection; counted while it is open, closed when its time is over.
struct ClientStream {
    tls: Gathering<TlsStream<TcpStream>>,
    connection: Connection,
    ends: Instant,
    is_bounded: bool,
    timer: Pin<Box<Sleep>>,
    yielding: Yielding,
}

impl ClientStream {
    fn new(tls: TlsStream<TcpStream>, connection: Connection, lifetimes: Lifetimes) -> Self {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now + lifetimes.sign_in));
        Self {
            tls: Gathering::new(tls),
            connection,
            ends: now + lifetimes.whole,
            is_bounded: false,
            timer,
            yielding: Yielding::default(),
        }
    }

    /// Checked at each read and write, so that a client that does not read is closed too.
    fn check_time(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.is_bounded || !self.connection.is_signed_in() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.is_bounded = true;
            self.timer.as_mut().reset(self.ends);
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
        this.check_time(cx)?;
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
        this.check_time(cx)?;
        Pin::new(&mut this.tls).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_time(cx)?;
        Pin::new(&mut this.tls).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_time(cx)?;
        Pin::new(&mut this.tls).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().tls).poll_shutdown(cx)
    }
}
