//! The profiles of a user, and the choice among them.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use unibus_host::files::{holds_secret, profile_path, read_credential_text};

/// The profile that `unibus-node dev` creates.
const DEFAULT_PROFILE: &str = "dev";
const NAME_BYTES_MAX: usize = 64;

/// The reason why a profile was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub enum ProfileChoice {
    /// The profile was named by `--profile` or `UNIBUS_PROFILE`.
    Asked,
    /// The profile was selected with `unibusctl profile use`.
    Current,
    /// The profile has the default name `dev`.
    Default,
    /// There is no other profile.
    Only,
}

impl ProfileChoice {
    /// Describes the reason for display.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Asked => "--profile or UNIBUS_PROFILE",
            Self::Current => "profile use",
            Self::Default => "default",
            Self::Only => "default, as it is the only one",
        }
    }
}

/// The profiles in a configuration directory. Errors name the file that cannot be read.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Profiles {
    dir: PathBuf,
}

impl Profiles {
    /// The profiles in a directory such as [`config_dir`](unibus_host::files::config_dir).
    pub fn in_dir(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns whether a text can be the name of a profile, which becomes a file name.
    pub fn is_name(text: &str) -> bool {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || matches!(character, '_' | '-' | '.');
        (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.starts_with('.') && text.chars().all(is_allowed)
    }

    /// Like [`is_name`](Self::is_name), with a reason that does not quote the text, which may be a misplaced secret.
    pub fn check_name(text: &str) -> Result<(), String> {
        if Self::is_name(text) {
            return Ok(());
        }
        if holds_secret(text) {
            return Err(
                "found credentials, expected the name of a profile; a bundle belongs in UNIBUS_CREDENTIALS, or in an \
                 SDK's option `credentials`"
                    .into(),
            );
        }
        Err(format!("expected 1 to {NAME_BYTES_MAX} characters from A-Z a-z 0-9 . _ -, not starting with a dot"))
    }

    /// The names of all profiles, sorted.
    pub fn names(&self) -> io::Result<Vec<String>> {
        let dir = self.dir.join("profiles");
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(add_path_to_error(&dir, &error)),
        };
        let mut names: Vec<_> = entries
            .filter_map(|entry| Some(entry.ok()?.file_name().to_str()?.strip_suffix(".json")?.to_owned()))
            .filter(|name| Self::is_name(name))
            .collect();
        names.sort();
        Ok(names)
    }

    /// The file in which `unibusctl profile use` records its choice.
    pub fn current_path(&self) -> PathBuf {
        self.dir.join("current")
    }

    /// The name that `unibusctl profile use` recorded.
    pub fn current(&self) -> io::Result<Option<String>> {
        let path = self.current_path();
        match read_credential_text(&path) {
            Ok(text) => Ok(Some(text.trim().to_owned()).filter(|name| !name.is_empty())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(add_path_to_error(&path, &error)),
        }
    }

    /// Chooses the profile to use, and returns its name and the reason. In order of preference, that is `asked`, the
    /// current profile, `dev`, or the only profile.
    pub fn choose(&self, asked: Option<&str>) -> io::Result<Option<(String, ProfileChoice)>> {
        if let Some(name) = asked {
            return Ok(Some((name.into(), ProfileChoice::Asked)));
        }
        if let Some(name) = self.current()? {
            return Ok(Some((name, ProfileChoice::Current)));
        }
        if profile_path(&self.dir, DEFAULT_PROFILE).exists() {
            return Ok(Some((DEFAULT_PROFILE.into(), ProfileChoice::Default)));
        }
        let only = <[String; 1]>::try_from(self.names()?).ok();
        Ok(only.map(|[name]| (name, ProfileChoice::Only)))
    }
}

fn add_path_to_error(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
