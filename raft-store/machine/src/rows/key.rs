//! The table of all rows: their keys, their values, and the groups that have them. Ordinals are durable: a
//! number is never reused for another kind.
//!
//! | ordinal | key | value | group |
//! |---|---|---|---|
//! | 1 | Group | `GroupRow`: log time, room count, open segment | every |
//! | 2 | Cluster | `ClusterRow` | meta |
//! | 3 | Node: node id | `NodeRow` | meta |
//! | 4 | User: handle | `UserRow` | meta |
//! | 5 | Directory: room id | `DirectoryRow` | meta |
//! | 6 | Subject: subject | `SubjectRow`: the room | meta |
//! | 7 | Request: request id | `RequestRow`: the remembered answer | every |
//! | 8 | RequestExpiry: time, request id | empty | every |
//! | 9 | PendingRoom: room id | empty: in the directory, not yet active | meta |
//! | 10 | Access: principal | `AccessRow`: the access that meta granted; none until it is first changed | meta |
//! | 11 | PendingAccess: principal | empty: some shard has not been told yet | meta |
//! | 12 | Audit: sequence | `AuditRow`: an admin's command | meta |
//! | 13 | Invitation: handle | `StoredInvitation` | meta |
//! | 14 | Quotas | `Quotas`; none until one is set | meta |
//! | 15 | RoomCount: handle | `RoomCountRow`: the rooms that the user has created | meta |
//! | 16 | Room: room id | `RoomRow` | shard |
//! | 17 | Member: room id, handle | `MemberRow` | shard |
//! | 18 | Roster: room id, height | `RosterRow` | shard |
//! | 19 | Producer: room id, producer id | `ProducerRow` | shard |
//! | 20 | ProducerCount: room id, handle | `ProducerCountRow` | shard |
//! | 21 | ProducerExpiry: time, room id, producer id | empty: one per producer, at its expiry or before | shard |
//! | 22 | DeviceList: handle | `DeviceListRow` | shard |
//! | 23 | Device: handle, 0, device id | `DeviceRow` | shard |
//! | 24 | Segment: segment id | `SegmentRow`: a complete segment that has not been dropped | shard |
//! | 25 | Answers: room id, producer id, page | `AnswersRow`: 64 numbers each; page 0 holds the oldest | shard |
//! | 26 | Span: room id, first sequence | `SpanRow`: a part of a timeline between the oldest and the newest | shard |
//! | 27 | RetentionDue: time, room id | empty: at most one per room, no later than an entry expires | shard |
//! | 28 | AccessCopy: principal | `AccessRow`: the access that the shard was told of | shard |
//! | 29 | KeyPool: handle, 0, device id | `KeyPoolRow` | shard |
//! | 30 | OneTimeKey: handle, 0, device id, key id | `Signed`: not claimed yet | shard |
//! | 31 | Mailbox: handle, 0, device id | `MailboxRow` | shard |
//! | 32 | Letter: handle, 0, device id, sequence | `Mail`: not taken out by the device yet | shard |
//! | 33 | KeyBackup: handle | `KeyBackupRow` | shard |
//! | 34 | BackedUpKey: handle, 0, version, session id | `BackedUpKey`: of the current version, or not deleted yet | shard |
//! | 35 | EpochBump: room id, epoch | `EpochBump`: an epoch that began without a roster event | shard |
//! | 36 | Revocation: handle | `RevocationRow`: some room has not followed it yet | shard |
//! | 37 | Consumer: room id, handle, 0, name | `ConsumerRow` | shard |
//! | 38 | PendingRemoval: room id | `LocksOrphaned` or empty: removed, and the directory may still have it | shard |
//! | 39 | Keyring: room id, keyring id | `KeyringRow` | shard |
//! | 40 | Wrap: room id, keyring id, reading device, giving device | `WrapRow` | shard |
//! | 41 | Ticket: room id, keyring id, session id | `TicketRow` | shard |
//! | 42 | Writer: room id, handle | `WriterRow` | shard |
//! | 43 | KeyringDue: time, room id, keyring id | empty: one per keyring, at its next check | shard |
//! | 44 | TicketDue: time, room id, keyring id, session id | empty: at the next check of a ticket, which may be gone | shard |
//! | 45 | MessageId: room id, hash | `MessageIdRow` | shard |
//! | 46 | IdPage: room id, page | `IdPageRow` | shard |
//! | 47 | RoomIds: room id | `RoomIdsRow`: of a room that has `MessageId` rows; may outlive the room | shard |
//! | 48 | IdsDue: time, room id | empty: one per `RoomIds`, no later than its oldest page is due | shard |
//! | 49 | SetAside: room id, handle, 0, name, 0, shelf, sequence | `DeadRow`: a dead letter, its retry, or a reason | shard |
//! | 50 | Filter: handle, 0, name, 0, filter | `FilterRow`: a consumer over a filter | shard |
//! | 51 | Sweep: handle, 0, name, 0, filter | `SweepRow`: a change that has not reached all rooms | shard |
//! | 52 | WorkDue: handle, 0, name, 0, time, room id | empty: the room has work for the consumer from then on | shard |
//! | 53 | LeftOut: room id, handle, 0, name | empty: the consumer was removed from a room that its filter selects | shard |
//! | 54 | Erasing: room id, sequence | `ErasingRow`: an erased message that waits for its wipe | shard |
//! | 55 | Overflow: room id, handle, 0, name, 0, table, key or time, page | `OverflowPageRow`, or empty in its two indexes | shard |
//! | 56 | File: room id, upload id | `FileRow` | shard |
//! | 57 | FileMessage: room id, sequence | `FileMessageRow`: the file that the message names | shard |
//! | 58 | FileDue: time, room id, upload id | empty: the next check of an incomplete or dropped file | shard |
//! | 59 | Invitee: room id, handle | `RoomInvitationProof` | shard |
//! | 60 | SkipPage: room id, page | `SkipPageRow`: entries that consumers skip | shard |
//! | 61 | Expiring: time, room id, page | `ExpiringRow`: messages that consumers will skip once they expire | shard |
//! | 62 | EndedDevice: room id, device id | empty: the room's roster has ended the device | shard |
//! | 63 | ForwardPosition: room id, handle, 0, name | `UInt64Value`: the first unacknowledged sequence of a forward's removed consumer | shard |
//! | 70 | RoomState: room id | `RoomStateRow` | shard |
//! | 71 | Entry: room id, kind, name | `StateEntry`: a key, a lock or a schedule | shard |
//! | 72 | Change: room id, revision | `ChangesRow`: changes that are kept for watchers | shard |
//! | 73 | StateWriter: room id, writer | `StateWriterRow` | shard |
//! | 74 | StateDue: clock, time, room id, kind, name | empty: a deadline of state; see `state/due.rs` | shard |
//! | 75 | LockPauses: subject | `LockPausesRow`: the locks that were held in its removed rooms | shard |
//! | 76 | Fired: room id, name | `FiredRow`: the occurrences that a repeating schedule has fired | shard |
//! | 77 | SkippedRevisions: their end | `SkippedRevisionsRow`: the revisions that an outage has left out | shard |
//! | 80 | IdLog: room id | `IdLogRow`: of a room that has ids; may outlive the room | shard |
//! | 81 | IdLogDue: time, room id | empty: one per `IdLog`, no later than its oldest chunk is due | shard |
//! | 82 | IdChunk: room id, chunk | `IdChunkRow` | shard |
//! | 83 | IdIndex: room id, depth and first position | `IdIndexRow` | shard |
//! | 128 | Root | `ClusterRoot`: the root of the certificates, if the cluster had one before its access log | meta |
//! | 129 | Certificates: fingerprints of key and root | `CertificatesRow` | meta |
//! | 130 | OlderClients: handle | `OlderClientsRow` | meta |
//! | 131 | KeyEnd: fingerprint of the root, key id | `KeyEndProof`: the key's newest end | meta |
//! | 132 | AccessHead | `AccessHead`; none until the access log has begun | meta |
//! | 133 | AccessRecord: height | `AccessRecordRow` | meta |
//! | 134 | LoggedRoot | `LoggedRoot` | meta |
//! | 135 | LoggedUser: handle | `LoggedUser` | meta |
//! | 136 | LoggedKey: key id | `LoggedKey` | meta |
//! | 137 | LoggedInvitation: handle | `LoggedInvitation`: an open one | meta |
//! | 138 | UnsealedEnd: key id | empty: an opening has ended the key or device without an entry in the log | meta |
//! | 139 | ReducedKey: key id | empty: the key has lost a right that a certificate may state | meta |
//! | 140 | Addresses: handle | `AddressesRow` | meta |
//!
//! Numbers are big-endian, so byte order is numeric order. A name stands last in its key, or before a zero
//! byte, which no name contains.

use unibus_proto::id::{DeviceId, NodeId, ProducerId, RequestId, RoomId};

/// The key of a row; see the table in the [module documentation](self).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    /// The Raft group's own state: log time, counters, and the open segment.
    Group,
    /// The cluster's id, number of shards, feature level and policy.
    Cluster,
    /// A node in the registry, by its id.
    Node(NodeId),
    /// A user by handle.
    User(&'a str),
    /// A room's entry in the cluster-wide directory of rooms, by room id.
    Directory(RoomId),
    /// Maps a subject to the id of its room.
    Subject(&'a str),
    /// The remembered answer to a request.
    Request(RequestId),
    /// The time at which the remembered answer to a request is deleted.
    RequestExpiry(u64, RequestId),
    /// Marks a room that is reserved in the cluster's directory, but whose creation its shard has not confirmed yet.
    PendingRoom(RoomId),
    /// The grants, status and role of a user or a cluster role. This is the original, in the cluster's metadata group.
    Access(&'a str),
    /// Marks a user or cluster role whose changed access rights have not been copied to every shard yet.
    PendingAccess(&'a str),
    /// An entry of the audit log.
    Audit(u64),
    /// The invitation to become the user with this handle.
    Invitation(&'a str),
    /// The cluster's quotas.
    Quotas,
    /// The number of rooms that a user has created.
    RoomCount(&'a str),
    /// A room's main row in its shard, by room id.
    Room(RoomId),
    /// A member of a room.
    Member(RoomId, &'a str),
    /// A signed change of a room's members or settings, by its index in the room's history of such changes.
    Roster(RoomId, u64),
    /// A producer of a room.
    Producer(RoomId, ProducerId),
    /// The number of live producers of a user in a room.
    ProducerCount(RoomId, &'a str),
    /// The time of a producer's next expiry check. The check deletes the producer, or schedules a later check if it was
    /// used in the meantime.
    ProducerExpiry(u64, RoomId, ProducerId),
    /// A user's key and newest device list.
    DeviceList(&'a str),
    /// The signed public keys (the *bundle*) of an active device.
    Device(&'a str, DeviceId),
    /// A complete segment file that has not been dropped, by the number of its last segment.
    Segment(u64),
    /// A page of a producer's publish results, which are remembered in order to answer retries.
    Answers(RoomId, ProducerId, u64),
    /// A span (consecutive entries of a room in one segment, as retention counts them), by its first sequence.
    Span(RoomId, u64),
    /// The time of the next retention check of a room.
    RetentionDue(u64, RoomId),
    /// A shard's copy of the grants, status and role of a user or cluster role.
    AccessCopy(&'a str),
    /// A device's pool of one-time keys.
    KeyPool(&'a str, DeviceId),
    /// An unclaimed one-time key, by its user, device and key id.
    OneTimeKey(&'a str, DeviceId, u64),
    /// A device's mailbox.
    Mailbox(&'a str, DeviceId),
    /// An encrypted message with a session key (a letter) in a device's mailbox, by user, device and sequence.
    Letter(&'a str, DeviceId, u64),
    /// The backup of a user's room keys.
    KeyBackup(&'a str),
    /// A key in a backup, by the backup's version and the key's session.
    BackedUpKey(&'a str, u64, [u8; 32]),
    /// Records that a room switched to a new generation of encryption keys (an epoch) without a change of its members.
    EpochBump(RoomId, u64),
    /// A revocation of a user or of one of their devices, after which some of the user's rooms have yet to switch to
    /// new encryption keys.
    Revocation(&'a str),
    /// A consumer of a room, by its user and its name.
    Consumer(RoomId, &'a str, &'a str),
    /// Marks a removed room that may still have to be deleted from the cluster's directory of rooms.
    PendingRemoval(RoomId),
    /// A keyring of a room.
    Keyring(RoomId, [u8; 32]),
    /// A keyring's secret encrypted for one device, by room, keyring id, receiving device and sending device.
    Wrap(RoomId, [u8; 32], DeviceId, DeviceId),
    /// A session key encrypted under a keyring, by room, keyring id and session id.
    Ticket(RoomId, [u8; 32], [u8; 32]),
    /// The keyrings with which a user's devices encrypt their messages in a room.
    Writer(RoomId, &'a str),
    /// An open invitation to a room, by the invited handle. Writers also encrypt their keyrings for the invitation's
    /// key.
    Invitee(RoomId, &'a str),
    /// The time of the next check whether a keyring is still needed.
    KeyringDue(u64, RoomId, [u8; 32]),
    /// The time of the next check whether a stored message still needs an encrypted session key (a ticket).
    TicketDue(u64, RoomId, [u8; 32], [u8; 32]),
    /// A message id of a room, by its hash.
    MessageId(RoomId, [u8; 16]),
    /// A page of a room's message ids, in the order of their arrival.
    IdPage(RoomId, u64),
    /// The count, oldest page and next expiry check of a room's message ids.
    RoomIds(RoomId),
    /// The time of the next check for message ids to forget.
    IdsDue(u64, RoomId),
    /// A consumer's dead letter, queued retry of a dead letter, or failure reason. The fields are the room, the
    /// consumer's user and name, the list (*shelf*), and the sequence.
    SetAside(RoomId, &'a str, &'a str, u8, u64),
    /// A consumer over a filter, by its user, its name and the filter.
    Filter(&'a str, &'a str, &'a str),
    /// The progress of applying a change of a consumer over a filter to all matching rooms, by user, name and filter.
    Sweep(&'a str, &'a str, &'a str),
    /// An index row: a room has work for a consumer over a filter from this time on. The fields are the user, the
    /// consumer's name, the time and the room.
    WorkDue(&'a str, &'a str, u64, RoomId),
    /// Marks a consumer that was removed from one room, so that a matching subject filter does not create it there
    /// again.
    LeftOut(RoomId, &'a str, &'a str),
    /// An erased message whose content may still be in its segment.
    Erasing(RoomId, u64),
    /// A page of the waiting entries that do not fit into a consumer's main row, or an index row for such a page. The
    /// fields are the room, the consumer's user and name, the table, the indexed value and the page number.
    Overflow(RoomId, &'a str, &'a str, u8, u64, u64),
    /// A file with stored parts, by the id of its upload.
    File(RoomId, u64),
    /// Maps the sequence of a message to the file that it names.
    FileMessage(RoomId, u64),
    /// The time at which a file's parts are deleted, unless its upload is still active.
    FileDue(u64, RoomId, u64),
    /// A page of the bitmap that marks which entries of a room consumers skip.
    SkipPage(RoomId, u64),
    /// The expiry times of the messages in one page (a fixed range of a room's sequences). The fields are the earliest
    /// of these times, the room and the page number.
    Expiring(u64, RoomId, u64),
    /// Marks a device that a roster event of the room has ended.
    EndedDevice(RoomId, DeviceId),
    /// The position at which the consumer of a forward was removed, by room, user and name.
    ForwardPosition(RoomId, &'a str, &'a str),
    /// The counts and sizes of a room's keys, locks and schedules.
    RoomState(RoomId),
    /// A key, a lock or a schedule, by its kind and name.
    Entry(RoomId, u8, &'a str),
    /// Recent changes of a room's keys, locks and schedules, kept for watchers. The row starts at this revision.
    Change(RoomId, u64),
    /// The last write that one client made to a room's keys, locks or schedules, with its result, so that a retry gets
    /// the same result.
    StateWriter(RoomId, &'a str),
    /// A deadline for a room's state, such as the expiry of a key. The fields are the clock, the time, the room, and
    /// the kind and name of what is due.
    StateDue(u8, u64, RoomId, u8, &'a str),
    /// The locks of a subject that cannot be acquired yet, because they were held when an earlier room with that
    /// subject was removed.
    LockPauses(&'a str),
    /// The times at which a repeating schedule has already fired, by room and name.
    Fired(RoomId, &'a str),
    /// A range of revisions that the shard has not given out because of an outage, by the revision after it.
    SkippedRevisions(u64),
    /// The counts, the range of chunks and the next expiry check of a room's log of message ids.
    IdLog(RoomId),
    /// The time of the next check for chunks of message ids to delete.
    IdLogDue(u64, RoomId),
    /// Message ids of a room that arrived one after another, by the number of their chunk.
    IdChunk(RoomId, u64),
    /// A page of the index of a room's message ids. The number has the page's depth above its first position.
    IdIndex(RoomId, u64),
    /// The root of trust of the certificates, which the access log has replaced.
    Root,
    /// The certificates of a user key under one root of trust. The fields are the fingerprints of the key and the root.
    Certificates([u8; 32], [u8; 32]),
    /// The devices of a user that have signed in with an older client.
    OlderClients(&'a str),
    /// The newest end of a key. The fields are the fingerprint of the root of trust, and the key's id.
    KeyEnd([u8; 32], [u8; 16]),
    /// The height and hash of the access log.
    AccessHead,
    /// A record of the access log, by its height.
    AccessRecord(u64),
    /// The root according to the access log.
    LoggedRoot,
    /// A user according to the access log.
    LoggedUser(&'a str),
    /// A key or a device that the access log has named, by its id.
    LoggedKey([u8; 16]),
    /// An open invitation according to the access log, by the invited handle.
    LoggedInvitation(&'a str),
    /// Marks a key or a device that the opening of a restored cluster has ended without an entry in the access log.
    UnsealedEnd([u8; 16]),
    /// Marks a user key that has lost a right which its certificates may still state.
    ReducedKey([u8; 16]),
    /// The node addresses in a user's newest credential bundle.
    Addresses(&'a str),
}

/// The first byte of each kind of key.
pub mod ordinal {
    #![allow(missing_docs)]
    pub const GROUP: u8 = 1;
    pub const CLUSTER: u8 = 2;
    pub const NODE: u8 = 3;
    pub const USER: u8 = 4;
    pub const DIRECTORY: u8 = 5;
    pub const SUBJECT: u8 = 6;
    pub const REQUEST: u8 = 7;
    pub const REQUEST_EXPIRY: u8 = 8;
    pub const PENDING_ROOM: u8 = 9;
    pub const ACCESS: u8 = 10;
    pub const PENDING_ACCESS: u8 = 11;
    pub const AUDIT: u8 = 12;
    pub const INVITATION: u8 = 13;
    pub const QUOTAS: u8 = 14;
    pub const ROOM_COUNT: u8 = 15;
    pub const ROOM: u8 = 16;
    pub const MEMBER: u8 = 17;
    pub const ROSTER: u8 = 18;
    pub const PRODUCER: u8 = 19;
    pub const PRODUCER_COUNT: u8 = 20;
    pub const PRODUCER_EXPIRY: u8 = 21;
    pub const DEVICE_LIST: u8 = 22;
    pub const DEVICE: u8 = 23;
    pub const SEGMENT: u8 = 24;
    pub const ANSWERS: u8 = 25;
    pub const SPAN: u8 = 26;
    pub const RETENTION_DUE: u8 = 27;
    pub const ACCESS_COPY: u8 = 28;
    pub const KEY_POOL: u8 = 29;
    pub const ONE_TIME_KEY: u8 = 30;
    pub const MAILBOX: u8 = 31;
    pub const LETTER: u8 = 32;
    pub const KEY_BACKUP: u8 = 33;
    pub const BACKED_UP_KEY: u8 = 34;
    pub const EPOCH_BUMP: u8 = 35;
    pub const REVOCATION: u8 = 36;
    pub const CONSUMER: u8 = 37;
    pub const PENDING_REMOVAL: u8 = 38;
    pub const KEYRING: u8 = 39;
    pub const WRAP: u8 = 40;
    pub const TICKET: u8 = 41;
    pub const WRITER: u8 = 42;
    pub const KEYRING_DUE: u8 = 43;
    pub const TICKET_DUE: u8 = 44;
    pub const MESSAGE_ID: u8 = 45;
    pub const ID_PAGE: u8 = 46;
    pub const ROOM_IDS: u8 = 47;
    pub const IDS_DUE: u8 = 48;
    pub const SET_ASIDE: u8 = 49;
    pub const FILTER: u8 = 50;
    pub const SWEEP: u8 = 51;
    pub const WORK_DUE: u8 = 52;
    pub const LEFT_OUT: u8 = 53;
    pub const ERASING: u8 = 54;
    pub const OVERFLOW: u8 = 55;
    pub const FILE: u8 = 56;
    pub const FILE_MESSAGE: u8 = 57;
    pub const FILE_DUE: u8 = 58;
    pub const INVITEE: u8 = 59;
    pub const SKIP_PAGE: u8 = 60;
    pub const EXPIRING: u8 = 61;
    pub const ENDED_DEVICE: u8 = 62;
    pub const FORWARD_POSITION: u8 = 63;
    pub const ROOM_STATE: u8 = 70;
    pub const ENTRY: u8 = 71;
    pub const CHANGE: u8 = 72;
    pub const STATE_WRITER: u8 = 73;
    pub const STATE_DUE: u8 = 74;
    pub const LOCK_PAUSES: u8 = 75;
    pub const FIRED: u8 = 76;
    pub const SKIPPED_REVISIONS: u8 = 77;
    pub const ID_LOG: u8 = 80;
    pub const ID_LOG_DUE: u8 = 81;
    pub const ID_CHUNK: u8 = 82;
    pub const ID_INDEX: u8 = 83;
    pub const ROOT: u8 = 128;
    pub const CERTIFICATES: u8 = 129;
    pub const OLDER_CLIENTS: u8 = 130;
    pub const KEY_END: u8 = 131;
    pub const ACCESS_HEAD: u8 = 132;
    pub const ACCESS_RECORD: u8 = 133;
    pub const LOGGED_ROOT: u8 = 134;
    pub const LOGGED_USER: u8 = 135;
    pub const LOGGED_KEY: u8 = 136;
    pub const LOGGED_INVITATION: u8 = 137;
    pub const UNSEALED_END: u8 = 138;
    pub const REDUCED_KEY: u8 = 139;
    pub const ADDRESSES: u8 = 140;
}

impl<'a> Key<'a> {
    /// Returns the first byte of the encoded key, which identifies the kind of row.
    pub fn ordinal(&self) -> u8 {
        match self {
            Self::Group => ordinal::GROUP,
            Self::Cluster => ordinal::CLUSTER,
            Self::Node(_) => ordinal::NODE,
            Self::User(_) => ordinal::USER,
            Self::Directory(_) => ordinal::DIRECTORY,
            Self::Subject(_) => ordinal::SUBJECT,
            Self::Request(_) => ordinal::REQUEST,
            Self::RequestExpiry(..) => ordinal::REQUEST_EXPIRY,
            Self::PendingRoom(_) => ordinal::PENDING_ROOM,
            Self::Access(_) => ordinal::ACCESS,
            Self::PendingAccess(_) => ordinal::PENDING_ACCESS,
            Self::Audit(_) => ordinal::AUDIT,
            Self::Invitation(_) => ordinal::INVITATION,
            Self::Quotas => ordinal::QUOTAS,
            Self::Root => ordinal::ROOT,
            Self::Certificates(..) => ordinal::CERTIFICATES,
            Self::OlderClients(_) => ordinal::OLDER_CLIENTS,
            Self::KeyEnd(..) => ordinal::KEY_END,
            Self::AccessHead => ordinal::ACCESS_HEAD,
            Self::AccessRecord(_) => ordinal::ACCESS_RECORD,
            Self::LoggedRoot => ordinal::LOGGED_ROOT,
            Self::LoggedUser(_) => ordinal::LOGGED_USER,
            Self::LoggedKey(_) => ordinal::LOGGED_KEY,
            Self::LoggedInvitation(_) => ordinal::LOGGED_INVITATION,
            Self::UnsealedEnd(_) => ordinal::UNSEALED_END,
            Self::ReducedKey(_) => ordinal::REDUCED_KEY,
            Self::Addresses(_) => ordinal::ADDRESSES,
            Self::EndedDevice(..) => ordinal::ENDED_DEVICE,
            Self::RoomCount(_) => ordinal::ROOM_COUNT,
            Self::Room(_) => ordinal::ROOM,
            Self::Member(..) => ordinal::MEMBER,
            Self::Roster(..) => ordinal::ROSTER,
            Self::Producer(..) => ordinal::PRODUCER,
            Self::ProducerCount(..) => ordinal::PRODUCER_COUNT,
            Self::ProducerExpiry(..) => ordinal::PRODUCER_EXPIRY,
            Self::DeviceList(_) => ordinal::DEVICE_LIST,
            Self::Device(..) => ordinal::DEVICE,
            Self::Segment(_) => ordinal::SEGMENT,
            Self::Answers(..) => ordinal::ANSWERS,
            Self::Span(..) => ordinal::SPAN,
            Self::RetentionDue(..) => ordinal::RETENTION_DUE,
            Self::AccessCopy(_) => ordinal::ACCESS_COPY,
            Self::KeyPool(..) => ordinal::KEY_POOL,
            Self::OneTimeKey(..) => ordinal::ONE_TIME_KEY,
            Self::Mailbox(..) => ordinal::MAILBOX,
            Self::Letter(..) => ordinal::LETTER,
            Self::KeyBackup(_) => ordinal::KEY_BACKUP,
            Self::BackedUpKey(..) => ordinal::BACKED_UP_KEY,
            Self::EpochBump(..) => ordinal::EPOCH_BUMP,
            Self::Revocation(_) => ordinal::REVOCATION,
            Self::Consumer(..) => ordinal::CONSUMER,
            Self::PendingRemoval(_) => ordinal::PENDING_REMOVAL,
            Self::Keyring(..) => ordinal::KEYRING,
            Self::Wrap(..) => ordinal::WRAP,
            Self::Ticket(..) => ordinal::TICKET,
            Self::Invitee(..) => ordinal::INVITEE,
            Self::Writer(..) => ordinal::WRITER,
            Self::KeyringDue(..) => ordinal::KEYRING_DUE,
            Self::TicketDue(..) => ordinal::TICKET_DUE,
            Self::MessageId(..) => ordinal::MESSAGE_ID,
            Self::IdPage(..) => ordinal::ID_PAGE,
            Self::RoomIds(_) => ordinal::ROOM_IDS,
            Self::IdsDue(..) => ordinal::IDS_DUE,
            Self::IdLog(_) => ordinal::ID_LOG,
            Self::IdLogDue(..) => ordinal::ID_LOG_DUE,
            Self::IdChunk(..) => ordinal::ID_CHUNK,
            Self::IdIndex(..) => ordinal::ID_INDEX,
            Self::SetAside(..) => ordinal::SET_ASIDE,
            Self::Filter(..) => ordinal::FILTER,
            Self::Sweep(..) => ordinal::SWEEP,
            Self::WorkDue(..) => ordinal::WORK_DUE,
            Self::LeftOut(..) => ordinal::LEFT_OUT,
            Self::ForwardPosition(..) => ordinal::FORWARD_POSITION,
            Self::Erasing(..) => ordinal::ERASING,
            Self::Overflow(..) => ordinal::OVERFLOW,
            Self::File(..) => ordinal::FILE,
            Self::FileMessage(..) => ordinal::FILE_MESSAGE,
            Self::FileDue(..) => ordinal::FILE_DUE,
            Self::SkipPage(..) => ordinal::SKIP_PAGE,
            Self::Expiring(..) => ordinal::EXPIRING,
            Self::RoomState(_) => ordinal::ROOM_STATE,
            Self::Entry(..) => ordinal::ENTRY,
            Self::Change(..) => ordinal::CHANGE,
            Self::StateWriter(..) => ordinal::STATE_WRITER,
            Self::StateDue(..) => ordinal::STATE_DUE,
            Self::LockPauses(_) => ordinal::LOCK_PAUSES,
            Self::SkippedRevisions(_) => ordinal::SKIPPED_REVISIONS,
            Self::Fired(..) => ordinal::FIRED,
        }
    }

    /// Encodes the key as the bytes under which its row is stored.
    pub fn encode(&self) -> Vec<u8> {
        let number = u64::to_be_bytes;
        let head = &[self.ordinal()][..];
        match *self {
            Self::Group | Self::Cluster | Self::Quotas | Self::Root | Self::AccessHead | Self::LoggedRoot => {
                head.to_vec()
            }
            Self::LoggedKey(id) | Self::UnsealedEnd(id) | Self::ReducedKey(id) => [head, &id].concat(),
            Self::Certificates(key, root) => [head, &key, &root].concat(),
            Self::KeyEnd(root, id) => [head, &root, &id].concat(),
            Self::EndedDevice(room, device) => [head, &room.0, &device.0].concat(),
            Self::Node(node) => [head, &number(node.0)].concat(),
            Self::User(name)
            | Self::Invitation(name)
            | Self::RoomCount(name)
            | Self::OlderClients(name)
            | Self::Addresses(name)
            | Self::LoggedUser(name)
            | Self::LoggedInvitation(name)
            | Self::Subject(name)
            | Self::LockPauses(name)
            | Self::DeviceList(name)
            | Self::Access(name)
            | Self::PendingAccess(name)
            | Self::AccessCopy(name)
            | Self::KeyBackup(name)
            | Self::Revocation(name) => [head, name.as_bytes()].concat(),
            Self::Directory(room)
            | Self::PendingRoom(room)
            | Self::Room(room)
            | Self::PendingRemoval(room)
            | Self::RoomState(room)
            | Self::IdLog(room)
            | Self::RoomIds(room) => [head, &room.0].concat(),
            Self::Request(request) => [head, &request.0].concat(),
            Self::RequestExpiry(at, request) => [head, &number(at), &request.0].concat(),
            Self::Member(room, name)
            | Self::ProducerCount(room, name)
            | Self::Invitee(room, name)
            | Self::Writer(room, name)
            | Self::Fired(room, name)
            | Self::StateWriter(room, name) => [head, &room.0, name.as_bytes()].concat(),
            Self::Roster(room, at)
            | Self::Erasing(room, at)
            | Self::File(room, at)
            | Self::FileMessage(room, at)
            | Self::Change(room, at)
            | Self::Span(room, at)
            | Self::EpochBump(room, at)
            | Self::IdChunk(room, at)
            | Self::IdIndex(room, at)
            | Self::IdPage(room, at) => [head, &room.0, &number(at)].concat(),
            Self::Producer(room, producer) => [head, &room.0, &producer.0].concat(),
            Self::ProducerExpiry(at, room, producer) => [head, &number(at), &room.0, &producer.0].concat(),
            Self::Device(name, device) | Self::KeyPool(name, device) | Self::Mailbox(name, device) => {
                [head, name.as_bytes(), &[0], &device.0].concat()
            }
            Self::OneTimeKey(name, device, at) | Self::Letter(name, device, at) => {
                [head, name.as_bytes(), &[0], &device.0, &number(at)].concat()
            }
            Self::BackedUpKey(name, version, session) => {
                [head, name.as_bytes(), &[0], &number(version), &session].concat()
            }
            Self::Segment(at) | Self::Audit(at) | Self::AccessRecord(at) | Self::SkippedRevisions(at) => {
                [head, &number(at)].concat()
            }
            Self::Answers(room, producer, page) => [head, &room.0, &producer.0, &number(page)].concat(),
            Self::RetentionDue(at, room) | Self::IdsDue(at, room) | Self::IdLogDue(at, room) => {
                [head, &number(at), &room.0].concat()
            }
            Self::MessageId(room, hash) => [head, &room.0, &hash].concat(),
            Self::Consumer(room, user, name)
            | Self::LeftOut(room, user, name)
            | Self::ForwardPosition(room, user, name) => {
                [head, &room.0, user.as_bytes(), &[0], name.as_bytes()].concat()
            }
            Self::SetAside(room, user, name, shelf, at) => {
                [head, &room.0, user.as_bytes(), &[0], name.as_bytes(), &[0, shelf], &number(at)].concat()
            }
            Self::Overflow(room, user, name, table, value, page) => {
                [head, &room.0, user.as_bytes(), &[0], name.as_bytes(), &[0, table], &number(value), &number(page)]
                    .concat()
            }
            Self::Filter(user, name, filter) | Self::Sweep(user, name, filter) => {
                [head, user.as_bytes(), &[0], name.as_bytes(), &[0], filter.as_bytes()].concat()
            }
            Self::WorkDue(user, name, at, room) => {
                [head, user.as_bytes(), &[0], name.as_bytes(), &[0], &number(at), &room.0].concat()
            }
            Self::Entry(room, kind, name) => [head, &room.0, &[kind], name.as_bytes()].concat(),
            Self::StateDue(clock, at, room, kind, name) => {
                [head, &[clock], &number(at), &room.0, &[kind], name.as_bytes()].concat()
            }
            Self::SkipPage(room, page) => [head, &room.0, &number(page)].concat(),
            Self::Expiring(at, room, item) | Self::FileDue(at, room, item) => {
                [head, &number(at), &room.0, &number(item)].concat()
            }
            Self::Keyring(room, keyring) => [head, &room.0, &keyring].concat(),
            Self::Wrap(room, keyring, reader, giver) => [head, &room.0, &keyring, &reader.0, &giver.0].concat(),
            Self::Ticket(room, keyring, session) => [head, &room.0, &keyring, &session].concat(),
            Self::KeyringDue(at, room, keyring) => [head, &number(at), &room.0, &keyring].concat(),
            Self::TicketDue(at, room, keyring, session) => [head, &number(at), &room.0, &keyring, &session].concat(),
        }
    }

    /// Parses a key; `None` if the bytes are not one.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&ordinal, rest) = bytes.split_first()?;
        let mut rest = KeyParser(rest);
        let key = match ordinal {
            ordinal::GROUP => Self::Group,
            ordinal::CLUSTER => Self::Cluster,
            ordinal::NODE => Self::Node(NodeId(rest.number()?)),
            ordinal::USER => Self::User(rest.name()?),
            ordinal::DIRECTORY => Self::Directory(RoomId(rest.array()?)),
            ordinal::SUBJECT => Self::Subject(rest.name()?),
            ordinal::REQUEST => Self::Request(RequestId(rest.array()?)),
            ordinal::REQUEST_EXPIRY => Self::RequestExpiry(rest.number()?, RequestId(rest.array()?)),
            ordinal::PENDING_ROOM => Self::PendingRoom(RoomId(rest.array()?)),
            ordinal::ACCESS => Self::Access(rest.name()?),
            ordinal::PENDING_ACCESS => Self::PendingAccess(rest.name()?),
            ordinal::AUDIT => Self::Audit(rest.number()?),
            ordinal::INVITATION => Self::Invitation(rest.name()?),
            ordinal::QUOTAS => Self::Quotas,
            ordinal::ROOT => Self::Root,
            ordinal::CERTIFICATES => Self::Certificates(rest.array()?, rest.array()?),
            ordinal::OLDER_CLIENTS => Self::OlderClients(rest.name()?),
            ordinal::KEY_END => Self::KeyEnd(rest.array()?, rest.array()?),
            ordinal::ACCESS_HEAD => Self::AccessHead,
            ordinal::ACCESS_RECORD => Self::AccessRecord(rest.number()?),
            ordinal::LOGGED_ROOT => Self::LoggedRoot,
            ordinal::LOGGED_USER => Self::LoggedUser(rest.name()?),
            ordinal::LOGGED_KEY => Self::LoggedKey(rest.array()?),
            ordinal::LOGGED_INVITATION => Self::LoggedInvitation(rest.name()?),
            ordinal::UNSEALED_END => Self::UnsealedEnd(rest.array()?),
            ordinal::REDUCED_KEY => Self::ReducedKey(rest.array()?),
            ordinal::ADDRESSES => Self::Addresses(rest.name()?),
            ordinal::ENDED_DEVICE => Self::EndedDevice(RoomId(rest.array()?), DeviceId(rest.array()?)),
            ordinal::ROOM_COUNT => Self::RoomCount(rest.name()?),
            ordinal::ROOM => Self::Room(RoomId(rest.array()?)),
            ordinal::MEMBER => Self::Member(RoomId(rest.array()?), rest.name()?),
            ordinal::ROSTER => Self::Roster(RoomId(rest.array()?), rest.number()?),
            ordinal::PRODUCER => Self::Producer(RoomId(rest.array()?), ProducerId(rest.array()?)),
            ordinal::PRODUCER_COUNT => Self::ProducerCount(RoomId(rest.array()?), rest.name()?),
            ordinal::PRODUCER_EXPIRY => {
                Self::ProducerExpiry(rest.number()?, RoomId(rest.array()?), ProducerId(rest.array()?))
            }
            ordinal::DEVICE_LIST => Self::DeviceList(rest.name()?),
            ordinal::DEVICE => Self::Device(rest.name()?, DeviceId(rest.array()?)),
            ordinal::SEGMENT => Self::Segment(rest.number()?),
            ordinal::ANSWERS => Self::Answers(RoomId(rest.array()?), ProducerId(rest.array()?), rest.number()?),
            ordinal::SPAN => Self::Span(RoomId(rest.array()?), rest.number()?),
            ordinal::RETENTION_DUE => Self::RetentionDue(rest.number()?, RoomId(rest.array()?)),
            ordinal::ACCESS_COPY => Self::AccessCopy(rest.name()?),
            ordinal::KEY_POOL => Self::KeyPool(rest.name()?, DeviceId(rest.array()?)),
            ordinal::ONE_TIME_KEY => Self::OneTimeKey(rest.name()?, DeviceId(rest.array()?), rest.number()?),
            ordinal::MAILBOX => Self::Mailbox(rest.name()?, DeviceId(rest.array()?)),
            ordinal::LETTER => Self::Letter(rest.name()?, DeviceId(rest.array()?), rest.number()?),
            ordinal::KEY_BACKUP => Self::KeyBackup(rest.name()?),
            ordinal::BACKED_UP_KEY => Self::BackedUpKey(rest.name()?, rest.number()?, rest.array()?),
            ordinal::EPOCH_BUMP => Self::EpochBump(RoomId(rest.array()?), rest.number()?),
            ordinal::REVOCATION => Self::Revocation(rest.name()?),
            ordinal::CONSUMER => Self::Consumer(RoomId(rest.array()?), rest.name()?, rest.name()?),
            ordinal::PENDING_REMOVAL => Self::PendingRemoval(RoomId(rest.array()?)),
            ordinal::KEYRING => Self::Keyring(RoomId(rest.array()?), rest.array()?),
            ordinal::WRAP => {
                Self::Wrap(RoomId(rest.array()?), rest.array()?, DeviceId(rest.array()?), DeviceId(rest.array()?))
            }
            ordinal::TICKET => Self::Ticket(RoomId(rest.array()?), rest.array()?, rest.array()?),
            ordinal::INVITEE => Self::Invitee(RoomId(rest.array()?), rest.name()?),
            ordinal::WRITER => Self::Writer(RoomId(rest.array()?), rest.name()?),
            ordinal::KEYRING_DUE => Self::KeyringDue(rest.number()?, RoomId(rest.array()?), rest.array()?),
            ordinal::TICKET_DUE => Self::TicketDue(rest.number()?, RoomId(rest.array()?), rest.array()?, rest.array()?),
            ordinal::MESSAGE_ID => Self::MessageId(RoomId(rest.array()?), rest.array()?),
            ordinal::ID_PAGE => Self::IdPage(RoomId(rest.array()?), rest.number()?),
            ordinal::ROOM_IDS => Self::RoomIds(RoomId(rest.array()?)),
            ordinal::IDS_DUE => Self::IdsDue(rest.number()?, RoomId(rest.array()?)),
            ordinal::ID_LOG => Self::IdLog(RoomId(rest.array()?)),
            ordinal::ID_LOG_DUE => Self::IdLogDue(rest.number()?, RoomId(rest.array()?)),
            ordinal::ID_CHUNK => Self::IdChunk(RoomId(rest.array()?), rest.number()?),
            ordinal::ID_INDEX => Self::IdIndex(RoomId(rest.array()?), rest.number()?),
            ordinal::SET_ASIDE => {
                Self::SetAside(RoomId(rest.array()?), rest.name()?, rest.name()?, rest.byte()?, rest.number()?)
            }
            ordinal::FILTER => Self::Filter(rest.name()?, rest.name()?, rest.name()?),
            ordinal::SWEEP => Self::Sweep(rest.name()?, rest.name()?, rest.name()?),
            ordinal::WORK_DUE => Self::WorkDue(rest.name()?, rest.name()?, rest.number()?, RoomId(rest.array()?)),
            ordinal::LEFT_OUT => Self::LeftOut(RoomId(rest.array()?), rest.name()?, rest.name()?),
            ordinal::FORWARD_POSITION => Self::ForwardPosition(RoomId(rest.array()?), rest.name()?, rest.name()?),
            ordinal::ERASING => Self::Erasing(RoomId(rest.array()?), rest.number()?),
            ordinal::OVERFLOW => Self::Overflow(
                RoomId(rest.array()?),
                rest.name()?,
                rest.name()?,
                rest.byte()?,
                rest.number()?,
                rest.number()?,
            ),
            ordinal::FILE => Self::File(RoomId(rest.array()?), rest.number()?),
            ordinal::FILE_MESSAGE => Self::FileMessage(RoomId(rest.array()?), rest.number()?),
            ordinal::FILE_DUE => Self::FileDue(rest.number()?, RoomId(rest.array()?), rest.number()?),
            ordinal::SKIP_PAGE => Self::SkipPage(RoomId(rest.array()?), rest.number()?),
            ordinal::EXPIRING => Self::Expiring(rest.number()?, RoomId(rest.array()?), rest.number()?),
            ordinal::ROOM_STATE => Self::RoomState(RoomId(rest.array()?)),
            ordinal::ENTRY => Self::Entry(RoomId(rest.array()?), rest.byte()?, rest.name()?),
            ordinal::CHANGE => Self::Change(RoomId(rest.array()?), rest.number()?),
            ordinal::STATE_WRITER => Self::StateWriter(RoomId(rest.array()?), rest.name()?),
            ordinal::STATE_DUE => {
                Self::StateDue(rest.byte()?, rest.number()?, RoomId(rest.array()?), rest.byte()?, rest.name()?)
            }
            ordinal::LOCK_PAUSES => Self::LockPauses(rest.name()?),
            ordinal::SKIPPED_REVISIONS => Self::SkippedRevisions(rest.number()?),
            ordinal::FIRED => Self::Fired(RoomId(rest.array()?), rest.name()?),
            _ => return None,
        };
        rest.0.is_empty().then_some(key)
    }
}

struct KeyParser<'a>(&'a [u8]);

impl<'a> KeyParser<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn number(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn name(&mut self) -> Option<&'a str> {
        let (name, rest) = match self.0.iter().position(|&byte| byte == 0) {
            Some(end) => (&self.0[..end], &self.0[end + 1..]),
            None => (self.0, &[][..]),
        };
        self.0 = rest;
        std::str::from_utf8(name).ok()
    }
}

/// Returns the start (inclusive) and end (exclusive) of a scan over the keys that start with `prefix`.
pub fn range_of(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut to = prefix.to_vec();
    while let Some(last) = to.pop() {
        if last < u8::MAX {
            to.push(last + 1);
            break;
        }
    }
    (prefix.to_vec(), to)
}

/// Returns the scan bounds for all rows of the kind `ordinal`.
pub fn range_of_kind(ordinal: u8) -> (Vec<u8>, Vec<u8>) {
    range_of(&[ordinal])
}

/// Returns the scan bounds for the rows that remember a producer's publish results.
pub fn range_of_answers(room: RoomId, producer: ProducerId) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::ANSWERS], &room.0[..], &producer.0].concat())
}

/// Returns the scan bounds for a room's rows of the kind `ordinal`.
pub fn range_of_room(ordinal: u8, room: RoomId) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal], &room.0[..]].concat())
}

/// Returns the scan bounds for a keyring's rows of the kind `ordinal`.
pub(crate) fn range_of_keyring(ordinal: u8, room: RoomId, keyring: &[u8; 32]) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal], &room.0[..], keyring].concat())
}

/// Returns the scan bounds for the copies of a keyring's secret that are encrypted for the device `reader`.
pub(crate) fn range_of_wraps(room: RoomId, keyring: &[u8; 32], reader: DeviceId) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::WRAP], &room.0[..], keyring, &reader.0].concat())
}

/// Returns the scan bounds for a room's producers.
pub fn range_of_producers(room: RoomId) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::PRODUCER], &room.0[..]].concat())
}

/// Returns the scan bounds for the rows of a room's spans (ranges of entries that retention counts together). The
/// oldest and the newest span are not included, because they are in the room's own row.
pub fn range_of_spans(room: RoomId) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::SPAN], &room.0[..]].concat())
}

/// Returns the scan bounds for a user's consumers in a room.
pub fn range_of_consumers(room: RoomId, user: &str) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::CONSUMER], &room.0[..], user.as_bytes(), &[0]].concat())
}

/// Returns the scan bounds for the positions of a user's removed forwards in a room.
pub(crate) fn range_of_forward_positions(room: RoomId, user: &str) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::FORWARD_POSITION], &room.0[..], user.as_bytes(), &[0]].concat())
}

/// Returns the scan bounds for a user's active devices.
pub fn range_of_devices(user: &str) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal::DEVICE], user.as_bytes(), &[0]].concat())
}

/// Returns the scan bounds for a device's rows of the kind `ordinal`, such as its one-time keys in the order of their
/// ids.
pub fn range_of_device(ordinal: u8, user: &str, device: DeviceId) -> (Vec<u8>, Vec<u8>) {
    range_of(&[&[ordinal], user.as_bytes(), &[0], &device.0[..]].concat())
}

/// Returns the scan bounds for the backed-up keys in versions `from..to` of a user's key backup.
pub fn range_of_backups(user: &str, from: u64, to: u64) -> (Vec<u8>, Vec<u8>) {
    let place = |version| Key::BackedUpKey(user, version, [0; 32]).encode();
    (place(from), place(to))
}

/// Returns the smallest byte string that sorts after `key`, to continue a scan behind that key.
pub fn after(key: &Key<'_>) -> Vec<u8> {
    let mut key = key.encode();
    key.push(0);
    key
}

#[cfg(test)]
mod tests;
