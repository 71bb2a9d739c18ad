//! Records when bytes of a group's entries were last transferred, so that a slow link is not mistaken for a dead one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::id::NodeId;

use crate::env::{Env, InstantOf, now};
use crate::meter::Meter;

/// For each peer, a throughput meter for the entries that it has received from this node, summed over all groups.
pub(super) type LinkMeters<E> = Mutex<BTreeMap<NodeId, Meter<InstantOf<E>>>>;

/// Records when one group last delivered entries to each follower, and when it last received entries from a leader.
pub(crate) struct Progress<E: Env> {
    last_delivered_at: Mutex<BTreeMap<NodeId, InstantOf<E>>>,
    last_received_at: Mutex<Option<InstantOf<E>>>,
    meters: Arc<LinkMeters<E>>,
}

impl<E: Env> Progress<E> {
    pub(super) fn new(meters: Arc<LinkMeters<E>>) -> Self {
        Self { last_delivered_at: Mutex::default(), last_received_at: Mutex::default(), meters }
    }

    /// Records that a follower has confirmed `bytes` further bytes of entries.
    pub(super) fn note_delivered(&self, follower: NodeId, bytes: u64) {
        self.last_delivered_at.lock().insert(follower, now::<E>());
        self.meters.lock().entry(follower).or_default().add(bytes);
    }

    /// Records that bytes of entries have arrived from a leader.
    pub(super) fn note_received(&self) {
        *self.last_received_at.lock() = Some(now::<E>());
    }

    /// The last time at which a follower confirmed bytes of entries.
    pub fn delivered_at(&self, follower: NodeId) -> Option<InstantOf<E>> {
        self.last_delivered_at.lock().get(&follower).copied()
    }

    /// The last time at which bytes of entries arrived from a leader.
    pub fn received_at(&self) -> Option<InstantOf<E>> {
        *self.last_received_at.lock()
    }

    /// Bytes per second that a follower has confirmed during the last `time`, in all groups.
    pub fn link_rate(&self, follower: NodeId, time: Duration) -> u64 {
        self.meters.lock().get(&follower).map_or(0, |meter| meter.rate(time))
    }
}
