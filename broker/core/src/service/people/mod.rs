//! The API for users and their devices: sign-ins, the access log, keys, grants, invitations and revocations.

pub(super) mod access;
pub(super) mod audit;
pub mod auth;
mod certificates;
pub(super) mod challenges;
pub(super) mod devices;
pub(super) mod fence;
pub(super) mod grants;
mod invitations;
pub(super) mod keys;
pub(super) mod sign_in;
pub(super) mod users;
