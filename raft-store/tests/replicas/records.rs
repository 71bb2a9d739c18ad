//! A room with records of runs and earlier messages, on three stores: reads, rewrites, restarts, snapshots and repairs.

use std::fs;
use std::path::PathBuf;

use prost::Message;
use unibus_machine::level::ENVELOPES_LEVEL;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, MessageErase, PublishGroup, RoomCreate, RoomPurge};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{Delivery, RoomPolicy};
use unibus_raft_store::{Runs, StoreConfig};

use crate::common::records::{bare, ciphertext, describe, record, salt};
use crate::common::{PLAIN, Person, publish, room_id};
use crate::replicas::compaction::{begin_wipe, files_with, follower, seal, wiped};
use crate::replicas::lab::{Lab, SHARD, eventually};

const ROOM: &str = "ops.sealed";
const ALL: &str = "1 2 3-6 7-14 15 16-17";

async fn formed() -> Lab {
    Lab::formed(StoreConfig { checkpoint_log_bytes: 4 << 10, ..Lab::small() }).await
}

/// Stores [`ALL`] in a segment, and completes that.
async fn fill(lab: &Lab) {
    let ada = Person::new("ada");
    lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: ENVELOPES_LEVEL })).await;
    let event = Some(ada.sign(&ada.create_event(ROOM, RoomPolicy { encrypt: true, ..PLAIN })));
    lab.propose(SHARD, Command::RoomCreate(RoomCreate { event, actor: Some(ada.proof()), ..Default::default() })).await;
    let messages = [vec![bare(1), bare(2)], record(3..7), record(7..15), vec![bare(15)], record(16..18)].concat();
    lab.propose(SHARD, publish(vec![PublishGroup { messages, ..ada.group(ROOM, "p", 1, &[]) }])).await;
    lab.propose(SHARD, ada.create("other")).await;
    for number in 1..=8 {
        lab.propose(SHARD, publish(vec![ada.group("other", "p", number, &[&"x".repeat(4_000)])])).await;
    }
    let index = seal(lab).await;
    lab.agree(SHARD, index).await;
}

async fn read(lab: &Lab, node: u64, from: u64, (bytes_max, count_max): (usize, usize), runs: Runs) -> Vec<Delivery> {
    let group = lab.nodes[&node].group(SHARD);
    let entries = group.read_timeline(room_id(ROOM), Sequence(from), bytes_max, count_max, runs).await.unwrap();
    entries.into_iter().map(|entry| Delivery::decode(entry.bytes).unwrap()).collect()
}

async fn read_all(lab: &Lab, node: u64, from: u64, runs: Runs) -> Vec<Delivery> {
    read(lab, node, from, (1 << 20, 100), runs).await
}

/// Returns the labels of the messages whose ciphertext or salt is in no file of a node.
fn missing_from_files(lab: &Lab, node: u64) -> Vec<u64> {
    let is_missing = |text: String| files_with(&lab.dir_of(node), &text).is_empty();
    (1..18).filter(|label| is_missing(ciphertext(*label)) && is_missing(salt(*label))).collect()
}

async fn restart_all(lab: &mut Lab) {
    for node in 1..=3 {
        lab.kill(node).await;
    }
    lab.start_together([1, 2, 3]).await;
    let index = lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: ENVELOPES_LEVEL })).await.index;
    lab.agree(SHARD, index).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_splits_the_records_in_which_it_begins_or_ends() {
    let lab = formed().await;
    fill(&lab).await;
    let whole = async |from, count| describe(read(&lab, 1, from, (1 << 20, count), Runs::Whole).await);
    assert_eq!(whole(1, 100).await, ALL);
    assert_eq!(whole(5, 12).await, "5 6 7-14 15 16");
    assert_eq!(whole(3, 4).await, "3-6");
    assert_eq!(whole(9, 2).await, "9 10");
    assert_eq!(describe(read(&lab, 1, 5, (1 << 20, 4), Runs::Overhanging).await), "3-6 7-14");

    let singles = read_all(&lab, 1, 1, Runs::Split).await;
    assert_eq!(describe(singles.clone()), "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17");
    for from in 1..18 {
        let rest = &singles[from as usize - 1..];
        for count in 1..=rest.len() {
            assert_eq!(read(&lab, 1, from, (1 << 20, count), Runs::Split).await, rest[..count]);
        }
        assert_eq!(read(&lab, 1, from, (1, 100), Runs::Split).await, rest[..1]);
        let page = read(&lab, 1, from, (1_000, 100), Runs::Split).await;
        assert!(!page.is_empty() && page.iter().map(Message::encoded_len).sum::<usize>() <= 1_000, "from {from}");
        assert_eq!(page, rest[..page.len()]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erased_and_deleted_messages_leave_their_records_and_the_others_stay_the_same() {
    let mut lab = formed().await;
    fill(&lab).await;
    let mut before = read_all(&lab, 1, 5, Runs::Split).await;
    before.retain(|entry| entry.sequence != 9);
    let check = async |lab: &Lab, node| {
        assert_eq!(describe(read_all(lab, node, 5, Runs::Whole).await), "5 6 7 8 (9) 10 11 12 13 14 15 16-17");
        assert_eq!(describe(read(lab, node, 8, (1 << 20, 3), Runs::Overhanging).await), "8 (9) 10");
        let mut singles = read_all(lab, node, 5, Runs::Split).await;
        singles.retain(|entry| entry.sequence != 9);
        assert_eq!(singles, before, "node {node}");
    };
    let room_id = room_id(ROOM).to_bytes();
    let purge = RoomPurge { room_id: room_id.clone(), user: "ada".into(), before_sequence: 5 };
    lab.propose(SHARD, Command::RoomPurge(purge)).await;
    let erase = MessageErase { room_id, user: "ada".into(), sequence: 9, stored_ms: 0 };
    let index = lab.propose(SHARD, Command::MessageErase(erase)).await.index;
    lab.agree(SHARD, index).await;
    check(&lab, 1).await;

    seal(&lab).await;
    for node in 1..=3 {
        wiped(&lab, node).await;
        assert_eq!(missing_from_files(&lab, node), [1, 2, 3, 4, 9], "node {node}");
        check(&lab, node).await;
    }
    restart_all(&mut lab).await;
    for node in 1..=3 {
        check(&lab, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_gets_records_by_snapshot_after_a_compaction() {
    let mut lab = formed().await;
    let away = follower(&lab).await;
    lab.kill(away).await;
    fill(&lab).await;
    let purge = RoomPurge { room_id: room_id("other").to_bytes(), user: "ada".into(), before_sequence: u64::MAX };
    lab.propose(SHARD, Command::RoomPurge(purge)).await;
    begin_wipe(&lab).await;
    for node in (1..=3).filter(|node| *node != away) {
        wiped(&lab, node).await;
        assert!(lab.nodes[&node].group(SHARD).status().purged_index > 8, "the log no longer has the records");
    }

    lab.start(away).await;

    lab.agree(SHARD, lab.nodes[&lab.leader(SHARD).await].group(SHARD).applied_index()).await;
    for node in 1..=3 {
        assert_eq!(describe(read_all(&lab, node, 1, Runs::Whole).await), ALL, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_record_is_repaired_from_another_node() {
    let mut lab = formed().await;
    fill(&lab).await;
    let node = follower(&lab).await;
    lab.nodes[&node].group(SHARD).snapshot().await.expect("a snapshot");
    lab.kill(node).await;
    let segments = lab.dir_of(node).join("groups");
    let label = ciphertext(10);
    let [path] = &files_with(&segments, &label)[..] else { panic!("one segment") };
    let mut bytes = fs::read(path).expect("readable");
    let at = bytes.windows(label.len()).position(|window| window == label.as_bytes()).expect("it is there");
    bytes[at] ^= 1;
    fs::write(path, bytes).expect("writable");
    assert_eq!(files_with(&segments, &label), [] as [PathBuf; 0]);

    lab.start(node).await;

    lab.agree(SHARD, lab.nodes[&lab.leader(SHARD).await].group(SHARD).applied_index()).await;
    assert_eq!(describe(read_all(&lab, node, 12, Runs::Whole).await), "12 13 14 15 16-17");
    assert_eq!(describe(read_all(&lab, node, 1, Runs::Whole).await), ALL);
    eventually("the file is whole", || files_with(&segments, &label).pop()).await;
}
