//! The messages that an earlier run of a producer has stored in an encrypted room.
//!
//! A message that was sealed for former members is refused, which uses up its number, and is stored under a later one.
//! So the numbers are no count of the stored messages there, and the room's timeline is searched instead.

use std::time::Duration;

use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::v1;

use crate::read::look_back::Seen;
use crate::transport::platform::Platform;
use crate::{Client, Error, ErrorCode};

/// The most that a client's clock may be ahead of log time when it opens a producer.
pub(super) const AHEAD: Duration = Duration::from_secs(10 * 60);

/// The result of an earlier run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Earlier {
    /// Numbers that belong to no stored message.
    pub refused: u64,
    /// The last stored message.
    pub last: Option<Seen>,
}

impl<P: Platform> Client<P> {
    /// The result of a producer whose next number is `next`, and which was opened at `since_ms` of log time or later.
    pub(super) async fn earlier(
        &self,
        room: &v1::Room,
        producer: ProducerId,
        next: u64,
        since_ms: u64,
    ) -> Result<Earlier, Error> {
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
        Ok(Earlier { refused: next - from - stored, last })
    }
}
