//! The command line of `unibusctl`. The doc comments of the clap types are its help pages, which `tests.rs` checks.

mod agent;
mod audit;
mod backup;
mod bench;
mod bench_gate;
mod bench_rooms;
mod bench_seal;
mod bench_work;
mod blob;
mod catalogue;
mod chat;
mod check;
mod cluster;
mod console;
mod consumer;
mod device;
mod gate;
mod grant;
mod group;
mod invitation;
mod key;
mod kv;
mod lock;
mod mcp;
mod node;
mod org;
mod people;
mod policy;
mod publish;
mod quoting;
mod reading;
mod request;
mod room;
mod schedule;
mod service;
mod subscribe;
mod tools;
mod top;
mod trust;

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command as ClapCommand, CommandFactory, FromArgMatches, Parser, Subcommand};

pub use agent::AgentCommand;
pub use audit::AuditCommand;
pub use backup::{BackupCommand, BackupCreateArgs, BackupExtractArgs, BackupRetentionArgs, FromBackupArgs};
pub use bench::{
    BenchCommand, BenchCommon, BenchCompareArgs, BenchE2eArgs, BenchFanoutArgs, BenchLatencyArgs, BenchPublishArgs,
    BenchReplayArgs, TIMESTAMP_BYTES, TimedBenchArgs,
};
pub use bench_gate::BenchGateArgs;
pub use bench_rooms::BenchRoomsArgs;
pub use bench_seal::BenchSealArgs;
pub use bench_work::{BenchRequestArgs, BenchWorkArgs};
pub use blob::BlobCommand;
pub use catalogue::{catalogue, is_catalogue_requested};
pub use chat::ChatArgs;
pub use check::{CheckArgs, CheckCommand};
pub use cluster::{CertCommand, StatusArgs};
pub use console::ConsoleArgs;
pub use consumer::{ConsumeArgs, ConsumerArgs, ConsumerCommand, ConsumerPutArgs, DeadLetterCommand};
pub use device::{DeviceArgs, DeviceCommand, DeviceDetailsArgs, IdentityCommand, IdentityNewArgs};
pub use gate::{GateArgs, GateCommand};
pub use grant::{AuthCommand, GrantArgs, GrantCommand};
pub use group::{ConfigCommand, GroupCommand, VerifyArgs};
pub use invitation::{InvitationCommand, InviteArgs, JoinArgs};
pub use key::{KeyBackupCommand, KeyCommand};
pub use kv::{
    ConditionArgs, ExportFormat, KvCommand, KvExportArgs, KvGetArgs, KvImportArgs, KvPutArgs, KvRunArgs, ReloadSignal,
    WatchArgs,
};
pub use lock::{LockArgs, LockCommand};
pub use mcp::McpArgs;
pub use node::{NodeArgs, NodeCommand, NodeMoveArgs, NodeSparesArgs};
pub use org::ApplyArgs;
pub use people::{HandOverArgs, RekeyArgs, UserAddArgs, UserCommand};
pub use policy::{PlaintextCommand, PolicyCommand};
pub use publish::{IdScope, PubArgs};
pub use reading::InputArgs;
pub use request::{ReplyArgs, RequestArgs};
pub use room::{MemberCommand, RetainArgs, RoomCommand};
pub use schedule::{DelayArgs, ScheduleCommand, SchedulePutArgs};
pub use service::{ServiceCommand, ServiceNewArgs, ServiceRefreshArgs, ServiceRotateArgs};
pub use subscribe::{ExplainArgs, SubArgs};
pub use tools::{CompletionsArgs, ManArgs, ProfileAddArgs, ProfileCommand};
pub use top::{SupportBundleArgs, TopArgs};
pub use trust::{TrustCommand, TrustInitArgs, TrustOpenArgs, TrustRoomArgs, TrustRootArgs, TrustShowArgs};

use crate::base::exit::EXIT_CODES;
pub use crate::session::Global;

/// The text that `--version` prints: the version number and the Git commit.
static VERSION: LazyLock<String> = LazyLock::new(|| unibus_proto::version::with_commit(unibus_commit::commit!()));

/// Publishes and reads messages; administers rooms, users and nodes of a unibus cluster.
#[derive(Debug, Parser)]
#[command(
    name = "unibusctl",
    version = VERSION.as_str(),
    before_help = "Examples:
  unibusctl room create team.chat
  unibusctl pub team.chat 'lunch at noon?'
  unibusctl sub team.chat --from earliest",
    subcommand_help_heading = "Commands",
    subcommand_required = true,
    arg_required_else_help = true
)]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands of `unibusctl`.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(name = "pub")]
    #[allow(missing_docs)]
    Publish(PubArgs),
    #[command(name = "sub")]
    #[allow(missing_docs)]
    Subscribe(SubArgs),
    #[allow(missing_docs)]
    Consume(ConsumeArgs),
    /// Manages consumers, which record which jobs of a room have been processed
    #[command(
        subcommand_required = true,
        arg_required_else_help = true,
        before_help = "Examples:
  unibusctl consumer put jobs.in workers --from earliest
  unibusctl consumer list jobs.in",
        after_help = "Next: unibusctl consume SUBJECT NAME"
    )]
    Consumer(ConsumerArgs),
    #[allow(missing_docs)]
    Request(RequestArgs),
    #[allow(missing_docs)]
    Reply(ReplyArgs),
    #[allow(missing_docs)]
    Explain(ExplainArgs),
    /// Stores and fetches files of any size
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl blob put team.secrets report.pdf
  unibusctl blob get team.secrets/42",
        after_help = "Next: unibusctl sub SUBJECT --from earliest"
    )]
    Blob(BlobCommand),
    #[allow(missing_docs)]
    Chat(ChatArgs),
    #[allow(missing_docs)]
    Gate(GateArgs),
    #[allow(missing_docs)]
    Mcp(McpArgs),
    /// Creates, asks and lists agents: language models and other programs with an inbox
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl agent new scout
  unibusctl agent list",
        after_help = "Next: unibusctl --profile NAME mcp"
    )]
    Agent(AgentCommand),
    /// Stores, reads and watches the values of keys in a room
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl kv put shop.config DB_HOST db1.internal
  unibusctl kv get shop.config DB_HOST
  unibusctl kv run shop.config --restart -- ./server",
        after_help = "Next: unibusctl kv watch SUBJECT"
    )]
    Kv(KvCommand),
    #[allow(missing_docs)]
    Lock(LockArgs),
    /// Manages schedules: messages that the cluster publishes later or repeatedly
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl schedule put jobs.clean hourly --every 1h
  unibusctl schedule list jobs.clean",
        after_help = "Next: unibusctl consumer put SUBJECT NAME"
    )]
    Schedule(ScheduleCommand),
    /// Manages rooms and their members
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl room create team.chat
  unibusctl room list 'team.>'
  unibusctl room member add team.chat bob --role reader",
        after_help = "Next: unibusctl pub SUBJECT --lines < FILE"
    )]
    Room(RoomCommand),
    /// Invites people, and manages the users who may sign in to the cluster
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl user invite bob --room team.chat
  unibusctl user list
  unibusctl user revoke bob",
        after_help = "Next: unibusctl room member add SUBJECT USER --role reader"
    )]
    User(UserCommand),
    #[allow(missing_docs)]
    Join(JoinArgs),
    /// Creates services, the users of programs, and replaces their credential bundles
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl service new billing --new-room jobs.invoices --keeper billing.keeper
  unibusctl service rotate billing --keeper billing.keeper",
        after_help = "Next: UNIBUS_CREDENTIALS_FILE=NAME.credentials unibusctl whoami"
    )]
    Service(ServiceCommand),
    /// Manages grants: access rights on all unencrypted rooms whose names match a filter
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl grant add scout publish,subscribe 'agent.scout.*'
  unibusctl grant add @member publish 'agent.*.in'
  unibusctl grant list scout",
        after_help = "Next: unibusctl auth can-i --as USER publish SUBJECT"
    )]
    Grant(GrantCommand),
    /// Checks rights: who may do what, and why
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl auth can-i publish agent.scout.in
  unibusctl auth can-i --as alice subscribe ops.dpkg",
        after_help = "Next: unibusctl grant list USER"
    )]
    Auth(AuthCommand),
    /// Creates and protects identities: the key files used to sign in
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl identity new bob
  unibusctl identity new scout --kind agent --owner bob --out /etc/scout",
        after_help = "Next: ask an admin to run `unibusctl user add HANDLE --key HANDLE.pub`"
    )]
    Identity(IdentityCommand),
    /// Manages your devices: one for each machine that signs in as you
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl device list
  unibusctl device add --out laptop.identity
  unibusctl device revoke 5ba1",
        after_help = "Next: unibusctl whoami"
    )]
    Device(DeviceCommand),
    /// Shares, backs up and restores your keys for encrypted rooms
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl key share 5ba1
  unibusctl key backup create
  unibusctl key backup restore < recovery.key",
        after_help = "Next: unibusctl explain SUBJECT SEQUENCE"
    )]
    Key(KeyCommand),
    /// Sets up the root of trust, which protects clients from a lying node
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl trust init
  unibusctl trust root
  unibusctl trust show billing.cards",
        after_help = "Next: unibusctl whoami"
    )]
    Trust(TrustCommand),
    /// Shows the user and device that you are signed in as, and the profile
    ///
    /// With -v it also lists your grants.
    #[command(
        before_help = "Examples:
  unibusctl whoami
  unibusctl --profile bob whoami --json",
        after_help = "Next: unibusctl room list"
    )]
    Whoami,
    #[allow(missing_docs)]
    Status(StatusArgs),
    #[allow(missing_docs)]
    Top(TopArgs),
    #[allow(missing_docs)]
    Console(ConsoleArgs),
    #[allow(missing_docs)]
    Check(CheckArgs),
    #[allow(missing_docs)]
    Verify(VerifyArgs),
    /// Shows and changes the cluster's policy: quotas, and whether plaintext rooms are allowed
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl policy show
  unibusctl policy quota 'logs.>' --room-bytes 1GiB
  unibusctl policy plaintext forbid --except 'metrics.>'",
        after_help = "Next: unibusctl check posture"
    )]
    Policy(PolicyCommand),
    /// Shows and verifies the audit log, a hash-chained record of admin actions
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl audit tail
  unibusctl audit verify",
        after_help = "Next: unibusctl user list"
    )]
    Audit(AuditCommand),
    /// Prints the cluster's users, grants, rooms, members, schedules and your consumers as TOML
    ///
    /// The output covers only the rooms that you may read. `apply` updates a cluster to match such a file.
    #[command(
        before_help = "Examples:\n  unibusctl export > org.toml",
        after_help = "Next: unibusctl apply FILE --dry-run"
    )]
    Export {
        /// Also write the room settings that are off or unlimited, and the consumers that rooms inherit from a wildcard
        /// filter. Applying the file then also undoes later changes to those settings and consumers
        #[arg(long)]
        all_settings: bool,
        /// Also write the bodies and headers of schedules in encrypted rooms. They are written unencrypted
        #[arg(long)]
        with_bodies: bool,
    },
    #[allow(missing_docs)]
    Apply(ApplyArgs),
    /// Creates and verifies backups of the whole cluster
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl backup create /mnt/backup/unibus
  unibusctl backup verify /mnt/backup/unibus",
        after_help = "Next: unibus-node restore DIR --hosts cluster.toml --dry-run"
    )]
    Backup(BackupCommand),
    /// Lists the Raft groups and moves their leaders
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl group list
  unibusctl group transfer s3 n2",
        after_help = "Next: unibusctl status --groups"
    )]
    Group(GroupCommand),
    /// Shows the nodes' TLS certificates
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl cert status",
        after_help = "Next: unibus-node plan --help, on the machine that has the certificate authorities"
    )]
    Cert(CertCommand),
    /// Shows the configuration of a running node
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl config effective --node n1",
        after_help = "Next: unibusctl status"
    )]
    Config(ConfigCommand),
    /// Lists, drains, moves, adds, removes and replaces the nodes of the cluster
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl node list
  unibusctl node drain n2
  unibusctl node replace n3 --with n4",
        after_help = "Next: unibusctl status"
    )]
    Node(NodeCommand),
    /// Measures throughput and latency
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl bench publish --size 1024 --publishers 8 --in-flight 128 --for 10s
  unibusctl bench latency --rate 1000/s
  unibusctl bench e2e --rate 5000/s --json
  unibusctl bench replay --size 128
  unibusctl bench fanout --subscribers 100",
        after_help = "Next: unibusctl status"
    )]
    Bench(BenchCommand),
    /// Manages profiles: a cluster's addresses and the identity to sign in with
    #[command(
        subcommand,
        visible_alias = "context",
        before_help = "Examples:
  unibusctl profile add bob --identity bob.identity --ca ca.pem --node 10.0.0.1:7400
  unibusctl profile use bob
  unibusctl profile list",
        after_help = "Next: unibusctl whoami"
    )]
    Profile(ProfileCommand),
    #[allow(missing_docs)]
    SupportBundle(SupportBundleArgs),
    #[allow(missing_docs)]
    Completions(CompletionsArgs),
    #[allow(missing_docs)]
    Man(ManArgs),
}

/// The clap template of every subcommand's help page, which puts the examples before the options.
const HELP_TEMPLATE: &str = "{about-with-newline}\n{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

/// The clap template of the top-level help page, which lists the commands in groups. The first group has the commands
/// of the tutorial and of routine operation. A test checks that each line matches its command's description.
const TOP_LEVEL_HELP_TEMPLATE: &str = "{about-with-newline}\n{before-help}{usage-heading} {usage}

Start here:
  room         Manages rooms and their members
  pub          Publishes messages to a room
  sub          Prints the messages of rooms, stored and live
  consumer     Manages consumers, which record which jobs of a room have been processed
  consume      Runs a worker that processes a consumer's messages, each at least once
  user         Invites people, and manages the users who may sign in to the cluster
  join         Makes you a user with an invitation, and creates your identity file and profile
  service      Creates services, the users of programs, and replaces their credential bundles
  trust        Sets up the root of trust, which protects clients from a lying node
  status       Shows the health of the cluster and its nodes, and what needs attention
  check        Tests that the cluster works by signing in, publishing and receiving messages
  backup       Creates and verifies backups of the whole cluster

More for messages:
  request      Sends a request to a room and prints the reply
  reply        Answers each request sent to a room by running a command and returning its output
  blob         Stores and fetches files of any size
  chat         Shows a room's messages and sends the lines that you type
  explain      Explains why a message can or cannot be read, or why a consumer does not deliver it
  gate         Runs an HTTP gateway to the cluster, for curl, webhooks and scripts
  mcp          Runs a Model Context Protocol (MCP) server that lets a language model use unibus
  agent        Creates, asks and lists agents: language models and other programs with an inbox

Keys, locks and schedules:
  kv           Stores, reads and watches the values of keys in a room
  lock         Runs a command while holding a lock, so that it runs on one machine at a time
  schedule     Manages schedules: messages that the cluster publishes later or repeatedly

More for users and their rights:
  whoami       Shows the user and device that you are signed in as, and the profile
  profile      Manages profiles: a cluster's addresses and the identity to sign in with
  identity     Creates and protects identities: the key files used to sign in
  device       Manages your devices: one for each machine that signs in as you
  key          Shares, backs up and restores your keys for encrypted rooms
  grant        Manages grants: access rights on all unencrypted rooms whose names match a filter
  auth         Checks rights: who may do what, and why

More for the cluster:
  console      Serves a web console on this machine: see the cluster, read rooms and repair work in a browser
  top          Shows nodes, rooms, consumers and connected users, the busiest first
  node         Lists, drains, moves, adds, removes and replaces the nodes of the cluster
  cert         Shows the nodes' TLS certificates
  config       Shows the configuration of a running node
  policy       Shows and changes the cluster's policy: quotas, and whether plaintext rooms are allowed
  audit        Shows and verifies the audit log, a hash-chained record of admin actions
  export       Prints the cluster's users, grants, rooms, members, schedules and your consumers as TOML
  apply        Updates users, grants, rooms, members, schedules and your consumers to match a file
  verify       Checks that all nodes hold the same data
  group        Lists the Raft groups and moves their leaders

Tools:
  bench        Measures throughput and latency
  support-bundle Collects diagnostics for a bug report into one archive, without secrets
  completions  Prints a completion script for a shell
  man          Writes the manual as man pages, one for each command
  help         Prints the manual of a command

Options:
{options}{after-help}";

/// Builds the clap definition of `unibusctl`, with the help templates applied to all commands.
pub fn command() -> ClapCommand {
    fn lay_out(command: ClapCommand) -> ClapCommand {
        command.help_template(HELP_TEMPLATE).disable_version_flag(true).mut_subcommands(lay_out)
    }
    Cli::command()
        .mut_subcommands(lay_out)
        .help_template(TOP_LEVEL_HELP_TEMPLATE)
        .after_help("Next: unibusctl help COMMAND; exit codes and more: unibusctl --help")
        .after_long_help(EXIT_CODES)
        .max_term_width(110)
}

/// Builds the clap definition for man pages. A man page has no section before the options, so the examples move to the
/// end.
pub fn manual() -> ClapCommand {
    fn lay_out(command: ClapCommand) -> ClapCommand {
        let text = |part: Option<&StyledStr>| part.map(ToString::to_string).unwrap_or_default();
        let end = format!("{}\n\n{}", text(command.get_before_help()), text(command.get_after_help()));
        command.after_help(end).mut_subcommands(lay_out)
    }
    lay_out(command())
}

/// The argument that ends the options: all later arguments are values, even if they begin with a dash.
const END_OF_OPTIONS: &str = "--";

impl Cli {
    /// Parses a command line, including the program's name. The errors quote no secrets, and explain common mistakes.
    pub fn parse_from_args<I, T>(args: I) -> Result<Self, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString> + Clone,
    {
        let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        let refused = match Self::parse(&args) {
            Ok(cli) => return Ok(cli),
            Err(refused) => refused,
        };
        if is_room_rename(&args, &refused) {
            let message = "a room cannot be renamed, because its creator signs its name; create another room with \
                           `unibusctl room create NEW`, or copy the messages with `unibusctl backup create DIR` and \
                           `unibusctl backup extract DIR OLD --as NEW`";
            return Err(command().error(ErrorKind::InvalidSubcommand, message));
        }
        reading::reparse_with_dashed_value(&args, refused)
    }

    fn parse(args: &[OsString]) -> Result<Self, clap::Error> {
        let matches = command().try_get_matches_from(args).map_err(quoting::redact_error)?;
        let mut cli = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command()))?;
        if cli.global.profile.as_deref() == Some("") {
            let is_flag = |arg: &OsString| arg.to_str().is_some_and(|arg| arg == "--profile" || arg == "--profile=");
            if args.iter().any(is_flag) {
                let message =
                    "--profile: found \"\", expected the name of a profile; unibusctl profile list shows them";
                return Err(command().error(ErrorKind::InvalidValue, message));
            }
            cli.global.profile = None;
        }
        reading::mark_literal_value(&mut cli.command, args);
        Ok(cli)
    }
}

/// Returns whether the user has tried to rename a room, for which clap would suggest the similar word `remove`.
fn is_room_rename(args: &[OsString], refused: &clap::Error) -> bool {
    let Some(ContextValue::String(found)) = refused.get(ContextKind::InvalidSubcommand) else { return false };
    ["rename", "move", "mv"].contains(&found.as_str())
        && args.windows(2).any(|pair| pair[0] == "room" && pair[1] == **found)
}

#[cfg(test)]
mod tests;
