//! One application of a command: the state that the handlers work on.

use unibus_proto::feature::{JOBS_LEVEL, KEYRINGS_LEVEL, WIPES_LEVEL, WORK_QUEUES_LEVEL};
use unibus_proto::id::{ClusterId, GroupId};
use unibus_proto::log;
use unibus_proto::row::GroupRow;

use crate::apply::Machine;
use crate::event::{Applied, Event};
use crate::key::Key;
use crate::limits::Limits;
use crate::rows::{self, Rows};

/// The answer to a command that was not refused.
pub(crate) type CommandReply = log::reply::Reply;

/// The rows, the group's own row, and the events so far.
pub(crate) struct Step<'a, R> {
    pub(crate) rows: &'a mut R,
    pub(crate) id: GroupId,
    pub(crate) cluster: ClusterId,
    pub(crate) segment_bytes_max: u64,
    pub(crate) limits: Limits,
    /// Written back once, at the end.
    pub(crate) group: GroupRow,
    pub(crate) events: Vec<Event>,
    before: GroupRow,
    /// The proposal's time.
    said_ms: u64,
    /// The time that most clocks agree on; 0 unless this entry is a tick.
    agreed_ms: u64,
}

impl<'a, R: Rows> Step<'a, R> {
    /// Begins an entry. Log time moves on to `at_ms`, and never back.
    pub(crate) fn begin(machine: &'a mut Machine<R>, at_ms: u64) -> Self {
        let before = machine.group_row();
        let group = GroupRow { at_ms: at_ms.max(before.at_ms), ..before.clone() };
        Self {
            rows: &mut machine.rows,
            id: machine.group,
            cluster: machine.cluster,
            segment_bytes_max: machine.segment_bytes_max,
            limits: machine.limits,
            group,
            events: Vec::new(),
            before,
            said_ms: at_ms,
            agreed_ms: 0,
        }
    }

    /// Log time of this entry, in ms.
    pub(crate) fn now(&self) -> u64 {
        self.group.at_ms
    }

    /// True if the rules of keyrings hold in this shard.
    pub(crate) fn knows_keyrings(&self) -> bool {
        self.group.feature_level >= KEYRINGS_LEVEL
    }

    /// True if this shard has consumers over filters, and keeps dead letters in rows of their own.
    pub(crate) fn knows_work_queues(&self) -> bool {
        self.group.feature_level >= WORK_QUEUES_LEVEL
    }

    /// True if consumers of this shard follow the rules of [`JOBS_LEVEL`].
    pub(crate) fn knows_jobs(&self) -> bool {
        self.group.feature_level >= JOBS_LEVEL
    }

    /// True if this shard rewrites its segments, and wipes deleted bytes.
    pub(crate) fn knows_wipes(&self) -> bool {
        self.group.feature_level >= WIPES_LEVEL
    }

    /// The time by which ages are judged, in ms. This is log time, unless that is in doubt. Then it is the
    /// time that most clocks agree on, which only ticks carry; in other entries nothing is old.
    pub(crate) fn aged_ms(&self) -> u64 {
        if self.group.time_in_doubt { self.agreed_ms } else { self.now() }
    }

    /// Takes the time from a tick: whether log time is in doubt and, if it is, the time that most clocks
    /// agree on.
    pub(crate) fn tick(&mut self, in_doubt: bool) {
        self.group.time_in_doubt = in_doubt;
        self.agreed_ms = self.said_ms;
    }

    /// Writes the group's row and returns the answer with the events.
    pub(crate) fn finish(self, answer: CommandReply) -> Applied {
        if self.group != self.before {
            rows::put(self.rows, &Key::Group, &self.group);
        }
        let reply = log::Reply { at_ms: self.group.at_ms, reply: Some(answer) };
        Applied { reply, events: self.events }
    }
}

/// The answer to a command that returns nothing.
pub(crate) fn done() -> CommandReply {
    CommandReply::Done(log::Done {})
}
