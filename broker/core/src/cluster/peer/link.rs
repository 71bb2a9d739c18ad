//! Requests to other nodes: a long-lived stream to a peer carries `NodeRequest` and `NodeResponse` frames, matched
//! by id and answered in any order.
//!
//! The client side keeps the stream open and reconnects by itself. A request that was certainly not sent fails as
//! [`LinkError::NotSent`]; one whose answer is missing, as [`LinkError::Lost`].

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Semaphore, mpsc, oneshot};
use unibus_proto::id::NodeId;
use unibus_proto::peer::{
    NodeRequest, NodeResponse, NodeStream, node_request::Request, node_response::Response, stream_open::Purpose,
};
use unibus_raft_store::Identity;
use unibus_raft_store::distance::{allowance, peer_timeout, round_trip};
use unibus_raft_store::env::{Duplex, Env, FrameRx, FrameTx, Lane, Net, NetError, sleep, timeout};
use unibus_raft_store::obstacle::{Cause, Obstacle};
use unibus_raft_store::stream::open_stream;

/// Maximum number of unanswered requests to one peer.
const REQUESTS_IN_FLIGHT_MAX: usize = 1_024;
/// Maximum number of requests from one peer that are served concurrently.
const CONCURRENT_REQUESTS_MAX: usize = 1_024;
/// Time limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to connect. It is short, because forwarded publishes wait for the connection.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// The reason why a request to a peer has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The request was certainly not delivered.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have been carried out.
    #[error("answer lost: {0}")]
    Lost(String),
}

/// The client side of the link to one peer.
pub struct Link {
    peer: NodeId,
    /// The peer's name, for errors.
    name: String,
    state: Mutex<LinkState>,
    outgoing: mpsc::Sender<(u64, Frame)>,
    reset: mpsc::Sender<()>,
    /// A semaphore that is closed when the peer is no longer a member, which ends the link's task.
    close_signal: Semaphore,
    /// Returns the time to add to timeouts for the network latency to the peer.
    allowance: Box<dyn Fn() -> Duration + Send + Sync>,
}

/// An encoded request or response.
struct Frame {
    bytes: Bytes,
    /// True if the frame is a status exchange, which differs little from the previous one and so compresses well.
    is_status: bool,
}

impl Frame {
    async fn send(self, tx: &mut impl FrameTx) -> Result<(), NetError> {
        if self.is_status { tx.send_repetitive(self.bytes).await } else { tx.send(vec![self.bytes]).await }
    }
}

#[derive(Default)]
struct LinkState {
    /// The reason why the link is down; `None` while it is connected.
    down_reason: Option<Obstacle>,
    last_id: u64,
    pending_requests: BTreeMap<u64, PendingRequest>,
}

struct PendingRequest {
    sent: bool,
    answer: oneshot::Sender<Result<Response, LinkError>>,
}

/// A guard that removes a request from the link's pending requests when its caller stops waiting.
struct PendingRequestGuard<'a>(&'a Link, u64);

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        self.0.state().pending_requests.remove(&self.1);
    }
}

impl Link {
    /// Creates the link to `peer`, and the future that keeps its stream open, which the caller must spawn.
    pub fn new<E: Env>(
        env: E,
        identity: Identity,
        peer: NodeId,
        name: &str,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static + use<E>) {
        Self::on_lane(env, identity, peer, name, Lane::Control)
    }

    /// Like [`new`](Self::new), but the link's stream has the network priority that `lane` selects.
    pub fn on_lane<E: Env>(
        env: E,
        identity: Identity,
        peer: NodeId,
        name: &str,
        lane: Lane,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static + use<E>) {
        let measured = env.clone();
        let allowance = Box::new(move || allowance(round_trip(&measured, peer)));
        let (outgoing, frames) = mpsc::channel(REQUESTS_IN_FLIGHT_MAX);
        let (reset, resets) = mpsc::channel(1);
        let state = LinkState { down_reason: Some(Obstacle::other("not connected yet")), ..LinkState::default() };
        let link = Arc::new(Self {
            peer,
            name: name.into(),
            state: Mutex::new(state),
            outgoing,
            reset,
            close_signal: Semaphore::new(0),
            allowance,
        });
        let run = Arc::clone(&link).run(env, identity, lane, frames, resets);
        (link, run)
    }

    /// Returns the id of the node at the other end of the link.
    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// Sends a request to the peer and waits for its answer. The timeout is `patience` plus extra time for the network
    /// latency to that peer.
    pub async fn request<E: Env>(&self, request: Request, patience: Duration) -> Result<Response, LinkError> {
        let (answer, answered) = oneshot::channel();
        let id = self.register_request(answer)?;
        let _forget = PendingRequestGuard(self, id);
        let patience = patience + (self.allowance)();
        let is_status = matches!(request, Request::Exchange(_));
        let bytes = NodeRequest { id, request: Some(request) }.encode_to_vec().into();
        if self.outgoing.try_send((id, Frame { bytes, is_status })).is_err() {
            return Err(LinkError::NotSent(format!("the queue to {} is full", self.name)));
        }
        match timeout::<E, _>(patience, answered).await {
            Some(Ok(answer)) => answer,
            Some(Err(_)) => Err(LinkError::Lost("the link was dropped".into())),
            None => Err(self.timeout_error(id, patience)),
        }
    }

    /// Drops the link's current stream and connects again. Call it when the peer does not answer on that stream.
    pub fn reset(&self) {
        self.reset.try_send(()).ok();
    }

    /// Closes the link permanently, so that it does not reconnect.
    pub fn close(&self) {
        self.close_signal.close();
    }

    /// Returns true if the link was closed.
    pub fn is_closed(&self) -> bool {
        self.close_signal.is_closed()
    }

    /// Returns the reason why the link is down; `None` while it is connected.
    pub fn down(&self) -> Option<String> {
        self.obstacle().map(|obstacle| obstacle.text)
    }

    /// Like [`down`](Self::down), but also returns the machine-readable cause.
    pub(crate) fn obstacle(&self) -> Option<Obstacle> {
        self.state().down_reason.clone()
    }

    fn register_request(&self, answer: oneshot::Sender<Result<Response, LinkError>>) -> Result<u64, LinkError> {
        let mut state = self.state();
        if let Some(obstacle) = &state.down_reason {
            return Err(LinkError::NotSent(obstacle.text.clone()));
        }
        if state.pending_requests.len() >= REQUESTS_IN_FLIGHT_MAX {
            return Err(LinkError::NotSent(format!(
                "the request was not sent: {REQUESTS_IN_FLIGHT_MAX} requests to {} are already in flight, which \
                 is the limit",
                self.name
            )));
        }
        state.last_id += 1;
        let id = state.last_id;
        state.pending_requests.insert(id, PendingRequest { sent: false, answer });
        Ok(id)
    }

    fn timeout_error(&self, id: u64, patience: Duration) -> LinkError {
        let why = format!("{} did not answer within {:.1} s", self.name, patience.as_secs_f64());
        match self.state().pending_requests.remove(&id) {
            Some(PendingRequest { sent: false, .. }) => LinkError::NotSent(why),
            _ => LinkError::Lost(why),
        }
    }

    async fn run<E: Env>(
        self: Arc<Self>,
        env: E,
        identity: Identity,
        lane: Lane,
        mut frames: mpsc::Receiver<(u64, Frame)>,
        mut resets: mpsc::Receiver<()>,
    ) {
        while !self.close_signal.is_closed() {
            let purpose = Purpose::Node(NodeStream {});
            let opening = open_stream::<E>(&env, &identity, self.peer, purpose, lane);
            let obstacle = match peer_timeout(&env, self.peer, CONNECT_TIMEOUT, opening).await {
                Some(Ok(stream)) => Obstacle::other(self.run_stream::<E>(stream, &mut frames, &mut resets).await),
                Some(Err(error)) => error.into(),
                None => Obstacle::new(Cause::Silent, format!("no connection within {CONNECT_TIMEOUT:?}")),
            };
            self.record_disconnect(obstacle);
            sleep::<E>(RECONNECT_PAUSE).await;
        }
    }

    async fn run_stream<E: Env>(
        &self,
        (tx, rx): Duplex<E::Net>,
        frames: &mut mpsc::Receiver<(u64, Frame)>,
        resets: &mut mpsc::Receiver<()>,
    ) -> String {
        while resets.try_recv().is_ok() {}
        self.state().down_reason = None;
        tracing::debug!(peer = %self.peer, "link to peer is up");
        tokio::select! {
            biased;
            why = self.read_answers(rx) => why,
            why = self.write_requests(tx, frames) => why,
            _ = resets.recv() => "the peer did not answer".into(),
            _ = self.close_signal.acquire() => "the peer is no longer a member".into(),
        }
    }

    async fn read_answers(&self, mut rx: impl FrameRx) -> String {
        loop {
            let frame = match rx.recv().await {
                Ok(Some(frame)) => frame,
                Ok(None) => return "the peer closed the stream".into(),
                Err(error) => return error.to_string(),
            };
            let Ok(NodeResponse { id, response: Some(response) }) = NodeResponse::decode(frame) else {
                return "a response of the peer cannot be decoded".into();
            };
            if let Some(waiting) = self.state().pending_requests.remove(&id) {
                drop(waiting.answer.send(Ok(response)));
            }
        }
    }

    async fn write_requests(&self, mut tx: impl FrameTx, frames: &mut mpsc::Receiver<(u64, Frame)>) -> String {
        while let Some((id, frame)) = frames.recv().await {
            match self.state().pending_requests.get_mut(&id) {
                Some(waiting) => waiting.sent = true,
                None => continue,
            }
            if let Err(error) = frame.send(&mut tx).await {
                return error.to_string();
            }
        }
        "the node is stopping".into()
    }

    fn record_disconnect(&self, obstacle: Obstacle) {
        let why = obstacle.text.as_str();
        let mut state = self.state();
        if state.down_reason.is_none() {
            tracing::info!(peer = %self.peer, why, "link to peer is down");
        }
        state.down_reason = Some(Obstacle::new(obstacle.cause, format!("{}: {why}", self.name)));
        for (_, waiting) in std::mem::take(&mut state.pending_requests) {
            let error = if waiting.sent { LinkError::Lost(why.into()) } else { LinkError::NotSent(why.into()) };
            drop(waiting.answer.send(Err(error)));
        }
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock()
    }
}

/// Answers the requests of peers.
pub trait Responder: Clone + Send + Sync + 'static {
    /// Answers one request.
    fn answer(&self, peer: NodeId, request: Request) -> impl Future<Output = Response> + Send;
}

/// Serves a stream that `peer` opened, until it ends. Requests are first polled in order of arrival, so that
/// forwarded batches of one shard are proposed in that order.
pub async fn serve<E: Env>(peer: NodeId, (tx, rx): Duplex<E::Net>, answer: impl Responder) {
    let (requests_tx, requests) = mpsc::channel(64);
    let (responses_tx, responses) = mpsc::channel(64);
    let why = tokio::select! {
        biased;
        why = read_requests::<E>(rx, requests_tx) => why,
        why = write_responses::<E>(tx, responses) => why,
        why = answer_requests(peer, answer, requests, responses_tx) => why,
    };
    tracing::debug!(%peer, why, "stream of peer ended");
}

async fn read_requests<E: Env>(mut rx: <E::Net as Net>::Rx, requests: mpsc::Sender<NodeRequest>) -> String {
    loop {
        let frame = match rx.recv().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return "closed by the peer".into(),
            Err(error) => return error.to_string(),
        };
        let Ok(request) = NodeRequest::decode(frame) else { return "a request cannot be decoded".into() };
        if requests.send(request).await.is_err() {
            return "stopped".into();
        }
    }
}

async fn write_responses<E: Env>(mut tx: <E::Net as Net>::Tx, mut responses: mpsc::Receiver<NodeResponse>) -> String {
    while let Some(response) = responses.recv().await {
        let is_status = matches!(response.response, Some(Response::Exchange(_)));
        let frame = Frame { bytes: response.encode_to_vec().into(), is_status };
        if let Err(error) = frame.send(&mut tx).await {
            return error.to_string();
        }
    }
    "stopped".into()
}

async fn answer_requests(
    peer: NodeId,
    answer: impl Responder,
    mut requests: mpsc::Receiver<NodeRequest>,
    responses: mpsc::Sender<NodeResponse>,
) -> String {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(response) = running.next(), if !running.is_empty() => {
                if responses.send(response).await.is_err() {
                    return "stopped".into();
                }
            }
            request = requests.recv(), if running.len() < CONCURRENT_REQUESTS_MAX => {
                let Some(NodeRequest { id, request: Some(request) }) = request else {
                    return "a request is empty".into();
                };
                let answer = answer.clone();
                running.push(async move { NodeResponse { id, response: Some(answer.answer(peer, request).await) } });
            }
        }
    }
}
