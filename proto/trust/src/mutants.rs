//! Deliberately planted bugs for mutation testing: the simulator's checkers must catch each one. No release enables the
//! Cargo feature `mutants`, and without it every check for a bug compiles to `false`.

/// Planted bug: stores the messages of a batch's different publishers in a random order, so that replicas differ.
pub const HASH_ORDER_IN_APPLY: &str = "hash-order-in-apply";

/// Planted bug: hands out a one-time key, but leaves it in the pool.
pub const KEY_TWICE: &str = "key-twice";

/// Planted bug: stores a retried message a second time.
pub const STORED_AGAIN: &str = "stored-again";

/// Planted bug: stores the whole record of a run, although some of its messages were rejected or duplicates.
pub const RUN_STORED_WHOLE: &str = "run-stored-whole";

/// Planted bug: answers a retried message with a different sequence than the first time.
pub const RETRY_ANSWERED_OTHERWISE: &str = "retry-answered-otherwise";

/// Planted bug: does not remember the answers to requests, so that a retry is executed again.
pub const REQUEST_FORGOTTEN: &str = "request-forgotten";

/// Planted bug: writes a random value into a row, so that replicas differ.
pub const NOISE_IN_A_ROW: &str = "noise-in-a-row";

/// Planted bug: makes shards ignore a change that takes access away.
pub const ACCESS_CHANGE_IGNORED: &str = "access-change-ignored";

/// Planted bug: leaves a gap after every 50th sequence of a room.
pub const SEQUENCE_SKIPPED: &str = "sequence-skipped";

/// Planted bug: makes a consumer ignore acknowledgements.
pub const ACK_FORGOTTEN: &str = "ack-forgotten";

/// Planted bug: makes a consumer drop the entries that are due for redelivery.
pub const REDELIVERY_DROPPED: &str = "redelivery-dropped";

/// Planted bug: makes a consumer count a delivery whose reply never reached the worker.
pub const LOST_DELIVERY_COUNTED: &str = "lost-delivery-counted";

/// Planted bug: makes a consumer ignore its ordering key, and hand out all messages at once.
pub const KEY_IGNORED: &str = "key-ignored";

/// Planted bug: makes a work queue delete the jobs that its fastest consumer has finished, without waiting for the
/// slowest.
pub const SLOWEST_IGNORED: &str = "slowest-ignored";

/// Planted bug: appends the roster event that removes a room, but does not remove the room.
pub const REMOVAL_IGNORED: &str = "removal-ignored";

/// Planted bug: confirms a purge, but deletes nothing.
pub const PURGE_IGNORED: &str = "purge-ignored";

/// Planted bug: keeps one-time keys after a recovery, although they may already have been handed out.
pub const KEYS_SURVIVE_RESTORE: &str = "keys-survive-restore";

/// Planted bug: resumes subscribers at their old positions after a restore.
pub const CUT_IGNORED: &str = "cut-ignored";

/// Planted bug: accepts the acknowledgement of a job from before a restore, although its sequence may now name another
/// job.
pub const LOST_JOB_ACKNOWLEDGED: &str = "lost-job-acknowledged";

/// Planted bug: after a restore, reuses the sequence numbers of lost messages in a device's mailbox.
pub const LETTER_SEQUENCES_REUSED: &str = "letter-sequences-reused";

/// Planted bug: lets a device give keys to a removed member after a restore has lost the removal.
pub const LOST_REMOVAL_FORGOTTEN: &str = "lost-removal-forgotten";

/// Planted bug: accepts messages that are encrypted with keys for an earlier list of members, although a new member
/// cannot decrypt them.
pub const OLD_KEYRING_ACCEPTED: &str = "old-keyring-accepted";

/// Planted bug: forgets message ids at the next tick.
pub const IDS_FORGOTTEN_EARLY: &str = "ids-forgotten-early";

/// Planted bug: creates no consumers in a new room for the filters that match it.
pub const LATE_ROOM_IGNORED: &str = "late-room-ignored";

/// Planted bug: does not add a room to the index of rooms with work when it receives a message.
pub const WORK_NOT_INDEXED: &str = "work-not-indexed";

/// Planted bug: drops dead letters that were queued for a retry.
pub const REVIVED_DROPPED: &str = "revived-dropped";

/// Planted bug: lets a work queue delete jobs that were skipped by a user who may not purge.
pub const READER_DELETES_JOBS: &str = "reader-deletes-jobs";

/// Planted bug: applies the result of a delivery that is over.
pub const STALE_RESULT_ACCEPTED: &str = "stale-result-accepted";

/// Planted bug: lets an outage use up the leases of running jobs.
pub const OUTAGE_ENDS_LEASES: &str = "outage-ends-leases";

/// Planted bug: lets a work queue delete finished jobs only up to the first unfinished one.
pub const FINISHED_JOBS_KEPT: &str = "finished-jobs-kept";

/// Planted bug: lets the parts of an incomplete file push out older messages.
pub const PARTS_COUNTED_EARLY: &str = "parts-counted-early";

/// Planted bug: confirms an erase, but leaves the message unchanged.
pub const ERASE_IGNORED: &str = "erase-ignored";

/// Planted bug: does not remember the answers to writes of keys, locks and schedules, so that a retry is executed
/// again.
pub const WRITE_JUDGED_AGAIN: &str = "write-judged-again";

/// Planted bug: removes expired keys without telling watchers.
pub const SILENT_EXPIRY: &str = "silent-expiry";

/// Planted bug: counts revisions from 1 instead of deriving them from the time, so that fencing tokens repeat after a
/// restore.
pub const REVISIONS_COUNTED: &str = "revisions-counted";

/// Planted bug: accepts a write that requires a lock, although the writer no longer holds that lock.
pub const FENCE_UNCHECKED: &str = "fence-unchecked";

/// Planted bug: does not advance a schedule after every third firing.
pub const SCHEDULE_NOT_ADVANCED: &str = "schedule-not-advanced";

/// Planted bug: delivers an expired message while log time is ahead of the clocks.
pub const EXPIRED_DELIVERED: &str = "expired-delivered";

/// Planted bug: begins a delay or a time to live at the slower of two clocks that disagree.
pub const SLOWER_CLOCK_STARTS: &str = "slower-clock-starts";

/// Planted bug: lets a span reach across an outage, so that a rollback of all disks goes unnoticed.
pub const SPAN_CROSSES_OUTAGE: &str = "span-crosses-outage";

/// Planted bug: lets a revoked or demoted user seal entries of the access log, and so outrank their own end.
pub const ENDED_KEY_RETURNS: &str = "ended-key-returns";

/// Planted bug: takes entries of the access log for which no seal vouches.
pub const UNSEALED_TAIL_COUNTS: &str = "unsealed-tail-counts";

/// Planted bug: lets a client accept a room of a key or device that it knows to have ended.
pub const ENDED_KEY_CERTIFIES: &str = "ended-key-certifies";

/// Planted bug: lets a writer give keys to a user key or a device that it knows to have ended.
pub const ENDED_KEY_READS: &str = "ended-key-reads";

/// Planted bug: accepts a roster event from a device that the roster has ended.
pub const ENDED_DEVICE_SIGNS: &str = "ended-device-signs";

/// Planted bug: leaves a restored or recovered cluster open, so that it serves before any loss of access is replayed.
pub const RESTORE_LEFT_OPEN: &str = "restore-left-open";

/// Planted bug: gives a barred member the role that the restored roster states.
pub const BAR_IGNORED: &str = "bar-ignored";

/// Planted bug: stores an entry of the access log that revokes a user, but leaves that user active on the nodes.
pub const REVOCATION_NOT_DERIVED: &str = "revocation-not-derived";

/// Planted bug: lets the nodes serve a device that the access log has ended.
pub const ENDED_DEVICE_SERVED: &str = "ended-device-served";

/// Returns whether the planted bug with this name is enabled. Always false, because this build lacks the feature
/// `mutants`.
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

    /// Enables the planted bug with this name in the whole process.
    pub fn enable(name: &str) {
        ENABLED.write().expect("no holder panics").insert(name.into());
    }

    /// Disables all planted bugs.
    pub fn disable_all() {
        ENABLED.write().expect("no holder panics").clear();
    }

    /// Returns whether the planted bug with this name is enabled.
    pub fn is(name: &str) -> bool {
        ENABLED.read().expect("no holder panics").contains(name)
    }
}
