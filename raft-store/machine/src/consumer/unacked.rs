//! The entries that a consumer has reached but that are not yet acknowledged. They are stored as *runs* of consecutive
//! entries in the same state. Acknowledgements mostly arrive in order, so there are few runs.

use std::ops::Range;

use unibus_proto::row::UnackedRun;

/// A consumer's unacknowledged entries, stored as *runs*: ranges of consecutive entries in the same state. The runs
/// ascend and do not overlap.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Unacked(Vec<UnackedRun>);

/// A special due time that marks entries that wait only for an earlier entry with the same ordering key. All such
/// entries share this value, so that adjacent ones can be stored as one range.
pub(crate) const KEY_WAIT_DUE_MS: u64 = 1;

/// Returns whether the entries in `run` wait only for an earlier entry with the same ordering key. A worker's
/// settlement must never split such a range, or the consumer's row could grow to one range per entry.
pub(crate) fn waits_for_ordering_key(run: &UnackedRun) -> bool {
    run.waits && run.due_ms == KEY_WAIT_DUE_MS
}

/// Returns the sequence after the run's last entry.
pub(crate) fn end_sequence(run: &UnackedRun) -> u64 {
    run.first_sequence + u64::from(run.count)
}

pub(crate) fn sequences(run: &UnackedRun) -> Range<u64> {
    run.first_sequence..end_sequence(run)
}

/// Returns how much a range of entries counts towards the limit of waiting entries in a consumer's row. Each entry
/// counts, because workers can split the range. A range that waits only for its ordering key cannot be split, and
/// counts as 1.
pub(crate) fn slot_count(run: &UnackedRun) -> u32 {
    if waits_for_ordering_key(run) { 1 } else { run.count }
}

/// Returns the part of a run of entries that lies within the sequences `from..to`, or `None` if there is no such part.
fn clip_run(run: &UnackedRun, from: u64, to: u64) -> Option<UnackedRun> {
    let (from, to) = (from.max(run.first_sequence), to.min(end_sequence(run)));
    (from < to).then(|| UnackedRun { first_sequence: from, count: (to - from) as u32, ..*run })
}

impl Unacked {
    pub fn new(runs: Vec<UnackedRun>) -> Self {
        Self(runs)
    }

    pub fn into_runs(self) -> Vec<UnackedRun> {
        self.0
    }

    pub fn runs(&self) -> &[UnackedRun] {
        &self.0
    }

    /// Returns the run (consecutive entries in the same state) that contains `sequence`.
    pub fn find(&self, sequence: u64) -> Option<&UnackedRun> {
        let at = self.0.partition_point(|run| end_sequence(run) <= sequence);
        self.0.get(at).filter(|run| run.first_sequence <= sequence)
    }

    /// Counts the dead letters if `dead` is true, and all other unacknowledged entries if it is false.
    pub fn count(&self, dead: bool) -> u32 {
        self.0.iter().filter(|run| run.dead == dead).map(|run| run.count).sum()
    }

    /// Counts the entries that wait for a delivery and are not leased to any worker.
    pub fn waiting_count(&self) -> u32 {
        self.0.iter().filter(|run| run.waits).map(|run| run.count).sum()
    }

    /// Counts the waiting entries for the size limit of the consumer's row. A whole range that waits only for an
    /// earlier entry with the same ordering key counts as 1.
    pub fn waiting_slots(&self) -> u32 {
        self.0.iter().filter(|run| run.waits).map(slot_count).sum()
    }

    /// Counts the entries that are leased to a worker, including those whose lease has expired.
    pub fn leased_count(&self) -> u32 {
        self.count(false) - self.waiting_count()
    }

    /// Removes and returns the entries within `from..to`.
    pub fn take(&mut self, from: u64, to: u64) -> Vec<UnackedRun> {
        let first = self.0.partition_point(|run| end_sequence(run) <= from);
        let last = self.0.partition_point(|run| run.first_sequence < to).max(first);
        let cut = self.0[first..last].to_vec();
        let before = cut.first().and_then(|run| clip_run(run, 0, from));
        let after = cut.last().and_then(|run| clip_run(run, to, u64::MAX));
        self.0.splice(first..last, before.into_iter().chain(after));
        cut.iter().filter_map(|run| clip_run(run, from, to)).collect()
    }

    /// Removes the acknowledged entries in `from..to`. Does nothing if that would split a run that waits only for its
    /// ordering key.
    pub fn acknowledge(&mut self, from: u64, to: u64) {
        if !self
            .find(from)
            .is_some_and(|run| waits_for_ordering_key(run) && run.first_sequence < from && to < end_sequence(run))
        {
            self.take(from, to);
        }
    }

    /// Like [`take`](Self::take), but leaves the entries that are not `wanted`.
    pub fn take_if(&mut self, range: Range<u64>, wanted: impl Fn(&UnackedRun) -> bool) -> Vec<UnackedRun> {
        let mut taken = self.take(range.start, range.end);
        taken.extract_if(.., |run| !wanted(run)).for_each(|run| self.put(run));
        taken
    }

    /// Iterates over the ranges of unacknowledged entries that `other` lacks, or has in a different state.
    pub fn runs_not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a UnackedRun> {
        self.0.iter().filter(|run| other.find(run.first_sequence) != Some(run))
    }

    /// Inserts a range of entries, and merges it with adjacent ranges in the same state. None of its entries may be in
    /// the list already.
    pub fn put(&mut self, run: UnackedRun) {
        let at = self.0.partition_point(|other| other.first_sequence < run.first_sequence);
        self.0.insert(at, run);
        self.merge_with_next(at);
        if at > 0 {
            self.merge_with_next(at - 1);
        }
    }

    /// Merges the range of entries at index `at` with the next range, if the two are adjacent and in the same state.
    fn merge_with_next(&mut self, at: usize) {
        let [run, next, ..] = &mut self.0[at..] else { return };
        let same = UnackedRun { first_sequence: run.first_sequence, count: run.count, ..*next };
        if *run == same && end_sequence(run) == next.first_sequence {
            run.count += next.count;
            self.0.remove(at + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn run(first_sequence: u64, count: u32, deliveries: u32) -> UnackedRun {
        UnackedRun { first_sequence, count, deliveries, ..UnackedRun::default() }
    }

    fn entries(runs: &[UnackedRun]) -> BTreeMap<u64, u32> {
        let each = |run: &UnackedRun| {
            (run.first_sequence..end_sequence(run)).map(|at| (at, run.deliveries)).collect::<Vec<_>>()
        };
        runs.iter().flat_map(each).collect()
    }

    proptest! {
        /// Compares the runs with a map that has a row per entry.
        #[test]
        fn runs_are_what_single_entries_are(steps in proptest::collection::vec((0..40u64, 1..12u32, 0..3u32), 0..40)) {
            let (mut unacked, mut model) = (Unacked::default(), BTreeMap::new());
            for (first, count, deliveries) in steps {
                let to = first + u64::from(count);
                let taken = entries(&unacked.take(first, to));
                let (inside, outside) = model.into_iter().partition(|(at, _)| (first..to).contains(at));
                model = outside;
                prop_assert_eq!(taken, inside);
                if deliveries > 0 {
                    unacked.put(run(first, count, deliveries));
                    model.extend((first..to).map(|at| (at, deliveries)));
                }
                prop_assert_eq!(&entries(unacked.runs()), &model);
                let joined = unacked.runs().windows(2).all(|pair| {
                    end_sequence(&pair[0]) < pair[1].first_sequence
                        || (end_sequence(&pair[0]) == pair[1].first_sequence
                            && pair[0].deliveries != pair[1].deliveries)
                });
                prop_assert!(joined, "{:?}", unacked);
            }
        }
    }
}
