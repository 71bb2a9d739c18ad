//! Latency of publishes. Pure.

use serde_json::{Value, json};
use unibus_sim_node::history::History;

/// Latency of publishes, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// Number of publishes.
    pub count: usize,
    /// Half of them took at most this.
    pub p50_us: u64,
    /// 99 of 100 took at most this.
    pub p99_us: u64,
    /// 999 of 1,000 took at most this.
    pub p999_us: u64,
    /// The longest.
    pub max_us: u64,
}

impl Latency {
    /// Summarizes latencies in microseconds.
    pub fn of(mut micros: Vec<u64>) -> Self {
        micros.sort_unstable();
        let last = micros.len().saturating_sub(1);
        let at =
            |per_mille: usize| micros.get((micros.len() * per_mille / 1_000).min(last)).copied().unwrap_or_default();
        Self { count: micros.len(), p50_us: at(500), p99_us: at(990), p999_us: at(999), max_us: at(1_000) }
    }

    /// Latency of the acknowledged publishes that were due from `from` to `to`.
    pub fn between(history: &History, from: u64, to: u64) -> Self {
        let acked = history.acked().filter(|(publish, ..)| (from..to).contains(&publish.began));
        Self::of(acked.map(|(publish, at, _)| (at - publish.began) / 1_000).collect())
    }

    /// The latencies as JSON.
    pub fn to_json(self) -> Value {
        json!({
            "count": self.count, "p50_us": self.p50_us, "p99_us": self.p99_us, "p999_us": self.p999_us,
            "max_us": self.max_us,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_those_of_the_sorted_latencies() {
        let latency = Latency::of((1..=1_000).rev().collect());
        assert_eq!(latency, Latency { count: 1_000, p50_us: 501, p99_us: 991, p999_us: 1_000, max_us: 1_000 });
        assert_eq!(Latency::of(Vec::new()), Latency::default());
    }
}
