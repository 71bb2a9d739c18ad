//! Real processes on loopback, each with its data on a file system of its own whose power can be cut.
//!
//! A [`stage`] is a cluster on a [`floor`]. [`disk`], [`process`] and [`switch`] make up the nodes, [`deeds`] applies
//! faults to them, [`load`] publishes through the SDK, [`gap`] judges whether publishing goes on, [`reading`] reads
//! back through each node, [`inspect`] compares the nodes' data, and [`agreement`] asks the nodes to compare it.
//! [`power`] cuts power in rounds that [`fault`] draws, and [`play`] plays a scenario file; [`scenarios`] and [`tree`]
//! are scripted.
//! Observations go into the same history as those of the simulator, and the same [`invariants`](unibus_sim_node::invariants)
//! check it.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "outside the simulation: real processes, real time, tokio's tasks"
)]

pub mod agreement;
pub mod args;
pub mod clock;
pub mod deeds;
pub mod disk;
pub mod doctor;
pub mod fault;
pub mod floor;
pub mod gap;
pub mod inspect;
pub mod latency;
pub mod load;
pub mod memory;
pub mod play;
pub mod power;
pub mod process;
pub mod reading;
pub mod report;
pub mod scenarios;
pub mod soak;
pub mod stage;
pub mod switch;
pub mod tree;
pub mod turns;
