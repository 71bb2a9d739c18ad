//! The invariants of one-time keys, mailboxes and backups.

use unibus_proto::id::DeviceId;
use unibus_proto::limits::ONE_TIME_KEYS_MAX;
use unibus_proto::row::{KeyBackupRow, KeyPoolRow, MailboxRow};
use unibus_proto::v1::{Mail, OneTimeKey, Signed};

use crate::invariants::{Result, check_each_row, count_rows, ensure};
use crate::key::{self, Key, ordinal};
use crate::rows::{self, Rows};

pub(crate) fn check_invariants(rows: &dyn Rows) -> Result {
    let (mut keys, mut letters) = (0, 0);
    check_each_row::<KeyPoolRow>(rows, &[ordinal::KEY_POOL], |key, pool| {
        let Key::KeyPool(user, device) = key else { return Ok(()) };
        keys += u64::from(pool.available);
        check_key_pool(rows, user, device, &pool)
    })?;
    check_each_row::<MailboxRow>(rows, &[ordinal::MAILBOX], |key, mailbox| {
        let Key::Mailbox(user, device) = key else { return Ok(()) };
        letters += u64::from(mailbox.letters);
        check_mailbox(rows, user, device, &mailbox)
    })?;
    check_each_row::<KeyBackupRow>(rows, &[ordinal::KEY_BACKUP], |key, backup| {
        let Key::KeyBackup(user) = key else { return Ok(()) };
        check_key_backup(rows, user, &backup)
    })?;
    ensure(keys == count_rows(rows, &[ordinal::ONE_TIME_KEY]), || "one-time keys without a pool".into())?;
    ensure(letters == count_rows(rows, &[ordinal::LETTER]), || "letters without a mailbox".into())
}

/// Checks that a pool of one-time keys belongs to an active device, that its count is right, and that no key id exceeds
/// its highest id.
fn check_key_pool(rows: &dyn Rows, user: &str, device: DeviceId, pool: &KeyPoolRow) -> Result {
    ensure(rows::exists(rows, &Key::Device(user, device)), || "its device is not live".into())?;
    let (from, to) = key::range_of_device(ordinal::ONE_TIME_KEY, user, device);
    let found = rows.scan(&from, &to, usize::MAX);
    let taken: u32 = pool.takers.iter().map(|taker| taker.keys).sum();
    ensure(taken + pool.available <= ONE_TIME_KEYS_MAX, || {
        format!("{taken} keys were taken of it, it has counted others")
    })?;
    ensure(found.len() == pool.available as usize, || format!("{} keys, it counts {}", found.len(), pool.available))?;
    found.into_iter().try_for_each(|(key, value)| {
        let signed: Signed = rows::decode(&key, value);
        let id = signed.decode_unverified::<OneTimeKey>().map_err(|error| error.to_string())?.key_id;
        let is_there = Key::parse(&key) == Some(Key::OneTimeKey(user, device, id));
        ensure(is_there && id <= pool.highest_id, || format!("key {id} stands elsewhere, or above the highest"))
    })
}

/// Checks that a key backup's count of keys is right, and that no key belongs to a later version of the backup.
fn check_key_backup(rows: &dyn Rows, user: &str, backup: &KeyBackupRow) -> Result {
    let found = |from, to| {
        let (from, to) = key::range_of_backups(user, from, to);
        rows.scan(&from, &to, usize::MAX).len()
    };
    let (now, later) = (found(backup.version, backup.version + 1), found(backup.version + 1, u64::MAX));
    ensure((now, later) == (backup.keys as usize, 0), || {
        format!("{now} keys, it counts {}; {later} of later ones", backup.keys)
    })
}

/// Checks that a mailbox belongs to an active device, that its counts are right, and that its letters end at its last
/// sequence. Only a restore may leave a gap in the sequences.
fn check_mailbox(rows: &dyn Rows, user: &str, device: DeviceId, mailbox: &MailboxRow) -> Result {
    ensure(rows::exists(rows, &Key::Device(user, device)), || "its device is not live".into())?;
    let (from, to) = key::range_of_device(ordinal::LETTER, user, device);
    let letters = rows.scan(&from, &to, usize::MAX).into_iter().map(|(key, value)| rows::decode::<Mail>(&key, value));
    let letters: Vec<Mail> = letters.collect();
    let bytes: usize = letters.iter().map(|letter| letter.ciphertext.len()).sum();
    ensure((letters.len(), bytes) == (mailbox.letters as usize, mailbox.bytes as usize), || {
        format!("{} letters of {bytes} bytes, it counts {mailbox:?}", letters.len())
    })?;
    if let Some(taken) = mailbox.taken {
        let last = letters.last().map_or(taken, |letter| letter.sequence);
        let is_sound = last == mailbox.last_sequence && letters.iter().all(|letter| letter.sequence > taken);
        return ensure(is_sound, || format!("its letters do not lie between the sequences of {mailbox:?}"));
    }
    let first = mailbox.last_sequence + 1 - letters.len() as u64;
    let expected = first..=mailbox.last_sequence;
    ensure(letters.iter().map(|letter| letter.sequence).eq(expected), || "its letters have a gap".into())
}
