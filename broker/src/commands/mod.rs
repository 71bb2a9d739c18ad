//! The program `unibus-node`: its arguments, and a module for each command.

pub mod admin_add;
pub mod args;
mod bundled;
pub mod check_config;
pub mod check_host;
mod ctl;
pub mod dev;
mod fill;
mod install;
mod owner;
pub mod plan;
pub mod probe;
pub mod program;
pub mod recover;
pub mod restore;
pub mod run;
mod ssh;
mod start;
mod unpacked;
mod write_bundle;
