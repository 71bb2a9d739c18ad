//! Reads through a leader that was paused: it must not answer from outdated state. The leader of meta is paused until
//! another one has acknowledged a new user. Then it is resumed and asked for that user, by requests that already wait
//! in it and by others that follow.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use unibus_client::Client;
use unibus_proto::id::GroupId;
use unibus_sim::clients::registers::{Owned, READERS, Registry};
use unibus_sim_node::history::registers::Kind;
use unibus_sim_node::invariants::{Violation, registers};
use unibus_sim_node::sim::random::Random;

use crate::real::fault::Deed;
use crate::real::floor::FloorConfig;
use crate::real::stage::Stage;

/// Number of requests that wait in the node when it is resumed, and the time that they have to get there.
const WAITING: usize = 16;
const ARRIVE: Duration = Duration::from_millis(3);
/// Number of concurrent requests that follow, and the time for which they are repeated. A leader without followers
/// notices that within milliseconds.
const FOLLOWING: usize = 4;
const FOLLOW_FOR: Duration = Duration::from_millis(30);
/// Longest read. A node on a busy machine needs less time to find out that another one leads.
const READ_PATIENCE: Duration = Duration::from_secs(2);
/// Longest wait for a leader of a group: one that has none by then never gets one.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// Number of pauses between two lines about the progress.
const TOLD_EVERY: u64 = 50;
/// Most stale reads that are reported in words.
const TOLD_MAX: usize = 20;

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct ReadsConfig {
    /// Seed of the load.
    pub seed: u64,
    /// Number of times that a leader is paused.
    pub pauses: u64,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct ReadsReport {
    /// Number of times that a leader was paused.
    pub pauses: u64,
    /// Number of reads that a leader answered just after it was resumed.
    pub resumed: u64,
    /// Number of all reads.
    pub reads: usize,
    /// Number of reads that lacked something that was answered before they began.
    pub stale: usize,
    /// Broken promises, with the first stale reads.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl ReadsReport {
    /// 0 pass, 1 a promise is broken, 2 nothing was read from a resumed leader.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { resumed: 0, .. } => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        json!({
            "schema": "unibus.chaos.v1.reads",
            "exit_code": self.exit_code(),
            "pauses": self.pauses,
            "reads_of_resumed_leaders": self.resumed,
            "reads": self.reads,
            "stale_reads": self.stale,
            "violations": self.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

/// Registers that are written and read through each node, until this is ended or dropped.
pub struct Reading {
    registry: Registry,
    /// One client for each node, pinned to it.
    clients: Vec<Client>,
    tasks: JoinSet<()>,
}

impl Reading {
    /// Starts the writes and reads. Users are always written, and `others` besides them.
    pub async fn begin(stage: &Stage, seed: u64, others: &'static [Kind]) -> Result<Self, String> {
        let stop = Arc::<AtomicBool>::default();
        let (recorder, sleep) = (stage.recorder.clone(), |time| tokio::time::sleep(time).boxed());
        let registry = Registry { recorder, stop, sleep, read_patience: READ_PATIENCE };
        let (mut clients, mut all) = (Vec::new(), Vec::new());
        for (writer, node) in (0..).zip(&stage.floor.nodes) {
            let client = stage.floor.client(Some(node)).await?;
            all.push(Owned::make(&client, writer).await?);
            clients.push(client);
        }
        let mut tasks = JoinSet::new();
        for (number, (client, node)) in (0..).zip(clients.iter().zip(&stage.floor.nodes)) {
            let random = Random::stream(seed, "registers.write", number);
            tasks.spawn(registry.clone().write(client.clone(), all[number as usize], others, random));
            for reader in 0..READERS {
                let random = Random::stream(seed, "registers.read", number * READERS + reader);
                tasks.spawn(registry.clone().read(client.clone(), node.name.clone(), all.clone(), random));
            }
        }
        Ok(Self { registry, clients, tasks })
    }

    /// Ends writes and reads, once all answers are there.
    pub async fn end(mut self) {
        self.registry.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Runs the scenario.
pub async fn run(config: &ReadsConfig) -> Result<ReadsReport, String> {
    let mut stage = Stage::set(&config.floor, 1).await?;
    let mut report = ReadsReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &ReadsConfig, stage: &mut Stage, report: &mut ReadsReport) -> Result<(), String> {
    let reading = Reading::begin(stage, config.seed, &[]).await?;
    let began = Instant::now();
    // Users of this writer are added only here, while the leader is paused.
    let owned = Owned::make(&reading.clients[0], reading.clients.len() as u64).await?;
    for version in 1..=config.pauses {
        let at = leader_of_meta(stage).await?;
        let other = (at + 1) % reading.clients.len();
        stage.act(at, Deed::Pause).await?;
        reading.registry.write_one(&reading.clients[other], &owned, Kind::Users, version).await;
        report.resumed += go_on(stage, &reading, at, &owned).await?;
        report.pauses = version;
        if version % TOLD_EVERY == 0 {
            let (resumed, seconds) = (report.resumed, began.elapsed().as_secs());
            eprintln!("{version} pauses in {seconds} s, {resumed} reads answered by leaders that were just resumed");
        }
    }
    reading.end().await;

    let history = std::mem::take(&mut stage.recorder.history().registers);
    report.reads = history.reads.len();
    let stale = registers::broken(&history);
    report.stale = stale.len();
    report.violations.extend(stale.into_iter().take(TOLD_MAX));
    report.violations.extend(stage.take_broken());
    Ok(())
}

/// Resumes node number `at`, and asks it for the newest user meanwhile. Returns the number of reads that it answered.
async fn go_on(stage: &mut Stage, reading: &Reading, at: usize, owned: &Owned) -> Result<u64, String> {
    let node = stage.floor.nodes[at].name.clone();
    let ask = |count| {
        let reads = (0..count).map(|_| reading.registry.read_one(&reading.clients[at], &node, owned, Kind::Users));
        join_all(reads).map(|answered| answered.into_iter().filter(|answered| *answered).count() as u64)
    };
    let follow = async {
        tokio::time::sleep(ARRIVE).await;
        stage.act(at, Deed::Resume).await?;
        let (resumed, mut answered) = (Instant::now(), 0);
        while resumed.elapsed() < FOLLOW_FOR {
            answered += ask(FOLLOWING).await;
        }
        Ok::<_, String>(answered)
    };
    let (waited, followed) = futures::join!(ask(WAITING), follow);
    Ok(waited + followed?)
}

/// Number of the node that leads meta. A node that was paused may believe that it still leads, in an earlier term.
async fn leader_of_meta(stage: &Stage) -> Result<usize, String> {
    let began = Instant::now();
    loop {
        let asked = stage.watchers.iter().map(|watcher| watcher.statuses(&stage.recorder));
        let statuses = join_all(asked).await.into_iter().flatten();
        let leading = statuses.filter(|status| status.group == GroupId::META && status.leads);
        if let Some(leader) = leading.max_by_key(|status| status.term) {
            let at = stage.floor.nodes.iter().position(|node| node.id == leader.node);
            return at.ok_or_else(|| format!("node {} leads meta and is not part of this cluster", leader.node));
        }
        if began.elapsed() > PATIENCE {
            return Err(format!("nobody leads meta for {PATIENCE:?}"));
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_in_which_no_resumed_leader_was_read_from_proves_nothing() {
        let report = |resumed| ReadsReport { resumed, ..ReadsReport::default() };
        assert_eq!((report(0).exit_code(), report(1).exit_code()), (2, 0));
        let violations = vec![Violation { invariant: "I8", what: "stale".into() }];
        assert_eq!(ReadsReport { violations, ..report(1) }.exit_code(), 1);
    }
}
