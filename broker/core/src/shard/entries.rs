//! Turns queued publishes and commands into log entries in flight.

use std::collections::VecDeque;
use std::future::Future;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

/// Queues the items from `waiting`, and calls `take` to turn them into proposed log entries, until the sender closes.
///
/// `take` gets the non-empty queue and the number of entries in flight. It returns a future that proposes the next
/// entry, or `None` if the queue must wait until an entry in flight has completed.
pub(super) async fn propose_from_queue<W, F: Future<Output = ()>>(
    mut waiting: mpsc::UnboundedReceiver<W>,
    mut take: impl FnMut(&mut VecDeque<W>, usize) -> Option<F>,
) {
    let mut queue = VecDeque::new();
    let mut in_flight = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            next = waiting.recv() => match next {
                Some(next) => queue.push_back(next),
                None => return,
            }
        }
        while let Ok(next) = waiting.try_recv() {
            queue.push_back(next);
        }
        while !queue.is_empty() {
            let Some(proposal) = take(&mut queue, in_flight.len()) else { break };
            in_flight.push(proposal);
        }
    }
}
