//! Counts the messages that an earlier run of a producer has stored in an encrypted room.
//!
//! The nodes refuse a message that was encrypted for former members. That uses up its number, and the message is stored
//! under a later one. The producer's numbers therefore do not count the stored messages, and the room's timeline is
//! searched instead.

use std::time::Duration;

use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::v1;

use crate::{Client, Error, ErrorCode};

/// Maximum time by which a client's clock may be ahead of the timestamps in the cluster's log when the client opens a
/// producer.
pub(super) const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(10 * 60);

impl Client {
    /// Counts the messages of `producer` that the nodes have refused, each of which has used up a sequence number.
    /// `next` is the producer's next number. The search backwards through the room stops at messages stored before
    /// `since_ms`, in Unix milliseconds by the cluster's clock.
    pub(super) async fn count_refused(
        &self,
        room: &v1::Room,
        producer: ProducerId,
        next: u64,
        since_ms: u64,
    ) -> Result<u64, Error> {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        let (mut stored, mut lowest) = (0, next);
        let first = self.look_back_with_parts(id, |seen, _| {
            if seen.producer == producer {
                (stored, lowest) = (stored + 1, seen.number);
            }
            lowest == 1 || seen.time_ms < since_ms
        });
        // Retention may have begun to delete during the search.
        let is_whole = first.await?.is_some() || room.floor <= 1 && self.room(id).await?.floor <= 1;
        // Messages below the room's floor cannot be counted any more; most of them were stored.
        let from = if is_whole { 1 } else { lowest };
        Ok(next - from - stored)
    }
}
