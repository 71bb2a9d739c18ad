//! The values that a pin has had, with the times at which this device learnt them. A signed notice of a restore releases
//! those that were learnt between the backup and the restore, and the newest of the others holds again.
//!
//! The times are those of this device's clock. By the nodes' clocks, a node could date a new pin into the period of an old
//! notice.

use serde::{Deserialize, Serialize};
use unibus_proto::v1::RestoreNotice;

/// Largest difference between this device's clock and the clocks that dated a notice, in milliseconds.
const SKEW_MS: u64 = 5 * 60 * 1_000;
/// Values that are kept: the first one and the newest. If a restore has lost more, the pin falls back to the first.
const STEPS_MAX: usize = 8;

/// The values of a pin, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::e2e) struct Trail<T>(Vec<Step<T>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Step<T> {
    pin: T,
    /// Milliseconds since the Unix epoch; 0 if an earlier release has learnt it.
    learnt_ms: u64,
    /// The newest history of the cluster in which nodes have shown it.
    history: u64,
}

impl<T> Default for Trail<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// Returns whether a time lies in the period whose changes a restore has lost.
pub(in crate::e2e) fn is_in_period(notice: &RestoreNotice, time_ms: u64) -> bool {
    (notice.lost_from_ms.saturating_sub(SKEW_MS)..=notice.lost_until_ms.saturating_add(SKEW_MS)).contains(&time_ms)
}

impl<T: Copy + PartialEq> Trail<T> {
    /// The newest value.
    pub fn pin(&self) -> Option<T> {
        self.0.last().map(|step| step.pin)
    }

    /// The newest history in which nodes have shown the pin.
    pub fn history(&self) -> u64 {
        self.0.last().map_or(0, |step| step.history)
    }

    /// The trail of a pin whose value is `stored`. An earlier release changes the value without its trail.
    pub fn of(self, stored: Option<T>) -> Self {
        if self.pin() == stored {
            return self;
        }
        Self(stored.map(|pin| Step { pin, learnt_ms: 0, history: 0 }).into_iter().collect())
    }

    /// Adds a value, unless it is the newest one.
    pub fn learn(mut self, pin: T, now_ms: u64) -> Self {
        if self.pin() != Some(pin) {
            self.0.push(Step { pin, learnt_ms: now_ms, history: self.history() });
        }
        if self.0.len() > STEPS_MAX {
            self.0.remove(1);
        }
        self
    }

    /// Records that nodes have shown the pin in a history. The notice of the restore that began it no longer releases the
    /// pin.
    pub fn confirm(mut self, history: u64) -> Self {
        if let Some(newest) = self.0.last_mut() {
            newest.history = newest.history.max(history);
        }
        self
    }

    /// Drops the newest values as far as verified notices release them. Returns `None` if the pin stays.
    pub fn release(&self, notices: &[RestoreNotice]) -> Option<Self> {
        let is_released = |step: &&Step<T>| {
            notices.iter().any(|notice| step.history < notice.history && is_in_period(notice, step.learnt_ms))
        };
        let released = self.0.iter().rev().take_while(is_released).count();
        (released > 0).then(|| Self(self.0[..self.0.len() - released].to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// A restore at hour 20, of a backup of hour 10.
    fn notices() -> [RestoreNotice; 1] {
        [RestoreNotice { history: 20 * HOUR, lost_from_ms: 10 * HOUR, lost_until_ms: 20 * HOUR, signatures: vec![] }]
    }

    fn learnt_at(hours: &[u64]) -> Trail<u64> {
        hours.iter().fold(Trail::default(), |trail, hour| trail.learn(*hour, hour * HOUR))
    }

    #[test]
    fn a_notice_releases_only_the_pins_of_its_period() {
        let released = |hours| learnt_at(hours).release(&notices()).map(|trail| trail.pin());
        assert_eq!(released(&[1, 5, 12, 15]), Some(Some(5)));
        assert_eq!(released(&[12]), Some(None));
        assert_eq!(released(&[5]), None, "it is in the backup");
        assert_eq!(released(&[12, 21]), None, "the notice is outdated");
        assert_eq!(released(&[1, 5, 11, 12, 13, 14, 15, 16, 17, 18]), Some(Some(1)));
    }

    #[test]
    fn a_pin_that_has_outlived_the_restore_stays() {
        let confirmed = learnt_at(&[12]).confirm(20 * HOUR);
        assert_eq!(confirmed.release(&notices()), None);
        assert_eq!(confirmed.learn(99, 20 * HOUR + 1).release(&notices()), None, "also within the clocks' tolerance");
    }

    #[test]
    fn a_pin_of_an_earlier_release_stays() {
        assert_eq!(learnt_at(&[12]).of(Some(13)).release(&notices()), None);
    }
}
