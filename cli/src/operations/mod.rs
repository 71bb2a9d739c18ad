//! The operations that several front ends offer, each with its input, validation, result and remedies.

pub mod agents;
pub mod answers;
pub mod cluster;
pub mod consumers;
mod context;
pub mod envelope;
pub mod explain;
pub mod files;
pub mod open_rooms;
pub mod org;
pub mod origin;
pub mod people;
pub mod place;
pub mod publish;
mod refusal;
pub mod request;
pub mod rooms;
pub mod state;
pub mod stored;

pub use crate::base::summary::Summary;
pub use context::{Context, Dialog};
pub use state::rights::StateRights;
