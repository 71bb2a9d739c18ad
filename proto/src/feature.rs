//! The feature levels, in ascending order.
//!
//! An older node would refuse or misread a newer command in its log. A feature therefore stays off until the cluster
//! has its level, which the cluster reaches once every node knows it. A released level never changes.
//! `client/go/internal/feature` has the levels that the Go SDK needs, and a test that compares them with these.

/// The level of a new cluster, whatever version its nodes have, and of a node that reports none.
pub const FIRST_LEVEL: u32 = 1;

/// The level of consumers.
pub const CONSUMERS_LEVEL: u32 = 2;

/// The level of encrypted ephemeral rooms, and of rooms that share their history.
pub const ROOM_POLICIES_LEVEL: u32 = 3;

/// The level from which entries state the limit of producers per user.
pub const PRODUCER_LIMITS_LEVEL: u32 = 4;

/// The level of the right to back up.
pub const BACKUP_RIGHT_LEVEL: u32 = 5;
/// The level from which consumers can be moved and changed in part, and messages that wait for redelivery do not count
/// as handed out.
pub const CONSUMER_CHANGES_LEVEL: u32 = 5;
/// The level from which nodes decide on sign-ins for each other.
pub const FORWARDED_SIGN_INS_LEVEL: u32 = 5;
/// The level from which entries state how long a producer is remembered.
pub const PRODUCER_EXPIRY_LEVEL: u32 = 5;
/// The level from which a user's key can be replaced.
pub const REKEY_LEVEL: u32 = 5;
/// The level from which rooms can be removed and purged.
pub const REMOVALS_LEVEL: u32 = 5;
/// The level from which an open segment can be cut before it is full.
pub const SEGMENT_CUTS_LEVEL: u32 = 5;
/// The level from which ticks can state that log time is in doubt.
pub const TIME_DOUBT_LEVEL: u32 = 5;

/// The level of consumers that keep messages in order by a key.
pub const ORDERING_KEYS_LEVEL: u32 = 6;
/// The level of messages with a time to live.
pub const TTL_LEVEL: u32 = 6;
/// The level of rooms that keep messages until they are acknowledged.
pub const UNTIL_ACKED_LEVEL: u32 = 6;

/// The level of fetches with an id.
pub const FETCH_IDS_LEVEL: u32 = 7;

/// The level of keyrings, and of a size limit that does not count a message's seal. It is the first level that shards
/// record too, because it changes the effect of commands that older nodes know.
pub const KEYRINGS_LEVEL: u32 = 8;

/// The level of message ids.
pub const IDS_LEVEL: u32 = 9;
/// The level from which the addresses of a node can be changed.
pub const NODE_MOVES_LEVEL: u32 = 9;
/// The level from which groups record their restores.
pub const RESTORES_LEVEL: u32 = 9;
/// The level from which segments are rewritten, deleted bytes are wiped, and messages can be erased.
pub const WIPES_LEVEL: u32 = 9;
/// The level of consumers over filters, shared consumers, and dead letters in rows of their own.
pub const WORK_QUEUES_LEVEL: u32 = 9;

/// The level of guests, who write to an encrypted room with a publish grant.
pub const GUESTS_LEVEL: u32 = 10;

/// The level of invitations.
pub const INVITATIONS_LEVEL: u32 = 11;
/// The level of the cluster's policy.
pub const POLICY_LEVEL: u32 = 11;
/// The level of signed rooms.
pub const SIGNED_ROOMS_LEVEL: u32 = 11;

/// The level of keys, locks and schedules.
pub const STATE_LEVEL: u32 = 12;

/// The level from which the cluster records the time of its last backup.
pub const BACKUP_TIMES_LEVEL: u32 = 13;
/// The level of ids for batches and schedules, and of the digests, aliases and lookups of ids.
pub const BATCH_IDS_LEVEL: u32 = 13;
/// The level of the root and its certificates.
pub const CERTIFICATES_LEVEL: u32 = 13;
/// The level from which keyrings are wrapped for open invitations.
pub const INVITEES_LEVEL: u32 = 13;
/// The level from which no job holds up the others, consumers have rates, and a work queue keeps the jobs that a
/// consumer skips without the right to purge.
pub const JOBS_LEVEL: u32 = 13;
/// The level from which a message is refused if its letters were sent before a member joined.
pub const LETTER_ROSTERS_LEVEL: u32 = 13;
/// The level from which a node can replace the key with which it countersigns tokens.
pub const NODE_KEYS_LEVEL: u32 = 13;
/// The level from which the held locks of a removed room are paused in the next room with its subject.
pub const ORPHANED_LOCKS_LEVEL: u32 = 13;
/// The level of quotas, and of purges by the admins of the cluster.
pub const QUOTAS_LEVEL: u32 = 13;
/// The level from which a reply to a message that a restore has lost is refused.
pub const REPLIES_LEVEL: u32 = 13;
/// The level from which repeating schedules follow clocks that are set back.
pub const REWINDS_LEVEL: u32 = 13;
/// The level of spares, and of the first admin from a node bundle.
pub const SPARES_LEVEL: u32 = 13;
/// The level from which schedules resume by themselves, consumers can be handed over, rooms without a working admin can
/// be removed, and the audit log records removals of rooms.
pub const SUCCESSION_LEVEL: u32 = 13;
/// The level from which the wipes of all nodes cover the values of keys, locks and schedules.
pub const VALUE_WIPES_LEVEL: u32 = 13;

/// The level from which a delivery keeps its ack wait when the consumer's is lowered.
pub const KEPT_ACK_WAITS_LEVEL: u32 = 14;

/// The newest feature level that this version knows.
pub const FEATURE_LEVEL: u32 = 14;
