//! Readiness of a node, and its disk usage.
//!
//! A node is ready when its replica of every group is up to date ([`replica_health`](super::replica_health)) and its
//! disk accepts messages. It has then applied everything committed while it was away, and receives the entries
//! committed since its start, so that the next node may be stopped.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Semaphore;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::{FollowerStatus, NodeState, NodeStatus, ReplicaStatus};
use unibus_raft_store::env::{Disk, Env, Instant, InstantOf, now, pause, spawn};
use unibus_raft_store::error::Barred;
use unibus_raft_store::{Group, Store};

use super::disk_trend::DiskTrend;
use super::replica_health::{Doubt, Fault, LAG_MAX, ReplicaHealth, Seen, name_groups};
use crate::cluster::formation::Formation;
use crate::cluster::members::Members;
use crate::service::{Failure, Service, Vitals};
use crate::shard::Shards;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Interval at which the disk usage is measured: a node may have thousands of files.
const MEASURE_EVERY: Duration = Duration::from_secs(60);
/// Silence after which a leader or its followers may be gone. Nodes exchange their status each second.
const HEARD_WITHIN: Duration = Duration::from_millis(1_500);
/// Time without an answer to its leader after which a follower that is heard counts as cut off.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);
/// Elections of one group within [`STORM_TIME`] that make a node not ready. A failover takes one or two.
const STORM_ELECTIONS: usize = 5;
const STORM_TIME: Duration = Duration::from_secs(20);
/// Time without an election after which they are over.
const STORM_OVER: Duration = Duration::from_secs(6);
/// Precision of reported silences. A status that hardly changes compresses well.
const SILENCE_GRAIN_MS: u64 = 500;

/// Readiness and disk, kept up to date by [`watch`](Self::watch).
pub struct NodeVitals<E: Env> {
    env: E,
    node: NodeId,
    dir: PathBuf,
    store: Store<E>,
    formation: Arc<Formation<E>>,
    members: Arc<Members<E>>,
    started: InstantOf<E>,
    replicas: Mutex<BTreeMap<GroupId, Watched<E>>>,
    not_ready: RwLock<Vec<String>>,
    used_bytes: AtomicU64,
    disk_trend: Mutex<DiskTrend<InstantOf<E>>>,
    is_stopping: AtomicBool,
    /// Closed after the first check.
    looked: Semaphore,
}

/// A replica of this node.
struct Watched<E: Env> {
    health: ReplicaHealth<InstantOf<E>>,
    /// Set while a barrier is under way.
    is_proving: bool,
    /// An entry committed since this node started: once it is applied here, entries reach this node.
    entry: Option<u64>,
    /// While this node leads the group: the time since which each other member has not answered.
    silent: BTreeMap<NodeId, InstantOf<E>>,
}

impl<E: Env> NodeVitals<E> {
    /// Creates the vitals of a node that has just been opened.
    pub fn new(
        env: E,
        node: NodeId,
        dir: PathBuf,
        store: Store<E>,
        formation: Arc<Formation<E>>,
        members: Arc<Members<E>>,
    ) -> Self {
        let started = now::<E>();
        let watched = |group: Group<E>| {
            let health = ReplicaHealth::new(started);
            (group.id(), Watched { health, is_proving: false, entry: None, silent: BTreeMap::new() })
        };
        Self {
            replicas: Mutex::new(store.groups().map(watched).collect()),
            env,
            node,
            dir,
            store,
            formation,
            members,
            started,
            not_ready: RwLock::new(vec!["starting".into()]),
            used_bytes: AtomicU64::new(0),
            disk_trend: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            looked: Semaphore::new(0),
        }
    }

    /// Checks the node until its service has stopped.
    pub async fn watch(self: Arc<Self>, service: Service<E>) {
        let mut measured: Option<InstantOf<E>> = None;
        loop {
            let mut reasons = self.look(&service);
            reasons.extend(self.store.space().refuses_writes().map(|why| format!("takes no new messages: {why}")));
            self.say(reasons);
            if measured.is_none_or(|measured| measured.elapsed() >= MEASURE_EVERY) {
                measured = Some(now::<E>());
                self.measure().await;
            }
            self.looked.close();
            tokio::select! {
                biased;
                () = service.stopped() => break,
                () = pause::<E>(LOOK_EVERY) => {}
            }
        }
        self.say(vec![self.removed().unwrap_or_else(|| "shutting down".into())]);
    }

    /// Resolves after the first check: before it, readiness and disk usage are unknown.
    pub async fn looked(&self) {
        drop(self.looked.acquire().await);
    }

    /// Marks the node as stopping: it is no longer ready, but serves until it stops.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.say(vec!["shutting down".into()]);
    }

    /// Returns true if clients should be sent here. A drained node still serves, but gets no new clients.
    pub fn wants_clients(&self) -> bool {
        let stays = self.members.state_of(self.node).is_none_or(|state| state == NodeState::Voter);
        stays && self.not_ready().is_empty()
    }

    fn say(&self, reasons: Vec<String>) {
        let mut said = self.not_ready.write();
        match (said.is_empty(), reasons.is_empty()) {
            (false, true) => tracing::info!("ready"),
            // The log already has the shutdown.
            (true, false) if self.is_stopping.load(Ordering::Relaxed) => {}
            (true, false) => tracing::warn!(why = reasons.join("; "), "no longer ready"),
            _ => {}
        }
        *said = reasons;
    }

    fn removed(&self) -> Option<String> {
        let why = self.members.removed()?;
        // The directory of a node that was barred and not removed may hold the only copy of some data.
        if let Some(barred) = self.store.barred() {
            let may_heal =
                self.members.is_bundled() && matches!(barred, Barred::OlderCopy { .. } | Barred::Forgotten { .. });
            let shortcut = "A node with a spare needs no such replacement: start it with an empty data directory";
            return Some(if may_heal { format!("{why}. {shortcut}") } else { why });
        }
        let remedy = match self.members.is_bundled() {
            true => {
                "this data directory is out of date. If a spare has replaced the node, start the node with the spare's \
                 disk, or with an empty directory to use the next spare; otherwise stop it"
            }
            false => "stop this node; its data directory is no longer needed",
        };
        Some(format!("{why}; {remedy}"))
    }

    fn look(self: &Arc<Self>, service: &Service<E>) -> Vec<String> {
        if let Some(why) = self.removed() {
            return vec![why];
        }
        if self.is_stopping.load(Ordering::Relaxed) {
            return vec!["shutting down".into()];
        }
        if let Some(waiting) = self.formation.waiting_for() {
            return vec![format!("waiting for {waiting}")];
        }
        let faults = self.look_at_replicas(service);
        for group in service.shards().ids() {
            let fault = faults.get(&group).filter(|fault| fault.doubt.is_some());
            let why = fault.map(|fault| self.explain_alike(fault.doubt, &[(group, *fault)], service));
            if service.shards().set_stale(group, why) {
                service.wake_subscriptions();
            }
        }
        match service.not_heard() {
            Some(why) => vec![why],
            None => self.explain(&faults, service).into_iter().chain(self.election_storm()).collect(),
        }
    }

    /// Describes the groups that keep electing leaders, if there are any.
    fn election_storm(&self) -> Option<String> {
        let storms = |group: &Group<E>| {
            group.elections_within(STORM_TIME) >= STORM_ELECTIONS && group.elections_within(STORM_OVER) > 0
        };
        let groups: Vec<GroupId> = self.store.groups().filter(storms).map(|group| group.id()).collect();
        (!groups.is_empty()).then(|| {
            format!(
                "{}: the leadership is unstable, with {STORM_ELECTIONS} or more elections in {} s; run `unibusctl \
                 status`, and look for packet loss between the nodes or a slow disk",
                name_groups(&groups, self.store.groups().count()),
                STORM_TIME.as_secs()
            )
        })
    }

    /// Checks each replica, and starts barriers for those that need one; returns their faults.
    fn look_at_replicas(self: &Arc<Self>, service: &Service<E>) -> BTreeMap<GroupId, Fault> {
        let (shards, now) = (service.shards(), now::<E>());
        let peers = shards.peers();
        let said: Vec<NodeStatus> = peers.ids().into_iter().filter_map(|peer| peers.status_of(peer)).collect();
        let said: Vec<NodeStatus> = said.into_iter().filter(|status| status.reachable).collect();
        let mut faults = BTreeMap::new();
        for group in self.store.groups() {
            let seen = self.look_at(&group, shards, &said);
            let mut replicas = self.replicas();
            let Some(watched) = replicas.get_mut(&group.id()) else { continue };
            watched.health.allow(peers.allowance());
            watched.health.look(&seen, now);
            watched.note_silences(&group, now);
            faults.extend(watched.health.fault(now).map(|fault| (group.id(), fault)));
            if watched.health.needs_proof() && !watched.is_proving {
                watched.is_proving = true;
                spawn::<E>(self.clone().prove(service.clone(), group.id()));
            }
        }
        faults
    }

    fn look_at(&self, group: &Group<E>, shards: &Shards<E>, said: &[NodeStatus]) -> Seen {
        let is_its = |replica: &&ReplicaStatus| replica.group == group.id().0;
        let replicas = said.iter().filter_map(|status| status.replicas.iter().find(is_its));
        let committed = replicas.map(|replica| replica.committed_index).max().unwrap_or(0);
        let allowance = shards.peers().allowance();
        let doubt = match group.leader() {
            Some(leader) if leader == shards.node() => {
                (!group.leads_majority(HEARD_WITHIN + allowance)).then_some(Doubt::Leaderless)
            }
            Some(leader) if shards.peers().is_heard(leader, HEARD_WITHIN + allowance) => {
                let leaders = said.iter().find(|status| status.node_id == leader.0);
                let leaders = leaders.and_then(|status| status.replicas.iter().find(is_its));
                let is_down = shards.peers().link(leader).is_none_or(|link| link.down().is_some());
                leaders.and_then(|replica| self.doubt_of(replica, allowance)).or(is_down.then_some(Doubt::Unreached))
            }
            _ => Some(Doubt::Leaderless),
        };
        Seen { applied: group.applied_index(), committed, doubt }
    }

    /// The reason to doubt this replica that its leader's status gives. Earlier versions do not report who answers
    /// them, and give none.
    fn doubt_of(&self, leaders: &ReplicaStatus, allowance: Duration) -> Option<Doubt> {
        let own = |follower: &&FollowerStatus| follower.node_id == self.node.0;
        let silent_ms = leaders.followers.iter().find(own).map_or(0, |it| it.silent_ms);
        // Silence from before this node started does not count.
        let silent = Duration::from_millis(silent_ms).min(self.started.elapsed());
        match leaders.role.as_str() {
            "candidate" => Some(Doubt::Leaderless),
            "leader" if silent >= ANSWERS_WITHIN + allowance => Some(Doubt::CutOff),
            _ => None,
        }
    }

    async fn prove(self: Arc<Self>, service: Service<E>, group: GroupId) {
        let since = now::<E>();
        let proven = self.catch_up(service.shards(), group).await;
        if let Err(why) = &proven {
            tracing::debug!(%group, %why, "the replica is not known to be up to date");
        }
        if let Some(watched) = self.replicas().get_mut(&group) {
            watched.is_proving = false;
            if proven.is_ok() {
                watched.health.prove(since);
            }
        }
    }

    /// Returns when this node has applied everything committed before, and an entry committed since its start: in an
    /// idle group, nothing else would show that the leader does not reach this node.
    async fn catch_up(&self, shards: &Shards<E>, group: GroupId) -> Result<(), Failure> {
        shards.barrier_within(group, LAG_MAX).await?;
        let known = self.replicas().get(&group).and_then(|watched| watched.entry);
        let entry = match known {
            Some(entry) => entry,
            // The entry changes nothing. A tick would let messages expire by log time, even while that is in doubt.
            None => match shards.propose_nothing(group).await {
                Ok(entry) => entry,
                // Nothing is committed then that this node could lack.
                Err(failure) if failure.code == ErrorCode::DiskFull => return Ok(()),
                Err(failure) => return Err(failure),
            },
        };
        if let Some(watched) = self.replicas().get_mut(&group) {
            watched.entry = Some(entry);
        }
        shards.wait_applied(group, entry, LAG_MAX).await
    }

    /// Describes the faults, one line per kind.
    fn explain(&self, faults: &BTreeMap<GroupId, Fault>, service: &Service<E>) -> Vec<String> {
        let mut alike: BTreeMap<Option<Doubt>, Vec<(GroupId, Fault)>> = BTreeMap::new();
        for (group, fault) in faults {
            alike.entry(fault.doubt).or_default().push((*group, *fault));
        }
        alike.into_iter().map(|(doubt, faults)| self.explain_alike(doubt, &faults, service)).collect()
    }

    fn explain_alike(&self, doubt: Option<Doubt>, faults: &[(GroupId, Fault)], service: &Service<E>) -> String {
        let (shards, all) = (service.shards(), self.replicas().len());
        let ids: Vec<GroupId> = faults.iter().map(|(group, _)| *group).collect();
        let (groups, first) = (name_groups(&ids, all), ids.first().copied().unwrap_or(GroupId::META));
        match doubt {
            Some(Doubt::Leaderless) => format!("{groups}: no leader with a majority: {}", shards.quorum_cause(first)),
            Some(Doubt::Unreached) => {
                let leader = shards.group(first).ok().and_then(|replica| replica.leader());
                let why = leader.and_then(|leader| shards.peers().link(leader)?.down()).unwrap_or_default();
                format!(
                    "{groups}: this node receives the leader's heartbeats, but its own requests do not reach the \
                         leader: {why}"
                )
            }
            Some(Doubt::CutOff) => {
                let stale = ids.iter().map(|group| self.replica(*group).stale_ms).max().unwrap_or(0) / 1_000;
                let address = self.members.present().remove(&self.node).map(|node| node.peer_address);
                format!(
                    "{groups}: no entries have arrived for {stale} s, although this node still receives the leader's \
                     heartbeats. The leader sends log entries to {}; compare that address with `listen.peer` in this \
                     node's node.toml, and check the network between the two nodes",
                    address.unwrap_or_default()
                )
            }
            Some(Doubt::Behind) | None => match faults.iter().map(|(_, fault)| fault.missing).sum::<u64>() {
                0 => format!("{groups}: checking with the leader whether this node is up to date"),
                missing => {
                    let still = faults.iter().filter_map(|(_, fault)| fault.still).max();
                    let still = still.map(|still| format!("; no entry has arrived for {} s", still.as_secs()));
                    format!("{groups}: catching up, {missing} entries are missing{}", still.unwrap_or_default())
                }
            },
        }
    }

    fn replicas(&self) -> MutexGuard<'_, BTreeMap<GroupId, Watched<E>>> {
        self.replicas.lock()
    }

    async fn measure(&self) {
        self.used_bytes.store(self.env.disk().used_bytes(&self.dir).await, Ordering::Relaxed);
        self.disk_trend().note(now::<E>(), self.store.space().free_bytes());
    }

    /// Days until the node takes no new messages, as its disk fills up now; `None` in the first hour.
    pub fn disk_days_left(&self) -> Option<f64> {
        self.disk_trend().days_left(self.store.space().marks().low_bytes)
    }

    fn disk_trend(&self) -> MutexGuard<'_, DiskTrend<InstantOf<E>>> {
        self.disk_trend.lock()
    }
}

impl<E: Env> Watched<E> {
    /// Records since when the members are silent, from the leader's view; empty on other nodes. A member that has not
    /// answered in this term counts as silent since this node became leader.
    fn note_silences(&mut self, group: &Group<E>, now: InstantOf<E>) {
        let before = std::mem::take(&mut self.silent);
        let since = |member: &NodeId, silence: Option<Duration>| match silence {
            Some(silence) => now - silence,
            None => before.get(member).copied().unwrap_or(now),
        };
        self.silent = group.silences().iter().map(|(member, silence)| (*member, since(member, *silence))).collect();
    }
}

impl<E: Env> Vitals for NodeVitals<E> {
    fn disk_used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn disk_free_bytes(&self) -> u64 {
        self.store.space().free_bytes()
    }

    fn last_fsync_us(&self) -> u64 {
        u64::try_from(self.store.wal().stats().last_sync.as_micros()).unwrap_or(u64::MAX)
    }

    fn not_ready(&self) -> Vec<String> {
        self.not_ready.read().clone()
    }

    fn replica(&self, group: GroupId) -> ReplicaStatus {
        let (replicas, now) = (self.replicas(), now::<E>());
        let Some(watched) = replicas.get(&group) else { return ReplicaStatus::default() };
        let silence = |(member, since): (&NodeId, &InstantOf<E>)| FollowerStatus {
            node_id: member.0,
            silent_ms: now.saturating_duration_since(*since).as_millis() as u64 / SILENCE_GRAIN_MS * SILENCE_GRAIN_MS,
            ..FollowerStatus::default()
        };
        let stale_ms = watched.health.stale(now).as_millis() as u64;
        let followers = watched.silent.iter().map(silence).collect();
        ReplicaStatus { stale_ms, followers, ..ReplicaStatus::default() }
    }
}
