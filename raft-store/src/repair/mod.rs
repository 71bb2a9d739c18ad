//! Repairs damaged data on this node's disk with copies from peers (promise P9): payloads of log entries, blocks of
//! segments, and a whole snapshot if neither tables nor snapshots are left. The checksums of entries and blocks are
//! still intact on this node, so any peer can supply the data, even if every node has damage of its own.
//!
//! A starting node waits until all of its data is repaired. Until then it could neither apply entries nor lead, and it
//! does not vote. It already serves repair requests, since nodes that are damaged at the same time would otherwise wait
//! for each other.

mod base;
mod combine;
mod log;
mod peer;
mod segment;
mod serve;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::peer::stream_open::Purpose;

use crate::env::{Duplex, Env, Net, NetError, sleep, spawn, timeout};
use crate::identity::Identity;
use crate::stream::accept_stream;
use crate::wal::Wal;
use crate::watched::{WatchReceiverOf, Watched};
use peer::Peer;
use serve::RepairSource;

/// Timeout for connecting to a peer. It is short, so that a node that is down does not delay a reader while other nodes
/// have the data.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the peers are asked again for missing data.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of repair attempts between two warnings that data is still missing.
const REPAIR_ATTEMPTS_PER_WARNING: u32 = 30;

/// The node's repair service. It fetches intact copies of damaged data from peers, and answers the peers' requests for
/// such copies.
pub struct Repair<E: Env> {
    env: E,
    identity: Identity,
    peers: Mutex<Vec<NodeId>>,
    local: RepairSource<E>,
}

impl<E: Env> Repair<E> {
    /// Creates the repair service for the node `identity`, whose data directory is `dir`.
    pub fn new(env: E, identity: Identity, peers: &[NodeId], dir: &Path, wal: Wal<E>) -> Self {
        let peers = peers.iter().copied().filter(|peer| *peer != identity.node).collect();
        let asked = Arc::new(Watched::<E, Option<GroupId>>::new(None));
        let local = RepairSource { env: env.clone(), dir: dir.into(), wal, asked };
        Self { env, identity, peers: Mutex::new(peers), local }
    }

    /// Sets the peers from which intact data is fetched.
    pub(crate) fn set_peers(&self, peers: Vec<NodeId>) {
        *self.peers.lock() = peers;
    }

    fn peers(&self) -> Vec<NodeId> {
        self.peers.lock().clone()
    }

    /// Answers a peer's repair requests until the peer ends the stream.
    pub async fn serve(&self, duplex: Duplex<E::Net>) -> Result<(), NetError> {
        self.local.serve(duplex).await
    }

    /// Returns a watcher whose value is the id of the group for which a peer last requested a snapshot. That group
    /// should build a new snapshot, since its existing ones may be damaged or too old for the peer.
    pub fn asked(&self) -> WatchReceiverOf<E, Option<GroupId>> {
        self.local.asked.subscribe()
    }

    /// Connects to all peers. Returns the connections that succeeded, and whether all of them did.
    async fn connect_to_peers(&self) -> (Vec<Peer<E>>, bool) {
        let connect = |peer: &NodeId| {
            let connected = Peer::connect(&self.env, &self.identity, *peer);
            async move { timeout::<E, _>(CONNECT_TIMEOUT, connected).await?.ok() }
        };
        let peers = self.peers();
        let reached = futures::future::join_all(peers.iter().map(connect)).await;
        let reached: Vec<_> = reached.into_iter().flatten().collect();
        let all = reached.len() == peers.len();
        (reached, all)
    }

    /// Sleeps before the next repair attempt, and periodically logs that no reachable peer has the `missing` data.
    pub(crate) async fn wait(&self, round: u32, missing: &str) {
        if round.is_multiple_of(REPAIR_ATTEMPTS_PER_WARNING) {
            tracing::warn!(
                missing,
                "data on this node is damaged, and no reachable node has an intact copy; this node keeps asking. If \
                 the nodes that have a copy are permanently lost, start this node with an empty data directory"
            );
        }
        sleep::<E>(RETRY_DELAY).await;
    }

    /// Runs `work` during startup, and meanwhile answers the repair requests of peers.
    pub async fn early<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            done = work => done,
            never = self.serve_during_startup() => match never {},
        }
    }

    /// Accepts and serves repair streams from peers during startup. Refuses all other streams.
    async fn serve_during_startup(&self) -> Infallible {
        loop {
            let Ok((peer, duplex)) = self.env.net().accept().await else { return std::future::pending().await };
            let identity = self.identity;
            let local = self.local.clone();
            let known = self.peers().contains(&peer);
            spawn::<E>(async move {
                let check =
                    |_: DirectoryId, purpose: &Purpose| match purpose {
                        Purpose::Repair(_) if known => Ok(()),
                        _ => Err("starting: this node is fetching intact copies of damaged data from the other nodes"
                            .to_owned()),
                    };
                if let Ok(accepted) = accept_stream::<E>(&identity, peer, duplex, check).await {
                    local.serve(accepted.duplex).await.ok();
                }
            });
        }
    }
}
