//! The tests of `unibusctl`. They are one program, so that tests that wait run side by side.
#![allow(clippy::disallowed_methods, reason = "these tests run real programs in real time")]

mod backup;
mod cluster;
mod console;
mod deletion;
mod dev;
mod ended_keys;
mod first_steps;
mod formats;
#[path = "../../client/host/tests/forms/mod.rs"]
mod forms;
mod gate;
mod harm;
mod hosts;
mod install;
mod invitations;
mod layers;
mod limits;
mod live;
mod node;
mod offline;
mod opening;
mod org;
mod plaintext;
mod queues;
mod refusals;
mod rotation;
mod shell;
mod space;
mod spares;
mod state;
mod steps;
mod succession;
mod times;
mod trust;
mod upgrade;
mod verdicts;
mod warnings;
