//! The logs of 0.4.0 that set the policy on the oldest client and record older clients still give the same results.

use prost::Message;
use unibus_machine::key::Key;
use unibus_machine::level::RUNS_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, OlderClientSeen, OldestClientSet, PolicySet};
use unibus_proto::row::{ClusterRow, OlderClientsRow};
use unibus_proto::v1::{ClusterPolicy, UserRole};

use crate::common::{Log, Person, cluster_init, user_add};
use crate::plaintext::{code, meta};

fn set(request: u8, actor: &str, level: u32) -> Command {
    let request_id = vec![request; 16].into();
    Command::OldestClientSet(OldestClientSet { request_id, level, actor: actor.into(), origin: String::new() })
}

fn seen(user: &str, device: u8) -> Command {
    Command::OlderClientSeen(OlderClientSeen { user: user.into(), device_id: vec![device; 16].into() })
}

fn cluster(log: &Log) -> ClusterRow {
    log.machine.cluster().unwrap()
}

/// Returns the first byte of the id of each recorded device of bob.
fn recorded(log: &Log) -> Vec<u8> {
    let row = OlderClientsRow::decode(log.machine.rows().get(&Key::OlderClients("bob").encode()).unwrap()).unwrap();
    row.sign_ins.iter().map(|it| it.device_id[0]).collect()
}

#[test]
fn only_an_admin_raises_or_lowers_the_policy_and_each_attempt_is_audited() {
    let mut log = meta();
    assert_eq!(cluster(&log).oldest_client_level, 0);
    assert_eq!(code(log.answer(set(3, "alice", RUNS_LEVEL))), None);
    assert_eq!(code(log.answer(set(4, "bob", 0))), Some(ErrorCode::Forbidden));
    assert_eq!(code(log.answer(set(5, "alice", 7))), Some(ErrorCode::Invalid));
    log.apply(Command::PolicySet(PolicySet {
        request_id: vec![6; 16].into(),
        policy: Some(ClusterPolicy::default()),
        actor: "alice".into(),
        origin: String::new(),
    }));
    assert_eq!(cluster(&log).oldest_client_level, RUNS_LEVEL);
    assert_eq!(code(log.answer(set(7, "alice", 0))), None);
    assert_eq!(cluster(&log).oldest_client_level, 0);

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
    assert_eq!(cluster(&log).oldest_client_level, 0);
    assert_eq!(cluster(&log).older_clients_since_ms, raised_ms);
}

#[test]
fn the_latest_devices_of_a_user_are_recorded_once() {
    let mut log = meta();
    assert_eq!(code(log.answer(seen("nobody", 1))), Some(ErrorCode::UserNotFound));
    log.apply(seen("bob", 1));
    log.apply(seen("bob", 1));
    assert_eq!(recorded(&log), [1]);

    for device in 2..=106 {
        log.apply(seen("bob", device));
    }
    assert_eq!(recorded(&log), (7..=106).collect::<Vec<u8>>());
}
