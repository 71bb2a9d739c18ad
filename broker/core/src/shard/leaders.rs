//! Spreads the leaderships: each node hands its groups to the nodes that should lead them, one at a time.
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

use super::refusals::Refusals;
use super::stall::Uncommitted;
use super::{Shards, placement};
use crate::cluster::members::{id_of, state};
use crate::failure::Failure;

/// Least time between two rounds; the jitter at most doubles it.
const PERIOD: Duration = Duration::from_millis(200);
/// A younger leadership may still be part of an election storm.
const STEADY: Duration = Duration::from_secs(1);
/// A node with a shorter uptime is not trusted to stay up, unless this one is as young: then both start together.
const SETTLED: Duration = Duration::from_secs(3);
/// Time in which a node must answer an offer to be a candidate.
const OFFER_PATIENCE: Duration = Duration::from_millis(500);

/// State that the task keeps between rounds.
struct Spread<E: Env> {
    /// Groups that this node leads, with the term and the start of the leadership.
    led: BTreeMap<GroupId, (u64, InstantOf<E>)>,
    uncommitted: Uncommitted<InstantOf<E>>,
    /// Set while an entry of this node is not committed in time although a majority is heard.
    stalls: bool,
    /// Stalled groups, and until when this node sends nothing to their followers, so that they elect another leader.
    /// A node that is asked to take over may never receive the request.
    silent: BTreeMap<GroupId, InstantOf<E>>,
    refusals: Refusals<E>,
}

/// Runs the task for as long as the node does.
pub(super) async fn run<E: Env>(shards: Shards<E>) {
    let (led, uncommitted, refusals) = (BTreeMap::new(), Uncommitted::new(), Refusals::new());
    let mut spread = Spread { led, uncommitted, stalls: false, silent: BTreeMap::new(), refusals };
    loop {
        let jitter = shards.inner.env.rng().next_u64() % PERIOD.as_millis() as u64;
        sleep::<E>(PERIOD + Duration::from_millis(jitter)).await;
        shards.examine();
        shards.review_placement();
        let all_led = spread.look(&shards);
        // One by one, unless it is urgent: then all at once, as a node whose disk hangs never learns that one has
        // moved.
        let stalls = spread.stalls;
        spread.refusals.hurry(stalls || shards.unfit_now().is_some());
        // Between distant nodes too, where each hand-over takes several round trips.
        let is_distant = extra_depth(shards.peers().round_trip()) > 0;
        let at_once = if stalls || is_distant || shards.unfit().is_some() { usize::MAX } else { 1 };
        let moves: Vec<_> = spread.choose(&shards, all_led).take(at_once).collect();
        let handed = moves.into_iter().map(|(group, to)| hand_over(&shards, group, to, stalls));
        spread.note(&futures::future::join_all(handed).await);
    }
}

impl<E: Env> Spread<E> {
    /// Records which groups this node leads; returns true if every group has a leader.
    fn look(&mut self, shards: &Shards<E>) -> bool {
        let mut all_led = true;
        self.stalls = false;
        for group in shards.ids() {
            let Ok(replica) = shards.group(group) else { continue };
            let leader = replica.leader();
            all_led &= leader.is_some();
            if leader != Some(shards.node()) {
                self.led.remove(&group);
                self.uncommitted.forget(group);
                if self.silent.remove(&group).is_some() {
                    replica.speak();
                    shards.rest();
                }
                continue;
            }
            let status = replica.status();
            self.look_for_stall(shards, replica, &status);
            let term = status.term;
            let known = self.led.get(&group).filter(|(known, _)| *known == term).copied();
            self.led.insert(group, known.unwrap_or_else(|| (term, now::<E>())));
        }
        all_led
    }

    /// Looks for a stalled group. A silent group commits nothing, so it speaks again for some rounds before it is
    /// judged.
    fn look_for_stall(&mut self, shards: &Shards<E>, replica: &Group<E>, status: &GroupStatus) {
        let group = status.group;
        let allowance = shards.peers().allowance();
        let heard_since = |since: InstantOf<E>| {
            since.elapsed() > allowance && shards.hears_majority(replica, status, since + allowance)
        };
        match self.silent.get(&group) {
            Some(until) if now::<E>() < *until => self.stalls = true,
            Some(_) => {
                self.silent.remove(&group);
                replica.speak();
            }
            None if self.uncommitted.look(status, now::<E>(), heard_since) && !shards.is_replicating(replica) => {
                self.stalls = true;
                self.uncommitted.forget(group);
                self.silent.insert(group, now::<E>() + replica.fall_silent());
            }
            None => {}
        }
    }

    /// The groups to hand over, each with its new leader.
    fn choose(&self, shards: &Shards<E>, all_led: bool) -> impl Iterator<Item = (GroupId, NodeId)> {
        let unfit = self.stalls || shards.unfit().is_some();
        let may_move = unfit || all_led;
        let steady = self.led.iter().filter(move |(_, (_, since))| unfit || since.elapsed() >= STEADY);
        let movable = steady.filter(move |(group, _)| unfit || !shards.keeps(**group));
        // The next leader would need a majority for its first entry; this one can still answer reads.
        let movable = movable.filter(move |(group, _)| may_move && !shards.lacks_majority(**group));
        movable.map(|(group, _)| *group).filter_map(move |group| {
            let ranking = shards.ranking(group)?;
            let better = ranking.into_iter().take_while(move |&node| unfit || node != shards.node());
            let mut able = better.filter(|&node| node != shards.node() && self.is_able(shards, node));
            // A node that lacks entries of another voter is not elected.
            let has = |node: &NodeId| Some(Reverse(*shards.group(group).ok()?.status().matched.get(node)?));
            let to = if self.stalls { able.min_by_key(has) } else { able.next() };
            to.map(|to| (group, to))
        })
    }

    fn is_able(&self, shards: &Shards<E>, node: NodeId) -> bool {
        let peers = shards.peers();
        peers.is_reachable(node) && peers.disk_full(node).is_none() && self.refusals.may_ask(node)
    }

    /// Records the hand-overs of a round. A node that refuses several groups has refused once.
    fn note(&mut self, handed: &[(GroupId, NodeId, bool)]) {
        let mut has_taken: BTreeMap<NodeId, bool> = BTreeMap::new();
        for (group, to, moved) in handed {
            *has_taken.entry(*to).or_default() |= moved;
            if *moved {
                self.led.remove(group);
            }
        }
        has_taken.into_iter().for_each(|(node, taken)| self.refusals.note(node, taken));
    }
}

/// Hands a group to a node, which `takes` it by itself where entries do not get through. The last value is true if it
/// has moved.
async fn hand_over<E: Env>(shards: &Shards<E>, group: GroupId, to: NodeId, takes: bool) -> (GroupId, NodeId, bool) {
    let begun = now::<E>();
    let moved = if takes { shards.let_take(group, to).await } else { shards.offer_and_transfer(group, to).await };
    match &moved {
        Ok(()) => {
            tracing::info!(%group, %to, took = ?begun.elapsed(), "leadership handed over to the preferred node");
        }
        Err(why) => tracing::debug!(%group, %to, %why, "leadership not handed over"),
    }
    (group, to, moved.is_ok())
}

/// The voters that are registered as staying and may lead.
fn eligible(rows: &[NodeRow], mut voters: Vec<NodeId>) -> Vec<NodeId> {
    voters.retain(|voter| rows.iter().any(|row| id_of(row) == *voter) && !steps_back(rows, *voter));
    voters
}

/// Returns true if a node is registered to lead nothing: it is drained, leaves or has left.
pub(super) fn steps_back(rows: &[NodeRow], node: NodeId) -> bool {
    rows.iter().any(|row| id_of(row) == node && state(row) != NodeState::Voter)
}

impl<E: Env> Shards<E> {
    /// The voters of a group in the order in which they should lead it, without those that are drained or leave.
    /// `None` while the nodes are not registered, as the cluster is still being formed.
    pub fn ranking(&self, group: GroupId) -> Option<Vec<NodeId>> {
        let rows = self.meta().view(|machine| machine.node_rows());
        let eligible = eligible(&rows, self.group(group).ok()?.status().voters);
        let mut ranking = placement::ranking(group, &eligible);
        self.prefer_well_placed(&mut ranking);
        (!ranking.is_empty()).then_some(ranking)
    }

    async fn offer_and_transfer(&self, group: GroupId, to: NodeId) -> Result<(), String> {
        let answer = self.offer(to, LeadOffer { group: group.0, ..LeadOffer::default() }).await?;
        let up = Duration::from_millis(answer.uptime_ms);
        if up < SETTLED && self.uptime() >= SETTLED {
            return Err(format!("it has been running for only {up:?}"));
        }
        self.transfer(group, to).await.map_err(|failure| failure.message)
    }

    /// Has a node take a group that this one leads without success. This node then rests, as its network path is the
    /// worse one.
    async fn let_take(&self, group: GroupId, to: NodeId) -> Result<(), String> {
        self.offer(to, LeadOffer { group: group.0, take: true, ..LeadOffer::default() }).await?;
        self.moved(self.group(group).map_err(|failure| failure.message)?, to).await?;
        self.rest();
        Ok(())
    }

    /// Asks a node whether it would lead a group.
    async fn offer(&self, to: NodeId, offer: LeadOffer) -> Result<LeadAnswer, String> {
        let link = self.peers().link(to).ok_or("it is not a peer")?;
        let offer = LeadOffer { urgent: self.unfit_now().is_some(), ..offer };
        match link.request::<E>(Request::LeadOffer(offer), OFFER_PATIENCE).await {
            Ok(Response::LeadAnswer(answer)) if answer.declined.is_empty() => Ok(answer),
            Ok(Response::LeadAnswer(LeadAnswer { declined, .. })) => Err(declined),
            Ok(_) => Err("it sent a response of an unexpected type".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Answers the offer of a leadership by `from`.
    pub(crate) async fn serve_lead_offer(&self, from: NodeId, offer: LeadOffer) -> Response {
        let LeadOffer { group, keep_ms, urgent, take } = offer;
        let group = GroupId(group);
        let mut declined = self.declines(group, urgent).unwrap_or_default();
        if declined.is_empty() && keep_ms > 0 {
            self.keep(group, Duration::from_millis(keep_ms));
        }
        if declined.is_empty()
            && take
            && let Ok(replica) = self.group(group)
        {
            declined = replica.take_over(from).await.err().unwrap_or_default();
        }
        Response::LeadAnswer(LeadAnswer { declined, uptime_ms: self.uptime().as_millis() as u64 })
    }

    /// Hands a group that this node leads to `to` on request; it stays there for `keep`.
    pub async fn transfer_on_request(&self, group: GroupId, to: NodeId, keep: Duration) -> Result<(), Failure> {
        if self.group(group)?.leader() == Some(to) {
            return Ok(());
        }
        self.may_lead(group, to)?;
        if steps_back(&self.meta().view(|machine| machine.node_rows()), to) {
            let why =
                "it is drained or being removed; run `unibusctl node undrain` for it first, or choose another node";
            let message = format!("transfer of group {group} to node {to}: {why}");
            return Err(Failure::new(ErrorCode::Forbidden, message));
        }
        let declined = |why: String| {
            Failure::new(
                ErrorCode::Overloaded,
                format!(
                    "transfer of group {group} to node {to}: node {to} declines to become the group's leader: \
                         {why}"
                ),
            )
        };
        let offer = LeadOffer { group: group.0, keep_ms: keep.as_millis() as u64, ..LeadOffer::default() };
        self.offer(to, offer).await.map_err(declined)?;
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
        assert_eq!(eligible(&rows, voters()), [NodeId(1), NodeId(5)], "an older row says nothing and is a voter's");
        assert_eq!(eligible(&[], voters()), [], "the cluster is still being formed");
        let back: Vec<u64> = (1..=6).filter(|&node| steps_back(&rows, NodeId(node))).collect();
        assert_eq!(back, [2, 3, 4], "before the registration anybody may succeed");
    }
}
