//! Dispatches the `trust` commands.

use super::root;
use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::terminal::args::{Global, TrustCommand};
use crate::terminal::commands::cluster::opening;

/// Runs a `trust` command, and returns the exit code.
pub async fn run(command: &TrustCommand, global: &Global, out: Output) -> Result<u8> {
    let exit = match command {
        TrustCommand::Init(args) => Box::pin(root::init(args, global, out)).await?,
        TrustCommand::Open(args) => Box::pin(opening::run(args, global, out)).await.map(|()| Exit::Done)?,
        TrustCommand::Root(args) => Box::pin(root::save_or_print_root(args, global, out)).await?,
        TrustCommand::Room(args) => Box::pin(root::certify_rooms(args, global, out)).await?,
        TrustCommand::Show(args) => Box::pin(root::show(args, global, out)).await?,
    };
    Ok(exit.number())
}
