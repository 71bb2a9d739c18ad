//! Examples of one-time keys and mailboxes.

use bytes::Bytes;
use unibus_proto::log::{self, proposal::Command, reply::Reply};
use unibus_proto::row;
use unibus_proto::v1::*;

use super::{AT, hash, id, signed};

fn device() -> DeviceName {
    DeviceName { user: "bob".into(), device_id: id(1) }
}

fn outgoing() -> OutgoingMail {
    OutgoingMail { to: Some(device()), kind: 1, ciphertext: Bytes::from_static(b"sealed") }
}

pub fn commands() -> Vec<Command> {
    let (one_time_keys, fallback_key) = (vec![signed()], Some(signed()));
    vec![
        Command::KeysPublish(log::KeysPublish {
            device: Some(device()),
            one_time_keys,
            fallback_key,
            replace: true,
            reads_keyrings: false,
        }),
        Command::KeysClaim(log::KeysClaim { request_id: id(2), claimant: Some(device()), devices: vec![device()] }),
        Command::MailSend(log::MailSend { request_id: id(3), from: Some(device()), mail: vec![outgoing()] }),
        Command::MailTaken(log::MailTaken { device: Some(device()), up_to: 4 }),
        Command::BackupBegin(log::BackupBegin { backup: Some(signed()) }),
        Command::BackupPut(log::BackupPut { user: "bob".into(), version: 2, keys: vec![backed_up_key()] }),
        Command::KeyringPut(PutKeyringRequest {
            keyring: Some(signed()),
            actor: Some(actor()),
            wraps: vec![wrap()],
            has_more: true,
            replaces: Default::default(),
        }),
        Command::InviteeSet(log::InviteeSet {
            room_id: id(2),
            user: "bob".into(),
            invitation: Some(RoomInvitationProof {
                invitation: Some(signed()),
                user_key: id(3),
                bundle: Some(signed()),
            }),
            ..Default::default()
        }),
        Command::WrapsAdd(log::WrapsAdd {
            room_id: id(2),
            giver: Some(device()),
            wraps: vec![wrap()],
            ..Default::default()
        }),
    ]
}

pub fn replies() -> Vec<Reply> {
    let undelivered = vec![Undelivered { to: Some(device()), code: "QUOTA_EXCEEDED".into() }];
    vec![
        Reply::Keys(PublishKeysResponse { available: 1, highest_id: 2, fallback_used: true, letters_taken: 3 }),
        Reply::Claimed(ClaimKeysResponse { keys: vec![ClaimedKey { device: Some(device()), key: Some(signed()) }] }),
        Reply::Sent(SendMailResponse { undelivered }),
    ]
}

pub fn pool_row() -> row::KeyPoolRow {
    row::KeyPoolRow {
        highest_id: 9,
        available: 2,
        fallback: Some(signed()),
        fallback_used: true,
        ..row::KeyPoolRow::default()
    }
}

pub fn taken_pool_row() -> row::KeyPoolRow {
    row::KeyPoolRow { takers: vec![row::KeyTaker { user: "alice".into(), keys: 3 }], ..pool_row() }
}

pub fn backup() -> KeyBackup {
    KeyBackup { user: "bob".into(), version: 2, key_check: hash(5), created_ms: AT, revoked_devices: None }
}

pub fn backup_row() -> row::KeyBackupRow {
    row::KeyBackupRow { backup: Some(signed()), version: 2, keys: 3 }
}

pub fn backed_up_key() -> BackedUpKey {
    BackedUpKey { session_id: hash(4), first_index: 7, sealed: Bytes::from_static(b"sealed"), is_keyring: false }
}

pub fn letter() -> Mail {
    Mail { sequence: 5, from: Some(device()), kind: 1, ciphertext: Bytes::from_static(b"sealed"), time_ms: AT }
}

fn actor() -> ActorProof {
    ActorProof { user_key: hash(3), bundle: Some(signed()) }
}

fn wrap() -> Wrap {
    Wrap { keyring_id: hash(6), to: Some(device()), ciphertext: Bytes::from_static(b"wrapped") }
}

pub fn keyring() -> Keyring {
    let terms = KeyringTerms {
        room_id: id(2),
        user: "bob".into(),
        device_id: id(1),
        epoch: 3,
        roster_hash: hash(4),
        recovered_ms: AT,
        audience_hash: hash(5),
        is_for_state: false,
        is_for_names: false,
    };
    Keyring { terms: Some(terms), check: hash(7), client_level: 0 }
}

pub fn keyring_row() -> row::KeyringRow {
    row::KeyringRow {
        keyring: Some(signed()),
        actor: Some(actor()),
        is_complete: true,
        end_sequence: 9,
        is_idle: true,
        ..Default::default()
    }
}
