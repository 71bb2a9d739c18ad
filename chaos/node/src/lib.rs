//! All of the simulator that needs no SDK: the real node on a seeded runtime, an in-memory network and disks that lose
//! unsynced data. The clients are in `unibus-sim`. This crate is internal.
//!
//! - [`invariants`]: the checkers; [`history`]: the observations that they judge;
//! - [`cluster`]: the nodes, and what can be done to them;
//! - [`plan`]: a seed or a file as faults and settings; [`sim`]: the simulated world.

pub mod cluster;
pub mod history;
pub mod invariants;
pub mod plan;
pub mod sim;
