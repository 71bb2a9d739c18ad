//! Subscriptions that deliver decrypted messages.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::limits::CONTENT_BYTES_DEFAULT;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;

use crate::bus::{Unibus, invalid_error, parse_subject, single_room_filter};
use crate::e2e::{Opener, Refusal};
use crate::{Error, Item, Position, Received, Start, SubscribeOptions, Subscription};

#[compiled_once]
impl Unibus {
    /// Subscribes to the rooms that a filter selects, including those created later. Await the result to begin.
    /// Without a `from_...` call the subscription begins with the next message that is published.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut messages = bus.subscribe("team.>").from_earliest().await?;
    /// while let Some(message) = messages.next().await {
    ///     println!("{:?}", message?.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn subscribe(&self, filter: &str) -> Subscribe {
        Subscribe {
            bus: self.clone(),
            filter: filter.into(),
            start: Start::Latest,
            last_count: None,
            after: None,
            content_max: CONTENT_BYTES_DEFAULT,
            options: SubscribeOptions::default(),
        }
    }

    /// Stays subscribed to a room until the subscription ends, so that publishers see that somebody listens. Messages
    /// are discarded without being decrypted, so other programs of this device can still read them.
    ///
    /// Cancel safe: dropping the future ends the subscription.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// bus.stay_subscribed("agent.scout.live").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn stay_subscribed(&self, room: &str) -> Result<(), Error> {
        let filter = single_room_filter(&parse_subject(room)?);
        let mut subscription = self.client.subscribe(&filter, Start::Latest, SubscribeOptions::default()).await?;
        while let Some(item) = subscription.next().await {
            match item {
                Err(error) if error.cut().is_none() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

/// A subscription that has not begun yet.
///
/// Awaiting it is cancel safe.
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
/// let stored = bus.subscribe("team.>").from_earliest().until_end().await?;
/// let recent = bus.subscribe("team.>").from_last(10).await?;
/// let resumed = bus.subscribe("team.chat").from_sequence(42).await?;
/// let live = bus.subscribe("team.chat").await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "it begins when it is awaited"]
pub struct Subscribe {
    bus: Unibus,
    filter: String,
    start: Start,
    /// If set, the subscription begins with this many of each room's newest messages, and `start` is ignored.
    last_count: Option<u64>,
    after: Option<Position>,
    content_max: u64,
    options: SubscribeOptions,
}

impl Subscribe {
    /// Begins with the oldest message that each room still has.
    ///
    /// See the example of [`Subscribe`].
    pub fn from_earliest(self) -> Self {
        self.start(Start::Earliest)
    }

    /// Begins with this sequence in each room.
    ///
    /// See the example of [`Subscribe`].
    pub fn from_sequence(self, sequence: u64) -> Self {
        self.start(Start::Sequence(Sequence(sequence)))
    }

    /// Begins with the last `count` messages of each room, or with those of them that retention still keeps.
    ///
    /// See the example of [`Subscribe`].
    pub fn from_last(self, count: u64) -> Self {
        Self { last_count: Some(count), ..self }
    }

    /// Begins at this position in each room.
    ///
    /// See the example of [`Subscribe`].
    #[doc(hidden)]
    pub fn start(self, start: Start) -> Self {
        Self { start, last_count: None, ..self }
    }

    /// Begins after the message at a [saved position](Messages::last_position), and overrides any other start. If a
    /// restore or a rollback has lost that message, the first item is an error with the [cut](Error::cut), and the
    /// subscription continues from there.
    ///
    /// The filter must be the subject of the position's room. The error is `INVALID` for a wildcard, and `ROOM_CLOSED` if
    /// the subject stands for another room.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, saved: String) -> Result<(), unibus_client::Error> {
    /// let messages = bus.subscribe("team.chat").after(saved.parse()?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn after(self, position: Position) -> Self {
        Self { after: Some(position), ..self }
    }

    /// Like [`after`](Self::after), but begins with the entry at the position, such as [`Page::end`](crate::Page::end).
    ///
    /// See the example of [`after`](Self::after).
    pub fn from_position(self, position: Position) -> Self {
        self.after(position.previous())
    }

    /// Replaces all options, such as the node to use, the positions to resume from, and the timeout.
    ///
    /// See the example of [`Subscribe`].
    #[doc(hidden)]
    pub fn options(self, options: SubscribeOptions) -> Self {
        Self { options, ..self }
    }

    /// Ends when the newest message that each room had at the moment of subscribing has been delivered.
    ///
    /// See the example of [`Subscribe`].
    pub fn until_end(mut self) -> Self {
        self.options.until_end = true;
        self
    }

    /// Sets the size in bytes up to which a message that is a file has the file's content as its body. The default is
    /// 25 MiB. If a file is larger or its download fails, the subscription yields an error in its place, and goes on.
    ///
    /// With 0, no file is loaded, and the program downloads files with [`Unibus::file_of`].
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// let messages = bus.subscribe("team.videos").content_max(0).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn content_max(self, bytes: u64) -> Self {
        Self { content_max: bytes, ..self }
    }

    async fn open(self) -> Result<Messages, Error> {
        let filter: SubjectFilter =
            self.filter.parse().map_err(|why| invalid_error(&format!("filter {:?}", self.filter), why))?;
        if let Some(position) = self.after {
            self.require_room_of_position(&filter, position).await?;
        }
        let opener = Opener::new(self.bus.keys());
        opener.expect(&filter).await?;
        let client = &self.bus.client;
        let subscription = match self.last_count.filter(|_| self.after.is_none()) {
            Some(count) => client.subscribe_from_last(&filter, count, self.options).await?,
            None => {
                // If a restore loses the room of the position, its successor is read from the beginning.
                let start = if self.after.is_some() { Start::Earliest } else { self.start };
                client.subscribe_after(&filter, start, self.options, self.after).await?
            }
        };
        Ok(Messages::new(subscription, opener, self.bus.clone(), self.content_max))
    }

    /// Fails unless the filter is the subject of the position's room.
    async fn require_room_of_position(&self, filter: &SubjectFilter, position: Position) -> Result<(), Error> {
        let step = format!("subscribe to {filter} after a position");
        let why = "a position belongs to one room; subscribe to that room, or use a consumer for many rooms";
        let subject = filter.as_subject().ok_or_else(|| invalid_error(&step, why))?;
        position.check_room(&self.bus.client.room(subject).await?)
    }
}

impl IntoFuture for Subscribe {
    type Output = Result<Messages, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.open().boxed()
    }
}

/// Maximum number of received items that wait to be decrypted together.
const BATCH_ITEMS_MAX: usize = 512;
/// Total size of message bodies in bytes after which no more items are received for one batch.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The result of a subscription's step that decrypts a batch of messages or saves which messages were seen. It also
/// hands back the decryptor (`Opener`) that the step has borrowed.
struct DecryptStepResult {
    opener: Opener,
    opened: Vec<(Item, Option<Refusal>)>,
    /// Items that are not decrypted yet, because of an error or the size of the batch. A later step takes them.
    undecrypted: Vec<Item>,
    failure: Option<Error>,
}

/// A future that waits for the next item. It owns the subscription meanwhile, and returns it with the item.
type ReceiveFuture = BoxFuture<'static, (Box<Subscription>, Option<Result<Item, Error>>)>;

/// A message whose file is being loaded.
struct LoadingFile {
    message: BoxFuture<'static, Result<Received, Error>>,
    position: Option<Position>,
}

/// What a caller of `poll_opened` must do next: return an item, or wait for more.
#[allow(clippy::large_enum_variant, reason = "items are the common case")]
enum NextAction {
    Return(Option<Result<(Item, Option<Refusal>), Error>>),
    /// Wait until the subscription delivers another item.
    Receive,
}

/// A running subscription. When its node dies it continues at another one, without a gap or a duplicate.
///
/// It is also a [`Stream`] with the items of [`next`](Self::next).
pub struct Messages {
    bus: Unibus,
    content_max: u64,
    /// The download of the file that is returned next. It is kept here in case the caller drops its future.
    loading: Option<LoadingFile>,
    /// The underlying subscription; `None` while the future in `waiting` owns it.
    subscription: Option<Box<Subscription>>,
    /// The pending wait for an item when this is polled as a [`Stream`]. It keeps its timers and its connection attempt
    /// from one poll to the next.
    waiting: Option<ReceiveFuture>,
    /// Decrypts the messages; `None` while the future in `step` owns it.
    opener: Option<Opener>,
    /// The running step, which decrypts items or saves which messages were seen. It must run to its end, so it is kept
    /// here in case the caller drops its future.
    step: Option<BoxFuture<'static, DecryptStepResult>>,
    /// Received items that are not decrypted yet.
    received: Vec<Item>,
    opened: VecDeque<(Item, Option<Refusal>)>,
    /// An error that is returned after the items in `opened`.
    failure: Option<Error>,
    /// The error that reports that a restore of the cluster has lost messages. It is returned after the items in
    /// `received`.
    cut: Option<Error>,
    has_ended: bool,
    /// Identifies the last restore of the cluster before the buffered items were read; 0 if there was none. The
    /// subscription may already know a later restore, whose error waits behind those items.
    history_of_buffered_items: u64,
    last_position: Option<Position>,
}

#[compiled_once]
impl Messages {
    fn new(subscription: Subscription, opener: Opener, bus: Unibus, content_max: u64) -> Self {
        Self {
            bus,
            content_max,
            loading: None,
            subscription: Some(Box::new(subscription)),
            waiting: None,
            opener: Some(opener),
            step: None,
            received: Vec::new(),
            opened: VecDeque::new(),
            failure: None,
            cut: None,
            has_ended: false,
            history_of_buffered_items: 0,
            last_position: None,
        }
    }

    /// Returns the next message, or `None` at the end of a subscription with [`until_end`](Subscribe::until_end). A
    /// message that cannot be decrypted is an error with a [refusal](Error::refusal), and the next call continues after
    /// it. The same holds for a file that [cannot be loaded](Subscribe::content_max), and for an error with a
    /// [cut](Error::cut), which says that a restore of the cluster has lost messages.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(message) = messages.next().await {
    ///     println!("{:?}", message?.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Option<Result<Received, Error>> {
        loop {
            if let Some(loaded) = poll_fn(|context| self.poll_loading(context)).await {
                return Some(loaded);
            }
            let position_before = self.last_position;
            let item = self.next_item().await?;
            if let Some(message) = self.item_to_message_result(item, position_before) {
                return Some(message);
            }
        }
    }

    /// Converts an item of the subscription into what [`next`](Self::next) returns: a decrypted message or an error.
    /// Returns `None` for other items, such as a change of members, and for a file, which it begins to load.
    fn item_to_message_result(
        &mut self,
        item: Result<(Item, Option<Refusal>), Error>,
        position_before: Option<Position>,
    ) -> Option<Result<Received, Error>> {
        match item {
            Ok((Item::Message(mut message), None)) if message.needs_loading(self.content_max) => {
                let bus = self.bus.clone();
                let content_max = self.content_max;
                let message = async move { bus.load_file(&mut message, content_max).await.map(|()| message) }.boxed();
                // A position that the program saves meanwhile must not pass the file.
                let position = std::mem::replace(&mut self.last_position, position_before);
                self.loading = Some(LoadingFile { message, position });
                None
            }
            Ok((Item::Message(message), None)) => Some(Ok(message)),
            Ok((Item::Message(message), Some(refusal))) => Some(Err(self.unreadable(&message, refusal))),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// Finishes the download of a file, and returns its message. Returns `None` if no file is being loaded.
    fn poll_loading(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Received, Error>>> {
        let Some(loading) = &mut self.loading else { return Poll::Ready(None) };
        let loaded = ready!(loading.message.poll_unpin(context));
        self.last_position = loading.position;
        self.loading = None;
        Poll::Ready(Some(loaded))
    }

    /// Builds the error that [`next`](Self::next) returns for a message of this subscription that cannot be decrypted.
    /// It names the remedy if the room's creator lacks a certificate.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) {
    /// if let Some(Ok((unibus_client::Item::Message(message), Some(refusal)))) = messages.next_item().await {
    ///     eprintln!("{}", messages.unreadable(&message, refusal));
    /// }
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn unreadable(&self, message: &Received, refusal: Refusal) -> Error {
        let mut error = Error::unreadable(message, refusal);
        if let Some(cause) = self.opener.as_ref().and_then(|opener| opener.uncertified(message.room_id)) {
            error.message = format!("{cause}. Until then, {}", error.message);
            error = error.because(crate::Reason::NotCertified);
        }
        error
    }

    /// Returns the next item, which may also be a change of members or the end of the stored messages. A message that
    /// cannot be decrypted comes with the reason and an empty body. Files are not loaded.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some((item, refusal)) = messages.next_item().await.transpose()? {
    ///     println!("{item:?} {refusal:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn next_item(&mut self) -> Option<Result<(Item, Option<Refusal>), Error>> {
        loop {
            if let NextAction::Return(item) = poll_fn(|context| self.poll_opened(context)).await {
                return item;
            }
            // This wait only borrows the subscription, so it ends with a cancelled call and cannot hold up a sign-in
            // that other calls share.
            match &mut self.subscription {
                Some(subscription) => {
                    let received = subscription.next().await;
                    self.buffer_result(received);
                }
                None => poll_fn(|context| self.poll_received(context)).await,
            }
        }
    }

    /// Returns whether an item has already arrived. A program that buffers its output writes it out before it waits
    /// for more.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages, mut output: impl std::io::Write)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// if !messages.has_more() {
    ///     output.flush()?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn has_more(&mut self) -> bool {
        if self.opened.is_empty() {
            self.buffer_arrived_items();
        }
        !(self.opened.is_empty() && self.received.is_empty())
    }

    /// Returns whether a cancelled call has left decryption unfinished, so that no [position](Self::position) is known.
    #[doc(hidden)]
    pub fn is_decrypting(&self) -> bool {
        self.step.is_some()
    }

    /// Returns the sequence from which to continue reading a stored room after the items that were returned. Returns
    /// `None` if that is unknown: before the room was first seen, and after a cancelled call.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(message) = messages.next().await.transpose()? {
    ///     println!("continue at {:?}", messages.position(message.room_id));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn position(&self, room: RoomId) -> Option<Sequence> {
        let subscription = self.subscription.as_ref().filter(|_| self.step.is_none() && self.loading.is_none())?;
        let mut unreturned = self.opened.iter().map(|(item, _)| item).chain(&self.received);
        let first = unreturned.find_map(|item| match item {
            Item::Message(message) if message.room_id == room && !message.ephemeral => Some(message.sequence),
            Item::Roster(change) if change.room_id == room => Some(change.sequence),
            _ => None,
        });
        first.or_else(|| subscription.positions().get(&room).copied())
    }

    /// Returns the position of the message that was returned last, for [`Subscribe::after`]. Returns `None` before the
    /// first message, and after one of a room that stores nothing.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) -> Result<(), Box<dyn std::error::Error>> {
    /// let message = messages.next().await.transpose()?;
    /// if let Some(position) = messages.last_position() {
    ///     std::fs::write("position", position.to_string())?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn last_position(&self) -> Option<Position> {
        self.last_position
    }

    /// Returns the number that identifies the cluster's last restore before the [position](Self::position) was read;
    /// see [`Subscription::history`].
    #[doc(hidden)]
    pub fn history(&self) -> Option<u64> {
        self.subscription.as_ref()?.history()
    }

    /// Persists the replay protection for ephemeral rooms, by saving which of their messages this device has seen. Call
    /// it before the program ends, unless the subscription was read to its end.
    ///
    /// Not cancel safe: a cancelled call may not have saved which messages were seen.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) -> Result<(), Box<dyn std::error::Error>> {
    /// let first = messages.next().await;
    /// messages.finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn finish(mut self) -> Result<(), Error> {
        poll_fn(|context| self.poll_step(context)).await;
        match self.opener {
            Some(mut opener) => opener.finish().await,
            None => Ok(()),
        }
    }

    /// Decrypts the items that have arrived, until there is one to return or the caller must wait for more.
    fn poll_opened(&mut self, context: &mut Context<'_>) -> Poll<NextAction> {
        loop {
            ready!(self.poll_step(context));
            if let Some(opened) = self.opened.pop_front() {
                if let (Item::Message(message), _) = &opened {
                    let core = &self.bus.client.core;
                    core.vitals.received.add(1);
                    let position = Position::of(message, self.history_of_buffered_items);
                    self.last_position = (!message.ephemeral).then_some(position);
                }
                return Poll::Ready(NextAction::Return(Some(Ok(opened))));
            }
            if let Some(error) = self.failure.take() {
                return Poll::Ready(NextAction::Return(Some(Err(error))));
            }
            self.buffer_arrived_items();
            if !self.received.is_empty() {
                self.start_decrypting();
            } else if let Some(cut) = self.cut.take() {
                if let Some(opener) = &mut self.opener {
                    opener.note_cut();
                }
                return Poll::Ready(NextAction::Return(Some(Err(cut))));
            } else if self.failure.is_none() {
                // Messages that arrived together are saved as seen with one write.
                if self.opener.as_ref().is_some_and(Opener::has_opened) {
                    self.start_saving_seen_messages();
                } else {
                    return Poll::Ready(if self.has_ended { NextAction::Return(None) } else { NextAction::Receive });
                }
            }
        }
    }

    /// Waits for one item of the subscription.
    fn poll_received(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(mut subscription) = self.subscription.take() {
            self.waiting = Some(Box::pin(async move {
                let received = subscription.next().await;
                (subscription, received)
            }));
        }
        if let Some(waiting) = &mut self.waiting {
            let (subscription, received) = ready!(waiting.poll_unpin(context));
            self.waiting = None;
            self.subscription = Some(subscription);
            self.buffer_result(received);
        }
        Poll::Ready(())
    }

    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(step) = &mut self.step {
            let DecryptStepResult { opener, opened, undecrypted, failure } = ready!(step.poll_unpin(context));
            self.step = None;
            self.opener = Some(opener);
            self.opened.extend(opened);
            self.received.splice(..0, undecrypted);
            self.failure = self.failure.take().or(failure);
        }
        Poll::Ready(())
    }

    /// Moves the items that have already arrived into `received`, up to the limits of a batch.
    fn buffer_arrived_items(&mut self) {
        let size = |item: &Item| if let Item::Message(message) = item { message.body.len() } else { 0 };
        let mut bytes: usize = self.received.iter().map(size).sum();
        while self.received.len() < BATCH_ITEMS_MAX
            && bytes < BATCH_BYTES_MAX
            && self.failure.is_none()
            && self.cut.is_none()
            && !self.has_ended
        {
            let Some(subscription) = &mut self.subscription else { return };
            let Some(received) = subscription.next().now_or_never() else { return };
            self.buffer_result(received);
            bytes += self.received.last().map_or(0, size);
        }
    }

    fn buffer_result(&mut self, received: Option<Result<Item, Error>>) {
        match received {
            Some(Ok(item)) => {
                self.history_of_buffered_items = self.history().unwrap_or_default();
                self.received.push(item);
            }
            Some(Err(error)) if error.cut().is_some() => self.cut = Some(error),
            Some(Err(error)) => self.failure = Some(error),
            None => self.has_ended = true,
        }
    }

    fn start_decrypting(&mut self) {
        let Some(mut opener) = self.opener.take() else { return };
        let items = std::mem::take(&mut self.received);
        let step = async move {
            let count = opener.open_first(&items, BATCH_ITEMS_MAX / 2).await;
            let mut opened = Vec::with_capacity(count);
            let mut items = items.into_iter();
            while opened.len() < count
                && let Some(item) = items.next()
            {
                match opener.open_unboxed(item.clone()).await {
                    Ok((Item::Message(message), Some(refusal))) => {
                        opened.push((Item::Message(Received { body: Bytes::new(), ..message }), Some(refusal)));
                    }
                    Ok(item) => opened.push(item),
                    Err(error) => {
                        let undecrypted = std::iter::once(item).chain(items).collect();
                        return DecryptStepResult { opener, opened, undecrypted, failure: Some(error) };
                    }
                }
            }
            DecryptStepResult { opener, opened, undecrypted: items.collect(), failure: None }
        };
        self.step = Some(step.boxed());
    }

    fn start_saving_seen_messages(&mut self) {
        let Some(mut opener) = self.opener.take() else { return };
        let step = async move {
            let failure = opener.finish().await.err();
            DecryptStepResult { opener, opened: Vec::new(), undecrypted: Vec::new(), failure }
        };
        self.step = Some(step.boxed());
    }
}

// No field is ever pinned in place.
impl Unpin for Messages {}

impl Stream for Messages {
    type Item = Result<Received, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(loaded) = ready!(self.poll_loading(context)) {
                return Poll::Ready(Some(loaded));
            }
            let position_before = self.last_position;
            match ready!(self.poll_opened(context)) {
                NextAction::Return(None) => return Poll::Ready(None),
                NextAction::Return(Some(item)) => {
                    if let Some(message) = self.item_to_message_result(item, position_before) {
                        return Poll::Ready(Some(message));
                    }
                }
                NextAction::Receive => ready!(self.poll_received(context)),
            }
        }
    }
}
