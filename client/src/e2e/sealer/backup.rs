//! The key backup, which holds the keys of both keyrings and letters.

use unibus_macros::compiled_once;
use unibus_proto::v1::KeyBackup;

use super::Sealer;
use crate::e2e::backup::recovery_key::RecoveryKey;
use crate::e2e::backup::room_keys::{BackupStatus, Restored};
use crate::e2e::keyrings::tickets::KeyringReader;
use crate::e2e::messages::inbound_sessions::InboundSessions;
use crate::{Ending, Error};

#[compiled_once]
impl Sealer {
    /// Returns the state of the user's key backup, or `None` if the user has none.
    pub async fn backup(&self) -> Result<Option<BackupStatus>, Error> {
        let Some(mut status) = self.backup.status().await? else { return Ok(None) };
        if let Some(missing) = &mut status.missing {
            *missing += self.keyrings.find_missing_in_backup(status.version).await?.len();
        }
        Ok(Some(status))
    }

    /// Begins a new key backup, which replaces the previous one, and adds all keys of this device. Returns the recovery
    /// key. Only this device's key store keeps a copy, in order to add new keys: if the recovery key is lost, so is the
    /// backup. Needs the user key.
    pub async fn begin_backup(&self) -> Result<RecoveryKey, Error> {
        let (backup, key) = self.backup.begin().await?;
        self.start_adding_to_backup(&backup, &key).await?;
        Ok(key)
    }

    /// Restores the keys in the user's backup to this device. From then on, this device also adds its own keys to that
    /// backup.
    pub async fn restore_backup(&self, key: &RecoveryKey) -> Result<Restored, Error> {
        let (backup, restored) = self.backup.restore(key).await?;

        // Sessions that are already open may now reach further back.
        self.flush().await?;
        {
            let mut state = self.state.lock().await;
            state.sessions = InboundSessions::default();
            state.keyrings = KeyringReader::new(self.keyrings.clone());
            state.letters.forget_missing_keys();
        }

        // Somebody else may hold the recovery key of a backup that was made under an earlier user key.
        if !restored.of_earlier_key {
            self.start_adding_to_backup(&backup, key).await?;
        }
        Ok(restored)
    }

    /// Uploads all keys that this device can decrypt to the user's key backup, if this device has begun or restored
    /// one. Without this call, a room's keyring is uploaded only when the device reads or publishes a message that uses
    /// it.
    #[doc(hidden)]
    pub async fn update_backup(&self) -> Result<(), Error> {
        self.backup.back_up_sessions().await?;
        let Some(kept) = self.backup.load_local_state().await? else { return Ok(()) };
        let missing = self.keyrings.find_missing_in_backup(kept.version()).await?;
        self.backup.add_keyrings(&kept, &missing).await
    }

    async fn start_adding_to_backup(&self, backup: &KeyBackup, key: &RecoveryKey) -> Result<(), Error> {
        if self.backup.start_adding(backup, key).await? { self.update_backup().await } else { Ok(()) }
    }

    /// Returns whether a revoked device may have the recovery key of the user's key backup, or `None` if the user has
    /// no backup.
    pub(crate) async fn is_backup_exposed(&self, ending: &Ending) -> Result<Option<bool>, Error> {
        self.backup.is_exposed_by(ending).await
    }
}
