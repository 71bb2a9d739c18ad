//! The nodes of a cluster: their plan, who is a member, and the requests between them.

pub mod healing;
pub mod members;
pub mod peer;
pub mod plan;
pub mod restore;
