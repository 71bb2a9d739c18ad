//! Recovery of a cluster from one node, after all others were lost for good with whatever only they had
//! (`unibus-node recover`), or on new nodes, from a backup (`unibus-node restore`).
//!
//! Lost entries may have been answered. Therefore the lost nodes never come back under their ids, and
//! one-time keys from before are not handed out: each may have been claimed, and a key must never reach two
//! devices.

use unibus_proto::log::Recovery;
use unibus_proto::v1::Reject;

use crate::meta::audit;
use crate::meta::grant;
use crate::meta::node;
use crate::mutants;
use crate::rows::Rows;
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
    if step.knows_keyrings() {
        // Writers must not derive an earlier keyring again: a device that the cluster has forgotten may hold it.
        step.group.recovered_ms = step.now();
    }
    Ok(done())
}
