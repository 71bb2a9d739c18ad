//! A folder with backups of a cluster. Each backup has one *record*, which lists its data files. The backups share
//! those files.
//!
//! ```text
//! 2026-12-24T01-20-33.120Z.backup    magic, version, length, BackupRecord (protobuf), BLAKE3 of everything before
//! files/HASH                         a file of a snapshot, named after its hash
//! ```
//!
//! Identical files are stored once, so a backup adds only its new files. A file gets its final name once it is complete
//! and on disk, and the record is written last. A backup that has a record is therefore complete.

mod new_file;
pub mod stream;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};
use prost::Message;

use crate::input::bounded;
use crate::input::text::shell_word;
pub use new_file::NewFile;
use unibus_proto::file_hash::{FileHasher, FileSum};
use unibus_proto::id::ClusterId;
use unibus_proto::v1::{BackupFile, BackupRecord};

const MAGIC: &[u8; 8] = b"UNIBBACK";
const VERSION: u32 = 1;
const PREFIX_BYTES: usize = 16;
const HASH_BYTES: usize = 32;
/// Maximum size of a backup record, in bytes. A record that lists a million files is still smaller.
const RECORD_BYTES_MAX: usize = 256 << 20;

const FILES_DIR: &str = "files";
const LOCK_FILE: &str = "lock";
const RECORD_SUFFIX: &str = ".backup";
const PARTIAL_SUFFIX: &str = ".part";
/// Size of the buffer with which files are read, in bytes.
const READ_BUFFER_BYTES: usize = 1 << 20;

/// The reason why a backup cannot be written or used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file system operation failed.
    #[error("{step} {path}: {cause}")]
    Io {
        /// The operation that failed, such as "read" or "create".
        step: &'static str,
        /// Path of the file or folder.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
    /// A file is missing, cut off or altered.
    #[error(
        "{path}: cannot read the backup: found {found}, expected {expected}; use another backup, or an undamaged \
         copy of this backup"
    )]
    Damaged {
        /// Path of the damaged file.
        path: PathBuf,
        /// Description of what the file contains.
        found: String,
        /// Description of what the file should contain.
        expected: String,
    },
    /// The backup was written in a newer format than this program can read.
    #[error(
        "{path}: the backup has format version {found}, but this program reads only versions up to {VERSION}; use \
         the newer version of unibus that wrote the backup"
    )]
    Newer {
        /// Path of the backup's record, the file that lists its data files.
        path: PathBuf,
        /// The format version of the record.
        found: u32,
    },
    /// Another process is writing a backup to the folder.
    #[error("{0}: another backup is being written there; wait for it to finish, or choose another folder")]
    InUse(PathBuf),
    /// The folder has no backup with the requested name, or no backup at all.
    #[error("{dir}: found no backup{}; the backups there are: {there}",
        if name.is_empty() { "" } else { " of that name" })]
    None {
        /// The folder that was searched.
        dir: PathBuf,
        /// The requested name; empty if the caller asked for the newest backup.
        name: String,
        /// Names of the backups that exist, separated by commas.
        there: String,
    },
}

fn io_error(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_path_buf();
    move |cause| BackupError::Io { step, path, cause }
}

/// Returns the length and hash of a data file, as its backup lists them. Fails if the hash does not have 32 bytes.
pub fn sum_of(file: &BackupFile) -> Result<FileSum, String> {
    let hash = file.hash[..].try_into().map_err(|_| format!("a hash of {} bytes, expected 32", file.hash.len()))?;
    Ok(FileSum { length: file.length, hash })
}

/// A folder with backups.
#[derive(Clone, Debug)]
pub struct BackupDir {
    dir: PathBuf,
}

/// An exclusive lock on a backup folder. A process holds it while it writes a backup there.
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
            return Err(io_error("create a backup in", dir)(io::Error::new(ErrorKind::NotADirectory, why)));
        }
        let files = dir.join(FILES_DIR);
        DirBuilder::new().recursive(true).mode(0o700).create(&files).map_err(io_error("create", &files))?;
        let lock = dir.join(LOCK_FILE);
        let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&lock);
        let file = file.map_err(io_error("open", &lock))?;
        match file.try_lock() {
            Ok(()) => Ok((Self::open(dir), BackupLock { _file: file })),
            Err(TryLockError::WouldBlock) => Err(BackupError::InUse(dir.into())),
            Err(TryLockError::Error(error)) => Err(io_error("lock", &lock)(error)),
        }
    }

    /// Returns the names of the backups, oldest first by the time in their records. Ignores the files of other
    /// programs.
    ///
    /// An unreadable record is sorted by the timestamp in its name, so that an older backup is never mistaken for the
    /// newest one. If its name is not a timestamp, it comes first.
    pub fn names(&self) -> Result<Vec<String>, BackupError> {
        let mut timed = Vec::new();
        let mut successor_ms = u64::MAX;
        for name in self.record_names()?.into_iter().rev() {
            let mut time_ms = self.read_record(&name).ok().map(|record| backup_start_ms(&record));
            if is_timestamp(&name) {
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
            return Err(not_a_folder_error(&self.dir));
        }
        let read = || fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>();
        let found = read().map_err(io_error("list", &self.dir))?.into_iter();
        let names = found.filter_map(|name| Some(name.to_str()?.strip_suffix(RECORD_SUFFIX)?.to_owned()));
        Ok(names.filter(|name| self.may_be_record(name)).collect())
    }

    fn may_be_record(&self, name: &str) -> bool {
        let path = self.record_path(name);
        if fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
            return false;
        }
        !read_magic(&path).is_ok_and(|beginning| is_foreign_file(name, &beginning))
    }

    fn read_record(&self, name: &str) -> Result<BackupRecord, BackupError> {
        read_record_file(&self.record_path(name))
    }

    /// Reads the record of the backup `name`, or of the newest backup if `name` is `None`. Returns the backup's name
    /// and its record.
    pub fn load(&self, name: Option<&str>) -> Result<(String, BackupRecord), BackupError> {
        let names = if name.is_some() { Vec::from_iter(self.record_names()?) } else { self.names()? };
        let wanted = name.map(|name| name.strip_suffix(RECORD_SUFFIX).unwrap_or(name));
        let found = match wanted {
            Some(wanted) => names.iter().find(|name| *name == wanted),
            None => names.last(),
        };
        let found = found.ok_or_else(|| BackupError::None {
            dir: self.dir.clone(),
            name: wanted.unwrap_or_default().into(),
            there: if names.is_empty() { "none".into() } else { names.join(", ") },
        })?;
        Ok((found.clone(), self.read_record(found)?))
    }

    /// Completes a backup by writing its record, the file that lists its data files. All those files must be stored
    /// already.
    pub fn save(&self, name: &str, record: &BackupRecord) -> Result<(), BackupError> {
        let files = self.dir.join(FILES_DIR);
        sync_dir(&files)?;
        let (path, part) = (self.record_path(name), self.dir.join(format!("{name}{PARTIAL_SUFFIX}")));
        let mut file = create_private_file(&part)?;
        file.write_all(&encode_record(record)).and_then(|()| file.sync_all()).map_err(io_error("write", &part))?;
        fs::rename(&part, &path).map_err(io_error("rename", &part))?;
        sync_dir(&self.dir)
    }

    /// Returns the path at which the data file with this hash is stored.
    pub fn path(&self, sum: FileSum) -> PathBuf {
        self.dir.join(FILES_DIR).join(hex::encode(sum.hash))
    }

    /// Lists the data files in the folder. Each hash comes from the file's name, and is not verified.
    pub fn stored(&self) -> Result<Vec<FileSum>, BackupError> {
        let files = self.dir.join(FILES_DIR);
        let mut found = Vec::new();
        for entry in fs::read_dir(&files).map_err(io_error("list", &files))? {
            let entry = entry.map_err(io_error("list", &files))?;
            let hash = entry.file_name().to_str().and_then(parse_name_as_hash);
            let Some(hash) = hash.filter(|_| entry.path().is_file()) else { continue };
            found.push(FileSum { length: entry.metadata().map_err(io_error("read", &entry.path()))?.len(), hash });
        }
        Ok(found)
    }

    /// Returns whether the folder has this data file with the expected length. Its content was verified when it was
    /// written.
    pub fn has(&self, sum: FileSum) -> bool {
        fs::metadata(self.path(sum)).is_ok_and(|found| found.len() == sum.length)
    }

    /// Starts to write the data file that will have the length and hash `sum`.
    pub fn begin(&self, sum: FileSum) -> Result<NewFile, BackupError> {
        let path = self.path(sum);
        NewFile::create(path.with_extension(&PARTIAL_SUFFIX[1..]), path, sum)
    }

    /// Reads a stored data file, and checks that it has the length and hash `sum`.
    pub fn verify(&self, sum: FileSum) -> Result<(), BackupError> {
        let path = self.path(sum);
        let damaged = |found: String| {
            let expected = format!("{} bytes whose hash matches the file's name", sum.length);
            BackupError::Damaged { path: path.clone(), found, expected }
        };
        let mut file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(damaged("no file".into())),
            opened => opened.map_err(io_error("open", &path))?,
        };
        let (mut hasher, mut piece) = (FileHasher::default(), vec![0; READ_BUFFER_BYTES]);
        loop {
            match file.read(&mut piece).map_err(io_error("read", &path))? {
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

    /// Removes the data files that no record lists, and the leftovers of interrupted backups. Returns the number of
    /// bytes freed. The folder must be locked.
    ///
    /// Only a file whose name is the hash of its content, or a hash followed by `.part`, is ever removed.
    pub fn sweep(&self, _lock: &BackupLock) -> Result<u64, BackupError> {
        let mut listed = BTreeSet::new();
        let records: Result<Vec<_>, _> = self.record_names()?.iter().map(|name| self.read_record(name)).collect();
        for record in records?.into_iter().chain(self.renamed_records()?) {
            listed.extend(record.groups.iter().flat_map(|group| &group.files).map(|file| hex::encode(&file.hash)));
        }
        let (files, mut freed) = (self.dir.join(FILES_DIR), 0);
        for entry in fs::read_dir(&files).map_err(io_error("list", &files))? {
            let entry = entry.map_err(io_error("list", &files))?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            let hash = parse_name_as_hash(name.strip_suffix(PARTIAL_SUFFIX).unwrap_or(&name));
            let Some(hash) = hash.filter(|_| !listed.contains(&name) && entry.path().is_file()) else { continue };
            let length = entry.metadata().map_or(0, |found| found.len());
            // Other programs also name files after hashes, but use other hash functions, so their files do not verify.
            if name.ends_with(PARTIAL_SUFFIX) || self.verify(FileSum { length, hash }).is_ok() {
                freed += length;
                fs::remove_file(entry.path()).map_err(io_error("remove", &entry.path()))?;
            }
        }
        Ok(freed)
    }

    /// Reads the backup records that were renamed to another suffix, such as `.backup.old`.
    fn renamed_records(&self) -> Result<Vec<BackupRecord>, BackupError> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(io_error("list", &self.dir))? {
            let path = entry.map_err(io_error("list", &self.dir))?.path();
            let has_own_suffix =
                [RECORD_SUFFIX, PARTIAL_SUFFIX].iter().any(|suffix| path.to_string_lossy().ends_with(suffix));
            if !has_own_suffix && path.is_file() && read_magic(&path).is_ok_and(|beginning| beginning == MAGIC) {
                records.push(read_record_file(&path)?);
            }
        }
        Ok(records)
    }

    /// Removes the record of a backup. Call [`sweep`](Self::sweep) afterwards to remove the data files that no other
    /// backup uses.
    pub fn remove(&self, name: &str, _lock: &BackupLock) -> Result<(), BackupError> {
        let path = self.record_path(name);
        fs::remove_file(&path).map_err(io_error("remove", &path))?;
        sync_dir(&self.dir)
    }

    fn record_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{RECORD_SUFFIX}"))
    }
}

/// Builds the error for a path that names a file instead of a backup folder. The remedy depends on whether the file is
/// a backup record or, presumably, an archive.
fn not_a_folder_error(file: &Path) -> BackupError {
    let remedy = if read_magic(file).is_ok_and(|beginning| beginning == MAGIC) {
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
    io_error("read the backups in", file)(io::Error::new(ErrorKind::NotADirectory, why))
}

/// Reads the first bytes of a file: enough to compare them with the magic number of a backup record.
fn read_magic(path: &Path) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut beginning)?;
    Ok(beginning)
}

/// Parses a data file's name as a hash. Returns `None` unless the name is a hash in lower-case hexadecimal.
fn parse_name_as_hash(name: &str) -> Option<[u8; HASH_BYTES]> {
    hex::decode(name).ok().filter(|hash| hex::encode(hash) == name)?.try_into().ok()
}

/// Returns whether `name` has the form of the timestamp with which backups are named when they are written.
fn is_timestamp(name: &str) -> bool {
    name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(*b"0000-00-00T00-00-00.000Z")
}

/// Returns whether the file `NAME.backup` belongs to another program: `name` is not a timestamp, and `beginning` is not
/// how a unibus backup record starts.
fn is_foreign_file(name: &str, beginning: &[u8]) -> bool {
    !is_timestamp(name) && !beginning.starts_with(MAGIC)
}

/// The time at which a backup began, in milliseconds since the Unix epoch.
fn backup_start_ms(record: &BackupRecord) -> u64 {
    record.source.as_ref().map_or(0, |source| source.time_ms)
}

/// Returns the id of the cluster that was backed up, or the zero id if the record has none.
pub fn cluster_of(record: &BackupRecord) -> ClusterId {
    let id = record.source.as_ref().and_then(|source| ClusterId::from_bytes(&source.cluster_id).ok());
    id.unwrap_or_default()
}

/// Returns the data files that a backup lists, without duplicates, in the order of their Raft groups.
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

fn create_private_file(path: &Path) -> Result<File, BackupError> {
    let opened = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path);
    opened.map_err(io_error("create", path))
}

fn sync_dir(path: &Path) -> Result<(), BackupError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(io_error("sync", path))
}

fn encode_record(record: &BackupRecord) -> Vec<u8> {
    let mut out = Vec::with_capacity(PREFIX_BYTES + record.encoded_len() + HASH_BYTES);
    out.put_slice(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(record.encoded_len() as u32);
    record.encode(&mut out).expect("a buffer grows");
    let hash = blake3::hash(&out);
    out.put_slice(hash.as_bytes());
    out
}

fn read_record_file(path: &Path) -> Result<BackupRecord, BackupError> {
    decode_record(path, &bounded::read_file(path, RECORD_BYTES_MAX).map_err(io_error("read", path))?)
}

fn decode_record(path: &Path, bytes: &[u8]) -> Result<BackupRecord, BackupError> {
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
