//! Measures a work queue against its limits on size and count, at which its publishers wait.
//!
//! The nodes check the limits before they propose a message, as they check a quota. `apply` stores whatever reaches the
//! log, including the firings of schedules, which have no publisher that could wait.

use unibus_proto::id::RoomId;
use unibus_proto::row::RoomRow;

use super::retention;
use crate::apply::Machine;
use crate::backlog;
use crate::level::FULL_QUEUES_LEVEL;

/// The contents of a work queue that count for its limits, and these limits. A limit of 0 is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueFill {
    /// Number of stored jobs, dead letters included. A file is one job.
    pub jobs: u64,
    /// Bytes of the stored entries, without the parts of uploads in progress, which could otherwise block each other.
    pub bytes: u64,
    /// Maximum number of jobs.
    pub jobs_max: u64,
    /// Size at which the queue takes no further job.
    pub bytes_max: u64,
}

impl QueueFill {
    /// Returns whether the queue takes no further job. A queue without jobs always takes one, because no worker could
    /// free the bytes of its other entries.
    pub fn is_full(&self) -> bool {
        (1..=self.jobs).contains(&self.jobs_max) || self.jobs > 0 && (1..=self.bytes).contains(&self.bytes_max)
    }
}

/// Returns whether the room is a work queue whose limits on size and count delete nothing at the feature `level`.
pub(crate) fn makes_publishers_wait(room: &RoomRow, level: u32) -> bool {
    room.until_acked && level >= FULL_QUEUES_LEVEL
}

impl Machine {
    /// Returns how full a work queue is, or `None` if the room has no limit at which its publishers wait. Call it only
    /// on a shard.
    pub fn queue_fill(&self, id: RoomId) -> Option<QueueFill> {
        let room = self.room(id)?;
        let limits = retention::retention_policy(&room);
        let is_limited = limits.max_messages > 0 || limits.max_bytes > 0;
        (is_limited && makes_publishers_wait(&room, self.group_row().feature_level)).then(|| QueueFill {
            jobs: backlog::count_jobs_from(self.rows(), (id, &room), room.floor),
            bytes: retention::counted_bytes(&room),
            jobs_max: limits.max_messages,
            bytes_max: limits.max_bytes,
        })
    }
}
