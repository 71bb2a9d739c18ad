//! Joins a blank node to an existing cluster (`join = true` in its configuration, or a spare).
//!
//! The node first fsyncs a promise file, which binds its data directory to the plan. It then asks the members to admit
//! it until an admin agrees, or, for a spare, until the leader of meta agrees. The groups' leaders then send it their
//! logs, and it is ready once it votes in all groups.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::log::PlannedNode;
use unibus_proto::peer::Inquiry;
use unibus_proto::peer::join_response::State;
use unibus_proto::v1::Spare;
use unibus_raft_store::Group;
use unibus_raft_store::env::{Env, sleep, timeout};
use unibus_raft_store::identity::Promise;
use unibus_raft_store::obstacle::{Cause, Obstacle, Refusal};

use super::{Formation, FormationError, POLL_INTERVAL};
use crate::cluster::healing::{INQUIRY_INTERVAL, PeerSearch};
use crate::cluster::members::{Members, join};

impl<E: Env> Formation<E> {
    /// Joins an existing cluster, and returns when this node votes in every Raft group. `search` finds the other nodes,
    /// and is set if this node runs from a node bundle.
    pub(crate) async fn run_join(
        &self,
        groups: &[Group<E>],
        members: &Members<E>,
        search: Option<&PeerSearch<E>>,
    ) -> Result<(), FormationError> {
        if self.promise().is_none() {
            let initializer = self.identity.directory;
            self.save_promise(Promise { plan_hash: self.plan.hash(), initializer, formed: None }).await?;
        }
        if self.promise().is_some_and(|promise| promise.formed.is_none()) {
            match search {
                Some(search) if search.is_spare => self.request_admission_as_spare(search, members).await?,
                _ => self.request_join_until_accepted(members).await?,
            }
            self.wait_until_voter_in_all_groups(groups).await;
            let formed = groups.first().map(|meta| meta.members().collect());
            let _writing = self.promise_write_lock.lock().await;
            if let Some(promise) = self.promise() {
                self.save_promise(Promise { formed, ..promise }).await?;
            }
        }
        self.set_waiting_for(None);
        Ok(())
    }

    /// Asks the cluster repeatedly to admit this node under a spare identity (a new node id after a lost disk), until
    /// the leader of the metadata group has done so.
    async fn request_admission_as_spare(
        &self,
        search: &PeerSearch<E>,
        members: &Members<E>,
    ) -> Result<(), FormationError> {
        let Some(own) = self.own_planned_node() else { return Err(FormationError::OtherPlan(self.dir.clone())) };
        let taken = Some(Spare { node_id: own.node_id, sign_key: own.sign_key });
        let inquiry = Inquiry { name: own.name, held: Vec::new(), taken };
        while !members.has_us() {
            let answers = search.ask_all(&members.registry(), &inquiry).await;
            members.learn(answers.registry());
            let what = match members.state_of(self.identity.node) {
                None => answers.describe_wait_reason(),
                Some(_) if members.has_us() => break,
                Some(_) => format!(
                    "an admin: another disk has joined as spare {}. If that disk is lost, empty the data directory {}, \
                     which holds no data, and start this node again",
                    own.node_id,
                    self.dir.display()
                ),
            };
            self.set_waiting_for(Some(what));
            sleep::<E>(INQUIRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Asks the cluster's members to admit this node, until one accepts or refuses. Each member is asked independently,
    /// so that a silent one, perhaps the lost node that this one replaces, delays no other.
    async fn request_join_until_accepted(&self, members: &Members<E>) -> Result<(), FormationError> {
        let Some(own) = self.own_planned_node() else { return Err(FormationError::OtherPlan(self.dir.clone())) };
        let ask = async |peer, pause| {
            sleep::<E>(pause).await;
            (peer, join::ask(&self.env, &self.identity, peer, own.clone()).await)
        };
        // Each peer has one request in flight or about to be sent.
        let (mut asked, mut answers) = (BTreeSet::new(), FuturesUnordered::new());
        // The last answer of each member.
        let mut said = BTreeMap::new();
        // Once accepted, it need not ask again after a restart: its own log records that.
        while !members.has_us() {
            let peers: BTreeSet<NodeId> =
                members.present().into_keys().filter(|node| *node != self.identity.node).collect();
            said.retain(|peer, _| peers.contains(peer));
            for &peer in peers.iter().filter(|peer| asked.insert(**peer)) {
                answers.push(ask(peer, Duration::ZERO));
            }
            let Some((peer, answer)) = self.next_answer(&mut answers).await else { continue };
            if peers.contains(&peer) {
                answers.push(ask(peer, POLL_INTERVAL));
            } else {
                asked.remove(&peer);
            }
            match answer.map(|answer| (answer.state(), answer.message, answer.registry)) {
                Ok((State::Accepted, _, registry)) => members.learn(registry.as_ref()),
                Ok((State::Refused, why, _)) => {
                    return Err(FormationError::Refused { node: self.identity.node, by: peer, why });
                }
                Err(Obstacle { cause: Cause::Refused(Refusal::Settings), text: why, .. }) => {
                    return Err(FormationError::Refused { node: self.identity.node, by: peer, why });
                }
                Ok((_, why, _)) => drop(said.insert(peer, why)),
                Err(obstacle) => drop(said.insert(peer, self.describe_obstacle(peer, &obstacle))),
            }
            let distinct: BTreeSet<&str> = said.values().map(String::as_str).collect();
            self.set_waiting_for(Some(distinct.into_iter().collect::<Vec<_>>().join("; ")));
        }
        Ok(())
    }

    /// Waits briefly for the next answer to this node's join requests. Returns `None` if none arrives, so that the
    /// caller can check whether the cluster has admitted this node meanwhile.
    async fn next_answer<T: Send>(&self, answers: &mut FuturesUnordered<impl Future<Output = T> + Send>) -> Option<T> {
        if answers.is_empty() {
            sleep::<E>(POLL_INTERVAL).await;
        }
        timeout::<E, _>(POLL_INTERVAL, answers.next()).await.flatten()
    }

    async fn wait_until_voter_in_all_groups(&self, groups: &[Group<E>]) {
        loop {
            // While a change is joint, the group also needs a majority of its old voters, so no other node may stop.
            let moved = groups.iter().filter(|group| group.votes() && group.membership().is_settled()).count();
            if moved == groups.len() {
                return;
            }
            let mut what = format!(
                "the groups to catch up: this node is still copying the cluster's data, and so far votes in \
                     {moved} of {} Raft groups",
                groups.len()
            );
            if let Some(own) = self.plan.node(self.identity.node)
                && !groups.iter().any(Group::is_initialized)
            {
                what += &format!("; the other nodes must reach {} over UDP at {}", own.name, own.peer_address);
            }
            self.set_waiting_for(Some(what));
            sleep::<E>(POLL_INTERVAL).await;
        }
    }

    fn own_planned_node(&self) -> Option<PlannedNode> {
        let planned = self.plan.planned_nodes().into_iter().find(|node| node.node_id == self.identity.node.0)?;
        let directory: DirectoryId = self.identity.directory;
        Some(PlannedNode { directory_id: directory.to_bytes(), ..planned })
    }
}
