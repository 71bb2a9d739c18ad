//! Reads the passphrases of encrypted identity files from a file, the terminal or standard input. A passphrase is never
//! taken from an argument or an environment variable.

use std::cell::Cell;
use std::io::{self, BufRead, IsTerminal};
use std::path::Path;

use unibus_client::Environment;
use unibus_host::files::FileError;
use unibus_host::input::text;
use zeroize::Zeroizing;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;

/// The environment variable that names a file whose first line is the passphrase.
pub const FILE_VARIABLE: &str = "UNIBUS_PASSPHRASE_FILE";
/// Minimum length of a new passphrase, in characters. Shorter ones can be guessed.
const PASSPHRASE_CHARS_MIN: usize = 8;
/// The length in bytes at which [`text::first_line`] truncates a line. A passphrase must be shorter.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Returns the passphrase of an existing identity from the passphrase file, or else prompts for it on the terminal.
/// `None` if neither is available.
pub fn read_existing(identity: &Path) -> Option<Zeroizing<String>> {
    Environment::of_process().prompt(ask).passphrase(identity).unwrap_or_else(|error| {
        Output::of_process().warn(WarningCode::StepFailed.with(error.message()));
        None
    })
}

/// Asks for the passphrase of an identity on the terminal; `None` if there is no terminal.
pub fn ask(identity: &Path) -> Option<Zeroizing<String>> {
    rpassword::prompt_password(format!("passphrase of {}: ", identity.display())).ok().map(Zeroizing::new)
}

/// Reads and checks a new passphrase. A terminal prompts twice; otherwise the first line of standard input is used.
pub fn read_new(identity: &Path, out: Output) -> Result<Zeroizing<String>> {
    let step = format!("encrypt {}", identity.display());
    let passphrase = if io::stdin().is_terminal() {
        let ask = |prompt: &str| rpassword::prompt_password(prompt).map(Zeroizing::new);
        let (first, second) = (ask("new passphrase: ")?, ask("again: ")?);
        if first != second {
            return Err(Failure::local(format!("{step}: the passphrases do not match; nothing was changed")));
        }
        first
    } else {
        let mut input = io::BufReader::new(io::stdin());
        let line = text::first_line(&mut input)?
            .ok_or_else(|| Failure::usage(format!("{step}: no passphrase on standard input")))?;
        // The writer may keep the pipe open, so only input that has arrived counts.
        if line.len() < LINE_BYTES_MAX && !input.buffer().trim_ascii().is_empty() {
            let message = "the passphrase is only the first line of standard input; the other lines are ignored";
            out.warn_or_refuse([WarningCode::StdinIgnored.with(message)]).map_err(|failure| failure.during(&step))?;
        }
        line
    };
    if passphrase.len() >= LINE_BYTES_MAX {
        let message = format!("{step}: the passphrase is too long, expected fewer than {LINE_BYTES_MAX} bytes");
        return Err(Failure::usage(message).remedy("choose a shorter one; nothing was changed"));
    }
    if passphrase.chars().count() < PASSPHRASE_CHARS_MIN {
        let message =
            format!("{step}: the passphrase is too short, expected at least {PASSPHRASE_CHARS_MIN} characters");
        return Err(Failure::usage(message));
    }
    Ok(passphrase)
}

/// Reads a secret. A terminal prompts for it without echo; otherwise lines are read from standard input until
/// `is_secret` recognises a secret in the text so far.
pub fn prompt_secret(prompt: &str, is_secret: impl Fn(&str) -> bool) -> Result<Zeroizing<String>> {
    if io::stdin().is_terminal() {
        return Ok(Zeroizing::new(rpassword::prompt_password(prompt)?));
    }
    read_secret(io::stdin().lock(), is_secret).map_err(|error| Failure::local(format!("read standard input: {error}")))
}

/// Reads lines until `is_secret` recognises a secret in the text so far, or the stream ends. Fails beyond 1,000 lines
/// or 256 KiB, because the stream may be endless.
pub fn read_secret(from: impl BufRead, is_secret: impl Fn(&str) -> bool) -> io::Result<Zeroizing<String>> {
    // Enough for a mail around the secret. All the text is parsed again after each line, so lines are limited too.
    const LINES_MAX: u64 = 1_000;
    const BYTES_MAX: usize = 256 << 10;

    let lines = Cell::new(0);
    let is_too_long = |text: &str| lines.get() > LINES_MAX || text.len() > BYTES_MAX;
    let text = text::read_lines(from, |text| {
        lines.set(lines.get() + 1);
        is_too_long(text) || is_secret(text)
    })?;
    if is_too_long(&text) && !is_secret(&text) {
        let limit = format!("{} or {} KiB", count(LINES_MAX, "line"), BYTES_MAX >> 10);
        let message = format!("the input exceeds the limit of {limit}; give only the lines with the secret");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(text)
}

/// Returns the remedy for an identity file that cannot be opened.
pub fn remedy(error: &FileError) -> String {
    match error {
        FileError::Mode { path, .. } => format!("chmod 600 {}", path.display()),
        FileError::Sealed { .. } => {
            format!(
                "run the command in a terminal, or set {FILE_VARIABLE} to a private file that contains the passphrase"
            )
        }
        FileError::Passphrase { .. } => "try again; a lost passphrase cannot be recovered".into(),
        _ => "to create an identity, run: unibusctl identity new HANDLE".into(),
    }
}
