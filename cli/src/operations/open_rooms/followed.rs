//! Records how far the live readers of a subject have read. After a restore, or in a new room with the same subject,
//! sequence numbers are used again. The gate uses this record to recognise an event id that belongs to the old
//! numbering.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use unibus_proto::id::RoomId;

/// Time for which a reconnecting reader's sequence number may still be taken to date from before a restore or a
/// recreated room. It counts from the first reader of the new numbering. Without this limit, readers of the new
/// numbering would be sent back at every reconnect.
const AMBIGUITY_PERIOD: Duration = Duration::from_secs(15 * 60);

/// Identifies one numbering of a subject's messages. A restore of the cluster, or a recreated room, begins a new
/// timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The id of the room.
    pub room: RoomId,
    /// A number that changes each time the cluster is restored.
    pub history: u64,
}

/// Records how far live readers have read in each recent sequence numbering (timeline) of a subject, oldest first.
#[derive(Default)]
pub(super) struct FollowedTimelines(VecDeque<TimelineProgress>);

struct TimelineProgress {
    timeline: Timeline,
    since: Instant,
    /// The highest sequence number that any live reader may have reached under this numbering.
    end: u64,
}

impl FollowedTimelines {
    /// Records that live readers may have reached the sequence number `end` in the numbering `timeline`.
    pub(super) fn record_progress(&mut self, timeline: Timeline, end: u64, now: Instant) {
        self.drop_expired(now);
        match self.0.iter_mut().find(|stretch| stretch.timeline == timeline) {
            Some(stretch) => stretch.end = end,
            None => self.0.push_back(TimelineProgress { timeline, since: now, end }),
        }
    }

    /// Returns the oldest sequence numbering (timeline), other than `current`, in which a live reader may have reached
    /// the sequence number `next`.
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
