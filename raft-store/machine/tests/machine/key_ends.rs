//! The ends of keys: their verification, with the vectors that the Go SDK shares, and meta's rules.

use prost::Message;
use serde_json::{Value, json};
use unibus_machine::level::KEY_HOLDERS_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::log::KeyEndPut;
use unibus_proto::log::proposal::Command;
use unibus_proto::v1::KeyEndExtent::{Access, Certificates, Permanent, Unspecified};
use unibus_proto::v1::{
    CertificatePath, KeyEnd, KeyEndExtent, KeyEndProof, ListKeyEndsResponse, Signed, UserCertificate, UserRole,
    UserStatus,
};
use unibus_trust::{CertificateError, is_void, learn_key_ends};

use crate::certificates::{
    ROOT, accepted, admin, certified, change, invitation, key, member, path, put, request_id, rooted, rooted_at,
};
use crate::common::{CLUSTER, Log, Person};
use crate::plaintext::code;
use crate::quotas::create;

const END_MS: u64 = 10;

fn end_of(user: &str, extent: KeyEndExtent) -> KeyEnd {
    KeyEnd {
        user: user.into(),
        key_id: KeyId::of(&key(user)).to_bytes(),
        extent: extent.into(),
        created_ms: END_MS,
        root: Person::new(ROOT).fingerprint(),
        kept: None,
    }
}

fn end_of_device(user: &str) -> KeyEnd {
    KeyEnd { key_id: KeyId::of_device(&key(user), &Person::new(user).device().0).to_bytes(), ..end_of(user, Permanent) }
}

/// Signs an end as the user of `certificate`, whom the root has certified with it.
fn signed_by(certificate: UserCertificate, end: &KeyEnd) -> KeyEndProof {
    let issuer = Person::new(&certificate.user);
    KeyEndProof {
        end: Some(Signed::sign(CLUSTER, end, &[&issuer.device_key])),
        issuer: Some(issuer.proof()),
        path: Some(path(&[certificate])),
    }
}

fn after_the_end(certificate: UserCertificate) -> UserCertificate {
    UserCertificate { created_ms: END_MS + 1, ..certificate }
}

fn vector(name: &str, known: &[KeyEnd], ends: &[KeyEndProof], path: &CertificatePath, expected: bool) -> Value {
    let mut before = EndedKeys::default();
    known.iter().for_each(|end| _ = before.insert(KeyId::of(&end.key_id), End::of(end)));
    let learnt = learn_key_ends(CLUSTER, &key(ROOT), &before, ends);
    assert_eq!(is_void(path, |id| learnt.get(id)), expected, "{name}");
    let answer = ListKeyEndsResponse { ends: ends.to_vec(), next_page_token: String::new() };
    json!({
        "name": name,
        "cluster": hex::encode(CLUSTER.0),
        "root": hex::encode(key(ROOT)),
        "known": before,
        "ends": hex::encode(answer.encode_to_vec()),
        "learnt": learnt,
        "marks": learnt.marks().fold(0, |all, mark| all ^ mark),
        "path": hex::encode(path.encode_to_vec()),
        "is_void": expected,
    })
}

#[test]
fn ends_get_the_verdicts_of_the_shared_vectors() {
    let by_root = |end: KeyEnd| signed_by(admin(ROOT), &end);
    let through_alice = &path(&[member("bob"), admin("alice")]);
    let dated_later = &path(&[after_the_end(member("bob")), admin("alice")]);
    let renewed = &path(&[member("bob"), after_the_end(admin("alice"))]);
    let invited = &accepted(invitation("bob"), ["token", "bob"]);
    let voids = |name, end, path| vector(name, &[], &[by_root(end)], path, true);
    let spares = |name, end, path| vector(name, &[], &[by_root(end)], path, false);
    let bobs_end = &end_of("bob", Access);
    let by_eve = signed_by(admin("eve"), bobs_end);
    let lift = KeyEnd { created_ms: END_MS + 1, ..end_of("eve", Certificates) };
    let lift_for_alice = KeyEnd { created_ms: END_MS + 1, ..end_of("alice", Certificates) };
    let certified_again = &path(&[UserCertificate { created_ms: END_MS + 2, ..admin("alice") }]);
    let mut altered = by_root(end_of("eve", Access));
    altered.end.as_mut().unwrap().payload = bobs_end.encode_to_vec().into();

    let vectors = json!([
        voids("the key itself", end_of("bob", Access), through_alice),
        voids("its issuer", end_of("alice", Permanent), renewed),
        voids("its issuer's device", end_of_device("alice"), through_alice),
        voids("a demoted issuer who dates a certificate later", end_of("alice", Certificates), dated_later),
        voids("a withdrawn invitation", end_of("token", Permanent), invited),
        voids("a key that has accepted an invitation", end_of("bob", Certificates), invited),
        spares("an issuer who was certified again", end_of("alice", Certificates), renewed),
        spares("another key", end_of("eve", Permanent), through_alice),
        spares("the root", end_of(ROOT, Permanent), &path(&[admin(ROOT)])),
        spares("no extent", end_of("bob", Unspecified), through_alice),
        spares("another root", KeyEnd { root: vec![1; 32].into(), ..bobs_end.clone() }, through_alice),
        spares("a long id", KeyEnd { key_id: key("bob").to_vec().into(), ..bobs_end.clone() }, through_alice),
        vector("an altered end", &[], &[altered], through_alice, false),
        vector("an end by a member", &[], &[signed_by(member("eve"), bobs_end)], through_alice, false),
        vector("an end without a path", &[], &[KeyEndProof { path: None, ..by_eve.clone() }], through_alice, false),
        vector(
            "an admin's end outlasts it",
            &[],
            &[by_root(end_of("eve", Access)), by_eve.clone()],
            through_alice,
            true
        ),
        vector(
            "an end by a known thief",
            &[end_of("eve", Access)],
            std::slice::from_ref(&by_eve),
            through_alice,
            false
        ),
        vector("an end by a stolen device", &[end_of_device("eve")], &[by_eve], through_alice, false),
        vector(
            "an end by a reinstated admin",
            &[end_of("eve", Access)],
            &[signed_by(UserCertificate { created_ms: END_MS + 2, ..admin("eve") }, bobs_end), by_root(lift)],
            through_alice,
            true
        ),
        vector(
            "a reinstatement",
            &[end_of("alice", Access)],
            &[by_root(lift_for_alice.clone())],
            certified_again,
            false
        ),
        vector(
            "a revoked admin who signs its own reinstatement",
            &[],
            &[by_root(end_of("alice", Access)), signed_by(admin("alice"), &lift_for_alice)],
            certified_again,
            true
        ),
        vector(
            "a permanent end stays",
            &[end_of("alice", Permanent)],
            &[by_root(lift_for_alice)],
            certified_again,
            true
        ),
    ]);
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/tests/key-ends.json");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(file, format!("{vectors:#}\n")).unwrap();
    }
    let saved: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    assert!(saved == vectors, "{file} differs; UPDATE=1 writes it again");
}

fn put_end(log: &mut Log, issuer: &str, end: &KeyEnd) -> Option<ErrorCode> {
    let proof = Some(KeyEndProof { path: None, ..signed_by(admin(issuer), end) });
    let put = KeyEndPut { request_id: request_id(log), proof, actor: issuer.into(), origin: String::new() };
    code(log.answer(Command::KeyEndPut(put)))
}

#[test]
fn only_a_key_that_is_given_up_ends_and_only_by_an_admin_who_stays() {
    let mut log = rooted();
    put(&mut log, "alice", &member("bob"));
    assert_eq!(put_end(&mut log, "alice", &end_of("bob", Access)), Some(ErrorCode::Forbidden), "bob is active");
    assert_eq!(put_end(&mut log, "bob", &end_of("alice", Certificates)), Some(ErrorCode::Forbidden));
    assert_eq!(put_end(&mut log, "alice", &end_of("alice", Certificates)), Some(ErrorCode::Forbidden));
    assert_eq!(put_end(&mut log, "alice", &end_of(ROOT, Certificates)), Some(ErrorCode::Invalid));
    assert_eq!(log.machine.root().unwrap().key_ends, 0);

    change(&mut log, "bob", UserRole::Member, UserStatus::Revoked);
    assert_eq!(put_end(&mut log, "alice", &end_of("bob", Permanent)), Some(ErrorCode::Forbidden), "bob may return");
    assert_eq!(put_end(&mut log, "alice", &end_of("bob", Access)), None);
    assert_eq!(certified(&log, "bob"), Err(CertificateError::Missing));

    let marks = log.machine.root().unwrap().key_ends;
    assert_eq!(put_end(&mut log, "alice", &KeyEnd { created_ms: 1, ..end_of("bob", Certificates) }), None);
    assert_eq!(log.machine.root().unwrap().key_ends, marks, "an earlier end changes nothing");
}

#[test]
fn a_key_in_use_does_not_end_under_another_name() {
    for (level, expected) in [(KEY_HOLDERS_LEVEL - 1, None), (KEY_HOLDERS_LEVEL, Some(ErrorCode::Forbidden))] {
        let mut log = rooted_at(level);
        let misnamed = KeyEnd { user: "nobody".into(), ..end_of("bob", Permanent) };
        assert_eq!(put_end(&mut log, "alice", &misnamed), expected, "at level {level}");
    }
}

#[test]
fn a_demoted_admin_creates_rooms_once_the_certificates_have_ended() {
    let mut log = rooted();
    put(&mut log, "alice", &member("bob"));
    change(&mut log, "alice", UserRole::Member, UserStatus::Active);
    assert_eq!(create(&mut log, "alice", "ops"), Some(ErrorCode::Forbidden));

    assert_eq!(put_end(&mut log, ROOT, &end_of("alice", Certificates)), None);
    assert_eq!(create(&mut log, "alice", "ops"), None);
    assert_eq!(certified(&log, "bob"), Err(CertificateError::Missing));
    assert_eq!(put(&mut log, ROOT, &after_the_end(member("alice"))), None);
    assert!(!certified(&log, "alice").unwrap().is_admin);
}
