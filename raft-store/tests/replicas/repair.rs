//! P9: damaged data in a node's log and segments is restored from the other nodes, even if all are damaged at
//! once in different places, and readers see no difference.

use std::fs;
use std::path::{Path, PathBuf};

use unibus_proto::log::reply::Reply;
use unibus_raft_store::StoreConfig;
use unibus_raft_store::file_hash::BLOCK_BYTES;
use unibus_raft_store::wal::WalConfig;

use crate::common::{Person, publish, room_id};
use crate::replicas::lab::{Lab, SHARD, eventually};

const ROOM: &str = "agent.scout.in";
const MESSAGES: u64 = 400;

/// Checkpoints after every few entries, so that segments are not simply written again at the start.
fn config() -> StoreConfig {
    let wal = WalConfig { file_bytes: 1 << 20, ..Lab::small().wal };
    StoreConfig { wal, segment_bytes: 4 * BLOCK_BYTES, checkpoint_log_bytes: 64 << 10, ..Lab::small() }
}

/// The beginning of message `number`, as it is stored in the log and in a segment.
fn body(number: u64) -> String {
    format!("message {number:04} {}", "x".repeat(2000))
}

async fn filled(config: StoreConfig) -> (Lab, u64) {
    let lab = Lab::formed(config).await;
    let ada = Person::new("ada");
    lab.propose(SHARD, ada.create(ROOM)).await;
    let index = publish_all(&lab, &ada, 1..MESSAGES + 1).await;
    lab.agree(SHARD, index).await;
    for node in lab.nodes.values() {
        let group = node.group(SHARD);
        eventually("a checkpoint near the end", || (group.status().checkpoint_index + 20 > index).then_some(())).await;
    }
    (lab, index)
}

/// Publishes messages, four per entry. Returns the last index.
async fn publish_all(lab: &Lab, ada: &Person, numbers: std::ops::Range<u64>) -> u64 {
    let mut index = 0;
    for first in numbers.step_by(4) {
        let bodies: Vec<String> = (first..first + 4).map(body).collect();
        let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
        let committed = lab.propose(SHARD, publish(vec![ada.group(ROOM, "p", first, &bodies)])).await;
        assert!(matches!(committed.reply.reply, Some(Reply::Publish(_))), "{:?}", committed.reply);
        index = committed.index;
    }
    index
}

fn files(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let names = fs::read_dir(dir).expect("is there").map(|entry| entry.expect("readable").path());
    names.filter(|path| path.to_string_lossy().ends_with(ending)).collect()
}

/// Flips a bit in each message that `choose` selects by its number and its place in the file. Returns how
/// many.
fn flip(files: &[PathBuf], choose: impl Fn(u64, u64) -> bool) -> usize {
    let mut flipped = 0;
    for path in files {
        let mut bytes = fs::read(path).expect("readable");
        let begins = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"message "));
        for at in begins.collect::<Vec<_>>() {
            let number = String::from_utf8_lossy(&bytes[at + 8..at + 12]).parse().expect("a number");
            if choose(number, at as u64 + 20) {
                bytes[at + 20] ^= 1;
                flipped += 1;
            }
        }
        fs::write(path, bytes).expect("writable");
    }
    flipped
}

fn segments(lab: &Lab, node: u64) -> PathBuf {
    lab.dir_of(node).join("groups").join(SHARD.to_string()).join("segments")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_damaged_in_other_places_mend_each_other() {
    let (mut lab, index) = filled(config()).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    for node in 1..=3 {
        lab.kill(node).await;
    }
    for node in 1..=3 {
        // Each node is damaged in another one of every three entries (of four messages each), and of every
        // three blocks.
        let log = flip(&files(&lab.dir_of(node).join("wal"), ".wal"), |number, _| (number - 1) / 4 % 3 == node - 1);
        let stored = flip(&files(&segments(&lab, node), ".segment"), |_, at| at / BLOCK_BYTES % 3 == node - 1);
        assert!(log > 50 && stored > 50, "node {node}: {log} hits in the log, {stored} in segments");
    }
    lab.start_together([1, 2, 3]).await;
    lab.agree(SHARD, index).await;
    for node in 1..=3 {
        assert_eq!(lab.timeline(node, room_id(ROOM)).await, before, "node {node}");
    }
    // The fetched data is on disk: each node starts without the others.
    for node in 1..=3 {
        lab.kill(node).await;
    }
    lab.start(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_and_cut_segments_are_fetched_at_the_start() {
    let (mut lab, index) = filled(purging()).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    // Files are opened side by side, so a missing one is detected before a cut one.
    for (lost, cut) in [(0, 1), (1, 0)] {
        lab.kill(1).await;
        let mut sealed = files(&segments(&lab, 1), ".segment");
        sealed.sort();
        let length = fs::metadata(&sealed[cut]).expect("is there").len();
        fs::remove_file(&sealed[lost]).expect("removed");
        fs::OpenOptions::new().write(true).open(&sealed[cut]).and_then(|file| file.set_len(length / 2)).expect("cut");
        let group = segments(&lab, 1).with_file_name("");
        fs::write(group.join("checkpoint"), "rotten").expect("writable");
        lab.start(1).await;
        lab.agree(SHARD, index).await;
        assert_eq!(lab.timeline(1, room_id(ROOM)).await, before);
        let given_up = files(&group.join("snapshots"), ".damaged");
        assert!(given_up.is_empty(), "its segments were mended in part: {given_up:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_sees_nothing_of_a_segment_that_rots_while_running() {
    let (lab, _) = filled(config()).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    assert!(flip(&files(&segments(&lab, 1), ".segment"), |number, _| number < 9) > 0);
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_nobody_has_keeps_the_node_out() {
    let mut lab = Lab::formed(Lab::small()).await;
    let ada = Person::new("ada");
    lab.propose(SHARD, ada.create(ROOM)).await;
    let index = publish_all(&lab, &ada, 1..MESSAGES + 1).await;
    lab.agree(SHARD, index).await;
    for node in 1..=3 {
        lab.kill(node).await;
        assert!(flip(&files(&lab.dir_of(node).join("wal"), ".wal"), |number, _| number == 100) > 0);
    }
    lab.config.peers = vec![];
    let why = lab.try_start(1).await.expect_err("nobody is asked who has it");
    assert!(why.contains("the log begins after") && why.contains("heals"), "{why}");
}

/// Snapshots after every few entries, so that the log of every node begins late.
fn purging() -> StoreConfig {
    StoreConfig { snapshot_log_bytes: 200 << 10, ..config() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_without_tables_and_snapshots_gets_its_state_from_another_node() {
    let (mut lab, index) = filled(purging()).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    let purged = lab.nodes[&1].group(SHARD).status().purged_index;
    assert!(purged > 0, "the log still has everything");
    lab.kill(1).await;
    let group = segments(&lab, 1).with_file_name("");
    for path in files(&group.join("snapshots"), "").into_iter().chain([group.join("checkpoint")]) {
        fs::write(path, "rotten").expect("writable");
    }
    lab.start(1).await;
    lab.agree(SHARD, index).await;
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, before);
}

/// Retention may drop a segment of a fetched state before that segment was fetched too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p9_a_state_whose_segments_are_gone_before_they_are_fetched_is_fetched_again() {
    let (mut lab, index) = filled(purging()).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    lab.kill(1).await;
    let (own, snapshots) = (segments(&lab, 1), segments(&lab, 1).with_file_name("snapshots"));
    for path in [files(&own, ""), files(&snapshots, ""), vec![own.with_file_name("checkpoint")]].concat() {
        fs::remove_file(path).expect("removed");
    }
    let of_others: Vec<_> = [2, 3].iter().flat_map(|node| files(&segments(&lab, *node), ".segment")).collect();
    let gone = |path: &PathBuf| path.with_extension("gone");
    of_others.iter().for_each(|path| fs::rename(path, gone(path)).expect("renamed"));
    let come_back = async {
        eventually("a segment that is asked for", || (!files(&own, "").is_empty()).then_some(())).await;
        of_others.iter().for_each(|path| fs::rename(gone(path), path).expect("renamed"));
    };
    tokio::join!(lab.start(1), come_back);
    lab.agree(SHARD, index).await;
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_of_which_all_snapshots_rotted_is_built_anew_by_a_node_that_runs() {
    let (mut lab, _) = filled(purging()).await;
    lab.kill(1).await;
    let index = publish_all(&lab, &Person::new("ada"), MESSAGES + 1..MESSAGES + 5).await;
    let group = segments(&lab, 1).with_file_name("");
    let of_others = [2, 3].map(|node| segments(&lab, node).with_file_name("snapshots"));
    let rotten = of_others.iter().flat_map(|dir| files(dir, ".snapshot"));
    for path in files(&group.join("snapshots"), "").into_iter().chain([group.join("checkpoint")]).chain(rotten) {
        fs::write(path, "rotten").expect("writable");
    }
    lab.start(1).await;
    lab.agree(SHARD, index).await;
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, lab.timeline(2, room_id(ROOM)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p9_a_damaged_segment_of_the_leader_keeps_no_follower_from_its_snapshot() {
    let (mut lab, _) = filled(purging()).await;
    lab.kill(1).await;
    let index = publish_all(&lab, &Person::new("ada"), MESSAGES + 1..3 * MESSAGES + 1).await;
    let purged = || lab.nodes.values().all(|node| node.group(SHARD).status().purged_index > 120);
    eventually("purged logs", || purged().then_some(())).await;
    let leads = |node: &u64| lab.nodes[node].group(SHARD).is_leader();
    let leader = eventually("a leader", || [2, 3].into_iter().find(leads)).await;
    let mut sealed = files(&segments(&lab, leader), ".segment");
    sealed.sort();
    drop(sealed.pop());
    assert!(flip(&sealed, |number, _| number % 10 == 0) > 50);
    lab.start(1).await;
    lab.agree(SHARD, index).await;
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, lab.timeline(2, room_id(ROOM)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_entry_that_the_others_have_purged_is_not_needed() {
    let (mut lab, _) = filled(purging()).await;
    lab.kill(1).await;
    let ada = Person::new("ada");
    let index = publish_all(&lab, &ada, MESSAGES + 1..2 * MESSAGES + 1).await;
    lab.agree(SHARD, index).await;
    let purged = || lab.nodes.values().all(|node| node.group(SHARD).status().purged_index > 120);
    eventually("purged logs", || purged().then_some(())).await;
    // The newest entries, which may be above all checkpoints of the node.
    assert!(flip(&files(&lab.dir_of(1).join("wal"), ".wal"), |number, _| number > MESSAGES - 8) > 0);
    lab.start(1).await;
    lab.agree(SHARD, index).await;
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, lab.timeline(2, room_id(ROOM)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p10_a_replica_that_differs_takes_the_state_of_the_others() {
    let (mut lab, index) = filled(purging()).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    let node = &lab.nodes[&1];
    assert!(node.group(SHARD).status().purged_index > 0, "the log still has everything");
    node.group(SHARD).spoil();
    node.group(SHARD).distrust("it differs".into(), true).await;
    assert!(node.store.faults().await.ends_with("it differs"));
    lab.kill(1).await;
    lab.start(1).await;
    lab.agree(SHARD, index).await;
    assert_eq!(lab.timeline(1, room_id(ROOM)).await, before);
    // From here on it is a node like any other.
    lab.kill(1).await;
    lab.start(1).await;
    lab.agree(SHARD, index).await;
}
