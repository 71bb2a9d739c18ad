//! A user who listens through each node loses access and gets it back, again and again, under load: with all nodes up,
//! while one is cut off, and while one is paused around the call. Nothing that is published after the answer reaches
//! the user (I6), and the answer comes in time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::task::JoinSet;
use unibus_client::{Client, Item, Start, SubscribeOptions};
use unibus_proto::id::GroupId;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::UserRole;
use unibus_sim::clients::fence::Access;
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::random::Random;

use crate::real::floor::{FloorConfig, identity};
use crate::real::load::LoadConfig;
use crate::real::stage::{Compared, PREFIX, Stage};

const ROOMS: u64 = 8;
const EVE: &str = "eve";
const POLL: Duration = Duration::from_millis(10);
const RETRY: Duration = Duration::from_millis(100);
/// Longest wait for anything: what has not happened by then never will.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time for which the user is watched once access is gone, and again once all nodes run.
const WATCHED: Duration = Duration::from_millis(300);
/// Longest time from a node's pause to the call, and from the call to its resumption, in milliseconds.
const LATE_MS: (u64, u64) = (100, 1_500);

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct FenceConfig {
    /// Seed of faults and load.
    pub seed: u64,
    /// Number of times that the user loses access.
    pub rounds: u64,
    /// The load.
    pub load: LoadConfig,
    /// Longest permitted call with all nodes up.
    pub answer_max: Duration,
    /// Longest permitted call while one node is cut off.
    pub cut_off_max: Duration,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Fault of a node during the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// No fault.
    None,
    /// The node is paused in advance, until the others lead all groups.
    CutOff,
    /// The node is paused just before the call, perhaps as a leader, and resumed after a while.
    Stops,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::None => "all nodes up",
            Self::CutOff => "one node cut off",
            Self::Stops => "one node stops",
        }
    }
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct FenceReport {
    /// Durations of the calls that took the access away, by fault.
    pub took: BTreeMap<Fault, Vec<Duration>>,
    /// Number of messages that the user received.
    pub heard: usize,
    /// Amount of data that was compared afterwards.
    pub compared: Compared,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl FenceReport {
    /// 0 pass, 1 a promise is broken, 2 the user never received anything, or nothing was compared.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { heard: 0, .. } => 2,
            Self { compared, .. } if compared.is_nothing() => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let calls = self.took.iter().map(|(fault, took)| {
            let mut sorted: Vec<u128> = took.iter().map(Duration::as_millis).collect();
            sorted.sort_unstable();
            let (middle, last) = (sorted.get(sorted.len() / 2), sorted.last());
            json!({ "while": fault.name(), "calls": sorted.len(), "p50_ms": middle, "longest_ms": last })
        });
        let violation =
            |violation: &Violation| json!({ "invariant": violation.invariant, "what": violation.what.clone() });
        json!({
            "schema": "unibus.chaos.v1.fence",
            "exit_code": self.exit_code(),
            "calls": calls.collect::<Vec<_>>(),
            "heard": self.heard,
            "read_back": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "violations": self.violations.iter().map(violation).collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

/// Runs the scenario.
pub async fn run(config: &FenceConfig) -> Result<FenceReport, String> {
    let mut stage = Stage::set(&config.floor, ROOMS).await?;
    let mut report = FenceReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &FenceConfig, stage: &mut Stage, report: &mut FenceReport) -> Result<(), String> {
    let mut scene = Scene::set(stage).await?;
    let mut random = Random::stream(config.seed, "fence", 0);
    let mut load = stage.load(&config.load, config.seed);
    load.start();
    for round in 1..=config.rounds {
        let fault = [Fault::None, Fault::CutOff, Fault::Stops][random.below(3) as usize];
        let at = random.below(stage.floor.nodes.len() as u64) as usize;
        scene.hears_everywhere(stage).await?;
        let took = scene.loses(stage, at, fault, &mut random).await?;
        eprintln!("round {round}, {} ({}): {:.3} s", fault.name(), stage.floor.nodes[at].name, took.as_secs_f64());
        report.took.entry(fault).or_default().push(took);
        let max = match fault {
            Fault::None => config.answer_max,
            Fault::CutOff => config.cut_off_max,
            Fault::Stops => PATIENCE,
        };
        if took > max {
            let what = format!("round {round}, {}: it took {took:.2?}, expected at most {max:?}", fault.name());
            report.violations.push(Violation { invariant: "access is taken away in time", what });
        }
    }
    scene.listeners.shutdown().await;
    stage.settle(&mut load).await;
    report.heard = stage.recorder.history().fences.overheard.len();
    report.violations.extend(stage.take_broken());
    match stage.compare().await {
        Ok(compared) => report.compared = compared,
        Err(broken) => report.violations.extend(broken),
    }
    Ok(())
}

/// Clients and listeners of the scenario.
struct Scene {
    /// One client for each node, pinned to it.
    admins: Vec<Client>,
    access: Access,
    /// One listener for each node; they end with the scene.
    listeners: JoinSet<()>,
}

impl Scene {
    async fn set(stage: &Stage) -> Result<Self, String> {
        let eve = identity(EVE)?;
        let rooms: SubjectFilter = format!("{PREFIX}.>").parse().map_err(|error| format!("filter: {error}"))?;
        let mut admins = Vec::new();
        for node in &stage.floor.nodes {
            admins.push(stage.floor.client(Some(node)).await?);
        }
        let failed = |error| format!("the user who loses access cannot be added: {error}");
        admins[0].add_user(&eve.public_card(), UserRole::Member).await.map_err(failed)?;
        let access = Access { user: eve.handle.clone(), rooms };
        access.give(&admins[0], true).await.map_err(failed)?;
        let mut listeners = JoinSet::new();
        for node in &stage.floor.nodes {
            let client = stage.floor.client_of(&eve, Some(node)).await?;
            listeners.spawn(listen(client, access.rooms.clone(), node.name.clone(), stage.recorder.clone()));
        }
        Ok(Self { admins, access, listeners })
    }

    /// Waits until the user has received a new message through each node.
    async fn hears_everywhere(&self, stage: &Stage) -> Result<(), String> {
        let since = stage.recorder.now_nanos();
        for node in &stage.floor.nodes {
            let heard = || {
                let history = stage.recorder.history();
                let new = history.fences.overheard.iter().rev().take_while(|heard| heard.at > since);
                new.into_iter().any(|heard| heard.node == node.name)
            };
            let what = || format!("{} delivers nothing to a user who may read", node.name);
            until(heard, what).await?;
        }
        Ok(())
    }

    /// Takes the access away during a fault of node number `at`, and gives it back. Returns the duration of the call
    /// that took it.
    async fn loses(&self, stage: &Stage, at: usize, fault: Fault, random: &mut Random) -> Result<Duration, String> {
        let (process, by_grant) = (&stage.floor.nodes[at].process, random.chance(500_000));
        let admin = &self.admins[(at + 1) % self.admins.len()];
        let (before, after) = (random.below(LATE_MS.0), random.below(LATE_MS.1));
        if fault != Fault::None {
            process.pause();
        }
        match fault {
            Fault::None => {}
            Fault::CutOff => others_lead(stage, at).await?,
            Fault::Stops => tokio::time::sleep(Duration::from_millis(before)).await,
        }
        let goes_on = async {
            tokio::time::sleep(Duration::from_millis(after)).await;
            process.resume();
        };
        let took = match fault {
            Fault::Stops => tokio::join!(self.taken(admin, by_grant), goes_on).0,
            _ => self.taken(admin, by_grant).await,
        };
        stage.recorder.loses();
        // Messages that a paused node held up arrive after it is resumed.
        tokio::time::sleep(WATCHED).await;
        process.resume();
        tokio::time::sleep(WATCHED).await;
        stage.recorder.regains();
        self.given(admin, by_grant).await?;
        took
    }

    /// Takes the access away, retrying until every shard was told, and returns the duration of the last call.
    async fn taken(&self, admin: &Client, by_grant: bool) -> Result<Duration, String> {
        loop {
            let began = Instant::now();
            match self.access.take(admin, by_grant).await {
                Ok(true) => return Ok(began.elapsed()),
                Ok(false) => eprintln!("a shard was not told: it is taken again"),
                Err(error) => eprintln!("not taken, tried again: {error}"),
            }
            self.given(admin, by_grant).await?;
        }
    }

    async fn given(&self, admin: &Client, by_grant: bool) -> Result<(), String> {
        let began = Instant::now();
        while let Err(error) = self.access.give(admin, by_grant).await {
            if began.elapsed() > PATIENCE {
                return Err(format!("access cannot be given back: {error}"));
            }
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    }
}

/// Waits until the other nodes lead all groups.
async fn others_lead(stage: &Stage, at: usize) -> Result<(), String> {
    let others = || stage.watchers.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, watcher)| watcher);
    let began = Instant::now();
    loop {
        let mut led = BTreeSet::<GroupId>::new();
        for watcher in others() {
            let statuses = watcher.statuses(&stage.recorder).await;
            led.extend(statuses.iter().filter(|status| status.leads).map(|status| status.group));
        }
        if led.len() > stage.floor.shards() as usize {
            return Ok(());
        }
        if began.elapsed() > PATIENCE {
            return Err(format!("two of three nodes lead {} groups after {PATIENCE:?}", led.len()));
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn until(holds: impl Fn() -> bool, what: impl Fn() -> String) -> Result<(), String> {
    let began = Instant::now();
    while !holds() {
        if began.elapsed() > PATIENCE {
            return Err(format!("{}, after {PATIENCE:?}", what()));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Listens for ever, as far as the user's access allows.
async fn listen(client: Client, rooms: SubjectFilter, node: String, recorder: Recorder) {
    loop {
        let options = SubscribeOptions { pin: Some(node.clone()), ..SubscribeOptions::default() };
        if let Ok(mut subscription) = client.subscribe(&rooms, Start::Latest, options).await {
            while let Some(Ok(item)) = subscription.next().await {
                if let Item::Message(message) = &item {
                    recorder.overheard(&node, &message.body);
                }
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_in_which_he_heard_nothing_proves_nothing() {
        let compared = Compared { read: 1, hashes: 1 };
        let took = BTreeMap::from([(Fault::None, vec![Duration::from_millis(7), Duration::from_millis(3)])]);
        let report = |heard| FenceReport { took: took.clone(), heard, compared, ..FenceReport::default() };
        assert_eq!((report(0).exit_code(), report(1).exit_code()), (2, 0));
        assert_eq!(report(1).to_json()["calls"][0]["longest_ms"], 7);
        let violations = vec![Violation { invariant: "I6", what: "heard".into() }];
        assert_eq!(FenceReport { violations, ..report(1) }.exit_code(), 1);
    }
}
