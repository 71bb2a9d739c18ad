//! Graceful shutdown: waits for the publishes and direct requests of a bus before its program ends.

use std::time::Duration;

use futures::future::join;

use crate::publish::pending::PendingPublishes;
use crate::request::dispatcher::InvitationWindow;
use crate::transport::platform::timeout;
use crate::{Error, Platform, Unibus};

impl<P: Platform> Unibus<P> {
    /// Waits until the cluster has answered every message that was handed to a publisher of this bus or of its clones,
    /// even if the publisher or the answer's future was dropped. Only the messages of a cancelled `send` or `submit`
    /// are not waited for. Call it before the program ends. Clones of the bus stay usable.
    ///
    /// The call also turns [direct requests](crate::Service::direct) off in the running services, and waits until no
    /// more can arrive, which takes up to 1.5 s after their last answer.
    ///
    /// The error is `OUTCOME_UNKNOWN` if answers are still missing after `deadline`. The call also fails if the last
    /// message of a publisher failed and the program has not awaited that answer. Every later `close` reports that
    /// failure too.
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
        let core = &self.client.core;
        self.request_channels().retire_all();
        let pending = core.shared::<PendingPublishes>();
        let settling = timeout(&core.platform, deadline, pending.settle());
        let (settled, ()) = join(settling, self.end_direct_requests(deadline)).await;
        settled.unwrap_or_else(|| {
            Err(Error::outcome_unknown(format_args!(
                "close: some messages have no answer after {deadline:?}, so they may or may not be stored"
            )))
        })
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
