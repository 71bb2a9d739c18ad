//! Subscriptions that begin with the last messages of each room.

use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::Room;

use super::track::PositionTracker;
use super::{Start, SubscribeOptions, Subscription};
use crate::{Client, Error};

#[compiled_once]
impl Client {
    /// Like [`subscribe`](Self::subscribe), from the last `count` messages of each room that
    /// [`SubscribeOptions::resume`] does not name. If retention deletes the first of them before it is delivered, that
    /// room begins with its earliest message.
    #[doc(hidden)]
    pub async fn subscribe_from_last(
        &self,
        filter: &SubjectFilter,
        count: u64,
        options: SubscribeOptions,
    ) -> Result<Subscription, Error> {
        let mut track = PositionTracker::new(Start::Latest, &options.resume);
        for (id, room) in self.readable_rooms(filter).await? {
            if options.resume.contains_key(&id) {
                continue;
            }
            if room.policy.is_some_and(|policy| policy.persist) {
                track.start_tentatively(id, self.find_start_of_last_messages(id, &room, count).await?);
            } else if filter.as_subject().is_none() {
                // Without a position, its roster would be replayed once another room starts at its earliest entry.
                track.start_tentatively(id, Sequence(room.head.saturating_add(1)));
            }
        }
        self.open_subscription(filter, track, options).await
    }

    /// Returns the sequence at which a room's last `count` messages begin.
    async fn find_start_of_last_messages(&self, id: RoomId, room: &Room, count: u64) -> Result<Sequence, Error> {
        let end = room.head.saturating_add(1);
        if count == 0 {
            return Ok(Sequence(end));
        }
        if count >= end.saturating_sub(room.floor) {
            return Ok(Sequence(room.floor));
        }
        Ok(self.first_of_last(id, count).await?.unwrap_or(Sequence(room.floor)))
    }
}
