//! Rounds of power cuts under load. In each, one or all nodes lose power at a random moment, come back, and are
//! compared with each other and with the answers that clients got.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use unibus_sim::clients::keys::{Exchange, TAKERS, device_of};
use unibus_sim_node::history::{History, Outcome};
use unibus_sim_node::invariants::{self, Violation};
use unibus_sim_node::sim::random::Random;

use super::fault::{Chances, RoundPlan};
use super::floor::FloorConfig;
use super::load::{Load, LoadConfig};
use super::report::PowerReport;
use super::stage::Stage;
use super::{gap, reading};

const ROOMS: u64 = 8;

/// Settings of the run.
#[derive(Clone, Debug)]
pub struct PowerConfig {
    /// Seed of faults and load.
    pub seed: u64,
    /// Number of rounds.
    pub rounds: u64,
    /// Settings for the drawing of faults.
    pub chances: Chances,
    /// Longest permitted start.
    pub start_max: Duration,
    /// The load.
    pub load: LoadConfig,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Runs all rounds. An error means that the harness failed; broken promises are in the report.
pub async fn run(config: &PowerConfig) -> Result<PowerReport, String> {
    let stage = Stage::set(&config.floor, ROOMS).await?;
    let load = stage.load(&config.load, config.seed);
    let stop = exchange_keys(&stage, config.seed);
    let mut rounds = Rounds { stage, load, whole: History::default(), report: PowerReport::new(config) };
    let ran = rounds.all(config).await;
    stop.store(true, Ordering::Relaxed);
    let Rounds { stage, mut report, .. } = rounds;
    report.starts = stage.doing.starts.clone();
    report.segments = (stage.segments.files(), stage.segments.bytes);
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

/// Publishes and takes one-time keys through all rounds, until the returned flag is set.
fn exchange_keys(stage: &Stage, seed: u64) -> Arc<AtomicBool> {
    let (client, stop) = (stage.client(), Arc::<AtomicBool>::default());
    let sleep = |time| tokio::time::sleep(time).boxed();
    let exchange = Exchange { recorder: stage.recorder.clone(), stop: stop.clone(), sleep };
    for taker in 0..TAKERS {
        let random = Random::stream(seed, "keys", taker);
        tokio::spawn(exchange.clone().take(client.clone(), device_of(client), random));
    }
    let random = Random::stream(seed, "keys", TAKERS);
    tokio::spawn(exchange.own(client.clone(), client.cluster_id(), random));
    stop
}

struct Rounds {
    stage: Stage,
    load: Load,
    /// Publishes and statuses of all rounds so far.
    whole: History,
    report: PowerReport,
}

impl Rounds {
    /// Runs the rounds, and stops after the first one that breaks a promise.
    async fn all(&mut self, config: &PowerConfig) -> Result<(), String> {
        for number in 0..config.rounds {
            let plan = RoundPlan::draw(config.seed, number, &config.chances);
            let (began, acked, starts) = (Instant::now(), self.report.acked, self.stage.doing.starts.len());
            let broken = self.round(&plan, config).await?;
            plan.kinds.iter().for_each(|kind| *self.report.faults.entry(kind).or_default() += 1);
            self.report.rounds += 1;
            eprintln!(
                "round {:>3}: {:<36} {:>6} acknowledged, starts {}, {:.1} s{}",
                number + 1,
                plan.name,
                self.report.acked - acked,
                seconds(&self.stage.doing.starts[starts..]),
                began.elapsed().as_secs_f64(),
                if broken.is_empty() { "" } else { " BROKEN" },
            );
            if !broken.is_empty() {
                self.report.violations = broken.into_iter().map(|violation| (number, violation)).collect();
                return Ok(());
            }
        }
        let broken = self.end().await?;
        self.report.violations = broken.into_iter().map(|violation| (config.rounds, violation)).collect();
        Ok(())
    }

    /// Runs one round, and returns the broken promises.
    async fn round(&mut self, plan: &RoundPlan, config: &PowerConfig) -> Result<Vec<Violation>, String> {
        let stage = &mut self.stage;
        let end = Instant::now() + Duration::from_millis(config.chances.load_ms);
        let sampling: Vec<_> = stage.watchers.iter().map(|watcher| watcher.sample(&stage.recorder)).collect();
        let starts = stage.doing.starts.len();
        self.load.start();
        let from = stage.recorder.now_nanos();
        stage.play(&plan.deeds).await?;
        tokio::time::sleep_until(end.into()).await;
        stage.all_ready().await;
        let to = stage.recorder.now_nanos();
        stage.settle(&mut self.load).await;
        drop(sampling);
        let mut broken = stage.take_broken();
        let gap = gap::longest(&stage.recorder.history(), from, to);
        self.report.gaps.push(gap);
        if plan.is_of_one_node() {
            broken.extend(gap::judge(gap).err());
        }
        for took in stage.doing.starts[starts..].iter().filter(|took| **took > config.start_max) {
            let what = format!("a start took {:.2} s, expected at most {:?}", took.as_secs_f64(), config.start_max);
            broken.push(Violation { invariant: "starts are quick", what });
        }
        if broken.is_empty() {
            match stage.compare().await {
                Ok(compared) => self.report.compared += compared,
                Err(violations) => broken = violations,
            }
        }
        self.add_up();
        Ok(broken)
    }

    /// Adds the round to the totals.
    fn add_up(&mut self) {
        let round = std::mem::take(&mut *self.stage.recorder.history());
        let count = |wanted: fn(&Outcome) -> bool| round.publishes.iter().filter(|p| wanted(&p.outcome)).count() as u64;
        self.report.acked += count(|outcome| matches!(outcome, Outcome::Acked { .. }));
        self.report.unknown += count(|outcome| matches!(outcome, Outcome::Unknown));
        self.report.refused += count(|outcome| matches!(outcome, Outcome::Refused));
        self.report.taken_keys += round.taken_keys.len();
        self.whole.taken_keys.extend(round.taken_keys);
        self.whole.other_answers += round.other_answers;
        self.whole.publishes.extend(round.publishes);
        self.whole.statuses.extend(round.statuses);
    }

    /// Reads everything of all rounds again, from the start, and compares all files while the nodes are at rest.
    async fn end(&mut self) -> Result<Vec<Violation>, String> {
        for reader in &self.stage.readers {
            let rooms = match reader.read_all().await {
                Ok(rooms) => rooms,
                Err(what) => return Ok(vec![Violation { invariant: "replicas can be read", what }]),
            };
            reading::note(&mut self.whole, reader.node(), &BTreeMap::new(), rooms, &self.stage.rooms);
        }
        let mut broken = invariants::check(&self.whole);
        self.stage.floor.stop().await?;
        broken.extend(self.stage.compare_segments(true).await.err());
        Ok(broken)
    }
}

fn seconds(starts: &[Duration]) -> String {
    let starts: Vec<_> = starts.iter().map(|took| format!("{:.2}", took.as_secs_f64())).collect();
    if starts.is_empty() { "none".into() } else { format!("{} s", starts.join(" ")) }
}
