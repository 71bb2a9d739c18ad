//! Subscriptions without decryption: the stored messages from a start on, then live ones, without a gap or a duplicate
//! in any room, even if a node dies.
//!
//! After a broken connection, the client tells the next node the next sequence of each room that it has read.
//! `track.rs` checks each entry against that sequence, so a node cannot skip one unnoticed. The client also passes on
//! the subscription's origin, from which the node starts a room that the user has got meanwhile as the first node would
//! have. A room has a gap only where a node announces that the user was without the right to read it.
//!
//! Messages of ephemeral rooms are delivered live or never, and reach the subscriber reliably only after
//! [`Item::CaughtUp`]. A change of node may miss some, but delivers none twice (`seen.rs`).
//!
//! **Restores.** The next node is also told the cluster's history in which the positions were read, and the time
//! of each room's last entry. If a restore or a rollback of all disks has lost entries that were delivered, the
//! subscription returns an error with the [cut](Error::cut), and goes on from there.
//!
//! **Until the end.** Before subscribing, the client asks the cluster for the head of each room. The subscription ends
//! when a node has delivered everything that it knows *and* each room has reached that head, so neither a lagging node
//! nor a failover makes it end early. Messages that were stored meanwhile may be delivered too.
//!
//! `entry.rs` decodes the entries, `last.rs` starts at each room's last messages, and `relocation.rs` moves requesters
//! and repliers to the node of their room.

mod entry;
mod last;
mod relocation;
mod seen;
mod track;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tonic::Streaming;
use unibus_macros::compiled_once;
use unibus_proto::id::{NodeId, RoomId};
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::position::{DatedHistory, Sequence};
use unibus_proto::request::Selector;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::message_service_client::MessageServiceClient;
use unibus_proto::v1::subscribe_response::Item as WireItem;
use unibus_proto::v1::{SubscribeRequest, SubscribeResponse, start_from};
use unibus_proto::{progress, v1};

pub(crate) use entry::{delivery_to_item, malformed_error, messages};

use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::failover::Failover;
use crate::transport::link::{CallWatchdog, run_until_deadline};
use crate::transport::nodes::{Node, RequestNode, StreamPermit, Target};
use crate::{Client, ClientEvent, Error, ErrorCode, Item, Position};
use relocation::Relocation;
use track::{ItemQueue, PositionTracker};

/// Number of connections in a row that deliver a gap before the subscription fails. It exceeds the number of nodes (at
/// most five), so the gap is then not the fault of one node.
const GAPS_IN_A_ROW_MAX: u32 = 6;

/// Where a subscription, a read or a consumer begins in a room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// After the newest entry, so that only entries that are stored from now on are delivered.
    #[default]
    Latest,
    /// At the lowest sequence that can still be read.
    Earliest,
    /// At this sequence, inclusive.
    Sequence(Sequence),
    /// At the first entry that was stored at or after this time, in milliseconds since the Unix epoch by the cluster's
    /// clock.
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

/// The options of a subscription other than its filter and its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct SubscribeOptions {
    /// If true, the subscription ends once it has delivered everything that each room held at the moment of
    /// subscribing.
    pub until_end: bool,
    /// The name or address of the only node to use. If set, the subscription does not fail over to another node.
    pub pin: Option<String>,
    /// The next sequence in rooms that were read before, from [`Subscription::positions`].
    pub resume: BTreeMap<RoomId, Sequence>,
    /// How long the subscription may be without a working node before it fails; `None` means no limit. The client's own
    /// timeout always applies to the first connection.
    pub patience: Option<Duration>,
}

struct Connection {
    stream: Streaming<SubscribeResponse>,
    node: Node,
    watch: CallWatchdog,
    reports_progress: bool,
    _stream_permit: StreamPermit,
    generation: u64,
}

/// A running subscription. It makes progress while [`Subscription::next`] is awaited; dropping that future loses
/// nothing.
#[doc(hidden)]
pub struct Subscription {
    core: Arc<Core>,
    client: Client,
    filter: SubjectFilter,
    options: SubscribeOptions,
    track: PositionTracker,
    /// The last sequence of each room that must be delivered before the subscription ends. Empty without `until_end`.
    end_sequences: BTreeMap<RoomId, u64>,
    queue: ItemQueue,
    connection: Option<Connection>,
    /// Tells the publisher of a requester or replier which node serves this subscription; `None` for other subscribers.
    request_node: Option<Arc<RequestNode>>,
    relocation: Relocation,
    /// True once a subscription with `until_end` has received everything up to its end.
    is_complete: bool,
    /// True once an error has ended the subscription.
    failed: bool,
    failover: Failover,
    /// The pause before the next connection.
    pause: Option<Duration>,
    failing_since: Option<Duration>,
    gaps_in_a_row: u32,
}

#[compiled_once]
impl Client {
    /// Subscribes to the rooms that `filter` selects and the caller may read, including those created later.
    #[doc(hidden)]
    pub async fn subscribe(
        &self,
        filter: &SubjectFilter,
        start: Start,
        options: SubscribeOptions,
    ) -> Result<Subscription, Error> {
        self.subscribe_after(filter, start, options, None).await
    }

    /// Like [`subscribe`](Self::subscribe). With a position, `filter` must be the subject of that position's room.
    pub(crate) async fn subscribe_after(
        &self,
        filter: &SubjectFilter,
        start: Start,
        options: SubscribeOptions,
        after: Option<Position>,
    ) -> Result<Subscription, Error> {
        let mut track = PositionTracker::new(start, &options.resume);
        if let Some(position) = after {
            track.continue_after(position, filter.as_str());
        }
        self.open_subscription(filter, track, options).await
    }

    /// Subscribes to a room's new request-reply messages. The node delivers only those meant for the requester or
    /// replier that `selector` names. The subscription moves to the node that it is advised to use, and keeps
    /// `request_node` up to date.
    pub(crate) async fn subscribe_as(
        &self,
        room: &SubjectFilter,
        selector: Selector,
        request_node: Arc<RequestNode>,
    ) -> Result<Subscription, Error> {
        let options = SubscribeOptions::default();
        let mut track = PositionTracker::new(Start::Latest, &options.resume);
        track.selector = Some(selector);
        let mut subscription = self.open_subscription(room, track, options).await?;
        subscription.request_node = Some(request_node);
        Ok(subscription)
    }

    async fn open_subscription(
        &self,
        filter: &SubjectFilter,
        track: PositionTracker,
        options: SubscribeOptions,
    ) -> Result<Subscription, Error> {
        let rooms = if options.until_end { self.readable_rooms(filter).await? } else { BTreeMap::new() };
        let end_sequences = rooms.into_iter().map(|(id, room)| (id, room.head)).collect();
        let starts_at_latest = track.starts_at_latest();
        let mut subscription = Subscription {
            core: self.core.clone(),
            client: self.clone(),
            filter: filter.clone(),
            track,
            options,
            end_sequences,
            queue: ItemQueue::new(),
            connection: None,
            request_node: None,
            relocation: Relocation::Idle,
            is_complete: false,
            failed: false,
            failover: Failover::default(),
            pause: None,
            failing_since: None,
            gaps_in_a_row: 0,
        };
        let patience = Some(self.core.config.patience);
        subscription.ensure_connected(patience).await?;
        // Only the node's first response tells the position of "latest": without it, a break would move the start.
        while starts_at_latest && !subscription.track.is_caught_up() {
            subscription.receive_next_response(patience).await?;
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

#[compiled_once]
impl Subscription {
    /// Waits for the next item. Returns `None` after the end, and after any error other than a [cut](Error::cut).
    pub async fn next(&mut self) -> Option<Result<Item, Error>> {
        loop {
            if let Some(item) = self.received() {
                return Some(item);
            }
            if self.is_complete || self.failed {
                return None;
            }
            let patience = self.options.patience;
            // A node that never catches up must not make a subscription with an end run for ever.
            let patience = patience.or_else(|| self.options.until_end.then_some(self.core.config.patience));
            if let Err(error) = self.receive_next_response(patience).await {
                self.failed = true;
                return Some(Err(error));
            }
        }
    }

    /// Returns the next item that has already arrived, without waiting. A reader of many items needs to await `next`
    /// only when this returns `None`.
    pub fn received(&mut self) -> Option<Result<Item, Error>> {
        if self.failed {
            return None;
        }
        let item = self.track.take(&mut self.queue)?;
        self.failed = item.as_ref().is_err_and(|error| error.cut().is_none());
        Some(item)
    }

    /// Returns the next sequence of each room, after the items that [`Subscription::next`] has returned. Pass the
    /// result to [`SubscribeOptions::resume`] in order to continue there.
    pub fn positions(&self) -> BTreeMap<RoomId, Sequence> {
        self.track.positions(&self.queue)
    }

    /// Returns the cluster's *history* in which the [positions](Self::positions) were read: a number that changes with
    /// each restore, or `None` until a node has responded. Save it with the positions, and pass it to
    /// [`Client::find_cut`](crate::Client::find_cut) before you resume.
    pub fn history(&self) -> Option<u64> {
        self.track.history.filter(|history| DatedHistory::from_number(*history).is_none())
    }

    /// The address of the node that serves the subscription; `None` between connections.
    pub fn node(&self) -> Option<&str> {
        self.connection.as_ref().map(|connection| &*connection.node.address)
    }

    /// Returns a handle with which another task can observe the progress of the current stream.
    pub(crate) fn watch(&self) -> Option<CallWatchdog> {
        self.connection.as_ref().map(|connection| connection.watch.clone())
    }

    async fn receive_next_response(&mut self, patience: Option<Duration>) -> Result<(), Error> {
        self.ensure_connected(patience).await?;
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
        let heard = tokio::select! {
            biased;
            step = self.relocation.next(&self.core.platform) => return self.continue_move(step),
            heard = run_until_deadline(&self.core.platform, ends, stream.message()) => heard,
        };
        match heard {
            Some(Ok(Some(response))) => self.handle_response(response),
            Some(Ok(None)) => self.handle_stream_end().await,
            Some(Err(status)) => self.handle_stream_error(status.into()).await,
            None => {
                self.core.note_silence(&node.address);
                self.handle_stream_error(Error::new(
                    ErrorCode::Unreachable,
                    "subscription: the node has stopped responding",
                ))
                .await
            }
        }
    }

    fn handle_response(&mut self, response: SubscribeResponse) -> Result<(), Error> {
        let accepted = match response.item {
            Some(WireItem::Batch(batch)) => {
                let checked = self.track.check_room(&self.filter, &batch);
                checked.and_then(|()| self.track.accept(batch, &mut self.queue))
            }
            Some(WireItem::Ephemeral(batch)) => {
                let checked = self.track.check_room(&self.filter, &batch);
                checked.and_then(|()| self.track.accept_ephemeral(batch, &mut self.queue))
            }
            Some(WireItem::CaughtUp(caught_up)) => self.track.note_caught_up(caught_up, &mut self.queue),
            Some(WireItem::Heartbeat(heartbeat)) => self.handle_heartbeat(heartbeat),
            None => Ok(()),
        };
        self.track.note_response();
        match accepted {
            Ok(()) => {
                self.note_progress();
                Ok(())
            }
            Err(error) if self.should_retry_after_gap(&error) => {
                self.drop_connection(error);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn handle_heartbeat(&mut self, heartbeat: v1::Heartbeat) -> Result<(), Error> {
        if let Some(restore) = heartbeat.restore
            && self.track.accept_restore(restore, &mut self.queue)?
        {
            // The heads of the earlier history may never be reached.
            self.end_sequences.clear();
        }
        if let Some(opening) = heartbeat.opening {
            self.track.accept_opening(opening)?;
        }
        if heartbeat.request_node != 0 {
            self.begin_move(NodeId(heartbeat.request_node));
        }
        self.track.accept_interruptions(&heartbeat.interrupted_room_ids)
    }

    /// Returns whether `error` reports lost or omitted entries that another node should be asked for. If so, it counts
    /// the gap and avoids the current node.
    fn should_retry_after_gap(&mut self, error: &Error) -> bool {
        let is_doubted = error.code == ErrorCode::Corrupt && self.gaps_in_a_row + 1 < GAPS_IN_A_ROW_MAX;
        if is_doubted {
            self.gaps_in_a_row += 1;
            self.avoid_current_node();
        }
        is_doubted
    }

    fn note_progress(&mut self) {
        self.failover.reset();
        if !self.queue.is_empty() {
            (self.failing_since, self.gaps_in_a_row) = (None, 0);
        }
        if let Some(connection) = &self.connection {
            let mut nodes = self.core.nodes();
            nodes.note_success(&connection.node.address);
            if let Some(request_node) = &self.request_node {
                request_node.set(nodes.id_of(&connection.node.address));
            }
        }
    }

    /// Handles a stream that the node has closed without an error.
    async fn handle_stream_end(&mut self) -> Result<(), Error> {
        if !self.options.until_end {
            self.drop_connection(Error::new(ErrorCode::Draining, "subscription: the node has closed the stream"));
            return Ok(());
        }
        if !self.track.has_reached(&self.end_sequences) {
            // A room that can no longer be read has no end to wait for.
            let readable = self.client.readable_rooms(&self.filter).await?;
            self.end_sequences.retain(|room, _| readable.contains_key(room));
        }
        if self.track.has_reached(&self.end_sequences) {
            self.is_complete = true;
            self.connection = None;
        } else {
            self.drop_connection(Error::new(
                ErrorCode::Overloaded,
                "subscription: the node does not have a room's newest messages yet",
            ));
        }
        Ok(())
    }

    /// Handles a broken stream: continues at the next node, unless the error is final.
    async fn handle_stream_error(&mut self, error: Error) -> Result<(), Error> {
        if let Some(connection) = &self.connection
            && self.failover.should_sign_in_again(&self.core, connection.generation, &error).await
        {
            self.connection = None;
            return Ok(());
        }
        if self.drop_deleted_starts(&error).await? {
            return Ok(());
        }
        if !error.is_transient() && !self.should_retry_after_gap(&error) {
            return Err(error);
        }
        self.drop_connection(error);
        Ok(())
    }

    /// Handles `OUT_OF_RANGE` from a node that does not move tentative positions itself: a room whose position was
    /// deleted by retention begins at its earliest entry instead. Returns whether any start has changed, so that
    /// connecting again can succeed.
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

    /// Marks the current node as failed, so that the client prefers other nodes for a while.
    fn avoid_current_node(&self) {
        if let Some(node) = self.node() {
            self.core.nodes().note_failure(node, self.core.platform.now());
        }
    }

    fn drop_connection(&mut self, error: Error) {
        if let Some(connection) = self.connection.take() {
            self.handle_node_failure(&connection.node, error);
        }
    }

    fn handle_node_failure(&mut self, node: &Node, error: Error) {
        if let Some(request_node) = &self.request_node {
            request_node.set(None);
        }
        self.failover.note_node_failed(&self.core, &node.address, &error);
        self.failing_since.get_or_insert_with(|| self.core.platform.now());
        let after = self.failover.pause(&self.core.platform, &error);
        self.pause = Some(after);
        self.core.events.emit(ClientEvent::Retrying { why: error, after });
    }

    /// Opens a connection if there is none.
    async fn ensure_connected(&mut self, patience: Option<Duration>) -> Result<(), Error> {
        while self.connection.is_none() {
            if let Some(pause) = self.pause {
                self.check_timeout(patience)?;
                self.core.platform.sleep(pause).await;
                self.pause = None;
            }
            let target = self.options.pin.clone().map_or_else(|| self.core.target(Target::Any), Target::Only);
            let node = self.core.node(&target).await?;
            let request = self.track.request(&self.filter, self.options.until_end);
            match open_connection(&self.core, &node, request).await {
                Ok(connection) => self.use_connection(connection),
                Err((generation, error)) => {
                    if self.failover.should_sign_in_again(&self.core, generation, &error).await
                        || self.drop_deleted_starts(&error).await?
                    {
                        continue;
                    }
                    if !error.is_transient() {
                        return Err(error);
                    }
                    self.handle_node_failure(&node, error);
                }
            }
        }
        Ok(())
    }

    fn check_timeout(&self, patience: Option<Duration>) -> Result<(), Error> {
        let (Some(patience), Some(since)) = (patience, self.failing_since) else { return Ok(()) };
        match self.failover.last_error() {
            Some(error) if self.core.platform.now() >= since + patience => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn use_connection(&mut self, connection: Connection) {
        self.failover.note_node_used(&self.core, &connection.node.address);
        self.end_move();
        self.track.note_node_change();
        self.connection = Some(connection);
    }
}

/// Opens a subscription's stream at a node. An error comes with the number of the sign-in whose token was used.
async fn open_connection(core: &Core, node: &Node, request: SubscribeRequest) -> Result<Connection, (u64, Error)> {
    let is_move = request.is_move;
    let authorization = core.authorization(node).await.map_err(|error| (0, error))?;
    let generation = authorization.generation;
    let seat = core.nodes().reserve_stream(&core.platform, node);
    let watch = seat.link.watch();
    let rpc = Rpc::new(&watch, authorization);
    let request = rpc.request(request);
    let mut client = MessageServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
    let opening: CallFuture<_> = Box::pin(async move { client.subscribe(request).await });
    match watch.until_silent(&core.platform, core.silence_limit(&node.link), opening).await {
        Some(Ok(answer)) => {
            let reports_progress = answer.metadata().contains_key(progress::HEADER);
            let stream = answer.into_inner();
            Ok(Connection { stream, node: node.clone(), watch, reports_progress, _stream_permit: seat, generation })
        }
        Some(Err(status)) => Err((generation, status.into())),
        None => {
            // A subscription that only tries to move has a working node, so this is no sign of an outage.
            if !is_move {
                core.note_silence(&node.address);
            }
            Err((generation, Error::unreachable(&node.address, &"no answer to the subscription")))
        }
    }
}
