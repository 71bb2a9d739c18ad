//! Builds Olm accounts from the keys of a device, for letters and for the wraps of keyrings.

use serde_json::{Map, Value, json};
use unibus_host::files::Identity;
use vodozemac::olm::{Account, AccountPickle};

/// Private one-time keys by their ids, in the form of vodozemac's pickles.
pub(crate) type PrivateKeys = Map<String, Value>;

/// Creates an Olm account from the keys of the device's identity.
pub(crate) fn account_for_letters(identity: &Identity) -> Account {
    account_from_keys(identity, identity.curve25519_secret(), 0, Map::new(), Value::Null)
}

/// Creates the Olm account that encrypts and decrypts the secrets of keyrings. Its Curve25519 key also serves as its
/// fallback key, which is never used up. The account for device-to-device messages has no such key, so neither account
/// can decrypt the other's ciphertexts.
pub(crate) fn account_for_wraps(identity: &Identity, secret: &[u8; 32]) -> Account {
    account_from_keys(identity, secret, 1, Map::new(), json!({ "key_id": 0, "key": secret, "published": true }))
}

/// Builds an Olm account from given keys. It goes through a pickle, because vodozemac has no other way to import keys.
pub(crate) fn account_from_keys(
    identity: &Identity,
    secret: &[u8; 32],
    next_key_id: u64,
    one_time_keys: PrivateKeys,
    fallback_key: Value,
) -> Account {
    let pickle = json!({
        "signing_key": { "Normal": identity.device_key.as_bytes() },
        "diffie_hellman_key": secret,
        "one_time_keys": { "next_key_id": next_key_id, "public_keys": {}, "private_keys": one_time_keys },
        "fallback_keys": { "key_id": next_key_id, "fallback_key": fallback_key, "previous_fallback_key": null },
    });
    let pickle: AccountPickle = serde_json::from_value(pickle).expect("the format of vodozemac 0.11");
    Account::from_pickle(pickle)
}
