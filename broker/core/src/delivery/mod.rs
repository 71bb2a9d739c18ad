//! Delivers committed and ephemeral messages to the subscribers of this node.

pub mod ephemeral;
pub mod fanout;
