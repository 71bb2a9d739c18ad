//! The bounded queue of one subscription.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use unibus_proto::id::RoomId;
use unibus_proto::limits::SUBSCRIBER_QUEUE_BYTES_MAX;

use super::{Burst, Entries};

/// Maximum number of queued notices about membership and access. Beyond it the subscription is closed, and the client
/// can resume it.
const NOTICES_MAX: usize = 10_000;
/// Bytes that each queued item counts towards the queue's limit, in addition to the bytes that it holds.
const ITEM_OVERHEAD_BYTES: usize = 128;
/// Maximum number of notices that one call of `Mailbox::take` removes from the queue.
const NOTICES_PER_TAKE_MAX: usize = 64;

/// An item in a subscription's queue. The items from one Raft group are in log order.
#[derive(Clone, Debug)]
pub enum Item {
    /// New entries of a room, shared by all its subscribers.
    Entries(Entries),
    /// The subscriber's right to read this room may have changed, so the subscription must check it again.
    Member(RoomId),
    /// The subscriber's user or devices have changed, so the subscription must check its sign-in again.
    Access,
    /// The subscriber's rights have changed, so the subscription must check again which rooms it may read.
    Rights,
    /// The replica was replaced by a snapshot. Anything may have changed, so the subscription must check its rooms and
    /// rights again.
    Reset,
    /// Messages of an ephemeral room. They are stored nowhere else: those that do not fit are lost.
    Ephemeral(Burst),
    /// This node's permission to check access locally (a lease) has expired in some group, so the subscription must
    /// check whether its ephemeral rooms are affected.
    Lease,
}

impl Item {
    fn bytes(&self) -> usize {
        match self {
            Self::Entries(entries) => ITEM_OVERHEAD_BYTES + entries.bytes.len(),
            Self::Ephemeral(burst) => ITEM_OVERHEAD_BYTES + burst.bytes.len(),
            Self::Member(_) | Self::Access | Self::Rights | Self::Reset | Self::Lease => 0,
        }
    }
}

/// The bounded queue of one subscription. The node adds new entries and notices, and the subscriber's stream takes them
/// out.
pub struct Mailbox {
    state: Mutex<MailboxState>,
    wake: mpsc::Sender<()>,
}

#[derive(Default)]
struct MailboxState {
    /// The queued items other than ephemeral messages. Each has an arrival number, by which this queue and `ephemeral`
    /// are merged in order of arrival.
    queue: VecDeque<(u64, Item)>,
    bytes: usize,
    ephemeral: VecDeque<(u64, Burst)>,
    ephemeral_bytes: usize,
    last_arrival_number: u64,
    notice_count: usize,
    /// Rooms whose new entries are queued in this mailbox. The subscription reads other rooms from the segment files.
    live_rooms: BTreeSet<RoomId>,
    /// Rooms whose entries were dropped because the queue was full.
    dropped_rooms: BTreeSet<RoomId>,
    has_lost_notices: bool,
}

impl Mailbox {
    /// Creates an empty mailbox, and the receiver that wakes its owner when an item arrives.
    pub fn new() -> (Arc<Self>, mpsc::Receiver<()>) {
        let (wake, woken) = mpsc::channel(1);
        (Arc::new(Self { state: Mutex::default(), wake }), woken)
    }

    /// Adds an item to the subscription's queue. A room's entries are ignored unless [`set_live`](Self::set_live) was
    /// called for that room. When the queue is full, all queued entries are dropped, and their rooms are ignored again.
    pub fn push(&self, item: Item) {
        self.state().push(item);
        self.wake.try_send(()).ok();
    }

    /// Adds ephemeral messages. Returns the number of older messages that were dropped to make space.
    pub fn push_burst(&self, burst: Burst) -> u64 {
        let lost = self.state().push_burst(burst);
        self.wake.try_send(()).ok();
        lost
    }

    /// Removes the ephemeral messages of a room.
    pub fn discard_bursts(&self, room: RoomId) {
        let mut state = self.state();
        state.ephemeral.retain(|(_, burst)| burst.room != room);
        state.ephemeral_bytes = state.ephemeral.iter().map(|(_, burst)| ITEM_OVERHEAD_BYTES + burst.bytes.len()).sum();
    }

    /// Moves the next items to the end of `out`: about `bytes_max` bytes of entries, at least one item.
    pub fn take(&self, out: &mut VecDeque<Item>, bytes_max: usize) {
        let mut state = self.state();
        let mut bytes = 0;
        let mut notice_count = 0;
        while bytes < bytes_max && notice_count < NOTICES_PER_TAKE_MAX {
            let Some(item) = state.pop() else { return };
            match &item {
                Item::Entries(_) | Item::Ephemeral(_) => bytes += item.bytes(),
                Item::Member(_) | Item::Access | Item::Rights | Item::Reset | Item::Lease => notice_count += 1,
            }
            out.push_back(item);
        }
    }

    /// Marks a room as live: the mailbox queues its new entries from now on.
    pub fn set_live(&self, room: RoomId) {
        self.state().live_rooms.insert(room);
    }

    /// Makes the mailbox ignore new entries of `room` from now on.
    pub fn set_not_live(&self, room: RoomId) {
        self.state().live_rooms.remove(&room);
    }

    /// Returns the rooms whose entries were dropped from the full queue since the last call.
    pub fn take_dropped(&self) -> BTreeSet<RoomId> {
        std::mem::take(&mut self.state().dropped_rooms)
    }

    /// Returns true if the queue has overflowed and lost notices about membership or access. The subscription must then
    /// end.
    pub fn is_overrun(&self) -> bool {
        self.state().has_lost_notices
    }

    fn state(&self) -> MutexGuard<'_, MailboxState> {
        self.state.lock()
    }
}

impl MailboxState {
    fn push(&mut self, item: Item) {
        let item = match item {
            Item::Ephemeral(burst) => {
                self.push_burst(burst);
                return;
            }
            item => item,
        };
        match &item {
            Item::Entries(entries) if !self.live_rooms.contains(&entries.room) => return,
            Item::Entries(entries) if self.bytes + item.bytes() > SUBSCRIBER_QUEUE_BYTES_MAX => {
                return self.drop_entries(entries.room);
            }
            Item::Entries(_) => self.bytes += item.bytes(),
            _ if self.notice_count >= NOTICES_MAX => return self.has_lost_notices = true,
            _ => self.notice_count += 1,
        }
        self.last_arrival_number += 1;
        self.queue.push_back((self.last_arrival_number, item));
    }

    fn push_burst(&mut self, burst: Burst) -> u64 {
        let (size, mut lost) = (ITEM_OVERHEAD_BYTES + burst.bytes.len(), 0);
        while self.ephemeral_bytes + size > SUBSCRIBER_QUEUE_BYTES_MAX {
            let Some((_, oldest)) = self.pop_burst() else { break };
            lost += u64::from(oldest.count);
        }
        self.ephemeral_bytes += size;
        self.last_arrival_number += 1;
        self.ephemeral.push_back((self.last_arrival_number, burst));
        lost
    }

    fn pop_burst(&mut self) -> Option<(u64, Burst)> {
        let (place, burst) = self.ephemeral.pop_front()?;
        self.ephemeral_bytes -= ITEM_OVERHEAD_BYTES + burst.bytes.len();
        Some((place, burst))
    }

    /// Removes and returns the item that arrived first, whether it is an ephemeral message or another item.
    fn pop(&mut self) -> Option<Item> {
        let place = |front: Option<u64>| front.unwrap_or(u64::MAX);
        let other = place(self.queue.front().map(|(place, _)| *place));
        if place(self.ephemeral.front().map(|(place, _)| *place)) < other {
            return self.pop_burst().map(|(_, burst)| Item::Ephemeral(burst));
        }
        let (_, item) = self.queue.pop_front()?;
        match &item {
            Item::Entries(_) => self.bytes -= item.bytes(),
            _ => self.notice_count -= 1,
        }
        Some(item)
    }

    fn drop_entries(&mut self, also: RoomId) {
        let mut dropped = BTreeSet::from([also]);
        self.queue.retain(|(_, item)| match item {
            Item::Entries(entries) => {
                dropped.insert(entries.room);
                false
            }
            _ => true,
        });
        self.live_rooms.retain(|room| !dropped.contains(room));
        self.dropped_rooms.append(&mut dropped);
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: RoomId = RoomId([1; 16]);

    fn entries(room: RoomId, sequence: u64, bytes: usize) -> Item {
        Item::Entries(Entries {
            room,
            first: sequence,
            count: 1,
            bytes: vec![0; bytes].into(),
            committed: None,
            expires_ms: 0,
            has_runs: false,
        })
    }

    fn taken(mailbox: &Mailbox, bytes_max: usize) -> VecDeque<Item> {
        let mut out = VecDeque::new();
        mailbox.take(&mut out, bytes_max);
        out
    }

    fn sequences(items: &VecDeque<Item>) -> Vec<u64> {
        let first = |item: &Item| match item {
            Item::Entries(entries) => Some(entries.first),
            _ => None,
        };
        items.iter().filter_map(first).collect()
    }

    #[test]
    fn only_live_rooms_are_queued() {
        let (mailbox, mut woken) = Mailbox::new();
        mailbox.push(entries(ROOM, 1, 10));
        assert!(taken(&mailbox, 1).is_empty());
        mailbox.set_live(ROOM);
        mailbox.push(entries(ROOM, 2, 10));
        assert!(woken.try_recv().is_ok());
        assert_eq!(sequences(&taken(&mailbox, 1)), [2]);
    }

    #[test]
    fn as_much_is_taken_as_was_asked_for_and_at_least_one() {
        let (mailbox, _woken) = Mailbox::new();
        mailbox.set_live(ROOM);
        (1..=5).for_each(|sequence| mailbox.push(entries(ROOM, sequence, 1_000)));
        mailbox.push(Item::Access);
        assert_eq!(sequences(&taken(&mailbox, 1)), [1]);
        assert_eq!(sequences(&taken(&mailbox, 2 * (1_000 + ITEM_OVERHEAD_BYTES))), [2, 3]);
        assert_eq!(taken(&mailbox, usize::MAX).len(), 3);
        let state = mailbox.state();
        assert_eq!((state.bytes, state.notice_count), (0, 0));
    }

    #[test]
    fn a_full_mailbox_drops_entries_keeps_notices_and_says_which_rooms() {
        let (mailbox, _woken) = Mailbox::new();
        let other = RoomId([2; 16]);
        mailbox.set_live(ROOM);
        mailbox.set_live(other);
        mailbox.push(entries(ROOM, 1, SUBSCRIBER_QUEUE_BYTES_MAX / 2));
        mailbox.push(Item::Member(other));
        mailbox.push(entries(ROOM, 2, SUBSCRIBER_QUEUE_BYTES_MAX / 2));
        assert_eq!(mailbox.take_dropped(), BTreeSet::from([ROOM]));
        assert!(matches!(taken(&mailbox, 1).pop_front(), Some(Item::Member(_))));
        mailbox.push(entries(ROOM, 3, 1));
        assert!(taken(&mailbox, 1).is_empty(), "the room is read from the segments now");
        mailbox.push(entries(other, 1, 1));
        assert_eq!(taken(&mailbox, 1).len(), 1, "the other room was not hurt");
    }

    fn burst(n: u8, bytes: usize) -> Burst {
        Burst::new(ROOM, 10, vec![n; bytes].into())
    }

    #[test]
    fn of_ephemeral_messages_the_oldest_are_dropped_and_counted_and_nothing_else_is() {
        let (mailbox, _woken) = Mailbox::new();
        mailbox.set_live(ROOM);
        assert_eq!(mailbox.push_burst(burst(1, SUBSCRIBER_QUEUE_BYTES_MAX / 2)), 0);
        mailbox.push(entries(ROOM, 1, SUBSCRIBER_QUEUE_BYTES_MAX / 2));
        mailbox.push(Item::Member(ROOM));
        assert_eq!(mailbox.push_burst(burst(2, SUBSCRIBER_QUEUE_BYTES_MAX / 3)), 0);
        assert_eq!(mailbox.push_burst(burst(3, SUBSCRIBER_QUEUE_BYTES_MAX / 3)), 10, "the first goes");
        let words = taken(&mailbox, usize::MAX).into_iter().map(|item| match item {
            Item::Ephemeral(burst) => format!("burst {}", burst.bytes[0]),
            Item::Entries(entries) => format!("entry {}", entries.first),
            other => format!("{other:?}"),
        });
        let member = Item::Member(ROOM);
        let expected = ["entry 1".into(), format!("{member:?}"), "burst 2".into(), "burst 3".into()];
        assert_eq!(words.collect::<Vec<_>>(), expected, "in the order in which they came");
        let state = mailbox.state();
        assert_eq!((state.bytes, state.ephemeral_bytes, state.notice_count), (0, 0, 0));
    }

    #[test]
    fn too_many_notices_overrun() {
        let (mailbox, _woken) = Mailbox::new();
        (0..NOTICES_MAX).for_each(|_| mailbox.push(Item::Access));
        assert!(!mailbox.is_overrun());
        mailbox.push(Item::Access);
        assert!(mailbox.is_overrun());
    }
}
