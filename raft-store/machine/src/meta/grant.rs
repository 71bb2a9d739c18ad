//! Grants, and the propagation of access changes from meta to the shards.
//!
//! Each change in meta gets a version and is marked as pending (`PendingAccess`). The node that made the change writes
//! `AccessChanged` into each shard's log, and then `AccessSettled` into meta's log. If that node is interrupted, the
//! leader of meta finishes the work. A shard may therefore receive a change twice, late or out of order, and accepts
//! only versions newer than its own.

use std::collections::BTreeMap;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require};
use unibus_proto::limits::GRANTS_PER_PRINCIPAL_MAX;
use unibus_proto::log::{AccessChanged, AccessSettled, GrantChange, GrantReply};
use unibus_proto::principal::Principal;
use unibus_proto::row::{AccessRow, UserRow};
use unibus_proto::signed::sha256;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{Grant, Reject, Right, UserStatus};
use unibus_trust::mutants;

use crate::consumer::filter;
use crate::event::Event;
use crate::key::{self, Key, ordinal};
use crate::meta::device;
use crate::meta::recovery::LOST_CHANGES_MAX;
use crate::meta::user;
use crate::request::run_audited_once;
use crate::room::access;
use crate::room::epoch;
use crate::rows;
use crate::state::suspension;
use crate::step::{CommandReply, Step, done};

pub(crate) fn change_grant(step: &mut Step<'_>, change: GrantChange) -> Result<CommandReply, Reject> {
    run_audited_once(step, &change, |step| apply_change(step, &change))
}

fn apply_change(step: &mut Step<'_>, change: &GrantChange) -> Result<CommandReply, Reject> {
    user::require_admin_actor(step.rows, &change.actor)?;
    let principal: Principal = parse(&change.principal)?;
    let (filter, rights) = parse_grant(&principal, change.grant.as_ref())?;
    if let Principal::User(handle) = &principal {
        user::require_user(step.rows, handle)?;
    }
    let before = access::read_access_row(step.rows, true, &change.principal).grants;
    let grants = merge_rights(&before, &filter, &rights, change.removes);
    check_grant_count(&principal, &grants)?;
    let access_version = if grants == before { 0 } else { store_grants(step, &principal.to_string(), grants.clone()) };
    Ok(CommandReply::Grants(GrantReply { grants, access_version }))
}

/// Checks that a grant can be given to `principal`, and returns its filter and its rights.
pub(crate) fn parse_grant(principal: &Principal, grant: Option<&Grant>) -> Result<(SubjectFilter, Vec<i32>), Reject> {
    let grant = grant.ok_or_else(|| invalid("grant: not set, expected a filter and rights"))?;
    Ok((parse(&grant.filter)?, validate_grant_rights(principal, grant)?))
}

pub(crate) fn check_grant_count(principal: &Principal, grants: &[Grant]) -> Result<(), Reject> {
    require(grants.len() <= GRANTS_PER_PRINCIPAL_MAX, || {
        let why =
            format!("{principal} has {GRANTS_PER_PRINCIPAL_MAX} grants, the most there may be; use wider filters");
        reject(ErrorCode::QuotaExceeded, why)
    })
}

fn validate_grant_rights(principal: &Principal, grant: &Grant) -> Result<Vec<i32>, Reject> {
    let known = |right: &i32| !matches!(Right::try_from(*right), Ok(Right::Unspecified) | Err(_));
    require(!grant.rights.is_empty() && grant.rights.iter().all(known), || {
        invalid("grant: expected one or more of the rights publish, subscribe, create, manage and backup")
    })?;
    let backs_up = grant.rights.contains(&Right::Backup.into());
    require(!backs_up || (matches!(principal, Principal::User(_)) && grant.filter == ">"), || {
        invalid("grant: backup is for single users, and on > only: a backup has all rooms")
    })?;
    let manages = grant.rights.contains(&Right::Manage.into());
    require(!manages || matches!(principal, Principal::User(_)), || {
        invalid("grant: manage is for single users, whose keys sign the changes of a room; name them one by one")
    })?;
    Ok(grant.rights.clone())
}

/// Returns `grants` with `rights` added to `filter`, or removed from it if `removes` is set. The result is sorted by
/// filter.
pub(crate) fn merge_rights(grants: &[Grant], filter: &SubjectFilter, rights: &[i32], removes: bool) -> Vec<Grant> {
    let mut by_filter: BTreeMap<_, _> =
        grants.iter().map(|grant| (grant.filter.clone(), grant.rights.clone())).collect();
    let held = by_filter.entry(filter.to_string()).or_default();
    held.retain(|right| !rights.contains(right));
    if !removes {
        held.extend(rights);
    }
    held.sort_unstable();
    held.dedup();
    let left = by_filter.into_iter().filter(|(_, rights)| !rights.is_empty());
    left.map(|(filter, rights)| Grant { filter, rights }).collect()
}

/// Returns whether the grants are in the canonical form that [`merge_rights`] produces: sorted, and without duplicates
/// or empty grants. Rights that this version does not know are accepted.
pub(crate) fn is_canonical(grants: &[Grant]) -> bool {
    let ascends = grants.is_sorted_by(|a, b| a.filter < b.filter);
    ascends && grants.iter().all(|grant| !grant.rights.is_empty() && grant.rights.is_sorted_by(|a, b| a < b))
}

/// Gives the access row of a user or cluster role a new version and the user's current status, role and key, applies
/// `edit`, and marks the row to be copied to all shards. Returns the version.
fn store_access(step: &mut Step<'_>, name: &str, edit: impl FnOnce(&mut AccessRow)) -> u64 {
    let mut row = access::read_access_row(step.rows, true, name);
    step.group.access_version += 1;
    row.version = step.group.access_version;
    let stored: UserRow = rows::get(step.rows, &Key::User(name)).unwrap_or_default();
    let is_rekeying = stored.status_after_rekey() != UserStatus::Unspecified;
    if let Some(user) = stored.user {
        row.status = user.status;
        row.role = user.role;
        row.key_fingerprint = sha256(&user.user_key).to_vec().into();
        if is_rekeying || user.key_change.is_some() {
            row.user_key = user.user_key;
        }
    }
    edit(&mut row);

    rows::put(step.rows, &Key::Access(name), &row);
    step.rows.put(Key::PendingAccess(name).encode(), Default::default());
    row.version
}

/// Stores a user's changed key, role or status in the user's access row. Returns the version that must be sent to the
/// shards.
pub(crate) fn store_user_access(step: &mut Step<'_>, user: &str) -> u64 {
    store_access(step, user, |_| ())
}

/// Replaces the grants of a user or cluster role. Returns the version that must be sent to the shards.
pub(crate) fn store_grants(step: &mut Step<'_>, principal: &str, grants: Vec<Grant>) -> u64 {
    store_access(step, principal, |row| row.grants = grants)
}

/// Records that a device of a user has ended, so that the user's rooms get new keys even if no device list says so.
pub(crate) fn store_device_end(step: &mut Step<'_>, user: &str) {
    store_access(step, user, |row| row.device_end_version = row.version);
}

/// After a recovery or restore, marks the access rights of all users and roles to be copied to the shards again, under
/// new version numbers. The shards' copies may be older or newer than the cluster's restored metadata.
pub(crate) fn mark_all_access_pending(step: &mut Step<'_>) {
    step.group.access_version += LOST_CHANGES_MAX;
    let (from, to) = key::range_of_kind(ordinal::ACCESS);
    for (place, value) in step.rows.scan(&from, &to, usize::MAX) {
        let Some(Key::Access(name)) = Key::parse(&place) else { continue };
        step.group.access_version += 1;
        let row = AccessRow { version: step.group.access_version, ..rows::decode(&place, value) };
        rows::put(step.rows, &Key::Access(name), &row);
        step.rows.put(Key::PendingAccess(name).encode(), Default::default());
    }
}

/// Stores this shard's copy of the grants, status and role of a user or cluster role. Does nothing if the shard already
/// has that version or a newer one.
pub(crate) fn store_access_in_shard(step: &mut Step<'_>, told: AccessChanged) -> Result<CommandReply, Reject> {
    let principal: Principal = parse(&told.principal)?;
    let key = Key::AccessCopy(&told.principal);
    let known: AccessRow = rows::get(step.rows, &key).unwrap_or_default();
    require(is_canonical(&told.grants), || invalid(format!("access of {principal}: its grants are not merged")))?;
    let takes_away = told.grants.is_empty() || told.status == UserStatus::Revoked as i32;
    if told.version > known.version && !(takes_away && mutants::is(mutants::ACCESS_CHANGE_IGNORED)) {
        let is_revoked = told.status() == UserStatus::Revoked && known.status() != UserStatus::Revoked;
        let is_reinstated = told.status() != UserStatus::Revoked && known.status() == UserStatus::Revoked;
        let has_devices = rows::exists(step.rows, &Key::DeviceList(&told.principal));
        let is_rekeyed =
            has_devices && !told.user_key.is_empty() && device::replace_user_key(step, &principal, &told.user_key);
        let has_lost_device = told.device_end_version > known.device_end_version;
        if has_devices && (is_revoked || is_rekeyed || has_lost_device) {
            epoch::record_revocation(step, &told.principal);
        } else if told.is_home && (is_revoked || is_reinstated) {
            epoch::record_reader_change(step, &told.principal);
        }
        let AccessChanged { version, status, role, key_fingerprint, grants, user_key, device_end_version, .. } = told;
        let row = AccessRow { version, status, role, key_fingerprint, grants, user_key, device_end_version };
        rows::put(step.rows, &key, &row);
        filter::sweep_after_access_change(step, &principal);
        suspension::resume_schedules_in_shard(step);
        step.events.push(Event::AccessChanged { principal });
    }
    Ok(done())
}

/// Records that all shards have received the changed access rights of a user or role, which completes a rekey. Does
/// nothing if those rights have changed again since.
pub(crate) fn clear_pending_access(step: &mut Step<'_>, settled: &AccessSettled) -> Result<CommandReply, Reject> {
    if access::read_access_row(step.rows, true, &settled.principal).version == settled.version {
        rows::delete(step.rows, &Key::PendingAccess(&settled.principal));
        user::finish_rekey(step, &settled.principal);
    }
    Ok(done())
}
