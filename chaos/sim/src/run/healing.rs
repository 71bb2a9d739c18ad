//! A node loses its disk and heals under a spare identity, while mishaps interrupt it at chosen steps.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::{AsyncRuntime, Instant};
use unibus_broker_core::cluster::healing::FirstAdmin;
use unibus_proto::id::{GroupId, NodeId};
use unibus_raft_store::env::Clock;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::healing::{Interruption, Mishap, SILENCE_MS, Step};
use unibus_sim_node::plan::{Fault, Plan, Timed};
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::filesystem::Filesystem;
use unibus_sim_node::sim::join::SimJoinHandle;
use unibus_sim_node::sim::runtime::SimRuntime;
use unibus_sim_node::sim::timer::SimInstant;

use super::{Run, SAMPLE, liveness, locked};

/// Spares of each node: one for the loss, one for a second loss, and one for a return of the old disk.
pub(super) const SPARES: u64 = 3;
/// The permission to form a cluster outlasts the run, so a blank node has to find out that it must not use it.
pub(super) const PERMISSION: Duration = Duration::from_secs(3_600);
/// Interval at which the progress is read before a mishap. With fast disks, a step takes about a millisecond.
const POLL: Duration = Duration::from_micros(500);
/// Longest time for which the load goes on after the other faults. A thin route may not carry both load and copy.
const UNDER_LOAD_MAX: Duration = Duration::from_secs(25);
/// Time limit for the rest: three healings, each with its silence and a copy at 1 Mbit/s.
const TIMEOUT: Duration = Duration::from_secs(240);

pub(super) fn is_loss(timed: &Timed) -> bool {
    matches!(timed.fault, Fault::LostDisk { .. })
}

impl Run {
    /// Makes nodes run from a bundle whose first admin is the run's user. They may form a cluster during `permission`.
    pub fn use_bundle(&self, spares: u64, permission: Option<Duration>) {
        let admin =
            FirstAdmin { handle: self.identity.handle.to_string(), user_key: self.identity.user_key.to_bytes() };
        let until_ms = permission.map_or(0, |lasts| SimClock::default().now_ms() + lasts.as_millis() as u64);
        self.cluster.use_bundle(spares, Some(admin), until_ms);
    }

    /// Starts the plan's losses of disks ahead of its other faults, so that those hit the healing, and not only the
    /// silence before it. Returns tasks that end when the nodes have healed.
    pub(super) async fn start_losses(&self, plan: &Plan) -> Vec<SimJoinHandle<()>> {
        let start = |timed: &Timed| self.handle.spawn_in(Domain::HARNESS, self.clone().suffer(timed.clone()));
        let losses: Vec<_> = plan.faults.iter().filter(|timed| is_loss(timed)).map(start).collect();
        if !losses.is_empty() {
            SimRuntime::sleep(Duration::from_millis(SILENCE_MS)).await;
        }
        losses
    }

    /// Waits until the lost disks have healed, after the end of all other faults.
    pub(super) async fn await_healing(&self, losses: Vec<SimJoinHandle<()>>) -> Result<(), Violation> {
        let is_intact = losses.is_empty();
        let mut healed = Box::pin(join_all(losses));
        if is_intact || SimRuntime::timeout(UNDER_LOAD_MAX, &mut healed).await.is_ok() {
            return Ok(());
        }
        self.load.stop.store(true, Ordering::Relaxed);
        if SimRuntime::timeout(TIMEOUT, healed).await.is_ok() {
            return Ok(());
        }
        let cluster = &self.cluster;
        let describe = |host| format!("n{host} as node {}: {:?}", cluster.identity(host), cluster.not_ready(host));
        let states: Vec<_> = cluster.ids().into_iter().map(describe).collect();
        Err(liveness(format!("a lost disk has not healed after {TIMEOUT:?} without load: {}", states.join(", "))))
    }

    /// Restarts a host with a blank disk, and returns when it has healed. The caller sets the time limit.
    pub async fn lose_disk(&self, host: NodeId, interruptions: &[Interruption]) {
        let cluster = &self.cluster;
        let mut old = self.take_disk(host);
        cluster.start(host);

        for interruption in interruptions {
            let (step, victim) = self.await_moment(host, interruption).await;
            self.handle.note(&format!("n{host} is at the step {step:?}: {:?}", interruption.mishap));
            let [node_crash, leader_crash, second_loss, old_disk] = step.counters();
            let counter = match interruption.mishap {
                Mishap::Crash { leader, power, down_ms } => {
                    self.crash(victim, power, Duration::from_millis(down_ms));
                    if leader { leader_crash } else { node_crash }
                }
                Mishap::SecondLoss => {
                    self.take_disk(host);
                    cluster.start(host);
                    second_loss
                }
                Mishap::OldDisk { keeps_new } => {
                    let new = self.take_disk(host);
                    if self.is_accepted_with(host, old).await && step == Step::Healed {
                        self.recorder.history().healing.revived.push(cluster.identity(host));
                    }
                    old = self.take_disk(host);
                    if keeps_new {
                        cluster.replace_disk(host, new);
                    }
                    cluster.start(host);
                    old_disk
                }
            };
            *locked(&self.fired).entry(counter).or_default() += 1;
        }

        while cluster.healing_step(host) != Step::Healed || !cluster.not_ready(host).is_empty() {
            SimRuntime::sleep(SAMPLE).await;
        }
        self.note_directories();
        self.handle.note(&format!("n{host} has healed as node {}", cluster.identity(host)));
    }

    /// Waits until a mishap is due and its victim runs. Returns the step at that moment, and the victim.
    async fn await_moment(&self, host: NodeId, interruption: &Interruption) -> (Step, NodeId) {
        let delay = Duration::from_micros(interruption.after_micros);
        let mut reached = None;
        loop {
            SimRuntime::sleep(POLL).await;
            let step = self.cluster.healing_step(host);
            let is_due = step > interruption.step
                || step == interruption.step && reached.get_or_insert_with(SimInstant::now).elapsed() >= delay;
            if !is_due {
                continue;
            }
            let victim = match interruption.mishap {
                Mishap::Crash { leader: true, .. } => self.cluster.leader(GroupId::META),
                _ => self.cluster.runs(host).then_some(host),
            };
            if let Some(victim) = victim {
                return (step, victim);
            }
        }
    }

    /// Kills a node and restarts it in the background, because healing may reach further steps meanwhile.
    fn crash(&self, host: NodeId, power: bool, down: Duration) {
        self.note_directories();
        let cluster = self.cluster.clone();
        cluster.kill(host, power);
        let _detached = self.handle.spawn_in(Domain::HARNESS, async move {
            SimRuntime::sleep(down).await;
            cluster.start(host);
        });
    }

    fn take_disk(&self, host: NodeId) -> Filesystem {
        self.note_directories();
        self.handle.note(&format!("n{host} loses its disk"));
        self.cluster.lose_disk(host)
    }

    /// Starts a host with its old disk. Returns true once it is ready, or false once it reports its replacement.
    async fn is_accepted_with(&self, host: NodeId, old: Filesystem) -> bool {
        self.cluster.replace_disk(host, old);
        self.cluster.start(host);
        loop {
            let reasons = self.cluster.not_ready(host);
            if reasons.is_empty() || reasons.iter().any(|reason| reason.contains("has replaced it")) {
                self.handle.note(&format!("n{host} with its old disk: {reasons:?}"));
                return reasons.is_empty();
            }
            SimRuntime::sleep(SAMPLE).await;
        }
    }

    /// Records the directory of each node that has a term, which it gets by voting or by following a leader.
    pub(super) fn note_directories(&self) {
        let nodes = self.cluster.ids().into_iter().filter_map(|host| self.cluster.node(host));
        for node in nodes.filter(|node| node.store().groups().any(|group| group.status().term > 0)) {
            let identity = node.identity();
            self.recorder.history().healing.directories.entry(identity.node).or_default().insert(identity.directory);
        }
    }
}
