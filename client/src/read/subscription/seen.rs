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
}

impl RecentMessages {
    /// Records a change of node: the messages seen so far count as duplicates if they arrive again.
    pub fn note_node_change(&mut self) {
        self.from_earlier_nodes = self.recent.iter().copied().collect();
    }

    /// Records a message and returns whether an earlier node has delivered it.
    pub fn check_duplicate(&mut self, message: &Received) -> bool {
        let key = (message.room_id, message.producer, message.number, message.time_ms);
        if self.from_earlier_nodes.contains(&key) {
            return true;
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
    fn what_is_remembered_is_bounded() {
        let mut seen = RecentMessages::default();
        assert!((0..3 * RECENT_MESSAGES_MAX as u64).all(|number| !seen.check_duplicate(&message(number))));
        seen.note_node_change();
        assert_eq!((seen.recent.len(), seen.from_earlier_nodes.len()), (RECENT_MESSAGES_MAX, RECENT_MESSAGES_MAX));
    }
}
