//! Tracks the calls on this node that watch a room's keys, locks or schedules. A change wakes only the calls whose kind
//! and prefix it matches; the other calls skip the change without reading it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::RoomId;
use unibus_proto::v1::StateKind;

/// The watch calls that wait for changes of keys, locks or schedules, indexed by room and call id.
#[derive(Default)]
pub struct Watchers(Mutex<WatchCalls>);

#[derive(Default)]
struct WatchCalls {
    last_id: u64,
    waiting: BTreeMap<(RoomId, u64), WatchCall>,
}

struct WatchCall {
    kind: StateKind,
    prefix: String,
    /// Revision up to which the room's changes are known not to concern this watch call, so that the call need not read
    /// them.
    skipped_revision: u64,
    /// Dropping this sender wakes the call; `None` once the call has been woken.
    wake: Option<oneshot::Sender<()>>,
}

/// The registration of one waiting watch call. Dropping it unregisters the call.
pub struct Watcher<'a> {
    watchers: &'a Watchers,
    call_key: (RoomId, u64),
    woken: oneshot::Receiver<()>,
}

impl Watchers {
    /// Registers a call that waits for changes after the revision `after`. The call is notified only of changes that
    /// are applied from now on, so the caller must read the earlier ones after registering.
    pub fn add(&self, room: RoomId, kind: StateKind, prefix: &str, after: u64) -> Watcher<'_> {
        let (wake, woken) = oneshot::channel();
        let mut calls = self.0.lock();
        calls.last_id += 1;
        let call_key = (room, calls.last_id);
        calls
            .waiting
            .insert(call_key, WatchCall { kind, prefix: prefix.into(), skipped_revision: after, wake: Some(wake) });
        Watcher { watchers: self, call_key, woken }
    }

    /// Number of waiting calls.
    pub fn count(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Tells the watch calls on `room` that the key, lock or schedule `name` has changed at `revision`. Wakes the calls
    /// whose kind and prefix match. The other calls record that they need not read this revision.
    pub(super) fn notify_of_change(&self, room: RoomId, kind: StateKind, name: &str, revision: u64) {
        let mut calls = self.0.lock();
        let of_room = calls.waiting.range_mut((room, 0)..=(room, u64::MAX)).map(|(_, call)| call);
        for call in of_room.filter(|call| call.wake.is_some() && revision > call.skipped_revision) {
            if call.kind == kind && name.starts_with(&call.prefix) {
                call.skipped_revision = revision - 1;
                call.wake = None;
            } else {
                call.skipped_revision = revision;
            }
        }
    }

    /// Wakes all watch calls. It is needed after a snapshot was installed, whose changes were not notified one by one.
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

    /// Returns the revision up to which no change since the call's registration matches its kind and prefix.
    pub fn skipped(&self) -> u64 {
        self.watchers.0.lock().waiting.get(&self.call_key).map_or(0, |call| call.skipped_revision)
    }
}

impl Drop for Watcher<'_> {
    fn drop(&mut self) {
        self.watchers.0.lock().waiting.remove(&self.call_key);
    }
}
