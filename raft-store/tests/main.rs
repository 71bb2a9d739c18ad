//! The tests of storage and consensus. They are one program, so that the store is compiled once.

#[path = "../machine/tests/common/mod.rs"]
mod common;
mod conformance;
mod held;
mod replicas;
mod stuck_disk;
mod wal;
