//! Formats and prints the results of a benchmark.

use hdrhistogram::Histogram;
use serde_json::{Map, Value};
use std::time::Duration;

use super::compare::{self, Baseline};
use super::measure::{Measurement, QUANTILES};
use crate::base::exit::Result;
use crate::base::output::{Output, bytes, with_schema};
use crate::base::time::format_duration;
use crate::terminal::args::BenchCompareArgs;

/// The settings and results of a benchmark run, printable as text or JSON.
pub struct Report {
    schema: &'static str,
    fields: Map<String, Value>,
    headline: String,
    latency: Option<Histogram<u64>>,
    notes: Vec<String>,
}

impl Report {
    /// Creates a report with the JSON schema `unibus.cli.v1.<schema>`. `headline` is the first line of the text output.
    pub fn new(schema: &'static str, headline: String) -> Self {
        let version = ("version".into(), unibus_proto::version::VERSION.into());
        Self { schema, fields: Map::from_iter([version]), headline, latency: None, notes: Vec::new() }
    }

    /// Adds a setting or a result to the JSON output.
    pub fn set(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.insert(name.into(), value.into());
        self
    }

    /// Adds the distribution of latencies.
    pub fn latency(mut self, measured: &Measurement) -> Self {
        self.latency = Some(measured.latency.clone());
        self.set("latency_us", measured.latency_json())
    }

    /// Adds a remark that is printed below the text output.
    pub fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    /// Prints the report and, with `--compare`, the comparison with an earlier run. Fails if a metric has regressed.
    pub fn print(self, earlier: &BenchCompareArgs, out: Output) -> Result<()> {
        let fields = self.fields.clone();
        let whole = with_schema(self.schema, Value::Object(fields));
        let read = earlier.compare.as_deref().map(Baseline::read).transpose();
        let compared = read.and_then(|read| read.map(|read| read.compare(&whole, earlier.tolerance)).transpose());
        if out.json {
            let mut value = whole;
            if let Ok(Some(compared)) = &compared {
                value["compared"] = compare::comparison_json(compared);
            }
            out.line(&value.to_string())?;
        } else {
            self.print_text(out)?;
        }
        match compared? {
            Some(compared) => compare::report_regressions(&compared, out),
            None => Ok(()),
        }
    }

    fn print_text(&self, out: Output) -> Result<()> {
        out.line(&self.headline)?;
        if let Some(latency) = self.latency.as_ref().filter(|latency| !latency.is_empty()) {
            let row = |name: &str, us: u64| vec![name.to_owned(), format_duration(Duration::from_micros(us))];
            let mut rows: Vec<_> =
                QUANTILES.iter().map(|(name, at)| row(name, latency.value_at_quantile(*at))).collect();
            rows.push(row("max", latency.max()));
            out.table(&[("latency", 0), ("", 0)], &rows)?;
        }
        self.notes.iter().for_each(|note| out.hint(note));
        Ok(())
    }
}

/// Formats the throughput of `per_second` messages of `size` bytes, such as `12.3 MiB/s`.
pub fn throughput_text(per_second: f64, size: usize) -> String {
    format!("{}/s", bytes((per_second * size as f64) as u64))
}
