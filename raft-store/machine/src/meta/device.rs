//! Users' devices. A device's *bundle* holds its public keys, and is signed by the device key and the user key. The
//! user's *device lists* name the bundles, form a hash chain, and are signed by the user key.
//!
//! The checks are public, so that a node can run them before it proposes a command.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::limits::{DEVICE_LIST_BYTES_MAX, DEVICES_MAX, ENDED_DEVICES_MAX};
use unibus_proto::log::{DeviceListPut, DeviceListReply, DeviceListRestore, UserAttach};
use unibus_proto::principal::Principal;
use unibus_proto::row::{DeviceListRow, DeviceRow};
use unibus_proto::v1::{DeviceBundle, DeviceEnd, DeviceList, EndedDevice, Reject, Signed};
use unibus_trust::{parse_public_key, verify_bundle};

use crate::e2e::keys;
use crate::e2e::mailbox;
use crate::event::Event;
use crate::key::{self, Key};
use crate::room::access;
use crate::room::epoch;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// The changes that a user's new, verified device list makes: the devices that it adds and those that it ends.
#[derive(Clone, Debug, PartialEq)]
pub struct DeviceListChange {
    /// The list's version.
    pub version: u64,
    /// SHA-256 of the list's payload.
    pub hash: [u8; 32],
    /// The devices whose bundles were sent with this list, each with its signed bundle.
    pub added: Vec<(DeviceId, Signed)>,
    /// Devices that the list no longer names.
    pub ended: Vec<DeviceId>,
}

/// Checks the next device list of a user against the user's row and the bundles of their live devices.
///
/// The list must be signed by the user key in `row`, and continue the hash chain. Each bundle that it names must be
/// stored already or be included in `put`. A device that it no longer names must be listed as ended, and stay so in all
/// later lists.
pub fn verify_device_list(
    cluster: ClusterId,
    user: &Handle,
    row: &DeviceListRow,
    live: &[Signed],
    put: &DeviceListPut,
) -> Result<DeviceListChange, Reject> {
    let signed = put.device_list.as_ref().ok_or_else(|| invalid("no device list"))?;
    require_at_most(signed.encoded_len(), DEVICE_LIST_BYTES_MAX, "bytes of a device list")?;
    let list: DeviceList = signed.verify(cluster, &[&row.user_key]).map_err(invalid)?;
    require(list.user == user.as_str(), || invalid(format!("device list: it is of {:?}, expected {user}", list.user)))?;
    check_list_continues_chain(row, &list)?;
    let named = check_list_size_and_order(&list)?;
    let live = bundle_hashes_by_device(live);
    let fresh = verify_new_bundles(cluster, user, &row.user_key, &named, &put.bundles)?;
    let kept: BTreeMap<DeviceId, [u8; 32]> =
        live.iter().filter(|(_, hash)| named.contains(*hash)).map(|(&id, &hash)| (id, hash)).collect();
    check_bundles_are_known(&named, &kept, &fresh)?;
    let gone: Vec<DeviceId> =
        live.keys().filter(|id| !kept.contains_key(id) && !fresh.contains_key(id)).copied().collect();
    check_ended_devices(row, &list, &live, &gone, kept.keys().chain(fresh.keys()))?;
    let added = fresh.into_iter().map(|(id, (_, signed))| (id, signed)).collect();
    Ok(DeviceListChange { version: list.version, hash: signed.payload_hash(), added, ended: gone })
}

fn check_list_continues_chain(row: &DeviceListRow, list: &DeviceList) -> Result<(), Reject> {
    let next = row.version + 1;
    if list.version == next && list.previous_hash == row.hash {
        return Ok(());
    }
    let message = match list.version {
        version if version == next => {
            format!(
                "version {next} of the device list does not follow the user's current list: its previous_hash \
                 differs; read the current device list, and sign a new one based on it"
            )
        }
        version => format!(
            "the device list is out of order: it has version {version}, but the user's next version must be {next}; \
             read the current device list, and sign a new one based on it"
        ),
    };
    Err(Reject { expected: next, ..reject(ErrorCode::SequenceMismatch, message) })
}

/// Checks the size and order of a device list, and returns the bundle hashes that it names.
fn check_list_size_and_order(list: &DeviceList) -> Result<BTreeSet<[u8; 32]>, Reject> {
    require_at_most(list.bundle_hashes.len(), DEVICES_MAX, "devices of a list")?;
    require_at_most(list.ended.len(), ENDED_DEVICES_MAX, "ended devices of a list")?;
    require(list.bundle_hashes.is_sorted_by(|a, b| a < b), || {
        invalid("device list: its bundle hashes are not ascending")
    })?;
    list.bundle_hashes.iter().map(|bytes| parse_hash(bytes, "bundle hash")).collect()
}

fn bundle_hashes_by_device(live: &[Signed]) -> BTreeMap<DeviceId, [u8; 32]> {
    let device = |signed: &Signed| {
        let bundle: DeviceBundle = signed.decode_unverified().ok()?;
        Some((DeviceId::from_bytes(&bundle.device_id).ok()?, signed.payload_hash()))
    };
    live.iter().filter_map(device).collect()
}

type NewBundles = BTreeMap<DeviceId, ([u8; 32], Signed)>;

fn verify_new_bundles(
    cluster: ClusterId,
    user: &Handle,
    user_key: &[u8],
    named: &BTreeSet<[u8; 32]>,
    bundles: &[Signed],
) -> Result<NewBundles, Reject> {
    require_at_most(bundles.len(), DEVICES_MAX, "bundles beside a device list")?;
    let mut fresh = BTreeMap::new();
    for signed in bundles {
        let device = verify_bundle(cluster, signed, user, user_key)?;
        require(named.contains(&device.hash), || {
            invalid(format!(
                "the device list was sent with a bundle (signed keys) for device {}, but does not include that \
                 bundle; add the bundle's hash to the list, or omit the bundle",
                device.id
            ))
        })?;
        fresh.insert(device.id, (device.hash, signed.clone()));
    }
    Ok(fresh)
}

/// Checks that each bundle hash in a device list belongs to a stored or newly sent bundle, and that no device has two
/// bundles.
fn check_bundles_are_known(
    named: &BTreeSet<[u8; 32]>,
    kept: &BTreeMap<DeviceId, [u8; 32]>,
    fresh: &NewBundles,
) -> Result<(), Reject> {
    let known: BTreeSet<_> = kept.values().chain(fresh.values().map(|(hash, _)| hash)).collect();
    require(named.iter().all(|hash| known.contains(hash)), || {
        invalid("device list: it names a bundle that is not known; send the bundle along")
    })?;
    let devices: BTreeSet<_> = kept.keys().chain(fresh.keys()).collect();
    require(devices.len() == named.len(), || invalid("device list: it names two bundles of one device"))
}

fn check_ended_devices<'a>(
    row: &DeviceListRow,
    list: &DeviceList,
    live: &BTreeMap<DeviceId, [u8; 32]>,
    gone: &[DeviceId],
    mut now: impl Iterator<Item = &'a DeviceId>,
) -> Result<(), Reject> {
    let before = previously_ended_devices(row);
    let mut ended = BTreeMap::new();
    for device in &list.ended {
        let id = DeviceId::from_bytes(&device.device_id).map_err(invalid)?;
        let reason = DeviceEnd::try_from(device.reason).unwrap_or_default();
        require(reason != DeviceEnd::Unspecified, || invalid(format!("ended device {id}: no reason")))?;
        require(before.contains_key(&id) || live.contains_key(&id), || {
            invalid(format!("ended device {id}: it never was on the list"))
        })?;
        require(ended.insert(id, reason).is_none(), || invalid(format!("ended device {id}: named twice")))?;
    }
    for (id, was) in before {
        let is = ended.get(&id).copied().unwrap_or_default();
        require(is as i32 >= was as i32, || {
            invalid(format!(
                "the new device list drops device {id} from its ended devices, or changes it from revoked to retired; \
                 neither is allowed, so keep the entry from the previous list"
            ))
        })?;
    }
    if let Some(id) = gone.iter().find(|id| !ended.contains_key(id)) {
        return Err(invalid(format!(
            "the new device list omits device {id}, which is still active; keep the device in the list, or list it as \
             ended (retired or revoked)"
        )));
    }
    match now.find(|id| ended.contains_key(id)) {
        Some(id) => Err(invalid(format!(
            "the new device list includes device {id} as active, but a retired or revoked device cannot be used \
             again; create a new device instead"
        ))),
        None => Ok(()),
    }
}

fn previously_ended_devices(row: &DeviceListRow) -> BTreeMap<DeviceId, DeviceEnd> {
    let list = row.device_list.as_ref().and_then(|signed| signed.decode_unverified::<DeviceList>().ok());
    ended_devices(&list.unwrap_or_default())
}

/// Returns the devices that a device list names as retired or revoked, each with the reason.
fn ended_devices(list: &DeviceList) -> BTreeMap<DeviceId, DeviceEnd> {
    let of = |device: &EndedDevice| Some((DeviceId::from_bytes(&device.device_id).ok()?, device.reason()));
    list.ended.iter().filter_map(of).collect()
}

/// Returns whether a new device list revokes a device that was not revoked before. Retiring a device does not count,
/// because a retired device loses access only when its rooms next change their keys.
fn revokes_device(row: &DeviceListRow, list: &DeviceList) -> bool {
    let revoked = |reasons: &BTreeMap<DeviceId, DeviceEnd>| {
        reasons.values().filter(|reason| **reason == DeviceEnd::Revoked).count()
    };
    revoked(&ended_devices(list)) > revoked(&previously_ended_devices(row))
}

pub(crate) fn register_user_key(step: &mut Step<'_>, attach: UserAttach) -> Result<CommandReply, Reject> {
    let user: Handle = parse(&attach.handle)?;
    parse_public_key(&attach.user_key, "user key")?;
    // Refuses the previous key from a node that has not learned the user's new one yet.
    let replaced = access::read_access_row(step.rows, false, user.as_str()).user_key;
    require(replaced.is_empty() || replaced == attach.user_key, || {
        reject(ErrorCode::AlreadyExists, format!("user {user} has another key by now; nothing was changed"))
    })?;
    let key = Key::DeviceList(user.as_str());
    if let Some(row) = rows::get::<DeviceListRow>(step.rows, &key) {
        require(row.user_key == attach.user_key, || {
            reject(
                ErrorCode::AlreadyExists,
                format!(
                    "cannot register the key of user {user} in this shard, which already has a different key for that \
                     user; nothing was changed"
                ),
            )
        })?;
        return Ok(done());
    }
    rows::put(step.rows, &key, &DeviceListRow { user_key: attach.user_key, ..Default::default() });
    step.events.push(Event::DevicesChanged { user });
    Ok(done())
}

/// Stores a user's new key in this shard, and deletes all the user's devices, because their secrets were lost or
/// stolen. Returns whether the key has changed.
///
/// The devices' one-time keys and letters are deleted too, and the first device list under the new key is version 1
/// again. The user's key backup stays: the recovery key still decrypts it, and nobody can sign in with the old key to
/// fetch it.
pub(crate) fn replace_user_key(step: &mut Step<'_>, principal: &Principal, user_key: &Bytes) -> bool {
    let Principal::User(user) = principal else { return false };
    let place = Key::DeviceList(user.as_str());
    if rows::get::<DeviceListRow>(step.rows, &place).is_none_or(|row| row.user_key == *user_key) {
        return false;
    }
    let (from, to) = key::range_of_devices(user.as_str());
    for (key, _) in step.rows.scan(&from, &to, usize::MAX) {
        if let Some(Key::Device(_, device)) = Key::parse(&key) {
            delete_device(step.rows, user, device);
        }
    }
    rows::put(step.rows, &place, &DeviceListRow { user_key: user_key.clone(), ..DeviceListRow::default() });
    step.events.push(Event::DevicesChanged { user: user.clone() });
    true
}

/// Deletes a device, its one-time keys and its mailbox.
fn delete_device(rows: &mut dyn Rows, user: &Handle, device: DeviceId) {
    rows::delete(rows, &Key::Device(user.as_str(), device));
    keys::delete_key_pool(rows, user.as_str(), device);
    mailbox::delete_mailbox(rows, user.as_str(), device);
}

pub(crate) fn put_device_list(step: &mut Step<'_>, put: DeviceListPut) -> Result<CommandReply, Reject> {
    let signed = put.device_list.as_ref().ok_or_else(|| invalid("no device list"))?;
    let list: DeviceList = signed.decode_unverified().map_err(invalid)?;
    let user: Handle = parse(&list.user)?;
    let row: DeviceListRow = rows::get(step.rows, &Key::DeviceList(user.as_str())).ok_or_else(|| {
        reject(
            ErrorCode::UserNotFound,
            format!(
                "cannot store the device list of user {user}: the shard does not have the user's public key yet, \
                 which is needed to verify the list; register the key first (UserAttach)"
            ),
        )
    })?;
    if row.version > 0 && row.hash == signed.payload_hash()[..] {
        return Ok(CommandReply::DeviceList(DeviceListReply { version: row.version }));
    }
    let live = read_live_bundles(step.rows, &user);
    let change = verify_device_list(step.cluster, &user, &row, &live, &put)?;
    let version = change.version;
    if revokes_device(&row, &list) {
        epoch::record_revocation(step, user.as_str());
    } else if row.version > 0 {
        // The first list needs no new keyrings: its signer opens the wraps for the user key.
        epoch::record_reader_change(step, user.as_str());
    }
    store_device_list(step, &user, row, put.device_list, change);
    step.events.push(Event::DevicesChanged { user });
    Ok(CommandReply::DeviceList(DeviceListReply { version }))
}

/// Stores a device list that a restore has lost, unless the shard has one that is as new. The list need not continue the
/// chain, because the lists in between may be lost for good. A device that has ended stays so.
pub(crate) fn restore_device_list(step: &mut Step<'_>, restore: DeviceListRestore) -> Result<CommandReply, Reject> {
    let signed = restore.device_list.ok_or_else(|| invalid("no device list"))?;
    require_at_most(signed.encoded_len(), DEVICE_LIST_BYTES_MAX, "bytes of a device list")?;
    let list: DeviceList = signed.verify(step.cluster, &[&restore.user_key]).map_err(invalid)?;
    let user: Handle = parse(&list.user)?;
    let row: DeviceListRow = rows::get(step.rows, &Key::DeviceList(user.as_str())).unwrap_or_default();
    let replaced = access::read_access_row(step.rows, false, user.as_str()).user_key;
    require([&row.user_key, &replaced].iter().all(|key| key.is_empty() || **key == restore.user_key), || {
        invalid(format!("device list of {user}: it is signed by another key than the user's current one"))
    })?;
    if list.version <= row.version {
        return Ok(CommandReply::DeviceList(DeviceListReply { version: row.version }));
    }

    let named = check_list_size_and_order(&list)?;
    let live = bundle_hashes_by_device(&read_live_bundles(step.rows, &user));
    let fresh = verify_new_bundles(step.cluster, &user, &restore.user_key, &named, &restore.bundles)?;
    let kept = live.iter().filter(|(_, hash)| named.contains(*hash)).map(|(&id, &hash)| (id, hash)).collect();
    check_bundles_are_known(&named, &kept, &fresh)?;
    let is_listed = |id: &DeviceId| kept.contains_key(id) || fresh.contains_key(id);
    let ended = ended_devices(&list);
    let revives = previously_ended_devices(&row).iter().any(|(id, was)| ended.get(id).is_none_or(|is| is < was));
    require(!revives && !ended.keys().any(is_listed), || {
        invalid(format!("device list of {user}: it brings back a device that was retired or revoked"))
    })?;

    let change = DeviceListChange {
        version: list.version,
        hash: signed.payload_hash(),
        ended: live.keys().copied().filter(|id| !is_listed(id)).collect(),
        added: fresh.into_iter().map(|(id, (_, bundle))| (id, bundle)).collect(),
    };
    // A device that has retired in the lost period still has keys that were current at the backup.
    epoch::record_revocation(step, user.as_str());
    store_device_list(step, &user, DeviceListRow { user_key: restore.user_key, ..row }, Some(signed), change);
    step.events.push(Event::DevicesChanged { user });
    Ok(CommandReply::DeviceList(DeviceListReply { version: list.version }))
}

fn read_live_bundles(rows: &dyn Rows, user: &Handle) -> Vec<Signed> {
    let (from, to) = key::range_of_devices(user.as_str());
    let devices = rows.scan(&from, &to, usize::MAX).into_iter();
    devices.filter_map(|(key, value)| rows::decode::<DeviceRow>(&key, value).bundle).collect()
}

fn store_device_list(
    step: &mut Step<'_>,
    user: &Handle,
    row: DeviceListRow,
    device_list: Option<Signed>,
    change: DeviceListChange,
) {
    for device in change.ended {
        delete_device(step.rows, user, device);
    }
    for (device, bundle) in change.added {
        rows::put(step.rows, &Key::Device(user.as_str(), device), &DeviceRow { bundle: Some(bundle) });
    }
    let row = DeviceListRow {
        user_key: row.user_key,
        version: change.version,
        hash: change.hash.to_vec().into(),
        device_list,
    };
    rows::put(step.rows, &Key::DeviceList(user.as_str()), &row);
}
