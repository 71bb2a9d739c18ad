//! The calls on this node that wait for a change of a room's state. A change wakes only those that select it, and the
//! others skip it without reading it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::RoomId;
use unibus_proto::v1::StateKind;

/// The waiting calls, by room and by a number.
#[derive(Default)]
pub struct Watchers(Mutex<Calls>);

#[derive(Default)]
struct Calls {
    last_id: u64,
    waiting: BTreeMap<(RoomId, u64), Call>,
}

struct Call {
    kind: StateKind,
    prefix: String,
    /// The call selects no change that it has been told of up to this revision.
    skipped: u64,
    /// `None` once the call has been woken.
    wake: Option<oneshot::Sender<()>>,
}

/// A waiting call. It is forgotten on drop.
pub struct Watcher<'a> {
    watchers: &'a Watchers,
    place: (RoomId, u64),
    woken: oneshot::Receiver<()>,
}

impl Watchers {
    /// Adds a call that waits for changes after a revision. It is told only of changes that are applied from now on, so
    /// the caller must read the earlier ones afterwards.
    pub fn add(&self, room: RoomId, kind: StateKind, prefix: &str, after: u64) -> Watcher<'_> {
        let (wake, woken) = oneshot::channel();
        let mut calls = self.0.lock();
        calls.last_id += 1;
        let place = (room, calls.last_id);
        calls.waiting.insert(place, Call { kind, prefix: prefix.into(), skipped: after, wake: Some(wake) });
        Watcher { watchers: self, place, woken }
    }

    /// Number of waiting calls.
    pub fn count(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Tells the calls of a room of its next change.
    pub(super) fn tell(&self, room: RoomId, kind: StateKind, name: &str, revision: u64) {
        let mut calls = self.0.lock();
        let of_room = calls.waiting.range_mut((room, 0)..=(room, u64::MAX)).map(|(_, call)| call);
        for call in of_room.filter(|call| call.wake.is_some() && revision > call.skipped) {
            if call.kind == kind && name.starts_with(&call.prefix) {
                call.skipped = revision - 1;
                call.wake = None;
            } else {
                call.skipped = revision;
            }
        }
    }

    /// Wakes all calls, because a snapshot has brought changes of which they were not told.
    pub(super) fn wake_all(&self) {
        self.0.lock().waiting.values_mut().for_each(|call| call.wake = None);
    }
}

impl Watcher<'_> {
    /// Resolves when the call may have a change to read.
    pub async fn woken(&mut self) {
        // The call is woken by dropping the sender.
        let _ = (&mut self.woken).await;
    }

    /// The revision up to which the call selects none of the changes that were applied since it was added.
    pub fn skipped(&self) -> u64 {
        self.watchers.0.lock().waiting.get(&self.place).map_or(0, |call| call.skipped)
    }
}

impl Drop for Watcher<'_> {
    fn drop(&mut self) {
        self.watchers.0.lock().waiting.remove(&self.place);
    }
}
