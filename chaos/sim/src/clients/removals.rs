//! A client that makes one room after another under the same subject, deletes a part and then all of each, and moves
//! and pauses a consumer in between, while others ask each node what is left.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Error, ErrorCode, PurgeBefore, Start};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ConsumerSettings, RoomPolicy};
use unibus_sim_node::history::removals::{Deleted, Delivered, Seen};
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::workload::Load;
use crate::run::Run;

/// Longest time to live of a message, in milliseconds. Some are over before the purge.
const TTL_MS_MAX: u64 = 10_000;
/// Longest pauses, in milliseconds. Each round takes some twenty log entries, so there are few.
const ROUND_PAUSE_MS_MAX: u64 = 4_000;
const LOOK_PAUSE_MS_MAX: u64 = 500;
/// Pause after a call that failed.
const RETRY: Duration = Duration::from_millis(200);

fn name() -> ConsumerName {
    "removals".parse().expect("a valid name")
}

/// The rooms of a run, and a client that deletes them.
struct Remover {
    load: Load,
    client: Client,
    subject: Subject,
    random: Random,
}

impl Remover {
    async fn run(mut self) {
        while !self.load.stopped() {
            if self.round().await.is_err() {
                SimRuntime::sleep(RETRY).await;
            }
            SimRuntime::sleep(Duration::from_millis(self.random.below(ROUND_PAUSE_MS_MAX))).await;
        }
    }

    /// Makes a room and removes it. An error ends the round; the next one goes on with the room if it is still there.
    async fn round(&mut self) -> Result<(), Error> {
        let room = self.make().await?;
        let ttl = Duration::from_millis(self.random.between(500, TTL_MS_MAX));
        let publisher = self.client.publisher(room).ttl(ttl).open().await?;
        let mut last = 0;
        for _ in 0..self.random.between(3, 9) {
            last = publisher.send("to be deleted").await?.sequence.0;
        }
        self.deliver(room, last).await?;
        let below = self.random.between(1, last);
        self.client.purge_room(room, PurgeBefore::Sequence(Sequence(below))).await?;
        self.note(room, Some(below));
        SimRuntime::sleep(Duration::from_millis(self.random.below(LOOK_PAUSE_MS_MAX))).await;
        self.client.remove_room(room).await?;
        self.note(room, None);
        Ok(())
    }

    async fn make(&self) -> Result<RoomId, Error> {
        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        let room = match self.client.create_room(&self.subject, policy).await {
            Ok(made) => made.room,
            Err(error) if error.code == ErrorCode::AlreadyExists => self.client.room(&self.subject).await?,
            Err(error) => return Err(error),
        };
        RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))
    }

    /// Moves a consumer, and fetches while it is paused and after that.
    async fn deliver(&mut self, room: RoomId, last: u64) -> Result<(), Error> {
        self.client.put_consumer(room, &name(), ConsumerSettings::default(), Start::Earliest).await?;
        let consumer = self.client.consumer(room, name());
        consumer.fetch(4, Duration::ZERO).await?;
        let to = self.random.between(1, last);
        self.client.pause_consumer(room, &name(), true).await?;
        self.client.reset_consumer(room, &name(), Start::Sequence(Sequence(to))).await?;
        for is_paused in [true, false] {
            if !is_paused {
                self.client.pause_consumer(room, &name(), false).await?;
            }
            // One attempt may be handed messages and lose its answer; a second one would not get them.
            let fetched = consumer.fetch(1, Duration::ZERO).await?;
            let first = fetched.first().filter(|first| first.deliveries == 1).map(|first| first.message.sequence.0);
            self.load.recorder.history().removals.delivered.push(Delivered { to, is_paused, first });
        }
        Ok(())
    }

    fn note(&self, room: RoomId, below: Option<u64>) {
        let at = self.load.recorder.now_nanos();
        self.load.recorder.history().removals.deleted.push(Deleted { room, below, at });
    }
}

/// Asks a node for the rooms that were deleted last.
async fn look(load: Load, client: Client, node: String, mut random: Random) {
    while !load.stopped() {
        SimRuntime::sleep(Duration::from_millis(random.below(LOOK_PAUSE_MS_MAX))).await;
        let Some(room) = load.recorder.history().removals.deleted.last().map(|deleted| deleted.room) else { continue };
        let asked = load.recorder.now_nanos();
        if let Ok(row) = client.room(room).await {
            let node = node.clone();
            load.recorder.history().removals.seen.push(Seen { room, node, asked, floor: row.floor });
        }
    }
}

impl Run {
    /// Starts the client that deletes, and one that looks through each node.
    pub(crate) async fn start_removals(&self, plan: &Plan) {
        let load = self.load().clone();
        for (number, id) in (1..).zip(self.cluster.ids()) {
            let node = format!("n{id}");
            let client = self.client_of(Some(node.clone())).await;
            let random = Random::stream(plan.seed, "removals", number);
            let _detached = self.handle.spawn_in(Domain::HARNESS, look(load.clone(), client, node, random));
        }
        let (client, random) = (self.client().await, Random::stream(plan.seed, "removals", 0));
        let remover = Remover { load, client, subject: "removed.room".parse().expect("a subject"), random };
        let _detached = self.handle.spawn_in(Domain::HARNESS, remover.run());
    }

    /// Records what the replicas have of deleted rooms, after everything was healed.
    pub(crate) fn scan_removals(&self) {
        let deleted = self.recorder.history().removals.deleted.clone();
        let asked = self.recorder.now_nanos();
        for id in self.cluster.ids() {
            let Some(node) = self.cluster.node(id) else { continue };
            for group in self.cluster.groups().filter_map(|group| node.store().group(group)) {
                for room in deleted.iter().map(|deleted| deleted.room) {
                    // The directory has a room until it is removed, and no messages.
                    let listed = group.view(|machine| machine.directory(room)).map(|_| u64::MAX);
                    let kept = group.view(|machine| machine.room(room));
                    let kept = kept.filter(|row| row.closed_ms == 0 || row.floor < row.next_sequence);
                    if let Some(floor) = listed.or(kept.map(|row| row.floor)) {
                        let node = format!("the replica of group {} on n{id}", group.id());
                        self.recorder.history().removals.seen.push(Seen { room, node, asked, floor });
                    }
                }
            }
        }
    }
}
