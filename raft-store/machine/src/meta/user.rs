//! The cluster's users: an allowlist. No user is ever overwritten, and at least one active admin remains, unless the
//! opening of a restored cluster locks all of them out.
//!
//! The commands here carry no signature. Once the access log has begun, only the local socket can still add an admin.

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require};
use unibus_proto::id::Handle;
use unibus_proto::log::{UserAdd, UserChange, UserRekey, UserReply};
use unibus_proto::row::UserRow;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Reject, User, UserRole, UserStatus};
use unibus_trust::{parse_public_key, verify_key_change};

use crate::event::Event;
use crate::key::{self, Key, ordinal};
use crate::meta::certificate;
use crate::meta::{grant, invitation, key_end};
use crate::request::run_audited_once;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step};

/// The actor name of commands that arrive through a node's local socket. No user may have this handle.
pub const LOCAL_ACTOR: &str = "local";
/// Number of users that one scan reads in the search for another active admin.
const ROWS_PER_SCAN: usize = 256;

pub(crate) fn add_user(step: &mut Step<'_>, add: UserAdd) -> Result<CommandReply, Reject> {
    run_audited_once(step, &add, |step| add_new_user(step, &add))
}

fn add_new_user(step: &mut Step<'_>, add: &UserAdd) -> Result<CommandReply, Reject> {
    let handle: Handle = parse(&add.handle)?;
    check_handle_not_reserved(&handle)?;
    parse_public_key(&add.user_key, "user key")?;
    let role = UserRole::try_from(add.role).unwrap_or_default();
    require(role != UserRole::Unspecified, || invalid("user role: found none, expected MEMBER or ADMIN"))?;
    require_admin_actor(step.rows, &add.actor)?;
    if let Some(user) = find_user(step.rows, handle.as_str()) {
        require(user.user_key == add.user_key, || {
            reject(
                ErrorCode::AlreadyExists,
                format!("user {handle} exists with another key; nothing was changed; choose another handle"),
            )
        })?;
        return Ok(user_reply(user, false, 0));
    }
    key_end::check_key_is_unended(step.rows, &handle, &add.user_key)?;
    Ok(insert_active_user(step, handle, add.user_key.clone(), role))
}

pub(crate) fn check_handle_not_reserved(handle: &Handle) -> Result<(), Reject> {
    require(handle.as_str() != LOCAL_ACTOR, || invalid(format!("handle {LOCAL_ACTOR:?} is reserved; choose another")))
}

/// Stores a new active user. The handle must not be in use.
pub(crate) fn insert_active_user(step: &mut Step<'_>, handle: Handle, user_key: Bytes, role: UserRole) -> CommandReply {
    let user = new_user(&handle, user_key, role, step.now());
    store_user(step, handle, user, true)
}

/// Builds an active user.
pub(crate) fn new_user(handle: &Handle, user_key: Bytes, role: UserRole, created_ms: u64) -> User {
    let status = UserStatus::Active.into();
    User { handle: handle.to_string(), user_key, role: role.into(), status, created_ms, key_change: None }
}

pub(crate) fn change_user(step: &mut Step<'_>, change: UserChange) -> Result<CommandReply, Reject> {
    run_audited_once(step, &change, |step| change_existing_user(step, &change))
}

fn change_existing_user(step: &mut Step<'_>, change: &UserChange) -> Result<CommandReply, Reject> {
    let handle: Handle = parse(&change.handle)?;
    let role = UserRole::try_from(change.role).map_err(|_| invalid(format!("user role {}: unknown", change.role)))?;
    let status =
        UserStatus::try_from(change.status).map_err(|_| invalid(format!("user status {}: unknown", change.status)))?;
    require_admin_actor(step.rows, &change.actor)?;
    let before = require_user(step.rows, &handle)?;
    let mut user = before.clone();
    if role != UserRole::Unspecified {
        user.set_role(role);
    }
    if status != UserStatus::Unspecified {
        user.set_status(status);
    }
    let rises_revoked = user.status() == UserStatus::Revoked && user.role() > before.role();
    require(!rises_revoked, || {
        reject(ErrorCode::Forbidden, format!("user {handle} is revoked; reinstate him before giving him a role"))
    })?;
    let loses_admin = is_active_admin(&before) && !is_active_admin(&user);
    if loses_admin {
        certificate::check_not_root(step.rows, &handle)?;
    }
    require(!loses_admin || has_other_admin(step.rows, handle.as_str()), || {
        reject(
            ErrorCode::Forbidden,
            format!("user {handle} is the last active admin of the cluster; make another user admin first"),
        )
    })?;
    if user.status() == UserStatus::Active {
        key_end::check_key_is_not_ended_since(step.rows, &handle, &user.user_key)?;
    }
    if user == before {
        return Ok(user_reply(user, false, 0));
    }
    Ok(store_user(step, handle, user, false))
}

pub(crate) fn rekey_user(step: &mut Step<'_>, rekey: UserRekey) -> Result<CommandReply, Reject> {
    run_audited_once(step, &rekey, |step| rekey_existing_user(step, &rekey))
}

/// Replaces a user's key, and revokes the user. Each shard deletes the devices of the old key when it learns of the
/// change (`device::replace_user_key`); only then is the user reinstated.
fn rekey_existing_user(step: &mut Step<'_>, rekey: &UserRekey) -> Result<CommandReply, Reject> {
    require_admin_actor(step.rows, &rekey.actor)?;
    let admin = find_user(step.rows, &rekey.actor).ok_or_else(|| {
        reject(ErrorCode::Forbidden, "change of a key: it takes an admin who signs it, and the local socket has no key")
    })?;
    let proof = rekey.change.as_ref().ok_or_else(|| invalid("change of a key: not set"))?;
    let change = verify_key_change(step.cluster, proof)?;
    let is_the_admins =
        change.actor_user == admin.handle && proof.actor.as_ref().is_some_and(|actor| actor.user_key == admin.user_key);
    require(is_the_admins, || {
        reject(ErrorCode::Forbidden, format!("change of a key: it is not signed by {}, who asks for it", admin.handle))
    })?;
    let handle: Handle = parse(&change.user)?;
    let before = require_user(step.rows, &handle)?;
    certificate::check_not_root(step.rows, &handle)?;
    require(change.user != admin.handle, || {
        let message = format!(
            "change of a key: {handle} cannot replace the own one; another admin does, whom `unibus-node admin add` makes \
             where there is none"
        );
        reject(ErrorCode::Forbidden, message)
    })?;
    require(before.user_key != change.user_key, || {
        let message = format!(
            "user {handle} has this key already; nothing was changed; after a theft the user makes a new identity"
        );
        reject(ErrorCode::AlreadyExists, message)
    })?;
    require(change.previous_key_fingerprint == sha256(&before.user_key)[..], || {
        let message =
            format!("user {handle} got another key meanwhile; nothing was changed; look at it and sign again");
        reject(ErrorCode::SequenceMismatch, message)
    })?;
    key_end::check_key_is_unended(step.rows, &handle, &change.user_key)?;
    let status = UserStatus::Revoked.into();
    let user = User { user_key: change.user_key, status, key_change: rekey.change.clone(), ..before };
    Ok(store_user(step, handle, user, false))
}

/// Checks that `actor` is the local socket, or an active admin at this point in the log. An admin may have lost the
/// role since the command was proposed.
pub(crate) fn require_admin_actor(rows: &dyn Rows, actor: &str) -> Result<(), Reject> {
    let allowed = actor == LOCAL_ACTOR || find_user(rows, actor).is_some_and(|user| is_active_admin(&user));
    require(allowed, || {
        let actor: String = actor.chars().take(80).collect();
        reject(ErrorCode::Forbidden, format!("{actor:?} is no active admin of the cluster; ask one to do this"))
    })
}

/// Reads the user with this handle, or returns `None` if there is none.
pub(crate) fn find_user(rows: &dyn Rows, handle: &str) -> Option<User> {
    rows::get::<UserRow>(rows, &Key::User(handle))?.user
}

/// Reads the user with this handle. Fails with `UserNotFound` if there is none.
pub(crate) fn require_user(rows: &dyn Rows, handle: &Handle) -> Result<User, Reject> {
    find_user(rows, handle.as_str()).ok_or_else(|| user_not_found(handle))
}

pub(crate) fn user_not_found(handle: &Handle) -> Reject {
    reject(ErrorCode::UserNotFound, format!("user {handle}: not found; list the users with `unibusctl user list`"))
}

/// Returns the user of a row, with the status that follows a rekey if one is under way.
pub(crate) fn after_rekey(row: UserRow) -> Option<User> {
    let is_rekeying = row.status_after_rekey() != UserStatus::Unspecified;
    row.user.map(|user| if is_rekeying { User { status: row.status_after_rekey, ..user } } else { user })
}

/// Completes the rekey of a user, if one is under way. Call it once every shard has the user's new key.
pub(crate) fn finish_rekey(step: &mut Step<'_>, name: &str) {
    let Some(row) = rows::get::<UserRow>(step.rows, &Key::User(name)) else { return };
    let Ok(handle) = name.parse() else { return };
    let status_after_rekey = UserStatus::Unspecified.into();
    store_user_row(step, handle, UserRow { user: after_rekey(row.clone()), status_after_rekey, ..row });
}

pub(crate) fn is_active_admin(user: &User) -> bool {
    user.role() == UserRole::Admin && user.status() == UserStatus::Active
}

fn has_other_admin(rows: &dyn Rows, except: &str) -> bool {
    let (mut from, to) = key::range_of_kind(ordinal::USER);
    loop {
        let page = rows.scan(&from, &to, ROWS_PER_SCAN);
        let Some((last, _)) = page.last() else { return false };
        from = [last, &[0][..]].concat();
        let mut users = page.into_iter().filter_map(|(key, value)| rows::decode::<UserRow>(&key, value).user);
        if users.any(|user| user.handle != except && is_active_admin(&user)) {
            return true;
        }
    }
}

fn store_user(step: &mut Step<'_>, handle: Handle, user: User, created: bool) -> CommandReply {
    let access_version = store_user_row(step, handle, UserRow { user: Some(user.clone()), ..UserRow::default() });
    user_reply(user, created, access_version)
}

/// Writes a user's row. Returns the version of the user's access that the shards must be told, or 0 if there is none.
pub(crate) fn store_user_row(step: &mut Step<'_>, handle: Handle, row: UserRow) -> u64 {
    let place = Key::User(handle.as_str());
    let before: UserRow = rows::get(step.rows, &place).unwrap_or_default();
    if row != before {
        rows::put(step.rows, &place, &row);
    }
    let Some(user) = row.user.as_ref().filter(|_| row.user != before.user) else { return 0 };

    if before.user.as_ref().is_some_and(is_active_admin) {
        invitation::delete_void_invitations(step.rows);
    }
    step.events.push(Event::UserChanged { user: handle.clone() });
    // The shards treat unknown users as active members.
    let is_usual = before.user.is_none() && user.role() == UserRole::Member && user.status() == UserStatus::Active;
    if is_usual { 0 } else { grant::store_user_access(step, handle.as_str()) }
}

fn user_reply(user: User, created: bool, access_version: u64) -> CommandReply {
    CommandReply::User(UserReply { user: Some(user), created, access_version })
}
