//! Load over a long time: first the measurement of how much the cluster takes, then most of that for an hour with a
//! fault now and then, then too much, then nothing. Each minute everything that was acknowledged is read back through
//! each node and judged.

mod report;
mod vitals;

use std::time::{Duration, Instant};

use unibus_proto::v1::{RoomPolicy, RoomRetention};
use unibus_sim_node::history::History;
use unibus_sim_node::plan::script::Kind;
use unibus_sim_node::sim::random::Random;

use super::floor::FloorConfig;
use super::latency::Latency;
use super::load::{Load, LoadConfig, ONE_AT_A_TIME, create_rooms_with};
use super::play::ongoing::Ongoing;
use super::stage::{PREFIX, Stage};
pub use report::{Round, SoakReport};
use vitals::{Vitals, disk_sync};

const ROOMS: u64 = 16;
/// Number of messages that a room keeps until the capacity of the cluster is known.
const KEPT_AT_FIRST: u64 = 50_000;
/// Number of rounds whose messages the rooms keep after that: the checkers see all of them, and nodes soon hold as much
/// as they ever will.
const KEPT_ROUNDS: u64 = 4;
/// Number of writers. Each waits for its answer, and so records when it came.
const WRITERS: u64 = 32;
const BODY_BYTES_MAX: u64 = 4_096;
/// The search for the knee begins at this rate. Each step adds half, as long as p99 is at most [`KNEE_P99_US`].
const FIRST_RATE: u64 = 1_000;
const STEP: Duration = Duration::from_secs(4);
const KNEE_P99_US: u64 = 50_000;
/// Time in which each writer opens its publishers.
const WARM_UP: Duration = Duration::from_secs(1);
/// Least share of the offered load that must be acknowledged while it lasts.
const KEPT_UP: f64 = 0.9;
/// Share of the knee at which the load is held.
const HELD: f64 = 0.6;
/// Time for the work that a load leaves behind: tables, segments, log files made in advance. Idle nodes are measured
/// after it.
const AFTER_WORK: Duration = Duration::from_secs(20);
/// Faults, in turn.
const FAULTS: [Kind; 4] = [Kind::Kill, Kind::Pause, Kind::SlowDisk, Kind::PowerCut];

/// Settings of the soak.
#[derive(Clone, Debug)]
pub struct SoakConfig {
    /// Seed of load and faults.
    pub seed: u64,
    /// Time for which the load is held.
    pub hold_for: Duration,
    /// Duration of a round, after which everything is compared.
    pub round_for: Duration,
    /// Number of rounds between two faults.
    pub fault_every: u64,
    /// Duration of a fault.
    pub fault_for: Duration,
    /// Most messages per second. All of them are read back.
    pub rate_max: u64,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Runs the soak.
pub async fn run(config: &SoakConfig) -> Result<SoakReport, String> {
    let mut stage = Stage::set(&config.floor, 0).await?;
    let retention = RoomRetention { max_messages: KEPT_AT_FIRST, ..RoomRetention::default() };
    let prefix = format!("{PREFIX}.soak");
    stage.rooms = create_rooms_with(stage.client(), &prefix, ROOMS, Some(retention)).await?;
    stage.segments.has_retention = true;
    let load = LoadConfig { writers: WRITERS, rate: FIRST_RATE, body_bytes_max: BODY_BYTES_MAX, depths: ONE_AT_A_TIME };
    let load = stage.load(&load, config.seed).on_schedule().one_room_each();
    let mut soak = Soak { config, stage, load, report: SoakReport::default() };
    let ran = soak.all().await;
    let Soak { stage, mut report, .. } = soak;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

struct Soak<'a> {
    config: &'a SoakConfig,
    stage: Stage,
    load: Load,
    report: SoakReport,
}

impl Soak<'_> {
    async fn all(&mut self) -> Result<(), String> {
        self.report.knee = self.knee().await?;
        self.report.rate = ((self.report.knee as f64 * HELD) as u64).min(self.config.rate_max);
        eprintln!("the cluster takes {} msg/s; {} msg/s are held", self.report.knee, self.report.rate);
        self.keep(self.report.rate).await?;
        self.hold().await?;
        if self.report.violations.is_empty() {
            self.keep(self.report.knee).await?;
            self.overload().await?;
            self.idle().await;
            self.stage.floor.stop().await?;
            self.report.violations.extend(self.stage.compare_segments(true).await.err());
        }
        Ok(())
    }

    /// Publishes at a rate for a time. Returns the latency, and the share that was acknowledged in time.
    async fn measure(&mut self, rate: u64, time: Duration) -> Result<(Latency, f64), String> {
        self.load.set_rate(rate);
        self.load.start();
        tokio::time::sleep(WARM_UP).await;
        let from = self.stage.recorder.now_nanos();
        tokio::time::sleep(time).await;
        let to = self.stage.recorder.now_nanos();
        self.stage.settle(&mut self.load).await;
        let history = self.forget().await?;
        let acked = history.acked().filter(|(_, at, _)| (from..to).contains(at)).count();
        Ok((Latency::between(&history, from, to), acked as f64 / (rate as f64 * time.as_secs_f64())))
    }

    /// Takes the history so far, which is not judged: readers go on after it.
    async fn forget(&mut self) -> Result<History, String> {
        for reader in &mut self.stage.readers {
            reader.read_new().await?;
        }
        Ok(std::mem::take(&mut *self.stage.recorder.history()))
    }

    /// The highest rate at which p99 is still low.
    async fn knee(&mut self) -> Result<u64, String> {
        let (mut knee, mut rate) = (0, FIRST_RATE);
        loop {
            let (latency, kept_up) = self.measure(rate, STEP).await?;
            eprintln!("{rate:>7} msg/s: p99 {:.1} ms, {:.0} % in time", latency.p99_us as f64 / 1e3, 100.0 * kept_up);
            if latency.p99_us > KNEE_P99_US || kept_up < KEPT_UP {
                return Ok(knee.max(FIRST_RATE / 2));
            }
            (knee, rate) = (rate, rate * 3 / 2);
        }
    }

    /// Limits the rooms to what a few rounds at this rate bring: while nodes still fill up, each message is more work
    /// than the one before.
    async fn keep(&self, rate: u64) -> Result<(), String> {
        let max_messages = KEPT_ROUNDS * rate * self.config.round_for.as_secs().max(1) / ROOMS;
        let retention = Some(RoomRetention { max_messages, ..RoomRetention::default() });
        for room in &self.stage.rooms {
            let changed =
                self.stage.client().update_room_policy(*room, |policy| RoomPolicy { retention, ..policy }).await;
            changed.map_err(|error| format!("change what room {room} keeps: {error}"))?;
        }
        Ok(())
    }

    async fn hold(&mut self) -> Result<(), String> {
        let (began, mut random) = (Instant::now(), Random::stream(self.config.seed, "soak", 0));
        self.load.set_rate(self.report.rate);
        for number in 1.. {
            let kind = number % self.config.fault_every == 0;
            let kind = kind.then(|| FAULTS[(number / self.config.fault_every - 1) as usize % FAULTS.len()]);
            let node = random.below(self.stage.floor.nodes.len() as u64) as usize;
            let round = self.round(began, kind.map(|kind| (kind, node))).await?;
            eprintln!("{round}");
            self.report.rounds.push(round);
            if !self.report.violations.is_empty() || began.elapsed() >= self.config.hold_for {
                break;
            }
        }
        Ok(())
    }

    async fn round(&mut self, began: Instant, fault: Option<(Kind, usize)>) -> Result<Round, String> {
        let end = Instant::now() + self.config.round_for;
        self.load.start();
        tokio::time::sleep(WARM_UP).await;
        let from = self.stage.recorder.now_nanos();
        let mut what = None;
        if let Some((kind, node)) = fault {
            let ongoing = Ongoing::begin(kind, vec![node], &mut self.stage).await?;
            what = Some(ongoing.what.clone());
            tokio::time::sleep(self.config.fault_for).await;
            ongoing.end(&mut self.stage).await?;
        }
        tokio::time::sleep_until(end.into()).await;
        self.stage.all_ready().await;
        let to = self.stage.recorder.now_nanos();
        let vitals = self.stage.floor.nodes.iter().map(|node| Vitals::of(&node.process)).collect();
        self.stage.settle(&mut self.load).await;
        self.report.violations.extend(self.stage.take_broken());
        match self.stage.compare().await {
            Ok(compared) => self.report.compared += compared,
            Err(violations) => self.report.violations.extend(violations),
        }
        let history = std::mem::take(&mut *self.stage.recorder.history());
        let latency = Latency::between(&history, from, to);
        self.report.acked += history.acked().count();
        let disk_sync = tokio::task::block_in_place(|| disk_sync(&self.config.floor.dir));
        let disk_sync = disk_sync.map_err(|error| format!("{}: {error}", self.config.floor.dir.display()))?;
        Ok(Round { ended: began.elapsed(), fault: what, latency, vitals, disk_sync })
    }

    /// Offers twice what the cluster takes, and measures the latency at the held rate after that.
    async fn overload(&mut self) -> Result<(), String> {
        let (_, kept_up) = self.measure(2 * self.report.knee, self.config.round_for / 2).await?;
        self.report.overloaded = Some(2.0 * kept_up);
        let (latency, _) = self.measure(self.report.rate, STEP).await?;
        self.report.after_overload = latency;
        Ok(())
    }

    async fn idle(&mut self) {
        tokio::time::sleep(AFTER_WORK).await;
        let vitals =
            |stage: &Stage| -> Vec<Vitals> { stage.floor.nodes.iter().map(|node| Vitals::of(&node.process)).collect() };
        let (before, began) = (vitals(&self.stage), Instant::now());
        tokio::time::sleep(self.config.round_for).await;
        let seconds = began.elapsed().as_secs_f64();
        let cores = before
            .iter()
            .zip(vitals(&self.stage))
            .map(|(before, now)| (now.cpu_seconds - before.cpu_seconds) / seconds);
        self.report.idle_cores = cores.collect();
    }
}
