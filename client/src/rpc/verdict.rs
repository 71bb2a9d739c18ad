//! The verdict on a message that is published under an id or a producer's name, and the error or warning for it.
//!
//! A message that the room skips is [`Same`](Comparison::Same), [`Different`](Comparison::Different) or
//! [`Unknown`](Comparison::Unknown). A message that is stored has no verdict, unless its room has forgotten ids early:
//! it may then be a repetition, and is `Unknown`. `Different` is the error `ID_REUSED`, unless the id
//! [keeps the first](MessageId::keep_first).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use unibus_host::warning::{Warning, WarningCode};
use unibus_proto::id::RoomId;
use unibus_proto::limits::MESSAGE_ID_LIFETIME;
use unibus_proto::reason::phrase::OTHER_CONTENT;

use crate::Reason;
use crate::{Ack, Client, Comparison, Error, ErrorCode, MessageId};

/// Minimum time between two warnings about the skipped messages of a room.
const SKIPPED_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two warnings that a room forgets ids early, which a busy room does all day.
const FORGOTTEN_INTERVAL: Duration = Duration::from_secs(3_600);
/// Time by which a node may understate how long a room remembers ids, because its clock differs from the log's.
const REACH_MARGIN: Duration = Duration::from_secs(60);

/// The result of [`RoomPublisher::send_checked`](crate::RoomPublisher::send_checked).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckedAcks {
    /// The acknowledgement of each message, in order.
    pub acks: Vec<Ack>,
    /// The comparison with the content that was first published under the id, or `None` if the id is new. It is
    /// `Different` only if the id [keeps the first](MessageId::keep_first). It is `Unknown` also for messages that were
    /// stored, if the room may have forgotten their id early.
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
    /// Returns the warning for the messages that `what` describes, or `None` unless their verdict `content` is
    /// `Unknown`. `is_skipped` is false if the room has stored them.
    pub fn warning(self, what: &str, is_skipped: bool, content: Comparison) -> Option<Warning> {
        let key = match self {
            Self::Id => "id",
            Self::IdempotencyKey => "idempotency key",
            Self::Producer => "producer name",
        };
        match content {
            Comparison::Same | Comparison::Different => None,
            Comparison::Unknown if is_skipped => Some(WarningCode::DuplicateUnchecked.with(format!(
                "{what} was dropped, because its {key} was already used for content that this device cannot compare; \
                 if it differs, publish it with another {key}"
            ))),
            Comparison::Unknown => Some(WarningCode::DuplicateUnchecked.with(format!(
                "{what} was stored, but may be a repetition, because the room has more ids than it can remember for a \
                 day; if it was published before, readers get it twice; spread the ids over more rooms"
            ))),
        }
    }
}

/// Returns the error for other content under a known id. `what` describes that content.
pub(crate) fn reused_id_error(what: &str) -> Error {
    let message = format!("{what} was not stored: its id was already used for different content{OTHER_CONTENT}");
    Error::new(ErrorCode::IdReused, message).because(Reason::OtherContent)
}

/// Returns the verdict on a message whose id its room did not know. `ids_reach_ms` is the time for which the room
/// remembers every id, or 0 if no node has stated it.
pub(crate) fn verdict_on_new_id(ids_reach_ms: u64) -> Option<Comparison> {
    let full_ms = (MESSAGE_ID_LIFETIME - REACH_MARGIN).as_millis() as u64;
    (1..full_ms).contains(&ids_reach_ms).then_some(Comparison::Unknown)
}

/// Limits the rate of a client's warnings about verdicts, so that a flood of duplicates does not flood its log.
#[derive(Default)]
pub(crate) struct VerdictWarnings {
    /// True if the program reports the verdicts from the results of its calls.
    pub is_muted: AtomicBool,
    quiet: Mutex<BTreeMap<WarningKind, QuietPeriod>>,
}

/// The room, and whether the message was skipped.
type WarningKind = (RoomId, bool);

struct QuietPeriod {
    until: Duration,
    /// Number of warnings that were left out since the last one.
    left_out: u64,
}

impl VerdictWarnings {
    /// Returns `None` if a warning must be left out, and otherwise the number of those left out since the last one.
    fn admit(&self, kind: WarningKind, now: Duration) -> Option<u64> {
        let mut quiet = self.quiet.lock();
        if let Some(period) = quiet.get_mut(&kind).filter(|period| now < period.until) {
            period.left_out += 1;
            return None;
        }
        let (_, is_skipped) = kind;
        let until = now + if is_skipped { SKIPPED_INTERVAL } else { FORGOTTEN_INTERVAL };
        let ended = quiet.insert(kind, QuietPeriod { until, left_out: 0 });
        // A program may publish to any number of rooms.
        quiet.retain(|_, period| now < period.until + FORGOTTEN_INTERVAL);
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
        is_skipped: bool,
        content: Option<Comparison>,
        what: impl FnOnce() -> String,
    ) -> Result<Option<Comparison>, Error> {
        match content {
            _ if is_skipped && id.keeps_first() => {}
            Some(Comparison::Different) => return Err(reused_id_error(&what())),
            Some(Comparison::Unknown) => self.warn_of_unknown_verdict(room, RepeatKey::Id, is_skipped, what),
            Some(Comparison::Same) | None => {}
        }
        Ok(content)
    }

    /// Warns that a message to `room` has the verdict `Unknown`. `what` describes it.
    pub(crate) fn warn_of_unknown_verdict(
        &self,
        room: RoomId,
        key: RepeatKey,
        is_skipped: bool,
        what: impl FnOnce() -> String,
    ) {
        let warnings = self.core.shared::<VerdictWarnings>();
        if warnings.is_muted.load(Ordering::Relaxed) {
            return;
        }

        let what = match warnings.admit((room, is_skipped), self.core.platform.now()) {
            None => return,
            Some(0) => what(),
            Some(more) => format!("{} (like {more} more since the last warning)", what()),
        };
        if let Some(warning) = key.warning(&what, is_skipped, Comparison::Unknown) {
            self.core.warn(warning);
        }
    }
}

/// Returns whether a room that remembers every id for `ids_reach_ms` has all those of the last `age_ms`.
pub(crate) fn remembers_ids_of_age(ids_reach_ms: u64, age_ms: u64) -> bool {
    // The age comes from the client's estimate of the nodes' clocks.
    const CLOCK_MARGIN_MS: u64 = 1_000;
    ids_reach_ms == 0 || age_ms.saturating_add(CLOCK_MARGIN_MS) < ids_reach_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_room_remembers_only_the_ids_within_its_reach() {
        let remembered = [60_000, 120_000, 600_000].map(|age_ms| remembers_ids_of_age(120_000, age_ms));
        assert_eq!(remembered, [true, false, false]);
    }

    #[test]
    fn a_new_id_is_in_doubt_only_in_a_room_that_has_forgotten_ids_early() {
        assert_eq!(verdict_on_new_id(MESSAGE_ID_LIFETIME.as_millis() as u64), None);
        assert_eq!(verdict_on_new_id(0), None);
        assert_eq!(verdict_on_new_id(600_000), Some(Comparison::Unknown));
    }

    #[test]
    fn a_flood_gives_one_warning_for_each_room_kind_and_interval() {
        let warnings = VerdictWarnings::default();
        let skipped = (RoomId([1; 16]), true);
        let admitted: Vec<_> = (0..1_000).filter_map(|_| warnings.admit(skipped, Duration::ZERO)).collect();
        assert_eq!(admitted, [0]);
        assert_eq!(warnings.admit((RoomId([1; 16]), false), Duration::ZERO), Some(0));
        assert_eq!(warnings.admit((RoomId([2; 16]), true), Duration::ZERO), Some(0));
        assert_eq!(warnings.admit(skipped, SKIPPED_INTERVAL), Some(999));
    }
}
