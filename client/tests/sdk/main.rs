//! Tests of the SDK against an in-memory cluster with injected faults, in virtual time.
#![allow(clippy::disallowed_methods, reason = "the tests own the runtime; its clock is virtual")]

mod calls;
mod credentials;
mod fake;
mod layers;
mod outbox;
mod publish;
mod request;
mod root;
mod subscribe;
