//! Recent messages of ephemeral rooms, remembered so that a change of node delivers none twice: the new node may lag
//! behind the old one. Does no I/O.

use std::collections::{BTreeSet, VecDeque};

use unibus_proto::id::{ProducerId, RoomId};

use crate::message::received::Received;

/// Number of messages that are remembered. It covers the largest lag of one node behind another.
const RECENT_MESSAGES_MAX: usize = 1_024;

/// Identifies a message by its room, producer, number and time. The node that accepts the message sets the time, and
/// none of these changes afterwards.
type MessageKey = (RoomId, ProducerId, u64, u64);

/// The most recent messages of ephemeral rooms, for dropping duplicates after a change of node.
#[derive(Default)]
pub(super) struct RecentMessages {
    recent: VecDeque<MessageKey>,
    /// Messages that the earlier nodes delivered.
    from_earlier_nodes: BTreeSet<MessageKey>,
    /// True while two streams may deliver the same messages.
    is_overlapping: bool,
    /// Messages of that time that have arrived only once so far.
    unmatched: BTreeSet<MessageKey>,
}

impl RecentMessages {
    /// Records a change of node: the messages seen so far count as duplicates if they arrive again.
    pub fn note_node_change(&mut self) {
        self.from_earlier_nodes = self.recent.iter().copied().collect();
    }

    /// Records that a second stream is being opened. From now on, each message counts as a duplicate if it arrives
    /// again, however many lie in between.
    pub fn begin_overlap(&mut self) {
        self.note_node_change();
        self.forget_overlap();
        self.is_overlapping = true;
    }

    /// Records that only one stream is left, which may still repeat messages of the other.
    pub fn end_overlap(&mut self) {
        self.is_overlapping = false;
    }

    /// Frees the messages of an overlap whose second stream will deliver nothing.
    pub fn forget_overlap(&mut self) {
        self.unmatched.clear();
    }

    /// Records a message and returns whether another node has delivered it.
    pub fn check_duplicate(&mut self, message: &Received) -> bool {
        let key = (message.room_id, message.producer, message.number, message.time_ms);
        if self.from_earlier_nodes.contains(&key) || self.unmatched.remove(&key) {
            return true;
        }
        if self.is_overlapping {
            self.unmatched.insert(key);
        }
        if self.recent.len() == RECENT_MESSAGES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(key);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(number: u64) -> Received {
        Received {
            room_id: RoomId([1; 16]),
            subject: "live.cpu".into(),
            sequence: Default::default(),
            ephemeral: true,
            time_ms: 5,
            user: "alice".into(),
            device: Default::default(),
            producer: ProducerId([2; 8]),
            number,
            headers: vec![],
            body: Default::default(),
            loaded_file: None,
            id: None,
            seal: Default::default(),
            restores_sender: false,
        }
    }

    #[test]
    fn only_what_another_node_has_delivered_is_repeated() {
        let mut seen = RecentMessages::default();
        assert!(!seen.check_duplicate(&message(1)));
        assert!(!seen.check_duplicate(&message(1)), "one node delivers nothing twice: it was sent twice");
        seen.note_node_change();
        assert!(seen.check_duplicate(&message(1)));
        assert!(!seen.check_duplicate(&message(2)));
        seen.note_node_change();
        assert!(seen.check_duplicate(&message(2)) && seen.check_duplicate(&message(1)));
    }

    #[test]
    fn two_overlapping_streams_deliver_each_message_once_however_far_one_lags() {
        let mut seen = RecentMessages::default();
        let count = 3 * RECENT_MESSAGES_MAX as u64;
        seen.begin_overlap();
        assert!((0..count).all(|number| !seen.check_duplicate(&message(number))));
        seen.end_overlap();
        assert!((0..count).all(|number| seen.check_duplicate(&message(number))));
        assert!(!seen.check_duplicate(&message(count)));
        assert!(seen.unmatched.is_empty());
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut seen = RecentMessages::default();
        assert!((0..3 * RECENT_MESSAGES_MAX as u64).all(|number| !seen.check_duplicate(&message(number))));
        seen.note_node_change();
        assert_eq!((seen.recent.len(), seen.from_earlier_nodes.len()), (RECENT_MESSAGES_MAX, RECENT_MESSAGES_MAX));
    }
}
