//! The service of real nodes in the simulator: the promises of the API, in virtual time and without sockets.
//!
//! `SEED=7 cargo test --workspace --test service` runs the tests with another order of tasks and other delays.

mod access;
mod agreement;
mod attention;
mod audit;
mod auth;
mod authorization;
mod clocks;
mod cluster;
mod consumers;
mod ephemeral;
mod failover;
mod figures;
mod forgery;
mod grants;
mod grpc;
mod health;
mod keys;
mod leaders;
mod members;
mod older_clients;
mod opening;
mod orphan;
mod publish;
mod quotas;
#[path = "../../raft-store/machine/tests/common/records.rs"]
mod records;
mod rekey;
mod removal;
mod retention;
mod rooms;
mod runs;
mod settings;
mod simulation;
mod space;
mod spare_admin;
mod state;
mod subscribe;
mod verify;
