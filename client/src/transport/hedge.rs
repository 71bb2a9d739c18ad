//! Hedged requests: while no answer is arriving, another node is asked as well.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use crate::transport::core::{Core, silent};
use crate::transport::link::{Watch, until};
use crate::transport::nodes::Node;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// The answer to one attempt, or its error with the generation of the token that it used.
pub(crate) type Attempted<T> = Result<T, (u64, Error)>;

/// The nodes that were asked.
struct Asked {
    nodes: Vec<(Node, Watch)>,
    /// Nodes whose answers did not end the race, in the order of their answers.
    failed: Vec<(Node, (u64, Error))>,
}

impl<P: Platform> Core<P> {
    /// Asks `first` and, if `beside` is set, another node each time that none has answered for `hedge`. Returns the
    /// first final answer, or the first report that there is no leader, or else the first failure, with its node.
    /// `step` names the request in errors.
    pub async fn hedged<'a, T>(
        &'a self,
        first: Node,
        hedge: Duration,
        beside: bool,
        step: &str,
        ask: impl Fn(Node, Watch) -> BoxFuture<'a, Attempted<T>>,
    ) -> (Node, Attempted<T>) {
        let one = |asked: &mut Asked, node: Node| {
            let watch = node.link.watch();
            asked.nodes.push((node.clone(), watch.clone()));
            let answer = ask(node.clone(), watch);
            async move { (node, answer.await) }
        };
        let mut asked = Asked { nodes: Vec::new(), failed: Vec::new() };
        let mut running = FuturesUnordered::from_iter([one(&mut asked, first)]);
        loop {
            let next =
                if beside { self.nodes().pick_beside(&self.platform, |address| asked.has(address)) } else { None };
            tokio::select! {
                biased;
                Some((node, answer)) = running.next() => match answer {
                    Err(failure) if !is_final(&failure.1) => {
                        asked.failed.push((node, failure));
                        if running.is_empty() {
                            let (node, failure) = asked.failed.swap_remove(0);
                            return (node, Err(failure));
                        }
                    }
                    answer => {
                        self.note_outrun(&asked, &node, hedge, step);
                        return (node, answer);
                    }
                },
                _ = until(&self.platform, || asked.hedge_at(hedge, self.config.answer_timeout), pending::<()>()),
                    if next.is_some() => {
                    if let Some(next) = next {
                        running.push(one(&mut asked, next));
                    }
                }
            }
        }
    }

    /// Avoids the nodes that failed before `winner` answered, or were silent for longer than `hedge`.
    fn note_outrun(&self, asked: &Asked, winner: &Node, hedge: Duration, step: &str) {
        let now = self.platform.now();
        for (node, watch) in asked.nodes.iter().filter(|(node, _)| node.address != winner.address) {
            match asked.failed.iter().find(|(failed, _)| failed.address == node.address) {
                Some((_, (_, error))) => self.note_failure(&node.address, error),
                None if now >= watch.no_data_at(Duration::ZERO, hedge) => {
                    self.note_failure(&node.address, &silent(node, step))
                }
                None => {}
            }
        }
    }
}

impl Asked {
    /// The time at which another node is asked. An answer that has begun to arrive may pause for `stall`, as a second
    /// copy would share the line with it.
    ///
    /// Progress frames do not count. A node that sends them for a read waits for its peers, and another may not have to.
    fn hedge_at(&self, hedge: Duration, stall: Duration) -> Duration {
        let due = |watch: &Watch| watch.no_data_at(Duration::ZERO, if watch.is_downloading() { stall } else { hedge });
        self.nodes.iter().map(|(_, watch)| due(watch)).max().unwrap_or_default()
    }

    fn has(&self, address: &Arc<str>) -> bool {
        self.nodes.iter().any(|(node, _)| node.address == *address)
    }
}

/// Returns whether an error ends the race. A node that reports no leader has looked for one for long; a node with one
/// would have answered by now.
fn is_final(error: &Error) -> bool {
    error.code == ErrorCode::NoLeader || !error.is_transient()
}
