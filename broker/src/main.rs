//! `unibus-node`: a node of a unibus cluster.

use std::process::ExitCode;

fn main() -> ExitCode {
    unibus_broker::commands::program::main_with_version(&unibus_proto::version::with_commit(unibus_commit::commit!()))
}
