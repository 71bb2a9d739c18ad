//! Shared rounds for a question that many callers ask at once. An answer counts only for callers who asked
//! before its round began; later ones get the answer of the next round.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot};

use crate::distance::extra_depth;
use crate::env::{Env, spawn, timeout};

/// Maximum number of rounds in flight between distant nodes. A caller waits for at most this fraction of a round
/// trip before its round begins.
const OVERLAP_MAX: u32 = 6;

/// The waiting callers of one question. The caller that starts the rounds runs them until nobody waits.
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
        Self { state, in_flight: Arc::new(Semaphore::new(OVERLAP_MAX as usize)) }
    }
}

impl<C> Rounds<C> {
    /// Adds a caller. Returns true if no round is running, in which case the caller must run them.
    pub fn join(&self, caller: C) -> bool {
        let mut state = self.state();
        state.waiting.push(caller);
        !std::mem::replace(&mut state.running, true)
    }

    /// Takes the callers for the next round, without those that have left. The rounds are over when there are
    /// none.
    pub fn take(&self, waits: impl FnMut(&C) -> bool) -> Vec<C> {
        let mut state = self.state();
        state.waiting.retain(waits);
        state.running = !state.waiting.is_empty();
        std::mem::take(&mut state.waiting)
    }

    /// Runs rounds until nobody `waits`: one after another between local nodes, overlapping between distant ones.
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
            timeout::<E, _>(round_trip / OVERLAP_MAX, finished).await;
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
