//! Proofs of a restore. The cluster's client certificate authority signs the calls that open a restored cluster, and the
//! *notice* that confirms the restore. An authority that a restore has created also carries a *mark* in its certificate.

use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, UnparsedPublicKey};

use crate::id::ClusterId;
use crate::signed::{Document, sha256};
use crate::v1::{InspectClosedRequest, Journal, OpenRequest, RestoreNotice};

/// Maximum size of a journal that a device hands in, in bytes. A node keeps many of them in memory.
pub const HANDED_IN_BYTES_MAX: usize = 1 << 20;

/// Prefix of the signed bytes of a restore notice. The same key signs certificates, which start with the byte 0x30, so
/// a notice and a certificate cannot be confused.
const NOTICE_PREFIX: &[u8] = b"unibus/restore-notice/v1\0";
const QUERY_PREFIX: &[u8] = b"unibus/closed-query/v1\0";
const STEP_PREFIX: &[u8] = b"unibus/opening-step/v1\0";
/// Size of an uncompressed P-256 point, in bytes. A certificate's public key ends with this point.
const P256_POINT_BYTES: usize = 65;
/// Prefix of the URI in a certificate authority's certificate that lists the ids of the cluster's restores so far.
const RESTORES_URI_PREFIX: &str = "unibus-restores:";

impl RestoreNotice {
    /// The bytes that the signatures cover.
    pub fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let numbers = [self.history, self.lost_from_ms, self.lost_until_ms].map(u64::to_be_bytes);
        let mut bytes = [NOTICE_PREFIX, &cluster.0, numbers.as_flattened()].concat();
        if let Some(head) = &self.access {
            bytes.extend(head.height.to_be_bytes());
            bytes.extend(&head.hash);
        }
        bytes
    }
}

impl InspectClosedRequest {
    /// The bytes that the signatures cover.
    pub fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        [QUERY_PREFIX, &cluster.0, &sha256(&self.query)].concat()
    }
}

impl OpenRequest {
    /// The bytes that the signatures cover.
    pub fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        [STEP_PREFIX, &cluster.0, &sha256(&self.step)].concat()
    }
}

impl Document for Journal {
    const TYPE: &'static str = "journal";
}

/// Signs `message` with a certificate authority's private key (PKCS #8, DER). Returns `None` unless the key is a P-256
/// key.
pub fn sign(private_key: &[u8], message: &[u8]) -> Option<Vec<u8>> {
    let random = SystemRandom::new();
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, private_key, &random).ok()?;
    Some(key.sign(&random, message).ok()?.as_ref().to_vec())
}

/// Checks a signature against the `SubjectPublicKeyInfo` of an authority's certificate.
pub fn verify(public_key_info: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let point = public_key_info.last_chunk::<P256_POINT_BYTES>();
    point.is_some_and(|point| UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point).verify(message, signature).is_ok())
}

/// Builds the URI that a restore puts into the certificate of the new certificate authority for clients. `restores`
/// lists the ids of the earlier restores in the backup, oldest first, followed by the id of this restore.
pub fn mark(restores: &[u64]) -> String {
    format!("{RESTORES_URI_PREFIX}{};", restores.iter().map(u64::to_string).collect::<Vec<_>>().join("."))
}

/// Returns the ids of the restores that a trusted certificate (DER) lists in its [`mark`] URI, or an empty list if it
/// has no such URI.
pub fn marked_in(certificate: &[u8]) -> Vec<u64> {
    let text = String::from_utf8_lossy(certificate);
    let list = text.split_once(RESTORES_URI_PREFIX).and_then(|(_, rest)| rest.split_once(';'));
    list.and_then(|(list, _)| list.split('.').map(|history| history.parse().ok()).collect()).unwrap_or_default()
}
