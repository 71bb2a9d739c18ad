//! Letters between two devices, each with a file of its own.

use std::path::Path;

use unibus_host::files::Identity;
use unibus_proto::id::ClusterId;
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{
    DeviceBundle, DeviceLetter, Mail, OneTimeKey, PublishKeysRequest, PublishKeysResponse, SessionKey,
};

use super::identity;
use crate::e2e::letters::olm::{OlmAccount, OlmRoute, SealedLetter};
use crate::key_store::{Records, Store};
use crate::transport::platform::test_platform;
use crate::{ErrorCode, Situation};

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Runs a transaction on a device's account, and saves the account.
async fn with_account<T>(
    dir: &Path,
    identity: &Identity,
    change: impl FnOnce(&mut OlmAccount, &mut Records<'_>) -> T,
) -> T {
    let change = |records: &mut Records<'_>| {
        let mut olm = OlmAccount::load(records, identity)?;
        let result = change(&mut olm, records);
        olm.save(records);
        Ok(result)
    };
    Store::new(identity, dir).change(&test_platform(), change).await.expect("kept")
}

/// The keys that a device publishes first.
async fn publish(dir: &Path, identity: &Identity) -> PublishKeysRequest {
    let pool = PublishKeysResponse::default();
    with_account(dir, identity, |olm, _| olm.keys_to_publish(identity, CLUSTER, &pool)).await.expect("keys")
}

fn letter(from: &Identity, to: &Identity, text: &str) -> DeviceLetter {
    let proof = from.actor_proof(CLUSTER);
    DeviceLetter {
        to: Some(to.device_name()),
        to_key: to.device_key.verifying_key().to_bytes().to_vec().into(),
        from: Some(from.device_name()),
        user_key: proof.user_key,
        bundle: proof.bundle,
        content: Some(Content::SessionKey(SessionKey {
            key: text.as_bytes().to_vec().into(),
            ..SessionKey::default()
        })),
    }
}

async fn seal(dir: &Path, from: &Identity, to: &Identity, key: Option<&[u8]>, letter: &DeviceLetter) -> Mail {
    let curve = to.curve25519_key();
    let sealed = with_account(dir, from, |olm, records| {
        olm.seal(records, (to.device_id(), &curve), OlmRoute::new_or_newest_session(key), letter)
    })
    .await;
    let SealedLetter { kind, ciphertext, .. } = sealed.expect("sealed").expect("there is a session, or a key for one");
    Mail { sequence: 1, from: Some(from.device_name()), kind, ciphertext, time_ms: 1 }
}

async fn open(dir: &Path, identity: &Identity, mail: &Mail) -> Option<DeviceLetter> {
    with_account(dir, identity, |olm, records| olm.open(records, identity, CLUSTER, mail)).await.expect("judged")
}

#[tokio::test]
async fn p7_a_letter_opens_once_for_whom_it_is_and_only_from_whom_it_is() {
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, [alice, bob, carol]) = (dir.path(), ["alice", "bob", "carol"].map(identity));
    let keys = publish(dir, &bob).await;
    assert_eq!((keys.one_time_keys.len(), keys.fallback_key.is_some()), (50, true));
    assert_eq!(publish(dir, &bob).await, keys, "the same ones, until their arrival is confirmed");
    let bundle: DeviceBundle = bob.bundle(CLUSTER).decode_unverified().expect("a bundle");
    let key = |at: usize| {
        let signed = &keys.one_time_keys[at];
        signed.verify::<OneTimeKey>(CLUSTER, &[&bundle.ed25519_key]).expect("signed by bob's device").key
    };

    let first = letter(&alice, &bob, "one");
    let mail = seal(dir, &alice, &bob, Some(&key(0)), &first).await;
    assert_eq!(open(dir, &bob, &mail).await, Some(first));
    assert_eq!(open(dir, &bob, &mail).await, None, "a replay");
    let second = letter(&alice, &bob, "two");
    let mail = seal(dir, &alice, &bob, None, &second).await;
    let stolen = Mail { from: Some(carol.device_name()), ..mail.clone() };
    assert_eq!(open(dir, &bob, &stolen).await, None, "a node names another sender");
    assert_eq!(open(dir, &bob, &mail).await, Some(second), "the letter opens for its recipient");

    // Carol can seal to Bob, but not as Alice, and not what Alice wrote to her.
    let as_alice = letter(&alice, &bob, "pay carol");
    let mail = seal(dir, &carol, &bob, Some(&key(1)), &as_alice).await;
    assert_eq!(open(dir, &bob, &mail).await, None);
    let as_alice = Mail { from: Some(alice.device_name()), ..mail };
    assert_eq!(open(dir, &bob, &as_alice).await, None);
    let passed_on = letter(&alice, &carol, "for carol");
    let mail = seal(dir, &alice, &bob, None, &passed_on).await;
    assert_eq!(open(dir, &bob, &mail).await, None, "it was sealed to another device");
}

#[tokio::test]
async fn p7_a_letter_to_a_fallback_key_opens_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, [alice, bob]) = (dir.path(), ["alice", "bob"].map(identity));
    let keys = publish(dir, &bob).await;
    let fallback = keys.fallback_key.expect("a key for when all others are taken");
    let key = fallback.verify::<OneTimeKey>(CLUSTER, &[bob.device_key.verifying_key().as_bytes()]).expect("signed").key;
    let first = letter(&alice, &bob, "one");
    let mail = seal(dir, &alice, &bob, Some(&key), &first).await;
    assert_eq!(open(dir, &bob, &mail).await, Some(first));
    assert_eq!(open(dir, &bob, &mail).await, None, "the key still exists, but the letter is a replay");
}

#[tokio::test]
async fn a_one_time_key_that_rolled_back_nodes_hand_out_again_opens_the_second_letter_too() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(identity);
    let keys = publish(dir, &bob).await;
    let key = keys.one_time_keys[0].decode_unverified::<OneTimeKey>().expect("a key").key;

    for sender in [&alice, &carol] {
        let first = letter(sender, &bob, "one");
        let mail = seal(dir, sender, &bob, Some(&key), &first).await;
        assert_eq!(open(dir, &bob, &mail).await, Some(first));
        assert_eq!(open(dir, &bob, &mail).await, None, "a replay");
    }
}

#[tokio::test]
async fn p7_a_one_time_key_of_low_order_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let [alice, bob] = ["alice", "bob"].map(identity);
    let to = (bob.device_id(), &bob.curve25519_key()[..]);
    let letter = letter(&alice, &bob, "one");
    let sealed =
        with_account(dir.path(), &alice, |olm, records| olm.seal(records, to, OlmRoute::NewSession(&[0; 32]), &letter))
            .await;
    assert!(sealed.is_err(), "a node would know the resulting secret");
}

#[tokio::test]
async fn records_open_for_their_device_and_under_their_name_only() {
    let dir = tempfile::tempdir().expect("a directory");
    let (alice, bob) = (identity("alice"), identity("bob"));
    let platform = test_platform();
    let store = Store::new(&alice, dir.path());
    assert!(!store.exists());
    let put = |records: &mut Records<'_>| {
        records.put("a", &"the secret of alice");
        records.get::<String>("a")
    };
    let uncommitted = store.change(&platform, put).await.expect("kept");
    assert_eq!(uncommitted.as_deref(), Some("the secret of alice"));
    let [his, hers] = [&bob, &alice].map(|identity| dir.path().join(format!("{}.keys", identity.device_id())));
    let bytes = std::fs::read(&hers).expect("the file");
    assert!(!bytes.windows(6).any(|window| window == b"secret"), "it is sealed");
    std::fs::copy(&hers, &his).expect("copied");
    let refused = Store::new(&bob, dir.path()).read(&platform, |records| records.get::<String>("a")).await.unwrap_err();
    assert!(refused.code == ErrorCode::Corrupt && refused.message.contains("another device's"), "{refused}");
}

#[tokio::test]
async fn a_store_that_is_locked_or_newer_is_not_called_damaged() {
    let dir = tempfile::tempdir().expect("a directory");
    let alice = identity("alice");
    let platform = test_platform();
    let store = Store::new(&alice, dir.path());
    let put = |records: &mut Records<'_>| {
        records.put("a", &"text");
        Ok(())
    };
    store.change(&platform, put).await.expect("kept");

    let newer = store.read(&platform, |records| records.get::<u64>("a")).await.expect_err("another format");
    assert_eq!((newer.code, newer.situation), (ErrorCode::VersionSkew, Situation::KeyStore), "{newer}");

    let _paused = redb::Database::create(dir.path().join(format!("{}.keys", alice.device_id()))).expect("opened");
    let locked = store.read(&platform, |records| records.get::<String>("a")).await.expect_err("locked");
    assert_eq!((locked.code, locked.situation), (ErrorCode::Overloaded, Situation::KeyStore), "{locked}");
}
