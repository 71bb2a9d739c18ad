//! Invitations: one user key for each, and one entry into each of its rooms.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use unibus_machine::level::ENDED_INVITATIONS_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, InvitationAccept, InvitationPut, InvitationWithdraw, RosterAppend, UserChange};
use unibus_proto::v1::{
    Acceptance, Invitation, RoomInvitation, RoomInvitationProof, RoomRole, RosterEvent, RosterOp, Signed, UserRole,
};

use crate::common::{CLUSTER, Log, Person, cluster_init, derive, room_id, user_add};
use crate::plaintext::{code, meta};

const EXPIRES_MS: u64 = 60_000;
const ROOM: &str = "team.chat";

fn key(name: &str) -> SigningKey {
    SigningKey::from_bytes(&derive(name))
}

fn public(key: &SigningKey) -> Bytes {
    key.verifying_key().to_bytes().to_vec().into()
}

pub fn invite(log: &mut Log, admin: &str, user: &str, token: &str) -> Option<ErrorCode> {
    let admin = Person::new(admin);
    let invitation = Invitation {
        user: user.into(),
        invitation_key: public(&key(token)),
        expires_ms: EXPIRES_MS,
        actor_user: admin.handle.to_string(),
        ..Invitation::default()
    };
    code(log.answer(Command::InvitationPut(InvitationPut {
        record: None,
        request_id: derive::<16>(token).to_vec().into(),
        invitation: Some(Signed::sign(CLUSTER, &invitation, &[&admin.device_key, &key(token)])),
        proof: Some(admin.proof()),
        actor: admin.handle.to_string(),
        origin: String::new(),
    })))
}

/// Accepts carol's invitation with a token and a user key.
pub fn accept(log: &mut Log, token: &str, user_key: &str) -> Option<ErrorCode> {
    let acceptance = Acceptance { user: "carol".into(), user_key: public(&key(user_key)) };
    let acceptance = Some(Signed::sign(CLUSTER, &acceptance, &[&key(token), &key(user_key)]));
    code(log.answer(Command::InvitationAccept(InvitationAccept { acceptance, origin: "n1".into(), record: None })))
}

pub fn withdraw(log: &mut Log, request: u8) -> Option<ErrorCode> {
    code(log.answer(Command::InvitationWithdraw(InvitationWithdraw {
        request_id: vec![request; 16].into(),
        user: "carol".into(),
        actor: "alice".into(),
        origin: String::new(),
    })))
}

#[test]
fn an_invitation_adds_one_key_and_answers_its_retry_for_ever() {
    let mut log = meta();
    assert_eq!(invite(&mut log, "alice", "carol", "token"), None);
    assert_eq!(accept(&mut log, "a node's key", "mallory"), Some(ErrorCode::Forbidden));
    assert_eq!(accept(&mut log, "token", "carol"), None);
    assert_eq!(accept(&mut log, "token", "mallory"), Some(ErrorCode::Forbidden));
    log.pass(EXPIRES_MS);
    assert_eq!(accept(&mut log, "token", "carol"), None);
    assert_eq!(withdraw(&mut log, 9), Some(ErrorCode::AlreadyExists));

    let user = log.machine.user(&"carol".parse().unwrap()).unwrap();
    assert_eq!((user.role(), &user.user_key), (UserRole::Member, &public(&key("carol"))));
    let verbs: Vec<String> = log.machine.audit(3, 9).into_iter().map(|entry| entry.verb).collect();
    assert_eq!(verbs, ["user.invite", "user.join", "user.uninvite"]);
}

#[test]
fn an_acceptance_does_not_end_an_invitation_that_was_read_before_it() {
    let mut log = meta();
    assert_eq!(invite(&mut log, "alice", "carol", "token"), None);
    let (unused, _) = log.machine.invitation(&"carol".parse().unwrap()).unwrap();

    assert_eq!(accept(&mut log, "token", "carol"), None);

    assert_eq!(log.machine.check_invitation(&unused, log.at_ms), Ok(()));
    assert_eq!(log.machine.check_invitation(&unused, EXPIRES_MS).unwrap_err().error_code(), ErrorCode::Forbidden);
}

#[test]
fn only_an_admin_invites_and_only_new_users() {
    let mut log = meta();
    assert_eq!(invite(&mut log, "bob", "carol", "first"), Some(ErrorCode::Forbidden));
    assert_eq!(invite(&mut log, "alice", "bob", "second"), Some(ErrorCode::AlreadyExists));
    assert_eq!(invite(&mut log, "alice", "local", "third"), Some(ErrorCode::Invalid));
}

#[test]
fn an_invitation_ends_with_its_time_its_successor_its_withdrawal_its_handle_or_its_admin() {
    let after = |event: fn(&mut Log)| {
        let mut log = meta();
        invite(&mut log, "alice", "carol", "token");
        event(&mut log);
        accept(&mut log, "token", "carol")
    };
    assert_eq!(after(|log| log.pass(EXPIRES_MS)), Some(ErrorCode::Forbidden));
    assert_eq!(after(|log| assert_eq!(invite(log, "alice", "carol", "newer"), None)), Some(ErrorCode::Forbidden));
    assert_eq!(after(|log| assert_eq!(withdraw(log, 9), None)), Some(ErrorCode::Forbidden));
    let add_carol = |log: &mut Log| drop(log.apply(user_add(&Person::new("carol"), UserRole::Member, 9)));
    assert_eq!(after(add_carol), Some(ErrorCode::AlreadyExists));
    let demote_alice = |log: &mut Log| {
        log.apply(user_add(&Person::new("dave"), UserRole::Admin, 8));
        log.apply(Command::UserChange(UserChange {
            request_id: vec![9; 16].into(),
            handle: "alice".into(),
            role: UserRole::Member.into(),
            actor: "dave".into(),
            ..UserChange::default()
        }));
    };
    assert_eq!(after(demote_alice), Some(ErrorCode::Forbidden));
}

#[test]
fn a_void_invitation_stays_void_from_its_feature_level_on() {
    let after = |steps: &str| {
        let mut log = Log::new(GroupId::META);
        log.apply(Command::ClusterInit(cluster_init(1)));
        log.apply(Command::FeatureLevel(FeatureLevel { level: ENDED_INVITATIONS_LEVEL - 1 }));
        log.apply(user_add(&Person::new("alice"), UserRole::Admin, 1));
        log.apply(user_add(&Person::new("dave"), UserRole::Admin, 2));
        assert_eq!(invite(&mut log, "alice", "carol", "token"), None);
        for (step, request) in steps.split(' ').zip(10_u8..) {
            let set_role = |role: UserRole| {
                Command::UserChange(UserChange {
                    request_id: vec![request; 16].into(),
                    handle: "alice".into(),
                    role: role.into(),
                    actor: "dave".into(),
                    ..UserChange::default()
                })
            };
            let command = match step {
                "demote" => set_role(UserRole::Member),
                "promote" => set_role(UserRole::Admin),
                _ => Command::FeatureLevel(FeatureLevel { level: ENDED_INVITATIONS_LEVEL }),
            };
            assert_eq!(code(log.answer(command)), None);
        }
        accept(&mut log, "token", "carol")
    };
    assert_eq!(after("upgrade"), None);
    assert_eq!(after("demote promote"), None, "as older nodes answer");
    assert_eq!(after("upgrade demote promote"), Some(ErrorCode::Forbidden));
    assert_eq!(after("demote upgrade promote"), Some(ErrorCode::Forbidden));
}

/// A room of the admins alice and bob and the member dave, and an invitation of carol that `inviter` has signed.
fn invited(mut log: Log, inviter: &str) -> (Log, RoomInvitationProof) {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    log.add_member(&alice, ROOM, &Person::new("bob"), RoomRole::Admin);
    log.add_member(&alice, ROOM, &Person::new("dave"), RoomRole::Member);
    let row = log.machine.room(room_id(ROOM)).unwrap();
    let invitation = RoomInvitation {
        room_id: room_id(ROOM).to_bytes(),
        subject: ROOM.into(),
        user: "carol".into(),
        role: RoomRole::Member.into(),
        invitation_key: public(&key("token")),
        expires_ms: EXPIRES_MS,
        actor_user: inviter.into(),
        roster_height: row.roster_height,
        roster_hash: row.roster_hash,
        is_pinned: false,
    };
    let inviter = Person::new(inviter);
    let invitation = Some(Signed::sign(CLUSTER, &invitation, &[&inviter.device_key]));
    (log, RoomInvitationProof { invitation, user_key: inviter.public_key(), bundle: Some(inviter.signed_bundle()) })
}

fn join(log: &mut Log, proof: &RoomInvitationProof, token: &str, edit: fn(&mut RosterEvent)) -> Option<ErrorCode> {
    let carol = Person::new("carol");
    let row = log.machine.room(room_id(ROOM)).unwrap();
    let mut event = RosterEvent {
        subject_user: "carol".into(),
        subject_key_fingerprint: carol.fingerprint(),
        role: RoomRole::Member.into(),
        invitation: Some(Box::new(proof.clone())),
        ..carol.event(ROOM, row.roster_height + 1, row.roster_hash, RosterOp::Add)
    };
    edit(&mut event);
    let event = Some(Signed::sign(CLUSTER, &event, &[&carol.device_key, &key(token)]));
    code(log.answer(Command::RosterAppend(RosterAppend { event, actor: Some(carol.proof()), until_acked: true })))
}

fn remove(log: &mut Log, user: &str) {
    let removed = log.roster(&Person::new("bob"), ROOM, |event| {
        event.set_op(RosterOp::Remove);
        event.subject_user = user.into();
    });
    assert_eq!(code(removed), None);
}

#[test]
fn an_invitation_to_a_room_adds_its_user_once_and_does_nothing_else() {
    let (mut log, proof) = invited(Log::newest_shard(), "alice");
    assert_eq!(join(&mut log, &proof, "a node's key", |_| {}), Some(ErrorCode::Invalid));
    let abuses: [fn(&mut RosterEvent); 4] = [
        |event| event.set_role(RoomRole::Admin),
        |event| event.subject_user = "mallory".into(),
        |event| event.subject_key_fingerprint = vec![1; 32].into(),
        |event| event.set_op(RosterOp::Role),
    ];
    for abuse in abuses {
        assert_eq!(join(&mut log, &proof, "token", abuse), Some(ErrorCode::Invalid));
    }
    assert_eq!(join(&mut log, &proof, "token", |event| event.created_ms = EXPIRES_MS), Some(ErrorCode::Forbidden));

    remove(&mut log, "dave");
    assert_eq!(join(&mut log, &proof, "token", |_| {}), None);
    let member = log.machine.member(room_id(ROOM), &Person::new("carol").handle).unwrap();
    assert_eq!(member.role(), RoomRole::Member);

    remove(&mut log, "carol");
    assert_eq!(join(&mut log, &proof, "token", |_| {}), Some(ErrorCode::Forbidden));
}

#[test]
fn an_invitation_to_a_room_needs_a_current_admin_and_the_feature_level() {
    let (mut log, proof) = invited(Log::newest_shard(), "dave");
    assert_eq!(join(&mut log, &proof, "token", |_| {}), Some(ErrorCode::Forbidden));

    let (mut log, proof) = invited(Log::newest_shard(), "alice");
    remove(&mut log, "alice");
    assert_eq!(join(&mut log, &proof, "token", |_| {}), Some(ErrorCode::Forbidden));

    let (mut log, proof) = invited(Log::shard(), "alice");
    assert_eq!(join(&mut log, &proof, "token", |_| {}), Some(ErrorCode::RoomNotFound), "as older nodes answer");
}
