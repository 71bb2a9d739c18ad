//! One-time keys, mailboxes and backups: a key that was handed out stays so, whatever is retried.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use proptest::prelude::*;
use prost::Message;
use unibus_machine::level::ROLLBACKS_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply as CommandReply;
use unibus_proto::log::{
    AccessChanged, BackupBegin, BackupPut, DeviceListPut, EpochBumps, FeatureLevel, KeysClaim, KeysPublish, MailSend,
    MailTaken, PublishGroup, Recovery, RevocationSettled, RoomCreate, UserAttach,
};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    BackedUpKey, DeviceEnd, DeviceList, DeviceName, EndedDevice, EpochBump, KeyBackup, OneTimeKey, OutgoingMail,
    OutgoingMessage, RoomPolicy, RoomRole, RosterOp, SealedBody, Signed, UserStatus,
};

use crate::common::{self, CLUSTER, Log, PLAIN, Person, copy_of, derive, short};

fn name(person: &Person) -> DeviceName {
    DeviceName { user: person.handle.to_string(), device_id: person.bundle.device_id.clone() }
}

fn key(person: &Person, key_id: u64, fallback: bool, seed: &str) -> Signed {
    let DeviceName { user, device_id } = name(person);
    let key = derive::<32>(&format!("{user} {key_id} {seed}")).to_vec().into();
    Signed::sign(CLUSTER, &OneTimeKey { user, device_id, key_id, key, fallback }, &[&person.device_key])
}

fn publish(person: &Person, ids: std::ops::RangeInclusive<u64>, fallback: bool) -> Command {
    Command::KeysPublish(KeysPublish {
        device: Some(name(person)),
        one_time_keys: ids.map(|id| key(person, id, false, "")).collect(),
        fallback_key: fallback.then(|| key(person, 1, true, "fallback")),
        replace: false,
        reads_keyrings: false,
    })
}

fn claim(request: u8, claimant: &Person, of: &[&Person]) -> Command {
    Command::KeysClaim(KeysClaim {
        request_id: vec![request; 16].into(),
        claimant: Some(name(claimant)),
        devices: of.iter().map(|person| name(person)).collect(),
    })
}

/// The ids of the claimed keys; 0 for none, and negative for the fallback key.
fn ids(answer: &CommandReply) -> Vec<i64> {
    let CommandReply::Claimed(claimed) = answer else { panic!("{answer:?}") };
    let id = |signed: &Signed| {
        let key: OneTimeKey = signed.decode_unverified().unwrap();
        if key.fallback { -1 } else { key.key_id as i64 }
    };
    claimed.keys.iter().map(|claimed| claimed.key.as_ref().map_or(0, id)).collect()
}

#[test]
fn a_one_time_key_is_handed_out_once_and_a_retry_gets_the_same() {
    let (alice, bob, mallory) = (Person::new("alice"), Person::new("bob"), Person::new("mallory"));
    let mut log = Log::with_devices(&[&alice, &bob]);
    let CommandReply::Keys(pool) = log.answer(publish(&bob, 1..=3, true)) else { panic!("keys") };
    assert_eq!((pool.available, pool.highest_id, pool.fallback_used), (3, 3, false));
    assert_eq!(ids(&log.answer(claim(1, &alice, &[&bob, &mallory]))), [1, 0], "nobody knows a device of mallory");
    assert_eq!(ids(&log.answer(claim(1, &alice, &[&bob, &mallory]))), [1, 0], "a retry");
    assert_eq!(ids(&log.answer(claim(2, &alice, &[&bob]))), [2]);
    let CommandReply::Keys(pool) = log.answer(publish(&bob, 1..=3, false)) else { panic!("keys") };
    assert_eq!((pool.available, pool.highest_id), (1, 3), "what was taken does not come back");
    assert_eq!(ids(&log.answer(claim(3, &alice, &[&bob, &bob, &bob]))), [3, -1, -1]);
    let CommandReply::Keys(pool) = log.answer(publish(&bob, 4..=4, false)) else { panic!("keys") };
    assert_eq!((pool.available, pool.fallback_used), (1, true), "the owner learns that the pool was empty");

    let other = KeysPublish {
        device: Some(name(&bob)),
        one_time_keys: vec![key(&bob, 4, false, "another")],
        ..KeysPublish::default()
    };
    let CommandReply::Rejected(reject) = log.answer(Command::KeysPublish(other)) else { panic!("a rolled back store") };
    assert_eq!(reject.code, "ID_REUSED");
    let foreign = KeysPublish {
        device: Some(name(&bob)),
        one_time_keys: vec![key(&alice, 5, false, "")],
        ..KeysPublish::default()
    };
    assert!(matches!(log.answer(Command::KeysPublish(foreign)), CommandReply::Rejected(_)), "a key of another device");
}

#[test]
fn a_device_that_was_set_back_replaces_the_keys_that_it_has_lost() {
    let (alice, bob) = (Person::new("alice"), Person::new("bob"));
    let mut log = Log::with_devices(&[&alice, &bob]);
    log.answer(publish(&bob, 1..=5, true));
    assert_eq!(ids(&log.answer(claim(1, &alice, &[&bob]))), [1]);
    let Command::KeysPublish(anew) = publish(&bob, 6..=7, false) else { panic!("keys") };
    let anew = Command::KeysPublish(KeysPublish { replace: true, ..anew });
    for _ in 0..2 {
        let CommandReply::Keys(pool) = log.answer(anew.clone()) else { panic!("keys") };
        assert_eq!((pool.available, pool.highest_id), (2, 7), "also when nobody heard the answer");
    }
    assert_eq!(ids(&log.answer(claim(2, &alice, &[&bob]))), [6]);
    let CommandReply::Keys(pool) = log.answer(anew) else { panic!("keys") };
    assert_eq!(pool.available, 1, "what was taken does not come back");
    assert_eq!(ids(&log.answer(claim(3, &alice, &[&bob, &bob]))), [7, 0], "nor does the old fallback key");
}

#[test]
fn keys_from_before_a_recovery_are_not_handed_out() {
    let (alice, bob) = (Person::new("alice"), Person::new("bob"));
    let mut log = Log::with_devices(&[&alice, &bob]);
    log.answer(publish(&bob, 1..=5, true));
    log.answer(Command::Recovery(Recovery { node_id: 1, ..Recovery::default() }));
    assert_eq!(ids(&log.answer(claim(1, &alice, &[&bob]))), [-1], "each may have been, and that was lost");
    let CommandReply::Keys(pool) = log.answer(publish(&bob, 4..=7, false)) else { panic!("keys") };
    assert_eq!((pool.available, pool.highest_id), (2, 7), "also when they are published again");
    assert_eq!(ids(&log.answer(claim(2, &alice, &[&bob]))), [6]);
}

#[test]
fn nobody_drains_a_pool_alone() {
    let (alice, bob, mallory) = (Person::new("alice"), Person::new("bob"), Person::new("mallory"));
    let mut log = Log::with_devices(&[&alice, &bob, &mallory]);
    log.answer(publish(&bob, 1..=50, true));
    let greedy = log.answer(claim(1, &mallory, &[&bob; 30]));
    assert_eq!(ids(&greedy).iter().filter(|id| **id > 0).count(), 20, "the fallback key for the rest");
    assert_eq!(ids(&log.answer(claim(2, &alice, &[&bob]))), [21]);
    log.answer(publish(&bob, 51..=51, false));
    assert_eq!(ids(&log.answer(claim(3, &mallory, &[&bob]))), [22], "bob has made new ones");
}

fn letter(to: &Person, text: &str) -> OutgoingMail {
    OutgoingMail { to: Some(name(to)), kind: 1, ciphertext: Bytes::copy_from_slice(text.as_bytes()) }
}

fn send(request: u8, from: &Person, mail: Vec<OutgoingMail>) -> Command {
    Command::MailSend(MailSend { request_id: vec![request; 16].into(), from: Some(name(from)), mail })
}

#[test]
fn letters_after_a_restore_follow_all_lost_ones_and_count_as_not_taken() {
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    let mut log = Log::with_devices(&[&alice, &bob]);
    let take = |up_to| Command::MailTaken(MailTaken { device: Some(name(&bob)), up_to });
    let taken = |log: &mut Log| match log.answer(publish(&bob, 1..=1, false)) {
        CommandReply::Keys(pool) => pool.letters_taken,
        other => panic!("{other:?}"),
    };
    log.answer(send(1, &alice, vec![letter(&bob, "taken"), letter(&bob, "waiting")]));
    log.answer(take(1));

    log.answer(Command::Recovery(Recovery { node_id: 1, history: 7, ..Recovery::default() }));
    log.answer(send(2, &alice, vec![letter(&bob, "new"), letter(&alice, "first")]));

    let first_new = 7_001;
    let sequences = |log: &Log, person: &Person| {
        log.machine.mail(&person.handle, person.device(), 0).iter().map(|mail| mail.sequence).collect::<Vec<_>>()
    };
    assert_eq!(sequences(&log, &bob), [2, first_new]);
    assert_eq!(sequences(&log, &alice), [first_new], "also in a mailbox that the backup lacks");
    assert_eq!(taken(&mut log), 1);
    log.answer(take(5));
    assert_eq!(taken(&mut log), 2);
    log.answer(take(first_new));
    assert_eq!(taken(&mut log), first_new);
}

#[test]
fn two_restores_of_a_backup_whose_log_time_is_ahead_share_no_letter_sequence_and_no_keyring() {
    let alice = Person::new("alice");
    let after = |histories: &[u64]| {
        let mut log = Log::with_devices(&[&alice]);
        for &history in histories {
            log.answer(Command::Recovery(Recovery { node_id: 1, history, ..Recovery::default() }));
        }
        log.answer(send(1, &alice, vec![letter(&alice, "new")]));
        let sequence = log.machine.mail(&alice.handle, alice.device(), 0)[0].sequence;
        (sequence, log.machine.group_row().recovered_ms)
    };

    assert_eq!(after(&[7]), (7_001, 7));
    assert_eq!(after(&[8]), (8_001, 8));
    assert!(after(&[8, 7]).0 > 8_001, "the clock of the second restore was behind");
}

#[test]
fn a_device_that_has_read_letters_which_a_rollback_has_lost_gets_the_new_ones() {
    let alice = Person::new("alice");
    let mut log = Log::with_devices(&[&alice]);
    log.answer(Command::FeatureLevel(FeatureLevel { level: ROLLBACKS_LEVEL }));
    let copy = copy_of(&log.machine);
    log.answer(send(1, &alice, vec![letter(&alice, "lost"), letter(&alice, "lost too")]));
    let read = log.machine.mail(&alice.handle, alice.device(), 0)[1].sequence;

    log.machine = copy;
    log.restart_after(100);
    log.answer(send(2, &alice, vec![letter(&alice, "new")]));

    let unread = log.machine.mail(&alice.handle, alice.device(), read);
    assert_eq!(unread.iter().map(|mail| &mail.ciphertext).collect::<Vec<_>>(), ["new"]);
    let CommandReply::Keys(pool) = log.answer(publish(&alice, 1..=1, false)) else { panic!("keys") };
    assert_eq!(pool.letters_taken, 0, "the device would take its key store for an outdated one");
}

#[test]
fn letters_come_in_order_once_and_stay_until_they_are_taken() {
    let (alice, bob, mallory) = (Person::new("alice"), Person::new("bob"), Person::new("mallory"));
    let mut log = Log::with_devices(&[&alice, &bob]);
    let first = send(1, &alice, vec![letter(&bob, "one"), letter(&mallory, "lost"), letter(&bob, "two")]);
    for _ in 0..2 {
        let CommandReply::Sent(sent) = log.answer(first.clone()) else { panic!("sent") };
        assert_eq!(sent.undelivered.len(), 1, "{sent:?}");
        assert_eq!(sent.undelivered[0].code, "DEVICE_NOT_FOUND");
    }
    log.answer(send(2, &alice, vec![letter(&bob, "three")]));
    let read = |log: &Log, after| {
        let mail = log.machine.mail(&bob.handle, bob.device(), after);
        mail.into_iter().map(|mail| (mail.sequence, mail.ciphertext)).collect::<Vec<_>>()
    };
    let text = |text: &'static str| Bytes::from_static(text.as_bytes());
    assert_eq!(read(&log, 0), [(1, text("one")), (2, text("two")), (3, text("three"))]);
    let take = |up_to| Command::MailTaken(MailTaken { device: Some(name(&bob)), up_to });
    log.answer(take(2));
    log.answer(take(1));
    let CommandReply::Keys(pool) = log.answer(publish(&bob, 1..=1, false)) else { panic!("keys") };
    assert_eq!(pool.letters_taken, 2, "a device that has read less was set back");
    assert_eq!(read(&log, 0), [(3, text("three"))]);
    let huge = || letter(&bob, &"x".repeat(64 << 10));
    let CommandReply::Sent(sent) = log.answer(send(3, &alice, (0..250).map(|_| huge()).collect())) else {
        panic!("sent")
    };
    assert!(sent.undelivered.is_empty());
    let CommandReply::Sent(sent) = log.answer(send(4, &alice, (0..10).map(|_| huge()).collect())) else {
        panic!("sent")
    };
    assert_eq!(sent.undelivered.len(), 5, "16 MiB fit");
    assert!(sent.undelivered.iter().all(|letter| letter.code == "QUOTA_EXCEEDED"));
    log.answer(take(u64::MAX));
    log.answer(send(5, &alice, vec![letter(&bob, "again")]));
    assert_eq!(read(&log, 0), [(259, text("again"))]);
}

fn begin_backup(of: &Person, signer: &Person, version: u64) -> Command {
    let key_check = vec![version as u8; 32].into();
    let backup = KeyBackup { user: of.handle.to_string(), version, key_check, created_ms: 1, revoked_devices: None };
    Command::BackupBegin(BackupBegin { backup: Some(Signed::sign(CLUSTER, &backup, &[&signer.user_key])) })
}

fn put_backup(of: &Person, version: u64, keys: std::ops::Range<u64>, first_index: u32) -> Command {
    let key = |n: u64| {
        let sealed = format!("key {n} from {first_index}").into_bytes().into();
        BackedUpKey {
            session_id: derive::<32>(&format!("session {n}")).to_vec().into(),
            first_index,
            sealed,
            is_keyring: false,
        }
    };
    Command::BackupPut(BackupPut { user: of.handle.to_string(), version, keys: keys.map(key).collect() })
}

#[test]
fn a_backup_is_its_users_and_keeps_the_key_that_opens_more() {
    let (alice, mallory) = (Person::new("alice"), Person::new("mallory"));
    let mut log = Log::with_devices(&[&alice]);
    let code = |answer: &CommandReply| {
        if let CommandReply::Rejected(reject) = answer { reject.code.clone() } else { "ok".into() }
    };
    assert_eq!(code(&log.answer(begin_backup(&alice, &mallory, 1))), "INVALID", "a planted one");
    assert_eq!(code(&log.answer(put_backup(&alice, 1, 0..1, 5))), "SEQUENCE_MISMATCH", "there is none");
    for _ in 0..2 {
        assert_eq!(code(&log.answer(begin_backup(&alice, &alice, 1))), "ok");
    }
    assert_eq!(code(&log.answer(put_backup(&alice, 1, 0..250, 5))), "ok");
    assert_eq!(code(&log.answer(put_backup(&alice, 1, 0..2, 3))), "ok");
    assert_eq!(code(&log.answer(put_backup(&alice, 1, 1..3, 4))), "ok");
    let indexes = |log: &Log, version| {
        let mut found = BTreeMap::<u32, u32>::new();
        let keys = log.machine.backed_up_keys(&alice.handle, version, None);
        keys.iter().for_each(|key| *found.entry(key.first_index).or_default() += 1);
        found.into_iter().collect::<Vec<_>>()
    };
    assert_eq!(indexes(&log, 1), [(3, 2), (4, 1), (5, 247)]);
    assert_eq!(log.machine.key_backup(&alice.handle).map(|backup| backup.keys), Some(250));

    assert_eq!(code(&log.answer(begin_backup(&alice, &alice, 3))), "SEQUENCE_MISMATCH");
    assert_eq!(code(&log.answer(begin_backup(&alice, &alice, 2))), "ok");
    assert_eq!(code(&log.answer(put_backup(&alice, 1, 0..1, 0))), "SEQUENCE_MISMATCH", "of the one before");
    assert_eq!((indexes(&log, 1), indexes(&log, 2)), (vec![], vec![]), "it is forgotten");
}

fn create_encrypted(creator: &Person, subject: &str) -> Command {
    let event = creator.create_event(subject, RoomPolicy { encrypt: true, ..PLAIN });
    Command::RoomCreate(RoomCreate {
        event: Some(creator.sign(&event)),
        actor: Some(creator.proof()),
        until_acked: true,
        ..Default::default()
    })
}

pub fn sealed(epoch: u64, session: usize) -> OutgoingMessage {
    let (session_id, ciphertext) = (vec![1; session].into(), Bytes::from_static(b"?"));
    let body = SealedBody { session_id, epoch, ciphertext, ..SealedBody::default() };
    OutgoingMessage { body: body.encode_to_vec().into(), ..OutgoingMessage::default() }
}

#[test]
fn an_encrypted_room_takes_sealed_messages_of_its_epoch_only() {
    let (alice, bob) = (Person::new("alice"), Person::new("bob"));
    let mut log = Log::shard();
    log.answer(create_encrypted(&alice, "a.b"));
    let mut number = 0;
    let mut say = |log: &mut Log, message: OutgoingMessage| {
        number += 1;
        let group = PublishGroup { messages: vec![message], ..alice.group("a.b", "p", number, &[]) };
        let first = short(&log.publish(group.clone()));
        assert_eq!(short(&log.publish(group)).len(), 1, "a retry is answered");
        first.join(" ")
    };
    assert_eq!(say(&mut log, sealed(0, 32)), "1 stored at 1");
    assert_eq!(say(&mut log, common::message("in clear")), "1 NOT_ENCRYPTED");
    assert_eq!(say(&mut log, sealed(0, 31)), "1 NOT_ENCRYPTED");
    assert_eq!(say(&mut log, sealed(1, 32)), "1 EPOCH_STALE");
    log.add_member(&alice, "a.b", &bob, RoomRole::Member);
    assert_eq!(say(&mut log, sealed(0, 32)), "1 stored at 3", "who comes is told the key, nobody loses one");
    log.roster(&alice, "a.b", |event| {
        event.set_op(RosterOp::Remove);
        event.subject_user = "bob".into();
    });
    assert_eq!(say(&mut log, sealed(0, 32)), "1 EPOCH_STALE");
    assert_eq!(say(&mut log, sealed(1, 32)), "1 stored at 5");
}

/// The next device list of a user whose only device ends, or has ended.
fn end_device(log: &Log, of: &Person, reason: DeviceEnd) -> Command {
    let row = log.machine.devices(&of.handle).expect("the user is attached");
    let list = DeviceList {
        user: of.handle.to_string(),
        version: row.version + 1,
        previous_hash: row.hash,
        bundle_hashes: vec![],
        ended: vec![EndedDevice { device_id: of.bundle.device_id.clone(), reason: reason.into() }],
    };
    let device_list = Some(Signed::sign(CLUSTER, &list, &[&of.user_key]));
    Command::DeviceListPut(DeviceListPut { device_list, bundles: vec![] })
}

/// The same user with a new identity.
fn reborn(handle: &str) -> Person {
    let mut person = Person::with_device(handle, "new machine");
    person.user_key = SigningKey::from_bytes(&derive(&format!("{handle} again")));
    person.bundle.user_key_fingerprint = sha256(&person.public_key()).to_vec().into();
    person
}

fn first_list(of: &Person) -> Command {
    let bundle = of.signed_bundle();
    let bundle_hashes = vec![bundle.payload_hash().to_vec().into()];
    let list = DeviceList { user: of.handle.to_string(), version: 1, bundle_hashes, ..DeviceList::default() };
    let device_list = Some(Signed::sign(CLUSTER, &list, &[&of.user_key]));
    Command::DeviceListPut(DeviceListPut { device_list, bundles: vec![bundle] })
}

/// The change that meta sends to a shard after bob's key was replaced.
fn told_key(version: u64, status: UserStatus, user_key: Bytes) -> Command {
    let key_fingerprint = sha256(&user_key).to_vec().into();
    let (principal, status) = ("bob".into(), status.into());
    Command::AccessChanged(AccessChanged {
        principal,
        version,
        status,
        key_fingerprint,
        user_key,
        ..AccessChanged::default()
    })
}

#[test]
fn p6_a_replaced_key_ends_all_devices_of_the_one_before() {
    let (alice, stolen, bob) = (Person::new("alice"), Person::new("bob"), reborn("bob"));
    let mut log = Log::with_devices(&[&alice, &stolen]);
    log.answer(create_encrypted(&alice, "a.b"));
    log.add_member(&alice, "a.b", &stolen, RoomRole::Member);
    log.answer(publish(&stolen, 1..=3, true));
    log.answer(send(1, &alice, vec![letter(&stolen, "for the stolen machine")]));
    log.answer(begin_backup(&stolen, &stolen, 1));
    log.answer(put_backup(&stolen, 1, 1..3, 0));

    for (version, status) in [(7, UserStatus::Revoked), (7, UserStatus::Revoked), (8, UserStatus::Active)] {
        log.answer(told_key(version, status, bob.public_key()));
    }
    assert_eq!(log.machine.device(&bob.handle, stolen.device()), None);
    assert_eq!(log.machine.revocation(&bob.handle), Some(1), "rooms get another epoch, once");
    assert_eq!(ids(&log.answer(claim(2, &alice, &[&stolen]))), [0], "nobody seals for it");
    let code = |answer: CommandReply| match answer {
        CommandReply::Rejected(reject) => Some(reject.error_code()),
        _ => None,
    };
    let attach = |of: &Person| UserAttach { handle: "bob".into(), user_key: of.public_key() };
    assert_eq!(code(log.answer(Command::UserAttach(attach(&stolen)))), Some(ErrorCode::AlreadyExists));
    assert_eq!(code(log.answer(first_list(&stolen))), Some(ErrorCode::Invalid), "nor does it come back");
    let kept = log.machine.key_backup(&bob.handle).expect("its recovery key opens it still");
    assert_eq!((kept.version, kept.keys), (1, 2));

    log.answer(first_list(&bob));
    assert!(log.machine.device(&bob.handle, bob.device()).is_some());
    log.answer(told_key(9, UserStatus::Active, bob.public_key()));
    assert!(log.machine.device(&bob.handle, bob.device()).is_some(), "told again, and nothing ends");
    let pinned = log.machine.member(common::room_id("a.b"), &bob.handle).expect("a member still").key_fingerprint;
    assert_eq!(pinned, stolen.fingerprint(), "whom the room's admins have signed only they change");
}

#[test]
fn p6_who_never_signed_in_does_not_do_so_with_a_replaced_key() {
    let (stolen, bob) = (Person::new("bob"), reborn("bob"));
    let mut log = Log::shard();
    log.answer(told_key(3, UserStatus::Active, bob.public_key()));
    let attach = |of: &Person| UserAttach { handle: "bob".into(), user_key: of.public_key() };
    assert_eq!(log.refused(Command::UserAttach(attach(&stolen))).error_code(), ErrorCode::AlreadyExists);
    log.answer(Command::UserAttach(attach(&bob)));
}

#[test]
fn p6_after_a_revocation_each_encrypted_room_has_one_new_epoch() {
    let (alice, bob) = (Person::new("alice"), Person::new("bob"));
    let mut log = Log::with_devices(&[&alice, &bob]);
    let (room, other) = (common::room_id("a.b"), common::room_id("a.c"));
    log.answer(create_encrypted(&alice, "a.b"));
    log.answer(create_encrypted(&alice, "a.c"));
    log.answer(alice.create("a.plain"));
    for subject in ["a.b", "a.plain"] {
        log.add_member(&alice, subject, &bob, RoomRole::Member);
    }
    let (mut rooms_of_bob, mut after) = (Vec::new(), None);
    loop {
        let (found, next) = log.machine.encrypted_rooms_of(&bob.handle, after, 1);
        rooms_of_bob.extend(found);
        after = next;
        if next.is_none() {
            break;
        }
    }
    assert_eq!(rooms_of_bob, [room], "neither carol's room nor an unencrypted one");

    log.answer(end_device(&log, &bob, DeviceEnd::Retired));
    assert_eq!(log.machine.revocation(&bob.handle), None, "the next keys are soon enough");
    log.answer(end_device(&log, &bob, DeviceEnd::Revoked));
    assert_eq!(log.machine.revocation(&bob.handle), Some(1));
    let room_ids = vec![room.to_bytes(), other.to_bytes()];
    let bumps = |revocation| EpochBumps { user: "bob".into(), revocation, room_ids: room_ids.clone() };
    for _ in 0..2 {
        log.answer(Command::EpochBumps(bumps(1)));
    }
    let bump = |epoch, from_sequence| EpochBump { epoch, from_sequence, user: "bob".into() };
    assert_eq!(log.machine.epoch_bumps(room, 0, 9), [bump(1, 2)], "told twice, done once");
    assert_eq!(log.machine.epoch_bumps(other, 0, 9), [], "bob is not a member of it");
    let say =
        |number, epoch| PublishGroup { messages: vec![sealed(epoch, 32)], ..alice.group("a.b", "p", number, &[]) };
    assert_eq!(short(&log.publish(say(1, 0))), ["1 EPOCH_STALE"]);
    assert_eq!(short(&log.publish(say(2, 1))), ["1 stored at 2"]);

    let told = AccessChanged {
        principal: "bob".into(),
        version: 7,
        status: UserStatus::Revoked.into(),
        ..AccessChanged::default()
    };
    for _ in 0..2 {
        log.answer(Command::AccessChanged(told.clone()));
    }
    let settled = |revocation| Command::RevocationSettled(RevocationSettled { user: "bob".into(), revocation });
    log.answer(settled(1));
    assert_eq!(log.machine.pending_revocations(9), from_ref(&bob.handle), "the user was revoked since");
    log.answer(Command::EpochBumps(bumps(2)));
    log.answer(settled(2));
    assert_eq!(log.machine.pending_revocations(9), []);
    assert_eq!(log.machine.epoch_bumps(room, 2, 9), [bump(2, 3)]);
}

#[test]
fn a_device_is_told_the_last_message_that_it_has_sealed() {
    let alice = Person::new("alice");
    let mut log = Log::shard();
    let room = common::room_id("a.b");
    log.answer(create_encrypted(&alice, "a.b"));
    assert_eq!(log.machine.last_sealed(room, alice.device()), None);
    for index in 0..200 {
        // The beginning of a Megolm message.
        let mut ciphertext = vec![3, 8];
        prost::encoding::encode_varint(index, &mut ciphertext);
        let (session_id, ciphertext) = (vec![1; 32].into(), ciphertext.into());
        let body = SealedBody { session_id, ciphertext, ..SealedBody::default() };
        let message = OutgoingMessage { body: body.encode_to_vec().into(), ..OutgoingMessage::default() };
        let producer = ["p", "q"][index as usize % 2];
        log.publish(PublishGroup { messages: vec![message], ..alice.group("a.b", producer, index / 2 + 1, &[]) });
    }
    let newest = (Bytes::from(vec![1; 32]), 199);
    assert_eq!(log.machine.last_sealed(room, alice.device()), Some(newest), "by whichever producer");
    assert_eq!(log.machine.last_sealed(room, Person::new("bob").device()), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// For any order of publishes, claims and retries, a key has one taker.
    #[test]
    fn no_schedule_hands_a_key_out_twice(steps in prop::collection::vec((0u8..4, 1u8..12), 1..60)) {
        let people = [Person::new("alice"), Person::new("bob"), Person::new("carol")];
        let mut log = Log::with_devices(&people.iter().collect::<Vec<_>>());
        let (mut next, mut answers, mut taken) = (1, BTreeMap::new(), BTreeSet::new());
        for (what, number) in steps {
            if what == 0 {
                // Begins with keys that may have been published before, as after a lost answer.
                let last = next + u64::from(number);
                log.answer(publish(&people[0], next.saturating_sub(3).max(1)..=last, false));
                next = last + 1;
                continue;
            }
            let claimant = &people[usize::from(what % 2) + 1];
            let found = ids(&log.answer(claim(number + 12 * (what % 2), claimant, &[&people[0]])));
            let is_new = answers.insert((what % 2, number), found.clone()).is_none_or(|before| {
                assert_eq!(before, found, "a retry is answered the same");
                false
            });
            prop_assert!(found[0] == 0 || !is_new || taken.insert(found[0]), "{found:?} was taken before");
        }
    }
}
