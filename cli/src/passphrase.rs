//! Passphrases of sealed identities: read from a file, a terminal or standard input, never from an argument or a
//! variable.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal};
use std::path::{Path, PathBuf};

use unibus_proto::files::FileError;
use unibus_proto::input::text;
use zeroize::Zeroizing;

use crate::exit::{Failure, Result};
use crate::output::Output;

/// The variable that names a file whose first line is the passphrase.
pub const VARIABLE: &str = "UNIBUS_PASSPHRASE_FILE";
/// The systemd credential with the passphrase (`LoadCredential=`).
const CREDENTIAL: &str = "unibus-passphrase";
/// Least number of characters; shorter ones can be guessed.
const CHARACTERS_MIN: usize = 8;

/// The passphrase of an identity in use: from a file, or else asked on the terminal. `None` if there is neither.
pub fn known(identity: &Path) -> Option<Zeroizing<String>> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let credential = variable("CREDENTIALS_DIRECTORY").map(|dir| dir.join(CREDENTIAL)).filter(|path| path.exists());
    if let Some(path) = variable(VARIABLE).or(credential) {
        let line = File::open(&path).and_then(|file| text::first_line(BufReader::new(file)));
        let why = match line {
            Ok(Some(line)) => return Some(line),
            Ok(None) => "its first line is empty".into(),
            Err(error) => error.to_string(),
        };
        let is_json = std::env::args_os().any(|argument| argument == "--json");
        Output::new(is_json).hint(format!("passphrase file {}: {why}", path.display()));
        return None;
    }
    let prompt = format!("passphrase of {}: ", identity.display());
    rpassword::prompt_password(prompt).ok().map(Zeroizing::new)
}

/// A new passphrase: asked twice on a terminal, or else the first line of standard input.
pub fn new(identity: &Path) -> Result<Zeroizing<String>> {
    let step = format!("seal {}", identity.display());
    let passphrase = if io::stdin().is_terminal() {
        let ask = |prompt: &str| rpassword::prompt_password(prompt).map(Zeroizing::new);
        let (first, second) = (ask("new passphrase: ")?, ask("again: ")?);
        if first != second {
            return Err(Failure::local(format!("{step}: the passphrases do not match; nothing was changed")));
        }
        first
    } else {
        text::first_line(io::stdin().lock())?
            .ok_or_else(|| Failure::usage(format!("{step}: no passphrase on standard input")))?
    };
    if passphrase.chars().count() < CHARACTERS_MIN {
        let message = format!("{step}: the passphrase is too short, expected at least {CHARACTERS_MIN} characters");
        return Err(Failure::usage(message));
    }
    Ok(passphrase)
}

/// A secret: asked on a terminal without showing it, or else the lines of standard input until `is_one` accepts them.
pub fn secret(prompt: &str, is_one: impl Fn(&str) -> bool) -> Result<Zeroizing<String>> {
    if io::stdin().is_terminal() {
        return Ok(Zeroizing::new(rpassword::prompt_password(prompt)?));
    }
    Ok(text::read_lines(io::stdin().lock(), is_one)?)
}

/// The remedy for a file that cannot be opened.
pub fn remedy(error: &FileError) -> String {
    match error {
        FileError::Mode { path, .. } => format!("chmod 600 {}", path.display()),
        FileError::Sealed { .. } => {
            format!("run the command in a terminal, or set {VARIABLE} to a private file that contains the passphrase")
        }
        FileError::Passphrase { .. } => "try again; a lost passphrase cannot be recovered".into(),
        _ => "to create an identity, run: unibusctl identity new HANDLE".into(),
    }
}
