//! The publish stream to a node, shared by all publishers of a client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tonic::Streaming;
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::v1::message_service_client::MessageServiceClient;
use unibus_proto::v1::{PublishRequest, PublishResponse};

use crate::Error;
use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::link::Watch;
use crate::transport::nodes::Node;
use crate::transport::platform::Platform;
use crate::transport::signin::Authorization;

/// Time limit for opening a stream at a near node. It does so without asking others, so a slower one hangs.
const OPEN_PATIENCE: Duration = Duration::from_secs(1);

/// The result of a request.
pub(super) enum LaneReply {
    /// The node's answer to the request with this tag.
    Response(u64, PublishResponse),
    /// The stream broke before the answer.
    Broken(Error),
}

/// An open stream.
#[derive(Clone)]
pub(super) struct Lane {
    pub node: Arc<str>,
    /// The sign-in under which it was opened.
    pub generation: u64,
    /// Time from which on a stream with a fresh token should be used, as nodes check the token with each request.
    pub renew_at: Duration,
    pub watch: Watch,
    /// Bounded by the windows of the publishers.
    requests: mpsc::UnboundedSender<PublishRequest>,
    routes: Arc<Mutex<Routes>>,
    /// Once all publishers have dropped the stream, its reader closes it, even if the node sends nothing.
    _used: mpsc::Sender<()>,
}

#[derive(Default)]
struct Routes {
    last_tag: u64,
    waiting: BTreeMap<u64, mpsc::UnboundedSender<LaneReply>>,
    broken: Option<Error>,
    abandoned: bool,
}

type Slot = Arc<tokio::sync::Mutex<Option<Lane>>>;

/// The streams of a client, one per node.
#[derive(Default)]
pub(crate) struct Lanes {
    slots: Mutex<BTreeMap<Arc<str>, Slot>>,
}

impl Lanes {
    /// Returns whether the client has never opened a stream.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.lock().is_empty()
    }

    /// The open stream to a node.
    pub(super) fn open_to(&self, address: &Arc<str>) -> Option<Lane> {
        self.slot(address).try_lock().ok()?.clone().filter(Lane::is_usable)
    }

    fn slot(&self, address: &Arc<str>) -> Slot {
        let mut slots = self.slots.lock();
        slots.entry(address.clone()).or_default().clone()
    }
}

impl Lane {
    /// Sends a request; its answer, or the error of the stream, is sent to `reply`.
    pub fn submit(&self, mut request: PublishRequest, reply: &mpsc::UnboundedSender<LaneReply>) -> Result<u64, Error> {
        let mut routes = lock(&self.routes);
        if let Some(error) = &routes.broken {
            return Err(error.clone());
        }
        routes.last_tag += 1;
        let tag = routes.last_tag;
        request.request = tag;
        routes.waiting.insert(tag, reply.clone());
        // If the stream has ended, its reader is about to tell everybody who waits.
        let _ = self.requests.send(request);
        Ok(tag)
    }

    /// Makes later publishers open another stream; those that wait for answers on this one may go on waiting.
    pub fn abandon(&self) {
        lock(&self.routes).abandoned = true;
    }

    /// Returns whether a publisher found that the node does not answer.
    pub fn is_abandoned(&self) -> bool {
        lock(&self.routes).abandoned
    }

    fn is_usable(&self) -> bool {
        let routes = lock(&self.routes);
        routes.broken.is_none() && !routes.abandoned
    }
}

fn lock(routes: &Mutex<Routes>) -> MutexGuard<'_, Routes> {
    routes.lock()
}

impl<P: Platform> Core<P> {
    pub(super) fn lanes(&self) -> Arc<Lanes> {
        self.shared()
    }

    /// The stream to a node, opened if there is none. An error comes with the sign-in that it used.
    pub(super) fn lane<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Result<Lane, (u64, Error)>> {
        Box::pin(async move {
            let slot = self.lanes().slot(&node.address);
            let mut slot = slot.lock().await;
            let authorization = self.authorization(node).await.map_err(|error| (0, error))?;
            let usable = |lane: &&Lane| lane.is_usable() && lane.generation == authorization.generation;
            if let Some(lane) = slot.as_ref().filter(usable) {
                return Ok(lane.clone());
            }
            *slot = None;
            let lane = self.open_lane(node, authorization).await?;
            *slot = Some(lane.clone());
            Ok(lane)
        })
    }

    async fn open_lane(&self, node: &Node, authorization: Authorization) -> Result<Lane, (u64, Error)> {
        let (generation, renew_at) = (authorization.generation, authorization.renew_at);
        let (requests, mut outgoing) = mpsc::unbounded_channel();
        let outgoing = stream::poll_fn(move |context| outgoing.poll_recv(context));
        let watch = node.link.watch();
        let rpc = Rpc::new(&watch, authorization);
        let request = rpc.request(outgoing);
        let mut client = MessageServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
        let opening: CallFuture<_> = Box::pin(async move { client.publish_stream(request).await });
        let opened = watch.until_silent(&self.platform, self.config.answer_timeout.min(OPEN_PATIENCE), opening).await;
        let answers = match opened {
            Some(Ok(answer)) => answer.into_inner(),
            Some(Err(status)) => return Err((generation, status.into())),
            None => return Err((generation, Error::unreachable(&node.address, &"no answer to the publish stream"))),
        };
        let routes = Arc::<Mutex<Routes>>::default();
        let (used, unused) = mpsc::channel(1);
        self.platform.spawn_io(Box::pin(read(answers, routes.clone(), unused)));
        Ok(Lane { node: node.address.clone(), generation, renew_at, watch, requests, routes, _used: used })
    }
}

/// Routes each answer to its publisher, and the end of the stream to all that wait.
async fn read(mut answers: Streaming<PublishResponse>, routes: Arc<Mutex<Routes>>, mut unused: mpsc::Receiver<()>) {
    let error = loop {
        let answer = tokio::select! {
            biased;
            answer = answers.message() => answer,
            _ = unused.recv() => return,
        };
        match answer {
            Ok(Some(response)) => {
                let tag = response.request;
                if let Some(reply) = lock(&routes).waiting.remove(&tag) {
                    // A publisher that moved to another stream no longer wants it.
                    let _ = reply.send(LaneReply::Response(tag, response));
                }
            }
            Ok(None) => break Error::lost("the node has closed the publish stream"),
            Err(status) => break Error::from_status(&status),
        }
    };
    tracing::debug!(code = %error.code, "publish stream ended");
    let mut routes = lock(&routes);
    routes.broken = Some(error.clone());
    for reply in std::mem::take(&mut routes.waiting).into_values() {
        let _ = reply.send(LaneReply::Broken(error.clone()));
    }
}
