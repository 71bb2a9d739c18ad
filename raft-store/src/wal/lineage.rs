//! Records which leaders wrote a group's log, and the first index of each. This is enough to find where two logs
//! diverge, even long after the entries were purged.

use crate::types::{LeaderId, LogId};

/// Maximum number of successive leaders that a log's history remembers. Beyond it, the oldest is forgotten. It is
/// enough for years of a healthy cluster.
const LEADERS_MAX: usize = 256;

/// Records which leader wrote which entries in a range of a log. If two logs have an entry from the same leader at the
/// same index, they are equal up to that index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// Each leader with the index of its first entry, ascending. The first leader may have written earlier
    /// entries too.
    leaders: Vec<LogId>,
    /// Index of the last entry in the range.
    until: u64,
}

impl Lineage {
    /// Creates the record of which leaders wrote a range of a log that ends at the index `until`. `leaders` holds the
    /// log id of each leader's first entry. If their indexes do not ascend, the result is empty.
    pub fn new(leaders: Vec<LogId>, until: u64) -> Self {
        let ascend = leaders.windows(2).all(|pair| pair[0].index < pair[1].index);
        if ascend { Self { leaders, until } } else { Self::default() }
    }

    /// Returns the log id of each leader's first entry, in ascending order.
    pub fn leaders(&self) -> &[LogId] {
        &self.leaders
    }

    /// Returns the index of the first entry in the range, or `None` if the lineage is empty.
    pub fn first(&self) -> Option<u64> {
        self.leaders.first().map(|first| first.index)
    }

    /// Returns the index of the last entry in the range.
    pub fn until(&self) -> u64 {
        self.until
    }

    fn leader_of(&self, index: u64) -> Option<LeaderId> {
        let begun = self.leaders.partition_point(|first| first.index <= index);
        let leader = self.leaders.get(begun.checked_sub(1)?)?.leader_id;
        (index <= self.until).then_some(leader)
    }

    /// Shortens the range so that it ends at `index` or earlier.
    #[must_use]
    pub fn up_to(mut self, index: u64) -> Self {
        self.leaders.retain(|first| first.index <= index);
        self.until = self.until.min(index);
        self
    }

    /// Adds a later range of the same log. If there is a gap between the two, only the later one is kept.
    pub fn extend(&mut self, later: Self) {
        let next = self.until + 1;
        match later.first() {
            Some(from) if self.leaders.is_empty() || from > next => *self = later,
            Some(_) if later.until >= next => {
                let before = self.leaders.last().map(|last| last.leader_id);
                let leader = later.leader_of(next).filter(|leader| Some(*leader) != before);
                self.leaders.extend(leader.map(|leader_id| LogId { leader_id, index: next }));
                self.leaders.extend(later.leaders.iter().filter(|first| first.index > next));
                self.until = later.until;
            }
            _ => {}
        }
        let surplus = self.leaders.len().saturating_sub(LEADERS_MAX);
        self.leaders.drain(..surplus);
    }

    /// Returns the first log index at which the two logs diverge, meaning that `self` and `other` name different
    /// leaders for it. Only indexes that both cover are compared.
    pub fn parts_from(&self, other: &Self) -> Option<u64> {
        let (from, until) = (self.first()?.max(other.first()?), self.until.min(other.until));
        let changes = self.leaders.iter().chain(&other.leaders).map(|first| first.index.max(from));
        changes.filter(|index| *index <= until && self.leader_of(*index) != other.leader_of(*index)).min()
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::NodeId;

    use super::*;
    use crate::types::log_id;

    fn lineage(leaders: &[(u64, u64, u64)], until: u64) -> Lineage {
        Lineage::new(leaders.iter().map(|&(term, node, first)| log_id(term, NodeId(node), first)).collect(), until)
    }

    #[test]
    fn two_logs_part_where_another_leader_goes_on() {
        let ours = lineage(&[(1, 1, 1), (2, 2, 501)], 1_500);
        assert_eq!(ours.parts_from(&lineage(&[(1, 1, 1), (3, 3, 451)], 700)), Some(451));
        assert_eq!(ours.parts_from(&lineage(&[(1, 1, 1), (2, 2, 501), (3, 3, 900)], 2_000)), Some(900));
        assert_eq!(ours.parts_from(&lineage(&[(3, 3, 1_000)], 2_000)), Some(1_000), "its beginning was forgotten");
        assert_eq!(ours.parts_from(&lineage(&[(1, 1, 1), (2, 2, 501)], 700)), None, "it is only shorter");
        assert_eq!(ours.parts_from(&lineage(&[(3, 3, 1_501)], 2_000)), None, "there is nothing to compare");
        assert_eq!(ours.parts_from(&Lineage::default()), None);
    }

    #[test]
    fn a_later_look_at_the_log_goes_on_where_the_last_one_ended() {
        let mut known = lineage(&[(1, 1, 1)], 10);
        known.extend(lineage(&[(1, 1, 4), (2, 2, 11), (3, 1, 20)], 30));
        assert_eq!(known, lineage(&[(1, 1, 1), (2, 2, 11), (3, 1, 20)], 30));
        known.extend(lineage(&[(3, 1, 20)], 25));
        assert_eq!(known.until(), 30, "an older look adds nothing");
        known.extend(lineage(&[(4, 2, 31)], 40));
        assert_eq!(known, lineage(&[(1, 1, 1), (2, 2, 11), (3, 1, 20), (4, 2, 31)], 40));
        known.extend(lineage(&[(5, 3, 60)], 70));
        assert_eq!(known, lineage(&[(5, 3, 60)], 70), "nobody knows who wrote what is between");
        assert_eq!(lineage(&[(1, 1, 1), (2, 2, 11)], 30).up_to(10), lineage(&[(1, 1, 1)], 10));
    }

    #[test]
    fn leaders_without_end_are_not_remembered() {
        let mut known = Lineage::default();
        (1..=1_000).for_each(|term| known.extend(lineage(&[(term, 1, term)], term)));
        assert_eq!((known.leaders().len(), known.first(), known.until()), (LEADERS_MAX, Some(745), 1_000));
    }
}
