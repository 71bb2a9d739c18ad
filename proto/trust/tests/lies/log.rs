//! Access logs that the devices of `people.rs` seal, whether they may or not.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_proto::ended::KeyId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::*;
use unibus_trust::access::{Head, Sealer, seal};

use crate::people::*;

/// The records of a log. Each entry is signed one second after the one before.
#[derive(Clone, Default)]
pub struct Log {
    pub records: Vec<AccessRecord>,
}

impl Log {
    /// Returns the log in which the root, `recovery`, has added itself and the admin alice.
    pub fn with_alice() -> Self {
        let recovery = &Device::of("recovery");
        Self::default().by(recovery, [admin(recovery), root(recovery), admin(&Device::of("alice"))])
    }

    pub fn head(&self) -> Head {
        self.records.iter().fold(Head::default(), |head, record| head.next(&record.entry))
    }

    pub fn sealed(&self, signer: &str, changes: impl IntoIterator<Item = AccessChange>, sealer: Sealer<'_>) -> Self {
        let head = self.head();
        let record = seal(CLUSTER, head, signer, THEN_MS + 1000 * head.height, changes.into_iter().collect(), sealer);
        Self { records: [&self.records[..], &[record]].concat() }
    }

    pub fn by(&self, signer: &Device, changes: impl IntoIterator<Item = AccessChange>) -> Self {
        self.sealed(signer.user, changes, Sealer::Device { key: &signer.key, actor: &signer.proof() })
    }

    pub fn by_user_key(&self, signer: &Device, changes: impl IntoIterator<Item = AccessChange>) -> Self {
        self.sealed(signer.user, changes, Sealer::UserKey(&signer.user_key))
    }

    pub fn accepted(&self, who: &Device, token: &SigningKey) -> Self {
        self.sealed(who.user, [accept(who)], Sealer::Invitee { invitation_key: token, user_key: &who.user_key })
    }

    /// Returns the records as a node has altered them.
    pub fn altered(&self, alter: impl FnOnce(&mut Vec<AccessRecord>)) -> Self {
        let mut log = self.clone();
        alter(&mut log.records);
        log
    }

    /// Alters the last seal.
    pub fn resealed(&self, alter: impl FnOnce(&mut AccessSeal)) -> Self {
        self.altered(|records| alter(records.last_mut().unwrap().seal.as_mut().unwrap()))
    }

    /// Removes the seals at these heights.
    pub fn unsealed(&self, heights: &[usize]) -> Self {
        self.altered(|records| heights.iter().for_each(|height| records[height - 1].seal = None))
    }
}

pub fn user(who: &Device, is_admin: bool, is_revoked: bool) -> AccessChange {
    AccessUser { name: who.user.into(), user_key: public(&who.user_key), is_admin, is_revoked, kept_rooms: Vec::new() }
        .into()
}

pub fn admin(who: &Device) -> AccessChange {
    user(who, true, false)
}

pub fn member(who: &Device) -> AccessChange {
    user(who, false, false)
}

/// Revokes an admin, who keeps the role for a reinstatement.
pub fn revoke(who: &Device) -> AccessChange {
    user(who, true, true)
}

pub fn root(who: &Device) -> AccessChange {
    AccessRoot { user: who.user.into(), is_spare_admin: true }.into()
}

pub fn change_grant(principal: &str, filter: &str, rights: &[Right], is_removal: bool) -> AccessChange {
    let grant = Some(Grant { filter: filter.into(), rights: rights.iter().map(|right| (*right).into()).collect() });
    AccessGrant { principal: principal.into(), grant, is_removal, kept_rooms: Vec::new() }.into()
}

pub fn grant(principal: &str, filter: &str) -> AccessChange {
    change_grant(principal, filter, &[Right::Create], false)
}

pub fn ungrant(principal: &str, filter: &str) -> AccessChange {
    change_grant(principal, filter, &[Right::Create], true)
}

pub fn end_device(device: &Device) -> AccessChange {
    AccessDevice { user: device.user.into(), device_ids: vec![device.id().to_bytes()], kept_rooms: Vec::new() }.into()
}

pub fn invite(user: &str, token: &SigningKey) -> AccessChange {
    let key_fingerprint = sha256(&public(token)).to_vec().into();
    AccessInvite { user: user.into(), key_fingerprint, expires_ms: SOON_MS }.into()
}

pub fn withdraw(user: &str) -> AccessChange {
    AccessWithdraw { user: user.into() }.into()
}

pub fn accept(who: &Device) -> AccessChange {
    AccessAccept { user: who.user.into(), user_key: public(&who.user_key) }.into()
}

pub fn ended(ids: &[KeyId]) -> AccessChange {
    AccessEnded { key_ids: ids.iter().map(|id| id.to_bytes()).collect() }.into()
}

/// Adds a list of kept rooms to a change.
pub fn keeping(mut change: AccessChange, rooms: Vec<Bytes>) -> AccessChange {
    match &mut change.change {
        Some(Change::User(user)) => user.kept_rooms = rooms,
        Some(Change::Grant(grant)) => grant.kept_rooms = rooms,
        Some(Change::Device(device)) => device.kept_rooms = rooms,
        other => panic!("{other:?} keeps no rooms"),
    }
    change
}
