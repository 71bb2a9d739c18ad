//! Searches a room's messages backwards from the newest one, without decrypting their bodies.

use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Delivery, Room, delivery};

use super::page::{PageQuery, PageStart};
use crate::rpc::rooms::RoomKey;
use crate::{Client, Error, ErrorCode, Item, Received, Start};

/// Maximum number of entries that one step of a search reads.
const SEARCH_BATCH_SIZE: u64 = 256;
/// Pause before messages are requested again from a node that has not replicated them yet.
const LAG_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The metadata of a stored message, which is visible without decrypting it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Seen {
    /// The message's sequence in its room.
    pub sequence: Sequence,
    /// The time at which the message was stored, in milliseconds since the Unix epoch by the cluster's clock.
    pub time_ms: u64,
    /// The producer that published the message.
    pub producer: ProducerId,
    /// The message's number among the messages of its producer.
    pub number: u64,
}

/// The kinds of entries that producers publish.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Message,
    /// A part of a file.
    Part,
    /// A message that was erased, or whose time to live is over.
    ErasedOrExpired,
}

impl Seen {
    /// Returns the metadata and the kind of an entry, or `None` if no producer has published it.
    fn of(delivery: &Delivery) -> Option<(Self, EntryKind)> {
        let (message, kind) = match delivery.entry.as_ref()? {
            delivery::Entry::Message(message) => (message, EntryKind::Message),
            delivery::Entry::Part(part) if part.body.is_empty() => (part, EntryKind::ErasedOrExpired),
            delivery::Entry::Part(part) => (part, EntryKind::Part),
            delivery::Entry::Roster(_) | delivery::Entry::Run(_) => return None,
        };
        let producer = ProducerId::from_bytes(&message.producer_id).ok()?;
        let sequence = Sequence(delivery.sequence);
        Some((Self { sequence, time_ms: delivery.time_ms, producer, number: message.number }, kind))
    }
}

impl Client {
    /// Returns the message at a sequence without decrypting it, or `None` if that entry is not a message.
    pub(crate) async fn message_at(&self, room: &Subject, sequence: Sequence) -> Result<Option<Received>, Error> {
        let mut page = self.scan(&room.into(), PageQuery::new(PageStart::From(Start::Sequence(sequence)), 1)).await?;
        Ok(match page.items.pop_front() {
            Some(Item::Message(message)) if message.sequence == sequence => Some(message),
            _ => None,
        })
    }

    /// Reads up to `count` entries from the sequence `from` on. Returns the messages among them, not decrypted, and the
    /// sequence after the last entry. This also works for guests, who cannot subscribe but can fetch their own
    /// messages.
    pub(crate) async fn messages_from(
        &self,
        room: &Room,
        from: u64,
        count: u32,
    ) -> Result<(Vec<Received>, u64), Error> {
        let malformed_error = |error| Error::new(ErrorCode::VersionSkew, format!("fetch a message: {error}"));
        let room_id = RoomId::from_bytes(&room.room_id).map_err(malformed_error)?;
        let deliveries = self.fetch(room_id, from, count).await?.deliveries;
        let end = from + deliveries.len() as u64;
        let mut messages = Vec::new();
        for Delivery { sequence, time_ms, entry } in deliveries {
            let Some(delivery::Entry::Message(message)) = entry else { continue };
            messages.push(Received {
                room_id,
                subject: room.subject.as_str().into(),
                sequence: Sequence(sequence),
                ephemeral: false,
                time_ms,
                user: message.user.as_str().into(),
                device: DeviceId::from_bytes(&message.device_id).map_err(malformed_error)?,
                producer: ProducerId::from_bytes(&message.producer_id).map_err(malformed_error)?,
                number: message.number,
                id: Some(message.id).filter(|id| !id.is_empty()),
                headers: message.headers,
                body: message.body,
                loaded_file: None,
                seal: Default::default(),
                restores_sender: message.original.is_some_and(|original| original.restores_sender),
            });
        }
        Ok((messages, end))
    }

    /// Searches the messages of a room from the newest one back until `is_wanted` accepts one, and returns it.
    #[doc(hidden)]
    pub async fn look_back(
        &self,
        room: impl Into<RoomKey>,
        mut is_wanted: impl FnMut(&Seen) -> bool,
    ) -> Result<Option<Seen>, Error> {
        self.search_back(room.into(), 1, |seen, kind| kind != EntryKind::Part && is_wanted(seen)).await
    }

    /// Like [`look_back`](Self::look_back), but `is_wanted` also sees the parts of files.
    pub(crate) async fn look_back_with_parts(
        &self,
        room: impl Into<RoomKey>,
        is_wanted: impl FnMut(&Seen, EntryKind) -> bool,
    ) -> Result<Option<Seen>, Error> {
        self.search_back(room.into(), SEARCH_BATCH_SIZE, is_wanted).await
    }

    /// Searches backwards as far as retention keeps entries. The first step reads `span` entries, and each further step
    /// twice as many, up to `SEARCH_BATCH_SIZE`.
    async fn search_back(
        &self,
        key: RoomKey,
        mut span: u64,
        mut is_wanted: impl FnMut(&Seen, EntryKind) -> bool,
    ) -> Result<Option<Seen>, Error> {
        let Room { mut floor, head, .. } = self.room(key.clone()).await?;
        let mut to = head.saturating_add(1);
        while to > floor {
            let from = to.saturating_sub(span).max(floor);
            let entries = match self.fetch_metadata(&key, from, to).await {
                // Retention may advance again before the next call, so that call keeps a distance from the floor.
                Err(Error { code: ErrorCode::OutOfRange, range: Some((lowest, _)), .. }) if lowest > from => {
                    floor = lowest;
                    span = to.saturating_sub(floor).div_ceil(2);
                    continue;
                }
                entries => entries?,
            };
            for (seen, kind) in entries.into_iter().rev() {
                if is_wanted(&seen, kind) {
                    return Ok(Some(seen));
                }
            }
            to = from;
            span = SEARCH_BATCH_SIZE.min(2 * span);
        }
        Ok(None)
    }

    /// Returns the metadata of the messages and file parts from the sequence `from` up to, but not including, `to`.
    #[compiled_once]
    async fn fetch_metadata(&self, room: &RoomKey, from: u64, to: u64) -> Result<Vec<(Seen, EntryKind)>, Error> {
        let platform = &self.core.platform;
        let (mut found, mut next, begun) = (Vec::new(), from, platform.now());
        while next < to {
            let range = self.fetch(room.clone(), next, (to - next) as u32).await?;
            match range.deliveries.last() {
                Some(last) => next = last.sequence.saturating_add(1),
                // A node that lags behind the one that stated the head has none of these entries yet.
                None if range.head < next && platform.now() - begun < self.core.config.patience => {
                    platform.sleep(LAG_RETRY_PAUSE).await;
                }
                None => break,
            }
            found.extend(range.deliveries.iter().filter_map(Seen::of));
        }
        Ok(found)
    }
}
