//! The policy on the oldest client, and the record of older clients.

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::RUNS_LEVEL;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, OlderClientSeen, OldestClientSet, PolicySet, Recovery};
use unibus_proto::v1::{ClusterPolicy, UserRole};

use crate::common::{Log, Person, cluster_init, user_add};
use crate::plaintext::{code, meta};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn set(request: u8, actor: &str, level: u32) -> Command {
    let request_id = vec![request; 16].into();
    Command::OldestClientSet(OldestClientSet { request_id, level, actor: actor.into(), origin: String::new() })
}

fn seen(user: &str, device: u8) -> Command {
    Command::OlderClientSeen(OlderClientSeen { user: user.into(), device_id: vec![device; 16].into() })
}

/// Returns the first byte of the id of each device that is listed at `now_ms`.
fn listed(log: &Log, now_ms: u64) -> Vec<u8> {
    let users = log.machine.older_clients(None, 10, now_ms);
    users.iter().flat_map(|(_, sign_ins)| sign_ins).map(|it| it.device_id[0]).collect()
}

#[test]
fn only_an_admin_raises_or_lowers_the_policy_and_each_attempt_is_audited() {
    let mut log = meta();
    assert_eq!(log.machine.oldest_client_level(), 0);
    assert_eq!(code(log.answer(set(3, "alice", RUNS_LEVEL))), None);
    assert_eq!(code(log.answer(set(4, "bob", 0))), Some(ErrorCode::Forbidden));
    assert_eq!(code(log.answer(set(5, "alice", 7))), Some(ErrorCode::Invalid));
    log.apply(Command::PolicySet(PolicySet {
        request_id: vec![6; 16].into(),
        policy: Some(ClusterPolicy::default()),
        actor: "alice".into(),
        origin: String::new(),
    }));
    assert_eq!(log.machine.oldest_client_level(), RUNS_LEVEL);
    assert_eq!(code(log.answer(set(7, "alice", 0))), None);
    assert_eq!(log.machine.oldest_client_level(), 0);

    let entries = log.machine.audit(3, 2);
    let lines: Vec<_> =
        entries.iter().map(|it| format!("{} {} {} {}", it.actor, it.verb, it.object, it.result)).collect();
    assert_eq!(lines, ["alice policy.oldest-client 0.4 OK", "bob policy.oldest-client any FORBIDDEN"]);
}

#[test]
fn an_upgrade_begins_the_record_and_leaves_the_policy_alone() {
    let mut log = Log::new(GroupId::META);
    log.apply(Command::ClusterInit(cluster_init(1)));
    log.apply(Command::FeatureLevel(FeatureLevel { level: RUNS_LEVEL - 1 }));
    log.apply(user_add(&Person::new("alice"), UserRole::Admin, 1));
    assert_eq!(code(log.answer(set(2, "alice", RUNS_LEVEL))), Some(ErrorCode::VersionSkew));
    assert_eq!(code(log.answer(seen("alice", 1))), Some(ErrorCode::VersionSkew));

    log.apply(Command::FeatureLevel(FeatureLevel { level: RUNS_LEVEL }));
    let raised_ms = log.machine.group_row().at_ms;
    assert_eq!(log.machine.oldest_client_level(), 0);
    assert_eq!(log.machine.older_clients_since_ms(raised_ms + DAY_MS), raised_ms);
    assert_eq!(log.machine.older_clients_since_ms(raised_ms + 31 * DAY_MS), raised_ms + DAY_MS);
}

#[test]
fn the_record_begins_again_at_a_restore() {
    let mut log = meta();
    let began_ms = log.machine.older_clients_since_ms(log.machine.log_time());
    log.answer(Command::Recovery(Recovery { node_id: 1, history: 100, ..Recovery::default() }));

    let restored_ms = log.machine.log_time();
    assert!(restored_ms > began_ms);
    assert_eq!(log.machine.older_clients_since_ms(restored_ms), restored_ms);
}

#[test]
fn a_device_is_recorded_once_a_day_and_listed_for_30_days() {
    let mut log = meta();
    let bob: Handle = "bob".parse().unwrap();
    assert_eq!(code(log.answer(seen("nobody", 1))), Some(ErrorCode::UserNotFound));
    log.apply(seen("bob", 1));
    log.apply(seen("bob", 1));
    let seen_ms = log.machine.group_row().at_ms;

    assert!(!log.machine.is_older_client_due(&bob, DeviceId([1; 16]), seen_ms + DAY_MS - 1));
    assert!(log.machine.is_older_client_due(&bob, DeviceId([1; 16]), seen_ms + DAY_MS));
    assert!(log.machine.is_older_client_due(&bob, DeviceId([2; 16]), seen_ms));
    assert_eq!(listed(&log, seen_ms + 30 * DAY_MS - 1), [1]);
    assert!(listed(&log, seen_ms + 30 * DAY_MS).is_empty());

    for device in 2..=106 {
        log.apply(seen("bob", device));
    }
    assert_eq!(listed(&log, seen_ms), (7..=106).collect::<Vec<u8>>(), "the latest devices are kept");
}
