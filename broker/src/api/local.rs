//! The local socket: the whole API, for users who can already do everything on this host: the node's user and root.
//! It adds the first admin, as there is nobody yet to ask, and serves emergencies and health probes later.
#![allow(clippy::disallowed_methods)] // Production only: sockets and tokio's tasks.

use std::fs;
use std::future::Future;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::get;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, Router};

use super::LocalCaller;
use crate::env::ProductionEnv;
use crate::env::listen::SOCKET_NAME;
use crate::service::Service;

/// The page with the node's name, for `probe`.
pub(crate) const NAME_PAGE: &str = "/name";
/// The page that answers once the node has applied the newest feature level that all nodes know, for `dev`.
pub(crate) const LEVEL_PAGE: &str = "/feature-level";

/// Most accepted connections that wait to be served.
const ACCEPTED_MAX: usize = 16;
/// Pause after a failed accept, such as one for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An open local socket; its file is deleted on drop.
pub struct LocalSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        // If the file stays, the next start replaces it.
        drop(fs::remove_file(&self.path));
    }
}

impl LocalSocket {
    /// Opens the socket in a data directory that this process has locked: an existing socket file is a leftover.
    pub fn bind(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(SOCKET_NAME);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        Ok(Self { listener, path })
    }

    /// Serves until `stop` resolves.
    pub async fn serve(
        self,
        router: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), tonic::transport::Error> {
        let (sender, incoming) = mpsc::channel(ACCEPTED_MAX);
        let accept = tokio::spawn(async move {
            loop {
                match self.listener.accept().await.map(|(stream, _)| (check_peer(&stream), stream)) {
                    Ok((Ok(()), stream)) => drop(sender.send(Ok::<_, io::Error>(LocalStream(stream))).await),
                    Ok((Err(why), _)) => tracing::warn!(%why, "local caller refused"),
                    // Out of file descriptors: keep the socket open, as it is needed in emergencies.
                    Err(error) => {
                        tracing::warn!(%error, "accept a local caller");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        });
        let served = router.serve_with_incoming_shutdown(ReceiverStream::new(incoming), stop).await;
        accept.abort();
        served
    }
}

/// The pages that the local socket serves in addition to those of the admin port.
pub(crate) fn pages(name: String, service: Service<ProductionEnv>) -> axum::Router {
    let settle_level = move || async move {
        service.settle_level().await.map_err(|failure| (StatusCode::SERVICE_UNAVAILABLE, failure.to_string()))
    };
    axum::Router::new().route(NAME_PAGE, get(move || async move { name })).route(LEVEL_PAGE, get(settle_level))
}

fn check_peer(stream: &UnixStream) -> Result<(), String> {
    let uid = stream.peer_cred().map_err(|error| format!("peer credentials: {error}"))?.uid();
    let own = rustix::process::geteuid().as_raw();
    if uid == own || uid == 0 { Ok(()) } else { Err(format!("the caller has uid {uid}, expected {own} or root")) }
}

struct LocalStream(UnixStream);

impl Connected for LocalStream {
    type ConnectInfo = LocalCaller;

    fn connect_info(&self) -> LocalCaller {
        LocalCaller
    }
}

impl AsyncRead for LocalStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for LocalStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(cx)
    }
}
