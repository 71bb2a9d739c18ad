//! Nodes that start with an older copy of their directory. If running nodes know what such a node had confirmed, it
//! takes no part until it has its newest directory again. If none knows, the first node that does names the conflict
//! and keeps its data, and the others go on serving.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibus_sim_node::invariants::Violation;

use crate::real::fault::Deed;
use crate::real::floor::FloorConfig;
use crate::real::load::LoadConfig;
use crate::real::stage::Stage;
use crate::real::tree::copy;

const ROOMS: u64 = 4;
/// Time after which each node knows how far the others' logs are. They exchange that once a second.
const TOLD: Duration = Duration::from_millis(2_500);
/// Longest wait for a node's report: one that has not come by then never will.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct OlderConfig {
    /// Seed of the load.
    pub seed: u64,
    /// Duration of the load after each copy.
    pub load_for: Duration,
    /// The load.
    pub load: LoadConfig,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct OlderReport {
    /// Number of messages that were acknowledged after the copies were made.
    pub acked: usize,
    /// Reports of the nodes.
    pub said: Vec<String>,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl OlderReport {
    /// 0 pass, 1 a promise is broken, 2 nothing was published that could have been forgotten.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { acked: 0, .. } => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        json!({
            "schema": "unibus.chaos.v1.older",
            "exit_code": self.exit_code(),
            "acknowledged": self.acked,
            "said": self.said,
            "violations": self.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

/// Runs the scenario.
pub async fn run(config: &OlderConfig) -> Result<OlderReport, String> {
    let mut stage = Stage::set(&config.floor, ROOMS).await?;
    let mut report = OlderReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &OlderConfig, stage: &mut Stage, report: &mut OlderReport) -> Result<(), String> {
    // The other nodes know what node 0 had confirmed.
    publish(config, stage).await;
    save_copy(stage, 0).await?;
    report.acked += publish(config, stage).await;
    tokio::time::sleep(TOLD).await;
    stage.act(0, Deed::Kill).await?;
    put_copy_back(stage, 0)?;
    stage.act(0, Deed::Start).await?;
    expect(stage, 0, "older copy", report).await;
    report.acked += publish(config, stage).await;
    stage.act(0, Deed::Kill).await?;
    put_newest_back(stage, 0)?;
    stage.act(0, Deed::Start).await?;
    stage.all_ready().await;
    report.violations.extend(stage.take_broken());
    if report.violations.is_empty() {
        report.violations.extend(stage.compare().await.err().into_iter().flatten());
    }
    if !report.violations.is_empty() {
        return Ok(());
    }

    // The only other node that knows is down.
    save_copy(stage, 0).await?;
    stage.act(2, Deed::Kill).await?;
    report.acked += publish(config, stage).await;
    stage.act(1, Deed::Kill).await?;
    stage.act(0, Deed::Kill).await?;
    put_copy_back(stage, 0)?;
    stage.act(0, Deed::Start).await?;
    stage.act(2, Deed::Start).await?;
    stage.all_ready().await;
    publish(config, stage).await;
    stage.act(1, Deed::Start).await?;
    expect(stage, 1, "conflict: ", report).await;
    let served = publish(config, stage).await;
    if served == 0 {
        let what = "nothing is acknowledged beside a node that has named a conflict".into();
        report.violations.push(Violation { invariant: "the others go on serving", what });
    }
    Ok(())
}

/// Publishes for a while, and returns the number of messages that were acknowledged meanwhile.
async fn publish(config: &OlderConfig, stage: &mut Stage) -> usize {
    let before = stage.recorder.history().acked().count();
    let mut load = stage.load(&config.load, config.seed + before as u64);
    load.start();
    tokio::time::sleep(config.load_for).await;
    stage.settle(&mut load).await;
    stage.recorder.history().acked().count() - before
}

/// Waits until a node that takes no part reports the reason.
async fn expect(stage: &mut Stage, at: usize, words: &str, report: &mut OlderReport) {
    let began = Instant::now();
    loop {
        let node = &stage.floor.nodes[at];
        let said = node.process.not_ready().await.unwrap_or_else(|| "ready".into());
        if said.contains(words) {
            eprintln!("{} after {:.1} s: {said}", node.name, began.elapsed().as_secs_f64());
            report.said.push(format!("{}: {}", node.name, said.trim_end()));
            // The node reports it in its log too.
            return stage.damage_explains(&[at]);
        }
        if began.elapsed() > PATIENCE {
            let what = format!("{} says {said:?} after {PATIENCE:?}, expected {words:?}", node.name);
            return report.violations.push(Violation { invariant: "an older copy is noticed", what });
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Stops node number `at`, copies its directory, and starts it again.
async fn save_copy(stage: &mut Stage, at: usize) -> Result<(), String> {
    stage.act(at, Deed::Stop).await?;
    let data = stage.floor.nodes[at].data_dir();
    let saved = data.with_extension("copy");
    if saved.exists() {
        fs::remove_dir_all(&saved).map_err(|error| format!("remove {}: {error}", saved.display()))?;
    }
    copy(&data, &saved).map_err(|error| format!("copy {}: {error}", data.display()))?;
    stage.act(at, Deed::Start).await?;
    stage.all_ready().await;
    Ok(())
}

/// Puts the copy in the place of the directory, which is set aside.
fn put_copy_back(stage: &Stage, at: usize) -> Result<(), String> {
    let data = stage.floor.nodes[at].data_dir();
    let moved = fs::rename(&data, data.with_extension("newest"));
    let put = moved.and_then(|()| copy(&data.with_extension("copy"), &data));
    put.map_err(|error| format!("put the copy of {} back: {error}", data.display()))
}

fn put_newest_back(stage: &Stage, at: usize) -> Result<(), String> {
    let data = stage.floor.nodes[at].data_dir();
    let put = fs::remove_dir_all(&data).and_then(|()| fs::rename(data.with_extension("newest"), &data));
    put.map_err(|error| format!("put {} back: {error}", data.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_in_which_nothing_could_be_forgotten_proves_nothing() {
        assert_eq!(
            (OlderReport::default().exit_code(), OlderReport { acked: 1, ..OlderReport::default() }.exit_code()),
            (2, 0)
        );
    }
}
