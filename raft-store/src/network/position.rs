//! Finds out in one round trip how far a follower's log matches the leader's.
//!
//! openraft finds this position by bisection, and sends entries with each probe. A new leader with a long log would
//! need some twenty round trips before its first commit. Instead, the follower compares the two logs, and the leader
//! answers openraft's probes locally from the result.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use crate::env::Env;
use crate::types::{LogId, TypeConfig};
use crate::wal::GroupLog;

/// Maximum number of log ids in the summary of its log that a leader sends to a follower, one for each recent leader.
/// If the follower has missed more leaders than that, a binary search finds where the logs match.
const LOG_SUMMARY_IDS_MAX: usize = 64;

/// How far a follower's log matches the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    /// The last entry that the follower has confirmed to this leader as being on its disk.
    pub matched: Option<LogId>,
    /// The index from which the follower has none of the leader's entries.
    pub missing_from: u64,
}

/// Returns a summary of a leader's log, with which a follower can find where its own log matches. The summary holds the
/// log ids of the last purged entry and of each recent leader's last entry, in ascending order.
pub(super) fn leadership_last_log_ids<E: Env>(log: &GroupLog<E>) -> Vec<LogId> {
    let mut ends = Vec::from_iter(log.state().purged);
    ends.extend(log.key_log_ids(0, u64::MAX));
    ends.split_off(ends.len().saturating_sub(LOG_SUMMARY_IDS_MAX))
}

impl Position {
    /// Finds how far a follower's log matches the leader's. `run_ends` summarises the leader's log; see
    /// [`leadership_last_log_ids`]. The follower's log covers `indexes`, and `id_at` returns its log id at an index.
    pub fn find(run_ends: &[LogId], indexes: std::ops::Range<u64>, id_at: impl Fn(u64) -> Option<LogId>) -> Self {
        let common = |index| {
            let run = run_ends.iter().find(|end| end.index >= index)?;
            id_at(index).filter(|id| id.leader_id == run.leader_id)
        };
        let mut missing_from = indexes.end;
        let Some(mut matched) = run_ends.first().and_then(|first| common(first.index.max(indexes.start))) else {
            return Self { matched: None, missing_from };
        };
        // Logs that agree at one index agree at all earlier ones.
        while matched.index + 1 < missing_from {
            let middle = matched.index.midpoint(missing_from);
            match common(middle) {
                Some(id) => matched = id,
                None => missing_from = middle,
            }
        }
        Self { matched: Some(matched), missing_from }
    }

    /// Predicts the follower's answer to `request` from what is known of its log, so that the request need not be sent.
    /// If that is not possible, removes the entries that the follower already has from `request` and returns `None`. No
    /// other request may be in flight.
    pub fn answer<E: Env>(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig<E>>,
    ) -> Option<AppendResult<TypeConfig<E>>> {
        let last = request.entries.last()?.log_id;
        if let Some(previous) = request.prev_log_id.filter(|previous| previous.index >= self.missing_from) {
            return Some(Err(AppendError::Conflict { log_id: previous, hint: None }));
        }
        let matched = self.matched?;
        if last.index <= matched.index {
            return Some(Ok(Some(last)));
        }
        if request.prev_log_id < Some(matched) {
            request.entries.retain(|entry| entry.log_id.index > matched.index);
            request.prev_log_id = Some(matched);
        }
        None
    }

    /// Records that the follower has acknowledged the entries up to `id`.
    pub fn advance(&mut self, id: LogId) {
        self.matched = self.matched.max(Some(id));
        self.missing_from = self.missing_from.max(id.index + 1);
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::NodeId;

    use super::*;
    use crate::types::log_id;

    /// Locates a follower, given as the term of each entry, in a leader's log with the terms 1 1 2 2 2 5 5.
    fn find(first: u64, terms: &[u64]) -> (Option<u64>, u64) {
        let id = |term, index| log_id(term, NodeId(1), index);
        let id_at = |index: u64| terms.get(index as usize).filter(|_| index >= first).map(|term| id(*term, index));
        let found = Position::find(&[id(1, 1), id(2, 4), id(5, 6)], first..terms.len() as u64, id_at);
        (found.matched.map(|id| id.index), found.missing_from)
    }

    #[test]
    fn p1_only_entries_that_both_logs_have_are_matched() {
        assert_eq!(find(0, &[1, 1, 2, 2, 2, 5, 5]), (Some(6), 7));
        assert_eq!(find(0, &[1, 1, 2]), (Some(2), 3), "behind");
        assert_eq!(find(0, &[1, 1, 2, 2, 2, 2, 2, 2, 2]), (Some(4), 5), "uncommitted entries of an old leader");
        assert_eq!(find(0, &[1, 1, 2, 3, 3, 4]), (Some(2), 3), "entries of leaders that this one never followed");
        assert_eq!(find(3, &[1, 1, 2, 2, 2]), (Some(4), 5), "purged");
        assert_eq!(find(0, &[1]), (None, 1), "before the described part");
        assert_eq!(find(0, &[]), (None, 0));
    }
}
