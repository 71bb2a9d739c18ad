//! The meaning of one entry of the access log, as the rule has established it.

use bytes::Bytes;
use unibus_proto::ended::KeyId;
use unibus_proto::id::DeviceId;
use unibus_proto::row::{LoggedRoot, LoggedUser};
use unibus_proto::v1::{AccessGrant, AccessInvite, AccessRoom};

use super::head::Head;

/// An entry that has passed the rule.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The head after the entry.
    pub head: Head,
    /// Time of the signature by the signer's clock, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The signer of the entry.
    pub signer: Signer,
    /// The signer's right to seal it.
    pub authority: Authority,
    /// True if the entry changes who may seal, so that even a brief page needs its seal.
    pub changes_sealers: bool,
    /// The effects of its changes, in their order.
    pub effects: Vec<Effect>,
    /// The lists of rooms that keep their creator's rights.
    pub(super) kept: Vec<KeptRooms>,
    /// The fingerprint of the signer's user key.
    pub(super) signer_fingerprint: [u8; 32],
}

impl Step {
    /// Makes a step without effects.
    pub(super) fn new(
        head: Head,
        created_ms: u64,
        signer: Signer,
        signer_fingerprint: [u8; 32],
        authority: Authority,
    ) -> Self {
        let effects = Vec::new();
        let kept = Vec::new();
        Self { head, created_ms, signer, authority, changes_sealers: false, effects, kept, signer_fingerprint }
    }

    /// Returns the fingerprint of the root that the entry names.
    pub(super) fn named_root(&self) -> Option<[u8; 32]> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Root(root) => root.fingerprint[..].try_into().ok(),
            _ => None,
        })
    }
}

/// The user and the device that have sealed an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signer {
    /// The user's handle.
    pub user: String,
    /// The id of the user's key.
    pub key: KeyId,
    /// The device, or `None` if the user key has sealed.
    pub device: Option<DeviceId>,
    /// The id under which that device can end.
    pub device_key: Option<KeyId>,
}

impl Signer {
    /// Returns the ids of the user key and of the device.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> + use<> {
        [self.key].into_iter().chain(self.device_key)
    }
}

/// The right by which a signer seals an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    /// The signer is an active admin before the entry. Only such a seal vouches for earlier entries.
    Admin,
    /// A user key revokes its own devices.
    Own,
    /// An invited user accepts the invitation.
    Invitee,
    /// A key names itself as the root, although it is no admin's. Anybody can sign that. The first root begins so.
    Takeover,
    /// An admin by the certificates of version 0.3 or 0.4 begins the log under the existing root.
    Certificate,
}

/// The result of one change.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// An admin has stated a user's key, role and status, which may be the same as before.
    User {
        /// The handle.
        name: String,
        /// The state before the change, or `None` for a new user.
        before: Option<LoggedUser>,
        /// The state after the change.
        after: LoggedUser,
        /// The rooms that keep the key's earlier rights.
        kept_rooms: Vec<Bytes>,
    },
    /// A grant was added or removed.
    Grant(AccessGrant),
    /// Devices have ended, some of them perhaps not for the first time.
    Devices {
        /// The handle.
        user: String,
        /// The fingerprint of the user's key.
        key: [u8; 32],
        /// The devices.
        devices: Vec<DeviceId>,
        /// The rooms of these devices that stay valid.
        kept_rooms: Vec<Bytes>,
    },
    /// An invitation was opened.
    Invited(AccessInvite),
    /// An unused invitation has ended: it was withdrawn or replaced, its user was added, or its signer has lapsed.
    Closed {
        /// The invited handle.
        user: String,
        /// The id of the invitation's key.
        key: KeyId,
    },
    /// An invitation was spent, and its user is a member of the cluster.
    Accepted {
        /// The handle.
        user: String,
        /// The user's Ed25519 key.
        user_key: Bytes,
        /// The id of the invitation's key.
        invitation: KeyId,
    },
    /// An admin has vouched for a room.
    Room(AccessRoom),
    /// A key has become the root.
    Root(LoggedRoot),
    /// Keys have ended for good.
    Ended(Vec<KeyId>),
}

/// Rooms that keep the rights which an active user's key had before an entry.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct KeptRooms {
    pub(super) name: String,
    pub(super) before: LoggedUser,
    pub(super) rooms: Vec<Bytes>,
}
