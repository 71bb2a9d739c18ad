//! The `blob` commands, which upload files to a room and download them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use unibus_client::{Comparison, ErrorCode, MessageId, Unibus, internal};
use unibus_proto::subject::Subject;

use crate::base::download::rename_without_replacing;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::parse::MessagePlace;
use crate::base::parse::is_plain_file_name;
use crate::base::random::random_hex_id;
use crate::base::stop::interrupted;
use crate::operations::files::{self, FileUpload, StoredFile};
use crate::operations::stored;
use crate::session::{During, Session, bus, publisher};
use crate::terminal::args::{BlobCommand, Global};
use crate::terminal::reader::{self, Reader};
use crate::terminal::value::ignored_stdin_warning;

/// Time after which a progress bar appears.
const PROGRESS_BAR_DELAY: Duration = Duration::from_millis(500);

/// Runs a `blob` subcommand, which uploads a file to a room or downloads one.
pub async fn run(command: &BlobCommand, global: &Global, out: Output) -> Result<()> {
    let bus = bus(Session::open(global, out)?.client)?;
    let work = async {
        match command {
            BlobCommand::Put { subject, file, name, id, keep_first } => {
                let id = id.as_ref().map(MessageId::new).map(|id| if *keep_first { id.keep_first() } else { id });
                upload_file(&bus, subject, file, name.as_deref(), id, out).await
            }
            BlobCommand::Get { id, out: to, .. } => download_file(&bus, id, to.as_deref(), out).await,
        }
    };
    let is_written_out = matches!(command, BlobCommand::Get { out: Some(to), .. } if to == Path::new("-"));
    let reader = if is_written_out { Reader::of_stdout() } else { None };
    tokio::select! {
        done = work => done,
        () = interrupted() => Err(Failure::interrupted()),
        () = reader::wait_until_closed(reader.as_ref()) => Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
    }
}

async fn upload_file(
    bus: &Unibus,
    subject: &Subject,
    path: &Path,
    name: Option<&str>,
    id: Option<MessageId>,
    out: Output,
) -> Result<()> {
    let step = format!("put {} into {subject}", path.display());
    let is_stdin = path == Path::new("-");
    let name = name.map(str::to_owned).or_else(|| Some(path.file_name()?.to_str()?.to_owned()));
    let name = name.filter(|name| name != "-");
    let name = name.ok_or_else(|| Failure::usage(format!("{step}: the file has no name; add --name NAME")))?;
    files::check_name(&name).map_err(|why| Failure::usage(format!("{step}: {why}; add --name NAME")))?;
    // The SDK does not open the file itself, because Ctrl-C must end the command even while it waits for slow input.
    let (file, size): (Box<dyn AsyncRead + Unpin + Send>, _) = if is_stdin {
        (Box::new(tokio::io::stdin()), remaining_stdin_bytes())
    } else {
        let file = tokio::fs::File::open(path).await.map_err(|error| Failure::local(format!("{step}: {error}")))?;
        let metadata = file.metadata().await?;
        if metadata.is_dir() {
            return Err(Failure::usage(format!("{step}: found a directory, expected a file"))
                .remedy(format!("tar c {} | unibusctl blob put {subject} - --name {name}.tar", path.display())));
        }
        // Pipes and devices have no size.
        (Box::new(file), Some(metadata.len()).filter(|size| *size > 0))
    };
    let publisher = publisher(bus.client(), subject, |publisher| publisher).await?;
    let mut file = BufReader::new(file);
    if !is_stdin {
        out.warn_or_refuse(ignored_stdin_warning(path)).map_err(|failure| failure.during(&step))?;
    } else if file.fill_buf().await.map_err(|error| Failure::local(format!("{step}: {error}")))?.is_empty() {
        // A command that has failed earlier in a pipe must not pass for an empty dump.
        return Err(Failure::usage(format!("{step}: standard input is empty"))
            .remedy("check the command before the pipe; to store an empty file, name one instead of -"));
    }

    let mut bar = TransferProgress::new(size, out);
    let input = FileUpload { subject, name: &name, id, size, thread: None, step: &step };
    internal::mute_verdict_warnings(bus.client());
    let stored = files::put(bus, &publisher, input, file, |read| bar.add(read)).await?;
    bar.end();
    out.report("blob", || stored_file_json(&stored, None), &stored.summary())
}

/// The number of bytes that standard input has left; `None` for a pipe or a device.
fn remaining_stdin_bytes() -> Option<u64> {
    let size = u64::try_from(rustix::fs::fstat(io::stdin()).ok()?.st_size).ok()?;
    size.checked_sub(rustix::fs::tell(io::stdin()).ok()?).filter(|left| *left > 0)
}

async fn download_file(bus: &Unibus, id: &MessagePlace, to: Option<&Path>, out: Output) -> Result<()> {
    let step = format!("get blob {id}");
    let found = stored::message(bus, id, &step).await?;
    if let Some(refusal) = found.refusal {
        let message = format!("{step}: the file's message cannot be read: {refusal} [{}]", refusal.as_str());
        return Err(Failure::of_code(ErrorCode::Forbidden, message)
            .remedy(format!("unibusctl explain {} {}", id.subject, id.sequence)));
    }
    let none = || {
        Failure::local(format!("{step}: that message does not contain a file")).remedy(format!(
            "to find the messages that contain files, run: unibusctl sub {} --from earliest --until-end",
            id.subject
        ))
    };
    let mut reader = bus.file_of(&found.message).during(&step)?.ok_or_else(none)?;
    let mut target = DownloadTarget::open(to, reader.name(), &step)?;
    let mut bar = TransferProgress::new(Some(reader.size()), out);
    while let Some(part) = reader.next().await.during(&step)? {
        target.write(&part).map_err(|error| write_error_to_failure(error, &step))?;
        bar.add(part.len());
    }
    bar.end();
    let Some(path) = target.finish().map_err(|error| write_error_to_failure(error, &step))? else { return Ok(()) };
    let path = path.display().to_string();
    let stored = StoredFile {
        place: id.clone(),
        name: reader.name().into(),
        size: reader.size(),
        is_duplicate: false,
        content: None,
        keeps_first: false,
    };
    out.json_or_text("blob", || stored_file_json(&stored, Some(&path)), || path.clone())
}

/// Converts a write error to a failure. A broken pipe ends the command quietly, because the reader may stop early.
fn write_error_to_failure(error: io::Error, step: &str) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => error.into(),
        _ => Failure::local(format!("{step}: {error}")),
    }
}

fn stored_file_json(StoredFile { place, name, size, content, .. }: &StoredFile, file: Option<&str>) -> Value {
    let is_this_file = *content != Some(Comparison::Different);
    json!({
        "id": place.to_string(),
        "subject": place.subject.as_str(),
        "sequence": place.sequence.sequence().0,
        "name": is_this_file.then_some(name),
        "size": is_this_file.then_some(size),
        "file": file,
        "content": content.map(Comparison::as_str),
    })
}

/// The destination of a download: standard output, or a file that gets its final name only when it is complete.
enum DownloadTarget {
    File { path: PathBuf, partial: PathBuf, file: File },
    Stdout,
}

impl DownloadTarget {
    fn open(to: Option<&Path>, name: &str, step: &str) -> Result<Self> {
        let path = match to {
            Some(path) if path == Path::new("-") => return Ok(Self::Stdout),
            Some(path) => path.to_owned(),
            None if is_plain_file_name(name) => name.into(),
            None => {
                let message = format!("{step}: the stored name {name:?} is not a safe file name");
                return Err(Failure::local(message).remedy("add --out FILE"));
            }
        };
        if fs::symlink_metadata(&path).is_ok() {
            let message = format!("{step}: {} already exists and was not overwritten", path.display());
            return Err(Failure::local(message).remedy("add --out ANOTHER_FILE"));
        }
        let mut partial = path.clone().into_os_string();
        partial.push(".partial");
        // A file of that name belongs to the user, or to another download.
        if fs::symlink_metadata(&partial).is_ok() {
            partial.push(format!("-{}", random_hex_id()));
        }
        let partial = PathBuf::from(partial);
        let file = File::create_new(&partial)
            .map_err(|error| Failure::local(format!("{step}: {}: {error}", partial.display())))?;
        Ok(Self::File { path, partial, file })
    }

    fn write(&mut self, part: &[u8]) -> io::Result<()> {
        match self {
            Self::File { file, .. } => file.write_all(part),
            Self::Stdout => io::stdout().write_all(part),
        }
    }

    /// Completes the output. Returns the path of the finished file, or `None` for standard output.
    fn finish(mut self) -> io::Result<Option<PathBuf>> {
        match &mut self {
            Self::File { path, partial, file } => {
                file.sync_all()?;
                rename_without_replacing(partial, path)?;
                Ok(Some(std::mem::take(path)))
            }
            Self::Stdout => io::stdout().flush().map(|()| None),
        }
    }
}

impl Drop for DownloadTarget {
    fn drop(&mut self) {
        // After a successful download, the partial file has been renamed and there is nothing to remove.
        if let Self::File { partial, .. } = self {
            drop(fs::remove_file(partial));
        }
    }
}

/// A progress bar that appears on a terminal once a transfer has run for [`PROGRESS_BAR_DELAY`].
struct TransferProgress {
    started_at: Instant,
    total: Option<u64>,
    done: u64,
    is_enabled: bool,
    bar: Option<ProgressBar>,
}

impl TransferProgress {
    fn new(total: Option<u64>, out: Output) -> Self {
        let is_enabled = out.err_tty && !out.json;
        Self { started_at: Instant::now(), total, done: 0, is_enabled, bar: None }
    }

    fn add(&mut self, bytes: usize) {
        self.done += bytes as u64;
        if self.bar.is_none() && self.is_enabled && self.started_at.elapsed() > PROGRESS_BAR_DELAY {
            self.bar = Some(new_progress_bar(self.total));
        }
        if let Some(bar) = &self.bar {
            bar.set_position(self.done);
        }
    }

    fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn new_progress_bar(total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{bar:20} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec}, {eta} left",
        None => "{spinner} {binary_bytes} {binary_bytes_per_sec}",
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr_with_hz(10)).with_style(style)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_senders_name_leads_to_no_other_directory() {
        for name in ["", ".", "..", "../x", "a/b", "/etc/passwd", ".bashrc", "a/", "two\nlines"] {
            assert!(!is_plain_file_name(name), "{name:?}");
        }
        assert!(is_plain_file_name("report 2026.pdf"));
    }

    #[test]
    fn a_file_appears_when_it_is_complete_and_never_over_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut target = DownloadTarget::open(Some(&path), "", "get").unwrap();
        target.write(b"half").unwrap();
        drop(target);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "unfinished files are removed");
        let mut target = DownloadTarget::open(Some(&path), "", "get").unwrap();
        target.write(b"whole").unwrap();
        assert!(!path.exists());
        assert_eq!(target.finish().unwrap().as_deref(), Some(&*path));
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert!(DownloadTarget::open(Some(&path), "", "get").is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
