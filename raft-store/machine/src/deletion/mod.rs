//! Removes the bytes of deleted messages from disk. Retention makes entries unreadable at once, but they share segment
//! files with entries that stay. These modules decide how those files are rewritten without the deleted entries.

pub(crate) mod erase;
pub(crate) mod rewrite;
pub(crate) mod wipe;

use unibus_proto::fields::{invalid, require};
use unibus_proto::v1::Reject;

use crate::level::WIPES_LEVEL;
use crate::step::Step;

/// Refuses an erase, wipe or rewrite if the shard's feature level is too low, because some replicas may not know these
/// commands.
fn require_wipes_level(step: &Step<'_>) -> Result<(), Reject> {
    require(step.has_wipes_level(), || {
        invalid(format!("group {} does not have feature level {WIPES_LEVEL} yet", step.group_id))
    })
}
