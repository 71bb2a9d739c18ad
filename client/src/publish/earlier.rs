//! Counts the messages that an earlier run of a producer has stored in an encrypted room.
//!
//! The nodes refuse a message that was encrypted for former members. That uses up its number, and the message is stored
//! under a later one. The producer's numbers therefore do not count the stored messages, and the room's timeline is
//! searched instead.

use std::time::Duration;

use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::v1;

use crate::read::look_back::Seen;
use crate::transport::platform::Platform;
use crate::{Client, Error, ErrorCode};

/// Maximum time by which a client's clock may be ahead of the timestamps in the cluster's log when the client opens a
/// producer.
pub(super) const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(10 * 60);

/// The result of searching a room for the messages that an earlier publisher stored under the same producer id.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EarlierRun {
    /// Number of the producer's messages that the nodes rejected. Each used up a producer sequence number, but was not
    /// stored.
    pub refused: u64,
    /// The last stored message.
    pub last: Option<Seen>,
}

impl<P: Platform> Client<P> {
    /// Searches the room backwards for the messages that an earlier publisher stored under `producer`. `next` is that
    /// producer's next sequence number. The search stops at messages stored before `since_ms`, in Unix milliseconds by
    /// the cluster's clock.
    pub(super) async fn find_earlier_run(
        &self,
        room: &v1::Room,
        producer: ProducerId,
        next: u64,
        since_ms: u64,
    ) -> Result<EarlierRun, Error> {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        let (mut stored, mut lowest, mut last) = (0, next, None);
        let first = self.look_back_with_parts(id, |seen, _| {
            if seen.producer == producer {
                (stored, lowest) = (stored + 1, seen.number);
                last.get_or_insert(*seen);
            }
            lowest == 1 || seen.time_ms < since_ms
        });
        // Retention may have begun to delete during the search.
        let is_whole = first.await?.is_some() || room.floor <= 1 && self.room(id).await?.floor <= 1;
        // Messages below the room's floor cannot be counted any more; most of them were stored.
        let from = if is_whole { 1 } else { lowest };
        Ok(EarlierRun { refused: next - from - stored, last })
    }
}
