//! The fingerprint of the root of trust, which clients store next to their identity or in a credential bundle.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::{FileError, Identity, PUBLIC_MODE, read_text_file, rewrite, sibling_path};
use unibus_proto::signed::sha256;

/// The fingerprint (SHA-256) of the root's user key, to which all certificates lead. It is not secret, but whoever
/// can change it decides which keys a client trusts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Root(pub [u8; 32]);

impl Root {
    /// Returns the fingerprint of this identity's user key as a root.
    pub fn of(identity: &Identity) -> Self {
        Self(sha256(identity.user_key.as_bytes()))
    }

    /// Reads the `.root` file next to an identity file. Returns `None` only if that file is missing. Any other problem
    /// is an error, so that a program never runs without its root by accident.
    pub fn load_beside(identity: &Path) -> Result<Option<Self>, FileError> {
        let path = root_path(identity);
        let text = match read_text_file(&path, false) {
            Err(FileError::Io { error, .. }) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        text.parse().map(Some).map_err(|why| {
            let problem = format!("{why}; delete the file, and run: unibusctl trust root FINGERPRINT");
            FileError::Malformed { path, problem }
        })
    }

    /// Writes the `.root` file next to an identity file, and replaces an existing one atomically.
    pub fn save_beside(&self, identity: &Path) -> Result<(), FileError> {
        let path = root_path(identity);
        rewrite(&path, format!("{self}\n").as_bytes(), PUBLIC_MODE).map_err(|error| FileError::Io { path, error })
    }
}

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for Root {
    type Err = String;

    /// Parses 64 hexadecimal digits, which white space or colons may separate. The error never quotes the text.
    fn from_str(text: &str) -> Result<Self, String> {
        let digits: String = text.chars().filter(|c| !c.is_whitespace() && *c != ':').collect();
        let mut fingerprint = [0; 32];
        let found = match hex::decode_to_slice(&digits, &mut fingerprint) {
            Ok(()) => return Ok(Self(fingerprint)),
            Err(_) if digits.chars().all(|c| c.is_ascii_hexdigit()) => format!("{} digits", digits.len()),
            Err(_) => "other text".into(),
        };
        Err(format!("found {found}, expected the root's fingerprint of 64 hexadecimal digits"))
    }
}

/// Returns the path of an identity's root file: `NAME.root` next to `NAME.identity`.
pub fn root_path(identity: &Path) -> PathBuf {
    sibling_path(identity, "root")
}
