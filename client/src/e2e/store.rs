//! The sealed store of a device's keys and sessions: one file per device, each record sealed separately.
//!
//! Several programs of one device take turns: the file is locked during a transaction, so that no ratchet is used
//! twice. A transaction is a synchronous closure, so nobody can hold the lock while waiting for a node. Changes are
//! committed and synced before anything that depends on them is sent.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use redb::{Database, DatabaseError, ReadOnlyDatabase, ReadOnlyTable, ReadableDatabase, TableDefinition, TableError};
use ring::hmac;
use serde::Serialize;
use serde::de::DeserializeOwned;
use unibus_proto::files::Identity;
use zeroize::Zeroizing;

use crate::platform::{Platform, random};
use crate::{Error, ErrorCode, Situation};

const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const CONTEXT: &[u8] = b"unibus/store/v1";
const NONCE_BYTES: usize = 24;
/// Longest wait for another program of the same device to close the file.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(5);

/// The file of a device's keys and sessions.
pub(super) struct Store {
    path: PathBuf,
    cipher: XChaCha20Poly1305,
}

impl Store {
    /// The file of a device in `dir`. The first transaction creates it.
    pub fn new(identity: &Identity, dir: &Path) -> Self {
        let device = hmac::Key::new(hmac::HMAC_SHA256, identity.device_key.as_bytes());
        let key = hmac::sign(&device, CONTEXT);
        let key = Key::try_from(key.as_ref()).expect("32 bytes");
        let path = dir.join(format!("{}.keys", identity.device_id()));
        Self { path, cipher: XChaCha20Poly1305::new(&key) }
    }

    /// Returns whether the file was ever created.
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    fn make(&self) -> std::io::Result<()> {
        if let Some(dir) = self.path.parent() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path).map(drop)
    }

    /// Reads records. This syncs nothing, and other readers need not wait.
    pub async fn read<P: Platform, T>(
        &self,
        platform: &P,
        read: impl FnOnce(&Records<'_, P>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        read(&self.open(platform, Self::open_to_read).await?)
    }

    /// Reads and changes records, and commits the changes unless `change` fails.
    pub async fn change<P: Platform, T>(
        &self,
        platform: &P,
        change: impl FnOnce(&mut Records<'_, P>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut records = self.open(platform, Self::open_to_write).await?;
        let result = change(&mut records)?;
        records.commit()?;
        Ok(result)
    }

    fn open_to_read(&self) -> Result<File, DatabaseError> {
        match ReadOnlyDatabase::open(&self.path) {
            Ok(database) => Ok(File::ReadOnly(database)),
            Err(locked @ DatabaseError::DatabaseAlreadyOpen) => Err(locked),
            // Only a writer creates the file, or repairs it after a program was killed.
            Err(_) => self.open_to_write(),
        }
    }

    fn open_to_write(&self) -> Result<File, DatabaseError> {
        self.make()?;
        Database::create(&self.path).map(File::Writable)
    }

    /// Opens the file once no other program has locked it.
    async fn open<P: Platform>(
        &self,
        platform: &P,
        open: fn(&Self) -> Result<File, DatabaseError>,
    ) -> Result<Records<'_, P>, Error> {
        let begun = platform.now();
        loop {
            match open(self) {
                Ok(file) => {
                    return Ok(Records { store: self, platform: platform.clone(), file, changes: BTreeMap::new() });
                }
                Err(DatabaseError::DatabaseAlreadyOpen) if platform.now() - begun < PATIENCE => {}
                Err(DatabaseError::DatabaseAlreadyOpen) => {
                    let seconds = PATIENCE.as_secs();
                    let why = format!("another program of this device has kept the file locked for {seconds} s");
                    return Err(of_kind(ErrorCode::Overloaded, &self.path, why));
                }
                Err(error @ (DatabaseError::UpgradeRequired(_) | DatabaseError::LockProtocolMismatch)) => {
                    return Err(of_kind(ErrorCode::VersionSkew, &self.path, error));
                }
                Err(error) => return Err(failed(&self.path, error)),
            }
            platform.sleep(PAUSE).await;
        }
    }
}

enum File {
    ReadOnly(ReadOnlyDatabase),
    Writable(Database),
}

/// The records of a device during a transaction.
pub(super) struct Records<'a, P> {
    store: &'a Store,
    platform: P,
    file: File,
    /// Uncommitted changes; `None` removes the record.
    changes: BTreeMap<String, Option<Zeroizing<Vec<u8>>>>,
}

impl<P: Platform> Records<'_, P> {
    /// Reads a record, uncommitted changes included.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let opened = match self.changes.get(name) {
            Some(Some(value)) => value.clone(),
            Some(None) => return Ok(None),
            None => match self.read(name)? {
                Some(sealed) => self.unseal(name, &sealed)?,
                None => return Ok(None),
            },
        };
        // The seal is intact, so the record is not damaged.
        serde_json::from_slice(&opened).map(Some).map_err(|_| {
            let why = format!("record {name} was written in a different format version");
            of_kind(ErrorCode::VersionSkew, &self.store.path, why)
        })
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(table) = self.table()? else { return Ok(None) };
        let found = table.get(name).map_err(|error| failed(&self.store.path, error))?;
        Ok(found.map(|value| value.value().to_vec()))
    }

    /// The committed records; `None` if nothing was ever committed.
    fn table(&self) -> Result<Option<ReadOnlyTable<&'static str, &'static [u8]>>, Error> {
        let transaction = match &self.file {
            File::ReadOnly(database) => database.begin_read(),
            File::Writable(database) => database.begin_read(),
        };
        let transaction = transaction.map_err(|error| failed(&self.store.path, error))?;
        match transaction.open_table(RECORDS) {
            Ok(table) => Ok(Some(table)),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(failed(&self.store.path, error)),
        }
    }

    fn unseal(&self, name: &str, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, Error> {
        let damaged = || failed(&self.store.path, format!("record {name} was damaged, or is another device's record"));
        let (nonce, msg) = sealed.split_at_checked(NONCE_BYTES).ok_or_else(damaged)?;
        let nonce = XNonce::try_from(nonce).map_err(|_| damaged())?;
        let opened = self.store.cipher.decrypt(&nonce, Payload { msg, aad: name.as_bytes() });
        opened.map(Zeroizing::new).map_err(|_| damaged())
    }

    /// Names of the committed records that begin with `prefix`.
    pub fn names(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let Some(table) = self.table()? else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for row in table.range(prefix..).map_err(|error| failed(&self.store.path, error))? {
            let name = row.map_err(|error| failed(&self.store.path, error))?.0.value().to_owned();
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
        let File::Writable(database) = &self.file else { unreachable!("readers have no mutable records") };
        let fail = |error: &dyn std::fmt::Display| failed(&self.store.path, error);
        let transaction = database.begin_write().map_err(|error| fail(&error))?;
        {
            let mut table = transaction.open_table(RECORDS).map_err(|error| fail(&error))?;
            for (name, value) in std::mem::take(&mut self.changes) {
                let Some(value) = value else {
                    table.remove(&*name).map_err(|error| fail(&error))?;
                    continue;
                };
                let nonce: [u8; NONCE_BYTES] = random(&self.platform);
                let payload = Payload { msg: &value, aad: name.as_bytes() };
                let sealed = self.store.cipher.encrypt(&XNonce::from(nonce), payload).expect("a record is short");
                table.insert(&*name, &*[&nonce[..], &sealed].concat()).map_err(|error| fail(&error))?;
            }
        }
        transaction.commit().map_err(|error| fail(&error))
    }
}

fn failed(path: &Path, error: impl std::fmt::Display) -> Error {
    of_kind(ErrorCode::Corrupt, path, error)
}

fn of_kind(code: ErrorCode, path: &Path, error: impl std::fmt::Display) -> Error {
    let error = Error::new(code, format!("keys of this device in {}: {error}", path.display()));
    Error { situation: Situation::KeyStore, ..error }
}
