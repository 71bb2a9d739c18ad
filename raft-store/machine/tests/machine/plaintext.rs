//! The policy against plaintext rooms, and signed rooms.

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::GroupId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{AccessChanged, FeatureLevel, PolicySet, PublishGroup, RoomCreate, RoomReserve};
use unibus_proto::message_signature::HEADER;
use unibus_proto::v1::{ClusterPolicy, Grant, Header, Right, RoomPolicy, RosterOp, UserRole};

use crate::common::{Log, PLAIN, Person, cluster_init, room_id, short, user_add};

const SIGNED: RoomPolicy = RoomPolicy { sign: true, ..PLAIN };
const ENCRYPTED: RoomPolicy = RoomPolicy { encrypt: true, ..PLAIN };

/// Meta at the newest level, with the admin alice and the member bob.
pub fn meta() -> Log {
    meta_at(FEATURE_LEVEL)
}

pub fn meta_at(level: u32) -> Log {
    let mut log = Log::new(GroupId::META);
    log.apply(Command::ClusterInit(cluster_init(1)));
    log.apply(Command::FeatureLevel(FeatureLevel { level }));
    log.apply(user_add(&Person::new("alice"), UserRole::Admin, 1));
    log.apply(user_add(&Person::new("bob"), UserRole::Member, 2));
    log
}

fn set(request: u8, actor: &str, forbids_plaintext: bool, exceptions: &[&str]) -> Command {
    let plaintext_exceptions = exceptions.iter().map(ToString::to_string).collect();
    Command::PolicySet(PolicySet {
        request_id: vec![request; 16].into(),
        policy: Some(ClusterPolicy { forbids_plaintext, plaintext_exceptions }),
        actor: actor.into(),
        origin: String::new(),
    })
}

pub fn code(reply: Reply) -> Option<ErrorCode> {
    if let Reply::Rejected(reject) = reply { Some(reject.error_code()) } else { None }
}

fn reserve(log: &mut Log, subject: &str, policy: RoomPolicy) -> Option<ErrorCode> {
    let alice = Person::new("alice");
    let event = Some(alice.sign(&alice.create_event(subject, policy)));
    code(log.answer(Command::RoomReserve(RoomReserve {
        event,
        actor: Some(alice.proof()),
        shard: 1,
        spare_admin: None,
    })))
}

fn create(log: &mut Log, policy: RoomPolicy) -> Option<ErrorCode> {
    let alice = Person::new("alice");
    let event = Some(alice.sign(&alice.create_event("a.b", policy)));
    code(log.answer(Command::RoomCreate(RoomCreate {
        event,
        actor: Some(alice.proof()),
        until_acked: true,
        ..Default::default()
    })))
}

fn signed(mut group: PublishGroup, signature: &str) -> PublishGroup {
    group.messages[0].headers.push(Header { name: HEADER.into(), value: signature.into() });
    group
}

#[test]
fn the_policy_refuses_new_plaintext_rooms_even_to_admins() {
    let mut log = meta();
    assert_eq!(reserve(&mut log, "before", PLAIN), None);

    assert_eq!(code(log.answer(set(3, "alice", true, &["public.>"]))), None);
    assert_eq!(reserve(&mut log, "ops.log", PLAIN), Some(ErrorCode::Forbidden));
    assert_eq!(reserve(&mut log, "ops.log", SIGNED), Some(ErrorCode::Forbidden));
    assert_eq!(reserve(&mut log, "ops.log", ENCRYPTED), None);
    assert_eq!(reserve(&mut log, "public.news", PLAIN), None);
    assert_eq!(reserve(&mut log, "before", PLAIN), None, "a retry gets its first answer");

    assert_eq!(code(log.answer(set(4, "alice", false, &[]))), None);
    assert_eq!(reserve(&mut log, "after", PLAIN), None);
}

#[test]
fn only_admins_set_a_valid_policy_and_each_attempt_is_audited() {
    let mut log = meta();
    log.apply(set(3, "alice", true, &["public.>"]));
    assert_eq!(code(log.answer(set(4, "bob", false, &[]))), Some(ErrorCode::Forbidden));
    assert_eq!(code(log.answer(set(5, "alice", true, &["a..b"]))), Some(ErrorCode::Invalid));
    assert_eq!(code(log.answer(set(6, "alice", true, &["a"; 65]))), Some(ErrorCode::Invalid));
    assert_eq!(log.machine.cluster().unwrap().policy.unwrap().plaintext_exceptions, ["public.>"]);

    let lines: Vec<String> = log
        .machine
        .audit(3, 2)
        .iter()
        .map(|it| format!("{} {} {} {}", it.actor, it.verb, it.object, it.result))
        .collect();
    assert_eq!(lines, ["alice policy.plaintext forbid except public.> OK", "bob policy.plaintext allow FORBIDDEN"]);
}

#[test]
fn a_room_is_signed_from_its_creation_on_and_only_in_plaintext() {
    assert_eq!(create(&mut Log::shard(), SIGNED), Some(ErrorCode::VersionSkew));
    let mut log = Log::newest_shard();
    assert_eq!(create(&mut log, RoomPolicy { encrypt: true, ..SIGNED }), Some(ErrorCode::Invalid));
    assert_eq!(create(&mut log, SIGNED), None);
    let unsigned = log.roster(&Person::new("alice"), "a.b", |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(PLAIN);
    });
    assert_eq!(code(unsigned), Some(ErrorCode::Forbidden));
}

#[test]
fn a_signed_room_stores_only_signed_messages_and_knows_a_repeated_one_under_a_new_signature() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    create(&mut log, SIGNED);
    assert_eq!(short(&log.publish(alice.group("a.b", "p", 1, &["one"]))), ["1 INVALID"]);

    let mut publish = |body, signature| short(&log.publish(signed(alice.group("a.b", "p", 2, &[body]), signature)));
    assert_eq!(publish("two", "first run"), ["1 stored at 1"]);
    assert_eq!(publish("two", "second run"), ["1 duplicate of 1"]);
    assert_eq!(publish("other", "second run"), ["1 ID_REUSED"]);
}

#[test]
fn a_grant_only_reads_a_signed_room() {
    let mut log = Log::newest_shard();
    create(&mut log, SIGNED);
    let rights = [Right::Publish, Right::Subscribe, Right::Manage].map(Into::into).to_vec();
    let grants = vec![Grant { filter: ">".into(), rights }];
    log.apply(Command::AccessChanged(AccessChanged {
        principal: "bob".into(),
        version: 1,
        grants,
        ..Default::default()
    }));
    let (_, may) = log.machine.room_access(room_id("a.b"), &Person::new("bob").handle).unwrap();
    assert_eq!((may.subscribe, may.publish, may.manage), (true, false, false));
}
