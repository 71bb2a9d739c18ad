//! A formed cluster with rooms, clients and everything that watches it: the common beginning and end of the scenarios.

use std::ops::AddAssign;
use std::path::{Path, PathBuf};
use std::time::Duration;

use unibus_client::Client;
use unibus_proto::id::{NodeId, RoomId};
use unibus_proto::subject::SubjectFilter;
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::invariants::{self, Violation};

use super::agreement;
use super::deeds::Doing;
use super::fault::{Deed, Timed};
use super::floor::{Floor, FloorConfig, RealNode};
use super::inspect::{SegmentCheck, Watcher, converge};
use super::load::{Load, LoadConfig, create_rooms};
use super::reading::{self, NodeReader};

/// Prefix of the rooms of the load.
pub const PREFIX: &str = "chaos";
/// Number of clients that share the writers.
const CLIENTS: usize = 2;
const FORM_PATIENCE: Duration = Duration::from_secs(60);

/// Amount of data that was compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Entries read back, over all nodes.
    pub read: u64,
    /// Groups whose state hashes were compared over all nodes at one index.
    pub hashes: u64,
}

impl Compared {
    /// True if nothing was compared. The run then proves nothing.
    pub fn is_nothing(self) -> bool {
        self.read == 0 || self.hashes == 0
    }
}

impl AddAssign for Compared {
    fn add_assign(&mut self, other: Self) {
        self.read += other.read;
        self.hashes += other.hashes;
    }
}

/// A running cluster, and everything that watches it.
pub struct Stage {
    /// The nodes.
    pub floor: Floor,
    /// The history.
    pub recorder: Recorder,
    /// Faults on the nodes, and their effects.
    pub doing: Doing,
    /// One watcher for each node.
    pub watchers: Vec<Watcher>,
    /// One reader for each node.
    pub readers: Vec<NodeReader>,
    /// Compares segment files.
    pub segments: SegmentCheck,
    /// Its rooms.
    pub rooms: Vec<RoomId>,
    clients: Vec<Client>,
}

impl Stage {
    /// Forms a cluster with `rooms` rooms. If that fails, images and logs are kept.
    pub async fn set(config: &FloorConfig, rooms: u64) -> Result<Self, String> {
        let mut floor = Floor::build(config).await?;
        match Props::of(&mut floor, &config.binary, rooms).await {
            Ok(props) => Ok(Self {
                doing: Doing::new(floor.nodes.len()),
                floor,
                recorder: Recorder::of_processes(),
                watchers: props.watchers,
                readers: props.readers,
                segments: SegmentCheck::default(),
                clients: props.clients,
                rooms: props.rooms,
            }),
            Err(why) => Err(left_behind(&why, floor)),
        }
    }

    /// The writers of a load, at rest.
    pub fn load(&self, config: &LoadConfig, seed: u64) -> Load {
        Load::new(config, seed, &self.clients, &self.rooms, &self.recorder)
    }

    /// Applies a deed to node number `at`.
    pub async fn act(&mut self, at: usize, deed: Deed) -> Result<(), String> {
        self.doing.act(at, deed, &mut self.floor, &self.watchers[at]).await
    }

    /// A client of the cluster.
    pub fn client(&self) -> &Client {
        &self.clients[0]
    }

    /// Watches and reads the new node number `at`, which has taken the place of another one.
    pub async fn watch_again(&mut self, at: usize) -> Result<(), String> {
        let node = &self.floor.nodes[at];
        (self.watchers[at], self.readers[at]) = watch(&self.floor, node).await?;
        Ok(())
    }

    /// Applies each of `deeds` at its time.
    pub async fn play(&mut self, deeds: &[Timed]) -> Result<(), String> {
        self.doing.play(deeds, &mut self.floor, &self.watchers).await
    }

    /// Waits until every node is ready.
    pub async fn all_ready(&mut self) {
        self.doing.all_ready(&mut self.floor).await;
    }

    /// Stops a load. Promises that it found broken are kept for [`Self::take_broken`].
    pub async fn settle(&mut self, load: &mut Load) {
        if let Err(what) = load.stop().await {
            self.doing.broken("I14 liveness", what);
        }
        load.take_refused().into_iter().for_each(|what| self.doing.broken("P11", what));
    }

    /// Reads all rooms from their start through each node, which reveals damaged segments.
    pub async fn read_everything(&self) -> Result<(), String> {
        for reader in &self.readers {
            reader.read_all().await?;
        }
        Ok(())
    }

    /// Accepts errors in the logs of these nodes, whose files were damaged while they were down.
    pub fn damage_explains(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|at| self.doing.damage_explains(&mut self.floor.nodes[*at]));
    }

    /// Returns the promises broken so far, including those that logs and exits show.
    pub fn take_broken(&mut self) -> Vec<Violation> {
        self.doing.look_at_all(&mut self.floor);
        std::mem::take(&mut self.doing.violations)
    }

    /// Checks that everything new is there, and the same everywhere. There must be no load, and all nodes must be up.
    pub async fn compare(&mut self) -> Result<Compared, Vec<Violation>> {
        converge(&self.watchers, &self.recorder).await.map_err(|violation| vec![violation])?;
        let hashes = agreement::ask(&self.clients[0], self.floor.nodes.len()).await?;
        let mut read = 0;
        for reader in &mut self.readers {
            let unread = |what| vec![Violation { invariant: "replicas can be read", what }];
            let begins = reader.positions().clone();
            let rooms = reader.read_new().await.map_err(unread)?;
            read += rooms.values().map(|entries| entries.len() as u64).sum::<u64>();
            // Earlier entries were judged when they were new, and are judged again at the end.
            reading::note(&mut self.recorder.history(), reader.node(), &begins, rooms, &self.rooms);
        }
        let mut broken = invariants::check(&self.recorder.history());
        broken.extend(self.compare_segments(false).await.err());
        if broken.is_empty() { Ok(Compared { read, hashes }) } else { Err(broken) }
    }

    /// Checks that sealed segments are the same on all nodes. With `all`, those compared before are compared again.
    pub async fn compare_segments(&mut self, all: bool) -> Result<(), Violation> {
        let dirs: Vec<(NodeId, PathBuf)> = self.floor.nodes.iter().map(|node| (node.id, node.data_dir())).collect();
        self.segments.compare(&dirs, all).await
    }

    /// Ends the scenario. Images and logs are kept, and named, only if the run failed or a promise was broken.
    pub fn strike(self, ran: Result<(), String>, broken: bool) -> Result<Option<PathBuf>, String> {
        match ran {
            Ok(()) => Ok(broken.then(|| self.floor.keep())),
            Err(why) => Err(left_behind(&why, self.floor)),
        }
    }
}

/// Keeps images and logs of a failed run, and adds their directory to the error.
fn left_behind(why: &str, floor: Floor) -> String {
    format!("{why}; images and logs are in {}", floor.keep().display())
}

struct Props {
    clients: Vec<Client>,
    rooms: Vec<RoomId>,
    watchers: Vec<Watcher>,
    readers: Vec<NodeReader>,
}

impl Props {
    async fn of(floor: &mut Floor, binary: &Path, rooms: u64) -> Result<Self, String> {
        floor.form(binary, FORM_PATIENCE).await?;
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            clients.push(floor.client(None).await?);
        }
        let rooms = create_rooms(&clients[0], PREFIX, rooms).await?;
        let (mut watchers, mut readers) = (Vec::new(), Vec::new());
        for node in &floor.nodes {
            let (watcher, reader) = watch(floor, node).await?;
            watchers.push(watcher);
            readers.push(reader);
        }
        Ok(Self { clients, rooms, watchers, readers })
    }
}

async fn watch(floor: &Floor, node: &RealNode) -> Result<(Watcher, NodeReader), String> {
    let filter: SubjectFilter = format!("{PREFIX}.>").parse().map_err(|error| format!("filter: {error}"))?;
    let watcher = Watcher::new(node.id, &node.name, floor.client(Some(node)).await?);
    watcher.lives(node.process.life());
    Ok((watcher, NodeReader::new(node.id, &node.name, floor.client(Some(node)).await?, &filter)))
}
