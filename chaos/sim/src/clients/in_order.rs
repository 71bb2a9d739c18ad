//! A room that keeps its messages until two consumers have acknowledged them. Each message has one of a few keys, and
//! the workers of one consumer must get those of a key one after another.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, Error, ErrorCode, Job, Message, Start, Unibus};
use unibus_proto::id::ConsumerName;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ConsumerSettings, RoomPolicy};
use unibus_sim_node::history::in_order::Received;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::{Handle, SimRuntime};

use super::workload::Load;
use crate::run::Run;

const WORKERS: u64 = 3;
/// Client number of the SDK's worker; no other client has it.
const SDK_WORKER_CLIENT: u64 = 391;
const KEYS: u64 = 3;
const HEADER: &str = "host";
const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 1_000, deliveries_max: 1_000, unacked_max: 64, retry_ms: 100 };
/// Longest pauses, in milliseconds: between groups of messages, and while a worker has some.
const PUBLISH_PAUSE_MS_MAX: u64 = 1_500;
const WORK_PAUSE_MS_MAX: u64 = 400;
/// Longest time for which the process of the SDK's worker runs or is frozen at a stretch, in milliseconds.
const PROCESS_PHASE_MS_MAX: u64 = 3_000;
/// Pause after a call that failed.
const RETRY: Duration = Duration::from_millis(500);

fn room() -> Subject {
    "in.order".parse().expect("a subject")
}

fn ordered() -> ConsumerName {
    "ordered".parse().expect("a valid name")
}

fn plain() -> ConsumerName {
    "plain".parse().expect("a valid name")
}

/// Makes the room and its consumer, and publishes until the load ends.
async fn publish(load: Load, client: Client, mut random: Random) {
    while !load.stopped() {
        drop(publish_some(&load, &client, &mut random).await);
        SimRuntime::sleep(RETRY).await;
    }
}

async fn publish_some(load: &Load, client: &Client, random: &mut Random) -> Result<(), Error> {
    let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
    match client.create_room_with(&room(), unibus_client::RoomSettings::new(policy).until_acked(true)).await {
        Err(error) if error.code != ErrorCode::AlreadyExists => return Err(error),
        _ => client.put_consumer(room(), &plain(), SETTINGS, Start::Earliest).await?,
    };
    client.change_ordered_consumer(room(), &ordered(), HEADER, SETTINGS, Some(Start::Earliest), false).await?;
    let publisher = client.publisher(room()).open().await?;
    while !load.stopped() {
        for _ in 0..random.between(1, 6) {
            let key = random.below(KEYS).to_string();
            publisher.send(Message::new("in order").header(HEADER, key)).await?;
        }
        SimRuntime::sleep(Duration::from_millis(random.below(PUBLISH_PAUSE_MS_MAX))).await;
    }
    Ok(())
}

/// Fetches messages until the load ends. Some are given back or forgotten, and the later ones have to wait for them.
async fn work(load: Load, client: Client, name: ConsumerName, mut random: Random) {
    let consumer = client.consumer(room(), name.clone());
    while !load.stopped() {
        let Ok(fetched) = consumer.fetch(1 + random.below(8) as u32, Duration::from_secs(2)).await else {
            SimRuntime::sleep(RETRY).await;
            continue;
        };
        let at = load.recorder.now_nanos();
        let received = fetched.iter().map(|fetched| {
            let key = fetched.message.headers.iter().find(|header| header.name == HEADER);
            let key = key.map_or_else(String::new, |header| header.value.clone());
            Received { key, sequence: fetched.message.sequence.0, at }
        });
        if name == ordered() {
            load.recorder.history().in_order.received.extend(received);
        }
        SimRuntime::sleep(Duration::from_millis(random.below(WORK_PAUSE_MS_MAX))).await;
        let sequences: Vec<_> = fetched.iter().map(|fetched| fetched.message.sequence).collect();
        match random.below(8) {
            _ if sequences.is_empty() => {}
            0 => {}
            1 => drop(consumer.nak(sequences, Duration::ZERO).await),
            2 => drop(consumer.release(sequences).await),
            _ => {
                let begun = load.recorder.now_nanos();
                for sequence in sequences.iter().filter(|_| name == ordered()) {
                    load.recorder.history().in_order.ack_begun.entry(sequence.0).or_insert(begun);
                }
                drop(consumer.ack(sequences).await);
            }
        }
    }
}

/// Runs the SDK's worker with default options, whose fetches carry its results.
async fn run_sdk_worker(load: Load, client: Client) {
    let handler = move |job: Job| {
        let key = job.message.header(HEADER).unwrap_or_default().into();
        let sequence = job.message.sequence.0;
        let at = load.recorder.now_nanos();
        let record = &mut load.recorder.history().in_order;
        record.received.push(Received { key, sequence, at });
        record.ack_begun.entry(sequence).or_insert(at);
        std::future::ready(Ok(()))
    };
    let bus = Unibus::with_store(client, KeyStore::in_memory());
    drop(Box::pin(bus.worker(room().as_str(), ordered().as_str()).require_consumer().run(handler)).await);
}

/// Starts the SDK's worker again and again until the load ends. Each process is frozen once, and then killed.
async fn torment_sdk_worker(load: Load, new_client: impl Fn() -> Client, mut random: Random) {
    while !load.stopped() {
        let process = Handle::current().open_domain("worker");
        let _detached = Handle::current().spawn_in(process, run_sdk_worker(load.clone(), new_client()));
        for is_frozen in [false, true, false] {
            Handle::current().pause(process, is_frozen);
            SimRuntime::sleep(Duration::from_millis(random.between(1, PROCESS_PHASE_MS_MAX))).await;
        }
        Handle::current().kill(process);
    }
}

impl Run {
    /// Starts the publisher of the room, and the workers.
    pub(crate) async fn start_in_order(&self, plan: &Plan) {
        let (load, random) = (self.load().clone(), Random::stream(plan.seed, "in order", 0));
        let _detached = self.handle.spawn_in(Domain::HARNESS, publish(load.clone(), self.client().await, random));
        for worker in 1..=WORKERS {
            let name = if worker == 1 { plain() } else { ordered() };
            let random = Random::stream(plan.seed, "in order", worker);
            let _detached =
                self.handle.spawn_in(Domain::HARNESS, work(load.clone(), self.client().await, name, random));
        }

        let platform = self.platform(SDK_WORKER_CLIENT);
        let config = load.config();
        let identity = self.client().await.identity().clone();
        let new_client = move || Client::unconnected(platform.clone(), config.clone(), identity.clone());
        let random = Random::stream(plan.seed, "in order", WORKERS + 1);
        let _detached = self.handle.spawn_in(Domain::HARNESS, torment_sdk_worker(load, new_client, random));
    }

    /// Records what consumers of the room have missed: it keeps all that they have not acknowledged.
    pub(crate) fn scan_in_order(&self) {
        for id in self.cluster.ids() {
            let Some(node) = self.cluster.node(id) else { continue };
            for group in self.cluster.groups().filter_map(|group| node.store().group(group)) {
                let (consumers, _) = group.view(|machine| machine.consumer_page(None, usize::MAX));
                let of_room = consumers
                    .into_iter()
                    .filter(|(_, consumer)| [ordered().as_str(), plain().as_str()].contains(&&*consumer.name));
                for (_, consumer) in of_room.filter(|(_, consumer)| consumer.missed > 0) {
                    let what = format!("{} on n{id}: {}", consumer.name, consumer.missed);
                    self.recorder.history().in_order.missed.push(what);
                }
            }
        }
    }
}
