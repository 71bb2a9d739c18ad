//! Decides whom to trust. Each function takes signed facts, and what its caller has pinned, and returns a verdict.
//!
//! The crate uses no I/O, clock or randomness: its callers fetch the facts and save the results. The state machine and
//! the SDK both call it, so a device repeats exactly the checks that an honest node has made.

pub mod pins;
