//! Decides how the access log goes on after a restore. This machine's journal continues it, with gains and losses. Every
//! other branch only contributes its losses, which are sealed anew. Nothing here does I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_host::files::{Identity, Root};
use unibus_proto::ended::KeyId;
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::row::LoggedUser;
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change as LogChange;
use unibus_proto::v1::{self, AccessChange, AccessRecord, UserRole, UserStatus};
use unibus_trust::access::{
    AccessError, AccessLog, Authority, Effect, Loss, LossKind, Memory, Sealer, Seals, Step, seal, split_changes,
};

use super::Opening;
use super::journals::Journals;
use super::plan::{Access, Change, Left, Plan};
use crate::{Error, ErrorCode};

/// The access log and the users while an opening is planned.
pub(super) struct AccessPlan {
    /// The backup's log, continued with this machine's journal.
    pub log: AccessLog,
    /// The users as the nodes will have them.
    users: BTreeMap<String, LoggedUser>,
    /// The changes that repeat the losses of other branches.
    reductions: Vec<AccessChange>,
    /// The changes that take from the root, which no entry can.
    root_losses: Vec<AccessChange>,
    /// The devices that those changes end.
    ended_devices: Vec<KeyId>,
}

impl AccessPlan {
    /// Continues the backup's log, and finds the losses that it still lacks then.
    pub fn new(
        opening: &Opening,
        backup_users: Vec<v1::User>,
        backup_records: Vec<AccessRecord>,
        journals: &Journals,
        plan: &mut Plan,
    ) -> Result<Self, Error> {
        let cluster = opening.client.cluster_id();
        let backup = fold(cluster, backup_records, Seals::All).map_err(|why| {
            let message =
                format!("open the cluster: the backup's access log is not valid: {why}; restore another backup");
            Error::new(ErrorCode::Corrupt, message)
        })?;
        let users = backup_users.into_iter().map(|user| {
            let is_admin = user.role() == UserRole::Admin;
            let is_revoked = user.status() == UserStatus::Revoked;
            (user.handle, LoggedUser { user_key: user.user_key, is_admin, is_revoked })
        });
        let mut access = Self {
            log: backup.clone(),
            users: users.collect(),
            reductions: Vec::new(),
            root_losses: Vec::new(),
            ended_devices: Vec::new(),
        };
        plan.from_height = backup.head().height + 1;

        let own = fold_own(cluster, &journals.log.records, plan);
        access.continue_with(&own, plan);
        let abandoned: Vec<_> = journals.log.abandoned.iter().map(|records| fold_own(cluster, records, plan)).collect();
        let own_branches = || abandoned.iter().chain([&own]);

        let mut losses: Vec<(Loss, bool)> = Vec::new();
        losses.extend(own_branches().flat_map(|branch| branch.losses(&access.log)).map(|loss| (loss, false)));
        for (user, journal) in &journals.foreign {
            match foreign_losses(opening, &backup, &access.log, own_branches(), journal) {
                Ok(found) => losses.extend(found.into_iter().map(|loss| (loss, true))),
                Err(why) => plan.warnings.push(format!("the access log in a journal of {user} is left out: {why}")),
            }
        }
        access.repeat_losses(losses, plan);
        Ok(access)
    }

    /// Appends what `own` has beyond the backup, unless it is another branch.
    fn continue_with(&mut self, own: &AccessLog, plan: &mut Plan) {
        let height = self.log.head().height;
        if !own.contains(self.log.head()) {
            if own.common_height(&self.log) < own.head().height {
                let why =
                    "this machine knows another branch of the access log than the backup, so only its losses count";
                plan.warnings.push(why.into());
            }
            return;
        }
        let newer = &own.records()[height as usize..];
        plan.records = newer.iter().take_while(|record| record.seal.is_some()).cloned().collect();
        if plan.records.len() < newer.len() {
            let count = newer.len() - plan.records.len();
            plan.warnings
                .push(format!("this machine lacks a seal, so only the losses of its last {count} changes count"));
        }

        self.log = own.prefix(height + plan.records.len() as u64);
        for step in self.log.history().into_iter().skip(height as usize) {
            for effect in &step.effects {
                plan.changes.extend(describe(effect, &step.signer.user));
                match effect {
                    Effect::User { name, after, .. } => drop(self.users.insert(name.clone(), after.clone())),
                    Effect::Accepted { user, user_key, .. } => {
                        let member = LoggedUser { user_key: user_key.clone(), ..LoggedUser::default() };
                        self.users.insert(user.clone(), member);
                    }
                    _ => {}
                }
            }
        }
    }

    /// Takes in losses, each with whether only another machine knows it.
    fn repeat_losses(&mut self, found: Vec<(Loss, bool)>, plan: &mut Plan) {
        let mut losses: Vec<Loss> = Vec::new();
        for (loss, is_foreign) in found {
            let is_known = losses.iter().any(|known| (&known.user, &known.kind) == (&loss.user, &loss.kind));
            if is_known || !self.log.lacks(&loss) {
                continue;
            }
            plan.changes.push(Change::loss(loss.to_string(), &loss.signer.user, is_foreign));
            if let Some(root) = self.log.root().filter(|_| self.log.hits_root(&loss)) {
                let user_key = self.log.user(&root.user).map(|user| user.user_key.clone()).unwrap_or_default();
                let revoked = v1::AccessUser { name: root.user.clone(), user_key, is_revoked: true, ..<_>::default() };
                self.root_losses = vec![revoked.into()];
                let what = format!("the root {} was replaced after the backup, so the nodes refuse it", root.user);
                plan.left = vec![Left { what, command: "unibusctl trust init --replace".into() }];
            }
            if let LossKind::Devices { key, devices } = &loss.kind {
                self.ended_devices.extend(devices.iter().map(|device| KeyId::of_device(key, &device.0)));
            }
            losses.push(loss);
        }

        self.reductions = self.log.repeat(&losses);
        for change in self.reductions.iter().chain(&self.root_losses) {
            if let Some(LogChange::User(reduced)) = &change.change
                && let Some(user) = self.users.get_mut(&reduced.name)
            {
                user.is_admin &= reduced.is_admin;
                user.is_revoked |= reduced.is_revoked;
            }
        }
    }

    /// Revokes devices that a user's lists have ended, although no one list can end them all.
    pub fn end_devices(&mut self, user: &Handle, fingerprint: &[u8; 32], devices: &[DeviceId]) {
        self.ended_devices.extend(devices.iter().map(|device| KeyId::of_device(fingerprint, &device.0)));
        let device_ids = devices.iter().map(|device| device.to_bytes()).collect();
        self.reductions.push(v1::AccessDevice { user: user.to_string(), device_ids, kept_rooms: Vec::new() }.into());
    }

    /// Returns the key that a user will have, unless the user will have no access.
    pub fn active_key(&self, user: &str) -> Option<&Bytes> {
        self.users.get(user).filter(|user| !user.is_revoked).map(|user| &user.user_key)
    }

    /// Returns whether a device of the user key with this fingerprint will have ended.
    pub fn has_device_ended(&self, fingerprint: &[u8; 32], device: DeviceId) -> bool {
        let id = KeyId::of_device(fingerprint, &device.0);
        self.log.has_ended(id) || self.ended_devices.contains(&id)
    }

    /// Seals the losses and the end of all open invitations, or leaves them to the nodes if no admin's key is at hand.
    pub fn finish(mut self, opening: &Opening, plan: &mut Plan) -> Self {
        let invited: Vec<String> = self.log.invitations().map(|(user, _)| user.to_owned()).collect();
        for user in &invited {
            let text = format!("end the open invitation of {user}");
            plan.changes.push(Change::loss(text, opening.client.identity().handle.as_str(), false));
        }

        let cluster = opening.client.cluster_id();
        let now_ms = opening.client.core.signing_ms();
        let mut sealers = opening.sealers.iter().filter(|identity| self.may_seal(opening, identity));
        match sealers.find_map(|identity| self.sealed_by(identity, cluster, now_ms)) {
            Some(sealed) => {
                plan.records.extend_from_slice(&sealed.records()[self.log.records().len()..]);
                self.log = sealed;
            }
            None if self.reductions.is_empty() => {}
            None => {
                plan.unsealed = self.reductions.clone();
                plan.warnings.push(
                    "no key of an admin is at hand, so only the nodes enforce the losses from other journals; to have \
                     them signed, open the cluster with the root's credentials in the plan's folder"
                        .into(),
                );
            }
        }
        plan.unsealed.extend(self.root_losses.clone());

        plan.head = Some(self.log.head()).filter(|head| head.height > 0).map(Into::into);
        plan.users = self.list_access(&mut plan.warnings);
        self
    }

    /// Lists everybody whom the nodes' rows or the log give access. The notice vouches for the log, so a node must not be
    /// able to hide one of its users. Only what this opening leaves to the nodes is taken from the rows alone.
    fn list_access(&self, warnings: &mut Vec<String>) -> Vec<Access> {
        let active = self.users.iter().filter(|(_, user)| !user.is_revoked);
        let mut listed: BTreeMap<&str, bool> = active.map(|(name, user)| (name.as_str(), user.is_admin)).collect();
        let is_reduced = |name: &str| {
            let mut changes = self.reductions.iter().chain(&self.root_losses);
            changes.any(|it| matches!(&it.change, Some(LogChange::User(user)) if user.name == name))
        };
        for (name, logged) in self.log.users().filter(|(name, user)| !user.is_revoked && !is_reduced(name)) {
            let row = self.users.get(name).filter(|row| !row.is_revoked && row.user_key == logged.user_key);
            if row.is_none_or(|row| logged.is_admin && !row.is_admin) {
                warnings.push(format!(
                    "the access log gives {name} another key or more access than the nodes show; if that is wrong, run \
                     after the opening: unibusctl user revoke {name}"
                ));
            }
            *listed.entry(name).or_default() |= logged.is_admin;
        }
        listed.into_iter().map(|(user, is_admin)| Access { user: user.into(), is_admin }).collect()
    }

    /// Returns whether an identity stays an admin, and the log leads to a root that it trusts. A seal vouches for all
    /// earlier entries, so it must not be put under a log that the nodes have made up.
    fn may_seal(&self, opening: &Opening, identity: &Identity) -> bool {
        let anchor = identity.root().or(opening.client.known_root()).unwrap_or_else(|| Root::of(identity)).0;
        let is_anchored =
            self.log.root().is_some_and(|root| root.fingerprint == anchor[..]) || self.log.is_former_root(&anchor);
        let user = self.users.get(identity.handle.as_str());
        is_anchored
            && user.is_some_and(|user| user.is_admin && !user.is_revoked)
            && !self.has_device_ended(&sha256(identity.user_key.as_bytes()), identity.device_id())
    }

    /// Returns the log with the losses and the ends of the invitations, or `None` if it refuses this identity's seal.
    fn sealed_by(&self, identity: &Identity, cluster: ClusterId, now_ms: u64) -> Option<AccessLog> {
        let actor = identity.actor_proof(cluster);
        let append = |log: &mut AccessLog, changes: Vec<AccessChange>| {
            split_changes(changes).into_iter().try_for_each(|changes| {
                let sealer = Sealer::Device { key: &identity.device_key, actor: &actor };
                let record = seal(cluster, log.head(), identity.handle.as_str(), now_ms, changes, sealer);
                log.take(vec![record], Seals::All).ok()
            })
        };
        let mut log = self.log.clone();
        append(&mut log, self.reductions.clone())?;
        // The losses have closed some invitations already.
        let withdrawals = log.invitations().map(|(user, _)| v1::AccessWithdraw { user: user.into() }.into()).collect();
        append(&mut log, withdrawals)?;
        Some(log)
    }
}

fn fold(cluster: ClusterId, records: Vec<AccessRecord>, seals: Seals) -> Result<AccessLog, AccessError> {
    let mut log = AccessLog::new(cluster, None, Memory::default());
    log.take(records, seals).map(|()| log)
}

/// Verifies a log of this machine's journal. A damaged one counts up to its last valid seal.
fn fold_own(cluster: ClusterId, records: &[AccessRecord], plan: &mut Plan) -> AccessLog {
    fold(cluster, records.to_vec(), Seals::Brief).unwrap_or_else(|why| {
        plan.warnings.push(format!("a part of the access log in this machine's journal is left out: {why}"));
        let mut log = AccessLog::new(cluster, None, Memory::default());
        for end in (1..=records.len()).filter(|end| records[end - 1].seal.is_some()) {
            // A refused page changes nothing, and may pass once a later seal vouches for it.
            log.take(records[log.records().len()..end].to_vec(), Seals::Brief).ok();
        }
        log
    })
}

/// Returns the losses of another machine's journal that `log` lacks. The branch is cut at the first entry of a signer who
/// has lost the right to seal in one of this machine's branches.
fn foreign_losses<'a>(
    opening: &Opening,
    backup: &AccessLog,
    log: &'a AccessLog,
    own_branches: impl Iterator<Item = &'a AccessLog>,
    journal: &v1::Journal,
) -> Result<Vec<Loss>, AccessError> {
    if journal.access.is_empty() {
        return Ok(Vec::new());
    }
    // An interrupted opening has made the log longer since the journal was handed in.
    let mut branch = backup.prefix(journal.access_from_height.saturating_sub(1));
    branch.take(journal.access.clone(), Seals::Brief)?;
    let fork = branch.common_height(log);
    // Anybody can begin a log, so a branch counts only from an entry on that this machine trusts.
    if fork == 0 || fork == branch.head().height {
        return Ok(Vec::new());
    }

    let departures: Vec<_> = own_branches.map(|own| own.departure(own.common_height(&branch))).collect();
    let is_doubted = |id| opening.client.has_ended(id) || departures.iter().any(|it| it.doubted.contains_key(&id));
    let steps = branch.history().into_iter().skip(fork as usize);
    // Anybody can sign a takeover, so no seal from there on vouches for an earlier entry.
    let is_takeover = |step: &Step| matches!(step.authority, Authority::Takeover | Authority::Certificate);
    let steps: Vec<Step> = steps.take_while(|step| !is_takeover(step) && !step.signer.ids().any(is_doubted)).collect();
    let is_sealed = |step: &Step| branch.records()[step.head.height as usize - 1].seal.is_some();

    let mut losses = branch.prefix(fork + steps.len() as u64).losses(log);
    losses.retain_mut(|loss| {
        // An entry without a seal may name any signer, so it is the word of the admin whose seal vouches for it.
        let mut later = steps.iter().skip_while(|step| step.head.height < loss.height);
        let voucher =
            later.find(|it| is_sealed(it) && (it.head.height == loss.height || it.authority == Authority::Admin));
        voucher.inspect(|voucher| loss.signer = voucher.signer.clone()).is_some()
            && !opening.leaves_out(&loss.signer.user)
    });
    Ok(losses)
}

impl Opening {
    /// Returns whether the losses that a user has signed count only in this machine's journal.
    pub(super) fn leaves_out(&self, user: &str) -> bool {
        self.without.iter().any(|it| it.as_str() == user)
    }
}

/// Puts an effect of this machine's log into words.
fn describe(effect: &Effect, signer: &str) -> Vec<Change> {
    let gain = |text: String| Change::gain(text, signer);
    let loss = |text: String| Change::loss(text, signer, false);
    match effect {
        Effect::User { name, before: None, after, .. } if after.is_revoked => vec![loss(format!("revoke user {name}"))],
        Effect::User { name, before: None, after, .. } => {
            vec![gain(format!("add {} {name}", if after.is_admin { "admin" } else { "user" }))]
        }
        Effect::User { name, before: Some(before), after, .. } => [
            (before.user_key != after.user_key).then(|| loss(format!("replace the key of {name}"))),
            (!before.is_revoked && after.is_revoked).then(|| loss(format!("revoke user {name}"))),
            (before.is_revoked && !after.is_revoked).then(|| gain(format!("reinstate user {name}"))),
            (!before.is_admin && after.is_admin).then(|| gain(format!("give the admin role to {name}"))),
            (before.is_admin && !after.is_admin).then(|| loss(format!("take the admin role from {name}"))),
        ]
        .into_iter()
        .flatten()
        .collect(),
        Effect::Grant(v1::AccessGrant { principal, grant, is_removal, .. }) => {
            let grant = grant.clone().unwrap_or_default();
            let rights = grant.rights().map(|right| right.as_str_name().trim_start_matches("RIGHT_").to_lowercase());
            let rights = format!("{} on {}", rights.collect::<Vec<_>>().join(", "), grant.filter);
            match is_removal {
                true => vec![loss(format!("take {rights} from {principal}"))],
                false => vec![gain(format!("give {rights} to {principal}"))],
            }
        }
        Effect::Devices { user, devices, .. } => {
            devices.iter().map(|device| loss(format!("revoke device {device} of {user}"))).collect()
        }
        Effect::Accepted { user, .. } => vec![gain(format!("add user {user}, who was invited"))],
        Effect::Room(room) => vec![gain(format!("vouch for the room {}", room.subject))],
        Effect::Root(root) => vec![gain(format!("make {} the root", root.user))],
        // No invitation stays open, and the ends of earlier keys come with the change that names their user.
        Effect::Invited(_) | Effect::Closed { .. } | Effect::Ended(_) => Vec::new(),
    }
}
