//! The backup of the user's room keys: begun and restored at the user's request, kept up to date automatically.

use serde::{Deserialize, Serialize};
use unibus_proto::signed::SignatureError;
use unibus_proto::v1::{BackedUpKey, KeyBackup, ReadBackupResponse, Signed};

use super::Sealer;
use super::reading::keep;
use crate::e2e::backup::{BackupSlot, RecoveryKey};
use crate::e2e::inbound::InboundSession;
use crate::e2e::store::Records;
use crate::platform::{Platform, random};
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
pub(super) fn note<P: Platform>(records: &mut Records<'_, P>, place: &str) -> Result<(), Error> {
    if let Some(mut kept) = records.get::<Kept>(RECORD)? {
        kept.missing.push(place.into());
        records.put(RECORD, &kept);
    }
    Ok(())
}

impl<P: Platform> Sealer<P> {
    /// The user's backup with its first page, verified by the user's signature, and whether that was made with an
    /// earlier key of the user. Such a backup opens with its recovery key like any other, but nothing is added to it,
    /// as somebody else may hold that key.
    async fn signed_backup(&self) -> Result<Option<(KeyBackup, ReadBackupResponse, bool)>, Error> {
        let answer = self.client.read_backup(&[]).await?;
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
        Ok(Some(BackupStatus {
            version: backup.version,
            created_ms: backup.created_ms,
            keys: answer.keys,
            missing: kept.as_ref().map(|kept| kept.missing.len()),
            trouble: kept.and_then(|kept| kept.trouble),
            of_earlier_key,
        }))
    }

    /// Begins a backup that replaces the one before, and adds all keys of this device. The recovery key is kept only
    /// here, so that new keys can be added: if it is lost, so is the backup. Needs the user's key.
    pub async fn begin_backup(&self) -> Result<RecoveryKey, Error> {
        let identity = self.client.identity();
        let signer = self.client.user_signer()?;
        let version = self.signed_backup().await?.map_or(0, |(backup, ..)| backup.version) + 1;
        let platform = &self.client.core.platform;
        let key = RecoveryKey::generate(platform);
        let backup = key.begin(&identity.handle, version, platform.wall_ms());
        self.client.begin_backup(Signed::sign(self.client.cluster_id(), &backup, &[signer])).await?;
        self.join_backup(version, &key).await?;
        Ok(key)
    }

    /// Makes this device add its keys to the backup from now on.
    async fn join_backup(&self, version: u64, key: &RecoveryKey) -> Result<(), Error> {
        self.change(|records| {
            let missing = records.names(InboundSession::PLACES)?;
            records.put(RECORD, &Kept { version, key: key.clone(), missing, trouble: None });
            Ok(())
        })
        .await?;
        self.back_up().await
    }

    /// Adds missing keys to the backup. A failure to do so is no error for the caller: [`backup`](Self::backup)
    /// reports it, and the next key triggers another attempt.
    pub(super) async fn back_up(&self) -> Result<(), Error> {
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
        let mut restored = Restored { of_earlier_key, ..Restored::default() };
        while let Some(last) = answer.page.last().map(|key| key.session_id.clone()) {
            self.change(|records| {
                for sealed in &answer.page {
                    let opened = key.open(handle, backup.version, sealed);
                    let is_new = opened.map(|opening| keep(records, &sealed.session_id, opening)).transpose()?;
                    let count = match is_new {
                        None => &mut restored.refused,
                        Some(true) => &mut restored.new,
                        Some(false) => &mut restored.known,
                    };
                    *count += 1;
                }
                Ok(())
            })
            .await?;
            answer = self.client.read_backup(&last).await?;
        }
        // Sessions that are already open may now reach further back.
        self.flush().await?;
        {
            let mut state = self.state.lock().await;
            state.openings.clear();
            state.absent.clear();
            state.passed.clear();
        }
        if !of_earlier_key {
            self.join_backup(backup.version, key).await?;
        }
        Ok(restored)
    }
}
