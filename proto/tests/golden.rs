//! Tests of durable bytes: this version's encoding of logs, rows and signed documents, byte for byte. A changed file
//! would break running clusters; new files are fine. `UPDATE_GOLDEN=1` writes them.

mod examples;

use std::path::PathBuf;
use std::{env, fs};

use examples as ex;
use prost::Message;
use unibus_proto::signed::Document;
use unibus_proto::{log, row, v1};

/// The encoding equals the file, and the file decodes to the value.
fn check<M: Message + Default + PartialEq>(name: &str, value: &M) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(format!("{name}.hex"));
    let found = hex(&value.encode_to_vec());
    if env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, &found).unwrap();
    }
    let golden = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert_eq!(found, golden, "{name} is encoded otherwise than {}", path.display());
    assert!(M::decode(&unhex(&golden)[..]).unwrap() == *value, "{name} decodes to another value");
}

/// 32 bytes a line.
fn hex(bytes: &[u8]) -> String {
    let line = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).chain(["\n".into()]).collect::<String>();
    bytes.chunks(32).map(line).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn every_kind_of_command() {
    use log::proposal::Command;
    for command in ex::commands() {
        // Exhaustive, so that a new kind cannot be added without its bytes.
        let name = match &command {
            Command::ClusterInit(_) => "cluster-init",
            Command::UserAdd(_) => "user-add",
            Command::UserChange(_) => "user-change",
            Command::UserRekey(_) => "user-rekey",
            Command::PolicySet(_) => "policy-set",
            Command::OldestClientSet(_) => "oldest-client-set",
            Command::OlderClientSeen(_) => "older-client-seen",
            Command::CertificatePut(_) => "certificate-put",
            Command::KeyEndPut(_) => "key-end-put",
            Command::AccessAppend(_) => "access-append",
            Command::AccessEnforce(_) => "access-enforce",
            Command::DeviceListRestore(_) => "device-list-restore",
            Command::MemberBar(_) => "member-bar",
            Command::ClusterOpen(_) => "cluster-open",
            Command::BackupStored(_) => "backup-stored",
            Command::QuotaSet(_) => "quota-set",
            Command::RoomReclaim(_) => "room-reclaim",
            Command::InvitationPut(_) => "invitation-put",
            Command::InvitationWithdraw(_) => "invitation-withdraw",
            Command::InvitationAccept(_) => "invitation-accept",
            Command::RoomReserve(_) => "room-reserve",
            Command::RoomActivate(_) => "room-activate",
            Command::RoomCreate(_) => "room-create",
            Command::RosterAppend(_) => "roster-append",
            Command::PublishBatch(_) => "publish-batch",
            Command::UserAttach(_) => "user-attach",
            Command::DeviceListPut(_) => "device-list-put",
            Command::Tick(_) => "tick",
            Command::SegmentSealed(_) => "segment-sealed",
            Command::CommandBatch(_) => "command-batch",
            Command::NodeAdd(_) => "node-add",
            Command::NodeDrain(_) => "node-drain",
            Command::NodeMove(_) => "node-move",
            Command::NodeRekey(_) => "node-rekey",
            Command::ClusterFound(_) => "cluster-found",
            Command::SparesSet(_) => "spares-set",
            Command::NodeHeal(_) => "node-heal",
            Command::RoomRestore(_) => "room-restore",
            Command::ConsumerRestore(_) => "consumer-restore",
            Command::NodeRemove(_) => "node-remove",
            Command::AddressesPut(_) => "addresses-put",
            Command::NodeGone(_) => "node-gone",
            Command::GrantChange(_) => "grant-change",
            Command::AccessChanged(_) => "access-changed",
            Command::AccessSettled(_) => "access-settled",
            Command::KeysPublish(_) => "keys-publish",
            Command::KeysClaim(_) => "keys-claim",
            Command::MailSend(_) => "mail-send",
            Command::MailTaken(_) => "mail-taken",
            Command::BackupBegin(_) => "backup-begin",
            Command::BackupPut(_) => "backup-put",
            Command::EpochBumps(_) => "epoch-bumps",
            Command::RevocationSettled(_) => "revocation-settled",
            Command::Recovery(_) => "recovery",
            Command::RestoreNoticePut(_) => "restore-notice-put",
            Command::ConsumerPut(_) => "consumer-put",
            Command::ConsumerRemove(_) => "consumer-remove",
            Command::ConsumerFetch(_) => "consumer-fetch",
            Command::ConsumerAck(_) => "consumer-ack",
            Command::FeatureLevel(_) => "feature-level",
            Command::RoomForget(_) => "room-forget",
            Command::RoomFree(_) => "room-free",
            Command::ConsumerHandOver(_) => "consumer-hand-over",
            Command::RoomPurge(_) => "room-purge",
            Command::FilterChange(_) => "filter-change",
            Command::SegmentRewrite(_) => "segment-rewrite",
            Command::UploadChange(_) => "upload-change",
            Command::WipeBegin(_) => "wipe-begin",
            Command::WipeDone(_) => "wipe-done",
            Command::MessageErase(_) => "message-erase",
            Command::KeyringPut(_) => "keyring-put",
            Command::InviteeSet(_) => "invitee-set",
            Command::WrapsAdd(_) => "wraps-add",
            Command::StateWrite(_) => "state-write",
            Command::LockRenew(_) => "lock-renew",
            Command::StateTick(_) => "state-tick",
            Command::LocksOrphaned(_) => "locks-orphaned",
        };
        check(
            &format!("proposal-{name}"),
            &log::Proposal { at_ms: ex::AT, command: Some(command), ..log::Proposal::default() },
        );
    }
    assert_eq!(ex::commands().len(), 77, "one of each kind");
    let opening = log::PublishGroup { first_number: 1, producers_max: 10_000, ..ex::publish_group() };
    check("publish-group-opening", &opening);
}

#[test]
fn fields_of_lock_pauses_and_rewinds() {
    check("row-lock-pauses", &row::LockPausesRow { pauses: vec![row::LockPause { name_hash: 7, until_ms: ex::AT }] });
    check("row-fired", &row::FiredRow { runs: vec![row::FiredRun { first_ms: 1, last_ms: 2 }], planned_ms: ex::AT });
    check("state-tick-ceiling", &log::StateTick { ceiling_ms: ex::AT, ..log::StateTick::default() });
}

#[test]
fn rows_of_certificates() {
    let path = v1::CertificatePath { links: vec![examples::certificate_link()], acceptance: Some(Default::default()) };
    check("row-certificates", &row::CertificatesRow { paths: vec![path] });
    check(
        "row-root",
        &v1::ClusterRoot { user: "recovery".into(), fingerprint: vec![2; 32].into(), ..Default::default() },
    );
}

#[test]
fn entries_of_the_access_log() {
    let id = || vec![bytes::Bytes::from(vec![1; 16])];
    let key = || bytes::Bytes::from(vec![2; 32]);
    let bob = || String::from("bob");
    let grant = Some(v1::Grant { filter: "a.>".into(), rights: vec![v1::Right::Create.into()] });
    let changes = vec![
        v1::AccessUser { name: bob(), user_key: key(), is_admin: true, is_revoked: true, kept_rooms: id() }.into(),
        v1::AccessGrant { principal: bob(), grant, is_removal: true, kept_rooms: id() }.into(),
        v1::AccessDevice { user: bob(), device_ids: id(), kept_rooms: id() }.into(),
        v1::AccessInvite { user: bob(), key_fingerprint: key(), expires_ms: ex::AT }.into(),
        v1::AccessWithdraw { user: bob() }.into(),
        v1::AccessAccept { user: bob(), user_key: key() }.into(),
        v1::AccessRoom { subject: "a".into(), creation_hash: key(), is_only_genuine: true }.into(),
        v1::AccessRoot { user: bob(), is_spare_admin: true }.into(),
        v1::AccessEnded { key_ids: id() }.into(),
    ];
    let signer_device = id().remove(0);
    check("document-access-entry", &v1::AccessEntry { created_ms: ex::AT, signer: bob(), changes, signer_device });
    let head = Some(v1::AccessHead { height: 7, hash: key() });
    check("known-access-head", &v1::KnownAccessHead { head, learnt_ms: ex::AT, history: 3 });
}

#[test]
fn fields_of_ended_keys() {
    let ids = vec![bytes::Bytes::from(vec![1; 16])];
    let end = v1::KeyEnd {
        user: "bob".into(),
        key_id: ids[0].clone(),
        extent: v1::KeyEndExtent::Access.into(),
        created_ms: ex::AT,
        root: vec![2; 32].into(),
        kept: Some(Default::default()),
    };
    check("key-end", &end);
    check("row-key-end", &v1::KeyEndProof { path: Some(Default::default()), ..Default::default() });
    check("row-root-ends", &v1::ClusterRoot { key_ends: 7, ..Default::default() });
    check("roster-event-ended-devices", &v1::RosterEvent { ended_devices: ids.clone(), ..Default::default() });
    check("key-backup-revoked", &v1::KeyBackup { revoked_devices: Some(0), ..Default::default() });
    let put = log::CertificatePut { ending_key_ids: ids, subject: "a".into(), ..Default::default() };
    check("certificate-put-ending", &put);
}

#[test]
fn fields_of_the_access_log() {
    let record = Some(ex::access_record());
    check("invitation-put-record", &log::InvitationPut { record: record.clone(), ..Default::default() });
    check("invitation-accept-record", &log::InvitationAccept { record: record.clone(), ..Default::default() });
    check("access-changed-device-end", &log::AccessChanged { device_end_version: 7, ..Default::default() });
    check("row-access-device-end", &row::AccessRow { device_end_version: 7, ..Default::default() });
    check("row-user-rekeying", &row::UserRow { user: None, status_after_rekey: 1, self_sealed_bytes: 300 });
    check("row-access-record", &row::AccessRecordRow { record, hash: ex::hash(3) });
    check("row-access-head", &v1::AccessHead { height: 7, hash: ex::hash(3) });
    check("row-logged-root", &row::LoggedRoot { user: "bob".into(), fingerprint: ex::hash(3), is_spare_admin: true });
    check("row-logged-user", &row::LoggedUser { user_key: ex::hash(9), is_admin: true, is_revoked: true });
    check("row-logged-key", &row::LoggedKey { user: "bob".into(), has_ended: true, accepted_by: ex::id(2) });
    let invitation = row::LoggedInvitation {
        key_fingerprint: ex::hash(3),
        signer: "alice".into(),
        signer_key: ex::id(1),
        signer_device: ex::id(2),
    };
    check("row-logged-invitation", &invitation);
}

#[test]
fn fields_of_closed_restores() {
    check("recovery-closed", &log::Recovery { is_closed: true, lost_from_ms: ex::AT, ..Default::default() });
    let restore = row::RestoreRow {
        is_closed: true,
        lost_from_ms: 5,
        access_height: 6,
        entries_from_ms: 7,
        ..Default::default()
    };
    let access = Some(v1::AccessHead { height: 7, hash: ex::hash(3) });
    check("restore-notice-access", &v1::RestoreNotice { access, ..Default::default() });
    check("row-restore-closed", &restore);
    check("row-member-barred", &row::MemberRow { barred_to: Some(0), ..Default::default() });
}

#[test]
fn fields_of_succession() {
    let valid_devices = vec![vec![1; 16].into()];
    check("state-tick-devices", &log::StateTick { valid_devices, lists_all_devices: true, ..Default::default() });
    check("room-forget-actor", &log::RoomForget { actor: "bob".into(), origin: "device".into(), ..Default::default() });
    check("roster-event-returning", &v1::RosterEvent { returning_key: vec![2; 32].into(), ..Default::default() });
}

#[test]
fn addresses_of_credential_bundles() {
    check("row-addresses", &row::AddressesRow { user_key: vec![2; 32].into(), addresses: vec!["n1:7400".into()] });
    check("node-remove-forced", &log::NodeRemove { node_id: 3, force: true, ..Default::default() });
}

#[test]
fn rows_of_the_oldest_client() {
    let cluster = row::ClusterRow { oldest_client_level: 14, older_clients_since_ms: 7, ..Default::default() };
    check("row-cluster-oldest-client", &cluster);
    let sign_ins = vec![row::OlderSignIn { device_id: vec![2; 16].into(), seen_ms: 7 }];
    check("row-older-clients", &row::OlderClientsRow { sign_ins });
}

#[test]
fn rows_of_quotas() {
    let rooms = vec![v1::RoomQuota { filter: "logs.>".into(), size_bytes: 1 << 30 }];
    check("row-quotas", &v1::Quotas { rooms, rooms_per_user: 100 });
    check("row-room-count", &row::RoomCountRow { count: 3 });
    check("row-directory-creator", &row::DirectoryRow { creator: "alice".into(), ..row::DirectoryRow::default() });
}

#[test]
fn fields_of_restores() {
    let notice = Some(ex::restore_notice());
    check(
        "recovery-with-notice",
        &log::Recovery { node_id: 1, history: ex::AT, notice: notice.clone(), ..Default::default() },
    );
    check("consumer-ack-history", &log::ConsumerAck { history: Some(0), ..ex::consumers::failed() });
    let restores = vec![row::RestoreRow { history: ex::AT, at_ms: ex::AT + 1, notice, ..Default::default() }];
    check("row-group-restores", &row::GroupRow { restores, ..row::GroupRow::default() });
    check("row-mailbox-taken", &row::MailboxRow { last_sequence: 7_000, letters: 2, bytes: 30, taken: Some(5) });
}

/// Fields that were added to existing commands: without them the bytes stay unchanged.
#[test]
fn fields_of_level_5() {
    for (name, command) in ex::level_5() {
        check(
            &format!("proposal-{name}"),
            &log::Proposal { at_ms: ex::AT, command: Some(command), ..log::Proposal::default() },
        );
    }
    check("publish-group-kept", &log::PublishGroup { kept_ms: 60_000, ..ex::publish_group() });
    check("row-group-time-in-doubt", &row::GroupRow { at_ms: ex::AT, time_in_doubt: true, ..row::GroupRow::default() });
    check("row-producer-kept", &row::ProducerRow { kept_ms: 60_000, ..ex::producer_row() });
    check("row-consumer-waits", &ex::consumers::waiting_row());
    check("row-consumer-paused", &ex::consumers::paused_row());
    check("row-room-closed", &row::RoomRow { purged_below: 3, closed_ms: ex::AT, ..ex::room_row() });
    check("row-access-rekeyed", &row::AccessRow { user_key: ex::hash(9), ..ex::access_row() });
    let user = v1::User { key_change: Some(ex::key_change_proof()), ..ex::user() };
    check("row-user-rekeyed", &row::UserRow { user: Some(user), ..Default::default() });
}

#[test]
fn fields_of_level_6() {
    for (name, command) in ex::level_6() {
        check(
            &format!("proposal-{name}"),
            &log::Proposal { at_ms: ex::AT, command: Some(command), ..log::Proposal::default() },
        );
    }
    check("row-consumer-key", &ex::consumers::row_with_key());
    check("publish-group-ttl", &log::PublishGroup { ttl_ms: 600_000, ..ex::publish_group() });
    check("row-span-expires", &row::SpanRow { expires_ms: ex::AT, ..ex::span_row() });
    check("row-room-expired", &row::RoomRow { ttl_ms: 600_000, expired: 1, ..ex::room_row() });
    let room = row::RoomRow { ids_since_ms: ex::AT, spare_admin_at_creation: true, ..Default::default() };
    check("row-room-spare-admin", &room);
    check("row-directory-spare-admin", &row::DirectoryRow { spare_admin: Some(ex::signed()), ..Default::default() });
    check("row-audit-member", &row::AuditRow { entry: None, is_of_member: true });
    check("row-group-audit-members", &row::GroupRow { audit_member_entries: 2, ..Default::default() });
    check("row-room-until-acked", &row::RoomRow { until_acked: true, ..ex::room_row() });
    check("roster-event-until-acked", &v1::RosterEvent { until_acked: Some(false), ..ex::roster_event() });
}

#[test]
fn fields_of_level_7() {
    check("consumer-fetch-id", &log::ConsumerFetch { fetch_id: 7, ..ex::consumers::fetch_with_keys() });
    check("consumer-ack-fetch-id", &log::ConsumerAck { fetch_id: 7, ..ex::consumers::failed() });
    check("unacked-run-unconfirmed", &row::UnackedRun { fetch_id: 7, unconfirmed: true, ..Default::default() });
}

#[test]
fn fields_of_level_14() {
    check("unacked-run-ack-wait", &row::UnackedRun { ack_wait_ms: 30_000, ..Default::default() });
    check("unacked-run-lease", &row::UnackedRun { lease_id: 7, prefetched: true, ..Default::default() });
    check("settlement-lease", &v1::Settlement { lease_id: 7, ..Default::default() });
    check("consumer-fetch-prefetch", &log::ConsumerFetch { prefetch: 3, ..Default::default() });
    check("proposal-follows-outage", &log::Proposal { follows_outage: true, ..Default::default() });
    check("row-group-outages", &row::GroupRow { outages_ms: 35_000, outage_ended_ms: ex::AT, ..Default::default() });
    check("row-consumer-leases", &row::ConsumerRow { last_lease_id: 7, outages_ms: 35_000, ..Default::default() });
    check("row-dead-lease", &row::DeadRow { lease_id: 7, ..Default::default() });
    check("row-keyring-first", &row::KeyringRow { first_sequence: 3, ..Default::default() });
    check("row-ticket-first", &row::TicketRow { first_sequence: 3, ..Default::default() });

    let gaps = vec![log::RoomRange { room_id: ex::id(4), start: 3, end: 9 }];
    check("segment-rewrite-gaps", &log::SegmentRewrite { gaps, ..Default::default() });
    check("row-span-gap", &row::SpanRow { is_deleted: true, ..ex::span_row() });
    check("row-span-parts", &row::SpanRow { sizes: vec![1, 2].into(), upload: 7, ..ex::span_row() });
    let unswept = vec![v1::SequenceRange { start: 0, end: 256 }];
    check(
        "row-room-gaps",
        &row::RoomRow { deleted_entries: 6, deleted_below: 9, swept_to: 300, unswept, ..Default::default() },
    );

    let upload = Some(v1::Upload { id: 7, parts: 2, resumable: false });
    check("outgoing-message-upload", &v1::OutgoingMessage { upload, ..Default::default() });
    check("row-room-files", &row::RoomRow { files: 1, uploading_entries: 2, uploading_bytes: 3, ..Default::default() });
    check("row-room-untracked-parts", &row::RoomRow { untracked_below: 9, ..Default::default() });
    let file = row::FileRow {
        user: "alice".into(),
        first_sequence: 1,
        end_sequence: 3,
        parts: 2,
        bytes: 4,
        is_complete: true,
        message_sequence: 5,
        is_dropped: true,
        used_ms: ex::AT,
        due_ms: ex::AT + 1,
        is_resumable: false,
    };
    check("row-file", &file);
    check("row-file-resumable", &row::FileRow { is_resumable: true, ..Default::default() });
    check("row-file-message", &row::FileMessageRow { upload: 7 });
    let unpurged = Some(v1::SequenceRange { start: 3, end: 9 });
    check("row-room-unpurged", &row::RoomRow { unpurged, ..Default::default() });

    check("state-write-lag", &log::StateWrite { lag_ms: 7, ..Default::default() });
    check("row-writer-quotas", &row::WriterRow { state_keyrings: 2, schedule_keyrings: 3, ..Default::default() });
    check("row-skipped-revisions", &row::SkippedRevisionsRow { after: 7 });
}

#[test]
fn rows_of_level_9() {
    let id = Some(Box::new(v1::MessageId {
        text: "order-17".into(),
        room_wide: true,
        producer_id: vec![1; 8].into(),
        ..Default::default()
    }));
    check("outgoing-message-id", &v1::OutgoingMessage { id, ..Default::default() });
    check("row-message-id", &row::MessageIdRow { sequence: 7, digest: Some(9), ..Default::default() });
    check("row-id-page", &row::IdPageRow { hashes: ex::id(1), last_ms: ex::AT });
    check("row-id-log", &row::IdLogRow { count: 1, first_chunk: 2, end_chunk: 3, indexed: 4, swept_to: 5, due_ms: 6 });
    let chunk = row::IdChunkRow {
        hashes: vec![1; 12].into(),
        templates: vec![row::MessageIdRow { is_content_short: true, ..Default::default() }],
        template_indexes: vec![2],
        first_sequence: 3,
        sequence_skips: vec![-4],
        checksums: vec![5],
        key_tags: vec![6],
        digests: vec![7],
        first_ms: 8,
        last_ms: 9,
    };
    check("row-id-chunk", &chunk);
    check("row-id-index", &row::IdIndexRow { children: 1, first_chunk: 2, entries: vec![3; 6].into() });
    check("row-room-ids", &row::RoomIdsRow { count: 65, first_page: 2, forgotten_ms: ex::AT, due_ms: ex::AT + 1 });
    check("row-skip-page", &row::SkipPageRow { bits: vec![1, 0, 2, 0], sum: 3, due_ms: ex::AT });
    let runs = vec![row::ExpiringRun { first_sequence: 7, count: 2, expires_ms: ex::AT }];
    check("row-expiring", &row::ExpiringRow { runs });
    check("row-dead", &row::DeadRow { deliveries: 3, key: 4, reason: "exit 1".into(), failed_ms: ex::AT, lease_id: 0 });
    let shelf = |count| Some(row::ShelfRow { count, first_sequence: 3, end_sequence: 9 });
    let shared_with = vec!["bob".to_owned()];
    let consumer =
        row::ConsumerRow { dead: shelf(1), revived: shelf(2), is_indexed: true, due_ms: ex::AT, ..Default::default() };
    check("row-consumer-shelves", &row::ConsumerRow { shared_with: shared_with.clone(), ..consumer });
    let filter =
        row::FilterRow { key_header: "host".into(), created_ms: ex::AT, from_earliest: true, ..Default::default() };
    check("row-filter", &row::FilterRow { paused: true, shared_with, ..filter });
    check(
        "row-sweep",
        &row::SweepRow { after_room: ex::id(1), change: None, removes_before_ms: ex::AT, fills_gaps: true },
    );
}

#[test]
fn fields_of_level_8() {
    check("row-group-level", &row::GroupRow { feature_level: 8, recovered_ms: ex::AT, ..Default::default() });
    check("row-room-keyrings", &row::RoomRow { keyrings: true, ..ex::room_row() });
    check("row-revocation-keyrings", &row::RevocationRow { number: 5, only_keyrings: true });
    check(
        "row-key-pool-keyrings",
        &row::KeyPoolRow { reads_keyrings: true, letters_until_ms: ex::AT, ..Default::default() },
    );
    check("row-keyring", &ex::keys::keyring_row());
    check("row-wrap", &row::WrapRow { ciphertext: ex::hash(1) });
    check("row-ticket", &row::TicketRow { ticket: ex::hash(2), end_sequence: 9, is_idle: true, first_sequence: 0 });
    let newest = vec![row::NewestKeyring { device_id: ex::id(1), keyring_id: ex::hash(6) }];
    check("row-writer", &row::WriterRow { newest, day: 20_000, keyrings: 2, ..Default::default() });
    check("access-changed-home", &log::AccessChanged { is_home: true, ..Default::default() });
    check("keys-publish-keyrings", &log::KeysPublish { reads_keyrings: true, ..Default::default() });
    let sealed = v1::SealedBody {
        keyring_id: ex::hash(6),
        ticket: ex::hash(2),
        keeps_ticket: true,
        in_memory: true,
        ..Default::default()
    };
    check("sealed-body-keyring", &sealed);
    check_document(&ex::keys::keyring());
}

#[test]
fn every_kind_of_reply() {
    use log::reply::Reply;
    for reply in ex::replies() {
        let name = match &reply {
            Reply::Rejected(_) => "rejected",
            Reply::Done(_) => "done",
            Reply::Access(_) => "access",
            Reply::User(_) => "user",
            Reply::Room(_) => "room",
            Reply::Roster(_) => "roster",
            Reply::Publish(_) => "publish",
            Reply::DeviceList(_) => "device-list",
            Reply::Grants(_) => "grants",
            Reply::Keys(_) => "keys",
            Reply::Claimed(_) => "claimed",
            Reply::Sent(_) => "sent",
            Reply::Consumer(_) => "consumer",
            Reply::Fetched(_) => "fetched",
            Reply::Settled(_) => "settled",
            Reply::State(_) => "state",
            Reply::Lock(_) => "lock",
            Reply::CommandBatch(_) => "command-batch",
        };
        check(&format!("reply-{name}"), &log::Reply { at_ms: ex::AT, reply: Some(reply) });
    }
    assert_eq!(ex::replies().len(), 18, "one of each kind");
}

#[test]
fn every_row() {
    let group = row::GroupRow { at_ms: ex::AT, rooms: 3, segment_bytes: 4, segment: 5, ..row::GroupRow::default() };
    check("row-group", &group);
    check("row-group-live", &row::GroupRow { segment_live: 6, ..group.clone() });
    let cluster = row::ClusterRow { cluster_id: ex::id(1), shards: 8, feature_level: 1, ..row::ClusterRow::default() };
    check("row-key-pool", &ex::keys::pool_row());
    check("row-key-pool-taken", &ex::keys::taken_pool_row());
    check("row-key-pool-recoveries", &row::KeyPoolRow { recoveries: 1, ..ex::keys::pool_row() });
    check("row-mailbox", &row::MailboxRow { last_sequence: 7, letters: 2, bytes: 30, taken: None });
    check("row-letter", &ex::keys::letter());
    check("row-key-backup", &ex::keys::backup_row());
    check("row-backed-up-key", &ex::keys::backed_up_key());
    check("row-consumer", &ex::consumers::row());
    check("row-cluster", &cluster);
    check("row-cluster-backup", &row::ClusterRow { backup_ms: 7, ..row::ClusterRow::default() });
    check("row-cluster-nodes", &row::ClusterRow { nodes_version: 3, ..cluster });
    check("row-node", &row::NodeRow { node: Some(ex::node()), ..row::NodeRow::default() });
    check("row-node-state", &ex::node_row());
    check("row-node-spares", &row::NodeRow { spares: vec![ex::spare()], expects_spares: true, ..Default::default() });
    check("row-user", &row::UserRow { user: Some(ex::user()), ..Default::default() });
    check("row-directory", &ex::directory_row());
    check("row-subject", &row::SubjectRow { room_id: ex::id(2) });
    check("row-request", &ex::request_row());
    check("row-room", &ex::room_row());
    let member = row::MemberRow { role: 2, key_fingerprint: ex::hash(3), since_sequence: 4, ..Default::default() };
    check("row-member", &member);
    check("row-member-revocation", &row::MemberRow { revocation: 5, ..member });
    check("row-epoch-bump", &v1::EpochBump { epoch: 2, from_sequence: 7, user: "bob".into() });
    check("row-revocation", &row::RevocationRow { number: 5, only_keyrings: false });
    check("row-roster", &row::RosterRow { entry: Some(ex::roster_entry()), watch_floor: 0 });
    check("row-producer", &ex::producer_row());
    check("row-answers", &ex::answers_row());
    check("row-producer-count", &row::ProducerCountRow { count: 64 });
    check("row-device-list", &ex::device_list_row());
    check("row-device", &row::DeviceRow { bundle: Some(ex::signed()) });
    let segment = row::SegmentRow { length: 64 << 20, hash: ex::hash(9), ..Default::default() };
    check("row-segment", &segment);
    check("row-segment-live", &row::SegmentRow { live: 5, ..segment.clone() });
    check("row-segment-rewritten", &row::SegmentRow { live: 5, rewrite: 2, first: 3, expires_ms: ex::AT, ..segment });
    let wipes = row::Wipes {
        asked: 3,
        done: 2,
        below_segment: 5,
        expired_ms: ex::AT,
        deleted_ms: ex::AT,
        erasing: 1,
        has_deleted_wraps: false,
    };
    let wiped = row::GroupRow { wipes: Some(wipes), rewrites: 2, segment_expires_ms: ex::AT, ..Default::default() };
    check("row-group-wipes", &wiped);
    check("row-erasing", &row::ErasingRow { wipe: 3 });
    check("row-room-retained", &ex::retained_room_row());
    check("row-span", &ex::span_row());
    check("row-access", &ex::access_row());
    check("row-audit", &row::AuditRow { entry: Some(ex::audit_entry()), is_of_member: false });
    check("row-group-audit", &row::GroupRow { audit_entries: 2, audit_hash: ex::hash(3), ..group.clone() });
    check("row-group-revocations", &row::GroupRow { revocations: 5, ..group.clone() });
    check("row-group-recoveries", &row::GroupRow { recoveries: 1, ..group.clone() });
    check("row-group-access", &row::GroupRow { access_version: 7, ..group });
}

#[test]
fn rows_of_state() {
    let size = row::StateSize { keys: 1, locks: 2, schedules: 3, bytes: 4, history_bytes: 5, suspended: 6 };
    let state = row::ShardState {
        revision: 7,
        restored_revision: 8,
        size: Some(size),
        firings: 9,
        awaits_start: true,
        started_ms: 10,
    };
    check("row-group-state", &row::GroupRow { state: Some(state), ..row::GroupRow::default() });
    let room = row::RoomStateRow { size: Some(size), floor: 7, removed_revision: 8, trim_due_ms: ex::AT, writers: 9 };
    check("row-room-state", &room);
    check("row-state-entry", &ex::state::entry());
    check("row-state-changes", &row::ChangesRow { changes: vec![ex::state::entry()] });
    let answer = Some(ex::state::answer());
    check("row-state-writer", &row::StateWriterRow { number: 1, digest: 2, answer, reject: None, is_idle: true });
    check("row-keyring-entries", &row::KeyringRow { entries: 3, ..ex::keys::keyring_row() });
}

#[test]
fn what_lies_in_snapshots() {
    check("snapshot-manifest", &ex::snapshot_manifest());
}

#[test]
fn what_lies_in_segments() {
    check("delivery-message", &ex::delivery(v1::delivery::Entry::Message(ex::stored_message())));
    check("delivery-part", &ex::delivery(v1::delivery::Entry::Part(ex::stored_message())));
    check("delivery-roster", &ex::delivery(v1::delivery::Entry::Roster(ex::roster_entry())));
}

#[test]
fn envelopes_and_records() {
    let headers = ex::stored_message().headers;
    check("envelope", &v1::Envelope { headers: headers.clone(), id: "order-17".into(), body: "body".into() });
    let head = v1::SealedBody { session_id: ex::hash(1), has_envelope: true, naming_key: 2, ..Default::default() };
    let item = v1::RunItem { salt: ex::id(3), headers, ciphertext: "ciphertext".into() };
    let run = v1::SealedRun { head: Some(head), items: vec![item] };
    let stored = v1::StoredRun {
        count: 1,
        user: "alice".into(),
        device_id: ex::id(4),
        producer_id: ex::id(5).slice(..8),
        first_number: 6,
        sealed: run.encode_to_vec().into(),
        originals: vec![v1::Original::default()],
    };
    check("delivery-run", &ex::delivery(v1::delivery::Entry::Run(stored)));
    let with_id = v1::StoredMessage { id: "order-17".into(), ..ex::stored_message() };
    check("delivery-message-id", &ex::delivery(v1::delivery::Entry::Message(with_id)));
    let envelopes = Some(v1::Run { key: ex::hash(1), root: ex::hash(2), count: 3 });
    check("sealed-content-envelopes", &v1::SealedContent { envelopes, ..Default::default() });

    let id = Some(Box::new(v1::MessageId { readable_hashes: vec![ex::id(1)], ..Default::default() }));
    let message =
        v1::OutgoingMessage { id, run_position: Some(0), original_id: "order-17".into(), ..Default::default() };
    check("outgoing-message-run", &message);
    check("message-erase-stored", &log::MessageErase { stored_ms: ex::AT, ..Default::default() });
}

#[test]
fn naming_keys() {
    check("roster-event-hides-ids", &v1::RosterEvent { hides_ids: true, ..Default::default() });
    check("keyring-terms-names", &v1::KeyringTerms { is_for_state: true, is_for_names: true, ..Default::default() });
    check("keyring-put-replaces", &v1::PutKeyringRequest { replaces: ex::hash(1), ..Default::default() });
    let terms = v1::StateTerms { has_envelope: true, naming_key: 1, id: "order-17".into(), ..Default::default() };
    check("state-terms-envelope", &terms);
    let room = row::RoomRow {
        hides_ids: true,
        envelopes_from: Some(1),
        readable_ids_until_ms: ex::AT,
        naming_keyring: ex::hash(2),
        naming_changes: vec![3, 4],
        named_ids_ms: ex::AT + 1,
        ..Default::default()
    };
    check("row-room-envelopes", &room);
}

/// The payload's bytes and the signature over them: Ed25519 is deterministic.
fn check_document<D: Document + PartialEq>(document: &D) {
    check(&format!("document-{}", D::TYPE), document);
    check(&format!("signed-{}", D::TYPE), &ex::sign(document));
    let key = ex::signing_key().verifying_key();
    let verified = ex::sign(document).verify::<D>(ex::CLUSTER, &[key.as_bytes()]).unwrap();
    assert!(verified == *document);
}

#[test]
fn every_signed_document() {
    check_document(&ex::bundle());
    check_document(&ex::device_list());
    check_document(&ex::roster_event());
    check_document(&ex::claims());
    check_document(&ex::keys::backup());
    check_document(&ex::key_change());
}

#[test]
fn checkpoints() {
    check("checkpoint-head", &ex::checkpoint_head());
}
