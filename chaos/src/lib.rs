//! The program `unibus-chaos`, which runs the simulator of `unibus-sim`, and injects faults into real nodes.
//!
//! - [`commands`]: the command line;
//! - [`real`]: real processes on disks whose power is cut, under the simulator's checkers;
//! - [`output`]: pages and ledgers;
//! - [`fuzz`]: the readers of foreign bytes.

pub mod commands;
pub mod fuzz;
pub mod output;
pub mod real;

pub use unibus_sim::{backups, run, scenarios};
