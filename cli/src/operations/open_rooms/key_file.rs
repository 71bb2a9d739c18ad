//! Opens the database of idempotency keys, and reopens it after a disk error.
//!
//! After one failed read or write, redb refuses all work until the file is opened again. Opening it again loses the
//! changes that were not synced, as a crash does.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use redb::{Database, DatabaseError, Error};

/// Size of the database's page cache, in bytes.
const CACHE_BYTES: usize = 8 << 20;

/// A database that is closed when its disk fails, and opened again at its next use.
pub struct ReopeningDatabase {
    path: PathBuf,
    database: RwLock<Option<Database>>,
}

impl ReopeningDatabase {
    /// Opens the file, or creates it. Fails if another gate has it open.
    pub fn open(path: &Path) -> Result<Self, DatabaseError> {
        Ok(Self { path: path.into(), database: Some(open_database(path)?).into() })
    }

    /// Calls `transaction` with the open database. Any database transaction must end before that closure returns. An
    /// error is returned as text for the user.
    pub fn run<T>(&self, transaction: impl FnOnce(&Database) -> Result<T, Error>) -> Result<T, String> {
        let database = self.lock_open_database().map_err(|error| error.to_string())?;
        let result = transaction(database.as_ref().expect("it is open"));
        drop(database);

        if matches!(result, Err(Error::Io(_) | Error::PreviousIo)) {
            *self.database.write() = None;
        }
        result.map_err(|error| match error {
            Error::PreviousIo => "its disk has just failed another request".to_owned(),
            other => other.to_string(),
        })
    }

    fn lock_open_database(&self) -> Result<RwLockReadGuard<'_, Option<Database>>, DatabaseError> {
        let database = self.database.read();
        if database.is_some() {
            return Ok(database);
        }
        drop(database);

        let mut database = self.database.write();
        if database.is_none() {
            *database = Some(open_database(&self.path)?);
        }
        Ok(RwLockWriteGuard::downgrade(database))
    }
}

fn open_database(path: &Path) -> Result<Database, DatabaseError> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    Database::builder().set_cache_size(CACHE_BYTES).create(path)
}
