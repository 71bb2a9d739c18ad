//! The findings of clients that have outlived a restore.

/// The record of one restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survived {
    /// The first sequence that the restore has lost. The subscriber and the worker were beyond it.
    pub cut: u64,
    /// The sequences of the messages that were published after the restore.
    pub stored: Vec<u64>,
    /// The cuts of which the subscriber was told.
    pub told: Vec<u64>,
    /// The sequences that it has read since.
    pub read: Vec<u64>,
    /// Number of new jobs that were still unacknowledged after the worker had acknowledged the lost ones.
    pub unacked: u32,
    /// A member has opened a message from after the restore.
    pub member_reads: bool,
    /// So has a user whose removal the restore has lost.
    pub removed_reads: bool,
}
