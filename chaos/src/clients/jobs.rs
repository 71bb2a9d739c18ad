//! A consumer over a filter whose rooms are created, removed and created again during the load. Each job has a message id,
//! and is published again by later producers. Workers give some jobs up, and dead letters are tried again.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::Seals;
use unibus_client::{Client, Consumer, ConsumerUpdate, Error, ErrorCode, Fetched, Message};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerSettings, RoomPolicy};

use super::workload::Load;
use crate::invariants::Violation;
use crate::plan::Plan;
use crate::run::{Run, liveness};
use crate::sim::executor::Domain;
use crate::sim::grpc::SimPlatform;
use crate::sim::random::Random;
use crate::sim::runtime::SimRuntime;

const WORKERS: u64 = 2;
const ROOMS: u64 = 3;
/// Ids per room: so few that most are published more than once.
const IDS: u64 = 12;
const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 1_000, deliveries_max: 3, unacked_max: 8, retry_ms: 100 };
const PAUSE_MS_MAX: u64 = 800;
/// Longest time in which a healed cluster works off the backlog; log time may stand still for two minutes of it.
const DRAIN: Duration = Duration::from_secs(150);

fn filter() -> SubjectFilter {
    "fan.>".parse().expect("a filter")
}

fn name() -> ConsumerName {
    "fan".parse().expect("a valid name")
}

async fn pause(random: &mut Random) {
    SimRuntime::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
}

/// Creates the consumer before any of its rooms, and then publishes until the load ends.
async fn publish(load: Load, client: Client<SimPlatform>, mut random: Random) {
    let update = ConsumerUpdate::default().settings(SETTINGS);
    while !load.stopped() && client.put_filter_consumer(&filter(), &name(), update.clone()).await.is_err() {
        pause(&mut random).await;
    }
    while !load.stopped() {
        drop(publish_some(&load, &client, &mut random).await);
        pause(&mut random).await;
    }
}

async fn publish_some(load: &Load, client: &Client<SimPlatform>, random: &mut Random) -> Result<(), Error> {
    let subject: Subject = format!("fan.r{}", random.below(ROOMS)).parse().expect("a subject");
    match client.create_work_room(&subject, RoomPolicy { persist: true, ..RoomPolicy::default() }).await {
        Err(error) if error.code != ErrorCode::AlreadyExists => return Err(error),
        _ => {}
    }
    let publisher = client.publisher(&subject).open().await?;
    let room = RoomId::from_bytes(&publisher.room().room_id).expect("an id");
    for _ in 0..random.between(1, 5) {
        let id = format!("job-{}", random.below(IDS));
        let ack =
            Seals::plaintext().send_with_id(client, &publisher, id.clone().into(), Message::new(id.clone())).await?;
        load.recorder.history().jobs.places.entry((room, id)).or_default().insert(ack.sequence.0);
    }
    match random.below(8) {
        0 => {
            load.recorder.history().jobs.removed.insert(room);
            client.remove_room(room).await.map(drop)
        }
        1..=3 => retry_dead(client, room).await.map(drop),
        _ => Ok(()),
    }
}

/// Has the dead letters of a room tried again, and returns their number.
async fn retry_dead(client: &Client<SimPlatform>, room: RoomId) -> Result<usize, Error> {
    let dead = client.dead_messages(room, &name()).await?;
    client.consumer(room, name()).nak(dead.iter().map(|dead| Sequence(dead.sequence)), Duration::ZERO).await?;
    Ok(dead.len())
}

/// Records the places of jobs that were delivered, and returns their sequences.
fn note(load: &Load, fetched: &[Fetched]) -> Vec<Sequence> {
    for Fetched { message, .. } in fetched {
        let id = String::from_utf8_lossy(&message.body).into_owned();
        load.recorder.history().jobs.places.entry((message.room_id, id)).or_default().insert(message.sequence.0);
    }
    fetched.iter().map(|fetched| fetched.message.sequence).collect()
}

async fn finish(load: &Load, consumer: &Consumer<SimPlatform>, fetched: &[Fetched]) -> Result<(), Error> {
    let done = fetched.iter().map(|fetched| (fetched.message.room_id, fetched.message.sequence.0));
    load.recorder.history().jobs.done.extend(done);
    consumer.ack(note(load, fetched)).await
}

async fn work(load: Load, client: Client<SimPlatform>, mut random: Random) {
    let mut rooms = client.consumer_of_rooms(&filter(), name());
    while !load.stopped() {
        let found = rooms.fetch(1 + random.below(4) as u32, Duration::from_secs(2)).await;
        pause(&mut random).await;
        let Ok(Some((consumer, fetched))) = found else { continue };
        let sequences = note(&load, &fetched);
        match random.below(6) {
            0 => {}
            1 => drop(consumer.nak(sequences, Duration::ZERO).await),
            2 => drop(consumer.term(sequences).await),
            _ => drop(finish(&load, &consumer, &fetched).await),
        }
    }
}

/// Works until no room of the filter has anything unacknowledged or dead, and no room is said to have work.
async fn drain(load: &Load, client: &Client<SimPlatform>) -> Result<(), Error> {
    let mut rooms = client.consumer_of_rooms(&filter(), name());
    let ends = load.recorder.now_nanos() + DRAIN.as_nanos() as u64;
    while load.recorder.now_nanos() < ends {
        if let Some((consumer, fetched)) = rooms.fetch(64, Duration::ZERO).await? {
            finish(load, &consumer, &fetched).await?;
            continue;
        }
        let mut left = 0;
        for room in client.list_rooms(Some(&filter())).await? {
            let room = RoomId::from_bytes(&room.room_id).expect("an id");
            for consumer in client.consumers(room).await? {
                left += consumer.unacked as usize + retry_dead(client, room).await?;
            }
        }
        if left == 0 {
            break;
        }
        SimRuntime::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

impl Run {
    /// Starts the publisher of the jobs, and the workers.
    pub(crate) async fn start_jobs(&self, plan: &Plan) {
        let random = |number| Random::stream(plan.seed, "jobs", number);
        let load = self.load();
        let _detached = self.handle.spawn_in(Domain::HARNESS, publish(load.clone(), self.client().await, random(0)));
        for worker in 1..=WORKERS {
            let _detached =
                self.handle.spawn_in(Domain::HARNESS, work(load.clone(), self.client().await, random(worker)));
        }
    }

    /// Works off the jobs that are left.
    pub(crate) async fn drain_jobs(&self) -> Result<(), Violation> {
        // Calls that the end of the load has found under way may still store a job, or give one up.
        let known = self.recorder.history().jobs.places.keys().cloned().collect::<Vec<_>>();
        if known.is_empty() {
            return Ok(());
        }
        let client = self.client().await;
        let ends = self.recorder.now_nanos() + DRAIN.as_nanos() as u64;
        loop {
            match drain(self.load(), &client).await {
                Ok(()) => break,
                // A room was removed meanwhile.
                Err(error)
                    if matches!(
                        error.code,
                        ErrorCode::RoomNotFound | ErrorCode::RoomClosed | ErrorCode::ConsumerNotFound
                    ) && self.recorder.now_nanos() < ends =>
                {
                    SimRuntime::sleep(Duration::from_millis(500)).await;
                }
                Err(error) => return Err(liveness(format!("the consumer over a filter of a healed cluster: {error}"))),
            }
        }
        self.recorder.history().jobs.due = known.into_iter().collect();
        Ok(())
    }
}
