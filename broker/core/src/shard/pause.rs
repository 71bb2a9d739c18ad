//! Pauses the proposals of all groups, so that a backup has the whole cluster at one instant.
//!
//! Once every leader has paused, each entry that can still be committed was proposed before. Whatever has caused it, such
//! as the result that a worker publishes before it acknowledges its job, was committed by then. A read barrier in every
//! group therefore reaches a state in which no entry lacks its cause, and that stays so until a leader resumes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{RwLock, oneshot};
use unibus_proto::id::NodeId;
use unibus_proto::peer::{Pause, Paused, node_request::Request, node_response::Response};
use unibus_raft_store::env::{Env, spawn, timeout};

use super::Shards;

/// Time after which a pause ends by itself, besides the allowance for network latency. It is half of a proposal's
/// timeout, so that a node which dies during its backup makes no proposal fail.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The pause of this node's proposals.
#[derive(Default)]
pub(super) struct ProposalPause {
    /// Locked for writing during a pause. Waiting proposals go on in their order. One that arrives at the very end can
    /// overtake them, as at a change of leader, and the producers' numbers then restore the order.
    lock: Arc<RwLock<()>>,
    /// The node that has asked for the newest pause, and the sender that ends it.
    newest: Mutex<Option<(NodeId, oneshot::Sender<()>)>>,
}

impl ProposalPause {
    /// Waits while proposals are paused.
    pub async fn wait(&self) {
        if self.lock.try_read().is_err() {
            drop(self.lock.read().await);
        }
    }

    /// Begins a pause of at most `limit`. Returns false if there is one already.
    fn begin<E: Env>(&self, owner: NodeId, limit: Duration) -> bool {
        let Ok(guard) = self.lock.clone().try_write_owned() else { return false };
        let (end, ended) = oneshot::channel();
        *self.newest.lock() = Some((owner, end));
        spawn::<E>(async move {
            timeout::<E, _>(limit, ended).await;
            drop(guard);
        });
        true
    }

    /// Ends the pause of `owner`. Returns false if it has ended before.
    fn end(&self, owner: NodeId) -> bool {
        self.newest.lock().take_if(|(node, _)| *node == owner).is_some_and(|(_, end)| end.send(()).is_ok())
    }
}

impl<E: Env> Shards<E> {
    /// Pauses the leaders of all groups, awaits `during`, and resumes them. Returns true if `during` does, and no group
    /// can have taken a proposal from its start to its end. Needs feature level 15.
    pub(crate) async fn while_paused(&self, during: impl Future<Output = bool>) -> bool {
        let leaderships = || self.inner.slots.iter().map(|slot| slot.group.applied_leadership()).collect::<Vec<_>>();
        let before = leaderships();
        let leaders: BTreeSet<NodeId> = before.iter().flatten().map(|(_, leader)| *leader).collect();

        // A new leader was not asked to pause.
        let is_done =
            self.ask_to_pause(&leaders, Pause { ends: false }).await && during.await && leaderships() == before;
        let has_lasted = self.ask_to_pause(&leaders, Pause { ends: true }).await;
        is_done && has_lasted
    }

    /// Sends `pause` to all `nodes`, and returns whether it holds on each.
    async fn ask_to_pause(&self, nodes: &BTreeSet<NodeId>, pause: Pause) -> bool {
        let ask = |node| async move {
            if node == self.node() {
                return self.serve_pause(node, pause).holds;
            }
            let Some(link) = self.peers().link(node) else { return false };
            let answer = link.request::<E>(Request::Pause(pause), self.pause_max()).await;
            matches!(answer, Ok(Response::Paused(Paused { holds: true })))
        };
        join_all(nodes.iter().copied().map(ask)).await.into_iter().all(|holds| holds)
    }

    /// Begins or ends the pause that `peer` asks for.
    pub(crate) fn serve_pause(&self, peer: NodeId, Pause { ends }: Pause) -> Paused {
        let pause = &self.inner.pause;
        Paused { holds: if ends { pause.end(peer) } else { pause.begin::<E>(peer, self.pause_max()) } }
    }

    fn pause_max(&self) -> Duration {
        PAUSE_MAX + self.peers().allowance()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use unibus_raft_store::testing::TestEnv;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_lasts_until_its_owner_ends_it() {
        let pause = ProposalPause::default();
        assert!(pause.begin::<TestEnv>(NodeId(1), PAUSE_MAX));

        assert!(!pause.begin::<TestEnv>(NodeId(2), PAUSE_MAX));
        assert!(!pause.end(NodeId(2)));
        assert!(pause.wait().now_or_never().is_none());

        assert!(pause.end(NodeId(1)));
        assert!(timeout::<TestEnv, _>(PAUSE_MAX / 2, pause.wait()).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_ends_by_itself_and_its_owner_learns_that() {
        let pause = ProposalPause::default();
        assert!(pause.begin::<TestEnv>(NodeId(1), PAUSE_MAX));

        assert!(timeout::<TestEnv, _>(2 * PAUSE_MAX, pause.wait()).await.is_some());

        assert!(!pause.end(NodeId(1)));
    }
}
