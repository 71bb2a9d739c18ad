//! The nodes of a cluster: how they form it, who is a member, and the requests between them.

pub mod formation;
pub mod healing;
pub mod members;
pub mod peer;
pub mod plan;
pub mod restore;
