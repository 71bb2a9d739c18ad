//! Limits the entries that are requested for one page. A node sends ahead of its reader, so without a limit each
//! page would cost the megabytes behind it.

use std::collections::BTreeMap;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

/// Factor by which a page read raises the number of room entries that it requests, each time they held too few messages
/// to fill the page. Entries can also be file parts or membership changes.
const ENTRIES_GROWTH_FACTOR: u32 = 4;

/// Tracks how many messages a reader still wants, in order to limit the entries that each stream requests.
pub(super) struct MessageDemand {
    messages: u32,
    entries_min: u32,
    /// The positions at which the last stream ended.
    last_end_positions: BTreeMap<RoomId, Sequence>,
}

impl MessageDemand {
    pub fn new(messages: usize) -> Self {
        Self { messages: messages.try_into().unwrap_or(u32::MAX), entries_min: 1, last_end_positions: BTreeMap::new() }
    }

    /// Returns the maximum number of entries that the next stream requests.
    pub fn entries_max(&self) -> u32 {
        self.messages.max(self.entries_min)
    }

    pub fn note_message(&mut self) {
        self.messages = self.messages.saturating_sub(1);
    }

    /// Records that a stream has ended at `positions`, before the room's newest entry. Returns true if the positions
    /// have advanced, which means that the stream reached its limit on entries, and not that the node lags.
    pub fn note_stream_end(&mut self, positions: BTreeMap<RoomId, Sequence>) -> bool {
        if positions == self.last_end_positions {
            return false;
        }
        self.last_end_positions = positions;
        self.entries_min = self.entries_min.saturating_mul(ENTRIES_GROWTH_FACTOR);
        true
    }
}
