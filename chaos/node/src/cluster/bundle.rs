//! Nodes that run from a bundle, and so may run under the id of a spare.

use std::path::Path;

use ed25519_dalek::SigningKey;
use unibus_broker_core::cluster::healing::{FirstAdmin, Provisions};
use unibus_broker_core::cluster::plan::PlanNode;
use unibus_broker_core::node::{Node, NodeConfig, NodeError, choose_identity};
use unibus_proto::id::NodeId;
use unibus_proto::v1::{NodeSpares, NodeState, Spare};

use super::{Cluster, DATA_DIR, Slot, joining_key, plan_node};
use crate::plan::healing::Step;
use crate::sim;
use crate::sim::env::SimEnv;
use crate::sim::filesystem::Filesystem;
use crate::sim::hub::Endpoint;
use crate::sim::net::{SimNet, spare_id};

impl Cluster {
    /// Makes nodes run from a bundle from their next start on. The bundle has `spares` spares for each node.
    pub fn use_bundle(&self, spares: u64, admin: Option<FirstAdmin>, form_until_ms: u64) {
        let nodes = &self.inner.planned.nodes;
        let spares = (1..=spares).flat_map(|number| nodes.iter().map(move |node| self.spare(node.id, number)));
        let provisions = Provisions { spares: spares.collect(), admin, form_until_ms };
        self.lock().provisions = Some(provisions);
    }

    /// True if nodes run from a bundle that names the first admin.
    pub fn has_first_admin(&self) -> bool {
        self.lock().provisions.as_ref().is_some_and(|provisions| provisions.admin.is_some())
    }

    fn spare(&self, host: NodeId, number: u64) -> PlanNode {
        let id = spare_id(host, number);
        PlanNode { id, ..plan_node(host, &joining_key(self.inner.seed, id)) }
    }

    /// The first `count` spares of a node, as an admin registers them.
    pub fn spares(&self, host: NodeId, count: u64) -> NodeSpares {
        let spares = (1..=count).map(|number| self.spare(host, number));
        let spares = spares.map(|spare| Spare { node_id: spare.id.0, sign_key: spare.sign_key.to_vec().into() });
        NodeSpares { name: format!("n{host}"), spares: spares.collect() }
    }

    /// Adds a blank host that runs the same planned node as `original`. It reaches the other nodes, but the node's
    /// address still leads to `original`.
    pub fn add_twin(&self, host: NodeId, original: NodeId) {
        let mut state = self.lock();
        let key = state.slots[&original].key.clone();
        state.slots.insert(host, Slot::blank(self.inner.seed, self.inner.sync_nanos, original, key));
    }

    /// Cuts a host's power and gives it a blank disk. Returns the files of the lost disk.
    pub fn lose_disk(&self, host: NodeId) -> Filesystem {
        self.kill(host, true);
        let lost = self.disk(host).expect("the host exists").copy();
        self.replace_disk(host, Filesystem::new(Path::new(DATA_DIR)));
        lost
    }

    /// The id under which a host runs, or last ran with its current disk.
    pub fn identity(&self, host: NodeId) -> NodeId {
        self.lock().slots.get(&host).map_or(host, |slot| slot.identity)
    }

    /// The progress of a host that has lost its disk, according to the node that knows most.
    pub fn healing_step(&self, host: NodeId) -> Step {
        let spare = self.identity(host);
        if spare == host {
            return Step::Blank;
        }
        let nodes = self.ids().into_iter().filter_map(|id| self.node(id));
        let own = if self.node(host).is_some() { Step::Asking } else { Step::Offered };
        nodes.filter_map(|node| step_known_to(&node, spare)).max().unwrap_or(own)
    }

    /// Starts a node as `unibus-node run` does. A blank node with a bundle first waits for an identity.
    pub(super) async fn open(
        &self,
        host: NodeId,
        mut env: SimEnv,
        mut config: NodeConfig,
        mut key: SigningKey,
    ) -> Result<Node<SimEnv>, NodeError> {
        let provisions = self.lock().provisions.clone();
        let Some(provisions) = provisions else { return sim::node::start(env, config, key).await };

        let planned = config.node;
        let waiting = |why: String| self.record_choice(host, planned, Some(why));
        let chosen = Box::pin(choose_identity(&env, &config, &provisions, waiting)).await?;
        self.record_choice(host, chosen, None);

        if chosen != planned {
            let hub = &self.inner.hub;
            self.inner.handle.note(&format!("n{host} runs as node {chosen}"));
            // A real node binds its port again, with the spare's certificate.
            hub.kill(Endpoint::node(host));
            hub.start_as(Endpoint::node(host), chosen);
            env = env.with_net(SimNet::on_host(hub.clone(), host, chosen));
            config.node = chosen;
            key = joining_key(self.inner.seed, chosen);
        }
        Box::pin(Node::start_with(env, config, key, provisions)).await
    }

    fn record_choice(&self, host: NodeId, identity: NodeId, waiting: Option<String>) {
        if let Some(slot) = self.lock().slots.get_mut(&host)
            && let Some(running) = &mut slot.running
        {
            slot.identity = identity;
            running.waiting = waiting;
        }
    }
}

/// The progress of a spare according to one node; `None` if that node's registry lacks the spare.
fn step_known_to(node: &Node<SimEnv>, spare: NodeId) -> Option<Step> {
    let rows = node.service().shards().meta().view(|machine| machine.node_rows());
    rows.iter().find(|row| row.node.as_ref().is_some_and(|it| it.node_id == spare.0))?;
    if rows.iter().all(|row| row.state() != NodeState::Removing) {
        return Some(Step::Healed);
    }
    let steps = node.store().groups().map(|group| match group.membership() {
        it if !it.members.contains_key(&spare) => Step::Admitted,
        it if !it.target_voters().contains(&spare) => Step::Learner,
        it if it.voters.len() > 1 => Step::Joint,
        _ => Step::Voter,
    });
    steps.max()
}
