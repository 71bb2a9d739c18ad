//! gRPC without sockets: a [`Line`] leads from a client, through the simulated network, into the routes of a node. The
//! call runs as a task of the node, so it dies with it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, poll_fn};
use http_body::{Body as _, Frame};
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{ConnectError, Status};
use tower::Service;
use unibus_broker_core::api::LocalCaller;
use unibus_proto::id::NodeId;

use super::executor::Domain;
use super::hub::{Endpoint, Hub};
use super::net::connect;
use super::pipe::{PipeRx, PipeTx, pipe};
use super::runtime::{Handle, SimRuntime};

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
pub type Answer = Result<http::Response<Body>, tower::BoxError>;

/// Stands in for a signature of the client authority: simulated connections have no certificates.
pub fn authority_signature(message: &[u8]) -> Vec<u8> {
    unibus_proto::signed::sha256(message).to_vec()
}

/// A client's connection to an address. Its first call opens it.
#[derive(Clone)]
pub struct Line {
    hub: Arc<Hub>,
    listeners: Listeners,
    client: Endpoint,
    address: Arc<str>,
    is_local: bool,
    /// Life of the node to which the connection leads.
    connected: Arc<Mutex<Option<u64>>>,
}

impl Line {
    /// The connection from `client` to `address`. If `is_local`, its calls arrive as on the node's local socket.
    pub fn new(hub: Arc<Hub>, listeners: Listeners, client: Endpoint, address: &str, is_local: bool) -> Self {
        Self { hub, listeners, client, address: address.into(), is_local, connected: Arc::default() }
    }

    /// Carries a call to the node.
    pub fn send(self, request: http::Request<Body>) -> BoxFuture<'static, Answer> {
        Box::pin(self.carry(request))
    }

    async fn carry(self, request: http::Request<Body>) -> Answer {
        let refused = || ConnectError("connection refused".into());
        let (hub, here) = (&self.hub, self.client);
        let there = self.listeners.find(&self.address).map(|listener| Endpoint::node(listener.node));
        let there = there.ok_or_else(refused)?;
        let life = hub.life(there);
        let known = *self.connected.lock() == Some(life);
        if !known || !hub.is_up(there) {
            connect(hub, here, there).await.map_err(|why| ConnectError(why.into()))?;
        }
        let listener = self.listeners.find(&self.address).ok_or_else(refused)?;
        let routes = listener.routes.ok_or_else(refused)?;
        *self.connected.lock() = Some(hub.life(there));
        let (up, body) = pipe(hub, here, there);
        let (down, mut answer) = pipe(hub, there, here);
        let (mut head, sent) = request.into_parts();
        self.listeners.called.lock().extend(head.uri.path().rsplit('/').next().map(String::from));
        if self.is_local {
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
