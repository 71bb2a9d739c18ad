//! The rooms that a long-running server keeps open. The gate and the MCP server both use them.
//!
//! - [`room`] has the state of a room that all requests share.
//! - [`writer`] publishes messages, [`tail`] subscribes to them, and [`entry`] renders them.
//! - [`once`] publishes under an idempotency key.
//! - [`state`] has the keys, locks and schedules.

pub mod entry;
pub mod once;
pub mod room;
pub mod state;
pub mod tail;
pub mod writer;
