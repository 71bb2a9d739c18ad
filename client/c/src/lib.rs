//! The SDK as a shared library, for host programs in other languages. All checks are in the SDK.
//!
//! `engine` runs calls without blocking the host, and queues their results. `queued` exposes the engine through C
//! functions, which the Python package uses, and `node` exposes it to Node.js. `blocking` has simpler C functions that
//! wait for their results.

mod allocator;
mod blocking;
mod engine;
mod node;
mod queued;
