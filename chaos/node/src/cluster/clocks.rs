//! The wall clocks of a simulated cluster.

use super::Cluster;

impl Cluster {
    /// Errors of the nodes' clocks in milliseconds, by ascending node id.
    pub fn clock_errors(&self) -> Vec<i64> {
        self.lock().slots.values().map(|slot| slot.clock.error_ms()).collect()
    }
}
