//! A simulated run: form a cluster, apply load and faults, heal it, let it settle, cut the power, check the promises.

pub mod files;
mod healing;
pub mod inflict;
mod old_copies;
mod restored;
mod settle;
mod steady;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{OptionFuture, select};
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::{Mutex, MutexGuard};
use unibus_client::Client;
use unibus_host::files::{Identity, Root};
use unibus_proto::id::{NodeId, RequestId, RoomId};
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{AddUserRequest, DeviceKind, UserRole};
use unibus_sim_node::cluster::Saved;
use unibus_sim_node::cluster::{Cluster, client_address};
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::history::{History, Outcome};
use unibus_sim_node::invariants::{self, Violation};
use unibus_sim_node::plan::{Fault, Plan, Timed};
use unibus_sim_node::sim::entropy::SeededEntropy;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::{Handle, SimRuntime};
use unibus_sim_node::sim::timer::SimInstant;

use crate::clients::workload::{self, Load, Producer, ReaderPlan};
use crate::platform::SimPlatform;
use crate::root;

/// Longest time until a cluster of blank nodes forms, and until a healed one serves.
pub(crate) const READY: Duration = Duration::from_secs(30);
/// Round trips that a healed cluster may need beyond [`READY`]. A node fetches damaged files one after another, in
/// about three round trips each, and a run has a few dozen files.
const REPAIR_ROUND_TRIPS: u32 = 100;
/// Upper bound on the log that the heaviest load writes. A node behind a slower route may catch up only after the load.
const LOAD_BYTES_PER_SECOND: u64 = 500_000;
/// Interval at which replicas are asked for reports.
pub(crate) const SAMPLE: Duration = Duration::from_millis(50);
/// Pause between two checks for a node that has exited by itself. Most runs end sooner, with all their checks.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Longest time until a resumed process turns to its next connection, in microseconds.
const CATCH_UP_MICROS_MAX: u64 = 5_000;

const LIVENESS: &str = "I14 liveness";

/// Results of a run.
#[derive(Debug)]
pub struct Report {
    /// Broken promises; empty = pass.
    pub violations: Vec<Violation>,
    /// Number of acknowledged publishes.
    pub acked: usize,
    /// Number of publishes whose result is unknown.
    pub unknown: usize,
    /// Number of entries that readers received.
    pub read: usize,
    /// Number of ephemeral messages that listeners received.
    pub heard: usize,
    /// Number of messages that the user who loses access received.
    pub overheard: usize,
    /// Number of one-time keys that were handed out.
    pub taken_keys: usize,
    /// Number of messages that a consumer has handed out.
    pub worked: usize,
    /// Number of reads of users, grants, rooms, members and consumers.
    pub looked_up: usize,
    /// Number of faults that hit, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Duration in nanoseconds of virtual time.
    pub virtual_nanos: u64,
    /// Hash over all events, and their number.
    pub digest: (u64, u64),
    /// The last events worth reading.
    pub last_events: Vec<String>,
    /// The history.
    pub history: History,
}

/// Locks data that no panic leaves half changed.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// The number of messages of the named producer.
fn named_messages(plan: &Plan) -> u64 {
    plan.load_ms / 200
}

pub(crate) fn liveness(what: String) -> Violation {
    Violation { invariant: LIVENESS, what }
}

/// Runs `scenario` in a new simulation, and checks what it recorded.
pub fn simulate<F>(seed: u64, trace: Option<&std::path::Path>, scenario: impl FnOnce(Recorder) -> F) -> Report
where
    F: Future<Output = (Result<(), Violation>, Vec<String>, BTreeMap<&'static str, u64>)>,
{
    let _entropy = SeededEntropy::new(seed);
    let mut runtime = SimRuntime::with_seed(seed);
    let handle = runtime.handle();
    if let Some(path) = trace
        && let Err(error) = handle.trace_to(path)
    {
        eprintln!("trace {}: {error}; the run goes on without it", path.display());
    }
    let (recorder, (ended, exits, faults)) = runtime.block_on(async {
        let recorder = Recorder::new();
        let ended = scenario(recorder.clone()).await;
        (recorder, ended)
    });
    let mut violations = Vec::new();
    violations.extend(
        handle
            .panics()
            .into_iter()
            .map(|panic| Violation { invariant: "no panic", what: format!("{}: {}", panic.domain, panic.message) }),
    );
    violations.extend(exits.into_iter().map(|what| Violation { invariant: "no unrequested exit", what }));
    let mut history = recorder.history();
    violations.extend(invariants::check(&history));
    violations.extend(ended.err());
    handle.flush_trace();
    let count =
        |wanted: fn(&Outcome) -> bool| history.publishes.iter().filter(|publish| wanted(&publish.outcome)).count();
    Report {
        violations,
        acked: history.acked().count(),
        unknown: count(|outcome| matches!(outcome, Outcome::Unknown)),
        read: history.readers.iter().flat_map(|reader| reader.rooms.values()).map(Vec::len).sum(),
        heard: history.ephemeral.listeners.iter().map(|listener| listener.received.len()).sum(),
        overheard: history.fences.overheard.len(),
        taken_keys: history.taken_keys.len(),
        worked: history.work.len(),
        looked_up: history.registers.reads.len(),
        faults,
        virtual_nanos: handle.now_nanos(),
        digest: handle.digest(),
        last_events: handle.last_events(),
        history: std::mem::take(&mut history),
    }
}

/// Runs a plan.
pub fn run(plan: &Plan, trace: Option<&std::path::Path>) -> Report {
    scripted(plan, trace, async |run, plan| {
        // Nobody restarts a node that has exited by itself, so the clients could wait for ever.
        let has_failed = async {
            while run.cluster.exits().is_empty() {
                SimRuntime::sleep(EXIT_CHECK_INTERVAL).await;
            }
            Ok(())
        };
        select(Box::pin(run.all(plan)), Box::pin(has_failed)).await.factor_first().0
    })
}

/// Runs `script` with the cluster of a plan, instead of its load and faults.
pub fn scripted(
    plan: &Plan,
    trace: Option<&std::path::Path>,
    script: impl AsyncFnOnce(&Run, &Plan) -> Result<(), Violation>,
) -> Report {
    simulate(plan.seed, trace, |recorder| async move {
        let run = Run::new(plan, Cluster::new(plan), recorder);
        let ended = script(&run, plan).await;
        (ended, run.cluster.exits(), run.fired())
    })
}

/// The parts of a run.
#[derive(Clone)]
pub struct Run {
    /// The nodes.
    pub cluster: Cluster,
    /// The history.
    pub recorder: Recorder,
    pub(crate) handle: Handle,
    seed: u64,
    /// The plan has clients of keys, locks and schedules.
    has_state: bool,
    load: Load,
    pub(crate) identity: Identity,
    recovery: Identity,
    pub(crate) fired: Arc<Mutex<BTreeMap<&'static str, u64>>>,
    pub(crate) clients: Arc<Mutex<Vec<Endpoint>>>,
    /// True while a node runs from an older copy of its directory, and the outcome is open.
    pub(crate) is_set_back: Arc<AtomicBool>,
    /// The last complete backup.
    pub(crate) backup: Arc<Mutex<Option<Saved>>>,
}

impl Run {
    /// A run of `cluster`, whose nodes are all down.
    pub fn new(plan: &Plan, cluster: Cluster, recorder: Recorder) -> Self {
        let mut random = Random::stream(plan.seed, "user", 0);
        let handle = "alice".parse().expect("a valid handle");
        let identity = Identity::generate(handle, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        let recovery = root::recovery(&mut Random::stream(plan.seed, "root", 0));
        let root = Root::of(&recovery);
        let load = Load {
            recorder: recorder.clone(),
            addresses: cluster.ids().into_iter().map(client_address).collect(),
            cluster: cluster.cluster_id(),
            root,
            stop: Arc::new(AtomicBool::new(false)),
        };
        let (fired, clients, backup) = (Arc::default(), Arc::default(), Arc::default());
        let handle = Handle::current();
        Self {
            cluster,
            recorder,
            handle,
            seed: plan.seed,
            has_state: plan.state,
            load,
            identity: identity.with_root(Some(root)),
            recovery,
            fired,
            clients,
            is_set_back: Arc::default(),
            backup,
        }
    }

    /// Number of faults that hit so far, by kind.
    pub fn fired(&self) -> BTreeMap<&'static str, u64> {
        locked(&self.fired).clone()
    }

    pub(crate) fn load(&self) -> &Load {
        &self.load
    }

    /// The user of all stored rooms, and a second one for the ephemeral room.
    pub(crate) fn members(&self, plan: &Plan) -> [Identity; 2] {
        let mut random = Random::stream(plan.seed, "user", 1);
        let bob = "bob".parse().expect("a valid handle");
        let bob = Identity::generate(bob, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        [self.identity.clone(), bob]
    }

    pub(crate) fn platform(&self, number: u64) -> SimPlatform {
        let platform =
            SimPlatform::new(self.seed, number, self.cluster.hub().clone(), self.cluster.listeners().clone());
        locked(&self.clients).push(platform.endpoint());
        platform
    }

    async fn all(&self, plan: &Plan) -> Result<(), Violation> {
        if plan.faults.iter().any(healing::is_loss) {
            self.use_bundle(healing::SPARES, Some(healing::PERMISSION));
        }
        let rooms = self.set_up(plan).await?;
        let ended = Box::pin(self.through(plan, &rooms)).await;
        if ended.is_err() {
            self.note_floors(&rooms);
        }
        ended
    }

    /// Applies load and faults, then checks what a healed cluster must do.
    async fn through(&self, plan: &Plan, rooms: &[RoomId]) -> Result<(), Violation> {
        let members = self.members(plan);
        let encrypted = if plan.keyrings { Some(self.start_keyrings(plan).await?) } else { None };
        self.start_ephemeral(plan, &members).await?;
        self.start_fences(plan).await?;
        self.start_keys(plan).await;
        self.start_consumers(plan, rooms[0]).await?;
        self.start_registers(plan, rooms).await?;
        self.start_log_time(plan, rooms).await?;
        self.start_removals(plan).await;
        self.start_erasures(plan).await;
        self.start_in_order(plan).await;
        let mut state = if plan.state { Some(Box::pin(self.start_state(plan.seed)).await?) } else { None };
        let readers = self.start_readers(plan);
        let producers = self.start_producers(plan, rooms).await;
        self.start_ids(plan).await;
        let sampler = self.handle.spawn_in(Domain::HARNESS, self.clone().sample());
        let losses = self.start_losses(plan).await;
        for timed in plan.faults.iter().filter(|timed| !healing::is_loss(timed)).cloned() {
            let _detached = self.handle.spawn_in(Domain::HARNESS, self.clone().suffer(timed));
        }
        SimRuntime::sleep(Duration::from_millis(plan.load_ms)).await;
        self.end_faults(plan);
        self.await_healing(losses).await?;
        self.await_recovery().await?;
        let healed = SimInstant::now();
        self.load.stop.store(true, Ordering::Relaxed);
        // The named producer sends each of its messages twice, one at a time, perhaps through a follower.
        let routes = self.cluster.hub().geography().routes();
        let round_trip_ms = routes.iter().map(|route| route.round_trip_ms).max().unwrap_or(0);
        let patience = Duration::from_millis((4 * named_messages(plan) * round_trip_ms).max(90_000));
        for producer in producers {
            if SimRuntime::timeout(patience, producer).await.is_err() {
                return Err(liveness(format!("a producer has no answer {patience:?} after everything was healed")));
            }
        }
        let encrypted = OptionFuture::from(encrypted.map(|running| running.finish())).await.transpose()?;
        OptionFuture::from(state.as_mut().map(|running| running.finish())).await.transpose()?;
        self.handle.note("all answered");
        self.converge().await?;
        self.check_steady(rooms[0], healed).await?;
        self.converge().await?;
        self.handle.note("converged");
        self.drain(&readers, rooms).await?;
        self.drain_ephemeral(&members).await?;
        self.drain_consumer(rooms[0]).await?;
        Box::pin(self.drain_erasures(plan)).await?;
        self.handle.note("drained");
        drop(sampler);
        self.power_cycle().await?;
        self.scan_removals();
        self.scan_in_order();
        if let Some(encrypted) = encrypted {
            Box::pin(encrypted.read_all()).await?;
        }
        if let Some(state) = state {
            Box::pin(state.read_all(self)).await?;
        }
        self.scan(rooms).await?;
        self.scan_files().await?;
        self.restore(rooms).await
    }

    /// Applies a fault at its time.
    async fn suffer(self, Timed { at_ms, fault }: Timed) {
        SimRuntime::sleep(Duration::from_millis(at_ms)).await;
        let stands_still = match &fault {
            Fault::Pause { target, .. } => self.cluster.resolve(*target).map(|id| (id, self.cluster.life(id))),
            _ => None,
        };
        self.inflict(fault).await;
        if let Some((id, life)) = stands_still
            && self.cluster.life(id) == life
            && !self.load.stopped()
        {
            self.catch_up(id).await;
        }
    }

    /// Gives a resumed process what arrived meanwhile one connection after another, with pauses of up to
    /// [`CATCH_UP_MICROS_MAX`]. Simulated nodes take no time to think: otherwise all of it would happen at one instant,
    /// with nothing new in between.
    async fn catch_up(&self, id: NodeId) {
        let (hub, here) = (self.cluster.hub(), Endpoint::node(id));
        let mut others: Vec<_> =
            self.cluster.ids().into_iter().filter(|other| *other != id).map(Endpoint::node).collect();
        others.retain(|other| !hub.is_cut(*other, here));
        others.iter().for_each(|other| hub.cut(*other, here));
        let mut random = Random::stream(self.seed, "catch up", self.recorder.now_nanos());
        random.shuffle(&mut others);
        for other in others {
            SimRuntime::sleep(Duration::from_micros(random.below(CATCH_UP_MICROS_MAX))).await;
            hub.heal(other, here);
        }
    }

    /// Starts the nodes in random order, adds the user, creates the root, and makes the rooms.
    pub async fn set_up(&self, plan: &Plan) -> Result<Vec<RoomId>, Violation> {
        let mut random = Random::stream(plan.seed, "start", 0);
        let mut ids = self.cluster.ids();
        random.shuffle(&mut ids);
        for id in ids {
            self.cluster.start(id);
            SimRuntime::sleep(Duration::from_millis(random.below(300))).await;
        }
        self.cluster.wait_ready(READY).await.map_err(liveness)?;
        if !self.cluster.has_first_admin() {
            self.add_user().await?;
        }
        let client = self.load.connect(&self.platform(0), &self.identity, None).await;
        let created = root::create(&client, &self.recovery).await;
        created.map_err(|error| liveness(format!("the root cannot be created: {error}")))?;
        workload::create_rooms(&client, plan.rooms).await.map_err(liveness)
    }

    async fn add_user(&self) -> Result<(), Violation> {
        let platform = self.platform(1).local();
        let mut last = String::new();
        for attempt in 0..100 {
            let address = &self.load.addresses[attempt % self.load.addresses.len()];
            let mut client = UserServiceClient::new(platform.channel(address));
            let request = AddUserRequest {
                request_id: RequestId([1; 16]).to_bytes(),
                handle: self.identity.handle.as_str().into(),
                user_key: self.identity.user_key.to_bytes().to_vec().into(),
                role: UserRole::Admin.into(),
                ..AddUserRequest::default()
            };
            match client.add_user(request).await {
                Ok(_) => return Ok(()),
                Err(status) => last = status.to_string(),
            }
            SimRuntime::sleep(Duration::from_millis(100)).await;
        }
        Err(liveness(format!("the first user cannot be added: {last}")))
    }

    /// Publishes one message with a client of its own, and waits for the answer.
    pub async fn publish(&self, room: RoomId, body: &'static str) -> Outcome {
        let client = self.client().await;
        self.publish_as(&client, room, body).await
    }

    /// A new client of all nodes.
    pub async fn client(&self) -> Client {
        self.client_of(None).await
    }

    /// A new client of all nodes, or of one only.
    pub(crate) async fn client_of(&self, pin: Option<String>) -> Client {
        // Each client has a number of its own: two clients with one random stream would create the same producer.
        let number = 400 + locked(&self.clients).len() as u64;
        self.load.connect(&self.platform(number), &self.identity, pin).await
    }

    /// Publishes one message and waits for the answer.
    pub async fn publish_as(&self, client: &Client, room: RoomId, body: &'static str) -> Outcome {
        workload::publish_one(&self.load, client, room, body).await
    }

    fn start_readers(&self, plan: &Plan) -> Vec<usize> {
        let mut random = Random::stream(plan.seed, "readers", 0);
        let reader = |name: String, pin| ReaderPlan { name, pin, from_start: true, resumes: None };
        let mut plans: Vec<_> =
            self.cluster.ids().into_iter().map(|id| reader(format!("r@n{id}"), Some(format!("n{id}")))).collect();
        plans.push(reader("r-any".into(), None));
        plans.push(ReaderPlan { resumes: Some((random.between(1, 60), 12)), ..reader("r-resume".into(), None) });
        plans.push(ReaderPlan { from_start: false, ..reader("r-latest".into(), None) });
        let mut complete = Vec::new();
        for (number, plan) in (100..).zip(plans) {
            let index = self.recorder.reader(&plan.name);
            if plan.from_start {
                complete.push(index);
            }
            let domain = self.handle.open_domain(&plan.name);
            let (load, platform, identity) = (self.load.clone(), self.platform(number), self.identity.clone());
            let _detached = self.handle.spawn_in(domain, workload::read(load, platform, identity, plan, index));
        }
        complete
    }

    async fn start_producers(
        &self,
        plan: &Plan,
        rooms: &[RoomId],
    ) -> Vec<impl Future<Output = Result<(), unibus_sim_node::sim::join::SimJoinError>> + Send + Unpin + use<>> {
        let mut running = Vec::new();
        for number in 0..plan.producers {
            let domain = self.handle.open_domain(&format!("p{number}"));
            let random = Random::stream(plan.seed, "workload", number);
            let (run, rooms, pause) = (self.clone(), rooms.to_vec(), plan.pause_ms_max);
            running.push(self.handle.spawn_in(domain, async move {
                let client = run.load.connect(&run.platform(200 + number), &run.identity, None).await;
                Producer::new(number, run.load.clone(), client, rooms, random, pause).run().await;
            }));
        }
        let domain = self.handle.open_domain("p-named");
        let (run, room, count) = (self.clone(), rooms[0], named_messages(plan));
        running.push(self.handle.spawn_in(domain, async move {
            let client = run.load.connect(&run.platform(300), &run.identity, None).await;
            workload::repeat(run.load.clone(), client, room, count).await;
        }));
        running
    }

    async fn sample(self) {
        loop {
            let statuses = self.cluster.statuses();
            self.recorder.history().statuses.extend(statuses);
            self.note_directories();
            SimRuntime::sleep(SAMPLE).await;
        }
    }

    fn end_faults(&self, plan: &Plan) {
        self.handle.note("heal");
        self.cluster.resume_all();
        self.cluster.hub().heal_all();
        self.cluster.hub().set_timing(unibus_sim_node::sim::hub::LinkTiming {
            stream_loss_per_million: 0,
            connection_loss_per_million: 0,
            ..plan.link
        });
        self.fill(&self.cluster.ids(), None);
        for id in self.cluster.ids() {
            self.cluster.set_slow(id, false);
            if let Some(disk) = self.cluster.disk(id) {
                disk.fail_sync(None);
            }
            self.cluster.start(id);
        }
    }

    /// Waits until all nodes are ready after the faults.
    async fn await_recovery(&self) -> Result<(), Violation> {
        let routes = self.cluster.hub().geography().routes();
        let round_trip_ms = routes.iter().map(|route| route.round_trip_ms).max();
        let repair = Duration::from_millis(round_trip_ms.unwrap_or(0)) * REPAIR_ROUND_TRIPS;
        let ready = self.cluster.wait_ready(READY + repair).await;
        if ready.is_err() && routes.iter().any(|route| route.bytes_per_second < LOAD_BYTES_PER_SECOND) {
            // The leader may commit more with the other nodes than this route carries.
            self.load.stop.store(true, Ordering::Relaxed);
            return self.cluster.wait_ready(2 * READY + repair).await.map_err(liveness);
        }
        ready.map_err(liveness)
    }
}
