//! A latency histogram, with the same buckets for all operations.

use std::time::Duration;

use prometheus_client::metrics::histogram::Histogram;

/// Upper bounds of the histogram's buckets, in seconds. They range from a fast disk to one that hangs.
const BUCKET_BOUNDS_SECONDS: [f64; 14] =
    [0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0];

/// A histogram of how long one kind of operation has taken since the process started. Clones share the histogram.
#[derive(Clone, Debug)]
pub struct Durations(Histogram);

impl Default for Durations {
    fn default() -> Self {
        Self(Histogram::new(BUCKET_BOUNDS_SECONDS))
    }
}

impl Durations {
    /// Records the duration of one operation.
    pub fn observe(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }

    /// Returns the Prometheus histogram, whose unit is seconds.
    pub fn histogram(&self) -> Histogram {
        self.0.clone()
    }
}
