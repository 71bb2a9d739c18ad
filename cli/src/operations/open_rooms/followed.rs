//! Records how far the live readers of a subject have read. After a restore, or in a new room with the same subject,
//! sequence numbers are used again. The gate uses this record to recognise an event id that belongs to the old
//! numbering.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use unibus_proto::id::RoomId;

/// How long a reconnecting reader's sequence number is treated as possibly outdated after a restore or a recreated room
/// has reused the numbers. Such a reader is sent back so that it misses nothing. The period starts with the first
/// reader of the new messages, and must end because those readers would otherwise be sent back at every reconnect.
const AMBIGUITY_PERIOD: Duration = Duration::from_secs(15 * 60);

/// Identifies a period in which a subject's sequence numbers are unique. Restoring the cluster or recreating the room
/// reuses sequence numbers, and so begins a new timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The id of the room.
    pub room: RoomId,
    /// A number that changes each time the cluster is restored.
    pub history: u64,
}

/// Records how far a subject's streaming readers got before and after each recent restore or recreation of its room,
/// oldest first.
#[derive(Default)]
pub(super) struct FollowedTimelines(VecDeque<TimelineProgress>);

struct TimelineProgress {
    timeline: Timeline,
    since: Instant,
    /// The highest sequence number that a streaming reader may have reached in this [`Timeline`].
    end: u64,
}

impl FollowedTimelines {
    /// Records that streaming readers may have read up to the sequence number `end` in `timeline`, which identifies the
    /// room and the cluster's latest restore.
    pub(super) fn record_progress(&mut self, timeline: Timeline, end: u64, now: Instant) {
        self.drop_expired(now);
        match self.0.iter_mut().find(|stretch| stretch.timeline == timeline) {
            Some(stretch) => stretch.end = end,
            None => self.0.push_back(TimelineProgress { timeline, since: now, end }),
        }
    }

    /// Finds out whether a reader's sequence number `next` could be from before a restore or a recreated room. Returns
    /// the oldest [`Timeline`] other than `current` in which readers got that far, if there is one.
    pub(super) fn find_earlier_timeline(&mut self, current: Timeline, next: u64, now: Instant) -> Option<Timeline> {
        self.drop_expired(now);
        let found = self.0.iter().find(|stretch| stretch.timeline != current && next <= stretch.end);
        found.map(|stretch| stretch.timeline)
    }

    fn drop_expired(&mut self, now: Instant) {
        while self.0.get(1).is_some_and(|later| now - later.since > AMBIGUITY_PERIOD) {
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_in_doubt_until_a_later_timeline_has_had_followers_for_a_while() {
        let room = RoomId::from_bytes(&[1; 16]).expect("an id");
        let old = Timeline { room, history: 0 };
        let new = Timeline { room, history: 7 };
        let begin = Instant::now();
        let mut followed = FollowedTimelines::default();
        followed.record_progress(old, 10, begin);
        assert_eq!(followed.find_earlier_timeline(old, 10, begin), None);

        let later = begin + AMBIGUITY_PERIOD * 9;
        assert_eq!(followed.find_earlier_timeline(new, 10, later), Some(old));
        followed.record_progress(new, 20, later);
        assert_eq!(followed.find_earlier_timeline(new, 10, later + AMBIGUITY_PERIOD), Some(old));
        assert_eq!(followed.find_earlier_timeline(new, 11, later + AMBIGUITY_PERIOD), None);
        assert_eq!(followed.find_earlier_timeline(new, 10, later + AMBIGUITY_PERIOD * 2), None);
    }
}
