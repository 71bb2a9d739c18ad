//! The SDK's interface to its environment: connections, tasks, time and randomness. Programs use [`TokioPlatform`]. The
//! simulator supplies its own platform, so that a seed also replays the SDK's behaviour.

use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;

use crate::Error;
use crate::error::cause::describe_cause;
use crate::transport::nodes::NodeLabel;
use crate::transport::saved::SavedCluster;
pub use crate::transport::tokio_platform::TokioPlatform;

/// Any error, boxed.
pub type BoxError = Box<dyn StdError + Send + Sync>;

/// A connection to one node, opened on first use and reopened after a break.
///
/// An error with a [`tonic::ConnectError`] in its chain means that nothing was sent.
pub type Connection = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, BoxError>;

/// The platform of a client, which all its handles and tasks share.
pub(crate) type SharedPlatform = Arc<dyn Platform>;

/// Supplies the SDK with connections, tasks, time and randomness.
pub trait Platform: Send + Sync + 'static {
    /// Returns the platform for a new client, if each client gets resources of its own. By default they share this one.
    fn for_client(&self) -> Option<Arc<dyn Platform>> {
        None
    }
    /// Creates a connection to `address` (host:port), without waiting for it to open.
    fn connection(&self, address: &str) -> Connection;
    /// Runs a task in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Like [`spawn`](Self::spawn), for a task that only passes messages to or from connections. The task may share a
    /// thread with the connections, so it must not block, compute for long, or call the application.
    fn spawn_io(&self, task: BoxFuture<'static, ()>) {
        self.spawn(task);
    }
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Returns the monotonic time since an arbitrary fixed moment.
    fn now(&self) -> Duration;
    /// Like [`now`](Self::now), but also counts the time for which the machine was suspended. The holder of a lock uses
    /// this clock to decide whether the lock may have expired.
    fn now_with_suspensions(&self) -> Duration {
        self.now()
    }
    /// Wall-clock time, milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
    /// Fills `buffer` with random bytes. They must be cryptographically secure, because they become ids, nonces and
    /// keys.
    fn fill_random(&self, buffer: &mut [u8]);
    /// Returns whether `signature` over `message` comes from a certificate authority that this platform trusts for its
    /// connections. The default returns false, so that a device never accepts a restore of the cluster automatically.
    fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        let _ = (message, signature);
        false
    }
    /// Returns the restores that are [recorded](unibus_proto::restore::mark) in the trusted certificate authority.
    /// Empty by default.
    ///
    /// A cluster that was restored under a new authority may be only a rehearsal, so a device keeps a separate key
    /// store for it.
    fn authority_restores(&self) -> Vec<u64> {
        Vec::new()
    }
    /// Returns the backup that answers all calls in place of the nodes, if any.
    #[doc(hidden)]
    fn saved_cluster(&self) -> Option<SavedCluster> {
        None
    }
}

/// Returns the real clocks and randomness, for unit tests.
#[cfg(test)]
pub(crate) fn test_platform() -> SharedPlatform {
    Arc::new(TokioPlatform::without_tls())
}

/// Runs `future` for at most `duration`; `None` if the time ran out.
pub(crate) async fn timeout<T>(
    platform: &SharedPlatform,
    duration: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    let sleep = platform.sleep(duration);
    tokio::select! {
        biased;
        value = future => Some(value),
        () = sleep => None,
    }
}

/// Returns `N` random bytes from the platform.
pub(crate) fn random<const N: usize>(platform: &SharedPlatform) -> [u8; N] {
    let mut bytes = [0; N];
    platform.fill_random(&mut bytes);
    bytes
}

/// A connection whose errors name its node. Their type is `Status`, because a boxed error would keep the compiler from
/// proving that the futures of calls are `Send`.
pub(crate) type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>;

/// Names the node in a connection's errors, and marks a failure to connect as [`crate::ErrorCode::Unreachable`].
pub(crate) fn label_errors(connection: Connection, label: Arc<NodeLabel>) -> Channel {
    Channel::new(LabelledConnection { inner: connection, label })
}

#[derive(Clone)]
struct LabelledConnection {
    inner: Connection,
    label: Arc<NodeLabel>,
}

impl tower::Service<http::Request<Body>> for LabelledConnection {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, context: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Status>> {
        self.inner.poll_ready(context).map_err(|error| error_to_status(&*error, &self.label))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (answer, label) = (self.inner.call(request), self.label.clone());
        Box::pin(async move {
            match answer.await {
                Ok(response) => {
                    Ok(response.map(|body| Body::new(body.map_err(move |error| error_to_status(&error, &label)))))
                }
                Err(error) => Err(error_to_status(&*error, &label)),
            }
        })
    }
}

/// Converts a connection's error into a gRPC status. A node's own status is kept. Any other error means that the
/// connection could not be opened (`UNREACHABLE`) or broke (`OUTCOME_UNKNOWN`).
fn error_to_status(error: &(dyn StdError + Send + Sync + 'static), label: &NodeLabel) -> Status {
    let first: &(dyn StdError + 'static) = error;
    let chain = || std::iter::successors(Some(first), |link: &&(dyn StdError + 'static)| (*link).source());
    if let Some(status) = chain().find_map(|link| link.downcast_ref::<Status>())
        && status.source().is_none()
    {
        return status.clone();
    }
    let why = describe_cause(error);
    match chain().any(|link| link.is::<tonic::ConnectError>()) {
        true => Error::unreachable(&label.to_string(), &why).into_status(),
        false => Error::outcome_unknown(format_args!("the connection to {label} broke: {why}")).into_status(),
    }
}
