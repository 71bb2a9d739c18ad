//! Accepts the streams that other nodes open, checks that each is allowed, and passes it to the component that serves
//! its purpose.

use std::sync::Arc;

use unibus_proto::id::NodeId;
use unibus_proto::peer::stream_open::Purpose;
use unibus_raft_store::env::{Duplex, Env, Net, NetError, spawn};
use unibus_raft_store::stream::accept_stream;
use unibus_raft_store::{Identity, Store};

use super::admission;
use super::formation::Formation;
use crate::cluster::members::{Members, Standing};
use crate::service::Service;

/// The components that serve the streams of peers.
pub struct Acceptor<E: Env> {
    /// The environment, whose network accepts the streams.
    pub env: E,
    /// The identity of this node.
    pub identity: Identity,
    /// The store, which serves the streams of Raft.
    pub store: Store<E>,
    /// The service, which serves the requests and the ephemeral messages of other nodes.
    pub service: Service<E>,
    /// The cluster's formation, which decides who may open streams until there is a registry of nodes.
    pub formation: Arc<Formation<E>>,
    /// The cluster's membership, which decides who may open streams once there is a registry of nodes.
    pub members: Arc<Members<E>>,
}

impl<E: Env> Acceptor<E> {
    /// Accepts streams until the network is shut down.
    pub async fn run(self: Arc<Self>) -> NetError {
        loop {
            match self.env.net().accept().await {
                Ok((peer, duplex)) => spawn::<E>(self.clone().serve_peer_stream(peer, duplex)),
                Err(error) => return error,
            }
        }
    }

    async fn serve_peer_stream(self: Arc<Self>, peer: NodeId, duplex: Duplex<E::Net>) {
        let accepted = accept_stream::<E>(&self.identity, peer, duplex, |directory, purpose| {
            match self.members.judge(peer, directory, purpose) {
                Standing::Member => Ok(()),
                Standing::Refused(why) => Err(why),
                Standing::Unformed => {
                    self.formation.admit(peer, directory, purpose, self.store.knows_peer(peer, directory))
                }
            }
        });
        let accepted = match accepted.await {
            Ok(accepted) => accepted,
            Err(error) => return tracing::debug!(%peer, %error, "stream not accepted"),
        };
        match accepted.purpose {
            Purpose::Join(_) => self.members.serve_join(peer, accepted.directory, accepted.duplex).await,
            Purpose::Formation(_) => self.formation.serve(peer, accepted.duplex).await,
            Purpose::Inquiry(_) => {
                let asker = (peer, accepted.directory);
                admission::serve(&self.members, self.service.shards(), self.formation.stage(), asker, accepted.duplex)
                    .await;
            }
            Purpose::Node(_) => self.service.serve_link(peer, accepted.duplex).await,
            Purpose::Ephemeral(_) => self.service.serve_ephemeral(peer, accepted.duplex).await,
            purpose @ (Purpose::Append(_)
            | Purpose::Control(_)
            | Purpose::Heartbeats(_)
            | Purpose::Snapshot(_)
            | Purpose::Repair(_)
            | Purpose::Logs(_)) => {
                self.store.serve_peer(peer, purpose, accepted.duplex).await;
            }
        }
    }
}
