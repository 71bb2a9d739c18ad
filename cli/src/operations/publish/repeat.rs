//! Tracks the part of the input that an earlier run with the same `--producer` has already sent to a plaintext room.
//!
//! The nodes compare the last messages of that part with what they have stored. New messages must wait for the result,
//! because the nodes would store them even if the input differs.

use unibus_proto::code::ErrorCode;
use unibus_proto::limits::PRODUCER_WINDOW;

use crate::base::exit::Failure;
use crate::base::output::count;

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

    /// Returns an error if a repeated `pub` command had far fewer messages than the original. The nodes remember only
    /// the latest messages of the original, so they could not check that the input is the same.
    pub fn short_input_error(&self) -> Option<Failure> {
        (self.sent > 0 && self.sent + PRODUCER_WINDOW <= self.sent_by_earlier_run).then(|| {
            let message = format!(
                "the input has {}, expected the {} of the earlier run of this producer; nothing was stored",
                count(self.sent, "message"),
                count(self.sent_by_earlier_run, "message")
            );
            Failure::of_code(ErrorCode::IdReused, message)
        })
    }
}
