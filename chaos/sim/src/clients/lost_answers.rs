//! A worker that loses the answers of many fetches, on a consumer that delivers each message once. Only messages that
//! have reached the worker may become dead letters.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Error, ErrorCode, Start};
use unibus_proto::id::ConsumerName;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ConsumerSettings, FetchResponse, RoomPolicy};
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::workload::Load;
use crate::liar::Liar;

const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 1_000, deliveries_max: 1, unacked_max: 64, retry_ms: 100 };
/// Longest pause between fetches in milliseconds: most outlast the ack wait.
const PAUSE_MS_MAX: u64 = 3_000;

pub(super) struct LossyWorker {
    pub load: Load,
    pub liar: Liar,
    pub client: Client,
    pub random: Random,
}

impl LossyWorker {
    /// Works until the load ends, and acknowledges nothing.
    pub async fn run(mut self) {
        let mut received = BTreeSet::new();
        while !self.load.stopped() {
            drop(self.work(&mut received).await);
            self.pause().await;
        }
    }

    async fn pause(&mut self) {
        SimRuntime::sleep(Duration::from_millis(self.random.below(PAUSE_MS_MAX))).await;
    }

    async fn work(&mut self, received: &mut BTreeSet<u64>) -> Result<(), Error> {
        let room: Subject = "lost.answers".parse().expect("a subject");
        let name: ConsumerName = "once".parse().expect("a valid name");
        match self.client.create_room(&room, RoomPolicy { persist: true, ..RoomPolicy::default() }).await {
            Err(error) if error.code != ErrorCode::AlreadyExists => return Err(error),
            _ => self.client.put_consumer(&room, &name, SETTINGS, Start::Earliest).await?,
        };
        let publisher = self.client.publisher(&room).open().await?;
        let consumer = self.client.consumer(&room, name.clone());

        while !self.load.stopped() {
            publisher.send("once").await?;
            match self.random.below(2) {
                0 => self.liar.tell("Fetch", |answer: &mut FetchResponse| *answer = FetchResponse::default()),
                _ => self.liar.be_honest(),
            }
            let fetched = consumer.fetch(4, Duration::ZERO).await?;
            received.extend(fetched.iter().map(|fetched| fetched.message.sequence.0));

            let dead = self.client.dead_messages(&room, &name).await?;
            let unseen = dead.iter().map(|dead| dead.sequence).filter(|sequence| !received.contains(sequence));
            self.load.recorder.history().dead_unseen.extend(unseen);
            self.pause().await;
        }
        Ok(())
    }
}
