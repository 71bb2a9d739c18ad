//! gRPC without sockets: [`SimPlatform`] gives the real SDK channels that lead, through the simulated
//! network, into the routes of a node. The call runs as a task of the node, so it dies with it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, poll_fn};
use http_body::{Body as _, Frame};
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::{Mutex, MutexGuard};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{ConnectError, Status};
use tower::Service;
use unibus_broker_core::api::LocalCaller;
use unibus_client::{BoxError, Platform};
use unibus_proto::id::NodeId;
use unibus_raft_store::env::{Clock, Rng};

use super::clock::SimClock;
use super::env::SimRng;
use super::executor::Domain;
use super::hub::{Endpoint, Hub};
use super::net::connect;
use super::pipe::{PipeRx, PipeTx, pipe};
use super::runtime::{Handle, SimRuntime};
use super::timer::SimInstant;

/// Largest frame, as on real connections: a large message arrives piece by piece, which shows progress on a thin link.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// The services of a node at an address.
#[derive(Clone)]
struct Listener {
    node: NodeId,
    domain: Domain,
    routes: Option<Routes>,
}

/// The listeners, by address.
#[derive(Clone, Default)]
pub struct Listeners {
    by_address: Arc<Mutex<BTreeMap<String, Listener>>>,
    called: Arc<Mutex<BTreeSet<String>>>,
}

impl Listeners {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Listener>> {
        self.by_address.lock()
    }

    /// The names of the RPCs that clients have sent to a node.
    pub fn called(&self) -> BTreeSet<String> {
        self.called.lock().clone()
    }

    /// Starts listening for a node, whose calls run in `domain`.
    pub fn listen(&self, address: &str, node: NodeId, domain: Domain, routes: Routes) {
        self.lock().insert(address.into(), Listener { node, domain, routes: Some(routes) });
    }

    /// Stops listening, as the node is gone.
    pub fn close(&self, address: &str) {
        let closed = self.lock().get_mut(address).and_then(|listener| listener.routes.take());
        drop(closed);
    }

    fn find(&self, address: &str) -> Option<Listener> {
        self.lock().get(address).cloned()
    }
}

/// The answer to a call.
pub(super) type Answer = Result<http::Response<Body>, BoxError>;

/// Stands between a client and the nodes: it gets each call, and passes it on with [`SimChannel::send`].
pub(super) type Interceptor = Arc<dyn Fn(SimChannel, http::Request<Body>) -> BoxFuture<'static, Answer> + Send + Sync>;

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
    pub(super) fn intercepted(self, interceptor: Interceptor) -> Self {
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
        SimChannel { platform: self.clone(), address: address.into(), connected: Arc::default() }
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

/// Stands in for a signature of the client authority: simulated connections have no certificates.
pub fn authority_signature(message: &[u8]) -> Vec<u8> {
    unibus_proto::signed::sha256(message).to_vec()
}

/// A connection to an address.
#[derive(Clone)]
pub struct SimChannel {
    platform: SimPlatform,
    address: Arc<str>,
    /// Life of the node to which the connection leads.
    connected: Arc<Mutex<Option<u64>>>,
}

impl SimChannel {
    /// Carries a call to the node.
    pub(super) async fn send(self, request: http::Request<Body>) -> Answer {
        let refused = || ConnectError("connection refused".into());
        let (hub, here) = (&self.platform.hub, self.platform.endpoint);
        let there = self.platform.listeners.find(&self.address).map(|listener| Endpoint::node(listener.node));
        let there = there.ok_or_else(refused)?;
        let life = hub.life(there);
        let known = *self.connected.lock() == Some(life);
        if !known || !hub.is_up(there) {
            connect(hub, here, there).await.map_err(|why| ConnectError(why.into()))?;
        }
        let listener = self.platform.listeners.find(&self.address).ok_or_else(refused)?;
        let routes = listener.routes.ok_or_else(refused)?;
        *self.connected.lock() = Some(hub.life(there));
        let (up, body) = pipe(hub, here, there);
        let (down, mut answer) = pipe(hub, there, here);
        let (mut head, sent) = request.into_parts();
        self.platform.listeners.called.lock().extend(head.uri.path().rsplit('/').next().map(String::from));
        if self.platform.local {
            head.extensions.insert(LocalCaller);
        }
        drop(SimRuntime::spawn(pump(sent, up)));
        let received = http::Request::from_parts(head, Body::new(PipeBody(body)));
        let _detached = Handle::current().spawn_in(listener.domain, serve(routes, received, down));
        match answer.recv().await {
            Some(Ok(Part::Head(head))) => Ok(http::Response::from_parts(*head, Body::new(PipeBody(answer)))),
            Some(Ok(Part::Frame(_))) | None => Err(Status::unavailable("the node ended the call").into()),
            Some(Err(why)) => Err(Status::unavailable(why).into()),
        }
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
        match &self.platform.interceptor {
            Some(intercept) => intercept(self.clone(), request),
            None => Box::pin(self.clone().send(request)),
        }
    }
}

/// Part of a call that travels in one direction.
enum Part {
    Head(Box<http::response::Parts>),
    Frame(Frame<Bytes>),
}

/// Runs a call in the node, and sends the answer back.
async fn serve(mut routes: Routes, request: http::Request<Body>, mut down: PipeTx<Part>) {
    let response = tokio::select! {
        biased;
        response = routes.call(request) => response,
        // A server drops the call when the client gives up.
        () = down.broken() => return,
    };
    let Ok(response) = response;
    let (head, body) = response.into_parts();
    if down.send(0, Part::Head(Box::new(head))).await.is_ok() {
        pump(body, down).await;
    }
}

/// Sends the frames of a body until its end, or until the receiver is gone.
async fn pump(mut body: Body, mut pipe: PipeTx<Part>) {
    loop {
        let frame = tokio::select! {
            biased;
            frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)) => frame,
            () = pipe.broken() => return,
        };
        match frame {
            Some(Ok(frame)) => {
                if send_frame(&mut pipe, frame).await.is_err() {
                    return;
                }
            }
            // Dropping the pipe resets the stream.
            Some(Err(_)) => return,
            None => return pipe.finish(),
        }
    }
}

async fn send_frame(pipe: &mut PipeTx<Part>, mut frame: Frame<Bytes>) -> Result<(), String> {
    while let Some(data) = frame.data_mut().filter(|data| data.len() > FRAME_BYTES_MAX) {
        pipe.send(FRAME_BYTES_MAX, Part::Frame(Frame::data(data.split_to(FRAME_BYTES_MAX)))).await?;
    }
    pipe.send(frame.data_ref().map_or(64, Bytes::len), Part::Frame(frame)).await
}

/// A body that arrives through the network.
struct PipeBody(PipeRx<Part>);

impl http_body::Body for PipeBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(context).map(|part| match part? {
            Ok(Part::Frame(frame)) => Some(Ok(frame)),
            Ok(Part::Head(_)) => Some(Err(Status::internal("a second head"))),
            Err(why) => Some(Err(Status::unavailable(why))),
        })
    }
}
