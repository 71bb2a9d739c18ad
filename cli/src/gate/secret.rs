//! Secrets that the gate shares with others, and signatures with them.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;
use unibus_proto::files::Exposure;
use unibus_proto::input::text;
use zeroize::Zeroizing;

use super::contents::Contents;
use crate::base::exit::{Failure, Result};

/// Prefix of a Standard Webhooks secret, followed by its bytes in base64.
const STANDARD: &str = "whsec_";

/// A secret. `==` notices a changed file; compare the text of a request with [`is`](Self::is).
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
    pub fn load(path: &Path, contents: &mut Contents) -> Result<Self> {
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
            return Err(failed("found fewer than 8 characters".into()).remedy(format!(
                "generate a new secret with `(umask 077; echo whsec_$(openssl rand -base64 32) > {})`, then configure \
                 the same secret in the service at the other end of the webhook",
                path.display()
            )));
        }
        Ok(line.into())
    }

    /// The secret itself.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// HMAC-SHA-256 over bytes.
    pub fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), bytes).as_ref().to_vec()
    }

    /// Returns whether the bytes were signed with the secret. Takes the same time for every wrong signature.
    pub fn has_signed(&self, bytes: &[u8], signature: &[u8]) -> bool {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), bytes, signature).is_ok()
    }

    /// Returns whether a text is the secret. Takes the same time wherever they differ.
    pub fn is(&self, text: &str) -> bool {
        const COMPARED: &[u8] = b"unibus/compare";
        self.has_signed(COMPARED, &Self::from(text).sign(COMPARED))
    }

    /// The key of Standard Webhooks.
    pub fn standard(&self) -> Self {
        let text = std::str::from_utf8(&self.0).ok().and_then(|text| text.strip_prefix(STANDARD));
        match text.and_then(|text| BASE64.decode(text).ok()) {
            Some(bytes) => Self(Arc::new(Zeroizing::new(bytes))),
            None => self.clone(),
        }
    }
}

/// The content that Standard Webhooks sign.
pub fn standard_content(id: &str, seconds: &str, body: &[u8]) -> Vec<u8> {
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
        assert!(secret.is("correct horse") && !secret.is("correct hors") && !secret.is(""));
        assert_eq!(format!("{secret:?}"), "Secret");
    }

    #[test]
    fn a_file_that_others_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let load = || Secret::load(&path, &mut Contents::default());
        fs::write(&path, "correct horse\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(load().unwrap_err().remedy.is_some_and(|remedy| remedy.starts_with("chmod 600")));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(load().unwrap().is("correct horse"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
        assert!(load().is_ok(), "a secret of Docker");
        assert!(Exposure::of(&path).unwrap().remedy().contains("chmod 600"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
        assert!(Exposure::of(&path).is_none());
    }

    /// The example of the specification of Standard Webhooks.
    #[test]
    fn standard_webhooks_are_signed_as_specified() {
        let secret = Secret::from("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").standard();
        let content = standard_content("msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", br#"{"test": 2432232314}"#);
        assert_eq!(BASE64.encode(secret.sign(&content)), "g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }
}
