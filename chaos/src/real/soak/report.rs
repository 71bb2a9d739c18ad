//! Results of a soak, and the figures that it misses.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_sim_node::invariants::Violation;

use super::vitals::{Vitals, later, median, slope};
use crate::real::latency::Latency;
use crate::real::stage::Compared;

/// Largest permitted p99 and p99.9 of publishing without faults, as medians over the rounds, in microseconds.
const P99_US_MAX: f64 = 50_000.0;
const P999_US_MAX: f64 = 250_000.0;
/// Largest permitted latency of the last third, as a multiple of that of the first. What the disk itself got slower
/// is not counted.
const LATER_MAX: f64 = 1.5;
/// The same for the nodes' processor time per message.
const WORK_LATER_MAX: f64 = 1.2;
/// Largest permitted growth of memory, in MiB an hour. Runs shorter than [`GROWTH_FROM`] cannot tell growth from
/// warming up.
const GROWTH_MAX: f64 = 16.0;
const GROWTH_FROM: Duration = Duration::from_secs(30 * 60);
/// Least share of the knee that must go on when twice the knee is offered.
const OVERLOADED_MIN: f64 = 0.8;
/// Largest permitted share of a core that an idle node uses.
const IDLE_PERCENT_MAX: f64 = 2.0;

/// A round of held load.
#[derive(Clone, Debug)]
pub struct Round {
    /// Time from the start of the first round to the end of this one.
    pub ended: Duration,
    /// The fault in this round.
    pub fault: Option<String>,
    /// Latency of publishing.
    pub latency: Latency,
    /// Resources that each node used at the end of the round.
    pub vitals: Vec<Vitals>,
    /// Duration of a sync of the machine's disk after the round, while the nodes were idle: other programs may use the
    /// disk too.
    pub disk_sync: Duration,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { count, p50_us, p99_us, p999_us, .. } = self.latency;
        let [p50, p99, p999] = [p50_us, p99_us, p999_us].map(|micros| micros as f64 / 1e3);
        let memory: Vec<_> = self.vitals.iter().map(|vitals| format!("{}", vitals.resident_bytes >> 20)).collect();
        write!(
            f,
            "{:>5.1} min: {count:>7} acknowledged, p50 {p50:.1} p99 {p99:.1} p99.9 {p999:.1} ms, memory {} MiB{}",
            self.ended.as_secs_f64() / 60.0,
            memory.join(" "),
            self.fault.iter().map(|fault| format!(", {fault}")).collect::<String>()
        )
    }
}

/// Results of a soak.
#[derive(Debug, Default)]
pub struct SoakReport {
    /// Messages per second that the cluster takes.
    pub knee: u64,
    /// Messages per second that were held.
    pub rate: u64,
    /// The rounds, in order.
    pub rounds: Vec<Round>,
    /// Number of messages that were acknowledged while the load was held.
    pub acked: usize,
    /// Amount of data that was compared.
    pub compared: Compared,
    /// Share of the knee that went on when twice the knee was offered.
    pub overloaded: Option<f64>,
    /// Latency of publishing right after that.
    pub after_overload: Latency,
    /// Share of a core that each idle node used.
    pub idle_cores: Vec<f64>,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl SoakReport {
    /// 0 pass, 1 a promise is broken or a figure missed, 2 the run proves nothing.
    pub fn exit_code(&self) -> u8 {
        match () {
            () if !self.violations.is_empty() || !self.missed().is_empty() => 1,
            () if self.compared.is_nothing() || self.overloaded.is_none() => 2,
            () => 0,
        }
    }

    /// Rounds without a fault. The one after a fault is left out, since it still shows traces of it.
    fn quiet(&self) -> Vec<&Round> {
        let after_fault = |at: usize| at > 0 && self.rounds[at - 1].fault.is_some();
        let quiet = self.rounds.iter().enumerate().filter(|(at, round)| round.fault.is_none() && !after_fault(*at));
        quiet.map(|(_, round)| round).collect()
    }

    /// The figures that are missed, in words.
    pub fn missed(&self) -> Vec<String> {
        let (quiet, mut missed) = (self.quiet(), Vec::new());
        let mut most = |what: &str, found: Option<f64>, max: f64| {
            if let Some(found) = found.filter(|found| *found > max) {
                missed.push(format!("{what}: {found:.2}, expected at most {max}"));
            }
        };
        let middle = |rounds: &[&Round], of: fn(&Latency) -> u64| {
            median(rounds.iter().map(|round| of(&round.latency) as f64).collect())
        };
        most("p99 in microseconds", middle(&quiet, |latency| latency.p99_us), P99_US_MAX);
        most("p99.9 in microseconds", middle(&quiet, |latency| latency.p999_us), P999_US_MAX);
        let disk = later(quiet.iter().map(|round| round.disk_sync.as_secs_f64())).unwrap_or(1.0).max(1.0);
        let p99 = later(quiet.iter().map(|round| round.latency.p99_us as f64)).map(|later| later / disk);
        most("p99 at the end, as a multiple of that at the beginning", p99, LATER_MAX);
        let work = self.work_us();
        most("processor time for a message, likewise", later(work.iter().copied()), WORK_LATER_MAX);
        most("memory of a node, in MiB an hour", self.growth(), GROWTH_MAX);
        let idle_percent = self.idle_cores.iter().map(|cores| 100.0 * cores).reduce(f64::max);
        most("percent of a core that an idle node uses", idle_percent, IDLE_PERCENT_MAX);
        if let Some(overloaded) = self.overloaded.filter(|overloaded| *overloaded < OVERLOADED_MIN) {
            missed.push(format!("overloaded: {overloaded:.2} of the capacity left, expected {OVERLOADED_MIN}"));
        }
        missed
    }

    /// Processor time of all nodes per message in microseconds, for rounds without a fault.
    fn work_us(&self) -> Vec<f64> {
        let of_nodes = |pair: &[Round]| {
            let [before, now] = pair else { return None };
            let lives = before.vitals.iter().zip(&now.vitals);
            let is_quiet =
                before.fault.is_none() && now.fault.is_none() && lives.clone().all(|(a, b)| a.life == b.life);
            let seconds: f64 = lives.map(|(before, now)| now.cpu_seconds - before.cpu_seconds).sum();
            (is_quiet && now.latency.count > 0).then(|| 1e6 * seconds / now.latency.count as f64)
        };
        self.rounds.windows(2).filter_map(of_nodes).collect()
    }

    /// Memory growth of the node that grows most, in MiB an hour. A restarted node has to warm up again: only the
    /// longest life of each node counts, without its beginning, which is as long as a quarter of the run.
    fn growth(&self) -> Option<f64> {
        let ended = self.rounds.last()?.ended;
        if ended < GROWTH_FROM {
            return None;
        }
        let of_node = |node: usize| {
            let lives = self.rounds.chunk_by(|one, next| one.vitals[node].life == next.vitals[node].life);
            let life = lives.max_by_key(|rounds| rounds.len())?;
            let warm = life.iter().filter(|round| round.ended > life[0].ended + ended / 4);
            let point = |round: &Round| {
                (round.ended.as_secs_f64() / 3_600.0, round.vitals[node].resident_bytes as f64 / f64::from(1 << 20))
            };
            slope(&warm.map(point).collect::<Vec<_>>())
        };
        (0..self.rounds.last()?.vitals.len()).filter_map(of_node).reduce(f64::max)
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let rounds = self.rounds.iter().map(|round| {
            json!({
                "ended_s": round.ended.as_secs(),
                "fault": round.fault,
                "latency": round.latency.to_json(),
                "cpu_seconds": round.vitals.iter().map(|vitals| vitals.cpu_seconds).collect::<Vec<_>>(),
                "resident_bytes": round.vitals.iter().map(|vitals| vitals.resident_bytes).collect::<Vec<_>>(),
                "open_files": round.vitals.iter().map(|vitals| vitals.files).collect::<Vec<_>>(),
                "disk_sync_us": round.disk_sync.as_micros() as u64,
                "threads": round.vitals.iter().map(|vitals| vitals.threads).collect::<Vec<_>>(),
            })
        });
        json!({
            "schema": "unibus.chaos.v1.soak",
            "exit_code": self.exit_code(),
            "takes_per_second": self.knee,
            "held_per_second": self.rate,
            "acknowledged": self.acked,
            "read": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "work_us_per_message": median(self.work_us()),
            "growth_mib_per_hour": self.growth(),
            "overloaded_share": self.overloaded,
            "after_overload": self.after_overload.to_json(),
            "idle_cores": self.idle_cores,
            "missed": self.missed(),
            "violations": self.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "rounds": rounds.collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }

    /// The report as text.
    pub fn to_text(&self) -> String {
        let middle = |of: fn(&Latency) -> u64| {
            median(self.quiet().iter().map(|round| of(&round.latency) as f64 / 1e3).collect()).unwrap_or_default()
        };
        let mut text = format!(
            "soak {}: {} of {} msg/s held for {:.0} min, {} acknowledged, p99 {:.1} p99.9 {:.1} ms, {} entries read back, {} \
             state hashes equal",
            ["passed", "FAILED", "unknown"][usize::from(self.exit_code())],
            self.rate,
            self.knee,
            self.rounds.last().map_or(0.0, |round| round.ended.as_secs_f64() / 60.0),
            self.acked,
            middle(|latency| latency.p99_us),
            middle(|latency| latency.p999_us),
            self.compared.read,
            self.compared.hashes,
        );
        median(self.work_us())
            .iter()
            .for_each(|work| text += &format!(", {work:.0} µs of the nodes' work for a message"));
        self.growth().iter().for_each(|growth| text += &format!(", memory grows by {growth:.1} MiB an hour"));
        self.overloaded.iter().for_each(|share| text += &format!(", overloaded: {share:.2} of the capacity left"));
        let idle: Vec<_> = self.idle_cores.iter().map(|cores| format!("{:.1}", 100.0 * cores)).collect();
        text += &format!(", idle nodes take {} % of a core", idle.join(" "));
        self.violations.iter().for_each(|violation| text += &format!("\n  broken: {violation}"));
        self.missed().iter().for_each(|missed| text += &format!("\n  missed: {missed}"));
        self.kept.iter().for_each(|kept| text += &format!("\n  images and logs: {}", kept.display()));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(leak_mib: u64, later_us: u64) -> SoakReport {
        let round = |minute: u64| {
            // Up and down by 8 MiB, as heaps go.
            let resident_bytes = (200 + minute % 2 * 8) * (1 << 20) + minute * leak_mib * (1 << 20) / 60;
            let p99_us = 9_000 + minute % 3 * 1_000 + if minute > 40 { later_us } else { 0 };
            Round {
                ended: Duration::from_secs(60 * minute),
                fault: (minute == 20).then(|| "kill n1".into()),
                latency: Latency { p99_us, ..Latency::default() },
                vitals: vec![Vitals { resident_bytes, ..Vitals::default() }],
                disk_sync: Duration::from_micros(100),
            }
        };
        let compared = Compared { read: 1, hashes: 1 };
        SoakReport { rounds: (1..=60).map(round).collect(), compared, overloaded: Some(1.0), ..SoakReport::default() }
    }

    #[test]
    fn a_leak_and_growing_latency_are_missed_figures() {
        assert_eq!((hour(4, 0).missed(), hour(4, 0).exit_code()), (vec![], 0));
        let leak = hour(20, 0).missed();
        assert!(leak.len() == 1 && leak[0].starts_with("memory of a node"), "{leak:?}");
        let slow = hour(0, 9_000).missed();
        assert!(slow.len() == 1 && slow[0].starts_with("p99 at the end"), "{slow:?}");
        assert_eq!(SoakReport { overloaded: None, ..hour(0, 0) }.exit_code(), 2);
    }

    #[test]
    fn a_node_that_was_started_anew_gets_warm_again() {
        let mut report = hour(0, 0);
        for (minute, round) in report.rounds[50..].iter_mut().enumerate() {
            round.vitals[0] = Vitals { life: 1, resident_bytes: (100 + 2 * minute as u64) << 20, ..Vitals::default() };
        }
        assert_eq!(report.missed(), Vec::<String>::new());
    }

    #[test]
    fn a_disk_that_others_use_is_told_from_nodes_that_get_slower() {
        let mut report = hour(0, 9_000);
        report.rounds[40..].iter_mut().for_each(|round| round.disk_sync = Duration::from_micros(190));
        assert_eq!(report.missed(), Vec::<String>::new());
        let mut worked = 0.0;
        for (minute, round) in report.rounds.iter_mut().enumerate() {
            worked += if minute < 30 { 1.0 } else { 1.3 };
            (round.latency.count, round.vitals[0].cpu_seconds) = (1_000, worked);
        }
        let missed = report.missed();
        assert!(missed.len() == 1 && missed[0].starts_with("processor time for a message"), "{missed:?}");
    }
}
