//! Finds the other nodes of a cluster that runs from a bundle. A connection needs the id of its peer, and any peer may
//! have switched to one of its spare identities, so all ids that belong to a node's name are tried.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;
use unibus_proto::id::NodeId;
use unibus_proto::peer::inquiry_response::Stage;
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::peer::{Inquiry, InquiryResponse, InquiryStream, Registry};
use unibus_raft_store::Identity;
use unibus_raft_store::env::{Env, FrameRx, FrameTx, Lane, Net, sleep, timeout};
use unibus_raft_store::obstacle::Cause;
use unibus_raft_store::stream::{StreamError, open_stream};

use super::Provisions;
use crate::cluster::members::join::JOIN_REQUEST_TIMEOUT;
use crate::cluster::members::{Members, has_left, id_of};
use crate::cluster::peer::exchange::Peers;
use crate::cluster::plan::{Plan, PlanNode};

/// Pause between two rounds of asking the other nodes for the state of the cluster. It limits their load, because each
/// attempt under a wrong node id costs the peer a handshake.
pub(crate) const INQUIRY_INTERVAL: Duration = Duration::from_millis(500);
/// Delay between connection attempts to the different ids under which a peer may be running. It is long enough for many
/// handshakes on a local network.
const NEXT_NODE_ID_ATTEMPT_DELAY: Duration = Duration::from_millis(50);
/// Maximum time by which a peer that is down delays the start of this node.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a node that reaches no peer checks whether the peers have rejoined under new node ids.
const PEER_SEARCH_INTERVAL_WHILE_ISOLATED: Duration = Duration::from_secs(3);

/// The advice that error messages give for a cluster without a majority.
pub(crate) const NO_MAJORITY_REMEDY: &str = "Start the nodes that are down, or put their disks back. If most disks are \
    lost for good, run `unibus-node recover` on a node that still has its data, or restore a backup with `unibus-node \
    restore`";

/// Finds the other nodes and asks them for the state of the cluster. A node gets a new id when it loses its disk, so
/// the search tries all ids that the node bundle lists for it.
pub(crate) struct PeerSearch<E: Env> {
    pub(super) env: E,
    pub(super) identity: Identity,
    /// This node's name.
    pub(super) name: String,
    /// True if this node runs under a spare identity, which is a new id for a node that has lost its disk.
    pub is_spare: bool,
    /// All identities in the node bundle: first the planned nodes, and then their spare identities.
    bundled_nodes: Vec<PlanNode>,
}

/// The answers of the other nodes when this node asked them all for the state of the cluster, by node name.
pub(crate) struct InquiryAnswers(pub(super) BTreeMap<String, Result<InquiryResponse, InquiryFailure>>);

/// The reason why another node gave no response when it was asked for the state of the cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InquiryFailure {
    #[error("does not answer on its UDP peer port")]
    Silent,
    #[error("has a name that cannot be looked up in DNS")]
    Unresolved,
    #[error("runs under the id of no member, and may be blank")]
    OtherId,
    #[error("fails the TLS handshake")]
    Untrusted,
    #[error("refuses: {0}")]
    Refused(String),
}

impl From<StreamError> for InquiryFailure {
    fn from(error: StreamError) -> Self {
        tracing::debug!(%error, "a node was not reached under one of its ids");
        match (Cause::of_stream(&error), error) {
            (_, StreamError::Refused { why, .. }) => Self::Refused(why),
            (Cause::OtherId, _) => Self::OtherId,
            (Cause::Untrusted, _) => Self::Untrusted,
            (Cause::Unresolved, _) => Self::Unresolved,
            _ => Self::Silent,
        }
    }
}

impl<E: Env> PeerSearch<E> {
    pub fn new(env: E, identity: Identity, plan: &Plan, provisions: &Provisions) -> Self {
        let name = provisions.name_of(plan, identity.node);
        let bundled_nodes = plan.nodes.iter().chain(&provisions.spares).cloned().collect();
        let is_spare = provisions.spares.iter().any(|spare| spare.id == identity.node);
        Self { env, identity, name, is_spare, bundled_nodes }
    }

    /// Returns, by node name, the ids under which each other node may be running, the likeliest first.
    fn possible_ids_by_name(&self, registry: &Registry) -> BTreeMap<String, Vec<NodeId>> {
        let rows = &registry.nodes;
        let mut contacts: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for node in rows.iter().filter(|row| !has_left(rows, row)).filter_map(|row| row.node.clone()) {
            contacts.entry(node.name).or_default().push(NodeId(node.node_id));
        }
        // A void or withdrawn spare may be in the wrong hands, and its answer must not become this node's registry.
        let is_valid = |node: &&PlanNode| {
            let is_registered = rows.iter().flat_map(|row| &row.spares).any(|spare| spare.node_id == node.id.0);
            is_registered || rows.is_empty()
        };
        for node in self.bundled_nodes.iter().filter(is_valid) {
            contacts.entry(node.name.clone()).or_default().push(node.id);
        }
        contacts.remove(&self.name);
        contacts
    }

    /// Returns the peer addresses by node id that the network needs in order to query all other nodes.
    pub fn addresses(&self, registry: &Registry) -> BTreeMap<NodeId, String> {
        let ids: Vec<NodeId> = self.possible_ids_by_name(registry).into_values().flatten().collect();
        let mut addresses: BTreeMap<_, _> =
            self.bundled_nodes.iter().map(|node| (node.id, node.peer_address.clone())).collect();
        addresses.extend(registry.nodes.iter().filter_map(|row| Some((id_of(row), row.node.clone()?.peer_address))));
        addresses.retain(|id, _| ids.contains(id));
        addresses
    }

    /// Returns the id under which each planned node currently runs, or its planned id if it does not answer.
    ///
    /// The store needs these ids before it can read the list of nodes from its own data. It uses them to repair its
    /// log, and to detect that its data directory is an old copy.
    pub async fn current_ids(&self, plan: &Plan) -> Vec<NodeId> {
        let mut contacts = self.possible_ids_by_name(&Registry::default());
        let mut searches = Vec::new();
        for node in &plan.nodes {
            searches.push(self.probe_current_id(node.id, contacts.remove(&node.name).unwrap_or_default()));
        }
        join_all(searches).await
    }

    async fn probe_current_id(&self, planned: NodeId, ids: Vec<NodeId>) -> NodeId {
        if ids.len() < 2 {
            return planned;
        }
        let connect = |id| {
            async move { self.env.net().connect(id, Lane::Control).await.map(|_| id).map_err(StreamError::Net) }.boxed()
        };
        timeout::<E, _>(START_TIMEOUT, first_to_connect::<E, _>(ids, connect))
            .await
            .and_then(Result::ok)
            .unwrap_or(planned)
    }

    /// Asks all other nodes for the state of the cluster, and returns their answers.
    pub async fn ask_all(&self, registry: &Registry, inquiry: &Inquiry) -> InquiryAnswers {
        let mut asked = Vec::new();
        for (name, ids) in self.possible_ids_by_name(registry) {
            asked.push(async move { (name, send_inquiry(&self.env, &self.identity, ids, inquiry).await) });
        }
        let mut answers = InquiryAnswers(join_all(asked).await.into_iter().collect());

        // Without a registry, this node may have asked one that was removed after the bundle was written.
        let registries: Vec<Registry> = answers.responses().filter_map(|it| it.registry.clone()).collect();
        answers
            .0
            .retain(|name, _| registry.version > 0 || !registries.iter().any(|it| is_removed_without_spares(it, name)));
        answers
    }

    /// Periodically asks the other nodes for the cluster's list of nodes while this node reaches no peer. The peers may
    /// all have new ids, or this node may have been replaced. Does not ask while this node is still forming its
    /// cluster. Never returns.
    pub async fn refresh_registry_while_isolated(&self, members: &Members<E>, peers: &Peers<E>, join: bool) {
        loop {
            sleep::<E>(PEER_SEARCH_INTERVAL_WHILE_ISOLATED).await;
            if peers.reachable() == 0 && (join || members.has_us()) {
                members.learn(self.ask_all(&members.registry(), &Inquiry::default()).await.registry());
            }
        }
    }
}

impl InquiryAnswers {
    pub(super) fn responses(&self) -> impl Iterator<Item = &InquiryResponse> {
        self.0.values().flatten()
    }

    /// Returns the newest registry of nodes that any answer contains.
    pub fn registry(&self) -> Option<&Registry> {
        self.responses().filter_map(|response| response.registry.as_ref()).max_by_key(|registry| registry.version)
    }

    /// Returns true if certificates are the reason why no node has responded.
    pub(super) fn failed_on_certificates(&self) -> bool {
        self.responses().next().is_none()
            && self.0.values().any(|answer| matches!(answer, Err(InquiryFailure::Untrusted)))
    }

    /// Describes what this node must wait for before it can rejoin its cluster, judging by the answers.
    pub fn describe_wait_reason(&self) -> String {
        if self.failed_on_certificates() {
            return format!(
                "the cluster's current bundle ({}): this node's bundle belongs to another cluster, or has other \
                 authorities or expired certificates. Deploy the newest bundle to all nodes",
                self.describe_nodes()
            );
        }
        match self.responses().find(|response| !response.waiting_for.is_empty()) {
            Some(leader) => leader.waiting_for.clone(),
            None => format!(
                "a majority of the cluster's nodes, which this node needs because it has no data ({}). \
                 {NO_MAJORITY_REMEDY}",
                self.describe_nodes()
            ),
        }
    }

    /// Describes for the operator what each other node has answered, or why it has not.
    pub(super) fn describe_nodes(&self) -> String {
        let states = self.0.iter().map(|(name, answer)| match answer {
            Err(miss) => format!("{name} {miss}"),
            Ok(response) => match response.stage() {
                Stage::Blank => format!("{name} is blank"),
                Stage::Unpromised | Stage::Promised => format!("{name} waits to form a cluster"),
                Stage::Formed | Stage::Unspecified => format!("{name} is running"),
            },
        });
        if self.0.is_empty() { "the plan has no other node".into() } else { states.collect::<Vec<_>>().join(", ") }
    }
}

/// Returns true if the node `name` was removed from the cluster, and has no spare id under which it could return.
fn is_removed_without_spares(Registry { nodes, .. }: &Registry, name: &str) -> bool {
    let mut named = nodes.iter().filter(|row| row.node.as_ref().is_some_and(|node| node.name == name)).peekable();
    named.peek().is_some() && named.all(|row| has_left(nodes, row) && !row.expects_spares)
}

/// Returns true if `peer` answers that it is waiting with a blank data directory.
pub async fn is_blank<E: Env>(env: &E, identity: &Identity, peer: NodeId) -> bool {
    send_inquiry(env, identity, vec![peer], &Inquiry::default())
        .await
        .is_ok_and(|response| response.stage() == Stage::Blank)
}

/// Asks one peer for the state of the cluster. `ids` are the node ids under which the peer may be running, and the
/// first one that accepts a connection is used.
async fn send_inquiry<E: Env>(
    env: &E,
    identity: &Identity,
    ids: Vec<NodeId>,
    inquiry: &Inquiry,
) -> Result<InquiryResponse, InquiryFailure> {
    let asking = async {
        let open = |id| open_stream(env, identity, id, Purpose::Inquiry(InquiryStream {}), Lane::Control).boxed();
        let (mut tx, mut rx) = first_to_connect::<E, _>(ids, open).await?;
        tx.send(vec![inquiry.encode_to_vec().into()]).await.map_err(|_| InquiryFailure::Silent)?;
        let frame = rx.recv().await.ok().flatten().ok_or(InquiryFailure::Silent)?;
        tx.finish().await.ok();
        InquiryResponse::decode(frame).map_err(|_| InquiryFailure::Silent)
    };
    timeout::<E, _>(JOIN_REQUEST_TIMEOUT, asking).await.unwrap_or(Err(InquiryFailure::Silent))
}

/// Runs `attempt` for each of `ids`, with staggered starts. Returns the result of the first attempt that reaches the
/// node.
fn first_to_connect<'a, E: Env, T: Send + 'a>(
    ids: Vec<NodeId>,
    attempt: impl Fn(NodeId) -> BoxFuture<'a, Result<T, StreamError>>,
) -> BoxFuture<'a, Result<T, InquiryFailure>> {
    let mut attempts = FuturesUnordered::new();
    for (at, id) in (0u32..).zip(ids) {
        let attempt = attempt(id);
        attempts.push(async move {
            sleep::<E>(NEXT_NODE_ID_ATTEMPT_DELAY * at).await;
            attempt.await.map_err(InquiryFailure::from)
        });
    }
    Box::pin(async move {
        let mut miss = InquiryFailure::OtherId;
        while let Some(outcome) = attempts.next().await {
            match outcome {
                Err(InquiryFailure::OtherId) => {}
                Err(unreached @ (InquiryFailure::Silent | InquiryFailure::Unresolved)) => miss = unreached,
                reached => return reached,
            }
        }
        Err(miss)
    })
}
