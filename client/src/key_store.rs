//! The key store: one file per device with its keys, sessions and pins. Each record is encrypted separately.
//!
//! Several programs of one device take turns: the file is locked during a transaction, so that no ratchet is used
//! twice. A transaction is a synchronous closure, so nobody can hold the lock while waiting for a node. Changes are
//! committed and synced before anything that depends on them is sent.
//!
//! A program without a writable directory keeps its changes in memory, on top of the file if there is one. That
//! suffices for rooms with keyrings.
//!
//! The Go SDK reads the pins in this file, so its `keystore.go` must follow any change of their names or formats.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use parking_lot::{Mutex, MutexGuard};
use redb::{Database, DatabaseError, ReadOnlyDatabase, ReadOnlyTable, ReadableDatabase, TableDefinition, TableError};
use ring::hmac;
use serde::Serialize;
use serde::de::DeserializeOwned;
use unibus_host::files::Identity;
use unibus_proto::id::ClusterId;
use zeroize::Zeroizing;

use crate::error::reason::Detail;
use crate::transport::platform::{SharedPlatform, random};
use crate::{Error, ErrorCode, Situation};

const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const KEY_DERIVATION_CONTEXT: &[u8] = b"unibus/store/v1";
const NONCE_BYTES: usize = 24;
/// The maximum time to wait for another program of the same device to unlock the file.
const FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const FILE_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The name prefixes of the records that refuse an older roster or value. A backup is older by nature, so its reader
/// does not see them.
const ROLLBACK_RECORD_PREFIXES: [&str; 4] = ["anchor/", "anchors/", "ended/", "basis/"];

/// The location of a device's key store. The store holds the rooms and user keys that the device trusts, and the
/// session keys that other devices have sent to it.
#[derive(Clone, Debug)]
pub struct KeyStore {
    dir: Option<PathBuf>,
    pub(crate) is_for_backup: bool,
}

impl KeyStore {
    /// A store in a directory, which several programs of a device may share. If the directory is not writable, changes
    /// last only as long as the program.
    pub fn in_dir(dir: impl Into<PathBuf>) -> Self {
        Self { dir: Some(dir.into()), is_for_backup: false }
    }

    /// Creates a key store that writes nothing to disk, and is lost when the program ends. It suffices for encrypted
    /// rooms that keep their keys on the nodes (in keyrings), but not for forward-secret rooms.
    pub fn in_memory() -> Self {
        Self { dir: None, is_for_backup: false }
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
            return Ok(Store { path: PathBuf::new(), unwritable, ..Store::new(identity, Path::new("")) });
        };
        let of_restore = |history: &u64| Store::new(identity, &dir.join(format!("restored-{history}")));
        let first = Store::new(identity, &dir);
        let restores = platform.authority_restores();
        if self.is_for_backup {
            let newest = restores.iter().rev().map(of_restore).find(Store::exists).unwrap_or(first);
            return Ok(Store { unwritable: Some(no_directory_error()).into(), is_for_backup: true, ..newest });
        }
        let Some((last, earlier)) = restores.split_last() else { return Ok(first) };
        let own = of_restore(last);
        let original = earlier.iter().rev().map(of_restore).find(Store::exists).unwrap_or(first);
        if own.exists() || !original.exists() {
            return Ok(own);
        }

        let path = own.path.with_extension(format!("{:x}", u64::from_le_bytes(random(platform))));
        let draft = Store { path, ..of_restore(last) };
        if let Some(why) = draft.unwritable()? {
            return Ok(Store { unwritable: Some(why).into(), ..original });
        }
        let copied = original.copy(platform, &draft, &own.path).await;
        drop(fs::remove_file(&draft.path));
        copied.map(|()| own)
    }
}

/// Changed records by name; `None` removes the record.
type Changes = BTreeMap<String, Option<Zeroizing<Vec<u8>>>>;

/// A device's key store for one cluster: a file of encrypted records, with a fallback to memory if the file cannot be
/// written.
pub(crate) struct Store {
    /// The path of the file. Empty if the store exists only in memory.
    path: PathBuf,
    cipher: XChaCha20Poly1305,
    /// The reason why the file cannot be written, or `None` if it can. It is set by the first attempt to write.
    unwritable: OnceLock<Option<Error>>,
    /// The committed changes that are kept in memory because the file cannot be written.
    in_memory_changes: Mutex<Changes>,
    /// True if the store is [a view for reading a backup](KeyStore::for_backup).
    is_for_backup: bool,
}

impl Store {
    /// Creates the handle for a device's file in `dir`. The file itself is created by the first change.
    pub fn new(identity: &Identity, dir: &Path) -> Self {
        let device = hmac::Key::new(hmac::HMAC_SHA256, identity.device_key.as_bytes());
        let key = hmac::sign(&device, KEY_DERIVATION_CONTEXT);
        let key = Key::try_from(key.as_ref()).expect("32 bytes");
        let path = dir.join(format!("{}.keys", identity.device_id()));
        Self {
            path,
            cipher: XChaCha20Poly1305::new(&key),
            unwritable: OnceLock::new(),
            in_memory_changes: Mutex::default(),
            is_for_backup: false,
        }
    }

    /// Returns whether the file's record `name` counts as absent.
    fn hides(&self, name: &str) -> bool {
        self.is_for_backup && ROLLBACK_RECORD_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Returns whether the file exists, or any change is kept in memory.
    pub fn exists(&self) -> bool {
        self.path.exists() || !self.in_memory_changes.lock().is_empty()
    }

    /// Fails if the file may exist although [`exists`](Self::exists) denies it, as in a folder of another user.
    pub fn check_visible(&self) -> Result<(), Error> {
        use std::io::ErrorKind::{NotADirectory, NotFound};

        match fs::metadata(&self.path) {
            Err(error) if !matches!(error.kind(), NotADirectory | NotFound) => Err(store_error(&self.path, error)),
            _ => Ok(()),
        }
    }

    /// Fails unless the file is writable, so that changes outlive the program. Creates the file if needed.
    pub fn check_lasting(&self) -> Result<(), Error> {
        self.unwritable()?.map_or(Ok(()), Err)
    }

    /// Returns the reason why the file can never be written, or `None` if it is writable. A temporary fault, such as a
    /// full disk, is returned as `Err` instead, so that new keys and pins are not lost silently.
    pub fn unwritable(&self) -> Result<Option<Error>, Error> {
        use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};

        if let Some(known) = self.unwritable.get() {
            return Ok(known.clone());
        }
        let found = match self.create_file() {
            Ok(()) => None,
            Err(error) if matches!(error.kind(), NotADirectory | NotFound | PermissionDenied | ReadOnlyFilesystem) => {
                tracing::info!(path = %self.path.display(), %error, "the key store is kept in memory");
                Some(store_error(&self.path, error))
            }
            Err(error) => return Err(store_error(&self.path, error)),
        };
        Ok(self.unwritable.get_or_init(|| found).clone())
    }

    fn create_file(&self) -> std::io::Result<()> {
        if let Some(dir) = self.path.parent() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path).map(drop)
    }

    /// Copies the key store's file to `path`. The copy is first written to the file of the temporary store `draft`.
    /// Does nothing if another program creates `path` first.
    async fn copy(&self, platform: &SharedPlatform, draft: &Self, path: &Path) -> Result<(), Error> {
        let copy = || fs::copy(&self.path, &draft.path).and_then(|_| fs::File::open(&draft.path)?.sync_all());
        self.read(platform, |_| copy().map_err(|error| store_error(path, error))).await?;
        match fs::hard_link(&draft.path, path) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => Err(store_error(path, error)),
            _ => Ok(()),
        }
    }

    /// Reads records. This syncs nothing, and other readers need not wait.
    pub async fn read<T>(
        &self,
        platform: &SharedPlatform,
        read: impl FnOnce(&Records<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let file = self.open(platform, Self::open_to_read).await?;
        read(&self.begin_transaction(platform, file))
    }

    /// Reads and changes records, and commits the changes unless `change` fails.
    pub async fn change<T>(
        &self,
        platform: &SharedPlatform,
        change: impl FnOnce(&mut Records<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let open = if self.unwritable()?.is_none() { Self::open_to_write } else { Self::open_to_read };
        let file = self.open(platform, open).await?;
        let mut records = self.begin_transaction(platform, file);
        let result = change(&mut records)?;
        records.commit()?;
        Ok(result)
    }

    fn begin_transaction(&self, platform: &SharedPlatform, file: OpenDatabase) -> Records<'_> {
        Records {
            store: self,
            platform: platform.clone(),
            file,
            in_memory_changes: self.in_memory_changes.lock(),
            changes: Changes::new(),
        }
    }

    fn open_to_read(&self) -> Result<OpenDatabase, DatabaseError> {
        if !fs::metadata(&self.path).is_ok_and(|file| file.len() > 0) {
            return Ok(OpenDatabase::Absent);
        }
        match ReadOnlyDatabase::open(&self.path) {
            Ok(database) => Ok(OpenDatabase::ReadOnly(database)),
            Err(locked @ DatabaseError::DatabaseAlreadyOpen) => Err(locked),
            // Only a writer repairs the file after a program was killed.
            Err(_) => self.open_to_write(),
        }
    }

    fn open_to_write(&self) -> Result<OpenDatabase, DatabaseError> {
        self.create_file()?;
        Database::create(&self.path).map(OpenDatabase::Writable)
    }

    /// Opens the file once no other program has locked it.
    async fn open(
        &self,
        platform: &SharedPlatform,
        open: fn(&Self) -> Result<OpenDatabase, DatabaseError>,
    ) -> Result<OpenDatabase, Error> {
        let begun = platform.now();
        loop {
            match open(self) {
                Ok(file) => return Ok(file),
                Err(DatabaseError::DatabaseAlreadyOpen) if platform.now() - begun < FILE_LOCK_TIMEOUT => {}
                Err(DatabaseError::DatabaseAlreadyOpen) => {
                    let seconds = FILE_LOCK_TIMEOUT.as_secs();
                    let why = format!("another program of this device has kept the file locked for {seconds} s");
                    return Err(store_error_with_code(ErrorCode::Overloaded, &self.path, why));
                }
                Err(error @ (DatabaseError::UpgradeRequired(_) | DatabaseError::LockProtocolMismatch)) => {
                    return Err(store_error_with_code(ErrorCode::VersionSkew, &self.path, error));
                }
                Err(error) => return Err(store_error(&self.path, error)),
            }
            platform.sleep(FILE_LOCK_RETRY_INTERVAL).await;
        }
    }
}

enum OpenDatabase {
    Absent,
    ReadOnly(ReadOnlyDatabase),
    Writable(Database),
}

/// A transaction on the key store, through which named records are read and changed.
pub(crate) struct Records<'a> {
    store: &'a Store,
    platform: SharedPlatform,
    file: OpenDatabase,
    in_memory_changes: MutexGuard<'a, Changes>,
    /// The records that this transaction has written or removed, and not committed yet.
    changes: Changes,
}

impl Records<'_> {
    /// Reads a record, uncommitted changes included.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let opened = match self.changes.get(name).or_else(|| self.in_memory_changes.get(name)) {
            Some(Some(value)) => value.clone(),
            Some(None) => return Ok(None),
            None if self.store.hides(name) => return Ok(None),
            None => match self.read(name)? {
                Some(sealed) => self.decrypt_record(name, &sealed)?,
                None => return Ok(None),
            },
        };
        // The seal is intact, so the record is not damaged.
        serde_json::from_slice(&opened).map(Some).map_err(|_| {
            let why = format!("record {name} was written in a different format version");
            store_error_with_code(ErrorCode::VersionSkew, &self.store.path, why)
        })
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(table) = self.open_records_table()? else { return Ok(None) };
        let found = table.get(name).map_err(|error| store_error(&self.store.path, error))?;
        Ok(found.map(|value| value.value().to_vec()))
    }

    /// Opens the file's table of committed records. Returns `None` if nothing was ever committed.
    fn open_records_table(&self) -> Result<Option<ReadOnlyTable<&'static str, &'static [u8]>>, Error> {
        let transaction = match &self.file {
            OpenDatabase::Absent => return Ok(None),
            OpenDatabase::ReadOnly(database) => database.begin_read(),
            OpenDatabase::Writable(database) => database.begin_read(),
        };
        let transaction = transaction.map_err(|error| store_error(&self.store.path, error))?;
        match transaction.open_table(RECORDS) {
            Ok(table) => Ok(Some(table)),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(store_error(&self.store.path, error)),
        }
    }

    fn decrypt_record(&self, name: &str, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, Error> {
        let damaged = || {
            store_error_with_code(
                ErrorCode::Corrupt,
                &self.store.path,
                format!("record {name} was damaged, or is another device's record"),
            )
        };
        let (nonce, msg) = sealed.split_at_checked(NONCE_BYTES).ok_or_else(damaged)?;
        let nonce = XNonce::try_from(nonce).map_err(|_| damaged())?;
        let opened = self.store.cipher.decrypt(&nonce, Payload { msg, aad: name.as_bytes() });
        opened.map(Zeroizing::new).map_err(|_| damaged())
    }

    /// Names of the committed records that begin with `prefix`.
    pub fn names(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let mut names = self.names_in_file(prefix)?;
        names.retain(|name| !self.in_memory_changes.contains_key(name) && !self.store.hides(name));
        let in_memory =
            self.in_memory_changes.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        names.extend(in_memory.filter(|(_, value)| value.is_some()).map(|(name, _)| name.clone()));
        names.sort_unstable();
        Ok(names)
    }

    fn names_in_file(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let Some(table) = self.open_records_table()? else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for row in table.range(prefix..).map_err(|error| store_error(&self.store.path, error))? {
            let name = row.map_err(|error| store_error(&self.store.path, error))?.0.value().to_owned();
            if !name.starts_with(prefix) {
                break;
            }
            names.push(name);
        }
        Ok(names)
    }

    /// Changes a record; takes effect with [`commit`](Self::commit).
    pub fn put(&mut self, name: &str, value: &impl Serialize) {
        let value = serde_json::to_vec(value).expect("maps have text for keys");
        self.changes.insert(name.into(), Some(Zeroizing::new(value)));
    }

    /// Removes a record; takes effect with [`commit`](Self::commit).
    pub fn remove(&mut self, name: &str) {
        self.changes.insert(name.into(), None);
    }

    /// Writes and syncs the changes so far, all or none.
    pub fn commit(&mut self) -> Result<(), Error> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let (OpenDatabase::Writable(database), false) = (&self.file, self.store.is_for_backup) else {
            self.in_memory_changes.append(&mut self.changes);
            if matches!(self.file, OpenDatabase::Absent) {
                self.in_memory_changes.retain(|_, value| value.is_some());
            }
            return Ok(());
        };
        let fail = |error: redb::Error| store_error(&self.store.path, error);
        let transaction = database.begin_write().map_err(|error| fail(error.into()))?;
        {
            let mut table = transaction.open_table(RECORDS).map_err(|error| fail(error.into()))?;
            for (name, value) in std::mem::take(&mut self.changes) {
                let Some(value) = value else {
                    table.remove(&*name).map_err(|error| fail(error.into()))?;
                    continue;
                };
                let nonce: [u8; NONCE_BYTES] = random(&self.platform);
                let payload = Payload { msg: &value, aad: name.as_bytes() };
                let sealed = self.store.cipher.encrypt(&XNonce::from(nonce), payload).expect("a record is short");
                table.insert(&*name, &*[&nonce[..], &sealed].concat()).map_err(|error| fail(error.into()))?;
            }
        }
        transaction.commit().map_err(|error| fail(error.into()))
    }
}

fn no_directory_error() -> Error {
    let message = "this program keeps its keys only in memory, but keys that travel in letters need a lasting key store; \
         set UNIBUS_KEY_STORE to a writable directory that outlives the program, or ask an admin of the room to switch \
         it to keyrings: unibusctl room update SUBJECT --keyrings";
    Error { situation: Situation::KeyStore, ..Error::new(ErrorCode::Invalid, message) }
}

fn store_error(path: &Path, error: impl Into<redb::Error>) -> Error {
    match error.into() {
        // An I/O error without a number is redb's report of a damaged file.
        redb::Error::Io(error) if error.raw_os_error().is_some() => {
            store_error_with_code(ErrorCode::Corrupt, path, &error)
                .with_detail(Detail::KeyStore(path.into(), Some(error.kind())))
        }
        error => store_error_with_code(ErrorCode::Corrupt, path, error),
    }
}

fn store_error_with_code(code: ErrorCode, path: &Path, error: impl std::fmt::Display) -> Error {
    let error = Error::new(code, format!("keys of this device in {}: {error}", path.display()));
    Error { situation: Situation::KeyStore, ..error }.with_detail(Detail::KeyStore(path.into(), None))
}
