//! Plays scenario files with real processes. Faults may overlap, but no node is hit by two at once.

pub mod ongoing;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibus_proto::id::{GroupId, NodeId};
use unibus_sim::clients::registers::OTHERS;
use unibus_sim_node::history::History;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::script::{Kind, Moment, Script, Whom};
use unibus_sim_node::sim::random::Random;

use super::floor::FloorConfig;
use super::load::{LoadConfig, MIXED};
use super::memory::MemoryGroup;
use super::scenarios::reads::Reading;
use super::stage::{Compared, Stage};
use super::switch::Link;
use super::{clock, gap};
use ongoing::Ongoing;

const ROOMS: u64 = 8;
const LOAD: LoadConfig = LoadConfig { writers: 8, rate: 500, body_bytes_max: 16_384, depths: MIXED };

/// Reason why a fault cannot be applied to real processes on such a floor.
fn missing_for_processes(kind: Kind, floor: &FloorConfig) -> Option<String> {
    match kind {
        Kind::Clock => clock::library().err(),
        Kind::OtherVersion if floor.other_binary.is_none() => Some("--other-binary names no node to run".into()),
        Kind::TightMemory => MemoryGroup::new("try").err(),
        _ => None,
    }
}

/// The effect of a fault on a link from a node, or to it.
fn link(kind: Kind, is_from: bool) -> Option<Link> {
    let millis = Duration::from_millis;
    match kind {
        Kind::Isolate => Some(Link { cut: true, ..Link::default() }),
        Kind::Deaf => Some(Link { cut: !is_from, ..Link::default() }),
        Kind::Loss => Some(Link { lost: 200_000, ..Link::default() }),
        Kind::Delay => {
            Some(Link { delay: (millis(10), millis(60)), twice: 100_000, altered: 1_000, ..Link::default() })
        }
        Kind::SlowLink => Some(Link { rate: 256_000 / 8, ..Link::default() }),
        _ => None,
    }
}

/// Result of a scenario.
pub struct Played {
    /// The history of the run.
    pub history: History,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Kinds of faults that did not hit often enough, or cannot be applied here. With any of them the run proves
    /// nothing.
    pub missing: Vec<String>,
    /// Longest time without an acknowledgement.
    pub gap: Duration,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
    compared: Compared,
    hits: BTreeMap<&'static str, u64>,
}

impl Played {
    /// 0 pass, 1 a promise is broken, 2 the run proves nothing.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { missing, compared, .. } if !missing.is_empty() || compared.is_nothing() => 2,
            _ => 0,
        }
    }

    /// The result as JSON.
    pub fn to_json(&self) -> Value {
        json!({
            "schema": "unibus.chaos.v1.run",
            "exit_code": self.exit_code(),
            "acknowledged": self.history.acked().count(),
            "faults": self.hits,
            "longest_without_acknowledgement_ms": self.gap.as_millis() as u64,
            "read": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "violations": self.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "missing": self.missing,
            "kept": self.kept,
        })
    }

    /// The result as text.
    pub fn to_text(&self) -> String {
        let faults: Vec<_> = self.hits.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        format!(
            "{}: {} acknowledged, faults: {}, longest without an acknowledgement {:.2} s, {} entries read back, {} state \
             hashes equal",
            ["passed", "FAILED", "unknown"][usize::from(self.exit_code())],
            self.history.acked().count(),
            if faults.is_empty() { "none".into() } else { faults.join(", ") },
            self.gap.as_secs_f64(),
            self.compared.read,
            self.compared.hashes,
        )
    }
}

/// Plays a scenario. An error means that the harness failed.
pub async fn run(script: &Script, seed: u64, floor: &FloorConfig) -> Result<Played, String> {
    let has_switch = script.fault.iter().any(|fault| link(fault.kind, true).is_some());
    let kinds: BTreeSet<Kind> = script.fault.iter().map(|fault| fault.kind).collect();
    let cannot = |kind: Kind| Some((kind, missing_for_processes(kind, floor)?));
    let skipped: BTreeMap<Kind, String> = kinds.iter().copied().filter_map(cannot).collect();
    let has = |kind| kinds.contains(&kind) && !skipped.contains_key(&kind);
    let (has_clocks, has_memory_groups) = (has(Kind::Clock), has(Kind::TightMemory));
    let floor = FloorConfig { has_switch, has_clocks, has_memory_groups, ..floor.clone() };
    let stage = Stage::set(&floor, ROOMS).await?;
    let random = Random::stream(seed, "play", 0);
    let mut play = Play { stage, random, ongoing: BTreeMap::new(), hits: BTreeMap::new(), skipped };
    let ended = play.all(script, seed).await;
    let Play { stage, hits, skipped, .. } = play;
    let history = std::mem::take(&mut *stage.recorder.history());
    match ended {
        Ok((violations, gap, compared)) => {
            let kept = stage.strike(Ok(()), !violations.is_empty())?;
            let missing = missing(script, &hits, &skipped);
            Ok(Played { history, violations, missing, gap, kept, compared, hits })
        }
        Err(why) => Err(stage.strike(Err(why), true).expect_err("it failed")),
    }
}

fn missing(script: &Script, hits: &BTreeMap<&'static str, u64>, skipped: &BTreeMap<Kind, String>) -> Vec<String> {
    let kinds: BTreeSet<Kind> = script.fault.iter().map(|fault| fault.kind).collect();
    let hit = |kind: &Kind| hits.get(kind.name()).copied().unwrap_or_default();
    let rare = kinds.iter().filter(|kind| hit(kind) < script.pass.hits);
    rare.map(|kind| match skipped.get(kind) {
        Some(why) => format!("SKIPPED {}: {why}", kind.name()),
        None => format!("{} hit {} times, expected {}", kind.name(), hit(kind), script.pass.hits),
    })
    .collect()
}

/// Times at which the faults begin (true) and end, in order, with the number of the fault.
fn turning_points(moments: &[Moment]) -> Vec<(Duration, usize, bool)> {
    let of =
        |(number, moment): (usize, &Moment)| [(moment.at, number, true), (moment.at + moment.lasts, number, false)];
    let mut points: Vec<_> = moments.iter().enumerate().flat_map(of).collect();
    // At the same time, faults that end come first: they make room for those that begin.
    points.sort_by_key(|(at, _, begins)| (*at, *begins));
    points
}

struct Play {
    stage: Stage,
    random: Random,
    /// Faults in progress, by their number among the moments.
    ongoing: BTreeMap<usize, Ongoing>,
    hits: BTreeMap<&'static str, u64>,
    /// Kinds of faults that cannot be applied here, with the reason.
    skipped: BTreeMap<Kind, String>,
}

impl Play {
    async fn all(&mut self, script: &Script, seed: u64) -> Result<(Vec<Violation>, Duration, Compared), String> {
        let sampling: Vec<_> = self.stage.watchers.iter().map(|watcher| watcher.sample(&self.stage.recorder)).collect();
        let mut load = self.stage.load(&LOAD, seed);
        load.start();
        let reading = if script.reads { Some(Reading::begin(&self.stage, seed, OTHERS).await?) } else { None };
        let (began, from) = (Instant::now(), self.stage.recorder.now_nanos());
        let moments = script.moments(seed);
        for (at, number, begins) in turning_points(&moments) {
            tokio::time::sleep_until((began + at).into()).await;
            match begins {
                true => self.begin(number, &moments[number], began).await?,
                false => self.end(number).await?,
            }
        }
        tokio::time::sleep_until((began + script.lasts).into()).await;
        self.stage.all_ready().await;
        let to = self.stage.recorder.now_nanos();
        if let Some(reading) = reading {
            reading.end().await;
        }
        self.stage.settle(&mut load).await;
        drop(sampling);
        let mut broken = self.stage.take_broken();
        let (after, gap) = gap::find(&self.stage.recorder.history(), from, to);
        if gap > script.pass.gap {
            let expected = script.pass.gap;
            let what =
                format!("nothing was acknowledged for {gap:.2?} after {after:.1?}, expected at most {expected:?}");
            broken.push(Violation { invariant: "P11 publishing goes on", what });
        }
        if !broken.is_empty() {
            return Ok((broken, gap, Compared::default()));
        }
        match self.stage.compare().await {
            Ok(compared) => {
                self.stage.floor.stop().await?;
                broken.extend(self.stage.compare_segments(true).await.err());
                Ok((broken, gap, compared))
            }
            Err(violations) => Ok((violations, gap, Compared::default())),
        }
    }

    /// Starts a fault on all of its nodes at once, unless one of them is being hit already.
    async fn begin(&mut self, number: usize, moment: &Moment, began: Instant) -> Result<(), String> {
        let nodes = self.find(moment.target);
        let busy = self.ongoing.values().any(|ongoing| ongoing.nodes.iter().any(|node| nodes.contains(node)));
        if busy || self.skipped.contains_key(&moment.kind) {
            return Ok(());
        }
        let ongoing = Ongoing::begin(moment.kind, nodes, &mut self.stage).await?;
        let so_far = self.stage.recorder.history().acked().count();
        eprintln!("{:>5.1} s  {:<24} {so_far:>7} acknowledged", began.elapsed().as_secs_f64(), ongoing.what);
        self.ongoing.insert(number, ongoing);
        Ok(())
    }

    async fn end(&mut self, number: usize) -> Result<(), String> {
        let Some(ongoing) = self.ongoing.remove(&number) else { return Ok(()) };
        *self.hits.entry(ongoing.kind.name()).or_default() += 1;
        ongoing.end(&mut self.stage).await
    }

    /// Numbers of the nodes that a target currently refers to.
    fn find(&mut self, target: Whom) -> Vec<usize> {
        let all: Vec<usize> = (0..self.stage.floor.nodes.len()).collect();
        let any = self.random.below(all.len() as u64) as usize;
        match target {
            Whom::All => all,
            Whom::Majority => all.into_iter().filter(|node| *node != any).collect(),
            Whom::Any => vec![any],
            Whom::Leader => vec![self.leader().unwrap_or(any)],
        }
    }

    /// The leader of a random group, by the nodes' last reports.
    fn leader(&mut self) -> Option<usize> {
        let leaders: BTreeMap<GroupId, NodeId> = {
            let history = self.stage.recorder.history();
            let leading = history.statuses.iter().filter(|status| status.leads);
            leading.map(|status| (status.group, status.node)).collect()
        };
        let leaders: Vec<NodeId> = leaders.into_values().collect();
        let leader = *self.random.pick(&leaders)?;
        self.stage.floor.nodes.iter().position(|node| node.id == leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_begin_and_end_in_order_of_time() {
        let moment = |at, lasts| Moment {
            at: Duration::from_secs(at),
            kind: Kind::Kill,
            target: Whom::Any,
            lasts: Duration::from_secs(lasts),
        };
        let points = turning_points(&[moment(1, 5), moment(2, 1), moment(3, 9)]);
        let order: Vec<_> = points.into_iter().map(|(_, number, begins)| (number, begins)).collect();
        assert_eq!(order, [(0, true), (1, true), (1, false), (2, true), (0, false), (2, false)]);
    }
}
