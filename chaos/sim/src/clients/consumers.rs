//! Workers that share a consumer of the first room while nodes die. Some refuse their messages, some forget them.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Consumer, Error, Start};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{ConsumerSettings, delivery};
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::invariants::consumers::INVARIANT;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::lost_answers::LossyWorker;
use super::workload::Load;
use crate::liar::Liar;
use crate::run::{Run, liveness};

const WORKERS: u64 = 3;
/// Client number of the worker that loses answers; no other client has it.
const LOSSY_CLIENT: u64 = 390;
const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 1_000, deliveries_max: 1_000, unacked_max: 64, retry_ms: 100 };
/// Longest time in which a healed cluster works off the backlog. The clock of a new leader may be a minute behind that
/// of the previous one, which was a minute ahead: log time stands still until the new clock has caught up.
const DRAIN: Duration = Duration::from_secs(150);

fn name() -> ConsumerName {
    "work".parse().expect("a valid name")
}

async fn ack(recorder: &Recorder, consumer: &Consumer, done: &[Sequence]) -> Result<(), Error> {
    recorder.ack_begun(done);
    consumer.ack(done.iter().copied()).await?;
    recorder.work_done(done);
    Ok(())
}

/// Fetches messages until the load ends, and acknowledges most of them.
async fn work(load: Load, consumer: Consumer, mut random: Random) {
    while !load.stopped() {
        let asked = load.recorder.now_nanos();
        let count = 1 + random.below(16) as u32;
        let Ok(fetched) = consumer.fetch(count, Duration::from_secs(1)).await else { continue };
        let sequences: Vec<_> = fetched.iter().map(|fetched| fetched.message.sequence).collect();
        load.recorder.handed_out(asked, &sequences);
        SimRuntime::sleep(Duration::from_millis(random.below(200))).await;
        match random.below(8) {
            _ if sequences.is_empty() => {}
            0 => {}
            1 => drop(consumer.nak(sequences, Duration::ZERO).await),
            2 => drop(consumer.release(sequences).await),
            _ => drop(ack(&load.recorder, &consumer, &sequences).await),
        }
    }
}

impl Run {
    /// Creates the consumer and starts the workers that share it.
    pub(crate) async fn start_consumers(&self, plan: &Plan, room: RoomId) -> Result<(), Violation> {
        let client = self.client().await;
        let made = client.put_consumer(room, &name(), SETTINGS, Start::Earliest).await;
        made.map_err(|error| liveness(format!("the consumer is not made: {error}")))?;
        for worker in 0..WORKERS {
            let consumer = self.client().await.consumer(room, name());
            let random = Random::stream(plan.seed, "consumer", worker);
            let _detached = self.handle.spawn_in(Domain::HARNESS, work(self.load().clone(), consumer, random));
        }

        let liar = Liar::new(self.platform(LOSSY_CLIENT));
        let client = Client::unconnected(liar.platform(), self.load().config(), client.identity().clone());
        let random = Random::stream(plan.seed, "lost answers", 0);
        let worker = LossyWorker { load: self.load().clone(), liar, client, random };
        let _detached = self.handle.spawn_in(Domain::HARNESS, worker.run());
        Ok(())
    }

    /// Works off the backlog, then checks that every message of the room was handed out until a worker acknowledged it.
    pub(crate) async fn drain_consumer(&self, room: RoomId) -> Result<(), Violation> {
        let client = self.client().await;
        let consumer = client.consumer(room, name());
        let failed = |error| liveness(format!("the consumer of a healed cluster: {error}"));
        let ends = self.recorder.now_nanos() + DRAIN.as_nanos() as u64;
        loop {
            let asked = self.recorder.now_nanos();
            let fetched = consumer.fetch(256, Duration::from_secs(2)).await.map_err(failed)?;
            let sequences: Vec<_> = fetched.iter().map(|fetched| fetched.message.sequence).collect();
            self.recorder.handed_out(asked, &sequences);
            if !sequences.is_empty() && asked <= ends {
                ack(&self.recorder, &consumer, &sequences).await.map_err(failed)?;
                continue;
            }
            let left = client.consumers(room).await.map_err(failed)?.pop().unwrap_or_default();
            if (left.unacked, left.dead, left.missed) == (0, 0, 0) {
                break;
            }
            if asked > ends {
                return Err(liveness(format!("a consumer has work left {DRAIN:?} after healing: {left:?}")));
            }
        }
        let acked = self.recorder.history().ack_begun.clone();
        let mut next = 0;
        loop {
            let range = client.fetch(room, next, 0).await.map_err(failed)?;
            let Some(last) = range.deliveries.last() else { return Ok(()) };
            next = last.sequence + 1;
            let messages = range.deliveries.iter().filter(|it| matches!(it.entry, Some(delivery::Entry::Message(_))));
            if let Some(lost) = messages.map(|message| message.sequence).find(|it| !acked.contains(it)) {
                let what = format!("sequence {lost} is done, and nobody has acknowledged it");
                return Err(Violation { invariant: INVARIANT, what });
            }
        }
    }
}
