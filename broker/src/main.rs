//! `unibus-node`: a node of a unibus cluster.

use std::process::ExitCode;

/// The node uses mimalloc, because glibc's allocator becomes slower as a node's state grows
/// (docs/reference/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    unibus_broker::commands::program::main(&unibus_proto::version::with_commit(unibus_commit::commit!()))
}
