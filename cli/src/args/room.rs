//! `room`.

use clap::{Args, Subcommand, ValueEnum};
use unibus_proto::id::Handle;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::RoomRole;

use crate::parse;
use crate::place::{self, Place};

/// Commands of `room`.
#[derive(Debug, Subcommand)]
pub enum RoomCommand {
    /// Creates a room with you as its admin
    ///
    /// A room keeps its subject for good: the members' devices compare it with what its creator has signed, so that no
    /// node can pass off one room as another. For another name, create another room.
    #[command(
        before_help = "Examples:
  unibusctl room create team.secrets
  unibusctl room create team.notes --share-history
  unibusctl room create ops.dpkg --plaintext
  unibusctl room create ops.metrics --plaintext --retain-age 7d --retain-bytes 1GiB
  unibusctl room create jobs.in --retain work             # each message goes when it is done
  unibusctl room create live.cpu --plaintext --ephemeral
  unibusctl room create rpc.search --ephemeral",
        after_help = "Next: unibusctl pub SUBJECT --lines < FILE"
    )]
    Create {
        /// The room's subject: tokens of A-Z a-z 0-9 _ - joined by dots
        subject: Subject,
        /// Let the nodes read the messages. By default the members' devices seal them, and nobody else can
        #[arg(long)]
        plaintext: bool,
        /// Store no messages: each is sent at once to the current subscribers, at most once. This cannot be changed
        /// later
        #[arg(long, conflicts_with_all = ["retain_work", "retain_age", "retain_bytes", "retain_messages"])]
        ephemeral: bool,
        /// Let members who are added later read earlier messages: the member who adds them sends the keys
        #[arg(long, conflicts_with_all = ["plaintext", "ephemeral"])]
        share_history: bool,
        #[command(flatten)]
        retain: RetainArgs,
    },
    /// Changes how long the entries of a room are kept, and who can read them; only its admins may
    #[command(
        before_help = "Examples:
  unibusctl room update ops.dpkg --retain-age 7d
  unibusctl room update team.secrets --share-history true
  unibusctl room update ops.dpkg --retain-bytes 1GiB --retain-messages none",
        after_help = "Next: unibusctl room info SUBJECT"
    )]
    Update {
        /// The room
        subject: Subject,
        /// Let members who are added later read what is published from now on. Messages that were published under
        /// another policy are not affected
        #[arg(long, value_name = "BOOL")]
        share_history: Option<bool>,
        #[command(flatten)]
        retain: RetainArgs,
    },
    /// Lists the rooms that you may read
    ///
    /// Rooms that `check` and `bench` have created are omitted, unless the filter names them.
    #[command(
        before_help = "Examples:\n  unibusctl room list\n  unibusctl room list 'ops.>' --json",
        after_help = "Next: unibusctl room info SUBJECT"
    )]
    List {
        /// Subjects to list; by default all
        filter: Option<SubjectFilter>,
        /// Largest number of rooms
        #[arg(long, default_value_t = 100, value_name = "ROOMS")]
        limit: u32,
        /// Include the rooms of `check` and `bench`
        #[arg(long)]
        all: bool,
    },
    /// Shows a room: policy, sequences, members, leader
    #[command(
        visible_alias = "get",
        before_help = "Examples:\n  unibusctl room info ops.dpkg",
        after_help = "Next: unibusctl sub SUBJECT --from earliest --until-end"
    )]
    Info {
        /// The room
        subject: Subject,
    },
    /// Lets this device use an encrypted room again after the cluster was restored from a backup
    ///
    /// A device refuses a room whose roster lacks a change that the device has seen, because a lying node could bring
    /// a removed member back that way. Run this only if an admin confirms the restore, and after the room's admins
    /// have repeated the lost removals. It lists the members before it asks. Then restart this device's programs.
    #[command(
        before_help = "Examples:\n  unibusctl room accept-restore team.secrets",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    AcceptRestore {
        /// The room
        subject: Subject,
    },
    /// Removes a room with all its messages; only its admins may
    ///
    /// Whoever reads or publishes there ends with ROOM_CLOSED, and the subject is free again. Your device signs the
    /// removal, so that members can tell it from a node's lie; for 30 days the nodes keep that proof and nothing else.
    #[command(
        visible_alias = "rm",
        before_help = "Examples:
  unibusctl room remove ops.old
  unibusctl room remove ops.old --yes                     # in scripts",
        after_help = "Next: unibusctl room list"
    )]
    Remove {
        /// The room
        subject: Subject,
    },
    /// Deletes the oldest messages of a room for every reader; only its admins may
    #[command(
        before_help = "Examples:
  unibusctl room purge ops.dpkg --before 4711
  unibusctl room purge ops.dpkg --before 7d
  unibusctl room purge ops.dpkg --before '2026-12-23 14:00' --yes",
        after_help = "Next: unibusctl room info SUBJECT"
    )]
    Purge {
        /// The room
        subject: Subject,
        /// The first message that stays: its sequence, or the time from which on messages stay, written like `sub
        /// --since`. `latest` deletes all that there are
        #[arg(long, value_name = "SEQ|TIME|latest", value_parser = place::any)]
        before: Place,
    },
    /// Members of a room and their roles
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl room member list ops.dpkg
  unibusctl room member add ops.dpkg bob --role reader
  unibusctl room member remove ops.dpkg bob",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Member(MemberCommand),
}

/// Limits on the entries that a room keeps. Limits that are not given stay as they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct RetainArgs {
    /// `work`: messages go once every consumer of the room has acknowledged them; `all`: they stay
    ///
    /// The oldest go first, so one that is not done, or was set aside, keeps those after it. A room without consumers keeps
    /// everything, and a new consumer gets what is left. A paused one holds its messages. Files need another room.
    #[arg(long = "retain", value_name = "work|all", value_parser = parse::retain_work)]
    pub retain_work: Option<bool>,
    /// Time for which entries are kept, by log time: 90m, 7d; none = for ever. Roster events count as entries, but
    /// the roster itself stays complete
    #[arg(long, value_name = "TIME", value_parser = parse::retain_age)]
    pub retain_age: Option<u64>,
    /// Bytes of the newest entries that are kept: 512MiB, 1GiB; none = all
    #[arg(long, value_name = "BYTES", value_parser = parse::retain_bytes)]
    pub retain_bytes: Option<u64>,
    /// Number of the newest entries that are kept; none = all
    #[arg(long, value_name = "COUNT", value_parser = parse::retain_messages)]
    pub retain_messages: Option<u64>,
}

/// Commands of `room member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Adds a user to a room
    #[command(
        before_help = "Examples:\n  unibusctl room member add ops.dpkg bob --role reader",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Add {
        /// The room
        subject: Subject,
        /// The user
        user: Handle,
        /// The user's role in the room
        #[arg(long, value_enum, default_value_t = RoomRoleArg::Member)]
        role: RoomRoleArg,
    },
    /// Gives a member the keys of messages that were published before they joined
    ///
    /// `room member add` does the same, for the devices that the user had at that time. Only rooms that were created
    /// with `--share-history` allow it.
    #[command(
        before_help = "Examples:\n  unibusctl room member share team.notes bob",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Share {
        /// The room
        subject: Subject,
        /// The member
        user: Handle,
    },
    /// Removes a user from a room; they can read and publish nothing after that
    #[command(
        visible_alias = "rm",
        before_help = "Examples:\n  unibusctl room member remove ops.dpkg bob --yes",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Remove {
        /// The room
        subject: Subject,
        /// The user
        user: Handle,
    },
    /// Changes a member's role
    #[command(
        before_help = "Examples:\n  unibusctl room member role ops.dpkg bob member",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Role {
        /// The room
        subject: Subject,
        /// The user
        user: Handle,
        /// The new role
        #[arg(value_enum)]
        role: RoomRoleArg,
    },
    /// Lists the members of a room
    #[command(
        before_help = "Examples:\n  unibusctl room member list ops.dpkg",
        after_help = "Next: unibusctl room member add SUBJECT USER --role reader"
    )]
    List {
        /// The room
        subject: Subject,
    },
}

/// A role in a room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoomRoleArg {
    /// Reads
    Reader,
    /// Reads and publishes
    Member,
    /// Reads, publishes, and changes members and policy
    Admin,
}

impl From<RoomRoleArg> for RoomRole {
    fn from(role: RoomRoleArg) -> Self {
        match role {
            RoomRoleArg::Reader => Self::Reader,
            RoomRoleArg::Member => Self::Member,
            RoomRoleArg::Admin => Self::Admin,
        }
    }
}
