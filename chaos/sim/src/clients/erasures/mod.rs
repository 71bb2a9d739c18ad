//! A client that mixes messages which stay with messages that it erases, purges or lets expire. It has the nodes wipe
//! them, reads the room through each node, and searches the disks of those that report the wipe as complete.

mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::{AsyncRuntime, Instant};
use unibus_client::{Client, Error, ErrorCode, Publisher, PurgeBefore};
use unibus_proto::id::NodeId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomPolicy, Wipe, delivery::Entry};
use unibus_sim_node::history::erasures::{Reading, Remains};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;
use unibus_sim_node::sim::timer::SimInstant;

use self::records::Records;
use crate::run::{Run, liveness};

/// Longest pause between two rounds, in milliseconds.
const ROUND_PAUSE_MS_MAX: u64 = 3_000;
/// Time for which a round follows its wipe. Under faults the next round begins before it is complete.
const ROUND_PATIENCE: Duration = Duration::from_secs(8);
/// Time within which a healed cluster must complete a wipe.
const PATIENCE: Duration = Duration::from_secs(90);
/// Interval at which a wipe is asked for, and pause after a call that failed.
const POLL: Duration = Duration::from_millis(300);
/// Time to live of the messages that expire.
const TTL: Duration = Duration::from_millis(1);
/// Bytes of a purged message: a few of them fill the smallest segments.
const BULK_BYTES: usize = 3_000;

/// The room that keeps everything that is not erased.
fn kept_room() -> Subject {
    "erasures.kept".parse().expect("a subject")
}

/// A room that is purged in each round, but never completely.
fn purged_room() -> Subject {
    "erasures.purged".parse().expect("a subject")
}

struct Eraser {
    run: Run,
    client: Client,
    /// A client of each node alone.
    pinned: Vec<(NodeId, Client)>,
    random: Random,
    /// Number of bodies so far, which makes each unique.
    bodies: u64,
    records: Records,
}

impl Eraser {
    async fn work(mut self) {
        while !self.run.load().stopped() {
            let round = match self.random.below(2) {
                0 => self.round(ROUND_PATIENCE).await,
                _ => Box::pin(self.round_in_records(ROUND_PATIENCE)).await,
            };
            if round.is_err() {
                SimRuntime::sleep(POLL).await;
            }
            SimRuntime::sleep(Duration::from_millis(self.random.below(ROUND_PAUSE_MS_MAX))).await;
        }
    }

    /// Deletes a message in one of three ways. Returns true if every node has wiped it within `patience`.
    async fn round(&mut self, patience: Duration) -> Result<bool, Error> {
        for subject in [kept_room(), purged_room()] {
            match self.client.create_room(&subject, RoomPolicy { persist: true, ..RoomPolicy::default() }).await {
                Err(error) if error.code != ErrorCode::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        let keeper = self.client.publisher(kept_room()).open().await?;
        self.keep(&keeper).await?;
        let secret = self.body("secret");
        let wipe = match self.random.below(3) {
            0 => self.erase(&keeper, &secret).await?,
            1 => self.purge(&keeper, &secret).await?,
            _ => self.let_expire(&secret).await?,
        };
        self.keep(&keeper).await?;
        let node = self.random.below(self.pinned.len() as u64) as usize;
        // A fault may have stopped the chosen node, so a read that gets no answer is no failure.
        SimRuntime::timeout(ROUND_PATIENCE, self.read(node)).await.ok();
        self.follow(wipe, &[(secret.clone(), secret.into())], patience).await
    }

    fn body(&mut self, kind: &str) -> String {
        self.bodies += 1;
        format!("<{kind} {}>", self.bodies)
    }

    async fn keep(&mut self, keeper: &Publisher) -> Result<(), Error> {
        let body = self.body("kept");
        let sequence = keeper.send(body.clone()).await?.sequence.0;
        self.run.recorder.history().erasures.kept.insert(sequence, body);
        Ok(())
    }

    async fn erase(&self, keeper: &Publisher, secret: &str) -> Result<Wipe, Error> {
        let sequence = keeper.send(secret.to_owned()).await?.sequence;
        let wipe = self.client.erase_message(kept_room(), sequence).await?;
        let at = self.run.recorder.now_nanos();
        self.run.recorder.history().erasures.erased.insert(secret.into(), at);
        Ok(wipe)
    }

    async fn purge(&mut self, keeper: &Publisher, secret: &str) -> Result<Wipe, Error> {
        let publisher = self.client.publisher(purged_room()).open().await?;
        let mut last = publisher.send(secret.to_owned()).await?.sequence;
        for _ in 0..self.random.between(1, 8) {
            last = publisher.send("x".repeat(BULK_BYTES)).await?.sequence;
            self.keep(keeper).await?;
        }
        self.client.purge_room(purged_room(), PurgeBefore::Sequence(last)).await?;
        self.client.begin_wipe(purged_room()).await
    }

    /// Publishes a message that expires behind one that stays, so that retention cannot drop it.
    async fn let_expire(&self, secret: &str) -> Result<Wipe, Error> {
        let publisher = self.client.publisher(kept_room()).ttl(TTL).open().await?;
        let sequence = publisher.send(secret.to_owned()).await?.sequence;
        SimRuntime::sleep(POLL).await;
        let was_in_doubt = self.run.cluster.doubts_log_time();
        let wipe = self.client.begin_wipe(kept_room()).await?;
        if was_in_doubt || self.run.cluster.doubts_log_time() {
            // While log time is ahead, a restarted leader continues from the last entry, so the message may still live.
            return self.client.erase_message(kept_room(), sequence).await;
        }
        Ok(wipe)
    }

    /// Reads the kept room through one node, and records what it has.
    async fn read(&self, node: usize) -> Result<(), Error> {
        let (id, client) = &self.pinned[node];
        let asked = self.run.recorder.now_nanos();
        // The answer is linearizable, so the node has applied every earlier erase.
        let end = client.room(kept_room()).await?.head + 1;
        let mut messages = BTreeMap::new();
        let mut next = 0;
        while next < end {
            for delivery in client.fetch(kept_room(), next, 100).await?.deliveries {
                next = delivery.sequence + 1;
                if let Some(Entry::Message(message)) = delivery.entry {
                    messages.insert(delivery.sequence, String::from_utf8_lossy(&message.body).into_owned());
                }
            }
        }
        self.run.recorder.history().erasures.readings.push(Reading {
            node: format!("n{id}"),
            asked,
            start: 0,
            end,
            messages,
        });
        Ok(())
    }

    /// Searches the disk of each node for the described `secrets` as soon as it has completed a wipe. Returns true if all
    /// have in time.
    async fn follow(&self, wipe: Wipe, secrets: &[(String, Bytes)], patience: Duration) -> Result<bool, Error> {
        let cluster = &self.run.cluster;
        let mut left: BTreeSet<NodeId> = cluster.ids().into_iter().collect();
        let began = SimInstant::now();
        while !left.is_empty() && began.elapsed() < patience {
            SimRuntime::sleep(POLL).await;
            let lives: Vec<_> = left.iter().map(|id| (*id, cluster.life(*id))).collect();
            let state = self.client.wipe_state(wipe).await?;
            for (id, life) in lives {
                let node = format!("n{id}");
                // A node that was restarted meanwhile may have got an old copy of its disk.
                if state.busy.contains(&node) || state.unreachable.contains(&node) || cluster.life(id) != life {
                    continue;
                }
                left.remove(&id);
                for (body, secret) in secrets {
                    let files = cluster.disk(id).map(|disk| disk.files_with(secret)).unwrap_or_default();
                    let remains =
                        files.into_iter().map(|file| Remains { node: node.clone(), file, body: body.clone() });
                    self.run.recorder.history().erasures.remains.extend(remains);
                }
            }
        }
        Ok(left.is_empty())
    }
}

impl Run {
    async fn eraser(&self, plan: &Plan, number: u64) -> Eraser {
        let mut pinned = Vec::new();
        for id in self.cluster.ids() {
            pinned.push((id, self.client_of(Some(format!("n{id}"))).await));
        }
        let random = Random::stream(plan.seed, "erasures", number);
        let client = self.client().await;
        Eraser { run: self.clone(), records: Records::new(&client), client, pinned, random, bodies: number << 20 }
    }

    /// Starts the client that deletes, if the plan has one.
    pub(crate) async fn start_erasures(&self, plan: &Plan) {
        if plan.erasures {
            let eraser = self.eraser(plan, 0).await;
            let _detached = self.handle.spawn_in(Domain::HARNESS, eraser.work());
        }
    }

    /// Checks that a healed cluster completes a wipe on every node, and reads the rooms through each.
    pub(crate) async fn drain_erasures(&self, plan: &Plan) -> Result<(), Violation> {
        if !plan.erasures {
            return Ok(());
        }
        let mut eraser = self.eraser(plan, 1).await;
        let failed = |error: Error| liveness(format!("erasures in a healed cluster: {error}"));
        Box::pin(eraser.read_before_the_wipe()).await.map_err(failed)?;
        if !eraser.round(PATIENCE).await.map_err(failed)?
            || !Box::pin(eraser.round_in_records(PATIENCE)).await.map_err(failed)?
        {
            return Err(liveness(format!("a wipe is not complete on every node after {PATIENCE:?}")));
        }
        for node in 0..eraser.pinned.len() {
            eraser.read(node).await.map_err(failed)?;
            Box::pin(eraser.read_records(node)).await.map_err(failed)?;
        }
        Ok(())
    }
}
