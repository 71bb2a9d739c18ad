//! The applied state of a replica: the state machine, the last applied entry, the membership and recent state hashes.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use unibus_machine::{Event, Limits, Machine};
use unibus_proto::id::GroupId;
use unibus_proto::log;

use super::HASH_INTERVAL;
use crate::segment::FileOwner;
use crate::tables::{StateHash, Tables};
use crate::types::{LogId, ProposalReply, SnapshotMeta, StoredMembership};

/// Number of recent state hashes that are remembered. A busy group records this many within one or two seconds.
const HASHES_KEPT: usize = 32;

/// The part of a replica that `apply` changes atomically, under one lock.
pub(super) struct State {
    pub(super) machine: Machine,
    pub(super) last_applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    pub(super) hash: (u64, StateHash),
    /// Recent hashes of all rows, each with its log index, for comparing replicas. A hash is recorded at regular
    /// indexes and at each tick (an entry that only advances time), so a caller can get a fresh one by proposing a
    /// tick.
    pub(super) recent_hashes: VecDeque<(u64, StateHash)>,
}

impl State {
    /// Restores the applied state from the rows in `tables`, which were saved at the log position in `meta`.
    pub(super) fn restore(
        owner: FileOwner,
        segment_bytes: u64,
        limits: Limits,
        meta: SnapshotMeta,
        mut tables: Tables,
    ) -> Self {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let hash = (index, tables.state_hash());
        let machine =
            Machine::new(owner.group, owner.cluster, tables).with_segment_bytes(segment_bytes).with_limits(limits);
        Self {
            machine,
            last_applied: meta.last_log_id,
            membership: meta.last_membership,
            hash,
            recent_hashes: [hash].into(),
        }
    }

    /// Records the hash of all rows if `index` is a multiple of the hash interval or the entry is a tick (a command
    /// that only advances time). Every replica does so at the same entries.
    pub(super) fn record_hash_if_due(&mut self, index: u64, is_tick: bool) {
        let is_interval = index.is_multiple_of(HASH_INTERVAL);
        if !is_interval && !is_tick {
            return;
        }
        let hash = (index, self.machine.rows_as_mut::<Tables>().state_hash());
        if is_interval {
            self.hash = hash;
        }
        if self.recent_hashes.len() == HASHES_KEPT {
            self.recent_hashes.pop_front();
        }
        self.recent_hashes.push_back(hash);
    }

    /// Returns the log id of the last applied entry, and the membership at that entry.
    pub(super) fn applied_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() }
    }

    /// Applies a committed proposal to the state machine, and returns its reply and events. Fails if the state machine
    /// panics.
    pub(super) fn apply_proposal(
        &mut self,
        group: GroupId,
        log_id: LogId,
        proposal: log::Proposal,
    ) -> Result<(ProposalReply, Vec<Event>), String> {
        let entry = unibus_machine::Entry { group, index: log_id.index, term: log_id.leader_id.term };
        // A panic is a bug in the rules. It must stop this replica instead of leaving an entry half applied.
        let applied = catch_unwind(AssertUnwindSafe(|| self.machine.apply(entry, proposal)));
        let applied = applied.map_err(|_| {
            "the state machine panicked; this is a bug, so keep the data directory for analysis".to_string()
        })?;
        Ok((ProposalReply(applied.reply), applied.events))
    }
}
