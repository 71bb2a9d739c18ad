//! The runtime as openraft sees it.
//!
//! openraft abandons a vote or a hand-over after its shortest election timeout, which is fixed at the start. This
//! runtime lengthens those timeouts, so that the network's own decide, which follow the round trip.

use std::io;
use std::time::Duration;

use crate::distance::ALLOWANCE_MAX;
use crate::env::AsyncRuntime;

/// A pre-vote may wait for one allowance before it is sent, and for another until its answer.
const EXTRA_TIME: Duration = ALLOWANCE_MAX.saturating_mul(2);

/// The runtime `R` with longer request timeouts.
#[derive(Debug)]
pub struct RaftRuntime<R>(R);

impl<R: AsyncRuntime> AsyncRuntime for RaftRuntime<R> {
    type JoinError = R::JoinError;
    type JoinHandle<T: Send + 'static> = R::JoinHandle<T>;
    type Sleep = R::Sleep;
    type Instant = R::Instant;
    type TimeoutError = R::TimeoutError;
    type Timeout<T, F: Future<Output = T> + Send> = R::Timeout<T, F>;
    type ThreadLocalRng = R::ThreadLocalRng;
    type Mpsc = R::Mpsc;
    type Watch = R::Watch;
    type Oneshot = R::Oneshot;
    type Mutex<T: Send + 'static> = R::Mutex<T>;

    fn timeout<T, F: Future<Output = T> + Send>(duration: Duration, future: F) -> Self::Timeout<T, F> {
        R::timeout(duration + EXTRA_TIME, future)
    }

    fn timeout_at<T, F: Future<Output = T> + Send>(deadline: Self::Instant, future: F) -> Self::Timeout<T, F> {
        R::timeout_at(deadline, future)
    }

    fn spawn<F>(future: F) -> Self::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        R::spawn(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        R::spawn_blocking(work)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        R::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        R::sleep_until(deadline)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        R::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        R::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(R::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
