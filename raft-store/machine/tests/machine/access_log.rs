//! The access log: the rows follow its entries, and nothing else changes them.

use ed25519_dalek::SigningKey;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::limits::{ACCESS_OWN_BYTES_MAX, GRANTS_PER_PRINCIPAL_MAX};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{
    AccessAppend, AccessChanged, AccessSettled, GrantChange, InvitationAccept, InvitationPut, UserChange,
};
use unibus_proto::principal::Principal;
use unibus_proto::v1::{
    Acceptance, AccessAccept, AccessChange, AccessDevice, AccessGrant, AccessInvite, AccessRecord, AccessRoot,
    AccessUser, AccessWithdraw, Grant, Invitation, Right, Signed, User, UserRole, UserStatus,
};
use unibus_trust::access::{Head, Sealer, seal};

use crate::certificates::{self, ROOT};
use crate::common::{CLUSTER, Log, Person, user_add};
use crate::plaintext::{code, meta_at};
use crate::quotas::last_audit;

const EXPIRES_MS: u64 = 3_600_000;

pub fn member(name: &str) -> AccessUser {
    AccessUser { name: name.into(), user_key: Person::new(name).public_key(), ..AccessUser::default() }
}

pub fn admin(name: &str) -> AccessUser {
    AccessUser { is_admin: true, ..member(name) }
}

pub fn revoked(user: AccessUser) -> AccessUser {
    AccessUser { is_revoked: true, ..user }
}

pub fn grant(principal: &str, filter: &str, is_removal: bool) -> AccessChange {
    let grant = Some(Grant { filter: filter.into(), rights: vec![Right::Create.into()] });
    AccessGrant { principal: principal.into(), grant, is_removal, ..AccessGrant::default() }.into()
}

pub fn end_of_device(name: &str) -> AccessDevice {
    AccessDevice { user: name.into(), device_ids: vec![Person::new(name).device().to_bytes()], kept_rooms: Vec::new() }
}

fn root(name: &str) -> AccessChange {
    AccessRoot { user: name.into(), is_spare_admin: false }.into()
}

pub fn head(log: &Log) -> Head {
    log.machine.access_head().map(|head| Head::parse(&head).unwrap()).unwrap_or_default()
}

pub fn sealed_after(after: Head, created_ms: u64, signer: &str, changes: Vec<AccessChange>) -> AccessRecord {
    let person = Person::new(signer);
    let sealer = Sealer::Device { key: &person.device_key, actor: &person.proof() };
    seal(CLUSTER, after, signer, created_ms, changes, sealer)
}

/// Seals the next entry with the device of `signer`.
pub fn sealed(log: &Log, signer: &str, changes: Vec<AccessChange>) -> AccessRecord {
    sealed_after(head(log), log.at_ms, signer, changes)
}

fn self_sealed(log: &Log, end: AccessDevice) -> AccessRecord {
    let person = Person::new(&end.user);
    seal(CLUSTER, head(log), person.handle.as_str(), log.at_ms, vec![end.into()], Sealer::UserKey(&person.user_key))
}

/// The command with which `actor` sends records that follow the head.
pub fn sent_by(log: &Log, actor: &str, records: Vec<AccessRecord>) -> AccessAppend {
    AccessAppend { from_height: head(log).height + 1, records, actor: actor.into(), ..AccessAppend::default() }
}

pub fn send(log: &mut Log, actor: &str, records: Vec<AccessRecord>) -> Option<ErrorCode> {
    code(log.answer(Command::AccessAppend(sent_by(log, actor, records))))
}

/// Seals and appends one entry.
pub fn append(log: &mut Log, signer: &str, changes: Vec<AccessChange>) -> Option<ErrorCode> {
    let record = sealed(log, signer, changes);
    send(log, signer, vec![record])
}

/// A cluster whose log has the root, the admin alice and the member bob.
pub fn logged() -> Log {
    let mut log = meta_at(FEATURE_LEVEL);
    let first = vec![admin(ROOT).into(), root(ROOT), admin("alice").into(), member("bob").into()];
    let record = sealed(&log, ROOT, first);
    assert_eq!(send(&mut log, "alice", vec![record]), None);
    log
}

pub fn user(log: &Log, name: &str) -> User {
    log.machine.user(&name.parse().unwrap()).unwrap()
}

pub fn standing(log: &Log, name: &str) -> (UserRole, UserStatus) {
    (user(log, name).role(), user(log, name).status())
}

fn principal(name: &str) -> Principal {
    name.parse().unwrap()
}

fn settle(log: &mut Log, name: &str) {
    let version = log.machine.access(&principal(name)).version;
    log.answer(Command::AccessSettled(AccessSettled { principal: name.into(), version }));
}

fn token_key(token: &str) -> SigningKey {
    Person::new(token).user_key
}

pub fn invite_change(token: &str) -> AccessChange {
    let key_fingerprint = Person::new(token).fingerprint();
    AccessInvite { user: "carol".into(), key_fingerprint, expires_ms: EXPIRES_MS }.into()
}

fn invitation_put(token: &str, record: Option<AccessRecord>) -> Command {
    let alice = Person::new("alice");
    let invitation = Invitation {
        user: "carol".into(),
        invitation_key: Person::new(token).public_key(),
        expires_ms: EXPIRES_MS,
        actor_user: "alice".into(),
        ..Invitation::default()
    };
    Command::InvitationPut(InvitationPut {
        request_id: Person::new(token).fingerprint().slice(..16),
        invitation: Some(Signed::sign(CLUSTER, &invitation, &[&alice.device_key, &token_key(token)])),
        proof: Some(alice.proof()),
        actor: "alice".into(),
        origin: String::new(),
        record,
    })
}

/// Invites carol as alice.
pub fn invite(log: &mut Log, token: &str) -> Option<ErrorCode> {
    let record = sealed(log, "alice", vec![invite_change(token)]);
    code(log.answer(invitation_put(token, Some(record))))
}

/// Seals carol's acceptance with a token and the user key of `holder`.
pub fn acceptance_after(after: Head, created_ms: u64, token: &str, holder: &str) -> AccessRecord {
    let holder = Person::new(holder);
    let change = AccessAccept { user: "carol".into(), user_key: holder.public_key() };
    let sealer = Sealer::Invitee { invitation_key: &token_key(token), user_key: &holder.user_key };
    seal(CLUSTER, after, "carol", created_ms, vec![change.into()], sealer)
}

fn accept_after(log: &mut Log, after: Head, token: &str, holder: &str) -> Option<ErrorCode> {
    let record = Some(acceptance_after(after, log.at_ms, token, holder));
    let holder = Person::new(holder);
    let acceptance = Acceptance { user: "carol".into(), user_key: holder.public_key() };
    let acceptance = Some(Signed::sign(CLUSTER, &acceptance, &[&token_key(token), &holder.user_key]));
    code(log.answer(Command::InvitationAccept(InvitationAccept { acceptance, origin: "n1".into(), record })))
}

pub fn accept(log: &mut Log, token: &str, holder: &str) -> Option<ErrorCode> {
    accept_after(log, head(log), token, holder)
}

pub fn is_invited(log: &Log) -> bool {
    log.machine.invitation(&"carol".parse().unwrap()).is_some()
}

#[test]
fn entries_change_users_and_grants_and_are_audited_under_their_signer() {
    let mut log = logged();
    assert_eq!(log.machine.root().map(|root| (root.user, root.access)), Some((ROOT.into(), Some(head(&log).into()))));

    assert_eq!(append(&mut log, "alice", vec![member("dave").into(), grant("dave", "ops.>", false)]), None);
    assert_eq!(standing(&log, "dave"), (UserRole::Member, UserStatus::Active));
    assert_eq!(log.machine.access(&principal("dave")).grants.len(), 1);
    assert_eq!(last_audit(&log), "alice grant.add dave create on ops.> OK");
    let key = certificates::key("dave");
    assert!(log.machine.is_in_access_log(&user(&log, "dave")) && !log.machine.is_reduced_since_certificates(key));

    settle(&mut log, "dave");
    let record = sealed(&log, "alice", vec![revoked(member("dave")).into()]);
    assert_eq!(send(&mut log, "bob", vec![record]), None, "a record authenticates itself");
    assert_eq!(standing(&log, "dave").1, UserStatus::Revoked);
    assert!(log.machine.is_access_pending(&principal("dave")) && log.machine.is_reduced_since_certificates(key));
    assert_eq!(last_audit(&log), "alice user.change dave revoked OK");
}

#[test]
fn a_repeated_append_changes_nothing_and_a_rival_for_its_height_is_refused() {
    let mut log = logged();
    let before = head(&log);
    let first = sent_by(&log, "alice", vec![sealed(&log, "alice", vec![admin("bob").into()])]);
    let answer = log.answer(Command::AccessAppend(first.clone()));
    assert!(matches!(&answer, Reply::Access(reply) if reply.height == 2 && reply.principals == ["bob"]));

    let again = log.apply(Command::AccessAppend(first.clone()));
    assert_eq!((again.reply.reply, again.events), (Some(answer), Vec::new()));
    let rival = vec![sealed_after(before, 5, "alice", vec![revoked(member("bob")).into()])];
    for from_height in [0, 2, 4, u64::MAX] {
        let refusal =
            log.refused(Command::AccessAppend(AccessAppend { from_height, records: rival.clone(), ..first.clone() }));
        assert_eq!((refusal.code.as_str(), refusal.expected), ("SEQUENCE_MISMATCH", 3));
    }
}

#[test]
fn an_append_is_taken_or_refused_as_a_whole() {
    let mut log = logged();
    let too_many = (0..=GRANTS_PER_PRINCIPAL_MAX).map(|n| grant("bob", &format!("a.{n}"), false)).collect();
    let reserved = vec![member("local").into()];
    for (changes, expected) in
        [(too_many, "QUOTA_EXCEEDED"), (vec![grant("nobody", "a", false)], "USER_NOT_FOUND"), (reserved, "INVALID")]
    {
        let first = sealed(&log, "alice", vec![member("dave").into()]);
        let second = sealed_after(head(&log).next(&first.entry), log.at_ms, "alice", changes);
        let append = sent_by(&log, "bob", vec![first, second]);
        assert_eq!(log.refused(Command::AccessAppend(append)).code, expected);
    }
}

#[test]
fn only_the_refusals_of_admins_are_audited() {
    let mut log = logged();
    let before = last_audit(&log);
    assert_eq!(append(&mut log, "bob", vec![admin("bob").into()]), Some(ErrorCode::Forbidden));
    assert_eq!(last_audit(&log), before);
    assert_eq!(append(&mut log, "alice", vec![revoked(admin(ROOT)).into()]), Some(ErrorCode::Forbidden));
    assert_eq!(last_audit(&log), "alice access.append 1 entries from height 2 FORBIDDEN");
}

#[test]
fn unsigned_changes_end_with_the_first_entry_except_the_local_sockets_admin() {
    let mut log = logged();
    let request_id = || vec![77; 16].into();
    for command in [
        user_add(&Person::new("dave"), UserRole::Member, 77),
        Command::UserChange(UserChange { request_id: request_id(), actor: "local".into(), ..UserChange::default() }),
        Command::GrantChange(GrantChange { request_id: request_id(), actor: "local".into(), ..GrantChange::default() }),
        Command::UserRekey(Default::default()),
        Command::InvitationWithdraw(Default::default()),
        Command::InvitationAccept(Default::default()),
        Command::CertificatePut(Default::default()),
        Command::KeyEndPut(Default::default()),
        invitation_put("token", None),
    ] {
        assert_eq!(log.refused(command).code, "VERSION_SKEW");
    }

    assert_eq!(code(log.answer(user_add(&Person::new("dave"), UserRole::Admin, 78))), None);
    assert!(!log.machine.is_in_access_log(&user(&log, "dave")));
    assert_eq!(append(&mut log, "dave", vec![admin("bob").into()]), Some(ErrorCode::Forbidden));
}

#[test]
fn a_rekeyed_user_is_locked_out_until_every_shard_has_the_new_key() {
    let mut log = logged();
    let new_key = Person::new("bob-again").public_key();
    let rekeyed = AccessUser { user_key: new_key.clone(), ..member("bob") };
    assert_eq!(append(&mut log, "alice", vec![rekeyed.clone().into()]), None);
    assert_eq!(append(&mut log, "alice", vec![AccessUser { is_admin: true, ..rekeyed }.into()]), None);
    assert_eq!(standing(&log, "bob"), (UserRole::Admin, UserStatus::Revoked));
    assert_eq!(log.machine.access(&principal("bob")).user_key, new_key);

    settle(&mut log, "bob");
    assert_eq!(standing(&log, "bob"), (UserRole::Admin, UserStatus::Active));
    assert!(log.machine.is_access_pending(&principal("bob")), "the shards learn that bob is back");
    settle(&mut log, "bob");
    assert!(!log.machine.is_access_pending(&principal("bob")));
    assert_eq!(log.machine.access(&principal("bob")).user_key, new_key);

    assert!(append(&mut log, "alice", vec![member("bob").into()]).is_some(), "the old key never returns");
    let thief = Person { handle: "eve".parse().unwrap(), ..Person::new("bob") };
    assert_eq!(code(log.answer(user_add(&thief, UserRole::Admin, 77))), Some(ErrorCode::Forbidden));
}

#[test]
fn an_ended_device_gets_its_users_rooms_new_keys_without_a_device_list() {
    let mut log = logged();
    let bob = Person::new("bob");
    let record = self_sealed(&log, end_of_device("bob"));
    assert_eq!(send(&mut log, "bob", vec![record]), None);
    assert!(log.machine.has_device_ended(&bob.handle, bob.device()));
    assert!(!log.machine.has_device_ended(&"alice".parse().unwrap(), bob.device()));
    assert_eq!(log.machine.group_row().audit_member_entries, 1);

    let access = log.machine.access(&principal("bob"));
    let mut shard = Log::with_devices(&[&bob]);
    for version in [access.version, access.version + 1] {
        let device_end_version = access.device_end_version;
        let told = AccessChanged { principal: "bob".into(), version, device_end_version, ..AccessChanged::default() };
        shard.answer(Command::AccessChanged(told));
        assert_eq!(shard.machine.revocation(&bob.handle), Some(1));
    }
}

#[test]
fn a_member_cannot_make_the_log_grow_without_bound() {
    let mut log = logged();
    let kept_rooms = vec![vec![1; 16].into(); ACCESS_OWN_BYTES_MAX / 32];
    let large = AccessDevice { kept_rooms, ..end_of_device("bob") };
    for expected in [None, Some(ErrorCode::QuotaExceeded)] {
        let record = self_sealed(&log, large.clone());
        assert_eq!(send(&mut log, "bob", vec![record]), expected);
    }
    assert_eq!(append(&mut log, "alice", vec![large.into()]), None);
}

#[test]
fn an_invitation_and_its_acceptance_are_stored_with_their_records() {
    let mut log = logged();
    let stale = sealed_after(Head::default(), 5, "alice", vec![invite_change("token")]);
    assert_eq!(log.refused(invitation_put("token", Some(stale))).code, "SEQUENCE_MISMATCH");
    let other = sealed(&log, "alice", vec![invite_change("other"), admin("bob").into()]);
    assert_eq!(code(log.answer(invitation_put("other", Some(other)))), Some(ErrorCode::Invalid));
    assert_eq!(invite(&mut log, "replaced"), None);
    let put = invitation_put("token", Some(sealed(&log, "alice", vec![invite_change("token")])));
    for _ in 0..2 {
        assert_eq!(code(log.answer(put.clone())), None);
    }

    assert_eq!(accept(&mut log, "replaced", "mallory"), Some(ErrorCode::Forbidden));
    assert_eq!(accept_after(&mut log, Head::default(), "token", "carol"), Some(ErrorCode::SequenceMismatch));
    for _ in 0..2 {
        assert_eq!(accept(&mut log, "token", "carol"), None);
    }
    assert_eq!(accept(&mut log, "token", "mallory"), Some(ErrorCode::Forbidden));
    assert!(log.machine.is_in_access_log(&user(&log, "carol")) && is_invited(&log));
    assert_eq!(head(&log).height, 4);
}

#[test]
fn an_invitation_ends_with_its_withdrawal_and_with_its_signers_role_or_device() {
    let withdrawal = AccessWithdraw { user: "carol".into() }.into();
    for end in [withdrawal, member("alice").into(), end_of_device("alice").into(), member("carol").into()] {
        let mut log = logged();
        assert_eq!(invite(&mut log, "token"), None);
        assert_eq!(append(&mut log, ROOT, vec![end]), None);
        assert!(!is_invited(&log));
        assert_eq!(accept(&mut log, "token", "mallory"), Some(ErrorCode::Forbidden));
    }
}

#[test]
fn a_relayed_acceptance_of_an_expired_invitation_needs_an_admins_later_seal() {
    let mut log = logged();
    invite(&mut log, "token");
    log.at_ms = EXPIRES_MS;
    let late = acceptance_after(head(&log), 5, "token", "carol");
    assert_eq!(send(&mut log, "bob", vec![late.clone()]), Some(ErrorCode::Forbidden));

    let later = sealed_after(head(&log).next(&late.entry), 6, "alice", vec![admin("carol").into()]);
    assert_eq!(send(&mut log, "bob", vec![late, later]), None);
    assert_eq!(standing(&log, "carol"), (UserRole::Admin, UserStatus::Active));
}

#[test]
fn only_an_admin_of_the_nodes_begins_the_log_or_takes_it_over() {
    let mut log = meta_at(FEATURE_LEVEL);
    let own_root = |name| vec![admin(name).into(), root(name)];
    assert_eq!(append(&mut log, "bob", own_root("bob")), Some(ErrorCode::Forbidden));

    let mut log = logged();
    assert_eq!(append(&mut log, "bob", own_root("bob")), Some(ErrorCode::Forbidden));
    log.answer(user_add(&Person::new("dave"), UserRole::Admin, 77));
    let takeover = sealed(&log, "dave", own_root("dave"));
    assert_eq!(send(&mut log, "alice", vec![takeover.clone()]), Some(ErrorCode::Forbidden));
    assert_eq!(send(&mut log, "dave", vec![takeover]), None);
    assert_eq!(log.machine.root().unwrap().user, "dave");
}

#[test]
fn an_admin_replaces_the_root_in_one_append() {
    let mut log = logged();
    let first = sealed(&log, "alice", vec![admin("recovery-2").into()]);
    let changes = vec![root("recovery-2"), revoked(admin(ROOT)).into()];
    let second = sealed_after(head(&log).next(&first.entry), log.at_ms, "recovery-2", changes);
    assert_eq!(send(&mut log, "alice", vec![first, second]), None);
    assert_eq!((log.machine.root().unwrap().user, standing(&log, ROOT).1), ("recovery-2".into(), UserStatus::Revoked));
}

#[test]
fn a_certified_admin_begins_the_log_under_the_old_root_and_the_certificates_stay() {
    let mut log = certificates::rooted();
    assert_eq!(crate::invitations::invite(&mut log, "alice", "carol", "old token"), None);
    let changes = vec![admin(ROOT).into(), admin("alice").into(), root(ROOT)];
    let mut record = sealed(&log, "alice", changes);
    assert!(send(&mut log, "alice", vec![record.clone()]).is_some(), "it needs the path");

    record.seal.as_mut().unwrap().path = Some(certificates::path(&[certificates::admin("alice")]));
    assert_eq!(send(&mut log, "alice", vec![record]), None);
    assert!(!is_invited(&log), "nobody could withdraw an invitation that the log lacks");
    assert_eq!(append(&mut log, ROOT, vec![member("alice").into()]), None);
    assert!(certificates::certified(&log, "alice").unwrap().is_admin);
    assert!(log.machine.is_reduced_since_certificates(certificates::key("alice")));
    assert_eq!(crate::quotas::create(&mut log, "alice", "chat"), None, "the old certificate restricts nothing");
}

#[test]
fn pages_continue_each_other_and_a_brief_one_keeps_the_seals_that_vouch() {
    let mut log = logged();
    for n in 0..70 {
        append(&mut log, "alice", vec![grant("@member", "a", n % 2 == 1)]);
    }
    let all = log.machine.access_records(1, usize::MAX);
    assert_eq!(all.len(), 71);
    assert_eq!(log.machine.access_records(7, 1), all[6..7]);
    assert!(log.machine.access_records(72, 1).is_empty() && log.machine.access_records(u64::MAX, 1).is_empty());
    assert_eq!(log.machine.access_hash(71), Some(head(&log).hash));

    let brief = log.machine.brief_access_records(1, usize::MAX);
    let sealed: Vec<usize> = (0..brief.len()).filter(|at| brief[*at].seal.is_some()).collect();
    assert_eq!(sealed, [0, 70]);
}
