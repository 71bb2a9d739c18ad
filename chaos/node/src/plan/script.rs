//! Scenario files: faults with their targets, frequency and duration, and the conditions for a pass. The same file
//! drives the simulator and real processes. Pure: a file and a seed give the moments.

use std::time::Duration;

use serde::{Deserialize, Deserializer};
use unibus_host::input::units;
use unibus_proto::id::NodeId;

use super::{Fault, Plan, Target, Timed};
use crate::sim::random::Random;

/// Number of nodes in a scenario.
pub const NODES: u64 = 3;
/// Time by which a wrong clock is ahead.
pub const CLOCK_WRONG_BY: Duration = Duration::from_secs(3_600);
/// Time without faults at the end, in which a run shows how publishing recovers.
const QUIET: Duration = Duration::from_secs(3);

/// The built-in scenarios, by name.
pub const BUILT_IN: [(&str, &str); 21] = [
    ("leader-kill", include_str!("../../../scenarios/leader-kill.toml")),
    ("majority-kill", include_str!("../../../scenarios/majority-kill.toml")),
    ("leader-pause", include_str!("../../../scenarios/leader-pause.toml")),
    ("leader-pause-reads", include_str!("../../../scenarios/leader-pause-reads.toml")),
    ("power-one", include_str!("../../../scenarios/power-one.toml")),
    ("power-all", include_str!("../../../scenarios/power-all.toml")),
    ("leader-isolated", include_str!("../../../scenarios/leader-isolated.toml")),
    ("leader-deaf", include_str!("../../../scenarios/leader-deaf.toml")),
    ("loss", include_str!("../../../scenarios/loss.toml")),
    ("delay", include_str!("../../../scenarios/delay.toml")),
    ("slow-link", include_str!("../../../scenarios/slow-link.toml")),
    ("slow-node", include_str!("../../../scenarios/slow-node.toml")),
    ("slow-disk", include_str!("../../../scenarios/slow-disk.toml")),
    ("stuck-disk", include_str!("../../../scenarios/stuck-disk.toml")),
    ("full-disk", include_str!("../../../scenarios/full-disk.toml")),
    ("broken-disk", include_str!("../../../scenarios/broken-disk.toml")),
    ("clock", include_str!("../../../scenarios/clock.toml")),
    ("restart", include_str!("../../../scenarios/restart.toml")),
    ("other-version", include_str!("../../../scenarios/other-version.toml")),
    ("tight-memory", include_str!("../../../scenarios/tight-memory.toml")),
    ("mixed", include_str!("../../../scenarios/mixed.toml")),
];

/// A kind of fault on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// It is killed (`kill -9`), and started again after its time.
    Kill,
    /// It is paused (SIGSTOP), and resumed after its time (SIGCONT).
    Pause,
    /// Its file system loses power, then it is killed, and started again after its time.
    PowerCut,
    /// It is cut off from the other nodes.
    Isolate,
    /// It receives nothing from the other nodes, which still receive from it.
    Deaf,
    /// A fifth of its traffic is lost, in both directions.
    Loss,
    /// Its traffic takes 10 to 60 ms in both directions, overtakes, and comes twice (a tenth) or altered (one in a
    /// thousand).
    Delay,
    /// Its traffic passes at 256 kbit/s in both directions.
    SlowLink,
    /// It has a fifth of a processor, in pieces of 20 ms.
    SlowNode,
    /// Its syncs take 50 to 200 ms.
    SlowDisk,
    /// Its writes and syncs hang. It may end over that, and is started again.
    StuckDisk,
    /// Its disk is full to the last byte.
    FullDisk,
    /// Its disk fails every operation: it must end within a second. Started again with a disk that works.
    BrokenDisk,
    /// Its wall clock is an hour ahead.
    Clock,
    /// It is asked to shut down, and started again after its time.
    Restart,
    /// It is restarted with another version, and after its time with the first one.
    OtherVersion,
    /// It gets at most 1.3 times the memory that it uses.
    TightMemory,
}

impl Kind {
    /// Its name in files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::PowerCut => "power-cut",
            Self::Isolate => "isolate",
            Self::Deaf => "deaf",
            Self::Loss => "loss",
            Self::Delay => "delay",
            Self::SlowLink => "slow-link",
            Self::SlowNode => "slow-node",
            Self::SlowDisk => "slow-disk",
            Self::StuckDisk => "stuck-disk",
            Self::FullDisk => "full-disk",
            Self::BrokenDisk => "broken-disk",
            Self::Clock => "clock",
            Self::Restart => "restart",
            Self::OtherVersion => "other-version",
            Self::TightMemory => "tight-memory",
        }
    }

    /// True if a node that it hits can take no part in a majority.
    pub fn stops_a_node(self) -> bool {
        matches!(self, Self::Kill | Self::Pause | Self::PowerCut | Self::Isolate | Self::Restart)
    }

    /// Reason why it cannot be simulated.
    pub fn missing_in_simulation(self) -> Option<&'static str> {
        match self {
            Self::Loss | Self::Delay | Self::SlowLink => {
                Some("links of the simulator lose and delay by seed, all the time")
            }
            Self::SlowNode => Some("nodes of the simulator take no time to think"),
            Self::StuckDisk => Some("disks of the simulator are slow, not stuck"),
            Self::Restart => Some("the simulator ends nodes by killing them"),
            Self::OtherVersion => Some("the simulator has one version"),
            Self::TightMemory => Some("nodes of the simulator share its memory"),
            _ => None,
        }
    }
}

/// Target of a fault, resolved when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Whom {
    /// The leader of a random group.
    Leader,
    /// Any node.
    Any,
    /// Two of three, at the same moment.
    Majority,
    /// All, at the same moment.
    All,
}

/// A fault that recurs.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recurring {
    /// Its kind.
    pub kind: Kind,
    /// Its target.
    pub target: Whom,
    /// Average interval: each pause is half as long to one and a half times as long.
    #[serde(deserialize_with = "duration")]
    pub every: Duration,
    /// Its duration.
    #[serde(rename = "for", deserialize_with = "duration")]
    pub lasts: Duration,
}

/// Conditions for a pass, besides those that always apply: nothing lost, nothing twice, one order, equal replicas.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pass {
    /// Longest permitted time without an acknowledgement, with real processes.
    #[serde(deserialize_with = "duration")]
    pub gap: Duration,
    /// Number of times that each kind of fault must hit. Otherwise the run proves nothing.
    pub hits: u64,
}

/// A scenario.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Script {
    /// Purpose of the scenario, in a sentence.
    pub about: String,
    /// Duration of load and faults.
    #[serde(rename = "for", deserialize_with = "duration")]
    pub lasts: Duration,
    /// True if users, grants, rooms, members and consumers are written and read through each node, with real processes.
    /// In the simulator they always are.
    #[serde(default)]
    pub reads: bool,
    /// The faults.
    pub fault: Vec<Recurring>,
    /// Conditions for a pass.
    pub pass: Pass,
}

fn duration<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Duration, D::Error> {
    units::duration(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// A fault at its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moment {
    /// Time since the start of the load.
    pub at: Duration,
    /// Its kind.
    pub kind: Kind,
    /// Its target.
    pub target: Whom,
    /// Its duration.
    pub lasts: Duration,
}

impl Script {
    /// Reads a scenario file. The error says what is wrong, and where.
    pub fn parse(text: &str) -> Result<Self, String> {
        let script: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        match script.fault.iter().find(|fault| fault.every.is_zero()) {
            Some(fault) => Err(format!("fault {}: every = 0, expected a time such as \"6s\"", fault.kind.name())),
            None => Ok(script),
        }
    }

    /// The faults of a seed, in order of time.
    pub fn moments(&self, seed: u64) -> Vec<Moment> {
        let mut moments = Vec::new();
        for (stream, fault) in (0..).zip(&self.fault) {
            let mut random = Random::stream(seed, "script", stream);
            let every = fault.every.as_millis() as u64;
            let mut at = Duration::ZERO;
            loop {
                at += Duration::from_millis(random.between(every / 2, every * 3 / 2));
                if at + fault.lasts + QUIET > self.lasts {
                    break;
                }
                moments.push(Moment { at, kind: fault.kind, target: fault.target, lasts: fault.lasts });
                at += fault.lasts;
            }
        }
        moments.sort_by_key(|moment| moment.at);
        moments
    }

    /// The same faults as a plan for the simulator.
    pub fn plan(&self, seed: u64) -> Plan {
        let mut plan = Plan::with_load(seed, self.lasts.as_millis() as u64);
        let mut random = Random::stream(seed, "script.targets", 0);
        let faults = self.moments(seed).into_iter().flat_map(|moment| {
            let at_ms = moment.at.as_millis() as u64;
            simulated(&moment, plan.shards, &mut random).into_iter().map(move |fault| Timed { at_ms, fault })
        });
        plan.faults = faults.collect();
        plan
    }
}

fn simulated(moment: &Moment, shards: u32, random: &mut Random) -> Vec<Fault> {
    let lasts = moment.lasts.as_millis() as u64;
    let targets = match moment.target {
        Whom::Leader => vec![Target::Leader(random.below(u64::from(shards) + 1) as u32)],
        Whom::Any => vec![Target::Node(NodeId(random.between(1, NODES)))],
        Whom::All if moment.kind == Kind::PowerCut => {
            return vec![Fault::PowerCutAll { down_ms: vec![lasts; NODES as usize] }];
        }
        Whom::All => (1..=NODES).map(|node| Target::Node(NodeId(node))).collect(),
        Whom::Majority => {
            let spared = random.between(1, NODES);
            (1..=NODES).filter(|node| *node != spared).map(|node| Target::Node(NodeId(node))).collect()
        }
    };
    let fault = |target| match moment.kind {
        Kind::Kill => Some(Fault::Kill { target, down_ms: lasts }),
        Kind::PowerCut => Some(Fault::PowerCut { target, down_ms: lasts }),
        Kind::Isolate => Some(Fault::Isolate { target, clients: false, for_ms: lasts }),
        Kind::Deaf => Some(Fault::Deaf { target, for_ms: lasts }),
        Kind::Pause => Some(Fault::Pause { target, for_ms: lasts }),
        Kind::SlowDisk => Some(Fault::SlowDisk { target, for_ms: lasts }),
        Kind::FullDisk => Some(Fault::DiskFull { targets: vec![target], leave_bytes: 0, for_ms: lasts }),
        Kind::BrokenDisk => Some(Fault::BadSync { target, segment: false, down_ms: lasts }),
        Kind::Clock => Some(Fault::Clock { target, error_ms: CLOCK_WRONG_BY.as_millis() as i64 }),
        Kind::Loss | Kind::Delay | Kind::SlowLink | Kind::SlowNode | Kind::StuckDisk => None,
        Kind::Restart | Kind::OtherVersion | Kind::TightMemory => None,
    };
    targets.into_iter().filter_map(fault).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_come_with_the_program_can_be_read_and_hit_often_enough() {
        for (name, text) in BUILT_IN {
            let script = Script::parse(text).unwrap_or_else(|error| panic!("{name}: {error}"));
            for seed in 0..20 {
                let moments = script.moments(seed);
                for fault in &script.fault {
                    let hits = moments.iter().filter(|moment| moment.kind == fault.kind).count() as u64;
                    assert!(hits >= script.pass.hits, "{name}, seed {seed}: {:?} hits {hits} times", fault.kind);
                }
                assert!(moments.iter().all(|moment| moment.at + moment.lasts + QUIET <= script.lasts));
            }
        }
    }

    #[test]
    fn a_bad_file_is_refused_with_what_was_expected() {
        let good = BUILT_IN[0].1;
        let error = |from: &str, to: &str| Script::parse(&good.replacen(from, to, 1)).expect_err("it is wrong");
        assert!(error("kind = \"kill\"", "kind = \"explode\"").contains("expected one of `kill`"));
        assert!(error("for = ", "during = ").contains("unknown field `during`"));
        assert!(error("every = \"5s\"", "every = \"5\"").contains("a number with a unit"));
        assert!(error("every = \"5s\"", "every = \"0s\"").contains("expected a time"));
    }
}
