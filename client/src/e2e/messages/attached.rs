//! Reads the bodies of the earliest format, in which a message has no run. A long body is attached to the Megolm message,
//! which carries its key.

use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use unibus_proto::run::hash_parts;
use unibus_proto::v1::SealedContent;

/// Returns the plaintext body of a message. A short body is part of the decrypted `content`. A long one is decrypted
/// from `attached` with the key in `content`. Returns `None` if `attached` was altered.
pub(crate) fn open_body(content: &SealedContent, attached: &[u8]) -> Option<Bytes> {
    if content.attached_key.is_empty() {
        return attached.is_empty().then(|| content.body.clone());
    }
    if hash_parts(&[attached])[..] != content.attached_hash[..] {
        return None;
    }
    let cipher = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &content.attached_key).ok()?);
    let mut body = attached.to_vec();
    // Each key seals one body, so the nonce is always the same.
    let length =
        cipher.open_in_place(Nonce::assume_unique_for_key([0; NONCE_LEN]), Aad::empty(), &mut body).ok()?.len();
    body.truncate(length);
    Some(body.into())
}

#[cfg(test)]
mod tests {
    use chacha20poly1305::ChaCha20Poly1305;
    use chacha20poly1305::aead::{Aead, KeyInit};
    use unibus_proto::signed::sha256;

    use super::*;

    #[test]
    fn an_attached_body_of_an_independent_implementation_opens_unless_it_is_altered() {
        let plain = Bytes::from(vec![7; 3_000]);
        let other = ChaCha20Poly1305::new_from_slice(&[5; 32]).unwrap();
        let attached = other.encrypt(&chacha20poly1305::Nonce::default(), &*plain).unwrap();
        let attached_hash = sha256(&attached).to_vec().into();
        let content = SealedContent { attached_key: vec![5; 32].into(), attached_hash, ..SealedContent::default() };
        assert_eq!(open_body(&content, &attached), Some(plain));

        let by_a_member = other.encrypt(&chacha20poly1305::Nonce::default(), &b"forged"[..]).unwrap();
        assert_eq!(open_body(&content, &by_a_member), None);
    }
}
