//! The keys, locks and schedules of rooms: what clients asked and were told, and the changes that the rooms have made.
//!
//! A name begins with its kind, as in `lock/busy`, so that it identifies an entry. Times are nanoseconds of virtual
//! time unless their names say otherwise.

use std::collections::BTreeMap;

/// The beginning of the names of keys.
pub const KEYS: &str = "key/";
/// The beginning of the names of locks.
pub const LOCKS: &str = "lock/";
/// The beginning of the names of schedules.
pub const SCHEDULES: &str = "schedule/";

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The rooms, by subject.
    pub rooms: BTreeMap<&'static str, Room>,
    /// The files of nodes that contain a value of the encrypted room.
    pub exposed: Vec<String>,
    /// The findings of a program that has outlived restores.
    pub restores: Vec<Restore>,
}

/// The record of one room.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Reads and writes of keys and schedules.
    pub calls: Vec<Call>,
    /// Watches and lists.
    pub watches: Vec<Watch>,
    /// The locks that clients have acquired.
    pub holds: Vec<Hold>,
    /// The true time in milliseconds since the Unix epoch at which a subscriber received each sequence.
    pub received_ms: BTreeMap<u64, u64>,
    /// Errors that no fault excuses, such as a value that a member cannot read.
    pub failures: Vec<String>,
    /// Number of reads that were answered to a member who had been removed.
    pub reads_after_removal: u64,
    /// The entries whose deadlines a healed cluster has not handled.
    pub overdue: Vec<String>,
    /// The contents of the room at the end; `None` if the run ended before they were read.
    pub end: Option<End>,
}

/// The contents of a room after its clients have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// All changes, in ascending order of revision.
    pub changes: Vec<Change>,
    /// The revisions of the entries on each node.
    pub rows: BTreeMap<String, BTreeMap<String, u64>>,
    /// The messages of the schedules, in ascending order of sequence.
    pub firings: Vec<Firing>,
}

/// A value with its revision.
pub type Version = (u64, String);

/// A read or a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The entry.
    pub name: String,
    /// The request.
    pub action: Action,
    /// The revision that a write requires.
    pub if_revision: Option<u64>,
    /// The lock and the token that a write requires.
    pub fence: Option<(String, u64)>,
    /// Time of the client's call.
    pub began: u64,
    /// Time of the answer; `u64::MAX` if there is none.
    pub ended: u64,
    /// The answer.
    pub answer: Answer,
}

impl Call {
    /// A read that was answered.
    pub fn read(name: &str, began: u64, ended: u64, found: Option<Version>) -> Self {
        let answer = Answer::Found(found);
        Self { name: name.into(), action: Action::Get, if_revision: None, fence: None, began, ended, answer }
    }
}

/// The request of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads the entry.
    Get,
    /// Writes a value that no other call writes.
    Put(String),
    /// Deletes the entry.
    Delete,
}

/// The answer to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// There is none, or it leaves the result open.
    Unknown,
    /// An error says that nothing has happened.
    Refused,
    /// A read has found this.
    Found(Option<Version>),
    /// The write has this revision; 0 if there was nothing to delete.
    Done(u64),
    /// The entry has this revision, and not the required one.
    ConditionFailed(u64),
    /// The lock of the fence is no longer held.
    LockLost,
}

/// The deadline of an entry, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// A time to live, or the delay of a schedule.
    After(u64),
    /// A time since the Unix epoch.
    At(u64),
    /// A period.
    Every(u64),
}

/// A change that a room has made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// Its revision.
    pub revision: u64,
    /// The entry.
    pub name: String,
    /// The new value; `None` for a removal.
    pub value: Option<String>,
    /// The room has removed the entry because its time had come.
    pub is_expiry: bool,
    /// Log time of the change, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The deadline that the writer has asked for.
    pub timing: Option<Timing>,
    /// The first deadline of the entry, in milliseconds since the Unix epoch.
    pub due_ms: u64,
}

/// A watch, together with those that continue it. A list is a watch that ends after its snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    /// The beginning of the names that it follows.
    pub prefix: &'static str,
    /// Its items, in order.
    pub items: Vec<Watched>,
    /// It has run until the end, so it must have every change.
    pub is_complete: bool,
}

/// An item of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// The entries at a revision.
    Snapshot(u64, BTreeMap<String, Version>),
    /// The revision, the name and the value of a change.
    Change(u64, String, Option<String>),
}

impl Watch {
    /// The revision of the last item.
    pub fn position(&self) -> Option<u64> {
        self.items.last().map(|(Watched::Snapshot(revision, _) | Watched::Change(revision, ..))| *revision)
    }
}

/// A lock that a client has acquired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The lock.
    pub name: &'static str,
    /// The fencing token.
    pub token: u64,
    /// Time of the client's call.
    pub asked: u64,
    /// Time of the answer.
    pub acquired: u64,
    /// Time until which the SDK has promised the lock, or at which its release began if that is earlier.
    pub until: u64,
}

/// The message of a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Firing {
    /// Its sequence.
    pub sequence: u64,
    /// The schedule.
    pub name: String,
    /// The revision of the schedule.
    pub revision: u64,
    /// The body, or the reason why a member cannot open it.
    pub body: String,
    /// Log time of the message, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The time at which it was due, in milliseconds since the Unix epoch.
    pub due_ms: u64,
    /// Number of earlier occurrences that it stands for.
    pub missed: u64,
}

/// The findings of a program after one restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restore {
    /// The highest revision or token that the program had seen before.
    pub highest: u64,
    /// The revisions and tokens that it has got since.
    pub revisions: Vec<u64>,
    /// Number of writes that were accepted with the token of a lock from before.
    pub stale_fences: usize,
    /// A lock was granted at once, while forgotten holders may still be running.
    pub is_lock_granted: bool,
    /// The next item of a watch from before was a snapshot.
    pub is_watch_reset: bool,
}
