//! Subscribing: history from a position on, then live messages, without a gap or a duplicate in any room, even if any
//! node dies.
//!
//! After a break the next node is told the next sequence of each room that was read; `track` checks each entry
//! against it, so that the promise does not depend on the node. Rooms that appear on a later connection without a
//! position from the end of history are newer than the subscription, and start at their first sequence.
//!
//! Messages of ephemeral rooms are delivered live or never, and reach the subscriber reliably only after
//! [`Item::CaughtUp`]. A change of node may miss some and delivers none twice (`seen`).
//!
//! **Restores.** The next node is also told the cluster's history in which the positions were read. If a restore has lost
//! entries that were delivered, the subscription returns an error with the [cut](Error::cut), and goes on from there.
//!
//! **Until the end.** Before subscribing, the client asks the cluster for the head of each room. The subscription
//! ends when a node has delivered everything that it knows *and* each room has reached that head: a lagging node, or
//! a failover half way, never makes it end early. Messages that were stored meanwhile may be delivered too.

mod demand;
mod entry;
mod last;
mod seen;
mod track;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tonic::Streaming;
use unibus_proto::id::RoomId;
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::request::Selector;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::message_service_client::MessageServiceClient;
use unibus_proto::v1::subscribe_response::Item as Wire;
use unibus_proto::v1::{SubscribeResponse, start_from};
use unibus_proto::{progress, v1};

pub(crate) use entry::{item_of, malformed, messages};

use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::failover::Failover;
use crate::transport::link::{Watch, until};
use crate::transport::nodes::{Node, Seat, Target};
use crate::transport::platform::Platform;
use crate::{Client, ClientEvent, Error, ErrorCode, Item, Position};
use demand::Demand;
use track::{Queue, Track};

/// Connections in a row with a gap. More than all voters (at most five) show one, so it is not the fault of one node.
const GAPS_MAX: u32 = 6;

/// The start of a subscription in rooms that [`SubscribeOptions::resume`] does not name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// Only entries that are stored after the subscription.
    #[default]
    Latest,
    /// The lowest sequence that can be read.
    Earliest,
    /// This sequence.
    Sequence(Sequence),
    /// The first entry stored at or after this log time, milliseconds since the Unix epoch.
    TimeMs(u64),
}

impl Start {
    pub(crate) fn wire(self) -> v1::StartFrom {
        let from = match self {
            Self::Latest => start_from::From::Latest(v1::Latest {}),
            Self::Earliest => start_from::From::Earliest(v1::Earliest {}),
            Self::Sequence(sequence) => start_from::From::Sequence(sequence.0),
            Self::TimeMs(time) => start_from::From::TimeMs(time),
        };
        v1::StartFrom { from: Some(from) }
    }
}

/// Options of a subscription beside filter and start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct SubscribeOptions {
    /// End when each room's head at the moment of subscribing has been delivered.
    pub until_end: bool,
    /// Use only this node, by name or address; no failover.
    pub pin: Option<String>,
    /// The next sequence in rooms that were read before, from [`Subscription::positions`].
    pub resume: BTreeMap<RoomId, Sequence>,
    /// Time without a node that serves the subscription after which it fails; `None`: it never does. The first
    /// connection is limited by the client's own time in any case.
    pub patience: Option<Duration>,
}

struct Connection {
    stream: Streaming<SubscribeResponse>,
    node: Node,
    watch: Watch,
    reports_progress: bool,
    _seat: Seat,
    generation: u64,
}

/// A running subscription. It makes progress while [`Subscription::next`] is awaited; dropping that future loses
/// nothing.
#[doc(hidden)]
pub struct Subscription<P: Platform> {
    core: Arc<Core<P>>,
    client: Client<P>,
    filter: SubjectFilter,
    options: SubscribeOptions,
    track: Track,
    /// Heads that must be reached; only with `until_end`.
    ends: BTreeMap<RoomId, u64>,
    /// Set if the reader will stop after a few messages.
    demand: Option<Demand>,
    queue: Queue,
    connection: Option<Connection>,
    /// No node has more to deliver.
    over: bool,
    /// An error was returned, and nothing follows it.
    failed: bool,
    failover: Failover,
    /// The pause before the next connection.
    pause: Option<Duration>,
    trouble_since: Option<Duration>,
    gaps: u32,
}

impl<P: Platform> Client<P> {
    /// Subscribes to the rooms that `filter` selects and the caller may read, including those created later.
    #[doc(hidden)]
    pub async fn subscribe(
        &self,
        filter: &SubjectFilter,
        start: Start,
        options: SubscribeOptions,
    ) -> Result<Subscription<P>, Error> {
        self.subscribe_after(filter, start, options, None).await
    }

    /// Like [`subscribe`](Self::subscribe). With a position, `filter` must be the subject of that position's room.
    pub(crate) async fn subscribe_after(
        &self,
        filter: &SubjectFilter,
        start: Start,
        options: SubscribeOptions,
        after: Option<Position>,
    ) -> Result<Subscription<P>, Error> {
        let mut track = Track::new(start, &options.resume);
        if let Some(Position { room_id, history, sequence }) = after {
            track.continue_after(room_id, filter.as_str(), history, sequence);
        }
        self.open_subscription(filter, track, options, None).await
    }

    /// Subscribes until the end of a room, but downloads little more than its next `count` messages.
    pub(crate) async fn subscribe_to_page(
        &self,
        room: &SubjectFilter,
        start: Start,
        count: usize,
    ) -> Result<Subscription<P>, Error> {
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        self.open_subscription(room, Track::new(start, &options.resume), options, Some(Demand::new(count))).await
    }

    /// Subscribes from now on, as a requester or a replier.
    pub(crate) async fn subscribe_as(
        &self,
        room: &SubjectFilter,
        selector: Selector,
    ) -> Result<Subscription<P>, Error> {
        let options = SubscribeOptions::default();
        let mut track = Track::new(Start::Latest, &options.resume);
        track.selector = Some(selector);
        self.open_subscription(room, track, options, None).await
    }

    async fn open_subscription(
        &self,
        filter: &SubjectFilter,
        track: Track,
        options: SubscribeOptions,
        demand: Option<Demand>,
    ) -> Result<Subscription<P>, Error> {
        let rooms = if options.until_end { self.readable_rooms(filter).await? } else { BTreeMap::new() };
        let ends = rooms.into_iter().map(|(id, room)| (id, room.head)).collect();
        let starts_at_latest = track.starts_at_latest();
        let mut subscription = Subscription {
            core: self.core.clone(),
            client: self.clone(),
            filter: filter.clone(),
            track,
            options,
            ends,
            demand,
            queue: Queue::new(),
            connection: None,
            over: false,
            failed: false,
            failover: Failover::default(),
            pause: None,
            trouble_since: None,
            gaps: 0,
        };
        let patience = Some(self.core.config.patience);
        subscription.connect(patience).await?;
        // Only the node's first response tells the position of "latest": without it, a break would move the start.
        while starts_at_latest && !subscription.track.is_caught_up() {
            subscription.advance(patience).await?;
        }
        Ok(subscription)
    }

    async fn readable_rooms(&self, filter: &SubjectFilter) -> Result<BTreeMap<RoomId, v1::Room>, Error> {
        let rooms = match filter.as_subject() {
            Some(subject) => vec![self.room(subject).await?],
            None => {
                // The list also has rooms to which the caller may only publish, whose ends would never be reached.
                let listed = self.list_rooms(Some(filter)).await?;
                listed.into_iter().filter(|room| room.own_role() != v1::RoomRole::Unspecified).collect()
            }
        };
        let invalid = |error| Error::new(ErrorCode::VersionSkew, format!("rooms: {error}"));
        rooms.into_iter().map(|room| Ok((RoomId::from_bytes(&room.room_id).map_err(invalid)?, room))).collect()
    }
}

impl<P: Platform> Subscription<P> {
    /// The next item. `None` after the end, and after any error but that of a [cut](Error::cut).
    pub async fn next(&mut self) -> Option<Result<Item, Error>> {
        loop {
            if let Some(item) = self.received() {
                return Some(item);
            }
            if self.over || self.failed {
                return None;
            }
            let patience = self.options.patience;
            // A node that never catches up must not make a subscription with an end run for ever.
            let patience = patience.or_else(|| self.options.until_end.then_some(self.core.config.patience));
            if let Err(error) = self.advance(patience).await {
                self.failed = true;
                return Some(Err(error));
            }
        }
    }

    /// The next item that was already received. Readers of many items need to wait only if there is none.
    pub fn received(&mut self) -> Option<Result<Item, Error>> {
        if self.failed {
            return None;
        }
        let item = self.track.take(&mut self.queue)?;
        self.failed = item.as_ref().is_err_and(|error| error.cut().is_none());
        if let (Some(demand), Ok(Item::Message(_))) = (&mut self.demand, &item) {
            demand.note_message();
        }
        Some(item)
    }

    /// The next sequence of each room, after the items that [`Subscription::next`] has returned: for
    /// [`SubscribeOptions::resume`].
    pub fn positions(&self) -> BTreeMap<RoomId, Sequence> {
        self.track.positions(&self.queue)
    }

    /// The cluster's history in which the [positions](Self::positions) were read; `None` until a node has responded. Save
    /// it with them, and pass it to [`Client::find_cut`](crate::Client::find_cut) before you resume.
    pub fn history(&self) -> Option<u64> {
        self.track.history
    }

    /// The node that serves the subscription.
    pub fn node(&self) -> Option<&str> {
        self.connection.as_ref().map(|connection| &*connection.node.address)
    }

    /// Returns whether a message has arrived in part.
    pub(crate) fn is_downloading(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.watch.is_downloading())
    }

    /// The progress of the current stream, for a task that does not own the subscription.
    pub(crate) fn watch(&self) -> Option<Watch> {
        self.connection.as_ref().map(|connection| connection.watch.clone())
    }

    /// Returns whether the selector excludes an item. Older nodes deliver such items, which are not worth decrypting.
    pub(crate) fn excludes(&self, item: &Item) -> bool {
        let (Some(selector), Item::Message(message)) = (self.track.selector, item) else { return false };
        message.ephemeral && !selector.selects(&message.headers)
    }

    async fn advance(&mut self, patience: Option<Duration>) -> Result<(), Error> {
        self.connect(patience).await?;
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let Connection { stream, watch, reports_progress, node, .. } = connection;
        let config = &self.core.config;
        let begun = self.core.platform.now();
        let ends = || {
            let no_message_at = watch.no_data_at(begun, config.silence_timeout);
            // Silence adds up over waits that the caller drops. Each leaves time to read what has arrived meanwhile.
            let silent_at = watch.silent_at(Duration::ZERO, config.answer_timeout.max(2 * progress::STREAM_INTERVAL));
            if *reports_progress { no_message_at.min(silent_at.max(begun + progress::INTERVAL)) } else { no_message_at }
        };
        let heard = until(&self.core.platform, ends, stream.message()).await;
        match heard {
            Some(Ok(Some(response))) => self.take(response),
            Some(Ok(None)) => self.ended().await,
            Some(Err(status)) => self.broken(status.into()).await,
            None => {
                self.core.note_silence(&node.address);
                self.broken(Error::new(ErrorCode::Unreachable, "subscription: the node has stopped responding")).await
            }
        }
    }

    fn take(&mut self, response: SubscribeResponse) -> Result<(), Error> {
        let accepted = match response.item {
            Some(Wire::Batch(batch)) => {
                let checked = self.track.check_room(&self.filter, &batch);
                checked.and_then(|()| self.track.accept(batch, &mut self.queue))
            }
            Some(Wire::Ephemeral(batch)) => {
                let checked = self.track.check_room(&self.filter, &batch);
                checked.and_then(|()| self.track.accept_ephemeral(batch, &mut self.queue))
            }
            Some(Wire::CaughtUp(caught_up)) => self.track.catch_up(caught_up, &mut self.queue),
            Some(Wire::Heartbeat(v1::Heartbeat { restore: Some(restore) })) => self.note_restore(restore),
            Some(Wire::Heartbeat(_)) | None => Ok(()),
        };
        self.track.note_response();
        match accepted {
            Ok(()) => {
                self.note_progress();
                Ok(())
            }
            Err(error) if self.doubt(&error) => {
                self.lose(error);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn note_restore(&mut self, restore: v1::Restore) -> Result<(), Error> {
        if self.track.accept_restore(restore, &mut self.queue)? {
            // The heads of the earlier history may never be reached.
            self.ends.clear();
        }
        Ok(())
    }

    /// Returns whether to ask another node for entries that this one has lost or omitted.
    fn doubt(&mut self, error: &Error) -> bool {
        let is_doubted = error.code == ErrorCode::Corrupt && self.gaps + 1 < GAPS_MAX;
        if is_doubted {
            self.gaps += 1;
            self.avoid_node();
        }
        is_doubted
    }

    fn note_progress(&mut self) {
        self.failover.succeed();
        if !self.queue.is_empty() {
            (self.trouble_since, self.gaps) = (None, 0);
        }
        if let Some(connection) = &self.connection {
            self.core.nodes().note_success(&connection.node.address);
        }
    }

    /// Handles a stream that the node has closed without an error.
    async fn ended(&mut self) -> Result<(), Error> {
        if !self.options.until_end {
            self.lose(Error::new(ErrorCode::Draining, "subscription: the node has closed the stream"));
            return Ok(());
        }
        if !self.track.reached(&self.ends) {
            if let Some(demand) = &mut self.demand
                && demand.note_end(self.track.positions(&self.queue))
            {
                self.connection = None;
                return Ok(());
            }
            // A room that can no longer be read has no end to wait for.
            let readable = self.client.readable_rooms(&self.filter).await?;
            self.ends.retain(|room, _| readable.contains_key(room));
        }
        if self.track.reached(&self.ends) {
            self.over = true;
            self.connection = None;
        } else {
            self.lose(Error::new(
                ErrorCode::Overloaded,
                "subscription: the node does not have a room's newest messages yet",
            ));
        }
        Ok(())
    }

    /// Handles a broken stream: continues at the next node, unless the error is final.
    async fn broken(&mut self, error: Error) -> Result<(), Error> {
        if let Some(connection) = &self.connection
            && self.failover.signs_in_anew(&self.core, connection.generation, &error).await
        {
            self.connection = None;
            return Ok(());
        }
        if self.drop_deleted_starts(&error).await? {
            return Ok(());
        }
        if !error.is_transient() && !self.doubt(&error) {
            return Err(error);
        }
        self.lose(error);
        Ok(())
    }

    /// Lets rooms whose tentative start was deleted begin at their earliest entry. Returns whether to connect again.
    async fn drop_deleted_starts(&mut self, error: &Error) -> Result<bool, Error> {
        if error.code != ErrorCode::OutOfRange || !self.track.has_tentative_starts() {
            return Ok(false);
        }
        self.connection = None;
        let mut has_dropped = false;
        // The error does not identify the room, and retention may have passed several.
        for (id, room) in self.client.readable_rooms(&self.filter).await? {
            has_dropped |= self.track.drop_start_below(id, room.floor);
        }
        Ok(has_dropped)
    }

    /// Prefers other nodes for a while.
    fn avoid_node(&self) {
        if let Some(node) = self.node() {
            self.core.nodes().note_failure(node, self.core.platform.now());
        }
    }

    fn lose(&mut self, error: Error) {
        if let Some(connection) = self.connection.take() {
            self.fail_at(&connection.node, error);
        }
    }

    fn fail_at(&mut self, node: &Node, error: Error) {
        self.failover.leave(&self.core, &node.address, &error);
        self.trouble_since.get_or_insert_with(|| self.core.platform.now());
        let after = self.failover.pause(&self.core.platform, &error);
        self.pause = Some(after);
        self.core.events.emit(ClientEvent::Retrying { why: error, after });
    }

    /// Opens a connection if there is none.
    async fn connect(&mut self, patience: Option<Duration>) -> Result<(), Error> {
        while self.connection.is_none() {
            if let Some(pause) = self.pause {
                self.check_patience(patience)?;
                self.core.platform.sleep(pause).await;
                self.pause = None;
            }
            let target = self.options.pin.clone().map_or_else(|| self.core.target(Target::Any), Target::Only);
            let node = self.core.node(&target).await?;
            match self.open(&node).await {
                Ok(connection) => self.use_connection(connection),
                Err((generation, error)) => {
                    if self.failover.signs_in_anew(&self.core, generation, &error).await
                        || self.drop_deleted_starts(&error).await?
                    {
                        continue;
                    }
                    if !error.is_transient() {
                        return Err(error);
                    }
                    self.fail_at(&node, error);
                }
            }
        }
        Ok(())
    }

    fn check_patience(&self, patience: Option<Duration>) -> Result<(), Error> {
        let (Some(patience), Some(since)) = (patience, self.trouble_since) else { return Ok(()) };
        match self.failover.why() {
            Some(error) if self.core.platform.now() >= since + patience => Err(error.clone()),
            _ => Ok(()),
        }
    }

    async fn open(&self, node: &Node) -> Result<Connection, (u64, Error)> {
        let authorization = self.core.authorization(node).await.map_err(|error| (0, error))?;
        let generation = authorization.generation;
        let seat = self.core.nodes().seat(&self.core.platform, node);
        let watch = seat.link.watch();
        let rpc = Rpc::new(&watch, authorization);
        let mut request = self.track.request(&self.filter, self.options.until_end);
        request.entries_max = self.demand.as_ref().map_or(0, Demand::entries_max);
        let request = rpc.request(request);
        let mut client = MessageServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
        let opening: CallFuture<_> = Box::pin(async move { client.subscribe(request).await });
        match watch.until_silent(&self.core.platform, self.core.silence_limit(&node.link), opening).await {
            Some(Ok(answer)) => {
                let reports_progress = answer.metadata().contains_key(progress::HEADER);
                let stream = answer.into_inner();
                Ok(Connection { stream, node: node.clone(), watch, reports_progress, _seat: seat, generation })
            }
            Some(Err(status)) => Err((generation, status.into())),
            None => {
                self.core.note_silence(&node.address);
                Err((generation, Error::unreachable(&node.address, &"no answer to the subscription")))
            }
        }
    }

    fn use_connection(&mut self, connection: Connection) {
        self.failover.arrive(&self.core, &connection.node.address);
        self.track.change_node();
        self.connection = Some(connection);
    }
}
