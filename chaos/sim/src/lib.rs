//! The simulator of whole clusters: the real node and the real SDK on a seeded runtime, an in-memory network and
//! disks that lose unsynced data, judged by checkers over one history. This crate is internal.
//!
//! - [`scenarios`]: scripted runs, each for one bug that must never come back;
//! - [`run`]: a simulated run, from the cluster's formation to the verdict; [`clients`]: the load on it;
//! - [`invariants`]: the checkers; [`history`]: the observations that they judge;
//! - [`plan`]: a seed or a file as faults and settings; [`sim`]: the simulated world.

pub mod clients;
pub mod history;
pub mod invariants;
pub mod plan;
pub mod run;
pub mod scenarios;
pub mod sim;

pub use clients::backups;
