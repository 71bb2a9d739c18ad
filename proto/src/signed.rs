//! Signed documents: Ed25519 over
//! `"unibus/" || type || "/v1\0" || cluster id || SHA-256(payload)`, checked strictly
//! (`verify_strict`: no small-order keys, no malleable signatures).

use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::id::{ClusterId, DeviceId};
use crate::v1::{
    Acceptance, AccessHead, DeviceBundle, DeviceList, Invitation, KeyBackup, KeyChange, KeyEnd, Keyring, OneTimeKey,
    RoomInvitation, RosterEvent, SessionCert, Signature, Signed, TokenClaims, UserCertificate,
};

/// A payload type that can be signed. The signature also covers the type's name.
pub trait Document: Message + Default {
    /// The name of the document type, as stored in [`Signed::type`](Signed).
    const TYPE: &'static str;
}

impl Document for DeviceBundle {
    const TYPE: &'static str = "device-bundle";
}
impl Document for DeviceList {
    const TYPE: &'static str = "device-list";
}
impl Document for RosterEvent {
    const TYPE: &'static str = "roster-event";
}
impl Document for OneTimeKey {
    const TYPE: &'static str = "one-time-key";
}
impl Document for KeyBackup {
    const TYPE: &'static str = "key-backup";
}
impl Document for KeyChange {
    const TYPE: &'static str = "key-change";
}
impl Document for Keyring {
    const TYPE: &'static str = "keyring";
}
impl Document for SessionCert {
    const TYPE: &'static str = "session-cert";
}
impl Document for Invitation {
    const TYPE: &'static str = "invitation";
}
impl Document for RoomInvitation {
    const TYPE: &'static str = "room-invitation";
}
impl Document for Acceptance {
    const TYPE: &'static str = "acceptance";
}
impl Document for UserCertificate {
    const TYPE: &'static str = "user-certificate";
}
impl Document for KeyEnd {
    const TYPE: &'static str = "key-end";
}
impl Document for AccessHead {
    const TYPE: &'static str = "access-head";
}
impl Document for TokenClaims {
    const TYPE: &'static str = "token";
}

/// The reason why a signed document is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The document has another type than expected, possibly one that this version does not know.
    #[error("document type is {found:?}, expected {expected:?}")]
    WrongType {
        /// The name of the type that the document has.
        found: String,
        /// The name of the type that the caller expected.
        expected: &'static str,
    },
    /// The payload cannot be decoded.
    #[error("{0} cannot be decoded")]
    Malformed(&'static str),
    /// The document lacks the signature of a required key.
    #[error("{0} is not signed by the expected key")]
    Missing(&'static str),
    /// The signature of a required key is invalid.
    #[error("{0} has a signature that does not match")]
    Bad(&'static str),
}

/// Returns the SHA-256 hash of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// Derives a placeholder device id from a user key. While the user has no devices, the keyring secrets that are
/// encrypted for that user are stored under this id.
pub fn stand_in_device(user_key: &[u8]) -> DeviceId {
    DeviceId(*sha256(user_key).first_chunk().expect("a hash is longer"))
}

fn bytes_to_sign<D: Document>(cluster: ClusterId, payload: &[u8]) -> Vec<u8> {
    [b"unibus/", D::TYPE.as_bytes(), b"/v1\0", &cluster.0, &sha256(payload)].concat()
}

impl Signed {
    /// Encodes and signs a document.
    pub fn sign<D: Document>(cluster: ClusterId, document: &D, keys: &[&SigningKey]) -> Self {
        let mut signed =
            Self { r#type: D::TYPE.into(), payload: document.encode_to_vec().into(), signatures: Vec::new() };
        for key in keys {
            signed.add_signature::<D>(cluster, key);
        }
        signed
    }

    /// Adds a signature over the unchanged payload.
    pub fn add_signature<D: Document>(&mut self, cluster: ClusterId, key: &SigningKey) {
        let signature = key.sign(&bytes_to_sign::<D>(cluster, &self.payload));
        self.signatures.push(Signature {
            public_key: Bytes::copy_from_slice(key.verifying_key().as_bytes()),
            signature: Bytes::copy_from_slice(&signature.to_bytes()),
        });
    }

    /// Decodes the payload without checking any signature; use it only to find out which key to check.
    pub fn decode_unverified<D: Document>(&self) -> Result<D, SignatureError> {
        if self.r#type != D::TYPE {
            return Err(SignatureError::WrongType { found: self.r#type.chars().take(40).collect(), expected: D::TYPE });
        }
        D::decode(self.payload.clone()).map_err(|_| SignatureError::Malformed(D::TYPE))
    }

    /// Checks that each of `keys` has signed, and decodes the payload.
    pub fn verify<D: Document>(&self, cluster: ClusterId, keys: &[&[u8]]) -> Result<D, SignatureError> {
        let document = self.decode_unverified::<D>()?;
        let message = bytes_to_sign::<D>(cluster, &self.payload);
        for &key in keys {
            let signature = self
                .signatures
                .iter()
                .find(|signature| signature.public_key == key)
                .ok_or(SignatureError::Missing(D::TYPE))?;
            verify_signature(key, &message, &signature.signature).ok_or(SignatureError::Bad(D::TYPE))?;
        }
        Ok(document)
    }

    /// Returns the SHA-256 of the payload. In a hash chain, the next document contains this value.
    pub fn payload_hash(&self) -> [u8; 32] {
        sha256(&self.payload)
    }
}

pub(crate) fn verify_signature(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
    let key = VerifyingKey::from_bytes(key.try_into().ok()?).ok()?;
    let signature = ed25519_dalek::Signature::from_slice(signature).ok()?;
    key.verify_strict(message, &signature).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims() -> TokenClaims {
        TokenClaims { user: "alice".into(), issued_ms: 7, ..TokenClaims::default() }
    }

    #[test]
    fn verifies_what_it_signed_and_nothing_else() {
        let (alice, bob) = (SigningKey::from_bytes(&[1; 32]), SigningKey::from_bytes(&[2; 32]));
        let (alice_key, bob_key) = (alice.verifying_key(), bob.verifying_key());
        let cluster = ClusterId([7; 16]);
        let signed = Signed::sign(cluster, &claims(), &[&alice]);
        assert_eq!(signed.verify::<TokenClaims>(cluster, &[alice_key.as_bytes()]), Ok(claims()));
        let missing = Err(SignatureError::Missing("token"));
        assert_eq!(signed.verify::<TokenClaims>(cluster, &[bob_key.as_bytes()]), missing);
        let bad = Err(SignatureError::Bad("token"));
        assert_eq!(signed.verify::<TokenClaims>(ClusterId([8; 16]), &[alice_key.as_bytes()]), bad);
        let mut altered = signed.clone();
        altered.payload = Bytes::from([&signed.payload[..], &[0x30, 1]].concat());
        assert_eq!(altered.verify::<TokenClaims>(cluster, &[alice_key.as_bytes()]), bad);
        assert!(matches!(
            signed.verify::<DeviceList>(cluster, &[alice_key.as_bytes()]),
            Err(SignatureError::WrongType { .. })
        ));
    }
}
