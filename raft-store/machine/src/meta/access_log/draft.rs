//! Derives the rows of users and grants from changes of access. A [`Draft`] collects the new rows in memory, so that a
//! refusal of a later change leaves nothing behind.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::ended::KeyId;
use unibus_proto::fields::parse;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::row::{LoggedUser, UserRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{AccessGrant, Grant, Reject, Right, User, UserRole, UserStatus};
use unibus_trust::access::{self, Authority, Effect};
use unibus_trust::{mutants, parse_public_key};

use crate::event::Event;
use crate::key::{self, Key, ordinal};
use crate::meta::audit::{self, AccessLine};
use crate::meta::{grant, key_end, user};
use crate::room::access::read_access_row;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Changes of the rows that are not written yet.
#[derive(Default)]
pub(crate) struct Draft {
    now_ms: u64,
    /// True for a step of an opening, which no limit may stop.
    is_opening: bool,
    users: BTreeMap<Handle, UserRow>,
    grants: BTreeMap<String, Vec<Grant>>,
    /// The users who have lost a device.
    device_owners: BTreeSet<Handle>,
    unsealed_ends: BTreeSet<KeyId>,
    reduced_keys: BTreeSet<KeyId>,
    audit_lines: Vec<AccessLine>,
}

impl Draft {
    pub(crate) fn new(now_ms: u64, is_opening: bool) -> Self {
        Self { now_ms, is_opening, ..Self::default() }
    }

    /// Returns one line for the audit log for each change so far.
    pub(crate) fn audit_lines(&self) -> &[AccessLine] {
        &self.audit_lines
    }

    /// Returns a user who is active, or will be after a rekey that is under way.
    pub(super) fn active_user(&self, rows: &dyn Rows, name: &str) -> Option<User> {
        self.user(rows, &name.parse().ok()?).filter(|user| user.status() == UserStatus::Active)
    }

    /// Counts a record that a user has sealed with their own key, and returns the total for that key in bytes.
    pub(super) fn charge_own_entry(&mut self, rows: &dyn Rows, name: &str, bytes: u64) -> u64 {
        let Ok(name) = name.parse() else { return bytes };
        let Some(mut row) = self.user_row(rows, &name) else { return bytes };
        row.self_sealed_bytes += bytes;
        let total = row.self_sealed_bytes;
        self.users.insert(name, row);
        total
    }

    /// Applies a verified entry of the access log.
    pub(super) fn apply_entry(&mut self, rows: &dyn Rows, entry: &access::Step) -> Result<(), Reject> {
        for effect in &entry.effects {
            let Some((verb, object)) = self.apply_effect(rows, effect)? else { continue };
            let is_of_member = matches!(entry.authority, Authority::Own);
            self.audit_lines.push(AccessLine { verb, object, actor: entry.signer.user.clone(), is_of_member });
        }
        Ok(())
    }

    /// Applies one effect of an entry, and returns its verb and object for the audit log.
    fn apply_effect(&mut self, rows: &dyn Rows, effect: &Effect) -> Result<Option<(&'static str, String)>, Reject> {
        Ok(Some(match effect {
            Effect::User { name, before, after, kept_rooms } => {
                let is_unchanged = before.as_ref() == Some(after);
                if is_unchanged && !kept_rooms.is_empty() {
                    // The change only carries rooms for a later one.
                    return Ok(None);
                }
                let name = parse(name)?;
                let held = self.user(rows, &name);
                let user = derive_user(&name, held.as_ref(), before.as_ref(), after, self.now_ms);
                self.check_user(rows, &name, &user)?;
                let line = audit::describe_user(held.as_ref(), &user);
                self.set_user(rows, name, user);
                line
            }
            Effect::Accepted { user: name, user_key, .. } => {
                let name: Handle = parse(name)?;
                let user = user::new_user(&name, user_key.clone(), UserRole::Member, self.now_ms);
                self.check_user(rows, &name, &user)?;
                self.set_user(rows, name.clone(), user);
                ("user.join", audit::describe_key(name.as_str(), user_key))
            }
            Effect::Grant(change) => {
                match self.change_grant(rows, change) {
                    Err(refusal) if !self.is_opening => return Err(refusal),
                    _ => {}
                }
                audit::describe_grant(&change.principal, change.grant.as_ref(), change.is_removal)
            }
            Effect::Devices { user, devices, .. } => {
                self.device_owners.insert(parse(user)?);
                let devices: Vec<String> = devices.iter().map(ToString::to_string).collect();
                ("device.revoke", format!("{user} {}", devices.join(" ")))
            }
            Effect::Ended(ids) => {
                self.revoke_holders(rows, ids);
                ("user.end-key", format!("{} keys", ids.len()))
            }
            Effect::Invited(invite) => ("user.invite", invite.user.clone()),
            Effect::Closed { user, .. } => ("user.uninvite", user.clone()),
            Effect::Room(room) => ("trust.room", room.subject.clone()),
            Effect::Root(root) => ("trust.root", root.user.clone()),
        }))
    }

    /// Applies the part of an unsigned change that takes access away, and ignores the rest.
    pub(crate) fn apply_loss(&mut self, rows: &dyn Rows, change: &Change) -> Result<(), Reject> {
        let (verb, object) = match change {
            Change::User(stated) => {
                let name = parse(&stated.name)?;
                let Some(held) = self.user(rows, &name) else { return Ok(()) };
                let mut user = held.clone();
                if stated.is_revoked || stated.user_key != held.user_key {
                    user.set_status(UserStatus::Revoked);
                }
                if !stated.is_admin {
                    user.set_role(UserRole::Member);
                }
                if user == held {
                    return Ok(());
                }
                let line = audit::describe_user(Some(&held), &user);
                self.set_user(rows, name, user);
                line
            }
            Change::Grant(change) if change.is_removal => {
                if !self.change_grant(rows, change).unwrap_or(false) {
                    return Ok(());
                }
                audit::describe_grant(&change.principal, change.grant.as_ref(), true)
            }
            Change::Device(ended) => {
                let name = parse(&ended.user)?;
                let Some(user) = self.user(rows, &name) else { return Ok(()) };
                let key = sha256(&user.user_key);
                let count = self.end_unsealed(rows, ended.device_ids.iter().map(|id| KeyId::of_device(&key, id)));
                if count == 0 {
                    return Ok(());
                }
                self.device_owners.insert(name);
                ("device.revoke", format!("{} {count} devices", ended.user))
            }
            Change::Ended(ended) => {
                let ids: Vec<KeyId> = ended.key_ids.iter().map(|id| KeyId::of(id)).collect();
                let count = self.end_unsealed(rows, ids.iter().copied());
                if count == 0 {
                    return Ok(());
                }
                self.revoke_holders(rows, &ids);
                ("user.end-key", format!("{count} keys"))
            }
            // The opening deletes all open invitations anyway.
            _ => return Ok(()),
        };
        let object = format!("{object} (unsigned)");
        self.audit_lines.push(AccessLine { verb, object, actor: user::LOCAL_ACTOR.into(), is_of_member: false });
        Ok(())
    }

    /// Writes the rows, and marks the changes to be copied to the shards. Returns the users and roles concerned.
    pub(crate) fn commit(self, step: &mut Step<'_>) -> BTreeSet<String> {
        let mut principals = BTreeSet::new();
        for id in self.unsealed_ends {
            rows::put(step.rows, &Key::UnsealedEnd(id.0), &());
        }
        for id in self.reduced_keys {
            rows::put(step.rows, &Key::ReducedKey(id.0), &());
        }
        for (name, row) in self.users {
            principals.insert(name.to_string());
            user::store_user_row(step, name, row);
        }
        for (name, grants) in self.grants {
            grant::store_grants(step, &name, grants);
            principals.insert(name);
        }
        for name in self.device_owners {
            grant::store_device_end(step, name.as_str());
            principals.insert(name.to_string());
            step.events.push(Event::UserChanged { user: name });
        }
        principals
    }

    fn user_row(&self, rows: &dyn Rows, name: &Handle) -> Option<UserRow> {
        self.users.get(name).cloned().or_else(|| rows::get(rows, &Key::User(name.as_str())))
    }

    /// Returns a user with the status that follows a rekey, if one is under way.
    fn user(&self, rows: &dyn Rows, name: &Handle) -> Option<User> {
        user::after_rekey(self.user_row(rows, name)?)
    }

    fn check_user(&self, rows: &dyn Rows, name: &Handle, user: &User) -> Result<(), Reject> {
        if self.is_opening {
            return Ok(());
        }
        user::check_handle_not_reserved(name)?;
        parse_public_key(&user.user_key, "user key")?;
        if user.status() == UserStatus::Active {
            key_end::check_key_is_unended(rows, name, &user.user_key)
        } else {
            Ok(())
        }
    }

    /// Sets a user's key, role and status. A user with a new key stays revoked until every shard has that key, so that no
    /// device of the old key is served meanwhile.
    fn set_user(&mut self, rows: &dyn Rows, name: Handle, mut user: User) {
        let mut row = self.user_row(rows, &name).unwrap_or_default();
        let held = user::after_rekey(row.clone());
        let is_rekeyed = held.as_ref().is_some_and(|held| held.user_key != user.user_key);
        if let Some(held) = held {
            let loses_status = held.status() == UserStatus::Active && user.status() == UserStatus::Revoked;
            if is_rekeyed || loses_status || user.role() < held.role() {
                self.reduced_keys.insert(KeyId::of(&sha256(&held.user_key)));
            }
        }

        if is_rekeyed {
            row.self_sealed_bytes = 0;
            user.key_change = None;
        }
        if is_rekeyed || row.status_after_rekey() != UserStatus::Unspecified {
            row.status_after_rekey = user.status;
            user.set_status(UserStatus::Revoked);
        }
        self.users.insert(name, UserRow { user: Some(user), ..row });
    }

    /// Adds or removes a grant, and returns whether that changes anything.
    fn change_grant(&mut self, rows: &dyn Rows, change: &AccessGrant) -> Result<bool, Reject> {
        let principal: Principal = parse(&change.principal)?;
        let (filter, rights) = grant::parse_grant(&principal, change.grant.as_ref())?;
        let user = match &principal {
            Principal::User(name) => Some(self.user(rows, name).ok_or_else(|| user::user_not_found(name))?),
            Principal::Role(_) => None,
        };
        let name = principal.to_string();
        let before = self.grants.get(&name).cloned().unwrap_or_else(|| read_access_row(rows, true, &name).grants);
        let grants = grant::merge_rights(&before, &filter, &rights, change.is_removal);
        if grants == before {
            return Ok(false);
        }
        if !self.is_opening && !change.is_removal {
            grant::check_grant_count(&principal, &grants)?;
        }

        if let Some(user) = user.filter(|_| change.is_removal && rights.contains(&Right::Create.into())) {
            self.reduced_keys.insert(KeyId::of(&sha256(&user.user_key)));
        }
        self.grants.insert(name, grants);
        Ok(true)
    }

    /// Ends keys or devices without an entry in the log, and returns the number of those that had not ended yet.
    fn end_unsealed(&mut self, rows: &dyn Rows, ids: impl Iterator<Item = KeyId>) -> usize {
        ids.filter(|id| !super::has_ended(rows, *id) && self.unsealed_ends.insert(*id)).count()
    }

    /// Revokes the users whose current key is among `ids`. The rows may have users whom the log does not know.
    fn revoke_holders(&mut self, rows: &dyn Rows, ids: &[KeyId]) {
        let ids: BTreeSet<_> = ids.iter().collect();
        let (from, to) = key::range_of_kind(ordinal::USER);
        for (place, _) in rows.scan(&from, &to, usize::MAX) {
            let Some(Key::User(name)) = Key::parse(&place) else { continue };
            let Some(user) = self.active_user(rows, name) else { continue };
            if let Some(name) = name.parse().ok().filter(|_| ids.contains(&KeyId::of(&sha256(&user.user_key)))) {
                self.set_user(rows, name, User { status: UserStatus::Revoked.into(), ..user });
            }
        }
    }
}

/// Returns a user's row after the log has changed the user from `before` to `after`. `held` is the row so far.
///
/// The row can give less than the log did, if an opening has revoked or demoted the user without a signature. A change
/// of something else must not undo that. An entry that only states the user again undoes the revocation, or else the
/// demotion.
fn derive_user(
    name: &Handle,
    held: Option<&User>,
    before: Option<&LoggedUser>,
    after: &LoggedUser,
    now_ms: u64,
) -> User {
    let mut is_admin = after.is_admin;
    let mut is_revoked = after.is_revoked && !mutants::is(mutants::REVOCATION_NOT_DERIVED);
    if let Some((held, before)) = held.zip(before) {
        let is_stated_again = before == after;
        let is_revoked_unsigned = held.status() == UserStatus::Revoked && !before.is_revoked;
        let is_demoted_unsigned = held.role() != UserRole::Admin && before.is_admin;
        is_revoked |= is_revoked_unsigned && !is_stated_again && before.user_key == after.user_key;
        is_admin &= !is_demoted_unsigned || (is_stated_again && held.status() == UserStatus::Active);
    }

    let role = if is_admin { UserRole::Admin } else { UserRole::Member };
    let status = if is_revoked { UserStatus::Revoked } else { UserStatus::Active };
    let user = held.cloned().unwrap_or_else(|| user::new_user(name, after.user_key.clone(), role, now_ms));
    User { user_key: after.user_key.clone(), role: role.into(), status: status.into(), ..user }
}
