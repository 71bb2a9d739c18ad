//! `unibusctl` at a real node, in pipes and scripts as people write them.

mod application;
pub mod bus;
mod consume;
mod credentials;
mod erased;
mod ids;
mod interrupted;
pub mod keyrings;
mod lines;
mod outbox;
mod pages;
pub mod positions;
mod programs;
mod rooms;
mod slow_line;
mod state_api;
mod subscribe;
mod tour;
mod unread;
mod worker;
