//! The local Unix socket. It serves the whole API without a sign-in, but only to the node's system user and to root,
//! who already control this host. It is used to add the first admin, in emergencies, and for health probes.
#![allow(clippy::disallowed_methods)] // Production only: sockets and tokio's tasks.

use std::fs;
use std::future::Future;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::routing::get;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, Router};

use super::LocalCaller;
use crate::env::listen::{SOCKET_NAME, pause_after_failed_accept};

/// Path of the HTTP endpoint that returns the node's name. `unibus-node probe` uses it to check that it has reached the
/// right node.
pub(crate) const NODE_NAME_PATH: &str = "/name";

/// Maximum number of accepted connections that wait to be served.
const ACCEPT_QUEUE_MAX: usize = 16;

/// The listening Unix socket in a node's data directory, through which local commands reach the node. Its file is
/// deleted on drop.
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
    /// Opens the socket in `data_dir`. The process must hold that directory's lock, so an existing socket file is stale
    /// and is replaced.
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

    /// Serves `router` on the socket until `stop` resolves. Callers other than the node's user and root are refused.
    pub async fn serve(
        self,
        router: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), tonic::transport::Error> {
        let (sender, incoming) = mpsc::channel(ACCEPT_QUEUE_MAX);
        let accept = tokio::spawn(async move {
            loop {
                match self.listener.accept().await.map(|(stream, _)| (check_caller_uid(&stream), stream)) {
                    Ok((Ok(()), stream)) => drop(sender.send(Ok::<_, io::Error>(LocalStream(stream))).await),
                    Ok((Err(why), _)) => tracing::warn!(%why, "local caller refused"),
                    // Out of file descriptors: keep the socket open, as it is needed in emergencies.
                    Err(error) => pause_after_failed_accept("the local socket", error).await,
                }
            }
        });
        let served = router.serve_with_incoming_shutdown(ReceiverStream::new(incoming), stop).await;
        accept.abort();
        served
    }
}

/// Returns the HTTP route that only the local socket serves: [`NODE_NAME_PATH`].
pub(crate) fn local_only_routes(name: String) -> axum::Router {
    axum::Router::new().route(NODE_NAME_PATH, get(move || async move { name }))
}

fn check_caller_uid(stream: &UnixStream) -> Result<(), String> {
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
