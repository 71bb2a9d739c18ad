//! Decides when a job may begin in a worker that keeps the order of a room.
//!
//! A consumer hands out later messages while earlier ones are with another worker, or with one that has died. Its
//! `acked_to` names the first unfinished message, so a job may begin once `acked_to` has reached it. A job that
//! directly follows one that has had its turn may begin without asking the consumer.

use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::Consumer;

use crate::Received;

/// Length of the first pause while another worker holds earlier jobs. It is short because that worker may be pausing
/// too.
const IN_ORDER_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum pause of an in-order worker while another worker holds earlier jobs. The pause doubles up to this limit,
/// because each attempt costs two Raft log entries.
const IN_ORDER_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// What a worker with `in_order` knows about which job may begin next.
#[derive(Default)]
pub(super) struct JobOrder {
    /// The message that may begin without asking the consumer.
    next: Option<(RoomId, Sequence)>,
    /// Set if the last check found a job behind unfinished messages that no worker held: the job's room and sequence,
    /// and the sequence of the first such message.
    last_blocked: Option<(RoomId, Sequence, u64)>,
    /// The length of the last pause for another worker's earlier jobs; zero if this worker has begun a job since.
    pause: Duration,
}

/// When the first queued job of a worker with `in_order` may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// The job begins now.
    Now,
    /// Earlier messages may be ready, so the worker releases its jobs and fetches again.
    AfterFetch,
    /// Another worker may hold earlier messages, so the worker releases its jobs and pauses.
    AfterOthers(Duration),
}

impl JobOrder {
    /// Returns whether `message` is known to be the next job in order. If so, the following sequence becomes the next
    /// one.
    pub(super) fn take_turn(&mut self, message: &Received) -> bool {
        let is_next = self.next == Some((message.room_id, message.sequence));
        if is_next {
            self.next = Some((message.room_id, Sequence(message.sequence.0.saturating_add(1))));
        }
        is_next
    }

    /// Decides from the consumer's state whether the job `first` may begin. `held` is the number of jobs that this
    /// worker holds.
    pub(super) fn decide_turn(&mut self, room: RoomId, first: Sequence, held: usize, consumer: &Consumer) -> Turn {
        let last_check = self.last_blocked.take();
        if consumer.acked_to < first.0 {
            if consumer.unacked.saturating_sub(consumer.waiting) as usize != held {
                self.pause = (self.pause * 2).clamp(IN_ORDER_BACKOFF_MIN, IN_ORDER_BACKOFF_MAX);
                return Turn::AfterOthers(self.pause);
            }
            // A fetch after a release begins with the earliest message that is ready. If it brings the same job again,
            // the earlier messages wait for a key or a retry, which may never come.
            let this_check = Some((room, first, consumer.acked_to));
            if last_check != this_check {
                self.last_blocked = this_check;
                return Turn::AfterFetch;
            }
        }
        self.next = Some((room, first));
        self.pause = Duration::ZERO;
        Turn::Now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: RoomId = RoomId([7; 16]);

    fn consumer(acked_to: u64, unacked: u32, waiting: u32) -> Consumer {
        Consumer { acked_to, unacked, waiting, ..Consumer::default() }
    }

    #[test]
    fn a_job_waits_for_earlier_ones_that_another_worker_holds() {
        let mut order = JobOrder::default();
        for pause in [10, 20, 40].map(Duration::from_millis) {
            assert_eq!(order.decide_turn(ROOM, Sequence(9), 4, &consumer(1, 12, 0)), Turn::AfterOthers(pause));
        }
        assert_eq!(order.decide_turn(ROOM, Sequence(1), 4, &consumer(1, 12, 0)), Turn::Now);
    }

    #[test]
    fn a_job_passes_a_waiting_one_only_after_another_fetch() {
        let mut order = JobOrder::default();
        assert_eq!(order.decide_turn(ROOM, Sequence(9), 4, &consumer(1, 5, 1)), Turn::AfterFetch);
        assert_eq!(
            order.decide_turn(ROOM, Sequence(9), 4, &consumer(1, 5, 0)),
            Turn::AfterOthers(IN_ORDER_BACKOFF_MIN)
        );
        assert_eq!(order.decide_turn(ROOM, Sequence(9), 4, &consumer(1, 5, 1)), Turn::AfterFetch);
        assert_eq!(order.decide_turn(ROOM, Sequence(9), 4, &consumer(1, 5, 1)), Turn::Now);
    }
}
