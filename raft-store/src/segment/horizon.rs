//! Tells the files that a state has dropped from those that are newer than the state.

use super::format::{last_segment, rewrite_number};

/// The files that had been made when a shard was in some state. A file within the horizon that the state does not list
/// was dropped or replaced before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Horizon {
    /// Number of segments that had been begun.
    pub segments: u64,
    /// Number of rewrites.
    pub rewrites: u32,
}

impl Horizon {
    /// The nearest horizon that covers the files with these ids.
    pub fn of(ids: impl IntoIterator<Item = u64>) -> Self {
        let of = |id| Self { segments: last_segment(id) + 1, rewrites: rewrite_number(id) };
        ids.into_iter().map(of).fold(Self::default(), Self::join)
    }

    /// The nearest horizon that covers the files of both.
    pub fn join(self, other: Self) -> Self {
        Self { segments: self.segments.max(other.segments), rewrites: self.rewrites.max(other.rewrites) }
    }

    /// True if the file with this id had been made.
    pub fn covers(self, id: u64) -> bool {
        match rewrite_number(id) {
            0 => id < self.segments,
            rewrite => rewrite <= self.rewrites,
        }
    }
}
