//! The pins of users that earlier releases have stored.

use unibus_proto::signed::sha256;

use super::{CLUSTER, identity};
use crate::e2e::{KeyStore, Sealer};
use crate::transport::platform::test_platform;
use crate::{Client, ClientConfig};

#[tokio::test]
async fn a_key_that_was_marked_as_unproven_is_doubted_until_it_is_compared() {
    let config = ClientConfig { cluster_id: Some(CLUSTER), ..ClientConfig::default() };
    let sealer = Sealer::with_store(Client::on(test_platform(), config, identity("alice")), KeyStore::in_memory());
    let verifier = sealer.verifier();
    let bob = identity("bob");
    let key = sha256(bob.user_key.as_bytes());
    assert!(!verifier.doubts_key(&bob.handle, key).await.unwrap());

    verifier.put("unproven/bob", &key).await.unwrap();
    assert!(verifier.doubts_key(&bob.handle, key).await.unwrap());

    verifier.pin_keys(&[&bob.public_card()]).await.unwrap();
    assert!(!verifier.doubts_key(&bob.handle, key).await.unwrap());
    assert!(verifier.doubts_key(&bob.handle, [9; 32]).await.unwrap());
}
