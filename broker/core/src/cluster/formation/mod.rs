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
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::input::address;
use unibus_proto::log::{ClusterInit, proposal::Command};
use unibus_proto::peer::formation_response::State;
use unibus_proto::peer::{FormationRequest, FormationResponse, FormationStream, stream_open::Purpose};
use unibus_raft_store::env::{Env, FrameRx, FrameTx, Lane, sleep, timeout};
use unibus_raft_store::identity::{IdentityError, Promise};
use unibus_raft_store::obstacle::{Cause, Obstacle, Refusal};
use unibus_raft_store::stream::open_stream;
use unibus_raft_store::types::Member;
use unibus_raft_store::{Group, Identity};

use crate::cluster::members::join::ASK_PATIENCE;
use crate::cluster::plan::Plan;
use crate::shard::Shards;

mod join;
mod serve;

/// Pause between two rounds of requests, and between two checks for completion.
const PAUSE: Duration = Duration::from_millis(100);

/// The reason why this node takes no part.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    /// The promise cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The directory is not the one that the cluster knows.
    #[error(
        "data directory {}: this directory is new or was wiped. Node {formed_by} reports that the cluster already \
         exists and that node {node} used another directory. A node that has lost its data must not vote under its \
         old id. Put the lost directory back, or create a new node with `unibus-node plan --add NEW --host HOST` and \
         run `unibusctl node replace {node} --with NEW`. The other nodes keep working as long as they are a majority",
        path.display()
    )]
    NotOurs {
        /// The data directory.
        path: PathBuf,
        /// This node.
        node: NodeId,
        /// The node that reported it.
        formed_by: NodeId,
    },
    /// The node was started with another plan than the one in its promise.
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
        /// This node.
        node: NodeId,
        /// The node that refused.
        by: NodeId,
        /// The reason.
        why: String,
    },
}

/// This node's part in the formation of its cluster.
pub struct Formation<E: Env> {
    env: E,
    dir: PathBuf,
    identity: Identity,
    plan: Plan,
    /// True if the cluster already exists, so that this node does not take part in forming one.
    join: bool,
    /// Held while the promise is being written.
    writing: Mutex<()>,
    promise: RwLock<Option<Promise>>,
    waiting_for: RwLock<Option<String>>,
    /// Set until the cluster has the first admin from this node's bundle, or any other user.
    founding: RwLock<Option<String>>,
}

impl<E: Env> Formation<E> {
    /// Reads the promise in the directory.
    pub async fn load(
        env: E,
        dir: PathBuf,
        identity: Identity,
        plan: Plan,
        join: bool,
    ) -> Result<Self, FormationError> {
        Self::load_as(env, dir, identity, plan, join, false).await
    }

    /// Like [`load`](Self::load). A spare is not tied to a plan, because its bundle may change while it joins.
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
            writing: Mutex::new(()),
            promise: RwLock::new(promise),
            waiting_for: RwLock::new(waiting_for),
            founding: RwLock::default(),
        })
    }

    /// Describes what the node waits for; `None` once it belongs to a cluster.
    pub fn waiting_for(&self) -> Option<String> {
        self.waiting_for.read().clone().or_else(|| self.founding.read().clone())
    }

    /// Sets or clears a condition that the node waits for after the cluster has formed.
    pub(crate) fn set_founding(&self, what: Option<String>) {
        *self.founding.write() = what;
    }

    /// Takes part until this node belongs to the formed cluster and has applied its first command.
    pub async fn run(&self, groups: &[Group<E>], shards: &Shards<E>) -> Result<(), FormationError> {
        if self.initializes() {
            let members = self.collect_promises().await?;
            self.initialize(groups, &members).await;
            self.register(shards, &members).await;
        } else {
            self.await_formation(groups, shards).await?;
        }
        self.wait_for(None);
        Ok(())
    }

    /// Collects and records the directories of all nodes: from then on no other cluster can form.
    async fn collect_promises(&self) -> Result<BTreeMap<NodeId, DirectoryId>, FormationError> {
        let own = Promise { plan_hash: self.plan.hash(), initializer: self.identity.directory, formed: None };
        if self.promise().is_none() {
            // The initializer's disk may have been wiped, and its cluster formed long ago.
            if let Some(why) = self.refuse_if_formed().await? {
                self.wait_for(Some(format!("the other nodes of the plan, but {why}")));
            }
            self.save(own.clone()).await?;
        }
        loop {
            if let Some(members) = self.promise().and_then(|promise| promise.formed) {
                return Ok(members);
            }
            let (mut members, mut missing) = (BTreeMap::from([(self.identity.node, own.initializer)]), Vec::new());
            for (peer, answer) in self.ask_all(own.initializer.to_bytes()).await {
                match answer.and_then(|answer| read_promise(&answer)) {
                    Ok(Said::Promised(directory)) => drop(members.insert(peer, directory)),
                    Ok(Said::Formed) => return Err(self.not_ours(peer)),
                    Err(obstacle) => missing.push(self.explain(peer, &obstacle)),
                }
            }
            if missing.is_empty() {
                let _writing = self.writing.lock().await;
                self.save(Promise { formed: Some(members), ..own.clone() }).await?;
            } else {
                self.wait_for(Some(missing.join("; ")));
                sleep::<E>(PAUSE).await;
            }
        }
    }

    async fn initialize(&self, groups: &[Group<E>], members: &BTreeMap<NodeId, DirectoryId>) {
        for group in groups {
            while !group.is_initialized() {
                self.wait_for(Some("its groups to be initialized".into()));
                let members = members.iter().map(|(&node, &directory)| (node, Member { directory })).collect();
                match group.initialize(members).await {
                    Ok(()) => break,
                    Err(error) => tracing::warn!(%error, "initialize a group"),
                }
                sleep::<E>(PAUSE).await;
            }
        }
    }

    /// Puts the nodes into the registry, through the leader of meta.
    async fn register(&self, shards: &Shards<E>, members: &BTreeMap<NodeId, DirectoryId>) {
        let mut nodes = self.plan.planned_nodes();
        for node in &mut nodes {
            node.directory_id = members.get(&NodeId(node.node_id)).map(|id| id.to_bytes()).unwrap_or_default();
        }
        let init = ClusterInit { cluster_id: self.plan.cluster.to_bytes(), shards: self.plan.shards, nodes };
        while !registered(shards) {
            self.wait_for(Some("a majority of the nodes, to register the cluster".into()));
            if let Err(error) = shards.propose_and_see(GroupId::META, Command::ClusterInit(init.clone())).await {
                tracing::debug!(?error, "register the cluster");
                sleep::<E>(PAUSE).await;
            }
        }
    }

    async fn await_formation(&self, groups: &[Group<E>], shards: &Shards<E>) -> Result<(), FormationError> {
        let initializer = self.describe(self.plan.initializer());
        let mut refused = String::new();
        while !registered(shards) {
            match self.promise() {
                None => {
                    self.wait_for(Some(format!("{initializer} to invite this node to form the cluster{refused}")));
                    let said = self.refuse_if_formed().await?;
                    refused = said.map_or_else(String::new, |why| format!(", but {why}"));
                }
                Some(_) if self.leads_members(shards) => {
                    let members = shards.meta().members().collect();
                    self.initialize(groups, &members).await;
                    self.register(shards, &members).await;
                }
                Some(_) => self.wait_for(Some(format!(
                    "{initializer} to form the cluster, which requires all nodes to be running"
                ))),
            }
            sleep::<E>(PAUSE).await;
        }
        self.confirm(shards).await
    }

    /// Returns true if this node leads meta with the nodes of the plan. The initializer may then have stopped before
    /// the registration and never come back; any node may register them, repeatedly.
    fn leads_members(&self, shards: &Shards<E>) -> bool {
        let members: BTreeMap<_, _> = shards.meta().members().collect();
        let is_own = members.get(&self.identity.node) == Some(&self.identity.directory);
        is_own && shards.meta().is_leader() && self.plan.nodes.iter().map(|node| &node.id).eq(members.keys())
    }

    /// Compares the membership with this directory, and records the members.
    async fn confirm(&self, shards: &Shards<E>) -> Result<(), FormationError> {
        let members: BTreeMap<_, _> = shards.meta().members().collect();
        if members.get(&self.identity.node) != Some(&self.identity.directory) {
            return Err(self.not_ours(self.plan.initializer()));
        }
        let _writing = self.writing.lock().await;
        match self.promise() {
            Some(promise) if promise.formed.is_none() => {
                self.save(Promise { formed: Some(members), ..promise }).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Fails when a cluster has formed without this node. Returns an obstacle, if there is one: the refusal of a peer
    /// with other settings, or else silence between the initializer and another node.
    async fn refuse_if_formed(&self) -> Result<Option<String>, FormationError> {
        let mut refused = None;
        let mut silent = None;
        for (peer, answer) in self.ask_all(Bytes::new()).await {
            match answer.and_then(|answer| read_promise(&answer)) {
                // During the requests, this node may have promised itself to a peer and become a member.
                Ok(Said::Formed) if self.promise().is_none() => return Err(self.not_ours(peer)),
                Err(Obstacle { cause: Cause::Refused(Refusal::Settings), text, .. }) => {
                    refused.get_or_insert(text);
                }
                Err(obstacle) if self.initializes() || peer == self.plan.initializer() => {
                    silent = silent.or_else(|| self.explain_silence(peer, &obstacle));
                }
                _ => {}
            }
        }
        Ok(refused.or(silent))
    }

    async fn ask_all(&self, initializer: Bytes) -> Vec<(NodeId, Result<FormationResponse, Obstacle>)> {
        let request = FormationRequest { plan_hash: Bytes::copy_from_slice(&self.plan.hash()), initializer };
        let others = self.plan.nodes.iter().map(|node| node.id).filter(|&node| node != self.identity.node);
        let asked = others.map(|peer| {
            let request = request.clone();
            async move {
                let answer = timeout::<E, _>(ASK_PATIENCE, self.ask(peer, request)).await;
                (peer, answer.unwrap_or_else(|| Err(Obstacle::timeout())))
            }
        });
        futures::future::join_all(asked).await
    }

    async fn ask(&self, peer: NodeId, request: FormationRequest) -> Result<FormationResponse, Obstacle> {
        let purpose = Purpose::Formation(FormationStream {});
        let (mut tx, mut rx) = open_stream::<E>(&self.env, &self.identity, peer, purpose, Lane::Control).await?;
        tx.send(vec![request.encode_to_vec().into()]).await?;
        let frame = rx.recv().await?.ok_or_else(|| Obstacle::other("the peer ended the stream"))?;
        tx.finish().await.ok();
        FormationResponse::decode(frame).map_err(Obstacle::other)
    }

    fn initializes(&self) -> bool {
        self.identity.node == self.plan.initializer()
    }

    fn promise(&self) -> Option<Promise> {
        self.promise.read().clone()
    }

    async fn save(&self, promise: Promise) -> Result<(), IdentityError> {
        promise.save(&self.env, &self.dir).await?;
        *self.promise.write() = Some(promise);
        Ok(())
    }

    fn wait_for(&self, what: Option<String>) {
        let mut waiting_for = self.waiting_for.write();
        if *waiting_for != what {
            match &what {
                Some(what) => tracing::info!("waiting for {what}"),
                None => tracing::info!(cluster = %self.plan.cluster, "this node is now a member of its cluster"),
            }
            *waiting_for = what;
        }
    }

    fn describe(&self, node: NodeId) -> String {
        match self.plan.node(node) {
            Some(planned) => format!("{} (node {node} at {})", planned.name, planned.peer_address),
            None => format!("node {node}"),
        }
    }

    /// Describes a peer and the reason why a request to it failed.
    fn explain(&self, peer: NodeId, obstacle: &Obstacle) -> String {
        format!(
            "{}: {}",
            self.describe(peer),
            self.explain_silence(peer, obstacle).as_deref().unwrap_or(&obstacle.text)
        )
    }

    /// Names the two nodes, their ports and the remedy, if a request failed because nothing came back.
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

    fn not_ours(&self, formed_by: NodeId) -> FormationError {
        FormationError::NotOurs { path: self.dir.clone(), node: self.identity.node, formed_by }
    }
}

/// Returns true if `plan` differs from the one with which the data directory `dir` was first used.
#[doc(hidden)]
pub async fn is_edited<E: Env>(env: &E, dir: &Path, plan: &Plan) -> bool {
    // The node's start reports a promise that cannot be read.
    Promise::load(env, dir).await.is_ok_and(|promise| promise.is_some_and(|it| it.plan_hash != plan.hash()))
}

/// Returns true if this node has applied the registration and knows the members from Raft.
fn registered<E: Env>(shards: &Shards<E>) -> bool {
    shards.meta().view(|machine| machine.cluster().is_some()) && shards.meta().is_initialized()
}

enum Said {
    Promised(DirectoryId),
    Formed,
}

fn read_promise(answer: &FormationResponse) -> Result<Said, Obstacle> {
    match answer.state() {
        State::Promised => DirectoryId::from_bytes(&answer.directory_id).map(Said::Promised).map_err(Obstacle::other),
        State::Formed => Ok(Said::Formed),
        State::Refused => Err(Obstacle::other(&answer.message)),
        State::Unspecified => Err(Obstacle::other("the node sent a response that this version does not understand")),
    }
}
