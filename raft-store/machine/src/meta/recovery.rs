//! Recovers a cluster from one surviving node after all others are permanently lost (`unibus-node recover`), or
//! restores it from a backup on new nodes (`unibus-node restore`).
//!
//! Clients may have received answers for log entries that are now lost. The lost nodes therefore never return under
//! their ids. Earlier one-time keys are not handed out either: each may have been claimed, and a key must never reach
//! two devices.
//!
//! From feature level 9 on, each recovery starts a new *history*, by which clients recognise that their positions may
//! be invalid. A room's *cut* is the first sequence that it assigns afterwards. The room records the cut when it stores
//! that entry, because retention may delete the entry before a client asks.

use unibus_proto::fields::invalid;
use unibus_proto::id::RoomId;
use unibus_proto::log::{FeatureLevel, Recovery, RestoreNoticePut};
use unibus_proto::position::DatedHistory;
use unibus_proto::row::{GroupRow, RestoreRow, RoomCut, RoomRow};
use unibus_proto::v1::{Position, Reject, RestoreNotice};
use unibus_trust::mutants;

use crate::apply::Machine;
use crate::level::{RESTORES_LEVEL, ROLLBACKS_LEVEL};
use crate::meta::audit;
use crate::meta::cluster;
use crate::meta::grant;
use crate::meta::node;
use crate::room::rollback;
use crate::state;
use crate::step::{CommandReply, Step, done};

/// Upper bound on the number of changes to nodes or access rights that a recovery can lose. After a recovery, their
/// version numbers jump ahead by this amount, so that a new change is never mistaken for a lost one.
pub(crate) const LOST_CHANGES_MAX: u64 = 1 << 32;
/// Allowance for a surviving node whose shards were behind its metadata group, and for the clocks of devices.
const GROUP_LAG_MS: u64 = 5 * 60_000;

pub(crate) fn apply_recovery(step: &mut Step<'_>, recovery: &Recovery) -> Result<CommandReply, Reject> {
    if step.group_id.is_meta() {
        let line = if recovery.nodes.is_empty() {
            audit::describe_recovery(recovery.node_id, &node::remove_all_nodes_except(step, recovery.node_id)?)
        } else {
            node::replace_all_nodes(step, &recovery.nodes)?;
            audit::describe_restore(&recovery.nodes)
        };
        grant::mark_all_access_pending(step);
        audit::append_entry(step, line, &done());
    }
    if !mutants::is(mutants::KEYS_SURVIVE_RESTORE) {
        step.group.recoveries += 1;
    }
    if recovery.history > 0 {
        record_restore(step, recovery);
    }
    if !step.group_id.is_meta() {
        state::raise_revision_after_restore(step, recovery);
    }
    if step.has_keyrings_level() {
        // Writers must not derive an earlier keyring again: a device that the cluster has forgotten may hold it.
        // Log time that is ahead would be the same in two restores of one backup.
        step.group.recovered_ms = if recovery.history > 0 { recovery.history } else { step.now() };
    }
    Ok(done())
}

fn record_restore(step: &mut Step<'_>, recovery: &Recovery) {
    // This is refused only in a cluster that never finished its first start, which has no clients.
    if cluster::raise_feature_level(step, FeatureLevel { level: RESTORES_LEVEL }).is_err() {
        return;
    }
    // The clock of the new nodes may be behind the log time of the last entry that was kept.
    step.group.at_ms += 1;
    let notice = recovery.notice.clone().filter(|_| step.group_id.is_meta());
    step.group.restores.push(RestoreRow {
        history: recovery.history,
        at_ms: step.now(),
        notice,
        is_closed: recovery.is_closed && !mutants::is(mutants::RESTORE_LEFT_OPEN),
        lost_from_ms: if recovery.is_closed { lost_from_ms(step, recovery) } else { 0 },
        ..RestoreRow::default()
    });
}

/// Returns the time from which a recovery may have lost changes. If the previous one was never opened, that includes
/// its losses.
fn lost_from_ms(step: &Step<'_>, recovery: &Recovery) -> u64 {
    let own_ms = match recovery.lost_from_ms {
        0 => step.previous_entry_ms().saturating_sub(GROUP_LAG_MS),
        stated_ms => stated_ms,
    };
    let unopened = step.group.restores.last().filter(|restore| restore.is_closed);
    unopened.map_or(own_ms, |restore| restore.lost_from_ms.min(own_ms))
}

/// Stores the signed notice of a restore. Only old logs have this command: the opening stores the notice.
pub(crate) fn put_restore_notice(step: &mut Step<'_>, put: &RestoreNoticePut) -> Result<CommandReply, Reject> {
    let notice = put.notice.clone().unwrap_or_default();
    let current = current_history_id(&step.group);
    let Some(restore) = step.group.restores.iter_mut().find(|restore| restore.history == notice.history) else {
        return Err(invalid(format!(
            "restore notice: found the history {}, expected that of a restore of this cluster; the current one is {current}",
            notice.history
        )));
    };
    restore.notice = Some(notice);
    audit::append_entry(step, audit::describe_restore_notice(put), &done());
    Ok(done())
}

/// Returns the id of the Raft group's last restore or recovery (its *history id*), or 0 if there was none.
pub(crate) fn current_history_id(group: &GroupRow) -> u64 {
    group.restores.last().map_or(0, |restore| restore.history)
}

/// Returns a time for the last restore, in milliseconds, that is later than the times of all earlier restores. Returns
/// 0 if the group was never restored.
///
/// A backup does not know of restores that happened after it was taken, so only the clock of the restore command can
/// order those. If that clock was behind a known earlier restore, log time is used instead, because it is later than
/// both.
pub(crate) fn last_restore_ms(group: &GroupRow) -> u64 {
    let Some((last, earlier)) = group.restores.split_last() else { return 0 };
    if earlier.iter().all(|restore| restore.history < last.history) { last.history } else { last.at_ms }
}

/// If `sequence` is the room's first entry since the last restore, records it in the room's row. Sequences from there
/// on may have named other messages before the restore.
pub(crate) fn record_first_entry_after_restore(group: &GroupRow, room: &mut RoomRow, sequence: u64) {
    let Some(restore) = group.restores.last() else { return };
    if room.cuts.last().is_none_or(|cut| cut.restore_ms != restore.at_ms) {
        room.cuts.push(RoomCut { restore_ms: restore.at_ms, sequence });
    }
}

/// Returns whether the Raft group was restored since a client last saw it. `history` is the id of the last restore that
/// the client knows; `None` gives false.
pub(crate) fn was_restored_since(group: &GroupRow, history: Option<u64>) -> bool {
    group.feature_level >= RESTORES_LEVEL && history.is_some_and(|history| history != current_history_id(group))
}

/// Returns the plain history that a client's `history` stands for. If it is dated and of an unknown restore, returns its
/// time, which is no known history either.
fn plain_history(group: &GroupRow, history: u64) -> u64 {
    let known = || group.restores.iter().rev().map(|restore| restore.history).chain(0..=group.recoveries);
    let Some(dated) = DatedHistory::from_number(history).filter(|_| known().all(|plain| plain != history)) else {
        return history;
    };
    known().find(|plain| dated.is_of(*plain)).unwrap_or(dated.time_ms())
}

fn is_history_unknown(group: &GroupRow, history: u64) -> bool {
    // Before level 9, a room reported the number of restores as its history.
    let is_time = history > group.recoveries;
    is_time && !group.restores.is_empty() && group.restores.iter().all(|restore| restore.history != history)
}

fn restore_time_after(group: &GroupRow, history: u64) -> Option<u64> {
    let restores = &group.restores;
    if let Some(known) = restores.iter().position(|restore| restore.history == history) {
        return restores.get(known + 1).map(|next| next.at_ms);
    }
    // The client's history is the first one, or began with a restore that is not in the backup either.
    restores.iter().find(|restore| restore.history > history).or(restores.last()).map(|restore| restore.at_ms)
}

/// Returns the first sequence of a room that may name another message than it did for a client, because of a later
/// restore. `history` is the id of the last restore that the client knows. Returns `None` if there was no restore
/// since. `end` is the first sequence that has not been passed to [`record_first_entry_after_restore`] yet, and is the
/// result if the room has recorded no entry since the restore.
fn first_reused_sequence(group: &GroupRow, room: &RoomRow, end: u64, history: u64) -> Option<u64> {
    let cut_ms = restore_time_after(group, history)?;
    Some(room.cuts.iter().find(|cut| cut.restore_ms >= cut_ms).map_or(end, |cut| cut.sequence))
}

/// Returns whether `position` certainly still names the entry that the client read, although a restore or a rollback can
/// reuse sequences. `end` is the first sequence that has not been passed to [`record_first_entry_after_restore`] yet.
pub(crate) fn is_position_valid(
    step: &Step<'_>,
    (id, room): (RoomId, &RoomRow),
    end: u64,
    position: &Position,
) -> bool {
    let group = &step.group;
    let dated = DatedHistory::from_number(position.history).filter(|_| group.feature_level >= ROLLBACKS_LEVEL);
    let history = if dated.is_some() { plain_history(group, position.history) } else { position.history };
    let is_rolled_back = |dated: DatedHistory| {
        let known_end = position.sequence.saturating_add(1);
        known_end > end || rollback::first_lost_sequence(step.rows, (id, room), known_end, dated.time_ms()).is_some()
    };
    !is_history_unknown(group, history)
        && first_reused_sequence(group, room, end, history).is_none_or(|cut| position.sequence < cut)
        && !dated.is_some_and(is_rolled_back)
}

impl Machine {
    /// Returns the time of the last restore or recovery in milliseconds since the Unix epoch, or 0 if there was none.
    /// The value is the same in all Raft groups, and serves as that restore's id (the *history id*).
    pub fn restored_ms(&self) -> u64 {
        current_history_id(&self.group_row())
    }

    /// Returns the log time of the first restore that a client does not know of, or `None` if there is none. `history`
    /// is the id of the last restore that the client knows. Entries from the returned time on differ from those that
    /// the client read. Call it only on a shard.
    pub fn cut_ms(&self, history: u64) -> Option<u64> {
        restore_time_after(&self.group_row(), history)
    }

    /// Returns the first sequence of a room that may name another message than it did for a client, because of a later
    /// restore. `history` is the id of the last restore that the client knows. Returns `None` if there was no restore
    /// since. Call it only on a shard.
    pub fn cut(&self, room: &RoomRow, history: u64) -> Option<u64> {
        let group = self.group_row();
        first_reused_sequence(&group, room, room.next_sequence, plain_history(&group, history))
    }

    /// Returns whether `history` is the id of a restore that this Raft group has no record of. That happens if the
    /// cluster was later restored again from an older backup. In that case, even the entries below the [first reused
    /// sequence](Self::cut) may differ from those that the client read.
    pub fn is_history_unknown(&self, history: u64) -> bool {
        let group = self.group_row();
        is_history_unknown(&group, plain_history(&group, history))
    }

    /// Returns the signed notices that confirm the cluster's restores to clients, oldest first. Call it only on the
    /// cluster's metadata group.
    pub fn restore_notices(&self) -> Vec<RestoreNotice> {
        self.group_row().restores.into_iter().filter_map(|restore| restore.notice).collect()
    }
}
