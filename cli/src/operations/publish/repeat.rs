//! Tracks the part of the input that an earlier run with the same `--producer` has already sent to a plaintext room.
//!
//! The nodes compare the last messages of that part with what they have stored. New messages must wait for the result,
//! because the nodes would store them even if the input differs.

/// Counts how many messages of an earlier `pub` command have been sent again by the command that repeats it.
pub(super) struct ReplayProgress {
    sent_by_earlier_run: u64,
    sent: u64,
}

impl ReplayProgress {
    pub fn new(sent_by_earlier_run: u64) -> Self {
        Self { sent_by_earlier_run, sent: 0 }
    }

    /// Counts a message as sent, and returns whether it is the last one that the earlier run had sent.
    pub fn count_and_is_last(&mut self) -> bool {
        self.sent += 1;
        self.sent == self.sent_by_earlier_run
    }
}
