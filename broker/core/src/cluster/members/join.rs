//! Handles the requests of new nodes to join the cluster. Every member remembers the requests, so that an admin finds
//! them on any node.
//!
//! The asking node fsyncs a promise before it names its directory: from then on it accepts Raft traffic, and only
//! traffic that names that directory.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::log::PlannedNode;
use unibus_proto::peer::join_response::State;
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::peer::{JoinRequest, JoinResponse, JoinStream};
use unibus_proto::v1::NodeState;
use unibus_raft_store::Identity;
use unibus_raft_store::env::{Duplex, Env, FrameRx, FrameTx, Instant, InstantOf, Lane, now, timeout};
use unibus_raft_store::obstacle::{Cause, Obstacle, Refusal};
use unibus_raft_store::stream::{StreamError, open_stream};

use super::{Members, directory_of, id_of, removal_message, state};

/// Maximum number of nodes that may wait to join at the same time. More would be a mistake in a script.
const JOINING_NODES_MAX: usize = 16;
/// A request to join is forgotten unless the node repeats it within this time, which outlasts one request that times
/// out.
const JOIN_REQUEST_LIFETIME: Duration = JOIN_REQUEST_TIMEOUT.saturating_add(Duration::from_secs(2));
/// Timeout for a request to form or join a cluster. At a round trip of 300 ms, it allows for the four round trips of a
/// first request, and for several lost packets at a second each.
pub(crate) const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum number of join requests that are served on one stream. A node normally sends only one.
const REQUESTS_PER_STREAM_MAX: usize = 16;

/// The nodes that ask to join the cluster, each with the time of its last request.
pub(super) struct JoinRequests<E: Env>(BTreeMap<NodeId, (PlannedNode, InstantOf<E>)>);

impl<E: Env> Default for JoinRequests<E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<E: Env> Members<E> {
    /// Returns the nodes that have recently asked to join the cluster, ordered by id.
    pub fn askers(&self) -> Vec<PlannedNode> {
        let mut join_requests = self.join_requests.lock();
        join_requests.0.retain(|_, (_, at)| at.elapsed() < JOIN_REQUEST_LIFETIME);
        join_requests.0.values().map(|(node, _)| node.clone()).collect()
    }

    /// Answers a join stream that `peer` opened from the directory `directory`.
    pub async fn serve_join(&self, peer: NodeId, directory: DirectoryId, (mut tx, mut rx): Duplex<E::Net>) {
        for _ in 0..REQUESTS_PER_STREAM_MAX {
            let Ok(Some(frame)) = rx.recv().await else { break };
            let Ok(JoinRequest { node: Some(node) }) = JoinRequest::decode(frame) else { return };
            let is_its_own = node.node_id == peer.0 && node.directory_id == directory.0[..];
            let answer = match is_its_own {
                true => self.answer_join_request(peer, node),
                false => {
                    join_refusal("the node id or directory id in the request differs from that of the stream".into())
                }
            };
            if tx.send(vec![answer.encode_to_vec().into()]).await.is_err() {
                return;
            }
        }
        // The peer is done, and does not wait for the end of this side.
        tx.finish().await.ok();
    }

    fn answer_join_request(&self, peer: NodeId, node: PlannedNode) -> JoinResponse {
        let registry = self.registry();
        let waiting = |message: String| JoinResponse { state: State::Waiting.into(), message, registry: None };
        if registry.version == 0 {
            return waiting("the other nodes to form the cluster that this node wants to join".into());
        }
        match registry.nodes.iter().find(|row| id_of(row) == peer) {
            None => {
                self.record_join_request(peer, &node);
                let name = &node.name;
                waiting(format!(
                    "an admin to add this node with `unibusctl node add {name}`, or `unibusctl node replace OLD \
                     --with {name}`"
                ))
            }
            Some(row) if matches!(state(row), NodeState::Removed | NodeState::Removing) => {
                join_refusal(removal_message(&registry.nodes, row))
            }
            Some(row) if directory_of(row) != DirectoryId::from_bytes(&node.directory_id).ok() => {
                join_refusal(format!(
                    "node {peer} is a member with another directory: the data directory that it uses now is new or was \
                 wiped, and a node that has lost its data must not vote under its old id. List a new node in \
                 cluster.toml, run `unibus-node plan cluster.toml`, start that node, and run \
                 `unibusctl node replace {peer} --with NEW`"
                ))
            }
            Some(_) => {
                let message = String::new();
                JoinResponse { state: State::Accepted.into(), message, registry: Some(registry) }
            }
        }
    }

    fn record_join_request(&self, peer: NodeId, node: &PlannedNode) {
        let mut join_requests = self.join_requests.lock();
        join_requests.0.retain(|_, (_, at)| at.elapsed() < JOIN_REQUEST_LIFETIME);
        if join_requests.0.len() >= JOINING_NODES_MAX && !join_requests.0.contains_key(&peer) {
            return tracing::warn!(
                %peer,
                "{JOINING_NODES_MAX} nodes are already waiting to join; ignoring this request"
            );
        }
        if join_requests.0.insert(peer, (node.clone(), now::<E>())).is_none() {
            tracing::info!(%peer, name = node.name, "a node asks to join the cluster");
        }
    }
}

fn join_refusal(message: String) -> JoinResponse {
    JoinResponse { state: State::Refused.into(), message, registry: None }
}

/// Sends the cluster member `peer` a request to let this node join, and returns its answer.
pub(crate) async fn ask<E: Env>(
    env: &E,
    identity: &Identity,
    peer: NodeId,
    node: PlannedNode,
) -> Result<JoinResponse, Obstacle> {
    let asking = async {
        let opened = open_stream::<E>(env, identity, peer, Purpose::Join(JoinStream {}), Lane::Control).await;
        let (mut tx, mut rx) = match opened {
            Ok(stream) => stream,
            Err(StreamError::Refused { why, .. }) => {
                return Err(Obstacle::new(Cause::Refused(Refusal::decode(&why)), why));
            }
            Err(error) => return Err(error.into()),
        };
        tx.send(vec![JoinRequest { node: Some(node) }.encode_to_vec().into()]).await?;
        let frame = rx.recv().await?.ok_or_else(|| Obstacle::other("the peer ended the stream"))?;
        tx.finish().await.ok();
        JoinResponse::decode(frame).map_err(Obstacle::other)
    };
    timeout::<E, _>(JOIN_REQUEST_TIMEOUT, asking).await.unwrap_or_else(|| Err(Obstacle::timeout()))
}
