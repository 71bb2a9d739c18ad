//! Entries that a consumer has handed out and that nobody has acknowledged, as ascending runs of entries in
//! the same state. Acknowledgements mostly come in order, so there are few runs.

use std::ops::Range;

use unibus_proto::row::UnackedRun;

/// The runs, ascending and without overlap.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Unacked(Vec<UnackedRun>);

/// The due time of entries that were never handed out, and wait only for their key. It is the same for all of them, so
/// that adjacent ones form one run.
pub(crate) const QUEUED_DUE_MS: u64 = 1;

/// True if a run waits only for its key. No settlement may split it, or the row could grow to a run for each entry.
pub(crate) fn is_queued(run: &UnackedRun) -> bool {
    run.waits && run.due_ms == QUEUED_DUE_MS
}

/// One past a run's last entry.
pub(crate) fn end(run: &UnackedRun) -> u64 {
    run.first_sequence + u64::from(run.count)
}

pub(crate) fn sequences(run: &UnackedRun) -> Range<u64> {
    run.first_sequence..end(run)
}

/// The number of runs into which settlements can split a run.
pub(crate) fn places(run: &UnackedRun) -> u32 {
    if is_queued(run) { 1 } else { run.count }
}

/// The part of a run that lies within `from..to`.
fn part(run: &UnackedRun, from: u64, to: u64) -> Option<UnackedRun> {
    let (from, to) = (from.max(run.first_sequence), to.min(end(run)));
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

    /// The run that an entry is in.
    pub fn find(&self, sequence: u64) -> Option<&UnackedRun> {
        let at = self.0.partition_point(|run| end(run) <= sequence);
        self.0.get(at).filter(|run| run.first_sequence <= sequence)
    }

    /// The number of entries that are dead, or that are not.
    pub fn count(&self, dead: bool) -> u32 {
        self.0.iter().filter(|run| run.dead == dead).map(|run| run.count).sum()
    }

    /// The number of entries that wait for another delivery and are held by nobody.
    pub fn waiting(&self) -> u32 {
        self.0.iter().filter(|run| run.waits).map(|run| run.count).sum()
    }

    /// Like [`waiting`](Self::waiting), but a run that waits only for its key counts as one.
    pub fn waiting_places(&self) -> u32 {
        self.0.iter().filter(|run| run.waits).map(places).sum()
    }

    /// The number of entries that a worker holds, or held until its time ran out.
    pub fn in_hand(&self) -> u32 {
        self.count(false) - self.waiting()
    }

    /// Removes and returns the entries within `from..to`.
    pub fn take(&mut self, from: u64, to: u64) -> Vec<UnackedRun> {
        let first = self.0.partition_point(|run| end(run) <= from);
        let last = self.0.partition_point(|run| run.first_sequence < to).max(first);
        let cut = self.0[first..last].to_vec();
        let before = cut.first().and_then(|run| part(run, 0, from));
        let after = cut.last().and_then(|run| part(run, to, u64::MAX));
        self.0.splice(first..last, before.into_iter().chain(after));
        cut.iter().filter_map(|run| part(run, from, to)).collect()
    }

    /// Removes acknowledged entries, unless they lie in the middle of a run that waits only for its key.
    pub fn acknowledge(&mut self, from: u64, to: u64) {
        if !self.find(from).is_some_and(|run| is_queued(run) && run.first_sequence < from && to < end(run)) {
            self.take(from, to);
        }
    }

    /// Like [`take`](Self::take), but leaves the entries that are not `wanted`.
    pub fn take_if(&mut self, range: Range<u64>, wanted: impl Fn(&UnackedRun) -> bool) -> Vec<UnackedRun> {
        let mut taken = self.take(range.start, range.end);
        taken.extract_if(.., |run| !wanted(run)).for_each(|run| self.put(run));
        taken
    }

    /// The runs that `other` lacks, or has in another state.
    pub fn not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a UnackedRun> {
        self.0.iter().filter(|run| other.find(run.first_sequence) != Some(run))
    }

    /// Adds a run of entries that are in no other run.
    pub fn put(&mut self, run: UnackedRun) {
        let at = self.0.partition_point(|other| other.first_sequence < run.first_sequence);
        self.0.insert(at, run);
        self.join(at);
        if at > 0 {
            self.join(at - 1);
        }
    }

    /// Joins a run with the next if they are adjacent and equal otherwise.
    fn join(&mut self, at: usize) {
        let [run, next, ..] = &mut self.0[at..] else { return };
        let same = UnackedRun { first_sequence: run.first_sequence, count: run.count, ..*next };
        if *run == same && end(run) == next.first_sequence {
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
        let each = |run: &UnackedRun| (run.first_sequence..end(run)).map(|at| (at, run.deliveries)).collect::<Vec<_>>();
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
                    end(&pair[0]) < pair[1].first_sequence
                        || (end(&pair[0]) == pair[1].first_sequence && pair[0].deliveries != pair[1].deliveries)
                });
                prop_assert!(joined, "{:?}", unacked);
            }
        }
    }
}
