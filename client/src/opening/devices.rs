//! Chooses the device lists that replace those of the backup. A list needs only its user's signature, so any journal may
//! supply it.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{self, DeviceList, GetDeviceListResponse};
use unibus_trust::verify_bundle;

use super::Opening;
use super::access::AccessPlan;
use super::journals::{CONCURRENT_READS, Journals};
use super::plan::{Change, Plan};
use crate::Error;
use crate::rpc::closed::ClosedCluster;

/// A verified device list.
#[derive(Clone, Default)]
struct List {
    signed: GetDeviceListResponse,
    version: u64,
    live: BTreeSet<DeviceId>,
    ended: BTreeSet<DeviceId>,
    is_foreign: bool,
}

impl List {
    /// Returns `None` unless `key` has signed the list for `user`, and it comes with the bundles of all its devices.
    fn verify(cluster: ClusterId, user: &Handle, key: &[u8], signed: &GetDeviceListResponse) -> Option<Self> {
        let list: DeviceList = signed.device_list.as_ref()?.verify(cluster, &[key]).ok()?;
        let mut bundles = Vec::new();
        let mut live = BTreeSet::new();
        for hash in &list.bundle_hashes {
            let bundle = signed.bundles.iter().find(|bundle| *hash == bundle.payload_hash()[..])?;
            live.insert(verify_bundle(cluster, bundle, user, key).ok()?.id);
            bundles.push(bundle.clone());
        }
        let ended = list.ended.iter().filter_map(|ended| DeviceId::from_bytes(&ended.device_id).ok()).collect();
        let signed = GetDeviceListResponse { user_key: key.to_vec().into(), bundles, ..signed.clone() };
        (list.user == user.as_str()).then_some(Self { signed, version: list.version, live, ended, is_foreign: false })
    }
}

/// Adds the newest list of each user to the plan. A device that any list has ended stays ended.
pub(super) async fn plan_lists(
    opening: &Opening,
    cluster: &ClosedCluster<'_>,
    journals: &Journals,
    access: &mut AccessPlan,
    plan: &mut Plan,
) -> Result<(), Error> {
    let candidates = verified_lists(opening, journals, access);
    let fetch = |user: Handle| async move { cluster.device_list(&user).await };
    let users: Vec<Handle> = candidates.keys().cloned().collect();
    let stored: Vec<_> = stream::iter(users).map(fetch).buffered(CONCURRENT_READS).try_collect().await?;

    for ((user, lists), stored) in candidates.into_iter().zip(stored) {
        let key = lists[0].signed.user_key.clone();
        // The backup's list is void if the user has been given another key since.
        let backup = List::verify(opening.client.cluster_id(), &user, &key, &stored).unwrap_or_default();
        let ended: BTreeSet<DeviceId> = lists.iter().chain([&backup]).flat_map(|list| list.ended.clone()).collect();
        let newer = lists.iter().filter(|list| list.version > backup.version && list.live.is_disjoint(&backup.ended));
        let chosen = newer.max_by_key(|list| (list.live.is_disjoint(&ended), list.version, !list.is_foreign));

        let list = chosen.unwrap_or(&backup);
        let is_foreign = |device: &DeviceId| !lists.iter().any(|it| !it.is_foreign && it.ended.contains(device));
        let fingerprint = sha256(&key);
        let is_live = |device: &&DeviceId| !access.has_device_ended(&fingerprint, **device);
        for device in backup.live.iter().filter(|it| ended.contains(it) || !list.live.contains(it)).filter(is_live) {
            plan.changes.push(Change::loss(
                format!("end device {device} of {user}"),
                user.as_str(),
                is_foreign(device),
            ));
        }
        for device in list.live.difference(&backup.live).filter(|it| !ended.contains(it)).filter(is_live) {
            let added = Change::gain(format!("add device {device} of {user}"), user.as_str());
            plan.changes.push(Change { is_foreign: list.is_foreign, ..added });
        }

        // Lists fork if a user has changed the list after an earlier restore that had lost a version.
        let revived: Vec<DeviceId> = list.live.intersection(&ended).filter(is_live).copied().collect();
        if !revived.is_empty() {
            access.end_devices(&user, &fingerprint, &revived);
        }
        let step =
            |list: &List| v1::JournalDevices { user: user.to_string(), list: Some(list.signed.clone()), learnt_ms: 0 };
        plan.lists.extend(chosen.map(step));
    }
    Ok(())
}

/// Returns the journals' lists that the current key of an active user has signed, by user.
fn verified_lists(opening: &Opening, journals: &Journals, access: &AccessPlan) -> BTreeMap<Handle, Vec<List>> {
    let own = journals.changes.devices.iter().map(|kept| (kept, false));
    let foreign = journals.foreign.iter().flat_map(|(_, journal)| &journal.devices);
    let foreign = foreign.filter(|kept| !opening.leaves_out(&kept.user)).map(|kept| (kept, true));

    let mut lists: BTreeMap<Handle, Vec<List>> = BTreeMap::new();
    for (kept, is_foreign) in own.chain(foreign) {
        let (Ok(user), Some(key), Some(signed)) = (kept.user.parse(), access.active_key(&kept.user), &kept.list) else {
            continue;
        };
        // Most programs hand in the same lists.
        if lists.get(&user).is_some_and(|known| known.iter().any(|it| it.signed.device_list == signed.device_list)) {
            continue;
        }
        if let Some(list) = List::verify(opening.client.cluster_id(), &user, key, signed) {
            lists.entry(user).or_default().push(List { is_foreign, ..list });
        }
    }
    lists
}
