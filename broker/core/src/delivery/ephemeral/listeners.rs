//! Tracks this node's subscriptions to ephemeral rooms, and tells the other nodes which rooms have subscribers here.
//! The repliers of stored rooms are listed too, so that every node knows whether a room is served.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::entry_at;
use unibus_proto::id::RoomId;
use unibus_proto::limits::EPHEMERAL_ROOMS_PER_NODE_MAX;
use unibus_proto::peer::{InterestFrame, RoomRepliers};
use unibus_proto::request::{Audience, Selector, audiences};
use unibus_proto::v1::Delivery;
use unibus_proto::v1::delivery::Entry;
use unibus_raft_store::env::{Env, timeout};

use crate::delivery::fanout::{Burst, Mailbox, Notices, Returnable};
use crate::failure::Failure;

/// Maximum number of room ids in one update that tells a peer which rooms have subscribers here. A full update has 180
/// KiB, without its repliers.
const ROOMS_PER_FRAME: usize = 10_000;
/// Maximum number of repliers that one such update names. Rooms whose repliers do not fit are sent without them.
const REPLIERS_PER_FRAME: usize = 10_000;
/// The same limit for requesters.
const REQUESTERS_PER_FRAME: usize = 10_000;
/// Maximum number of requesters that an update names for one room. Each change repeats the list, so a room with more of
/// them gets all answers instead.
const REQUESTERS_PER_ROOM_MAX: usize = 1_024;
/// Timeout for the other nodes to confirm which rooms have subscribers on this node.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);
/// Retry delay suggested to a subscriber when the node has reached its limit of ephemeral rooms with subscribers.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(5);

/// This node's subscriptions to ephemeral rooms, and the pending updates about them for each other node.
#[derive(Default)]
pub struct Listeners {
    state: Mutex<ListenersState>,
}

#[derive(Default)]
struct ListenersState {
    last_id: u64,
    rooms: BTreeMap<RoomId, RoomListeners>,
    peer_updates: BTreeMap<u64, PeerUpdates>,
}

/// The queues of the subscriptions that listen to one ephemeral room, by listener id.
#[derive(Default)]
struct RoomListeners {
    unfiltered: BTreeMap<u64, Arc<Mailbox>>,
    /// The listeners that want only messages for one requester or replier. They are ordered by that recipient, so that
    /// delivering a message visits only the listeners that get it.
    by_audience: BTreeMap<(Audience, u64), Arc<Mailbox>>,
}

/// State of the updates that tell one other node which rooms have listeners on this node.
struct PeerUpdates {
    wake: mpsc::Sender<()>,
    /// The changes that were not sent yet: true if the room now has listeners, and false if it has lost them.
    changes: BTreeMap<RoomId, bool>,
    /// True if the next update to the peer must start a full list of the rooms with listeners, which replaces all
    /// earlier updates.
    needs_full_list: bool,
    /// Version number of the last update that was sent to the peer. Each update increments it.
    version: u64,
    confirmed_version: u64,
    confirmation_waiters: Vec<(u64, oneshot::Sender<()>)>,
}

/// The registration of a subscription's queue for the messages of an ephemeral room. Dropping it ends the registration.
pub struct Listener {
    listeners: Arc<Listeners>,
    room: RoomId,
    selector: Option<Selector>,
    id: u64,
}

/// The stream of updates that tells one other node which rooms have listeners here. Dropping it ends the updates.
pub struct Feed {
    listeners: Arc<Listeners>,
    id: u64,
}

impl Listeners {
    /// Registers a subscription's queue for the messages of an ephemeral room, until the returned listener is dropped.
    pub fn listen(
        self: &Arc<Self>,
        room: RoomId,
        selector: Option<Selector>,
        mailbox: &Arc<Mailbox>,
    ) -> Result<Listener, Failure> {
        let mut state = self.state();
        if !state.rooms.contains_key(&room) && state.rooms.len() >= EPHEMERAL_ROOMS_PER_NODE_MAX {
            let message = format!(
                "subscribe: this node has reached its limit of {EPHEMERAL_ROOMS_PER_NODE_MAX} ephemeral rooms with \
                 subscribers; use another node"
            );
            return Err(Failure::new(ErrorCode::Overloaded, message).after(FULL_RETRY_DELAY));
        }
        state.last_id += 1;
        let id = state.last_id;
        let mailboxes = state.rooms.entry(room).or_default();
        let is_news = mailboxes.is_changed_by(selector);
        mailboxes.insert(id, selector, mailbox);
        if is_news {
            state.queue_room_change(room, true);
        }
        Ok(Listener { listeners: Arc::clone(self), room, selector, id })
    }

    /// Delivers messages to the listeners of their room. Returns the number of older messages that were dropped to make
    /// space, or `None` if the room has no listener.
    ///
    /// `returns` is given for direct questions that no other node has, and gets a notice of each that reaches nobody.
    pub fn deliver(&self, burst: &Burst, returns: Option<&Notices>) -> Option<u64> {
        let dropped = self.state().rooms.get(&burst.room).map(|room| room.deliver(burst, returns));
        if dropped.is_none()
            && let Some(returns) = returns
        {
            return_questions(burst, returns);
        }
        dropped
    }

    /// Delivers notices of undelivered questions to their requesters, and to no listener of all messages.
    pub fn deliver_notices(&self, notices: &Burst) {
        if let Some(room) = self.state().rooms.get(&notices.room) {
            room.deliver_by_audience(notices, None);
        }
    }

    /// Returns true if a listener of the room is a replier.
    pub fn is_served(&self, room: RoomId) -> bool {
        self.state().rooms.get(&room).is_some_and(RoomListeners::is_served)
    }

    /// Returns true if a listener of the room would receive a message for any of `audiences`.
    pub fn reaches(&self, room: RoomId, audiences: &[Audience]) -> bool {
        let state = self.state();
        let Some(room) = state.rooms.get(&room) else { return false };
        !room.unfiltered.is_empty() || audiences.iter().any(|&audience| room.includes(audience))
    }

    /// Starts the updates that tell another node which rooms have listeners here. The returned receiver is signalled
    /// when there is an update to send.
    pub fn feed(self: &Arc<Self>) -> (Feed, mpsc::Receiver<()>) {
        let (wake, woken) = mpsc::channel(1);
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        let changes = state.rooms.keys().map(|&room| (room, true)).collect();
        let feed = PeerUpdates {
            wake,
            changes,
            needs_full_list: true,
            version: 0,
            confirmed_version: 0,
            confirmation_waiters: Vec::new(),
        };
        state.peer_updates.insert(id, feed);
        (Feed { listeners: Arc::clone(self), id }, woken)
    }

    /// Waits until every connected node has confirmed the current list of rooms with listeners, but at most 500 ms plus
    /// `allowance`.
    pub async fn told<E: Env>(&self, allowance: Duration) {
        let waiting: Vec<_> =
            self.state().peer_updates.values_mut().filter_map(PeerUpdates::confirmation_receiver).collect();
        if !waiting.is_empty() {
            // A feed that ends drops its sender, as there is no node left to tell.
            timeout::<E, _>(CONFIRM_TIMEOUT + allowance, futures::future::join_all(waiting)).await;
        }
    }

    /// Returns the number of nodes that have confirmed the current list of rooms with listeners.
    pub fn told_nodes(&self) -> usize {
        self.state().peer_updates.values().filter(|feed| feed.confirmed_version > 0 && feed.is_confirmed()).count()
    }

    fn state(&self) -> MutexGuard<'_, ListenersState> {
        self.state.lock()
    }
}

impl RoomListeners {
    fn insert(&mut self, id: u64, selector: Option<Selector>, mailbox: &Arc<Mailbox>) {
        if selector.is_none() {
            self.unfiltered.insert(id, Arc::clone(mailbox));
        }
        for audience in selector.into_iter().flat_map(Selector::audiences) {
            self.by_audience.insert((audience, id), Arc::clone(mailbox));
        }
    }

    fn remove(&mut self, id: u64, selector: Option<Selector>) {
        self.unfiltered.remove(&id);
        for audience in selector.into_iter().flat_map(Selector::audiences) {
            self.by_audience.remove(&(audience, id));
        }
    }

    fn is_empty(&self) -> bool {
        self.unfiltered.is_empty() && self.by_audience.is_empty()
    }

    fn includes(&self, audience: Audience) -> bool {
        self.by_audience.range((audience, 0)..=(audience, u64::MAX)).next().is_some()
    }

    fn is_served(&self) -> bool {
        self.includes(Audience::Repliers)
    }

    /// Returns true if a further listener with this selector may change what the other nodes are told about the room.
    fn is_changed_by(&self, selector: Option<Selector>) -> bool {
        matches!(selector, Some(Selector::Replier(_))) || self.unfiltered.is_empty()
    }

    /// Returns the ids of the requesters; `None` if there are more than `count_max`.
    fn requesters(&self, count_max: usize) -> Option<Vec<[u8; 8]>> {
        let requester = |(audience, _): &(Audience, u64)| match *audience {
            Audience::Requester(requester) => Some(requester.0),
            Audience::Replier(_) | Audience::Repliers => None,
        };
        let ids: Vec<_> = self.by_audience.keys().filter_map(requester).take(count_max + 1).collect();
        (ids.len() <= count_max).then_some(ids)
    }

    /// Returns the producers whose direct questions have a listener; `None` if a listener receives all messages.
    fn repliers(&self) -> Option<Vec<Bytes>> {
        let producer = |(audience, _): &(Audience, u64)| match *audience {
            Audience::Replier(producer) => Some(producer.to_bytes()),
            Audience::Requester(_) | Audience::Repliers => None,
        };
        self.unfiltered.is_empty().then(|| self.by_audience.keys().filter_map(producer).collect())
    }

    /// Puts a batch of ephemeral messages into the queues of the listeners that want them. Returns the number of older
    /// messages that were dropped to make space.
    fn deliver(&self, burst: &Burst, returns: Option<&Notices>) -> u64 {
        let dropped: u64 = self.unfiltered.values().map(|mailbox| mailbox.push_burst(burst.clone())).sum();
        if self.by_audience.is_empty() {
            return dropped;
        }
        // A listener of all messages may be the replier.
        dropped + self.deliver_by_audience(burst, returns.filter(|_| self.unfiltered.is_empty()))
    }

    fn deliver_by_audience(&self, burst: &Burst, returns: Option<&Notices>) -> u64 {
        let mut dropped = 0;
        let mut next = 0;
        for _ in 0..burst.count {
            let Ok(entry) = entry_at(&burst.bytes, next) else { break };
            let encoded = &burst.bytes[next..entry.end];
            next = entry.end;
            let decoded = Delivery::decode(burst.bytes.slice(entry));
            let Ok(Delivery { entry: Some(Entry::Message(message)), time_ms, .. }) = decoded else { continue };
            let recipients = audiences(&message.headers);
            let returnable = returns.map(|returns| Returnable::new(burst.room, time_ms, message, returns));

            // A slice would keep the whole burst in memory, beyond the limit of the mailbox.
            let mut bytes = (burst.count == 1).then(|| burst.bytes.clone());
            for audience in recipients {
                for (_, mailbox) in self.by_audience.range((audience, 0)..=(audience, u64::MAX)) {
                    let bytes = bytes.get_or_insert_with(|| Bytes::copy_from_slice(encoded)).clone();
                    dropped +=
                        mailbox.push_burst(Burst { room: burst.room, count: 1, bytes, returnable: returnable.clone() });
                }
            }
        }
        dropped
    }
}

/// Returns direct questions to their requesters, because no listener gets them.
pub fn return_questions(questions: &Burst, returns: &Notices) {
    RoomListeners::default().deliver_by_audience(questions, Some(returns));
}

impl ListenersState {
    fn queue_room_change(&mut self, room: RoomId, is_wanted: bool) {
        for feed in self.peer_updates.values_mut() {
            feed.changes.insert(room, is_wanted);
            // The node has not taken updates for long: replace them with the full list.
            if feed.changes.len() > 2 * EPHEMERAL_ROOMS_PER_NODE_MAX {
                feed.needs_full_list = true;
                feed.changes = self.rooms.keys().map(|&room| (room, true)).collect();
                // The room is not in the list yet, or no longer.
                feed.changes.insert(room, is_wanted);
            }
            feed.wake.try_send(()).ok();
        }
    }
}

impl PeerUpdates {
    fn frame(&mut self) -> InterestFrame {
        self.version += 1;
        let mut frame = InterestFrame {
            version: self.version,
            anew: std::mem::take(&mut self.needs_full_list),
            ..InterestFrame::default()
        };
        for _ in 0..ROOMS_PER_FRAME {
            let Some((room, is_wanted)) = self.changes.pop_first() else { break };
            let list = if is_wanted { &mut frame.add } else { &mut frame.remove };
            list.push(room.to_bytes());
        }
        if !self.changes.is_empty() {
            self.wake.try_send(()).ok();
        }
        frame
    }

    /// Returns the version number that the updates to the peer will have reached once all pending changes are sent.
    fn last_version(&self) -> u64 {
        self.version + self.changes.len().div_ceil(ROOMS_PER_FRAME) as u64
    }

    fn is_confirmed(&self) -> bool {
        self.last_version() <= self.confirmed_version
    }

    fn confirmation_receiver(&mut self) -> Option<oneshot::Receiver<()>> {
        if self.is_confirmed() {
            return None;
        }
        let version = self.last_version();
        let (confirmed, waiting) = oneshot::channel();
        self.confirmation_waiters.retain(|(_, waiting)| !waiting.is_closed());
        self.confirmation_waiters.push((version, confirmed));
        Some(waiting)
    }

    fn confirm(&mut self, version: u64) {
        self.confirmed_version = self.confirmed_version.max(version);
        for (at, waiting) in std::mem::take(&mut self.confirmation_waiters) {
            if at > self.confirmed_version {
                self.confirmation_waiters.push((at, waiting));
            } else {
                waiting.send(()).ok();
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut state = self.listeners.state();
        let Some(mailboxes) = state.rooms.get_mut(&self.room) else { return };
        mailboxes.remove(self.id, self.selector);
        if mailboxes.is_empty() {
            state.rooms.remove(&self.room);
            state.queue_room_change(self.room, false);
        } else if mailboxes.is_changed_by(self.selector) {
            state.queue_room_change(self.room, true);
        }
    }
}

impl Feed {
    /// Returns the next frame to send to the other node. A frame without changes serves as a heartbeat.
    pub fn frame(&self) -> InterestFrame {
        let mut state = self.listeners.state();
        let mut frame = state.peer_updates.get_mut(&self.id).map(PeerUpdates::frame).unwrap_or_default();
        let mut space = REPLIERS_PER_FRAME;
        let mut requester_space = REQUESTERS_PER_FRAME;
        for room_id in &frame.add {
            let room = RoomId::from_bytes(room_id).ok().and_then(|room| state.rooms.get(&room));
            if !room.is_some_and(RoomListeners::is_served) {
                frame.unserved.push(room_id.clone());
            }
            let Some(producers) = room.and_then(RoomListeners::repliers) else { continue };
            let Some(left) = space.checked_sub(producers.len().max(1)) else { continue };
            space = left;
            let requesters = room.and_then(|room| room.requesters(requester_space.min(REQUESTERS_PER_ROOM_MAX)));
            requester_space -= requesters.as_ref().map_or(0, Vec::len);
            let requesters = requesters.map(|ids| ids.into_flattened().into());
            frame.repliers.push(RoomRepliers { room_id: room_id.clone(), producers, requesters });
        }
        frame
    }

    /// Records that the other node has processed all updates about rooms with listeners, up to `version`.
    pub fn confirm(&self, version: u64) {
        if let Some(feed) = self.listeners.state().peer_updates.get_mut(&self.id) {
            feed.confirm(version);
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.listeners.state().peer_updates.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::{ProducerId, RequesterId};

    use super::*;
    use crate::delivery::ephemeral::outbox::Outbox;

    const ROOM: RoomId = RoomId([1; 16]);

    #[test]
    fn a_node_is_told_when_the_first_comes_and_when_the_last_goes() {
        let listeners = Arc::<Listeners>::default();
        let (mailbox, _woken) = Mailbox::new();
        let before = listeners.listen(RoomId([9; 16]), None, &mailbox).expect("there is room");
        let (feed, mut woken) = listeners.feed();
        let first = feed.frame();
        assert_eq!((first.version, first.anew, first.add.len()), (1, true, 1));
        let one = listeners.listen(ROOM, None, &mailbox).expect("there is room");
        let replier = Selector::Replier(ProducerId([2; 8]));
        let two = listeners.listen(ROOM, Some(replier), &mailbox).expect("there is room");
        assert!(woken.try_recv().is_ok());
        let added = feed.frame();
        assert_eq!((added.version, added.anew, added.add, added.remove), (2, false, vec![ROOM.to_bytes()], vec![]));
        assert!(added.repliers.is_empty(), "one listener receives every question");
        drop(one);
        assert!(woken.try_recv().is_ok());
        let narrowed = feed.frame();
        assert!(narrowed.remove.is_empty(), "somebody listens still");
        let producers = vec![ProducerId([2; 8]).to_bytes()];
        assert_eq!(
            narrowed.repliers,
            [RoomRepliers { room_id: ROOM.to_bytes(), producers, requesters: Some(Bytes::new()) }]
        );
        drop(two);
        assert!(woken.try_recv().is_ok());
        assert_eq!(feed.frame().remove, [ROOM.to_bytes()]);
        drop((before, feed));
        let state = listeners.state();
        assert!(state.rooms.is_empty() && state.peer_updates.is_empty());
    }

    #[test]
    fn requesters_are_named_until_a_room_has_too_many() {
        let listeners = Arc::<Listeners>::default();
        let (mailbox, _woken) = Mailbox::new();
        let (feed, _feed_woken) = listeners.feed();
        let listen = |number: usize| {
            let selector = Selector::Requester(RequesterId((number as u64).to_be_bytes()));
            listeners.listen(ROOM, Some(selector), &mailbox).expect("there is room")
        };
        let named = || feed.frame().repliers[0].requesters.as_ref().map(|ids| ids.len() / 8);

        let _all: Vec<_> = (0..REQUESTERS_PER_ROOM_MAX).map(listen).collect();
        assert_eq!(named(), Some(REQUESTERS_PER_ROOM_MAX));
        let further = listen(REQUESTERS_PER_ROOM_MAX);
        assert_eq!(named(), None);
        drop(further);
        assert_eq!(named(), Some(REQUESTERS_PER_ROOM_MAX));
    }

    #[test]
    fn who_waits_is_woken_when_what_he_added_is_confirmed() {
        let listeners = Arc::<Listeners>::default();
        let (mailbox, _woken) = Mailbox::new();
        let (feed, _feed_woken) = listeners.feed();
        feed.frame();
        feed.confirm(1);
        assert!(
            listeners.state().peer_updates.values_mut().all(|feed| feed.confirmation_receiver().is_none()),
            "nothing to wait for"
        );
        let _listener = listeners.listen(ROOM, None, &mailbox).expect("there is room");
        let mut waiting = listeners
            .state()
            .peer_updates
            .values_mut()
            .find_map(PeerUpdates::confirmation_receiver)
            .expect("it is not told yet");
        feed.frame();
        feed.confirm(1);
        assert_eq!(waiting.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        feed.confirm(2);
        assert_eq!(waiting.try_recv(), Ok(()));
    }

    /// P12: the updates that wait for a node are bounded, and none is lost for it.
    #[test]
    fn p12_a_node_that_does_not_listen_for_long_is_told_anew_all_that_counts() {
        let listeners = Arc::<Listeners>::default();
        let (mailbox, _woken) = Mailbox::new();
        let (feed, _feed_woken) = listeners.feed();
        let (outbox, _outbox_woken) = Outbox::new();
        let _listener = listeners.listen(ROOM, None, &mailbox).expect("there is room");
        assert!(outbox.learn(feed.frame()));
        for n in 0..=2 * EPHEMERAL_ROOMS_PER_NODE_MAX {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&n.to_le_bytes());
            drop(listeners.listen(RoomId(id), None, &mailbox).expect("there is room"));
            let waiting = listeners.state().peer_updates.values().map(|feed| feed.changes.len()).max();
            assert!(waiting.is_some_and(|changes| changes <= 2 * EPHEMERAL_ROOMS_PER_NODE_MAX), "{waiting:?}");
        }
        while listeners.state().peer_updates.values().any(|feed| !feed.changes.is_empty()) {
            assert!(outbox.learn(feed.frame()));
        }
        assert_eq!(outbox.offer(ROOM, &Bytes::new(), 1), Some(0), "it is listened to all the time");
    }

    #[test]
    fn many_rooms_are_told_in_several_frames() {
        let listeners = Arc::<Listeners>::default();
        let (mailbox, _woken) = Mailbox::new();
        let listen = |n: usize| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&n.to_le_bytes());
            listeners.listen(RoomId(id), None, &mailbox).expect("there is room")
        };
        let all: Vec<_> = (0..ROOMS_PER_FRAME + 1).map(listen).collect();
        let (feed, mut woken) = listeners.feed();
        let first = feed.frame();
        assert!(woken.try_recv().is_ok(), "there is more");
        let second = feed.frame();
        assert_eq!((first.anew, first.add.len(), second.anew, second.add.len()), (true, ROOMS_PER_FRAME, false, 1));
        drop(all);
    }
}
