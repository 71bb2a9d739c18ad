//! Decides when a job may begin in a worker that keeps the order of a room.
//!
//! A consumer hands out later messages while earlier ones wait for a retry or are with another worker. Its `acked_to`
//! names the first message that is neither done nor dead, so a job may begin once `acked_to` has reached it. That state
//! is replicated, which makes the order hold across workers and restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

/// Length of the first pause of a room whose job has to wait. It is short because the worker that has the earlier job may
/// be pausing too.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum pause of a room whose job has to wait. The pause doubles up to this limit, because each attempt costs two Raft
/// log entries.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of rooms whose last pause is remembered. A forgotten room begins again with the shortest pause.
const PAUSED_ROOMS_MAX: usize = 1_024;

/// What a worker with `in_order` knows about which job may begin next.
#[derive(Default)]
pub(super) struct JobOrder {
    /// The job that may begin without asking the consumer.
    next: Option<(RoomId, Sequence)>,
    /// The length of the last pause of each room in which no job has begun since.
    pauses: BTreeMap<RoomId, Duration>,
}

/// When the first queued job of a worker with `in_order` may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// The job begins now.
    Now,
    /// An earlier job is unfinished. The worker releases its jobs, and fetches from their room again after this pause.
    After(Duration),
}

impl JobOrder {
    /// Returns whether a job is known to be the next one in order.
    pub(super) fn has_turn(&self, room: RoomId, job: Sequence) -> bool {
        self.next == Some((room, job))
    }

    /// Records that the job which had its turn has left the queue.
    pub(super) fn use_turn(&mut self) {
        self.next = None;
    }

    /// Records that a job has succeeded. The job that directly follows it in the same fetch may begin at once, so that
    /// both can be acknowledged together.
    pub(super) fn record_success(&mut self, room: RoomId, job: Sequence) {
        self.next = Some((room, Sequence(job.0.saturating_add(1))));
    }

    /// Makes the first job of a new fetch ask the consumer, where a reset or a retried dead letter may have put an
    /// earlier job in front of it.
    pub(super) fn begin_fetch(&mut self) {
        self.next = None;
    }

    /// Decides whether the job `first` may begin. `acked_to` is the consumer's first unfinished sequence.
    pub(super) fn decide_turn(&mut self, room: RoomId, first: Sequence, acked_to: u64) -> Turn {
        let last_pause = self.pauses.remove(&room).unwrap_or_default();
        if acked_to >= first.0 {
            self.next = Some((room, first));
            return Turn::Now;
        }

        if self.pauses.len() == PAUSED_ROOMS_MAX {
            self.pauses.pop_first();
        }
        let pause = (last_pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.pauses.insert(room, pause);
        Turn::After(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: RoomId = RoomId([7; 16]);

    #[test]
    fn a_job_waits_for_as_long_as_an_earlier_one_is_unfinished() {
        let mut order = JobOrder::default();
        for pause in [10, 20, 40, 80, 160, 320, 640, 1_000, 1_000].map(Duration::from_millis) {
            assert_eq!(order.decide_turn(ROOM, Sequence(9), 1), Turn::After(pause));
            assert!(!order.has_turn(ROOM, Sequence(9)));
            assert_eq!(order.decide_turn(RoomId([8; 16]), Sequence(3), 3), Turn::Now);
        }
        assert_eq!(order.decide_turn(ROOM, Sequence(9), 9), Turn::Now);
        assert!(order.has_turn(ROOM, Sequence(9)));
    }

    #[test]
    fn only_a_success_in_the_same_fetch_lets_the_next_job_begin_without_asking() {
        let mut order = JobOrder::default();
        order.record_success(ROOM, Sequence(1));
        assert!(order.has_turn(ROOM, Sequence(2)));
        order.use_turn();
        assert!(!order.has_turn(ROOM, Sequence(3)), "job 2 has not succeeded");

        order.record_success(ROOM, Sequence(3));
        order.begin_fetch();
        assert!(!order.has_turn(ROOM, Sequence(4)));
    }
}
