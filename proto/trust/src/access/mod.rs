//! The access log: one hash chain of all changes of users, grants, devices and invitations, which leads to the root of
//! trust. `docs/internals/access-log.md` states the rules.
//!
//! Nodes apply the rule to their rows with [`verify_records`]. Devices apply the same rule in an [`AccessLog`], which
//! also answers their questions. Both change nothing until a whole page has passed.

mod head;
mod log;
mod loss;
mod rights;
mod rule;
mod seal;
mod state;
mod step;

pub use head::Head;
pub use log::{AccessError, AccessLog, Memory, Seals};
pub use loss::{Loss, LossKind};
pub use rights::Departure;
pub use rule::{Verified, verify_records};
pub use seal::{Sealer, kept_room, make_brief, seal, seal_with, split_changes};
pub use state::{AccessFacts, AccessState};
pub use step::{Authority, Effect, Signer, Step};
