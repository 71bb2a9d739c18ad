//! The destination of a backup: a folder, or standard output.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use futures::{StreamExt, stream};
use unibus_host::backup::stream::BackupWriter;
use unibus_host::backup::{BackupDir, BackupError, BackupLock, NewFile, cluster_of, files_of};
use unibus_proto::file_hash::FileSum;
use unibus_proto::v1::BackupRecord;

use super::PROGRESS_INTERVAL;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes};
use crate::base::time::now_ms;

/// Number of existing files in the folder that are verified concurrently.
const VERIFY_CONCURRENCY: usize = 4;

/// Describes how a file in the backup folder differs from what was expected.
struct FileDamage {
    path: PathBuf,
    found: String,
    expected: String,
}

impl fmt::Display for FileDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: found {}, expected {}", self.path.display(), self.found, self.expected)
    }
}

/// The destination to which a backup is written.
pub enum BackupDestination {
    /// A folder, in which successive backups share identical files.
    Folder(Folder),
    /// Standard output, which is a pipe or a redirected file.
    Pipe(BackupWriter<File>),
}

/// A folder of backups, which this command has locked while it writes a new backup there.
pub struct Folder {
    backups: BackupDir,
    /// The folder's lock, which is held until the command ends.
    pub lock: BackupLock,
    /// The files in the folder that have passed verification.
    intact: BTreeSet<FileSum>,
    /// Damaged files, by the hash that they should have.
    damaged: BTreeMap<[u8; 32], FileDamage>,
    new: Option<NewFile>,
    /// The previous file, which a thread verifies and syncs to disk while the next file is downloaded.
    finishing: Option<(FileSum, JoinHandle<std::result::Result<(), BackupError>>)>,
}

impl BackupDestination {
    /// Opens the folder `dir` and verifies the files in it, or opens standard output if `dir` is `-`.
    pub async fn open(dir: &Path, out: Output) -> Result<Self> {
        if !super::is_standard_stream(dir) {
            return Folder::open(dir, out).await.map(Self::Folder);
        }
        if out.out_tty {
            let why = "standard output is a terminal, expected a pipe or a file";
            return Err(Failure::usage(why).remedy("unibusctl backup create - | ssh HOST 'cat > unibus.tar'"));
        }
        // Duplicating the descriptor bypasses the line buffering of `Stdout`.
        let opened = io::stdout().as_fd().try_clone_to_owned();
        let opened = opened.map_err(|error| Failure::local(format!("open standard output: {error}")))?;
        Ok(Self::Pipe(BackupWriter::new(File::from(opened), "standard output", now_ms() / 1_000)))
    }

    /// Fails if the destination folder holds backups of another cluster, which includes the one that a rehearsal was
    /// restored from. It compares the folder's newest backup with `record`, the description of the new one.
    pub fn require_same_cluster(&self, record: &BackupRecord) -> Result<()> {
        let Self::Folder(Folder { backups, .. }) = self else { return Ok(()) };
        let Ok((_, newest)) = backups.load(None) else { return Ok(()) };
        let (found, expected) = (cluster_of(&newest), cluster_of(record));
        if found != expected {
            let why = format!("the folder holds backups of cluster {found}, expected backups of cluster {expected}");
            return Err(Failure::local(why).remedy("name another folder"));
        }
        if !has_same_authority(&newest, record) {
            let why = "the folder holds backups of a cluster with another certificate authority, because one of the two \
                       was restored without --ca. That may be a rehearsal, so nothing was written or deleted";
            return Err(Failure::local(why).remedy("name another folder, or move this one away"));
        }
        Ok(())
    }

    /// Returns whether the destination already has an intact file with the hash and length in `sum`. A file that is
    /// still being verified in the background counts as intact; if it is not, the next `finish` or `save` fails.
    pub fn has(&self, sum: FileSum) -> bool {
        match self {
            Self::Folder(folder) => {
                folder.intact.contains(&sum)
                    || folder.finishing.as_ref().is_some_and(|(finishing, _)| *finishing == sum)
            }
            Self::Pipe(writer) => writer.has(sum),
        }
    }

    /// Describes each of `files` whose existing copy in the destination is damaged.
    pub fn describe_damaged(&self, files: &[FileSum]) -> Vec<String> {
        let Self::Folder(Folder { damaged, .. }) = self else { return Vec::new() };
        files.iter().filter_map(|file| damaged.get(&file.hash)).map(ToString::to_string).collect()
    }

    /// Starts writing the file with the hash and length in `sum`.
    pub fn begin(&mut self, sum: FileSum) -> std::result::Result<(), BackupError> {
        match self {
            Self::Folder(folder) => folder.backups.begin(sum).map(|new| folder.new = Some(new)),
            Self::Pipe(writer) => writer.begin(sum),
        }
    }

    /// Appends `piece` to the current file. Returns whether the file is now complete.
    pub fn write(&mut self, piece: &[u8]) -> std::result::Result<bool, BackupError> {
        match self {
            Self::Folder(Folder { new: Some(new), .. }) => new.write(piece).map(|()| new.is_full()),
            Self::Folder(_) => Ok(true),
            Self::Pipe(writer) => writer.write(piece).map(|()| writer.is_full()),
        }
    }

    /// Ends the current file and verifies it. In a folder this runs in the background, and the next `finish` or `save`
    /// waits for the result.
    pub fn finish(&mut self, sum: FileSum) -> std::result::Result<(), BackupError> {
        match self {
            Self::Folder(folder) => {
                folder.wait_for_previous_file()?;
                folder.finishing = folder.new.take().map(|new| (sum, thread::spawn(|| new.finish())));
                Ok(())
            }
            Self::Pipe(writer) => writer.finish(),
        }
    }

    /// Completes the backup by writing `record`, the description of its contents, under `name`.
    pub fn save(&mut self, name: &str, record: &BackupRecord) -> std::result::Result<(), BackupError> {
        match self {
            Self::Folder(folder) => {
                folder.wait_for_previous_file()?;
                folder.backups.save(name, record)
            }
            Self::Pipe(writer) => writer.save(name, record),
        }
    }
}

/// Returns whether two backups of one cluster id were taken under authorities of the same origin.
fn has_same_authority(earlier: &BackupRecord, new: &BackupRecord) -> bool {
    let restored_ms = new.authority_restored_ms();
    match earlier.authority_restored_ms {
        Some(earlier_ms) => earlier_ms == restored_ms,
        // A backup of 0.4.0 does not say, but it cannot come from a restore that happened after it.
        None => earlier.source.as_ref().is_none_or(|source| source.time_ms >= restored_ms),
    }
}

impl Folder {
    async fn open(dir: &Path, out: Output) -> Result<Self> {
        let (backups, lock) = BackupDir::create(dir)?;
        let mut folder =
            Self { backups, lock, intact: BTreeSet::new(), damaged: BTreeMap::new(), new: None, finishing: None };
        folder.verify_existing_files(out).await?;
        Ok(folder)
    }

    /// Verifies the checksum of every file in the backup folder. Call it before requesting a snapshot, because the node
    /// would discard a snapshot that is left idle during this check.
    async fn verify_existing_files(&mut self, out: Output) -> Result<()> {
        let files = self.backups.stored()?;
        let total: u64 = files.iter().map(|file| file.length).sum();
        let verify = |file: FileSum| {
            let backups = self.backups.clone();
            let verified = tokio::task::spawn_blocking(move || backups.verify(file));
            async move { (file, verified.await) }
        };
        let mut verified = stream::iter(files.iter().copied()).map(verify).buffer_unordered(VERIFY_CONCURRENCY);
        let (mut reported, mut read) = (Instant::now(), 0);
        let (mut intact, mut damaged) = (BTreeSet::new(), BTreeMap::new());
        while let Some((file, verdict)) = verified.next().await {
            match verdict.map_err(|error| Failure::local(error.to_string()))? {
                Ok(()) => drop(intact.insert(file)),
                Err(BackupError::Damaged { path, found, expected }) => {
                    damaged.insert(file.hash, FileDamage { path, found, expected });
                }
                Err(error) => return Err(error.into()),
            }
            read += file.length;
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                out.hint(format!("verified {} of {} that the folder already holds", bytes(read), bytes(total)));
            }
        }
        drop(verified);
        (self.intact, self.damaged) = (intact, damaged);
        Ok(())
    }

    /// Waits until the previous file is verified and on disk.
    fn wait_for_previous_file(&mut self) -> std::result::Result<(), BackupError> {
        let Some((sum, finishing)) = self.finishing.take() else { return Ok(()) };
        finishing.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        self.intact.insert(sum);
        self.damaged.remove(&sum.hash);
        Ok(())
    }

    /// Returns the handle with which the folder's backups are listed, read and removed.
    pub fn backups(&self) -> &BackupDir {
        &self.backups
    }

    /// Describes the damaged files that older backups need and the new backup has not replaced.
    pub fn describe_unrepaired_files(&self) -> Vec<String> {
        if self.damaged.is_empty() {
            return Vec::new();
        }
        // A foreign file may be named like a hash too.
        let names = self.backups.names().unwrap_or_default();
        let records = names.iter().filter_map(|name| self.backups.load(Some(name)).ok());
        let files = records.filter_map(|(_, record)| files_of(&record).ok()).flatten();
        let needed: BTreeSet<_> = files.map(|file| file.hash).collect();
        let lost = self.damaged.iter().filter(|(hash, damage)| needed.contains(*hash) && damage.path.exists());
        lost.map(|(_, damage)| damage.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::BackupSource;

    use super::*;

    fn record(time_ms: u64, authority_restored_ms: Option<u64>) -> BackupRecord {
        let source = Some(BackupSource { time_ms, ..BackupSource::default() });
        BackupRecord { source, authority_restored_ms, ..BackupRecord::default() }
    }

    #[test]
    fn a_folder_of_an_earlier_release_goes_on_unless_the_cluster_was_restored_since() {
        let earlier = record(50, None);
        assert!(has_same_authority(&earlier, &record(90, Some(0))));
        assert!(has_same_authority(&earlier, &record(90, Some(40))));
        assert!(!has_same_authority(&earlier, &record(90, Some(60))));
    }
}
