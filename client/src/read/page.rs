//! Reads pages of stored messages without decrypting them. A node finds each page and checks its start.

use std::collections::VecDeque;
use std::sync::Arc;

use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{self, page_request};

use super::subscription::{delivery_to_item, malformed_error};
use crate::transport::nodes::Target;
use crate::{Client, Error, ErrorCode, Item, MessageRef, Position, Received, RoomKey, Start};

/// Total size of message bodies in bytes after which a page ends, so that a large count cannot exhaust memory.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The start and the direction of a page.
///
/// A read from a position fails with `ROOM_CLOSED` if the position belongs to another room, and with a
/// [cut](Error::cut) if a restore or a rollback has lost entries before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PageStart {
    /// Reads forwards from this start. A sequence that retention has deleted fails with `OUT_OF_RANGE`.
    From(Start),
    /// Reads forwards from this position, inclusive. A position that retention has deleted fails with `OUT_OF_RANGE`.
    FromPosition(Position),
    /// Forwards from this sequence, or from the earliest message if retention has deleted the sequence.
    FromKept(Sequence),
    /// Backwards from the newest message.
    Last,
    /// Backwards from this message, exclusive.
    Before(MessageRef),
}

impl From<MessageRef> for PageStart {
    fn from(first: MessageRef) -> Self {
        match first {
            MessageRef::Sequence(sequence) => Self::From(Start::Sequence(sequence)),
            MessageRef::Position(position) => Self::FromPosition(position),
        }
    }
}

impl PageStart {
    /// Converts this to a plain [`Start`], which has no direction and is not checked against a room or a restore.
    #[doc(hidden)]
    pub fn unchecked(self) -> Start {
        match self {
            Self::From(start) => start,
            Self::FromPosition(Position { sequence, .. }) | Self::FromKept(sequence) => Start::Sequence(sequence),
            Self::Last => Start::Latest,
            Self::Before(message) => Start::Sequence(message.sequence()),
        }
    }

    fn position(self) -> Option<Position> {
        match self {
            Self::FromPosition(position) | Self::Before(MessageRef::Position(position)) => Some(position),
            _ => None,
        }
    }

    fn is_backward(self) -> bool {
        matches!(self, Self::Last | Self::Before(_))
    }
}

/// The request for a page.
#[derive(Clone, Copy)]
pub(crate) struct PageQuery {
    start: PageStart,
    count: u64,
    /// True if the caller needs only the page's range of sequences and its number of messages, not the messages.
    count_only: bool,
}

impl PageQuery {
    pub fn new(start: PageStart, count: usize) -> Self {
        Self { start, count: count as u64, count_only: false }
    }

    fn wire(self) -> v1::PageRequest {
        let start = match self.start.position() {
            Some(position) => page_request::Start::Position(position.wire()),
            None => page_request::Start::From(self.start.unchecked().wire()),
        };
        v1::PageRequest {
            start: Some(start),
            backward: self.start.is_backward(),
            skip_deleted: matches!(self.start, PageStart::FromKept(_)),
            messages_max: self.count,
            count_only: self.count_only,
        }
    }
}

/// A page of a room before decryption: its messages and membership changes from `first` up to, but not including,
/// `next`.
pub(crate) struct StoredPage {
    pub room: v1::Room,
    /// The start, with the plain history.
    pub first: Position,
    pub next: Sequence,
    pub items: VecDeque<Item>,
    pub at_end: bool,
    messages: u64,
    bytes: usize,
    /// The sequence and the time of the room's newest entry, if the node has read up to it.
    head: Option<(Sequence, u64)>,
    /// The position at which the caller has asked the page to begin.
    requested: Option<Position>,
}

impl StoredPage {
    fn empty(room: v1::Room, at: Sequence) -> Result<Self, Error> {
        let first = Position::new(RoomId::from_bytes(&room.room_id).map_err(malformed_error)?, room.history, at);
        Ok(Self {
            room,
            first,
            next: at,
            items: VecDeque::new(),
            at_end: false,
            messages: 0,
            bytes: 0,
            head: None,
            requested: None,
        })
    }

    /// Returns the position of the page's first sequence. If a message has that sequence, it is that message's
    /// position.
    pub fn first_position(&self) -> Position {
        match self.time_of(self.first.sequence) {
            Some(time_ms) => self.first.dated(time_ms),
            None => self.boundary_at(self.first.sequence),
        }
    }

    /// Returns the position at which the next page begins.
    pub fn end_position(&self) -> Position {
        self.boundary_at(self.next)
    }

    /// Returns the position of the boundary before `sequence`. It stays plain unless the time of an adjacent entry is
    /// known, because the time of an older one would look like a loss once retention has deleted that entry.
    fn boundary_at(&self, sequence: Sequence) -> Position {
        let boundary = self.first.at(sequence);
        let requested = || self.requested.filter(|position| position.sequence == sequence)?.time_ms();
        let time_ms = self.time_of(boundary.previous().sequence).or_else(requested);
        boundary.dated(time_ms.unwrap_or(0))
    }

    /// Returns the time of the entry at `sequence`, if that is the page's first or last item or the room's head.
    fn time_of(&self, sequence: Sequence) -> Option<u64> {
        let outer = self.items.front().into_iter().chain(self.items.back()).filter_map(|item| match item {
            Item::Message(message) => Some((message.sequence, message.time_ms)),
            Item::Roster(change) => Some((change.sequence, change.time_ms)),
            Item::CaughtUp => None,
        });
        outer.chain(self.head).find_map(|(at, time_ms)| (at == sequence).then_some(time_ms))
    }

    /// Decodes a node's answer, and checks that it holds the requested room and range. Fails with `CORRUPT` otherwise.
    fn decode(wanted: &RoomKey, query: PageQuery, response: v1::FetchRangeResponse) -> Result<Self, Error> {
        let v1::PageExtent { room, first_sequence, next_sequence, messages, at_end, head_time_ms } =
            response.page.unwrap_or_default();
        let mut page = Self::empty(room.unwrap_or_default(), Sequence(first_sequence))?;
        let room_id = page.first.room_id;

        let is_room = match wanted {
            RoomKey::Id(id) => *id == room_id,
            RoomKey::Subject(subject) => subject.as_str() == page.room.subject,
        };
        let is_at_start = match query.start.unchecked() {
            Start::Sequence(start) if query.start.is_backward() => next_sequence == start.0,
            Start::Sequence(start) => (start.0..=start.0.max(response.floor)).contains(&first_sequence),
            _ => true,
        };
        let advances = first_sequence < next_sequence || at_end || query.count == 0;
        let sequences = || response.deliveries.iter().map(|delivery| delivery.sequence);
        let is_ordered = sequences().is_sorted_by(|earlier, later| earlier < later)
            && sequences().all(|sequence| (first_sequence..next_sequence).contains(&sequence));
        if !(is_room && is_at_start && advances && is_ordered && messages <= query.count) {
            let message = format!(
                "read a page: the node's answer, the sequences {first_sequence} to {next_sequence} of room {:?}, does not \
                 match the request; use another node",
                page.room.subject
            );
            return Err(Error::new(ErrorCode::Corrupt, message));
        }

        let subject: Arc<str> = page.room.subject.as_str().into();
        let mut user = Arc::default();
        for delivery in response.deliveries {
            if let Some(item) = delivery_to_item(delivery, room_id, subject.clone(), false, &mut user)? {
                page.push(item);
            }
        }
        let messages = if query.count_only { messages } else { page.messages };
        let head = (head_time_ms > 0).then_some((Sequence(next_sequence.saturating_sub(1)), head_time_ms));
        Ok(Self { next: Sequence(next_sequence), at_end, messages, head, requested: query.start.position(), ..page })
    }

    fn push(&mut self, item: Item) {
        if let Item::Message(message) = &item {
            self.messages += 1;
            self.bytes += message.body.len();
        }
        self.items.push_back(item);
    }

    fn is_full(&self, query: PageQuery) -> bool {
        self.messages >= query.count || self.bytes >= PAGE_BYTES_MAX
    }

    /// Adds `further`, the next page in the direction of the query, to this page.
    fn merge_next_page(&mut self, mut further: Self, query: PageQuery) {
        if query.start.is_backward() {
            self.first.sequence = further.first.sequence;
            std::mem::swap(&mut self.items, &mut further.items);
        } else {
            self.next = further.next;
            self.head = further.head;
        }
        self.items.append(&mut further.items);
        self.messages = self.messages.saturating_add(further.messages);
        self.bytes += further.bytes;
        self.at_end = further.at_end;
        self.trim_to_limits(query);
    }

    /// Drops the items beyond the query's limits, so that a full page ends at the message that fills it.
    fn trim_to_limits(&mut self, query: PageQuery) {
        let is_backward = query.start.is_backward();
        while self.is_full(query) {
            let Some(last) = (if is_backward { self.items.front() } else { self.items.back() }) else { return };
            if let Item::Message(message) = last {
                if self.messages <= query.count && self.bytes - message.body.len() < PAGE_BYTES_MAX {
                    match is_backward {
                        true => self.first.sequence = message.sequence,
                        false => self.next = message.sequence.next(),
                    }
                    return;
                }
                self.messages -= 1;
                self.bytes -= message.body.len();
                self.at_end = false;
            }
            drop(if is_backward { self.items.pop_front() } else { self.items.pop_back() });
        }
    }
}

#[compiled_once]
impl Client {
    /// The sequence of the first of a room's last `count` messages; `None` if the room has fewer. Messages that were erased
    /// or have expired do not count.
    #[doc(hidden)]
    pub async fn first_of_last(&self, room: impl Into<RoomKey>, count: u64) -> Result<Option<Sequence>, Error> {
        let query = PageQuery { start: PageStart::Last, count: count.max(1), count_only: true };
        let room = room.into();
        match self.page(&room, query).await {
            // A guest reads no pages, but may search for its own messages.
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::Forbidden) => {
                let mut found = 1..;
                Ok(self.look_back(room, |_| found.next() >= Some(count)).await?.map(|seen| seen.sequence))
            }
            page => page.map(|page| page.is_full(query).then_some(page.first.sequence)),
        }
    }

    /// Returns the first message from `start` in its direction, without decrypting it.
    #[doc(hidden)]
    pub async fn nearest_message(&self, room: impl Into<RoomKey>, start: PageStart) -> Result<Option<Received>, Error> {
        let page = self.page(&room.into(), PageQuery::new(start, 1)).await?;
        Ok(page.items.into_iter().find_map(|item| if let Item::Message(message) = item { Some(message) } else { None }))
    }

    /// Reads a whole page, with as many calls as that takes. Unless the query's count is 0, the page has a message or
    /// is at the end of the room.
    pub(crate) async fn page(&self, room: &RoomKey, query: PageQuery) -> Result<StoredPage, Error> {
        let mut page = self.scan(room, query).await?;
        while !page.at_end && !page.is_full(query) {
            let start = match query.start.is_backward() {
                true => PageStart::Before(page.first_position().into()),
                false => PageStart::FromPosition(page.end_position()),
            };
            match self.scan(room, PageQuery { start, count: query.count - page.messages, ..query }).await {
                Ok(further) if further.first.history == page.first.history => page.merge_next_page(further, query),
                Err(error) if error.code != ErrorCode::OutOfRange => return Err(error),
                // Retention, a restore or a rollback has come between the calls. The caller's next page reports any
                // gap.
                _ if page.messages > 0 && !query.count_only => break,
                _ => page = self.scan(room, query).await?,
            }
        }
        Ok(page)
    }

    /// Reads as much of a page as a node finds in one call.
    pub(crate) async fn scan(&self, room: &RoomKey, query: PageQuery) -> Result<StoredPage, Error> {
        let request =
            v1::FetchRangeRequest { room: Some(room.wire()), from_sequence: 0, count_max: 0, page: Some(query.wire()) };
        StoredPage::decode(room, query, self.core.fetch_range(&self.core.target(Target::Any), request).await?)
    }
}
