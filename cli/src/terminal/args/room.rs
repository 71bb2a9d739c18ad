//! Arguments and help pages of `room`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use unibus_client::MessageRef;
use unibus_proto::id::Handle;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::RoomRole;

use crate::base::parse;
use crate::operations::place::{self, Place};

/// Subcommands of `unibusctl room`.
#[derive(Debug, Subcommand)]
pub enum RoomCommand {
    /// Creates a room with you as its admin
    ///
    /// Rooms are encrypted and keep their messages forever by default. A room cannot be renamed: its creator signs its
    /// name, which prevents a malicious node from substituting one room for another.
    ///
    /// An encrypted room uses keyrings by default: the nodes keep the room's keys, encrypted for each member's devices.
    /// Any program with a member's identity file can then read the room, even if it starts with an empty disk.
    #[command(
        before_help = "Examples:
  unibusctl room create team.secrets
  unibusctl room create team.notes --share-history
  unibusctl room create team.salaries --private
  unibusctl room create team.board --forward-secret
  unibusctl room create ops.dpkg --plaintext
  unibusctl room create ops.releases --plaintext --sign
  unibusctl room create ops.metrics --plaintext --retain-age 7d --retain-bytes 1GiB
  unibusctl room create jobs.in --retain work             # deletes acknowledged messages
  unibusctl room create live.cpu --plaintext --ephemeral
  unibusctl room create rpc.search --ephemeral",
        after_help = "Next: unibusctl pub SUBJECT --lines < FILE"
    )]
    Create {
        /// The room's name, such as `ops.deploys`: one or more parts separated by dots, each made of letters (A-Z,
        /// a-z), digits, `_` and `-`
        subject: Subject,
        /// Turn off end-to-end encryption, so that the nodes can read the messages
        #[arg(long)]
        plaintext: bool,
        /// Require each message of a plaintext room to be signed by its sender, so that the nodes can read messages but
        /// cannot forge or alter them. Only members can publish. This cannot be changed later
        #[arg(long, requires = "plaintext")]
        sign: bool,
        /// Store no messages; deliver each one at most once, to the current subscribers only. This cannot be changed
        /// later
        #[arg(long, conflicts_with_all = ["retain_work", "retain_age", "retain_bytes", "retain_messages", "id_window"])]
        ephemeral: bool,
        /// Let new members read the messages that were published before they joined. The user who adds a member
        /// automatically sends that member the decryption keys. A forward-secret room cannot combine this with `--retain
        /// work`
        #[arg(long, conflicts_with_all = ["plaintext", "ephemeral"])]
        share_history: bool,
        /// Keep no decryption keys on the nodes, so that a stolen identity file is not enough to decrypt earlier
        /// messages
        ///
        /// Each device receives each key only once, and must save it in its key store on disk. To receive a message's
        /// key, a device must have run `unibusctl whoami` before the message is published. One identity file cannot be
        /// used on several machines.
        #[arg(long, conflicts_with = "plaintext")]
        forward_secret: bool,
        /// Let users who have a publish grant write to the encrypted room as guests. Guests can see who its members are,
        /// but cannot read its messages
        #[arg(long, conflicts_with_all = ["plaintext", "forward_secret"])]
        guests: bool,
        /// Do not add the spare admin (see `trust init`), who would be able to read the room. The risk is that if all
        /// admins of an encrypted room lose their keys, nobody can change its members
        #[arg(long)]
        private: bool,
        #[command(flatten)]
        retain: RetainArgs,
    },
    /// Changes a room's retention, history sharing, guest access and choice of keyrings or forward secrecy (room admins
    /// only)
    ///
    /// If the change would delete stored messages, forget message ids, or lock services out by forward secrecy, the
    /// command says so and asks for confirmation. A script then needs `--yes`.
    #[command(
        before_help = "Examples:
  unibusctl room update ops.dpkg --retain-age 7d
  unibusctl room update team.secrets --share-history true
  unibusctl room update jobs.in --keyrings
  unibusctl room update ops.dpkg --retain-bytes 1GiB --retain-messages none",
        after_help = "Next: unibusctl room info SUBJECT"
    )]
    Update {
        /// Name of the room
        subject: Subject,
        /// If `true`, messages published from now on can also be read by members who join the room later. If `false`,
        /// members who join later cannot read any earlier messages, not even those published while the setting was
        /// `true`. Current members keep their access
        #[arg(long, value_name = "BOOL")]
        share_history: Option<bool>,
        /// Use keyrings for the messages published from now on, so that an identity file is enough to read them. This
        /// gives up forward secrecy. To read earlier messages, a device still needs the keys in its key store
        #[arg(long)]
        keyrings: bool,
        /// Use forward secrecy for the messages published from now on: the nodes keep no decryption keys, and every
        /// reader needs a key store on disk. The keyrings of earlier messages stay on the nodes
        #[arg(long, conflicts_with = "keyrings")]
        forward_secret: bool,
        /// If `true`, users who have a publish grant may write to the encrypted room as guests, without reading it
        #[arg(long, value_name = "BOOL")]
        guests: Option<bool>,
        #[command(flatten)]
        retain: RetainArgs,
    },
    /// Lists the rooms that you may read
    ///
    /// Test rooms created by `unibusctl check` and `unibusctl bench` are hidden, unless you give --all or a filter that
    /// asks for them, such as `bench.>`.
    ///
    /// A note lists the rooms in which you are the only admin who still has access. Your role is shown as `replaced
    /// key` if you were an admin before `user rekey`, and have not been readmitted with your new key.
    #[command(
        before_help = "Examples:\n  unibusctl room list\n  unibusctl room list 'ops.>' --json",
        after_help = "Next: unibusctl room info SUBJECT"
    )]
    List {
        /// List only the rooms whose names match this filter, such as `ops.>`; by default all rooms are listed
        filter: Option<SubjectFilter>,
        /// Maximum number of rooms to list; by default all are listed
        #[arg(long, value_name = "ROOMS")]
        limit: Option<u32>,
        /// Also list the test rooms created by `unibusctl check` and `unibusctl bench`. For a cluster admin, this
        /// option also lists the rooms of all other users, each with its admins
        #[arg(long)]
        all: bool,
    },
    /// Shows a room's settings, sequence numbers, members and leader node
    #[command(
        visible_alias = "get",
        before_help = "Examples:\n  unibusctl room info ops.dpkg",
        after_help = "Next: unibusctl sub SUBJECT --from earliest --until-end"
    )]
    Info {
        /// Name of the room
        subject: Subject,
    },
    /// Lets this device use an encrypted room again after the cluster was restored from a backup
    ///
    /// Restoring the cluster from a backup undoes any changes to a room's members that were made after the backup. A
    /// device that saw those changes accepts the older member list automatically if a signed notice confirms the
    /// restore (see `trust open`). Otherwise the device refuses to use the room, because it cannot tell the
    /// restore from an attack in which a malicious node brings back a removed member.
    ///
    /// Before you run this command, ask an admin to confirm that the cluster really was restored from a backup, and
    /// wait until the room's admins have again removed any members that the restore brought back. The command lists the
    /// room's members and asks you to confirm. Afterwards, restart the programs that use this device.
    #[command(
        before_help = "Examples:\n  unibusctl room accept-restore team.secrets",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    AcceptRestore {
        /// Name of the room
        subject: Subject,
    },
    /// Lets this device publish to a plaintext room that has the name of an earlier encrypted room
    ///
    /// After an encrypted room is removed, any user may create a plaintext room with the same name. A device that knew
    /// the encrypted room refuses to publish to the new room, unless it can verify that you or an admin of the earlier
    /// room created it.
    ///
    /// Before you run this command, ask an admin of the earlier room whether the new room is genuine. The command takes
    /// effect in all programs that use this device's key store, without a restart. It does not override a trust file.
    #[command(
        before_help = "Examples:\n  unibusctl room accept-plaintext ops.log",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    AcceptPlaintext {
        /// Name of the room
        subject: Subject,
    },
    /// Lets this device use a new room that has the name of a room removed with `room remove --force`
    ///
    /// A forced removal is not signed by any admin of the room. A device that knew the earlier room therefore refuses
    /// the new one, because a malicious node could be substituting it. Before you run this command, ask a cluster admin
    /// to confirm the removal. The command lists the new room's members and asks you to confirm. It does not override a
    /// trust file.
    #[command(
        before_help = "Examples:\n  unibusctl room accept-new team.secrets",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    AcceptNew {
        /// Name of the room
        subject: Subject,
    },
    /// Removes a room with all its messages, keys, locks and schedules (room admins only)
    ///
    /// The room's subscribers and publishers get the error ROOM_CLOSED, and its name becomes available for a new room.
    /// Your device signs the removal, and the nodes keep that signature for 30 days so that members can verify the
    /// removal.
    ///
    /// The messages of a removed room become unreadable at once. Their data is wiped from the nodes' files within an
    /// hour, or immediately with --wait. Backups that were taken earlier still contain the messages.
    #[command(
        visible_alias = "rm",
        before_help = "Examples:
  unibusctl room remove ops.old
  unibusctl room remove ops.old --yes                     # in scripts",
        after_help = "Next: unibusctl room list"
    )]
    Remove {
        /// Name of the room
        subject: Subject,
        /// Remove a room that has no admin left, because all its admins are revoked or have a new key (cluster admins
        /// only)
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wipe: WipeArgs,
    },
    /// Erases one message of a room (room admins only)
    ///
    /// Use this command if, for example, a password was pasted by mistake. Subscribers and workers skip the message
    /// from then on, and the other messages keep their sequence numbers. The nodes immediately begin to wipe the
    /// message's data from their files.
    ///
    /// Programs that have already received the message keep it, and so do backups that were taken earlier. Change a
    /// leaked password in any case.
    #[command(
        before_help = "Examples:
  unibusctl room erase ops.chat 4711
  unibusctl room erase ops.chat 4711 --wait --yes",
        after_help = "Next: unibusctl sub SUBJECT --from earliest --until-end"
    )]
    Erase {
        /// Name of the room
        subject: Subject,
        /// The sequence number or position of the message, as `sub` shows it
        #[arg(value_name = "SEQ")]
        sequence: MessageRef,
        #[command(flatten)]
        wipe: WipeArgs,
    },
    /// Deletes the oldest messages of a room (room admins and cluster admins only)
    ///
    /// The messages become unreadable at once. Their data is wiped from the nodes' files within an hour, or immediately
    /// with --wait. Backups that were taken earlier still contain the messages.
    ///
    /// A cluster admin can purge any room, even when the disks are full. The audit log records such a purge.
    #[command(
        before_help = "Examples:
  unibusctl room purge ops.dpkg --before 4711
  unibusctl room purge ops.dpkg --before 7d
  unibusctl room purge ops.dpkg --before '2026-12-23 14:00' --yes",
        after_help = "Next: unibusctl room info SUBJECT"
    )]
    Purge {
        /// Name of the room
        subject: Subject,
        /// Delete the messages before this sequence number or position, or before a time such as `14:00` or `7d` (7
        /// days ago). `latest` deletes all messages
        #[arg(long, value_name = "SEQ|TIME|latest", value_parser = place::any)]
        before: Place,
        #[command(flatten)]
        wipe: WipeArgs,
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

/// The option `--wait` of `room remove`, `room erase` and `room purge`, which wipes deleted messages from the nodes'
/// files at once.
#[derive(Clone, Copy, Debug, Args)]
pub struct WipeArgs {
    /// Wipe the deleted data from the nodes' files now, and wait until it is gone. If a node is down, the command names
    /// that node and exits with code 3
    #[arg(long)]
    pub wait: bool,
}

/// Retention options of `room create` and `room update`. A limit that is not given stays unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct RetainArgs {
    /// With `work`, the room is a work queue: a message is deleted once every consumer has acknowledged it. With `all`,
    /// messages are kept after they are acknowledged
    ///
    /// With `--retain work`, a paused consumer keeps all messages that it has not reached, and a room without consumers
    /// deletes nothing.
    #[arg(long = "retain", value_name = "work|all", value_parser = parse::retain_work)]
    pub retain_work: Option<bool>,
    /// Delete messages that are older than this, such as 90m or 7d; `none` removes the limit
    #[arg(long, value_name = "TIME", value_parser = parse::retain_age)]
    pub retain_age: Option<u64>,
    /// Maximum size of the room, such as 512MiB. At this size, a work queue makes its publishers wait, and any other room
    /// deletes its oldest messages. `none` removes the limit
    #[arg(long, value_name = "BYTES", value_parser = parse::retain_bytes)]
    pub retain_bytes: Option<u64>,
    /// Maximum number of messages; a file counts as one. At this number, a work queue makes its publishers wait. Any
    /// other room deletes its oldest messages, and also counts each change of its members. `none` removes the limit
    #[arg(long, value_name = "COUNT", value_parser = parse::retain_messages)]
    pub retain_messages: Option<u64>,
    /// Time for which the room remembers a message id (`pub --id`), from 2m to 1d, which is the default. Shorten it if the
    /// room gets more ids in a day than it can remember
    #[arg(long, value_name = "TIME", value_parser = parse::id_window)]
    pub id_window: Option<Duration>,
}

/// Subcommands of `unibusctl room member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Adds a user to a room
    #[command(
        before_help = "Examples:\n  unibusctl room member add ops.dpkg bob --role reader",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Add {
        /// Name of the room
        subject: Subject,
        /// Name of the user
        user: Handle,
        /// The user's role in the room
        #[arg(long, value_enum, default_value_t = RoomRoleArg::Member)]
        role: RoomRoleArg,
    },
    /// Sends a room member the keys to decrypt earlier messages
    ///
    /// In a room that uses keyrings, the member's devices get the keys for all messages from the time of the user's
    /// membership. This repairs a device that lacks some of those keys. If the room has `--share-history` turned on,
    /// the devices also get the keys of the messages that were published before the member joined. `room member add`
    /// already sends those keys, but only to the devices that the member has at that time.
    #[command(
        before_help = "Examples:\n  unibusctl room member share team.notes bob",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Share {
        /// Name of the room
        subject: Subject,
        /// Name of the member
        user: Handle,
        /// Also share the messages that the member could read with their key before `user rekey`. This works without
        /// `--share-history`. Verify the member's new key first, with `device verify`
        #[arg(long)]
        earlier_key: bool,
        /// Share all messages that you can read, including those from times when the user was not a member. This works
        /// without `--share-history`, and needs the room's admin role
        #[arg(long, conflicts_with = "earlier_key")]
        all_history: bool,
    },
    /// Removes a user from a room, so that they can no longer read it or publish to it
    ///
    /// In an encrypted room, the command also lists the `kv` keys whose values the user may know, so that you can
    /// change any secrets.
    #[command(
        visible_alias = "rm",
        before_help = "Examples:\n  unibusctl room member remove ops.dpkg bob --yes",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Remove {
        /// Name of the room
        subject: Subject,
        /// Name of the user
        user: Handle,
    },
    /// Changes a member's role
    #[command(
        before_help = "Examples:\n  unibusctl room member role ops.dpkg bob member",
        after_help = "Next: unibusctl room member list SUBJECT"
    )]
    Role {
        /// Name of the room
        subject: Subject,
        /// Name of the user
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
        /// Name of the room
        subject: Subject,
    },
}

/// A member's role in a room, as given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoomRoleArg {
    /// May read
    Reader,
    /// May read and publish
    Member,
    /// May read, publish, and change the room's members and settings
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
