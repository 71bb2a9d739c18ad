//! Distinguishes segment files that a saved state has dropped from files that were created after that state.

use super::format::{last_segment, rewrite_number};

/// A point in a shard's history, expressed as the number of segment files that had been created by then. A file that
/// was created before this point, but is not listed in the state at this point, is obsolete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Horizon {
    /// Number of segment files that the shard had started for new messages.
    pub segments: u64,
    /// Number of rewrites (compactions of segment files) that the shard had applied. Each creates one file.
    pub rewrites: u32,
}

impl Horizon {
    /// Returns the earliest point in a shard's history at which all segment files with these ids had been created.
    pub fn of(ids: impl IntoIterator<Item = u64>) -> Self {
        let of = |id| Self { segments: last_segment(id) + 1, rewrites: rewrite_number(id) };
        ids.into_iter().map(of).fold(Self::default(), Self::join)
    }

    /// Returns the earliest point in a shard's history at which the segment files of both `self` and `other` had been
    /// created.
    pub fn join(self, other: Self) -> Self {
        Self { segments: self.segments.max(other.segments), rewrites: self.rewrites.max(other.rewrites) }
    }

    /// Returns whether the segment file with this id had already been created at this point in the shard's history.
    pub fn covers(self, id: u64) -> bool {
        match rewrite_number(id) {
            0 => id < self.segments,
            rewrite => rewrite <= self.rewrites,
        }
    }
}
