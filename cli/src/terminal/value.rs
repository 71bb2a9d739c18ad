//! Reads the body of a message or the value of a key from an argument, standard input or a file.
//!
//! The bytes stay as they are unless `--trim` is given. No warning or error quotes them.

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::base::exit::{Failure, Result};
use crate::base::input::{SizeLimit, assigned_name, has_stray_newline, without_line_endings};
use crate::base::os;
use crate::base::output::Output;
use crate::base::warning::{Warning, WarningCode};
use crate::terminal::args::{InputArgs, KvPutArgs, PubArgs, RequestArgs, SchedulePutArgs};

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Number of bytes by which the input may exceed a value's size limit with `--trim`. This leaves room for a byte-order
/// mark and line endings, which trimming removes.
const TRIM_ALLOWANCE_BYTES: usize = 16;

/// A message body or a key's value as the command line specifies it: where to read it from, and its size limit.
pub struct ValueInput<'a> {
    source: Source<'a>,
    reading: InputArgs,
    limit: SizeLimit,
    /// The name of the key that gets the value, for `kv put`, unless it was given after `--`.
    key: Option<&'a str>,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    Argument(&'a str),
    File(&'a Path),
    /// Standard input, because the argument is `-`.
    Stdin,
    /// Standard input, because the command line gives no value. Standard input must then be no terminal.
    Pipe,
    /// There is no argument, and the value is empty by default.
    Empty,
}

impl<'a> ValueInput<'a> {
    fn new(argument: Option<&'a str>, fallback: Source<'a>, reading: InputArgs, limit: SizeLimit) -> Self {
        let source = match argument {
            Some("-") if !reading.is_literal => Source::Stdin,
            Some(text) => Source::Argument(text),
            None => fallback,
        };
        Self { source, reading, limit, key: None }
    }
}

impl<'a> From<&'a PubArgs> for ValueInput<'a> {
    fn from(args: &'a PubArgs) -> Self {
        let is_later = args.once.delay.is_some() || args.once.at.is_some();
        let limit = if is_later { SizeLimit::SCHEDULED } else { SizeLimit::MESSAGE };
        Self::new(args.body.as_deref(), Source::Pipe, args.reading, limit)
    }
}

impl<'a> From<&'a RequestArgs> for ValueInput<'a> {
    fn from(args: &'a RequestArgs) -> Self {
        Self::new(args.body.as_deref(), Source::Pipe, args.reading, SizeLimit::MESSAGE)
    }
}

impl<'a> From<&'a KvPutArgs> for ValueInput<'a> {
    fn from(args: &'a KvPutArgs) -> Self {
        let fallback = args.file.as_deref().map_or(Source::Pipe, Source::File);
        Self {
            key: Some(&*args.key).filter(|_| !args.is_key_literal),
            ..Self::new(args.value.as_deref(), fallback, args.reading, SizeLimit::VALUE)
        }
    }
}

impl<'a> From<&'a SchedulePutArgs> for ValueInput<'a> {
    fn from(args: &'a SchedulePutArgs) -> Self {
        Self::new(args.body.as_deref(), Source::Empty, args.reading, SizeLimit::SCHEDULED)
    }
}

/// Takes the text from `argument`, or from standard input if it is `-`, for a command that has no `--trim`.
impl<'a> From<&'a str> for ValueInput<'a> {
    fn from(argument: &'a str) -> Self {
        Self::new(Some(argument), Source::Pipe, InputArgs { no_trim: true, ..InputArgs::default() }, SizeLimit::MESSAGE)
    }
}

/// Reads a value, and warns of probable mistakes. Fails if the value is missing or exceeds its limit, if its key
/// may hold a secret, and under `--strict` instead of a warning.
pub async fn read<'a>(given: impl Into<ValueInput<'a>>, out: Output) -> Result<Vec<u8>> {
    let given: ValueInput<'a> = given.into();
    let noun = given.limit.noun;
    given.key.map_or(Ok(()), refuse_assignment)?;

    let value = match given.source {
        Source::Argument(text) => given.read_from(text.as_bytes()).await?,
        Source::File(path) => {
            let read =
                async { given.read_from(tokio::fs::File::open(path).await.map_err(read_error_to_failure)?).await };
            read.await.map_err(|failure| failure.during(format!("read {}", path.display())))?
        }
        Source::Pipe if !is_stdin_redirected() => Vec::new(),
        Source::Stdin | Source::Pipe => given.read_from(tokio::io::stdin()).await?,
        Source::Empty if is_stdin_own() => {
            return Err(Failure::usage(format!("found no {noun}, but standard input is redirected"))
                .remedy(format!("give `-` as the {noun} to read it from there, or '' for an empty one")));
        }
        Source::Empty => Vec::new(),
    };

    // A command that has failed earlier in a pipe must not replace a value with nothing.
    if value.is_empty() && !matches!(given.source, Source::Argument(_) | Source::Empty) {
        let cause = match given.source {
            Source::File(path) => format!(": {} is empty", path.display()),
            Source::Pipe if !is_stdin_redirected() => String::new(),
            _ => ": standard input is empty".into(),
        };
        let remedy = format!("give the {noun} as the last argument or on standard input; for an empty one, write ''");
        return Err(Failure::usage(format!("found no {noun}{cause}")).remedy(remedy));
    }
    let warnings = [given.source_warning(), given.content_warning(&value)];
    out.warn_or_refuse(warnings.into_iter().flatten())?;
    Ok(value)
}

impl ValueInput<'_> {
    async fn read_from(&self, source: impl AsyncRead + Unpin) -> Result<Vec<u8>> {
        let bytes_max = self.limit.bytes + if self.reading.trim { TRIM_ALLOWANCE_BYTES } else { 1 };
        let mut value = Vec::new();
        let is_whole =
            source.take(bytes_max as u64).read_to_end(&mut value).await.map_err(read_error_to_failure)? < bytes_max;
        if self.reading.trim && is_whole {
            value = without_line_endings(value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&value)).to_vec();
        }
        self.limit.check(&value)?;
        Ok(value)
    }

    fn source_warning(&self) -> Option<Warning> {
        match self.source {
            Source::Argument(_) if has_unread_input() => {
                Some(WarningCode::StdinIgnored.with(format!(
                    "standard input is ignored, because the {} is given as an argument",
                    self.limit.noun
                )))
            }
            Source::File(path) => ignored_stdin_warning(path),
            _ => None,
        }
    }

    fn content_warning(&self, value: &[u8]) -> Option<Warning> {
        let noun = self.limit.noun;
        let found = match value {
            _ if self.reading.no_trim => return None,
            [0xff, 0xfe, _, 0, ..] => {
                let message =
                    format!("the {noun} is UTF-16, and is not converted; --no-trim keeps it without a warning");
                return Some(WarningCode::Utf16Value.with(message));
            }
            _ if has_stray_newline(value) => "ends with a newline",
            _ if value.starts_with(BYTE_ORDER_MARK) => "begins with a byte-order mark",
            _ => return None,
        };
        let message = format!("the {noun} {found}; --trim removes it, and --no-trim keeps it without a warning");
        Some(WarningCode::UntrimmedValue.with(message))
    }
}

/// Fails if `key` looks like `NAME=VALUE`, because the nodes can read the names of keys.
fn refuse_assignment(key: &str) -> Result<()> {
    let Some(name) = assigned_name(key) else { return Ok(()) };
    Err(Failure::usage(format!("the key that begins with {name:?} looks like NAME=VALUE, and keys are never encrypted"))
        .remedy("give the key and the value as two arguments, or use `unibusctl kv import`; if the key is meant, put -- before it"))
}

fn read_error_to_failure(error: io::Error) -> Failure {
    Failure::local(error.to_string())
}

/// Returns a warning if standard input has data, although the command reads the file `path` instead.
pub fn ignored_stdin_warning(path: &Path) -> Option<Warning> {
    // A file such as /dev/stdin or /proc/self/fd/0 is standard input.
    let may_be_stdin = path.starts_with("/dev") || path.starts_with("/proc");
    (!may_be_stdin && has_unread_input()).then(|| {
        WarningCode::StdinIgnored
            .with(format!("standard input is ignored, because the file {} is given", path.display()))
    })
}

/// Returns whether standard input has unread data for this command.
fn has_unread_input() -> bool {
    is_stdin_own() && rustix::io::ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0)
}

/// Returns whether standard input is redirected for this command. Input that the command seems to share with an
/// enclosing shell loop, such as `while read`, does not count.
fn is_stdin_own() -> bool {
    let Ok(mut stdin) = stdin_file() else { return false };
    is_stdin_redirected() && stdin.stream_position().map_or_else(|_| os::has_own_stdin(), |position| position == 0)
}

/// Returns whether standard input is a pipe, a socket, a file or a device, and neither a terminal nor /dev/null.
pub fn is_stdin_redirected() -> bool {
    let Ok(stdin) = stdin_file().and_then(|file| file.metadata()) else { return false };
    if stdin.file_type().is_char_device() {
        return !io::stdin().is_terminal()
            && std::fs::metadata("/dev/null").is_ok_and(|null| null.rdev() != stdin.rdev());
    }
    !stdin.is_dir()
}

/// Returns a duplicate of standard input as a `File`, which shares its read position.
pub fn stdin_file() -> io::Result<File> {
    io::stdin().as_fd().try_clone_to_owned().map(File::from)
}
