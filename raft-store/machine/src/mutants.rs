//! Planted bugs for the mutation gate: the checkers must catch each one. Without the feature `mutants`, which
//! no release enables, they compile to `false`.

/// Assigns sequences to the groups of a batch in the order of a randomly keyed hash, so replicas differ.
pub const HASH_ORDER_IN_APPLY: &str = "hash-order-in-apply";

/// Hands out a one-time key and leaves it in the pool.
pub const KEY_TWICE: &str = "key-twice";

/// Stores a message a second time when it is sent again.
pub const STORED_AGAIN: &str = "stored-again";

/// Answers a retried message with another sequence than the first time.
pub const RETRY_ANSWERED_OTHERWISE: &str = "retry-answered-otherwise";

/// Forgets requests, so that a retry is decided again.
pub const REQUEST_FORGOTTEN: &str = "request-forgotten";

/// Writes a value into a row that differs between replicas.
pub const NOISE_IN_A_ROW: &str = "noise-in-a-row";

/// Makes shards ignore a change that takes access away.
pub const ACCESS_CHANGE_IGNORED: &str = "access-change-ignored";

/// Skips one of 50 sequences of a timeline.
pub const SEQUENCE_SKIPPED: &str = "sequence-skipped";

/// Makes a consumer ignore acknowledgements.
pub const ACK_FORGOTTEN: &str = "ack-forgotten";

/// Makes a consumer drop entries that are due again instead of handing them out.
pub const REDELIVERY_DROPPED: &str = "redelivery-dropped";

/// Makes a consumer count a delivery whose answer was lost.
pub const LOST_DELIVERY_COUNTED: &str = "lost-delivery-counted";

/// Makes a consumer with a key hand out all messages at once.
pub const KEY_IGNORED: &str = "key-ignored";

/// Purges what the fastest consumer has finished, and not the slowest.
pub const SLOWEST_IGNORED: &str = "slowest-ignored";

/// Appends the event that removes a room, and leaves the room as it was.
pub const REMOVAL_IGNORED: &str = "removal-ignored";

/// Answers a purge, and deletes nothing.
pub const PURGE_IGNORED: &str = "purge-ignored";

/// Lets one-time keys survive a recovery, although they may have been handed out since.
pub const KEYS_SURVIVE_RESTORE: &str = "keys-survive-restore";

/// Resumes subscribers at their old positions after a restore.
pub const CUT_IGNORED: &str = "cut-ignored";

/// Accepts the acknowledgement of a job from before a restore, whose sequence may name another job.
pub const LOST_JOB_ACKNOWLEDGED: &str = "lost-job-acknowledged";

/// Gives the sequences of letters that a restore has lost to new letters.
pub const LETTER_SEQUENCES_REUSED: &str = "letter-sequences-reused";

/// Lets a device give keys to members whose removal a restore has lost.
pub const LOST_REMOVAL_FORGOTTEN: &str = "lost-removal-forgotten";

/// Accepts messages under a keyring that was made for an earlier roster, which a new member cannot open.
pub const OLD_KEYRING_ACCEPTED: &str = "old-keyring-accepted";

/// Forgets message ids at the next tick.
pub const IDS_FORGOTTEN_EARLY: &str = "ids-forgotten-early";

/// Gives a new room none of the consumers whose filters select it.
pub const LATE_ROOM_IGNORED: &str = "late-room-ignored";

/// Leaves a room that has got a message out of the index of rooms with work.
pub const WORK_NOT_INDEXED: &str = "work-not-indexed";

/// Drops dead letters that are to be tried again.
pub const REVIVED_DROPPED: &str = "revived-dropped";

/// Lets a work queue delete the jobs that a mere reader's consumer has skipped.
pub const READER_DELETES_JOBS: &str = "reader-deletes-jobs";

/// Answers an erase, and leaves the message as it was.
pub const ERASE_IGNORED: &str = "erase-ignored";

/// Forgets the answers of writes of state, so that a retry is judged again.
pub const WRITE_JUDGED_AGAIN: &str = "write-judged-again";

/// Removes expired keys without telling watchers.
pub const SILENT_EXPIRY: &str = "silent-expiry";

/// Counts revisions from 1 on, so that fencing tokens repeat after a restore.
pub const REVISIONS_COUNTED: &str = "revisions-counted";

/// Accepts a write whose lock was lost.
pub const FENCE_UNCHECKED: &str = "fence-unchecked";

/// Leaves a schedule at the occurrence that has just fired, once in three firings.
pub const SCHEDULE_NOT_ADVANCED: &str = "schedule-not-advanced";

/// True if the bug of this name is on.
#[cfg(not(feature = "mutants"))]
pub const fn is(_name: &str) -> bool {
    false
}

#[cfg(feature = "mutants")]
pub use planted::{disable_all, enable, is};

#[cfg(feature = "mutants")]
#[expect(clippy::disallowed_types, reason = "parking_lot needs an operating system")]
mod planted {
    use std::collections::BTreeSet;
    use std::sync::RwLock;

    static ENABLED: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

    /// Turns on the bug of this name, for the whole process.
    pub fn enable(name: &str) {
        ENABLED.write().expect("no holder panics").insert(name.into());
    }

    /// Turns all bugs off.
    pub fn disable_all() {
        ENABLED.write().expect("no holder panics").clear();
    }

    /// True if the bug of this name is on.
    pub fn is(name: &str) -> bool {
        ENABLED.read().expect("no holder panics").contains(name)
    }
}
