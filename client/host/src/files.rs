//! The file formats that the SDK, the CLI and `unibus-node` share: identities (secret, mode 0600), public cards for
//! `user add --key`, profiles and credential bundles. Each file states the name of its
//! format.

mod credentials;
mod exposure;
mod head;
mod identity;
mod invitation;
mod predecessor;
mod rewrite;
mod root;
mod sealed;

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use zeroize::Zeroizing;

use crate::input::{bounded, text};
pub use credentials::{CredentialBundle, holds_secret};
pub use exposure::{Exposure, check_secret, is_own_group, on_exposure, warn_if_exposed};
pub use head::{KnownHead, head_path};
pub use identity::Identity;
pub use invitation::InvitationToken;
pub use predecessor::predecessors_key;
pub use rewrite::{PRIVATE_MODE, PUBLIC_MODE, inherit_access, rewrite};
pub use root::{Root, root_path};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;

const CARD_FORMAT: &str = "unibus.public.v1";
const PROFILE_FORMAT: &str = "unibus.profile.v1";
/// Maximum size of a credential bundle, and of each file that holds a part of one: an identity, a card, a profile, a
/// trust file or a certificate authority.
pub const CREDENTIAL_BYTES_MAX: usize = 16 << 20;

/// Formats a path for an error message. If the "path" contains credentials, because a program passed a file's content
/// by mistake, a description replaces it.
fn redacted_path(path: &Path) -> String {
    let path = path.display().to_string();
    if holds_secret(&path) { "found credentials, expected the path of a file".into() } else { path }
}

/// The reason why a file is refused.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read or written.
    #[error("{}: {error}", redacted_path(path))]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// The file holds secret keys, but its permissions let other users read it.
    #[error("{path}: mode {mode:o} lets others read the secret keys in it, expected 600; run: chmod 600 {path}")]
    Mode {
        /// Path of the file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The file already exists, and was not overwritten.
    #[error(
        "{path}: the file exists already and was not overwritten; choose another name, or move the existing file away"
    )]
    Exists {
        /// Path of the existing file.
        path: PathBuf,
    },
    /// The file is encrypted with a passphrase, and none was given.
    #[error("{path}: the file is encrypted, and its passphrase is needed")]
    Sealed {
        /// Path of the encrypted file.
        path: PathBuf,
    },
    /// The passphrase is wrong, or the file was changed.
    #[error("{path}: this passphrase does not decrypt the file")]
    Passphrase {
        /// Path of the encrypted file.
        path: PathBuf,
    },
    /// The file's content does not have the expected format.
    #[error("{path}: {problem}")]
    Malformed {
        /// Path of the file.
        path: PathBuf,
        /// Description of what was found and what was expected. It never quotes a value from the file.
        problem: String,
    },
}

/// The public half of an identity: the user's name and public key, which an admin needs to add the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicCard {
    /// The user's name.
    pub handle: Handle,
    /// The user's Ed25519 key.
    pub user_key: [u8; 32],
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CardFile {
    format: String,
    handle: String,
    user_key: String,
}

impl PublicCard {
    /// SHA-256 of the user key in hexadecimal, for people to compare.
    pub fn fingerprint(&self) -> String {
        hex::encode(sha256(&self.user_key))
    }

    /// Reads a user's name and public key from a card file.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        let file: CardFile = parse_json_file(path, &read_text_file(path, false)?, CARD_FORMAT)?;
        let malformed = |problem: String| FileError::Malformed { path: path.into(), problem };
        let mut user_key = [0; 32];
        hex::decode_to_slice(&file.user_key, &mut user_key)
            .map_err(|_| malformed("user_key is not 64 hexadecimal digits".into()))?;
        Ok(Self { handle: file.handle.parse().map_err(|error| malformed(format!("{error}")))?, user_key })
    }

    /// Writes the card; an existing file is never overwritten.
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        let (handle, user_key) = (self.handle.as_str().into(), hex::encode(self.user_key));
        write_new_file(path, &to_json(&CardFile { format: CARD_FORMAT.into(), handle, user_key }))
    }
}

/// The addresses and files with which a client reaches a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    format: String,
    /// The [`Identity`] file to sign in with.
    pub identity: PathBuf,
    /// Path of the PEM certificate of the authority that must have signed the nodes' certificates.
    pub ca: PathBuf,
    /// The nodes' gRPC addresses, as `host:port`. One reachable node is enough.
    pub nodes: Vec<String>,
}

impl Profile {
    /// Creates a profile from the paths of the identity file and the CA certificate, and the nodes' addresses.
    pub fn new(identity: PathBuf, ca: PathBuf, nodes: Vec<String>) -> Self {
        Self { format: PROFILE_FORMAT.into(), identity, ca, nodes }
    }

    /// Reads a profile, with its connection settings, from a JSON file.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        parse_json_file(path, &read_text_file(path, false)?, PROFILE_FORMAT)
    }

    /// Writes a profile, replacing an older one atomically.
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        let fail = |error| FileError::Io { path: path.into(), error };
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(fail)?;
        }
        rewrite(path, to_json(self).as_bytes(), PUBLIC_MODE).map_err(fail)
    }
}

/// The folder of profiles: `$XDG_CONFIG_HOME/unibus`, or else `~/.config/unibus`.
pub fn config_dir() -> Option<PathBuf> {
    let from = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    from("XDG_CONFIG_HOME").or_else(|| from("HOME").map(|home| home.join(".config"))).map(|dir| dir.join("unibus"))
}

/// The folder for data that programs must not lose: `$XDG_DATA_HOME/unibus`, or else `~/.local/share/unibus`.
pub fn data_dir() -> Option<PathBuf> {
    let from = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    from("XDG_DATA_HOME").or_else(|| from("HOME").map(|home| home.join(".local/share"))).map(|dir| dir.join("unibus"))
}

/// Returns the path of the file that stores the profile `name`.
pub fn profile_path(config_dir: &Path, name: &str) -> PathBuf {
    config_dir.join("profiles").join(format!("{name}.json"))
}

/// The trust file that belongs to an identity file: `NAME.trust` beside `NAME.identity`.
pub fn trust_path(identity: &Path) -> PathBuf {
    sibling_path(identity, "trust")
}

fn sibling_path(identity: &Path, ending: &str) -> PathBuf {
    match identity.extension().is_some_and(|extension| extension == "identity") {
        true => identity.with_extension(ending),
        // Any other ending is a part of the name, so that `bob.laptop` and `bob.phone` do not share a file.
        false => identity.with_added_extension(ending),
    }
}

/// Reads a credential bundle or one of its parts as text, in any encoding that editors commonly save.
///
/// # Errors
/// Fails if the file cannot be read, is not text, or exceeds [`CREDENTIAL_BYTES_MAX`].
pub fn read_credential_text(path: &Path) -> io::Result<Zeroizing<String>> {
    Ok(text::decode(&Zeroizing::new(bounded::read_file(path, CREDENTIAL_BYTES_MAX)?))?)
}

fn read_text_file(path: &Path, secret: bool) -> Result<Zeroizing<String>, FileError> {
    let fail = |error| FileError::Io { path: path.into(), error };
    let bytes = Zeroizing::new(bounded::read_file(path, CREDENTIAL_BYTES_MAX).map_err(fail)?);
    if secret {
        check_secret(path)?;
    }
    text::decode(&bytes).map_err(|error| FileError::Malformed { path: path.into(), problem: error.to_string() })
}

fn parse_json_file<T: DeserializeOwned>(path: &Path, text: &str, format: &str) -> Result<T, FileError> {
    #[derive(Deserialize)]
    struct Format {
        format: Option<String>,
    }
    // The parser's own message may quote the faulty value, which may be a key, so only its place is reported.
    let malformed = |problem| FileError::Malformed { path: path.into(), problem };
    let place = |error: serde_json::Error| {
        malformed(format!("line {}, column {}: not a file of format {format:?}", error.line(), error.column()))
    };
    if text.trim().is_empty() {
        return Err(malformed(format!("it is empty, expected a file of format {format:?}")));
    }
    let found = serde_json::from_str::<Format>(text).map_err(place)?.format;
    if found.as_deref() != Some(format) {
        return Err(malformed(format!("format is {}, expected {format:?}", found.map_or("missing", |_| "another"))));
    }
    serde_json::from_str(text).map_err(place)
}

fn to_json(value: &impl Serialize) -> String {
    let mut text = serde_json::to_string_pretty(value).expect("strings and numbers always serialize");
    text.push('\n');
    text
}

/// Replaces a private file atomically.
fn replace_private_file(path: &Path, text: &str) -> Result<(), FileError> {
    rewrite(path, text.as_bytes(), PRIVATE_MODE).map_err(|error| FileError::Io { path: path.into(), error })
}

/// Returns the handle of the user to whom an identity file belongs. An encrypted file needs no passphrase for this.
pub fn whose(path: &Path) -> Result<Handle, FileError> {
    match Identity::load(path) {
        Ok(identity) => Ok(identity.handle),
        Err(FileError::Sealed { .. }) => sealed::read_handle(path, &read_text_file(path, true)?),
        Err(error) => Err(error),
    }
}

fn write_new_file(path: &Path, text: &str) -> Result<(), FileError> {
    use std::os::unix::fs::OpenOptionsExt;
    let fail = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => FileError::Exists { path: path.into() },
        _ => FileError::Io { path: path.into(), error },
    };
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(fail)?;
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(fail)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(fail)
}

#[cfg(test)]
mod tests;
