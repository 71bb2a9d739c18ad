//! The simulated cluster of a walk, with its faults.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Unibus, internal};
use unibus_host::files::Identity;
use unibus_machine::Limits;
use unibus_proto::code::{Outcome, Retry};
use unibus_proto::id::NodeId;
use unibus_proto::v1::DeviceKind;
use unibus_sim::platform::SimPlatform;
use unibus_sim_node::cluster::{Cluster, client_address};
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::hub::{Endpoint, LinkTiming};
use unibus_sim_node::sim::random::hash_bytes;
use unibus_sim_node::sim::runtime::{Handle, SimRuntime};

use crate::route::{Fault, Setting};
use crate::wire::Wire;
use crate::wire::liar::Liar;
use crate::witness::{Sender, Wish, Witness};

/// The highest id of a node: enough for two restores and a new node before each.
pub const NODE_ID_MAX: u64 = 12;
/// The time limit of calls. The longest faults outlast it.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after the end of a fault in which a call may still fail.
const AFTERMATH: Duration = Duration::from_secs(5);
/// The time limit of the calls of a program that expects to be refused.
const PINNED_CALL_TIMEOUT: Duration = Duration::from_secs(2);
const READY_TIMEOUT: Duration = Duration::from_secs(40);

/// Free bytes between the marks at which a node refuses messages and stops replicating.
pub const LOW_BYTES: u64 = 256 << 20;

/// Virtual time since the walk began.
pub fn now() -> Duration {
    Duration::from_nanos(Handle::current().now_nanos())
}

pub async fn sleep(duration: Duration) {
    SimRuntime::sleep(duration).await;
}

/// Sets the free bytes of some nodes' disks; `None` gives them plenty again.
pub fn report_free(cluster: &Cluster, nodes: &[NodeId], bytes: Option<u64>) {
    nodes.iter().filter_map(|node| cluster.disk(*node)).for_each(|disk| disk.report_free(bytes));
}

pub struct Site {
    pub cluster: Cluster,
    pub witness: Arc<Mutex<Witness>>,
    pub liar: Arc<Mutex<Liar>>,
    seed: u64,
    clients: Cell<u64>,
    faults_end: Cell<Option<Duration>>,
    is_healed: Cell<bool>,
    /// The number of calls that were repeated after a fault.
    pub repeats: Cell<u64>,
}

impl Site {
    pub fn new(setting: &Setting, has_lies: bool) -> Self {
        let seed = setting.seed;
        let drawn = Plan::of_seed(seed);
        let link = LinkTiming { stream_loss_per_million: 0, connection_loss_per_million: 0, ..drawn.link };
        let plan = Plan { shards: drawn.shards - 1, link, faults: Vec::new(), space: Default::default(), ..drawn };
        let mut limits = Limits::default();
        if setting.small_limits {
            limits.waiting = 5;
            limits.tick_rows = 4;
            limits.id_chunk = 1;
            limits.id_index_page = 1;
        }
        let cluster = Cluster::with_limits(&plan, limits);
        Self {
            cluster,
            witness: Arc::default(),
            liar: Arc::new(Liar::new(has_lies).into()),
            seed,
            clients: 0.into(),
            faults_end: None.into(),
            is_healed: false.into(),
            repeats: 0.into(),
        }
    }

    pub fn platform(&self) -> SimPlatform {
        self.clients.update(|count| count + 1);
        SimPlatform::new(self.seed, self.clients.get(), self.cluster.hub().clone(), self.cluster.listeners().clone())
    }

    /// The platform of a new program.
    pub fn wire(&self, user: &'static str, device: &Identity, has_disk: bool) -> Wire {
        let network = self.platform();
        let store = if has_disk { hash_bytes(&device.device_id().0) } else { self.clients.get() };
        let sender =
            Sender { user, store, has_root: device.root().is_some(), is_service: device.kind != DeviceKind::Person };
        Wire { network, sender, witness: self.witness.clone(), liar: self.liar.clone() }
    }

    /// A new program without a disk.
    pub fn container(&self, user: &'static str, device: Identity) -> Unibus {
        self.bus(self.wire(user, &device, false), device)
    }

    /// A new program without a disk, of a user whom only one step knows. No witness judges it, and only `liar` lies to it.
    pub fn outsider(&self, device: Identity, liar: Arc<Mutex<Liar>>) -> Unibus {
        let witness = Arc::new(Witness::absent().into());
        self.bus(Wire { witness, liar, ..self.wire("outsider", &device, false) }, device)
    }

    /// A new program without a disk that asks only one node, and soon gives up.
    pub fn pinned_container(&self, user: &'static str, device: Identity, node: NodeId) -> Unibus {
        let address = client_address(node);
        let config = ClientConfig::new([address.clone()]).pinned(Some(address)).patience(PINNED_CALL_TIMEOUT);
        self.bus_with(config, self.wire(user, &device, false), device)
    }

    /// Tells the witness what a user is about to ask for.
    pub fn ask(&self, user: &'static str, wish: Wish) {
        self.witness.lock().wishes.push((user, wish));
    }

    /// A client that also knows the addresses of later nodes, as it would through DNS.
    pub fn bus(&self, wire: Wire, identity: Identity) -> Unibus {
        let config = ClientConfig::new((1..=NODE_ID_MAX).map(NodeId).map(client_address)).patience(CALL_TIMEOUT);
        self.bus_with(config, wire, identity)
    }

    fn bus_with(&self, mut config: ClientConfig, wire: Wire, identity: Identity) -> Unibus {
        config.cluster_id = Some(self.cluster.cluster_id());
        Unibus::with_store(Client::unconnected(wire, config, identity), KeyStore::in_memory())
    }

    /// Records that calls may fail during the next `duration`.
    pub fn disturb(&self, duration: Duration) {
        self.faults_end.update(|end| end.max(Some(now() + duration)));
        self.is_healed.set(false);
    }

    /// Returns whether a fault explains the error of a call that began at this time.
    pub fn explains(&self, error: &Error, began: Duration) -> bool {
        let is_consistent = error.outcome == Outcome::None || internal::allows_unknown_outcome(error.code);
        assert!(is_consistent, "an unknown outcome has a code that means that nothing happened: {error}");

        // By the code, because a failed upload is never transient.
        let is_passing = matches!(error.code.retry(), Retry::Safe | Retry::SameId);
        self.was_disturbed(began) && (is_passing || error.outcome == Outcome::Unknown)
    }

    /// Returns whether a fault may have had an effect at this time or later.
    pub fn was_disturbed(&self, time: Duration) -> bool {
        self.faults_end.get().is_some_and(|end| time < end + AFTERMATH)
    }

    /// Waits for the end of all faults, and until the nodes are ready.
    pub async fn heal(&self) -> Result<(), Error> {
        if self.is_healed.replace(true) {
            return Ok(());
        }
        sleep(self.faults_end.get().unwrap_or_default().saturating_sub(now())).await;
        self.cluster.ids().into_iter().for_each(|id| self.cluster.start(id));
        sleep(Duration::from_secs(1)).await;
        self.cluster.wait_ready(READY_TIMEOUT).await.map_err(|why| Error::new(ErrorCode::NoLeader, why))
    }

    /// Waits until no fault has an effect any more.
    pub async fn await_calm(&self) -> Result<(), Error> {
        self.heal().await?;
        sleep(self.faults_end.get().map_or(Duration::ZERO, |end| (end + AFTERMATH).saturating_sub(now()))).await;
        Ok(())
    }

    /// Makes a call. If a fault makes it fail, it is repeated after the fault, as a user would.
    pub fn insist<'a, T>(
        &'a self,
        call: impl AsyncFn() -> Result<T, Error> + 'a,
    ) -> LocalBoxFuture<'a, Result<T, Error>> {
        async move {
            loop {
                let began = now();
                match Box::pin(call()).await {
                    Err(error) if self.explains(&error, began) => self.repeats.update(|count| count + 1),
                    result => return result,
                }
                self.heal().await?;
                sleep(Duration::from_millis(500)).await;
            }
        }
        .boxed_local()
    }

    /// Begins a fault after `delay`, so that it hits in the middle of a later step.
    pub fn inflict(&self, fault: Fault, node: usize, client: Endpoint, delay: Duration, duration: Duration) {
        self.disturb(delay + duration);
        let cluster = self.cluster.clone();
        let all = cluster.ids();
        let node = all[node % all.len()];
        drop(Handle::current().spawn_in(Domain::HARNESS, async move {
            sleep(delay).await;
            match fault {
                Fault::Kill | Fault::PowerCutAll => {
                    let hit = if fault == Fault::Kill { vec![node] } else { all };
                    hit.iter().for_each(|id| cluster.kill(*id, fault == Fault::PowerCutAll));
                    sleep(duration).await;
                    hit.iter().for_each(|id| cluster.start(*id));
                }
                Fault::FullDisk | Fault::LowDisks => {
                    let (hit, free) = if fault == Fault::FullDisk { (vec![node], 0) } else { (all, LOW_BYTES) };
                    report_free(&cluster, &hit, Some(free));
                    sleep(duration).await;
                    report_free(&cluster, &hit, None);
                }
                Fault::Pause => {
                    let Some(paused) = cluster.pause(node) else { return };
                    sleep(duration).await;
                    cluster.resume(paused);
                }
                Fault::Isolate | Fault::LoseAnswers => {
                    let deaf = if fault == Fault::Isolate { Endpoint::node(node) } else { client };
                    let others = all.into_iter().map(Endpoint::node).filter(|other| *other != deaf);
                    let mut links: Vec<_> = others.clone().map(|other| (other, deaf)).collect();
                    links.extend(others.filter(|_| fault == Fault::Isolate).map(|other| (deaf, other)));
                    links.iter().for_each(|(from, to)| cluster.hub().cut(*from, *to));
                    sleep(duration).await;
                    links.iter().for_each(|(from, to)| cluster.hub().heal(*from, *to));
                }
            }
        }));
    }
}
