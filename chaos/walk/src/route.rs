//! The route of a walk: its setting and its steps. Any list of steps is a valid route, so a failure shrinks by leaving
//! steps out.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
pub use unibus_sim::root::RECOVERY;

/// The filter that selects all stored rooms.
pub const ALL_ROOMS: &str = "walk.>";
/// An ordinary user whom no admin ever adds to a room.
pub const STRANGER: &str = "stranger";
/// The time for which users ask that an invitation be valid.
pub const INVITATION_LIFETIME: Duration = Duration::from_secs(3_600);

#[derive(Clone, Debug)]
pub struct Route {
    pub setting: Setting,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The seed of the cluster, the keys and the order of tasks.
    pub seed: u64,
    /// The users whose programs keep their keys on a disk.
    pub disks: Vec<User>,
    pub small_limits: bool,
    /// The users whose credentials have no root, so that their programs adopt the cluster's.
    #[serde(default)]
    pub adopting: Vec<User>,
    /// The users who are people. The others are services.
    #[serde(default)]
    pub people: Vec<User>,
    /// The services that have a keeper from the start.
    #[serde(default)]
    pub kept: Vec<User>,
}

/// An action of a user in a room. Some actions ignore either.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Step(pub User, pub Place, pub Action);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum User {
    /// The admin of the cluster, who creates all rooms and never leaves them.
    Ada,
    Bob,
    Cy,
    /// A user who exists only after an invitation.
    Eve,
}

impl User {
    pub fn name(self) -> &'static str {
        ["ada", "bob", "cy", "eve"][self as usize]
    }

    pub fn handle(self) -> Handle {
        self.name().parse().expect("a handle")
    }
}

/// A subject, which may stand for one room after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Place {
    A,
    B,
}

impl Place {
    pub fn name(self) -> &'static str {
        ["walk.a", "walk.b"][self as usize]
    }

    pub fn subject(self) -> Subject {
        self.name().parse().expect("a subject")
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Action {
    CreateRoom(Protection, Keeping),
    RemoveRoom,
    Keep(Keeping),
    /// Deletes all but this number of the newest entries.
    Purge(u64),
    /// Erases the message with this number of later ones.
    Erase(usize),
    /// Adds a member, or changes the role.
    Admit(User, Role),
    /// Removes a member, or leaves.
    Dismiss(User),

    Publish(Batch),
    /// Publishes this number of messages through the bus's outbox, each with a time to live of its own or none.
    PublishWithTtls(u64),
    /// Publishes under the user's id for this kind of content, and then other content, without and with keep-first.
    PublishWithId(Content),
    /// Repeats ids in a room of the admin whose id window changes. With `outlasts`, it waits until they are forgotten.
    ChangeIdWindow {
        outlasts: bool,
    },
    /// Has the user and the admin publish records with ids in an encrypted room, which is then cut in the middle of them.
    Records(Protection, Cut),
    /// Stores a file of this number of KiB.
    PutFile(usize),
    /// Breaks off an upload into a room of the user. A silent upload does not tell the nodes.
    BrokenUpload {
        is_silent: bool,
    },
    /// Purges a room of the user up to a message between the parts of a file.
    PurgeWithinFile,
    /// Publishes after this number of seconds.
    Delay(u64),
    Read(Reading),
    /// Reads while the admin publishes.
    ReadBusy(Reading),
    Subscribe(Scope),
    /// Fills a new room of the admin as `backup extract` does, with a member who joins halfway and publishes at once.
    Extract(Protection),
    /// Lets the user gain and lose a room of the admin under subscriptions, one of which reconnects.
    Rejoin {
        protection: Protection,
        has_grants: bool,
    },
    /// Saves the position of the newest message.
    Bookmark,
    /// Reads and answers the message at the saved position.
    Reply,
    /// Sends a request to a service of this user.
    Request(User),

    PutConsumer(Scope, Terms),
    RemoveConsumer(Scope),
    /// Has the admin create the user's consumer, as `backup extract` does.
    RestoreConsumer(Terms),
    StartWorker(Scope),
    /// Fetches a few jobs, and settles or abandons them.
    Pull {
        abandons: bool,
    },
    /// Works until nothing is left to do, and checks the consumer.
    Drain(Scope),
    Steer(Steering),
    /// Runs slow jobs in a queue of the user, and lets something happen meanwhile.
    SlowJobs(Mishap),
    /// Has a worker of the user report the result of a job that has become a dead letter.
    FrozenWorker,
    /// Has a quick job of the user freeze its worker, which has fetched later jobs ahead.
    FreezingJob,
    /// Has a quick job of the user kill every worker that begins it.
    PoisonJob,
    /// Deploys the user's worker late to an encrypted room of the admin, whose settings change.
    OrdinaryChanges {
        protection: Protection,
        is_queue: bool,
    },
    /// Has the user and this colleague work on one consumer, which the user creates.
    SharedQueue(User, Scope),

    PutValue(u8),
    /// Gives a key an expiry, and then changes only its value.
    KeepExpiry(u8),
    DeleteValue(u8),
    ReadValues,
    /// Takes the lock, or releases it.
    ToggleLock,

    /// Revokes the user, or reinstates them.
    ToggleAccess,
    /// Grants the right to publish in all rooms, or withdraws it.
    ToggleGrant,
    Rekey,
    NewDevice,
    Invite {
        withdraws: bool,
    },
    /// Kills the user's program, and starts another one.
    Restart,
    /// Gives the user's service a new secret.
    Rotate {
        has_leaked: bool,
    },
    /// Gives the user's part in the room to this successor.
    HandOver(User),
    /// Revokes the user for a while, who has created a room without other members.
    Orphan {
        is_private: bool,
    },

    /// Repeats `trust init`.
    Certify,
    /// Publishes from a new container that has only the user's bundle. With `pins_room`, it is a bundle of 0.4.0.
    Deploy {
        pins_room: bool,
    },
    /// Has a stranger take the subject while it is free, and add the user.
    Squat(Protection),
    /// Entitles a stranger whose room the user's `ensure_room` has refused.
    Entitle,
    /// Makes the nodes lie during the next step. The first lie ends the checks of the model.
    Lie(Lie),

    /// Gives the subject a quota of this number of bytes above its room's size, or removes the quota.
    Quota(Option<u64>),
    /// Floods a work queue of the user that has a quota and a slow worker.
    BoundedQueue(Protection),
    /// Fills a room of the user, which the admin of the cluster then finds and purges.
    Reclaim {
        fills_disks: bool,
    },

    Inspect,
    /// Forbids plaintext rooms, or allows them.
    TogglePolicy,
    ChangeNodes(NodeChange),
    Backup,
    Restore,
    /// Rolls all disks back to a copy, which loses changes in a room of the admin.
    RollBack {
        copy: DiskCopy,
        encrypts: bool,
    },
    /// Has a thief keep a credential, and work with a lying node after it has ended.
    Theft(Loot),
    /// Runs times to live and delays in a room of the admin, while clocks of nodes are wrong.
    WrongClocks(ClockFault),
    /// Begins a fault, which lasts for `ms` while the walk goes on.
    Fault {
        kind: Fault,
        node: usize,
        ms: u64,
    },
    /// Waits for this number of seconds.
    Wait(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protection {
    Plaintext,
    Signed,
    Encrypted,
    SharedHistory,
    Guests,
    ForwardSecret,
}

impl Protection {
    pub fn encrypts(self) -> bool {
        !matches!(self, Self::Plaintext | Self::Signed)
    }

    /// Returns whether a new room that is not private gets the root as a second admin.
    pub fn has_spare_admin(self) -> bool {
        self != Self::ForwardSecret
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keeping {
    Always,
    Entries(u64),
    Seconds(u64),
    UntilDone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    Reader,
    Member,
    Admin,
}

/// Messages whose ordering keys alternate. Every second one is healthy, and the others are like `first`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Batch {
    pub count: u64,
    pub first: Health,
    pub expires: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Content {
    Message,
    Batch,
    File,
    Delayed,
}

/// The way in which a room deletes only some messages of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cut {
    Purge,
    Retention,
    WorkQueue,
}

/// The result of a message as a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    Healthy,
    FailsOnce,
    FailsAlways,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reading {
    /// All messages, in pages of this size.
    Pages(usize),
    PagesBackwards(usize),
    Stream,
    Last(usize),
}

/// The rooms of a subscription or a consumer: that of the step, or all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    Room,
    Filter,
}

impl Scope {
    pub fn rooms(self, place: Place) -> &'static str {
        if self == Self::Room { place.name() } else { ALL_ROOMS }
    }
}

/// The settings of a consumer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Terms {
    pub from_latest: bool,
    pub keyed: bool,
    /// A failed job waits for an hour, which outlasts the walk.
    pub slow_retry: bool,
    #[serde(default)]
    pub has_rate: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Steering {
    Rewind,
    SkipAll,
    Pause,
    RetryDead,
    DiscardDead,
}

/// An event that running jobs meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mishap {
    /// All nodes are down for longer than every lease.
    Outage,
    DeadNode,
    /// The workers get no answers from a cluster that works.
    CutOff,
    /// The consumer's ack wait and its limit of unacknowledged jobs are lowered.
    Settings,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    MoveLeader,
    Drain,
    AddAndRemove,
    Replace,
    /// Registers a spare for a node, which then loses its disk.
    Heal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    Kill,
    Pause,
    Isolate,
    PowerCutAll,
    /// The user's program reaches the nodes, but gets no answers.
    LoseAnswers,
    /// One node has too little space to replicate.
    FullDisk,
    /// All nodes have too little space for messages.
    LowDisks,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ClockFault {
    /// One clock is hours ahead or behind.
    One { is_ahead: bool, is_leader: bool },
    /// Most clocks are ahead for some seconds, and are then corrected.
    MostAhead,
    /// All nodes restart, one stays down, and the clock of another is seconds ahead or behind.
    Undecided { is_ahead: bool },
}

/// The credential that a thief has, and the way in which it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Loot {
    /// An admin's first identity, whose key is replaced.
    UserKey,
    /// The identity of an admin who is revoked.
    RevokedUser,
    /// The identity of an admin who is demoted.
    AdminRole,
    /// An admin's added device, which is revoked.
    Device,
    /// A service's bundle, which its keeper revokes.
    Bundle,
    /// An invitation's token, which is withdrawn.
    Token,
}

/// The way in which the disks of all nodes are copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCopy {
    /// The nodes are stopped meanwhile.
    Cold,
    /// The disks of running nodes are copied at one instant.
    Snapshot,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lie {
    pub tactic: Tactic,
    /// The number of the first call that may get a false answer.
    pub from_call: u64,
    pub seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tactic {
    /// Alters the same few fields in all answers.
    Fields,
    /// Alters other fields in each answer.
    Noise,
    /// Alters many fields, but only for RPCs that the walk has seldom called.
    Rare,
    /// Flips flags of rooms' policies.
    Policy,
    /// Gives some calls an earlier answer of their RPC.
    Replay,
    /// Gives some calls an earlier refusal of any RPC.
    Refusal,
    /// Answers all lookups as at one earlier moment.
    Past,
    /// Answers lookups of one subject with the room of the other.
    OtherRoom,
    /// Answers lookups of one user with another user.
    OtherUser,
    /// Shows the liar's own keys as those of users.
    Impostor,
    /// Makes programs sign in again, and tells them a time that is hours or weeks off.
    Time,
    /// Gives messages of runs the body, the head or parts of the place of other such messages, and rearranges records.
    Runs,
}

/// One line of JSON for the setting, and one for each step.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", serde_json::json!(self.setting))?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{}", serde_json::json!(step)))
    }
}

impl FromStr for Route {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut lines = text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty());
        let setting =
            serde_json::from_str(lines.next().unwrap_or_default()).map_err(|why| format!("setting: {why}"))?;
        let step = |line| serde_json::from_str(line).map_err(|why| format!("step {line}: {why}"));
        Ok(Self { setting, steps: lines.map(step).collect::<Result<_, _>>()? })
    }
}
