//! One-time keys of devices. A device fills its pool with keys, and other devices claim them, even while the owner is
//! offline. No key is handed out twice: the lowest id goes first, ids only increase, and a retried claim gets its first
//! answer again.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most};
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::limits::{DEVICES_PER_REQUEST_MAX, LETTERS_GRACE, ONE_TIME_KEYS_MAX, ONE_TIME_KEYS_PER_TAKER_MAX};
use unibus_proto::log::{KeysClaim, KeysPublish};
use unibus_proto::row::{KeyPoolRow, KeyTaker};
use unibus_proto::v1::{ClaimKeysResponse, ClaimedKey, DeviceName, OneTimeKey, PublishKeysResponse, Reject, Signed};
use unibus_trust::mutants;

use crate::e2e::mailbox;
use crate::key::{self, Key, ordinal};
use crate::request::run_once_per_request;
use crate::room::epoch;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step};

/// Parses a device name into its user and device id, without checking that the device is active.
pub(crate) fn parse_device(name: Option<&DeviceName>) -> Result<(Handle, DeviceId), Reject> {
    let name = name.ok_or_else(|| invalid("device: not set, expected a user and a device id"))?;
    Ok((parse(&name.user)?, DeviceId::from_bytes(&name.device_id).map_err(invalid)?))
}

/// Parses a device name into its user and device id. Fails unless the device is active.
pub(crate) fn parse_live_device(rows: &dyn Rows, name: Option<&DeviceName>) -> Result<(Handle, DeviceId), Reject> {
    let (user, device) = parse_device(name)?;
    require(rows::exists(rows, &Key::Device(user.as_str(), device)), || {
        reject(ErrorCode::DeviceNotFound, format!("device {device} is not, or no longer, on the list of user {user}"))
    })?;
    Ok((user, device))
}

pub(crate) fn publish_one_time_keys(step: &mut Step<'_>, publish: KeysPublish) -> Result<CommandReply, Reject> {
    let (user, device) = parse_live_device(step.rows, publish.device.as_ref())?;
    let owner = (user.as_str(), device);
    let before: Option<KeyPoolRow> = rows::get(step.rows, &Key::KeyPool(owner.0, device));
    let needed_letters = before.as_ref().is_some_and(|pool| needs_letters(pool, step.now()));
    let mut pool = before.unwrap_or_default();
    require_at_most(publish.one_time_keys.len(), ONE_TIME_KEYS_MAX as usize, "one-time keys")?;
    let (mut new, mut kept) = (Vec::new(), BTreeSet::new());
    for signed in publish.one_time_keys {
        let id = validate_one_time_key(owner, &signed, false)?;
        match rows::get::<Signed>(step.rows, &Key::OneTimeKey(owner.0, device, id)) {
            Some(known) => {
                require(known.payload == signed.payload, || key_id_reused_error(id))?;
                kept.insert(id);
            }
            // Claimed already.
            None if id <= pool.highest_id => {}
            None => new.push((id, signed)),
        }
    }
    let is_of_before = pool.recoveries != step.group.recoveries;
    if is_of_before {
        kept.clear();
    }
    let lost =
        if publish.replace || is_of_before { row_keys_of_unlisted_keys(step.rows, owner, &kept) } else { Vec::new() };
    require(new.is_sorted_by(|(before, _), (id, _)| before < id), || invalid("one-time keys: their ids do not rise"))?;
    pool.available -= lost.len() as u32;
    require_at_most(pool.available as usize + new.len(), ONE_TIME_KEYS_MAX as usize, "one-time keys of a device")?;
    if publish.replace {
        pool.fallback = None;
    }
    if let Some(fallback) = publish.fallback_key {
        validate_one_time_key(owner, &fallback, true)?;
        pool.fallback_used &= pool.fallback.as_ref().is_some_and(|known| known.payload == fallback.payload);
        pool.fallback = Some(fallback);
    }
    pool.recoveries = step.group.recoveries;
    pool.highest_id = new.last().map_or(pool.highest_id, |(id, _)| *id);
    pool.available += new.len() as u32;
    if !new.is_empty() {
        pool.takers.clear();
    }
    if step.has_keyrings_level() {
        if publish.reads_keyrings && !pool.reads_keyrings && needed_letters {
            pool.letters_until_ms = step.now().saturating_add(LETTERS_GRACE.as_millis() as u64);
        }
        pool.reads_keyrings = publish.reads_keyrings;
        if !publish.reads_keyrings && !needed_letters {
            epoch::record_reader_change(step, owner.0);
        }
    }
    lost.iter().for_each(|key| step.rows.delete(key));
    new.iter().for_each(|(id, signed)| rows::put(step.rows, &Key::OneTimeKey(owner.0, device, *id), signed));
    rows::put(step.rows, &Key::KeyPool(owner.0, device), &pool);
    Ok(CommandReply::Keys(PublishKeysResponse {
        available: pool.available,
        highest_id: pool.highest_id,
        fallback_used: pool.fallback_used,
        letters_taken: mailbox::last_taken_sequence(step.rows, owner.0, device),
    }))
}

/// Returns whether a device still needs its keys in letters (encrypted messages to its mailbox), because it may run a
/// client that cannot read keyrings.
pub(crate) fn needs_letters(pool: &KeyPoolRow, now_ms: u64) -> bool {
    !pool.reads_keyrings || now_ms < pool.letters_until_ms
}

/// Returns the row keys of a device's one-time keys whose ids are not in `kept`.
fn row_keys_of_unlisted_keys(rows: &dyn Rows, (user, device): (&str, DeviceId), kept: &BTreeSet<u64>) -> Vec<Bytes> {
    let (from, to) = key::range_of_device(ordinal::ONE_TIME_KEY, user, device);
    let all = rows.scan(&from, &to, usize::MAX).into_iter().map(|(key, _)| key);
    all.filter(|key| !matches!(Key::parse(key), Some(Key::OneTimeKey(.., id)) if kept.contains(&id))).collect()
}

/// Checks that a one-time key names this device and has the right `fallback` flag, and returns its id. The signature is
/// checked elsewhere: by the proposing node, and by the device that claims the key.
fn validate_one_time_key((user, device): (&str, DeviceId), signed: &Signed, fallback: bool) -> Result<u64, Reject> {
    let key: OneTimeKey = signed.decode_unverified().map_err(invalid)?;
    parse_hash(&key.key, "one-time key")?;
    let is_its_own = key.user == user && key.device_id == device.0[..];
    require(is_its_own, || invalid(format!("one-time key {}: it is of another device", key.key_id)))?;
    require(key.fallback == fallback && key.key_id > 0, || {
        invalid(format!(
            "one-time key {} is invalid: its id must be 1 or higher, and its `fallback` flag must be set only if it \
             is published as the fallback key",
            key.key_id
        ))
    })?;
    Ok(key.key_id)
}

fn key_id_reused_error(id: u64) -> Reject {
    let message = format!(
        "cannot publish one-time key {id}: this device has already used that id for a different key, so its key store \
         was probably rolled back to an older copy; enroll the device again with new keys"
    );
    reject(ErrorCode::IdReused, message)
}

pub(crate) fn claim_one_time_keys(step: &mut Step<'_>, claim: &KeysClaim) -> Result<CommandReply, Reject> {
    require_at_most(claim.devices.len(), DEVICES_PER_REQUEST_MAX, "devices of a claim")?;
    let taker = claim.claimant.as_ref().map_or("", |claimant| &claimant.user);
    run_once_per_request(step, &claim.request_id, "KeysClaim", &claim.encode_to_vec(), |step| {
        let recoveries = step.group.recoveries;
        let taken = claim.devices.iter().map(|device| {
            let found = parse_live_device(step.rows, Some(device)).ok();
            let key = found.and_then(|(user, id)| pop_one_time_key(step.rows, (user.as_str(), id), taker, recoveries));
            ClaimedKey { device: Some(device.clone()), key }
        });
        CommandReply::Claimed(ClaimKeysResponse { keys: taken.collect() })
    })
}

fn pop_one_time_key(
    rows: &mut dyn Rows,
    (user, device): (&str, DeviceId),
    taker: &str,
    recoveries: u64,
) -> Option<Signed> {
    let place = Key::KeyPool(user, device);
    let mut pool: KeyPoolRow = rows::get(rows, &place)?;
    let (from, to) = key::range_of_device(ordinal::ONE_TIME_KEY, user, device);
    // A user who has reached their limit gets the fallback key, so that nobody drains a pool alone.
    let next = if pool.recoveries == recoveries && may_claim_key(&pool, taker) {
        rows.scan(&from, &to, 1).pop()
    } else {
        None
    };
    if next.is_some() {
        count_claim(&mut pool, taker);
    }
    let taken = match next {
        Some((key, value)) if mutants::is(mutants::KEY_TWICE) => Some(rows::decode(&key, value)),
        Some((key, value)) => {
            rows.delete(&key);
            pool.available -= 1;
            Some(rows::decode(&key, value))
        }
        None => {
            pool.fallback_used = pool.fallback.is_some();
            pool.fallback.clone()
        }
    };
    rows::put(rows, &place, &pool);
    taken
}

fn may_claim_key(pool: &KeyPoolRow, taker: &str) -> bool {
    let known = pool.takers.iter().find(|known| known.user == taker);
    known.is_none_or(|known| known.keys < ONE_TIME_KEYS_PER_TAKER_MAX)
}

/// Counts a claimed one-time key against the limit of the user `taker`, who claimed it. Claims of the device's reusable
/// fallback key are not counted, so the list of claiming users is never longer than the number of keys.
fn count_claim(pool: &mut KeyPoolRow, taker: &str) {
    match pool.takers.iter_mut().find(|known| known.user == taker) {
        Some(known) => known.keys += 1,
        None => pool.takers.push(KeyTaker { user: taker.into(), keys: 1 }),
    }
}

/// Deletes the one-time keys and the key pool of a retired or revoked device.
pub(crate) fn delete_key_pool(rows: &mut dyn Rows, user: &str, device: DeviceId) {
    let (from, to) = key::range_of_device(ordinal::ONE_TIME_KEY, user, device);
    rows.scan(&from, &to, usize::MAX).iter().for_each(|(key, _)| rows.delete(key));
    rows::delete(rows, &Key::KeyPool(user, device));
}
