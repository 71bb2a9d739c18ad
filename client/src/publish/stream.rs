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
use crate::transport::link::CallWatchdog;
use crate::transport::nodes::Node;
use crate::transport::signin::Authorization;

/// Timeout for opening a stream at a nearby node. A node opens it without asking other nodes, so one that takes longer
/// is stuck.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// What a publish stream reports for one request.
pub(super) enum StreamReply {
    /// The node's answer to the request with this tag.
    Response(u64, PublishResponse),
    /// The stream broke before the answer.
    Broken(Error),
}

/// The publish stream to one node. All publishers of a client share it.
#[derive(Clone)]
pub(super) struct PublishStream {
    pub node: Arc<str>,
    /// The number of the client's sign-in whose token opened the stream. It shows whether the token has been replaced
    /// since.
    pub generation: u64,
    /// The time after which publishers should switch to a stream with a fresh token, because nodes check the token with
    /// each request.
    pub renew_at: Duration,
    pub watch: CallWatchdog,
    /// The requests to write to the stream. Each publisher's limit on unanswered messages bounds their number.
    requests: mpsc::UnboundedSender<PublishRequest>,
    routes: Arc<Mutex<ReplyRoutes>>,
    /// Dropped with the last clone, which makes the reading task close the stream even if the node sends nothing.
    _keep_open: mpsc::Sender<()>,
}

#[derive(Default)]
struct ReplyRoutes {
    last_tag: u64,
    waiting: BTreeMap<u64, mpsc::UnboundedSender<StreamReply>>,
    broken: Option<Error>,
    abandoned: bool,
}

type StreamSlot = Arc<tokio::sync::Mutex<Option<PublishStream>>>;

/// The publish streams of a client, one per node.
#[derive(Default)]
pub(crate) struct PublishStreams {
    slots: Mutex<BTreeMap<Arc<str>, StreamSlot>>,
}

impl PublishStreams {
    /// Returns whether the client has never opened a stream.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.lock().is_empty()
    }

    /// Returns the stream to a node if one is open and usable, without waiting.
    pub(super) fn usable_stream_to(&self, address: &Arc<str>) -> Option<PublishStream> {
        self.slot(address).try_lock().ok()?.clone().filter(PublishStream::is_usable)
    }

    fn slot(&self, address: &Arc<str>) -> StreamSlot {
        let mut slots = self.slots.lock();
        slots.entry(address.clone()).or_default().clone()
    }
}

impl PublishStream {
    /// Sends a request and returns its tag. The node's answer, or the stream's error, is sent to `reply`.
    pub fn submit(
        &self,
        mut request: PublishRequest,
        reply: &mpsc::UnboundedSender<StreamReply>,
    ) -> Result<u64, Error> {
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

    /// Marks the stream as unresponsive, so that publishers open another one. Those with requests in flight may go on
    /// waiting for their answers.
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

fn lock(routes: &Mutex<ReplyRoutes>) -> MutexGuard<'_, ReplyRoutes> {
    routes.lock()
}

impl Core {
    pub(super) fn publish_streams(&self) -> Arc<PublishStreams> {
        self.shared()
    }

    /// Returns the publish stream to a node, and opens one if none is usable. An error comes with the number of the
    /// sign-in whose token was used, so that the caller can tell whether that token has been replaced since.
    pub(super) fn publish_stream<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Result<PublishStream, (u64, Error)>> {
        Box::pin(async move {
            let slot = self.publish_streams().slot(&node.address);
            let mut slot = slot.lock().await;
            let authorization = self.authorization(node).await.map_err(|error| (0, error))?;
            let usable = |stream: &&PublishStream| stream.is_usable() && stream.generation == authorization.generation;
            if let Some(stream) = slot.as_ref().filter(usable) {
                return Ok(stream.clone());
            }
            *slot = None;
            let stream = self.open_publish_stream(node, authorization).await?;
            *slot = Some(stream.clone());
            Ok(stream)
        })
    }

    async fn open_publish_stream(
        &self,
        node: &Node,
        authorization: Authorization,
    ) -> Result<PublishStream, (u64, Error)> {
        let (generation, renew_at) = (authorization.generation, authorization.renew_at);
        let (requests, mut outgoing) = mpsc::unbounded_channel();
        let outgoing = stream::poll_fn(move |context| outgoing.poll_recv(context));
        let watch = node.link.watch();
        let rpc = Rpc::new(&watch, authorization);
        let request = rpc.request(outgoing);
        let mut client = MessageServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
        let opening: CallFuture<_> = Box::pin(async move { client.publish_stream(request).await });
        let opened = watch.until_silent(&self.platform, self.config.answer_timeout.min(OPEN_TIMEOUT), opening).await;
        let answers = match opened {
            Some(Ok(answer)) => answer.into_inner(),
            Some(Err(status)) => return Err((generation, status.into())),
            None => return Err((generation, Error::unreachable(&node.address, &"no answer to the publish stream"))),
        };
        let routes = Arc::<Mutex<ReplyRoutes>>::default();
        let (used, unused) = mpsc::channel(1);
        self.platform.spawn_io(Box::pin(route_answers(answers, routes.clone(), unused)));
        Ok(PublishStream {
            node: node.address.clone(),
            generation,
            renew_at,
            watch,
            requests,
            routes,
            _keep_open: used,
        })
    }
}

/// Routes each answer to its publisher. When the stream ends, all publishers that still wait get the error.
async fn route_answers(
    mut answers: Streaming<PublishResponse>,
    routes: Arc<Mutex<ReplyRoutes>>,
    mut unused: mpsc::Receiver<()>,
) {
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
                    let _ = reply.send(StreamReply::Response(tag, response));
                }
            }
            Ok(None) => break Error::outcome_unknown("the node has closed the publish stream"),
            Err(status) => break Error::from_status(&status),
        }
    };
    tracing::debug!(code = %error.code, "publish stream ended");
    let mut routes = lock(&routes);
    routes.broken = Some(error.clone());
    for reply in std::mem::take(&mut routes.waiting).into_values() {
        let _ = reply.send(StreamReply::Broken(error.clone()));
    }
}
