//! Keyrings, wraps and tickets, without nodes.

use std::time::Duration;

use bytes::Bytes;
use unibus_host::files::Identity;
use unibus_proto::id::Handle;
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{KeyringTerms, Mail, RoomPolicy, RoomRole, RosterOp, StoredKeyring};
use unibus_trust::{ReaderKey, VerifiedDevices};

use super::{CLUSTER, Events, NOW, ROOM, Scene, identity};
use crate::e2e::Refusal;
use crate::e2e::keyrings::keyring::{Keyring, KeyringWrapper, LockedKeyring};
use crate::e2e::keyrings::tickets::shared_history_wait;
use crate::e2e::letters::olm::OlmAccount;
use crate::e2e::messages::outbound::OutboundSession;
use crate::key_store::KeyStore;
use crate::transport::platform::test_platform;

fn terms(scene: &Scene, writer: &Identity) -> KeyringTerms {
    let roster = scene.roster();
    KeyringTerms {
        room_id: ROOM.to_bytes(),
        user: writer.handle.to_string(),
        device_id: writer.device_id().to_bytes(),
        epoch: roster.epoch(),
        roster_hash: roster.head(),
        recovered_ms: 0,
        audience_hash: vec![1; 32].into(),
        is_for_state: false,
        is_for_names: false,
    }
}

fn keyring(scene: &Scene, writer: &Identity) -> Keyring {
    Keyring::derive(writer, CLUSTER, terms(scene, writer), 0).expect("a device of this cluster")
}

fn device_of(person: &Identity) -> ReaderKey {
    ReaderKey { user: person.handle.clone(), device: person.device_id(), key: person.curve25519_key(), expires_ms: 0 }
}

fn wrap(keyring: &Keyring, reader: &ReaderKey) -> Bytes {
    KeyringWrapper::new(&identity("alice")).wrap(keyring, reader).expect("a usable key").ciphertext
}

/// Returns whether a person finds the keyring's secret with these wraps.
fn opens(keyring: &Keyring, person: &Identity, wraps: &[Bytes]) -> bool {
    let LockedKeyring { signed, actor, .. } = &keyring.locked;
    let stored = StoredKeyring { keyring: Some(signed.clone()), actor: Some(actor.clone()), wraps: Vec::new() };
    let locked = LockedKeyring::verify(CLUSTER, &stored).expect("its writer signed it");
    locked.find_secret(person, CLUSTER, wraps).is_some_and(|secret| secret == keyring.secret)
}

#[test]
fn replicas_derive_the_same_keyring_and_other_terms_another() {
    let scene = Scene::new();
    let alice = scene.alice();
    let first = keyring(&scene, alice);
    assert_eq!(keyring(&scene, alice).id(), first.id());
    assert!(opens(&first, alice, &[]), "the writer needs no wrap");

    let same = || terms(&scene, alice);
    for other in [
        KeyringTerms { epoch: 9, ..same() },
        KeyringTerms { recovered_ms: NOW, ..same() },
        KeyringTerms { audience_hash: vec![2; 32].into(), ..same() },
    ] {
        assert!(Keyring::derive(alice, CLUSTER, other, 0).expect("hers").secret != first.secret);
    }
}

#[test]
fn a_wrap_opens_any_number_of_times_for_its_reader_alone() {
    let scene = Scene::new();
    let bob = identity("bob");
    let hers = keyring(&scene, scene.alice());
    let good = wrap(&hers, &device_of(&bob));
    let of_another_keyring = wrap(&keyring(&scene, &bob), &device_of(&bob));

    for _ in 0..3 {
        assert!(opens(&hers, &bob, &["garbage".into(), of_another_keyring.clone(), good.clone()]));
    }
    assert!(!opens(&hers, &bob, &["garbage".into(), of_another_keyring]));
    assert!(!opens(&hers, &identity("carol"), &[good]));
    assert!(
        KeyringWrapper::new(&bob).wrap(&hers, &ReaderKey { key: [0; 32], ..device_of(&bob) }).is_none(),
        "a key of low order"
    );
}

#[test]
fn a_user_without_devices_reads_with_the_user_key() {
    let scene = Scene::new();
    let bob = identity("bob");
    let user_key = bob.user_key.as_bytes();
    let handle: Handle = bob.handle.clone();
    let readers =
        VerifiedDevices::none(handle, unibus_proto::signed::sha256(user_key)).readers(user_key).expect("his key");
    assert_eq!(readers.iter().map(|reader| reader.device).collect::<Vec<_>>(), [stand_in_device(user_key)]);

    let hers = keyring(&scene, scene.alice());
    let wraps = [wrap(&hers, &readers[0])];
    let laptop = bob.add_device(CLUSTER, NOW, |bytes| bytes.fill(9), |_| ()).expect("he has the user key");
    assert!(opens(&hers, &bob, &wraps));
    assert!(!opens(&hers, &laptop, &wraps), "it lacks the user key");
}

#[tokio::test]
async fn a_wrap_does_not_open_as_a_letter() {
    let scene = Scene::new();
    let bob = identity("bob");
    let ciphertext = wrap(&keyring(&scene, scene.alice()), &device_of(&bob));
    let mail = Mail { from: Some(scene.author()), kind: 0, ciphertext, ..Mail::default() };

    let platform = test_platform();
    let store = KeyStore::in_memory().of(&platform, &bob, CLUSTER).await.unwrap();
    let opened =
        store.change(&platform, |records| OlmAccount::load(records, &bob)?.open(records, &bob, CLUSTER, &mail)).await;
    assert_eq!(opened, Ok(None));
}

#[test]
fn a_ticket_opens_only_for_the_session_that_its_writer_certified() {
    let scene = Scene::new();
    let hers = keyring(&scene, scene.alice());
    let open = |session: &OutboundSession, id: &[u8]| {
        hers.open_ticket(CLUSTER, id, &hers.seal_ticket(&session.id(), &session.key(), [1; 24])).map(drop)
    };
    assert_eq!(open(&scene.sealing, &scene.sealing.id()), Ok(()));
    assert_eq!(open(&scene.sealing, &[7; 32]), Err(Refusal::BadCert));

    // Every reader has the keyring, and could seal these.
    let roster = scene.roster();
    let bobs = OutboundSession::new(&identity("bob"), CLUSTER, ROOM, &roster, NOW);
    let of_later_epoch = OutboundSession::for_epoch(scene.alice(), CLUSTER, ROOM, (9, roster.head()), NOW);
    let of_other_roster =
        OutboundSession::for_epoch(scene.alice(), CLUSTER, ROOM, (roster.epoch(), vec![3; 32].into()), NOW);
    for session in [bobs, of_later_epoch, of_other_roster] {
        assert_eq!(open(&session, &session.id()), Err(Refusal::BadCert));
    }
}

fn set_history_sharing(events: &mut Events, share_history: bool) {
    events.push(&identity("alice"), |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(RoomPolicy { encrypt: true, persist: true, share_history, ..RoomPolicy::default() });
    });
}

#[test]
fn a_new_member_waits_for_shared_history_until_the_join_is_twenty_seconds_old() {
    let alice = identity("alice");
    let mut events = Events::of(&alice);
    set_history_sharing(&mut events, true);
    events.add(&alice, &identity("bob"), RoomRole::Member);
    let roster = events.roster().expect("signed");
    let wait = |sequence, now_ms| shared_history_wait(&roster, "bob", sequence, now_ms).map(|(_, wait)| wait);

    // Sharing begins at sequence 2, and Bob joins at 4.
    assert_eq!(wait(3, NOW), Some(Duration::from_secs(20)));
    assert_eq!(wait(3, NOW + 18_000), Some(Duration::from_secs(2)));
    assert_eq!(wait(3, NOW + 20_001), None);
    assert_eq!(wait(3, NOW - 3_600_000), None, "the join is dated an hour ahead");
    assert_eq!(wait(1, NOW), None, "the message is not shared");
    assert_eq!(wait(5, NOW), None, "the message is not history");
}

#[test]
fn a_member_who_joined_while_nothing_was_shared_does_not_wait_for_history() {
    let alice = identity("alice");
    let mut events = Events::of(&alice);
    set_history_sharing(&mut events, true);
    set_history_sharing(&mut events, false);
    events.add(&alice, &identity("bob"), RoomRole::Member);
    set_history_sharing(&mut events, true);
    let roster = events.roster().expect("signed");

    assert!(roster.shares_history_at(3));
    assert_eq!(shared_history_wait(&roster, "bob", 3, NOW), None);
}
