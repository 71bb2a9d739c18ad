//! Records when the bytes of a group's entries last moved, so that a slow link is not mistaken for a dead one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::id::NodeId;

use crate::env::{Env, InstantOf, now};
use crate::meter::Meter;

/// The bytes of entries that each peer has received from this node, in all groups.
pub(super) type LinkMeters<E> = Mutex<BTreeMap<NodeId, Meter<InstantOf<E>>>>;

/// The progress of one group's replication.
pub(crate) struct Progress<E: Env> {
    delivered: Mutex<BTreeMap<NodeId, InstantOf<E>>>,
    received: Mutex<Option<InstantOf<E>>>,
    meters: Arc<LinkMeters<E>>,
}

impl<E: Env> Progress<E> {
    pub(super) fn new(meters: Arc<LinkMeters<E>>) -> Self {
        Self { delivered: Mutex::default(), received: Mutex::default(), meters }
    }

    /// Records that a follower has confirmed `bytes` further bytes of entries.
    pub(super) fn note_delivered(&self, follower: NodeId, bytes: u64) {
        self.delivered.lock().insert(follower, now::<E>());
        self.meters.lock().entry(follower).or_default().add(bytes);
    }

    /// Records that bytes of entries have arrived from a leader.
    pub(super) fn note_received(&self) {
        *self.received.lock() = Some(now::<E>());
    }

    /// The last time at which a follower confirmed bytes of entries.
    pub fn delivered_at(&self, follower: NodeId) -> Option<InstantOf<E>> {
        self.delivered.lock().get(&follower).copied()
    }

    /// The last time at which bytes of entries arrived from a leader.
    pub fn received_at(&self) -> Option<InstantOf<E>> {
        *self.received.lock()
    }

    /// Bytes per second that a follower has confirmed during the last `time`, in all groups.
    pub fn link_rate(&self, follower: NodeId, time: Duration) -> u64 {
        self.meters.lock().get(&follower).map_or(0, |meter| meter.rate(time))
    }
}
