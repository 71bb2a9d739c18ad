//! One consumer over all rooms that a filter selects: a consumer of the same name in each of them. Order and positions
//! are those of each room. The nodes say which rooms have work.

mod polling;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::subject::SubjectFilter;

use self::polling::Polling;
use super::consumer::OpenFetch;
use crate::transport::platform::Platform;
use crate::transport::retries;
use crate::{Client, Consumer, Error, ErrorCode, Fetched, TokioPlatform};

/// Pause after the same rooms were said to have work twice, and had none: the node that says so lags.
const MISSED_PAUSE: Duration = Duration::from_millis(10);
/// Such rounds after which a fetch that does not wait gives up.
const MISSES_MAX: u32 = 20;

/// Consumers of one name in the rooms that a filter selects.
#[doc(hidden)]
pub struct RoomsConsumer<P: Platform = TokioPlatform> {
    client: Client<P>,
    filter: SubjectFilter,
    name: ConsumerName,
    way: Way<P>,
    pub(crate) open_fetch: Arc<OpenFetch<P>>,
}

enum Way<P: Platform> {
    /// The cluster has not been asked yet.
    Unknown,
    /// The nodes find the work. These rooms have not had their turn since the nodes named them.
    Indexed(VecDeque<RoomId>),
    Polling(Box<Polling<P>>),
}

type Found<P> = Option<(Consumer<P>, Vec<Fetched>)>;

impl<P: Platform> Client<P> {
    /// A consumer over a filter, to read with. Nothing is sent yet. If only single rooms have a consumer of this name, the
    /// first fetch [extends it to the filter](Self::put_filter_consumer), with the settings of the oldest one.
    #[doc(hidden)]
    pub fn consumer_of_rooms(&self, filter: &SubjectFilter, name: ConsumerName) -> RoomsConsumer<P> {
        RoomsConsumer {
            client: self.clone(),
            filter: filter.clone(),
            name,
            way: Way::Unknown,
            open_fetch: Arc::default(),
        }
    }
}

impl<P: Platform> RoomsConsumer<P> {
    /// Waits for messages and returns up to `count_max` of them (at most 256), all of one room, with the consumer that
    /// takes their results. Rooms with messages take turns. Returns `None` once `wait` has passed.
    ///
    /// Rooms that were removed, whose consumer was, or that the caller may not read any more, are left out.
    pub async fn fetch(
        &mut self,
        count_max: u32,
        wait: Duration,
    ) -> Result<Option<(Consumer<P>, Vec<Fetched>)>, Error> {
        let retries_end = retries::end_of_wait(&self.client.core.platform, wait);
        retries::until(retries_end, self.fetch_except(&[], count_max, wait)).await
    }

    /// Like [`fetch`](Self::fetch), but asks the nodes to leave out some rooms.
    pub(crate) async fn fetch_except(
        &mut self,
        parked: &[RoomId],
        count_max: u32,
        wait: Duration,
    ) -> Result<Found<P>, Error> {
        let Self { client, filter, name, way, open_fetch } = self;
        let platform = &client.core.platform;
        let ends = platform.now() + wait;
        let mut misses = 0;
        let mut named = Vec::new();
        loop {
            let rooms = match way {
                Way::Indexed(rooms) => rooms,
                Way::Polling(polling) => return polling.fetch(count_max, wait).await,
                Way::Unknown => {
                    *way = match client.adopt_filter(filter, name).await? {
                        true => Way::Indexed(VecDeque::new()),
                        false => Way::Polling(Box::new(Polling::new(client.clone(), filter.clone(), name.clone()))),
                    };
                    continue;
                }
            };
            if let Some(found) = take(client, name, open_fetch, rooms, count_max).await? {
                return Ok(Some(found));
            }

            let left = ends.saturating_sub(platform.now());
            if misses > 0 {
                if left.is_zero() && misses >= MISSES_MAX {
                    return Ok(None);
                }
                platform.sleep(MISSED_PAUSE).await;
            }
            let before = std::mem::replace(&mut named, client.find_work(filter, name, parked, left).await?);
            rooms.extend(&named);
            if rooms.is_empty() && (wait.is_zero() || platform.now() >= ends) {
                return Ok(None);
            }
            misses = if !named.is_empty() && named == before { misses + 1 } else { 0 };
        }
    }
}

/// Fetches from the next of the rooms that has messages.
async fn take<P: Platform>(
    client: &Client<P>,
    name: &ConsumerName,
    open_fetch: &OpenFetch<P>,
    rooms: &mut VecDeque<RoomId>,
    count_max: u32,
) -> Result<Found<P>, Error> {
    let mut failed = None;
    while let Some(room) = rooms.pop_front() {
        let consumer = client.consumer(room, name.clone());
        match open_fetch.fetch(&consumer, count_max, Duration::ZERO).await {
            Ok(found) if found.is_empty() => {}
            Ok(found) => return Ok(Some((consumer, found))),
            Err(error) if is_gone(&error) => {}
            // The shards of the other rooms may be available.
            Err(error) if error.is_transient() => failed = Some(error),
            Err(error) => return Err(error),
        }
    }
    failed.map_or(Ok(None), Err)
}

/// Returns whether a room, or its consumer, does not exist any more for the caller.
pub(crate) fn is_gone(error: &Error) -> bool {
    use ErrorCode::{ConsumerNotFound, Forbidden, RoomClosed, RoomNotFound};
    matches!(error.code, RoomNotFound | RoomClosed | Forbidden | ConsumerNotFound)
}
