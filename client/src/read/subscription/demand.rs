//! Limits the entries that are requested for one page. A node sends ahead of its reader, so without a limit each
//! page would cost the megabytes behind it.

use std::collections::BTreeMap;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

/// The factor by which requests grow while entries that are no messages keep a page from filling.
const GROWTH: u32 = 4;

/// The messages that a reader still wants.
pub(super) struct Demand {
    messages: u32,
    entries_min: u32,
    /// The positions at which the last stream ended.
    reached: BTreeMap<RoomId, Sequence>,
}

impl Demand {
    pub fn new(messages: usize) -> Self {
        Self { messages: messages.try_into().unwrap_or(u32::MAX), entries_min: 1, reached: BTreeMap::new() }
    }

    /// The limit of the next stream.
    pub fn entries_max(&self) -> u32 {
        self.messages.max(self.entries_min)
    }

    pub fn note_message(&mut self) {
        self.messages = self.messages.saturating_sub(1);
    }

    /// Records that a stream has ended before the room's head. Returns whether it has advanced, which tells a limit
    /// from a node that lags.
    pub fn note_end(&mut self, positions: BTreeMap<RoomId, Sequence>) -> bool {
        if positions == self.reached {
            return false;
        }
        self.reached = positions;
        self.entries_min = self.entries_min.saturating_mul(GROWTH);
        true
    }
}
