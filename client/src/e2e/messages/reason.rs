//! Encrypts the reason of a failure for the readers of the failed message. The protocol is in
//! `docs/internals/encryption.md`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use unibus_proto::envelope::SEALED_REASON_PREFIX;
use unibus_proto::limits::REASON_CHARS_MAX;
use unibus_proto::position::Sequence;

use super::kdf::derive_secret;
use super::run::{pad, unpadded_length};
use crate::Received;
use crate::message::seal::{ReasonSeed, SealState};

const NONCE_BYTES: usize = 24;

/// Stands for a reason that cannot be decrypted.
pub(crate) const UNREADABLE_REASON: &str = "encrypted, and this device cannot read its message";

/// The key with which a reader of a message encrypts and decrypts the reasons of its failures.
#[derive(Clone, Debug)]
pub(crate) struct ReasonKey {
    pub seed: ReasonSeed,
    pub sequence: Sequence,
}

impl ReasonKey {
    /// Returns the key for a message that this device has decrypted, and `None` for any other.
    pub fn of(message: &Received) -> Option<Self> {
        let SealState::Opened(seed) = &message.seal.0 else { return None };
        Some(Self { seed: seed.clone(), sequence: message.sequence })
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&Key::from(*derive_secret(&self.seed.0, &[b"reason"])))
    }

    /// Encrypts as much of `reason` as is kept, under a random `nonce`.
    pub fn seal(&self, reason: &str, nonce: [u8; NONCE_BYTES]) -> String {
        let mut padded = reason.chars().take(REASON_CHARS_MAX).collect::<String>().into_bytes();
        pad(&mut padded, 0);
        let payload = Payload { msg: &padded, aad: &self.sequence.0.to_be_bytes() };
        let sealed = self.cipher().encrypt(&XNonce::from(nonce), payload).expect("a reason is short");
        format!("{SEALED_REASON_PREFIX}{}", STANDARD.encode([&nonce[..], &sealed].concat()))
    }

    /// Decrypts a reason. Returns `None` unless it was encrypted for this message.
    pub fn open(&self, reason: &str) -> Option<String> {
        let sealed = STANDARD.decode(reason.strip_prefix(SEALED_REASON_PREFIX)?).ok()?;
        let (nonce, msg) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        let payload = Payload { msg, aad: &self.sequence.0.to_be_bytes() };
        let mut text = self.cipher().decrypt(&XNonce::from(*nonce), payload).ok()?;
        text.truncate(unpadded_length(&text)?);
        String::from_utf8(text).ok()
    }
}

impl Received {
    /// Returns the reason of a failure of this message as nodes may get it. It is encrypted if the message was.
    #[doc(hidden)]
    pub fn seal_reason(&self, reason: &str, nonce: [u8; NONCE_BYTES]) -> String {
        ReasonKey::of(self).map_or_else(|| reason.into(), |key| key.seal(reason, nonce))
    }

    /// Returns the text of a reason that nodes have stored for this message.
    #[doc(hidden)]
    pub fn open_reason(&self, reason: &str) -> String {
        if !reason.starts_with(SEALED_REASON_PREFIX) {
            return reason.into();
        }
        ReasonKey::of(self).and_then(|key| key.open(reason)).unwrap_or_else(|| UNREADABLE_REASON.into())
    }
}
