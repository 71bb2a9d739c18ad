//! The root and its certificates: their verification, with the vectors that the Go SDK shares, and meta's rules.

use bytes::Bytes;
use prost::Message;
use serde_json::{Value, json};
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::ClusterId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{CertificatePut, GrantChange, UserChange};
use unibus_proto::v1::{
    Acceptance, CertificateLink, CertificatePath, GetCertificatesResponse, Grant, Right, Signed, UserCertificate,
    UserRole, UserStatus,
};
use unibus_trust::{CertificateError, Certified, verify_certificates};

use crate::common::{CLUSTER, Log, Person, user_add};
use crate::invitations::{accept, invite, withdraw};
use crate::plaintext::{code, meta_at};
use crate::quotas::{create, last_audit, remove};

pub const ROOT: &str = "recovery";

pub fn key(name: &str) -> [u8; 32] {
    Person::new(name).fingerprint()[..].try_into().unwrap()
}

pub fn member(name: &str) -> UserCertificate {
    UserCertificate {
        user: name.into(),
        key_fingerprint: Person::new(name).fingerprint(),
        root: Person::new(ROOT).fingerprint(),
        ..UserCertificate::default()
    }
}

pub fn admin(name: &str) -> UserCertificate {
    UserCertificate { is_admin: true, ..member(name) }
}

fn creator(name: &str, filter: &str) -> UserCertificate {
    UserCertificate { creates: vec![filter.into()], ..member(name) }
}

pub fn invitation(name: &str) -> UserCertificate {
    UserCertificate { user: name.into(), is_invitation: true, ..member("token") }
}

fn link(issuer: &str, certificate: &UserCertificate) -> CertificateLink {
    let issuer = Person::new(issuer);
    CertificateLink {
        certificate: Some(Signed::sign(CLUSTER, certificate, &[&issuer.device_key])),
        issuer: Some(issuer.proof()),
    }
}

/// A path in which each certificate is issued by the user of the next, and the last by the root.
pub fn path(certificates: &[UserCertificate]) -> CertificatePath {
    let issuers = certificates.iter().skip(1).map(|next| next.user.as_str()).chain([ROOT]);
    CertificatePath {
        links: issuers.zip(certificates).map(|(issuer, it)| link(issuer, it)).collect(),
        acceptance: None,
    }
}

/// The path of an invitation, with an acceptance for bob's key.
pub fn accepted(certificate: UserCertificate, signers: [&str; 2]) -> CertificatePath {
    let acceptance = Acceptance { user: "bob".into(), user_key: Person::new("bob").public_key() };
    let keys = signers.map(|name| Person::new(name).user_key);
    CertificatePath { acceptance: Some(Signed::sign(CLUSTER, &acceptance, &keys.each_ref())), ..path(&[certificate]) }
}

fn vector(name: &str, user: &str, paths: Vec<CertificatePath>, error: &str) -> Value {
    let verified = verify_certificates(CLUSTER, &key(ROOT), &key(user), &paths);
    let found = match &verified {
        Ok(_) => "",
        Err(CertificateError::Missing) => "missing",
        Err(CertificateError::Overlong) => "overlong",
        Err(CertificateError::OtherRoot) => "other-root",
        Err(CertificateError::Forged(_)) => "forged",
        Err(other) => panic!("{name}: {other}"),
    };
    assert_eq!(found, error, "{name}: {verified:?}");
    let mut vector = json!({
        "name": name,
        "cluster": hex::encode(CLUSTER.0),
        "root": hex::encode(key(ROOT)),
        "key": hex::encode(key(user)),
        "response": hex::encode(GetCertificatesResponse { paths, root: None, end: None }.encode_to_vec()),
        "error": error,
    });
    if let Ok(certified) = verified {
        let (allowed, refused) = rights(&certified);
        vector["user"] = json!(certified.user.as_str());
        vector["is_admin"] = json!(certified.is_admin);
        vector["is_spare_admin"] = json!(certified.is_spare_admin);
        vector["may_create"] = json!(allowed);
        vector["may_not_create"] = json!(refused);
    }
    vector
}

/// The subjects of a sample that a key may create, and the others.
fn rights(certified: &Certified) -> (Vec<&'static str>, Vec<&'static str>) {
    let subjects = "billing.cards ops agent.bob.in agent.bob.to.eve agent.scout.to.bob agent.scout.to.bob.0123abcd \
                    agent.scout.to.bob.smith agent.scout.to.eve";
    subjects.split(' ').partition(|subject| certified.may_create(&subject.parse().unwrap()))
}

#[test]
fn paths_get_the_verdicts_of_the_shared_vectors() {
    let bobs = |name, path, error| vector(name, "bob", vec![path], error);
    let long = |links: usize| {
        path(&[member("bob")].into_iter().chain((1..links).map(|n| admin(&format!("a{n}")))).collect::<Vec<_>>())
    };
    let changed = |change: fn(&mut Vec<CertificateLink>)| {
        let mut path = long(2);
        change(&mut path.links);
        path
    };
    let elsewhere = |links: &mut Vec<CertificateLink>| {
        links[0].certificate = Some(Signed::sign(ClusterId([8; 16]), &member("bob"), &[&Person::new("a1").device_key]));
    };
    let promoted = |links: &mut Vec<CertificateLink>| {
        links[0].certificate.as_mut().unwrap().payload = admin("bob").encode_to_vec().into();
    };
    let foreign_device = |links: &mut Vec<CertificateLink>| {
        links[0] = link("eve", &member("bob"));
        links[0].issuer.as_mut().unwrap().user_key = Person::new("a1").public_key();
    };
    let spare = |name| UserCertificate { is_spare_admin: true, ..admin(name) };
    let renamed = UserCertificate { user: "eve".into(), ..member("bob") };
    let vectors = json!([
        bobs("a member", long(1), ""),
        bobs("an admin", path(&[admin("bob")]), ""),
        bobs("eight links", long(8), ""),
        bobs("an invitation", accepted(invitation("bob"), ["token", "bob"]), ""),
        vector("two grants", "bob", vec![path(&[creator("bob", "billing.>")]), path(&[creator("bob", "ops")])], ""),
        vector("the spare admin", ROOT, vec![path(&[spare(ROOT)])], ""),
        vector("no path", "bob", vec![], "missing"),
        bobs("nine links", long(9), "overlong"),
        vector("65 paths", "bob", vec![CertificatePath::default(); 65], "overlong"),
        bobs("65 filters", path(&[UserCertificate { creates: vec!["a".into(); 65], ..member("bob") }]), "overlong"),
        bobs("another root", path(&[UserCertificate { root: vec![1; 32].into(), ..member("bob") }]), "other-root"),
        bobs("no link", path(&[]), "forged"),
        bobs("another key", path(&[member("eve")]), "forged"),
        bobs("a bad filter", path(&[creator("bob", "a..b")]), "forged"),
        bobs("issued by a member", path(&[member("bob"), creator("eve", ">")]), "forged"),
        bobs("issued by a stranger", changed(|links| links[0] = link("eve", &member("bob"))), "forged"),
        bobs("no issuer", changed(|links| links[0].issuer = None), "forged"),
        bobs("cut before the root", changed(|links| links.truncate(1)), "forged"),
        bobs("another cluster", changed(elsewhere), "forged"),
        bobs("an altered payload", changed(promoted), "forged"),
        bobs("a foreign device", changed(foreign_device), "forged"),
        bobs("a spare admin that is not the root", path(&[spare("bob")]), "forged"),
        vector("the root by an admin", ROOT, vec![path(&[spare(ROOT), admin("alice")])], "forged"),
        vector("two names", "bob", vec![long(1), path(&[renamed])], "forged"),
        vector("an unused invitation", "token", vec![path(&[invitation("bob")])], "forged"),
        bobs("accepted without the token", accepted(invitation("bob"), ["eve", "bob"]), "forged"),
        bobs("accepted without the key", accepted(invitation("bob"), ["token", "eve"]), "forged"),
        bobs("another user's invitation", accepted(invitation("eve"), ["token", "bob"]), "forged"),
        bobs(
            "an invited admin",
            accepted(UserCertificate { is_admin: true, ..invitation("bob") }, ["token", "bob"]),
            "forged"
        ),
        bobs("an acceptance without an invitation", accepted(member("bob"), ["token", "bob"]), "forged"),
    ]);
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/tests/certificates.json");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(file, format!("{vectors:#}\n")).unwrap();
    }
    let saved: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    assert!(saved == vectors, "{file} differs; UPDATE=1 writes it again");
}

#[test]
fn the_room_for_an_agents_answers_belongs_to_its_two_sides() {
    let of =
        |certificate| rights(&verify_certificates(CLUSTER, &key(ROOT), &key("bob"), &[path(&[certificate])]).unwrap());
    assert_eq!(of(member("bob")).0, ["agent.bob.to.eve", "agent.scout.to.bob", "agent.scout.to.bob.0123abcd"]);
    assert_eq!(of(admin("bob")).1, ["agent.scout.to.bob.smith", "agent.scout.to.eve"]);
}

pub fn request_id(log: &Log) -> Bytes {
    u128::from(log.machine.group_row().audit_entries).to_be_bytes().to_vec().into()
}

fn replace(log: &mut Log, issuer: &str, certificate: &UserCertificate, replaced_root: Bytes) -> Option<ErrorCode> {
    let link = Some(link(issuer, certificate));
    let put = CertificatePut {
        request_id: request_id(log),
        link,
        replaced_root,
        actor: issuer.into(),
        ..CertificatePut::default()
    };
    code(log.answer(Command::CertificatePut(put)))
}

pub fn put(log: &mut Log, issuer: &str, certificate: &UserCertificate) -> Option<ErrorCode> {
    replace(log, issuer, certificate, Bytes::new())
}

pub fn change(log: &mut Log, user: &str, role: UserRole, status: UserStatus) -> Option<ErrorCode> {
    let change = UserChange {
        request_id: request_id(log),
        handle: user.into(),
        role: role.into(),
        status: status.into(),
        actor: "local".into(),
        ..UserChange::default()
    };
    code(log.answer(Command::UserChange(change)))
}

fn grant_bob(log: &mut Log, filter: &str, removes: bool) {
    let change = GrantChange {
        request_id: request_id(log),
        principal: "bob".into(),
        grant: Some(Grant { filter: filter.into(), rights: vec![Right::Create.into()] }),
        removes,
        actor: "local".into(),
        origin: String::new(),
    };
    assert_eq!(code(log.answer(Command::GrantChange(change))), None);
}

/// A cluster whose root has certified the admin alice, but not the member bob.
pub fn rooted() -> Log {
    rooted_at(FEATURE_LEVEL)
}

pub fn rooted_at(level: u32) -> Log {
    let mut log = meta_at(level);
    log.apply(user_add(&Person::new(ROOT), UserRole::Admin, 3));
    assert_eq!(put(&mut log, ROOT, &admin("alice")), Some(ErrorCode::Forbidden), "there is no root yet");
    assert_eq!(put(&mut log, ROOT, &admin(ROOT)), None);
    assert_eq!(put(&mut log, "alice", &member("bob")), Some(ErrorCode::Forbidden), "alice is not certified yet");
    assert_eq!(put(&mut log, ROOT, &admin("alice")), None);
    log
}

pub fn certified(log: &Log, user: &str) -> Result<Certified, CertificateError> {
    verify_certificates(CLUSTER, &key(ROOT), &key(user), &log.machine.certificates(key(user), key(ROOT)))
}

#[test]
fn a_certificate_states_only_the_key_and_the_rights_that_its_user_has() {
    let mut log = rooted();
    for false_one in [admin("bob"), creator("bob", "ops"), UserCertificate { user: "bob".into(), ..member("eve") }] {
        assert_eq!(put(&mut log, "alice", &false_one), Some(ErrorCode::Invalid));
    }
    assert_eq!(put(&mut log, "alice", &member("bob")), None);

    grant_bob(&mut log, "ops", false);
    for _ in 0..2 {
        assert_eq!(put(&mut log, "alice", &creator("bob", "ops")), None);
    }
    assert_eq!(log.machine.certificates(key("bob"), key(ROOT)), [path(&[creator("bob", "ops"), admin("alice")])]);
    assert_eq!(
        last_audit(&log),
        format!("alice user.certify bob key {} creates ops OK", hex::encode(&key("bob")[..8]))
    );
}

#[test]
fn a_lost_right_keeps_its_certificate_but_creates_no_more_rooms() {
    let mut log = rooted();
    grant_bob(&mut log, "billing.>", false);
    put(&mut log, "alice", &creator("bob", "billing.>"));
    assert_eq!(create(&mut log, "bob", "billing.one"), None);
    grant_bob(&mut log, "billing.>", true);
    change(&mut log, "alice", UserRole::Member, UserStatus::Active);

    assert!(certified(&log, "bob").unwrap().may_create(&"billing.one".parse().unwrap()));
    assert_eq!(create(&mut log, "bob", "billing.two"), Some(ErrorCode::Forbidden));
    assert_eq!(create(&mut log, "bob", "chat"), None);
    assert_eq!(create(&mut log, "alice", "ops"), Some(ErrorCode::Forbidden));
    assert_eq!(create(&mut log, "alice", "agent.scout.to.alice"), None);
    assert_eq!(put(&mut log, "alice", &member("bob")), Some(ErrorCode::Forbidden));
}

#[test]
fn the_certificate_of_a_room_gives_its_creator_nothing_and_ends_with_the_room() {
    let mut log = rooted();
    assert_eq!(create(&mut log, "bob", "cards"), None);
    assert_eq!(create(&mut log, "bob", "other"), None);
    change(&mut log, "bob", UserRole::Member, UserStatus::Revoked);
    let room = log.machine.room_of(&"cards".parse().unwrap()).unwrap();
    let hash: [u8; 32] = log.machine.directory(room).unwrap().event_hash[..].try_into().unwrap();
    let of_room = |stated| UserCertificate { key_fingerprint: hash.to_vec().into(), ..stated };

    let promoted = UserCertificate { is_admin: true, ..creator("bob", "cards") };
    let wider = UserCertificate { creates: vec!["cards".into(), "other".into()], ..member("bob") };
    for false_one in [creator("bob", "other"), creator("bob", ">"), member("bob"), promoted, wider] {
        assert_eq!(put(&mut log, "alice", &of_room(false_one)), Some(ErrorCode::Invalid));
    }
    let genuine = of_room(creator("bob", "cards"));
    assert_eq!(put(&mut log, "alice", &genuine), None);
    assert_eq!(log.machine.certificates(hash, key(ROOT)), [path(&[genuine.clone(), admin("alice")])]);
    assert_eq!(certified(&log, "bob"), Err(CertificateError::Missing));

    remove(&mut log, "cards");
    assert!(log.machine.certificates(hash, key(ROOT)).is_empty());
    assert_eq!(put(&mut log, "alice", &genuine), Some(ErrorCode::Invalid));
}

#[test]
fn the_root_keeps_its_access_until_it_is_replaced() {
    let mut log = rooted();
    assert_eq!(change(&mut log, ROOT, UserRole::Member, UserStatus::Active), Some(ErrorCode::Forbidden));
    assert_eq!(change(&mut log, ROOT, UserRole::Admin, UserStatus::Revoked), Some(ErrorCode::Forbidden));
    let second = UserCertificate { root: Person::new("alice").fingerprint(), ..admin("alice") };
    assert_eq!(put(&mut log, "alice", &second), Some(ErrorCode::AlreadyExists));

    assert_eq!(replace(&mut log, "alice", &second, Person::new(ROOT).fingerprint()), None);
    assert_eq!(change(&mut log, ROOT, UserRole::Admin, UserStatus::Revoked), None);
    assert!(certified(&log, "alice").unwrap().is_admin, "credentials with the old root keep working");
    assert_eq!(put(&mut log, "alice", &member("bob")), Some(ErrorCode::Forbidden));
}

#[test]
fn the_root_shortens_a_path_that_has_reached_its_limit() {
    let mut log = rooted();
    let mut issuer = "alice".to_owned();
    for links in 2..=8 {
        let name = format!("a{links}");
        log.apply(user_add(&Person::new(&name), UserRole::Admin, 10 + links));
        assert_eq!(put(&mut log, &issuer, &admin(&name)), None);
        issuer = name;
    }
    assert_eq!(put(&mut log, "a8", &member("bob")), Some(ErrorCode::QuotaExceeded));
    put(&mut log, ROOT, &admin("a8"));
    assert_eq!(put(&mut log, "a8", &member("bob")), None);
    assert_eq!(certified(&log, "bob").unwrap().user.as_str(), "bob");
}

#[test]
fn the_certificate_of_an_invitation_passes_to_its_user_or_ends_with_it() {
    let steps = |order: &str| {
        let mut log = rooted();
        invite(&mut log, "alice", "carol", "token user");
        for step in order.split(' ') {
            let refusal = match step {
                "certify" => put(&mut log, "alice", &invitation("carol")),
                "accept" => accept(&mut log, "token user", "carol user"),
                "withdraw" => withdraw(&mut log, 9),
                _ => invite(&mut log, "alice", "carol", "another token"),
            };
            assert_eq!(refusal, None, "{order}");
        }
        assert_eq!(certified(&log, "token"), Err(CertificateError::Missing), "{order}");
        certified(&log, "carol").is_ok_and(|certified| certified.user.as_str() == "carol")
    };
    let orders = ["certify accept", "accept certify", "certify withdraw", "certify replace"];
    assert_eq!(orders.map(steps), [true, true, false, false]);
}

#[test]
fn the_filter_of_a_former_admin_is_kept_for_the_next_key() {
    let mut log = rooted();
    change(&mut log, "bob", UserRole::Admin, UserStatus::Active);
    put(&mut log, "alice", &admin("bob"));
    change(&mut log, "bob", UserRole::Member, UserStatus::Active);
    grant_bob(&mut log, "ops", false);

    assert_eq!(put(&mut log, "alice", &creator("bob", "ops")), None);
    assert_eq!(certified(&log, "bob").unwrap().creates, ["ops".parse().unwrap()]);
}
