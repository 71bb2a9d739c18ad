//! Subscriptions that begin with the last messages of each room.

use std::collections::{BTreeMap, VecDeque};

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::Room;

use super::entry::malformed;
use super::track::Track;
use super::{Item, Start, SubscribeOptions, Subscription};
use crate::transport::platform::Platform;
use crate::{Client, Error};

impl<P: Platform> Client<P> {
    /// Like [`subscribe`](Self::subscribe), from the last `count` messages of each room that
    /// [`SubscribeOptions::resume`] does not name. If retention deletes the first of them before it is delivered, that
    /// room begins with its earliest message.
    pub async fn subscribe_from_last(
        &self,
        filter: &SubjectFilter,
        count: u64,
        options: SubscribeOptions,
    ) -> Result<Subscription<P>, Error> {
        let mut track = Track::new(Start::Latest, &options.resume);
        for (id, room) in self.readable_rooms(filter).await? {
            if options.resume.contains_key(&id) {
                continue;
            }
            if room.policy.is_some_and(|policy| policy.persist) {
                track.start_if_kept(id, self.start_of_last(id, &room, count).await?);
            } else if filter.as_subject().is_none() {
                // Without a position, its roster would be replayed once another room starts at its earliest entry.
                track.start_if_kept(id, Sequence(room.head + 1));
            }
        }
        self.open_subscription(filter, track, options, None).await
    }

    /// The start of a room's last `count` messages. Other entries lie between them, so the search goes back in growing
    /// steps. It reads streams, as [`first_of_last`](Self::first_of_last) would take many round trips for a large count.
    async fn start_of_last(&self, id: RoomId, room: &Room, count: u64) -> Result<Sequence, Error> {
        let end = room.head + 1;
        if count == 0 {
            return Ok(Sequence(end));
        }
        if count >= end.saturating_sub(room.floor) {
            return Ok(Sequence(room.floor));
        }

        let filter = room.subject.parse().map_err(malformed)?;
        let mut span = count;
        loop {
            let from = Sequence(end.saturating_sub(span).max(room.floor));
            let mut track = Track::new(Start::Earliest, &BTreeMap::new());
            track.start_if_kept(id, from);
            let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
            let items = self.open_subscription(&filter, track, options, None).await?;
            match count_back(items, count).await? {
                Some(first) => return Ok(first),
                None if from.0 == room.floor => return Ok(from),
                None => span = span.saturating_mul(4),
            }
        }
    }
}

/// Reads to the end, and returns the first of the last `count` messages; `None` if there are fewer.
async fn count_back<P: Platform>(mut items: Subscription<P>, count: u64) -> Result<Option<Sequence>, Error> {
    let mut last = VecDeque::new();
    while let Some(item) = items.next().await {
        if let Item::Message(message) = item? {
            last.push_back(message.sequence);
            if last.len() as u64 > count {
                last.pop_front();
            }
        }
    }
    Ok(last.front().copied().filter(|_| last.len() as u64 == count))
}
