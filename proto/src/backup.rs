//! A folder with backups of a cluster: a record of each one, and the files that they share.
//!
//! ```text
//! 2026-12-24T01-20-33.120Z.backup    magic, version, length, BackupRecord (protobuf), BLAKE3 of everything before
//! files/HASH                         a file of a snapshot, named after its hash
//! ```
//!
//! Equal files are stored once, so a backup adds only what is new. A file gets its name when it is complete and on
//! disk, and the record is written last: what has a record is whole.

mod new_file;
pub mod stream;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};
use prost::Message;

use crate::file_hash::{FileHasher, FileSum};
use crate::id::ClusterId;
use crate::input::text::shell_word;
use crate::v1::{BackupFile, BackupRecord};
pub use new_file::NewFile;

const MAGIC: &[u8; 8] = b"UNIBBACK";
const VERSION: u32 = 1;
const PREFIX_BYTES: usize = 16;
const HASH_BYTES: usize = 32;

const FILES: &str = "files";
const LOCK: &str = "lock";
const SUFFIX: &str = ".backup";
const PART: &str = ".part";
/// Bytes per read.
const PIECE_BYTES: usize = 1 << 20;

/// The reason why a backup cannot be written or used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An operation of the system failed.
    #[error("{step} {path}: {cause}")]
    Io {
        /// The failed operation.
        step: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// A file is missing, cut off or altered.
    #[error(
        "{path}: cannot read the backup: found {found}, expected {expected}; use another backup, or an undamaged \
         copy of this backup"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Its content.
        found: String,
        /// The right content.
        expected: String,
    },
    /// A newer version wrote it.
    #[error(
        "{path}: the backup has format version {found}, but this program reads only versions up to {VERSION}; use \
         the newer version of unibus that wrote the backup"
    )]
    Newer {
        /// The record.
        path: PathBuf,
        /// Its version.
        found: u32,
    },
    /// Another process writes to the folder.
    #[error("{0}: another backup is being written there; wait for it to finish, or choose another folder")]
    InUse(PathBuf),
    /// There is no such backup.
    #[error("{dir}: found no backup{}; the backups there are: {there}",
        if name.is_empty() { "" } else { " of that name" })]
    None {
        /// The folder.
        dir: PathBuf,
        /// The name that was asked for; empty if any would do.
        name: String,
        /// The existing ones.
        there: String,
    },
}

fn io_at(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_path_buf();
    move |cause| BackupError::Io { step, path, cause }
}

/// The length and hash of a file as its record has them.
pub fn sum_of(file: &BackupFile) -> Result<FileSum, String> {
    let hash = file.hash[..].try_into().map_err(|_| format!("a hash of {} bytes, expected 32", file.hash.len()))?;
    Ok(FileSum { length: file.length, hash })
}

/// A folder with backups.
#[derive(Clone, Debug)]
pub struct BackupDir {
    dir: PathBuf,
}

/// Held while a backup is written to a folder.
#[derive(Debug)]
pub struct BackupLock {
    _file: File,
}

impl BackupDir {
    /// Opens a folder for reading.
    pub fn open(dir: &Path) -> Self {
        Self { dir: dir.into() }
    }

    /// Creates the folder if it is missing, and locks it for writing.
    pub fn create(dir: &Path) -> Result<(Self, BackupLock), BackupError> {
        if dir.is_file() {
            let why = "found a file, expected a folder; name a folder, or write an archive with `unibusctl backup \
                       create - > FILE`";
            return Err(io_at("create a backup in", dir)(io::Error::new(ErrorKind::NotADirectory, why)));
        }
        let files = dir.join(FILES);
        DirBuilder::new().recursive(true).mode(0o700).create(&files).map_err(io_at("create", &files))?;
        let lock = dir.join(LOCK);
        let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&lock);
        let file = file.map_err(io_at("open", &lock))?;
        match file.try_lock() {
            Ok(()) => Ok((Self::open(dir), BackupLock { _file: file })),
            Err(TryLockError::WouldBlock) => Err(BackupError::InUse(dir.into())),
            Err(TryLockError::Error(error)) => Err(io_at("lock", &lock)(error)),
        }
    }

    /// The names of the backups, oldest first by the time in their records. Files of other programs are left out.
    ///
    /// A record that cannot be read keeps the place that its name gives it, so that an older backup never passes for
    /// the newest one unnoticed. If its name is no time, it comes first.
    pub fn names(&self) -> Result<Vec<String>, BackupError> {
        let mut timed = Vec::new();
        let mut successor_ms = u64::MAX;
        for name in self.record_names()?.into_iter().rev() {
            let mut time_ms = self.read(&name).ok().map(|record| time_of(&record));
            if is_time(&name) {
                successor_ms = *time_ms.get_or_insert(successor_ms);
            }
            timed.push((time_ms, name));
        }
        timed.sort();
        Ok(timed.into_iter().map(|(_, name)| name).collect())
    }

    /// The names of the backups in alphabetical order.
    fn record_names(&self) -> Result<BTreeSet<String>, BackupError> {
        if self.dir.is_file() {
            return Err(not_a_folder(&self.dir));
        }
        let read = || fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>();
        let found = read().map_err(io_at("list", &self.dir))?.into_iter();
        let names = found.filter_map(|name| Some(name.to_str()?.strip_suffix(SUFFIX)?.to_owned()));
        Ok(names.filter(|name| self.may_be_record(name)).collect())
    }

    fn may_be_record(&self, name: &str) -> bool {
        let path = self.record_path(name);
        if fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
            return false;
        }
        !beginning_of(&path).is_ok_and(|beginning| is_foreign(name, &beginning))
    }

    fn read(&self, name: &str) -> Result<BackupRecord, BackupError> {
        let path = self.record_path(name);
        decode(&path, &fs::read(&path).map_err(io_at("read", &path))?)
    }

    /// Reads a record: that of `name`, or else the newest one. Returns its name with it.
    pub fn load(&self, name: Option<&str>) -> Result<(String, BackupRecord), BackupError> {
        let names = if name.is_some() { Vec::from_iter(self.record_names()?) } else { self.names()? };
        let wanted = name.map(|name| name.strip_suffix(SUFFIX).unwrap_or(name));
        let found = match wanted {
            Some(wanted) => names.iter().find(|name| *name == wanted),
            None => names.last(),
        };
        let found = found.ok_or_else(|| BackupError::None {
            dir: self.dir.clone(),
            name: wanted.unwrap_or_default().into(),
            there: if names.is_empty() { "none".into() } else { names.join(", ") },
        })?;
        Ok((found.clone(), self.read(found)?))
    }

    /// Writes the record of a backup whose files are all there.
    pub fn save(&self, name: &str, record: &BackupRecord) -> Result<(), BackupError> {
        let files = self.dir.join(FILES);
        sync_dir(&files)?;
        let (path, part) = (self.record_path(name), self.dir.join(format!("{name}{PART}")));
        let mut file = create(&part)?;
        file.write_all(&encode(record)).and_then(|()| file.sync_all()).map_err(io_at("write", &part))?;
        fs::rename(&part, &path).map_err(io_at("rename", &part))?;
        sync_dir(&self.dir)
    }

    /// The place of a file.
    pub fn path(&self, sum: FileSum) -> PathBuf {
        self.dir.join(FILES).join(hex::encode(sum.hash))
    }

    /// The files, with the hashes that they should have.
    pub fn stored(&self) -> Result<Vec<FileSum>, BackupError> {
        let files = self.dir.join(FILES);
        let mut found = Vec::new();
        for entry in fs::read_dir(&files).map_err(io_at("list", &files))? {
            let entry = entry.map_err(io_at("list", &files))?;
            let hash = entry.file_name().to_str().and_then(hash_of_name);
            let Some(hash) = hash.filter(|_| entry.path().is_file()) else { continue };
            found.push(FileSum { length: entry.metadata().map_err(io_at("read", &entry.path()))?.len(), hash });
        }
        Ok(found)
    }

    /// True if a file is there in full length. Its bytes were verified when it got its name.
    pub fn has(&self, sum: FileSum) -> bool {
        fs::metadata(self.path(sum)).is_ok_and(|found| found.len() == sum.length)
    }

    /// Begins to write a file.
    pub fn begin(&self, sum: FileSum) -> Result<NewFile, BackupError> {
        let path = self.path(sum);
        NewFile::create(path.with_extension(&PART[1..]), path, sum)
    }

    /// Reads a file back, and compares it with its hash.
    pub fn verify(&self, sum: FileSum) -> Result<(), BackupError> {
        let path = self.path(sum);
        let damaged = |found: String| {
            let expected = format!("{} bytes whose hash matches the file's name", sum.length);
            BackupError::Damaged { path: path.clone(), found, expected }
        };
        let mut file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(damaged("no file".into())),
            opened => opened.map_err(io_at("open", &path))?,
        };
        let (mut hasher, mut piece) = (FileHasher::default(), vec![0; PIECE_BYTES]);
        loop {
            match file.read(&mut piece).map_err(io_at("read", &path))? {
                0 => break,
                read => hasher.update(&piece[..read]),
            }
        }
        match hasher.sum() {
            found if found == sum => Ok(()),
            found if found.length != sum.length => Err(damaged(format!("{} bytes", found.length))),
            _ => Err(damaged("altered bytes".into())),
        }
    }

    /// Removes the files that no record lists, and what interrupted backups have left. The folder must be locked.
    /// A file stays unless its name is the hash of its content, or a hash and `.part`. Returns the number of bytes.
    pub fn sweep(&self, _lock: &BackupLock) -> Result<u64, BackupError> {
        let mut listed = BTreeSet::new();
        let records: Result<Vec<_>, _> = self.record_names()?.iter().map(|name| self.read(name)).collect();
        for record in records?.into_iter().chain(self.records_set_aside()?) {
            listed.extend(record.groups.iter().flat_map(|group| &group.files).map(|file| hex::encode(&file.hash)));
        }
        let (files, mut freed) = (self.dir.join(FILES), 0);
        for entry in fs::read_dir(&files).map_err(io_at("list", &files))? {
            let entry = entry.map_err(io_at("list", &files))?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            let hash = hash_of_name(name.strip_suffix(PART).unwrap_or(&name));
            let Some(hash) = hash.filter(|_| !listed.contains(&name) && entry.path().is_file()) else { continue };
            let length = entry.metadata().map_or(0, |found| found.len());
            // Other programs name files after hashes too, but after other ones.
            if name.ends_with(PART) || self.verify(FileSum { length, hash }).is_ok() {
                freed += length;
                fs::remove_file(entry.path()).map_err(io_at("remove", &entry.path()))?;
            }
        }
        Ok(freed)
    }

    /// The records that were renamed to another suffix, such as `.backup.old`.
    fn records_set_aside(&self) -> Result<Vec<BackupRecord>, BackupError> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(io_at("list", &self.dir))? {
            let path = entry.map_err(io_at("list", &self.dir))?.path();
            let has_own_suffix = [SUFFIX, PART].iter().any(|suffix| path.to_string_lossy().ends_with(suffix));
            if !has_own_suffix && path.is_file() && beginning_of(&path).is_ok_and(|beginning| beginning == MAGIC) {
                records.push(decode(&path, &fs::read(&path).map_err(io_at("read", &path))?)?);
            }
        }
        Ok(records)
    }

    /// Removes the record of a backup; [`sweep`](Self::sweep) removes the files that only it had.
    pub fn remove(&self, name: &str, _lock: &BackupLock) -> Result<(), BackupError> {
        let path = self.record_path(name);
        fs::remove_file(&path).map_err(io_at("remove", &path))?;
        sync_dir(&self.dir)
    }

    fn record_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{SUFFIX}"))
    }
}

/// The error for a file in the place of a backup folder: a record of a folder, or presumably an archive.
fn not_a_folder(file: &Path) -> BackupError {
    let remedy = if beginning_of(file).is_ok_and(|beginning| beginning == MAGIC) {
        "it is the record of one backup, so name the folder that contains it".into()
    } else {
        let file = shell_word(&file.to_string_lossy());
        format!(
            "if it is an archive from `unibusctl backup create -`, unpack it with `mkdir unpacked && tar -xf {file} \
             -C unpacked` and name that folder; `unibus-node restore` also reads an archive from standard input, with \
             `- < {file}` in place of the folder"
        )
    };
    let why = format!("found a file, expected a backup folder; {remedy}");
    io_at("read the backups in", file)(io::Error::new(ErrorKind::NotADirectory, why))
}

/// Reads as many bytes as tell a record from other files.
fn beginning_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut beginning)?;
    Ok(beginning)
}

/// The hash after which a file is named, if a backup can have given it that name.
fn hash_of_name(name: &str) -> Option<[u8; HASH_BYTES]> {
    hex::decode(name).ok().filter(|hash| hex::encode(hash) == name)?.try_into().ok()
}

/// True if a backup still has the name with which it was written.
fn is_time(name: &str) -> bool {
    name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(*b"0000-00-00T00-00-00.000Z")
}

/// True if `NAME.backup` belongs to another program: neither its name nor its first bytes are those of a record.
fn is_foreign(name: &str, beginning: &[u8]) -> bool {
    !is_time(name) && !beginning.starts_with(MAGIC)
}

/// The time at which a backup began, in milliseconds since the Unix epoch.
fn time_of(record: &BackupRecord) -> u64 {
    record.source.as_ref().map_or(0, |source| source.time_ms)
}

/// The cluster of a record.
pub fn cluster_of(record: &BackupRecord) -> ClusterId {
    let id = record.source.as_ref().and_then(|source| ClusterId::from_bytes(&source.cluster_id).ok());
    id.unwrap_or_default()
}

/// The distinct files of a backup, in the order of their groups.
pub fn files_of(record: &BackupRecord) -> Result<Vec<FileSum>, String> {
    let (mut seen, mut files) = (BTreeSet::new(), Vec::new());
    for file in record.groups.iter().flat_map(|group| &group.files) {
        let sum = sum_of(file)?;
        if seen.insert(sum) {
            files.push(sum);
        }
    }
    Ok(files)
}

fn create(path: &Path) -> Result<File, BackupError> {
    let opened = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path);
    opened.map_err(io_at("create", path))
}

fn sync_dir(path: &Path) -> Result<(), BackupError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(io_at("sync", path))
}

fn encode(record: &BackupRecord) -> Vec<u8> {
    let mut out = Vec::with_capacity(PREFIX_BYTES + record.encoded_len() + HASH_BYTES);
    out.put_slice(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(record.encoded_len() as u32);
    record.encode(&mut out).expect("a buffer grows");
    let hash = blake3::hash(&out);
    out.put_slice(hash.as_bytes());
    out
}

fn decode(path: &Path, bytes: &[u8]) -> Result<BackupRecord, BackupError> {
    let damaged = |found: String| {
        let expected = "a backup record that ends with its own hash".into();
        BackupError::Damaged { path: path.into(), found, expected }
    };
    let body = bytes.len().checked_sub(HASH_BYTES).filter(|body| *body >= PREFIX_BYTES);
    let body = body.ok_or_else(|| damaged(format!("{} bytes", bytes.len())))?;
    if &bytes[..8] != MAGIC {
        return Err(damaged("another kind of file".into()));
    }
    let mut prefix = &bytes[8..PREFIX_BYTES];
    let (version, length) = (prefix.get_u32_le(), prefix.get_u32_le() as usize);
    if version > VERSION {
        return Err(BackupError::Newer { path: path.into(), found: version });
    }
    if length != body - PREFIX_BYTES || blake3::hash(&bytes[..body]).as_bytes() != &bytes[body..] {
        return Err(damaged("bytes that are cut off or altered".into()));
    }
    BackupRecord::decode(&bytes[PREFIX_BYTES..body]).map_err(|error| damaged(error.to_string()))
}
