//! The shared secrets of webhooks, and the HMAC signatures made with them.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;
use unibus_host::files::Exposure;
use unibus_host::input::text;
use zeroize::Zeroizing;

use super::contents::FileCache;
use crate::base::exit::{Failure, Result};

/// Prefix of a Standard Webhooks secret, followed by its bytes in base64.
const STANDARD_SECRET_PREFIX: &str = "whsec_";

/// A secret, which is zeroed when dropped. Use `==` only to detect a changed file. Compare untrusted input with
/// [`matches_text`](Self::matches_text), which takes constant time.
#[derive(Clone, Default, PartialEq)]
pub struct Secret(Arc<Zeroizing<Vec<u8>>>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(Arc::new(Zeroizing::new(text.as_bytes().to_vec())))
    }
}

impl Secret {
    /// Reads the first line of a secret file.
    pub fn load(path: &Path, contents: &mut FileCache) -> Result<Self> {
        let failed = |problem: String| Failure::local(format!("secret_file {}: {problem}", path.display()));
        if let Some(exposure) = Exposure::of(path).filter(Exposure::is_refused) {
            let mode = exposure.mode();
            return Err(failed(format!("mode {mode:o} lets others read it, expected 600"))
                .remedy(format!("chmod 600 {}", path.display())));
        }
        let line = contents.read(path).and_then(text::first_line);
        let line = line.map_err(|error| failed(error.to_string()))?.unwrap_or_default();
        let line = line.trim();
        if line.len() < 8 {
            return Err(failed("found fewer than 8 characters".into()).remedy(new_secret_remedy(path)));
        }
        Ok(line.into())
    }

    /// Like [`load`](Self::load), but fails if a `whsec_` secret is not base64. The other end of the webhook would
    /// derive another key from it, or none.
    pub fn load_for_standard_webhooks(path: &Path, contents: &mut FileCache) -> Result<Self> {
        let secret = Self::load(path, contents)?;
        if secret.0.starts_with(STANDARD_SECRET_PREFIX.as_bytes()) && secret.decode_standard_key().is_none() {
            let message = format!(
                "secret_file {}: found other text after {STANDARD_SECRET_PREFIX}, expected base64 with its padding",
                path.display()
            );
            return Err(
                Failure::local(message).remedy(format!("copy the whole secret again, or {}", new_secret_remedy(path)))
            );
        }
        Ok(secret)
    }

    /// Returns the raw bytes of the secret.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Returns the HMAC-SHA-256 of `bytes` under this secret.
    pub fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), bytes).as_ref().to_vec()
    }

    /// Begins an HMAC-SHA-256 under this secret, for bytes that come in parts.
    pub fn begin_signature(&self) -> hmac::Context {
        hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.0))
    }

    /// Returns whether `signature` is the HMAC of `bytes` under this secret. The comparison takes constant time.
    pub fn has_signed(&self, bytes: &[u8], signature: &[u8]) -> bool {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), bytes, signature).is_ok()
    }

    /// Returns whether any of `signatures` is the HMAC of `bytes` under this secret. It hashes `bytes` only once, and
    /// each comparison takes constant time.
    pub fn has_signed_any(&self, bytes: &[u8], mut signatures: impl Iterator<Item = Vec<u8>>) -> bool {
        // ring compares in constant time only as a part of verifying, so the signatures are compared by their HMACs.
        let expected = self.sign(&self.sign(bytes));
        signatures.any(|signature| self.has_signed(&signature, &expected))
    }

    /// Returns whether `text` equals the secret. The comparison takes constant time.
    pub fn matches_text(&self, text: &str) -> bool {
        const COMPARED: &[u8] = b"unibus/compare";
        self.has_signed(COMPARED, &Self::from(text).sign(COMPARED))
    }

    /// Returns the signing key for Standard Webhooks: the decoded bytes of a `whsec_` secret, or else the secret
    /// itself.
    pub fn standard_webhooks_key(&self) -> Self {
        self.decode_standard_key().unwrap_or_else(|| self.clone())
    }

    fn decode_standard_key(&self) -> Option<Self> {
        let encoded = self.0.strip_prefix(STANDARD_SECRET_PREFIX.as_bytes())?;
        Some(Self(Arc::new(Zeroizing::new(BASE64.decode(encoded).ok()?))))
    }
}

fn new_secret_remedy(path: &Path) -> String {
    format!(
        "generate a new secret with `(umask 077; echo whsec_$(openssl rand -base64 32) > {})`, then configure the same \
         secret in the service at the other end of the webhook",
        path.display()
    )
}

/// Returns the bytes that a Standard Webhooks signature covers: `id.seconds.body`.
pub fn standard_webhooks_signed_bytes(id: &str, seconds: &str, body: &[u8]) -> Vec<u8> {
    [id.as_bytes(), b".", seconds.as_bytes(), b".", body].concat()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn only_the_secret_is_the_secret_and_nothing_shows_it() {
        let secret = Secret::from("correct horse");
        assert!(
            secret.matches_text("correct horse") && !secret.matches_text("correct hors") && !secret.matches_text("")
        );
        assert_eq!(format!("{secret:?}"), "Secret");
    }

    #[test]
    fn a_file_that_others_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let load = || Secret::load(&path, &mut FileCache::default());
        fs::write(&path, "correct horse\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(load().unwrap_err().remedy.is_some_and(|remedy| remedy.starts_with("chmod 600")));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(load().unwrap().matches_text("correct horse"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
        assert!(load().is_ok(), "a secret of Docker");
        assert!(Exposure::of(&path).unwrap().remedy().contains("chmod 600"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
        assert!(Exposure::of(&path).is_none());
    }

    /// The example of the specification of Standard Webhooks.
    #[test]
    fn standard_webhooks_are_signed_as_specified() {
        let secret = Secret::from("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").standard_webhooks_key();
        let content =
            standard_webhooks_signed_bytes("msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", br#"{"test": 2432232314}"#);
        assert_eq!(BASE64.encode(secret.sign(&content)), "g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }
}
