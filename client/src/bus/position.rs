//! Checking a position against the restores of the cluster.

use super::Unibus;
use crate::{Error, Platform, Position};

impl<P: Platform> Unibus<P> {
    /// Fails with `OUT_OF_RANGE` if a restore of the cluster has lost the message at a position. Call it before you
    /// publish a [reply](crate::Message::replying_to), which would otherwise refer to a new message with that sequence.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, job: unibus_client::Job) -> Result<(), unibus_client::Error> {
    /// bus.check_kept(job.position).await?;
    /// let answer = unibus_client::Message::new("done").replying_to(&job.message);
    /// let id = format!("answer-{}-{}", job.message.sequence, job.message.time_ms);
    /// bus.publisher(&job.message.subject).await?.send_with_id(id, answer).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check_kept(&self, position: Position) -> Result<(), Error> {
        let Position { room_id, history, sequence } = position;
        if self.client.last_restore_ms().await?.unwrap_or_default() == history {
            return Ok(());
        }
        match self.client.find_cut(room_id, history).await? {
            Some(cut) if cut <= sequence => Err(Error::of_lost_message(sequence, cut)),
            _ => Ok(()),
        }
    }
}
