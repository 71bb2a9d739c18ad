//! A backup as a single stream, for pipes. The stream is a tar archive of a backup folder with one backup. The backup's
//! record comes last, so a stream that contains a record is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use tar::{Archive, Entry, Header};

use super::{
    BackupDir, BackupError, FILES_DIR, NewFile, READ_BUFFER_BYTES, RECORD_BYTES_MAX, RECORD_SUFFIX, backup_start_ms,
    decode_record, encode_record, files_of, io_error, is_foreign_file,
};
use crate::input::bounded;
use unibus_proto::file_hash::{FileHasher, FileSum};
use unibus_proto::v1::BackupRecord;

/// Size of a tar block, in bytes.
const BLOCK_BYTES: u64 = 512;

/// Writes a backup to a stream.
#[derive(Debug)]
pub struct BackupWriter<W> {
    out: W,
    /// The name by which error messages refer to the stream.
    name: PathBuf,
    /// Modification time of every file in the archive, in seconds since the Unix epoch.
    time_s: u64,
    /// The files that were written completely.
    sent: BTreeSet<FileSum>,
    /// The expected length and hash of the file that is being written, and the hash of its bytes so far.
    current: Option<(FileSum, FileHasher)>,
}

impl<W: Write> BackupWriter<W> {
    /// Starts an archive on `out`. Error messages refer to the stream as `name`. Every file gets the modification time
    /// `time_s`, in seconds since the Unix epoch.
    pub fn new(out: W, name: &str, time_s: u64) -> Self {
        Self { out, name: name.into(), time_s, sent: BTreeSet::new(), current: None }
    }

    /// Returns whether this file was already written to the archive completely.
    pub fn has(&self, sum: FileSum) -> bool {
        self.sent.contains(&sum)
    }

    /// Starts the next file of the archive. If the previous file is unfinished, it is padded with zeros, and the caller
    /// must write it again later. Readers of the archive use a file's last copy.
    pub fn begin(&mut self, sum: FileSum) -> Result<(), BackupError> {
        if let Some((broken, hasher)) = self.current.take() {
            self.put_zeros(broken.length - hasher.length())?;
            self.put_zeros(tar_padding_bytes(broken.length))?;
        }
        self.put_header(&format!("{FILES_DIR}/{}", hex::encode(sum.hash)), sum.length)?;
        self.current = Some((sum, FileHasher::default()));
        Ok(())
    }

    /// Appends bytes to the current file. Fails if the file would exceed its announced length.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        if let Some((sum, hasher)) = &mut self.current {
            if hasher.length() + bytes.len() as u64 > sum.length {
                return Err(self.content_mismatch_error());
            }
            hasher.update(bytes);
        }
        self.put(bytes)
    }

    /// Returns whether the current file has reached its announced length. Does not verify its bytes.
    pub fn is_full(&self) -> bool {
        self.current.as_ref().is_none_or(|(sum, hasher)| hasher.length() >= sum.length)
    }

    /// Ends the current file, and verifies its hash.
    pub fn finish(&mut self) -> Result<(), BackupError> {
        let Some((sum, hasher)) = self.current.take() else { return Ok(()) };
        if hasher.sum() != sum {
            return Err(self.content_mismatch_error());
        }
        self.put_zeros(tar_padding_bytes(sum.length))?;
        self.sent.insert(sum);
        Ok(())
    }

    /// Ends the archive with the backup's record. All data files of the backup must have been written.
    pub fn save(&mut self, name: &str, record: &BackupRecord) -> Result<(), BackupError> {
        let record = encode_record(record);
        self.put_header(&format!("{name}{RECORD_SUFFIX}"), record.len() as u64)?;
        self.put(&record)?;
        self.put_zeros(tar_padding_bytes(record.len() as u64) + 2 * BLOCK_BYTES)?;
        self.out.flush().map_err(io_error("write", &self.name))
    }

    fn put_header(&mut self, path: &str, length: u64) -> Result<(), BackupError> {
        let mut header = Header::new_gnu();
        header.set_path(path).map_err(io_error("name a file in", &self.name))?;
        header.set_size(length);
        header.set_mode(0o600);
        header.set_mtime(self.time_s);
        header.set_cksum();
        self.put(header.as_bytes())
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.out.write_all(bytes).map_err(io_error("write", &self.name))
    }

    fn put_zeros(&mut self, count: u64) -> Result<(), BackupError> {
        io::copy(&mut io::repeat(0).take(count), &mut self.out).map(drop).map_err(io_error("write", &self.name))
    }

    fn content_mismatch_error(&self) -> BackupError {
        let (found, expected) = ("a file with different content".into(), "the content that the node announced".into());
        BackupError::Damaged { path: self.name.clone(), found, expected }
    }
}

/// Returns the number of zero bytes that pad a file of `length` bytes to a whole tar block.
fn tar_padding_bytes(length: u64) -> u64 {
    length.next_multiple_of(BLOCK_BYTES) - length
}

/// The backup records and the intact data files that were found in a stream.
#[derive(Debug, Default)]
pub struct Streamed {
    /// The backup records, by the name of the backup.
    pub records: BTreeMap<String, BackupRecord>,
    /// The data files whose content matched their hash.
    pub whole: BTreeSet<FileSum>,
}

impl Streamed {
    /// Reads a stream to its end, and verifies each data file. If `folder` is given, the stream is also unpacked there.
    pub fn read(input: impl Read, name: &str, folder: Option<&BackupDir>) -> Result<Self, BackupError> {
        let (path, mut streamed) = (Path::new(name), Self::default());
        let mut archive = Archive::new(input);
        for entry in archive.entries().map_err(|error| stream_read_error(path, error))? {
            streamed.read_archive_entry(entry.map_err(|error| stream_read_error(path, error))?, path, folder)?;
        }
        if streamed.records.is_empty() {
            let found = format!("{} files but no backup record, which should end the stream", streamed.whole.len());
            return Err(not_a_backup_error(path, found));
        }
        if let Some(folder) = folder {
            streamed.records.iter().try_for_each(|(name, record)| folder.save(name, record))?;
        }
        Ok(streamed)
    }

    /// Returns the name and record of the backup `name`, or of the newest backup if `name` is `None`. Error messages
    /// refer to the input as `stream`.
    pub fn choose(&self, name: Option<&str>, stream: &str) -> Result<(&str, &BackupRecord), BackupError> {
        let found = match name {
            Some(name) => self.records.get_key_value(name.strip_suffix(RECORD_SUFFIX).unwrap_or(name)),
            None => self.records.iter().max_by_key(|(_, record)| backup_start_ms(record)),
        };
        found.map(|(name, record)| (name.as_str(), record)).ok_or_else(|| BackupError::None {
            dir: stream.into(),
            name: name.unwrap_or_default().into(),
            there: self.records.keys().cloned().collect::<Vec<_>>().join(", "),
        })
    }

    /// Returns the files that `record` lists, but that were missing or damaged in the stream.
    pub fn lacks(&self, record: &BackupRecord) -> Result<Vec<FileSum>, String> {
        Ok(files_of(record)?.into_iter().filter(|sum| !self.whole.contains(sum)).collect())
    }

    fn read_archive_entry(
        &mut self,
        mut entry: Entry<'_, impl Read>,
        path: &Path,
        folder: Option<&BackupDir>,
    ) -> Result<(), BackupError> {
        let place = entry.path().map_err(|error| stream_read_error(path, error))?.into_owned();
        let Some(file) = place.file_name().and_then(|name| name.to_str()) else { return Ok(()) };
        if let Some(name) = file.strip_suffix(RECORD_SUFFIX) {
            let bytes = bounded::read_at_most(entry, RECORD_BYTES_MAX).map_err(|error| match error.kind() {
                io::ErrorKind::FileTooLarge => io_error("read", &path.join(file))(error),
                _ => stream_read_error(path, error),
            })?;
            if !is_foreign_file(name, &bytes) {
                self.records.insert(name.into(), decode_record(&path.join(file), &bytes)?);
            }
            return Ok(());
        }
        let is_file =
            entry.header().entry_type().is_file() && place.parent().is_some_and(|dir| dir.ends_with(FILES_DIR));
        let Some(hash) = hex::decode(file).ok().and_then(|hash| hash.try_into().ok()).filter(|_| is_file) else {
            return Ok(());
        };
        let sum = FileSum { length: entry.size(), hash };
        let mut new = folder.map(|folder| folder.begin(sum)).transpose()?;
        if copy_and_hash(&mut entry, path, new.as_mut())? == sum {
            new.map(NewFile::finish).transpose()?;
            self.whole.insert(sum);
        } else {
            new.map(NewFile::discard).transpose()?;
        }
        Ok(())
    }
}

/// Reads `from` to its end, and copies it into `to` if that is given. Returns the length and hash of the bytes.
fn copy_and_hash(from: &mut impl Read, path: &Path, mut to: Option<&mut NewFile>) -> Result<FileSum, BackupError> {
    let (mut hasher, mut piece) = (FileHasher::default(), vec![0; READ_BUFFER_BYTES]);
    loop {
        let read = from.read(&mut piece).map_err(|error| stream_read_error(path, error))?;
        if read == 0 {
            return Ok(hasher.sum());
        }
        if let Some(new) = &mut to {
            new.write(&piece[..read])?;
        }
        hasher.update(&piece[..read]);
    }
}

/// Converts an error from reading the stream: either the operating system failed, or the input is not a tar archive.
fn stream_read_error(path: &Path, error: io::Error) -> BackupError {
    // Errors of the tar parser have no OS error code.
    match error.raw_os_error() {
        Some(_) => io_error("read", path)(error),
        None => not_a_backup_error(path, format!("input that is cut off or is not a tar archive ({error})")),
    }
}

fn not_a_backup_error(path: &Path, found: String) -> BackupError {
    let expected = "the complete, uncompressed output of `unibusctl backup create -`".into();
    BackupError::Damaged { path: path.into(), found, expected }
}
