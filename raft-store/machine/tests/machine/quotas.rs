//! Quotas, and purges by an admin of the cluster.

use unibus_machine::level::QUOTAS_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, QuotaSet, RoomForget, RoomReclaim, RoomReserve};
use unibus_proto::v1::quota_change::Quota;
use unibus_proto::v1::{QuotaChange, RoomPolicy, RoomQuota, RoomRetention, UserRole};

use crate::common::{Log, PLAIN, Person, cluster_init, room_id, user_add};
use crate::plaintext::{code, meta};

fn size(filter: &str, size_bytes: u64) -> QuotaChange {
    QuotaChange { quota: Some(Quota::Room(RoomQuota { filter: filter.into(), size_bytes })) }
}

fn set(log: &mut Log, actor: &str, change: QuotaChange) -> Option<ErrorCode> {
    let request_id = u128::from(log.machine.group_row().audit_entries).to_be_bytes().to_vec().into();
    let set = QuotaSet { request_id, change: Some(change), actor: actor.into(), origin: String::new() };
    code(log.answer(Command::QuotaSet(set)))
}

pub fn create(log: &mut Log, creator: &str, subject: &str) -> Option<ErrorCode> {
    let creator = Person::new(creator);
    let event = Some(creator.sign(&creator.create_event(subject, PLAIN)));
    code(log.answer(Command::RoomReserve(RoomReserve {
        event,
        actor: Some(creator.proof()),
        shard: 1,
        spare_admin: None,
    })))
}

pub fn remove(log: &mut Log, subject: &str) {
    log.apply(Command::RoomForget(RoomForget { room_id: room_id(subject).to_bytes(), ..Default::default() }));
}

pub fn last_audit(log: &Log) -> String {
    let entry = log.machine.audit(0, usize::MAX).pop().unwrap();
    [entry.actor, entry.verb, entry.object, entry.result].join(" ")
}

#[test]
fn the_most_specific_quota_applies_whatever_the_order_of_setting() {
    let mut log = meta();
    for (filter, bytes) in [("logs.*", 3), (">", 1), ("logs.web", 4), ("*.db", 5), ("logs.>", 2)] {
        assert_eq!(set(&mut log, "alice", size(filter, bytes)), None);
    }
    let limit = |log: &Log, subject| log.machine.quotas().limit(subject, Some(PLAIN));
    let subjects = ["jobs", "logs.a.b", "logs.db", "logs.web", "jobs.db"];
    assert_eq!(subjects.map(|subject| limit(&log, subject)), [1, 2, 3, 4, 5].map(Some));

    set(&mut log, "alice", size("logs.web", 0));
    assert_eq!(limit(&log, "logs.web"), Some(3));
    assert_eq!(last_audit(&log), "alice policy.quota logs.web room-bytes none OK");
}

#[test]
fn a_room_whose_retention_is_within_its_quota_is_never_full() {
    let mut log = meta();
    set(&mut log, "alice", size(">", 100));
    let limit = |max_bytes| {
        let retention = Some(RoomRetention { max_bytes, ..RoomRetention::default() });
        log.machine.quotas().limit("a", Some(RoomPolicy { retention, ..PLAIN }))
    };
    assert_eq!([0, 100, 101].map(limit), [Some(100), None, Some(100)]);
}

#[test]
fn a_refused_quota_changes_nothing() {
    let mut log = meta();
    assert_eq!(set(&mut log, "bob", size(">", 1)), Some(ErrorCode::Forbidden));
    assert_eq!(set(&mut log, "alice", size("a..b", 1)), Some(ErrorCode::Invalid));
    assert_eq!(set(&mut log, "alice", QuotaChange::default()), Some(ErrorCode::Invalid));
    assert_eq!(log.machine.quotas(), Default::default());
}

#[test]
fn a_user_has_no_more_rooms_than_the_quota() {
    let mut log = meta();
    assert_eq!(create(&mut log, "bob", "one"), None);
    set(&mut log, "alice", QuotaChange::rooms_per_user(2));
    assert_eq!(create(&mut log, "bob", "two"), None);
    assert_eq!(create(&mut log, "bob", "three"), Some(ErrorCode::QuotaExceeded));
    assert_eq!(create(&mut log, "bob", "two"), None, "a retry gets its first answer");
    assert_eq!(["a", "b", "c"].map(|subject| create(&mut log, "alice", subject)), [None; 3], "admins are exempt");

    remove(&mut log, "one");
    remove(&mut log, "one");
    assert_eq!(create(&mut log, "bob", "three"), None);
    assert_eq!(create(&mut log, "bob", "four"), Some(ErrorCode::QuotaExceeded));
}

#[test]
fn an_upgrade_brings_no_quota_and_counts_no_earlier_room() {
    let mut log = Log::new(GroupId::META);
    log.apply(Command::ClusterInit(cluster_init(1)));
    log.apply(Command::FeatureLevel(FeatureLevel { level: QUOTAS_LEVEL - 1 }));
    log.apply(user_add(&Person::new("bob"), UserRole::Member, 2));
    create(&mut log, "bob", "old");
    assert_eq!(log.machine.directory(room_id("old")).unwrap().creator, "");

    log.apply(Command::FeatureLevel(FeatureLevel { level: QUOTAS_LEVEL }));
    assert_eq!(log.machine.quotas(), Default::default());
    set(&mut log, "local", QuotaChange::rooms_per_user(1));
    assert_eq!(create(&mut log, "bob", "new"), None);
    remove(&mut log, "old");
    assert_eq!(create(&mut log, "bob", "newer"), Some(ErrorCode::QuotaExceeded));
}

#[test]
fn meta_admits_and_audits_only_the_purge_of_an_admin() {
    let mut log = meta();
    create(&mut log, "bob", "noisy");
    let reclaim = |actor: &str| {
        let room_id = room_id("noisy").to_bytes();
        Command::RoomReclaim(RoomReclaim { room_id, before_sequence: 7, actor: actor.into(), origin: String::new() })
    };
    assert_eq!(code(log.answer(reclaim("bob"))), Some(ErrorCode::Forbidden));
    assert_eq!(code(log.answer(reclaim("alice"))), None);
    assert_eq!(last_audit(&log), "alice room.purge noisy before sequence 7 OK");
}
