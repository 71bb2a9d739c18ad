//! The production platform: tonic over TLS with a pinned certificate authority, tokio's tasks and timers, the
//! system's clock and randomness.

// With `task_group`, the only module of the crate that uses tokio's tasks and the real clocks.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use ring::rand::{SecureRandom, SystemRandom};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tower::ServiceExt as _;
use unibus_host::files::read_credential_text;
use unibus_macros::compiled_once;
use unibus_proto::limits::REQUESTS_PER_CONNECTION_MAX;

use crate::error::cause::describe_cause;
use crate::transport::saved::SavedCluster;
use crate::transport::task_group::TaskGroup;
use crate::{BoxError, Connection, Error, ErrorCode, Platform};

/// The time limit for opening a TCP connection to a node. A dead host does not answer at all, and the client must still
/// try the next node within 3 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for the TLS handshake. Keep-alive pings begin only after the handshake, so without this limit a
/// stalled handshake would block all later calls to that node.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval of HTTP/2 keep-alive pings. An idle connection that has stalled is closed within this interval plus
/// [`KEEP_ALIVE_TIMEOUT`]. That timeout is long enough for a ping to wait behind 1 MiB of data at 1 Mbit/s. Running
/// calls have their own, shorter timeouts.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 flow-control window of a stream. It lets a subscriber's full queue (4 MiB) be in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The HTTP/2 flow-control window of a connection, in bytes. The unread bytes of every stream count against it. It
/// therefore fits the full windows of the maximum number of calls plus as many subscriptions, so that no stream holds
/// up another.
const CONNECTION_WINDOW_BYTES: u32 = 2 * REQUESTS_PER_CONNECTION_MAX as u32 * STREAM_WINDOW_BYTES;
/// The maximum size of an HTTP/2 frame. A subscription's batch needs only a few such frames, and another answer on the
/// same connection waits for at most one.
const FRAME_BYTES_MAX: u32 = 64 << 10;

/// The production [`Platform`]. It uses tokio, TLS with a pinned certificate authority, and the system's clock and
/// randomness.
///
/// Must be used within a tokio runtime.
#[derive(Clone)]
pub struct TokioPlatform {
    inner: Arc<SharedResources>,
    /// The group that runs the connections' tasks, and the tasks that only pass messages to and from them.
    io_tasks: TaskGroup,
    saved_cluster: Option<SavedCluster>,
    /// A node's local socket, which then takes all connections.
    local_socket: Option<PathBuf>,
}

struct SharedResources {
    authority: Option<Certificate>,
    random: SystemRandom,
    started: Instant,
}

#[compiled_once]
impl TokioPlatform {
    /// Creates a platform that trusts only nodes whose certificate was issued under the certificate authority in `pem`.
    pub fn new(pem: impl AsRef<[u8]>) -> Self {
        Self::with_authority(Some(Certificate::from_pem(pem)))
    }

    /// Like [`new`](Self::new), but reads the certificate authority from a PEM file.
    pub fn from_ca_file(path: &Path) -> Result<Self, Error> {
        let pem = read_credential_text(path).map_err(|error| {
            let message = format!(
                "cannot read the certificate authority file {}: {error}; use the cluster's client CA \
                         certificate (client-ca.crt)",
                path.display()
            );
            Error::new(ErrorCode::Invalid, message)
        })?;
        Ok(Self::new(&*pem))
    }

    /// A platform without TLS: for nodes in the same process, in tests.
    #[doc(hidden)]
    pub fn without_tls() -> Self {
        Self::with_authority(None)
    }

    fn with_authority(authority: Option<Certificate>) -> Self {
        let inner = SharedResources { authority, random: SystemRandom::new(), started: Instant::now() };
        Self { inner: Arc::new(inner), io_tasks: TaskGroup::default(), saved_cluster: None, local_socket: None }
    }

    /// Makes the platform connect to a node's local socket, whatever the address.
    #[doc(hidden)]
    pub fn through_local_socket(self, path: &Path) -> Self {
        Self { local_socket: Some(path.into()), ..self }
    }

    /// Lets a backup answer all calls, so that no connection is opened.
    pub(crate) fn answered_by(self, saved: SavedCluster) -> Self {
        Self { saved_cluster: Some(saved), ..self }
    }

    /// Connects to `address` once, and verifies the certificate there. No request is sent.
    #[doc(hidden)]
    pub async fn handshake(&self, address: &str) -> Result<(), Error> {
        let failed = |error: tonic::transport::Error| Error::unreachable(address, &describe_cause(&error));
        let endpoint = self.endpoint(address).map_err(failed)?;
        endpoint.connect().await.map(drop).map_err(failed)
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        if let Some(path) = &self.local_socket {
            return Endpoint::from_shared(format!("unix:{}", path.display()));
        }
        let scheme = if self.inner.authority.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .concurrency_limit(REQUESTS_PER_CONNECTION_MAX)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX);
        let Some(authority) = &self.inner.authority else { return Ok(endpoint) };
        let tls = ClientTlsConfig::new().ca_certificate(authority.clone()).timeout(HANDSHAKE_TIMEOUT);
        endpoint.tls_config(tls)
    }
}

impl std::fmt::Debug for TokioPlatform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokioPlatform").field("tls", &self.inner.authority.is_some()).finish_non_exhaustive()
    }
}

impl Platform for TokioPlatform {
    fn for_client(&self) -> Option<Arc<dyn Platform>> {
        // Clients that share a platform still use a core each.
        Some(Arc::new(Self { io_tasks: TaskGroup::default(), ..self.clone() }))
    }

    fn connection(&self, address: &str) -> Connection {
        let channel = match self.endpoint(address) {
            Ok(endpoint) => endpoint.executor(self.io_tasks.clone()).connect_lazy(),
            Err(error) => failing_channel(format!("node address {address:?}: {error}")),
        };
        Connection::new(channel.map_err(BoxError::from))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }

    fn spawn_io(&self, task: BoxFuture<'static, ()>) {
        self.io_tasks.spawn(task);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn now(&self) -> Duration {
        self.inner.started.elapsed()
    }

    #[cfg(target_os = "linux")]
    fn now_with_suspensions(&self) -> Duration {
        Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime)).unwrap_or_default()
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }

    fn fill_random(&self, buffer: &mut [u8]) {
        self.inner.random.fill(buffer).expect("the operating system has randomness");
    }

    fn saved_cluster(&self) -> Option<SavedCluster> {
        self.saved_cluster.clone()
    }

    fn authority_restores(&self) -> Vec<u64> {
        let Some(pem) = &self.inner.authority else { return Vec::new() };
        let certificates = CertificateDer::pem_slice_iter(pem.get_ref()).flatten();
        let marks = certificates.map(|certificate| unibus_proto::restore::marked_in(&certificate));
        marks.max_by_key(|restores| restores.last().copied()).unwrap_or_default()
    }

    fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        let Some(pem) = &self.inner.authority else { return false };
        let mut trusted = RootCertStore::empty();
        trusted.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.get_ref()).flatten());
        trusted
            .roots
            .iter()
            .any(|root| unibus_proto::restore::verify(&root.subject_public_key_info, message, signature))
    }
}

/// Returns a connection on which every call fails with `why`. It stands in for an address that cannot be parsed,
/// because [`Platform::connection`] cannot return an error.
fn failing_channel(why: String) -> Channel {
    let connector = tower::service_fn(move |_: http::Uri| {
        let why = why.clone();
        async move { Err::<hyper_util::rt::TokioIo<tokio::net::TcpStream>, _>(std::io::Error::other(why)) }
    });
    Endpoint::from_static("http://invalid.invalid").connect_with_connector_lazy(connector)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_is_silent_during_its_handshake_is_given_up() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let ended = tokio::time::timeout(6 * HANDSHAKE_TIMEOUT, TokioPlatform::new("").handshake(&address)).await;
        let error = ended.expect("it ends by itself").unwrap_err();
        assert!(error.message.contains("handshake timeout"), "{error}");
    }
}
