//! Counts the workers of consumers. A worker is an open connection that has recently asked for jobs.
//!
//! Nothing here is replicated: each node notes the requests of its own connections, and a count asks all nodes. Rights
//! are checked when workers are counted, so a user who has lost access has none from that moment on.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use unibus_proto::id::{ConsumerName, Handle, NodeId, RoomId};
use unibus_proto::peer::{Worker, WorkerQuery, WorkerReport, node_request::Request, node_response::Response};
use unibus_proto::subject::{SubjectFilter, matches};
use unibus_proto::v1::{Consumer, RoomRef};
use unibus_raft_store::env::Env;

use super::consumer_access::parse_consumer_name;
use super::consumers::ConsumerBacklog;
use crate::service::permit::{Action, RoomLookup};
use crate::service::{Caller, Service};

/// A connection no longer counts as a consumer's worker after this many milliseconds without a request for jobs. An
/// idle worker asks every ten seconds.
const WORKER_IDLE_MAX_MS: u64 = 60_000;
/// Maximum number of consumers that are remembered for one connection.
const CONSUMERS_PER_CONNECTION_MAX: usize = 1_024;
/// Maximum number of workers in a node's report, which must fit a frame.
const REPORTED_WORKERS_MAX: usize = 30_000;
/// Timeout for a peer to report the workers that are connected to it.
const REPORT_TIMEOUT: Duration = Duration::from_millis(700);

/// The consumers from which one client connection has requested jobs, each with the time of its last request.
#[derive(Default)]
pub struct Presence(Mutex<BTreeMap<WorkerRegistration, Duration>>);

/// The connections that have asked this node for jobs.
pub(in crate::service) type WorkerConnections = Mutex<Vec<Weak<Presence>>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WorkerRegistration {
    rooms: WorkerScope,
    /// The actor, unless the request names another user's consumer.
    owner: Handle,
    name: ConsumerName,
    actor: Handle,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum WorkerScope {
    Id(RoomId),
    /// The worker takes jobs from the rooms that match this filter, which may also be the subject of one room.
    Filter(String),
}

/// The workers that are connected to all reachable nodes, indexed by consumer name and room id. The room id is empty
/// for a worker of a filter.
#[derive(Default)]
pub(in crate::service) struct WorkerIndex(BTreeMap<(String, Bytes), Vec<Worker>>);

/// The owner of a consumer, and the users with whom it is shared.
pub(in crate::service) fn consumer_owner_and_sharers(consumer: &Consumer) -> Vec<String> {
    consumer.shared_with.iter().chain([&consumer.user]).cloned().collect()
}

impl<E: Env> Service<E> {
    /// Notes that a connection works for a consumer of a room. An invalid request is ignored.
    pub fn note_worker(&self, presence: &Arc<Presence>, caller: &Caller, room: Option<&RoomRef>, name: &str) {
        match RoomLookup::of(room) {
            Ok(RoomLookup::Id(id)) => self.record_worker_request(presence, caller, WorkerScope::Id(id), name),
            Ok(RoomLookup::Subject(subject)) => {
                self.record_worker_request(presence, caller, WorkerScope::Filter(subject.to_string()), name)
            }
            Err(_) => {}
        }
    }

    /// Like [`note_worker`](Self::note_worker), for a consumer over a filter.
    pub fn note_filter_worker(&self, presence: &Arc<Presence>, caller: &Caller, filter: &str, name: &str) {
        if filter.parse::<SubjectFilter>().is_ok() {
            self.record_worker_request(presence, caller, WorkerScope::Filter(filter.into()), name);
        }
    }

    fn record_worker_request(&self, presence: &Arc<Presence>, caller: &Caller, rooms: WorkerScope, name: &str) {
        let Ok((actor, _)) = caller.user() else { return };
        let Ok((owner, name)) = parse_consumer_name(name) else { return };
        let owner = owner.unwrap_or_else(|| actor.clone());
        let mut seen = presence.0.lock();
        if seen.is_empty() {
            let mut all = self.inner.presences.lock();
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(presence));
        }

        seen.insert(WorkerRegistration { rooms, owner, name, actor: actor.clone() }, self.shards().since_boot());
        if seen.len() > CONSUMERS_PER_CONNECTION_MAX
            && let Some(oldest) = seen.iter().min_by_key(|(_, at)| **at).map(|(work, _)| work.clone())
        {
            seen.remove(&oldest);
        }
    }

    /// Builds the report of the workers that are connected to this node and match `query`.
    pub(in crate::service) fn worker_report(&self, query: &WorkerQuery) -> WorkerReport {
        let presences: Vec<_> = self.inner.presences.lock().iter().filter_map(Weak::upgrade).collect();
        let now = self.shards().since_boot();
        let mut workers = Vec::new();
        for presence in presences {
            for (work, at) in presence.0.lock().iter() {
                let (room_id, filter) = match &work.rooms {
                    WorkerScope::Id(id) if query.room_id.is_empty() || query.room_id == id.0[..] => (id.to_bytes(), ""),
                    WorkerScope::Id(_) => continue,
                    WorkerScope::Filter(filter) => (Bytes::new(), filter.as_str()),
                };
                workers.push(Worker {
                    room_id,
                    filter: filter.into(),
                    owner: work.owner.to_string(),
                    name: work.name.to_string(),
                    actor: work.actor.to_string(),
                    idle_ms: now.saturating_sub(*at).as_millis() as u64,
                });
            }
            if workers.len() > REPORTED_WORKERS_MAX {
                return WorkerReport { workers: Vec::new(), has_too_many: true };
            }
        }
        WorkerReport { workers, has_too_many: false }
    }

    /// Collects the workers of one room, or of all rooms, from the reachable nodes. Returns `None` if those nodes are
    /// no majority, or if any of them cannot report its workers.
    pub(in crate::service) async fn collect_workers(&self, room: Option<RoomId>) -> Option<WorkerIndex> {
        let peers = self.shards().peers();
        let reachable: Vec<NodeId> = peers.ids().into_iter().filter(|peer| peers.is_reachable(*peer)).collect();
        if 2 * (reachable.len() + 1) <= self.nodes().len() {
            return None;
        }
        let query = WorkerQuery { room_id: room.map(|room| room.to_bytes()).unwrap_or_default() };
        let mut reports = join_all(reachable.into_iter().map(|peer| self.ask_for_workers(peer, query.clone()))).await;
        reports.push(Some(self.worker_report(&query)));

        let mut census = WorkerIndex::default();
        for report in reports {
            for worker in report.filter(|report| !report.has_too_many)?.workers {
                let key = (worker.name.clone(), worker.room_id.clone());
                census.0.entry(key).or_default().push(worker);
            }
        }
        Some(census)
    }

    async fn ask_for_workers(&self, peer: NodeId, query: WorkerQuery) -> Option<WorkerReport> {
        match self.shards().peers().link(peer)?.request::<E>(Request::WorkerQuery(query), REPORT_TIMEOUT).await {
            Ok(Response::WorkerReport(report)) => Some(report),
            _ => None,
        }
    }

    /// Fills in a consumer's number of connected workers (`workers`), and whether all its users have lost access to the
    /// room (`owner_lacks_access`).
    pub(in crate::service) fn count_workers(&self, todo: &mut ConsumerBacklog, census: Option<&WorkerIndex>) {
        let consumer = &todo.consumer;
        let users = consumer_owner_and_sharers(consumer);
        let may_work = |user: &str| user.parse().is_ok_and(|user| self.may_use_consumer(&user, todo.room, &users));
        // A worker with a long job need not say anything until the job's time is over.
        let holds_jobs = consumer.unacked > consumer.waiting;
        let busy_ms = consumer.settings.filter(|_| holds_jobs).map_or(0, |settings| settings.ack_wait_ms);
        let means_consumer = |worker: &Worker| {
            let (Ok(actor), Ok(name)) = (worker.actor.parse(), worker.name.parse()) else { return false };
            let Ok(replica) = self.shards().group(todo.shard) else { return false };
            let owners = replica.view(|machine| machine.consumer_owners(todo.room, &actor, &name));
            worker.owner == worker.actor && matches!(&owners[..], [owner] if owner.as_str() == consumer.user)
        };
        let counts = |worker: &&Worker| {
            worker.idle_ms <= WORKER_IDLE_MAX_MS.max(busy_ms)
                && (worker.filter.is_empty() || matches(&worker.filter, &consumer.subject))
                && (worker.owner == consumer.user || means_consumer(worker))
                && may_work(&worker.actor)
        };
        let count = |census: &WorkerIndex, room_id: Bytes| {
            let found = census.0.get(&(consumer.name.clone(), room_id));
            found.into_iter().flatten().filter(&counts).count() as u32
        };

        // The worker of a filter also fetches from the room, perhaps through another node.
        let workers = census.map(|census| count(census, todo.room.to_bytes()).max(count(census, Bytes::new())));
        let owner_lacks_access = !users.iter().any(|user| may_work(user));
        todo.consumer.workers = workers;
        todo.consumer.owner_lacks_access = owner_lacks_access;
    }

    /// Returns true if `user` may read the room, and is either one of its admins or among `users`, who own or share a
    /// consumer.
    pub(in crate::service) fn may_use_consumer(&self, user: &Handle, room: RoomId, users: &[String]) -> bool {
        self.local_permit(user, &RoomLookup::Id(room), Action::Read).is_some_and(|permit| {
            users.iter().any(|it| it == user.as_str()) || self.decide_action(user, &permit, Action::Oversee).is_ok()
        })
    }
}
