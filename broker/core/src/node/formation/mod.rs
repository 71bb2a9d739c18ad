//! Forms one cluster of blank nodes, started in any order, with crashes at any point.
//!
//! A blank node promises its directory to one plan and one initializer, and fsyncs the promise before it announces
//! it. The node with the lowest id initializes the cluster once all planned nodes have promised in one round. It
//! first records their directories, so that after a crash the same formation is completed, and never another one
//! begun. A node without a promise accepts no Raft traffic: if it meets a formed cluster, its disk was lost, and a
//! second vote could undo acknowledged entries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::Mutex;
use unibus_host::input::address;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::log::{ClusterInit, proposal::Command};
use unibus_proto::peer::formation_response::State;
use unibus_proto::peer::{FormationRequest, FormationResponse, FormationStream, stream_open::Purpose};
use unibus_raft_store::env::{Env, FrameRx, FrameTx, Lane, sleep, timeout};
use unibus_raft_store::identity::{IdentityError, Promise};
use unibus_raft_store::obstacle::{Cause, Obstacle, Refusal};
use unibus_raft_store::stream::open_stream;
use unibus_raft_store::types::Member;
use unibus_raft_store::{Group, Identity};

use crate::cluster::members::join::JOIN_REQUEST_TIMEOUT;
use crate::cluster::plan::Plan;
use crate::shard::Shards;

mod join;
mod serve;

/// Pause between two rounds of requests to the other nodes while the cluster forms, and between two checks of whether
/// it has formed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why this node cannot form or join its cluster.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    /// The promise file, which binds the data directory to a cluster, cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The cluster already exists, and knows this node with a different data directory.
    #[error(
        "data directory {}: this directory is new or was wiped. Node {formed_by} reports that the cluster already \
         exists and that node {node} used another directory. A node that has lost its data must not vote under its \
         old id. Put the lost directory back, or list a new node in cluster.toml, run `unibus-node plan \
         cluster.toml`, start that node, and run `unibusctl node replace {node} --with NEW`. The other nodes keep working as long as they are a majority",
        path.display()
    )]
    NotOurs {
        /// The data directory.
        path: PathBuf,
        /// The id of this node.
        node: NodeId,
        /// The node that reported that the cluster already exists.
        formed_by: NodeId,
    },
    /// The node's cluster plan (its list of nodes and shards) has changed since its data directory was first used.
    #[error(
        "data directory {}: this directory was first used with another plan, that is, with a different [cluster] \
         section in node.toml. Start the node with its original node.toml. If the original cluster never formed, you \
         can give the node an empty data directory instead",
        .0.display()
    )]
    OtherPlan(PathBuf),
    /// The cluster refuses to admit the node.
    #[error("node {node} asked to join the cluster, but node {by} refused: {why}")]
    Refused {
        /// The id of this node.
        node: NodeId,
        /// The node that refused.
        by: NodeId,
        /// The reason that the other node gave for its refusal.
        why: String,
    },
}

/// The state of this node while it forms a new cluster with the other nodes, or joins an existing one.
pub struct Formation<E: Env> {
    env: E,
    dir: PathBuf,
    identity: Identity,
    plan: Plan,
    /// True if the cluster already exists, so that this node does not take part in forming one.
    join: bool,
    /// A lock that is held while this node writes its promise file, which binds the data directory to one cluster.
    promise_write_lock: Mutex<()>,
    promise: RwLock<Option<Promise>>,
    waiting_for: RwLock<Option<String>>,
    /// Describes why the cluster's first admin has not been added yet; `None` if this node is not waiting for that.
    first_admin_wait: RwLock<Option<String>>,
}

impl<E: Env> Formation<E> {
    /// Loads this node's progress in forming the cluster from the promise file, which binds `dir` to one cluster. Fails
    /// if an unfinished formation began with another plan.
    pub async fn load(
        env: E,
        dir: PathBuf,
        identity: Identity,
        plan: Plan,
        join: bool,
    ) -> Result<Self, FormationError> {
        Self::load_as(env, dir, identity, plan, join, false).await
    }

    /// Loads this node's progress in forming the cluster, like [`load`](Self::load). If `is_spare` is true, the node
    /// replaces one that has lost its disk. A changed plan is then accepted, because the node bundle may change while
    /// the node joins.
    pub(crate) async fn load_as(
        env: E,
        dir: PathBuf,
        identity: Identity,
        plan: Plan,
        join: bool,
        is_spare: bool,
    ) -> Result<Self, FormationError> {
        let promise = Promise::load(&env, &dir).await?;
        let foreign = |promise: &Promise| promise.formed.is_none() && promise.plan_hash != plan.hash();
        if !is_spare && promise.as_ref().is_some_and(foreign) {
            return Err(FormationError::OtherPlan(dir));
        }
        let formed = promise.as_ref().is_some_and(|promise| promise.formed.is_some());
        let others = if join { "an answer from the cluster's members" } else { "the other nodes of the plan" };
        let waiting_for = (!formed).then(|| others.to_owned());
        Ok(Self {
            env,
            dir,
            identity,
            plan,
            join,
            promise_write_lock: Mutex::new(()),
            promise: RwLock::new(promise),
            waiting_for: RwLock::new(waiting_for),
            first_admin_wait: RwLock::default(),
        })
    }

    /// Describes what the node waits for; `None` once it belongs to a cluster.
    pub fn waiting_for(&self) -> Option<String> {
        self.waiting_for.read().clone().or_else(|| self.first_admin_wait.read().clone())
    }

    /// Sets or clears the description of why the node still waits for the cluster's first admin to be added.
    pub(crate) fn set_first_admin_wait(&self, what: Option<String>) {
        *self.first_admin_wait.write() = what;
    }

    /// Takes part in forming the cluster. Returns when this node is a member and has applied the cluster's first
    /// command.
    pub async fn run(&self, groups: &[Group<E>], shards: &Shards<E>) -> Result<(), FormationError> {
        if self.is_initializer() {
            let members = self.collect_promises().await?;
            self.initialize_groups(groups, &members).await;
            self.register_planned_nodes(shards, &members).await;
        } else {
            self.await_formation(groups, shards).await?;
        }
        self.set_waiting_for(None);
        Ok(())
    }

    /// Waits until all planned nodes have agreed to form the cluster, and durably records their directory ids. From
    /// then on, no other cluster can form. Only the initializer, the node with the lowest id, calls this.
    async fn collect_promises(&self) -> Result<BTreeMap<NodeId, DirectoryId>, FormationError> {
        let own = Promise { plan_hash: self.plan.hash(), initializer: self.identity.directory, formed: None };
        if self.promise().is_none() {
            // The initializer's disk may have been wiped, and its cluster formed long ago.
            if let Some(why) = self.check_not_formed_without_us().await? {
                self.set_waiting_for(Some(format!("the other nodes of the plan, but {why}")));
            }
            self.save_promise(own.clone()).await?;
        }
        loop {
            if let Some(members) = self.promise().and_then(|promise| promise.formed) {
                return Ok(members);
            }
            let (mut members, mut missing) = (BTreeMap::from([(self.identity.node, own.initializer)]), Vec::new());
            for (peer, answer) in self.request_promises_from_all(own.initializer.to_bytes()).await {
                match answer.and_then(|answer| parse_formation_answer(&answer)) {
                    Ok(FormationAnswer::Promised(directory)) => drop(members.insert(peer, directory)),
                    Ok(FormationAnswer::Formed) => return Err(self.wrong_directory_error(peer)),
                    Err(obstacle) => missing.push(self.describe_obstacle(peer, &obstacle)),
                }
            }
            if missing.is_empty() {
                let _writing = self.promise_write_lock.lock().await;
                self.save_promise(Promise { formed: Some(members), ..own.clone() }).await?;
            } else {
                self.set_waiting_for(Some(missing.join("; ")));
                sleep::<E>(POLL_INTERVAL).await;
            }
        }
    }

    async fn initialize_groups(&self, groups: &[Group<E>], members: &BTreeMap<NodeId, DirectoryId>) {
        for group in groups {
            while !group.is_initialized() {
                self.set_waiting_for(Some("its groups to be initialized".into()));
                let members = members.iter().map(|(&node, &directory)| (node, Member { directory })).collect();
                match group.initialize(members).await {
                    Ok(()) => break,
                    Err(error) => tracing::warn!(%error, "initialize a group"),
                }
                sleep::<E>(POLL_INTERVAL).await;
            }
        }
    }

    /// Writes the planned nodes and the ids of their data directories to the cluster's metadata. Retries until that
    /// succeeds.
    async fn register_planned_nodes(&self, shards: &Shards<E>, members: &BTreeMap<NodeId, DirectoryId>) {
        let mut nodes = self.plan.planned_nodes();
        for node in &mut nodes {
            node.directory_id = members.get(&NodeId(node.node_id)).map(|id| id.to_bytes()).unwrap_or_default();
        }
        let init = ClusterInit { cluster_id: self.plan.cluster.to_bytes(), shards: self.plan.shards, nodes };
        while !is_cluster_registered(shards) {
            self.set_waiting_for(Some("a majority of the nodes, to register the cluster".into()));
            if let Err(error) = shards.propose_and_see(GroupId::META, Command::ClusterInit(init.clone())).await {
                tracing::debug!(?error, "register the cluster");
                sleep::<E>(POLL_INTERVAL).await;
            }
        }
    }

    async fn await_formation(&self, groups: &[Group<E>], shards: &Shards<E>) -> Result<(), FormationError> {
        let initializer = self.describe_node(self.plan.initializer());
        let mut refused = String::new();
        while !is_cluster_registered(shards) {
            match self.promise() {
                None => {
                    self.set_waiting_for(Some(format!(
                        "{initializer} to invite this node to form the cluster{refused}"
                    )));
                    let said = self.check_not_formed_without_us().await?;
                    refused = said.map_or_else(String::new, |why| format!(", but {why}"));
                }
                Some(_) if self.leads_planned_members(shards) => {
                    let members = shards.meta().members().collect();
                    self.initialize_groups(groups, &members).await;
                    self.register_planned_nodes(shards, &members).await;
                }
                Some(_) => self.set_waiting_for(Some(format!(
                    "{initializer} to form the cluster, which requires all nodes to be running"
                ))),
            }
            sleep::<E>(POLL_INTERVAL).await;
        }
        self.confirm_membership(shards).await
    }

    /// Returns true if this node leads the metadata group, and that group's members are exactly the planned nodes.
    ///
    /// This node then registers the nodes itself, because the node that began to form the cluster may have stopped for
    /// good before doing so. Registering twice is harmless.
    fn leads_planned_members(&self, shards: &Shards<E>) -> bool {
        let members: BTreeMap<_, _> = shards.meta().members().collect();
        let is_own = members.get(&self.identity.node) == Some(&self.identity.directory);
        is_own && shards.meta().is_leader() && self.plan.nodes.iter().map(|node| &node.id).eq(members.keys())
    }

    /// Checks that the formed cluster knows this node with its current data directory, and records the members in the
    /// promise file, which binds that directory to the cluster.
    async fn confirm_membership(&self, shards: &Shards<E>) -> Result<(), FormationError> {
        let members: BTreeMap<_, _> = shards.meta().members().collect();
        if members.get(&self.identity.node) != Some(&self.identity.directory) {
            return Err(self.wrong_directory_error(self.plan.initializer()));
        }
        let _writing = self.promise_write_lock.lock().await;
        match self.promise() {
            Some(promise) if promise.formed.is_none() => {
                self.save_promise(Promise { formed: Some(members), ..promise }).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Asks the other nodes whether a cluster has formed without this node, and fails if so.
    ///
    /// Otherwise returns a description of what prevents the cluster from forming, if anything. Either a peer's settings
    /// differ, or the node that initializes the cluster and another node cannot reach each other.
    async fn check_not_formed_without_us(&self) -> Result<Option<String>, FormationError> {
        let mut refused = None;
        let mut silent = None;
        for (peer, answer) in self.request_promises_from_all(Bytes::new()).await {
            match answer.and_then(|answer| parse_formation_answer(&answer)) {
                // During the requests, this node may have promised itself to a peer and become a member.
                Ok(FormationAnswer::Formed) if self.promise().is_none() => return Err(self.wrong_directory_error(peer)),
                Err(Obstacle { cause: Cause::Refused(Refusal::Settings), text, .. }) => {
                    refused.get_or_insert(text);
                }
                Err(obstacle) if self.is_initializer() || peer == self.plan.initializer() => {
                    silent = silent.or_else(|| self.explain_silence(peer, &obstacle));
                }
                _ => {}
            }
        }
        Ok(refused.or(silent))
    }

    async fn request_promises_from_all(
        &self,
        initializer: Bytes,
    ) -> Vec<(NodeId, Result<FormationResponse, Obstacle>)> {
        let request = FormationRequest { plan_hash: Bytes::copy_from_slice(&self.plan.hash()), initializer };
        let others = self.plan.nodes.iter().map(|node| node.id).filter(|&node| node != self.identity.node);
        let asked = others.map(|peer| {
            let request = request.clone();
            async move {
                let answer = timeout::<E, _>(JOIN_REQUEST_TIMEOUT, self.send_formation_request(peer, request)).await;
                (peer, answer.unwrap_or_else(|| Err(Obstacle::timeout())))
            }
        });
        futures::future::join_all(asked).await
    }

    async fn send_formation_request(
        &self,
        peer: NodeId,
        request: FormationRequest,
    ) -> Result<FormationResponse, Obstacle> {
        let purpose = Purpose::Formation(FormationStream {});
        let (mut tx, mut rx) = open_stream::<E>(&self.env, &self.identity, peer, purpose, Lane::Control).await?;
        tx.send(vec![request.encode_to_vec().into()]).await?;
        let frame = rx.recv().await?.ok_or_else(|| Obstacle::other("the peer ended the stream"))?;
        tx.finish().await.ok();
        FormationResponse::decode(frame).map_err(Obstacle::other)
    }

    fn is_initializer(&self) -> bool {
        self.identity.node == self.plan.initializer()
    }

    fn promise(&self) -> Option<Promise> {
        self.promise.read().clone()
    }

    async fn save_promise(&self, promise: Promise) -> Result<(), IdentityError> {
        promise.save(&self.env, &self.dir).await?;
        *self.promise.write() = Some(promise);
        Ok(())
    }

    fn set_waiting_for(&self, what: Option<String>) {
        let mut waiting_for = self.waiting_for.write();
        if *waiting_for != what {
            match &what {
                Some(what) => tracing::info!("waiting for {what}"),
                None => tracing::info!(cluster = %self.plan.cluster, "this node is now a member of its cluster"),
            }
            *waiting_for = what;
        }
    }

    fn describe_node(&self, node: NodeId) -> String {
        match self.plan.node(node) {
            Some(planned) => format!("{} (node {node} at {})", planned.name, planned.peer_address),
            None => format!("node {node}"),
        }
    }

    /// Describes a peer and the reason why a request to it failed.
    fn describe_obstacle(&self, peer: NodeId, obstacle: &Obstacle) -> String {
        format!(
            "{}: {}",
            self.describe_node(peer),
            self.explain_silence(peer, obstacle).as_deref().unwrap_or(&obstacle.text)
        )
    }

    /// If a request to `peer` got no response at all, returns a message with both nodes' names, their ports and the
    /// remedy.
    fn explain_silence(&self, peer: NodeId, obstacle: &Obstacle) -> Option<String> {
        if obstacle.cause != Cause::Silent {
            return None;
        }
        let (own, own_port) = self.name_and_port(self.identity.node)?;
        let (other, port) = self.name_and_port(peer)?;
        let ports = if own_port == port { port.to_string() } else { format!("{own_port} and {port}") };
        Some(format!(
            "{own} and {other} cannot reach each other on UDP {ports} (start {other} if it is not running, or else \
             check the firewalls of both hosts)"
        ))
    }

    fn name_and_port(&self, node: NodeId) -> Option<(&str, u16)> {
        let planned = self.plan.node(node)?;
        Some((&planned.name, address::split(&planned.peer_address)?.1))
    }

    fn wrong_directory_error(&self, formed_by: NodeId) -> FormationError {
        FormationError::NotOurs { path: self.dir.clone(), node: self.identity.node, formed_by }
    }
}

/// Returns true if the cluster's layout in `plan` has changed since the data directory `dir` was first used.
#[doc(hidden)]
pub async fn is_edited<E: Env>(env: &E, dir: &Path, plan: &Plan) -> bool {
    // The node's start reports a promise that cannot be read.
    Promise::load(env, dir).await.is_ok_and(|promise| promise.is_some_and(|it| it.plan_hash != plan.hash()))
}

/// Returns true if this node has applied the command that registers the cluster, and knows the members of the metadata
/// group.
fn is_cluster_registered<E: Env>(shards: &Shards<E>) -> bool {
    shards.meta().view(|machine| machine.cluster().is_some()) && shards.meta().is_initialized()
}

enum FormationAnswer {
    Promised(DirectoryId),
    Formed,
}

fn parse_formation_answer(answer: &FormationResponse) -> Result<FormationAnswer, Obstacle> {
    match answer.state() {
        State::Promised => {
            DirectoryId::from_bytes(&answer.directory_id).map(FormationAnswer::Promised).map_err(Obstacle::other)
        }
        State::Formed => Ok(FormationAnswer::Formed),
        State::Refused => Err(Obstacle::other(&answer.message)),
        State::Unspecified => Err(Obstacle::other("the node sent a response that this version does not understand")),
    }
}
