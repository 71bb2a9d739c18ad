//! Graceful shutdown: ends the workers, publishes, locks and direct requests of a bus before its program ends.

use std::time::Duration;

use futures::future::join;

use unibus_macros::compiled_once;

use crate::bus::closing::Closing;
use crate::publish::pending::PendingPublishes;
use crate::request::dispatcher::InvitationWindow;
use crate::transport::platform::timeout;
use crate::{Error, Unibus};

/// Time that publishes and locks get even if handlers have used up the timeout of a close: a few round trips.
const FINAL_STEPS_TIME: Duration = Duration::from_millis(300);

/// Returns the time for the rest of a close with this `timeout`, after it has waited for handlers for the time `waited`.
pub fn time_after_handlers(timeout: Duration, waited: Duration) -> Duration {
    timeout.saturating_sub(waited).max(timeout.min(FINAL_STEPS_TIME))
}

#[compiled_once]
impl Unibus {
    /// Ends the work of this bus and its clones. Call it before the program ends. Clones of the bus stay usable.
    ///
    /// 1. Workers take no more jobs, and their running jobs finish.
    /// 2. The cluster answers every message that was handed to an outbox or a publisher, even if the publisher or the
    ///    answer's future was dropped. Only the messages of a publisher's cancelled `send` or `submit` are not waited
    ///    for. The outboxes release their producers.
    /// 3. Locks count as lost and are released, and waiting requests for locks fail.
    ///
    /// The call also turns [direct requests](crate::Service::direct) off in the running services, and waits until no
    /// more can arrive, which takes up to 1.5 s after their last answer.
    ///
    /// The error is `OUTCOME_UNKNOWN` if jobs or messages are left after `deadline`. If the jobs take all that time, the
    /// other steps get up to 0.3 s more. The call also fails if a message of an outbox, or the last one of a publisher,
    /// has failed and the program has not awaited that answer. Every later `close` reports that failure too.
    ///
    /// Cancel safe: the messages stay in flight.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let publisher = bus.publisher("ops.log").await?;
    /// publisher.submit(vec!["stopping".into()]).await?;
    /// bus.close(std::time::Duration::from_secs(5)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn close(self, deadline: Duration) -> Result<(), Error> {
        join(Box::pin(self.end_work(deadline)), self.end_direct_requests(deadline)).await.0
    }

    /// Takes all steps of closing, also after one has failed, and returns the first error.
    async fn end_work(&self, deadline: Duration) -> Result<(), Error> {
        let core = &self.client.core;
        let begun = core.platform.now();
        let finished = self.finish_jobs(deadline).await;

        let now = core.platform.now();
        let ends = now.saturating_add(time_after_handlers(deadline, now - begun));
        let left = || ends.saturating_sub(core.platform.now());
        self.request_channels().retire_all();
        let flushed = self.close_outboxes(left()).await;
        let pending = core.shared::<PendingPublishes>();
        let settled = timeout(&core.platform, left(), pending.settle()).await;

        // A lock that is not released in time expires.
        let closing = core.shared::<Closing>();
        timeout(&core.platform, left(), closing.locks.end()).await;
        finished.and(flushed).and(settled.unwrap_or_else(|| Err(unanswered_error(deadline))))
    }

    #[compiled_once]
    pub(crate) async fn close_outboxes(&self, deadline: Duration) -> Result<(), Error> {
        let core = &self.client.core;
        let closing = core.shared::<Closing>();
        let has_ended = timeout(&core.platform, deadline, closing.outboxes.end()).await.is_some();
        // A producer that is not released in time expires.
        if has_ended || closing.outboxes.unfinished() == 0 { Ok(()) } else { Err(unanswered_error(deadline)) }
    }

    /// Turns [direct requests](crate::Service::direct) off in the running services of this bus and its clones, and waits
    /// until no more can arrive: up to 1.5 s after the last answer, and at most `deadline`. Meanwhile, running services
    /// answer them, and stopped or dropped ones refuse them. [`close`](Self::close) includes this.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) {
    /// bus.end_direct_requests(std::time::Duration::from_secs(2)).await;
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn end_direct_requests(&self, deadline: Duration) {
        let core = &self.client.core;
        let left = core.shared::<InvitationWindow>().end().saturating_sub(core.platform.now());
        if !left.is_zero() {
            core.platform.sleep(left.min(deadline)).await;
        }
    }
}

fn unanswered_error(waited: Duration) -> Error {
    Error::outcome_unknown(format_args!(
        "close: some messages have no answer after {waited:.1?}, so they may or may not be stored"
    ))
}
