//! Chooses the id of a node whose data directory is blank. Such a node has no store and writes nothing, so the old disk
//! or a restored backup can still take the directory's place. It uses its planned id only for inquiries, which no
//! member counts as a sign of life.

use std::convert::Infallible;
use std::path::Path;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::peer::inquiry_response::Stage;
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::peer::{Inquiry, InquiryResponse, Registry};
use unibus_raft_store::Identity;
use unibus_raft_store::env::{Clock, Duplex, Env, FrameRx, FrameTx, Net, sleep};
use unibus_raft_store::identity::Promise;
use unibus_raft_store::stream::accept_stream;

use super::Provisions;
use super::search::{INQUIRY_INTERVAL, InquiryAnswers, PeerSearch};
use crate::cluster::plan::Plan;

/// A node whose data directory is blank, while it finds out under which id it may start.
pub(crate) struct BlankNode<'a, E: Env> {
    /// Finds and queries the other nodes, using this node's id from the plan.
    pub search: PeerSearch<E>,
    pub dir: &'a Path,
    pub plan: &'a Plan,
    /// True if the node was planned for an existing cluster, and so never forms one.
    pub join: bool,
    pub provisions: &'a Provisions,
}

impl<E: Env> BlankNode<'_, E> {
    /// Waits until this node, whose data directory is blank, may start, and returns the node id to start under. Calls
    /// `waiting` with each new reason for the wait. Cancel safe.
    pub async fn choose_id(&self, waiting: &(dyn Fn(String) + Send + Sync)) -> NodeId {
        tokio::select! {
            biased;
            id = self.inquire_until_id_decided(waiting) => id,
            never = self.serve_inquiries() => match never {},
        }
    }

    async fn inquire_until_id_decided(&self, waiting: &(dyn Fn(String) + Send + Sync)) -> NodeId {
        let PeerSearch { env, name, .. } = &self.search;
        let own = self.provisions.spares_by_node().into_iter().find(|list| list.name == *name).unwrap_or_default();
        let inquiry = Inquiry { name: name.clone(), held: own.spares, taken: None };
        let mut registry = Registry::default();
        let mut reported = String::new();
        loop {
            env.net().set_peers(self.search.addresses(&registry));
            let answers = self.search.ask_all(&registry, &inquiry).await;
            if let Some(newer) = answers.registry().filter(|found| found.version > registry.version) {
                registry = newer.clone();
            }

            let decision = match Identity::load(env, self.dir).await {
                Ok(Some(restored)) => Ok(restored.node),
                Ok(None) if !matches!(Promise::load(env, self.dir).await, Ok(None)) => Err(format!(
                    "an empty data directory: {} has no identity, but other files of a node; delete them all",
                    self.dir.display()
                )),
                Ok(None) => self.decide_node_id(&answers, &registry, &inquiry),
                Err(error) => Err(format!("the rest of the files that are being copied into the directory: {error}")),
            };
            match decision {
                Ok(id) => return id,
                Err(what) if what == reported => {}
                Err(what) => {
                    tracing::info!("waiting for {what}");
                    waiting(format!("waiting for {what}"));
                    reported = what;
                }
            }
            sleep::<E>(INQUIRY_INTERVAL).await;
        }
    }

    /// Returns the node id to start under, given the other nodes' answers. The error describes what this node must wait
    /// for.
    fn decide_node_id(
        &self,
        answers: &InquiryAnswers,
        registry: &Registry,
        inquiry: &Inquiry,
    ) -> Result<NodeId, String> {
        let planned = self.search.identity.node;
        let is_offered = |id: u64| answers.responses().any(|response| response.offer == id);
        if let Some(spare) = inquiry.held.iter().find(|spare| is_offered(spare.node_id)) {
            tracing::warn!(spare = spare.node_id, "the data directory is blank; rejoining the cluster as a spare");
            return Ok(NodeId(spare.node_id));
        }
        if self.join && is_offered(planned.0) {
            return Ok(planned);
        }

        let has_cluster = answers.responses().any(|response| response.stage() == Stage::Formed);
        if has_cluster || registry.version > 0 || answers.failed_on_certificates() {
            return Err(answers.describe_wait_reason());
        }
        self.check_may_form_cluster(answers).map(|()| planned)
    }

    fn check_may_form_cluster(&self, answers: &InquiryAnswers) -> Result<(), String> {
        let found = answers.describe_nodes();
        if self.join || self.search.env.clock().now_ms() >= self.provisions.form_until_ms {
            let otherwise = match self.join {
                true => {
                    "If this bundle comes from a restore whose cluster has never run, fill the directory with \
                     `unibus-node restore --fill`"
                }
                false => {
                    "To form a new, empty cluster, start all nodes with --form-until and a time in the near future"
                }
            };
            return Err(format!(
                "its cluster: the data directory {} is blank, and no node that answers has data ({found}). Start the \
                 nodes that are down, or put the disks back. If all disks are lost, restore a backup with \
                 `unibus-node restore`. {otherwise}",
                self.dir.display()
            ));
        }

        let own = self.search.identity.node;
        for node in self.plan.nodes.iter().filter(|node| node.id != own) {
            // A silent node may have the cluster's data.
            let Some(Ok(response)) = answers.0.get(&node.name) else {
                return Err(format!("all nodes of the plan, to form the cluster ({found})"));
            };
            if response.stage() == Stage::Promised && own == self.plan.initializer() {
                return Err(format!(
                    "the cluster that this node began to form before it lost its disk ({found}). If that cluster has \
                     never been ready, empty the data directories of all nodes and start them again"
                ));
            }
        }
        Ok(())
    }

    async fn serve_inquiries(&self) -> Infallible {
        let mut streams = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(_) = streams.next() => {}
                accepted = self.search.env.net().accept() => match accepted {
                    Ok((peer, duplex)) => streams.push(answer_inquiry::<E>(self.search.identity, peer, duplex)),
                    Err(_) => return std::future::pending().await,
                },
            }
        }
    }
}

async fn answer_inquiry<E: Env>(identity: Identity, peer: NodeId, duplex: Duplex<E::Net>) -> Option<()> {
    let check = |_: DirectoryId, purpose: &Purpose| match purpose {
        Purpose::Inquiry(_) => Ok(()),
        _ => Err("blank: the node at this address has an empty data directory; see its log".to_owned()),
    };
    let (mut tx, mut rx) = accept_stream::<E>(&identity, peer, duplex, check).await.ok()?.duplex;
    rx.recv().await.ok()??;
    let response = InquiryResponse { stage: Stage::Blank.into(), ..InquiryResponse::default() };
    tx.send(vec![response.encode_to_vec().into()]).await.ok()?;
    tx.finish().await.ok()
}
