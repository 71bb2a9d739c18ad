//! Long bodies. Megolm's signature hashes every byte twice, so a long body is sealed beside the Megolm message, with
//! a key of its own that the Megolm message covers: at 16 KiB that halves the work.

use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use unibus_proto::signed::sha256;
use unibus_proto::v1::SealedContent;

use crate::transport::platform::{Platform, random};

/// Bytes from which on a body is attached; shorter ones are sealed faster inside the Megolm message.
const LONG: usize = 2 << 10;

/// A body, split for sealing.
#[derive(Default)]
pub(in crate::e2e) struct Body {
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
        let mut sealed = Vec::with_capacity(body.len() + CHACHA20_POLY1305.tag_len());
        sealed.extend_from_slice(&body);
        let (cipher, nonce) = cipher(key);
        cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed).expect("a body is short");
        Self { inside: Bytes::new(), attached: sealed.into(), key: Bytes::copy_from_slice(&key) }
    }
}

/// The body of a message; `None` if the attached part is not the one that its sender attached.
pub(in crate::e2e) fn body(content: SealedContent, attached: &[u8]) -> Option<Bytes> {
    if content.attached_key.is_empty() {
        return attached.is_empty().then_some(content.body);
    }
    let key: [u8; 32] = content.attached_key[..].try_into().ok()?;
    if sha256(attached)[..] != content.attached_hash[..] {
        return None;
    }
    let mut body = attached.to_vec();
    let (cipher, nonce) = cipher(key);
    let length = cipher.open_in_place(nonce, Aad::empty(), &mut body).ok()?.len();
    body.truncate(length);
    Some(body.into())
}

/// The cipher of an attached body. Each key seals one body, so the nonce is always the same.
fn cipher(key: [u8; 32]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the cipher's keys have 32 bytes");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

#[cfg(test)]
mod tests {
    use chacha20poly1305::ChaCha20Poly1305;
    use chacha20poly1305::aead::{Aead, KeyInit};

    use super::*;
    use crate::TokioPlatform;

    #[test]
    fn an_attached_body_has_the_bytes_of_an_independent_implementation() {
        let plain = Bytes::from(vec![7; LONG + 1]);
        let Body { attached, key, .. } = Body::of(&TokioPlatform::without_tls(), plain.clone());

        let other = ChaCha20Poly1305::new_from_slice(&key).unwrap();
        assert_eq!(attached, other.encrypt(&chacha20poly1305::Nonce::default(), &*plain).unwrap());
        let attached_hash = sha256(&attached).to_vec().into();
        let content = SealedContent { attached_key: key, attached_hash, ..SealedContent::default() };
        assert_eq!(body(content, &attached), Some(plain));
    }
}
