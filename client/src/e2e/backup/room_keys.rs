//! The backup of a user's room keys. The user begins and restores a backup, and the device then adds new keys to it
//! automatically.

use serde::{Deserialize, Serialize};
use unibus_host::warning::WarningCode;
use unibus_proto::signed::SignatureError;
use unibus_proto::v1::{BackedUpKey, DeviceEnd, KeyBackup, ReadBackupResponse, Signed};
use zeroize::Zeroizing;

use super::recovery_key::{BackupSlot, KeyringEntry, RecoveryKey};
use crate::e2e::messages::inbound::{Hex, InboundSession};
use crate::e2e::messages::inbound_sessions::save_inbound_session;
use crate::e2e::timeout::with_short_timeout;
use crate::key_store::Records;
use crate::transport::platform::random;
use crate::trust::verifier::Verifier;
use crate::{Client, Ending, Error, ErrorCode};

const BACKUP_RECORD_NAME: &str = "backup";
/// The maximum number of keys that one request adds to a backup.
const KEYS_PER_REQUEST: usize = 250;

const EXPOSED_BACKUP: &str = "a device was revoked after the key backup began, and may have its recovery key, so no keys \
    are added to it; on the machine with your first identity file, run: unibusctl key backup create --replace";

/// The key store's record of the backup to which this device adds its keys.
#[derive(Serialize, Deserialize)]
pub(crate) struct LocalBackupState {
    version: u64,
    key: RecoveryKey,
    /// The session keys that are not in the key backup yet, each given as the name of its record in the local key
    /// store.
    missing: Vec<String>,
    /// The error of the last attempt to add keys to the backup, if that attempt failed.
    trouble: Option<String>,
    /// The number of the user's revoked devices when the backup began or, for a backup of an earlier release, when this
    /// device first compared it.
    #[serde(default)]
    revoked_devices: Option<u32>,
    /// True once a later revocation is known. The revoked device may have the recovery key, so no keys are added.
    #[serde(default)]
    is_exposed: bool,
}

impl LocalBackupState {
    pub fn version(&self) -> u64 {
        self.version
    }
}

/// The local record that a keyring (a secret that protects a room's message keys) is in the user's key backup. It
/// includes the keyring's secret.
#[derive(Serialize, Deserialize)]
struct BackedUpKeyring {
    /// The version of the backup.
    version: u64,
    secret: [u8; 32],
}

fn keyring_record_name(id: &[u8]) -> String {
    format!("keyring/{}", Hex(id))
}

/// The encrypted keys that one request adds to a backup, with the names of their records in the key store.
struct UploadBatch {
    version: u64,
    keys: Vec<BackedUpKey>,
    record_names: Vec<String>,
}

/// The state of the user's key backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStatus {
    /// Number of the backup; a user's first one is 1.
    pub version: u64,
    /// The time at which the backup was begun, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The number of keys in the backup.
    pub keys: u32,
    /// The number of this device's keys that are not in the backup yet. `None` if this device does not know the
    /// recovery key, and so adds no keys.
    pub missing: Option<usize>,
    /// The reason why this device's last attempt to add keys failed.
    pub trouble: Option<String>,
    /// True if the backup was begun under a user key that has been replaced since. Restore that backup, and then begin
    /// a new one.
    pub of_earlier_key: bool,
}

/// Counts of the keys that were restored from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The number of keys that this device lacked, or that decrypt earlier messages than the device's own copy.
    pub new: u32,
    /// The number of keys that this device already had.
    pub known: u32,
    /// The number of keys that the recovery key does not decrypt, which means that a node has altered them.
    pub refused: u32,
    /// True if the backup was begun under a user key that has been replaced since. This device adds no keys to such a
    /// backup.
    pub of_earlier_key: bool,
}

/// Queues the session in the record `record_name` for the key backup. Does nothing if this device has no backup.
pub(crate) fn queue_for_backup(records: &mut Records<'_>, record_name: &str) -> Result<(), Error> {
    if let Some(mut kept) = records.get::<LocalBackupState>(BACKUP_RECORD_NAME)? {
        kept.missing.push(record_name.into());
        records.put(BACKUP_RECORD_NAME, &kept);
    }
    Ok(())
}

fn is_backed_up(records: &Records<'_>, keyring: &KeyringEntry, version: u64) -> Result<bool, Error> {
    Ok(records.get::<BackedUpKeyring>(&keyring_record_name(&keyring.id))?.is_some_and(|kept| kept.version == version))
}

/// Saves the secret of a restored keyring, and returns whether the store lacked it.
fn save_restored_keyring(
    records: &mut Records<'_>,
    sealed: &BackedUpKey,
    version: u64,
    secret: &Zeroizing<[u8; 32]>,
) -> Result<bool, Error> {
    let record_name = keyring_record_name(&sealed.session_id);
    let is_new = records.get::<BackedUpKeyring>(&record_name)?.is_none();
    records.put(&record_name, &BackedUpKeyring { version, secret: **secret });
    Ok(is_new)
}

/// This device's access to its user's key backup. All its state is in the key store, which the device's programs share.
pub(crate) struct RoomKeyBackup {
    client: Client,
    verifier: Verifier,
}

impl RoomKeyBackup {
    pub(crate) fn new(verifier: Verifier) -> Self {
        Self { client: verifier.client().clone(), verifier }
    }

    /// Fetches the user's key backup and verifies the user's signature on it. Returns the backup's description, its
    /// first page of keys, and a flag that is true if the backup was made under a user key that has since been
    /// replaced.
    ///
    /// In that case the signature is not verified. Such a backup can still be restored, but no keys are added to it,
    /// because somebody else may hold its recovery key.
    async fn fetch_verified_backup(&self) -> Result<Option<(KeyBackup, ReadBackupResponse, bool)>, Error> {
        let answer = self.client.fetch_backup_page(&[], true).await?;
        let Some(signed) = &answer.backup else { return Ok(None) };
        let identity = self.client.identity();
        let planted = |error: SignatureError| {
            let message = format!(
                "key backup of user {}: {error}. The backup does not carry the user's valid signature, which \
                 suggests that a node has planted it, so it was not used; tell the cluster's admins",
                identity.handle
            );
            Error::new(ErrorCode::Corrupt, message)
        };
        match signed.verify(self.client.cluster_id(), &[identity.user_key.as_bytes()]) {
            Ok(backup) => Ok(Some((backup, answer, false))),
            Err(_) if self.verifier.replaced_key(&identity.handle).await?.is_some() => {
                let backup = signed.decode_unverified().map_err(planted)?;
                Ok(Some((backup, answer, true)))
            }
            Err(error) => Err(planted(error)),
        }
    }

    /// Returns the state of the user's key backup, or `None` if the user has none. Of the keys that are missing, it
    /// counts only those of sessions.
    pub(crate) async fn status(&self) -> Result<Option<BackupStatus>, Error> {
        let Some((backup, answer, of_earlier_key)) = self.fetch_verified_backup().await? else { return Ok(None) };
        let kept = self.load_local_state().await?;
        let kept = kept.filter(|kept| kept.version == backup.version);

        Ok(Some(BackupStatus {
            version: backup.version,
            created_ms: backup.created_ms,
            keys: answer.keys,
            missing: kept.as_ref().map(|kept| kept.missing.len()),
            trouble: kept.and_then(|kept| if kept.is_exposed { Some(EXPOSED_BACKUP.into()) } else { kept.trouble }),
            of_earlier_key,
        }))
    }

    /// Begins a new, empty key backup on the nodes, and returns its description and its recovery key.
    pub(crate) async fn begin(&self) -> Result<(KeyBackup, RecoveryKey), Error> {
        let identity = self.client.identity();
        let signer = self.client.user_signer()?;
        self.check_store_for_backup().await?;
        let version = self.fetch_verified_backup().await?.map_or(0, |(backup, ..)| backup.version) + 1;
        let platform = &self.client.core.platform;
        let key = RecoveryKey::generate(platform);
        let revoked_devices = Some(self.count_revoked_devices().await?);
        let backup =
            KeyBackup { revoked_devices, ..key.describe_backup(&identity.handle, version, platform.wall_ms()) };
        self.client.begin_backup(Signed::sign(self.client.cluster_id(), &backup, &[signer])).await?;
        Ok((backup, key))
    }

    /// Fails unless the key store is on disk. It must keep the recovery key and the restored keys after the program
    /// ends.
    async fn check_store_for_backup(&self) -> Result<(), Error> {
        self.verifier.store().await?.check_lasting().map_err(|error| match error.code {
            ErrorCode::Invalid => Error::new(
                ErrorCode::Invalid,
                "this program keeps its keys only in memory, but a key backup needs a lasting key store; set \
                 UNIBUS_KEY_STORE to a writable directory",
            ),
            _ => error,
        })
    }

    /// Makes this device add its keys to the backup from now on. Returns false if it adds none, because a revoked
    /// device may have the recovery key.
    pub(crate) async fn start_adding(&self, backup: &KeyBackup, key: &RecoveryKey) -> Result<bool, Error> {
        let KeyBackup { version, revoked_devices, .. } = *backup;
        self.verifier
            .change(|records| {
                let missing = records.names(InboundSession::RECORD_PREFIX)?;
                let key = key.clone();
                let kept =
                    LocalBackupState { version, key, missing, trouble: None, revoked_devices, is_exposed: false };
                records.put(BACKUP_RECORD_NAME, &kept);
                Ok(())
            })
            .await?;
        Ok(!self.note_revocations(false).await?)
    }

    async fn count_revoked_devices(&self) -> Result<u32, Error> {
        let (_, list, _) = self.client.own_devices().await?;
        Ok(list.ended.iter().filter(|ended| ended.reason() == DeviceEnd::Revoked).count() as u32)
    }

    /// Returns whether this device adds no more keys to its backup, because a device was revoked after the backup
    /// began. `is_revoking` says that the caller has just revoked one.
    async fn note_revocations(&self, is_revoking: bool) -> Result<bool, Error> {
        let Some(kept) = self.load_local_state().await? else {
            return Ok(false);
        };
        if kept.is_exposed {
            return Ok(true);
        }
        let count = self.count_revoked_devices().await?;
        let is_exposed = is_revoking || kept.revoked_devices.is_some_and(|at_first| count > at_first);
        if is_exposed || kept.revoked_devices.is_none() {
            self.verifier
                .change(|records| {
                    let stored = records.get::<LocalBackupState>(BACKUP_RECORD_NAME)?;
                    if let Some(stored) = stored.filter(|stored| stored.version == kept.version) {
                        let revoked_devices = stored.revoked_devices.or(Some(count));
                        let is_exposed = is_exposed || stored.is_exposed;
                        records.put(BACKUP_RECORD_NAME, &LocalBackupState { revoked_devices, is_exposed, ..stored });
                    }
                    Ok(())
                })
                .await?;
        }
        if is_exposed && !is_revoking {
            self.client.core.warn(WarningCode::NotSaved.with(EXPOSED_BACKUP));
        }
        Ok(is_exposed)
    }

    /// Returns whether a revoked device may have the recovery key of the user's key backup, or `None` if the user has no
    /// backup.
    pub(crate) async fn is_exposed_by(&self, ending: &Ending) -> Result<Option<bool>, Error> {
        let Some((backup, _, of_earlier_key)) = self.fetch_verified_backup().await? else { return Ok(None) };
        let is_revoking = matches!(ending, Ending::Devices(_));
        let count = self.count_revoked_devices().await?;
        let is_outdated = backup.revoked_devices.is_some_and(|at_first| count > at_first);
        let was_noted = self.note_revocations(is_revoking).await? && backup.revoked_devices.is_none();
        Ok(Some(of_earlier_key || is_revoking || is_outdated || was_noted))
    }

    /// Adds encrypted keys to the backup with this `version`, unless a revoked device may have its recovery key.
    async fn add_to_backup(&self, version: u64, keys: Vec<BackedUpKey>) -> Result<(), Error> {
        if Box::pin(self.note_revocations(false)).await? {
            return Err(Error::new(ErrorCode::Forbidden, EXPOSED_BACKUP));
        }
        self.client.put_backup(version, keys).await.map(drop)
    }

    /// Loads the record of the backup to which this device adds its keys, if there is one.
    pub(crate) async fn load_local_state(&self) -> Result<Option<LocalBackupState>, Error> {
        self.verifier.read(|records| records.get(BACKUP_RECORD_NAME)).await
    }

    /// Returns those of `keyrings` that this device has not added to the backup with this `version`.
    pub(crate) async fn select_missing(
        &self,
        keyrings: Vec<KeyringEntry>,
        version: u64,
    ) -> Result<Vec<KeyringEntry>, Error> {
        let select = |records: &Records<'_>| {
            let mut missing = Vec::new();
            for keyring in keyrings {
                missing.extend((!is_backed_up(records, &keyring, version)?).then_some(keyring));
            }
            Ok(missing)
        };
        self.verifier.read(select).await
    }

    /// Adds any number of keyrings to the backup that `kept` describes.
    pub(crate) async fn add_keyrings(&self, kept: &LocalBackupState, keyrings: &[KeyringEntry]) -> Result<(), Error> {
        for part in keyrings.chunks(KEYS_PER_REQUEST) {
            self.upload_keyrings_to_backup(kept, part).await?;
        }
        Ok(())
    }

    /// Adds a keyring to the key backup, if this device has one. A failure is only logged, and the status
    /// of the backup then counts the keyring as missing.
    pub(crate) async fn back_up_keyring(&self, keyring: &KeyringEntry) {
        let lacking = |records: &Records<'_>| match records.get::<LocalBackupState>(BACKUP_RECORD_NAME)? {
            Some(kept) if !is_backed_up(records, keyring, kept.version)? => Ok(Some(kept)),
            _ => Ok(None),
        };
        let Ok(Some(kept)) = self.verifier.read(lacking).await else { return };
        if let Err(error) =
            with_short_timeout(&self.client, self.upload_keyrings_to_backup(&kept, std::slice::from_ref(keyring))).await
        {
            tracing::debug!(code = %error.code, "a keyring is backed up later");
        }
    }

    async fn upload_keyrings_to_backup(&self, kept: &LocalBackupState, keyrings: &[KeyringEntry]) -> Result<(), Error> {
        let version = kept.version;
        let seal = |keyring: &KeyringEntry| {
            let of = BackupSlot { user: &self.client.identity().handle, version, session_id: &keyring.id };
            kept.key.seal_keyring(of, keyring, random(&self.client.core.platform))
        };
        let keys = keyrings.iter().map(seal).collect();
        self.add_to_backup(version, keys).await?;
        self.verifier
            .change(|records| {
                for keyring in keyrings {
                    records
                        .put(&keyring_record_name(&keyring.id), &BackedUpKeyring { version, secret: *keyring.secret });
                }
                Ok(())
            })
            .await
    }

    /// Loads the secret of the keyring `id` from the local key store, which has it only if the keyring was backed up or
    /// restored from the key backup.
    pub(crate) async fn load_restored_secret(&self, id: &[u8; 32]) -> Result<Option<Zeroizing<[u8; 32]>>, Error> {
        let kept: Option<BackedUpKeyring> = self.verifier.read(|records| records.get(&keyring_record_name(id))).await?;
        Ok(kept.map(|kept| kept.secret.into()))
    }

    /// Uploads the session keys that the backup lacks. A failed upload is not returned as an error:
    /// [`status`](Self::status) reports it, and the next new key triggers another attempt.
    pub(crate) async fn back_up_sessions(&self) -> Result<(), Error> {
        while let Some(UploadBatch { version, keys, record_names }) =
            self.verifier.read(|records| self.next_upload_batch(records)).await?
        {
            let failed = self.add_to_backup(version, keys).await.err();
            let note_result = |records: &mut Records<'_>| {
                let Some(mut kept) =
                    records.get::<LocalBackupState>(BACKUP_RECORD_NAME)?.filter(|kept| kept.version == version)
                else {
                    return Ok(false);
                };
                kept.trouble = failed.as_ref().map(ToString::to_string);
                if failed.is_none() {
                    kept.missing.retain(|record_name| !record_names.contains(record_name));
                }
                records.put(BACKUP_RECORD_NAME, &kept);
                Ok(failed.is_none())
            };
            let goes_on = self.verifier.change(note_result).await?;
            if !goes_on {
                break;
            }
        }
        Ok(())
    }

    /// Encrypts the next batch of session keys that the backup lacks. Returns `None` if there are none.
    fn next_upload_batch(&self, records: &Records<'_>) -> Result<Option<UploadBatch>, Error> {
        let Some(kept) = records.get::<LocalBackupState>(BACKUP_RECORD_NAME)?.filter(|kept| !kept.missing.is_empty())
        else {
            return Ok(None);
        };
        let record_names: Vec<_> = kept.missing.iter().take(KEYS_PER_REQUEST).cloned().collect();
        let mut keys = Vec::with_capacity(record_names.len());
        for record_name in &record_names {
            let Some(opening) = records.get::<InboundSession>(record_name)? else { continue };
            let session_id = InboundSession::session_id_of_record(record_name);
            let of =
                BackupSlot { user: &self.client.identity().handle, version: kept.version, session_id: &session_id };
            keys.push(kept.key.seal(of, &opening, random(&self.client.core.platform)));
        }
        Ok(Some(UploadBatch { version: kept.version, keys, record_names }))
    }

    /// Saves the keys of the user's backup in the key store, and returns the backup's description with their counts.
    pub(crate) async fn restore(&self, key: &RecoveryKey) -> Result<(KeyBackup, Restored), Error> {
        let handle = &self.client.identity().handle;
        let missing = || Error::new(ErrorCode::Invalid, format!("{handle} has no backup"));
        let (backup, mut answer, of_earlier_key) = self.fetch_verified_backup().await?.ok_or_else(missing)?;
        if key.check_tag() != backup.key_check {
            let message = format!(
                "this recovery key does not belong to the latest key backup of {handle}; use the recovery key \
                     that was shown when that backup was created"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        self.check_store_for_backup().await?;
        let mut restored = Restored { of_earlier_key, ..Restored::default() };
        while let Some(last) = answer.page.last().map(|key| key.session_id.clone()) {
            self.verifier
                .change(|records| {
                    for sealed in &answer.page {
                        let version = backup.version;
                        let is_new = match sealed.is_keyring {
                            true => key
                                .open_keyring(handle, version, sealed)
                                .map(|it| save_restored_keyring(records, sealed, version, &it)),
                            false => key
                                .open(handle, version, sealed)
                                .map(|opening| save_inbound_session(records, &sealed.session_id, opening)),
                        };
                        let count = match is_new.transpose()? {
                            None => &mut restored.refused,
                            Some(true) => &mut restored.new,
                            Some(false) => &mut restored.known,
                        };
                        *count += 1;
                    }
                    Ok(())
                })
                .await?;
            answer = self.client.fetch_backup_page(&last, true).await?;
        }
        Ok((backup, restored))
    }
}
