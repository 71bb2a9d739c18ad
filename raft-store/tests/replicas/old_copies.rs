//! A node starts with an older copy of its directory. It has forgotten what it confirmed and whom it voted
//! for, and must not undo what the cluster acknowledged.

use std::fs;
use std::path::Path;
use std::time::Duration;

use unibus_raft_store::env::sleep;
use unibus_raft_store::error::Barred;

use crate::common::{Person, publish, room_id};
use crate::replicas::lab::{Lab, LabEnv, SHARD, eventually};

const ROOM: &str = "agent.scout.in";
/// Time after which nodes have told each other the lengths of their logs, which they do once a second.
const TOLD: Duration = Duration::from_millis(2_500);

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("creates");
    for entry in fs::read_dir(from).expect("lists") {
        let entry = entry.expect("lists");
        let (path, to) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copy(&path, &to);
        } else {
            fs::copy(&path, &to).expect("copies");
        }
    }
}

struct Scene {
    lab: Lab,
    ada: Person,
    said: u64,
}

impl Scene {
    /// Three nodes with a few messages, and a copy of the first one's directory.
    async fn with_copy() -> Self {
        let lab = Lab::formed(Lab::small()).await;
        let ada = Person::new("ada");
        lab.propose(SHARD, ada.create(ROOM)).await;
        let mut scene = Self { lab, ada, said: 0 };
        let index = scene.say(10).await;
        scene.lab.agree(SHARD, index).await;
        scene.lab.kill(1).await;
        copy(&scene.lab.dir_of(1), &scene.lab.dir_of(9));
        scene.lab.start(1).await;
        scene
    }

    async fn say(&mut self, messages: u64) -> u64 {
        let mut index = 0;
        for _ in 0..messages {
            self.said += 1;
            let message = self.ada.group(ROOM, "p", self.said, &["hello"]);
            index = self.lab.propose(SHARD, publish(vec![message])).await.index;
        }
        index
    }

    fn put_copy_back(&self) {
        fs::remove_dir_all(self.lab.dir_of(1)).expect("removes");
        copy(&self.lab.dir_of(9), &self.lab.dir_of(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_comes_back_with_less_than_others_know_of_takes_no_part() {
    let mut scene = Scene::with_copy().await;
    let index = scene.say(20).await;
    scene.lab.agree(SHARD, index).await;
    sleep::<LabEnv>(TOLD).await;
    scene.lab.kill(1).await;
    scene.put_copy_back();
    // This also holds after the nodes that know have restarted.
    for node in [2, 3] {
        scene.lab.kill(node).await;
        scene.lab.start(node).await;
    }

    let mut barred = None;
    for _each_start in 0..2 {
        scene.lab.start(1).await;
        barred = scene.lab.nodes[&1].store.barred();
        assert!(matches!(barred, Some(Barred::OlderCopy { .. })), "{barred:?}");
        sleep::<LabEnv>(TOLD).await;
        scene.lab.kill(1).await;
    }
    let why = barred.map(|barred| barred.to_string()).unwrap_or_default();
    assert!(why.contains("older copy") && why.contains("heals"), "{why}");
    let index = scene.say(1).await;
    scene.lab.agree(SHARD, index).await;
}

/// Lets node 2 have messages in whose place nodes 1 and 3 committed others. Returns the last entry of node 2.
async fn parted() -> (Scene, u64) {
    let mut scene = Scene::with_copy().await;
    scene.lab.kill(3).await;
    let index = scene.say(100).await;
    scene.lab.agree(SHARD, index).await;
    scene.lab.kill(2).await;
    scene.lab.kill(1).await;
    scene.put_copy_back();
    // No running node could know of them.
    scene.lab.start(1).await;
    scene.lab.start(3).await;
    assert_eq!(scene.lab.nodes[&1].store.barred(), None);
    scene.say(3).await;
    (scene, index)
}

async fn conflict_on_node_2(scene: &mut Scene, last: u64) {
    scene.lab.start(2).await;
    let barred = eventually("a conflict", || scene.lab.nodes[&2].store.barred()).await;
    let Barred::Conflict { groups, .. } = &barred else { panic!("{barred:?}") };
    let (from, until) = groups[&SHARD];
    assert!(from <= until && until >= last, "{barred:?}, the last entry is {last}");
    assert!(barred.to_string().contains("group s1 from entry"), "{barred}");
    assert!(scene.lab.nodes[&2].group(SHARD).status().last_index >= last, "its log keeps what only it has");
    // The creation of the room and 110 messages. Node 2 may not have heard that the last one was committed.
    let shown = scene.lab.timeline(2, room_id(ROOM)).await.len();
    assert!(matches!(shown, 110 | 111), "it shows {shown} of 111");
    // The others continue to serve.
    scene.lab.kill(2).await;
    let index = scene.say(1).await;
    scene.lab.agree(SHARD, index).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_others_committed_otherwise_is_not_overwritten_on_the_node_that_has_it() {
    let (mut scene, last) = parted().await;
    conflict_on_node_2(&mut scene, last).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_another_history_is_not_taken_over_what_is_committed() {
    let (mut scene, last) = parted().await;
    sleep::<LabEnv>(TOLD).await;
    scene.say(last).await;
    for _ in 0..2 {
        let index = scene.say(1).await;
        scene.lab.agree(SHARD, index).await;
        for node in scene.lab.nodes.values() {
            node.group(SHARD).snapshot().await.expect("a snapshot");
        }
    }
    let is_purged = || scene.lab.nodes.values().all(|node| node.group(SHARD).status().purged_index > last);
    eventually("a purge", || is_purged().then_some(())).await;
    conflict_on_node_2(&mut scene, last).await;
}
