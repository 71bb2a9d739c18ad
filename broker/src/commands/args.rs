//! The command line of `unibus-node`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use unibus_proto::id::Handle;
use unibus_proto::limits::SHARDS_MAX;
use unibus_proto::version::VERSION;

use super::bundled::INSTALLED_CONFIG;
use crate::setup::config::Override;
use crate::setup::plan::Renewal;

/// Sets up, checks and runs the nodes of a unibus cluster.
#[derive(Debug, Parser)]
#[command(name = "unibus-node", version = VERSION, arg_required_else_help = true, after_help = EXAMPLES)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

const EXAMPLES: &str = "\
Examples:
  unibus-node dev                              try out a local cluster
  unibus-node check-host --peer 10.0.0.1:7401  test this machine and a link
  unibus-node install cluster.toml --admin alice   install a cluster over ssh
  unibus-node install cluster.toml             carry out changes of that file
  unibus-node plan --renew certificates        renew them, before `install`
  sudo unibus-node probe readyz                ask the node on this host

Exit codes: 0 success, 1 refused or failed, 2 wrong command line, or a start that will be refused again.

Once the cluster is running, check it with: unibusctl status";

/// The commands of `unibus-node`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a three-node cluster on this machine for development, with an admin user, a root of trust, and a unibusctl
    /// profile named "dev" to connect to it
    Dev {
        #[allow(missing_docs)]
        #[command(flatten)]
        cluster: Dev,
        #[allow(missing_docs)]
        #[command(flatten)]
        options: DevOptions,
    },
    /// Start a local cluster as `unibus-node dev` does, then demonstrate unibusctl by sending and reading an encrypted
    /// message
    Demo(Dev),
    #[allow(missing_docs)]
    Install(Install),
    /// Create or change the plan, the folder with each node's configuration, keys and certificates, without installing
    /// anything. Use it to renew certificates
    Plan(PlanArgs),
    /// Check a node's configuration, keys, certificates, ports and host names without starting it
    CheckConfig(CheckConfig),
    /// Check whether this machine's disk, clock, limits, memory and network are good enough for a node
    CheckHost(CheckHost),
    /// Run a node. If started as root, the process switches to the system user that owns the node's keys
    Run(Run),
    /// Query the liveness, readiness or metrics of the node on this host
    Probe(Probe),
    /// Recover from the permanent loss of a majority of the nodes, by turning the surviving node on this host into a
    /// single-node cluster that keeps its data
    Recover(Recover),
    /// Rebuild a cluster from a backup: write one folder per new host, with that node's configuration and a copy of the
    /// backup's data
    Restore(Restore),
    /// Add cluster admins without signing in, through the Unix socket of the node that runs on this host
    #[command(subcommand)]
    Admin(Admin),
    /// Print a completion script for a shell
    Completions(Completions),
    /// Write a man page for each command
    Man(Man),
}

/// Install a cluster on the hosts that cluster.toml lists, or carry out a change of that file
///
/// Each host needs the unibus package, and ssh as root or with sudo. The first run creates the admin's identity and
/// profile and the folder with the cluster's keys, called the plan. It then starts the nodes, and sets up the root of
/// trust.
///
/// Later runs send renewed certificates and changed settings, add and move nodes, and set up rebuilt hosts. They run
/// `unibusctl trust open` for a restored or recovered cluster, and `unibusctl trust init` for one without a root. You
/// can interrupt the command and repeat it. It never forms a cluster a second time.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  unibus-node install cluster.toml --admin alice
  unibus-node install cluster.toml --out /mnt/stick/plan
  unibus-node install cluster.toml --admin alice --bundle nodes.bundle")]
pub struct Install {
    /// TOML file with one `[[node]]` entry for each host, and the settings of all nodes
    pub cluster: PathBuf,
    /// Name of a new cluster's first admin, whose identity is NAME.identity in the current directory
    #[arg(long, value_name = "NAME")]
    pub admin: Option<Handle>,
    /// The plan: the folder with the cluster's keys
    #[arg(long, value_name = "DIR", default_value = "plan")]
    pub out: PathBuf,
    /// Use no ssh: write the nodes' bundle to this file, for Helm, Compose or a provisioning tool. If the file changes,
    /// the command stops there. Deploy it, and repeat the command, which then waits for the nodes and finishes
    #[arg(long, value_name = "FILE")]
    pub bundle: Option<PathBuf>,
    /// Write the bundle although the cluster does not answer. The plan cannot be compared with the cluster then, so make
    /// sure that it is the newest copy
    #[arg(long, requires = "bundle")]
    pub cluster_is_down: bool,
    /// Add and move nodes, open a restored or recovered cluster, and create a missing root, without asking for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// Arguments of `completions`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  unibus-node completions bash > /etc/bash_completion.d/unibus-node")]
pub struct Completions {
    /// The shell to generate completions for
    #[arg(value_enum)]
    pub shell: Shell,
}

/// Arguments of `man`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  unibus-node man /usr/local/share/man/man1")]
pub struct Man {
    /// Folder to write the man pages to; it must exist
    pub dir: PathBuf,
}

/// The commands of `admin`.
#[derive(Debug, Subcommand)]
pub enum Admin {
    /// Add the first admin of a cluster, or a new admin when all existing admins have lost their keys
    Add(AdminAdd),
}

/// Arguments of `admin add`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  unibusctl identity new alice
  sudo unibus-node admin add --key alice.pub")]
pub struct AdminAdd {
    /// Configuration file of a node that has no bundle
    #[arg(long, env = "UNIBUS_NODE_CONFIG")]
    #[arg(default_value = INSTALLED_CONFIG)]
    pub config: PathBuf,
    /// The admin's public key file, written by `unibusctl identity new`
    #[arg(long, value_name = "FILE")]
    pub key: PathBuf,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub bundled: BundleOptions,
}

/// Arguments of `dev` and `demo`.
#[derive(Debug, Args)]
pub struct Dev {
    /// Directory for the nodes' configuration and data, the admin's identity, and the root's recovery.credentials. If it
    /// holds a cluster from an earlier run, that cluster is started again with its data
    #[arg(long, default_value = "./unibus-dev")]
    pub dir: PathBuf,
    /// Delete the cluster with all its messages, users and keys, and start an empty one. Other files in --dir are kept
    #[arg(long)]
    pub fresh: bool,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    pub nodes: u8,
}

/// Options that only `dev` has, and `demo` lacks.
#[derive(Debug, Default, Args)]
pub struct DevOptions {
    /// Number of shards of a new cluster [default: 8]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    pub shards: Option<u32>,
    /// When the cluster is ready, print one line of JSON instead of the table: the nodes with their addresses and
    /// process ids, the CA certificate, and the admin's identity file and profile
    #[arg(long)]
    pub json: bool,
    /// With --json: read the commands `stop NODE...`, `kill NODE...` and `start NODE...` from standard input, and
    /// answer each with one line of JSON when it is done. Shut the cluster down when standard input ends
    #[arg(long, requires = "json")]
    pub control: bool,
}

/// Options that take a node's configuration from a node bundle instead of a `node.toml`.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Bundle")]
pub struct BundleOptions {
    /// The node bundle with the node's configuration and keys [default: /etc/unibus/nodes.bundle, if it exists]
    #[arg(long, value_name = "FILE", env = "UNIBUS_NODE_BUNDLE", hide_env_values = true)]
    pub bundle: Option<PathBuf>,
    /// Name of this node in the bundle [default: the bundle's only node, or else the host name]
    #[arg(long, env = "UNIBUS_NODE_NAME")]
    pub name: Option<String>,
}

/// Arguments of `plan`.
#[derive(Debug, Args)]
pub struct PlanArgs {
    /// TOML file that lists the cluster's hosts, with one `[[node]]` entry for each (cluster.toml). To add nodes later,
    /// append entries and run the command again with the same --out. To move a node, use `unibus-node install`
    #[arg(required_unless_present_any = ["renew", "bundle"])]
    pub cluster: Option<PathBuf>,
    /// Folder for the generated files (the plan): one subfolder per node, and the certificate authorities in `ca`. If
    /// the folder holds a plan from an earlier run, new nodes are added to it, and the existing nodes' folders are not
    /// overwritten
    #[arg(long, default_value = "plan")]
    pub out: PathBuf,
    /// Renew the nodes' certificates, or replace the certificate authorities, in the folder given by --out. Afterwards,
    /// send the new files to the nodes with `unibus-node install`; the nodes load them without a restart
    #[arg(long, value_enum, conflicts_with = "cluster")]
    pub renew: Option<Renewal>,
    /// Also write a node bundle: one secret file with the nodes' settings, keys and certificates, for `unibus-node run
    /// --bundle`. The bundle never contains the keys of the certificate authorities
    #[arg(long, value_name = "FILE", help_heading = "Bundle")]
    pub bundle: Option<PathBuf>,
    /// Public key file of the first admin, written by `unibusctl identity new`. The nodes add this admin when they form
    /// the cluster
    #[arg(long, value_name = "FILE", requires = "bundle", help_heading = "Bundle")]
    pub admin: Option<PathBuf>,
    /// Total number of spare identities per node, including used ones. Each time a node loses its disk, it uses up one
    /// spare to rejoin the cluster [default: the number from the last run, or 3]
    #[arg(long, value_name = "N", requires = "bundle", help_heading = "Bundle")]
    pub spares: Option<u8>,
    /// Put only this node's secrets into the bundle
    #[arg(long, value_name = "NAME", requires = "bundle", help_heading = "Bundle")]
    pub only: Option<String>,
    /// Write the bundle although the cluster does not answer, or has not started yet. The plan cannot be compared with
    /// the cluster then, so make sure that it is the newest copy
    #[arg(long, requires = "bundle", help_heading = "Bundle")]
    pub cluster_is_down: bool,
}

/// Arguments of `check-config`.
#[derive(Debug, Args)]
pub struct CheckConfig {
    /// Configuration file of a node that has no bundle
    #[arg(default_value = INSTALLED_CONFIG)]
    pub config: PathBuf,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub bundled: BundleOptions,
}

/// Arguments of `probe`.
#[derive(Debug, Args)]
#[command(after_help = "The command exits with status 1 if the node does not answer or, for `readyz`, is not ready. \
                  For `livez` and `readyz`, it asks the socket in the node's data directory, which needs no \
                  credentials. For `metrics`, or if that socket cannot be used, it asks the health and metrics port \
                  that node.toml names, with TLS if that port is configured for it.

Example:
  sudo unibus-node probe readyz")]
pub struct Probe {
    /// Which HTTP endpoint of the node to query; the command prints the node's response
    #[arg(value_enum)]
    pub what: Question,
    /// Configuration file of a node that has no bundle
    #[arg(long, env = "UNIBUS_NODE_CONFIG")]
    #[arg(default_value = INSTALLED_CONFIG)]
    pub config: PathBuf,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub bundled: BundleOptions,
}

/// The endpoints of a node's admin port that `probe` can query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Question {
    /// Check that the node process is running and responds
    Livez,
    /// Check that the node is ready to serve clients; if it is not, print what it is waiting for
    Readyz,
    /// Print the node's metrics in Prometheus format
    Metrics,
}

impl Question {
    /// Returns the endpoint's HTTP path, such as `/readyz`.
    pub fn path(self) -> &'static str {
        match self {
            Self::Livez => "/livez",
            Self::Readyz => "/readyz",
            Self::Metrics => "/metrics",
        }
    }
}

/// Arguments of `check-host`.
#[derive(Debug, Args)]
#[command(after_help = "The command exits with status 1 if a check fails, and leaves no files behind. The network \
                  between two hosts is good enough if the round-trip time is at most 300 ms and at most 1 % of the \
                  packets are lost in each direction.

Examples:
  unibus-node check-host --listen                     on one host, until Ctrl-C
  unibus-node check-host --peer 10.0.0.1:7401         on the others")]
pub struct CheckHost {
    /// Directory in which the node will store its data. The command measures the fsync latency of the disk that holds
    /// this directory. The directory need not exist yet
    #[arg(long, value_name = "DIR", default_value = "/var/lib/unibus")]
    pub data_dir: PathBuf,
    /// Measure round-trip time and UDP packet loss to another host, on which `unibus-node check-host --listen` must be
    /// running. Repeat the option to test several hosts
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Vec<String>,
    /// Do not check this machine. Instead, listen on this UDP address and answer the test packets that other hosts send
    /// with `unibus-node check-host --peer` [default: all addresses, port 7401]
    #[arg(long, value_name = "ADDR:PORT", num_args = 0..=1, default_missing_value = "[::]:7401", conflicts_with = "peer")]
    pub listen: Option<SocketAddr>,
    /// Print the results as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `recover`.
#[derive(Debug, Args)]
#[command(after_help = "Use this command only when a majority of the hosts, such as two of three, are permanently \
                  lost together with their disks. Messages that were stored only on those hosts cannot be recovered. \
                  Stop the node on this host first. Started as root, the command continues as the system user that \
                  owns the node's keys. Without --others-are-lost, the command only reports what the node has, and \
                  up to which time. The recovered cluster serves nobody until `unibusctl trust open` has opened it.

Examples:
  sudo unibus-node recover
  sudo unibus-node recover --others-are-lost")]
pub struct Recover {
    /// Configuration file of a node that has no bundle
    #[arg(long, env = "UNIBUS_NODE_CONFIG")]
    #[arg(default_value = INSTALLED_CONFIG)]
    pub config: PathBuf,
    /// Carry out the recovery: confirm that all other nodes are lost forever, and remove them from the cluster
    /// permanently. Without this option, the command only reports what it would do
    #[arg(long)]
    pub others_are_lost: bool,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub bundled: BundleOptions,
}

/// Arguments of `restore`.
#[derive(Debug, Args)]
#[command(
    after_help = "Use this command when all hosts of a cluster are lost. It writes one folder for each new host, with \
                  a copy of the backup's data. Messages and changes from after the backup was taken are not restored.

Examples:
  unibus-node restore /mnt/backup/unibus --dry-run   shows time and contents
  unibus-node restore /mnt/backup/unibus --hosts cluster.toml --ca old-plan/ca
  unibus-node install cluster.toml                   starts and opens it
  ssh HOST 'cat unibus.tar' | unibus-node restore - --hosts cluster.toml"
)]
pub struct Restore {
    /// The backup to restore: a folder written by `unibusctl backup create`. Pass `-` instead to read a backup archive,
    /// as written by `unibusctl backup create -`, from standard input
    pub backup: PathBuf,
    /// TOML file that lists the hosts of the restored cluster, in the same format as the cluster.toml for `unibus-node
    /// plan`
    #[arg(long, value_name = "FILE", required_unless_present_any = ["dry_run", "fill"])]
    pub hosts: Option<PathBuf>,
    /// Output folder, which gets one subfolder per new host with that node's configuration, keys and data. It must not
    /// exist yet
    #[arg(long, default_value = "plan")]
    pub out: PathBuf,
    /// The `ca` folder that `unibus-node plan` created for the lost cluster. With this option, the restored cluster
    /// keeps the certificate authority that its clients already trust. Without it, a new authority is created, and you
    /// must give every user the new client-ca.crt
    #[arg(long, value_name = "DIR")]
    pub ca: Option<PathBuf>,
    /// If the backup folder holds several backups: name of the one to restore, as shown by `unibusctl backup list`
    /// [default: the newest]
    #[arg(long, value_name = "NAME")]
    pub at: Option<String>,
    /// Start new revisions and fencing tokens above this number. You need this only if the lost cluster's clocks were
    /// ahead of this machine's clock. Pass the highest token or revision that any program has seen
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(..1 << 53))]
    pub revisions_from: Option<u64>,
    /// Show when the backup was taken and what it contains, without restoring it
    #[arg(long)]
    pub dry_run: bool,
    /// With --hosts: also write the node bundle of the restored cluster to this file. An existing bundle is replaced
    /// only with --ca, and only if your profile no longer reaches its cluster. With --fill: read that bundle from this
    /// file. The environment variable applies only to --fill
    #[arg(long, value_name = "FILE", env = "UNIBUS_NODE_BUNDLE", hide_env_values = true, help_heading = "Bundle")]
    pub bundle: Option<PathBuf>,
    /// Run the second step of a restore with a bundle, on each node's host: unpack the node's restored data into its
    /// blank data directory. BACKUP is then a tar archive of the data that the first step (--hosts) wrote for this
    /// node, or `-` for standard input. Never use the same data twice
    #[arg(long, requires = "bundle", conflicts_with_all = ["hosts", "out", "ca", "at", "revisions_from", "dry_run"], help_heading = "Bundle")]
    pub fill: bool,
    /// With --fill: name of this node in the bundle [default: the bundle's only node, or else the host name]
    #[arg(long, env = "UNIBUS_NODE_NAME", requires = "bundle", help_heading = "Bundle")]
    pub name: Option<String>,
}

/// Arguments of `run`. Options that are not given come from the environment (`UNIBUS_NODE_*`) or the file.
#[derive(Debug, Default, Args)]
pub struct Run {
    /// Configuration file of a node that has no bundle
    #[arg(long, env = "UNIBUS_NODE_CONFIG")]
    #[arg(default_value = INSTALLED_CONFIG)]
    pub config: PathBuf,
    /// Directory in which the node stores its data
    #[arg(long)]
    pub data_dir: Option<String>,
    /// Address and port to listen on for the other nodes (QUIC)
    #[arg(long)]
    pub listen_peer: Option<String>,
    /// Address and port to listen on for clients (gRPC)
    #[arg(long)]
    pub listen_client: Option<String>,
    /// Address and port to listen on for health checks and metrics (HTTP). It must be a loopback address, unless
    /// node.toml turns on authentication with admin.token_file or admin.client_ca
    #[arg(long)]
    pub listen_admin: Option<String>,
    /// What to log: a level such as "info", or a level for one module, such as "unibus_broker=debug"
    #[arg(long)]
    pub log: Option<String>,
    /// Log format: "text" or "json"
    #[arg(long)]
    pub log_format: Option<String>,
    /// Shut down when standard input ends. `dev` uses this so that its nodes stop when it exits
    #[arg(long, hide = true)]
    pub exit_with_stdin: bool,
    /// Keep the cluster at its current feature level, so that you can still go back to the version before an upgrade
    #[arg(long, env = "UNIBUS_HOLD_FEATURE_LEVEL", value_parser = FalseyValueParser::new())]
    pub hold_feature_level: bool,
    /// Allow nodes with blank data directories to form a new, empty cluster until this time, such as
    /// 2030-01-31T12:00:00Z. The time may be at most a day ahead. Set it only for the cluster's first start; once the
    /// time has passed, the option has no effect
    #[arg(long, value_name = "TIME", env = "UNIBUS_NODE_FORM_UNTIL", help_heading = "Bundle")]
    pub form_until: Option<String>,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub bundled: BundleOptions,
}

impl Run {
    /// Returns the flags that were given, as overrides of the keys in `node.toml`.
    pub fn overrides(&self) -> Vec<Override> {
        let flags = [
            ("data_dir", &self.data_dir),
            ("listen.peer", &self.listen_peer),
            ("listen.client", &self.listen_client),
            ("listen.admin", &self.listen_admin),
            ("log", &self.log),
            ("log_format", &self.log_format),
        ];
        flags.into_iter().filter_map(|(key, value)| Some((key.into(), value.clone()?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_become_overrides() {
        let cli = Cli::try_parse_from(["unibus-node", "run", "--config", "f", "--listen-admin", "127.0.0.1:1"]);
        let Command::Run(run) = cli.expect("parsed").command else { panic!("another command") };
        assert_eq!(run.overrides(), [("listen.admin".to_owned(), "127.0.0.1:1".to_owned())]);
    }

    #[test]
    fn no_option_takes_a_secret_and_one_that_is_offered_is_refused_and_not_repeated() {
        fn names(command: &clap::Command) -> Vec<String> {
            let own = command.get_arguments().map(|argument| argument.get_id().to_string());
            own.chain(command.get_subcommands().flat_map(names)).collect()
        }
        let words = ["password", "passphrase", "secret", "token", "private"];
        for name in names(&Cli::command()) {
            assert!(words.iter().all(|word| !name.contains(word)), "--{name} would put a secret into argv");
        }
        for word in words {
            let offered = format!("--{word}=hunter2");
            let refused = Cli::try_parse_from(["unibus-node", "run", "--config", "f", &offered]).expect_err("a secret");
            assert_eq!(refused.kind(), clap::error::ErrorKind::UnknownArgument);
            assert!(!refused.to_string().contains("hunter2"), "{refused}");
        }
    }
}
