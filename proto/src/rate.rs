//! Validates and formats a consumer's rate limit.

use std::fmt;

use crate::limits::RATE_COUNT_MAX;
use crate::v1::Rate;

const SECOND_MS: u64 = 1_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// The units in which a rate's period is printed, with their lengths in milliseconds, longest first.
const PERIOD_UNITS: [(&str, u64); 5] = [("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", SECOND_MS), ("ms", 1)];

impl Rate {
    /// Checks that the count and the period are within their limits. A count of 0 means no rate limit, and is valid
    /// with any period.
    pub fn check(&self) -> Result<(), String> {
        if self.count == 0 || self.count <= RATE_COUNT_MAX && (SECOND_MS..=DAY_MS).contains(&self.period_ms) {
            return Ok(());
        }
        Err(format!("rate: found {self}, expected at most {RATE_COUNT_MAX} deliveries in a period of 1 s to 24 h"))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |(_, unit_ms): &(&str, u64)| self.period_ms > 0 && self.period_ms.is_multiple_of(*unit_ms);
        let (unit, unit_ms) = PERIOD_UNITS.into_iter().find(fits).unwrap_or(("s", SECOND_MS));
        match (self.count, self.period_ms / unit_ms) {
            (0, _) => f.write_str("none"),
            (count, 1) => write!(f, "{count}/{unit}"),
            (count, number) => write!(f, "{count}/{number}{unit}"),
        }
    }
}
