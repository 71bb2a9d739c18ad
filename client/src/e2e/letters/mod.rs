//! Letters, the way in which keys reach readers in forward-secret rooms: each device gets its own Olm message, which
//! nodes delete once it is read.

pub(crate) mod history;
pub(crate) mod olm;
pub(crate) mod publishing;
pub(crate) mod questions;
mod sessions;
pub(crate) mod sharing;
pub(crate) mod upkeep;
