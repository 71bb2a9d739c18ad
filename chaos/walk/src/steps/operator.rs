//! The operator's work: looking at the cluster, and changing its nodes.

use std::time::Duration;

use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::principal::Principal;
use unibus_proto::v1::{ClusterPolicy, NodeState, UserRole, UserStatus};
use unibus_sim::root;
use unibus_sim_node::plan::healing::SILENCE_MS;

use super::consumers::all_rooms;
use super::theft::is_of_theft;
use crate::coverage::api;
use crate::route::{NodeChange, RECOVERY, STRANGER, User};
use crate::site::sleep;
use crate::verdict::{Broken, Checked, Rule, ensure};
use crate::witness::Wish;
use crate::world::World;

/// The subjects under which users other than the admin create rooms.
const OWN_ROOMS: &str = "own.>";

impl World {
    /// Compares the operator's lists with the model.
    pub async fn inspect(&mut self) -> Checked<bool> {
        let bus = self.bus(User::Ada);
        let client = bus.client();
        let Self { site, model, .. } = &*self;
        site.heal().await?;

        let mut users = site.insist(async || client.list_users().await).await?;
        users.retain(|user| user.handle != RECOVERY && user.handle != STRANGER && !is_of_theft(&user.handle));
        let found: Vec<_> = users.iter().map(|it| (it.handle.as_str(), it.status() == UserStatus::Active)).collect();
        let expected: Vec<_> = self.programs.keys().map(|user| (user.name(), self.is_active(*user))).collect();
        ensure!(Counts, found == expected, "the users are {found:?}, expected {expected:?}");
        for user in &model.granted {
            let grants = site.insist(async || client.list_grants(Some(&Principal::User(user.handle()))).await).await?;
            ensure!(Counts, grants.len() == 1, "{user:?} has the grants {grants:?}");
        }

        let filter = all_rooms();
        let (rooms, _) = site.insist(async || api!(bus.list_rooms_page(Some(&filter), 10, "")).await).await?;
        ensure!(Counts, rooms.len() == model.rooms.len(), "the rooms are {rooms:?}");
        let plaintext = site.insist(async || client.plaintext_rooms().await).await?;
        let expected = model.rooms.values().filter(|room| !room.protection.encrypts()).count();
        ensure!(Counts, plaintext.len() == expected, "the plaintext rooms are {plaintext:?}");
        let policy = site.insist(async || client.policy().await).await?;
        ensure!(Kept, policy.forbids_plaintext == model.forbids_plaintext, "the policy is {policy:?}");
        self.check_quotas().await?;
        let audit = site.insist(async || client.audit(0, 1_000).await).await?;
        ensure!(Counts, audit.entries.len() as u64 == audit.head_sequence, "the audit log lacks entries");

        let groups = site.insist(async || client.groups(None).await).await?.groups;
        ensure!(Counts, groups.len() == site.cluster.groups().count(), "the groups are {groups:?}");
        let nodes = site.insist(async || client.topology().await).await?.nodes;
        ensure!(Counts, nodes.len() == site.cluster.ids().len(), "the nodes are {nodes:?}");
        site.insist(async || client.status(None).await).await?;
        let attention = site.insist(async || client.attention().await).await?.items;
        ensure!(Counts, attention.iter().all(|item| !item.remedy.is_empty()), "a remedy is missing in {attention:?}");
        site.insist(async || client.node_config(None).await).await?;
        site.insist(async || client.snapshot(None).await).await?;
        let verified = site.insist(async || client.verify().await).await?;
        ensure!(Sound, verified.groups.iter().all(|group| group.differences.is_empty()), "{verified:?}");
        Ok(true)
    }

    /// Has a temporary admin change the policy, who cannot change it back afterwards.
    pub async fn toggle_policy(&mut self) -> Checked<bool> {
        let deputy = User::Cy;
        if !self.is_active(deputy) {
            return Ok(false);
        }
        self.site.heal().await?;
        let admin = self.bus(User::Ada);
        let bus = self.bus(deputy);
        self.ask(User::Ada, Wish::Promote(deputy.name()));
        let forbids = !self.model.forbids_plaintext;
        for (role, forbids_plaintext) in [(UserRole::Admin, forbids), (UserRole::Member, !forbids)] {
            self.site.insist(async || admin.client().set_user_role(&deputy.handle(), role).await).await?;
            let policy = ClusterPolicy { forbids_plaintext, ..ClusterPolicy::default() };
            let set = self.site.insist(async || bus.client().set_policy(policy.clone()).await).await;
            ensure!(Access, set.is_ok() == (role == UserRole::Admin), "setting the policy as {role:?} gives {set:?}");
        }
        self.model.forbids_plaintext = forbids;

        // Services use a former admin's later rooms only if a grant covers them.
        self.ask(User::Ada, Wish::Entitle(deputy.name(), OWN_ROOMS.into()));
        self.site.insist(async || root::entitle(admin.client(), &deputy.handle(), OWN_ROOMS).await).await?;
        Ok(true)
    }

    pub async fn change_nodes(&mut self, change: NodeChange) -> Checked<bool> {
        self.site.heal().await?;
        let bus = self.bus(User::Ada);
        let client = bus.client();
        let cluster = self.site.cluster.clone();
        let ids = cluster.ids();
        let old = *self.random.pick(&ids).expect("a cluster has nodes");
        let old_id = cluster.identity(old);
        let new = NodeId(ids[ids.len() - 1].0 + 1);
        let old_name = format!("n{old}");
        let new_name = format!("n{new}");
        self.site.disturb(Duration::ZERO);

        match change {
            NodeChange::MoveLeader => {
                let moved = self.site.insist(async || client.transfer_leader(GroupId(1), old_id).await).await?;
                ensure!(Progress, moved.leader == old_id.0, "the leader is n{}, expected {old_name}", moved.leader);
            }
            NodeChange::Drain => {
                self.site.insist(async || client.drain_node(&old_name).await).await?;
                self.await_node(old_id, NodeState::Draining).await?;
                self.site.insist(async || client.undrain_node(&old_name).await).await?;
            }
            // A simulated node that joins knows only the nodes of the plan.
            _ if self.has_new_node => return Ok(false),
            NodeChange::Heal => {
                self.has_new_node = true;
                let spares = vec![cluster.spares(old, 1)];
                let set = self.site.insist(async || client.set_spares(spares.clone()).await).await?;
                ensure!(Kept, set.nodes == spares, "the spares are {set:?}, expected {spares:?}");
                cluster.use_bundle(1, None, 0);
                cluster.lose_disk(old);
                self.site.disturb(Duration::from_millis(SILENCE_MS));
                cluster.start(old);
                self.site.heal().await?;
                self.await_node(old, NodeState::Removed).await?;
            }
            NodeChange::AddAndRemove | NodeChange::Replace => {
                self.has_new_node = true;
                cluster.add_joining(new);
                cluster.start(new);
                self.await_node(new, NodeState::Waiting).await?;
                if change == NodeChange::AddAndRemove {
                    self.site.insist(async || client.add_node(&new_name).await).await?;
                    self.await_node(new, NodeState::Voter).await?;
                }
                self.check_last_known_node_stays(&old_name).await?;
                cluster.kill(old, true);
                cluster.retire(old);
                match change {
                    NodeChange::Replace => client.replace_node(&old_name, &new_name).await?,
                    _ => client.remove_node(&old_name).await?,
                };
                self.await_node(old, NodeState::Removed).await?;
            }
        }
        Ok(true)
    }

    /// Records a credential bundle that knows only the node `name`, expects the cluster to keep that node, and then
    /// records one that knows all nodes.
    async fn check_last_known_node_stays(&self, name: &str) -> Checked {
        let bus = self.bus(User::Ada);
        let client = bus.client();
        let nodes = self.site.insist(async || client.list_nodes().await).await?.nodes;
        let all: Vec<String> = nodes.iter().map(|node| node.client_address.clone()).collect();
        let own: Vec<String> = nodes.into_iter().filter(|it| it.name == name).map(|it| it.client_address).collect();

        self.site.insist(async || client.record_addresses(own.clone()).await).await?;
        let removed = self.site.insist(async || client.remove_node(name).await).await;
        let is_refused = removed.as_ref().is_err_and(|error| error.message.contains("credential bundles"));
        ensure!(Kept, is_refused, "removing the last node that a bundle knows gives {removed:?}");
        self.site.insist(async || client.record_addresses(all.clone()).await).await?;
        Ok(())
    }

    async fn await_node(&self, id: NodeId, state: NodeState) -> Checked {
        let bus = self.bus(User::Ada);
        loop {
            let listed = bus.client().list_nodes().await?;
            if listed.moving.is_empty() && listed.nodes.iter().any(|it| it.node_id == id.0 && it.state() == state) {
                return Ok(());
            }
            sleep(Duration::from_millis(300)).await;
        }
    }

    pub fn check_sound(&self) -> Checked {
        let exits = self.site.cluster.exits();
        ensure!(Sound, exits.is_empty(), "{exits:?}");
        self.site.cluster.check_rows().map_err(|what| Broken { rule: Rule::Sound, what })
    }
}
