//! `unibusctl`: publishes and reads messages; administers rooms, users and nodes.
//!
//! Imports point down through these layers:
//!
//! 1. The front ends [`terminal`], [`gate`], [`mcp`] and [`console`] parse input and render results. No front end
//!    imports another.
//! 2. [`operations`] has the operations that several front ends offer, and [`http`] manages the connections of the gate
//!    and the console.
//! 3. [`session`] turns a profile or the environment into a signed-in client.
//! 4. [`base`] has the error type, text and time formatting, and access to the operating system.

// A program that users run: real clocks, tasks and files. Nothing here runs in the simulator.
#![allow(clippy::disallowed_methods)]

mod base;
mod console;
mod gate;
mod http;
mod mcp;
mod operations;
mod session;
mod terminal;

use std::process::ExitCode;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::terminal::args::{self, Cli, Command, GateCommand};
use crate::terminal::commands;
use crate::terminal::supervisor::watchdog;

/// Messages are allocated in one thread and freed in another, for which glibc's allocator takes locks.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    base::os::allow_huge_pages();
    if std::env::args_os().skip(1).eq([watchdog::ARGUMENT]) {
        return watchdog::main();
    }
    if args::is_catalogue_requested(std::env::args_os().skip(1)) {
        // A closed pipe is no failure.
        drop(Output::new(true).object("help", args::catalogue()));
        return ExitCode::SUCCESS;
    }
    let cli = match Cli::parse_from_args(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    let out = Output { strict: cli.global.strict, ..Output::new(cli.global.json) };
    out.install();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            out.failure(&Failure::local(format!("starting: {error}")));
            return ExitCode::from(Exit::Failed.number());
        }
    };
    let ended = runtime.block_on(Box::pin(run(&cli, out)));
    if ended.is_ok() {
        runtime.block_on(Box::pin(session::repeat_own_losses()));
    }
    // A command that was ended by Ctrl-C has used the cluster too, so its node addresses are saved as well.
    if ended.as_ref().map_or_else(|failure| failure.exit == Exit::Interrupted, |_| true) {
        cli.global.followed.record();
    }
    // A read of standard input may block for ever, so it is not waited for.
    runtime.shutdown_background();
    match ended {
        Ok(0) if out.has_left_work() => ExitCode::from(Exit::Partly.number()),
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            out.failure(&failure);
            ExitCode::from(failure.exit.number())
        }
    }
}

/// Starts the front end that the command line names. Returns the exit code.
async fn run(cli: &Cli, out: Output) -> Result<u8> {
    let global = &cli.global;
    match &cli.command {
        Command::Gate(args) => match &args.command {
            None => Box::pin(gate::serve(args.config.clone(), global, out)).await?,
            Some(GateCommand::Token { name, publish, subscribe, state }) => {
                gate::token::add_token(&args.config, name, publish, subscribe, state, out)?;
            }
        },
        Command::Mcp(args) => {
            let options =
                mcp::Options { files: args.files.clone(), inbox_only: args.inbox_only, state: args.state.clone() };
            Box::pin(mcp::serve(&options, global, out)).await?;
        }
        Command::Console(args) => {
            let options =
                console::Options { port: args.port, is_read_only: args.read_only, hides_bodies: args.no_bodies };
            Box::pin(console::serve(&options, global, out)).await?;
        }
        _ => return Box::pin(commands::run(cli, out)).await,
    }
    Ok(Exit::Done.number())
}

/// Prints help and version to standard output, and wrong usage to standard error, as JSON if that was requested.
fn usage(error: &clap::Error) -> ExitCode {
    let json = std::env::args_os().any(|argument| argument == "--json");
    if error.use_stderr() && json {
        let text = error.render().to_string();
        let first_paragraph: Vec<_> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        let failure = Failure::usage(first_paragraph.join(" ").trim_start_matches("error: "));
        Output::new(true).failure(&failure);
    } else {
        // A closed pipe is no failure: `unibusctl --help | head`.
        let _ = error.print();
    }
    ExitCode::from(if error.use_stderr() { Exit::Usage } else { Exit::Done }.number())
}
