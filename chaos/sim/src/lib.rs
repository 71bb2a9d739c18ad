//! The simulator of whole clusters: the real SDK as the clients of the simulated nodes of `unibus-sim-node`, whose
//! checkers judge each run. This crate is internal.
//!
//! - [`scenarios`]: scripted runs, each for one bug that must never come back;
//! - [`run`]: a simulated run, from the cluster's formation to the verdict; [`clients`]: the load on it;
//! - [`platform`]: the surroundings of a client; [`liar`]: answers that are changed on their way to it;
//! - [`records`]: the records of runs, and the lies that nodes and members can tell about one;
//! - [`root`]: the root of trust, which all harnesses create in the same way.

pub mod clients;
pub mod liar;
pub mod platform;
pub mod records;
pub mod root;
pub mod run;
pub mod scenarios;

pub use clients::backups;
