//! The store, which runs all Raft groups of a node over one write-ahead log. It opens them, serves their peers, starts
//! their background tasks and shuts them down.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use parking_lot::Mutex;
use tokio::sync::{RwLock, Semaphore};
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::peer::stream_open::Purpose;

use crate::env::{Clock, Disk, Duplex, Env, WatchReceiver, pause, sleep, spawn, timeout};
use crate::error::{Barred, StoreError, io_at};
use crate::faults::Faults;
use crate::group::{Group, GroupInner, Role};
use crate::identity::{Agreed, Identity, WAL_DIR};
use crate::log::LogStore;
use crate::network::{self, Network, StreamKind, Transport};
use crate::repair::Repair;
use crate::replica::{CheckpointLock, LogSynced, Replica, RewriteLimiter, TreeRenewer, log_sync_waiter};
use crate::segment::FileOwner;
use crate::space::{Ballast, Space};
use crate::state::StateMachine;
use crate::types::Raft;
use crate::waits::Waits;
use crate::wal::{GroupLog, Wal};
use crate::watched::{WatchReceiverOf, Watched};
use witness::{FollowerProgress, Witness};

mod compact;
mod config;
mod recover;
pub mod restore;
mod scrub;
mod trim;
mod wipe;
mod witness;

pub use config::{RaftTiming, StoreConfig};

/// Delay before another attempt to build a snapshot.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A handle to all Raft groups of a node and their storage. It is cheap to clone.
pub struct Store<E: Env>(Arc<Shared<E>>);

struct Shared<E: Env> {
    groups: BTreeMap<GroupId, Group<E>>,
    wal: Wal<E>,
    faults: Faults,
    space: Arc<Space<E>>,
    waits: Waits,
    repair: Arc<Repair<E>>,
    witness: Arc<Witness<E>>,
    stop: Arc<Watched<E, bool>>,
    /// Each stream holds a read lock while it is served, so that shutdown can wait for all streams before it stops
    /// Raft.
    streams_in_service: RwLock<()>,
    /// True until `shutdown` is first called.
    running: Mutex<bool>,
}

impl<E: Env> Clone for Store<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<E: Env> Store<E> {
    /// Opens the Raft groups in `config.dir`, which must be the data directory of `identity`, and starts them. A new
    /// directory first gets an empty write-ahead log.
    pub async fn open(env: E, identity: Identity, config: StoreConfig) -> Result<Self, StoreError> {
        let raft_config = Arc::new(config.raft_config(&identity)?);
        let wal = open_wal(&env, &identity, &config).await?;
        let is_blank = (0..config.groups).all(|id| wal.group(GroupId(id)).state().last.is_none());
        Agreed::of(&config).check_and_save(&env, &config.dir, is_blank).await?;
        let repair = Arc::new(Repair::new(env.clone(), identity, &config.peers, &config.dir, wal.clone()));
        Box::pin(repair.log()).await?;
        let witness = Witness::open(env.clone(), identity, config.dir.clone(), wal.clone(), config.groups).await;
        let witness = Arc::new(witness);
        let peers = if config.recover { &[][..] } else { &config.peers };
        let known = Box::pin(witness.query_peers_at_startup(peers)).await;
        let faults = Faults::default();
        let snapshot_build_lock = Arc::new(Semaphore::new(1));
        let stop = Arc::new(Watched::<E, bool>::new(false));
        let checkpoint = CheckpointLock::default();
        let space = Arc::new(Space::measure(env.clone(), config.dir.clone(), config.space).await);
        let ballast = Arc::new(Ballast::new(space.clone(), config.checkpoint_log_bytes));
        Box::pin(ballast.allocate_if_due()).await;
        spawn::<E>(space.clone().watch(wal.clone(), stop.subscribe()));
        let waits = Waits::default();
        let transport = Arc::new(Transport::new(env.clone(), identity, config.raft, config.snapshot_bytes_per_second));
        let rewrite_limiter = Arc::new(RewriteLimiter::new(config.compaction_bytes_per_second));
        let opening = GroupOpener {
            opened_at_ms: env.clock().now_ms(),
            env,
            identity,
            config,
            raft_config,
            faults,
            snapshot_build_lock,
            checkpoint,
            rewrite_limiter,
            space,
            ballast,
            waits,
            transport,
            repair,
            stop: stop.clone(),
        };
        spawn::<E>(report_wal_failure::<E>(wal.fault(), opening.faults.clone(), stop.subscribe()));
        let patience = opening.config.disk_patience;
        spawn::<E>(report_disk_hang(wal.clone(), patience, opening.faults.clone(), stop.subscribe()));
        let groups = Box::pin(opening.open_groups(&wal)).await.inspect_err(|_| stop.update(|stop| *stop = true))?;
        let (log_bytes, file_bytes) = (opening.config.log_bytes_between_trims(), opening.config.wal.file_bytes);
        witness.check_acknowledged_entries(&known, &groups);
        spawn::<E>(enable_elections_unless_barred(
            groups.values().cloned().collect(),
            witness.barred(),
            stop.subscribe(),
        ));
        spawn::<E>(trigger_heartbeats(
            groups.values().cloned().collect(),
            opening.config.raft.heartbeat,
            stop.subscribe(),
        ));
        if let Some(meta) = groups.get(&GroupId::META) {
            spawn::<E>(witness.clone().run_length_reports(meta.clone(), stop.subscribe()));
        }
        let scrubbed = groups.values().cloned().collect();
        spawn::<E>(scrub::run_scrubber(scrubbed, opening.config.scrub_bytes_per_second, stop.subscribe()));
        let renewed = groups.values().cloned().collect();
        spawn::<E>(scrub::snapshot_on_peer_request(renewed, opening.repair.clone(), stop.subscribe()));
        let trimmed = groups.values().cloned().collect();
        let ballast = opening.ballast.clone();
        spawn::<E>(trim::run_space_reclaimer(wal.clone(), trimmed, ballast, log_bytes, file_bytes, stop.subscribe()));
        let renewer = Arc::new(TreeRenewer::new(opening.space.clone()));
        for group in groups.values() {
            spawn::<E>(renewer.clone().run_renewals(group.0.replica.clone(), stop.subscribe()));
        }
        let dir = opening.config.dir.clone();
        let wiped = groups.values().cloned().collect();
        spawn::<E>(wipe::run_wiper(opening.env.clone(), dir, wal.clone(), wiped, renewer, stop.subscribe()));
        let GroupOpener { faults, space, waits, repair, .. } = opening;
        let (streams_in_service, running) = (RwLock::default(), Mutex::new(true));
        Ok(Self(Arc::new(Shared {
            groups,
            wal,
            faults,
            space,
            waits,
            repair,
            witness,
            stop,
            streams_in_service,
            running,
        })))
    }

    /// Returns the Raft group with this id, or `None` if the id is above the number of shards.
    pub fn group(&self, id: GroupId) -> Option<Group<E>> {
        self.0.groups.get(&id).cloned()
    }

    /// Returns all Raft groups of this node, in ascending order of id.
    pub fn groups(&self) -> impl Iterator<Item = Group<E>> + '_ {
        self.0.groups.values().cloned()
    }

    /// The write-ahead log, for its statistics.
    pub fn wal(&self) -> &Wal<E> {
        &self.0.wal
    }

    /// Returns the monitor of the node's free disk space.
    pub fn space(&self) -> &Space<E> {
        &self.0.space
    }

    /// Returns the counter of local readers that wait for commits. While there are any, leaders notify this node of
    /// commits without delay.
    pub fn waits(&self) -> &Waits {
        &self.0.waits
    }

    /// Sets the peers from which intact copies of damaged data are fetched.
    pub fn set_peers(&self, peers: Vec<NodeId>) {
        self.0.repair.set_peers(peers);
    }

    /// Returns whether `directory` is the id that the cluster's membership records for `peer`'s data directory. Returns
    /// `None` if this node knows no membership yet.
    pub fn knows_peer(&self, peer: NodeId, directory: DirectoryId) -> Option<bool> {
        let meta = self.0.groups.get(&GroupId::META)?;
        let members: BTreeMap<_, _> = meta.members().collect();
        (!members.is_empty()).then(|| members.get(&peer) == Some(&directory))
    }

    /// Serves a stream that `peer` has opened for Raft or for repairs, until it ends. The peer's cluster, node id and
    /// directory must have been checked when the stream was accepted.
    pub async fn serve_peer(&self, peer: NodeId, purpose: Purpose, duplex: Duplex<E::Net>) {
        let (kind, group) = match purpose {
            Purpose::Append(group) => (StreamKind::Replication, group.group),
            Purpose::Control(group) => (StreamKind::Heartbeat, group.group),
            Purpose::Snapshot(group) => (StreamKind::Snapshot, group.group),
            Purpose::Repair(_) => return self.serve_repair(peer, duplex).await,
            Purpose::Heartbeats(_) => return self.serve_heartbeats(peer, duplex).await,
            Purpose::Logs(_) => return self.serve_log_queries(peer, duplex).await,
            Purpose::Node(_)
            | Purpose::Ephemeral(_)
            | Purpose::Formation(_)
            | Purpose::Join(_)
            | Purpose::Inquiry(_) => return,
        };
        let Some(group) = self.group(GroupId(group)) else {
            return tracing::warn!(%peer, group, "peer opened a stream of a group that this node does not have");
        };
        let serve = async {
            self.0.witness.check_may_follow_peer(peer, &group.0, kind).await?;
            network::serve(&group.0, kind, peer, duplex).await.map_err(|error| error.to_string())
        };
        self.serve_until_stopped(peer, Box::pin(serve)).await;
    }

    async fn serve_heartbeats(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        let admitted = |id| async move {
            let group = self.group(id).ok_or_else(|| format!("this node has no group {id}"))?;
            self.0.witness.check_may_follow_peer(peer, &group.0, StreamKind::Heartbeat).await?;
            Ok(group)
        };
        let serve =
            async { network::serve_heartbeats(peer, duplex, admitted).await.map_err(|error| error.to_string()) };
        self.serve_until_stopped(peer, serve).await;
    }

    /// Runs `serve` until it finishes, the store stops, or this node must leave the cluster.
    async fn serve_until_stopped(&self, peer: NodeId, serve: impl Future<Output = Result<(), String>>) {
        let _serving = self.0.streams_in_service.read().await;
        let (mut stop, mut barred) = (self.0.stop.subscribe(), self.0.witness.barred());
        if *stop.borrow_watched() || barred.borrow_watched().is_some() {
            return;
        }
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            _ = barred.changed() => {}
            served = serve => if let Err(error) = served {
                tracing::debug!(%peer, %error, "raft stream ended");
            }
        }
    }

    /// Answers a peer's repair requests from this node's files. First writes out the segments, since the newest bytes
    /// of an idle shard may be only in memory.
    async fn serve_repair(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        tracing::warn!(%peer, "a node is fetching intact copies of its damaged data");
        for group in self.0.groups.values() {
            if let Err(error) = group.0.replica.segments.write_all_buffered().await {
                tracing::warn!(group = %group.id(), %error, "the newest segment bytes cannot be written for a repair");
            }
        }
        self.0.repair.serve(duplex).await.ok();
    }

    /// Answers a peer that asks how long its own log was when it last reported to this node. The peer uses the answer
    /// to detect that it was started from an old copy of its data.
    async fn serve_log_queries(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        let _serving = self.0.streams_in_service.read().await;
        let mut stop = self.0.stop.subscribe();
        if *stop.borrow_watched() || self.barred().is_some() {
            return;
        }
        let followed = |group| {
            let status = self.group(group).map(|group| group.status()).filter(|status| status.role == Role::Leader);
            status.map_or_else(FollowerProgress::default, |status| {
                let confirmed = status.matched.get(&peer).copied().unwrap_or(0).min(status.committed_index);
                FollowerProgress { leads: true, confirmed }
            })
        };
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            served = self.0.witness.serve(peer, duplex, followed) => if let Err(error) = served {
                tracing::debug!(%peer, %error, "stream about logs ended");
            }
        }
    }

    /// Returns the reason, if any, why this node must stay out of the cluster: it was started from an old copy of its
    /// directory, or its committed entries conflict with those of its peers. Such a node answers no peer and starts no
    /// election. The process should report the reason and stop the store.
    pub fn barred(&self) -> Option<Barred> {
        self.0.witness.barred().borrow_watched().clone()
    }

    /// Resolves with the first fatal error of any group, after which the process must exit.
    pub fn faults(&self) -> impl Future<Output = String> + Send + 'static {
        self.0.faults.wait()
    }

    /// Stops all groups, and then the write-ahead log. Transfer this node's leaderships before calling this.
    pub async fn shutdown(&self) {
        if !std::mem::replace(&mut *self.0.running.lock(), false) {
            return;
        }
        self.0.stop.update(|stop| *stop = true);
        drop(self.0.streams_in_service.write().await);
        // Writes that wait for free space would wait for ever.
        self.0.wal.give_up_waiting();
        self.0.groups.values().for_each(|group| group.0.replica.segments.give_up_waiting());
        for group in self.0.groups.values() {
            if let Err(error) = group.0.raft.shutdown().await {
                tracing::warn!(group = %group.id(), %error, "Raft did not shut down cleanly");
            }
        }
        self.0.wal.shutdown().await;
    }
}

/// The settings and shared resources with which a store opens its groups.
struct GroupOpener<E: Env> {
    /// Wall-clock time at which the opening began.
    opened_at_ms: u64,
    env: E,
    identity: Identity,
    config: StoreConfig,
    raft_config: Arc<openraft::Config>,
    faults: Faults,
    snapshot_build_lock: Arc<Semaphore>,
    checkpoint: CheckpointLock,
    rewrite_limiter: Arc<RewriteLimiter<E>>,
    space: Arc<Space<E>>,
    ballast: Arc<Ballast<E>>,
    waits: Waits,
    transport: Arc<Transport<E>>,
    repair: Arc<Repair<E>>,
    stop: Arc<Watched<E, bool>>,
}

impl<E: Env> GroupOpener<E> {
    /// Opens all groups. Aborts at the first fatal error, because Raft's replay of the log might otherwise wait for a
    /// checkpoint that never comes.
    async fn open_groups(&self, wal: &Wal<E>) -> Result<BTreeMap<GroupId, Group<E>>, StoreError> {
        let opened = async {
            let mut groups = BTreeMap::new();
            for id in (0..self.config.groups).map(GroupId) {
                let group = self.open_group(id, wal.group(id)).await?;
                spawn::<E>(report_raft_failure(group.clone(), self.faults.clone(), self.stop.subscribe()));
                spawn::<E>(run_snapshot_builder(group.clone(), self.stop.subscribe()));
                spawn::<E>(scrub::repair_damaged_segments(group.clone(), self.repair.clone(), self.stop.subscribe()));
                if !id.is_meta() {
                    let segment_bytes = self.config.segment_bytes;
                    spawn::<E>(compact::run_compactor(
                        group.clone(),
                        self.rewrite_limiter.clone(),
                        segment_bytes,
                        self.stop.subscribe(),
                    ));
                }
                groups.insert(id, group);
            }
            Ok(groups)
        };
        tokio::select! {
            biased;
            fault = self.faults.wait() => Err(StoreError::Fault(fault)),
            opened = opened => opened,
        }
    }

    async fn open_group(&self, id: GroupId, log: GroupLog<E>) -> Result<Group<E>, StoreError> {
        let (config, node) = (&self.config, self.identity.node);
        let owner = FileOwner { cluster: self.identity.cluster, group: id };
        let purged = log.state().purged.map(|id| id.index);
        let dir = group_dir(&config.dir, id);
        let replica = Replica::open(&self.env, &dir, owner, purged, config.replica(), Some(&self.repair));
        let replica = Arc::new(Box::pin(replica).await?.with_checkpoint_lock(self.checkpoint.clone()));
        let base = replica.applied_meta().last_log_id;
        log.begin_after(base).await.map_err(io_at("purge the log in", &config.dir))?;
        if config.recover {
            let alone =
                recover::append_sole_member_entries(&log, &self.identity, config.lost_from_ms, self.opened_at_ms);
            alone.await.map_err(io_at("recover the log in", &dir))?;
        }
        replica.segments.report_to(self.faults.clone());
        let synced = log_sync_waiter(log.clone());
        self.spawn_replica_tasks(&replica, &synced);
        let network = Network::new(self.transport.clone(), id, replica.clone(), log.clone());
        let peers = network.peers();
        let followers = network.followers();
        let (store, machine) = (LogStore::new(log.clone()), StateMachine::new(replica.clone(), log.clone()));
        let raft: Raft<E, StateMachine<E>> = Raft::new(node, self.raft_config.clone(), network, store, machine)
            .await
            .map_err(|fatal| StoreError::Raft { group: id, why: fatal.to_string() })?;
        followers.track_voters::<E>(raft.server_metrics());
        let inner = GroupInner {
            id,
            node,
            raft,
            replica,
            synced,
            log,
            snapshot_build_lock: self.snapshot_build_lock.clone(),
            space: self.space.clone(),
            ballast: self.ballast.clone(),
            waits: self.waits.clone(),
            followers,
            peers,
            last_completed_wipe: wipe::load_wipe_number(&self.env, &dir).await.into(),
        };
        let group = Group(Arc::new(inner));
        self.verify_directory_id(&group)?;
        Ok(group)
    }

    /// Starts the background tasks of a replica. Call it before Raft starts, since Raft replays the log and `apply` may
    /// wait for a checkpoint.
    fn spawn_replica_tasks(&self, replica: &Arc<Replica<E>>, synced: &LogSynced) {
        let (tended, synced) = (replica.clone(), synced.clone());
        let stop = self.stop.subscribe();
        spawn::<E>(async move { tended.run_checkpoints(synced, stop).await });
        spawn::<E>(write_segments(replica.clone(), self.faults.clone(), self.stop.subscribe()));
        let rewriter = replica.clone();
        let rewrite_limiter = self.rewrite_limiter.clone();
        let repair = self.repair.clone();
        let ballast = self.ballast.clone();
        let stop = self.stop.subscribe();
        spawn::<E>(async move { rewriter.run_segment_rewrites(rewrite_limiter, repair, ballast, stop).await });
        let (watched, faults) = (replica.clone(), self.faults.clone());
        let mut stop = self.stop.subscribe();
        spawn::<E>(async move {
            tokio::select! {
                biased;
                _ = stop.changed() => {}
                () = watched.report_tree_damage_when_found(faults) => {}
            }
        });
    }

    /// Checks that the group's membership records this data directory's id for this node. The same node id on another
    /// disk is refused.
    fn verify_directory_id(&self, group: &Group<E>) -> Result<(), StoreError> {
        let own = self.identity.directory;
        match group.members().find(|(node, _)| *node == self.identity.node) {
            Some((node, member)) if member != own => Err(StoreError::Config(format!(
                "{}: the membership of {} records the directory id {member} for node {node}, but this directory has \
                 the id {own}; point the node at its own directory",
                self.config.dir.display(),
                group.id()
            ))),
            _ => Ok(()),
        }
    }
}

/// The directory of a group's snapshots and segments.
pub(crate) fn group_dir(dir: &Path, group: GroupId) -> PathBuf {
    dir.join("groups").join(group.to_string())
}

async fn open_wal<E: Env>(env: &E, identity: &Identity, config: &StoreConfig) -> Result<Wal<E>, StoreError> {
    let dir = config.dir.join(WAL_DIR);
    let minting = Identity::is_creation_unfinished(env, &config.dir).await?;
    if minting {
        // Its contents do not count: no other node has been told of this directory yet.
        env.disk().remove_dir_all(&dir).await.map_err(io_at("remove", &dir))?;
        Wal::create(env, &dir, identity.cluster, &config.wal).await?;
        Identity::finish_directory_creation(env, &config.dir).await?;
    }
    Ok(Wal::open(env, &dir, identity.cluster, config.wal.clone()).await?)
}

/// Enables elections in all groups, and disables them again if this node must leave the cluster.
async fn enable_elections_unless_barred<E: Env>(
    groups: Vec<Group<E>>,
    mut barred: WatchReceiverOf<E, Option<Barred>>,
    mut stop: WatchReceiverOf<E, bool>,
) {
    loop {
        let may_lead = barred.borrow_watched().is_none();
        groups.iter().for_each(|group| group.0.raft.runtime_config().elect(may_lead));
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            changed = barred.changed() => if changed.is_err() { return },
        }
    }
}

/// Triggers the heartbeats of all groups that this node leads at the same moment, so that they share a packet.
async fn trigger_heartbeats<E: Env>(groups: Vec<Group<E>>, interval: Duration, mut stop: WatchReceiverOf<E, bool>) {
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            () = pause::<E>(interval) => {}
        }
        let led = groups.iter().filter(|group| group.is_leader());
        let triggered = futures::future::join_all(led.map(|group| async { group.0.raft.trigger().heartbeat().await }));
        // A group with a full inbox must not delay the next heartbeats of the others.
        timeout::<E, _>(interval / 10, triggered).await;
    }
}

/// Writes a replica's segments in the background until the store stops. A failed write is a fatal error.
async fn write_segments<E: Env>(replica: Arc<Replica<E>>, faults: Faults, mut stop: WatchReceiverOf<E, bool>) {
    let written = tokio::select! {
        biased;
        _ = stop.changed() => return,
        written = replica.segments.run_background_writes() => written,
    };
    if let Err(error) = written {
        faults.report(format!(
            "write segments in {}: {error}; check the disk (dmesg), then start the node, which writes them again from \
             its log",
            replica.segments.dir().display()
        ));
    }
}

/// Reports a fatal error if the group's Raft instance stops for any reason other than a shutdown.
async fn report_raft_failure<E: Env>(group: Group<E>, faults: Faults, mut stop: WatchReceiverOf<E, bool>) {
    // Every watch closes when Raft ends. The vote changes only in elections, and the metrics with each append.
    let mut votes = group.0.raft.watch_vote_progress();
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            changed = votes.changed() => if changed.is_ok() { continue },
        }
        let state = group.0.raft.metrics().borrow_watched().running_state.clone();
        let stopping = *stop.borrow_watched();
        match state {
            Err(Fatal::Stopped) | Ok(()) if stopping => {}
            Err(fatal) => faults.report(format!("group {}: {fatal}", group.id())),
            Ok(()) => faults.report(format!("group {}: raft ended without a reason", group.id())),
        }
        return;
    }
}

async fn report_wal_failure<E: Env>(
    fault: impl Future<Output = String> + Send,
    faults: Faults,
    mut stop: WatchReceiverOf<E, bool>,
) {
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        error = fault => faults.report(error),
    }
}

/// Reports a fatal error if a write to the log takes longer than `patience`. Heartbeats need no disk, so a leader whose
/// disk hangs would otherwise keep leading without serving anybody.
async fn report_disk_hang<E: Env>(wal: Wal<E>, patience: Duration, faults: Faults, mut stop: WatchReceiverOf<E, bool>) {
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            () = sleep::<E>(patience / 4) => {}
        }
        let waits = wal.stats().in_flight.unwrap_or_default();
        if waits >= patience {
            return faults.report(format!(
                "write-ahead log: a write has taken {waits:?} so far, expected less than {patience:?}: the disk \
                 hangs. This node stops so that the other nodes take over; check the disk before you start it again"
            ));
        }
    }
}

/// Builds snapshots when they are due. A failure is not fatal: the log is kept, and another attempt follows.
async fn run_snapshot_builder<E: Env>(group: Group<E>, mut stop: WatchReceiverOf<E, bool>) {
    let mut due = group.0.replica.snapshot_due();
    let mut built = 0;
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            // `wait_until` and not `changed`, since a snapshot may have been requested while the group was
            // opened.
            asked = due.wait_until(|asked| *asked > built) => match asked {
                Ok(asked) => built = asked,
                Err(_) => return,
            },
        }
        while let Err(error) = group.snapshot().await {
            let frees_deleted_data = group.0.replica.reclaimable_bytes() > 0;
            if error.is_disk_full() && frees_deleted_data && group.0.ballast.release().await {
                // Another program may take the space, so the next attempt does not wait.
                continue;
            }
            tracing::warn!(group = %group.id(), %error, "could not build a snapshot; it will be tried again");
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = sleep::<E>(SNAPSHOT_RETRY_DELAY) => {}
            }
        }
    }
}
