//! A bounded queue of messages for another node. Adding to it never waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use unibus_proto::id::{ProducerId, RequesterId, RoomId};
use unibus_proto::limits::{EPHEMERAL_QUEUE_BYTES_MAX, EPHEMERAL_ROOMS_PER_NODE_MAX};
use unibus_proto::peer::{EphemeralFrame, InterestFrame, ephemeral_frame::Frame};
use unibus_proto::request::Audience;

/// Bytes that each queued frame counts towards the queue's limit, in addition to its own size.
const FRAME_OVERHEAD_BYTES: usize = 64;

/// The queue of ephemeral messages for one peer, with the rooms for which that peer has subscribers.
pub struct Outbox {
    state: Mutex<OutboxState>,
    wake: mpsc::Sender<()>,
    /// A semaphore that is closed when the peer is no longer a member, which wakes the task that sends to it.
    close_signal: Semaphore,
}

#[derive(Default)]
struct OutboxState {
    /// Rooms that the peer's subscribers listen to; empty while there is no stream.
    rooms: BTreeMap<RoomId, Subscribers>,
    queue: VecDeque<(Bytes, u32)>,
    bytes: usize,
    /// Version of the peer's newest update about its rooms, until this node has sent the confirmation.
    version_to_confirm: Option<u64>,
}

/// A peer's subscribers of one room.
struct Subscribers {
    /// The repliers among them, or `None` if any direct question may have a receiver.
    repliers: Option<BTreeSet<ProducerId>>,
    /// The requesters among them, or `None` if any answer may have a receiver.
    requesters: Option<BTreeSet<RequesterId>>,
    /// False if the peer has said that none of them is a replier.
    is_served: bool,
}

impl Subscribers {
    fn may_include(&self, audience: &Audience) -> bool {
        match audience {
            Audience::Requester(id) => self.requesters.as_ref().is_none_or(|known| known.contains(id)),
            Audience::Replier(id) => self.repliers.as_ref().is_none_or(|known| known.contains(id)),
            Audience::Repliers => self.repliers.as_ref().is_none_or(|known| !known.is_empty()),
        }
    }
}

impl Outbox {
    /// Creates an empty outbox, and the receiver that wakes its owner.
    pub fn new() -> (Arc<Self>, mpsc::Receiver<()>) {
        let (wake, woken) = mpsc::channel(1);
        (Arc::new(Self { state: Mutex::default(), wake, close_signal: Semaphore::new(0) }), woken)
    }

    /// Returns true if the peer has subscribers of the room.
    pub fn listens_to(&self, room: RoomId) -> bool {
        self.state().rooms.contains_key(&room)
    }

    /// Returns true if a subscriber on the peer may receive a message for any of `audiences`.
    pub fn reaches(&self, room: RoomId, audiences: &[Audience]) -> bool {
        self.state().rooms.get(&room).is_some_and(|known| audiences.iter().any(|audience| known.may_include(audience)))
    }

    /// Returns true if a subscriber of the room on the peer is a replier.
    pub fn is_served(&self, room: RoomId) -> bool {
        self.state().rooms.get(&room).is_some_and(|known| known.is_served)
    }

    /// Queues a frame with `count` messages if the peer listens to their room. Returns the number of older messages
    /// that were dropped to make space; `None` if the peer does not listen.
    pub fn offer(&self, room: RoomId, frame: &Bytes, count: u32) -> Option<u64> {
        let mut state = self.state();
        if !state.rooms.contains_key(&room) {
            return None;
        }
        let size = frame.len() + FRAME_OVERHEAD_BYTES;
        let mut dropped = 0;
        while state.bytes + size > EPHEMERAL_QUEUE_BYTES_MAX {
            let Some((oldest, messages)) = state.queue.pop_front() else { break };
            state.bytes -= oldest.len() + FRAME_OVERHEAD_BYTES;
            dropped += u64::from(messages);
        }
        state.bytes += size;
        state.queue.push_back((frame.clone(), count));
        drop(state);
        self.wake.try_send(()).ok();
        Some(dropped)
    }

    /// Applies a peer's update about the rooms for which it has subscribers. Returns false if the peer now has more
    /// rooms than the limit.
    pub fn learn(&self, said: InterestFrame) -> bool {
        let mut state = self.state();
        if said.anew {
            state.rooms.clear();
        }
        for room in said.remove.iter().filter_map(|room| RoomId::from_bytes(room).ok()) {
            state.rooms.remove(&room);
        }
        for room in said.add.iter().filter_map(|room| RoomId::from_bytes(room).ok()) {
            state.rooms.insert(room, Subscribers { repliers: None, requesters: None, is_served: true });
        }
        for room in said.unserved.iter().filter_map(|room| RoomId::from_bytes(room).ok()) {
            state.rooms.entry(room).and_modify(|known| known.is_served = false);
        }
        for room in &said.repliers {
            if let Ok(id) = RoomId::from_bytes(&room.room_id)
                && let Some(known) = state.rooms.get_mut(&id)
            {
                known.repliers = Some(room.producers.iter().filter_map(|id| ProducerId::from_bytes(id).ok()).collect());
                known.requesters =
                    room.requesters.as_ref().map(|ids| ids.as_chunks().0.iter().copied().map(RequesterId).collect());
            }
        }
        state.version_to_confirm = Some(said.version);
        let is_within = state.rooms.len() <= EPHEMERAL_ROOMS_PER_NODE_MAX;
        drop(state);
        self.wake.try_send(()).ok();
        is_within
    }

    /// Removes and returns the next frame to send. A pending confirmation goes before the messages.
    pub fn next(&self) -> Option<Bytes> {
        let mut state = self.state();
        if let Some(version) = state.version_to_confirm.take() {
            return Some(EphemeralFrame { frame: Some(Frame::Confirmed(version)) }.encode_to_vec().into());
        }
        let (frame, _) = state.queue.pop_front()?;
        state.bytes -= frame.len() + FRAME_OVERHEAD_BYTES;
        Some(frame)
    }

    /// Clears the outbox after the stream has ended; returns the number of messages lost.
    pub fn went_down(&self) -> u64 {
        let lost = std::mem::take(&mut *self.state());
        lost.queue.iter().map(|(_, count)| u64::from(*count)).sum()
    }

    /// Closes the outbox permanently, which ends the task that sends its messages to the peer.
    pub fn close(&self) {
        self.close_signal.close();
    }

    /// Returns true if the outbox was closed.
    pub fn is_closed(&self) -> bool {
        self.close_signal.is_closed()
    }

    /// Resolves when the outbox is closed.
    pub async fn closed(&self) {
        drop(self.close_signal.acquire().await);
    }

    fn state(&self) -> MutexGuard<'_, OutboxState> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: RoomId = RoomId([1; 16]);

    fn interest(version: u64, anew: bool, add: &[RoomId]) -> InterestFrame {
        InterestFrame {
            version,
            anew,
            add: add.iter().map(|room| room.to_bytes()).collect(),
            ..InterestFrame::default()
        }
    }

    #[test]
    fn only_what_the_peer_listens_to_is_queued() {
        let (outbox, mut woken) = Outbox::new();
        let frame = Bytes::from_static(b"x");
        assert_eq!(outbox.offer(ROOM, &frame, 1), None);
        assert!(outbox.learn(interest(1, true, &[ROOM])) && woken.try_recv().is_ok());
        assert_eq!(outbox.offer(ROOM, &frame, 1), Some(0));
        let first = EphemeralFrame::decode(outbox.next().expect("a frame")).expect("it is one");
        assert_eq!(first.frame, Some(Frame::Confirmed(1)));
        assert_eq!(outbox.next(), Some(frame.clone()));
        assert_eq!(outbox.next(), None);
        let remove = InterestFrame { version: 2, remove: vec![ROOM.to_bytes()], ..InterestFrame::default() };
        assert!(outbox.listens_to(ROOM));
        assert!(outbox.learn(remove));
        assert!(!outbox.listens_to(ROOM));
        assert_eq!(outbox.offer(ROOM, &frame, 1), None);
    }

    #[test]
    fn a_peer_that_lists_no_requesters_gets_every_answer() {
        let (outbox, _woken) = Outbox::new();
        let reached = |requesters: Option<Bytes>| {
            let listed = unibus_proto::peer::RoomRepliers { room_id: ROOM.to_bytes(), producers: vec![], requesters };
            assert!(outbox.learn(InterestFrame { repliers: vec![listed], ..interest(1, true, &[ROOM]) }));
            [1, 2, 3].map(|id| outbox.reaches(ROOM, &[Audience::Requester(RequesterId([id; 8]))]))
        };
        assert_eq!(reached(None), [true; 3]);
        assert_eq!(reached(Some(Bytes::new())), [false; 3]);
        assert_eq!(reached(Some([[1; 8], [3; 8]].concat().into())), [true, false, true]);
    }

    #[test]
    fn a_full_queue_drops_the_oldest_and_counts_them() {
        let (outbox, _woken) = Outbox::new();
        outbox.learn(interest(1, true, &[ROOM]));
        outbox.next();
        let frame = |n: u8| Bytes::from(vec![n; EPHEMERAL_QUEUE_BYTES_MAX / 3]);
        let dropped: Vec<_> = (0..4).map(|n| outbox.offer(ROOM, &frame(n), 10)).collect();
        assert_eq!(dropped, [Some(0), Some(0), Some(10), Some(10)]);
        let left: Vec<_> = std::iter::from_fn(|| outbox.next()).map(|frame| frame[0]).collect();
        assert_eq!(left, [2, 3]);
        assert_eq!(outbox.state().bytes, 0);
    }

    #[test]
    fn without_a_stream_nobody_listens() {
        let (outbox, _woken) = Outbox::new();
        outbox.learn(interest(1, true, &[ROOM]));
        outbox.offer(ROOM, &Bytes::from_static(b"x"), 7);
        assert_eq!(outbox.went_down(), 7);
        assert_eq!(outbox.offer(ROOM, &Bytes::from_static(b"x"), 1), None);
        assert_eq!(outbox.next(), None);
    }

    #[test]
    fn what_a_peer_may_listen_to_is_bounded() {
        let (outbox, _woken) = Outbox::new();
        let room = |n: usize| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&n.to_le_bytes());
            RoomId(id)
        };
        let rooms: Vec<_> = (0..EPHEMERAL_ROOMS_PER_NODE_MAX).map(room).collect();
        assert!(outbox.learn(interest(1, true, &rooms)));
        assert!(!outbox.learn(interest(2, false, &[room(EPHEMERAL_ROOMS_PER_NODE_MAX)])));
    }
}
