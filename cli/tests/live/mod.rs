//! `unibusctl` at a real node, in pipes and scripts as people write them.

mod bus;
mod consume;
mod lines;
mod rooms;
mod slow_line;
mod subscribe;
mod worker;
