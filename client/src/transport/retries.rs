//! The end of the retries of a call that has a time limit of its own. It applies to every lookup and step of that call,
//! each of which would otherwise be retried for the client's whole patience.
//!
//! An attempt that is under way may finish, so that a slow answer is not lost.

use std::time::Duration;

use crate::transport::platform::Platform;

/// Time for which a call is still retried after its wait: longer than a failover with an election.
const FAILOVER_TIME: Duration = Duration::from_secs(5);

tokio::task_local! {
    static END: Duration;
}

/// The time at which the caller's retries end, by [`Platform::now`].
pub(crate) fn end() -> Duration {
    END.try_with(|end| *end).unwrap_or(Duration::MAX)
}

/// Ends the retries of the calls of a future at `time`, or with those of the caller. The future may run as a task of
/// its own.
pub(crate) fn until<F: Future>(time: Duration, calls: F) -> impl Future<Output = F::Output> {
    END.scope(time.min(end()), calls)
}

/// The end of the retries of a call that begins now, and waits up to `wait` for a job or a lock. A call that does not
/// wait has only the client's limit.
pub(crate) fn end_of_wait<P: Platform>(platform: &P, wait: Duration) -> Duration {
    if wait.is_zero() { Duration::MAX } else { platform.now().saturating_add(wait).saturating_add(FAILOVER_TIME) }
}
