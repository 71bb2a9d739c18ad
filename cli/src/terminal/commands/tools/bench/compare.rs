//! Compares the results of a benchmark with those of an earlier run, for `--compare`.

use std::path::Path;

use serde_json::{Value, json};
use unibus_host::input::text;

use crate::base::exit::{Failure, Result};
use crate::base::input::{FILE_BYTES_MAX, read_file};
use crate::base::output::{Output, thousands};

/// The metrics to compare. Each has its JSON path, whether higher is better, and whether a worse value counts as a
/// regression.
const COMPARED_METRICS: [(&str, bool, bool); 8] = [
    ("messages_per_second", true, true),
    ("deliveries_per_second", true, true),
    ("rooms_per_second", true, true),
    ("users_per_second", true, true),
    ("latency_us.p50", false, true),
    ("latency_us.p90", false, true),
    ("latency_us.p99", false, true),
    // A single stall of the machine affects these.
    ("latency_us.p99_9", false, false),
];
/// The report fields that must be equal in both runs for their results to be comparable.
const SETTINGS_THAT_MUST_MATCH: [&str; 13] = [
    "schema",
    "size_bytes",
    "publishers",
    "in_flight",
    "subscribers",
    "rooms",
    "rate_per_second",
    "users",
    "parallel",
    "prefetch",
    "callers",
    "repliers",
    "replier_node",
];

/// The values of one metric in the earlier run and in this one.
#[derive(Debug, PartialEq)]
pub struct MetricComparison {
    name: &'static str,
    old: f64,
    new: f64,
    is_regression: bool,
}

/// The JSON report of an earlier run, with which this run is compared.
pub struct Baseline(Value);

impl Baseline {
    /// Reads the output of a run with `--json`.
    pub fn read(path: &Path) -> Result<Self> {
        let wrong = |why: String| Failure::usage(format!("--compare {}: {why}", path.display()));
        let text = read_file(path, FILE_BYTES_MAX)
            .and_then(|bytes| Ok(text::decode(&bytes)?))
            .map_err(|error| wrong(error.to_string()))?;
        let last = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
        let value: Value = serde_json::from_str(last)
            .map_err(|error| wrong(format!("{error}; expected the --json output of an earlier benchmark")))?;
        Ok(Self(value))
    }

    /// Compares this baseline's metrics with those in the report `new`. Fails if the two runs used different settings.
    pub fn compare(&self, new: &Value, tolerance_percent: u32) -> Result<Vec<MetricComparison>> {
        for setting in SETTINGS_THAT_MUST_MATCH {
            let (old, new) = (&self.0[setting], &new[setting]);
            if old != new {
                let message = format!(
                    "--compare: the two runs cannot be compared, because {setting} was {old} in the earlier run and \
                     is {new} in this run; use the same settings for both"
                );
                return Err(Failure::usage(message));
            }
        }
        let tolerance = 1.0 + f64::from(tolerance_percent) / 100.0;
        let compared = COMPARED_METRICS.iter().filter_map(|&(name, more_is_better, decides)| {
            let of = |value: &Value| name.split('.').try_fold(value, |value, key| value.get(key))?.as_f64();
            let (old, new) = (of(&self.0)?, of(new)?);
            let is_regression = if more_is_better { new * tolerance < old } else { new > old * tolerance };
            Some(MetricComparison { name, old, new, is_regression: is_regression && decides })
        });
        Ok(compared.collect())
    }
}

/// Prints how the metrics have changed, and fails if one of them is a regression.
pub fn report_regressions(compared: &[MetricComparison], out: Output) -> Result<()> {
    let row = |c: &MetricComparison| {
        let verdict = if c.is_regression { "worse" } else { "" };
        vec![c.name.into(), thousands(c.old as u64), thousands(c.new as u64), format_ratio(c), verdict.to_owned()]
    };
    if !out.json {
        let rows: Vec<_> = compared.iter().map(row).collect();
        out.table(&[("figure", 0), ("before", 0), ("now", 0), ("ratio", 0), ("", 0)], &rows)?;
    }
    let worse: Vec<_> =
        compared.iter().filter(|c| c.is_regression).map(|c| format!("{} {}", c.name, format_ratio(c))).collect();
    if worse.is_empty() {
        return Ok(());
    }
    let failure = Failure::local(format!("bench: worse than the earlier run: {}", worse.join(", ")));
    Err(Failure { code: "REGRESSION".into(), ..failure })
}

/// Returns the comparison as a JSON array.
pub fn comparison_json(compared: &[MetricComparison]) -> Value {
    let one =
        |c: &MetricComparison| json!({ "figure": c.name, "before": c.old, "now": c.new, "worse": c.is_regression });
    compared.iter().map(one).collect()
}

fn format_ratio(compared: &MetricComparison) -> String {
    format!("{:.2}x", compared.new / compared.old.max(f64::MIN_POSITIVE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(rate: u64, p50: u64, p99_9: u64) -> Value {
        json!({ "schema": "s", "size_bytes": 128, "messages_per_second": rate,
                "latency_us": { "p50": p50, "p99_9": p99_9 } })
    }

    fn worse(old: Value, new: Value, tolerance: u32) -> Vec<&'static str> {
        let compared = Baseline(old).compare(&new, tolerance).unwrap();
        compared.into_iter().filter(|c| c.is_regression).map(|c| c.name).collect()
    }

    #[test]
    fn worse_beyond_the_tolerance_is_a_regression() {
        assert_eq!(worse(run(1_000, 100, 5), run(1_000, 100, 5), 0), [""; 0]);
        assert_eq!(worse(run(1_000, 100, 5), run(950, 105, 500), 10), [""; 0], "within it, or not decisive");
        assert_eq!(worse(run(1_000, 100, 5), run(800, 100, 5), 10), ["messages_per_second"]);
        assert_eq!(worse(run(1_000, 100, 5), run(2_000, 120, 5), 10), ["latency_us.p50"]);
        assert_eq!(worse(run(1_000, 100, 5), run(800, 120, 5), 50), [""; 0]);
    }

    #[test]
    fn rooms_and_users_are_compared_at_equal_load() {
        let run = |rooms: u64, users: u64, parallel: u64| json!({ "rooms": 1_000, "parallel": parallel, "rooms_per_second": rooms, "users_per_second": users });
        assert_eq!(worse(run(500, 90, 64), run(490, 95, 64), 10), [""; 0]);
        assert_eq!(worse(run(500, 90, 64), run(400, 50, 64), 10), ["rooms_per_second", "users_per_second"]);
        assert!(Baseline(run(500, 90, 64)).compare(&run(500, 90, 8), 10).is_err());
    }

    #[test]
    fn another_kind_of_run_is_refused() {
        let mut other = run(1, 1, 1);
        other["size_bytes"] = 1_024.into();
        let failure = Baseline(other).compare(&run(1, 1, 1), 10).unwrap_err();
        assert!(failure.message.contains("size_bytes was 1024 in the earlier run"), "{}", failure.message);
    }

    #[test]
    fn the_last_line_of_the_file_counts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("old.json");
        std::fs::write(&path, format!("{}\n{}\n\n", run(1, 1, 1), run(7, 1, 1))).unwrap();
        assert_eq!(Baseline::read(&path).unwrap().0["messages_per_second"], 7);
        std::fs::write(&path, "8 publishers").unwrap();
        assert_eq!(Baseline::read(&path).err().unwrap().exit, crate::base::exit::Exit::Usage);
        assert!(Baseline::read(&dir.path().join("none")).is_err());
    }
}
