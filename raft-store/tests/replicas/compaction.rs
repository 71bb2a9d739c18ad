//! Compaction and wipes on three stores: sparse files shrink, deleted bytes leave every file, and readers see no
//! difference, also on a node that was away or whose files are damaged.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use unibus_machine::level::{STATE_LEVEL, WIPES_LEVEL};
use unibus_proto::delivery::deleted;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::NodeId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{
    FeatureLevel, MessageErase, Proposal, RoomPurge, SegmentSealed, StateTick, StateWrite, Tick, UploadChange,
    WipeBegin,
};
use unibus_proto::v1::upload_change::Action;
use unibus_proto::v1::{self, StateContent, StateKind, StateTerms, Upload, WriteStateRequest};
use unibus_raft_store::StoreConfig;
use unibus_raft_store::env::sleep;
use unibus_raft_store::space::BALLAST_FILE;
use unibus_raft_store::testing::FREE_BYTES_FILE;

use crate::common::{Person, publish, room_id};
use crate::replicas::lab::{Hub, Lab, LabEnv, SHARD, eventually};

const QUIET: &str = "quiet.room";
const BUSY: &str = "busy.room";
const ROUNDS: u64 = 40;

/// Three nodes whose segments have a small message of the quiet room between large ones of the busy room.
async fn mixed() -> Lab {
    let lab = Lab::formed(StoreConfig { checkpoint_log_bytes: 4 << 10, ..Lab::small() }).await;
    let ada = Person::new("ada");
    lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: WIPES_LEVEL })).await;
    for room in [QUIET, BUSY] {
        lab.propose(SHARD, ada.create(room)).await;
    }
    for number in 1..=ROUNDS {
        let quiet = ada.group(QUIET, "p", number, &[&format!("<quiet {number}>")]);
        let busy = ada.group(BUSY, "p", number, &[&format!("<busy> {}", "x".repeat(4_000))]);
        lab.propose(SHARD, publish(vec![quiet, busy])).await;
    }
    let index = seal(&lab).await;
    lab.agree(SHARD, index).await;
    lab
}

/// Reports the cut segments, as the node above the store does. Returns the leader's applied index.
pub async fn seal(lab: &Lab) -> u64 {
    let leader = lab.nodes[&lab.leader(SHARD).await].group(SHARD);
    for (segment, _) in leader.view(|machine| machine.complete_segments(0, 999)).into_iter().filter(|it| !it.1) {
        let entry = leader.sealed_segment(segment).expect("it is cut");
        let sealed = SegmentSealed { segment, length: entry.length, hash: entry.hash.to_vec().into() };
        lab.propose(SHARD, Command::SegmentSealed(sealed)).await;
    }
    leader.applied_index()
}

async fn purge_busy(lab: &Lab) {
    let purge = RoomPurge { room_id: room_id(BUSY).to_bytes(), user: "ada".into(), before_sequence: u64::MAX };
    lab.propose(SHARD, Command::RoomPurge(purge)).await;
}

pub async fn begin_wipe(lab: &Lab) {
    lab.propose(SHARD, Command::WipeBegin(WipeBegin {})).await;
    seal(lab).await;
}

pub async fn wiped(lab: &Lab, node: u64) {
    eventually("the wipe", || (lab.nodes[&node].group(SHARD).wiped() == 1).then_some(())).await;
}

async fn compacted(lab: &Lab, node: u64) {
    let group = lab.nodes[&node].group(SHARD);
    let is_small = || group.sealed_segments().iter().map(|entry| entry.length).sum::<u64>() < 10_000;
    eventually("small files", || is_small().then_some(())).await;
}

pub fn files_with(dir: &Path, text: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let has = |bytes: Vec<u8>| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    let search = |path: PathBuf| match path.is_dir() {
        true => files_with(&path, text),
        false => fs::read(&path).is_ok_and(has).then_some(path).into_iter().collect(),
    };
    // Nothing is ever written to the ballast, and searching its zeros takes seconds in a test build.
    paths.filter(|path| !path.ends_with(BALLAST_FILE)).flat_map(search).collect()
}

pub async fn follower(lab: &Lab) -> u64 {
    lab.leader(SHARD).await % 3 + 1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sparse_files_become_one_small_file_with_the_same_bytes_on_every_node() {
    let mut lab = mixed().await;
    let before = lab.timeline(1, room_id(QUIET)).await;
    purge_busy(&lab).await;
    for node in 1..=3 {
        compacted(&lab, node).await;
        assert_eq!(lab.timeline(node, room_id(QUIET)).await, before, "node {node}");
    }
    let files = |node| lab.nodes[&node].group(SHARD).sealed_segments();
    eventually("one file", || (1..=3).all(|node| files(node).len() == 1 && files(node) == files(1)).then_some(()))
        .await;

    for node in 1..=3 {
        lab.kill(node).await;
    }
    lab.start_together([1, 2, 3]).await;
    let index = lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: WIPES_LEVEL })).await.index;
    lab.agree(SHARD, index).await;
    for node in 1..=3 {
        assert_eq!(lab.timeline(node, room_id(QUIET)).await, before, "node {node} after a restart");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erased_message_leaves_every_file_also_on_a_node_that_was_down() {
    let mut lab = mixed().await;
    let away = follower(&lab).await;
    lab.kill(away).await;
    let erase = MessageErase { room_id: room_id(QUIET).to_bytes(), user: "ada".into(), sequence: 7, stored_ms: 0 };
    lab.propose(SHARD, Command::MessageErase(erase)).await;
    let expected = lab.timeline(lab.leader(SHARD).await, room_id(QUIET)).await;
    let with_content = expected.iter().filter(|entry| entry.bytes.ends_with(b">")).map(|entry| entry.sequence.0);
    assert!(with_content.filter(|sequence| *sequence > 0).eq((1..=ROUNDS).filter(|sequence| *sequence != 7)));

    seal(&lab).await;
    for node in (1..=3).filter(|node| *node != away) {
        wiped(&lab, node).await;
    }
    assert_ne!(files_with(&lab.dir_of(away), "<quiet 7>"), [] as [PathBuf; 0]);
    lab.start(away).await;
    wiped(&lab, away).await;
    for node in 1..=3 {
        assert_eq!(files_with(&lab.dir_of(node), "<quiet 7>"), [] as [PathBuf; 0]);
        assert_eq!(lab.timeline(node, room_id(QUIET)).await, expected, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_deposed_while_its_purge_is_postponed_completes_the_wipe() {
    let lab = mixed().await;
    let leader = lab.leader(SHARD).await;
    let silent = leader % 3 + 1;
    let successor = silent % 3 + 1;
    let group = lab.nodes[&leader].group(SHARD);
    purge_busy(&lab).await;
    // Raft postpones the purge of entries that are on their way to a follower.
    lab.hub.silence_log(NodeId(silent));
    begin_wipe(&lab).await;
    let end = group.status().last_index;
    eventually("the snapshot of the wipe", || (group.status().snapshot_index >= end).then_some(())).await;
    // Nothing shows that Raft has accepted the request for the purge. A wait of the wrong length only misses the case.
    sleep::<LabEnv>(Duration::from_secs(1)).await;

    // On a busy machine an election may have come first.
    group.transfer_leader(NodeId(successor)).await.ok();

    wiped(&lab, leader).await;
    assert_eq!(files_with(&lab.dir_of(leader), "<busy>"), [] as [PathBuf; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_backup_keeps_its_files_and_the_wipe_waits_for_it() {
    let lab = mixed().await;
    let node = follower(&lab).await;
    let group = lab.nodes[&node].group(SHARD);
    let env = LabEnv::new(Hub::default().join(NodeId(9)), 0);
    let backup = group.export(&env).await.expect("a snapshot");
    purge_busy(&lab).await;
    begin_wipe(&lab).await;
    wiped(&lab, lab.leader(SHARD).await).await;
    sleep::<LabEnv>(Duration::from_secs(2)).await;

    assert_eq!(group.wiped(), 0);
    for sum in backup.files() {
        let mut file = backup.open(&sum.hash).await.expect("it is there").expect("it is listed");
        while file.next().await.expect("it has the right hash").is_some() {}
    }
    backup.end().await;
    wiped(&lab, node).await;
    assert_eq!(files_with(&lab.dir_of(node), "<busy>"), [] as [PathBuf; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_old_file_is_damaged_and_gone_elsewhere_fetches_the_new_one() {
    let mut lab = mixed().await;
    let before = lab.timeline(1, room_id(QUIET)).await;
    let away = follower(&lab).await;
    lab.nodes[&away].group(SHARD).snapshot().await.expect("a snapshot");
    lab.kill(away).await;
    let [path] = &files_with(&lab.dir_of(away).join("groups"), "<quiet 7>")[..] else { panic!("one segment") };
    let mut bytes = fs::read(path).expect("readable");
    let at = bytes.windows(9).position(|window| window == b"<quiet 7>").expect("it is there");
    bytes[at] ^= 1;
    fs::write(path, bytes).expect("writable");

    purge_busy(&lab).await;
    for node in (1..=3).filter(|node| *node != away) {
        compacted(&lab, node).await;
        lab.nodes[&node].group(SHARD).snapshot().await.expect("a snapshot");
        let old = lab.dir_of(node).join(path.strip_prefix(lab.dir_of(away)).expect("below its directory"));
        eventually("the old file is gone", || (!old.exists()).then_some(())).await;
    }
    lab.start(away).await;
    compacted(&lab, away).await;
    assert_eq!(lab.timeline(away, room_id(QUIET)).await, before);
}

/// Sets a key of the quiet room, or deletes it. Returns the index of the entry.
async fn write_key(lab: &Lab, name: &str, value: Option<&'static str>, ttl_ms: u64) -> u64 {
    let terms = Some(StateTerms { ttl_ms, ..Default::default() });
    let request = WriteStateRequest {
        room_id: room_id(QUIET).to_bytes(),
        kind: StateKind::Key.into(),
        name: name.into(),
        content: value.map(|value| StateContent { terms, body: value.into(), ..Default::default() }),
        ..Default::default()
    };
    let device_id = Person::new("ada").device().to_bytes();
    let write = StateWrite { request: Some(request), user: "ada".into(), device_id, ..Default::default() };
    lab.propose(SHARD, Command::StateWrite(write)).await.index
}

/// Three nodes whose trees and snapshots have three values.
async fn with_values() -> Lab {
    let lab = mixed().await;
    lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: STATE_LEVEL })).await;
    write_key(&lab, "replaced", Some("<old value>"), 0).await;
    write_key(&lab, "deleted", Some("<old value>"), 0).await;
    let index = write_key(&lab, "expired", Some("<old value>"), 60_000).await;
    lab.agree(SHARD, index).await;
    for node in 1..=3 {
        lab.nodes[&node].group(SHARD).snapshot().await.expect("a snapshot");
        assert_ne!(files_with(&lab.dir_of(node).join("groups/s1/tree-1"), "<old value>"), [] as [PathBuf; 0]);
    }
    lab
}

/// Replaces one value and deletes one. Two hours later, the third has expired, and the history has none of them.
async fn outdate_values(lab: &Lab) {
    write_key(lab, "replaced", Some("<new value>"), 0).await;
    write_key(lab, "deleted", None, 0).await;
    let leader = lab.nodes[&lab.leader(SHARD).await].group(SHARD);
    let at_ms = leader.view(|machine| machine.log_time()) + 2 * 3_600_000;
    let tick = Command::StateTick(StateTick { log_ms: at_ms, ..Default::default() });
    leader
        .propose(Proposal { at_ms, command: Some(tick), ..Proposal::default() }.encode_to_vec().into())
        .await
        .expect("committed");
}

async fn assert_values_wiped(lab: &Lab, node: u64) {
    wiped(lab, node).await;
    assert_eq!(files_with(&lab.dir_of(node), "<old value>"), [] as [PathBuf; 0]);
    let group = lab.nodes[&node].group(SHARD);
    let entries = group.view(|machine| machine.state_page(room_id(QUIET), StateKind::Key, "", "")).entries;
    let values: Vec<_> = entries.into_iter().filter_map(|entry| Some(entry.content?.body)).collect();
    assert_eq!(values, ["<new value>"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_values_leave_every_file_also_after_a_restart() {
    let mut lab = with_values().await;
    outdate_values(&lab).await;
    lab.agree(SHARD, seal(&lab).await).await;
    let restarted = follower(&lab).await;
    lab.nodes[&restarted].group(SHARD).snapshot().await.expect("a snapshot");
    lab.kill(restarted).await;
    lab.start(restarted).await;

    begin_wipe(&lab).await;

    for node in 1..=3 {
        assert_values_wiped(&lab, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wipe_waits_for_a_backup_that_has_old_values() {
    let lab = with_values().await;
    let node = follower(&lab).await;
    let group = lab.nodes[&node].group(SHARD);
    let env = LabEnv::new(Hub::default().join(NodeId(9)), 0);
    let backup = group.export(&env).await.expect("a snapshot");
    outdate_values(&lab).await;

    begin_wipe(&lab).await;
    wiped(&lab, node % 3 + 1).await;
    sleep::<LabEnv>(Duration::from_secs(2)).await;

    assert_eq!(group.wiped(), 0);
    backup.end().await;
    assert_values_wiped(&lab, node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_space_for_a_new_tree_frees_purged_messages_and_completes_the_wipe_later() {
    let lab = with_values().await;
    let node = follower(&lab).await;
    let free_bytes = lab.dir_of(node).join("groups/s1").join(FREE_BYTES_FILE);
    fs::write(&free_bytes, lab.config.space.reserve_bytes.to_string()).expect("written");
    outdate_values(&lab).await;
    purge_busy(&lab).await;

    begin_wipe(&lab).await;
    eventually("the messages are gone", || files_with(&lab.dir_of(node), "<busy>").is_empty().then_some(())).await;
    sleep::<LabEnv>(Duration::from_secs(2)).await;

    assert_eq!(lab.nodes[&node].group(SHARD).wiped(), 0);
    fs::remove_file(free_bytes).expect("removed");
    assert_values_wiped(&lab, node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_schedules_a_wipe_for_the_values_that_older_nodes_have_left() {
    let lab = with_values().await;
    let needs_wipe = || lab.nodes[&1].group(SHARD).view(|machine| machine.needs_wipe(u64::MAX));
    assert!(!needs_wipe());

    let raised = lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: FEATURE_LEVEL })).await;
    lab.agree(SHARD, raised.index).await;

    assert!(needs_wipe());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_entries_between_kept_ones_leave_the_files_of_every_node() {
    let mut lab = Lab::formed(StoreConfig { checkpoint_log_bytes: 4 << 10, ..Lab::small() }).await;
    let ada = Person::new("ada");
    let room = room_id(QUIET);
    lab.propose(SHARD, Command::FeatureLevel(FeatureLevel { level: FEATURE_LEVEL })).await;
    lab.propose(SHARD, ada.create(QUIET)).await;
    // The parts of two uploads alternate with messages. Their deletion takes two rewrites of each file.
    for round in 0..ROUNDS {
        let mut group = ada.group(QUIET, "p", 2 * round + 1, &[&format!("<part> {}", "x".repeat(4_000)), "<kept>"]);
        group.messages[0].part = true;
        group.messages[0].upload = Some(Upload { id: 1 + round % 2, parts: round / 2, resumable: false });
        lab.propose(SHARD, publish(vec![group])).await;
    }
    lab.agree(SHARD, seal(&lab).await).await;
    let mut expected = lab.timeline(1, room).await;

    for id in [1, 2] {
        let change = Some(v1::UploadChange {
            upload: Some(Upload { id, ..Default::default() }),
            action: Action::Abandon.into(),
        });
        lab.propose(
            SHARD,
            Command::UploadChange(UploadChange { room_id: room.to_bytes(), user: "ada".into(), change }),
        )
        .await;
        lab.propose(SHARD, Command::Tick(Tick::default())).await;
        begin_wipe(&lab).await;
        for node in 1..=3 {
            eventually("the wipe", || (lab.nodes[&node].group(SHARD).wiped() == id).then_some(())).await;
        }
    }

    expected.iter_mut().skip(1).step_by(2).for_each(|part| part.bytes = deleted(part.sequence.0));
    for node in 1..=3 {
        compacted(&lab, node).await;
        assert_eq!(files_with(&lab.dir_of(node), "<part>"), [] as [PathBuf; 0]);
        lab.kill(node).await;
    }
    lab.start_together([1, 2, 3]).await;
    lab.agree(SHARD, lab.propose(SHARD, Command::Tick(Tick::default())).await.index).await;
    for node in 1..=3 {
        assert_eq!(lab.timeline(node, room).await, expected, "node {node}");
    }
}
