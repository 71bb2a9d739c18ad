//! Pages: their limits, their brief form, and the time that they take.

use std::time::Duration;

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::ACCESS_ENTRY_BYTES_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AccessChange, AccessEntry, AccessRecord, AccessUser};
use unibus_trust::access::{
    AccessError, AccessLog, AccessState, Authority, Memory, Seals, make_brief, split_changes, verify_records,
};

use crate::log::*;
use crate::people::*;

pub fn empty_log(anchor: &str) -> AccessLog {
    AccessLog::new(CLUSTER, Some(sha256(&public(&key(anchor)))), Memory::default())
}

/// Returns a log with every kind of signer, and a takeover by `recovery-2` at height 9.
fn varied_log() -> Log {
    let [alice, bob, carol, eve, successor] = &["alice", "bob", "carol", "eve", "recovery-2"].map(Device::of);
    Log::with_alice()
        .by(alice, [member(bob)])
        .by(alice, [admin(eve)])
        .by(eve, [invite("carol", &key("token"))])
        .accepted(carol, &key("token"))
        .by_user_key(eve, [end_device(eve)])
        .by(alice, [grant("bob", ">")])
        .by_user_key(bob, [end_device(bob)])
        .by(successor, [admin(successor), root(successor)])
        .by(successor, [ungrant("bob", ">")])
        .by(alice, [user(bob, false, true)])
}

fn numbered_user(number: u32) -> AccessChange {
    let user_key = sha256(&number.to_be_bytes()).to_vec().into();
    AccessUser { name: format!("user-{number}"), user_key, ..AccessUser::default() }.into()
}

#[test]
fn nodes_and_devices_reach_the_same_state() {
    let records = varied_log().records;
    let mut rows = AccessState::default();
    let mut steps = Vec::new();
    for record in records.chunks(1) {
        let verified = verify_records(&rows, CLUSTER, record, &|_| None).unwrap();
        rows.merge(verified.state);
        steps.extend(verified.steps);
    }
    assert_eq!(rows, verify_records(&AccessState::default(), CLUSTER, &records, &|_| None).unwrap().state);

    let mut log = empty_log("recovery-2");
    log.take(records, Seals::All).unwrap();
    assert_eq!(log.history(), steps);
    assert_eq!(steps[8].authority, Authority::Takeover);
}

#[test]
fn a_signer_who_was_overtaken_is_told_to_read_on() {
    let [alice, bob] = &["alice", "bob"].map(Device::of);
    let mut log = empty_log("recovery");
    log.take(Log::with_alice().by(alice, [member(alice)]).records, Seals::All).unwrap();

    let stale = Log::with_alice().by(alice, [member(bob)]).records.split_off(1);
    assert_eq!(log.check(&stale).unwrap_err().error_code(), ErrorCode::SequenceMismatch);
    let Err(AccessError::Invalid(reject)) = log.take(stale, Seals::All) else { panic!("it is taken") };
    assert_eq!(reject.error_code(), ErrorCode::SequenceMismatch);
}

#[test]
fn brief_pages_of_any_size_lead_where_full_ones_do() {
    let mut node = AccessLog::new(CLUSTER, None, Memory::default());
    node.take(varied_log().records, Seals::All).unwrap();

    for (anchor, height) in [("recovery", 8), ("recovery-2", 11)] {
        for size in 1..=node.records().len() {
            let mut log = empty_log(anchor);
            for page in node.records().chunks(size) {
                let mut page = page.to_vec();
                make_brief(&mut page);
                if !log.is_taken_over() {
                    log.take(page, Seals::Brief).unwrap_or_else(|error| panic!("pages of {size}: {error}"));
                }
            }
            assert_eq!(log.history(), node.prefix(height).history(), "pages of {size}");
        }
    }

    let mut page = node.records().to_vec();
    make_brief(&mut page);
    let sealed: Vec<_> =
        (1..).zip(&page).filter(|(_, record)| record.seal.is_some()).map(|(height, _)| height).collect();
    assert_eq!(sealed, [1, 3, 6, 7, 8, 9, 11]);
}

#[test]
fn many_changes_are_split_into_entries_that_fit() {
    let alice = &Device::of("alice");
    let changes: Vec<_> = (0..6_000).map(numbered_user).collect();
    let refusal = empty_log("recovery").take(Log::with_alice().by(alice, changes.clone()).records, Seals::All);
    assert!(refusal.unwrap_err().to_string().contains(&format!("at most {ACCESS_ENTRY_BYTES_MAX}")));

    let entries = split_changes(changes);
    assert_eq!(entries.len(), 2);
    let mut log = empty_log("recovery");
    log.take(entries.into_iter().fold(Log::with_alice(), |log, entry| log.by(alice, entry)).records, Seals::All)
        .unwrap();
    assert_eq!(log.users().count(), 6_002);
}

#[test]
#[ignore = "measures real time"]
#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn wall_clock_a_long_log_is_quick_to_load_and_to_extend() {
    let alice = &Device::of("alice");
    let signer_device = alice.id().to_bytes();
    let unsealed = (0..10_000).map(|number| {
        let changes = vec![numbered_user(number)];
        let entry =
            AccessEntry { created_ms: THEN_MS, signer: "alice".into(), changes, signer_device: signer_device.clone() };
        AccessRecord { entry: entry.encode_to_vec().into(), ..AccessRecord::default() }
    });
    let long = Log::with_alice().altered(|records| records.extend(unsealed)).by(alice, [grant("user-1", ">")]);
    let next = long.by(alice, [grant("user-2", ">")]).records.split_off(long.records.len());

    let mut log = empty_log("recovery");
    let mut time = |page| {
        let start = std::time::Instant::now();
        log.take(page, Seals::Brief).unwrap();
        start.elapsed()
    };
    let load = time(long.records);
    let extend = time(next);
    println!("10,000 entries: {load:?}; one more: {extend:?}");
    assert!(cfg!(debug_assertions) || (load < Duration::from_millis(50) && extend < Duration::from_millis(2)));
}
