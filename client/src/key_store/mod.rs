//! The key store of a device: a file with its keys and sessions, and a folder with its pins, which Go programs share.
//! Each record is encrypted separately.
//!
//! Several programs of one device take turns: the store is locked during a transaction, so that no ratchet is used
//! twice. A transaction is a synchronous closure, so nobody can hold the lock while waiting for a node. Changes are
//! committed and synced before anything that depends on them is sent.
//!
//! A program without a writable directory keeps its changes in memory, on top of the files if there are any. That
//! suffices for rooms with keyrings.

mod error;
mod keys_file;
mod pin_pages;
mod records;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chacha20poly1305::aead::KeyInit;
use chacha20poly1305::{Key, XChaCha20Poly1305};
use parking_lot::Mutex;
use ring::hmac;
use unibus_host::files::Identity;
use unibus_proto::id::ClusterId;
use unibus_proto::signed::sha256;
use zeroize::Zeroizing;

use self::error::{io_error, is_absent, no_directory_error};
pub(crate) use self::records::Records;
use self::records::{DecodedPin, LockedFiles};
use crate::transport::platform::{SharedPlatform, random};
use crate::{Error, ErrorCode};

const KEY_DERIVATION_CONTEXT: &[u8] = b"unibus/store/v1";
/// The maximum time to wait for another program of the same device to unlock the store.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The JSON of changed records by name; `None` removes the record.
type Changes = BTreeMap<String, Option<Zeroizing<Vec<u8>>>>;
/// The name and the encrypted content of a changed record; `None` removes the record.
type SealedChange = (String, Option<Vec<u8>>);

/// Returns the name of a record about `subject`. `kind` ends with a slash.
pub(crate) fn subject_record_name(kind: &str, subject: &str) -> String {
    format!("{kind}{}", hex::encode(sha256(subject.as_bytes())))
}

/// The location of a device's key store. The store holds the rooms and user keys that the device trusts, and the
/// session keys that other devices have sent to it.
#[derive(Clone, Debug)]
pub struct KeyStore {
    dir: Option<PathBuf>,
    pub(crate) is_for_backup: bool,
}

impl KeyStore {
    /// A store in a directory, which several programs of a device may share. If the directory is not writable, changes
    /// last only as long as the program, and a person's removals and revocations return an error once they are made.
    pub fn in_dir(dir: impl Into<PathBuf>) -> Self {
        Self { dir: Some(dir.into()), is_for_backup: false }
    }

    /// Creates a key store that writes nothing to disk, and is lost when the program ends. It suffices for encrypted
    /// rooms that keep their keys on the nodes (in keyrings), but not for forward-secret rooms.
    pub fn in_memory() -> Self {
        Self { dir: None, is_for_backup: false }
    }

    /// Returns the directory of the store, if it is meant to be on disk.
    pub(crate) fn dir(&self) -> Option<&PathBuf> {
        self.dir.as_ref()
    }

    /// Returns whether the store is meant to be on disk.
    pub(crate) fn has_directory(&self) -> bool {
        self.dir.is_some()
    }

    /// Creates a view of the store in `dir` for reading a backup. It has the device's keys and pins without their
    /// rollback protection, and keeps all changes in memory.
    pub(crate) fn for_backup(dir: Option<PathBuf>) -> Self {
        Self { dir, is_for_backup: true }
    }

    /// Returns the store of a device for one cluster. A cluster that was restored under a new certificate authority
    /// gets a separate store, which begins as a copy, because the original cluster may still be running.
    pub(crate) async fn of(
        &self,
        platform: &SharedPlatform,
        identity: &Identity,
        cluster: ClusterId,
    ) -> Result<Store, Error> {
        let Some(dir) = self.dir.as_ref().map(|dir| dir.join(cluster.to_string())) else {
            let unwritable = Some(no_directory_error()).into();
            let store = Store::new(identity, Path::new(""));
            return Ok(Store { keys_path: PathBuf::new(), pins_dir: PathBuf::new(), unwritable, ..store });
        };
        let restores = platform.authority_restores();
        let restored = restores.iter().rev().map(|history| dir.join(format!("restored-{history}")));
        let newest_first: Vec<Store> = restored.chain([dir.clone()]).map(|dir| Store::new(identity, &dir)).collect();

        // A Go program copies only the pins, so the newest keys may lie in an older folder.
        let newest = |has: fn(&Store) -> bool| newest_first.iter().find(|store| has(store)).unwrap_or(&newest_first[0]);
        let with_keys = newest(|store| store.keys_path.exists());
        let with_pins = newest(Store::exists);
        let original = Store {
            keys_path: with_keys.keys_path.clone(),
            pins_dir: with_pins.pins_dir.clone(),
            ..Store::new(identity, &dir)
        };
        if self.is_for_backup {
            return Ok(Store { unwritable: Some(no_directory_error()).into(), is_for_backup: true, ..original });
        }
        let own = &newest_first[0];
        if original.keys_path == own.keys_path && original.pins_dir == own.pins_dir {
            return Ok(original);
        }

        let draft = own.pins_dir.with_extension(format!("{:x}", u64::from_le_bytes(random(platform))));
        if let Some(why) = classify_write(&own.keys_path, pin_pages::create_lock(&draft).map(drop))? {
            return Ok(Store { unwritable: Some(why).into(), ..original });
        }
        let copied = own.begin_as_copy(platform, with_keys, with_pins, &draft).await;
        drop(fs::remove_dir_all(&draft));
        copied.map(|()| Store { keys_path: own.keys_path.clone(), pins_dir: own.pins_dir.clone(), ..original })
    }
}

/// Returns the reason why a store can never be written, or `None` if an `attempt` to create its files has succeeded. A
/// temporary fault, such as a full disk, is returned as `Err` instead, so that new keys and pins are not lost silently.
fn classify_write(path: &Path, attempt: io::Result<()>) -> Result<Option<Error>, Error> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};

    match attempt {
        Ok(()) => Ok(None),
        Err(error) if matches!(error.kind(), NotADirectory | NotFound | PermissionDenied | ReadOnlyFilesystem) => {
            tracing::info!(path = %path.display(), %error, "the key store is kept in memory");
            Ok(Some(io_error(path, &error)))
        }
        Err(error) => Err(io_error(path, &error)),
    }
}

/// A device's key store for one cluster: encrypted records on disk, with a fallback to memory if the disk cannot be
/// written.
pub(crate) struct Store {
    /// The file of keys and sessions. Both paths are empty if the store exists only in memory.
    keys_path: PathBuf,
    pins_dir: PathBuf,
    cipher: XChaCha20Poly1305,
    /// The reason why the files cannot be written, or `None` if they can. It is set by the first attempt to write.
    unwritable: OnceLock<Option<Error>>,
    /// The committed changes that are kept in memory because the files cannot be written.
    in_memory_changes: Mutex<Changes>,
    /// The cache of [`Records::get_cached_pin`].
    last_decoded_pin: Mutex<Option<DecodedPin>>,
    /// True once the file of keys is known to hold no pins that [still need an import](upgrade).
    is_upgraded: AtomicBool,
    /// True if the store is [a view for reading a backup](KeyStore::for_backup).
    is_for_backup: bool,
}

impl Store {
    /// Creates the handle for a device's store in `dir`. The files are created by the first change.
    pub fn new(identity: &Identity, dir: &Path) -> Self {
        let device = hmac::Key::new(hmac::HMAC_SHA256, identity.device_key.as_bytes());
        let key = hmac::sign(&device, KEY_DERIVATION_CONTEXT);
        let key = Key::try_from(key.as_ref()).expect("32 bytes");
        Self {
            keys_path: dir.join(format!("{}.keys", identity.device_id())),
            pins_dir: dir.join(format!("{}.pins", identity.device_id())),
            cipher: XChaCha20Poly1305::new(&key),
            unwritable: OnceLock::new(),
            in_memory_changes: Mutex::default(),
            last_decoded_pin: Mutex::default(),
            is_upgraded: AtomicBool::new(false),
            is_for_backup: false,
        }
    }

    /// Returns whether the store is on disk, or any change is kept in memory.
    pub fn exists(&self) -> bool {
        self.is_on_disk() || !self.in_memory_changes.lock().is_empty()
    }

    fn is_on_disk(&self) -> bool {
        self.pins_dir.exists() || self.keys_path.exists()
    }

    /// Fails if the store may be on disk although [`exists`](Self::exists) denies it, as in a folder of another user.
    pub fn check_visible(&self) -> Result<(), Error> {
        [&self.keys_path, &self.pins_dir].into_iter().try_for_each(|path| match fs::metadata(path) {
            Err(error) if !is_absent(&error) => Err(io_error(path, &error)),
            _ => Ok(()),
        })
    }

    /// Fails unless the store is writable, so that changes outlive the program. Creates its files if needed.
    pub fn check_lasting(&self) -> Result<(), Error> {
        self.unwritable()?.map_or(Ok(()), Err)
    }

    /// Returns the reason why the store can never be written, or `None` if it is writable. Fails after a temporary
    /// fault, such as a full disk.
    pub fn unwritable(&self) -> Result<Option<Error>, Error> {
        if let Some(known) = self.unwritable.get() {
            return Ok(known.clone());
        }
        upgrade::check_folder_is_present(self)?;
        let found = match classify_write(&self.pins_dir, pin_pages::create_lock(&self.pins_dir).map(drop))? {
            None => classify_write(&self.keys_path, keys_file::create(&self.keys_path))?,
            why => why,
        };
        Ok(self.unwritable.get_or_init(|| found).clone())
    }

    /// Gives this store the keys and the pins of other stores, which stay as they are. The empty folder of pins `draft`
    /// is used up. What another program has copied first is kept.
    async fn begin_as_copy(
        &self,
        platform: &SharedPlatform,
        with_keys: &Self,
        with_pins: &Self,
        draft: &Path,
    ) -> Result<(), Error> {
        // The pins come first, because a store with a file of keys counts as complete.
        if with_pins.pins_dir != self.pins_dir && with_pins.pins_dir.exists() {
            let _locked = with_pins.lock(platform, false).await?;
            let copied =
                pin_pages::link_pages(&with_pins.pins_dir, draft).and_then(|()| fs::rename(draft, &self.pins_dir));
            if let (Err(error), false) = (copied, self.pins_dir.exists()) {
                return Err(io_error(&self.pins_dir, &error));
            }
        }
        if with_keys.keys_path == self.keys_path {
            return Ok(());
        }

        let _locked = with_keys.lock(platform, false).await?;
        let copy = draft.join("keys");
        let copied = fs::create_dir_all(draft)
            .and_then(|()| fs::copy(&with_keys.keys_path, &copy))
            .and_then(|_| File::open(&copy)?.sync_all())
            .and_then(|()| fs::hard_link(&copy, &self.keys_path));
        match copied {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(io_error(&self.keys_path, &error)),
            _ => Ok(()),
        }
    }

    /// Reads records. This syncs nothing, and other readers need not wait.
    pub async fn read<T>(
        &self,
        platform: &SharedPlatform,
        read: impl FnOnce(&Records<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        read(&self.begin_reading(platform).await?)
    }

    /// Reads and changes records, and commits the changes unless `change` fails.
    pub async fn change<T>(
        &self,
        platform: &SharedPlatform,
        change: impl FnOnce(&mut Records<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut records = self.begin_change(platform).await?;
        let result = change(&mut records)?;
        records.commit()?;
        Ok(result)
    }

    async fn begin_reading(&self, platform: &SharedPlatform) -> Result<Records<'_>, Error> {
        {
            let files = self.lock(platform, false).await?;
            let records = Records::new(self, platform, files);
            if !upgrade::is_due(&records)? {
                return Ok(records);
            }
        }
        self.begin_change(platform).await
    }

    async fn begin_change(&self, platform: &SharedPlatform) -> Result<Records<'_>, Error> {
        let is_writing = self.unwritable()?.is_none();
        // Somebody may have removed the store while this program was running.
        if is_writing && keys_file::is_empty(&self.keys_path)? {
            self.is_upgraded.store(false, Ordering::Relaxed);
        }
        let files = self.lock(platform, is_writing).await?;
        let mut records = Records::new(self, platform, files);
        if upgrade::is_due(&records)? {
            upgrade::run(&mut records)?;
        }
        Ok(records)
    }

    /// Locks the files once no other program does. A reader gets `None` if the store is not on disk.
    async fn lock(&self, platform: &SharedPlatform, is_writing: bool) -> Result<Option<LockedFiles<'_>>, Error> {
        if !is_writing && !self.is_on_disk() {
            return Ok(None);
        }
        let begun = platform.now();
        loop {
            match self.try_lock(is_writing) {
                Err(error) if error.code == ErrorCode::Overloaded && platform.now() - begun < LOCK_TIMEOUT => {}
                locked => return locked.map(Some),
            }
            platform.sleep(LOCK_RETRY_INTERVAL).await;
        }
    }

    fn try_lock(&self, is_writing: bool) -> Result<LockedFiles<'_>, Error> {
        let files = LockedFiles::try_lock(self, is_writing)?;
        // A program of an earlier release may be using the store, and locks only the file of keys.
        if !self.is_upgraded.load(Ordering::Relaxed) {
            files.keys()?;
        }
        Ok(files)
    }
}
