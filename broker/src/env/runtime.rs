//! The production runtime: tokio's, with the ticks of all periodic tasks aligned.
//!
//! Each periodic task has its own phase, and would wake an idle process separately. With aligned ticks, all tasks
//! together wake the process once per period.

use std::future::Future;
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft_rt_tokio::{TokioInstant, TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch};
use unibus_raft_store::env::{AsyncRuntime, Instant};

/// Tokio as openraft's runtime, with the deadlines of periodic ticks rounded up to the period set by [`align_ticks`].
///
/// openraft also sleeps for a microsecond to collect notices of finished I/O (its `io_completion_forwarder`). A
/// follower's reply depends on that sleep, so it is neither rounded up nor given to a tokio timer, which would take a
/// millisecond.
#[derive(Debug)]
pub struct NodeRuntime(TokioRuntime);

struct TickGrid {
    origin: TokioInstant,
    step: Duration,
}

/// Minimum length of a sleep whose end is rounded up, so that periodic tasks wake together. A shorter sleep ends at
/// once.
const ALIGNED_SLEEP_MIN: Duration = Duration::from_millis(1);

static TICK_GRID: OnceLock<TickGrid> = OnceLock::new();

/// Rounds the wake-up times of this process's periodic tasks up to multiples of `period` from now on, so that the tasks
/// wake together. Only the first call has an effect.
pub fn align_ticks(period: Duration) {
    if !period.is_zero() {
        TICK_GRID.get_or_init(|| TickGrid { origin: TokioInstant::now(), step: period });
    }
}

/// Returns the time at which to wake a task that sleeps until `deadline`. The deadline is rounded up to the next tick
/// of `grid`, so that periodic tasks wake together. For a very short sleep, the result is in the past.
fn aligned_wake_time(deadline: TokioInstant, now: TokioInstant, grid: &TickGrid) -> TokioInstant {
    match deadline.saturating_duration_since(now) < ALIGNED_SLEEP_MIN {
        true => grid.origin,
        false => round_up_to_tick(deadline, grid),
    }
}

/// Rounds the time `at` up to `origin` plus a whole multiple of `step`.
fn round_up_to_tick(at: TokioInstant, TickGrid { origin, step }: &TickGrid) -> TokioInstant {
    let after = at.saturating_duration_since(*origin);
    let steps = after.as_nanos().div_ceil(step.as_nanos());
    *origin + step.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX))
}

impl AsyncRuntime for NodeRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        // Tokio's code for a task is generated once for each type of future.
        let future: BoxFuture<'static, T::Output> = Box::pin(future);
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(
            TICK_GRID.get().map_or(deadline, |grid| aligned_wake_time(deadline, TokioInstant::now(), grid)),
        )
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_of_any_phase_meet_and_none_is_early() {
        let ms = Duration::from_millis;
        let grid = TickGrid { origin: TokioInstant::now(), step: ms(100) };
        for offset in 0..1_000 {
            let at = grid.origin + ms(offset);
            let aligned = round_up_to_tick(at, &grid);
            assert!(aligned >= at && aligned < at + grid.step, "{offset} ms");
            assert_eq!((aligned - grid.origin).as_millis() % 100, 0, "{offset} ms");
        }
    }

    #[tokio::test]
    async fn a_notice_of_finished_io_does_not_wait_for_the_next_tick() {
        let grid = TickGrid { origin: TokioInstant::now(), step: Duration::from_secs(3_600) };
        for micros in [0, 1, 10] {
            let now = TokioInstant::now();
            let wake = aligned_wake_time(now + Duration::from_micros(micros), now, &grid);
            assert!(wake <= now, "{micros} us: a moment that has passed needs no timer");
            TokioRuntime::sleep_until(wake).await;
        }
        let tick = aligned_wake_time(grid.origin + Duration::from_millis(20), grid.origin, &grid);
        assert_eq!(tick, grid.origin + grid.step);
    }
}
