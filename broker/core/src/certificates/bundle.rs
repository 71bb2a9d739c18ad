//! A node bundle: the files of a plan that its nodes need, as one line of text.
//!
//! The line is `unibus.nodes.v1.` and then unpadded URL-safe base64 of a JSON object from paths to contents, which is
//! followed by the first bytes of its SHA-256.
//!
//! A bundle is read like a folder: `nodes.bundle/n1/peer.key` names a file in it. Configuration and certificates are
//! therefore loaded, checked and watched by the same code in both cases, and no secret is unpacked to a disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use unibus_host::files::holds_secret;
use unibus_host::input::{bounded, text};
use unibus_proto::id::ClusterId;
use unibus_proto::signed::sha256;
use zeroize::{Zeroize, Zeroizing};

/// Relative path of the file that lists all nodes, both in the folder that `unibus-node plan` writes and in a node
/// bundle.
pub const LEDGER: &str = "ca/nodes.toml";
/// Maximum size of a configuration file, a bundle, a key, a token or a file of certificates. The bundle of the largest
/// plan is less than a tenth of it.
const FILE_BYTES_MAX: usize = 4 << 20;
/// The prefix that bundles of all format versions share.
const ANY_VERSION_PREFIX: &str = "unibus.nodes.";
const V1_PREFIX: &str = "unibus.nodes.v1.";
/// Length of the checksum. It detects accidents, such as a line that was cut off, and is no signature.
const CHECKSUM_BYTES: usize = 4;
/// The error message for text that begins like a bundle but cannot be decoded.
const DAMAGED_MESSAGE: &str = "the bundle is cut off or altered: its checksum does not match; copy it again, or write \
    it again from the newest plan with `unibus-node plan --out plan/ --bundle FILE`";

/// A decoded node bundle: the contents of the nodes' configuration and key files, by their relative paths.
#[derive(Default)]
pub struct Bundle(BTreeMap<PathBuf, String>);

impl Drop for Bundle {
    fn drop(&mut self) {
        self.0.values_mut().for_each(Zeroize::zeroize);
    }
}

impl Bundle {
    /// Reads and decodes a bundle file, ignoring quotes and line breaks in it. Errors never include the secret text.
    pub fn load(path: &Path) -> io::Result<Self> {
        Self::parse(&read_text(path)?).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// Decodes the text of a bundle file, as [`load`](Self::load) does.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut line = Zeroizing::new(text.to_owned());
        line.retain(|character| !character.is_whitespace() && !matches!(character, '"' | '\''));
        let Some(encoded) = line.strip_prefix(V1_PREFIX) else {
            let found = match line.as_str() {
                "" => "nothing",
                _ if line.starts_with(ANY_VERSION_PREFIX) => "a node bundle of another version",
                _ if line.contains(V1_PREFIX) => "other text before the bundle",
                _ if line.contains("ENC[") => "a file that is still encrypted",
                _ if holds_secret(text) => "the credentials of a user",
                _ => "other text",
            };
            return Err(format!(
                "found {found}, expected a line that begins with {V1_PREFIX:?}, from `unibus-node plan --bundle FILE`"
            ));
        };
        Self::decode(encoded).ok_or_else(|| DAMAGED_MESSAGE.into())
    }

    fn decode(encoded: &str) -> Option<Self> {
        let bytes = Zeroizing::new(URL_SAFE_NO_PAD.decode(encoded).ok()?);
        let (json, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !sha256(json).starts_with(checksum) {
            return None;
        }
        serde_json::from_slice(json).ok().map(Self)
    }

    /// Adds a file to the bundle, under the relative path `path`.
    pub fn insert(&mut self, path: PathBuf, content: &str) {
        self.0.insert(path, content.into());
    }

    /// Returns the content of the file with the relative path `path`; `None` if the bundle has no such file.
    #[doc(hidden)]
    pub fn get(&self, path: &Path) -> Option<&str> {
        self.0.get(path).map(String::as_str)
    }

    /// Returns the names of the nodes whose configuration and keys the bundle contains.
    pub fn names(&self) -> Vec<&str> {
        self.0.keys().filter_map(|path| path.to_str()?.strip_suffix("/node.toml")).collect()
    }

    /// Encodes the bundle as the single line of text that a bundle file contains.
    pub fn to_line(&self) -> Zeroizing<String> {
        let json = Zeroizing::new(serde_json::to_vec(&self.0).expect("paths from TOML are UTF-8"));
        let bytes = Zeroizing::new([&json[..], &sha256(&json)[..CHECKSUM_BYTES]].concat());
        let encoded = Zeroizing::new(URL_SAFE_NO_PAD.encode(&*bytes));
        Zeroizing::new([V1_PREFIX, &encoded, "\n"].concat())
    }
}

/// Returns true if the file at `path` begins like a bundle, but is cut off or altered.
pub fn is_damaged(path: &Path) -> bool {
    let Ok(text) = read_text(path) else { return false };
    Bundle::parse(&text).is_err_and(|why| why == DAMAGED_MESSAGE)
}

fn read_text(path: &Path) -> io::Result<Zeroizing<String>> {
    Ok(text::decode(&read_real_file(path)?)?)
}

/// Reads a file that is not within a bundle. Fails beyond the size limit, also if the file is a device or a pipe.
pub(super) fn read_real_file(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let read = bounded::read_file(path, FILE_BYTES_MAX).map(Zeroizing::new);
    read.map_err(|error| if error.kind() == io::ErrorKind::FileTooLarge { too_large() } else { error })
}

/// Fails if the file at `path`, or the bundle that contains it, exceeds the size limit. Any other fault is left to the
/// code that reads the file.
pub fn check_file_size(path: &Path) -> io::Result<()> {
    match fs::metadata(on_disk(path)) {
        Ok(found) if found.len() > FILE_BYTES_MAX as u64 => Err(too_large()),
        _ => Ok(()),
    }
}

fn too_large() -> io::Error {
    let exceeded = bounded::describe_exceeded_limit("file", FILE_BYTES_MAX);
    io::Error::new(io::ErrorKind::FileTooLarge, format!("{exceeded}; check that the path names the right file"))
}

/// Returns the bundle file that contains `path`, such as `nodes.bundle` for `nodes.bundle/n1/peer.key`; `None` for an
/// ordinary path.
pub fn containing(path: &Path) -> Option<&Path> {
    path.ancestors().skip(1).find(|above| above.is_file())
}

/// Returns the real file whose owner and mode protect `path`: the bundle that contains `path`, or else `path` itself.
pub fn on_disk(path: &Path) -> &Path {
    containing(path).unwrap_or(path)
}

/// Reads a file from a folder or from a bundle. Fails beyond the size limit.
pub fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let Some(file) = containing(path) else { return read_real_file(path) };
    let bundle = Bundle::load(file)?;
    match path.strip_prefix(file).ok().and_then(|inner| bundle.0.get(inner)) {
        Some(content) => Ok(Zeroizing::new(content.as_bytes().to_vec())),
        None => Err(io::Error::new(io::ErrorKind::NotFound, "the bundle has no such file")),
    }
}

/// The cluster to which the bundle at `path` belongs; `None` if the bundle is damaged.
pub fn cluster_id(path: &Path) -> Option<ClusterId> {
    let ledger: toml::Table = toml::from_slice(&read(&path.join(LEDGER)).ok()?).ok()?;
    ledger.get("cluster")?.as_str()?.parse().ok()
}
