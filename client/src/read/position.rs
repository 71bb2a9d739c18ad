//! Checking a position against the restores of the cluster.

use crate::bus::Unibus;
use crate::{Error, Platform, Position};

impl<P: Platform> Unibus<P> {
    /// Fails with `OUT_OF_RANGE` if a restore of the cluster has lost the message at a position. From feature
    /// level 13 on, the nodes make this check themselves when they store a [reply](crate::Message::replying_at).
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, job: unibus_client::Job) -> Result<(), unibus_client::Error> {
    /// bus.check_kept(job.position).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check_kept(&self, position: Position) -> Result<(), Error> {
        if self.client.last_restore_ms().await?.unwrap_or_default() == position.history {
            return Ok(());
        }
        let cut = self.client.cut_before(position).await?;
        cut.map_or(Ok(()), |cut| Err(Error::of_lost_message(position.sequence, cut)))
    }
}
