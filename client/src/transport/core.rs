//! The state that all handles of a client share, and the retry loop of every unary call: pick a node, sign in, send the
//! request, and try the next node if the error's code allows it.

use std::any::Any;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tonic::{Request, Response, Status};
use unibus_host::files::{Identity, Root};
use unibus_host::warning::Warning;
use unibus_proto::code::Outcome;
use unibus_proto::id::{ClusterId, DeviceId, GroupId};
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::{ActorProof, GetTopologyRequest, GetTopologyResponse};

use crate::transport::config::ClientConfig;
use crate::transport::event::EventBroadcaster;
use crate::transport::failover::{Deadline, Failover};
use crate::transport::hedge::AttemptResult;
use crate::transport::journal::JournalChoice;
use crate::transport::known_ends::KnownEnds;
use crate::transport::link::{CallWatchdog, Link, run_until_deadline};
use crate::transport::nodes::{Node, NodeDirectory, Target};
use crate::transport::platform::{Channel, SharedPlatform, random, timeout};
use crate::transport::retries;
use crate::transport::signin::{Authorization, TokenCache};
use crate::transport::singletons::Singletons;
use crate::transport::trace;
use crate::transport::vitals::ClientHealth;
use crate::transport::warnings::Warnings;
use crate::{ClientEvent, Error, ErrorCode};

/// A read is also sent to another node if no byte of the answer arrives within this time. A read takes a node one or
/// two round trips to its peers, of at most 300 ms each.
const READ_HEDGE_DELAY: Duration = Duration::from_secs(1);

/// The minimum time that an attempt gets, even if less remains until the call's deadline.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(100);

/// The state that all handles of a client share.
pub(crate) struct Core {
    pub platform: SharedPlatform,
    pub config: ClientConfig,
    pub identity: Identity,
    pub cluster: OnceLock<ClusterId>,
    /// The root of trust: that of the identity, or else the one that the client has adopted.
    pub root: OnceLock<Root>,
    /// This device's id, and the proof of identity that accompanies each event that it signs. The proof is cached,
    /// because it never changes and costs as much as signing an event.
    pub proof: OnceLock<(DeviceId, ActorProof)>,
    pub tokens: TokenCache,
    pub events: EventBroadcaster,
    pub vitals: ClientHealth,
    /// A weak reference to this value, for background tasks, which must not keep a dropped client alive.
    pub(super) weak: Weak<Self>,
    /// State that higher layers of the SDK attach to the client, at most one value of each type.
    shared: Singletons,
    pub ends: Mutex<KnownEnds>,
    pub journal: Mutex<JournalChoice>,
    /// The cluster's history at the last sign-in: the time of its last restore, or 0.
    pub history: AtomicU64,
    /// Announces each new value of `history`.
    pub restores: EventBroadcaster<u64>,
    nodes: Mutex<NodeDirectory>,
    /// The last wall-clock time that a node reported: the monotonic time of the report, and milliseconds since the Unix
    /// epoch.
    reported_time: Mutex<Option<(Duration, u64)>>,
}

/// The kind of a call, which determines how it is sent and retried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A call that changes nothing, and is not retried.
    Probe,
    /// A call that changes state.
    Change,
    /// A call that changes nothing, so it is also sent to another node while the first is silent.
    Read,
    /// A long poll or a stream. It reserves one of a connection's limited places for streams, so that it does not hold
    /// up other calls.
    Wait,
    /// A call that needs no sign-in, and carries no token.
    Anonymous,
}

/// The future of one attempt's response. It is boxed, because the compiler cannot infer the bounds of a generic future
/// here.
pub(crate) type CallFuture<T> = BoxFuture<'static, Result<Response<T>, Status>>;
/// A response whose type is erased, so that the retry loop is compiled only once.
pub(super) type UntypedResponse = Box<dyn Any + Send + Sync>;
type AttemptFn<'a> = dyn Fn(Rpc) -> CallFuture<UntypedResponse> + Send + Sync + 'a;

/// The connection and the sign-in token for one attempt of a call.
pub(crate) struct Rpc {
    pub channel: Channel,
    pub watch: CallWatchdog,
    pub authorization: Authorization,
}

impl Rpc {
    pub fn new(watch: &CallWatchdog, authorization: Authorization) -> Self {
        Self { channel: watch.channel(), watch: watch.clone(), authorization }
    }

    /// Wraps `message` in a request that carries the sign-in token and the caller's `traceparent`.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", self.authorization.value.clone());
        if let Some(traceparent) = trace::current().and_then(|text| text.parse().ok()) {
            request.metadata_mut().insert("traceparent", traceparent);
        }
        request
    }
}

impl Core {
    pub fn new(platform: SharedPlatform, config: ClientConfig, identity: Identity) -> Arc<Self> {
        let nodes = NodeDirectory::new(&config.nodes, u64::from_le_bytes(random(&platform)));
        let cluster = config.cluster_id.map_or_else(OnceLock::new, OnceLock::from);
        Arc::new_cyclic(|weak| Self {
            weak: weak.clone(),
            platform: platform.for_client().unwrap_or(platform),
            config,
            ends: Mutex::new(KnownEnds::new(identity.ended_keys().clone())),
            root: identity.root().map_or_else(OnceLock::new, OnceLock::from),
            identity,
            cluster,
            proof: OnceLock::new(),
            tokens: TokenCache::default(),
            events: EventBroadcaster::default(),
            vitals: ClientHealth::default(),
            shared: Singletons::default(),
            journal: Mutex::default(),
            history: AtomicU64::new(0),
            restores: EventBroadcaster::default(),
            nodes: Mutex::new(nodes),
            reported_time: Mutex::default(),
        })
    }

    /// Returns the value of type `T` that all handles of the client share, and creates it on first use.
    pub fn shared<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.shared.get()
    }

    /// Raises a warning that no result or event carries to the caller.
    pub fn warn(&self, warning: Warning) {
        self.shared::<Warnings>().raise(&warning);
    }

    pub fn nodes(&self) -> MutexGuard<'_, NodeDirectory> {
        self.nodes.lock()
    }

    /// Records the wall-clock time that a node has reported, in milliseconds since the Unix epoch.
    pub fn note_cluster_ms(&self, ms: u64) {
        *self.reported_time.lock() = Some((self.platform.now(), ms));
    }

    /// Returns the time to put into signed documents: that of this machine's clock, in milliseconds since the Unix
    /// epoch.
    pub fn signing_ms(&self) -> u64 {
        if unibus_trust::mutants::is("node-time-signed") {
            return self.cluster_ms();
        }
        self.platform.wall_ms()
    }

    /// Estimates the time on the nodes' clocks, in milliseconds since the Unix epoch, for values that the nodes compare
    /// with their clocks. Before the first sign-in it returns this machine's time. A node can report any time, so
    /// nothing that other devices trust may depend on it.
    pub fn cluster_ms(&self) -> u64 {
        let reported_time = *self.reported_time.lock();
        let since = |at: Duration| self.platform.now().saturating_sub(at).as_millis() as u64;
        reported_time.map_or_else(|| self.platform.wall_ms(), |(at, ms)| ms.saturating_add(since(at)))
    }

    /// Returns the cluster's id. Unless it was configured, it is all zeros before the first sign-in.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster.get().copied().unwrap_or_default()
    }

    /// Chooses where a call is sent: to the one node that the configuration restricts this client to, if any, and
    /// otherwise to `preferred`.
    pub fn target(&self, preferred: Target) -> Target {
        self.config.pin.clone().map_or(preferred, Target::Only)
    }

    /// Returns the target for a call about a Raft group, which prefers the group's last known leader.
    pub fn leader_target(&self, group: GroupId) -> Target {
        let leader = self.nodes().leader(group);
        self.target(leader.map_or(Target::Any, Target::Prefer))
    }

    /// Picks a node for `target`. If the target is a node's name and the topology is not known yet, reads the topology
    /// first.
    pub fn node<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Node, Error>> {
        Box::pin(async move {
            if matches!(target, Target::Only(name) if !name.contains(':')) && !self.nodes().has_topology() {
                self.read(&Target::Any, request_topology)
                    .await
                    .map(|topology| self.nodes().apply_topology(&topology))?;
            }
            self.nodes().pick(&self.platform, target)
        })
    }

    /// Reads the topology from any node.
    pub async fn refresh_topology(&self) -> Result<GetTopologyResponse, Error> {
        let topology = self.read(&self.target(Target::Any), request_topology).await?;
        self.nodes().apply_topology(&topology);
        Ok(topology)
    }

    /// Makes a call without signing in. `attempt` must not use [`Rpc::request`].
    pub fn call_anonymously<'a, T: Send + Sync + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.call_with_retries(self.config.patience, target, CallKind::Anonymous, attempt)
    }

    /// Makes a long-running call, such as a long poll, on a connection where it does not hold up other calls.
    pub fn wait<'a, T: Send + Sync + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.call_with_retries(self.config.patience, target, CallKind::Wait, attempt)
    }

    /// Makes a call that changes nothing. While the first node is silent, the call is also sent to another one.
    pub fn read<'a, T: Send + Sync + 'static>(
        &'a self,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.call_with_retries(self.config.patience, target, CallKind::Read, attempt)
    }

    /// Like [`read`](Self::read), but with the time limit `patience` if that is shorter than the client's.
    pub fn read_within<'a, T: Send + Sync + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.call_with_retries(self.config.patience.min(patience), target, CallKind::Read, attempt)
    }

    /// Makes a call that changes state, and retries it at other nodes until it gets a final answer, or until `patience`
    /// or the client's shorter time limit ends. Every call of the API is safe to repeat.
    pub fn call_within<'a, T: Send + Sync + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.call_with_retries(self.config.patience.min(patience), target, CallKind::Change, attempt)
    }

    /// Makes a call that changes nothing, without retries, and within `patience` or the client's shorter time limit.
    pub fn probe<'a, T: Send + Sync + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        self.call_with_retries(self.config.patience.min(patience), target, CallKind::Probe, attempt)
    }

    /// Returns the monotonic time after which a step that begins now must stop retrying, given its time limit
    /// `patience`. Returns `Duration::MAX`, meaning no additional deadline, unless `patience` is shorter than the
    /// client's own time limit.
    pub fn deadline_for_step(&self, patience: Duration) -> Duration {
        if patience < self.config.patience { self.platform.now() + patience } else { Duration::MAX }
    }

    /// Runs the retry loop for a call. It erases the type of the response meanwhile, so that the loop is compiled only
    /// once.
    fn call_with_retries<'a, T: Send + Sync + 'static>(
        &'a self,
        patience: Duration,
        target: &'a Target,
        kind: CallKind,
        attempt: impl Fn(Rpc) -> CallFuture<T> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        let untyped = move |rpc| -> CallFuture<UntypedResponse> {
            let answer = attempt(rpc);
            Box::pin(async move { Ok(answer.await?.map(|answer| Box::new(answer) as UntypedResponse)) })
        };
        Box::pin(async move {
            let answer = self.call_until_final(patience, target, kind, &untyped).await?;
            Ok(*answer.downcast().expect("the type that the attempt answers with"))
        })
    }

    pub(super) async fn call_until_final(
        &self,
        patience: Duration,
        target: &Target,
        kind: CallKind,
        attempt: &AttemptFn<'_>,
    ) -> Result<UntypedResponse, Error> {
        let called_at = self.platform.now();
        let deadline = &Mutex::new(Deadline::new(called_at + patience));
        let retries_end = retries::deadline();
        let mut failover = Failover::default();
        let mut lost = false;
        let mut target = target.clone();
        let mut said = None;
        loop {
            let node = retries::with_deadline(called_at + patience, self.node(&target)).await?;
            failover.note_node_used(self, &node.address);
            let begun = self.platform.now();
            let may_hedge = kind == CallKind::Read && !matches!(target, Target::Only(_));
            let ask = |node, watch| -> BoxFuture<'_, _> {
                Box::pin(async move { self.run_attempt(&node, watch, kind, deadline, attempt).await })
            };
            let (node, answer) = self.send_hedged(node, READ_HEDGE_DELAY, may_hedge, "the call", ask).await;
            let (generation, error) = match answer {
                Ok(value) => {
                    self.nodes().note_success(&node.address);
                    return Ok(value);
                }
                Err(failed) => failed,
            };
            lost |= error.outcome == Outcome::Unknown;
            if failover.should_sign_in_again(self, generation, &error).await {
                continue;
            }
            let pause = failover.pause(&self.platform, &error);
            let now = self.platform.now();
            // A node waits for a leader before it reports that there is none; the next answer would take as long.
            let waits = if error.code == ErrorCode::NoLeader { now - begun } else { Duration::ZERO };
            let is_over = now + pause + waits > deadline.lock().at().min(retries_end);
            if kind == CallKind::Probe || !error.is_transient() || is_over {
                if error.is_transient() || error.refuses_credentials_of(self.identity.handle.as_str()) {
                    self.vitals.suspect_outage();
                }
                let is_cut_short = error.code == ErrorCode::OutcomeUnknown && now >= deadline.lock().at();
                let error = match said {
                    None => error,
                    Some(_) if is_cut_short => error.cut_short_after(said).after_retries(now - called_at),
                    Some(_) => error.or_earlier_answer(said).after_retries(now - called_at),
                };
                return Err(match kind {
                    // A read changes nothing, whatever became of its answer.
                    CallKind::Read | CallKind::Probe => error.without_effect(),
                    _ if lost => error.after_lost_attempt(),
                    _ => error,
                });
            }
            failover.note_node_failed(self, &node.address, &error);
            said = Some(error.clone().or_earlier_answer(said));
            if let (Some(leader), Target::Any | Target::Prefer(_)) = (error.leader, &target) {
                target = Target::Prefer(leader);
            }
            self.events.emit(ClientEvent::Retrying { why: error, after: pause });
            self.platform.sleep(pause).await;
        }
    }

    async fn run_attempt(
        &self,
        node: &Node,
        watch: CallWatchdog,
        kind: CallKind,
        deadline: &Mutex<Deadline>,
        attempt: &AttemptFn<'_>,
    ) -> AttemptResult<UntypedResponse> {
        let begun = self.platform.now();
        let gives_up = deadline.lock().at().max(begun + ATTEMPT_TIME_MIN);
        let signed_in = match kind {
            CallKind::Anonymous => Some(Ok(Authorization::none())),
            _ => timeout(&self.platform, gives_up - begun, self.authorization(node)).await,
        };
        let authorization =
            signed_in.unwrap_or_else(|| Err(silent_node_error(node, "the sign-in"))).map_err(|error| (0, error))?;
        let generation = authorization.generation;

        let seat = (kind == CallKind::Wait).then(|| self.nodes().reserve_stream(&self.platform, node));
        let watch = seat.as_ref().map_or(watch, |seat| seat.link.watch());
        watch.restart();
        let sent_at = self.platform.now();
        let gives_up = gives_up.max(sent_at + ATTEMPT_TIME_MIN);
        let limit = self.silence_limit(&node.link);
        let ends = || watch.silent_at(sent_at, limit).min(watch.extended_deadline(gives_up, sent_at, limit));
        let answer = run_until_deadline(&self.platform, ends, attempt(Rpc::new(&watch, authorization))).await;
        deadline.lock().note_attempt(sent_at, &watch);

        match answer {
            Some(answer) => answer.map(Response::into_inner).map_err(|status| (generation, status.into())),
            None => {
                if self.platform.now() >= watch.silent_at(sent_at, limit) {
                    self.note_silence(&node.address);
                }
                let waited = (self.platform.now() - begun).as_secs_f64();
                let message = format_args!("node {} has not answered within {waited:.1} s", node.label);
                Err((generation, Error::outcome_unknown(message)))
            }
        }
    }

    /// Returns how long the node on `link` may be silent before a call fails. A connection on which
    /// no progress was reported yet gets more time.
    pub fn silence_limit(&self, link: &Link) -> Duration {
        let ClientConfig { attempt_timeout, answer_timeout, .. } = self.config;
        if link.reports_progress() { attempt_timeout.min(answer_timeout) } else { attempt_timeout }
    }

    /// Records that the node at `address` has timed out, so that calls avoid it for a while. Each further attempt there
    /// would cost another timeout.
    pub fn note_silence(&self, address: &str) {
        self.vitals.suspect_outage();
        let mut nodes = self.nodes();
        nodes.avoid_node(address, self.platform.now());
        nodes.drop_silent_links(address, self.config.answer_timeout);
    }

    /// Records that a call to a node has failed. The node is avoided for a while, unless other nodes would return the
    /// same error.
    pub fn note_failure(&self, address: &str, error: &Error) {
        self.hand_in_if_closed(address, error);
        if error.code == ErrorCode::Draining {
            self.nodes().avoid_node(address, self.platform.now());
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

/// Creates the `UNREACHABLE` error for a node that accepts connections but does not answer `step`.
pub(crate) fn silent_node_error(node: &Node, step: &str) -> Error {
    Error::unreachable(&node.label.to_string(), &format_args!("no answer to {step}"))
}

pub(crate) fn request_topology(rpc: Rpc) -> CallFuture<GetTopologyResponse> {
    let request = rpc.request(GetTopologyRequest {});
    Box::pin(async move { ClusterServiceClient::new(rpc.channel).get_topology(request).await })
}
