//! Backs off from nodes that have refused a leadership. They are asked again after a growing pause, or after a short
//! one if the hand-over is urgent.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_raft_store::env::{Env, InstantOf, now};

/// First pause after a node declined or a hand-over to it failed; doubled with each further refusal.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The nodes that have refused to take over a leadership, each with its number of refusals in a row and the time until
/// which it is not asked again.
pub(super) struct LeadershipRefusals<E: Env> {
    nodes: BTreeMap<NodeId, (u32, InstantOf<E>)>,
    /// True while hand-overs are urgent, because this leader cannot serve clients.
    urgent: bool,
}

impl<E: Env> LeadershipRefusals<E> {
    pub fn new() -> Self {
        Self { nodes: BTreeMap::new(), urgent: false }
    }

    /// Sets whether hand-overs are urgent. When they become urgent, all earlier refusals are forgotten.
    pub fn set_urgent(&mut self, urgent: bool) {
        if urgent && !self.urgent {
            self.nodes.clear();
        }
        self.urgent = urgent;
    }

    /// Records whether a node took a leadership.
    pub fn record_hand_over(&mut self, node: NodeId, taken: bool) {
        if taken {
            self.nodes.remove(&node);
            return;
        }
        let refusals = self.nodes.get(&node).map_or(0, |(refusals, _)| refusals + 1);
        let most = if self.urgent { BACKOFF_MIN } else { BACKOFF_MAX };
        self.nodes.insert(node, (refusals, now::<E>() + most.min(BACKOFF_MIN * 2u32.pow(refusals.min(8)))));
    }

    /// Returns true if `node` may be offered a leadership now, because it is not in a pause after a refusal.
    pub fn may_ask(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|(_, until)| now::<E>() >= *until)
    }
}

#[cfg(test)]
mod tests {
    use unibus_raft_store::env::sleep;
    use unibus_raft_store::testing::TestEnv;

    use super::*;

    const NODE: NodeId = NodeId(2);

    /// The pauses, in seconds, of a node that refuses again and again.
    async fn rests(refusals: &mut LeadershipRefusals<TestEnv>) -> Vec<u64> {
        let mut rests = Vec::new();
        for _ in 0..7 {
            refusals.record_hand_over(NODE, false);
            let mut seconds = 0;
            while !refusals.may_ask(NODE) {
                sleep::<TestEnv>(Duration::from_secs(1)).await;
                seconds += 1;
            }
            rests.push(seconds);
        }
        rests
    }

    #[tokio::test(start_paused = true)]
    async fn p11_who_refused_while_there_was_time_is_asked_at_once_when_it_is_urgent() {
        let mut refusals = LeadershipRefusals::new();
        assert_eq!(rests(&mut refusals).await, [1, 2, 4, 8, 16, 30, 30]);
        refusals.record_hand_over(NODE, false);
        refusals.set_urgent(true);
        assert!(refusals.may_ask(NODE));
        assert_eq!(rests(&mut refusals).await, [1; 7], "the next one has its turn meanwhile");
        refusals.record_hand_over(NODE, false);
        refusals.set_urgent(true);
        assert!(!refusals.may_ask(NODE), "it was urgent already");
        refusals.record_hand_over(NODE, true);
        assert!(refusals.may_ask(NODE));
    }
}
