//! The losses of access in a branch of the log that a restore has lost, and the changes that repeat them in another one.

use std::fmt;

use bytes::Bytes;
use unibus_proto::ended::KeyId;
use unibus_proto::id::DeviceId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AccessChange, AccessDevice, AccessEnded, AccessGrant, AccessUser, AccessWithdraw, Grant};

use super::head::Head;
use super::log::AccessLog;
use super::rights::Departure;
use super::state::{Draft, key_id};
use super::step::{Authority, Effect, Signer, Step};

/// A change that took access away.
#[derive(Clone, Debug, PartialEq)]
pub struct Loss {
    /// The height of its entry in the lost branch.
    pub height: u64,
    /// Time of the signature by the signer's clock, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The signer of the entry.
    pub signer: Signer,
    /// The user or principal that lost access. Empty for [`LossKind::Ended`].
    pub user: String,
    /// The rooms that the change has kept. A new list could name rooms that a thief has made since.
    pub kept_rooms: Vec<Bytes>,
    /// The access that was lost.
    pub kind: LossKind,
}

/// The access that a [`Loss`] took away.
#[derive(Clone, Debug, PartialEq)]
pub enum LossKind {
    /// The user was revoked.
    Revoked {
        /// The fingerprint of the user's key.
        key: [u8; 32],
    },
    /// The user lost the admin role.
    Demoted {
        /// The fingerprint of the user's key.
        key: [u8; 32],
    },
    /// The user's key was replaced.
    Rekeyed {
        /// The fingerprint of the earlier key.
        key: [u8; 32],
    },
    /// Devices were revoked.
    Devices {
        /// The fingerprint of the user's key.
        key: [u8; 32],
        /// The devices.
        devices: Vec<DeviceId>,
    },
    /// These rights were withdrawn.
    Grant(Grant),
    /// An invitation was closed or accepted.
    Invitation {
        /// The id of its key.
        key: KeyId,
    },
    /// Keys have ended by their ids.
    Ended(Vec<KeyId>),
}

impl Loss {
    /// Returns the keys and devices that may seal nothing after this loss.
    fn silenced(&self) -> Vec<KeyId> {
        match &self.kind {
            LossKind::Revoked { key } | LossKind::Demoted { key } | LossKind::Rekeyed { key } => vec![KeyId::of(key)],
            LossKind::Devices { key, devices } => devices.iter().map(|id| KeyId::of_device(key, &id.0)).collect(),
            LossKind::Grant(_) => Vec::new(),
            LossKind::Invitation { key } => vec![*key],
            LossKind::Ended(ids) => ids.clone(),
        }
    }

    /// Takes out the part that a later effect has given back. Returns whether anything remains.
    fn outlives(&mut self, effect: &Effect) -> bool {
        match (&mut self.kind, effect) {
            (LossKind::Revoked { key }, Effect::User { before: Some(before), after, .. }) => {
                !(before.is_revoked && !after.is_revoked && sha256(&after.user_key) == *key)
            }
            (LossKind::Demoted { key }, Effect::User { before: Some(before), after, .. }) => {
                !(after.is_admin && !before.is_admin && sha256(&after.user_key) == *key)
            }
            (
                LossKind::Grant(lost),
                Effect::Grant(AccessGrant { principal, grant: Some(given), is_removal: false, .. }),
            ) if *principal == self.user && given.filter == lost.filter => {
                lost.rights.retain(|right| !given.rights.contains(right));
                !lost.rights.is_empty()
            }
            _ => true,
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = &self.user;
        match &self.kind {
            LossKind::Revoked { .. } => write!(f, "revoke user {user}"),
            LossKind::Demoted { .. } => write!(f, "take the admin role from {user}"),
            LossKind::Rekeyed { .. } => write!(f, "end the replaced key of {user}"),
            LossKind::Devices { devices, .. } => {
                let ids: Vec<_> = devices.iter().map(DeviceId::to_string).collect();
                write!(f, "revoke device {} of {user}", ids.join(", "))
            }
            LossKind::Grant(grant) => {
                let rights =
                    grant.rights().map(|right| right.as_str_name().trim_start_matches("RIGHT_").to_lowercase());
                write!(f, "take {} on {} from {user}", rights.collect::<Vec<_>>().join(", "), grant.filter)
            }
            LossKind::Invitation { .. } => write!(f, "end the invitation of {user}"),
            LossKind::Ended(ids) if ids.len() == 1 => f.write_str("end 1 earlier key"),
            LossKind::Ended(ids) => write!(f, "end {} earlier keys", ids.len()),
        }
    }
}

impl AccessLog {
    /// Returns the losses that this branch has beyond the last entry that it shares with `base`. It leaves out those that
    /// either branch has undone later, and all from a takeover on.
    pub fn losses(&self, base: &Self) -> Vec<Loss> {
        let fork = self.common_height(base);
        let mut losses = self.losses_above(fork);
        let silenced: Vec<_> = losses.iter().flat_map(Loss::silenced).collect();
        let later = base.history().into_iter().filter(|step| step.head.height > fork);
        for step in later.filter(|step| !step.signer.ids().any(|id| silenced.contains(&id))) {
            for effect in &step.effects {
                losses.retain_mut(|loss| loss.created_ms >= step.created_ms || loss.outlives(effect));
            }
        }
        losses
    }

    fn losses_above(&self, fork: u64) -> Vec<Loss> {
        // Anybody can forge the entries of a log that has not reached its anchor.
        let Some(anchored_at) = self.anchored_at else { return Vec::new() };
        let is_proven = |step: &Step| {
            step.head.height <= anchored_at || !matches!(step.authority, Authority::Takeover | Authority::Certificate)
        };
        let mut losses = Vec::<Loss>::new();
        for step in self.history().into_iter().filter(|step| step.head.height > fork).take_while(is_proven) {
            for effect in &step.effects {
                losses.retain_mut(|loss| loss.outlives(effect));
                losses.extend(find_losses(&step, effect));
            }
        }
        losses
    }

    /// Describes leaving this branch for one that shares its entries up to `common_height`.
    pub fn departure(&self, common_height: u64) -> Departure {
        let mut doubted = self.memory.departure.doubted.clone();
        doubted.values_mut().for_each(|above| *above = common_height.min(*above));
        for id in self.losses_above(common_height).iter().flat_map(Loss::silenced) {
            doubted.entry(id).or_insert(common_height);
        }
        Departure { height: common_height, doubted }
    }

    /// Returns whether a loss takes something from this log's root, which no entry can.
    pub fn hits_root(&self, loss: &Loss) -> bool {
        self.state.root.as_ref().is_some_and(|root| loss.silenced().contains(&KeyId::of(&root.fingerprint)))
    }

    /// Returns whether this log still grants the access that a loss took away. It always assumes so for a grant.
    pub fn lacks(&self, loss: &Loss) -> bool {
        self.hits_root(loss) || !Draft::new(&self.state).find_reductions(loss).is_empty()
    }

    /// Returns the changes that repeat losses in this log. They only take away, and leave the root as it is.
    pub fn repeat(&self, losses: &[Loss]) -> Vec<AccessChange> {
        let mut draft = Draft::new(&self.state);
        let mut changes = Vec::new();
        for loss in losses {
            let mut scratch = Step::new(Head::default(), 0, loss.signer.clone(), [0; 32], Authority::Admin);
            for change in draft.find_reductions(loss) {
                // The rule refuses a change of the root, and does so before it writes anything.
                if change.change.clone().is_some_and(|change| draft.apply_change(change, &mut scratch).is_ok()) {
                    changes.push(change);
                }
            }
        }
        changes
    }
}

fn find_losses(step: &Step, effect: &Effect) -> Vec<Loss> {
    let loss = |user: &str, kept_rooms: &[Bytes], kind| Loss {
        height: step.head.height,
        created_ms: step.created_ms,
        signer: step.signer.clone(),
        user: user.into(),
        kept_rooms: kept_rooms.to_vec(),
        kind,
    };
    match effect {
        Effect::User { name, before, after, kept_rooms } => {
            let key = sha256(&after.user_key);
            let same_key = before.as_ref().filter(|before| before.user_key == after.user_key);
            let replaced = before.as_ref().filter(|_| same_key.is_none());
            let kinds = [
                replaced.map(|before| LossKind::Rekeyed { key: sha256(&before.user_key) }),
                same_key.filter(|before| before.is_admin && !after.is_admin).map(|_| LossKind::Demoted { key }),
                (after.is_revoked && !same_key.is_some_and(|before| before.is_revoked))
                    .then_some(LossKind::Revoked { key }),
            ];
            kinds.into_iter().flatten().map(|kind| loss(name, kept_rooms, kind)).collect()
        }
        Effect::Grant(AccessGrant { principal, grant: Some(grant), is_removal: true, kept_rooms }) => {
            vec![loss(principal, kept_rooms, LossKind::Grant(grant.clone()))]
        }
        Effect::Devices { user, key, devices, kept_rooms } => {
            vec![loss(user, kept_rooms, LossKind::Devices { key: *key, devices: devices.clone() })]
        }
        Effect::Closed { user, key } | Effect::Accepted { user, invitation: key, .. } => {
            vec![loss(user, &[], LossKind::Invitation { key: *key })]
        }
        Effect::Ended(ids) if !ids.is_empty() => vec![loss("", &[], LossKind::Ended(ids.clone()))],
        Effect::Grant(_) | Effect::Invited(_) | Effect::Room(_) | Effect::Root(_) | Effect::Ended(_) => Vec::new(),
    }
}

impl Draft<'_> {
    /// Returns the changes that take from the current state whatever a loss took, and the state still grants.
    fn find_reductions(&self, loss: &Loss) -> Vec<AccessChange> {
        let kept_rooms = || loss.kept_rooms.clone();
        match &loss.kind {
            LossKind::Revoked { key } => self.revoke(KeyId::of(key), loss).into_iter().collect(),
            LossKind::Demoted { key } => {
                let admin = self.find_holder(KeyId::of(key), loss).filter(|user| user.is_admin);
                admin.map(|admin| AccessUser { is_admin: false, ..admin }.into()).into_iter().collect()
            }
            LossKind::Rekeyed { .. } | LossKind::Ended(_) => self.end_for_good(loss),
            LossKind::Devices { key, devices } => match self.find_holder(KeyId::of(key), loss) {
                Some(holder) => {
                    let live = devices.iter().filter(|id| !self.has_ended(KeyId::of_device(key, &id.0)));
                    let device_ids: Vec<_> = live.map(|id| Bytes::copy_from_slice(&id.0)).collect();
                    let change = AccessDevice { user: holder.name, device_ids, kept_rooms: kept_rooms() };
                    if change.device_ids.is_empty() { Vec::new() } else { vec![change.into()] }
                }
                None if self.has_ended(KeyId::of(key)) => Vec::new(),
                // The key itself was lost with the branch, and an admin may add it again.
                None => self.end_for_good(loss),
            },
            LossKind::Grant(grant) if loss.user.starts_with('@') || self.user(&loss.user).is_some() => {
                let principal = loss.user.clone();
                let grant = Some(grant.clone());
                vec![AccessGrant { principal, grant, is_removal: true, kept_rooms: kept_rooms() }.into()]
            }
            LossKind::Grant(_) => Vec::new(),
            LossKind::Invitation { key } => self.withdraw(*key).into_iter().collect(),
        }
    }

    /// Returns a change that states the user whose current key this is, and changes nothing yet.
    fn find_holder(&self, id: KeyId, loss: &Loss) -> Option<AccessUser> {
        let name = self.key(id)?.user;
        let user = self.user(&name).filter(|user| key_id(user) == id)?;
        let kept_rooms = loss.kept_rooms.clone();
        Some(AccessUser {
            name,
            user_key: user.user_key,
            is_admin: user.is_admin,
            is_revoked: user.is_revoked,
            kept_rooms,
        })
    }

    fn revoke(&self, id: KeyId, loss: &Loss) -> Option<AccessChange> {
        let active = self.find_holder(id, loss).filter(|user| !user.is_revoked)?;
        Some(AccessUser { is_revoked: true, ..active }.into())
    }

    fn withdraw(&self, id: KeyId) -> Option<AccessChange> {
        self.key(id).filter(|key| !key.has_ended && key.user.is_empty())?;
        let (user, _) = self.invitations().into_iter().find(|(_, open)| KeyId::of(&open.key_fingerprint) == id)?;
        Some(AccessWithdraw { user }.into())
    }

    fn end_for_good(&self, loss: &Loss) -> Vec<AccessChange> {
        let root = self.root().map(|root| KeyId::of(&root.fingerprint));
        let can_end = |id: &KeyId| self.key(*id).is_none_or(|key| !key.has_ended && key.accepted_by.is_empty());
        let ids: Vec<_> = loss.silenced().into_iter().filter(|id| Some(*id) != root && can_end(id)).collect();

        let mut changes: Vec<_> =
            ids.iter().filter_map(|id| self.revoke(*id, loss).or_else(|| self.withdraw(*id))).collect();
        if !ids.is_empty() {
            changes.push(AccessEnded { key_ids: ids.into_iter().map(KeyId::to_bytes).collect() }.into());
        }
        changes
    }
}
