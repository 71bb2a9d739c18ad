//! The implementation of each command, in the groups of `--help`.

pub mod cluster;
pub mod messages;
pub mod people;
pub mod rooms;
pub mod state;
mod tools;

use clap_complete::generate;
use unibus_client::in_trace;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::session::Global;
use crate::terminal::args::{self, BackupCommand, Cli, Command, CompletionsArgs, ManArgs};
use cluster::{audit, backup, cert, check, config, group, node, org, policy, status, top, verify};
use messages::{agent, blob, chat, consume, consumer, explain, publish, reply, request, subscribe};
use people::{device, grant, identity, join, key, service, trust, user};
use rooms::room;
use state::{kv, lock, schedule};
use tools::{bench, profile, support_bundle};

/// Runs the command that the command line names, and returns the exit code.
pub async fn run(cli: &Cli, out: Output) -> Result<u8> {
    let with_backup = backup::offline::open(&cli.command, &cli.global, out)?;
    let global = with_backup.unwrap_or_else(|| cli.global.clone());
    let global = &Global { operates_nodes: operates_nodes(&cli.command), ..global };
    match &cli.command {
        Command::Publish(args) if args.once.delay.is_some() || args.once.at.is_some() => {
            Box::pin(schedule::publish_later(args, global, out)).await?;
        }
        Command::Publish(args) => {
            let traceparent = std::env::var("TRACEPARENT").unwrap_or_default();
            in_trace(&traceparent, Box::pin(publish::run(args, global, out))).await?;
        }
        Command::Subscribe(args) => subscribe::run(args, global, out).await?,
        Command::Consume(args) => consume::run(args, global, out).await?,
        Command::Consumer(command) => consumer::run(command, global, out).await?,
        Command::Request(args) => request::request(args, global, out).await?,
        Command::Reply(args) => reply::run(args, global, out).await?,
        Command::Explain(args) => return explain::run(args, global, out).await,
        Command::Blob(command) => blob::run(command, global, out).await?,
        Command::Chat(args) => Box::pin(chat::run(args, global, out)).await?,
        Command::Agent(command) => agent::run(command, global, out).await?,
        Command::Kv(command) => return Box::pin(kv::run(command, global, out)).await,
        Command::Lock(args) => return Box::pin(lock::run(args, global, out)).await,
        Command::Schedule(command) => Box::pin(schedule::run(command, global, out)).await?,
        Command::Room(command) => room::run(command, global, out).await?,
        Command::User(command) => return user::run(command, global, out).await,
        Command::Join(args) => return Box::pin(join::run(args, global, out)).await,
        Command::Service(command) => return Box::pin(service::run(command, global, out)).await,
        Command::Grant(command) => return grant::run(command, global, out).await,
        Command::Auth(command) => return grant::run_can_i(command, global, out).await,
        Command::Identity(command) => identity::run(command, out)?,
        Command::Device(command) => return device::run(command, global, out).await,
        Command::Key(command) => key::run(command, global, out).await?,
        Command::Trust(command) => return Box::pin(trust::run(command, global, out)).await,
        Command::Whoami => user::whoami(global, out).await?,
        Command::Node(command) => node::run(command, global, out).await?,
        Command::Status(args) => return status::run(args, global, out).await.map(Exit::number),
        Command::Top(args) => top::run(args, global, out).await?,
        Command::Check(args) => return Ok(check::run(args, global, out).await),
        Command::Verify(_) => return verify::run(global, out).await,
        Command::Policy(command) => policy::run(command, global, out).await?,
        Command::Audit(command) => audit::run(command, global, out).await?,
        Command::Export { all_settings, with_bodies } => org::export(*all_settings, *with_bodies, global, out).await?,
        Command::Apply(args) => return org::apply(args, global, out).await,
        Command::Backup(command) => return backup::run(command, global, out).await,
        Command::Group(command) => group::run(command, global, out).await?,
        Command::Cert(args::CertCommand::Status) => return cert::status(global, out).await,
        Command::Config(command) => config::run(command, global, out).await?,
        Command::Bench(command) => bench::run(command, global, out).await?,
        Command::Profile(command) => profile::run(command, global, out)?,
        Command::SupportBundle(args) => return support_bundle::run(args, global, out).await,
        Command::Gate(_) | Command::Mcp(_) | Command::Console(_) => unreachable!("`main` starts the other front ends"),
        Command::Completions(args) => print_completion_script(args, out)?,
        Command::Man(args) => write_man_pages(args)?,
    }
    Ok(Exit::Done.number())
}

/// Returns whether an operator needs a command while the nodes are upgraded, or their feature level is held. The
/// package replaces `unibusctl` before it restarts its node.
fn operates_nodes(command: &Command) -> bool {
    matches!(
        command,
        Command::Node(_)
            | Command::Group(_)
            | Command::Status(_)
            | Command::Top(_)
            | Command::Verify(_)
            | Command::Cert(_)
            | Command::Config(_)
            | Command::Audit(_)
            | Command::SupportBundle(_)
            | Command::Backup(BackupCommand::Create(_))
    )
}

fn print_completion_script(args: &CompletionsArgs, out: Output) -> Result<()> {
    let mut script = Vec::new();
    generate(args.shell, &mut args::command(), "unibusctl", &mut script);
    out.line(String::from_utf8_lossy(&script).trim_end())
}

fn write_man_pages(args: &ManArgs) -> Result<()> {
    let written = clap_mangen::generate_to(args::manual(), &args.dir);
    written.map_err(|error| {
        Failure::local(format!("write man pages to {}: {error}; the folder must exist", args.dir.display()))
    })
}
