//! Shares one subscription to a room among all of its live readers, which are called followers. The newest messages are
//! buffered, and a follower that falls behind the buffer reads stored messages instead.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use unibus_client::{ErrorCode, Item, Messages, PageStart, Position};
use unibus_proto::position::Sequence;

use super::entry::Entry;
use super::room::{Page, Room};
use crate::base::exit::{Failure, Result};
use crate::session::During;

/// Maximum number of a room's newest messages that are buffered for its live readers.
const BUFFERED_MESSAGES_MAX: usize = 1_024;
const BUFFERED_BYTES_MAX: usize = 2 << 20;
/// Maximum number of buffered messages that a live reader gets at a time.
const BATCH_SIZE: usize = 64;
/// Number of stored messages that the streaming readers of one room may fetch at a time to catch up. It is divided
/// equally among them. It is large because each fetch costs round trips to a node.
const CATCH_UP_MESSAGES_MAX: usize = 1_024;
/// Maximum number of messages in a burst that are buffered before the live readers are notified.
const NOTIFY_BATCH_SIZE: usize = 256;
/// Pause before a subscription or a read is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The one subscription that all live readers of a room share, with a buffer of its newest messages.
pub struct SharedSubscription {
    ring: Arc<Mutex<RecentMessages>>,
    changed: watch::Receiver<()>,
    task: AbortHandle,
}

/// A bounded buffer of a room's newest messages. It has every message whose sequence number is in `from..next`.
#[derive(Default)]
struct RecentMessages {
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
    from: u64,
    next: u64,
    /// The reason why the subscription has ended. `None` while it is running.
    ended: Option<Failure>,
    /// The first sequence number that a restore has lost, if a restore ended the subscription.
    cut: Option<u64>,
}

/// The result of looking for a streaming reader's next messages in the buffer of a room's newest messages.
enum BufferLookup {
    Entries(Vec<Arc<Entry>>),
    /// The reader's next message is no longer buffered. The value is the first sequence number in the buffer.
    Behind(u64),
    Nothing,
}

impl RecentMessages {
    fn push(&mut self, entry: Entry) {
        self.bytes += entry.size();
        self.next = self.next.max(entry.place + 1);
        self.entries.push_back(Arc::new(entry));
        while self.entries.len() > BUFFERED_MESSAGES_MAX || self.bytes > BUFFERED_BYTES_MAX && self.entries.len() > 1 {
            let Some(oldest) = self.entries.pop_front() else { break };
            self.bytes -= oldest.size();
            self.from = oldest.place + 1;
        }
    }

    fn after(&self, next: u64) -> Result<BufferLookup> {
        if next < self.from {
            return Ok(BufferLookup::Behind(self.from));
        }
        let begin = self.entries.partition_point(|entry| entry.place < next);
        let entries: Vec<_> = self.entries.range(begin..).take(BATCH_SIZE).cloned().collect();
        match &self.ended {
            _ if !entries.is_empty() => Ok(BufferLookup::Entries(entries)),
            Some(failure) => Err(failure.clone()),
            None => Ok(BufferLookup::Nothing),
        }
    }
}

impl Drop for SharedSubscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn lock_message_buffer(ring: &Mutex<RecentMessages>) -> MutexGuard<'_, RecentMessages> {
    ring.lock()
}

impl Room {
    /// Returns the room's shared subscription, and starts it if needed. It ends when its last holder drops it.
    async fn get_or_start_subscription(self: &Arc<Self>) -> Result<Arc<SharedSubscription>> {
        let mut shared = self.tail.lock().await;
        if let Some(tail) = shared.upgrade().filter(|tail| lock_message_buffer(&tail.ring).ended.is_none()) {
            return Ok(tail);
        }
        let step = format!("follow {}", self.subject);
        let messages = self.bus.subscribe(self.subject.as_str()).await.during(&step)?;
        let next = messages.position(self.id).map_or(1, |next| next.0);
        let ring = Arc::new(Mutex::new(RecentMessages { from: next, next, ..RecentMessages::default() }));
        let (change, changed) = watch::channel(());
        let (room, kept) = (self.clone(), ring.clone());
        let task = tokio::spawn(async move {
            let failure = room.fill_message_buffer(messages, &kept, || change.send_replace(())).await;
            lock_message_buffer(&kept).ended = Some(failure.during(step));
            change.send_replace(());
        });
        let tail = Arc::new(SharedSubscription { ring, changed, task: task.abort_handle() });
        *shared = Arc::downgrade(&tail);
        Ok(tail)
    }

    /// Fills the buffer `ring` from the subscription `messages`, and calls `notify_followers` to wake the live readers.
    /// Returns the reason why the subscription ended.
    async fn fill_message_buffer(
        &self,
        mut messages: Messages,
        ring: &Mutex<RecentMessages>,
        notify_followers: impl Fn(),
    ) -> Failure {
        let mut unnotified = 0;
        loop {
            match messages.next_item().await {
                Some(Ok((Item::Message(message), refusal))) => {
                    let place = if message.ephemeral { lock_message_buffer(ring).next } else { message.sequence.0 };
                    let entry = Entry::new(place, messages.last_position(), &message, refusal);
                    lock_message_buffer(ring).push(entry);
                }
                Some(Ok(_)) => {}
                // The next call tries the same message again.
                Some(Err(error)) if error.is_transient() => {
                    notify_followers();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Some(Err(error)) => {
                    lock_message_buffer(ring).cut = error.cut().map(|cut| cut.0);
                    return error.into();
                }
                None => return Failure::of_code(ErrorCode::Draining, "the subscription has ended"),
            }
            unnotified += 1;
            if unnotified < NOTIFY_BATCH_SIZE && messages.has_more() {
                continue;
            }

            if self.is_stored
                && let Some(next) = messages.position(self.id)
            {
                // Other entries take a sequence as well.
                let mut ring = lock_message_buffer(ring);
                ring.next = ring.next.max(next.0);
            }
            unnotified = 0;
            notify_followers();
        }
    }

    /// Returns a streaming reader of the room that starts at the position `from`, or at the next new message if that is
    /// `None`. If `skips_deleted` is true and retention has already deleted the first messages, the reader skips them
    /// instead of failing.
    pub async fn follow(self: &Arc<Self>, from: Option<Position>, skips_deleted: bool) -> Result<Follower> {
        let tail = self.get_or_start_subscription().await?;
        let next =
            from.filter(|_| self.is_stored).unwrap_or_else(|| self.position(lock_message_buffer(&tail.ring).next));
        let changed = tail.changed.clone();
        Ok(Follower { room: self.clone(), changed, tail, next, skips_deleted, reading: JoinSet::new() })
    }
}

/// A live reader of a room. It has its own position, and shares the room's subscription with the other followers.
pub struct Follower {
    room: Arc<Room>,
    tail: Arc<SharedSubscription>,
    changed: watch::Receiver<()>,
    /// The position of the next message to return. An ephemeral room has no sequence numbers, so the subscription's own
    /// message counter is used instead.
    next: Position,
    /// True if the reader skips messages that retention has deleted, instead of failing. This holds only until it has
    /// returned its first messages.
    skips_deleted: bool,
    /// The task that is reading the page of stored messages at `next`, if one is running.
    reading: JoinSet<Result<Page>>,
}

impl Follower {
    /// Waits for messages, and returns the next batch. This is cancel safe.
    pub async fn next(&mut self) -> Result<Vec<Arc<Entry>>> {
        loop {
            self.changed.borrow_and_update();
            let found = lock_message_buffer(&self.tail.ring).after(self.next.sequence.0)?;
            match found {
                BufferLookup::Entries(entries) => {
                    if let Some(last) = entries.last() {
                        self.next = last.position.unwrap_or(self.next).at(Sequence(last.place + 1));
                    }
                    self.skips_deleted = false;
                    return Ok(entries);
                }
                BufferLookup::Behind(_) if self.room.is_stored => {
                    let Page { entries, next, .. } = self.read_stored_page().await?;
                    if next.sequence <= self.next.sequence {
                        // The subscription has not learnt of a restore yet.
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    self.next = next;
                    if !entries.is_empty() {
                        self.skips_deleted = false;
                        return Ok(entries);
                    }
                }
                // Missed messages are not stored.
                BufferLookup::Behind(from) => self.next.sequence = Sequence(from),
                BufferLookup::Nothing => drop(self.changed.changed().await),
            }
        }
    }

    /// Reads the page of stored messages at the follower's position. The read runs in a task, so it makes progress even
    /// if the caller keeps cancelling its wait.
    async fn read_stored_page(&mut self) -> Result<Page> {
        if self.reading.is_empty() {
            let room = self.room.clone();
            let start = match self.skips_deleted {
                true => PageStart::FromKept(self.next.sequence),
                false => PageStart::FromPosition(self.next),
            };
            let followers = Arc::strong_count(&self.tail);
            let count = BATCH_SIZE.max(CATCH_UP_MESSAGES_MAX / followers);
            self.reading.spawn(async move { room.page(start, count).await.during(format!("read {}", room.subject)) });
        }
        let read = self.reading.join_next().await.expect("a page is being read");
        read.map_err(|error| Failure::of_code(ErrorCode::Internal, format!("read {}: {error}", self.room.subject)))?
    }

    /// Returns the position to which this reader must go back, if a restore or a rollback has lost entries that it has
    /// already read.
    pub fn cut(&self) -> Option<Position> {
        let cut = Sequence(lock_message_buffer(&self.tail.ring).cut?);
        (self.room.is_stored && cut < self.next.sequence).then(|| self.next.at(cut))
    }

    /// Returns the position of the next message that this reader will get.
    pub fn position(&self) -> Position {
        self.next
    }
}
