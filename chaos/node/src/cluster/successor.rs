//! New nodes on which a cluster continues from a backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use prost::Message;
use unibus_broker_core::cluster::plan::Plan as Planned;
use unibus_broker_core::cluster::restore::{self, Place};
use unibus_broker_core::service::{Outcome, Service};
use unibus_proto::file_hash::FileSum;
use unibus_proto::id::{ClusterId, GroupId, NodeId};
use unibus_proto::v1::{BackupRecord, OpenRequest, OpeningStep, RestoreNotice, opening_step};
use unibus_raft_store::StoreConfig;
use unibus_raft_store::store::restore::SavedSnapshot;

use super::{Cluster, DATA_DIR, Inner, Slot, State, joining_key, plan_node};
use crate::sim::env::{SimEnv, SimRng};
use crate::sim::filesystem::Filesystem;
use crate::sim::grpc::authority_signature;
use crate::sim::net::SimNet;

const BACKUP_DIR: &str = "/backup";

/// A complete backup.
#[derive(Clone, Debug)]
pub struct Saved {
    /// Time of the client's call. Everything that was answered before is in the backup.
    pub began: u64,
    /// Its record.
    pub record: BackupRecord,
    /// The files that the record lists.
    pub files: BTreeMap<FileSum, Bytes>,
}

fn place_of(sum: FileSum) -> PathBuf {
    Path::new(BACKUP_DIR).join(hex::encode(sum.hash))
}

impl Cluster {
    /// As many new nodes in the same network, with the data of a backup on their disks. No node runs yet, and the
    /// cluster is closed.
    pub async fn successor(&self, saved: &Saved) -> Result<Self, String> {
        let Inner { handle, hub, listeners, seed, planned, store, sync_nanos, .. } = &*self.inner;
        let last = self.ids().last().map_or(0, |id| id.0);
        let ids = (1..).map(|more| NodeId(last + more)).take(planned.nodes.len());
        let keys: Vec<_> = ids.map(|id| (id, joining_key(*seed, id))).collect();
        let nodes = keys.iter().map(|(id, key)| plan_node(*id, key)).collect();
        let slot = |(id, key)| (id, Slot::blank(*seed, *sync_nanos, id, key));
        let state = State { slots: keys.into_iter().map(slot).collect(), ..State::default() };
        let inner = Inner {
            handle: handle.clone(),
            hub: hub.clone(),
            listeners: listeners.clone(),
            seed: *seed,
            planned: Planned { nodes, ..planned.clone() },
            store: store.clone(),
            limits: self.inner.limits,
            sync_nanos: *sync_nanos,
            state: Mutex::new(state),
        };
        let cluster = Self { inner: Arc::new(inner) };
        cluster.fill_boxed(saved).await?;
        Ok(cluster)
    }

    /// Opens a closed cluster through one of its running nodes, and repeats no lost change. Safe to repeat.
    pub fn open_unchanged(&self) -> BoxFuture<'static, Result<(), String>> {
        let node = self.ids().into_iter().filter(|id| self.is_awake(*id)).find_map(|id| self.node(id));
        let cluster = self.cluster_id();
        Box::pin(async move {
            let service = node.ok_or("no node runs")?.service();
            open_unchanged(&service, cluster).await.map_err(|failure| failure.to_string())
        })
    }

    /// The box keeps the store's code in this library, as in [`crate::sim::node`].
    fn fill_boxed<'a>(&'a self, saved: &'a Saved) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(self.fill(saved))
    }

    async fn fill(&self, saved: &Saved) -> Result<(), String> {
        let Inner { hub, seed, planned, store, .. } = &*self.inner;
        let mut files = Filesystem::new(Path::new(DATA_DIR));
        files.create_dir_all(Path::new(BACKUP_DIR));
        for (sum, bytes) in &saved.files {
            let inode = files.create(&place_of(*sum)).map_err(|error| error.to_string())?;
            files.write(inode, 0, bytes.clone());
        }
        let place = |(id, slot): (&NodeId, &Slot)| {
            slot.disk.replace(files.copy());
            let (net, rng) = (SimNet::new(hub.clone(), *id), SimRng::stream(*seed, "restore", id.0));
            let env = SimEnv::new(net, slot.disk.clone(), slot.clock.clone(), rng);
            (*id, Place { env, dir: DATA_DIR.into() })
        };
        let places = self.lock().slots.iter().map(place).collect();
        let read = saved.record.groups.iter().map(|group| {
            let owner = (planned.cluster, GroupId(group.group));
            SavedSnapshot::read(owner, group.manifest.clone(), Path::new(BACKUP_DIR), place_of)
        });
        let snapshots = read.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        let config = StoreConfig { groups: planned.groups(), ..store.clone() };
        let backup_ms = saved.record.source.as_ref().map_or(0, |source| source.time_ms);
        let lost = restore::Lost { backup_ms, revisions_from: 0 };
        restore::fill(planned, places, &config, snapshots, lost).await
    }
}

async fn open_unchanged(service: &Service<SimEnv>, cluster: ClusterId) -> Outcome<()> {
    let shards = service.shards();
    shards.barrier(GroupId::META).await?;
    let (restore, access) = shards.meta().view(|machine| (machine.closed_restore(), machine.access_head()));
    let Some(restore) = restore else { return Ok(()) };

    let history = restore.history;
    let lost_from_ms = restore.lost_from_ms;
    let mut notice = RestoreNotice { history, lost_from_ms, lost_until_ms: history, signatures: Vec::new(), access };
    notice.signatures.push(authority_signature(&notice.signed_bytes(cluster)).into());
    let step = OpeningStep { history, step: Some(opening_step::Step::Notice(notice)) };
    let request = OpenRequest { step: step.encode_to_vec().into(), signatures: Vec::new() };
    service.open(service.authorize_step(true, &request)?).await.map(drop)
}
