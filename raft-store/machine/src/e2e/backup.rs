//! Users' backups of the keys of encrypted rooms. A user's devices encrypt the keys, the cluster stores and counts
//! them, and only the user's recovery key decrypts them.

use std::collections::BTreeMap;

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most};
use unibus_proto::id::Handle;
use unibus_proto::limits::{BACKUP_KEY_BYTES_MAX, BACKUP_KEYS_MAX, DEVICES_PER_REQUEST_MAX};
use unibus_proto::log::{BackupBegin, BackupPut};
use unibus_proto::row::{DeviceListRow, KeyBackupRow};
use unibus_proto::v1::{BackedUpKey, KeyBackup, Reject};
use unibus_trust::verify_cached;

use crate::key::{self, Key};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum number of keys of earlier backups that one command deletes. Deleting all at once would stall the Raft group.
const DELETE_BATCH_SIZE: usize = 1_000;

pub(crate) fn begin_key_backup(step: &mut Step<'_>, begin: BackupBegin) -> Result<CommandReply, Reject> {
    let signed = begin.backup.as_ref().ok_or_else(|| invalid("no backup"))?;
    let named: KeyBackup = signed.decode_unverified().map_err(invalid)?;
    let user: Handle = parse(&named.user)?;
    let owner: DeviceListRow = rows::get(step.rows, &Key::DeviceList(user.as_str()))
        .ok_or_else(|| reject(ErrorCode::UserNotFound, format!("user {user} has no devices")))?;
    let backup: KeyBackup = verify_cached(step.cluster, signed, &[&owner.user_key]).map_err(invalid)?;
    parse_hash(&backup.key_check, "check of the recovery key")?;
    let place = Key::KeyBackup(user.as_str());
    let before: KeyBackupRow = rows::get(step.rows, &place).unwrap_or_default();
    if before.backup.as_ref().is_some_and(|known| known.payload == signed.payload) {
        return Ok(done());
    }
    require(backup.version == before.version + 1, || version_mismatch(&user, backup.version, before.version + 1))?;
    rows::put(step.rows, &place, &KeyBackupRow { backup: begin.backup, version: backup.version, keys: 0 });
    delete_old_keys(step.rows, &user, backup.version);
    Ok(done())
}

pub(crate) fn put_backed_up_keys(step: &mut Step<'_>, put: BackupPut) -> Result<CommandReply, Reject> {
    let user: Handle = parse(&put.user)?;
    require_at_most(put.keys.len(), DEVICES_PER_REQUEST_MAX, "keys of a backup")?;
    let keys: Vec<_> = put.keys.into_iter().map(validate_backed_up_key).collect::<Result<_, _>>()?;
    let place = Key::KeyBackup(user.as_str());
    let mut backup: KeyBackupRow = rows::get(step.rows, &place).unwrap_or_default();
    require(backup.version == put.version && put.version > 0, || version_mismatch(&user, put.version, backup.version))?;
    let mut better = BTreeMap::<[u8; 32], BackedUpKey>::new();
    for (session, key) in keys {
        let known = better.get(&session).cloned();
        let known = known.or_else(|| rows::get(step.rows, &Key::BackedUpKey(user.as_str(), put.version, session)));
        if known.is_none_or(|known: BackedUpKey| key.first_index < known.first_index) {
            better.insert(session, key);
        }
    }
    let place_of = |session: &[u8; 32]| Key::BackedUpKey(user.as_str(), put.version, *session);
    backup.keys += better.keys().filter(|session| !rows::exists(step.rows, &place_of(session))).count() as u32;
    require(backup.keys <= BACKUP_KEYS_MAX, || {
        let message = format!(
            "cannot add keys to the key backup of {user}: it would hold {} keys, but the limit is {BACKUP_KEYS_MAX}; \
             create a new key backup",
            backup.keys
        );
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    better.iter().for_each(|(session, key)| rows::put(step.rows, &place_of(session), key));
    rows::put(step.rows, &place, &backup);
    delete_old_keys(step.rows, &user, put.version);
    Ok(done())
}

/// Checks the size of a backed-up key, and returns its session id together with the key.
fn validate_backed_up_key(key: BackedUpKey) -> Result<([u8; 32], BackedUpKey), Reject> {
    require_at_most(key.encoded_len(), BACKUP_KEY_BYTES_MAX, "bytes of a key of a backup")?;
    Ok((parse_hash(&key.session_id, "session of a key")?, key))
}

fn version_mismatch(user: &Handle, found: u64, expected: u64) -> Reject {
    let message = format!(
        "cannot write to the key backup of {user}: the request has version {found}, expected version {expected}; \
         another device may have created a new backup, so read the current backup before you retry"
    );
    Reject { expected, ..reject(ErrorCode::SequenceMismatch, message) }
}

/// Deletes a limited number of keys from the user's backups that are older than `version`.
fn delete_old_keys(rows: &mut dyn Rows, user: &Handle, version: u64) {
    let (from, to) = key::range_of_backups(user.as_str(), 0, version);
    rows.scan(&from, &to, DELETE_BATCH_SIZE).iter().for_each(|(key, _)| rows.delete(key));
}
