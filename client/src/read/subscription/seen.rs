//! Recent messages of ephemeral rooms, remembered so that a change of node delivers none twice: the new node may lag
//! behind the old one. Does no I/O.

use std::collections::{BTreeSet, VecDeque};

use unibus_proto::id::{ProducerId, RoomId};

use crate::message::received::Received;

/// Messages that are remembered: the largest difference between two nodes.
const KEPT: usize = 1_024;

/// Identifies a message: the node that accepts it sets its time, and neither number nor time changes afterwards.
type Key = (RoomId, ProducerId, u64, u64);

/// The last messages of ephemeral rooms.
#[derive(Default)]
pub(super) struct Seen {
    recent: VecDeque<Key>,
    /// Messages that the earlier nodes delivered.
    before: BTreeSet<Key>,
}

impl Seen {
    /// Marks the messages so far as those of earlier nodes.
    pub fn change_node(&mut self) {
        self.before = self.recent.iter().copied().collect();
    }

    /// Records a message and returns whether an earlier node has delivered it.
    pub fn is_repeated(&mut self, message: &Received) -> bool {
        let key = (message.room_id, message.producer, message.number, message.time_ms);
        if self.before.contains(&key) {
            return true;
        }
        if self.recent.len() == KEPT {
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
        }
    }

    #[test]
    fn only_what_another_node_has_delivered_is_repeated() {
        let mut seen = Seen::default();
        assert!(!seen.is_repeated(&message(1)));
        assert!(!seen.is_repeated(&message(1)), "one node delivers nothing twice: it was sent twice");
        seen.change_node();
        assert!(seen.is_repeated(&message(1)));
        assert!(!seen.is_repeated(&message(2)));
        seen.change_node();
        assert!(seen.is_repeated(&message(2)) && seen.is_repeated(&message(1)));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut seen = Seen::default();
        assert!((0..3 * KEPT as u64).all(|number| !seen.is_repeated(&message(number))));
        seen.change_node();
        assert_eq!((seen.recent.len(), seen.before.len()), (KEPT, KEPT));
    }
}
