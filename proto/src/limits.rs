//! The limits of the system, with assertions about their relations.

use std::time::Duration;

/// Maximum size of a message body.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of bytes that encryption adds to a message body, including the headers and the id in its envelope. They
/// do not count towards the limit of the body.
pub const SEAL_BYTES_MAX: usize = 24 << 10;
/// Maximum number of messages in a run. The signature is then a small part of the work.
pub const RUN_MESSAGES_MAX: usize = 64;
/// Maximum size of the record of a run. A node hashes all of it to deliver one of its messages alone.
pub const RUN_BYTES_MAX: usize = 256 << 10;
/// Maximum size of the head in the record of a run. Each message gets a copy of it when the record is split.
pub const RUN_HEAD_BYTES_MAX: usize = 2 << 10;
/// Number of characters of a failure's reason that are kept.
pub const REASON_CHARS_MAX: usize = 200;
/// Maximum length of an encrypted reason, in characters. It holds [`REASON_CHARS_MAX`] characters of four bytes each.
pub const SEALED_REASON_CHARS_MAX: usize = 1_200;
/// Size of each part of an uploaded file before encryption; the last part may be shorter.
pub const FILE_PART_BYTES: usize = 256 << 10;
/// Time after the last part or renewal of an unfinished upload at which the nodes delete its parts.
pub const UPLOAD_IDLE_MAX: Duration = Duration::from_secs(120);
/// The same time for an upload of `backup extract`, which can be continued after an interruption.
pub const RESUMABLE_UPLOAD_IDLE_MAX: Duration = Duration::from_secs(2 * 24 * 3600);
/// Size of the largest file that a handler gets as a job's body by default. It is also the largest webhook.
pub const CONTENT_BYTES_DEFAULT: u64 = 25 << 20;
/// Default timeout of a request to a service. It outlasts the election of a new leader.
pub const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum total size of the names and values of a message's headers.
pub const HEADERS_BYTES_MAX: usize = 16 << 10;
/// Maximum number of headers per message.
pub const HEADERS_MAX: usize = 64;
/// Maximum length of a header's name, in bytes.
pub const HEADER_NAME_BYTES_MAX: usize = 128;
/// Maximum length of a header's value, in bytes.
pub const HEADER_VALUE_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a publish request.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum number of messages per publish request.
pub const BATCH_MESSAGES_MAX: usize = 256;
/// Size at which the SDK stops adding messages to a publish request.
pub const REQUEST_BYTES_TARGET: usize = 256 << 10;
/// Maximum number of messages in a Raft log entry. Large entries pay off: on each node, the overhead of one entry
/// equals the cost of about forty messages.
pub const ENTRY_MESSAGES_MAX: usize = 1_024;
/// Size at which a node stops adding messages to a Raft log entry.
pub const ENTRY_BYTES_TARGET: usize = 1 << 20;
/// Maximum number of commands in a Raft log entry.
pub const COMMANDS_PER_ENTRY_MAX: usize = 256;
/// Maximum size of a gRPC message.
pub const DECODE_BYTES_MAX: usize = BATCH_BYTES_MAX + (64 << 10);
/// Maximum size of a frame between nodes. One frame may carry several log entries.
pub const PEER_FRAME_BYTES_MAX: usize = 16 << 20;
/// Maximum length of a subject or filter, in bytes.
pub const SUBJECT_BYTES_MAX: usize = 255;
/// Maximum number of dot-separated tokens in a subject or filter.
pub const SUBJECT_TOKENS_MAX: usize = 16;
/// Maximum length of a handle (a user name), in bytes.
pub const HANDLE_BYTES_MAX: usize = 64;
/// Maximum number of members per room.
pub const ROOM_MEMBERS_MAX: u32 = 10_000;
/// Maximum number of filters on which one user or role has grants.
pub const GRANTS_PER_PRINCIPAL_MAX: usize = 256;
/// Maximum number of rooms per cluster.
pub const ROOMS_MAX: u64 = 1_000_000;
/// Maximum number of active devices per user.
pub const DEVICES_MAX: usize = 100;
/// Maximum number of retired and revoked devices per user. The user's device list keeps naming all of them.
pub const ENDED_DEVICES_MAX: usize = 4_096;
/// Maximum size of a signed roster event, including its proof.
pub const ROSTER_ENTRY_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a signed device bundle. The proof of every roster event includes one.
pub const DEVICE_BUNDLE_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a signed device list.
pub const DEVICE_LIST_BYTES_MAX: usize = 256 << 10;
/// Maximum number of unclaimed one-time keys per device.
pub const ONE_TIME_KEYS_MAX: u32 = 100;
/// Maximum number of one-time keys that one user may claim from a device. Until the device uploads new keys, that user
/// then gets the device's fallback key.
pub const ONE_TIME_KEYS_PER_TAKER_MAX: u32 = 20;
/// Maximum number of rooms whose epoch (key generation) one command increases.
pub const EPOCH_BUMPS_MAX: usize = 256;
/// Maximum number of devices in one request that claims keys or sends letters.
pub const DEVICES_PER_REQUEST_MAX: usize = 250;
/// Maximum size of a letter from one device to another.
pub const MAIL_BYTES_MAX: usize = 64 << 10;
/// Maximum number of new keyrings that a user's devices may store in one room in a day. A writing device needs a new
/// keyring after each change of the room's members or their devices. Messages, repeating schedules and keys each have
/// this limit.
pub const KEYRINGS_PER_DAY_MAX: u32 = 10_000;
/// Maximum number of wraps (a keyring's secret, encrypted for one device) in one request.
pub const WRAPS_PER_REQUEST_MAX: usize = 1_000;
/// Maximum size of a wrap.
pub const WRAP_BYTES_MAX: usize = 512;
/// Maximum size of a signed keyring, and of a ticket (a session key, encrypted under a keyring).
pub const KEYRING_BYTES_MAX: usize = 1 << 10;
/// Time for which a device still gets letters in rooms with keyrings after it has switched to a client that reads
/// keyrings.
pub const LETTERS_GRACE: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum number of consumers per user and room.
pub const CONSUMERS_PER_USER_MAX: usize = 64;
/// Maximum number of a consumer's messages that are delivered but not yet acknowledged.
pub const UNACKED_MAX: u32 = 1_024;
/// Maximum number of waiting messages that a consumer keeps in its main row, which every fetch and settlement rewrites.
/// Further ones go to overflow rows.
pub const WAITING_MAX: u32 = 1_024;
/// Maximum number of a consumer's messages that wait for a retry or for their ordering key. At this limit, the consumer
/// delivers no new messages.
pub const QUEUED_MAX: u32 = 1_000_000;
/// Shortest time that a consumer may give its workers to acknowledge a message.
pub const ACK_WAIT_MS_MIN: u64 = 1_000;
/// Longest time that a consumer may give its workers to acknowledge a message.
pub const ACK_WAIT_MS_MAX: u64 = 12 * 3_600_000;
/// Longest delay before a failed message is delivered again.
pub const RETRY_MS_MAX: u64 = 3_600_000;
/// Longest delay that a handler may ask for before its job is retried.
pub const DELAY_MS_MAX: u64 = 7 * 24 * 3_600_000;
/// Maximum number of deliveries per period in a consumer's rate limit.
pub const RATE_COUNT_MAX: u32 = 1_000_000;
/// Time for which workers and checks report that retention has deleted unfinished jobs.
pub const MISSED_REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);
/// Highest value for the number of deliveries after which a consumer makes a message a dead letter.
pub const DELIVERIES_MAX: u32 = 1_000;
/// Maximum number of dead letters in one page of a listing.
pub const DEAD_MAX: u32 = 1_024;
/// Maximum number of dead letters per consumer. At this limit, a message that fails too often is retried every hour
/// instead.
pub const DEAD_LETTERS_MAX: u32 = 100_000;
/// Maximum number of users with whom a consumer is shared.
pub const SHARED_WITH_MAX: usize = 32;
/// Maximum number of consumers over filters per user.
pub const FILTERS_PER_USER_MAX: usize = 64;
/// Maximum number of consumers over filters per cluster. Each new room is matched against all of them.
pub const FILTERS_MAX: usize = 1_000;
/// Longest time that a fetch waits for a message.
pub const FETCH_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of letters in a device's mailbox.
pub const MAILBOX_LETTERS_MAX: u32 = 10_000;
/// Maximum total size of the letters in a device's mailbox.
pub const MAILBOX_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of keys in a user's key backup.
pub const BACKUP_KEYS_MAX: u32 = 100_000;
/// Maximum size of one encrypted key in a key backup.
pub const BACKUP_KEY_BYTES_MAX: usize = 1 << 10;
/// Maximum number of subscriptions per node.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;
/// Maximum size of a subscriber's queue of live messages. If the queue overflows, the subscription reads from disk
/// until it has caught up.
pub const SUBSCRIBER_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the queue of ephemeral messages for another node. If the queue overflows, the oldest messages are
/// dropped.
pub const EPHEMERAL_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of ephemeral rooms with subscribers on one node.
pub const EPHEMERAL_ROOMS_PER_NODE_MAX: usize = 100_000;
/// Duration of a node's lease on a shard's ephemeral rooms. The node serves those rooms only for this long after the
/// leader last confirmed that the node is up to date. The value is long enough to outlast an election, and equals the
/// time that a caller waits for a leader.
pub const LEASE: Duration = Duration::from_secs(2);
/// Maximum number of unacknowledged messages per producer. The cluster remembers its answers to at least this many of
/// the producer's latest messages.
pub const PRODUCER_WINDOW: u64 = 1_024;
/// Maximum number of live producers per user and room. Each run of a publishing program uses one, which counts for a
/// minute after a clean exit: that allows about 160 runs a second.
pub const PRODUCERS_PER_USER_MAX: u32 = 10_000;
/// Time for which the cluster remembers a producer after its last use, unless the producer requests less. A producer
/// must also send its first request within this time of its creation.
pub const PRODUCER_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Minimum lifetime that a producer may request. A producer that requests its own lifetime must also send its first
/// request within this time of its creation.
pub const PRODUCER_OPENING: Duration = Duration::from_secs(60);
/// Maximum length of a message id, in bytes.
pub const MESSAGE_ID_BYTES_MAX: usize = 1_024;
/// Maximum length of the id that a reader gets, which may end in the number of a batch's line.
pub const SHOWN_ID_BYTES_MAX: usize = MESSAGE_ID_BYTES_MAX + 16;
/// Time for which a room remembers a message id, unless it has chosen a shorter id window.
pub const MESSAGE_ID_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Shortest id window that a room can choose. It outlasts the default timeout of a call and the default ack wait of a
/// job, so that their retries are still recognised.
pub const MESSAGE_ID_LIFETIME_MIN: Duration = Duration::from_secs(120);
/// Maximum number of message ids that a room remembers. A full room refuses new ids until old ones expire.
pub const ROOM_IDS_MAX: u64 = 25_000_000;
/// Reserved message number with which a client asks for the state of a producer. The request stores nothing, and the
/// answer is `OUT_OF_ORDER` with the next expected number, or `UNKNOWN_PRODUCER`.
pub const PRODUCER_QUESTION: u64 = 1 << 62;
/// Maximum number of entries in the audit log. The oldest entries are deleted first. The removals of rooms by ordinary
/// users are counted separately, with the same limit.
pub const AUDIT_ENTRIES_MAX: u64 = 100_000;
/// Time for which the signed roster of a removed room is kept, so that members who were away can verify the removal.
pub const REMOVED_ROOM_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Time for which the cluster remembers its answer to a request that changes state, so that a retry gets the same
/// answer.
pub const REQUEST_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of one entry of the access log, in bytes. It has room for about 14,000 kept rooms.
pub const ACCESS_ENTRY_BYTES_MAX: usize = 256 << 10;
/// Size at which a page of the access log ends, in bytes.
pub const ACCESS_PAGE_BYTES: usize = 1 << 20;
/// Maximum total size of the entries of the access log that one user seals without the admin role, in bytes. Every
/// device reads them.
pub const ACCESS_OWN_BYTES_MAX: usize = 256 << 10;
/// Maximum number of certificates in the chain from a user key to the root of trust.
pub const CERTIFICATE_LINKS_MAX: usize = 8;
/// Maximum number of certificates per user key. A new certificate replaces those whose rights it includes.
pub const CERTIFICATE_PATHS_MAX: usize = 64;
/// Maximum number of subject filters in one certificate.
pub const CERTIFICATE_FILTERS_MAX: usize = 64;
/// Longest time for which an invitation is valid.
pub const INVITATION_LIFETIME_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum number of rooms in one invitation.
pub const INVITATION_ROOMS_MAX: usize = 64;
/// Number of changes to a room's members and settings after which an invitation to that room can no longer be used.
pub const INVITATION_EVENTS_MAX: u64 = 10_000;
/// Maximum number of open invitations per room that receive the room's keys before they are accepted.
pub const INVITEES_MAX: usize = 256;
/// Maximum number of subject filters that are exempt from the policy against plaintext rooms.
pub const PLAINTEXT_EXCEPTIONS_MAX: usize = 64;
/// Maximum number of subject filters that have a quota for the size of their rooms.
pub const ROOM_QUOTAS_MAX: usize = 256;
/// Maximum total size of the publishes that a node has in flight.
pub const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;
/// Maximum total size of the other commands that a node has in flight, such as changes to users, rooms, members and
/// nodes.
pub const COMMAND_BYTES_IN_FLIGHT_MAX: usize = 32 << 20;
/// Number of log entries that a node keeps in flight per shard on a local network; further messages are collected into
/// the next batch. Above a round trip of 5 ms, the number grows by one for every 2 ms.
pub const BATCHES_IN_FLIGHT: usize = 2;
/// Default for the maximum number of connections per user and node.
pub const CONNECTIONS_PER_USER_MAX: usize = 64;
/// Maximum number of concurrent HTTP/2 streams per connection. Each call and each subscription takes one.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
/// Maximum number of subscriptions and publish streams per connection. The remaining HTTP/2 streams are left for calls.
pub const LONG_STREAMS_PER_CONNECTION_MAX: usize = 960;
/// Maximum number of requests per connection that a node reads at the same time; further requests wait. The SDK never
/// has more outstanding.
pub const REQUESTS_PER_CONNECTION_MAX: usize = 64;
/// Maximum size of a page of results. Even with one more item, a page fits into the 4 MiB that gRPC clients accept by
/// default.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of client connections per node.
pub const CONNECTIONS_MAX: usize = 2_000;
/// Longest lifetime of a sign-in token.
pub const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(15 * 60);
/// Time within which a sign-in challenge must be answered.
pub const CHALLENGE_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum number of unanswered sign-in challenges per node.
pub const CHALLENGES_MAX: usize = 10_000;
/// Maximum number of items per page of a list.
pub const PAGE_MAX: u32 = 1_000;
/// Number of items per page if the request gives no page size.
pub const PAGE_DEFAULT: u32 = 100;
/// Size at which a segment file is completed and a new one is started.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// Maximum number of erased messages per shard whose bytes are not wiped yet. A further erase is refused until the wipe
/// is done.
pub const ERASING_MAX: u32 = 1_000;
/// Time for which a work queue keeps the jobs of a consumer that was removed.
pub const JOBS_KEPT_FOR_SUCCESSOR: Duration = Duration::from_secs(60 * 60);
/// Longest time between a deletion and the beginning of the wipe that removes its bytes from the nodes' files.
pub const WIPE_DELAY_MAX: Duration = Duration::from_secs(30 * 60);
/// Maximum length of the name of a key, a lock or a schedule, in bytes.
pub const STATE_NAME_BYTES_MAX: usize = 255;
/// Maximum size of a key's value, of a lock's value and of a scheduled message's body, before encryption.
pub const STATE_VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of keys, locks and schedules in a room.
pub const ROOM_STATE_ENTRIES_MAX: u64 = 200_000;
/// Maximum size of a room's keys, locks and schedules, with their names and signatures.
pub const ROOM_STATE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of keys, locks and schedules in all rooms of a shard.
pub const SHARD_STATE_ENTRIES_MAX: u64 = 500_000;
/// Maximum size of the keys, locks and schedules in all rooms of a shard.
pub const SHARD_STATE_BYTES_MAX: u64 = 256 << 20;
/// Time for which a room keeps the changes of its state. A watcher that is further behind starts again with a snapshot.
pub const STATE_HISTORY_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// Maximum size of the changes that a room keeps for watchers.
pub const ROOM_STATE_HISTORY_BYTES_MAX: u64 = 16 << 20;
/// Total size of a shard's stored state changes above which each write trims its room's changes to 256 KiB.
pub const SHARD_STATE_HISTORY_BYTES_MAX: u64 = 64 << 20;
/// Minimum time for which a retried write of a key, a lock or a schedule gets the same answer as its first attempt.
pub const STATE_WRITER_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// Maximum number of writers of keys, locks and schedules that a room remembers in order to recognise retries. Each
/// concurrent write of a program counts as one writer.
pub const ROOM_STATE_WRITERS_MAX: u64 = 200_000;
/// Shortest time to live of a lock.
pub const LOCK_TTL_MIN: Duration = Duration::from_secs(10);
/// Longest time to live of a lock. No lock is granted for this long after a restore.
pub const LOCK_TTL_MAX: Duration = Duration::from_secs(300);
/// Shortest period of a schedule.
pub const SCHEDULE_PERIOD_MIN: Duration = Duration::from_secs(1);
/// If the clocks are set back by more than this time, repeating schedules move their next firing back too. After a
/// smaller step, they keep their planned time.
pub const SCHEDULE_REWIND_MIN: Duration = Duration::from_secs(3 * 60);
/// Default number of shards in a new cluster.
pub const SHARDS_DEFAULT: u32 = 8;
/// Maximum number of shards per cluster.
pub const SHARDS_MAX: u32 = 64;
/// Maximum number of nodes per cluster. Every node votes in every Raft group.
pub const NODES_MAX: usize = 5;
/// Maximum number of unused spare identities per node. Spares are part of the node registry, which the nodes exchange
/// every second.
pub const SPARES_MAX: usize = 16;
/// Maximum amount by which log time may be ahead of the median of the voters' clocks.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);
/// Time after which a request fails if its Raft group has no quorum. Four round trips between the nodes are added to
/// it.
pub const PROPOSE_PATIENCE: Duration = Duration::from_secs(2);

const _: () = {
    assert!(BODY_BYTES_MAX + SEAL_BYTES_MAX + HEADERS_BYTES_MAX < BATCH_BYTES_MAX);
    assert!(REQUEST_BYTES_TARGET <= ENTRY_BYTES_TARGET && ENTRY_BYTES_TARGET <= BATCH_BYTES_MAX);
    assert!(BATCH_MESSAGES_MAX <= ENTRY_MESSAGES_MAX);
    assert!(BATCH_BYTES_MAX < DECODE_BYTES_MAX);
    assert!(DECODE_BYTES_MAX + ENTRY_BYTES_TARGET < PEER_FRAME_BYTES_MAX);
    assert!(SUBSCRIBER_QUEUE_BYTES_MAX >= 2 * (BODY_BYTES_MAX + SEAL_BYTES_MAX + HEADERS_BYTES_MAX));
    assert!(EPHEMERAL_QUEUE_BYTES_MAX >= 2 * (BODY_BYTES_MAX + SEAL_BYTES_MAX + HEADERS_BYTES_MAX));
    assert!(BATCH_MESSAGES_MAX as u64 <= PRODUCER_WINDOW);
    assert!(PAGE_DEFAULT <= PAGE_MAX);
    assert!(PAGE_BYTES_MAX + BODY_BYTES_MAX + SEAL_BYTES_MAX + HEADERS_BYTES_MAX < 4 << 20);
    assert!(LONG_STREAMS_PER_CONNECTION_MAX < STREAMS_PER_CONNECTION_MAX as usize);
    assert!(DEVICE_BUNDLE_BYTES_MAX < ROSTER_ENTRY_BYTES_MAX);
    assert!(32 * DEVICES_MAX + 20 * ENDED_DEVICES_MAX < DEVICE_LIST_BYTES_MAX);
};
