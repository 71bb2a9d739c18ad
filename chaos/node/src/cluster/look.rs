//! Observations of a simulated cluster: leaders, the replicas' reports, readiness.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_broker_core::node::Node;
use unibus_proto::id::{GroupId, NodeId};
use unibus_raft_store::Role;

use super::Cluster;
use crate::history::Status;
use crate::plan::Target;
use crate::sim::env::SimEnv;
use crate::sim::runtime::SimRuntime;

impl Cluster {
    /// The node that a target currently refers to; `None` while the group has no leader.
    pub fn resolve(&self, target: Target) -> Option<NodeId> {
        match target {
            Target::Node(id) => Some(id),
            Target::Leader(group) => self.leader(GroupId(group)),
        }
    }

    /// The leader of a group, by its own account.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leads = |id: &NodeId| {
            let node = self.node(*id);
            node.and_then(|node| node.store().group(group)).is_some_and(|group| group.is_leader())
        };
        self.ids().into_iter().find(leads)
    }

    /// Current reports of all replicas on open nodes.
    pub fn statuses(&self) -> Vec<Status> {
        let at = self.inner.handle.now_nanos();
        let running: Vec<_> = {
            let state = self.lock();
            let nodes = state.slots.values();
            nodes.filter_map(|slot| Some((slot.identity, slot.life, slot.running.as_ref()?.node.clone()?))).collect()
        };
        let of_node = |(node, life, running): (NodeId, u64, Node<SimEnv>)| {
            let groups = self.groups().filter_map(move |group| running.store().group(group));
            groups.map(move |group| {
                let (status, (hashed, hash)) = (group.status(), group.state_hash_now());
                let state_hash = (hashed, hash.0);
                Status {
                    at,
                    node,
                    life,
                    group: status.group,
                    term: status.term,
                    leads: status.role == Role::Leader && status.leader == Some(node),
                    committed: status.committed_index,
                    applied: status.applied_index,
                    state_hash: Some(state_hash),
                }
            })
        };
        running.into_iter().flat_map(of_node).collect()
    }

    /// Current state hash of every replica, by group: (node, applied index, hash).
    pub fn hashes(&self) -> BTreeMap<GroupId, Vec<(NodeId, u64, [u8; 32])>> {
        let mut hashes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for id in self.ids() {
            let Some(node) = self.node(id) else { continue };
            for group in self.groups().filter_map(|group| node.store().group(group)) {
                let (index, hash) = group.state_hash_now();
                hashes.entry(group.id()).or_default().push((id, index, hash.0));
            }
        }
        hashes
    }

    /// True if every replica has applied its whole log.
    pub fn has_applied_its_logs(&self) -> bool {
        let statuses = self.ids().into_iter().filter_map(|id| self.node(id));
        let mut statuses =
            statuses.flat_map(|node| node.store().groups().map(|group| group.status()).collect::<Vec<_>>());
        statuses.all(|status| status.applied_index == status.last_index)
    }

    /// True if some replica has recorded that its log time is ahead of most clocks.
    pub fn doubts_log_time(&self) -> bool {
        let mut nodes = self.ids().into_iter().filter_map(|id| self.node(id));
        nodes.any(|node| node.store().groups().any(|group| group.view(|machine| machine.group_row().time_in_doubt)))
    }

    /// Checks the invariants of the rows of every replica.
    pub fn check_rows(&self) -> Result<(), String> {
        let mut nodes = self.ids().into_iter().filter_map(|id| self.node(id));
        nodes.try_for_each(|node| node.store().groups().try_for_each(|group| group.view(|machine| machine.check())))
    }

    /// The reasons why a node is not ready; empty when it is.
    pub fn not_ready(&self, id: NodeId) -> Vec<String> {
        if let Some(node) = self.node(id) {
            return node.not_ready();
        }
        let waiting = self.lock().slots.get(&id).and_then(|slot| slot.running.as_ref()?.waiting.clone());
        vec![waiting.unwrap_or_else(|| "not open".into())]
    }

    /// Waits until every node runs and is ready. After `patience` the error says what is missing.
    pub async fn wait_ready(&self, patience: Duration) -> Result<(), String> {
        let mut waited = Duration::ZERO;
        loop {
            let waits = |id: NodeId| {
                let reasons = self.not_ready(id);
                (!reasons.is_empty()).then(|| format!("n{id}: {}", reasons.join("; ")))
            };
            let missing: Vec<_> = self.ids().into_iter().filter_map(waits).collect();
            if missing.is_empty() {
                return Ok(());
            }
            if waited > patience {
                return Err(format!("not ready after {waited:?}: {}", missing.join(", ")));
            }
            let pause = Duration::from_millis(50);
            SimRuntime::sleep(pause).await;
            waited += pause;
        }
    }
}
