//! The simulator of whole clusters: the real broker and the real SDK on a seeded runtime, an in-memory network and
//! disks that lose unsynced data, judged by checkers over one history.
//!
//! - [`commands`]: the program `unibus-chaos`;
//! - [`real`]: real processes on disks whose power is cut, under the same checkers;
//! - [`scenarios`]: scripted runs, each for one bug that must never come back;
//! - [`run`]: a simulated run, from the cluster's formation to the verdict; `clients`: the load on it;
//! - [`invariants`]: the checkers; [`history`]: the observations that they judge; [`output`]: pages and ledgers;
//! - [`plan`]: a seed or a file as faults and settings; [`sim`]: the simulated world;
//! - [`fuzz`]: the readers of foreign bytes.

mod clients;
pub mod commands;
pub mod fuzz;
pub mod history;
pub mod invariants;
pub mod output;
pub mod plan;
pub mod real;
pub mod run;
pub mod scenarios;
pub mod sim;

pub use clients::backups;
