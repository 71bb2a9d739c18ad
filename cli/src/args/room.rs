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
    /// Rooms are encrypted and keep their messages forever by default. A room cannot be renamed, because its creator
    /// signs the subject, so that no node can pass off one room as another.
    #[command(
        before_help = "Examples:
  unibusctl room create team.secrets
  unibusctl room create team.notes --share-history
  unibusctl room create ops.dpkg --plaintext
  unibusctl room create ops.metrics --plaintext --retain-age 7d --retain-bytes 1GiB
  unibusctl room create jobs.in --retain work             # deletes acknowledged messages
  unibusctl room create live.cpu --plaintext --ephemeral
  unibusctl room create rpc.search --ephemeral",
        after_help = "Next: unibusctl pub SUBJECT --lines < FILE"
    )]
    Create {
        /// The room's subject: tokens of A-Z a-z 0-9 _ - joined by dots
        subject: Subject,
        /// Turn off end-to-end encryption, so that the nodes can read the messages
        #[arg(long)]
        plaintext: bool,
        /// Store no messages; deliver each one at most once, to the current subscribers only. This cannot be changed
        /// later
        #[arg(long, conflicts_with_all = ["retain_work", "retain_age", "retain_bytes", "retain_messages"])]
        ephemeral: bool,
        /// Let members who are added later read earlier messages; whoever adds a member sends them the keys
        #[arg(long, conflicts_with_all = ["plaintext", "ephemeral"])]
        share_history: bool,
        #[command(flatten)]
        retain: RetainArgs,
    },
    /// Changes a room's retention and history sharing (room admins only)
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
        /// Whether members who are added later can read the messages published from now on. Earlier messages are not
        /// affected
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
        /// Maximum number of rooms to list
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
    /// A restore can undo recent membership changes. A device that has seen those changes then refuses to use the room,
    /// because a malicious node could bring back a removed member in the same way.
    ///
    /// Run this command only after an admin has confirmed the restore, and the room's admins have repeated any member
    /// removals that were lost. It lists the members and asks for confirmation. Afterwards, restart the programs that
    /// use this device.
    #[command(
        before_help = "Examples:\n  unibusctl room accept-restore team.secrets",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    AcceptRestore {
        /// The room
        subject: Subject,
    },
    /// Removes a room with all its messages (room admins only)
    ///
    /// Subscribers and publishers get the error ROOM_CLOSED, and the subject can be used again. Your device signs the
    /// removal, and the nodes keep that signature for 30 days so that members can verify it. The messages become
    /// unreadable at once, but their bytes stay on disk as long as other rooms use the same files.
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
    /// Deletes the oldest messages of a room (room admins only)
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
        /// Delete the messages before this sequence number or time (as for `sub --since`); `latest` deletes all
        #[arg(long, value_name = "SEQ|TIME|latest", value_parser = place::any)]
        before: Place,
    },
    /// Manages the members of a room and their roles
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
    /// `work` deletes a message once every consumer has acknowledged it; `all` keeps it
    ///
    /// Messages are deleted in order, so an unacknowledged message, a dead letter or a paused consumer also keeps all
    /// later messages. A room without consumers keeps everything. A room with `work` cannot store files.
    #[arg(long = "retain", value_name = "work|all", value_parser = parse::retain_work)]
    pub retain_work: Option<bool>,
    /// Maximum age of messages, such as 90m or 7d; `none` removes the limit
    #[arg(long, value_name = "TIME", value_parser = parse::retain_age)]
    pub retain_age: Option<u64>,
    /// Maximum size of the room, such as 512MiB; the oldest messages are deleted first. `none` removes the limit
    #[arg(long, value_name = "BYTES", value_parser = parse::retain_bytes)]
    pub retain_bytes: Option<u64>,
    /// Maximum number of messages to keep, counting membership changes; `none` removes the limit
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
    /// `room member add` already shares these keys, but only with the devices that the user has at that time. Use this
    /// command for devices added later. The room must have `--share-history` turned on.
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
    /// Removes a user from a room, so that they can no longer read it or publish to it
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
    /// May read
    Reader,
    /// May read and publish
    Member,
    /// May read, publish, and change the members and the policy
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
