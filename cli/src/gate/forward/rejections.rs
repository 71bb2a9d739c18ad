//! Decides whether a rejected post is the fault of its message or of the receiver. Does no I/O.
//!
//! The status rarely tells: receivers answer 400 for a wrong signature, and chats for a wrong hook. A rejected message is
//! therefore repeated like any failed post, and all later ones wait.

use std::time::{Duration, Instant};

use axum::http::StatusCode;
use unibus_proto::position::Sequence;

/// Time for which a rejected message is repeated before it becomes a dead letter. It is long enough to change a secret
/// at both ends by hand.
pub const REPEAT_TIME: Duration = Duration::from_secs(5 * 60);

/// The time (in milliseconds) and the sequence of a message, which order the messages of all rooms with one subject.
pub type Place = (u64, Sequence);

/// What a forward does with a rejected message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The message becomes a dead letter.
    DeadLetter,
    /// The message is repeated until [`REPEAT_TIME`] is over.
    Repeat,
    /// The receiver rejects everything, so the message is repeated without a limit.
    Pause,
}

/// The recent rejections of one forward's posts.
#[derive(Default)]
pub struct Rejections {
    /// The message that is being repeated, and the time of its first rejection.
    repeated: Option<(Place, Instant)>,
    /// The newest message that became a dead letter after [`REPEAT_TIME`].
    given_up: Option<Place>,
    /// True if the receiver has accepted nothing since that message.
    rejects_everything: bool,
}

impl Rejections {
    /// Records that the receiver has accepted a post.
    pub fn record_acceptance(&mut self) {
        self.repeated = None;
        self.rejects_everything = false;
    }

    /// Records that the receiver has rejected the message at `place` with `status`, and decides what happens to it.
    pub fn judge(&mut self, place: Place, status: StatusCode, now: Instant) -> Verdict {
        // A message that is not newer than a dead letter is being retried, and has lost its place in the order already.
        if status == StatusCode::PAYLOAD_TOO_LARGE || Some(place) <= self.given_up {
            return Verdict::DeadLetter;
        }
        if self.rejects_everything {
            return Verdict::Pause;
        }

        self.repeated.take_if(|(repeated, _)| *repeated != place);
        let (_, since) = *self.repeated.get_or_insert((place, now));
        if now - since < REPEAT_TIME {
            return Verdict::Repeat;
        }
        self.given_up = Some(place);
        self.rejects_everything = true;
        Verdict::DeadLetter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_message_may_be_at_fault_but_not_two_in_a_row() {
        let start = Instant::now();
        let mut rejections = Rejections::default();
        let reject = |rejections: &mut Rejections, sequence, minutes: u64| {
            let now = start + Duration::from_secs(60 * minutes);
            rejections.judge((0, Sequence(sequence)), StatusCode::BAD_REQUEST, now)
        };

        assert_eq!(reject(&mut rejections, 1, 0), Verdict::Repeat);
        assert_eq!(reject(&mut rejections, 1, 4), Verdict::Repeat);
        assert_eq!(reject(&mut rejections, 1, 5), Verdict::DeadLetter);
        assert_eq!(reject(&mut rejections, 2, 5), Verdict::Pause);
        assert_eq!(reject(&mut rejections, 2, 1_000), Verdict::Pause);

        rejections.record_acceptance();
        assert_eq!(reject(&mut rejections, 1, 1_000), Verdict::DeadLetter, "a retried dead letter");
        assert_eq!(reject(&mut rejections, 3, 1_000), Verdict::Repeat);
        assert_eq!(reject(&mut rejections, 4, 1_005), Verdict::Repeat, "the operator has skipped the third");
        assert_eq!(reject(&mut rejections, 4, 1_010), Verdict::DeadLetter);
    }

    #[test]
    fn a_message_that_is_too_large_is_at_fault() {
        let mut rejections = Rejections::default();
        for sequence in 1..=3 {
            let verdict = rejections.judge((0, Sequence(sequence)), StatusCode::PAYLOAD_TOO_LARGE, Instant::now());
            assert_eq!(verdict, Verdict::DeadLetter);
        }
    }
}
