//! The command `backup create`, which downloads a backup to a folder or to standard output.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;
use unibus_client::{Client, Error};
use unibus_host::backup::{BackupDir, BackupError, BackupLock, files_of};
use unibus_proto::file_hash::FileSum;
use unibus_proto::v1::BackupRecord;

use super::kept::backups_to_keep;
use super::place::BackupDestination;
use super::{PROGRESS_INTERVAL, is_standard_stream};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, count, with_schema};
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::session::During;
use crate::terminal::args::{BackupCreateArgs, BackupRetentionArgs};

/// Maximum number of attempts in a row that bring a backup no nearer to its end. After a transient failure, the next
/// attempt uses another node.
const STALLED_ATTEMPTS_MAX: u32 = 4;
/// Number of files that are requested in advance, so that the node always has something to send.
const PREFETCH_FILES: usize = 8;
/// Timeout for telling the cluster that the backup is complete. It is long enough for a failover.
const COMPLETION_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `backup create`: downloads a backup of the cluster to a folder or to standard output. In a folder, it then
/// removes the old backups that the `--keep` options do not retain.
pub async fn run(client: &Client, args: &BackupCreateArgs, out: Output) -> Result<()> {
    let to_stream = is_standard_stream(&args.dir);
    let step = match to_stream {
        true => "back up to standard output".into(),
        false => format!("back up to {}", args.dir.display()),
    };
    let mut place = BackupDestination::open(&args.dir, out).await.map_err(|failure| failure.during(&step))?;
    let mut attempts = Attempts::new();
    let (name, record, fetched) = loop {
        match download_backup(client, &mut place, &mut attempts, args, out).await {
            Err(FetchError::Cluster(error)) if error.is_transient() && attempts.begin_next() => {
                out.hint(format!("{}: going on with a new snapshot", error.message));
            }
            Err(FetchError::Cluster(error)) => return Err(error).during(&step),
            Err(FetchError::Local(failure)) => return Err(failure.during(&step)),
            Ok(done) => break done,
        }
    };
    let files = files_of(&record).map_err(Failure::local)?;
    let total: u64 = files.iter().map(|file| file.length).sum();
    let value = || json!({ "name": name, "files": files.len(), "bytes": total, "fetched_bytes": fetched });
    let (size, files_in_words) = (bytes(total), count(files.len() as u64, "file"));
    let words = || format!("{name}: {size} in {files_in_words}, {} of them new", bytes(fetched));
    match &place {
        // Standard output has the backup.
        BackupDestination::Pipe(_) => match out.json {
            true => out.notify(with_schema("backup", value()).to_string()),
            false => {
                out.notify(format!("{}\nnext, on the receiving machine: unibusctl backup verify - < FILE", words()))
            }
        },
        BackupDestination::Folder(folder) => {
            out.json_or_text("backup", value, words)?;
            if let Err(error) = prune_backups(folder.backups(), &folder.lock, &name, args.keep) {
                out.warn_of_undone(
                    WarningCode::StepFailed
                        .with(format!("the backup is complete, but older backups could not be cleaned up: {error}")),
                );
            }
            folder.describe_unrepaired_files().iter().for_each(|what| {
                out.warn_of_undone(WarningCode::BackupDamaged.with(format!(
                    "{what}; older backups need this damaged file and cannot be restored in full. The file \
                     cannot be downloaded again, because the cluster no longer has it. The new backup is not affected"
                )));
            });
            out.hint(format!("next: unibusctl backup verify {}", args.dir.display()));
        }
    }
    if !matches!(tokio::time::timeout(COMPLETION_REPORT_TIMEOUT, client.record_backup(&record)).await, Ok(Ok(()))) {
        out.warn(WarningCode::StepFailed.with(
            "the backup is complete, but the cluster could not record it; `unibusctl status` may call it overdue",
        ));
    }
    Ok(())
}

/// Removes the backups that no retention rule keeps, and the files that no remaining backup needs. The backup `new`
/// always stays, even if a wrong clock has given an earlier backup a later time.
fn prune_backups(
    backups: &BackupDir,
    lock: &BackupLock,
    new: &str,
    rules: BackupRetentionArgs,
) -> std::result::Result<(), BackupError> {
    let names = backups.names()?;
    let kept = backups_to_keep(&names, rules);
    for name in names.iter().filter(|name| *name != new && !kept.contains(name.as_str())) {
        backups.remove(name, lock)?;
    }
    backups.sweep(lock).map(drop)
}

/// Decides whether an interrupted backup is tried again. A node closes each connection after an hour, so a long backup
/// needs many attempts. Each has a new snapshot, so one that is slower than the cluster's changes would never end.
struct Attempts {
    /// The smallest number of bytes that were ever left to download.
    least_bytes_left: u64,
    /// Number of attempts, including the current one, that have begun since `least_bytes_left` last fell.
    stalled: u32,
}

impl Attempts {
    fn new() -> Self {
        Self { least_bytes_left: u64::MAX, stalled: 1 }
    }

    /// Records that a file is complete, and that the current snapshot has `bytes_left` more to download.
    fn record_file(&mut self, bytes_left: u64) {
        if bytes_left < self.least_bytes_left {
            self.least_bytes_left = bytes_left;
            self.stalled = 0;
        }
    }

    /// Counts another attempt. Returns false if the backup must be given up instead.
    fn begin_next(&mut self) -> bool {
        self.stalled += 1;
        self.stalled <= STALLED_ATTEMPTS_MAX
    }
}

/// The reason why no backup was written.
enum FetchError {
    Cluster(Error),
    Local(Failure),
}

impl From<Error> for FetchError {
    fn from(error: Error) -> Self {
        Self::Cluster(error)
    }
}

impl From<Failure> for FetchError {
    fn from(failure: Failure) -> Self {
        Self::Local(failure)
    }
}

/// Returns a function that converts an error from writing the backup into a failure, with advice that fits the
/// destination (a folder or standard output).
fn write_error_mapper(place: &BackupDestination) -> impl Fn(BackupError) -> FetchError + use<> {
    let remedy = match place {
        BackupDestination::Folder(_) => "then run the same command again; data that was already downloaded is kept",
        BackupDestination::Pipe(_) => {
            "the program reading the pipe has exited or has no space: check its output, then run the pipeline again"
        }
    };
    move |error| FetchError::Local(Failure::from(error).remedy(remedy))
}

/// Makes one attempt to download a backup to `place`. Returns the backup's name, its record (the description of its
/// contents) and the number of bytes that were downloaded.
async fn download_backup(
    client: &Client,
    place: &mut BackupDestination,
    attempts: &mut Attempts,
    args: &BackupCreateArgs,
    out: Output,
) -> std::result::Result<(String, BackupRecord, u64), FetchError> {
    let mut backup = client.create_backup().await?;
    let record = backup.record().clone();
    place.require_same_cluster(&record)?;
    let files = files_of(&record).map_err(Failure::local)?;
    let missing: Vec<FileSum> = files.into_iter().filter(|file| !place.has(*file)).collect();
    for what in place.describe_damaged(&missing) {
        out.warn(WarningCode::BackupDamaged.with(format!("{what}; fetching it again")));
    }
    let total: u64 = missing.iter().map(|file| file.length).sum();
    if !is_standard_stream(&args.dir) {
        require_free_space(&args.dir, total)?;
    }

    let failed = write_error_mapper(place);
    backup.set_rate(args.rate.unwrap_or(0));
    let (mut reported, mut fetched) = (Instant::now(), 0);
    missing.iter().take(PREFETCH_FILES).for_each(|file| backup.ask(&file.hash));
    for (at, file) in missing.iter().enumerate() {
        place.begin(*file).map_err(&failed)?;
        let mut is_full = file.length == 0;
        while !is_full {
            let piece = backup.next().await?;
            fetched += piece.len() as u64;
            is_full = place.write(&piece).map_err(&failed)?;
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                out.hint(format!("{} of {} are here", bytes(fetched), bytes(total)));
            }
        }
        place.finish(*file).map_err(&failed)?;
        attempts.record_file(total.saturating_sub(fetched));
        if let Some(later) = missing.get(at + PREFETCH_FILES) {
            backup.ask(&later.hash);
        }
    }
    let time_ms = record.source.as_ref().map_or(0, |source| source.time_ms);
    let name = rfc3339(time_ms).replace(':', "-");
    place.save(&name, &record).map_err(&failed)?;
    Ok((name, record, fetched))
}

fn require_free_space(dir: &Path, needed: u64) -> Result<()> {
    let free = rustix::fs::statvfs(dir).map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize));
    if free >= needed {
        return Ok(());
    }
    let why = format!("found {} of free disk space, expected {} for the new data", bytes(free), bytes(needed));
    Err(Failure::local(why).remedy("free space there, or use a folder on another disk"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of attempts until the backup is given up, or 100. Each attempt is cut off with the number of
    /// bytes left that `bytes_left` gives for it, or before its first file is complete.
    fn count_attempts(bytes_left: impl Fn(u64) -> Option<u64>) -> u64 {
        let mut attempts = Attempts::new();
        let is_last = |attempt: &u64| {
            if let Some(left) = bytes_left(*attempt) {
                attempts.record_file(left);
            }
            !attempts.begin_next()
        };
        (1..100).find(is_last).unwrap_or(100)
    }

    #[test]
    fn a_backup_goes_on_for_as_long_as_it_nears_its_end() {
        assert_eq!(count_attempts(|attempt| Some(1_000 - attempt)), 100);
        assert_eq!(count_attempts(|attempt| attempt.is_multiple_of(4).then_some(1_000 - attempt)), 100);
    }

    #[test]
    fn a_backup_that_gets_nothing_or_falls_behind_the_cluster_is_given_up() {
        assert_eq!(count_attempts(|_| None), 4);
        assert_eq!(count_attempts(|attempt| Some(1_000 + attempt)), 5);
    }
}
