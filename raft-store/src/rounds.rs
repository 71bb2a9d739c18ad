//! Batches concurrent callers that need the answer to the same request into rounds, with one request per round. A
//! caller only gets the answer of a round that began after its call, so the answer is never stale.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot};

use crate::distance::extra_depth;
use crate::env::{Env, spawn, timeout};

/// Maximum number of shared requests (rounds) that are in flight to a distant peer at once. A caller waits for at most
/// the round-trip time divided by this number before its request is sent.
const CONCURRENT_ROUNDS_MAX: u32 = 6;

/// Lets concurrent callers share one request to a peer. All callers that are waiting when a request is sent form one
/// batch (a round). The first caller keeps sending requests until nobody is waiting.
pub struct Rounds<C> {
    state: Mutex<State<C>>,
    in_flight: Arc<Semaphore>,
}

struct State<C> {
    running: bool,
    waiting: Vec<C>,
}

impl<C> Default for Rounds<C> {
    fn default() -> Self {
        let state = Mutex::new(State { running: false, waiting: Vec::new() });
        Self { state, in_flight: Arc::new(Semaphore::new(CONCURRENT_ROUNDS_MAX as usize)) }
    }
}

impl<C> Rounds<C> {
    /// Adds a caller to the batch that shares the next request. Returns true if no task is sending the requests, in
    /// which case this caller must do so.
    pub fn join(&self, caller: C) -> bool {
        let mut state = self.state();
        state.waiting.push(caller);
        !std::mem::replace(&mut state.running, true)
    }

    /// Removes and returns the callers that share the next request. Callers for which `waits` returns false have given
    /// up, and are dropped. After an empty result the sending task must stop, and the next caller takes over.
    pub fn take(&self, waits: impl FnMut(&C) -> bool) -> Vec<C> {
        let mut state = self.state();
        state.waiting.retain(waits);
        state.running = !state.waiting.is_empty();
        std::mem::take(&mut state.waiting)
    }

    /// Calls `round` with each batch of callers until none is left. `waits` tells whether a caller is still waiting.
    /// Rounds to a local peer run one after another, and rounds to a distant peer overlap.
    pub async fn run<E: Env, F: Future<Output = ()> + Send + 'static>(
        &self,
        round_trip: impl Fn() -> Duration,
        waits: impl Fn(&C) -> bool,
        round: impl Fn(Vec<C>) -> F,
    ) {
        while let Ok(permit) = self.in_flight.clone().acquire_owned().await {
            let callers = self.take(&waits);
            if callers.is_empty() {
                return;
            }
            let round = round(callers);
            let round_trip = round_trip();
            if extra_depth(round_trip) == 0 {
                round.await;
                continue;
            }

            let (running, finished) = oneshot::channel::<()>();
            spawn::<E>(async move {
                round.await;
                drop((running, permit));
            });
            timeout::<E, _>(round_trip / CONCURRENT_ROUNDS_MAX, finished).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State<C>> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_shares_a_round_and_late_comers_get_the_next() {
        let rounds = Rounds::default();
        assert!(rounds.join("first"));
        assert!(!rounds.join("second"));
        assert_eq!(rounds.take(|_| true), ["first", "second"]);
        assert!(!rounds.join("third"), "a round is still running");
        assert_eq!(rounds.take(|_| true), ["third"]);
        assert!(rounds.take(|_| true).is_empty());
        assert!(rounds.join("fourth"), "the rounds were over");
    }

    #[test]
    fn callers_who_left_cost_no_round() {
        let rounds = Rounds::default();
        rounds.join("gone");
        assert!(rounds.take(|_| false).is_empty());
    }
}
