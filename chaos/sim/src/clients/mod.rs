//! Clients of a simulated cluster: the load that runs beside the faults of every seed.

pub mod backups;
pub(crate) mod consumers;
pub(crate) mod ephemeral;
pub(crate) mod erasures;
pub mod fence;
pub(crate) mod ids;
pub(crate) mod in_order;
pub(crate) mod keyrings;
pub mod keys;
pub(crate) mod log_time;
mod lost_answers;
pub mod registers;
pub(crate) mod removals;
pub(crate) mod state;
pub(crate) mod stolen;
pub(crate) mod survivors;
pub mod workload;
