//! Distinguishes segment files that a saved state has dropped from files that were created after that state.

use super::format::{last_segment, rewrite_number};

/// Records which segment files a shard had created at some point. If the horizon covers a file that the state at that
/// point does not list, the file had been dropped or replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Horizon {
    /// Number of segments that the shard had begun.
    pub segments: u64,
    /// Number of rewrites that the shard had applied.
    pub rewrites: u32,
}

impl Horizon {
    /// Returns the smallest horizon that covers the segment files with these ids.
    pub fn of(ids: impl IntoIterator<Item = u64>) -> Self {
        let of = |id| Self { segments: last_segment(id) + 1, rewrites: rewrite_number(id) };
        ids.into_iter().map(of).fold(Self::default(), Self::join)
    }

    /// Returns the smallest horizon that covers the files of both `self` and `other`.
    pub fn join(self, other: Self) -> Self {
        Self { segments: self.segments.max(other.segments), rewrites: self.rewrites.max(other.rewrites) }
    }

    /// Returns whether the segment file with this id had been created at the horizon.
    pub fn covers(self, id: u64) -> bool {
        match rewrite_number(id) {
            0 => id < self.segments,
            rewrite => rewrite <= self.rewrites,
        }
    }
}
