//! Maps the sequences of copied messages or file parts in the saved room to their sequences in the new room.

use unibus_proto::v1::PartRun;

/// A map from the sequences of entries in one room to the sequences of their copies in another room.
#[derive(Debug, Default)]
pub struct SequenceMap(Vec<MappedRange>);

/// A range of entries that have consecutive sequences both in the original room and in its copy.
#[derive(Clone, Copy, Debug)]
struct MappedRange {
    from: u64,
    to: u64,
    count: u64,
}

impl SequenceMap {
    /// Records that the entry at `from` was copied to `to`. Calls must come in ascending order of `from`.
    pub fn push(&mut self, from: u64, to: u64) {
        match self.0.last_mut() {
            Some(last) if last.from + last.count == from && last.to + last.count == to => last.count += 1,
            _ => self.0.push(MappedRange { from, to, count: 1 }),
        }
    }

    /// Returns the old and the new sequence of the last entry whose old sequence is below `end`.
    pub fn last_below(&self, end: u64) -> Option<(u64, u64)> {
        let moved = self.0[..self.0.partition_point(|moved| moved.from < end)].last()?;
        let passed = moved.count.min(end - moved.from) - 1;
        Some((moved.from + passed, moved.to + passed))
    }

    /// Returns the new sequence of the entry at `from`, if it was copied.
    pub fn get(&self, from: u64) -> Option<u64> {
        self.last_below(from.saturating_add(1)).filter(|(old, _)| *old == from).map(|(_, new)| new)
    }

    /// Returns the sequence in the new room that parts the copies of the entries below `end` from the later ones.
    pub fn boundary(&self, end: u64) -> u64 {
        self.last_below(end).map_or(0, |(_, new)| new + 1)
    }

    /// Counts the entries whose new sequence is below `end`.
    pub fn count_moved_below(&self, end: u64) -> u64 {
        self.0.iter().map(|moved| moved.count.min(end.saturating_sub(moved.to))).sum()
    }

    /// Translates the sequences of a file's parts to those in the new room. Returns an empty list if any part is
    /// missing.
    pub fn translate_parts(&self, parts: &[PartRun]) -> Vec<PartRun> {
        let mut places = Vec::new();
        for part in parts {
            let (mut from, mut left) = (part.first_sequence, u64::from(part.count));
            while left > 0 {
                let after = self.0.partition_point(|moved| moved.from <= from);
                let moved = after.checked_sub(1).map(|at| self.0[at]).filter(|moved| from - moved.from < moved.count);
                let Some(moved) = moved else { return Vec::new() };
                let passed = from - moved.from;
                let count = left.min(moved.count - passed);
                places.push(PartRun { first_sequence: moved.to + passed, count: count as u32 });
                (from, left) = (from + count, left - count);
            }
        }
        places
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(runs: &[(u64, u32)]) -> Vec<PartRun> {
        runs.iter().map(|&(first_sequence, count)| PartRun { first_sequence, count }).collect()
    }

    #[test]
    fn parts_are_found_where_they_went() {
        let mut moved = SequenceMap::default();
        [(5, 1), (6, 2), (7, 3), (9, 4), (10, 8)].into_iter().for_each(|(from, to)| moved.push(from, to));
        assert_eq!(moved.translate_parts(&runs(&[(5, 3), (9, 1)])), runs(&[(1, 3), (4, 1)]));
        assert_eq!(moved.translate_parts(&runs(&[(6, 1), (9, 2)])), runs(&[(2, 1), (4, 1), (8, 1)]));
        for missing in [(4, 1), (7, 2), (8, 1), (10, u32::MAX), (u64::MAX, 1)] {
            assert_eq!(moved.translate_parts(&runs(&[(5, 1), missing])), [], "{missing:?}");
        }
    }
}
