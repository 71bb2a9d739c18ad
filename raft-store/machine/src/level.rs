//! The feature levels at which the rules of the state machine have changed, in ascending order.
//!
//! Nodes propose nothing below [`BASE_LEVEL`](unibus_proto::feature::BASE_LEVEL). The earlier rules only replay old
//! logs, which must give the results that they gave then, so a released level never changes.

/// The feature level that enables keyrings, and from which the encryption overhead no longer counts towards a message's
/// size limit. It is the first level that shards also record, because it changes the effect of commands that older
/// nodes know.
pub const KEYRINGS_LEVEL: u32 = 8;

/// The feature level from which each Raft group records the restores that it has gone through.
pub const RESTORES_LEVEL: u32 = 9;
/// The level from which segments are rewritten, deleted bytes are wiped, and messages can be erased.
pub const WIPES_LEVEL: u32 = 9;
/// The feature level that enables consumers over filters and shared consumers, and from which each dead letter is
/// stored in a row of its own.
pub const WORK_QUEUES_LEVEL: u32 = 9;

/// The feature level that enables guests, who write to an encrypted room with a publish grant.
pub const GUESTS_LEVEL: u32 = 10;

/// The feature level that enables invitations.
pub const INVITATIONS_LEVEL: u32 = 11;
/// The feature level that enables signed rooms.
pub const SIGNED_ROOMS_LEVEL: u32 = 11;

/// The feature level that enables keys, locks and schedules.
pub const STATE_LEVEL: u32 = 12;

/// The feature level from which writers also encrypt their keyrings for invited users who have not joined yet.
pub const INVITEES_LEVEL: u32 = 13;
/// The feature level from which waiting jobs no longer block new deliveries, and consumers can have rate limits. From
/// this level on, a work queue also keeps the jobs that a consumer was made to skip by a user who may not purge.
pub const JOBS_LEVEL: u32 = 13;
/// The feature level from which a node refuses a message whose session key was distributed in letters before a member
/// joined, because that member could not decrypt it.
pub const LETTER_ROSTERS_LEVEL: u32 = 13;
/// The feature level from which a lock that was held when its room was removed cannot be acquired in a new room with
/// the same subject until its time to live has passed.
pub const ORPHANED_LOCKS_LEVEL: u32 = 13;
/// The feature level that enables quotas, and lets cluster admins purge any room.
pub const QUOTAS_LEVEL: u32 = 13;
/// The level from which a reply to a message that a restore has lost is refused.
pub const REPLIES_LEVEL: u32 = 13;
/// The feature level from which repeating schedules move their next firing back when the clocks are set back.
pub const REWINDS_LEVEL: u32 = 13;
/// The feature level from which suspended schedules resume automatically, a consumer can be handed over to another
/// user, a room without a working admin can be removed, and the audit log records the removal of rooms.
pub const SUCCESSION_LEVEL: u32 = 13;
/// The feature level from which wipes on every node also remove the deleted values of keys, locks and schedules.
pub const VALUE_WIPES_LEVEL: u32 = 13;

/// The feature level from which messages expire by log time while it is ahead of the clocks, and durations begin at the
/// latest clock while the time is uncertain.
pub const DURATIONS_LEVEL: u32 = 14;
/// The feature level from which an invitation ends for good with its author's role, and its wraps are deleted.
pub const ENDED_INVITATIONS_LEVEL: u32 = 14;
/// The feature level from which a work queue deletes finished jobs wherever they lie, and keeps the jobs of a consumer
/// whose user has lost access.
pub const GAPS_LEVEL: u32 = 14;
/// The feature level from which a running job keeps its original ack wait when its consumer's ack wait is lowered.
pub const KEPT_ACK_WAITS_LEVEL: u32 = 14;
/// The feature level from which a put can keep a key's expiry, and its answer has the key's previous time to live.
pub const KEPT_EXPIRIES_LEVEL: u32 = 14;
/// The feature level that enables the ends of keys, and the ends of devices in rosters.
pub const KEY_ENDS_LEVEL: u32 = 14;
/// The feature level from which messages, schedules and other state each have their own daily limit of keyrings.
pub const KEYRING_QUOTAS_LEVEL: u32 = 14;
/// The feature level from which a job's result names its delivery, and neither outages nor prefetching use up deliveries.
pub const LEASES_LEVEL: u32 = 14;
/// The feature level from which positions and watches notice that all disks were rolled back.
pub const ROLLBACKS_LEVEL: u32 = 14;
/// The feature level that enables the policy on the oldest client, which only old logs set.
pub const RUNS_LEVEL: u32 = 14;
/// The feature level from which the nodes know which parts make a file.
pub const UPLOADS_LEVEL: u32 = 14;

/// The feature level from which a file counts as one message for a room's limit on messages.
pub const FILE_COUNTS_LEVEL: u32 = 15;
/// The feature level from which a room remembers the position of a forward's consumer that is removed.
pub const FORWARD_POSITIONS_LEVEL: u32 = 15;
/// The feature level from which a work queue at its limit of size or count makes publishers wait, and deletes nothing.
pub const FULL_QUEUES_LEVEL: u32 = 15;
/// The feature level from which a consumer's name is unique in its room, a consumer outlasts its creator's access, and one
/// worker gets at most half of a consumer's leases.
pub const QUEUE_NAMES_LEVEL: u32 = 15;
/// The feature level from which jobs that were set aside are delivered once their keys are given, and a work queue keeps
/// the keys of its jobs for invited users.
pub const REOPENED_JOBS_LEVEL: u32 = 15;
/// The feature level from which a room that is filled from a backup keeps other publishers waiting, and gets the senders,
/// the message ids and the jobs that were set aside.
pub const ROOM_COPIES_LEVEL: u32 = 15;
/// The feature level from which a fetch can carry results, and from which prefetching is safe as every worker's default.
pub const FETCH_AHEAD_LEVEL: u32 = 15;
/// The feature level from which a room can choose for how long it remembers message ids.
pub const ID_WINDOW_LEVEL: u32 = 15;
/// The feature level from which a room keeps its message ids in a packed log, forgets none early, and refuses new ones when
/// it is full.
pub const ID_LOG_LEVEL: u32 = 15;
/// The feature level from which the spare admin joins a room in the step that creates it.
pub const SPARE_ADMIN_LEVEL: u32 = 15;
/// The feature level from which the entries that ordinary users cause in the audit log have a limit of their own.
pub const AUDIT_MEMBERS_LEVEL: u32 = 15;
/// The feature level from which the end of a key is refused if any user still has that key, whatever name the end states.
pub const KEY_HOLDERS_LEVEL: u32 = 15;
/// The feature level from which a run is one record, ids and headers can be keyed hashes, and readers get ids.
pub const ENVELOPES_LEVEL: u32 = 15;
/// The feature level from which a room that hides its history serves a new member no earlier changes of its state.
pub const WATCH_FLOORS_LEVEL: u32 = 15;
