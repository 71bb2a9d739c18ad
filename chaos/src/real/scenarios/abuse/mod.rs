//! Strangers abuse the nodes' ports while others publish, one [`Attack`] after another. Publishing must go on, and the
//! nodes' memory must not grow.

mod attack;
mod peer;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use unibus_sim_node::invariants::Violation;

use crate::real::floor::FloorConfig;
use crate::real::load::LoadConfig;
use crate::real::stage::{Compared, Stage};
pub use attack::Attack;
use attack::Target;

const ROOMS: u64 = 8;
const MIB: u64 = 1 << 20;
/// Pause of an attacker before the next connection.
const PAUSE: Duration = Duration::from_millis(1);
const LOOK: Duration = Duration::from_millis(100);
/// Time in which a port must have cleared the remains of an attack.
const AFTERMATH: Duration = Duration::from_secs(1);
/// Time without an acknowledgement after which publishing counts as stuck, also on a busy machine.
const STUCK: Duration = Duration::from_secs(60);

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct AbuseConfig {
    /// Seed of the load.
    pub seed: u64,
    /// Duration of each attack, and of the measurement before.
    pub for_each: Duration,
    /// Number of concurrent attackers, over all nodes.
    pub attackers: usize,
    /// The load.
    pub load: LoadConfig,
    /// Least share of their rate that the publishers must keep.
    pub rate_share_min: f64,
    /// Largest permitted growth of a node's memory, in MiB.
    pub growth_mib_max: u64,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Result of an attack.
#[derive(Clone, Debug)]
pub struct Act {
    /// The attack.
    pub attack: Attack,
    /// Number of its connections.
    pub connections: usize,
    /// Messages per second that were acknowledged meanwhile.
    pub rate: f64,
    /// Largest growth of a node's memory, in MiB.
    pub growth_mib: u64,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct AbuseReport {
    /// Messages per second before the attacks.
    pub rate: f64,
    /// Results of the attacks, in order.
    pub acts: Vec<Act>,
    /// Amount of data that was compared afterwards.
    pub compared: Compared,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl AbuseReport {
    /// 0 pass, 1 a promise is broken, 2 nothing was published, attacked or compared.
    pub fn exit_code(&self) -> u8 {
        let idle = self.rate == 0.0 || self.acts.is_empty() || self.acts.iter().any(|act| act.connections == 0);
        match () {
            () if !self.violations.is_empty() => 1,
            () if idle || self.compared.is_nothing() => 2,
            () => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let acts = self.acts.iter().map(|act| {
            json!({
                "attack": act.attack.name(),
                "connections": act.connections,
                "rate": act.rate.round(),
                "growth_mib": act.growth_mib,
            })
        });
        let violations = self.violations.iter().map(|it| json!({ "invariant": it.invariant, "what": it.what.clone() }));
        json!({
            "schema": "unibus.chaos.v1.abuse",
            "exit_code": self.exit_code(),
            "rate_before": self.rate.round(),
            "attacks": acts.collect::<Vec<_>>(),
            "read_back": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "violations": violations.collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

/// Runs the scenario.
pub async fn run(config: &AbuseConfig) -> Result<AbuseReport, String> {
    let mut stage = Stage::set(&config.floor, ROOMS).await?;
    let mut report = AbuseReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &AbuseConfig, stage: &mut Stage, report: &mut AbuseReport) -> Result<(), String> {
    let mut load = stage.load(&config.load, config.seed);
    load.start();
    // The first messages open the publishers, and are not measured.
    tokio::time::sleep(AFTERMATH).await;
    report.rate = rate(stage, config.for_each).await;
    for attack in Attack::ALL {
        let act = act(attack, config, stage).await?;
        eprintln!(
            "{}: {} connections, {:.0} of {:.0} msg/s, memory +{} MiB",
            attack.name(),
            act.connections,
            act.rate,
            report.rate,
            act.growth_mib
        );
        if act.rate == 0.0 || act.rate < report.rate * config.rate_share_min {
            let what = format!("{}: {:.0} msg/s, {:.0} before", attack.name(), act.rate, report.rate);
            report.violations.push(Violation { invariant: "publishing goes on under abuse", what });
        }
        if act.growth_mib > config.growth_mib_max {
            let what = format!("{}: a node grew by {} MiB", attack.name(), act.growth_mib);
            report.violations.push(Violation { invariant: "P12 abuse does not fill the memory", what });
        }
        report.acts.push(act);
        tokio::time::sleep(AFTERMATH).await;
    }
    stage.settle(&mut load).await;
    report.violations.extend(stage.take_broken());
    match stage.compare().await {
        Ok(compared) => report.compared = compared,
        Err(broken) => report.violations.extend(broken),
    }
    Ok(())
}

async fn act(attack: Attack, config: &AbuseConfig, stage: &Stage) -> Result<Act, String> {
    let tls = attack::connector(&stage.floor.authority_pem()?)?;
    let port = |address: &str| address.parse().map_err(|error| format!("a node's port {address}: {error}"));
    let targets = stage
        .floor
        .nodes
        .iter()
        .map(|node| Ok(Target { client: port(&node.address)?, peer: port(&node.peer_address)?, tls: tls.clone() }));
    let targets: Vec<Target> = targets.collect::<Result<_, String>>()?;
    let memory = || stage.floor.nodes.iter().map(|node| node.process.resident_bytes()).collect::<Vec<_>>();
    let before = memory();

    let connections = Arc::new(AtomicUsize::new(0));
    let mut attackers = JoinSet::<()>::new();
    for number in 0..config.attackers {
        let target = targets[number % targets.len()].clone();
        let connections = connections.clone();
        attackers.spawn(async move {
            loop {
                connections.fetch_add(1, Ordering::Relaxed);
                // However it ends, the next one follows.
                drop(attack.once(&target).await);
                tokio::time::sleep(PAUSE).await;
            }
        });
    }

    let mut growth = 0;
    let mut measured = std::pin::pin!(rate(stage, config.for_each));
    let rate = loop {
        tokio::select! {
            rate = &mut measured => break rate,
            () = tokio::time::sleep(LOOK) => {
                let grown = memory().iter().zip(&before).map(|(now, before)| now.saturating_sub(*before)).max();
                growth = growth.max(grown.unwrap_or_default());
            }
        }
    };
    attackers.shutdown().await;
    Ok(Act { attack, connections: connections.load(Ordering::Relaxed), rate, growth_mib: growth / MIB })
}

/// Measures the acknowledged messages per second for `duration`, and then until the next acknowledgement. Returns 0 if
/// that does not come, so that stuck publishing differs from slow publishing.
async fn rate(stage: &Stage, duration: Duration) -> f64 {
    let acked_since = |from: u64| stage.recorder.history().acked().filter(|(_, at, _)| *at >= from).count();
    let time_since = |from: u64| Duration::from_nanos(stage.recorder.now_nanos() - from);
    let begun = stage.recorder.now_nanos();
    tokio::time::sleep(duration).await;

    let ended = stage.recorder.now_nanos();
    while acked_since(ended) == 0 {
        if time_since(ended) > STUCK {
            return 0.0;
        }
        tokio::time::sleep(LOOK).await;
    }
    acked_since(begun) as f64 / time_since(begun).as_secs_f64()
}
