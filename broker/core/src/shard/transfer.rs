//! Hands a group's leadership to another node. The group accepts no writes during an attempt, so the preconditions are
//! checked first: this module checks that the new leader is a reachable voter, and the store that it has caught up.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_raft_store::Group;
use unibus_raft_store::env::{Env, now, sleep};

use super::Shards;
use super::leaders::is_drained_or_leaving;
use crate::failure::Failure;

/// Retry delay suggested during an election, which takes about 300 ms.
const NO_LEADER_RETRY_DELAY: Duration = Duration::from_millis(300);
/// Maximum time that a newly elected leader waits for its followers' first answers before it abandons a hand-over of
/// its leadership. This is shorter than the election that the hand-over saves.
const FIRST_ANSWERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a leadership transfer checks whether the group has its new leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<E: Env> Shards<E> {
    /// Makes one attempt to hand over each group that this node leads, because the node is drained.
    pub(crate) async fn hand_over_led_groups(&self) {
        let led = self.ids().filter(|&group| self.group(group).is_ok_and(|it| it.leader() == Some(self.node())));
        let transfers = led.filter_map(|group| Some(self.hand_over_led_group(group, self.best_successor(group)?)));
        futures::future::join_all(transfers).await;
    }

    async fn hand_over_led_group(&self, group: GroupId, to: NodeId) {
        match self.transfer(group, to).await {
            Ok(()) => tracing::info!(%group, %to, "leadership handed over: this node is drained"),
            Err(failure) => tracing::debug!(%group, %to, %failure, "leadership not handed over yet"),
        }
    }

    /// Moves the leadership of `group` to `to` and waits until it has moved.
    pub async fn transfer(&self, group: GroupId, to: NodeId) -> Result<(), Failure> {
        let slot = self.slot(group)?;
        let _alone = slot.hand_over_lock.lock().await;
        let replica = &slot.group;
        if replica.leader() == Some(to) {
            return Ok(());
        }
        self.check_may_lead(group, to)?;
        let refused = |why: String| self.transfer_failure(ErrorCode::NoLeader, group, to, &why);
        replica.transfer_leader(to).await.map_err(refused)?;
        self.wait_for_leader(replica, to).await.map_err(refused)
    }

    /// Moves the leadership of `group` to the best successor, if there is one. A node that has only just become the
    /// leader waits for its followers' first answers.
    pub(crate) async fn give_up_leadership(&self, group: GroupId) -> Result<(), Failure> {
        let deadline = now::<E>() + FIRST_ANSWERS_TIMEOUT + self.peers().allowance();
        while let Some(to) = self.best_successor(group) {
            match self.transfer(group, to).await {
                Err(refused) if refused.code == ErrorCode::NoLeader && now::<E>() < deadline => {
                    sleep::<E>(LEADER_POLL_INTERVAL).await
                }
                moved => return moved,
            }
        }
        Ok(())
    }

    /// Waits until `new_leader` leads a group that this node led. Fails after a timeout, or if another node is elected.
    pub(super) async fn wait_for_leader(&self, replica: &Group<E>, new_leader: NodeId) -> Result<(), String> {
        let deadline = now::<E>() + PROPOSE_PATIENCE + self.peers().allowance();
        loop {
            match replica.leader() {
                Some(leader) if leader == new_leader => return Ok(()),
                Some(leader) if leader != self.node() => {
                    return Err(format!("{} was elected instead", self.name_of(leader)));
                }
                Some(leader) if now::<E>() >= deadline => {
                    return Err(format!("{} still leads after {PROPOSE_PATIENCE:?}", self.name_of(leader)));
                }
                None if now::<E>() >= deadline => return Err(format!("no node leads after {PROPOSE_PATIENCE:?}")),
                _ => sleep::<E>(LEADER_POLL_INTERVAL).await,
            }
        }
    }

    /// The best successor for a group that this node leads; never a node that is drained or leaves.
    pub fn best_successor(&self, group: GroupId) -> Option<NodeId> {
        let status = self.group(group).ok()?.status();
        let rows = self.meta().view(|machine| machine.node_rows());
        let able = status.voters.iter().copied().filter(|&voter| self.check_may_lead(group, voter).is_ok());
        let able = able.filter(|&voter| !is_drained_or_leaving(&rows, voter));
        able.max_by_key(|voter| (self.peers().can_store(*voter), status.matched.get(voter).copied()))
    }

    /// Checks whether `to` can be the next leader of a group that this node leads.
    pub(super) fn check_may_lead(&self, group: GroupId, to: NodeId) -> Result<(), Failure> {
        let refuse = |code, why: String| Err(self.transfer_failure(code, group, to, &why));
        let status = self.group(group)?.status();
        if status.leader != Some(self.node()) {
            return Err(self.not_leader_failure(group, to, status.leader));
        }
        if to == self.node() || !status.voters.contains(&to) {
            let voters = self.names().join(&status.voters);
            return refuse(ErrorCode::Invalid, format!("it is not a voter of the group, expected one of {voters}"));
        }
        if !self.peers().is_reachable(to) {
            return refuse(ErrorCode::Unreachable, "nothing was heard from it for 2 s".into());
        }
        Ok(())
    }

    /// Builds the failure for a transfer request to a node that does not lead the group. Its detail `leader` has the
    /// id of the node to ask instead.
    fn not_leader_failure(&self, group: GroupId, to: NodeId, leader: Option<NodeId>) -> Failure {
        let refused = |why: &str| self.transfer_failure(ErrorCode::NotLeader, group, to, why);
        match leader {
            Some(leader) => {
                let why = format!("{} leads the group; send the request to that node", self.name_of(leader));
                refused(&why).fact("leader", leader)
            }
            None => refused("no node leads the group; try again after the election").after(NO_LEADER_RETRY_DELAY),
        }
    }

    /// Builds the failure of a transfer of `group` to the node `to`.
    pub(crate) fn transfer_failure(&self, code: ErrorCode, group: GroupId, to: NodeId, why: &str) -> Failure {
        Failure::new(code, format!("transfer of group {group} to {}: {why}", self.name_of(to)))
    }
}
