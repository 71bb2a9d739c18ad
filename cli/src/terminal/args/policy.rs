//! Arguments and help pages of `policy`.

use clap::{ArgGroup, Subcommand};
use unibus_proto::subject::SubjectFilter;

use crate::base::parse;

/// Subcommands of `unibusctl policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Shows the cluster's quotas, and whether plaintext rooms may be created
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
    /// Limits the size of rooms, or the number of rooms per user (cluster admins only)
    ///
    /// A room that reaches its quota deletes nothing. Instead, its publishers wait until the room has space again, and
    /// fail if their timeout expires first. If several filters match a room, the most specific one applies. Filters are
    /// compared part by part from the left: a literal part wins over `*`, and `*` wins over `>`.
    #[command(
        group = ArgGroup::new("quota").required(true),
        before_help = "Examples:
  unibusctl policy quota '>' --room-bytes 1GiB
  unibusctl policy quota jobs.resize --room-bytes none
  unibusctl policy quota --rooms-per-user 100",
        after_help = "Next: unibusctl room list --all"
    )]
    Quota {
        /// Filter for the rooms that --room-bytes applies to, such as `logs.>`. It also covers rooms that are created
        /// later
        #[arg(conflicts_with = "rooms_per_user")]
        filter: Option<SubjectFilter>,
        /// Maximum size of each room that matches the filter, such as 1GiB. `none` removes the filter's quota
        #[arg(long, value_name = "SIZE", group = "quota", requires = "filter", value_parser = parse::retain_bytes)]
        room_bytes: Option<u64>,
        /// Maximum number of rooms that each user may create, not counting removed rooms. `none` removes the limit.
        /// Cluster admins are exempt
        #[arg(long, value_name = "ROOMS", group = "quota", value_parser = parse::retain_messages)]
        rooms_per_user: Option<u64>,
    },
}

/// Subcommands of `unibusctl policy plaintext`.
#[derive(Debug, Subcommand)]
pub enum PlaintextCommand {
    /// Lets users create plaintext rooms, which is the default
    #[command(
        before_help = "Examples:\n  unibusctl policy plaintext allow",
        after_help = "Next: unibusctl policy show"
    )]
    Allow,
    /// Makes the nodes refuse new plaintext rooms, including signed ones
    ///
    /// The policy applies to all users, including admins. Existing plaintext rooms keep working, and the command lists
    /// them.
    #[command(
        before_help = "Examples:
  unibusctl policy plaintext forbid
  unibusctl policy plaintext forbid --except 'metrics.>' --except ops.heartbeat",
        after_help = "Next: unibusctl check posture"
    )]
    Forbid {
        /// Still allow plaintext rooms whose names match this filter. Repeat the option for more filters. The given
        /// filters replace all earlier exceptions
        #[arg(long, value_name = "FILTER")]
        except: Vec<SubjectFilter>,
    },
}
