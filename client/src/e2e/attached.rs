//! Long bodies. Megolm's signature hashes every byte twice, so a long body is sealed beside the Megolm message, with
//! a key of its own that the Megolm message covers: at 16 KiB that halves the work.

use bytes::Bytes;
use chacha20poly1305::aead::{Aead, KeyInit};
use chacha20poly1305::{ChaCha20Poly1305, Key, Nonce};
use unibus_proto::signed::sha256;
use unibus_proto::v1::SealedContent;

use crate::transport::platform::{Platform, random};

/// Bytes from which on a body is attached; shorter ones are sealed faster inside the Megolm message.
const LONG: usize = 2 << 10;

/// A body, split for sealing.
#[derive(Default)]
pub(super) struct Body {
    /// The part inside the Megolm message.
    pub inside: Bytes,
    /// The part beside it, sealed with `key`; empty if the body is short.
    pub attached: Bytes,
    pub key: Bytes,
}

impl From<Bytes> for Body {
    fn from(inside: Bytes) -> Self {
        Self { inside, ..Self::default() }
    }
}

impl Body {
    /// Moves a long body beside the Megolm message; a short one stays inside.
    pub fn of<P: Platform>(platform: &P, body: Bytes) -> Self {
        if body.len() < LONG {
            return body.into();
        }
        let key: [u8; 32] = random(platform);
        let sealed = cipher(key).encrypt(&Nonce::default(), &*body).expect("a body is short");
        Self { inside: Bytes::new(), attached: sealed.into(), key: Bytes::copy_from_slice(&key) }
    }
}

/// The body of a message; `None` if the attached part is not the one that its sender attached.
pub(super) fn body(content: SealedContent, attached: &[u8]) -> Option<Bytes> {
    if content.attached_key.is_empty() {
        return attached.is_empty().then_some(content.body);
    }
    let key: [u8; 32] = content.attached_key[..].try_into().ok()?;
    if sha256(attached)[..] != content.attached_hash[..] {
        return None;
    }
    cipher(key).decrypt(&Nonce::default(), attached).ok().map(Bytes::from)
}

/// The cipher of an attached body. Each key seals one body, so the nonce is always the same.
fn cipher(key: [u8; 32]) -> ChaCha20Poly1305 {
    ChaCha20Poly1305::new(&Key::from(key))
}
