//! The file with a device's keys and sessions: a redb database with one table of sealed records.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use redb::{Database, DatabaseError, ReadOnlyDatabase, ReadOnlyTable, ReadableDatabase, TableDefinition, TableError};

use super::SealedChange;
use super::error::{io_error, is_absent, locked_error, store_error};
use crate::{Error, ErrorCode};

const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
/// redb's header fills no more than the first page, and begins with a magic number of this length.
const HEADER_BYTES: u64 = 4096;
const MAGIC_BYTES: u64 = 9;

/// The open file. It is locked until this value is dropped.
pub(super) struct KeysFile<'a> {
    path: &'a Path,
    database: OpenDatabase,
}

enum OpenDatabase {
    Absent,
    ReadOnly(ReadOnlyDatabase),
    Writable(Database),
}

/// Creates an empty file, unless there is one.
pub(super) fn create(path: &Path) -> io::Result<()> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path).map(drop)
}

/// Returns whether the file is missing or empty.
pub(super) fn is_empty(path: &Path) -> Result<bool, Error> {
    match fs::metadata(path) {
        Ok(file) => Ok(file.len() == 0),
        Err(error) if is_absent(&error) => Ok(true),
        Err(error) => Err(io_error(path, &error)),
    }
}

/// Returns whether the file's creation was cut short, as by a full disk. redb first sizes a new file, and writes the
/// magic number last. A file with anything after its header has held records, and is damaged instead.
fn is_unfinished(path: &Path) -> bool {
    let is_blank = |(at, byte): (u64, io::Result<u8>)| {
        byte.is_ok_and(|byte| byte == 0 || (MAGIC_BYTES..HEADER_BYTES).contains(&at))
    };
    File::open(path).is_ok_and(|file| (0..).zip(BufReader::new(file).bytes()).all(is_blank))
}

impl<'a> KeysFile<'a> {
    pub fn open_to_read(path: &'a Path) -> Result<Self, Error> {
        if is_empty(path)? {
            return Ok(Self { path, database: OpenDatabase::Absent });
        }
        let database = match ReadOnlyDatabase::open(path) {
            Ok(database) => OpenDatabase::ReadOnly(database),
            Err(DatabaseError::DatabaseAlreadyOpen) => return Err(locked_error(path)),
            Err(_) if is_unfinished(path) => OpenDatabase::Absent,
            // Only a writer repairs the file after a program was killed.
            Err(_) => return Self::open_to_write(path),
        };
        Ok(Self { path, database })
    }

    pub fn open_to_write(path: &'a Path) -> Result<Self, Error> {
        create(path).map_err(|error| io_error(path, &error))?;
        let database = match Database::create(path) {
            Err(DatabaseError::Storage(_)) if is_unfinished(path) => {
                File::create(path).map_err(|error| io_error(path, &error))?;
                Database::create(path)
            }
            opened => opened,
        };
        Ok(Self { path, database: OpenDatabase::Writable(database.map_err(|error| redb_error(path, error))?) })
    }

    /// Returns whether anything was ever committed.
    pub fn has_records(&self) -> Result<bool, Error> {
        Ok(self.open_table()?.is_some())
    }

    pub fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(table) = self.open_table()? else { return Ok(None) };
        let found = table.get(name).map_err(|error| redb_error(self.path, error))?;
        Ok(found.map(|value| value.value().to_vec()))
    }

    /// Returns the names of the records that begin with `prefix`.
    pub fn names(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let Some(table) = self.open_table()? else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for row in table.range(prefix..).map_err(|error| redb_error(self.path, error))? {
            let name = row.map_err(|error| redb_error(self.path, error))?.0.value().to_owned();
            if !name.starts_with(prefix) {
                break;
            }
            names.push(name);
        }
        Ok(names)
    }

    /// Opens the table of committed records. Returns `None` if nothing was ever committed.
    fn open_table(&self) -> Result<Option<ReadOnlyTable<&'static str, &'static [u8]>>, Error> {
        let transaction = match &self.database {
            OpenDatabase::Absent => return Ok(None),
            OpenDatabase::ReadOnly(database) => database.begin_read(),
            OpenDatabase::Writable(database) => database.begin_read(),
        };
        match transaction.map_err(|error| redb_error(self.path, error))?.open_table(RECORDS) {
            Ok(table) => Ok(Some(table)),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(redb_error(self.path, error)),
        }
    }

    /// Writes and syncs changes, all or none. The file must have been opened to write.
    pub fn write(&self, changes: &[SealedChange]) -> Result<(), Error> {
        let OpenDatabase::Writable(database) = &self.database else { unreachable!("opened to read") };
        let write = || -> Result<(), redb::Error> {
            let transaction = database.begin_write()?;
            {
                let mut table = transaction.open_table(RECORDS)?;
                for (name, sealed) in changes {
                    match sealed {
                        Some(sealed) => drop(table.insert(&**name, &**sealed)?),
                        None => drop(table.remove(&**name)?),
                    }
                }
            }
            Ok(transaction.commit()?)
        };
        write().map_err(|error| redb_error(self.path, error))
    }
}

fn redb_error(path: &Path, error: impl Into<redb::Error>) -> Error {
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => locked_error(path),
        error @ (redb::Error::UpgradeRequired(_) | redb::Error::LockProtocolMismatch) => {
            store_error(ErrorCode::VersionSkew, path, error)
        }
        // An I/O error without a number is redb's report of a damaged file.
        redb::Error::Io(error) if error.raw_os_error().is_some() => io_error(path, &error),
        error => store_error(ErrorCode::Corrupt, path, error),
    }
}
