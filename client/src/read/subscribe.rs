//! Subscriptions that deliver decrypted messages.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;

use crate::bus::{Unibus, filter_of, invalid, subject};
use crate::e2e::{Opener, Refusal};
use crate::transport::core::Core;
use crate::{Error, Item, Platform, Position, Received, Start, SubscribeOptions, Subscription, TokioPlatform};

impl<P: Platform> Unibus<P> {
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
    pub fn subscribe(&self, filter: &str) -> Subscribe<P> {
        Subscribe {
            bus: self.clone(),
            filter: filter.into(),
            start: Start::Latest,
            last: None,
            after: None,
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
        let filter = filter_of(&subject(room)?);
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
/// use unibus_client::{Start, SubscribeOptions};
///
/// let stored = bus.subscribe("team.>").from_earliest().until_end().await?;
/// let recent = bus.subscribe("team.>").from_last(10).await?;
/// let resumed = bus.subscribe("team.chat").from_sequence(42).await?;
/// let live = bus.subscribe("team.chat").options(SubscribeOptions::default()).start(Start::Latest).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "it begins when it is awaited"]
pub struct Subscribe<P: Platform = TokioPlatform> {
    bus: Unibus<P>,
    filter: String,
    start: Start,
    /// The number of stored messages to begin with, in place of `start`.
    last: Option<u64>,
    after: Option<Position>,
    options: SubscribeOptions,
}

impl<P: Platform> Subscribe<P> {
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
        Self { last: Some(count), ..self }
    }

    /// Begins at this position in each room.
    ///
    /// See the example of [`Subscribe`].
    #[doc(hidden)]
    pub fn start(self, start: Start) -> Self {
        Self { start, last: None, ..self }
    }

    /// Begins behind the message at a [saved position](Messages::last_position), whatever the start is. If a restore has
    /// lost that message, the first item is an error with the [cut](Error::cut), and the subscription goes on from there.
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

    /// Like [`after`](Self::after), but begins with the entry at the position, such as [`Page::end`](super::reader::Page::end).
    ///
    /// See the example of [`after`](Self::after).
    pub fn from_position(self, position: Position) -> Self {
        self.after(position.previous())
    }

    /// Replaces all options: a node, positions to resume from, a limit on waiting.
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

    async fn open(self) -> Result<Messages<P>, Error> {
        let filter: SubjectFilter =
            self.filter.parse().map_err(|why| invalid(&format!("filter {:?}", self.filter), why))?;
        if let Some(position) = self.after {
            self.check_room(&filter, position).await?;
        }
        let opener = Opener::new(self.bus.keys());
        opener.expect(&filter).await?;
        let client = &self.bus.client;
        let subscription = match self.last.filter(|_| self.after.is_none()) {
            Some(count) => client.subscribe_from_last(&filter, count, self.options).await?,
            None => {
                // If a restore loses the room of the position, its successor is read from the beginning.
                let start = if self.after.is_some() { Start::Earliest } else { self.start };
                client.subscribe_after(&filter, start, self.options, self.after).await?
            }
        };
        Ok(Messages::new(subscription, opener, client.core.clone()))
    }

    /// Fails unless the filter is the subject of the position's room.
    async fn check_room(&self, filter: &SubjectFilter, position: Position) -> Result<(), Error> {
        let step = format!("subscribe to {filter} after a position");
        let why = "a position belongs to one room; subscribe to that room, or use a consumer for many rooms";
        let subject = filter.as_subject().ok_or_else(|| invalid(&step, why))?;
        position.check_room(&self.bus.client.room(subject).await?)
    }
}

impl<P: Platform> IntoFuture for Subscribe<P> {
    type Output = Result<Messages<P>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.open().boxed()
    }
}

/// Most items that are opened at a time, and bytes of their bodies.
const TOGETHER_MAX: usize = 512;
const TOGETHER_BYTES_MAX: usize = 4 << 20;

/// Result of a step.
struct Left<P: Platform> {
    opener: Opener<P>,
    opened: Vec<(Item, Option<Refusal>)>,
    /// Items that an error kept from being opened, to be tried again.
    rest: Vec<Item>,
    failed: Option<Error>,
}

/// A wait for the next item, which returns the subscription with it.
type Waiting<P> = BoxFuture<'static, (Box<Subscription<P>>, Option<Result<Item, Error>>)>;

/// The next step of a reader.
#[allow(clippy::large_enum_variant, reason = "items are the common case")]
enum Next {
    Return(Option<Result<(Item, Option<Refusal>), Error>>),
    /// Wait for the subscription.
    Receive,
}

/// A running subscription. When its node dies it continues at another one, without a gap or a duplicate.
///
/// It is also a [`Stream`] with the items of [`next`](Self::next).
pub struct Messages<P: Platform = TokioPlatform> {
    core: Arc<Core<P>>,
    /// `None` while `waiting` uses it.
    subscription: Option<Box<Subscription<P>>>,
    /// The wait of the [`Stream`], which must keep its timers and its connection attempt from one poll to the next.
    waiting: Option<Waiting<P>>,
    /// `None` while a step uses it.
    opener: Option<Opener<P>>,
    /// The current step, which opens items or saves which messages were seen. It must run to its end, so it stays
    /// here when a caller drops its future.
    step: Option<BoxFuture<'static, Left<P>>>,
    /// Items as they were received, and opened ones.
    received: Vec<Item>,
    opened: VecDeque<(Item, Option<Refusal>)>,
    /// An error that follows the opened items.
    failed: Option<Error>,
    /// The cut of a restore, which follows the received items.
    cut: Option<Error>,
    has_ended: bool,
    /// The history of the received and opened items. That of the subscription is ahead while a cut waits behind them.
    item_history: u64,
    last_position: Option<Position>,
}

impl<P: Platform> Messages<P> {
    fn new(subscription: Subscription<P>, opener: Opener<P>, core: Arc<Core<P>>) -> Self {
        Self {
            core,
            subscription: Some(Box::new(subscription)),
            waiting: None,
            opener: Some(opener),
            step: None,
            received: Vec::new(),
            opened: VecDeque::new(),
            failed: None,
            cut: None,
            has_ended: false,
            item_history: 0,
            last_position: None,
        }
    }

    /// Returns the next message, or `None` at the end of a subscription with [`until_end`](Subscribe::until_end). A
    /// message that cannot be decrypted is an error with a [refusal](Error::refusal), and the next call continues after
    /// it. The same holds for an error with a [cut](Error::cut), which says that a restore of the cluster has lost messages.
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
            let item = self.next_item().await?;
            if let Some(message) = self.message_of(item) {
                return Some(message);
            }
        }
    }

    /// Returns the message or the error that an item stands for, and `None` for all other items.
    fn message_of(&self, item: Result<(Item, Option<Refusal>), Error>) -> Option<Result<Received, Error>> {
        match item {
            Ok((Item::Message(message), None)) => Some(Ok(message)),
            Ok((Item::Message(message), Some(refusal))) => Some(Err(self.unreadable(&message, refusal))),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// The error for a message that [`next_item`](Self::next_item) has just refused. Unlike [`Error::unreadable`], it
    /// names the remedy if the room's creator lacks a certificate.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) {
    /// if let Some(Ok((unibus_client::Item::Message(message), Some(refusal)))) = messages.next_item().await {
    ///     eprintln!("{}", messages.unreadable(&message, refusal));
    /// }
    /// # }
    /// ```
    pub fn unreadable(&self, message: &Received, refusal: Refusal) -> Error {
        let mut error = Error::unreadable(message, refusal);
        if let Some(cause) = self.opener.as_ref().and_then(|opener| opener.uncertified(message.room_id)) {
            error.message = format!("{cause}. Until then, {}", error.message);
        }
        error
    }

    /// Returns the next item, which may also be a change of members or the end of stored messages. If a message
    /// cannot be opened, the reason comes with it, and its body is empty.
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
            if let Next::Return(item) = poll_fn(|context| self.poll_opened(context)).await {
                return item;
            }
            // A borrowed wait ends with a cancelled call, so it cannot hold up a sign-in that other calls share.
            match &mut self.subscription {
                Some(subscription) => {
                    let received = subscription.next().await;
                    self.note(received);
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
        self.receive_ready();
        !(self.opened.is_empty() && self.received.is_empty())
    }

    /// Returns the sequence at which a stored room continues after the items that were returned. Returns `None` if
    /// that is not known: before the room was first seen, and after a cancelled call.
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
        let subscription = self.subscription.as_ref().filter(|_| self.step.is_none())?;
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

    /// The cluster's history in which the [position](Self::position) was read; see [`Subscription::history`].
    #[doc(hidden)]
    pub fn history(&self) -> Option<u64> {
        self.subscription.as_ref()?.history()
    }

    /// Saves which messages were seen. Call it before the program ends, if it does not read until the end: a device
    /// takes a message of a room that stores nothing only once.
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

    /// Opens the items that have arrived, until there is something to return or nothing left to do but wait.
    fn poll_opened(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        loop {
            ready!(self.poll_step(context));
            if let Some(opened) = self.opened.pop_front() {
                if let (Item::Message(message), _) = &opened {
                    self.core.vitals.received.add(1);
                    self.last_position = (!message.ephemeral).then(|| Position::of(message, self.item_history));
                }
                return Poll::Ready(Next::Return(Some(Ok(opened))));
            }
            if let Some(error) = self.failed.take() {
                return Poll::Ready(Next::Return(Some(Err(error))));
            }
            self.receive_ready();
            if !self.received.is_empty() {
                self.open_received();
            } else if let Some(cut) = self.cut.take() {
                return Poll::Ready(Next::Return(Some(Err(cut))));
            } else if self.failed.is_none() {
                // Messages that arrived together are saved as seen with one write.
                if self.opener.as_ref().is_some_and(Opener::has_opened) {
                    self.save();
                } else {
                    return Poll::Ready(if self.has_ended { Next::Return(None) } else { Next::Receive });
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
            self.note(received);
        }
        Poll::Ready(())
    }

    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(step) = &mut self.step {
            let Left { opener, opened, rest, failed } = ready!(step.poll_unpin(context));
            self.step = None;
            self.opener = Some(opener);
            self.opened.extend(opened);
            self.received.splice(..0, rest);
            self.failed = self.failed.take().or(failed);
        }
        Poll::Ready(())
    }

    /// Takes the items that have already arrived, up to a limit.
    fn receive_ready(&mut self) {
        let size = |item: &Item| if let Item::Message(message) = item { message.body.len() } else { 0 };
        let mut bytes: usize = self.received.iter().map(size).sum();
        while self.received.len() < TOGETHER_MAX
            && bytes < TOGETHER_BYTES_MAX
            && self.failed.is_none()
            && self.cut.is_none()
            && !self.has_ended
        {
            let Some(subscription) = &mut self.subscription else { return };
            let Some(received) = subscription.next().now_or_never() else { return };
            self.note(received);
            bytes += self.received.last().map_or(0, size);
        }
    }

    fn note(&mut self, received: Option<Result<Item, Error>>) {
        match received {
            Some(Ok(item)) => {
                self.item_history = self.history().unwrap_or_default();
                self.received.push(item);
            }
            Some(Err(error)) if error.cut().is_some() => self.cut = Some(error),
            Some(Err(error)) => self.failed = Some(error),
            None => self.has_ended = true,
        }
    }

    fn open_received(&mut self) {
        let Some(mut opener) = self.opener.take() else { return };
        let items = std::mem::take(&mut self.received);
        let step = async move {
            let count = opener.open_first(&items, TOGETHER_MAX / 2).await;
            let mut opened = Vec::with_capacity(count);
            let mut items = items.into_iter();
            while opened.len() < count
                && let Some(item) = items.next()
            {
                match opener.open(item.clone()).await {
                    Ok((Item::Message(message), Some(refusal))) => {
                        opened.push((Item::Message(Received { body: Bytes::new(), ..message }), Some(refusal)));
                    }
                    Ok(item) => opened.push(item),
                    Err(error) => {
                        let rest = std::iter::once(item).chain(items).collect();
                        return Left { opener, opened, rest, failed: Some(error) };
                    }
                }
            }
            Left { opener, opened, rest: items.collect(), failed: None }
        };
        self.step = Some(step.boxed());
    }

    fn save(&mut self) {
        let Some(mut opener) = self.opener.take() else { return };
        let step = async move {
            let failed = opener.finish().await.err();
            Left { opener, opened: Vec::new(), rest: Vec::new(), failed }
        };
        self.step = Some(step.boxed());
    }
}

// No field is ever pinned in place.
impl<P: Platform> Unpin for Messages<P> {}

impl<P: Platform> Stream for Messages<P> {
    type Item = Result<Received, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.poll_opened(context)) {
                Next::Return(None) => return Poll::Ready(None),
                Next::Return(Some(item)) => {
                    if let Some(message) = self.message_of(item) {
                        return Poll::Ready(Some(message));
                    }
                }
                Next::Receive => ready!(self.poll_received(context)),
            }
        }
    }
}
