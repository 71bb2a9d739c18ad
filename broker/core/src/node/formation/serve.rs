//! Answers other nodes while the cluster forms: decides which streams to accept, and with which initializer this node
//! agrees to form the cluster.

use prost::Message;
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::peer::formation_response::State;
use unibus_proto::peer::inquiry_response::Stage;
use unibus_proto::peer::{FormationRequest, FormationResponse, stream_open::Purpose};
use unibus_raft_store::env::{Duplex, Env, FrameRx, FrameTx};
use unibus_raft_store::identity::{IdentityError, Promise};

use super::Formation;

impl<E: Env> Formation<E> {
    /// Decides whether to accept a stream from `peer`, whose data directory has the id `directory`. `known` says
    /// whether the Raft membership contains that node with that directory; it is `None` if this node has no membership
    /// yet.
    pub fn admit(
        &self,
        peer: NodeId,
        directory: DirectoryId,
        purpose: &Purpose,
        known: Option<bool>,
    ) -> Result<(), String> {
        let other = |expected: &str| {
            Err(format!(
                "directory: node {peer} was refused because it uses the data directory with id {directory}, \
                     expected {expected}; that node's data directory may have been wiped or replaced"
            ))
        };
        match (purpose, known, self.promise()) {
            (Purpose::Formation(_) | Purpose::Join(_) | Purpose::Inquiry(_), ..) | (_, Some(true), _) => Ok(()),
            (.., None, _) if !self.join && self.plan.node(peer).is_none() => {
                Err(format!("unknown: node {peer} is not in the plan of this cluster"))
            }
            // A joining node has promised its disk to the cluster that admits it; the leaders name this directory.
            (.., Some(_)) if self.join => Ok(()),
            (_, Some(false), _) => other("the directory recorded in the membership, which is on another disk"),
            // The initializer records the members before any group exists.
            (.., None, Some(promise)) if self.is_initializer() && promise.formed.is_none() => {
                Err("forming: the cluster is not initialized yet".into())
            }
            (.., None, Some(promise)) if peer == self.plan.initializer() && promise.initializer != directory => {
                other(&format!("{}, with which this node agreed to form the cluster", promise.initializer))
            }
            (.., None, Some(_)) => Ok(()),
            (.., None, None) => Err("blank: this node has not agreed to form a cluster yet".into()),
        }
    }

    /// Returns how far this node has got in forming a cluster, as recorded in its data directory.
    pub(crate) fn stage(&self) -> Stage {
        match self.promise() {
            _ if self.join => Stage::Formed,
            Some(Promise { formed: Some(_), .. }) => Stage::Formed,
            Some(_) => Stage::Promised,
            None => Stage::Unpromised,
        }
    }

    /// Answers a peer's requests to form a new cluster, on a stream that the peer has opened.
    pub async fn serve(&self, peer: NodeId, (mut tx, mut rx): Duplex<E::Net>) {
        while let Ok(Some(frame)) = rx.recv().await {
            let Ok(request) = FormationRequest::decode(frame) else { return };
            let response = match self.answer_formation_request(peer, &request).await {
                Ok(response) => response,
                Err(error) => {
                    tracing::error!(%peer, %error, "agree to form a cluster");
                    return;
                }
            };
            if tx.send(vec![response.encode_to_vec().into()]).await.is_err() {
                return;
            }
        }
        // The peer is done, and does not wait for the end of this side.
        tx.finish().await.ok();
    }

    async fn answer_formation_request(
        &self,
        peer: NodeId,
        request: &FormationRequest,
    ) -> Result<FormationResponse, IdentityError> {
        let answer = |state: State, message: String| FormationResponse {
            state: state.into(),
            directory_id: self.identity.directory.to_bytes(),
            message,
        };
        let _writing = self.promise_write_lock.lock().await;
        let promise = self.promise();
        if promise.as_ref().is_some_and(|promise| promise.formed.is_some()) {
            return Ok(answer(State::Formed, String::new()));
        }
        let refused = |why: String| Ok(answer(State::Refused, why));
        if self.join {
            return refused("it is configured to join an existing cluster".into());
        }
        if request.plan_hash != self.plan.hash()[..] {
            return refused(
                "it was started with another plan: the folders of all nodes must come from the same plan".into(),
            );
        }
        if peer != self.plan.initializer() {
            return refused(format!(
                "the invited node accepts an invitation to form the cluster only from node {}, which is the node that \
                 initializes the cluster; check that the folders of all nodes come from the same plan",
                self.plan.initializer()
            ));
        }
        let Ok(initializer) = DirectoryId::from_bytes(&request.initializer) else {
            return refused("the request contains no valid data directory id".into());
        };
        match promise {
            Some(promise) if promise.initializer == initializer => {}
            Some(promise) => {
                return refused(format!(
                    "the invited node agreed to form the cluster when node {peer} had the data directory with id {}, \
                     but node {peer} now has a different data directory, with id {initializer}. Put the original \
                     directory of node {peer} back or, if the cluster never formed, empty the data directories of all \
                     nodes and start them again",
                    promise.initializer
                ));
            }
            None => self.save_promise(Promise { plan_hash: self.plan.hash(), initializer, formed: None }).await?,
        }
        Ok(answer(State::Promised, String::new()))
    }
}
