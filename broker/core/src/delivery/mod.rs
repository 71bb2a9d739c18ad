//! Committed and ephemeral messages on their way to the subscribers of this node.

pub mod ephemeral;
pub mod fanout;
