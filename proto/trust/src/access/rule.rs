//! The rule of the access log: who may seal an entry, and what its changes do. The rule reads only the entry's bytes,
//! which the hash covers, so a brief page leads to the same state as a full one.

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::limits::ACCESS_ENTRY_BYTES_MAX;
use unibus_proto::principal::Principal;
use unibus_proto::row::{LoggedInvitation, LoggedKey, LoggedRoot, LoggedUser};
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{
    AccessAccept, AccessDevice, AccessEnded, AccessEntry, AccessGrant, AccessInvite, AccessRecord, AccessRoot,
    AccessUser, Reject,
};

use super::head::Head;
use super::seal::{check_place, verify_seal};
use super::state::{AccessFacts, AccessState, Draft, is_active_admin, key_id};
use super::step::{Authority, Effect, KeptRooms, Signer, Step};
use crate::mutants;

/// Records that have passed the rule.
#[derive(Clone, Debug, PartialEq)]
pub struct Verified {
    /// The meaning of each record.
    pub steps: Vec<Step>,
    /// The part of the state that they write.
    pub state: AccessState,
}

/// Verifies records that continue the log in `facts`, with all their seals. `old_end` returns a key's end under the
/// certificates of versions 0.3 and 0.4.
///
/// It accepts an [`Authority::Takeover`], which anybody can sign: the caller decides who may append one.
pub fn verify_records(
    facts: &dyn AccessFacts,
    cluster: ClusterId,
    records: &[AccessRecord],
    old_end: &dyn Fn(KeyId) -> Option<End>,
) -> Result<Verified, Reject> {
    let mut draft = Draft::new(facts);
    let mut steps = Vec::new();
    for record in records {
        let head = draft.writes.head.next(&record.entry);
        let mut verify = || {
            check_place(record, head)?;
            let step = draft.apply(&record.entry)?;
            verify_seal(cluster, record, &step, draft.root(), old_end)?;
            Ok(step)
        };
        steps.push(verify().map_err(|reject| at_height(head.height, reject))?);
    }
    Ok(Verified { steps, state: draft.writes })
}

/// Names the entry in a refusal.
pub(super) fn at_height(height: u64, reject: Reject) -> Reject {
    Reject { message: format!("entry {height} of the access log: {}", reject.message), ..reject }
}

fn forbidden(problem: impl Into<String>) -> Reject {
    reject(ErrorCode::Forbidden, problem)
}

/// Parses a device id, a key id or a kept room.
fn parse_id(bytes: &[u8], what: &str) -> Result<[u8; 16], Reject> {
    bytes.try_into().map_err(|_| invalid(format!("{what}: found {} bytes, expected 16", bytes.len())))
}

fn check_kept_rooms(rooms: &[Bytes]) -> Result<(), Reject> {
    rooms.iter().try_for_each(|room| parse_id(room, "kept room").map(drop))
}

/// A decoded entry whose signer has the right to seal it, and whose changes are not yet checked.
pub(super) struct AuthorizedEntry {
    pub(super) authority: Authority,
    signer: Signer,
    fingerprint: [u8; 32],
    created_ms: u64,
    changes: Vec<Change>,
}

/// A signer's key and device, with their hashes.
pub(super) struct SignerHashes {
    user_key: Bytes,
    device: Option<DeviceId>,
    fingerprint: [u8; 32],
    device_key: Option<KeyId>,
}

impl Draft<'_> {
    /// Checks and applies the next entry, without its seal. The draft is unusable after a refusal.
    pub(super) fn apply(&mut self, encoded: &Bytes) -> Result<Step, Reject> {
        let entry = self.authorize(encoded)?;
        self.apply_authorized(self.writes.head.next(encoded), entry)
    }

    /// Decodes the next entry, and finds its signer's right by the state before it.
    pub(super) fn authorize(&mut self, encoded: &Bytes) -> Result<AuthorizedEntry, Reject> {
        require_at_most(encoded.len(), ACCESS_ENTRY_BYTES_MAX, "bytes of the entry")?;
        let entry = AccessEntry::decode(encoded.clone()).map_err(|_| invalid("it cannot be decoded"))?;
        require(!entry.changes.is_empty(), || invalid("found no change, expected at least one"))?;
        let changes = entry.changes.into_iter().map(|change| change.change).collect::<Option<Vec<_>>>();
        let changes = changes.ok_or_else(|| {
            reject(ErrorCode::VersionSkew, "it has a change that this version does not know; upgrade this program")
        })?;

        let name = entry.signer;
        let device = match entry.signer_device.is_empty() {
            true => None,
            false => Some(DeviceId(parse_id(&entry.signer_device, "signer's device")?)),
        };
        let (authority, user_key) = match device {
            None => self.authorize_user_key(&name, &changes)?,
            Some(_) => self.authorize_device(&name, &changes)?,
        };
        let SignerHashes { fingerprint, device_key, .. } = *self.hash_signer(user_key, device);
        require(!device_key.is_some_and(|id| self.has_ended(id)), || {
            forbidden(format!("the device of {name} that sealed it was revoked; use another device"))
        })?;

        let signer = Signer { user: name, key: KeyId::of(&fingerprint), device, device_key };
        Ok(AuthorizedEntry { authority, signer, fingerprint, created_ms: entry.created_ms, changes })
    }

    fn hash_signer(&mut self, user_key: Bytes, device: Option<DeviceId>) -> &SignerHashes {
        self.last_signer.take_if(|last| last.user_key != user_key || last.device != device);
        self.last_signer.get_or_insert_with(|| {
            let fingerprint = sha256(&user_key);
            let device_key = device.map(|device| KeyId::of_device(&fingerprint, &device.0));
            SignerHashes { user_key, device, fingerprint, device_key }
        })
    }

    fn authorize_user_key(&self, signer: &str, changes: &[Change]) -> Result<(Authority, Bytes), Reject> {
        match changes {
            [Change::Accept(accept)] if accept.user == signer => Ok((Authority::Invitee, accept.user_key.clone())),
            [Change::Device(device)] if device.user == signer => {
                let user = self.require_user(signer)?;
                require(!user.is_revoked, || forbidden(format!("its signer {signer} is revoked; ask an admin")))?;
                Ok((Authority::Own, user.user_key))
            }
            _ => Err(forbidden("a user key only accepts its invitation or revokes its own devices; ask an admin")),
        }
    }

    fn authorize_device(&self, signer: &str, changes: &[Change]) -> Result<(Authority, Bytes), Reject> {
        let mut root = None;
        for change in changes {
            match change {
                Change::Accept(_) => return Err(forbidden("only the invited user accepts an invitation")),
                Change::Root(_) if root.is_some() => return Err(invalid("found two roots, expected at most one")),
                Change::Root(named) => root = Some(named.user.as_str()),
                _ => {}
            }
        }
        let not_admin =
            || forbidden(format!("its signer {signer:?} is no active admin in the log; ask an admin or the root"));
        let user = self.user(signer);
        let is_admin = |user: &LoggedUser| is_active_admin(user) || mutants::is(mutants::ENDED_KEY_RETURNS);
        if let Some(admin) = user.as_ref().filter(|user| is_admin(user)) {
            return Ok((Authority::Admin, admin.user_key.clone()));
        }

        // A revoked key must not come back by naming itself as the root.
        let root = root.filter(|_| !user.as_ref().is_some_and(|user| user.is_revoked)).ok_or_else(not_admin)?;
        let is_upgrade = self.writes.head.height == 0 && root != signer;
        let stated = changes.iter().rev().find_map(|change| match change {
            Change::User(stated) if stated.name == signer => Some(stated),
            _ => None,
        });
        let stated = stated.filter(|stated| stated.is_admin && !stated.is_revoked).ok_or_else(not_admin)?;
        Ok((if is_upgrade { Authority::Certificate } else { Authority::Takeover }, stated.user_key.clone()))
    }

    /// Checks and applies the changes of the next entry, which leads to `head`.
    pub(super) fn apply_authorized(&mut self, head: Head, entry: AuthorizedEntry) -> Result<Step, Reject> {
        let AuthorizedEntry { authority, signer, fingerprint, created_ms, changes } = entry;
        let mut step = Step::new(head, created_ms, signer, fingerprint, authority);
        step.effects.reserve_exact(changes.len());
        step.kept.extend(changes.iter().filter_map(|change| self.find_kept_rooms(change)));

        for change in changes {
            self.apply_change(change, &mut step)?;
        }
        if step.changes_sealers {
            self.close_lapsed_invitations(&mut step);
        }
        self.writes.head = head;
        Ok(step)
    }

    fn find_kept_rooms(&self, change: &Change) -> Option<KeptRooms> {
        let (name, rooms) = match change {
            Change::User(user) if !user.kept_rooms.is_empty() => (&user.name, &user.kept_rooms),
            Change::Grant(grant) if !grant.kept_rooms.is_empty() => (&grant.principal, &grant.kept_rooms),
            _ => return None,
        };
        let before = self.user(name).filter(|user| !user.is_revoked)?;
        Some(KeptRooms { name: name.clone(), before, rooms: rooms.clone() })
    }

    /// Checks and applies one change, and adds its effects to `step`.
    pub(super) fn apply_change(&mut self, change: Change, step: &mut Step) -> Result<(), Reject> {
        let effect = match change {
            Change::User(user) => self.state_user(user, step)?,
            Change::Grant(grant) => check_grant(grant)?,
            Change::Device(device) => self.end_devices(device, step)?,
            Change::Invite(invite) => self.invite(invite, step)?,
            Change::Withdraw(withdraw) => {
                self.close_invitation(&withdraw.user).ok_or_else(|| not_invited(&withdraw.user))?
            }
            Change::Accept(accept) => self.accept(accept)?,
            Change::Room(room) => {
                parse::<Subject>(&room.subject)?;
                parse_hash(&room.creation_hash, "hash of the room's creation")?;
                Effect::Room(room)
            }
            Change::Root(root) => self.name_root(root, step)?,
            Change::Ended(ended) => self.end_keys(&ended, step)?,
        };
        step.effects.push(effect);
        Ok(())
    }

    fn require_user(&self, name: &str) -> Result<LoggedUser, Reject> {
        self.user(name).ok_or_else(|| {
            let remedy = "check the name, or let an admin run `unibusctl trust init`";
            reject(ErrorCode::UserNotFound, format!("user {name:?} is not in the log; {remedy}"))
        })
    }

    /// Records a key that the log has never named. So an ended key never returns, and no key has two holders.
    fn claim_key(&mut self, id: KeyId, holder: &str, key: LoggedKey) -> Result<(), Reject> {
        require(self.key(id).is_none(), || {
            let problem = format!("the key for {holder} is in use or has ended, expected a new one; make a new key");
            reject(ErrorCode::AlreadyExists, problem)
        })?;
        self.writes.keys.insert(id, key);
        Ok(())
    }

    fn claim_user_key(&mut self, name: &str, user_key: &[u8]) -> Result<(), Reject> {
        let id = KeyId::of(&sha256(&parse_hash(user_key, "user key")?));
        self.claim_key(id, name, LoggedKey { user: name.into(), ..LoggedKey::default() })
    }

    fn state_user(&mut self, change: AccessUser, step: &mut Step) -> Result<Effect, Reject> {
        let AccessUser { name, user_key, is_admin, is_revoked, kept_rooms } = change;
        check_kept_rooms(&kept_rooms)?;
        let before = self.user(&name);
        let after = LoggedUser { user_key, is_admin, is_revoked };
        let is_root = self.root().is_some_and(|root| root.user == name);
        require(!is_root || before.as_ref() == Some(&after), || {
            let remedy = "replace the root first, with `unibusctl trust init --replace`";
            forbidden(format!("{name} is the root, whom nobody revokes, demotes or rekeys; {remedy}"))
        })?;

        match &before {
            None => {
                parse::<Handle>(&name)?;
                self.claim_user_key(&name, &after.user_key)?;
                step.effects.extend(self.close_invitation(&name));
            }
            Some(before) if before.user_key != after.user_key => {
                self.claim_user_key(&name, &after.user_key)?;
                self.end_key(key_id(before));
            }
            // Only the key of a revoked user can have ended.
            Some(before) if before.is_revoked && !is_revoked => require(!self.has_ended(key_id(before)), || {
                forbidden(format!("the key of {name} has ended for good; give a new one with `unibusctl user rekey`"))
            })?,
            Some(_) => {}
        }

        fn sealing_key(user: Option<&LoggedUser>) -> Option<&Bytes> {
            user.filter(|user| is_active_admin(user)).map(|user| &user.user_key)
        }
        step.changes_sealers |= sealing_key(before.as_ref()) != sealing_key(Some(&after));
        self.writes.users.insert(name.clone(), after.clone());
        Ok(Effect::User { name, before, after, kept_rooms })
    }

    fn end_devices(&mut self, change: AccessDevice, step: &mut Step) -> Result<Effect, Reject> {
        check_kept_rooms(&change.kept_rooms)?;
        require(!change.device_ids.is_empty(), || invalid("found no device to revoke, expected at least one"))?;
        let devices = change.device_ids.iter().map(|id| parse_id(id, "device id").map(DeviceId));
        let devices = devices.collect::<Result<Vec<_>, _>>()?;
        let user = self.require_user(&change.user)?;

        let key = sha256(&user.user_key);
        for device in &devices {
            self.end_key(KeyId::of_device(&key, &device.0));
        }
        step.changes_sealers |= is_active_admin(&user);
        Ok(Effect::Devices { user: change.user, key, devices, kept_rooms: change.kept_rooms })
    }

    fn invite(&mut self, invite: AccessInvite, step: &mut Step) -> Result<Effect, Reject> {
        let name = &invite.user;
        parse::<Handle>(name)?;
        require(self.user(name).is_none(), || {
            reject(ErrorCode::AlreadyExists, format!("user {name} exists already; invite another name"))
        })?;
        let id = KeyId::of(&parse_hash(&invite.key_fingerprint, "fingerprint of the invitation's key")?);
        self.claim_key(id, name, LoggedKey::default())?;

        step.effects.extend(self.close_invitation(name));
        let invitation = LoggedInvitation {
            key_fingerprint: invite.key_fingerprint.clone(),
            signer: step.signer.user.clone(),
            signer_key: step.signer.key.to_bytes(),
            signer_device: step.signer.device_key.map(KeyId::to_bytes).unwrap_or_default(),
        };
        self.writes.invitations.insert(name.clone(), Some(invitation));
        Ok(Effect::Invited(invite))
    }

    fn close_invitation(&mut self, user: &str) -> Option<Effect> {
        let key = KeyId::of(&self.invitation(user)?.key_fingerprint);
        self.end_key(key);
        self.writes.invitations.insert(user.into(), None);
        Some(Effect::Closed { user: user.into(), key })
    }

    fn close_lapsed_invitations(&mut self, step: &mut Step) {
        for (user, invitation) in self.invitations() {
            let signer = self.user(&invitation.signer).filter(is_active_admin);
            let is_admin = signer.is_some_and(|signer| key_id(&signer) == KeyId::of(&invitation.signer_key));
            if !is_admin || self.has_ended(KeyId::of(&invitation.signer_device)) {
                step.effects.extend(self.close_invitation(&user));
            }
        }
    }

    fn accept(&mut self, AccessAccept { user, user_key }: AccessAccept) -> Result<Effect, Reject> {
        // No user has the name of an open invitation, because adding the user closes it.
        let invitation = KeyId::of(&self.invitation(&user).ok_or_else(|| not_invited(&user))?.key_fingerprint);
        self.claim_user_key(&user, &user_key)?;

        let member = LoggedUser { user_key: user_key.clone(), ..LoggedUser::default() };
        let spent = LoggedKey { accepted_by: key_id(&member).to_bytes(), ..LoggedKey::default() };
        self.writes.keys.insert(invitation, spent);
        self.writes.users.insert(user.clone(), member);
        self.writes.invitations.insert(user.clone(), None);
        Ok(Effect::Accepted { user, user_key, invitation })
    }

    fn name_root(
        &mut self,
        AccessRoot { user, is_spare_admin }: AccessRoot,
        step: &mut Step,
    ) -> Result<Effect, Reject> {
        let named = self.require_user(&user)?;
        require(is_active_admin(&named), || forbidden(format!("the new root {user} is no active admin")))?;
        let fingerprint = sha256(&named.user_key);
        require(step.authority == Authority::Certificate || KeyId::of(&fingerprint) == step.signer.key, || {
            forbidden(format!("it names {user} as the root, but another key has sealed it"))
        })?;

        let root = LoggedRoot { user, fingerprint: Bytes::copy_from_slice(&fingerprint), is_spare_admin };
        self.writes.root = Some(root.clone());
        step.changes_sealers = true;
        Ok(Effect::Root(root))
    }

    fn end_keys(&mut self, change: &AccessEnded, step: &mut Step) -> Result<Effect, Reject> {
        let mut ended = Vec::new();
        for id in &change.key_ids {
            let id = KeyId(parse_id(id, "key id")?);
            match self.key(id) {
                Some(key) if key.has_ended => {}
                // The invited user has joined rooms with this key, and their rosters must stay valid.
                Some(key) if !key.accepted_by.is_empty() => continue,
                Some(key) => require(self.user(&key.user).is_some_and(|user| user.is_revoked), || {
                    forbidden(
                        "it ends the key of an active user or of an open invitation; revoke or withdraw that first",
                    )
                })?,
                None => {}
            }
            self.end_key(id);
            ended.push(id);
        }
        // An id does not show whether it is that of an admin's device.
        step.changes_sealers = true;
        Ok(Effect::Ended(ended))
    }
}

fn not_invited(user: &str) -> Reject {
    let problem = format!("{user:?} has no open invitation: it was used or withdrawn; ask an admin for a new one");
    reject(ErrorCode::UserNotFound, problem)
}

fn check_grant(change: AccessGrant) -> Result<Effect, Reject> {
    check_kept_rooms(&change.kept_rooms)?;
    parse::<Principal>(&change.principal)?;
    let grant = change.grant.as_ref().filter(|grant| !grant.rights.is_empty());
    parse::<SubjectFilter>(&grant.ok_or_else(|| invalid("grant: found no right, expected at least one"))?.filter)?;
    Ok(Effect::Grant(change))
}
