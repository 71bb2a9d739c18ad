//! Hedged requests: if a node does not begin to answer in time, the same request is also sent to another node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use crate::transport::core::{Core, silent_node_error};
use crate::transport::link::{CallWatchdog, run_until_deadline};
use crate::transport::nodes::Node;
use crate::{Error, ErrorCode};

/// The result of one attempt of a call. An error is paired with the number of the sign-in whose token the attempt used,
/// so that exactly that token can be discarded.
pub(crate) type AttemptResult<T> = Result<T, (u64, Error)>;

/// The state of a request that is sent to further nodes while the first ones are slow to answer (hedging). It records
/// the nodes that were asked so far.
struct HedgedRequest {
    nodes: Vec<(Node, CallWatchdog)>,
    /// The nodes whose attempts failed with an error that is specific to that node, each with its error, in the order
    /// in which they answered.
    failed: Vec<(Node, (u64, Error))>,
}

impl Core {
    /// Sends a request to `first` by calling `ask`. If `may_hedge` is set, also sends it to a further node whenever no
    /// node has answered for the time `hedge`.
    ///
    /// Returns the first success, permanent error or `NO_LEADER`, together with its node. If all nodes fail in other
    /// ways, returns the first failure. `step` names the request in errors.
    pub async fn send_hedged<'a, T>(
        &'a self,
        first: Node,
        hedge: Duration,
        may_hedge: bool,
        step: &str,
        ask: impl Fn(Node, CallWatchdog) -> BoxFuture<'a, AttemptResult<T>>,
    ) -> (Node, AttemptResult<T>) {
        let one = |asked: &mut HedgedRequest, node: Node| {
            let watch = node.link.watch();
            asked.nodes.push((node.clone(), watch.clone()));
            let answer = ask(node.clone(), watch);
            async move { (node, answer.await) }
        };
        let mut asked = HedgedRequest { nodes: Vec::new(), failed: Vec::new() };
        let mut running = FuturesUnordered::from_iter([one(&mut asked, first)]);
        loop {
            let next = if may_hedge {
                self.nodes().pick_unasked(&self.platform, |address| asked.has_asked(address))
            } else {
                None
            };
            tokio::select! {
                biased;
                Some((node, answer)) = running.next() => match answer {
                    Err(failure) if !ends_hedging(&failure.1) => {
                        asked.failed.push((node, failure));
                        if running.is_empty() {
                            let (node, failure) = asked.failed.swap_remove(0);
                            return (node, Err(failure));
                        }
                    }
                    answer => {
                        self.avoid_slower_nodes(&asked, &node, hedge, step);
                        return (node, answer);
                    }
                },
                _ = run_until_deadline(&self.platform, || asked.next_hedge_at(hedge, self.config.answer_timeout), pending::<()>()),
                    if next.is_some() => {
                    if let Some(next) = next {
                        running.push(one(&mut asked, next));
                    }
                }
            }
        }
    }

    /// Makes later calls avoid the nodes that did worse than `winner`, the node that answered a request sent to
    /// several. Those are the nodes that failed first, or were silent for longer than `hedge`.
    fn avoid_slower_nodes(&self, asked: &HedgedRequest, winner: &Node, hedge: Duration, step: &str) {
        let now = self.platform.now();
        for (node, watch) in asked.nodes.iter().filter(|(node, _)| node.address != winner.address) {
            match asked.failed.iter().find(|(failed, _)| failed.address == node.address) {
                Some((_, (_, error))) => self.note_failure(&node.address, error),
                None if now >= watch.no_data_at(Duration::ZERO, hedge) => {
                    self.note_failure(&node.address, &silent_node_error(node, step))
                }
                None => {}
            }
        }
    }
}

impl HedgedRequest {
    /// Returns the time at which to send the request to one more node: after `hedge` without data. An answer that has
    /// begun to arrive may pause for `stall` instead, because a second copy would compete with it for bandwidth.
    ///
    /// Progress frames do not count as data. A node that sends them for a read is waiting for its peers, and another
    /// node may not have to wait.
    fn next_hedge_at(&self, hedge: Duration, stall: Duration) -> Duration {
        let due =
            |watch: &CallWatchdog| watch.no_data_at(Duration::ZERO, if watch.is_downloading() { stall } else { hedge });
        self.nodes.iter().map(|(_, watch)| due(watch)).max().unwrap_or_default()
    }

    fn has_asked(&self, address: &Arc<str>) -> bool {
        self.nodes.iter().any(|(node, _)| node.address == *address)
    }
}

/// Returns whether an error from one node ends a request that was sent to several, without waiting for the others.
/// `NO_LEADER` is such an error: the node has already waited long for a leader, so a node that knows the leader would
/// have answered by now.
fn ends_hedging(error: &Error) -> bool {
    error.code == ErrorCode::NoLeader || !error.is_transient()
}
