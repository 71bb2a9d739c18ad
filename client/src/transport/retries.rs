//! A task-local deadline for retries, for calls that have their own time limit. It applies to every lookup and step of
//! such a call, each of which would otherwise be retried for the client's whole time limit.
//!
//! An attempt that is under way may finish, so that a slow answer is not lost.

use std::time::Duration;

use crate::transport::platform::SharedPlatform;

/// The extra time for which a call that waits for a job or a lock is retried after its requested wait has ended. It is
/// longer than a failover that includes a leader election.
const FAILOVER_GRACE_PERIOD: Duration = Duration::from_secs(5);

tokio::task_local! {
    static DEADLINE: Duration;
}

/// Returns the current task's deadline for retries, by [`Platform::now`], or `Duration::MAX` if there is none.
pub(crate) fn deadline() -> Duration {
    DEADLINE.try_with(|end| *end).unwrap_or(Duration::MAX)
}

/// Wraps a future so that its calls are not retried after `time`, or after the caller's deadline if that is earlier.
/// The future may be spawned as a task of its own.
pub(crate) fn with_deadline<F: Future>(time: Duration, calls: F) -> impl Future<Output = F::Output> {
    DEADLINE.scope(time.min(deadline()), calls)
}

/// Returns the deadline for the retries of a call that begins now and waits up to `wait` for a job or a lock. If `wait`
/// is zero, returns `Duration::MAX`, so that only the client's time limit applies.
pub(crate) fn deadline_for_wait(platform: &SharedPlatform, wait: Duration) -> Duration {
    if wait.is_zero() {
        Duration::MAX
    } else {
        platform.now().saturating_add(wait).saturating_add(FAILOVER_GRACE_PERIOD)
    }
}
