//! [`SimPlatform`] gives the real SDK virtual time, seeded randomness, and channels through the simulated network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use openraft_rt::{AsyncRuntime, Instant};
use tonic::body::Body;
use tower::Service;
use unibus_client::{BoxError, Platform};
use unibus_raft_store::env::{Clock, Rng};
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::env::SimRng;
use unibus_sim_node::sim::grpc::{Answer, Line, Listeners, authority_signature};
use unibus_sim_node::sim::hub::{Endpoint, Hub};
use unibus_sim_node::sim::runtime::SimRuntime;
use unibus_sim_node::sim::timer::SimInstant;

/// Stands between a client and the nodes: it gets each call, and passes it on with [`SimChannel::send`].
pub(crate) type Interceptor = Arc<dyn Fn(SimChannel, http::Request<Body>) -> BoxFuture<'static, Answer> + Send + Sync>;

/// The surroundings of one client.
#[derive(Clone)]
pub struct SimPlatform {
    endpoint: Endpoint,
    hub: Arc<Hub>,
    listeners: Listeners,
    clock: SimClock,
    rng: SimRng,
    local: bool,
    interceptor: Option<Interceptor>,
}

impl SimPlatform {
    /// The platform of client `number`.
    pub fn new(seed: u64, number: u64, hub: Arc<Hub>, listeners: Listeners) -> Self {
        let endpoint = Endpoint::client(number);
        hub.start(endpoint);
        let rng = SimRng::stream(seed, "client", number);
        Self { endpoint, hub, listeners, clock: SimClock::default(), rng, local: false, interceptor: None }
    }

    /// The same platform through the nodes' local sockets.
    pub fn local(mut self) -> Self {
        self.local = true;
        self
    }

    /// The same platform with another clock.
    pub fn with_clock(self, clock: SimClock) -> Self {
        Self { clock, ..self }
    }

    /// The same platform with all calls going through `interceptor`.
    pub(crate) fn intercepted(self, interceptor: Interceptor) -> Self {
        Self { interceptor: Some(interceptor), ..self }
    }

    /// The same platform, counting in `frames` each frame that the client receives for a call such as "PublishStream".
    pub(crate) fn counting(self, call: &'static str, frames: Arc<AtomicU64>) -> Self {
        let intercept = move |channel: SimChannel, request: http::Request<Body>| -> BoxFuture<'static, Answer> {
            let step = u64::from(request.uri().path().ends_with(call));
            let frames = frames.clone();
            let count = move |frame: Frame<Bytes>| {
                frames.fetch_add(step, Ordering::Relaxed);
                frame
            };
            Box::pin(async move {
                let answer = channel.send(request).await;
                answer.map(|response| response.map(|body| Body::new(http_body_util::BodyExt::map_frame(body, count))))
            })
        };
        self.intercepted(Arc::new(intercept))
    }

    /// Address of the client in the network.
    pub fn endpoint(&self) -> Endpoint {
        self.endpoint
    }

    /// Returns a connection to `address`, which is opened by its first call.
    pub fn channel(&self, address: &str) -> SimChannel {
        let line = Line::new(self.hub.clone(), self.listeners.clone(), self.endpoint, address, self.local);
        SimChannel { line, interceptor: self.interceptor.clone() }
    }
}

impl Platform for SimPlatform {
    fn connection(&self, address: &str) -> unibus_client::Connection {
        unibus_client::Connection::new(self.channel(address))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(SimRuntime::spawn(task));
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(SimRuntime::sleep(duration))
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(SimInstant::now().nanos())
    }

    fn wall_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn fill_random(&self, buffer: &mut [u8]) {
        self.rng.fill(buffer);
    }

    fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        signature == authority_signature(message)
    }
}

/// A client's connection to an address, with the interceptor of its calls.
#[derive(Clone)]
pub struct SimChannel {
    line: Line,
    interceptor: Option<Interceptor>,
}

impl SimChannel {
    /// Carries a call to the node, past the interceptor.
    pub(crate) fn send(self, request: http::Request<Body>) -> BoxFuture<'static, Answer> {
        self.line.send(request)
    }
}

impl Service<http::Request<Body>> for SimChannel {
    type Response = http::Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Answer>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match &self.interceptor {
            Some(intercept) => intercept(self.clone(), request),
            None => self.line.clone().send(request),
        }
    }
}
