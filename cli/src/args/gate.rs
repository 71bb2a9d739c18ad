//! `gate`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::subject::SubjectFilter;

use crate::parse;

/// Serves HTTP to programs without an SDK: curl, webhooks, scripts
///
/// The gate signs in with the profile's device, so it reads and writes encrypted rooms, while the nodes still cannot.
/// Programs send a token, which `gate token` creates; the file has only its hash, and changes of the file apply
/// within seconds. By default the gate listens on loopback, and on other addresses only with TLS.
///
/// POST /rooms/SUBJECT publishes a message. With an Idempotency-Key it may be repeated for a day and is stored once.
/// GET reads a range, waits for new messages, or follows the room as server-sent events.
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

/// Commands of `gate`.
#[derive(Debug, Subcommand)]
pub enum GateCommand {
    /// Creates an access token, prints it, and adds its hash to the gate's configuration file
    ///
    /// The token is printed once and not stored. To revoke it, delete its `[[token]]` table from the file.
    #[command(
        before_help = "Examples:
  unibusctl gate token ci --publish 'ops.>'
  unibusctl gate token dashboard --subscribe ops.log --config /etc/unibus/gate.toml",
        after_help = "Next: unibusctl gate --config FILE"
    )]
    Token {
        /// Name for the token's purpose; messages posted with the token carry it
        #[arg(value_parser = parse::profile_name)]
        name: String,
        /// Rooms to which it may publish; repeat it for more
        #[arg(long, value_name = "FILTER")]
        publish: Vec<SubjectFilter>,
        /// Rooms that it may read; repeat it for more
        #[arg(long, value_name = "FILTER")]
        subscribe: Vec<SubjectFilter>,
    },
}
