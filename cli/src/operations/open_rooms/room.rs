//! The state of a room that all requests share: one live subscription, and one reader that decrypts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use unibus_client::e2e::Opened;
use unibus_client::{Error, ErrorCode, Jobs, Message, PageStart, Position, Reader, Unibus};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;

use super::entry::Entry;
use super::once::IdempotencyKey;
use super::state::OpenState;
use super::tail::SharedSubscription;
use super::writer::Published;
use crate::base::exit::Result;
use crate::session::During;

/// Number of open rooms beyond which the least recently used idle room is closed.
const ROOMS_MAX: usize = 1_000;
/// Size in bytes at which a rendered page of messages ends. Its last message may exceed the limit.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Time for which the room id behind a subject is cached. It is short because a room can be recreated under the same
/// subject, but it saves a busy room a lookup for each request.
const LOOKUP_LIFETIME: Duration = Duration::from_secs(1);

/// A cache of the rooms that a server's requests have used.
pub struct Rooms {
    pub(super) bus: Unibus,
    open: Mutex<BTreeMap<RoomId, CacheEntry>>,
}

/// An entry in the cache of open rooms.
struct CacheEntry {
    room: Arc<Room>,
    last_used: Instant,
    /// The time of the last lookup that confirmed that the subject still names this room.
    looked_up: Instant,
}

/// An open room, with the subscription and keys that a server's requests share.
pub struct Room {
    /// The room's subject.
    pub subject: Subject,
    /// True if messages are stored; otherwise they are sent to the current subscribers.
    pub is_stored: bool,
    /// The connection to the cluster through which the room was opened.
    pub bus: Unibus,
    /// The room's id.
    pub id: RoomId,
    reader: Reader,
    /// The cached workers of earlier requests, by consumer name. They have already loaded the room's keys and members.
    pub workers: Mutex<BTreeMap<ConsumerName, Jobs>>,
    /// The id of the cluster's latest restore, as seen when the room was last looked up.
    history: AtomicU64,
    pub(super) tail: tokio::sync::Mutex<Weak<SharedSubscription>>,
    /// True if any lookup has found the room to be encrypted.
    pub(super) is_encrypted: AtomicBool,
    pub(super) state: Mutex<Option<OpenState>>,
}

/// A page of consecutive messages from one room.
pub struct Page {
    /// The messages in order.
    pub entries: Vec<Arc<Entry>>,
    /// The start of the next page.
    pub next: Position,
    /// The id of the cluster's latest restore when the page was read.
    pub history: u64,
}

impl Rooms {
    /// Creates an empty cache of rooms on `bus`.
    pub fn new(bus: Unibus) -> Self {
        Self { bus, open: Mutex::default() }
    }

    /// Returns the open room with this subject. The lookup may be up to a second old.
    pub async fn get(&self, subject: &Subject) -> Result<Arc<Room>> {
        self.get_with_max_lookup_age(subject, LOOKUP_LIFETIME).await
    }

    /// Returns the open room with this subject, after a fresh lookup in the cluster.
    pub async fn get_fresh(&self, subject: &Subject) -> Result<Arc<Room>> {
        self.get_with_max_lookup_age(subject, Duration::ZERO).await
    }

    /// Returns the open room with this subject, however old its lookup is. Use it only for [`Room::publish`], which
    /// detects a recreated room by itself.
    pub async fn get_to_publish(&self, subject: &Subject) -> Result<Arc<Room>> {
        self.get_with_max_lookup_age(subject, Duration::MAX).await
    }

    /// Publishes messages to the room that currently has this subject, unless their idempotency key was already used
    /// there. Keys that were used in a removed room with the same subject do not count.
    pub async fn publish_once(
        &self,
        subject: &Subject,
        key: &IdempotencyKey,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        self.get(subject).await?.publish_once(key, messages, ttl).await
    }

    async fn get_with_max_lookup_age(&self, subject: &Subject, lookup_lifetime: Duration) -> Result<Arc<Room>> {
        if let Some(open) = self.open.lock().values_mut().find(|open| open.room.subject == *subject)
            && open.looked_up.elapsed() < lookup_lifetime
        {
            open.last_used = Instant::now();
            return Ok(open.room.clone());
        }

        let step = format!("room {subject}");
        let found = self.bus.room(subject.as_str()).await.during(&step)?;
        let id =
            RoomId::from_bytes(&found.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()));
        let id = id.during(&step)?;
        let mut open = self.open.lock();
        let room = Arc::new(Room {
            subject: subject.clone(),
            is_stored: found.policy.is_some_and(|policy| policy.persist),
            bus: self.bus.clone(),
            id,
            reader: self.bus.reader(),
            workers: Mutex::default(),
            history: AtomicU64::new(found.history),
            tail: tokio::sync::Mutex::default(),
            is_encrypted: AtomicBool::default(),
            state: Mutex::default(),
        });

        open.retain(|known, open| *known == id || open.room.subject != *subject);
        if open.len() >= ROOMS_MAX && !open.contains_key(&id) {
            let idle = open.iter().filter(|(_, open)| Arc::strong_count(&open.room) == 1);
            let oldest = idle.min_by_key(|(_, open)| open.last_used).map(|(id, _)| *id);
            oldest.map(|id| open.remove(&id));
        }
        // A room that is already open keeps its state.
        let room = open.remove(&id).map_or(room, |known| known.room);
        room.history.store(found.history, Ordering::Relaxed);
        room.is_encrypted.fetch_or(found.policy.is_some_and(|policy| policy.encrypt), Ordering::Relaxed);
        let now = Instant::now();
        open.insert(id, CacheEntry { room: room.clone(), last_used: now, looked_up: now });
        Ok(room)
    }
}

impl Room {
    /// Returns the id of the cluster's latest restore, as seen when the room was last looked up. The cluster may have
    /// been restored again since.
    pub fn known_history(&self) -> u64 {
        self.history.load(Ordering::Relaxed)
    }

    /// Converts a sequence number to a position, which also names this room and the cluster's [latest known
    /// restore](Self::known_history).
    pub fn position(&self, sequence: u64) -> Position {
        Position::new(self.id, self.known_history(), Sequence(sequence))
    }

    /// Reads up to `count` stored messages from `start` on, without waiting for new ones.
    pub async fn page(&self, start: PageStart, count: usize) -> std::result::Result<Page, Error> {
        let page = self.reader.page(self.subject.as_str(), start, count).await?;
        let mut entries = Vec::with_capacity(page.messages.len());
        let mut bytes = 0;
        for Opened { message, refusal, .. } in &page.messages {
            let position = page.position_of(message);
            if bytes >= PAGE_BYTES_MAX {
                return Ok(Page { entries, next: position, history: page.history() });
            }
            let entry = Entry::new(message.sequence.0, Some(position), message, *refusal);
            bytes += entry.size();
            entries.push(Arc::new(entry));
        }
        Ok(Page { entries, next: page.end(), history: page.history() })
    }
}
