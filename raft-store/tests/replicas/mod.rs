//! Several stores over an in-memory network.

mod catch_up;
mod compaction;
mod lab;
mod old_copies;
mod reads;
mod records;
mod recover;
mod repair;
mod replication;
mod tables;
