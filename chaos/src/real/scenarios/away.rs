//! A follower is down while so much is published that the others purge the log that it lacks. Then it comes back, or a
//! new node with an empty disk takes its place, and it is killed several times while it catches up by snapshot.
//! Publishing must not suffer.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibus_proto::id::GroupId;
use unibus_proto::v1::NodeState;
use unibus_sim_node::invariants::Violation;

use crate::real::fault::Deed;
use crate::real::floor::FloorConfig;
use crate::real::gap;
use crate::real::latency::Latency;
use crate::real::load::{Load, LoadConfig, ONE_AT_A_TIME, PIPELINED};
use crate::real::stage::{Compared, Stage};

const ROOMS: u64 = 12;
/// The node that is away.
const AWAY: usize = 2;
/// Least share of the messages due before the fault that must be acknowledged.
const KEPT_UP: f64 = 0.95;
/// Time in which each writer opens a publisher in each room, which must not count as publishing.
const WARM_UP: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);
/// Interval between looks at the progress. It is long, since counting the bytes of thousands of files takes time from
/// the processes that are measured.
const WATCH: Duration = Duration::from_millis(200);
/// Lag in entries that publishing causes at any time: a node that lags no more is level.
const LEVEL: u64 = 200;
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(600);
/// Longest time until the cluster knows that a started node asks to join.
const TAKEN_IN_PATIENCE: Duration = Duration::from_secs(30);
const DOWN: Duration = Duration::from_millis(300);
/// Below the size limit of a message.
const BULK_BODY_BYTES_MAX: u64 = 960 << 10;

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct AwayConfig {
    /// Seed of the load.
    pub seed: u64,
    /// Bytes that are published while the node is away.
    pub log_bytes: u64,
    /// True if a new node takes its place.
    pub replace: bool,
    /// Number of kills while the node catches up.
    pub kills: u32,
    /// Duration of the measurement before.
    pub base_for: Duration,
    /// Messages per second that are measured.
    pub rate: u64,
    /// Largest permitted p99 while the node catches up, as a multiple of that before.
    pub p99_factor_max: f64,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct AwayReport {
    /// Bytes that were published while the node was away.
    pub log_bytes: u64,
    /// Number of groups that had purged entries which the node lacked.
    pub groups_by_snapshot: usize,
    /// Bytes that the node had received at each kill.
    pub received_at_kills: Vec<u64>,
    /// Time from the node's first start until it was level.
    pub caught_up_after: Duration,
    /// Latency of publishing before.
    pub before: Latency,
    /// False if clearly fewer messages than requested were published before: then all measurements show the load's own
    /// queue.
    pub kept_up: bool,
    /// Latency of publishing while the node caught up.
    pub during: Latency,
    /// Longest time without an acknowledgement while the node caught up.
    pub gap: Duration,
    /// Amount of data that was compared at the end.
    pub compared: Compared,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl AwayReport {
    /// 0 pass, 1 a promise is broken, 2 no snapshot was needed, or nothing was measured or compared.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { groups_by_snapshot: 0, .. } | Self { during: Latency { count: 0, .. }, .. } => 2,
            Self { compared, kept_up, .. } if compared.is_nothing() || !kept_up => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let violations = self.violations.iter();
        json!({
            "schema": "unibus.chaos.v1.away",
            "exit_code": self.exit_code(),
            "log_bytes": self.log_bytes,
            "groups_by_snapshot": self.groups_by_snapshot,
            "received_at_kills_bytes": self.received_at_kills,
            "caught_up_after_ms": self.caught_up_after.as_millis(),
            "publish_before": self.before.to_json(),
            "kept_up_before": self.kept_up,
            "publish_during": self.during.to_json(),
            "longest_without_acknowledgement_ms": self.gap.as_millis(),
            "read": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "violations": violations.map(|v| json!({ "invariant": v.invariant, "what": v.what })).collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

/// Runs the scenario.
pub async fn run(config: &AwayConfig) -> Result<AwayReport, String> {
    let mut stage = Stage::set(&config.floor, ROOMS).await?;
    let mut report = AwayReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &AwayConfig, stage: &mut Stage, report: &mut AwayReport) -> Result<(), String> {
    let probe = LoadConfig { writers: 4, rate: config.rate, body_bytes_max: 1024, depths: ONE_AT_A_TIME };
    let mut probe = stage.load(&probe, config.seed).on_schedule();
    probe.start();
    tokio::time::sleep(WARM_UP).await;
    let from = stage.recorder.now_nanos();
    tokio::time::sleep(config.base_for).await;
    let to = stage.recorder.now_nanos();
    stage.settle(&mut probe).await;
    report.before = Latency::between(&stage.recorder.history(), from, to);
    let wanted = config.rate as f64 * config.base_for.as_secs_f64();
    report.kept_up = report.before.count as f64 >= KEPT_UP * wanted;
    eprintln!("before: {:?} of {wanted:.0}", report.before);
    let last = last_indices(stage).await;
    stage.act(AWAY, Deed::Kill).await?;
    fill(config, stage, report).await?;
    let replaced = if config.replace { Some(stage.floor.mint_instead_of(AWAY).await?) } else { None };
    // A new node has nothing.
    let last = if config.replace { last.into_keys().map(|group| (group, 0)).collect() } else { last };
    report.groups_by_snapshot = needs_snapshot(stage, &last).await;
    eprintln!("{} bytes published; {} groups need a snapshot", report.log_bytes, report.groups_by_snapshot);
    come_back(config, stage, &mut probe, replaced, report).await?;
    report.violations = stage.take_broken();
    let allowed = report.before.p99_us as f64 * config.p99_factor_max;
    report.violations.extend(gap::judge(report.gap).err());
    if report.during.p99_us as f64 > allowed {
        let what = format!("p99 {} us, expected at most {allowed:.0} us", report.during.p99_us);
        report.violations.push(Violation { invariant: "publishing goes on meanwhile", what });
    }
    match stage.compare().await {
        Ok(compared) => report.compared = compared,
        Err(broken) => report.violations.extend(broken),
    }
    Ok(())
}

/// Publishes until the timelines have grown by [`AwayConfig::log_bytes`].
async fn fill(config: &AwayConfig, stage: &mut Stage, report: &mut AwayReport) -> Result<(), String> {
    let bulk = LoadConfig { writers: 8, rate: 1 << 20, body_bytes_max: BULK_BODY_BYTES_MAX, depths: PIPELINED };
    let mut bulk = stage.load(&bulk, config.seed + 1);
    let groups = stage.floor.nodes[0].data_dir().join("groups");
    let before = bytes_in(&groups);
    bulk.start();
    let began = Instant::now();
    while report.log_bytes < config.log_bytes {
        tokio::time::sleep(WATCH).await;
        report.log_bytes = bytes_in(&groups).saturating_sub(before);
        if began.elapsed() > CATCH_UP_PATIENCE {
            return Err(format!(
                "{} of {} bytes published in {CATCH_UP_PATIENCE:?}",
                report.log_bytes, config.log_bytes
            ));
        }
    }
    stage.settle(&mut bulk).await;
    Ok(())
}

async fn come_back(
    config: &AwayConfig,
    stage: &mut Stage,
    probe: &mut Load,
    replaced: Option<String>,
    report: &mut AwayReport,
) -> Result<(), String> {
    let groups = stage.floor.nodes[AWAY].data_dir().join("groups");
    let had = bytes_in(&groups);
    probe.start();
    tokio::time::sleep(WARM_UP).await;
    let (began, from) = (Instant::now(), stage.recorder.now_nanos());
    stage.act(AWAY, Deed::Start).await?;
    if let Some(old) = &replaced {
        take_in(stage, old).await?;
    }
    for kill in 1..=config.kills {
        let wanted = report.log_bytes * u64::from(kill) / u64::from(config.kills + 1);
        while bytes_in(&groups).saturating_sub(had) < wanted && began.elapsed() < CATCH_UP_PATIENCE {
            tokio::time::sleep(WATCH).await;
        }
        stage.act(AWAY, Deed::Kill).await?;
        report.received_at_kills.push(bytes_in(&groups).saturating_sub(had));
        eprintln!("killed with {} bytes received", bytes_in(&groups).saturating_sub(had));
        tokio::time::sleep(DOWN).await;
        stage.act(AWAY, Deed::Start).await?;
    }
    if let Some(old) = &replaced {
        has_left(stage, old, began).await?;
        stage.watch_again(AWAY).await?;
    }
    while !is_level(stage).await {
        if began.elapsed() > CATCH_UP_PATIENCE {
            stage.doing.broken("I14 liveness", format!("not level {CATCH_UP_PATIENCE:?} after its first start"));
            break;
        }
        tokio::time::sleep(WATCH).await;
    }
    report.caught_up_after = began.elapsed();
    let to = stage.recorder.now_nanos();
    stage.all_ready().await;
    // Publishes that have no answer yet at `to` belong to the measurement.
    stage.settle(probe).await;
    report.during = Latency::between(&stage.recorder.history(), from, to);
    report.gap = gap::longest(&stage.recorder.history(), from, to);
    eprintln!("caught up after {:?}: {:?}, gap {:?}", report.caught_up_after, report.during, report.gap);
    eprintln!(
        "slow moments, since the node started: {}",
        slow_moments(stage, from, to, report.during.p99_us).join(", ")
    );
    Ok(())
}

/// Replaces the old node with the new one, as soon as the cluster knows the new one.
async fn take_in(stage: &Stage, old: &str) -> Result<(), String> {
    let (new, began) = (&stage.floor.nodes[AWAY].name, Instant::now());
    while let Err(error) = stage.client().replace_node(old, new).await {
        if began.elapsed() > TAKEN_IN_PATIENCE {
            return Err(format!("replace {old} with {new}: {error}"));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Waits until the new node votes in every group and the old one has left them.
async fn has_left(stage: &Stage, old: &str, began: Instant) -> Result<(), String> {
    let new = &stage.floor.nodes[AWAY].name;
    while began.elapsed() < CATCH_UP_PATIENCE {
        if let Ok(all) = stage.client().list_nodes().await {
            let find = |name: &str| all.nodes.iter().find(|node| node.name == name);
            let votes = find(new).is_some_and(|node| node.groups_moved == node.groups && node.groups > 0);
            if votes && find(old).is_none_or(|node| node.state() == NodeState::Removed) {
                return Ok(());
            }
        }
        tokio::time::sleep(WATCH).await;
    }
    Err(format!("{new} has not taken the place of {old} within {CATCH_UP_PATIENCE:?}"))
}

/// Times at which publishes began that took longer than `above_us`, grouped by tenths of a second.
fn slow_moments(stage: &Stage, from: u64, to: u64, above_us: u64) -> Vec<String> {
    let history = stage.recorder.history();
    let mut moments: BTreeMap<u64, (usize, u64)> = BTreeMap::new();
    for (publish, at, _) in history.acked().filter(|(publish, ..)| (from..to).contains(&publish.began)) {
        let took_ms = (at - publish.began) / 1_000_000;
        if took_ms * 1_000 >= above_us {
            let (count, longest) = moments.entry((publish.began - from) / 100_000_000).or_default();
            (*count, *longest) = (*count + 1, took_ms.max(*longest));
        }
    }
    let told = moments
        .into_iter()
        .map(|(tenth, (count, longest))| format!("{:.1} s: {count} of up to {longest} ms", tenth as f64 / 10.0));
    told.collect()
}

/// Last applied index of each group on the node that goes away.
async fn last_indices(stage: &Stage) -> BTreeMap<GroupId, u64> {
    let statuses = stage.watchers[AWAY].statuses(&stage.recorder).await;
    statuses.into_iter().map(|status| (status.group, status.applied)).collect()
}

async fn needs_snapshot(stage: &Stage, last: &BTreeMap<GroupId, u64>) -> usize {
    let purged = stage.watchers[0].purged().await;
    last.iter().filter(|(group, last)| purged.get(group).is_some_and(|purged| purged > *last)).count()
}

async fn is_level(stage: &Stage) -> bool {
    let (here, there) =
        (stage.watchers[AWAY].statuses(&stage.recorder).await, stage.watchers[0].statuses(&stage.recorder).await);
    let applied: BTreeMap<_, _> = here.iter().map(|status| (status.group, status.applied)).collect();
    let level = |group: &GroupId, index: u64| applied.get(group).is_some_and(|applied| applied + LEVEL >= index);
    !there.is_empty() && there.iter().all(|status| level(&status.group, status.applied))
}

/// Total size of the files under `dir`. Files that vanish meanwhile do not count.
fn bytes_in(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    };
    entries.flatten().map(of).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_a_snapshot_or_a_comparison_proves_nothing() {
        let (during, compared) = (Latency { count: 1, ..Latency::default() }, Compared { read: 1, hashes: 1 });
        let tried = || AwayReport { during, compared, groups_by_snapshot: 1, kept_up: true, ..AwayReport::default() };
        assert_eq!(tried().exit_code(), 0);
        assert_eq!(AwayReport { kept_up: false, ..tried() }.exit_code(), 2);
        assert_eq!(AwayReport { groups_by_snapshot: 0, ..tried() }.exit_code(), 2);
        assert_eq!(AwayReport { compared: Compared { hashes: 0, ..compared }, ..tried() }.exit_code(), 2);
    }
}
