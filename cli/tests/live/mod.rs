//! `unibusctl` at a real node, in pipes and scripts as people write them.

pub mod bus;
mod consume;
mod credentials;
mod erased;
mod interrupted;
mod keyrings;
mod lines;
mod programs;
mod rooms;
mod slow_line;
mod state_api;
mod subscribe;
mod unread;
mod worker;
