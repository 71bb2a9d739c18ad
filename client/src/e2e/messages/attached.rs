//! Encrypts long bodies outside of the Megolm message. Megolm's signature hashes every byte twice, so a long body is
//! attached instead, encrypted with its own key, which the Megolm message carries. At 16 KiB that halves the work.

use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use unibus_proto::v1::SealedContent;

use super::hash::hash_parts;
use crate::transport::platform::{SharedPlatform, random};

/// The size in bytes from which a body is encrypted with a separate key, and attached to the Megolm ciphertext. A
/// shorter body is faster to encrypt with Megolm itself.
const ATTACHED_BYTES_MIN: usize = 2 << 10;

/// A message body that is ready for Megolm encryption. A short body is plaintext in `inside`. A long body is already
/// encrypted with a separate key, and is in `attached`.
#[derive(Default)]
pub(crate) struct SplitBody {
    /// The plaintext that goes inside the Megolm message. Empty if the body is attached.
    pub inside: Bytes,
    /// The body encrypted with `key`, which travels outside of the Megolm message. Empty if the body is short.
    pub attached: Bytes,
    pub key: Bytes,
}

impl From<Bytes> for SplitBody {
    fn from(inside: Bytes) -> Self {
        Self { inside, ..Self::default() }
    }
}

impl SplitBody {
    /// Prepares a body for Megolm. A long body is encrypted with a new random key and attached, and a short one stays
    /// inside.
    pub fn of(platform: &SharedPlatform, body: Bytes) -> Self {
        if body.len() < ATTACHED_BYTES_MIN {
            return body.into();
        }
        let key: [u8; 32] = random(platform);
        let mut sealed = Vec::with_capacity(body.len() + CHACHA20_POLY1305.tag_len());
        sealed.extend_from_slice(&body);
        let (cipher, nonce) = attached_body_cipher(key);
        cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed).expect("a body is short");
        Self { inside: Bytes::new(), attached: sealed.into(), key: Bytes::copy_from_slice(&key) }
    }
}

/// Returns the plaintext body of a message. A short body is part of the decrypted `content`. A long one is decrypted
/// from `attached` with the key in `content`. Returns `None` if `attached` was altered.
pub(crate) fn open_body(content: &SealedContent, attached: &[u8]) -> Option<Bytes> {
    if content.attached_key.is_empty() {
        return attached.is_empty().then(|| content.body.clone());
    }
    let key: [u8; 32] = content.attached_key[..].try_into().ok()?;
    if hash_parts(&[attached])[..] != content.attached_hash[..] {
        return None;
    }
    let mut body = attached.to_vec();
    let (cipher, nonce) = attached_body_cipher(key);
    let length = cipher.open_in_place(nonce, Aad::empty(), &mut body).ok()?.len();
    body.truncate(length);
    Some(body.into())
}

/// The cipher of an attached body. Each key seals one body, so the nonce is always the same.
fn attached_body_cipher(key: [u8; 32]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the cipher's keys have 32 bytes");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

#[cfg(test)]
mod tests {
    use chacha20poly1305::ChaCha20Poly1305;
    use chacha20poly1305::aead::{Aead, KeyInit};
    use unibus_proto::signed::sha256;

    use super::*;
    use crate::transport::platform::test_platform;

    #[test]
    fn an_attached_body_has_the_bytes_of_an_independent_implementation() {
        let plain = Bytes::from(vec![7; ATTACHED_BYTES_MIN + 1]);
        let SplitBody { attached, key, .. } = SplitBody::of(&test_platform(), plain.clone());

        let other = ChaCha20Poly1305::new_from_slice(&key).unwrap();
        assert_eq!(attached, other.encrypt(&chacha20poly1305::Nonce::default(), &*plain).unwrap());
        let attached_hash = sha256(&attached).to_vec().into();
        let content = SealedContent { attached_key: key, attached_hash, ..SealedContent::default() };
        assert_eq!(open_body(&content, &attached), Some(plain));
    }
}
