//! Keeps a restored or recovered cluster closed until its operator opens it.
//!
//! The old data may give access that was taken away since. While the cluster is closed, the operator replays those losses:
//! as records of the access log, as unsigned changes, as newer device lists, and as bars in rooms. Each group has its own
//! flag, so that a shard fires no schedule even on a node whose replica of meta is behind.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require};
use unibus_proto::log::{AccessEnforce, ClusterOpen};
use unibus_proto::row::{GroupRow, RestoreRow};
use unibus_proto::v1::{AccessHead, Reject};

use crate::apply::Machine;
use crate::meta::access_log::draft::Draft;
use crate::meta::{access_log, audit, invitation, recovery};
use crate::step::{CommandReply, Step, done};

pub(crate) fn is_closed(group: &GroupRow) -> bool {
    group.restores.last().is_some_and(|restore| restore.is_closed)
}

/// Returns whether a restore has ever closed the group. Its opening may have locked out any admin, even the root.
pub(crate) fn was_ever_closed(group: &GroupRow) -> bool {
    group.restores.iter().any(|restore| restore.is_closed || restore.entries_from_ms > 0)
}

pub(crate) fn require_closed(group: &GroupRow) -> Result<(), Reject> {
    require(is_closed(group), || invalid("step of an opening: the cluster is open already, and nothing was changed"))
}

pub(crate) fn require_open(group: &GroupRow) -> Result<(), Reject> {
    require(!is_closed(group), || {
        let message =
            "access log: a restored cluster takes no entry before its opening; run: unibusctl trust open --plan plan";
        reject(ErrorCode::Forbidden, message)
    })
}

/// Refuses to continue the access log after an opening with an entry from before the restore. Otherwise a thief could
/// append a lost promotion or invitation, and keep back the later entry that ended it.
pub(crate) fn check_entry_is_not_lost(group: &GroupRow, height: u64, created_ms: u64) -> Result<(), Reject> {
    let Some(restore) = group.restores.last() else { return Ok(()) };
    require(height != restore.access_height + 1 || created_ms >= restore.entries_from_ms, || {
        let message = format!(
            "access log: entry {height} was signed before the cluster was restored; make the change again, and check this \
             machine's clock if it is new"
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Takes access away without entries in the log. Repeating the command changes nothing.
pub(crate) fn enforce_losses(step: &mut Step<'_>, enforce: &AccessEnforce) -> Result<CommandReply, Reject> {
    require_closed(&step.group)?;
    let mut draft = Draft::new(step.now(), true);
    for change in enforce.changes.iter().filter_map(|change| change.change.as_ref()) {
        draft.apply_loss(step.rows, change)?;
    }

    for line in draft.audit_lines() {
        line.append_to(step, &enforce.origin);
    }
    let mut principals = draft.commit(step);
    principals.extend(enforce.changes.iter().cloned().filter_map(access_log::principal_of));
    Ok(access_log::access_reply(step.rows, principals))
}

/// Opens a group. The nodes have verified the notice, because the machine does not have the authority's key. An open
/// cluster takes a signed notice if its last restore has none, and otherwise changes nothing.
pub(crate) fn open_group(step: &mut Step<'_>, open: &ClusterOpen) -> Result<CommandReply, Reject> {
    let notice = open.notice.clone().unwrap_or_default();
    let current = recovery::current_history_id(&step.group);
    let restore = step.group.restores.last().filter(|restore| restore.history == notice.history);
    let mut restore = restore.cloned().ok_or_else(|| {
        invalid(format!("restore notice: found the history {}, expected the current one, {current}", notice.history))
    })?;

    if step.group_id.is_meta() {
        let is_signed = !notice.signatures.is_empty();
        if restore.is_closed {
            let head = access_log::read_head(step.rows);
            let expected = (head.height > 0).then(|| AccessHead::from(head));
            require(!is_signed || notice.access == expected, || {
                let message = "restore notice: it names another head than the access log's; open the cluster again";
                reject(ErrorCode::SequenceMismatch, message)
            })?;
            invitation::delete_open_invitations(step.rows);
            restore.access_height = head.height;
            // The clock of the restore command may be ahead, which must not block the admins.
            restore.entries_from_ms = restore.history.min(step.proposed_ms()).max(1);
        }
        if restore.is_closed || (is_signed && restore.notice.is_none()) {
            audit::append_entry(step, audit::describe_opening(open), &done());
            restore.notice = is_signed.then_some(notice);
        }
    }
    *step.group.restores.last_mut().expect("the restore was found") = RestoreRow { is_closed: false, ..restore };
    Ok(done())
}

impl Machine {
    /// Returns whether the group was restored or recovered, and waits for its opening.
    pub fn is_closed(&self) -> bool {
        is_closed(&self.group_row())
    }

    /// Returns the restore or recovery that has closed the group, or `None` if the group is open.
    pub fn closed_restore(&self) -> Option<RestoreRow> {
        self.group_row().restores.pop().filter(|restore| restore.is_closed)
    }
}
