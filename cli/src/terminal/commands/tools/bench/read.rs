//! Subscribers that count the messages that they receive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use unibus_client::{Client, Item, Received, Start, SubscribeOptions};
use unibus_proto::limits::CONNECTIONS_PER_USER_MAX;
use unibus_proto::v1::NodeEndpoint;

use super::BenchRooms;
use super::ends::Receiver;
use crate::base::exit::{Failure, Result};
use crate::session::{During, Session};
use crate::terminal::args::Global;

/// Once publishing has ended, a subscriber that still lacks messages gives up after waiting this long for the next one.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of subscriber connections to one node. Further subscribers share them, because a node limits the
/// connections per user.
const CONNECTIONS_PER_NODE: usize = 48;
const _: () = assert!(CONNECTIONS_PER_NODE < CONNECTIONS_PER_USER_MAX, "one is left for publishers");

/// Creates `count` clients that each connect to only one node, and returns each client with its node. The nodes are
/// assigned round-robin.
pub fn create_pinned_clients<'a>(
    global: &Global,
    nodes: &'a [NodeEndpoint],
    count: u32,
) -> Result<Vec<(Client, &'a NodeEndpoint)>> {
    distribute_over_nodes(nodes, count, |node| {
        let global = Global { node: vec![node.client_address.clone()], ..global.clone() };
        Ok(Session::prepare(&global)?.client)
    })
}

/// Returns the comma-separated names of the nodes from which `count` subscribers read.
pub fn join_node_names(nodes: &[NodeEndpoint], count: u32) -> String {
    nodes.iter().take(count as usize).map(|node| &*node.name).collect::<Vec<_>>().join(", ")
}

/// Creates `count` clients with `connect`, distributed round-robin over the nodes. Beyond the limit of connections per
/// node, earlier clients are reused.
pub fn distribute_over_nodes<C: Clone, N>(
    nodes: &[N],
    count: u32,
    connect: impl Fn(&N) -> Result<C>,
) -> Result<Vec<(C, &N)>> {
    let own = (count as usize).min(CONNECTIONS_PER_NODE * nodes.len());
    let own: Vec<_> = nodes.iter().cycle().take(own).map(|node| Ok((connect(node)?, node))).collect::<Result<_>>()?;
    Ok(own.iter().cycle().take(count as usize).cloned().collect())
}

/// A benchmark's subscribers, which are connected but not yet reading.
pub struct Subscribers {
    subscriptions: Vec<Receiver>,
    /// The number of messages that each subscriber has received.
    pub received: Vec<Arc<AtomicU64>>,
    /// The comma-separated names of the nodes from which the subscribers read.
    pub node_names: String,
}

/// An observer that is called for each message that a subscriber receives.
pub trait MessageObserver: Clone + Send + 'static {
    /// Records a message that arrived at `now`.
    fn on_message(&mut self, message: &Received, now: Instant);
}

/// A benchmark's subscribers while their tasks are reading.
#[allow(clippy::disallowed_types, reason = "the CLI is not simulated")]
pub struct RunningSubscribers<N> {
    tasks: JoinSet<Result<(N, bool)>>,
    expected: watch::Sender<u64>,
}

impl Subscribers {
    /// Opens `count` subscriptions, distributed round-robin over the nodes. They receive the messages that are stored
    /// from now on.
    pub async fn open(global: &Global, rooms: &BenchRooms, nodes: &[NodeEndpoint], count: u32) -> Result<Self> {
        let mut subscriptions = Vec::new();
        for (n, (client, node)) in create_pinned_clients(global, nodes, count)?.into_iter().enumerate() {
            let step = format!("bench, subscriber {} on {}", n + 1, node.name);
            let options = SubscribeOptions::default();
            subscriptions.push(
                Receiver::open(client, &rooms.filter, Start::Latest, options, rooms.is_encrypted)
                    .await
                    .map_err(|failure| failure.during(step))?,
            );
        }
        let received = subscriptions.iter().map(|_| Arc::default()).collect();
        Ok(Self { subscriptions, received, node_names: join_node_names(nodes, count) })
    }

    /// Starts a reading task for each subscriber, which passes every message to its own clone of the observer `note`.
    /// The tasks run until they have received as many messages as [`RunningSubscribers::finish`] expects.
    pub fn start<N: MessageObserver>(self, note: &N) -> RunningSubscribers<N> {
        let (expected, _) = watch::channel(u64::MAX);
        let mut tasks = JoinSet::new();
        for (subscription, received) in self.subscriptions.into_iter().zip(self.received) {
            tasks.spawn(Box::pin(receive_until_expected(subscription, received, expected.subscribe(), note.clone())));
        }
        RunningSubscribers { tasks, expected }
    }
}

impl<N: MessageObserver> RunningSubscribers<N> {
    /// Waits until each subscriber has received `expected` messages. Returns their observers, and the number of
    /// subscribers that fell short.
    pub async fn finish(mut self, expected: u64) -> Result<(Vec<N>, usize)> {
        self.expected.send_replace(expected);
        let (mut notes, mut missing) = (Vec::new(), 0);
        while let Some(done) = self.tasks.join_next().await {
            let (note, is_whole) = done.map_err(|error| Failure::local(format!("bench: {error}")))??;
            notes.push(note);
            missing += usize::from(!is_whole);
        }
        Ok((notes, missing))
    }
}

async fn receive_until_expected<N: MessageObserver>(
    mut subscription: Receiver,
    received: Arc<AtomicU64>,
    mut expected: watch::Receiver<u64>,
    mut note: N,
) -> Result<(N, bool)> {
    let mut count = 0;
    loop {
        let wanted = *expected.borrow_and_update();
        if count >= wanted {
            return Ok((note, true));
        }
        let patience = if wanted == u64::MAX { Duration::MAX } else { RECEIVE_TIMEOUT };
        let first = tokio::select! {
            biased;
            item = subscription.next() => item,
            changed = expected.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return Ok((note, false)),
            },
            () = tokio::time::sleep(patience) => return Ok((note, false)),
        };
        // One reading of the clock for all messages that arrived together.
        let now = Instant::now();
        let mut next = first;
        while let Some(item) = next {
            if let Item::Message(message) = item.during("bench, subscriber")? {
                note.on_message(&message, now);
                count += 1;
            }
            next = subscription.try_next();
        }
        received.store(count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn no_node_gets_more_connections_than_it_takes_of_a_user() {
        for (count, connections) in [(1, 1), (5, 5), (144, 144), (500, 144)] {
            let opened = Cell::new(0);
            let connect = |node: &char| {
                opened.set(opened.get() + 1);
                Ok((*node, opened.get()))
            };
            let dealt = distribute_over_nodes(&['a', 'b', 'c'], count, connect).unwrap();
            assert_eq!((dealt.len() as u32, opened.get()), (count, connections));
            assert!(dealt.iter().all(|((connected, _), node)| connected == *node), "each on the node of its client");
            let on = |wanted| dealt.iter().filter(|(_, node)| **node == wanted).count() as u32;
            assert!(['a', 'b', 'c'].map(on).iter().all(|&n| n == count / 3 || n == count.div_ceil(3)), "in turn");
        }
    }
}
