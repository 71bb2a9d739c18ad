//! A module for each command, and what they share.

mod live;
mod mutant;
pub mod program;
mod report;
mod scripts;
mod shrink;
mod sim;
mod sweep;
