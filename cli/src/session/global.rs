//! The options that choose the cluster, the identity and the time limit, for every front end.

use std::time::Duration;

use unibus_client::internal::SavedCluster;

use super::follow::NodeAddressRecorder;
use crate::base::parse;

/// Options of every command.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Options of every command")]
pub struct Global {
    /// Name of the profile to use. A profile, created with `profile add`, says which cluster to connect to and which
    /// identity file to sign in with
    ///
    /// Without --profile, the first of these that exists is used: the profile named by $UNIBUS_PROFILE, credentials in
    /// the environment (see `service new`), the profile chosen with `profile use`, or the profile named `dev`.
    /// Otherwise, if you have only one profile, that profile is used.
    #[arg(long, global = true, value_name = "NAME", value_parser = parse::chosen_profile)]
    #[arg(env = "UNIBUS_PROFILE", hide_env_values = true)]
    pub profile: Option<String>,

    /// Use only this node: its name (n1) or its host:port
    ///
    /// Without --node, unibusctl connects to any of the nodes listed in the profile, and switches to another node if
    /// that node fails.
    #[arg(long, global = true, value_name = "NAME|ADDR")]
    pub node: Vec<String>,

    /// Print JSON: one object, or one object per line for streams
    ///
    /// Each object has a `schema` field. Field names are snake_case, times are RFC 3339 in UTC, bodies are base64, and
    /// ids and hashes are strings. An error is printed on standard error as one JSON object whose fields include `code`
    /// (the error code), `retry` (whether you may retry), `happened` (whether the command took effect) and `remedy`
    /// (what to do next). A warning is printed there as one JSON object with its code in `warning`, and its text in
    /// `message`.
    #[arg(long, global = true)]
    pub json: bool,

    /// Refuse input that would cause a warning, before anything changes
    ///
    /// An example is an empty value from a pipe that has failed. The exit code is 2, and the error has the code of the
    /// warning. Warnings that are not about the input remain warnings. With `gate`, `mcp` and `console`, the option
    /// applies to every request.
    #[arg(long, global = true, env = "UNIBUS_STRICT", hide_env_values = true)]
    #[arg(value_parser = clap::builder::FalseyValueParser::new())]
    pub strict: bool,

    /// Time limit for each request to the cluster, including retries. A data transfer may take longer as long as it
    /// keeps making progress
    #[arg(long, global = true, value_name = "DURATION", default_value = "30s", value_parser = parse::positive_duration)]
    pub timeout: Duration,

    /// Skip the confirmation prompt of destructive commands
    #[arg(long, global = true)]
    pub yes: bool,

    /// Print client events such as sign-ins, failovers and resent messages
    #[arg(long, short, global = true)]
    pub verbose: bool,

    /// Saves the node addresses that the client learns, so that later commands with this profile can use them.
    #[arg(skip)]
    pub followed: NodeAddressRecorder,

    /// The backup that answers in place of the cluster, if the command has the option `--backup`.
    #[arg(skip)]
    pub saved_cluster: Option<SavedCluster>,

    /// True if the command only watches or operates the nodes, and so works during their upgrade.
    #[arg(skip)]
    pub operates_nodes: bool,
}
