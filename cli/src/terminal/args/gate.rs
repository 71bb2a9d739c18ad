//! Arguments and help pages of `gate`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::subject::SubjectFilter;

use crate::base::parse;
use crate::operations::StateRights;

/// Runs an HTTP gateway to the cluster, for curl, webhooks and scripts
///
/// The gate is an HTTP gateway for programs that do not use an SDK. It signs in to the cluster with the identity of the
/// current profile. The gate encrypts and decrypts messages itself, so HTTP clients can use encrypted rooms while the
/// cluster's nodes still cannot read them.
///
/// HTTP clients authenticate with an access token created by `gate token`. The gate's configuration file stores only
/// the hash of each token, and changes to that file apply within seconds. By default the gate listens on
/// the loopback address; any other address requires TLS.
///
/// POST /rooms/SUBJECT publishes a message. If the request has an Idempotency-Key header, repeating it within a day
/// stores the message only once. GET reads a range of messages, waits for new ones, or streams the room as server-sent
/// events. A room's keys, locks and schedules are at /rooms/SUBJECT/keys, /locks and /schedules.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = false,
    before_help = "Examples:
  unibusctl gate --config gate.toml
  unibusctl gate token ci --publish 'ops.>'
  curl -H \"Authorization: Bearer $TOKEN\" -d hello http://127.0.0.1:7480/rooms/ops.log",
    after_help = "Next: unibusctl gate token NAME --publish FILTER --subscribe FILTER"
)]
pub struct GateArgs {
    /// The gate's configuration file, with its listen address, tokens and webhooks
    #[arg(long, value_name = "FILE", global = true, default_value = "gate.toml")]
    pub config: PathBuf,
    #[allow(missing_docs)]
    #[command(subcommand)]
    pub command: Option<GateCommand>,
}

/// Subcommands of `unibusctl gate`.
#[derive(Debug, Subcommand)]
pub enum GateCommand {
    /// Creates an access token, prints it, and adds its hash to the gate's configuration file
    ///
    /// The token is printed once and not stored. To revoke it, delete its `[[token]]` table from the file.
    ///
    /// --publish and --subscribe cover messages only. Access to keys, locks and schedules needs the separate options
    /// below. To create a schedule, a token needs both --schedules and --publish for the room.
    #[command(
        before_help = "Examples:
  unibusctl gate token ci --publish 'ops.>'
  unibusctl gate token deploy --read-keys ops.config --locks ops.config
  unibusctl gate token dashboard --subscribe ops.log --config /etc/unibus/gate.toml",
        after_help = "Next: unibusctl gate --config FILE"
    )]
    Token {
        /// A name for the token, such as `ci`; this name is attached to every message that is published with the token
        #[arg(value_parser = parse::profile_name)]
        name: String,
        /// Allow the token to publish to the rooms that match this filter, such as `ci.>`; may be repeated
        #[arg(long, value_name = "FILTER")]
        publish: Vec<SubjectFilter>,
        /// Allow the token to read the messages of the rooms that match this filter, such as `ci.>`; may be repeated
        #[arg(long, value_name = "FILTER")]
        subscribe: Vec<SubjectFilter>,
        #[allow(missing_docs)]
        #[command(flatten)]
        state: StateRights,
    },
}
