//! Commands that show, check, change and back up the cluster.

pub mod audit;
pub mod backup;
pub mod cert;
pub mod check;
pub mod check_loop;
pub mod config;
pub mod group;
pub mod node;
mod node_move;
mod node_spares;
pub mod opening;
pub mod org;
mod plan_folder;
pub mod policy;
mod posture;
pub mod probe;
pub mod status;
pub mod top;
pub mod verify;
