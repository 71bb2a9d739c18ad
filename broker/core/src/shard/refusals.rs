//! Remembers which nodes refused a leadership: they are asked again after a while, and soon when it is urgent.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_raft_store::env::{Env, InstantOf, now};

/// First pause after a node declined or a hand-over to it failed; doubled with each further refusal.
const REST_MIN: Duration = Duration::from_secs(1);
const REST_MAX: Duration = Duration::from_secs(30);

/// The nodes that refused, with the number of refusals in a row and the time until which each is not asked.
pub(super) struct Refusals<E: Env> {
    nodes: BTreeMap<NodeId, (u32, InstantOf<E>)>,
    /// Set while the current leader serves nobody.
    urgent: bool,
}

impl<E: Env> Refusals<E> {
    pub fn new() -> Self {
        Self { nodes: BTreeMap::new(), urgent: false }
    }

    /// Sets the urgency. Refusals from before it became urgent are forgotten.
    pub fn hurry(&mut self, urgent: bool) {
        if urgent && !self.urgent {
            self.nodes.clear();
        }
        self.urgent = urgent;
    }

    /// Records whether a node took a leadership.
    pub fn note(&mut self, node: NodeId, taken: bool) {
        if taken {
            self.nodes.remove(&node);
            return;
        }
        let refusals = self.nodes.get(&node).map_or(0, |(refusals, _)| refusals + 1);
        let most = if self.urgent { REST_MIN } else { REST_MAX };
        self.nodes.insert(node, (refusals, now::<E>() + most.min(REST_MIN * 2u32.pow(refusals.min(8)))));
    }

    /// Returns true if a node may be asked now.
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
    async fn rests(refusals: &mut Refusals<TestEnv>) -> Vec<u64> {
        let mut rests = Vec::new();
        for _ in 0..7 {
            refusals.note(NODE, false);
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
        let mut refusals = Refusals::new();
        assert_eq!(rests(&mut refusals).await, [1, 2, 4, 8, 16, 30, 30]);
        refusals.note(NODE, false);
        refusals.hurry(true);
        assert!(refusals.may_ask(NODE));
        assert_eq!(rests(&mut refusals).await, [1; 7], "the next one has its turn meanwhile");
        refusals.note(NODE, false);
        refusals.hurry(true);
        assert!(!refusals.may_ask(NODE), "it was urgent already");
        refusals.note(NODE, true);
        assert!(refusals.may_ask(NODE));
    }
}
