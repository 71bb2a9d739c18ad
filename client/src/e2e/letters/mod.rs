//! Letters, the way in which keys reach readers in forward-secret rooms: each device gets its own Olm message, which
//! nodes delete once it is read.

pub(super) mod history;
pub(super) mod olm;
pub(super) mod publishing;
pub(super) mod questions;
pub(super) mod recipients;
mod sessions;
pub(super) mod sharing;
pub(super) mod upkeep;
