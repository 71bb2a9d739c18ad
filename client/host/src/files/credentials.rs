//! A credential bundle: everything that a program needs to sign in, as one line of text.
//!
//! The line is `unibus.credentials.v1.` and then unpadded URL-safe base64 of a JSON object, which is followed by the
//! first bytes of its SHA-256. No character of the line is special to a shell, an environment file or YAML.

use std::fmt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::{FileError, Identity, KnownHead, Root, identity, write_new_file};
use unibus_proto::ended::EndedKeys;
use unibus_proto::signed::sha256;

/// The prefix that credential bundles of all format versions share.
const ANY_VERSION_PREFIX: &str = "unibus.credentials.";
const PREFIX: &str = "unibus.credentials.v1.";
/// Length of a bundle's checksum, in bytes. The checksum detects accidents such as a truncated line, but not tampering.
const CHECKSUM_BYTES: usize = 4;

/// An identity with the certificate authority and the nodes of its cluster. It is as secret as the identity.
#[derive(Clone)]
#[non_exhaustive]
pub struct CredentialBundle {
    /// The identity to sign in with, its [root](Identity::root), and its head of the access log.
    pub identity: Identity,
    /// PEM certificate of the authority that must have signed the nodes' certificates.
    pub ca: String,
    /// The nodes' gRPC addresses, as `host:port`. One reachable node is enough.
    pub nodes: Vec<String>,
    /// The content of a trust file, if the bundle includes one.
    pub trust: Option<String>,
}

/// The JSON object inside a credential bundle. Unknown fields are ignored, so that later releases can add some.
#[derive(Serialize, Deserialize)]
struct BundleJson {
    /// The text of an identity file.
    identity: String,
    ca: String,
    nodes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trust: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    root: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    access: Option<KnownHead>,
    /// In hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    guest_secret: Option<String>,
    /// Only in bundles of version 0.4.
    #[serde(default, skip_serializing)]
    ended_keys: EndedKeys,
}

impl Drop for BundleJson {
    fn drop(&mut self) {
        self.identity.zeroize();
        self.guest_secret.zeroize();
    }
}

impl fmt::Debug for CredentialBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialBundle")
            .field("identity", &self.identity)
            .field("nodes", &self.nodes)
            .finish_non_exhaustive()
    }
}

impl CredentialBundle {
    /// Creates a bundle without a trust file.
    pub fn new(identity: Identity, ca: String, nodes: Vec<String>) -> Self {
        Self { identity, ca, nodes, trust: None }
    }

    /// Parses a bundle. `source` names the file or variable in errors, which never quote the text.
    ///
    /// The line may be in quotes or wrapped, and other lines may follow it, as in the entry of a password manager.
    pub fn parse(source: &Path, text: &str) -> Result<Self, FileError> {
        let malformed = |problem: &str| FileError::Malformed { path: source.into(), problem: problem.into() };
        let text = text.trim().trim_start_matches(['"', '\'']);
        let Some(encoded) = text.strip_prefix(PREFIX) else {
            let found = match text {
                "" => "nothing",
                _ if text.starts_with(ANY_VERSION_PREFIX) => "a bundle of another version",
                _ if identity::is_identity(text) => "an identity file",
                _ => "other text",
            };
            return Err(malformed(&format!("found {found}, expected a line that begins with {PREFIX:?}")));
        };

        let first_line = encoded.lines().next().unwrap_or_default();
        let json = decode_bundle_json(first_line).or_else(|| decode_bundle_json(encoded));
        let json = json.ok_or_else(|| malformed("the bundle is cut off or altered: its checksum does not match"))?;
        let mut content: BundleJson = serde_json::from_slice(&json)
            .map_err(|_| malformed("the bundle lacks its identity, certificate authority or nodes"))?;
        let root = content.root.as_deref().map(str::parse::<Root>).transpose().map_err(|why| malformed(&why))?;
        let mut identity = Identity::parse(source, &content.identity, || None)?;
        if let Some(digits) = &content.guest_secret {
            let secret = identity.inherited_guest_secret.insert(Zeroizing::default());
            hex::decode_to_slice(digits, &mut **secret)
                .map_err(|_| malformed("guest_secret is not 64 hexadecimal digits"))?;
        }
        Ok(Self {
            identity: identity.with_root(root).with_access_head(content.access).with_ended_keys(&content.ended_keys),
            ca: std::mem::take(&mut content.ca),
            nodes: std::mem::take(&mut content.nodes),
            trust: content.trust.take(),
        })
    }

    /// Reads a bundle from a file. Fails if other users may read it.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        Self::parse(path, &super::read_text_file(path, true)?)
    }

    /// Encodes the bundle as one line without a line ending. The result contains the secret keys.
    pub fn to_text(&self) -> Zeroizing<String> {
        let content = BundleJson {
            identity: self.identity.to_text().to_string(),
            ca: self.ca.clone(),
            nodes: self.nodes.clone(),
            trust: self.trust.clone(),
            root: self.identity.root().map(|root| root.to_string()),
            access: self.identity.access_head(),
            guest_secret: self.identity.inherited_guest_secret.as_deref().map(hex::encode),
            ended_keys: EndedKeys::default(),
        };
        let json = Zeroizing::new(serde_json::to_vec(&content).expect("strings always serialize"));
        let bytes = Zeroizing::new([&json[..], &sha256(&json)[..CHECKSUM_BYTES]].concat());
        let encoded = Zeroizing::new(URL_SAFE_NO_PAD.encode(&*bytes));
        Zeroizing::new([PREFIX, &encoded].concat())
    }

    /// Writes the bundle with mode 0600, fsynced; an existing file is never overwritten.
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        write_new_file(path, &self.to_line())
    }

    /// Replaces the bundle's file atomically.
    pub fn replace(&self, path: &Path) -> Result<(), FileError> {
        super::replace_private_file(path, &self.to_line())
    }

    fn to_line(&self) -> Zeroizing<String> {
        Zeroizing::new([&self.to_text(), "\n"].concat())
    }
}

/// Returns whether `text` contains a credential bundle, a node bundle or an identity. Error messages must not quote
/// such a text.
pub fn holds_secret(text: &str) -> bool {
    const NODE_BUNDLE_PREFIX: &str = "unibus.nodes.v1.";
    text.contains(PREFIX) || text.contains(NODE_BUNDLE_PREFIX) || identity::is_identity(text)
}

/// Decodes the base64 part of a bundle, and returns the JSON. Returns `None` if the base64 or the checksum is invalid.
fn decode_bundle_json(encoded: &str) -> Option<Zeroizing<Vec<u8>>> {
    let mut digits = Zeroizing::new(encoded.to_owned());
    digits.retain(|character| !character.is_whitespace() && !matches!(character, '"' | '\''));
    let mut bytes = Zeroizing::new(URL_SAFE_NO_PAD.decode(digits.as_bytes()).ok()?);
    let json_bytes = bytes.len().checked_sub(CHECKSUM_BYTES)?;
    let checksum = bytes.split_off(json_bytes);
    (sha256(&bytes)[..CHECKSUM_BYTES] == checksum[..]).then_some(bytes)
}
