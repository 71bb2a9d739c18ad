//! One value of each durable message, every field set to something other than its default.

pub mod consumers;
pub mod keys;
pub mod state;

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_proto::id::ClusterId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::signed::Document;
use unibus_proto::v1::{
    ActorProof, AuditEntry, Delivery, DeviceBundle, DeviceEnd, DeviceKind, DeviceList, EndedDevice, Grant, Header,
    KeyChange, KeyChangeProof, NodeSpares, NodeState, OutgoingMessage, PublishOutcome, Reject, Right, RoomPolicy,
    RoomRetention, RoomRole, RosterEntry, RosterEvent, RosterOp, Signature, Signed, Spare, Stored, StoredMessage,
    TokenClaims, User, UserRole, UserStatus, delivery, publish_outcome,
};
use unibus_proto::{log, peer, row};

pub const AT: u64 = 1_800_000_000_000;
pub const CLUSTER: ClusterId = ClusterId([1; 16]);
const POLICY: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: true, share_history: false, retention: None };
pub const RETENTION: RoomRetention = RoomRetention { max_age_ms: 1, max_bytes: 2, max_messages: 3 };

pub fn id(seed: u8) -> Bytes {
    vec![seed; 16].into()
}

pub fn hash(seed: u8) -> Bytes {
    vec![seed; 32].into()
}

fn producer() -> Bytes {
    vec![8; 8].into()
}

pub fn signing_key() -> SigningKey {
    SigningKey::from_bytes(&[42; 32])
}

pub fn sign<D: Document>(document: &D) -> Signed {
    Signed::sign(CLUSTER, document, &[&signing_key()])
}

pub fn signed() -> Signed {
    let signatures = vec![Signature { public_key: hash(1), signature: vec![2; 64].into() }];
    Signed { r#type: "device-bundle".into(), payload: Bytes::from_static(b"payload"), signatures }
}

fn proof() -> ActorProof {
    ActorProof { user_key: hash(3), bundle: Some(signed()) }
}

pub fn bundle() -> DeviceBundle {
    DeviceBundle {
        user: "scout".into(),
        user_key_fingerprint: hash(1),
        device_id: id(2),
        ed25519_key: hash(3),
        curve25519_key: hash(4),
        kind: DeviceKind::Agent.into(),
        owner: "alice".into(),
        algorithms: vec!["olm1".into(), "megolm1".into()],
        created_ms: AT,
        expires_ms: AT + 1,
    }
}

pub fn device_list() -> DeviceList {
    let ended = vec![EndedDevice { device_id: id(4), reason: DeviceEnd::Revoked.into() }];
    let bundle_hashes = vec![hash(2), hash(3)];
    DeviceList { user: "alice".into(), version: 2, previous_hash: hash(1), bundle_hashes, ended }
}

pub fn roster_event() -> RosterEvent {
    RosterEvent {
        spare_admin: None,
        room_id: id(1),
        height: 2,
        previous_hash: hash(3),
        op: RosterOp::Add.into(),
        subject_user: "bob".into(),
        subject_key_fingerprint: hash(4),
        role: RoomRole::Reader.into(),
        actor_user: "alice".into(),
        actor_device: id(5),
        actor_list_version: 6,
        policy: Some(POLICY),
        subject: "ops.dpkg".into(),
        created_ms: AT,
        until_acked: None,
        keyrings: None,
        guests: None,
        invitation: None,
        returning_key: Default::default(),
        ended_devices: Vec::new(),
        id_window_ms: None,
        hides_ids: false,
    }
}

pub fn claims() -> TokenClaims {
    let (issued_ms, expires_ms) = (AT, AT + 900_000);
    TokenClaims {
        user: "alice".into(),
        device_id: id(1),
        nonce: hash(2),
        issued_ms,
        expires_ms,
        node_id: 3,
        client_level: 0,
    }
}

pub fn node() -> log::PlannedNode {
    log::PlannedNode {
        node_id: 1,
        name: "n1".into(),
        peer_address: "10.0.0.1:7400".into(),
        client_address: "10.0.0.1:7500".into(),
        sign_key: hash(5),
        directory_id: id(6),
    }
}

pub fn node_row() -> row::NodeRow {
    let state = NodeState::Removing.into();
    row::NodeRow { node: Some(node()), state, replaces: 2, replaced_by: 3, changed_ms: AT, ..Default::default() }
}

pub fn spare() -> Spare {
    Spare { node_id: 4, sign_key: hash(6) }
}

pub fn user() -> User {
    User {
        handle: "alice".into(),
        user_key: hash(7),
        role: UserRole::Admin.into(),
        status: UserStatus::Revoked.into(),
        created_ms: AT,
        key_change: None,
    }
}

pub fn key_change() -> KeyChange {
    KeyChange {
        user: "bob".into(),
        previous_key_fingerprint: hash(1),
        user_key: hash(2),
        actor_user: "alice".into(),
        actor_device: id(3),
        created_ms: AT,
    }
}

pub fn key_change_proof() -> KeyChangeProof {
    KeyChangeProof { change: Some(signed()), actor: Some(proof()) }
}

fn tick() -> log::Proposal {
    log::Proposal { at_ms: AT, command: Some(Command::Tick(log::Tick::default())), ..log::Proposal::default() }
}

pub fn commands() -> Vec<Command> {
    let (event, actor) = (Some(signed()), Some(proof()));
    let mut commands = vec![
        Command::ClusterInit(log::ClusterInit { cluster_id: id(1), shards: 8, nodes: vec![node()] }),
        Command::UserAdd(log::UserAdd {
            request_id: id(2),
            handle: "alice".into(),
            user_key: hash(3),
            role: UserRole::Admin.into(),
            actor: "local".into(),
            origin: String::new(),
        }),
        Command::UserChange(log::UserChange {
            request_id: id(2),
            handle: "alice".into(),
            role: UserRole::Member.into(),
            status: UserStatus::Active.into(),
            actor: "bob".into(),
            origin: String::new(),
        }),
        Command::UserRekey(log::UserRekey {
            request_id: id(2),
            change: Some(key_change_proof()),
            actor: "alice".into(),
            origin: "node 1".into(),
        }),
        Command::RoomReserve(log::RoomReserve {
            event: event.clone(),
            actor: actor.clone(),
            shard: 3,
            spare_admin: None,
        }),
        Command::RoomActivate(log::RoomActivate { room_id: id(4) }),
        Command::RoomCreate(log::RoomCreate {
            event: event.clone(),
            actor: actor.clone(),
            until_acked: false,
            ..Default::default()
        }),
        Command::RosterAppend(log::RosterAppend { event: event.clone(), actor, until_acked: false }),
        Command::PublishBatch(log::PublishBatch { groups: vec![publish_group()] }),
        Command::UserAttach(log::UserAttach { handle: "alice".into(), user_key: hash(5) }),
        Command::DeviceListPut(log::DeviceListPut { device_list: event, bundles: vec![signed()] }),
        Command::Tick(log::Tick::default()),
        Command::SegmentSealed(log::SegmentSealed { segment: 6, length: 7, hash: hash(8) }),
        Command::CommandBatch(log::CommandBatch { commands: vec![tick(), tick()] }),
        Command::NodeAdd(log::NodeAdd {
            request_id: id(2),
            node: Some(node()),
            replaces: 3,
            actor: "alice".into(),
            origin: String::new(),
        }),
        Command::NodeDrain(log::NodeDrain {
            request_id: id(2),
            node_id: 3,
            draining: true,
            actor: "alice".into(),
            origin: String::new(),
        }),
        Command::ClusterFound(log::ClusterFound {
            handle: "alice".into(),
            user_key: hash(5),
            nodes: vec![NodeSpares { name: "n1".into(), spares: vec![spare()] }],
            origin: "n2".into(),
        }),
        Command::SparesSet(log::SparesSet {
            request_id: id(7),
            nodes: vec![NodeSpares { name: "n1".into(), spares: vec![spare()] }],
            actor: "alice".into(),
            origin: "n2".into(),
        }),
        Command::NodeHeal(log::NodeHeal {
            replaces: 1,
            spare: Some(spare()),
            directory_id: id(3),
            origin: "n2".into(),
        }),
        Command::NodeRekey(log::NodeRekey {
            request_id: id(7),
            node_id: 2,
            sign_key: hash(6),
            actor: "alice".into(),
            origin: "n2".into(),
        }),
        Command::NodeMove(log::NodeMove {
            request_id: id(2),
            node_id: 3,
            peer_address: "10.0.0.9:7401".into(),
            client_address: "10.0.0.9:7400".into(),
            actor: "alice".into(),
            origin: String::new(),
        }),
        Command::NodeRemove(log::NodeRemove {
            request_id: id(2),
            node_id: 3,
            actor: "alice".into(),
            origin: String::new(),
            force: false,
        }),
        Command::AddressesPut(log::AddressesPut { user: "alice".into(), addresses: vec!["n1:7400".into()] }),
        Command::NodeGone(log::NodeGone { node_id: 3 }),
        Command::GrantChange(log::GrantChange {
            request_id: id(2),
            principal: "@member".into(),
            grant: Some(grant()),
            removes: true,
            actor: "alice".into(),
            origin: "node 1".into(),
        }),
        Command::AccessChanged(log::AccessChanged {
            principal: "bob".into(),
            version: 2,
            status: UserStatus::Revoked.into(),
            role: UserRole::Admin.into(),
            key_fingerprint: hash(3),
            grants: vec![grant()],
            user_key: Bytes::new(),
            is_home: false,
            device_end_version: 0,
        }),
        Command::AccessSettled(log::AccessSettled { principal: "bob".into(), version: 2 }),
        Command::EpochBumps(log::EpochBumps { user: "bob".into(), revocation: 3, room_ids: vec![id(1), id(2)] }),
        Command::RevocationSettled(log::RevocationSettled { user: "bob".into(), revocation: 3 }),
        Command::Recovery(log::Recovery { node_id: 2, ..Default::default() }),
        Command::RestoreNoticePut(log::RestoreNoticePut {
            notice: Some(restore_notice()),
            actor: "alice".into(),
            origin: "local socket of n1".into(),
        }),
        Command::AccessAppend(log::AccessAppend {
            from_height: 3,
            records: vec![access_record()],
            actor: "alice".into(),
            origin: "n1".into(),
            is_opening: true,
        }),
        Command::AccessEnforce(log::AccessEnforce {
            changes: vec![unibus_proto::v1::AccessWithdraw { user: "bob".into() }.into()],
            origin: "n1".into(),
        }),
        Command::DeviceListRestore(log::DeviceListRestore {
            user_key: hash(9),
            device_list: Some(signed()),
            bundles: vec![signed()],
        }),
        Command::MemberBar(log::MemberBar { room_id: id(1), user: "bob".into(), role: 1, since_sequence: 4 }),
        Command::ClusterOpen(log::ClusterOpen { notice: Some(restore_notice()), origin: "n1".into() }),
        Command::PolicySet(log::PolicySet {
            request_id: id(1),
            policy: Some(unibus_proto::v1::ClusterPolicy {
                forbids_plaintext: true,
                plaintext_exceptions: vec!["ops.>".into()],
            }),
            actor: "alice".into(),
            origin: "local socket of n1".into(),
        }),
        Command::CertificatePut(log::CertificatePut {
            request_id: id(1),
            link: Some(certificate_link()),
            replaced_root: vec![3; 32].into(),
            actor: "alice".into(),
            origin: "n1".into(),
            ..Default::default()
        }),
        Command::KeyEndPut(log::KeyEndPut {
            request_id: id(1),
            proof: Some(unibus_proto::v1::KeyEndProof {
                end: Some(signed()),
                issuer: certificate_link().issuer,
                path: None,
            }),
            actor: "alice".into(),
            origin: "n1".into(),
        }),
        Command::OldestClientSet(log::OldestClientSet {
            request_id: vec![1; 16].into(),
            level: 14,
            actor: "alice".into(),
            origin: "n1".into(),
        }),
        Command::OlderClientSeen(log::OlderClientSeen { user: "alice".into(), device_id: vec![2; 16].into() }),
        Command::BackupStored(log::BackupStored { time_ms: 7, now_ms: 9 }),
        Command::QuotaSet(log::QuotaSet {
            request_id: id(1),
            change: Some(unibus_proto::v1::QuotaChange::room(&"logs.>".parse().unwrap(), 1 << 30)),
            actor: "alice".into(),
            origin: "n1".into(),
        }),
        Command::RoomReclaim(log::RoomReclaim {
            room_id: id(4),
            before_sequence: 7,
            actor: "alice".into(),
            origin: "n1".into(),
        }),
        Command::InvitationPut(log::InvitationPut {
            record: None,
            request_id: id(1),
            invitation: Some(document("invitation")),
            proof: Some(ActorProof { user_key: hash(2), bundle: Some(document("device-bundle")) }),
            actor: "alice".into(),
            origin: "n1".into(),
        }),
        Command::InvitationWithdraw(log::InvitationWithdraw {
            request_id: id(1),
            user: "bob".into(),
            actor: "alice".into(),
            origin: "n1".into(),
        }),
        Command::InvitationAccept(log::InvitationAccept {
            record: None,
            acceptance: Some(document("acceptance")),
            origin: "n1".into(),
        }),
        Command::RoomForget(log::RoomForget { room_id: id(4), ..Default::default() }),
        Command::RoomFree(log::RoomFree { room_id: id(4), actor: "alice".into(), origin: "n1".into() }),
        Command::ConsumerHandOver(log::ConsumerHandOver {
            consumer: Some(log::ConsumerRef { room_id: id(4), user: "bob".into(), name: "work".into() }),
            successor: "carol".into(),
            actor: "alice".into(),
        }),
        Command::RoomPurge(log::RoomPurge { room_id: id(4), user: "alice".into(), before_sequence: 7 }),
        Command::SegmentRewrite(log::SegmentRewrite {
            number: 2,
            files: vec![1 << 32 | 3, 5],
            floors: vec![log::RoomSequence { room_id: id(4), sequence: 7 }],
            erased: vec![log::RoomSequence { room_id: id(4), sequence: 9 }],
            expired_ms: AT,
            length: 4_096,
            hash: vec![6; 32].into(),
            expires_ms: AT + 1,
            gaps: Vec::new(),
        }),
        Command::UploadChange(log::UploadChange {
            room_id: id(4),
            user: "alice".into(),
            change: Some(unibus_proto::v1::UploadChange {
                upload: Some(unibus_proto::v1::Upload { id: 7, parts: 2, resumable: false }),
                action: 1,
            }),
        }),
        Command::WipeBegin(log::WipeBegin {}),
        Command::WipeDone(log::WipeDone { number: 3 }),
        Command::MessageErase(log::MessageErase { room_id: id(4), user: "alice".into(), sequence: 9, stored_ms: 0 }),
    ];
    commands.extend(keys::commands());
    commands.extend(consumers::commands());
    commands.extend(state::commands());
    commands
}

pub fn restore_notice() -> unibus_proto::v1::RestoreNotice {
    unibus_proto::v1::RestoreNotice {
        history: AT,
        lost_from_ms: AT - 1_000,
        lost_until_ms: AT,
        signatures: vec![hash(5)],
        access: None,
    }
}

pub fn access_record() -> unibus_proto::v1::AccessRecord {
    let seal = unibus_proto::v1::AccessSeal { head: Some(signed()), actor: certificate_link().issuer, path: None };
    unibus_proto::v1::AccessRecord { entry: id(5), seal: Some(seal.into()), changes_sealers: true }
}

/// Commands with the fields that level 5 has added.
pub fn level_5() -> Vec<(&'static str, Command)> {
    let told = log::AccessChanged {
        principal: "bob".into(),
        version: 3,
        status: UserStatus::Active.into(),
        role: UserRole::Member.into(),
        key_fingerprint: hash(3),
        grants: Vec::new(),
        user_key: hash(9),
        is_home: false,
        device_end_version: 0,
    };
    vec![
        ("tick-in-doubt", Command::Tick(log::Tick { in_doubt: true })),
        ("access-changed-rekeyed", Command::AccessChanged(told)),
        ("consumer-put-in-part", Command::ConsumerPut(consumers::put_in_part())),
        (
            "recovery-on-new-nodes",
            Command::Recovery(log::Recovery { node_id: 1, nodes: vec![node()], ..Default::default() }),
        ),
        ("consumer-put-reset", Command::ConsumerPut(consumers::reset())),
        ("consumer-ack-reason", Command::ConsumerAck(consumers::failed())),
    ]
}

/// Commands with the fields that level 6 has added.
pub fn level_6() -> Vec<(&'static str, Command)> {
    vec![
        ("consumer-put-key", Command::ConsumerPut(consumers::put_with_key())),
        ("consumer-fetch-keys", Command::ConsumerFetch(consumers::fetch_with_keys())),
        (
            "roster-append-until-acked",
            Command::RosterAppend(log::RosterAppend { until_acked: true, ..Default::default() }),
        ),
        ("room-create-until-acked", Command::RoomCreate(log::RoomCreate { until_acked: true, ..Default::default() })),
    ]
}

pub fn grant() -> Grant {
    Grant { filter: "agent.*.in".into(), rights: vec![Right::Publish.into(), Right::Subscribe.into()] }
}

pub fn audit_entry() -> AuditEntry {
    AuditEntry {
        sequence: 2,
        time_ms: AT,
        actor: "alice".into(),
        verb: "user.change".into(),
        object: "bob revoked".into(),
        result: "OK".into(),
        origin: "node 1".into(),
        request_id: id(3),
        previous_hash: hash(4),
    }
}

pub fn access_row() -> row::AccessRow {
    row::AccessRow {
        device_end_version: 0,
        version: 2,
        status: UserStatus::Revoked.into(),
        role: UserRole::Admin.into(),
        key_fingerprint: hash(3),
        grants: vec![grant()],
        user_key: Bytes::new(),
    }
}

fn headers() -> Vec<Header> {
    vec![Header { name: "lang".into(), value: "en".into() }]
}

pub fn publish_group() -> log::PublishGroup {
    log::PublishGroup {
        room_id: id(1),
        user: "alice".into(),
        device_id: id(2),
        producer_id: producer(),
        opened_ms: AT,
        first_number: 5,
        messages: vec![OutgoingMessage {
            headers: headers(),
            body: Bytes::from_static(b"hello"),
            ..OutgoingMessage::default()
        }],
        producers_max: 0,
        kept_ms: 0,
        ttl_ms: 0,
    }
}

pub fn replies() -> Vec<Reply> {
    let stored = |first_sequence| Stored { first_sequence };
    let outcome = |outcome| PublishOutcome { first_number: 5, count: 2, outcome: Some(outcome) };
    let outcomes = vec![
        outcome(publish_outcome::Outcome::Stored(stored(9))),
        outcome(publish_outcome::Outcome::Duplicate(stored(7))),
        outcome(publish_outcome::Outcome::Reject(reject())),
    ];
    let lost = vec![unibus_proto::v1::SequenceRange { start: 4, end: 6 }];
    let mut replies = vec![
        Reply::Settled(unibus_proto::v1::AckResponse { lost, ..Default::default() }),
        Reply::Rejected(reject()),
        Reply::Access(log::AccessReply { height: 3, principals: vec!["bob".into()] }),
        Reply::Done(log::Done {}),
        Reply::User(log::UserReply { user: Some(user()), created: true, access_version: 0 }),
        Reply::Room(log::RoomReply { room_id: id(1), created: true, shard: 2 }),
        Reply::Roster(log::RosterReply { sequence: 3 }),
        Reply::Publish(log::PublishReply { groups: vec![log::GroupOutcome { outcomes }] }),
        Reply::DeviceList(log::DeviceListReply { version: 4 }),
        Reply::Grants(log::GrantReply { grants: vec![grant()], access_version: 3 }),
        Reply::CommandBatch(log::CommandBatchReply {
            replies: vec![log::Reply { at_ms: AT, reply: Some(Reply::Done(log::Done {})) }],
        }),
    ];
    replies.extend(keys::replies());
    replies.extend(consumers::replies());
    replies.extend(state::replies());
    replies
}

fn reject() -> Reject {
    Reject { code: "OUT_OF_ORDER".into(), message: "resend from 3".into(), expected: 3, floor: 4, head: 5 }
}

pub fn directory_row() -> row::DirectoryRow {
    row::DirectoryRow {
        subject: "ops.dpkg".into(),
        shard: 2,
        active: true,
        event: Some(signed()),
        actor: Some(proof()),
        event_hash: hash(3),
        creator: String::new(),
        spare_admin: None,
    }
}

pub fn request_row() -> row::RequestRow {
    let reply = log::Reply { at_ms: AT, reply: Some(Reply::Done(log::Done {})) };
    row::RequestRow { reply: Some(reply), at_ms: AT, command_hash: hash(4) }
}

pub fn room_row() -> row::RoomRow {
    row::RoomRow {
        subject: "ops.dpkg".into(),
        policy: Some(POLICY),
        next_sequence: 3,
        floor: 1,
        roster_height: 2,
        roster_hash: hash(4),
        epoch: 5,
        created_ms: AT,
        size_bytes: 6,
        members: 7,
        admins: 8,
        ..row::RoomRow::default()
    }
}

pub fn span_row() -> row::SpanRow {
    row::SpanRow {
        first_sequence: 1,
        count: 2,
        bytes: 3,
        segment: 4,
        first_ms: AT,
        last_ms: AT + 1,
        ..Default::default()
    }
}

pub fn retained_room_row() -> row::RoomRow {
    let policy = RoomPolicy { retention: Some(RETENTION), ..POLICY };
    let (oldest, newest) = (Some(span_row()), Some(row::SpanRow { first_sequence: 3, ..span_row() }));
    row::RoomRow { policy: Some(policy), oldest, newest, retention_due_ms: AT, ..room_row() }
}

pub fn producer_row() -> row::ProducerRow {
    let (opened_ms, used_ms) = (AT, AT + 1);
    row::ProducerRow {
        device_id: id(1),
        user: "alice".into(),
        opened_ms,
        last_number: 3,
        used_ms,
        ..row::ProducerRow::default()
    }
}

pub fn answers_row() -> row::AnswersRow {
    let runs = vec![
        row::AnswerRun { first_number: 1, count: 2, first_sequence: 3, reject: String::new() },
        row::AnswerRun { first_number: 3, count: 1, first_sequence: 0, reject: "FORBIDDEN".into() },
    ];
    row::AnswersRow { runs, digests: vec![1; 12].into() }
}

pub fn device_list_row() -> row::DeviceListRow {
    row::DeviceListRow { user_key: hash(1), version: 2, hash: hash(3), device_list: Some(signed()) }
}

pub fn roster_entry() -> RosterEntry {
    RosterEntry { event: Some(signed()), actor: Some(proof()), sequence: 4 }
}

pub fn stored_message() -> StoredMessage {
    StoredMessage {
        user: "alice".into(),
        device_id: id(1),
        producer_id: producer(),
        number: 2,
        headers: headers(),
        body: Bytes::from_static(b"hello"),
        original: None,
        id: String::new(),
    }
}

pub fn delivery(entry: delivery::Entry) -> Delivery {
    Delivery { sequence: 3, time_ms: AT, entry: Some(entry) }
}

fn log_id(index: u64) -> peer::LogId {
    peer::LogId { term: 2, node_id: 3, index }
}

fn stored_membership() -> peer::StoredMembership {
    let membership = peer::Membership {
        configs: vec![peer::VoterSet { node_ids: vec![1, 2, 3] }],
        nodes: vec![peer::Member { node_id: 1, directory_id: id(4) }],
    };
    peer::StoredMembership { log_id: Some(log_id(60)), membership: Some(membership) }
}

pub fn checkpoint_head() -> peer::CheckpointHead {
    let marker = peer::CheckpointMarker {
        log_id: Some(log_id(70)),
        membership: Some(stored_membership()),
        state_hash: hash(5),
        rows: 6,
        bytes: 7,
        segments: vec![peer::SnapshotSegment { id: 8, length: 9, hash: hash(10), sealed: true }],
    };
    peer::CheckpointHead { cluster_id: id(1), group: 2, tree: 3, base: hash(4), marker: Some(marker) }
}

pub fn snapshot_manifest() -> peer::SnapshotManifest {
    peer::SnapshotManifest {
        cluster_id: id(1),
        group: 5,
        last: Some(log_id(400)),
        membership: Some(stored_membership()),
        state_hash: hash(6),
        rows: vec![peer::SnapshotRows { first_key: Bytes::from_static(b"key"), rows: 7, length: 8, hash: hash(9) }],
        segments: vec![peer::SnapshotSegment { id: 10, length: 11, hash: hash(12), sealed: true }],
    }
}

/// A document of which only the envelope matters.
fn document(kind: &str) -> Signed {
    Signed { r#type: kind.into(), payload: hash(1), signatures: Vec::new() }
}

pub fn certificate_link() -> unibus_proto::v1::CertificateLink {
    use unibus_proto::v1::{ActorProof, CertificateLink, Signed, UserCertificate};
    let certificate = UserCertificate {
        user: "bob".into(),
        key_fingerprint: vec![1; 32].into(),
        is_admin: true,
        creates: vec!["billing.>".into()],
        root: vec![2; 32].into(),
        is_invitation: true,
        is_spare_admin: true,
        created_ms: 5,
    };
    CertificateLink {
        certificate: Some(Signed::sign(ClusterId([7; 16]), &certificate, &[])),
        issuer: Some(ActorProof { user_key: vec![4; 32].into(), bundle: None }),
    }
}
