//! Users and their devices: sign-ins, keys, grants, and the end of an access.

pub(super) mod audit;
pub mod auth;
mod certificates;
pub(super) mod challenges;
pub(super) mod devices;
pub(super) mod enrollment;
pub(super) mod fence;
pub(super) mod grants;
mod invitations;
pub(super) mod keys;
pub(super) mod sign_in;
pub(super) mod users;
