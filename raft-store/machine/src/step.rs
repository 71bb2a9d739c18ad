//! The context in which the command handlers apply one log entry.

use unibus_proto::id::{ClusterId, GroupId};
use unibus_proto::log;
use unibus_proto::row::GroupRow;

use crate::apply::Machine;
use crate::event::{Applied, Event};
use crate::key::Key;
use crate::level::{
    DURATIONS_LEVEL, GAPS_LEVEL, JOBS_LEVEL, KEYRINGS_LEVEL, LEASES_LEVEL, UPLOADS_LEVEL, WIPES_LEVEL,
    WORK_QUEUES_LEVEL,
};
use crate::limits::Limits;
use crate::publish::ids::IdFilter;
use crate::rows::{self, Rows};

/// The reply to a command.
pub(crate) type CommandReply = log::reply::Reply;

/// The context for applying one log entry: the rows, a working copy of the group's row, and the events so far.
pub(crate) struct Step<'a> {
    pub(crate) rows: &'a mut dyn Rows,
    pub(crate) group_id: GroupId,
    pub(crate) cluster: ClusterId,
    pub(crate) segment_bytes_max: u64,
    pub(crate) limits: Limits,
    pub(crate) id_filter: &'a mut IdFilter,
    /// Working copy of the group's row. It is written back once, when the step finishes.
    pub(crate) group: GroupRow,
    pub(crate) events: Vec<Event>,
    before: GroupRow,
    /// The timestamp that the leader put on this log entry, in milliseconds. Unlike log time, which never decreases, it
    /// can be earlier than the previous entry's.
    proposed_ms: u64,
    /// The time on which most clocks agree, in milliseconds. It is 0 unless this log entry is a tick.
    agreed_ms: u64,
}

impl<'a> Step<'a> {
    /// Starts to apply a log entry. Log time advances to `at_ms`, but never decreases.
    pub(crate) fn begin(machine: &'a mut Machine, at_ms: u64) -> Self {
        let before = machine.group_row();
        let group = GroupRow { at_ms: at_ms.max(before.at_ms), ..before.clone() };
        Self {
            rows: &mut *machine.rows,
            group_id: machine.group,
            cluster: machine.cluster,
            segment_bytes_max: machine.segment_bytes_max,
            limits: machine.limits,
            id_filter: &mut machine.id_filter,
            group,
            events: Vec::new(),
            before,
            proposed_ms: at_ms,
            agreed_ms: 0,
        }
    }

    /// Log time of this entry, in ms.
    pub(crate) fn now(&self) -> u64 {
        self.group.at_ms
    }

    /// Log time of the previous entry, in ms.
    pub(crate) fn previous_entry_ms(&self) -> u64 {
        self.before.at_ms
    }

    /// The leader's clock when it proposed this entry, in ms. It can be earlier than log time.
    pub(crate) fn proposed_ms(&self) -> u64 {
        self.proposed_ms
    }

    /// Returns whether this shard's feature level supports keyrings.
    pub(crate) fn has_keyrings_level(&self) -> bool {
        self.group.feature_level >= KEYRINGS_LEVEL
    }

    /// True if this shard has consumers over filters, and keeps dead letters in rows of their own.
    pub(crate) fn has_work_queues_level(&self) -> bool {
        self.group.feature_level >= WORK_QUEUES_LEVEL
    }

    /// Returns whether this shard has reached [`JOBS_LEVEL`], from which waiting jobs no longer block a consumer's new
    /// deliveries.
    pub(crate) fn has_jobs_level(&self) -> bool {
        self.group.feature_level >= JOBS_LEVEL
    }

    /// Returns whether this shard can delete entries above the floor of their room.
    pub(crate) fn has_gaps_level(&self) -> bool {
        self.group.feature_level >= GAPS_LEVEL
    }

    /// Returns whether this shard knows which parts make a file.
    pub(crate) fn has_uploads_level(&self) -> bool {
        self.group.feature_level >= UPLOADS_LEVEL
    }

    /// Returns whether all durations in this shard follow log time, whatever the clocks say.
    pub(crate) fn has_durations_level(&self) -> bool {
        self.group.feature_level >= DURATIONS_LEVEL
    }

    /// Records that the shard may have been unable to commit since its previous entry. Consumers extend their leases by
    /// that time when they are next read.
    pub(crate) fn record_outage(&mut self) {
        if self.group.feature_level >= LEASES_LEVEL {
            self.group.outages_ms += self.group.at_ms - self.before.at_ms;
            self.group.outage_ended_ms = self.group.at_ms;
        }
    }

    /// True if this shard rewrites its segments, and wipes deleted bytes.
    pub(crate) fn has_wipes_level(&self) -> bool {
        self.group.feature_level >= WIPES_LEVEL
    }

    /// Returns the time against which the ages of stored data are measured, in milliseconds. This is normally log time. While
    /// log time may be ahead of the nodes' clocks, it is the time on which most clocks agree. Only ticks carry that
    /// time, so other log entries then get 0, and expire nothing.
    pub(crate) fn expiry_clock_ms(&self) -> u64 {
        if self.group.time_in_doubt { self.agreed_ms } else { self.now() }
    }

    /// Returns the time by which a message's time to live ends, in milliseconds.
    pub(crate) fn ttl_clock_ms(&self) -> u64 {
        if self.has_durations_level() { self.now() } else { self.expiry_clock_ms() }
    }

    /// Records whether a tick suspects that log time is ahead of the nodes' clocks (`in_doubt`). Also takes the tick's
    /// own timestamp as the time on which most clocks agree.
    pub(crate) fn record_tick_time(&mut self, in_doubt: bool) {
        self.group.time_in_doubt = in_doubt;
        self.agreed_ms = self.proposed_ms;
    }

    /// Writes the group's row and returns the answer with the events.
    pub(crate) fn finish(self, answer: CommandReply) -> Applied {
        if self.group != self.before {
            rows::put(self.rows, &Key::Group, &self.group);
        }
        self.id_filter.maintain(self.rows, self.group.message_ids);
        let reply = log::Reply { at_ms: self.group.at_ms, reply: Some(answer) };
        Applied { reply, events: self.events }
    }
}

/// Builds the reply to a successful command that returns no data.
pub(crate) fn done() -> CommandReply {
    CommandReply::Done(log::Done {})
}
