//! The backup of the user's room keys: begun and restored at the user's request, kept up to date automatically.

use serde::{Deserialize, Serialize};
use unibus_proto::signed::SignatureError;
use unibus_proto::v1::{BackedUpKey, KeyBackup, ReadBackupResponse, Signed};

use super::recovery_key::{BackupSlot, RecoveryKey};
use crate::e2e::keyrings::giving::Walk;
use crate::e2e::keyrings::keyring::{Keyring, Secret};
use crate::e2e::messages::inbound::{Hex, InboundSession};
use crate::e2e::messages::reading::keep;
use crate::e2e::sealer::Sealer;
use crate::e2e::store::Records;
use crate::transport::platform::{Platform, random};
use crate::{Error, ErrorCode};

const RECORD: &str = "backup";
/// Keys sent to a backup in one request.
const TOGETHER: usize = 250;

/// The backup as this device's store keeps it.
#[derive(Serialize, Deserialize)]
struct Kept {
    version: u64,
    key: RecoveryKey,
    /// Names of the records of sessions that are not in the backup yet.
    missing: Vec<String>,
    /// The reason why the last attempt to add them failed.
    trouble: Option<String>,
}

/// A keyring that is in a backup.
#[derive(Serialize, Deserialize)]
struct KeptKeyring {
    /// The version of the backup.
    version: u64,
    secret: [u8; 32],
}

fn keyring_place(id: &[u8]) -> String {
    format!("keyring/{}", Hex(id))
}

/// Sealed keys for one request to a backup, with the names of their records.
struct Page {
    version: u64,
    keys: Vec<BackedUpKey>,
    places: Vec<String>,
}

/// The state of the user's backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStatus {
    /// Number of the backup; a user's first one is 1.
    pub version: u64,
    /// Time at which it was begun, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Number of keys in it.
    pub keys: u32,
    /// Keys of this device that are not in it yet; `None` if this device does not know the recovery key, and so adds
    /// none.
    pub missing: Option<usize>,
    /// The reason why this device's last attempt to add keys failed.
    pub trouble: Option<String>,
    /// It was begun with a key of the user that was replaced since: restore it, then begin another one.
    pub of_earlier_key: bool,
}

/// Counts of the keys that were restored from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Keys that this device lacked, or had only from a later message on.
    pub new: u32,
    /// Keys that this device already had.
    pub known: u32,
    /// Keys that the recovery key does not open: a node altered them.
    pub refused: u32,
    /// The backup was begun with a key of the user that was replaced since: this device adds nothing to it.
    pub of_earlier_key: bool,
}

/// Marks a session as missing in the backup, if there is one.
pub(in crate::e2e) fn note<P: Platform>(records: &mut Records<'_, P>, place: &str) -> Result<(), Error> {
    if let Some(mut kept) = records.get::<Kept>(RECORD)? {
        kept.missing.push(place.into());
        records.put(RECORD, &kept);
    }
    Ok(())
}

fn is_backed_up<P: Platform>(records: &Records<'_, P>, keyring: &Keyring, version: u64) -> Result<bool, Error> {
    Ok(records.get::<KeptKeyring>(&keyring_place(&keyring.id()))?.is_some_and(|kept| kept.version == version))
}

/// Saves the secret of a restored keyring, and returns whether the store lacked it.
fn keep_keyring<P: Platform>(
    records: &mut Records<'_, P>,
    sealed: &BackedUpKey,
    version: u64,
    secret: &Secret,
) -> Result<bool, Error> {
    let place = keyring_place(&sealed.session_id);
    let is_new = records.get::<KeptKeyring>(&place)?.is_none();
    records.put(&place, &KeptKeyring { version, secret: **secret });
    Ok(is_new)
}

impl<P: Platform> Sealer<P> {
    /// The user's backup with its first page, verified by the user's signature, and whether that was made with an
    /// earlier key of the user. Such a backup opens with its recovery key like any other, but nothing is added to it,
    /// as somebody else may hold that key.
    async fn signed_backup(&self) -> Result<Option<(KeyBackup, ReadBackupResponse, bool)>, Error> {
        let answer = self.client.backup_page(&[], true).await?;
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
            Err(_) if self.replaced_key(&identity.handle).await?.is_some() => {
                let backup = signed.decode_unverified().map_err(planted)?;
                Ok(Some((backup, answer, true)))
            }
            Err(error) => Err(planted(error)),
        }
    }

    /// The state of the user's backup; `None` if there is none.
    pub async fn backup(&self) -> Result<Option<BackupStatus>, Error> {
        let Some((backup, answer, of_earlier_key)) = self.signed_backup().await? else { return Ok(None) };
        let kept = self.read(|records| records.get::<Kept>(RECORD)).await?;
        let kept = kept.filter(|kept| kept.version == backup.version);
        let keyrings = if kept.is_some() { self.missing_keyrings(backup.version).await?.len() } else { 0 };
        Ok(Some(BackupStatus {
            version: backup.version,
            created_ms: backup.created_ms,
            keys: answer.keys,
            missing: kept.as_ref().map(|kept| kept.missing.len() + keyrings),
            trouble: kept.and_then(|kept| kept.trouble),
            of_earlier_key,
        }))
    }

    /// Begins a backup that replaces the one before, and adds all keys of this device. The recovery key is kept only
    /// here, so that new keys can be added: if it is lost, so is the backup. Needs the user's key.
    pub async fn begin_backup(&self) -> Result<RecoveryKey, Error> {
        let identity = self.client.identity();
        let signer = self.client.user_signer()?;
        self.check_store_for_backup().await?;
        let version = self.signed_backup().await?.map_or(0, |(backup, ..)| backup.version) + 1;
        let platform = &self.client.core.platform;
        let key = RecoveryKey::generate(platform);
        let backup = key.begin(&identity.handle, version, platform.wall_ms());
        self.client.begin_backup(Signed::sign(self.client.cluster_id(), &backup, &[signer])).await?;
        self.join_backup(version, &key).await?;
        Ok(key)
    }

    /// Fails without a lasting store, which keeps the recovery key and the restored keys.
    async fn check_store_for_backup(&self) -> Result<(), Error> {
        self.store().await?.check_lasting().map_err(|error| match error.code {
            ErrorCode::Invalid => Error::new(
                ErrorCode::Invalid,
                "this program keeps its keys only in memory, but a key backup needs a lasting key store; set \
                 UNIBUS_KEY_STORE to a writable directory",
            ),
            _ => error,
        })
    }

    /// Makes this device add its keys to the backup from now on.
    async fn join_backup(&self, version: u64, key: &RecoveryKey) -> Result<(), Error> {
        self.change(|records| {
            let missing = records.names(InboundSession::PLACES)?;
            records.put(RECORD, &Kept { version, key: key.clone(), missing, trouble: None });
            Ok(())
        })
        .await?;
        self.update_backup().await
    }

    /// Adds all keys that this device can open to the backup, if it has begun or restored one. Otherwise a keyring is
    /// added only when a message under it is read or published.
    #[doc(hidden)]
    pub async fn update_backup(&self) -> Result<(), Error> {
        self.back_up().await?;
        let Some(kept) = self.read(|records| records.get::<Kept>(RECORD)).await? else { return Ok(()) };
        for part in self.missing_keyrings(kept.version).await?.chunks(TOGETHER) {
            self.put_keyrings(&kept, part.iter().collect()).await?;
        }
        Ok(())
    }

    /// The keyrings that this device can open and has not put into a backup.
    async fn missing_keyrings(&self, version: u64) -> Result<Vec<Keyring>, Error> {
        let mut missing = Vec::new();
        for room in self.client.list_rooms(None).await? {
            let Some((id, _)) = self.room_with_keyrings(&room).await? else { continue };
            let mut walk = Walk::new(id);
            while let Some(keyrings) = self.next_keyrings(&mut walk).await? {
                self.read(|records| {
                    for keyring in keyrings {
                        missing.extend((!is_backed_up(records, &keyring, version)?).then_some(keyring));
                    }
                    Ok(())
                })
                .await?;
            }
        }
        Ok(missing)
    }

    /// Adds a keyring to the backup, if there is one. A failure is no error for the caller: [`backup`](Self::backup)
    /// counts the keyring as missing.
    pub(in crate::e2e) async fn back_up_keyring(&self, keyring: &Keyring) {
        let lacking = |records: &Records<'_, P>| match records.get::<Kept>(RECORD)? {
            Some(kept) if !is_backed_up(records, keyring, kept.version)? => Ok(Some(kept)),
            _ => Ok(None),
        };
        let Ok(Some(kept)) = self.read(lacking).await else { return };
        if let Err(error) = self.briefly(self.put_keyrings(&kept, vec![keyring])).await {
            tracing::debug!(code = %error.code, "a keyring is backed up later");
        }
    }

    async fn put_keyrings(&self, kept: &Kept, keyrings: Vec<&Keyring>) -> Result<(), Error> {
        let version = kept.version;
        let seal = |keyring: &&Keyring| {
            let of = BackupSlot { user: &self.client.identity().handle, version, session_id: &keyring.id() };
            kept.key.seal_keyring(of, keyring, random(&self.client.core.platform))
        };
        let keys = keyrings.iter().map(seal).collect();
        self.client.put_backup(version, keys).await?;
        self.change(|records| {
            for keyring in keyrings {
                records.put(&keyring_place(&keyring.id()), &KeptKeyring { version, secret: *keyring.secret });
            }
            Ok(())
        })
        .await
    }

    /// The secret of a keyring that was restored from a backup.
    pub(in crate::e2e) async fn restored_secret(&self, id: &[u8; 32]) -> Result<Option<Secret>, Error> {
        let kept: Option<KeptKeyring> = self.read(|records| records.get(&keyring_place(id))).await?;
        Ok(kept.map(|kept| kept.secret.into()))
    }

    /// Adds missing keys to the backup. A failure to do so is no error for the caller: [`backup`](Self::backup)
    /// reports it, and the next key triggers another attempt.
    pub(in crate::e2e) async fn back_up(&self) -> Result<(), Error> {
        while let Some(Page { version, keys, places }) = self.read(|records| self.missing_page(records)).await? {
            let failed = self.client.put_backup(version, keys).await.err();
            let note_result = |records: &mut Records<'_, P>| {
                let Some(mut kept) = records.get::<Kept>(RECORD)?.filter(|kept| kept.version == version) else {
                    return Ok(false);
                };
                kept.trouble = failed.as_ref().map(ToString::to_string);
                if failed.is_none() {
                    kept.missing.retain(|place| !places.contains(place));
                }
                records.put(RECORD, &kept);
                Ok(failed.is_none())
            };
            let goes_on = self.change(note_result).await?;
            if !goes_on {
                break;
            }
        }
        Ok(())
    }

    /// The next keys that the backup lacks, if any.
    fn missing_page(&self, records: &Records<'_, P>) -> Result<Option<Page>, Error> {
        let Some(kept) = records.get::<Kept>(RECORD)?.filter(|kept| !kept.missing.is_empty()) else { return Ok(None) };
        let places: Vec<_> = kept.missing.iter().take(TOGETHER).cloned().collect();
        let mut keys = Vec::with_capacity(places.len());
        for place in &places {
            let Some(opening) = records.get::<InboundSession>(place)? else { continue };
            let session_id = InboundSession::session_of(place);
            let of =
                BackupSlot { user: &self.client.identity().handle, version: kept.version, session_id: &session_id };
            keys.push(kept.key.seal(of, &opening, random(&self.client.core.platform)));
        }
        Ok(Some(Page { version: kept.version, keys, places }))
    }

    /// Restores the keys of the user's backup, and adds those of this device from now on.
    pub async fn restore_backup(&self, key: &RecoveryKey) -> Result<Restored, Error> {
        let handle = &self.client.identity().handle;
        let missing = || Error::new(ErrorCode::Invalid, format!("{handle} has no backup"));
        let (backup, mut answer, of_earlier_key) = self.signed_backup().await?.ok_or_else(missing)?;
        if key.check() != backup.key_check {
            let message = format!(
                "this recovery key does not belong to the latest key backup of {handle}; use the recovery key \
                     that was shown when that backup was created"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        self.check_store_for_backup().await?;
        let mut restored = Restored { of_earlier_key, ..Restored::default() };
        while let Some(last) = answer.page.last().map(|key| key.session_id.clone()) {
            self.change(|records| {
                for sealed in &answer.page {
                    let version = backup.version;
                    let is_new = match sealed.is_keyring {
                        true => key
                            .open_keyring(handle, version, sealed)
                            .map(|it| keep_keyring(records, sealed, version, &it)),
                        false => {
                            key.open(handle, version, sealed).map(|opening| keep(records, &sealed.session_id, opening))
                        }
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
            answer = self.client.backup_page(&last, true).await?;
        }
        // Sessions that are already open may now reach further back.
        self.flush().await?;
        {
            let mut state = self.state.lock().await;
            state.openings.clear();
            state.absent.clear();
            state.tickets = Default::default();
            state.passed.clear();
        }
        if !of_earlier_key {
            self.join_backup(backup.version, key).await?;
        }
        Ok(restored)
    }
}
