//! Devices with fixed keys, and the rosters that they sign.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{ClusterId, DeviceId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::v1::*;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const ROOM: RoomId = RoomId([1; 16]);
pub const SUBJECT: &str = "team.secrets";
pub const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };

// Go judges by the real clock, so every verdict must hold at any time between `SOON_MS` and `DISTANT_MS`.
/// The time at which events are signed, in November 2023.
pub const THEN_MS: u64 = 1_700_000_000_000;
pub const SOON_MS: u64 = THEN_MS + 3_600_000;
pub const NOW_MS: u64 = 1_800_000_000_000;
pub const DISTANT_MS: u64 = 9_000_000_000_000;

pub fn key(seed: &str) -> SigningKey {
    SigningKey::from_bytes(&sha256(seed.as_bytes()))
}

pub fn public(key: &SigningKey) -> Bytes {
    key.verifying_key().to_bytes().to_vec().into()
}

/// A device, with its user's key.
#[derive(Clone)]
pub struct Device {
    pub user: &'static str,
    pub user_key: SigningKey,
    pub key: SigningKey,
    pub expires_ms: u64,
}

impl Device {
    pub fn of(user: &'static str) -> Self {
        Self { user, user_key: key(user), key: key(&format!("device of {user}")), expires_ms: 0 }
    }

    /// Returns another device of the same user.
    pub fn sibling(&self, name: &str) -> Self {
        Self { key: key(&format!("{name} of {}", self.user)), ..self.clone() }
    }

    /// Returns a device of mallory that claims this user's name.
    pub fn impostor(&self) -> Self {
        Self { user: self.user, ..Self::of("mallory") }
    }

    pub fn curve25519_key(&self) -> [u8; 32] {
        self.key.verifying_key().to_montgomery().to_bytes()
    }

    pub fn id(&self) -> DeviceId {
        DeviceId::of_keys(self.key.verifying_key().as_bytes(), &self.curve25519_key())
    }

    pub fn fingerprint(&self) -> Bytes {
        sha256(&public(&self.user_key)).to_vec().into()
    }

    pub fn key_id(&self) -> KeyId {
        KeyId::of(&self.fingerprint())
    }

    pub fn device_key_id(&self) -> KeyId {
        KeyId::of_device(&self.fingerprint(), &self.id().0)
    }

    pub fn unsigned_bundle(&self) -> DeviceBundle {
        DeviceBundle {
            user: self.user.into(),
            user_key_fingerprint: self.fingerprint(),
            device_id: self.id().to_bytes(),
            ed25519_key: public(&self.key),
            curve25519_key: self.curve25519_key().to_vec().into(),
            kind: DeviceKind::Service.into(),
            created_ms: 1,
            expires_ms: self.expires_ms,
            ..DeviceBundle::default()
        }
    }

    pub fn bundle(&self) -> Signed {
        Signed::sign(CLUSTER, &self.unsigned_bundle(), &[&self.key, &self.user_key])
    }

    pub fn proof(&self) -> ActorProof {
        ActorProof { user_key: public(&self.user_key), bundle: Some(self.bundle()) }
    }

    /// Returns a device list of this user, as honest nodes show it.
    pub fn list(&self, version: u64, live: &[&Self], revoked: &[&Self]) -> GetDeviceListResponse {
        let bundles: Vec<_> = live.iter().map(|device| device.bundle()).collect();
        let mut bundle_hashes: Vec<Bytes> = bundles.iter().map(|it| it.payload_hash().to_vec().into()).collect();
        bundle_hashes.sort();
        let end = |device: &&Self| EndedDevice { device_id: device.id().to_bytes(), reason: DeviceEnd::Revoked.into() };
        let ended = revoked.iter().map(end).collect();
        let list = DeviceList { user: self.user.into(), version, bundle_hashes, ended, ..DeviceList::default() };
        let device_list = Some(Signed::sign(CLUSTER, &list, &[&self.user_key]));
        GetDeviceListResponse { user_key: public(&self.user_key), device_list, bundles }
    }
}

/// Returns an event about a user's key.
pub fn about(op: RosterOp, who: &Device, role: RoomRole) -> RosterEvent {
    RosterEvent {
        op: op.into(),
        subject_user: who.user.into(),
        subject_key_fingerprint: who.fingerprint(),
        role: role.into(),
        ..RosterEvent::default()
    }
}

/// The signed events of a room. The sequence of each is ten times its height.
#[derive(Clone)]
pub struct Events(pub Vec<RosterEntry>);

impl Events {
    pub fn created_by(creator: &Device, policy: RoomPolicy) -> Self {
        let creation = about(RosterOp::Create, creator, RoomRole::Admin);
        let creation = RosterEvent { subject: SUBJECT.into(), policy: Some(policy), ..creation };
        Self(Vec::new()).then(creator, creation)
    }

    pub fn head(&self) -> Bytes {
        let last = self.0.last().and_then(|entry| entry.event.as_ref());
        last.map(|event| event.payload_hash().to_vec().into()).unwrap_or_default()
    }

    /// Appends an event. Its room, its previous hash and its time are the right ones, unless `event` has others.
    fn then_signed(&self, actor: &Device, event: RosterEvent, keys: &[&SigningKey]) -> Self {
        let or = |given: &Bytes, right: Bytes| if given.is_empty() { right } else { given.clone() };
        let event = RosterEvent {
            room_id: or(&event.room_id, ROOM.to_bytes()),
            height: self.0.len() as u64,
            previous_hash: or(&event.previous_hash, self.head()),
            actor_user: actor.user.into(),
            actor_device: actor.id().to_bytes(),
            actor_list_version: 1,
            created_ms: event.created_ms.max(THEN_MS),
            ..event
        };
        let sequence = 10 * event.height;
        let entry =
            RosterEntry { event: Some(Signed::sign(CLUSTER, &event, keys)), actor: Some(actor.proof()), sequence };
        Self([&self.0[..], &[entry]].concat())
    }

    pub fn then(&self, actor: &Device, event: RosterEvent) -> Self {
        self.then_signed(actor, event, &[&actor.key])
    }

    pub fn add(&self, actor: &Device, who: &Device, role: RoomRole) -> Self {
        self.then(actor, about(RosterOp::Add, who, role))
    }

    pub fn remove(&self, actor: &Device, who: &Device) -> Self {
        self.then(actor, about(RosterOp::Remove, who, RoomRole::Unspecified))
    }

    pub fn set_role(&self, actor: &Device, who: &Device, role: RoomRole) -> Self {
        self.then(actor, about(RosterOp::Role, who, role))
    }

    /// Names a device as revoked, and leaves its user in `role`.
    pub fn end_device(&self, actor: &Device, device: &Device, role: RoomRole) -> Self {
        let ended_devices = vec![device.id().to_bytes()];
        self.then(actor, RosterEvent { ended_devices, ..about(RosterOp::Role, device, role) })
    }

    /// Returns the terms on which carol may join as a member, with the token `key("token")`.
    pub fn invitation(&self, inviter: &Device) -> RoomInvitation {
        RoomInvitation {
            room_id: ROOM.to_bytes(),
            subject: SUBJECT.into(),
            user: "carol".into(),
            role: RoomRole::Member.into(),
            invitation_key: public(&key("token")),
            expires_ms: DISTANT_MS,
            actor_user: inviter.user.into(),
            roster_height: self.0.len() as u64 - 1,
            roster_hash: self.head(),
            is_pinned: true,
        }
    }

    /// Lets a user add their own key with an invitation.
    pub fn join(&self, who: &Device, role: RoomRole, proof: &RoomInvitationProof, token: &SigningKey) -> Self {
        let event = RosterEvent { invitation: Some(proof.clone().into()), ..about(RosterOp::Add, who, role) };
        self.then_signed(who, event, &[&who.key, token])
    }

    /// Returns the entries as a node has altered them.
    pub fn altered(&self, alter: impl FnOnce(&mut Vec<RosterEntry>)) -> Self {
        let mut entries = self.0.clone();
        alter(&mut entries);
        Self(entries)
    }
}

/// Returns the path by which the root has certified a user's key before the access log began.
pub fn certificate(who: &Device, is_admin: bool) -> CertificatePath {
    let root = Device::of("recovery");
    let certificate = UserCertificate {
        user: who.user.into(),
        key_fingerprint: who.fingerprint(),
        root: root.fingerprint(),
        is_admin,
        created_ms: THEN_MS,
        ..UserCertificate::default()
    };
    let certificate = Some(Signed::sign(CLUSTER, &certificate, &[&root.key]));
    CertificatePath { links: vec![CertificateLink { certificate, issuer: Some(root.proof()) }], acceptance: None }
}

pub fn signed_invitation(inviter: &Device, invitation: &RoomInvitation) -> RoomInvitationProof {
    RoomInvitationProof {
        invitation: Some(Signed::sign(CLUSTER, invitation, &[&inviter.key])),
        user_key: public(&inviter.user_key),
        bundle: Some(inviter.bundle()),
    }
}
