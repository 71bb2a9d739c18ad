//! Reading stored messages by their sequence, and decrypting messages that come from elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use unibus_macros::compiled_once;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::position::Sequence;

use super::page::{PageQuery, StoredPage};
use crate::bus::{Unibus, invalid_error, parse_subject};
use crate::e2e::{Opened, Sealer};
use crate::{
    Client, Error, Item, MessageRef, PageStart, Position, Received, RoomKey, RosterChange, Seen, Start, in_same_trace,
};

/// Consecutive messages of a room.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page {
    /// The messages in order. A message that cannot be decrypted has an empty body, and comes with the reason (its
    /// refusal).
    pub messages: Vec<Opened>,
    /// The sequence at which the next page begins.
    pub next: Sequence,
    /// The position of the first sequence that the page covers. Its room and history hold for all messages of the page,
    /// so it does not reveal a rollback of all disks. The result of [`position_of`](Self::position_of) does.
    pub first: Position,
    /// True if the room had no further message in the direction of reading. If this is false, the next page may still
    /// be empty.
    pub at_end: bool,
    /// Like `first`, with the time of an adjacent entry.
    start: Position,
    end: Position,
}

impl Page {
    /// The position of [`next`](Self::next).
    ///
    /// See the example of [`Reader::page`].
    pub fn end(&self) -> Position {
        self.end.at(self.next)
    }

    /// Returns the position of one of the page's messages.
    ///
    /// See the example of [`Reader::page`].
    pub fn position_of(&self, message: &Received) -> Position {
        Position::of(message, self.history())
    }

    /// Returns the [history](unibus_proto::v1::Room::history) in which the page was read.
    ///
    /// See the example of [`Reader::page`].
    #[doc(hidden)]
    pub fn history(&self) -> u64 {
        self.first.history
    }

    /// The start of the page of later messages.
    ///
    /// See the example of [`Reader::page`].
    pub fn later(&self) -> PageStart {
        PageStart::FromPosition(self.end())
    }

    /// The start of the page of earlier messages.
    ///
    /// See the example of [`Reader::page`].
    pub fn earlier(&self) -> PageStart {
        PageStart::Before(self.start.at(self.first.sequence).into())
    }
}

/// The content of one sequence of a room's timeline.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Entry {
    /// A message. If it cannot be decrypted, it has an empty body, and comes with the reason (its refusal).
    Message(Box<Opened>),
    /// A change of the room's members or policy. Its signature may not have been verified.
    Roster(Box<RosterChange>),
    /// Nothing to read: the sequence holds a part of a file or an expired message, or is not used yet.
    Absent,
}

/// Reads and decrypts stored messages, and keeps the keys that it has loaded for later calls. Clones share the keys.
#[derive(Clone)]
pub struct Reader {
    client: Client,
    sealer: Arc<Sealer>,
}

#[compiled_once]
impl Unibus {
    /// Fails with `OUT_OF_RANGE` if a restore or a rollback has lost the message at a position. The nodes make this
    /// check themselves when they store a [reply](crate::Message::replying_at).
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, job: unibus_client::Job) -> Result<(), unibus_client::Error> {
    /// bus.check_kept(job.position).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn check_kept(&self, position: Position) -> Result<(), Error> {
        if position.time_ms().is_none() && self.client.last_restore_ms().await?.unwrap_or_default() == position.history
        {
            return Ok(());
        }
        let cut = self.client.cut_before(position).await?;
        cut.map_or(Ok(()), |cut| Err(Error::of_lost_message(position.sequence, cut)))
    }

    /// Reads up to `count` stored messages of a room, without waiting for new ones. A page also ends after 4 MiB, so
    /// only an empty page shows that there are no more messages.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let page = bus.read("team.chat", unibus_client::Start::Earliest, 100).await?;
    /// for opened in page.messages {
    ///     println!("{:?}", opened.into_message()?.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read(&self, room: &str, from: Start, count: usize) -> Result<Page, Error> {
        self.reader().read(room, from, count).await
    }

    /// Reads the entry at one sequence of a room. The error is `OUT_OF_RANGE` if retention has deleted the entry.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// if let unibus_client::Entry::Message(opened) = bus.read_one("team.chat", 42).await? {
    ///     println!("{:?}", opened.into_message()?.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read_one(&self, room: &str, sequence: u64) -> Result<Entry, Error> {
        self.reader().read_one(room, sequence).await
    }

    /// Searches the messages of a room from the newest one back, and returns the first one that `is_wanted` accepts.
    /// The search sees no bodies, so it needs no keys.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, message: unibus_client::Received)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let latest = bus.look_back(message.room_id, |seen| seen.producer == message.producer).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn look_back(
        &self,
        room: impl Into<RoomKey>,
        is_wanted: impl FnMut(&Seen) -> bool,
    ) -> Result<Option<Seen>, Error> {
        self.client.look_back(room, is_wanted).await
    }

    /// Returns the producer under which this device publishes with a [name](crate::PublisherBuilder::named) or an
    /// [idempotency key](crate::RoomPublisher::send_once).
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, message: unibus_client::Received)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let is_imported = message.producer == bus.producer_named("import");
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn producer_named(&self, name: &str) -> ProducerId {
        self.client.producer_named(name)
    }

    /// Returns a reader, which keeps its keys loaded for a program that reads many pages. The call sends nothing and
    /// does not wait, so there is nothing to cancel.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// use unibus_client::Start;
    ///
    /// let reader = bus.reader();
    /// let first = reader.read("team.chat", Start::Earliest, 100).await?;
    /// let second = reader.page("team.chat", first.later(), 100).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn reader(&self) -> Reader {
        Reader { client: self.client.clone(), sealer: Arc::new(self.keys()) }
    }
}

#[compiled_once]
impl Reader {
    /// Reads a page, as [`Unibus::read`] does.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(reader: unibus_client::Reader) -> Result<(), Box<dyn std::error::Error>> {
    /// let page = reader.read("team.chat", unibus_client::Start::Earliest, 100).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read(&self, room: &str, from: Start, count: usize) -> Result<Page, Error> {
        self.page(room, PageStart::From(from), count).await
    }

    /// Reads up to `count` messages, or 4 MiB of them, forwards or backwards from `start`. The messages are in
    /// ascending order in both directions. A page is empty only at the end, or if `count` is 0, which only checks the
    /// start.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let reader = bus.reader();
    /// let newest = reader.page("team.chat", unibus_client::PageStart::Last, 50).await?;
    /// let positions: Vec<_> = newest.messages.iter().map(|opened| newest.position_of(&opened.message)).collect();
    /// let older = reader.page("team.chat", newest.earlier(), 50).await?;
    /// let newer = reader.page("team.chat", newest.later(), 50).await?;
    /// let live = bus.subscribe("team.chat").from_position(newer.end()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn page(&self, room: &str, start: PageStart, count: usize) -> Result<Page, Error> {
        let page = self.client.page(&parse_subject(room)?.into(), PageQuery::new(start, count)).await?;
        let start = page.first_position();
        let end = page.end_position();
        let StoredPage { items, first, next, at_end, .. } = require_stored_room(page)?;
        let messages = self.open_items(items.into()).await?;
        Ok(Page { messages, next, first, at_end, start, end })
    }

    /// Reads one entry, as [`Unibus::read_one`] does.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(reader: unibus_client::Reader) -> Result<(), Box<dyn std::error::Error>> {
    /// let entry = reader.read_one("team.chat", 42).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read_one(&self, room: &str, sequence: u64) -> Result<Entry, Error> {
        self.read_at(room, sequence.into()).await
    }

    /// Like [`read_one`](Self::read_one), for a sequence or a position. A position is checked as in
    /// [`Client::resolve`].
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(reader: unibus_client::Reader, saved: String) -> Result<(), Box<dyn std::error::Error>> {
    /// let entry = reader.read_at("team.chat", saved.parse()?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read_at(&self, room: &str, message: MessageRef) -> Result<Entry, Error> {
        let page = self.client.scan(&parse_subject(room)?.into(), PageQuery::new(message.into(), 1)).await?;
        let mut page = require_stored_room(page)?;
        if let MessageRef::Position(position) = message {
            // A page may begin where a restore has cut the room, but the entry there is not the one that the position
            // names.
            self.client.check_position(&page.room, position).await?;
        }

        let sequence = message.sequence();
        Ok(match page.items.pop_front() {
            Some(Item::Message(message)) if message.sequence == sequence => {
                let opened = self.open(vec![message]).await?.pop();
                opened.map_or(Entry::Absent, |opened| Entry::Message(Box::new(opened)))
            }
            Some(Item::Roster(change)) if change.sequence == sequence => Entry::Roster(Box::new(change)),
            _ => Entry::Absent,
        })
    }

    /// Decrypts messages as the nodes store them, such as those of a backup, and returns them in the same order.
    /// Their room's roster proves who may have sent them, so the client must be able to look up the room.
    /// Messages of plaintext rooms are returned unchanged. A message that cannot be decrypted has a refusal and an empty
    /// body.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(reader: unibus_client::Reader, stored: Vec<unibus_client::Received>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// for opened in reader.open(stored).await? {
    ///     println!("{:?}", opened.into_message()?.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn open(&self, messages: Vec<Received>) -> Result<Vec<Opened>, Error> {
        self.open_items(messages.into_iter().map(Item::Message).collect()).await
    }

    /// Decrypts items in a task of its own, because decryption must run to its end even if the caller stops waiting.
    async fn open_items(&self, items: Vec<Item>) -> Result<Vec<Opened>, Error> {
        let sealer = self.sealer.clone();
        let (done, opened) = tokio::sync::oneshot::channel();
        let task = async move { drop(done.send(decrypt_all_items(&sealer, items).await)) };
        self.client.core.platform.spawn(in_same_trace(task.boxed()).boxed());
        opened
            .await
            .unwrap_or_else(|_| Err(Error::outcome_unknown("decrypt messages: the task ended without a result")))
    }
}

/// Returns `page`, or fails if its room is ephemeral. Such a room would otherwise look like an empty one.
fn require_stored_room(page: StoredPage) -> Result<StoredPage, Error> {
    if page.room.policy.is_some_and(|policy| policy.persist) {
        return Ok(page);
    }
    let why = "the room is ephemeral and stores no messages; subscribe to get new ones";
    Err(invalid_error(&format!("read {}", page.room.subject), why))
}

/// Decrypts the messages among `items`, and records in the key store which ones were seen.
async fn decrypt_all_items(sealer: &Sealer, items: Vec<Item>) -> Result<Vec<Opened>, Error> {
    let messages: Vec<&Received> = items.iter().filter_map(as_message).collect();
    let mut all = Vec::with_capacity(messages.len());
    sealer.open_ahead(messages).await;

    // A room may become encrypted at any time, so this knowledge does not outlive the call.
    let mut plaintext_rooms: BTreeMap<RoomId, Arc<str>> = BTreeMap::new();
    for item in items {
        match item {
            Item::Message(mut message) if plaintext_rooms.get(&message.room_id) == Some(&message.subject) => {
                message.restore_sender();
                all.push(Opened { message, refusal: None, is_plain: true });
            }
            Item::Message(message) => {
                let mut opened = sealer.open_unboxed(message).await?;
                if opened.is_plain {
                    plaintext_rooms.insert(opened.message.room_id, opened.message.subject.clone());
                }
                if opened.refusal.is_some() {
                    opened.message.body = Bytes::new();
                }
                all.push(opened);
            }
            Item::Roster(change) => {
                plaintext_rooms.remove(&change.room_id);
                sealer.note(&change).await?;
            }
            Item::CaughtUp => {}
        }
    }

    if all.iter().any(|opened| !opened.is_plain) {
        sealer.flush().await?;
    }
    Ok(all)
}

fn as_message(item: &Item) -> Option<&Received> {
    if let Item::Message(message) = item { Some(message) } else { None }
}

impl Opened {
    /// Returns the message, or an error with its [refusal](Error::refusal) if it cannot be read.
    pub fn into_message(self) -> Result<Received, Error> {
        match self.refusal {
            None => Ok(self.message),
            Some(refusal) => Err(Error::unreadable(&self.message, refusal)),
        }
    }
}
