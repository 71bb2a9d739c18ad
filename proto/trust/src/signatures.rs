//! A cache of verified signatures and public keys. A roster event is verified before it is proposed, in meta, and in
//! its shard, and all events of a device carry the same bundle. The cache stores a digest of every input of a check, so
//! the results are the same with and without it.

#![expect(clippy::disallowed_types, reason = "parking_lot needs an operating system")]

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, PoisonError};

use ed25519_dalek::VerifyingKey;
use sha2::{Digest, Sha256};
use unibus_proto::fields::{invalid, parse_hash};
use unibus_proto::id::ClusterId;
use unibus_proto::signed::{Document, SignatureError, sha256};
use unibus_proto::v1::{Reject, Signed};

/// Maximum number of digests in the cache. The oldest are evicted first.
const CACHE_CAPACITY: usize = 8_192;

#[derive(Default)]
struct VerifiedDigestCache {
    digests: BTreeSet<[u8; 32]>,
    order: VecDeque<[u8; 32]>,
}

static CACHE: Mutex<Option<VerifiedDigestCache>> = Mutex::new(None);

/// Checks that each of `keys` has signed the document, and decodes it.
pub fn verify_cached<D: Document>(cluster: ClusterId, signed: &Signed, keys: &[&[u8]]) -> Result<D, SignatureError> {
    let digest = compute_cache_key::<D>(cluster, signed, keys);
    if is_cached(&digest) {
        return signed.decode_unverified();
    }
    let document = signed.verify(cluster, keys)?;
    add_to_cache(digest);
    Ok(document)
}

/// Parses an Ed25519 key, and refuses keys under which signatures cannot be trusted.
pub fn parse_public_key(bytes: &[u8], what: &str) -> Result<[u8; 32], Reject> {
    let key = parse_hash(bytes, what)?;
    match is_safe_public_key(&key) {
        true => Ok(key),
        false => {
            Err(invalid(format!("{what}: found 32 bytes that are no usable Ed25519 public key; make a new identity")))
        }
    }
}

/// Returns whether an Ed25519 public key is safe for verifying signatures: it is a valid curve point, and not of small
/// order.
fn is_safe_public_key(key: &[u8; 32]) -> bool {
    let digest = sha256(&[&b"key"[..], key].concat());
    if is_cached(&digest) {
        return true;
    }
    let usable = VerifyingKey::from_bytes(key).is_ok_and(|point| !point.is_weak());
    if usable {
        add_to_cache(digest);
    }
    usable
}

fn is_cached(digest: &[u8; 32]) -> bool {
    with_cache(|cache| cache.digests.contains(digest))
}

fn add_to_cache(digest: [u8; 32]) {
    with_cache(|cache| {
        if cache.digests.insert(digest) {
            cache.order.push_back(digest);
        }
        if cache.order.len() > CACHE_CAPACITY
            && let Some(oldest) = cache.order.pop_front()
        {
            cache.digests.remove(&oldest);
        }
    });
}

fn with_cache<T>(read: impl FnOnce(&mut VerifiedDigestCache) -> T) -> T {
    read(CACHE.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_default())
}

/// Computes the cache key of a signature check: a SHA-256 over all its inputs, each preceded by its length.
fn compute_cache_key<D: Document>(cluster: ClusterId, signed: &Signed, keys: &[&[u8]]) -> [u8; 32] {
    let signatures = signed.signatures.iter().flat_map(|one| [&one.public_key[..], &one.signature[..]]);
    let parts = [&cluster.0[..], D::TYPE.as_bytes(), signed.r#type.as_bytes(), &signed.payload[..]];
    let counts = [keys.len(), signed.signatures.len()].map(|count| (count as u64).to_le_bytes());
    let mut hasher = Sha256::new_with_prefix(counts.concat());
    for part in parts.into_iter().chain(keys.iter().copied()).chain(signatures) {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::SigningKey;
    use unibus_proto::v1::TokenClaims;

    use super::*;

    #[test]
    fn a_key_is_usable_or_not_however_often_it_is_asked_for() {
        let (mut weak, no_point) = ([0; 32], [2; 32]);
        weak[0] = 1;
        for _ in 0..2 {
            assert!(is_safe_public_key(SigningKey::from_bytes(&[1; 32]).verifying_key().as_bytes()));
            assert!(!is_safe_public_key(&weak), "the identity element");
            assert!(VerifyingKey::from_bytes(&no_point).is_err() && !is_safe_public_key(&no_point));
        }
    }

    #[test]
    fn what_was_good_stays_good_and_any_change_is_noticed() {
        let (alice, bob) = (SigningKey::from_bytes(&[1; 32]), SigningKey::from_bytes(&[2; 32]));
        let (alices, bobs) = (alice.verifying_key(), bob.verifying_key());
        let claims = TokenClaims { user: "alice".into(), ..TokenClaims::default() };
        let (cluster, other) = (ClusterId([7; 16]), ClusterId([8; 16]));
        let signed = Signed::sign(cluster, &claims, &[&alice]);
        for _ in 0..2 {
            assert_eq!(verify_cached::<TokenClaims>(cluster, &signed, &[alices.as_bytes()]), Ok(claims.clone()));
            assert!(verify_cached::<TokenClaims>(other, &signed, &[alices.as_bytes()]).is_err());
            assert!(verify_cached::<TokenClaims>(cluster, &signed, &[bobs.as_bytes()]).is_err());
            assert!(verify_cached::<TokenClaims>(cluster, &signed, &[alices.as_bytes(), bobs.as_bytes()]).is_err());
            let mut altered = signed.clone();
            altered.payload = [&signed.payload[..], &[0x30, 1]].concat().into();
            assert!(verify_cached::<TokenClaims>(cluster, &altered, &[alices.as_bytes()]).is_err());
            let mut altered = signed.clone();
            altered.signatures[0].signature = vec![3; 64].into();
            assert!(verify_cached::<TokenClaims>(cluster, &altered, &[alices.as_bytes()]).is_err());
        }
    }
}
