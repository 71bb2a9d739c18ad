//! The removal of deleted bytes. Retention makes entries unreadable at once, but they share segment files with entries
//! that stay. These rules decide how the files are rewritten without them.

pub(crate) mod erase;
pub(crate) mod rewrite;
pub(crate) mod wipe;

use unibus_proto::feature::WIPES_LEVEL;
use unibus_proto::v1::Reject;

use crate::fields::{invalid, require};
use crate::rows::Rows;
use crate::step::Step;

/// Refuses a command of this module in a shard whose replicas may not all know it.
fn check_level<R: Rows>(step: &Step<'_, R>) -> Result<(), Reject> {
    require(step.knows_wipes(), || invalid(format!("group {} does not have feature level {WIPES_LEVEL} yet", step.id)))
}
