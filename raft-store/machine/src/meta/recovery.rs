//! Recovery of a cluster from one node, after all others were lost for good with whatever only they had
//! (`unibus-node recover`), or on new nodes, from a backup (`unibus-node restore`).
//!
//! Lost entries may have been answered. Therefore the lost nodes never come back under their ids, and
//! one-time keys from before are not handed out: each may have been claimed, and a key must never reach two
//! devices.
//!
//! From feature level 9 on, each recovery begins a new *history*, by which clients recognise that their positions are
//! void. A room's *cut* is the first sequence that it gives out afterwards. The room records it with that entry, because
//! retention may delete the entry before a client asks.

use unibus_proto::feature::RESTORES_LEVEL;
use unibus_proto::log::{FeatureLevel, Recovery, RestoreNoticePut};
use unibus_proto::row::{GroupRow, RestoreRow, RoomCut, RoomRow};
use unibus_proto::v1::{Position, Reject, RestoreNotice};

use crate::apply::Machine;
use crate::fields::invalid;
use crate::meta::audit;
use crate::meta::cluster;
use crate::meta::grant;
use crate::meta::node;
use crate::mutants;
use crate::rows::Rows;
use crate::state;
use crate::step::{CommandReply, Step, done};

/// Upper bound on the lost changes of nodes or of access. Versions continue this far above the last known
/// one, so that new changes never pass for old ones.
pub(crate) const LOST_CHANGES_MAX: u64 = 1 << 32;

pub(crate) fn go_on<R: Rows>(step: &mut Step<'_, R>, recovery: &Recovery) -> Result<CommandReply, Reject> {
    if step.id.is_meta() {
        let line = if recovery.nodes.is_empty() {
            audit::recovery(recovery.node_id, &node::lose_others(step, recovery.node_id)?)
        } else {
            node::lose_all(step, &recovery.nodes)?;
            audit::restore(&recovery.nodes)
        };
        grant::tell_again(step);
        audit::record(step, line, &done());
    }
    if !mutants::is(mutants::KEYS_SURVIVE_RESTORE) {
        step.group.recoveries += 1;
    }
    if recovery.history > 0 {
        begin_history(step, recovery);
    }
    if !step.id.is_meta() {
        state::note_restore(step, recovery);
    }
    if step.knows_keyrings() {
        // Writers must not derive an earlier keyring again: a device that the cluster has forgotten may hold it.
        // Log time that is ahead would be the same in two restores of one backup.
        step.group.recovered_ms = if recovery.history > 0 { recovery.history } else { step.now() };
    }
    Ok(done())
}

fn begin_history<R: Rows>(step: &mut Step<'_, R>, recovery: &Recovery) {
    // This is refused only in a cluster that never finished its first start, which has no clients.
    if cluster::raise_level(step, FeatureLevel { level: RESTORES_LEVEL }).is_err() {
        return;
    }
    // The clock of the new nodes may be behind the log time of the last entry that was kept.
    step.group.at_ms += 1;
    let notice = recovery.notice.clone().filter(|_| step.id.is_meta());
    step.group.restores.push(RestoreRow { history: recovery.history, at_ms: step.now(), notice });
}

/// Stores the notice of a restore. Only devices can verify it, because the log has no key of the authority.
pub(crate) fn put_notice<R: Rows>(step: &mut Step<'_, R>, put: &RestoreNoticePut) -> Result<CommandReply, Reject> {
    let notice = put.notice.clone().unwrap_or_default();
    let current = current_history(&step.group);
    let Some(restore) = step.group.restores.iter_mut().find(|restore| restore.history == notice.history) else {
        return Err(invalid(format!(
            "restore notice: found the history {}, expected that of a restore of this cluster; the current one is {current}",
            notice.history
        )));
    };
    restore.notice = Some(notice);
    audit::record(step, audit::restore_notice(put), &done());
    Ok(done())
}

/// The history that the last restore began; 0 before the first.
pub(crate) fn current_history(group: &GroupRow) -> u64 {
    group.restores.last().map_or(0, |restore| restore.history)
}

/// A time in milliseconds that is later than that of every restore before the last one; 0 before the first.
///
/// The backup lacks the restores that came after it, and only the clock of the restore command orders those. If that
/// clock was behind an earlier restore, log time is later than both.
pub(crate) fn last_restore_ms(group: &GroupRow) -> u64 {
    let Some((last, earlier)) = group.restores.split_last() else { return 0 };
    if earlier.iter().all(|restore| restore.history < last.history) { last.history } else { last.at_ms }
}

/// Records `sequence` as the room's cut if it is the first one since the last restore.
pub(crate) fn note_cut(group: &GroupRow, room: &mut RoomRow, sequence: u64) {
    let Some(restore) = group.restores.last() else { return };
    if room.cuts.last().is_none_or(|cut| cut.restore_ms != restore.at_ms) {
        room.cuts.push(RoomCut { restore_ms: restore.at_ms, sequence });
    }
}

/// True if a client has named another history than the current one.
pub(crate) fn is_other_history(group: &GroupRow, history: Option<u64>) -> bool {
    group.feature_level >= RESTORES_LEVEL && history.is_some_and(|history| history != current_history(group))
}

fn is_history_unknown(group: &GroupRow, history: u64) -> bool {
    // Before level 9, a room reported the number of restores as its history.
    let is_time = history > group.recoveries;
    is_time && !group.restores.is_empty() && group.restores.iter().all(|restore| restore.history != history)
}

fn cut_ms(group: &GroupRow, history: u64) -> Option<u64> {
    let restores = &group.restores;
    if let Some(known) = restores.iter().position(|restore| restore.history == history) {
        return restores.get(known + 1).map(|next| next.at_ms);
    }
    // The client's history is the first one, or began with a restore that is not in the backup either.
    restores.iter().find(|restore| restore.history > history).or(restores.last()).map(|restore| restore.at_ms)
}

/// The cut of a room whose entries before the sequence `end` have passed [`note_cut`].
fn cut(group: &GroupRow, room: &RoomRow, end: u64, history: u64) -> Option<u64> {
    let cut_ms = cut_ms(group, history)?;
    Some(room.cuts.iter().find(|cut| cut.restore_ms >= cut_ms).map_or(end, |cut| cut.sequence))
}

/// Returns whether the sequence of a position certainly names the same entry as when it was read. See [`cut`] for `end`.
pub(crate) fn is_kept(group: &GroupRow, room: &RoomRow, end: u64, position: &Position) -> bool {
    !is_history_unknown(group, position.history)
        && cut(group, room, end, position.history).is_none_or(|cut| position.sequence < cut)
}

impl<R: Rows> Machine<R> {
    /// The history that the last restore or recovery began, which is its time in milliseconds since the Unix epoch. It is
    /// 0 before the first, and the same in all groups.
    pub fn restored_ms(&self) -> u64 {
        current_history(&self.group_row())
    }

    /// The log time from which on entries differ from those that a client has read in `history`; `None` if that is the
    /// current history (shard).
    pub fn cut_ms(&self, history: u64) -> Option<u64> {
        cut_ms(&self.group_row(), history)
    }

    /// The first sequence of a room that may name another entry than in `history`; `None` if that is the current history
    /// (shard).
    pub fn cut(&self, room: &RoomRow, history: u64) -> Option<u64> {
        cut(&self.group_row(), room, room.next_sequence, history)
    }

    /// Returns whether `history` began with a restore that a later one has lost. The group cannot tell which backup that
    /// restore used, so entries below the [cut](Self::cut) may differ too.
    pub fn is_history_unknown(&self, history: u64) -> bool {
        is_history_unknown(&self.group_row(), history)
    }

    /// The signed notices of the restores, oldest first (meta).
    pub fn restore_notices(&self) -> Vec<RestoreNotice> {
        self.group_row().restores.into_iter().filter_map(|restore| restore.notice).collect()
    }
}
