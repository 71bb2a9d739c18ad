//! A room whose messages have ids. Its publisher repeats earlier ids beside the faults, and must get their first
//! sequences. The small chunks and pages of simulated nodes make these few ids fill several levels of the index.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, Error, ErrorCode, Unibus};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::RoomPolicy;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::workload::Load;
use crate::run::Run;

const ROOM: &str = "with.ids";
/// Longest pause between two messages, in milliseconds.
const PAUSE_MS_MAX: u64 = 400;
/// Pause after a call that failed.
const RETRY: Duration = Duration::from_millis(500);

/// Makes the room, and publishes until the load ends.
async fn publish(load: Load, client: Client, mut random: Random) {
    let mut sequences = Vec::new();
    while !load.stopped() {
        drop(Box::pin(publish_some(&load, &client, &mut random, &mut sequences)).await);
        SimRuntime::sleep(RETRY).await;
    }
}

/// Publishes until a call fails. `sequences` has the sequence of each acknowledged id, whose text is its index.
async fn publish_some(
    load: &Load,
    client: &Client,
    random: &mut Random,
    sequences: &mut Vec<Sequence>,
) -> Result<(), Error> {
    let subject: Subject = ROOM.parse().expect("a subject");
    match client.create_room(&subject, RoomPolicy { persist: true, ..RoomPolicy::default() }).await {
        Err(error) if error.code != ErrorCode::AlreadyExists => return Err(error),
        _ => {}
    }
    let bus = Unibus::with_store(client.clone(), KeyStore::in_memory());
    let publisher = bus.publisher(ROOM).await?;
    while !load.stopped() {
        let is_repeat = !sequences.is_empty() && random.below(3) == 0;
        let index = if is_repeat { random.below(sequences.len() as u64) as usize } else { sequences.len() };
        let ack = publisher.send_with_id(index.to_string(), "with an id").await?;
        // The checkers see a panic.
        if is_repeat {
            assert!(ack.duplicate && ack.sequence == sequences[index], "I4: id {index} of {sequences:?} got {ack:?}");
        } else {
            assert!(sequences.last() < Some(&ack.sequence), "I4: a new id after {sequences:?} got {ack:?}");
            sequences.push(ack.sequence);
        }
        SimRuntime::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
    }
    Ok(())
}

impl Run {
    /// Starts the publisher of the room.
    pub(crate) async fn start_ids(&self, plan: &Plan) {
        let publishing = publish(self.load().clone(), self.client().await, Random::stream(plan.seed, "ids", 0));
        let _detached = self.handle.spawn_in(Domain::HARNESS, publishing);
    }
}
