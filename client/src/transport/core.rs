//! The state that all handles of a client share, and the steps of every unary call: pick a node, sign in, try, judge
//! the error by its code, try the next node.

use std::any::Any;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tonic::{Code, Request, Response, Status};
use unibus_proto::code::Outcome;
use unibus_proto::files::Identity;
use unibus_proto::id::{ClusterId, DeviceId, GroupId};
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::{ActorProof, GetTopologyRequest, GetTopologyResponse};

use crate::transport::config::ClientConfig;
use crate::transport::event::Events;
use crate::transport::failover::{Deadline, Failover};
use crate::transport::hedge::Attempted;
use crate::transport::link::{Link, Watch, until};
use crate::transport::nodes::{Node, NodeBook, Target};
use crate::transport::platform::{Channel, Platform, random, timeout};
use crate::transport::retries;
use crate::transport::signin::{Authorization, Tokens};
use crate::transport::singletons::Singletons;
use crate::transport::trace;
use crate::transport::vitals::Vitals;
use crate::{ClientEvent, Error, ErrorCode};

/// Time without a byte of the answer after which a read is also sent to another node. A read takes a node one or two
/// round trips to its peers, of at most 300 ms each.
const READ_HEDGE: Duration = Duration::from_secs(1);

/// Least time for an attempt, even if less is left of the call's time.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// The state that all handles of a client share.
pub(crate) struct Core<P: Platform> {
    pub platform: P,
    pub config: ClientConfig,
    pub identity: Identity,
    pub cluster: OnceLock<ClusterId>,
    /// The proof that accompanies each event that this device signs. Cached, as it is constant and costs as much as
    /// signing the event.
    pub proof: OnceLock<(DeviceId, ActorProof)>,
    pub tokens: Tokens,
    pub events: Events,
    pub vitals: Vitals,
    /// A handle for background tasks, which must not keep a dropped client alive.
    pub(super) weak: Weak<Self>,
    /// The state of the layers above: one value of each type.
    shared: Singletons,
    /// The version of the caller's device list, with the time at which it was read.
    pub list_version: Mutex<Option<(Duration, u64)>>,
    nodes: Mutex<NodeBook>,
    /// The last time that a node stated, and when it did.
    told: Mutex<Option<(Duration, u64)>>,
}

/// The kind of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Changes nothing, and is not repeated if it fails.
    Probe,
    /// Changes state.
    Change,
    /// Changes nothing: while a node is silent, another one is asked as well.
    Read,
    /// Waits for an event, on a connection where it holds up no other call.
    Wait,
    /// Needs no sign-in, and carries no token.
    Anonymous,
}

/// The future answer to one attempt. Boxed, as the compiler cannot see through the generic one.
pub(crate) type CallFuture<T> = BoxFuture<'static, Result<Response<T>, Status>>;
/// The answer of any call.
type Untyped = Box<dyn Any + Send>;
type Attempt<'a> = dyn Fn(Rpc) -> CallFuture<Untyped> + Send + Sync + 'a;

/// One attempt's connection and token.
pub(crate) struct Rpc {
    pub channel: Channel,
    pub watch: Watch,
    pub authorization: Authorization,
}

impl Rpc {
    pub fn new(watch: &Watch, authorization: Authorization) -> Self {
        Self { channel: watch.channel(), watch: watch.clone(), authorization }
    }

    /// A request that carries the token, and the trace of the caller.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", self.authorization.value.clone());
        if let Some(traceparent) = trace::current().and_then(|text| text.parse().ok()) {
            request.metadata_mut().insert("traceparent", traceparent);
        }
        request
    }
}

impl<P: Platform> Core<P> {
    pub fn new(platform: P, config: ClientConfig, identity: Identity) -> Arc<Self> {
        let nodes = NodeBook::new(&config.nodes, u64::from_le_bytes(random(&platform)));
        let cluster = config.cluster_id.map_or_else(OnceLock::new, OnceLock::from);
        Arc::new_cyclic(|weak| Self {
            weak: weak.clone(),
            platform: platform.for_client(),
            config,
            identity,
            cluster,
            proof: OnceLock::new(),
            tokens: Tokens::default(),
            events: Events::default(),
            vitals: Vitals::default(),
            shared: Singletons::default(),
            list_version: Mutex::default(),
            nodes: Mutex::new(nodes),
            told: Mutex::default(),
        })
    }

    /// Returns the value of type `T` that all handles of the client share, and creates it on first use.
    pub fn shared<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.shared.get()
    }

    pub fn nodes(&self) -> MutexGuard<'_, NodeBook> {
        self.nodes.lock()
    }

    /// Records the time that a node stated, in milliseconds since the Unix epoch.
    pub fn note_cluster_ms(&self, ms: u64) {
        *self.told.lock() = Some((self.platform.now(), ms));
    }

    /// The time that this device signs: that of its own clock, in milliseconds since the Unix epoch.
    pub fn signing_ms(&self) -> u64 {
        if unibus_machine::mutants::is("node-time-signed") {
            return self.cluster_ms();
        }
        self.platform.wall_ms()
    }

    /// The time by the nodes' clocks, for values that the nodes compare with them. Known from the first sign-in on. A node
    /// can state any time, so nothing that other devices trust may rest on it.
    pub fn cluster_ms(&self) -> u64 {
        let told = *self.told.lock();
        let since = |at: Duration| self.platform.now().saturating_sub(at).as_millis() as u64;
        told.map_or_else(|| self.platform.wall_ms(), |(at, ms)| ms.saturating_add(since(at)))
    }

    /// The cluster's id; known from the first sign-in on.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster.get().copied().unwrap_or_default()
    }

    /// The configured pin, or else the preferred target.
    pub fn target(&self, preferred: Target) -> Target {
        self.config.pin.clone().map_or(preferred, Target::Only)
    }

    /// The preferred target of calls about a group: its leader.
    pub fn leader_target(&self, group: GroupId) -> Target {
        let leader = self.nodes().leader(group);
        self.target(leader.map_or(Target::Any, Target::Prefer))
    }

    /// A node for `target`. A name is looked up in the topology, which any node knows.
    pub fn node<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Node, Error>> {
        Box::pin(async move {
            if matches!(target, Target::Only(name) if !name.contains(':')) && !self.nodes().learnt() {
                self.read(&Target::Any, topology).await.map(|topology| self.nodes().learn(&topology))?;
            }
            self.nodes().pick(&self.platform, target)
        })
    }

    /// Reads the topology from any node.
    pub async fn refresh_topology(&self) -> Result<GetTopologyResponse, Error> {
        let topology = self.read(&self.target(Target::Any), topology).await?;
        self.nodes().learn(&topology);
        Ok(topology)
    }

    /// Makes a call at any working node, and repeats it until it has a final answer or its time ends. Every call of
    /// the API is safe to repeat.
    pub fn call<'a, T: Send + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience, target, Kind::Change, attempt)
    }

    /// Makes a call without signing in. `attempt` must not use [`Rpc::request`].
    pub fn call_anonymously<'a, T: Send + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience, target, Kind::Anonymous, attempt)
    }

    /// Makes a call that waits for an event.
    pub fn wait<'a, T: Send + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience, target, Kind::Wait, attempt)
    }

    /// Makes a call that changes nothing: while a node is silent, another one is asked as well.
    pub fn read<'a, T: Send + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience, target, Kind::Read, attempt)
    }

    /// Like [`read`](Self::read), with a time limit of its own, at most the client's.
    pub fn read_within<'a, T: Send + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience.min(patience), target, Kind::Read, attempt)
    }

    /// Makes a call with a time limit of its own, at most the client's.
    pub fn call_within<'a, T: Send + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience.min(patience), target, Kind::Change, attempt)
    }

    /// Makes a call that changes nothing, with a time limit of its own and without retries.
    pub fn probe<'a, T: Send + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.typed(self.config.patience.min(patience), target, Kind::Probe, attempt)
    }

    /// The end of the retries of a step that begins now, and has a time limit of its own if that is below the client's.
    pub fn end_of_patience(&self, patience: Duration) -> Duration {
        if patience < self.config.patience { self.platform.now() + patience } else { Duration::MAX }
    }

    /// Makes a call whose machinery is compiled once for all types of answers.
    fn typed<'a, T: Send + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        kind: Kind,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        let untyped = move |rpc| -> CallFuture<Untyped> {
            let answer = attempt(rpc);
            Box::pin(async move { Ok(answer.await?.map(|answer| Box::new(answer) as Untyped)) })
        };
        Box::pin(async move {
            let answer = self.call_until_final(patience, target, kind, &untyped).await?;
            Ok(*answer.downcast().expect("the type that the attempt answers with"))
        })
    }

    async fn call_until_final(
        &self,
        patience: Duration,
        target: &Target,
        kind: Kind,
        attempt: &Attempt<'_>,
    ) -> Result<Untyped, Error> {
        let called_at = self.platform.now();
        let deadline = &Mutex::new(Deadline::new(called_at + patience));
        let retries_end = retries::end();
        let mut failover = Failover::default();
        let mut lost = false;
        let mut target = target.clone();
        let mut said = None;
        loop {
            let node = retries::until(called_at + patience, self.node(&target)).await?;
            failover.arrive(self, &node.address);
            let begun = self.platform.now();
            let beside = kind == Kind::Read && !matches!(target, Target::Only(_));
            let ask = |node, watch| -> BoxFuture<'_, _> {
                Box::pin(async move { self.attempt(&node, watch, kind, deadline, attempt).await })
            };
            let (node, answer) = self.hedged(node, READ_HEDGE, beside, "the call", ask).await;
            let (generation, error) = match answer {
                Ok(value) => {
                    self.nodes().note_success(&node.address);
                    return Ok(value);
                }
                Err(failed) => failed,
            };
            lost |= error.outcome == Outcome::Unknown;
            if failover.signs_in_anew(self, generation, &error).await {
                continue;
            }
            let pause = failover.pause(&self.platform, &error);
            let now = self.platform.now();
            // A node waits for a leader before it reports that there is none; the next answer would take as long.
            let waits = if error.code == ErrorCode::NoLeader { now - begun } else { Duration::ZERO };
            let is_over = now + pause + waits > deadline.lock().at().min(retries_end);
            if kind == Kind::Probe || !error.is_transient() || is_over {
                if error.is_transient() || error.refuses_credentials_of(self.identity.handle.as_str()) {
                    self.vitals.suspect_outage();
                }
                let error = if said.is_some() { error.or_said(said).after_retries(now - called_at) } else { error };
                return Err(match kind {
                    // A read changes nothing, whatever became of its answer.
                    Kind::Read | Kind::Probe => error.without_effect(),
                    _ if lost => error.after_lost_attempt(),
                    _ => error,
                });
            }
            failover.leave(self, &node.address, &error);
            said = Some(error.clone().or_said(said));
            if let (Some(leader), Target::Any | Target::Prefer(_)) = (error.leader, &target) {
                target = Target::Prefer(leader);
            }
            self.events.emit(ClientEvent::Retrying { why: error, after: pause });
            self.platform.sleep(pause).await;
        }
    }

    async fn attempt(
        &self,
        node: &Node,
        watch: Watch,
        kind: Kind,
        deadline: &Mutex<Deadline>,
        attempt: &Attempt<'_>,
    ) -> Attempted<Untyped> {
        let begun = self.platform.now();
        let gives_up = deadline.lock().at().max(begun + ATTEMPT_MIN);
        let signed_in = match kind {
            Kind::Anonymous => Some(Ok(Authorization::none())),
            _ => timeout(&self.platform, gives_up - begun, self.authorization(node)).await,
        };
        let authorization =
            signed_in.unwrap_or_else(|| Err(silent(node, "the sign-in"))).map_err(|error| (0, error))?;
        let generation = authorization.generation;

        let seat = (kind == Kind::Wait).then(|| self.nodes().seat(&self.platform, node));
        let watch = seat.as_ref().map_or(watch, |seat| seat.link.watch());
        watch.restart();
        let sent_at = self.platform.now();
        let gives_up = gives_up.max(sent_at + ATTEMPT_MIN);
        let limit = self.silence_limit(&node.link);
        let ends = || watch.silent_at(sent_at, limit).min(watch.postponed(gives_up, sent_at, limit));
        let answer = until(&self.platform, ends, attempt(Rpc::new(&watch, authorization))).await;
        deadline.lock().note_attempt(sent_at, &watch);

        match answer {
            Some(answer) => answer.map(Response::into_inner).map_err(|status| (generation, status.into())),
            None => {
                if self.platform.now() >= watch.silent_at(sent_at, limit) {
                    self.note_silence(&node.address);
                }
                let waited = (self.platform.now() - begun).as_secs_f64();
                let message = format_args!("node {} has not answered within {waited:.1} s", node.label);
                Err((generation, Error::lost(message)))
            }
        }
    }

    /// The silence after which a call fails. Older nodes are silent while they work, and get more time.
    pub fn silence_limit(&self, link: &Link) -> Duration {
        let ClientConfig { attempt_timeout, answer_timeout, .. } = self.config;
        if link.reports_progress() { attempt_timeout.min(answer_timeout) } else { attempt_timeout }
    }

    /// Avoids a node that has timed out, as each further attempt there would cost another timeout.
    pub fn note_silence(&self, address: &str) {
        self.vitals.suspect_outage();
        let mut nodes = self.nodes();
        nodes.avoid(address, self.platform.now());
        nodes.drop_silent_links(address, self.config.answer_timeout);
    }

    /// Avoids a node for a while after an error that other nodes may not have.
    pub fn note_failure(&self, address: &str, error: &Error) {
        if error.code == ErrorCode::Draining {
            self.nodes().avoid(address, self.platform.now());
        }
        match error.code {
            // Every other node would give the same answer.
            ErrorCode::RateLimited | ErrorCode::DiskFull => {}
            // This is no outage, but it can last: the node may be behind its leaders.
            ErrorCode::Overloaded => self.nodes().note_failure(address, self.platform.now()),
            _ if error.is_transient() && error.leader.is_none() => {
                self.vitals.suspect_outage();
                self.nodes().note_failure(address, self.platform.now());
            }
            _ => {}
        }
    }
}

/// The error for a node that accepts connections and does not answer.
pub(crate) fn silent(node: &Node, step: &str) -> Error {
    Error::unreachable(&node.label.to_string(), &format_args!("no answer to {step}"))
}

/// Turns the refusal of a node that lacks the service into `None`. That of the oldest nodes looks like a lost answer.
pub(crate) fn if_known<T>(answer: Result<Response<T>, Status>) -> Result<Response<Option<T>>, Status> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        answer => Ok(answer?.map(Some)),
    }
}

pub(crate) fn topology(rpc: Rpc) -> CallFuture<GetTopologyResponse> {
    let request = rpc.request(GetTopologyRequest {});
    Box::pin(async move { ClusterServiceClient::new(rpc.channel).get_topology(request).await })
}

/// Defines the method of `Core` that makes one kind of unary call; `read` marks calls that change nothing, `wait`
/// those that wait for an event.
macro_rules! unary {
    (read $($call:tt)*) => { $crate::transport::core::unary!(@ read, $($call)*); };
    (wait $($call:tt)*) => { $crate::transport::core::unary!(@ wait, $($call)*); };
    ($name:ident, $($call:tt)*) => { $crate::transport::core::unary!(@ call, $name, $($call)*); };
    (@ $way:ident, $name:ident, $client:ident, $method:ident, $request:ty, $response:ty $(,)?) => {
        impl<P: $crate::Platform> $crate::transport::core::Core<P> {
            pub(crate) async fn $name(
                &self,
                target: &$crate::transport::nodes::Target,
                message: $request,
            ) -> Result<$response, $crate::Error> {
                let attempt = |rpc: $crate::transport::core::Rpc| {
                    let request = rpc.request(message.clone());
                    let client = $client::new(rpc.channel);
                    let mut client = client.max_decoding_message_size(unibus_proto::limits::DECODE_BYTES_MAX);
                    let answer: $crate::transport::core::CallFuture<_> = Box::pin(async move { client.$method(request).await });
                    answer
                };
                self.$way(target, attempt).await
            }
        }
    };
}
pub(crate) use unary;
