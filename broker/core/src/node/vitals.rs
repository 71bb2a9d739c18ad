//! Readiness of a node, and its disk usage.
//!
//! A node is ready when its replica of every group is up to date ([`replica_health`](super::replica_health)) and it
//! can store messages. It has then applied everything committed while it was away, and receives the entries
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
use unibus_raft_store::obstacle::STORAGE_SHORTAGE;
use unibus_raft_store::space::OPEN_FILES_WARNING;
use unibus_raft_store::{Group, Store};

use super::disk_trend::DiskTrend;
use super::formation::Formation;
use super::replica_health::{Doubt, Fault, LAG_MAX, ReplicaHealth, Seen};
use crate::cluster::members::Members;
use crate::service::{Failure, Service, Vitals};
use crate::shard::{Shards, name_groups};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the disk usage is measured. It is long because a node may have thousands of files.
const DISK_USAGE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the disk usage is measured while the free space changes fast, as during a healing or after a purge.
const CHANGING_DISK_USAGE_INTERVAL: Duration = Duration::from_secs(1);
/// Free space counts as changed once it differs by this fraction of the node's data, and by at least
/// [`DISK_CHANGE_BYTES_MIN`]. The more files a node has, the more rarely they are thus measured.
const DISK_CHANGE_DIVISOR: u64 = 32;
const DISK_CHANGE_BYTES_MIN: u64 = 4 << 20;
/// Time without any message after which a group's leader or its followers may have failed. Nodes exchange their status
/// each second.
const LEADER_SILENCE_MAX: Duration = Duration::from_millis(1_500);
/// A follower counts as cut off once its leader has had no answer from it for this long, although the follower still
/// hears the leader.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// A node is not ready while one of its groups has had this many elections within [`ELECTION_STORM_WINDOW`]. An
/// ordinary failover takes one or two.
const ELECTION_STORM_THRESHOLD: usize = 5;
const ELECTION_STORM_WINDOW: Duration = Duration::from_secs(20);
/// A period of too frequent elections counts as over after this long without an election.
const ELECTION_STORM_COOLDOWN: Duration = Duration::from_secs(6);
/// The time for which a follower has not answered is rounded down to a multiple of this many milliseconds in status
/// reports. The reports then change rarely, and compress well.
const SILENCE_RESOLUTION_MS: u64 = 500;

/// The node's readiness and disk usage, which [`watch`](Self::watch) keeps up to date.
pub struct NodeVitals<E: Env> {
    env: E,
    node: NodeId,
    dir: PathBuf,
    store: Store<E>,
    formation: Arc<Formation<E>>,
    members: Arc<Members<E>>,
    started_at: InstantOf<E>,
    replicas: Mutex<BTreeMap<GroupId, ReplicaMonitor<E>>>,
    not_ready: RwLock<Vec<String>>,
    used_bytes: AtomicU64,
    disk_trend: Mutex<DiskTrend<InstantOf<E>>>,
    is_stopping: AtomicBool,
    /// A semaphore that is closed after the first check of the node, which wakes the tasks that wait for that check.
    first_check_done: Semaphore,
}

/// The monitoring state of one of this node's replicas.
struct ReplicaMonitor<E: Env> {
    health: ReplicaHealth<InstantOf<E>>,
    /// True while a read barrier for this replica is in flight.
    has_barrier_in_flight: bool,
    /// Index of an entry that was committed after this node started. Applying it proves that new entries reach this
    /// node.
    probe_index: Option<u64>,
    /// While this node leads the group: the time since which each other member has not answered.
    followers_silent_since: BTreeMap<NodeId, InstantOf<E>>,
}

impl<E: Env> NodeVitals<E> {
    /// Creates the monitor of readiness and disk usage for a node that is starting.
    pub fn new(
        env: E,
        node: NodeId,
        dir: PathBuf,
        store: Store<E>,
        formation: Arc<Formation<E>>,
        members: Arc<Members<E>>,
    ) -> Self {
        let started_at = now::<E>();
        let watched = |group: Group<E>| {
            let health = ReplicaHealth::new(started_at);
            (
                group.id(),
                ReplicaMonitor {
                    health,
                    has_barrier_in_flight: false,
                    probe_index: None,
                    followers_silent_since: BTreeMap::new(),
                },
            )
        };
        Self {
            replicas: Mutex::new(store.groups().map(watched).collect()),
            env,
            node,
            dir,
            store,
            formation,
            members,
            started_at,
            not_ready: RwLock::new(vec!["starting".into()]),
            used_bytes: AtomicU64::new(0),
            disk_trend: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            first_check_done: Semaphore::new(0),
        }
    }

    /// Periodically checks the node's readiness and disk usage, until `service` has stopped.
    pub async fn watch(self: Arc<Self>, service: Service<E>) {
        let mut measured: Option<(InstantOf<E>, u64)> = None;
        loop {
            let mut reasons = self.not_ready_reasons(&service);
            reasons.extend(self.describe_storage_shortages());
            self.set_not_ready(reasons);
            if measured.is_none_or(|(at, free_bytes)| at.elapsed() >= self.disk_usage_interval(free_bytes)) {
                measured = Some((now::<E>(), self.disk_free_bytes()));
                self.measure_disk_usage().await;
            }
            self.first_check_done.close();
            tokio::select! {
                biased;
                () = service.stopped() => break,
                () = pause::<E>(CHECK_INTERVAL) => {}
            }
        }
        self.set_not_ready(vec![self.removed().unwrap_or_else(|| "shutting down".into())]);
    }

    /// Waits until the node's health has been checked for the first time. Until then, readiness and disk usage are
    /// unknown.
    pub async fn looked(&self) {
        drop(self.first_check_done.acquire().await);
    }

    /// Marks the node as stopping: it is no longer ready, but serves until it stops.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.set_not_ready(vec!["shutting down".into()]);
    }

    /// Returns true if clients should be sent here. A drained node still serves, but gets no new clients.
    pub fn wants_clients(&self) -> bool {
        let stays = self.members.state_of(self.node).is_none_or(|state| state == NodeState::Voter);
        stays && self.not_ready().is_empty()
    }

    fn set_not_ready(&self, reasons: Vec<String>) {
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

    fn not_ready_reasons(self: &Arc<Self>, service: &Service<E>) -> Vec<String> {
        if let Some(why) = self.removed() {
            return vec![why];
        }
        if self.is_stopping.load(Ordering::Relaxed) {
            return vec!["shutting down".into()];
        }
        if let Some(waiting) = self.formation.waiting_for() {
            return vec![format!("waiting for {waiting}")];
        }
        let faults = self.check_replicas(service);
        for group in service.shards().ids() {
            let fault = faults.get(&group).filter(|fault| fault.doubt.is_some());
            let why = fault.map(|fault| self.describe_faults_of_kind(fault.doubt, &[(group, *fault)], service));
            if service.shards().set_stale(group, why) {
                service.wake_subscriptions();
            }
        }
        let shards = service.shards();
        match service.not_heard() {
            Some(why) => vec![why],
            None if faults.is_empty() && !shards.ids().all(|group| shards.is_at_base_level(group)) => {
                vec![shards.describe_wait_for_base_level()]
            }
            None => self.describe_faults(&faults, service).into_iter().chain(self.describe_election_storm()).collect(),
        }
    }

    fn describe_storage_shortages(&self) -> Vec<String> {
        let space = self.store.space();
        let descriptors = space.lacks_descriptors().then(|| OPEN_FILES_WARNING.to_owned());
        let shortages = space.refuses_writes().into_iter().chain(descriptors);
        shortages.map(|why| format!("{STORAGE_SHORTAGE}{why}")).collect()
    }

    /// Returns a message that names the groups with too many recent elections; `None` if there are no such groups.
    fn describe_election_storm(&self) -> Option<String> {
        let storms = |group: &Group<E>| {
            group.elections_within(ELECTION_STORM_WINDOW) >= ELECTION_STORM_THRESHOLD
                && group.elections_within(ELECTION_STORM_COOLDOWN) > 0
        };
        let groups: Vec<GroupId> = self.store.groups().filter(storms).map(|group| group.id()).collect();
        (!groups.is_empty()).then(|| {
            format!(
                "{}: the leadership is unstable, with {ELECTION_STORM_THRESHOLD} or more elections in {} s; run \
                 `unibusctl status`, and look for packet loss between the nodes or a slow disk",
                name_groups(&groups, self.store.groups().count()),
                ELECTION_STORM_WINDOW.as_secs()
            )
        })
    }

    /// Checks each replica, and starts a read barrier for each that needs one. Returns the faults of the replicas that
    /// are not up to date.
    fn check_replicas(self: &Arc<Self>, service: &Service<E>) -> BTreeMap<GroupId, Fault> {
        let (shards, now) = (service.shards(), now::<E>());
        let peers = shards.peers();
        let said: Vec<NodeStatus> = peers.ids().into_iter().filter_map(|peer| peers.status_of(peer)).collect();
        let said: Vec<NodeStatus> = said.into_iter().filter(|status| status.reachable).collect();
        let mut faults = BTreeMap::new();
        for group in self.store.groups() {
            let seen = self.observe_replica(&group, shards, &said);
            let mut replicas = self.replicas();
            let Some(watched) = replicas.get_mut(&group.id()) else { continue };
            watched.health.allow(peers.allowance());
            watched.health.look(&seen, now);
            watched.record_follower_silences(&group, now);
            faults.extend(watched.health.fault(now).map(|fault| (group.id(), fault)));
            if watched.health.needs_proof() && !watched.has_barrier_in_flight {
                watched.has_barrier_in_flight = true;
                spawn::<E>(self.clone().run_barrier_check(service.clone(), group.id()));
            }
        }
        faults
    }

    fn observe_replica(&self, group: &Group<E>, shards: &Shards<E>, said: &[NodeStatus]) -> Seen {
        let is_its = |replica: &&ReplicaStatus| replica.group == group.id().0;
        let replicas = said.iter().filter_map(|status| status.replicas.iter().find(is_its));
        let committed = replicas.map(|replica| replica.committed_index).max().unwrap_or(0);
        let allowance = shards.peers().allowance();
        let doubt = match group.leader() {
            Some(leader) if leader == shards.node() => {
                (!group.leads_majority(LEADER_SILENCE_MAX + allowance)).then_some(Doubt::Leaderless)
            }
            Some(leader) if shards.peers().is_heard(leader, LEADER_SILENCE_MAX + allowance) => {
                let leaders = said.iter().find(|status| status.node_id == leader.0);
                let leaders = leaders.and_then(|status| status.replicas.iter().find(is_its));
                let is_down = shards.peers().link(leader).is_none_or(|link| link.down().is_some());
                leaders
                    .and_then(|replica| self.doubt_from_leader_status(replica, allowance))
                    .or(is_down.then_some(Doubt::Unreached))
            }
            _ => Some(Doubt::Leaderless),
        };
        Seen { applied: group.applied_index(), committed, doubt }
    }

    /// Checks the status that a group's leader has reported for signs that this node's replica is out of date: the
    /// leader has become a candidate, or gets no answers from this node.
    fn doubt_from_leader_status(&self, leaders: &ReplicaStatus, allowance: Duration) -> Option<Doubt> {
        let own = |follower: &&FollowerStatus| follower.node_id == self.node.0;
        let silent_ms = leaders.followers.iter().find(own).map_or(0, |it| it.silent_ms);
        // Silence from before this node started does not count.
        let silent = Duration::from_millis(silent_ms).min(self.started_at.elapsed());
        match leaders.role.as_str() {
            "candidate" => Some(Doubt::Leaderless),
            "leader" if silent >= FOLLOWER_SILENCE_MAX + allowance => Some(Doubt::CutOff),
            _ => None,
        }
    }

    async fn run_barrier_check(self: Arc<Self>, service: Service<E>, group: GroupId) {
        let since = now::<E>();
        let proven = self.wait_until_caught_up(service.shards(), group).await;
        if let Err(why) = &proven {
            tracing::debug!(%group, %why, "the replica is not known to be up to date");
        }
        if let Some(watched) = self.replicas().get_mut(&group) {
            watched.has_barrier_in_flight = false;
            if proven.is_ok() {
                watched.health.prove(since);
            }
        }
    }

    /// Waits until this node has applied everything that was committed before the call, and also one entry that was
    /// committed since the node's start. In an idle group, only such an entry shows that the leader can reach this
    /// node.
    async fn wait_until_caught_up(&self, shards: &Shards<E>, group: GroupId) -> Result<(), Failure> {
        shards.barrier_within(group, LAG_MAX).await?;
        let known = self.replicas().get(&group).and_then(|watched| watched.probe_index);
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
            watched.probe_index = Some(entry);
        }
        shards.wait_applied(group, entry, LAG_MAX).await
    }

    /// Describes the faults of the replicas, with one line for all groups that have the same kind of fault.
    fn describe_faults(&self, faults: &BTreeMap<GroupId, Fault>, service: &Service<E>) -> Vec<String> {
        let mut alike: BTreeMap<Option<Doubt>, Vec<(GroupId, Fault)>> = BTreeMap::new();
        for (group, fault) in faults {
            alike.entry(fault.doubt).or_default().push((*group, *fault));
        }
        alike.into_iter().map(|(doubt, faults)| self.describe_faults_of_kind(doubt, &faults, service)).collect()
    }

    fn describe_faults_of_kind(
        &self,
        doubt: Option<Doubt>,
        faults: &[(GroupId, Fault)],
        service: &Service<E>,
    ) -> String {
        let (shards, all) = (service.shards(), self.replicas().len());
        let ids: Vec<GroupId> = faults.iter().map(|(group, _)| *group).collect();
        let (groups, first) = (name_groups(&ids, all), ids.first().copied().unwrap_or(GroupId::META));
        match doubt {
            Some(Doubt::Leaderless) if self.is_left_behind_for_lack_of_space(shards, first) => {
                format!("{groups}: this node's disk is too full to catch up; the other voters continue without it")
            }
            Some(Doubt::Leaderless) => {
                format!("{groups}: no leader with a majority: {}", shards.describe_quorum(first))
            }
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

    /// Returns true if this node refuses entries, while a peer leads `group` and has a majority without this node.
    fn is_left_behind_for_lack_of_space(&self, shards: &Shards<E>, group: GroupId) -> bool {
        let peers = shards.peers();
        let leads = |replica: &ReplicaStatus| replica.group == group.0 && replica.role == "leader";
        let mut statuses = peers.ids().into_iter().filter_map(|peer| peers.status_of(peer));
        self.store.space().refuses_entries().is_some()
            && statuses.any(|status| status.reachable && status.replicas.iter().any(leads))
            && shards.group(group).is_ok_and(|replica| shards.reaches_majority_with_space(replica))
    }

    fn replicas(&self) -> MutexGuard<'_, BTreeMap<GroupId, ReplicaMonitor<E>>> {
        self.replicas.lock()
    }

    /// Returns the time between two measurements of the disk usage, if `free_bytes` were free at the first.
    fn disk_usage_interval(&self, free_bytes: u64) -> Duration {
        let change_min = (self.disk_used_bytes() / DISK_CHANGE_DIVISOR).max(DISK_CHANGE_BYTES_MIN);
        let has_changed = self.disk_free_bytes().abs_diff(free_bytes) >= change_min;
        if has_changed { CHANGING_DISK_USAGE_INTERVAL } else { DISK_USAGE_INTERVAL }
    }

    async fn measure_disk_usage(&self) {
        self.used_bytes.store(self.env.disk().used_bytes(&self.dir).await, Ordering::Relaxed);
        self.disk_trend().note(now::<E>(), self.store.space().free_bytes());
    }

    /// Returns the estimated days until the node refuses new messages for lack of disk space; `None` in the first hour.
    pub fn disk_days_left(&self) -> Option<f64> {
        self.disk_trend().days_left(self.store.space().marks().low_bytes)
    }

    fn disk_trend(&self) -> MutexGuard<'_, DiskTrend<InstantOf<E>>> {
        self.disk_trend.lock()
    }
}

impl<E: Env> ReplicaMonitor<E> {
    /// If this node leads the group, records the time since which each other member has not answered; otherwise clears
    /// the record. A member that has not answered in this term counts as silent since this node became the leader.
    fn record_follower_silences(&mut self, group: &Group<E>, now: InstantOf<E>) {
        let before = std::mem::take(&mut self.followers_silent_since);
        let since = |member: &NodeId, silence: Option<Duration>| match silence {
            Some(silence) => now - silence,
            None => before.get(member).copied().unwrap_or(now),
        };
        self.followers_silent_since =
            group.silences().iter().map(|(member, silence)| (*member, since(member, *silence))).collect();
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
            silent_ms: now.saturating_duration_since(*since).as_millis() as u64 / SILENCE_RESOLUTION_MS
                * SILENCE_RESOLUTION_MS,
            ..FollowerStatus::default()
        };
        let stale_ms = watched.health.stale(now).as_millis() as u64;
        let followers = watched.followers_silent_since.iter().map(silence).collect();
        ReplicaStatus { stale_ms, followers, ..ReplicaStatus::default() }
    }
}
