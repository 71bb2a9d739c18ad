//! A consumer over a filter in a cluster below feature level 9, which knows only consumers of single rooms. The worker
//! creates those of later rooms, and asks each room for messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;

use super::is_consumer_gone;
use crate::transport::platform::Platform;
use crate::{Client, Consumer, Error, ErrorCode, Fetched, Start};

/// Interval at which the list of rooms is read again. It also limits each wait for messages.
const ROOM_LIST_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which a room without messages is skipped while other rooms have some.
const EMPTY_ROOM_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of rooms in which the worker waits for messages at once. If there are more, they take turns.
const CONCURRENT_WAITS_MAX: usize = 256;

/// Polls the same-named consumers of the rooms that a filter selects. A room that is created later gets its consumer
/// during a fetch.
pub(super) struct PollingConsumer<P: Platform> {
    client: Client<P>,
    filter: SubjectFilter,
    name: ConsumerName,
    rooms: Vec<PolledRoom<P>>,
    /// Index of the room that is polled first next time, so that all rooms get their turn.
    next_room: usize,
    rooms_listed_at: Option<Duration>,
    /// The oldest of the rooms' consumers. Its settings are copied to the consumers that are created for new rooms.
    oldest: Option<v1::Consumer>,
    /// Rooms whose consumer was removed meanwhile. It is not created again, because it would redeliver everything.
    rooms_without_consumer: BTreeSet<RoomId>,
}

struct PolledRoom<P: Platform> {
    id: RoomId,
    consumer: Consumer<P>,
    /// The time at which the room was last found to have no message to deliver.
    empty_at: Option<Duration>,
}

impl<P: Platform> PollingConsumer<P> {
    pub fn new(client: Client<P>, filter: SubjectFilter, name: ConsumerName) -> Self {
        Self {
            client,
            filter,
            name,
            rooms: Vec::new(),
            next_room: 0,
            rooms_listed_at: None,
            oldest: None,
            rooms_without_consumer: BTreeSet::new(),
        }
    }

    pub async fn fetch(
        &mut self,
        count_max: u32,
        wait: Duration,
    ) -> Result<Option<(Consumer<P>, Vec<Fetched>)>, Error> {
        let ends = self.now() + wait;
        loop {
            self.refresh_rooms().await?;
            let found = self.fetch_ready(count_max, wait.is_zero()).await?;
            let left = ends.saturating_sub(self.now());
            if found.is_some() || left.is_zero() {
                return Ok(found);
            }
            if let Some(found) = self.wait_in_all_rooms(left.min(ROOM_LIST_INTERVAL)).await {
                return Ok(Some(found));
            }
        }
    }

    fn now(&self) -> Duration {
        self.client.core.platform.now()
    }

    /// Reads the list of rooms when it is due, and creates the consumers that are missing.
    async fn refresh_rooms(&mut self) -> Result<(), Error> {
        let now = self.now();
        if self.rooms_listed_at.is_some_and(|at| now < at + ROOM_LIST_INTERVAL) {
            return Ok(());
        }
        let rooms = self.client.list_rooms(Some(&self.filter)).await?;
        let stored = rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.persist));
        let stored: Vec<_> = stored.filter_map(|room| Some((RoomId::from_bytes(&room.room_id).ok()?, room))).collect();
        self.rooms.retain(|known| stored.iter().any(|(id, _)| *id == known.id));

        let mut missing = Vec::new();
        for (id, room) in stored {
            if self.rooms.iter().any(|known| known.id == id) {
                continue;
            }
            let consumers = match self.client.consumers(id).await {
                Err(error) if is_consumer_gone(&error) => continue,
                consumers => consumers?,
            };
            match consumers.into_iter().find(|consumer| consumer.name == self.name.as_str()) {
                None if self.rooms_without_consumer.contains(&id) => {}
                None => missing.push((id, room.created_ms)),
                Some(found) => {
                    let is_older = |oldest: &v1::Consumer| found.created_ms < oldest.created_ms;
                    if self.oldest.as_ref().is_none_or(is_older) {
                        self.oldest = Some(found);
                    }
                    self.add_room(id);
                }
            }
        }
        let Some(oldest) = self.oldest.clone() else {
            let message = format!(
                "consumer {}: you have no consumer with that name in any room that matches {}",
                self.name, self.filter
            );
            return Err(Error::new(ErrorCode::ConsumerNotFound, message));
        };
        for (id, created_ms) in missing {
            let start = if created_ms > oldest.created_ms { Start::Earliest } else { Start::Latest };
            let (settings, key) = (oldest.settings.unwrap_or_default(), &oldest.key_header);
            let put = self.client.change_ordered_consumer(id, &self.name, key, settings, Some(start), false);
            match put.await {
                Err(error) if is_consumer_gone(&error) => {}
                put => {
                    put?;
                    self.add_room(id);
                }
            }
        }
        self.rooms_listed_at = Some(now);
        Ok(())
    }

    fn add_room(&mut self, id: RoomId) {
        let consumer = self.client.consumer(id, self.name.clone());
        self.rooms.push(PolledRoom { id, consumer, empty_at: None });
    }

    /// Fetches without waiting from the first room that has messages. Rooms that were recently empty are skipped,
    /// unless `from_all` is set.
    async fn fetch_ready(
        &mut self,
        count_max: u32,
        from_all: bool,
    ) -> Result<Option<(Consumer<P>, Vec<Fetched>)>, Error> {
        let (now, mut failed) = (self.now(), None);
        let mut left = self.rooms.len();
        while left > 0 {
            left -= 1;
            self.next_room = if self.next_room >= self.rooms.len() { 0 } else { self.next_room };
            let room = &mut self.rooms[self.next_room];
            if !from_all && room.empty_at.is_some_and(|at| now < at + EMPTY_ROOM_PAUSE) {
                self.next_room += 1;
                continue;
            }
            match room.consumer.fetch(count_max, Duration::ZERO).await {
                Ok(found) if found.is_empty() => room.empty_at = Some(now),
                Ok(found) => {
                    room.empty_at = None;
                    self.next_room += 1;
                    return Ok(Some((room.consumer.clone(), found)));
                }
                Err(error) if is_consumer_gone(&error) => {
                    let room = self.rooms.remove(self.next_room);
                    if error.code == ErrorCode::ConsumerNotFound {
                        self.rooms_without_consumer.insert(room.id);
                    }
                    continue;
                }
                // The shards of the other rooms may be available.
                Err(error) if error.is_transient() => failed = Some(error),
                Err(error) => return Err(error),
            }
            self.next_room += 1;
        }
        failed.map_or(Ok(None), Err)
    }

    /// Waits in many rooms at once, and returns the first message that any of them delivers. Messages that other rooms
    /// deliver meanwhile are released for other workers, even if this future is dropped.
    async fn wait_in_all_rooms(&self, wait: Duration) -> Option<(Consumer<P>, Vec<Fetched>)> {
        if self.rooms.is_empty() {
            self.client.core.platform.sleep(wait).await;
        }
        let (sender, first) = oneshot::channel();
        let sender = Arc::new(Mutex::new(Some(sender)));
        let in_turn = self.rooms.iter().cycle().skip(self.next_room).take(self.rooms.len().min(CONCURRENT_WAITS_MAX));
        for room in in_turn {
            let (consumer, sender) = (room.consumer.clone(), sender.clone());
            self.client.core.platform.spawn(Box::pin(async move {
                // The next look at the room reports errors.
                let found = consumer.fetch(1, wait).await.unwrap_or_default();
                if found.is_empty() {
                    return;
                }
                let sequences: Vec<_> = found.iter().map(|fetched| fetched.message.sequence).collect();
                let sender = sender.lock().take();
                if sender.is_none_or(|sender| sender.send((consumer.clone(), found)).is_err()) {
                    // If this is lost, the message is delivered again once its time is up.
                    consumer.release(sequences).await.ok();
                }
            }));
        }
        drop(sender);
        first.await.ok()
    }
}
