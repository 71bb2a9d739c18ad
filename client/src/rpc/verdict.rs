//! The verdict on a message that is published under an id or a producer's name, and the error or warning for it.
//!
//! A message that the room skips is [`Same`](Comparison::Same), [`Different`](Comparison::Different) or
//! [`Unknown`](Comparison::Unknown). A message that is stored has no verdict. `Different` is the error `ID_REUSED`,
//! unless the id [keeps the first](MessageId::keep_first).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use unibus_host::warning::{Warning, WarningCode};
use unibus_proto::id::RoomId;
use unibus_proto::reason::phrase::OTHER_CONTENT;

use crate::Reason;
use crate::{Ack, Client, Comparison, Error, ErrorCode, MessageId};

/// Minimum time between two warnings about the skipped messages of a room.
const SKIPPED_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which the number of warnings that were left out is kept for a room's next warning.
const LEFT_OUT_LIFETIME: Duration = Duration::from_secs(3_600);

/// The result of [`RoomPublisher::send_checked`](crate::RoomPublisher::send_checked).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckedAcks {
    /// The acknowledgement of each message, in order.
    pub acks: Vec<Ack>,
    /// The comparison with the content that was first published under the id, or `None` if the id is new. It is
    /// `Different` only if the id [keeps the first](MessageId::keep_first).
    pub content: Option<Comparison>,
}

/// The means by which a room recognises a repeated message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatKey {
    /// A message id.
    Id,
    /// The idempotency key of a request, which becomes a message id.
    IdempotencyKey,
    /// The name of a producer.
    Producer,
}

impl RepeatKey {
    /// Returns the warning for the skipped messages that `what` describes, or `None` unless their verdict `content` is
    /// `Unknown`.
    pub fn warning(self, what: &str, content: Comparison) -> Option<Warning> {
        let key = match self {
            Self::Id => "id",
            Self::IdempotencyKey => "idempotency key",
            Self::Producer => "producer name",
        };
        match content {
            Comparison::Same | Comparison::Different => None,
            Comparison::Unknown => Some(WarningCode::DuplicateUnchecked.with(format!(
                "{what} was dropped, because its {key} was already used for content that this device cannot compare; \
                 if it differs, publish it with another {key}"
            ))),
        }
    }
}

/// Returns the error for other content under a known id. `what` describes that content.
pub(crate) fn reused_id_error(what: &str) -> Error {
    let message = format!("{what} was not stored: its id was already used for different content{OTHER_CONTENT}");
    Error::new(ErrorCode::IdReused, message).because(Reason::OtherContent)
}

/// Limits the rate of a client's warnings about verdicts, so that a flood of duplicates does not flood its log.
#[derive(Default)]
pub(crate) struct VerdictWarnings {
    /// True if the program reports the verdicts from the results of its calls.
    pub is_muted: AtomicBool,
    quiet: Mutex<BTreeMap<RoomId, QuietPeriod>>,
}

struct QuietPeriod {
    until: Duration,
    /// Number of warnings that were left out since the last one.
    left_out: u64,
}

impl VerdictWarnings {
    /// Returns `None` if a warning must be left out, and otherwise the number of those left out since the last one.
    fn admit(&self, room: RoomId, now: Duration) -> Option<u64> {
        let mut quiet = self.quiet.lock();
        if let Some(period) = quiet.get_mut(&room).filter(|period| now < period.until) {
            period.left_out += 1;
            return None;
        }
        let ended = quiet.insert(room, QuietPeriod { until: now + SKIPPED_INTERVAL, left_out: 0 });
        // A program may publish to any number of rooms.
        quiet.retain(|_, period| now < period.until + LEFT_OUT_LIFETIME);
        Some(ended.map_or(0, |period| period.left_out))
    }
}

impl Client {
    /// Acts on the verdict `content` on something that was sent to `room` under `id`: fails if the room has dropped
    /// other content, and warns if that is unknown. `what` describes it.
    pub(crate) fn accept_verdict(
        &self,
        room: RoomId,
        id: &MessageId,
        content: Option<Comparison>,
        what: impl FnOnce() -> String,
    ) -> Result<Option<Comparison>, Error> {
        match content {
            _ if id.keeps_first() => {}
            Some(Comparison::Different) => return Err(reused_id_error(&what())),
            Some(Comparison::Unknown) => self.warn_of_unknown_verdict(room, RepeatKey::Id, what),
            Some(Comparison::Same) | None => {}
        }
        Ok(content)
    }

    /// Warns that a message to `room` has the verdict `Unknown`. `what` describes it.
    pub(crate) fn warn_of_unknown_verdict(&self, room: RoomId, key: RepeatKey, what: impl FnOnce() -> String) {
        let warnings = self.core.shared::<VerdictWarnings>();
        if warnings.is_muted.load(Ordering::Relaxed) {
            return;
        }

        let what = match warnings.admit(room, self.core.platform.now()) {
            None => return,
            Some(0) => what(),
            Some(more) => format!("{} (like {more} more since the last warning)", what()),
        };
        if let Some(warning) = key.warning(&what, Comparison::Unknown) {
            self.core.warn(warning);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gives_one_warning_for_each_room_and_interval() {
        let warnings = VerdictWarnings::default();
        let room = RoomId([1; 16]);
        let admitted: Vec<_> = (0..1_000).filter_map(|_| warnings.admit(room, Duration::ZERO)).collect();
        assert_eq!(admitted, [0]);
        assert_eq!(warnings.admit(RoomId([2; 16]), Duration::ZERO), Some(0));
        assert_eq!(warnings.admit(room, SKIPPED_INTERVAL), Some(999));
    }
}
