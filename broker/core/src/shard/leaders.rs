//! Balances the leaderships over the nodes: each node hands the groups that it leads to their preferred leaders, one at
//! a time.
//!
//! All nodes compute the same ranking of the voters ([`placement::ranking`], with badly placed nodes last). A leader
//! hands a group only to a node that ranks before itself, so nodes that see different peers never hand it back and
//! forth.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::peer::{LeadAnswer, LeadOffer, node_request::Request, node_response::Response};
use unibus_proto::row::NodeRow;
use unibus_proto::v1::NodeState;
use unibus_raft_store::distance::extra_depth;
use unibus_raft_store::env::{Env, Instant, InstantOf, Rng, now, sleep};
use unibus_raft_store::{Group, GroupStatus};

use super::refusals::LeadershipRefusals;
use super::stall::StallDetector;
use super::{Shards, placement};
use crate::cluster::members::{id_of, state};
use crate::failure::Failure;

/// Minimum time between two rounds of balancing the leaderships over the nodes. Random jitter at most doubles it.
const BALANCE_INTERVAL: Duration = Duration::from_millis(200);
/// A sleep between two rounds lasts less than 400 ms. One that takes this long shows that the process was paused.
const PAUSED_SLEEP_MIN: Duration = Duration::from_millis(1_500);
/// A group's leadership is moved for load balancing only once it has lasted this long. A newer leadership may be part
/// of a rapid series of elections.
const LEADERSHIP_AGE_MIN: Duration = Duration::from_secs(1);
/// Minimum uptime of a node before it is offered a leadership, because a node that has just started may stop again. The
/// minimum does not apply while this node has only just started too.
const CANDIDATE_UPTIME_MIN: Duration = Duration::from_secs(3);
/// Timeout for a node's answer to the offer of a leadership.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// The state that the task which balances leaderships keeps between its rounds.
struct LeaderBalancer<E: Env> {
    /// Groups that this node leads, with the term and the start of the leadership.
    led_groups: BTreeMap<GroupId, (u64, InstantOf<E>)>,
    stall_detector: StallDetector<InstantOf<E>>,
    /// True while an entry that this node proposed as a leader is overdue, although a majority of the voters is heard.
    has_stalled_group: bool,
    /// The stalled groups, each with the time until which this node sends nothing to its followers, so that they elect
    /// another leader. Asking a node to take over is not enough, because the request may never arrive.
    muted_until: BTreeMap<GroupId, InstantOf<E>>,
    refusals: LeadershipRefusals<E>,
}

/// Periodically hands the groups that this node leads to their preferred leaders. Never returns.
pub(super) async fn run<E: Env>(shards: Shards<E>) {
    let (led_groups, stall_detector, refusals) = (BTreeMap::new(), StallDetector::new(), LeadershipRefusals::new());
    let mut balancer =
        LeaderBalancer { led_groups, stall_detector, has_stalled_group: false, muted_until: BTreeMap::new(), refusals };
    loop {
        let jitter = shards.inner.env.rng().next_u64() % BALANCE_INTERVAL.as_millis() as u64;
        let asleep_since = now::<E>();
        sleep::<E>(BALANCE_INTERVAL + Duration::from_millis(jitter)).await;
        let was_paused = asleep_since.elapsed() >= PAUSED_SLEEP_MIN;
        shards.check_fitness(was_paused);
        shards.update_own_placement();
        let all_led = balancer.observe_groups(&shards);
        // One by one, unless it is urgent: then all at once, as a node whose disk hangs never learns that one has
        // moved.
        let has_stalled_group = balancer.has_stalled_group;
        balancer.refusals.set_urgent(has_stalled_group || shards.current_unfit_reason().is_some());
        // Between distant nodes too, where each hand-over takes several round trips.
        let is_distant = extra_depth(shards.peers().round_trip()) > 0;
        let at_once = if has_stalled_group || is_distant || shards.unfit().is_some() { usize::MAX } else { 1 };
        let moves: Vec<_> = balancer.choose_hand_overs(&shards, all_led).take(at_once).collect();
        let handed = moves.into_iter().map(|(group, to)| hand_over_group(&shards, group, to, has_stalled_group));
        balancer.record_hand_overs(&futures::future::join_all(handed).await);
    }
}

impl<E: Env> LeaderBalancer<E> {
    /// Records which groups this node leads; returns true if every group has a leader.
    fn observe_groups(&mut self, shards: &Shards<E>) -> bool {
        let mut all_led = true;
        self.has_stalled_group = false;
        for group in shards.ids() {
            let Ok(replica) = shards.group(group) else { continue };
            let leader = replica.leader();
            all_led &= leader.is_some();
            if leader != Some(shards.node()) {
                self.led_groups.remove(&group);
                self.stall_detector.forget(group);
                if self.muted_until.remove(&group).is_some() {
                    replica.speak();
                    shards.start_leadership_backoff();
                }
                continue;
            }
            let status = replica.status();
            self.check_for_stall(shards, replica, &status);
            let term = status.term;
            let known = self.led_groups.get(&group).filter(|(known, _)| *known == term).copied();
            self.led_groups.insert(group, known.unwrap_or_else(|| (term, now::<E>())));
        }
        all_led
    }

    /// Checks whether a group that this node leads has stopped committing entries. If so, this node sends nothing to
    /// the followers for a while, so that they elect another leader.
    ///
    /// The group cannot commit during that pause. If this node still leads afterwards, it resumes sending, and the
    /// detection starts over.
    fn check_for_stall(&mut self, shards: &Shards<E>, replica: &Group<E>, status: &GroupStatus) {
        let group = status.group;
        let allowance = shards.peers().allowance();
        let heard_since = |since: InstantOf<E>| {
            since.elapsed() > allowance && shards.hears_majority(replica, status, since + allowance)
        };
        match self.muted_until.get(&group) {
            Some(until) if now::<E>() < *until => self.has_stalled_group = true,
            Some(_) => {
                self.muted_until.remove(&group);
                replica.speak();
            }
            None if self.stall_detector.record_progress(status, now::<E>(), heard_since)
                && !shards.is_replicating(replica) =>
            {
                self.has_stalled_group = true;
                self.stall_detector.forget(group);
                self.muted_until.insert(group, now::<E>() + replica.fall_silent());
            }
            None => {}
        }
    }

    /// Returns the groups whose leadership this node should hand over, each with its new leader.
    fn choose_hand_overs(&self, shards: &Shards<E>, all_led: bool) -> impl Iterator<Item = (GroupId, NodeId)> {
        let unfit = self.has_stalled_group || shards.unfit().is_some();
        let may_move = unfit || all_led;
        let steady =
            self.led_groups.iter().filter(move |(_, (_, since))| unfit || since.elapsed() >= LEADERSHIP_AGE_MIN);
        let movable = steady.filter(move |(group, _)| unfit || !shards.keeps_leadership(**group));
        // The next leader would need a majority for its first entry; this one can still answer reads.
        let movable = movable.filter(move |(group, _)| may_move && !shards.lacks_disk_space_on_majority(**group));
        movable.map(|(group, _)| *group).filter_map(move |group| {
            let ranking = shards.ranking(group)?;
            let better = ranking.into_iter().take_while(move |&node| unfit || node != shards.node());
            let mut able = better.filter(|&node| node != shards.node() && self.may_offer_leadership_to(shards, node));
            // A node that lacks entries of another voter is not elected.
            let has = |node: &NodeId| Some(Reverse(*shards.group(group).ok()?.status().matched.get(node)?));
            let to = if self.has_stalled_group { able.min_by_key(has) } else { able.next() };
            to.map(|to| (group, to))
        })
    }

    fn may_offer_leadership_to(&self, shards: &Shards<E>, node: NodeId) -> bool {
        let peers = shards.peers();
        peers.is_reachable(node) && peers.can_store(node) && self.refusals.may_ask(node)
    }

    /// Records the results of one round of hand-overs. A node that refuses several groups counts as having refused
    /// once.
    fn record_hand_overs(&mut self, handed: &[(GroupId, NodeId, bool)]) {
        let mut has_taken: BTreeMap<NodeId, bool> = BTreeMap::new();
        for (group, to, moved) in handed {
            *has_taken.entry(*to).or_default() |= moved;
            if *moved {
                self.led_groups.remove(group);
            }
        }
        has_taken.into_iter().for_each(|(node, taken)| self.refusals.record_hand_over(node, taken));
    }
}

/// Hands the leadership of `group` to `to`. If `takes` is true, `to` is asked to take over by itself, because this
/// leader's entries do not get through. Returns the group, the node, and whether the leadership has moved.
async fn hand_over_group<E: Env>(
    shards: &Shards<E>,
    group: GroupId,
    to: NodeId,
    takes: bool,
) -> (GroupId, NodeId, bool) {
    let begun = now::<E>();
    let moved =
        if takes { shards.request_take_over(group, to).await } else { shards.offer_and_transfer(group, to).await };
    match &moved {
        Ok(()) => {
            tracing::info!(%group, %to, took = ?begun.elapsed(), "leadership handed over to the preferred node");
        }
        Err(why) => tracing::debug!(%group, %to, %why, "leadership not handed over"),
    }
    (group, to, moved.is_ok())
}

/// Returns those of `voters` that may lead: they are in the registry of nodes, and are neither drained nor leaving.
fn eligible_leaders(rows: &[NodeRow], mut voters: Vec<NodeId>) -> Vec<NodeId> {
    voters.retain(|voter| rows.iter().any(|row| id_of(row) == *voter) && !is_drained_or_leaving(rows, *voter));
    voters
}

/// Returns true if the registry says that `node` must lead no group, because it is drained, leaving or removed.
pub(super) fn is_drained_or_leaving(rows: &[NodeRow], node: NodeId) -> bool {
    rows.iter().any(|row| id_of(row) == node && state(row) != NodeState::Voter)
}

impl<E: Env> Shards<E> {
    /// Returns the voters of a group in their order of preference as its leader, without drained or leaving nodes.
    /// Returns `None` while the cluster is still forming and has no registry of nodes.
    pub fn ranking(&self, group: GroupId) -> Option<Vec<NodeId>> {
        let rows = self.meta().view(|machine| machine.node_rows());
        let eligible = eligible_leaders(&rows, self.group(group).ok()?.status().voters);
        let mut ranking = placement::ranking(group, &eligible);
        self.rank_well_placed_nodes_first(&mut ranking);
        (!ranking.is_empty()).then_some(ranking)
    }

    async fn offer_and_transfer(&self, group: GroupId, to: NodeId) -> Result<(), String> {
        let answer = self.offer_leadership(to, LeadOffer { group: group.0, ..LeadOffer::default() }).await?;
        let up = Duration::from_millis(answer.uptime_ms);
        if up < CANDIDATE_UPTIME_MIN && self.uptime() >= CANDIDATE_UPTIME_MIN {
            return Err(format!("it has been running for only {up:?}"));
        }
        self.transfer(group, to).await.map_err(|failure| failure.message)
    }

    /// Asks the node `to` to take over the leadership of a group whose entries this node fails to commit. On success,
    /// this node refuses to lead any group for a while, because its network connection is evidently worse.
    async fn request_take_over(&self, group: GroupId, to: NodeId) -> Result<(), String> {
        self.offer_leadership(to, LeadOffer { group: group.0, take: true, ..LeadOffer::default() }).await?;
        self.wait_for_leader(self.group(group).map_err(|failure| failure.message)?, to).await?;
        self.start_leadership_backoff();
        Ok(())
    }

    /// Asks a node whether it would lead a group.
    async fn offer_leadership(&self, to: NodeId, offer: LeadOffer) -> Result<LeadAnswer, String> {
        let link = self.peers().link(to).ok_or("it is not a peer")?;
        let offer = LeadOffer { urgent: self.current_unfit_reason().is_some(), ..offer };
        match link.request::<E>(Request::LeadOffer(offer), OFFER_TIMEOUT).await {
            Ok(Response::LeadAnswer(answer)) if answer.declined.is_empty() => Ok(answer),
            Ok(Response::LeadAnswer(LeadAnswer { declined, .. })) => Err(declined),
            Ok(_) => Err("it sent a response of an unexpected type".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Answers the node `from`, which offers this node the leadership of a group.
    pub(crate) async fn serve_lead_offer(&self, from: NodeId, offer: LeadOffer) -> Response {
        let LeadOffer { group, keep_ms, urgent, take } = offer;
        let group = GroupId(group);
        let mut declined = self.reason_to_decline(group, urgent).unwrap_or_default();
        if declined.is_empty() && keep_ms > 0 {
            self.keep_leadership_for(group, Duration::from_millis(keep_ms));
        }
        if declined.is_empty()
            && take
            && let Ok(replica) = self.group(group)
        {
            declined = replica.take_over(from).await.err().unwrap_or_default();
        }
        Response::LeadAnswer(LeadAnswer { declined, uptime_ms: self.uptime().as_millis() as u64 })
    }

    /// Hands a group that this node leads to `to`, on an admin's request. Balancing leaves the leadership there for the
    /// duration `keep`.
    pub async fn transfer_on_request(&self, group: GroupId, to: NodeId, keep: Duration) -> Result<(), Failure> {
        if self.group(group)?.leader() == Some(to) {
            return Ok(());
        }
        self.check_may_lead(group, to)?;
        if is_drained_or_leaving(&self.meta().view(|machine| machine.node_rows()), to) {
            let why =
                "it is drained or being removed; run `unibusctl node undrain` for it first, or choose another node";
            return Err(self.transfer_failure(ErrorCode::Forbidden, group, to, why));
        }
        let declined = |why: String| {
            let why = format!("it declines to become the group's leader: {why}");
            self.transfer_failure(ErrorCode::Overloaded, group, to, &why)
        };
        let offer = LeadOffer { group: group.0, keep_ms: keep.as_millis() as u64, ..LeadOffer::default() };
        self.offer_leadership(to, offer).await.map_err(declined)?;
        self.transfer(group, to).await
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::PlannedNode;

    use super::*;

    fn row(node_id: u64, state: NodeState) -> NodeRow {
        let node = Some(PlannedNode { node_id, ..PlannedNode::default() });
        NodeRow { node, state: state.into(), ..NodeRow::default() }
    }

    #[test]
    fn who_is_drained_leaves_or_is_not_registered_leads_nothing() {
        let states = [NodeState::Voter, NodeState::Draining, NodeState::Removing, NodeState::Removed];
        let mut rows: Vec<NodeRow> = (1..).zip(states).map(|(node, state)| row(node, state)).collect();
        rows.push(row(5, NodeState::Unspecified));
        let voters = || (1..=6).map(NodeId).collect();
        assert_eq!(
            eligible_leaders(&rows, voters()),
            [NodeId(1), NodeId(5)],
            "an older row says nothing and is a voter's"
        );
        assert_eq!(eligible_leaders(&[], voters()), [], "the cluster is still being formed");
        let back: Vec<u64> = (1..=6).filter(|&node| is_drained_or_leaving(&rows, NodeId(node))).collect();
        assert_eq!(back, [2, 3, 4], "before the registration anybody may succeed");
    }
}
