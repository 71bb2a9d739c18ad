//! The SDK as a shared library, for programs in other languages. All checks are in the SDK.
//!
//! The `engine` runs calls without blocking its host, and queues their results. `queued` offers it through C functions,
//! which the Python package uses, and `node` to Node.js. `blocking` has simpler C functions that wait.

mod blocking;
mod engine;
mod node;
mod queued;
