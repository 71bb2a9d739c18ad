//! `policy`.

use clap::Subcommand;
use unibus_proto::subject::SubjectFilter;

/// Commands of `policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Shows whether plaintext rooms may be created
    #[command(
        before_help = "Examples:\n  unibusctl policy show\n  unibusctl policy show --json",
        after_help = "Next: unibusctl check posture"
    )]
    Show,
    /// Allows or forbids new plaintext rooms (cluster admins only)
    #[command(
        subcommand,
        before_help = "Examples:\n  unibusctl policy plaintext forbid\n  unibusctl policy plaintext allow",
        after_help = "Next: unibusctl check posture"
    )]
    Plaintext(PlaintextCommand),
}

/// Commands of `policy plaintext`.
#[derive(Debug, Subcommand)]
pub enum PlaintextCommand {
    /// Lets users create plaintext rooms, which is the default
    #[command(
        before_help = "Examples:\n  unibusctl policy plaintext allow",
        after_help = "Next: unibusctl policy show"
    )]
    Allow,
    /// Makes the nodes refuse new plaintext rooms, signed ones included
    ///
    /// The policy binds all users, admins too. Existing plaintext rooms keep working, and the command lists them.
    #[command(
        before_help = "Examples:
  unibusctl policy plaintext forbid
  unibusctl policy plaintext forbid --except 'metrics.>' --except ops.heartbeat",
        after_help = "Next: unibusctl check posture"
    )]
    Forbid {
        /// Still allow plaintext rooms whose subjects match this filter. Repeat the option for more filters. They replace
        /// all earlier exceptions
        #[arg(long, value_name = "FILTER")]
        except: Vec<SubjectFilter>,
    },
}
