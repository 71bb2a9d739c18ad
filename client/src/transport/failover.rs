//! The retry state that a call, a publisher or a subscription keeps while it fails over from node to node.

use std::time::Duration;

use unibus_proto::code::ErrorCode;

use crate::transport::core::Core;
use crate::transport::link::CallWatchdog;
use crate::transport::platform::{SharedPlatform, random};
use crate::{ClientEvent, Error};

/// The maximum number of times in a row that the client signs in again after a node has refused its token. If tokens
/// are refused more often, their expiry is not the cause.
const CONSECUTIVE_SIGN_INS_MAX: u32 = 2;
/// The upper bound of the first backoff pause. It is short, so that the next node is tried almost at once.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest backoff pause. An election takes about half a second, so a longer pause would only delay the recovery.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The longest time for which a node lets a request make no progress before it answers with an error: 2 s plus ten
/// round trips of 300 ms.
const STALLED_REQUEST_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Failover {
    consecutive_failures: u32,
    consecutive_sign_ins: u32,
    /// The address and the error of the node that failed last. Cleared once another node is used.
    last_failure: Option<(String, Error)>,
}

impl Failover {
    /// Returns whether the caller should sign in again and retry at once, because `error` may only mean that the token
    /// has expired. If so, also discards the refused token.
    pub async fn should_sign_in_again(&mut self, core: &Core, generation: u64, error: &Error) -> bool {
        let anew = error.code == ErrorCode::Unauthenticated && self.may_sign_in();
        if anew {
            self.consecutive_sign_ins += 1;
            core.forget_token(generation).await;
        }
        anew
    }

    pub fn may_sign_in(&self) -> bool {
        self.consecutive_sign_ins < CONSECUTIVE_SIGN_INS_MAX
    }

    /// Counts a failure, and returns the pause before the next attempt. The pause grows exponentially, is half random,
    /// and is never shorter than the error's `retry_after`.
    pub fn pause(&mut self, platform: &SharedPlatform, error: &Error) -> Duration {
        let ceiling = RETRY_PAUSE_MAX.min(RETRY_PAUSE_MIN * 2u32.pow(self.consecutive_failures.min(8)));
        self.consecutive_failures += 1;
        let random = u32::from_le_bytes(random(platform));
        let jittered = ceiling / 2 + ceiling.mul_f64(f64::from(random) / f64::from(u32::MAX) / 2.0);
        jittered.max(error.retry_after.unwrap_or_default())
    }

    /// Records that the node at `address` has failed with `error`. The client then avoids that node for a while.
    pub fn note_node_failed(&mut self, core: &Core, address: &str, error: &Error) {
        core.vitals.retries.add(1);
        core.note_failure(address, error);
        self.last_failure = Some((address.to_owned(), error.clone()));
    }

    /// Records that the next attempt uses the node at `address`. Emits `FailedOver` if another node failed before.
    pub fn note_node_used(&mut self, core: &Core, address: &str) {
        if let Some((from, why)) = self.last_failure.take_if(|(from, _)| from != address) {
            core.events.emit(ClientEvent::FailedOver { from, to: address.to_owned(), why });
        }
    }

    /// Returns the error of the node that failed last.
    pub fn last_error(&self) -> Option<&Error> {
        self.last_failure.as_ref().map(|(_, error)| error)
    }

    /// Resets the backoff and the count of sign-ins after a success.
    pub fn reset(&mut self) {
        (self.consecutive_failures, self.consecutive_sign_ins) = (0, 0);
    }
}

/// The time by which a call or a message must have its answer.
#[derive(Debug)]
pub(crate) struct Deadline {
    at: Duration,
    /// The extra time that is added to the deadline. It is the duration of the longest attempt that made progress but
    /// then failed.
    extension: Duration,
}

impl Deadline {
    pub fn new(at: Duration) -> Self {
        Self { at, extension: Duration::ZERO }
    }

    pub fn at(&self) -> Duration {
        self.at + self.extension
    }

    /// Extends the deadline after a slow attempt that began at `begun` and failed, so that time remains for retries.
    /// Only the longest such attempt counts, so that the retries end eventually.
    pub fn note_attempt(&mut self, begun: Duration, watch: &CallWatchdog) {
        let alive = watch.heard_at().unwrap_or_default().saturating_sub(begun);
        if alive > STALLED_REQUEST_TIME_MAX {
            self.extension = self.extension.max(alive);
        }
    }
}
