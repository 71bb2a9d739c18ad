//! Applies the faults of a plan to a simulated cluster.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_proto::id::NodeId;
use unibus_sim_node::history::Hit;
use unibus_sim_node::plan::Fault;
use unibus_sim_node::sim::disk::FileKind;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{Run, locked};

/// Longest wait for a sync that can fail: segments are synced only with checkpoints.
const BAD_SYNC_PATIENCE: Duration = Duration::from_secs(2);
/// Longest time until a node whose disk has failed ends.
const EXIT_PATIENCE: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(1);

impl Run {
    /// Applies a fault, ends it after its time, and counts it if it hit.
    pub(crate) async fn inflict(&self, fault: Fault) {
        let (kind, what, from) = (kind(&fault), format!("{fault:?}"), self.recorder.now_nanos());
        if self.apply(fault).await {
            let to = self.recorder.now_nanos();
            self.recorder.history().faults.push(Hit { what, from, to });
            *locked(&self.fired).entry(kind).or_default() += 1;
        }
    }

    /// Applies a fault and ends it; false when it had no target.
    async fn apply(&self, fault: Fault) -> bool {
        let cluster = &self.cluster;
        let sleep = |millis| SimRuntime::sleep(Duration::from_millis(millis));
        match fault {
            Fault::Kill { target, down_ms } | Fault::PowerCut { target, down_ms } => {
                let power = matches!(fault, Fault::PowerCut { .. });
                let Some(id) = cluster.resolve(target) else { return false };
                cluster.kill(id, power);
                sleep(down_ms).await;
                cluster.start(id);
            }
            Fault::Pause { target, for_ms } => {
                let Some(domain) = cluster.resolve(target).and_then(|id| cluster.pause(id)) else { return false };
                sleep(for_ms).await;
                cluster.resume(domain);
            }
            Fault::Rot { target, files, down_ms } => {
                // An open node has repaired earlier damage. A second wrong bit in a small file would be beyond repair.
                let open = cluster.resolve(target).filter(|id| cluster.node(*id).is_some());
                let Some((id, disk)) = open.and_then(|id| Some((id, cluster.disk(id)?))) else { return false };
                if let Some(only) = self.only_copy(id) {
                    self.handle.note(&format!("n{id} does not rot: {only}"));
                    return false;
                }
                cluster.kill(id, false);
                let rotten = disk.rot(files);
                self.handle.note(&format!("bits of n{id} rot: {}", rotten.join(", ")));
                sleep(down_ms).await;
                cluster.start(id);
                return !rotten.is_empty();
            }
            Fault::PowerCutAll { down_ms } => {
                cluster.ids().into_iter().for_each(|id| cluster.kill(id, true));
                let mut order: Vec<_> = cluster.ids().into_iter().zip(down_ms).collect();
                order.sort_by_key(|(_, down)| *down);
                let mut slept = 0;
                for (id, down) in order {
                    sleep(down - slept).await;
                    slept = down;
                    cluster.start(id);
                }
            }
            Fault::Isolate { target, clients, for_ms } => {
                let Some(id) = cluster.resolve(target) else { return false };
                self.handle.note(&format!("n{id} is isolated"));
                let mut others: Vec<_> =
                    cluster.ids().into_iter().filter(|other| *other != id).map(Endpoint::node).collect();
                if clients {
                    others.extend(locked(&self.clients).iter());
                }
                let (hub, here) = (cluster.hub(), Endpoint::node(id));
                for other in &others {
                    hub.cut(here, *other);
                    hub.cut(*other, here);
                }
                sleep(for_ms).await;
                for other in &others {
                    hub.heal(here, *other);
                    hub.heal(*other, here);
                }
            }
            Fault::Deaf { target, for_ms } => {
                let Some(id) = cluster.resolve(target) else { return false };
                self.handle.note(&format!("n{id} hears nobody"));
                let (hub, here) = (cluster.hub(), Endpoint::node(id));
                let others: Vec<_> =
                    cluster.ids().into_iter().filter(|other| *other != id).map(Endpoint::node).collect();
                others.iter().for_each(|other| hub.cut(*other, here));
                sleep(for_ms).await;
                others.iter().for_each(|other| hub.heal(*other, here));
            }
            Fault::OneWay { from, to, for_ms } => {
                self.handle.note(&format!("n{from} -> n{to} is cut"));
                cluster.hub().cut(Endpoint::node(from), Endpoint::node(to));
                sleep(for_ms).await;
                cluster.hub().heal(Endpoint::node(from), Endpoint::node(to));
            }
            Fault::Break { a, b } => cluster.hub().break_pair(Endpoint::node(a), Endpoint::node(b), "connection lost"),
            Fault::SlowDisk { target, for_ms } => {
                let Some(id) = cluster.resolve(target) else { return false };
                self.handle.note(&format!("n{id} has a slow disk"));
                cluster.set_slow(id, true);
                sleep(for_ms).await;
                cluster.set_slow(id, false);
            }
            Fault::DiskFull { targets, leave_bytes, for_ms } => {
                let ids: Vec<_> = targets.into_iter().filter_map(|target| cluster.resolve(target)).collect();
                self.fill(&ids, Some(leave_bytes));
                sleep(for_ms).await;
                self.fill(&ids, None);
                return !ids.is_empty();
            }
            Fault::BadSync { target, segment, down_ms } => {
                let Some(id) = cluster.resolve(target) else { return false };
                let kind = if segment { FileKind::Segment } else { FileKind::Wal };
                return self.fail_sync(id, kind, Duration::from_millis(down_ms)).await;
            }
            Fault::Clock { target, error_ms } => {
                let Some(id) = cluster.resolve(target) else { return false };
                self.handle.note(&format!("n{id}'s clock is wrong by {error_ms} ms"));
                cluster.set_clock(id, error_ms);
            }
            Fault::Backup { through } => {
                let Some(id) = cluster.resolve(through) else { return false };
                return self.back_up(id).await;
            }
            Fault::LostDisk { target, interruptions } => {
                let Some(id) = cluster.resolve(target) else { return false };
                self.lose_disk(id, &interruptions).await;
            }
            Fault::Distance { routes } => cluster.hub().geography().lay(&routes),
            Fault::SetBack { targets, age_ms } => return self.set_back(&targets, Duration::from_millis(age_ms)).await,
        }
        true
    }
}

impl Run {
    /// Explains why a node's files must not rot, if it holds the only usable copy of a group, as far as nodes are open:
    /// the others lack entries that it has purged from its log. If all copies of such a state rot, nobody can repair
    /// them.
    fn only_copy(&self, id: NodeId) -> Option<String> {
        if self.is_set_back.load(Ordering::Relaxed) {
            return Some("it may have the only copy of what a node that was set back has lost".into());
        }
        let others: Vec<_> = self.cluster.ids().into_iter().filter(|other| *other != id).collect();
        let others: Vec<_> = others.into_iter().filter_map(|other| self.cluster.node(other)).collect();
        self.cluster.node(id)?.store().groups().find_map(|group| {
            let (id, purged) = (group.id(), group.status().purged_index);
            let copies = others.iter().filter_map(|other| Some(other.store().group(id)?.applied_index()));
            let newest = copies.max().unwrap_or(0);
            (newest < purged).then(|| format!("its log of {id} begins after {purged}, the others are at {newest}"))
        })
    }

    /// Leaves `leave` bytes free on the disks, or all of the space. With space again, nodes that could not start are
    /// started.
    pub(crate) fn fill(&self, ids: &[NodeId], leave: Option<u64>) {
        for id in ids {
            let Some(disk) = self.cluster.disk(*id) else { continue };
            self.handle.note(&match leave {
                Some(leave) => format!("n{id}'s disk has {leave} bytes left"),
                None => format!("n{id}'s disk has space"),
            });
            disk.fill(leave);
            if leave.is_none() {
                self.cluster.start(*id);
            }
        }
    }

    /// Makes one sync fail, after which the node must end at once, and restarts it. False if no sync came in time.
    async fn fail_sync(&self, id: NodeId, kind: FileKind, down: Duration) -> bool {
        let Some((disk, life)) = self.cluster.disk(id).zip(self.cluster.life(id)) else { return false };
        let before = disk.bad_syncs();
        disk.fail_sync(Some(kind));
        let mut waited = Duration::ZERO;
        while disk.bad_syncs() == before && waited < BAD_SYNC_PATIENCE {
            SimRuntime::sleep(LOOK).await;
            waited += LOOK;
        }
        disk.fail_sync(None);
        if disk.bad_syncs() == before {
            return false;
        }
        self.handle.note(&format!("a sync of n{id}'s {kind:?} failed"));
        SimRuntime::sleep(EXIT_PATIENCE).await;
        if self.cluster.life(id) == Some(life) {
            self.cluster.blame(format!("n{id} goes on {EXIT_PATIENCE:?} after a failed sync of its {kind:?}"));
        }
        SimRuntime::sleep(down).await;
        self.cluster.start(id);
        true
    }
}

/// All kinds of faults, by the names under which runs count them.
pub const KINDS: [&str; 17] = [
    "kill",
    "pause",
    "power-cut",
    "power-cut-all",
    "isolate",
    "one-way",
    "break",
    "slow-disk",
    "disk-full",
    "bad-sync",
    "rot",
    "clock",
    "deaf",
    "set-back",
    "backup",
    "distance",
    "lost-disk",
];

fn kind(fault: &Fault) -> &'static str {
    match fault {
        Fault::Kill { .. } => "kill",
        Fault::Pause { .. } => "pause",
        Fault::PowerCut { .. } => "power-cut",
        Fault::PowerCutAll { .. } => "power-cut-all",
        Fault::Isolate { .. } => "isolate",
        Fault::Deaf { .. } => "deaf",
        Fault::OneWay { .. } => "one-way",
        Fault::Break { .. } => "break",
        Fault::SlowDisk { .. } => "slow-disk",
        Fault::DiskFull { .. } => "disk-full",
        Fault::BadSync { .. } => "bad-sync",
        Fault::Rot { .. } => "rot",
        Fault::Clock { .. } => "clock",
        Fault::SetBack { .. } => "set-back",
        Fault::Backup { .. } => "backup",
        Fault::Distance { .. } => "distance",
        Fault::LostDisk { .. } => "lost-disk",
    }
}
