//! Keyrings, the default way in which keys reach readers. A keyring is a secret that encrypts one writer's session
//! keys, and the nodes store a copy of it that is encrypted for each reading device. The protocol is in
//! `docs/internals/keyrings.md`.

pub(crate) mod giving;
pub(crate) mod keyring;
pub(crate) mod naming;
pub(crate) mod session;
pub(crate) mod succession;
pub(crate) mod tickets;
pub(crate) mod writer;

use std::sync::Arc;

use unibus_proto::v1::StoredKeyring;

use self::giving::KeyringCursor;
use self::keyring::{Keyring, LockedKeyring};
use self::naming::NamingKeys;
use self::writer::WritingKeyrings;
use crate::e2e::backup::recovery_key::KeyringEntry;
use crate::e2e::backup::room_keys::RoomKeyBackup;
use crate::error::refusal::Refusal;
use crate::trust::verifier::Verifier;
use crate::{Client, Error};

/// This device's access to the keyrings that the nodes store: it writes with them, opens them and gives them to other
/// readers. All readers and publishers of a program share it, and each reader caches what it has opened in a
/// [`KeyringReader`](tickets::KeyringReader).
pub(crate) struct Keyrings {
    client: Client,
    verifier: Verifier,
    backup: Arc<RoomKeyBackup>,
    writers: Arc<WritingKeyrings>,
    names: NamingKeys,
}

impl Keyrings {
    /// `writers` must be the observer of `verifier`, so that no keyring outlives its roster.
    pub fn new(verifier: Verifier, backup: Arc<RoomKeyBackup>, writers: Arc<WritingKeyrings>) -> Self {
        Self { client: verifier.client().clone(), verifier, backup, writers, names: NamingKeys::default() }
    }

    /// Verifies a keyring and finds its secret: by deriving it, by decrypting the copy for this device, or among the
    /// secrets that were restored from the key backup.
    async fn unlock_keyring(&self, stored: &StoredKeyring) -> Result<Result<Keyring, Refusal>, Error> {
        let cluster = self.client.cluster_id();
        let Some(locked) = LockedKeyring::verify(cluster, stored) else { return Ok(Err(Refusal::BadCert)) };
        let secret = match locked.find_secret(self.client.identity(), cluster, &stored.wraps) {
            Some(secret) => Some(secret),
            None => self.backup.load_restored_secret(&locked.verified.id).await?,
        };
        Ok(secret.and_then(|secret| locked.unlock(secret)).ok_or(Refusal::KeyPending))
    }

    /// Adds a keyring to the user's key backup, if this device has one. A failure is only logged.
    pub async fn back_up_keyring(&self, keyring: &Keyring) {
        self.backup.back_up_keyring(&keyring.to_backup_entry()).await;
    }

    /// Returns the keyrings that this device can open and has not added to the key backup with this `version`.
    pub async fn find_missing_in_backup(&self, version: u64) -> Result<Vec<KeyringEntry>, Error> {
        let mut missing = Vec::new();
        for room in self.client.list_rooms(None).await? {
            let Some((id, _)) = self.verify_room_with_keyrings(&room).await? else { continue };
            let mut cursor = KeyringCursor::new(id);
            while let Some(keyrings) = self.fetch_next_keyrings(&mut cursor).await? {
                let entries = keyrings.iter().map(Keyring::to_backup_entry).collect();
                missing.extend(self.backup.select_missing(entries, version).await?);
            }
        }
        Ok(missing)
    }
}
