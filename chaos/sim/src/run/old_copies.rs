//! Starts of nodes with older copies of their directories. The harness then repairs the cluster as an operator would:
//! it puts back the newest directory, or, when nodes report a conflict, all directories as they were.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_proto::id::{NodeId, RoomId};
use unibus_sim_node::history::old_copies::{Outcome, Start};
use unibus_sim_node::plan::Target;
use unibus_sim_node::sim::filesystem::Filesystem;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{Run, locked};

/// Interval at which the nodes' reports are read.
const LOOK: Duration = Duration::from_millis(20);
/// A node that was ready for this long has met all others, and none of them objected.
const SETTLED: Duration = Duration::from_millis(1_500);
/// The result is certain once all nodes have been able to reach each other for this long, and in any case after the
/// longest wait: faults may keep a node away that knows more.
const DECIDED: Duration = Duration::from_secs(7);
const WAIT_MAX: Duration = Duration::from_secs(25);

impl Run {
    /// Copies the directories of nodes, waits for `age`, and restarts one node after another with its copy. False if no
    /// target could be resolved, or the nodes have not recovered from a restart or a power cut.
    ///
    /// The clients are cut off meanwhile: what is acknowledged after a node was set back may be undone by the operator
    /// who chooses between two histories, and that is no fault of the nodes.
    pub(crate) async fn set_back(&self, targets: &[Target], age: Duration) -> bool {
        let cluster = &self.cluster;
        let copy = |id: NodeId| Some((id, cluster.disk(id)?.copy()));
        let copies: Vec<_> = targets.iter().filter_map(|target| copy(cluster.resolve(*target)?)).collect();
        let power_cuts = cluster.power_cuts();
        let is_witness = |id: &NodeId| cluster.node(*id).is_some() && copies.iter().all(|(copied, _)| copied != id);
        let witnesses: Vec<_> =
            cluster.ids().into_iter().filter(is_witness).map(|id| (id, cluster.starts(id))).collect();
        SimRuntime::sleep(age).await;

        for (turn, (id, old)) in copies.iter().enumerate() {
            // A node that has restarted or lost power may not know which of its entries are committed until it has a
            // leader again. Meanwhile it cannot tell that a copy lacks them (docs/operating/failures.md).
            let has_restarted = witnesses.iter().any(|(witness, starts)| cluster.starts(*witness) > *starts);
            // The previous turn has restarted a node too, which is the only one to ask while the witnesses are down.
            let is_unwitnessed = turn > 0 && witnesses.iter().all(|(witness, _)| cluster.node(*witness).is_none());
            let may_have_forgotten = has_restarted || is_unwitnessed || cluster.power_cuts() > power_cuts;
            if may_have_forgotten && cluster.wait_ready(WAIT_MAX).await.is_err() {
                return false;
            }
            self.cut_clients(true);
            let start = self.start_with(*id, old.clone()).await;
            self.handle.note(&format!("n{id} was set back by {age:?}: {:?}", start.outcome));
            self.recorder.history().old_copies.starts.push(start);
            self.cut_clients(false);
        }
        !copies.is_empty()
    }

    async fn start_with(&self, id: NodeId, old: Filesystem) -> Start {
        let (cluster, since) = (&self.cluster, self.recorder.now_nanos());
        let newest: Vec<_> = cluster.ids().into_iter().filter_map(|id| Some((id, cluster.disk(id)?.copy()))).collect();
        cluster.replace_disk(id, old);
        cluster.start(id);
        self.is_set_back.store(true, Ordering::Relaxed);
        let outcome = self.outcome(id).await;
        self.is_set_back.store(false, Ordering::Relaxed);
        match outcome {
            Outcome::Accepted { .. } => {}
            Outcome::Refused => {
                let newest = newest.into_iter().filter(|(other, _)| *other == id);
                newest.for_each(|(id, newest)| cluster.replace_disk(id, newest));
                cluster.start(id);
            }
            Outcome::Conflict => {
                // All at once: no node may pass on what is about to be undone.
                cluster.ids().into_iter().for_each(|id| cluster.kill(id, false));
                newest.into_iter().for_each(|(id, newest)| cluster.replace_disk(id, newest));
                self.recorder.history().statuses.retain(|status| status.at < since);
                cluster.ids().into_iter().for_each(|id| cluster.start(id));
            }
        }
        Start { node: id, outcome }
    }

    /// Waits until the nodes have accepted or refused the copy.
    async fn outcome(&self, id: NodeId) -> Outcome {
        let cluster = &self.cluster;
        let (mut waited, mut together, mut ready) = (Duration::ZERO, Duration::ZERO, Duration::ZERO);
        let mut has_run = false;
        let mut has_joined = false;
        while waited < WAIT_MAX && together < DECIDED && ready < SETTLED {
            let reasons = |id: NodeId| cluster.node(id).map(|node| node.not_ready());
            let all: Vec<_> = cluster.ids().into_iter().map(reasons).collect();
            let says = |what: &str| all.iter().flatten().flatten().any(|reason| reason.contains(what));
            if reasons(id).iter().flatten().any(|reason| reason.contains("older copy")) {
                // A copy that is refused only at a later start has written a second history with the others.
                return if has_joined { Outcome::Conflict } else { Outcome::Refused };
            }
            // A copy that ran unrefused until another fault ended it may have voted, although it never became ready.
            has_joined |= reasons(id).map_or(has_run, |reasons| reasons.is_empty());
            has_run |= reasons(id).is_some();
            if says("conflict") {
                return Outcome::Conflict;
            }
            let are_ready = all.iter().all(|reasons| reasons.as_ref().is_some_and(Vec::is_empty));
            let are_together = all.iter().all(Option::is_some) && self.can_all_nodes_talk();
            ready = if are_ready && are_together { ready + LOOK } else { Duration::ZERO };
            together = if are_together { together + LOOK } else { Duration::ZERO };
            SimRuntime::sleep(LOOK).await;
            waited += LOOK;
        }
        Outcome::Accepted { missing: self.missing() }
    }

    /// True if no node is down or paused, and no link between nodes is cut.
    fn can_all_nodes_talk(&self) -> bool {
        let nodes = self.cluster.ids();
        let is_cut = |from: NodeId, to: NodeId| self.cluster.hub().is_cut(Endpoint::node(from), Endpoint::node(to));
        nodes.iter().all(|&from| self.cluster.is_awake(from) && nodes.iter().all(|&to| !is_cut(from, to)))
    }

    /// Rooms of which no running node has everything that was acknowledged.
    fn missing(&self) -> BTreeMap<RoomId, (u64, u64)> {
        let mut acknowledged: BTreeMap<RoomId, u64> = BTreeMap::new();
        for (publish, _, sequence) in self.recorder.history().acked() {
            let last = acknowledged.entry(publish.room).or_default();
            *last = sequence.max(*last);
        }
        // An applied entry was committed; a new leader may not have applied all of them yet.
        let nodes: Vec<_> = self.cluster.ids().into_iter().filter_map(|id| self.cluster.node(id)).collect();
        let ends = |room: RoomId| {
            let replicas = nodes.iter().flat_map(|node| self.cluster.groups().map(move |group| (node, group)));
            let rows =
                replicas.filter_map(|(node, group)| node.store().group(group)?.view(|machine| machine.room(room)));
            rows.map(|row| row.next_sequence.saturating_sub(1)).max()
        };
        let missing = acknowledged.into_iter().filter_map(|(room, last)| Some((room, (last, ends(room)?))));
        missing.filter(|(_, (acknowledged, last))| last < acknowledged).collect()
    }

    /// Cuts the clients off from all nodes, or connects them again. Data that was in flight is lost.
    fn cut_clients(&self, cut: bool) {
        let hub = self.cluster.hub();
        // Other faults that end, or all of them, heal links too.
        hub.admit_only(cut.then(|| self.cluster.ids().into_iter().map(Endpoint::node).collect()));
        let clients = locked(&self.clients).clone();
        for (node, client) in self.cluster.ids().into_iter().flat_map(|id| clients.iter().map(move |it| (id, *it))) {
            let node = Endpoint::node(node);
            if cut {
                hub.cut(node, client);
                hub.cut(client, node);
            } else {
                hub.break_pair(node, client, "connection lost");
                hub.heal(node, client);
                hub.heal(client, node);
            }
        }
    }
}
