//! The API for users and their devices: sign-ins, keys, grants, invitations and revocations.

pub(super) mod audit;
pub mod auth;
mod certificates;
pub(super) mod challenges;
pub(super) mod devices;
pub(super) mod fence;
pub(super) mod grants;
mod invitations;
mod key_ends;
pub(super) mod keys;
pub(super) mod sign_in;
pub(super) mod users;
