//! Fetches from all rooms that a filter selects, each of which has a consumer of the same name. Order and positions
//! apply per room. The nodes report which rooms have work.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::subject::SubjectFilter;

use super::consumer::{FetchAnswer, FetchSize, OpenFetch};
use crate::transport::retries;
use crate::{Client, Consumer, Error, ErrorCode, Fetched};

/// Pause after a node has reported work in the same rooms twice although they had none, which means that the node lags.
const LAG_RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of times in a row that a node may report work in rooms that have none. A fetch whose wait is over
/// then gives up.
const FALSE_WORK_REPORTS_MAX: u32 = 20;

/// A handle for fetching from the same-named consumers of all rooms that a filter selects.
#[doc(hidden)]
pub struct RoomsConsumer {
    client: Client,
    filter: SubjectFilter,
    name: ConsumerName,
    /// The rooms with work that were not fetched from yet; `None` before the first fetch.
    reported_rooms: Option<VecDeque<RoomId>>,
    pub(crate) open_fetch: Arc<OpenFetch>,
}

type FetchedBatch = Option<(Consumer, FetchAnswer)>;

impl Client {
    /// Returns a handle for fetching from a consumer over a filter. Nothing is sent yet. If only single rooms have a
    /// consumer of this name, the first fetch [extends it to the filter](Self::put_filter_consumer), with the settings
    /// of the oldest one.
    #[doc(hidden)]
    pub fn consumer_of_rooms(&self, filter: &SubjectFilter, name: ConsumerName) -> RoomsConsumer {
        RoomsConsumer {
            client: self.clone(),
            filter: filter.clone(),
            name,
            reported_rooms: None,
            open_fetch: Arc::default(),
        }
    }
}

#[compiled_once]
impl RoomsConsumer {
    /// Waits for messages and returns up to `count_max` of them (at most 256), all of one room, with the consumer
    /// through which to settle them. Rooms with messages take turns. Returns `None` once `wait` has passed.
    ///
    /// A room is skipped if it or its consumer was removed, or if the caller may no longer read it.
    pub async fn fetch(&mut self, count_max: u32, wait: Duration) -> Result<Option<(Consumer, Vec<Fetched>)>, Error> {
        let retries_end = retries::deadline_for_wait(&self.client.core.platform, wait);
        let found = retries::with_deadline(retries_end, self.fetch_except(&[], count_max.into(), wait)).await?;
        Ok(found.map(|(consumer, answer)| (consumer, answer.messages)))
    }

    /// Takes the next turn for `room` and returns true, unless another room with work comes first. The nodes are asked to
    /// leave out the rooms in `parked`.
    pub(crate) async fn take_turn(&mut self, room: RoomId, parked: &[RoomId]) -> Result<bool, Error> {
        let rooms = self.reported_rooms.get_or_insert_default();
        if rooms.is_empty() {
            // No worker is named, because the results that it has yet to report may fill its share of `room`.
            rooms.extend(self.client.find_work(&self.filter, &self.name, parked, 0, Duration::ZERO).await?);
        }
        let has_turn = rooms.front().is_none_or(|next| *next == room);
        if has_turn {
            rooms.pop_front();
        }
        Ok(has_turn)
    }

    /// Like [`fetch`](Self::fetch), but asks the nodes to leave out the rooms in `parked`.
    pub(crate) async fn fetch_except(
        &mut self,
        parked: &[RoomId],
        size: FetchSize,
        wait: Duration,
    ) -> Result<FetchedBatch, Error> {
        let Self { client, filter, name, reported_rooms, open_fetch } = self;
        if reported_rooms.is_none() {
            client.adopt_filter(filter, name).await?;
        }
        let rooms = reported_rooms.get_or_insert_default();

        let platform = &client.core.platform;
        let ends = platform.now() + wait;
        let mut misses = 0;
        let mut named = Vec::new();
        loop {
            if let Some(found) = fetch_from_next_room(client, name, open_fetch, rooms, size).await? {
                return Ok(Some(found));
            }

            let left = ends.saturating_sub(platform.now());
            if misses > 0 {
                if left.is_zero() && misses >= FALSE_WORK_REPORTS_MAX {
                    return Ok(None);
                }
                platform.sleep(LAG_RETRY_PAUSE).await;
            }
            let before =
                std::mem::replace(&mut named, client.find_work(filter, name, parked, size.worker_id, left).await?);
            rooms.extend(&named);
            if rooms.is_empty() && (wait.is_zero() || platform.now() >= ends) {
                return Ok(None);
            }
            misses = if !named.is_empty() && named == before { misses + 1 } else { 0 };
        }
    }
}

/// Takes rooms from the front of `rooms` until one has messages, and returns those.
async fn fetch_from_next_room(
    client: &Client,
    name: &ConsumerName,
    open_fetch: &OpenFetch,
    rooms: &mut VecDeque<RoomId>,
    size: FetchSize,
) -> Result<FetchedBatch, Error> {
    let mut failed = None;
    while let Some(room) = rooms.pop_front() {
        let consumer = client.consumer(room, name.clone());
        match open_fetch.fetch(&consumer, size, Duration::ZERO).await {
            Ok(found) if found.messages.is_empty() => {}
            Ok(found) => return Ok(Some((consumer, found))),
            Err(error) if is_consumer_gone(&error) => {}
            // The shards of the other rooms may be available.
            Err(error) if error.is_transient() => failed = Some(error),
            Err(error) => return Err(error),
        }
    }
    failed.map_or(Ok(None), Err)
}

/// Returns whether `error` means that a room or its consumer no longer exists, or that the caller has lost access.
pub(crate) fn is_consumer_gone(error: &Error) -> bool {
    use ErrorCode::{ConsumerNotFound, Forbidden, RoomClosed, RoomNotFound};
    matches!(error.code, RoomNotFound | RoomClosed | Forbidden | ConsumerNotFound)
}
