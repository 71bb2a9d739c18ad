//! The recent values of a pin, with the times at which this device learnt them. A signed notice of a restore discards
//! the values that were learnt between the backup and the restore, and the newest remaining value becomes the pin
//! again.
//!
//! The times come from this device's clock. If they came from the nodes, a node could date a new pin into the period of
//! an old notice.

use serde::{Deserialize, Serialize};
use unibus_proto::v1::RestoreNotice;

/// The tolerated difference between this device's clock and the times in a signed notice of a cluster's restore, in
/// milliseconds.
const CLOCK_SKEW_MAX_MS: u64 = 5 * 60 * 1_000;
/// The maximum number of values that a [`PinTrail`] remembers for falling back after a restore. It keeps the first
/// value and the newest ones. If a restore has lost all of the newest ones, the device falls back to the first.
const TRAIL_ENTRIES_MAX: usize = 8;

/// The recent values, oldest first, of something that a device remembers so that nodes cannot roll it back (a pin),
/// such as the version of a device list. After a confirmed restore of the cluster, the device falls back to an earlier
/// value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PinTrail<T>(Vec<TrailEntry<T>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TrailEntry<T> {
    pin: T,
    /// The time at which this device learnt the value, in milliseconds since the Unix epoch. It is 0 if that time
    /// is unknown.
    learnt_ms: u64,
    /// The cluster's history number when the nodes last showed this value. Each restore changes that number, so it
    /// tells which restores the value has survived.
    history: u64,
}

impl<T> Default for PinTrail<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// Returns whether `time_ms` lies in the period whose changes the restore in `notice` has lost, allowing for clock
/// skew.
pub fn is_in_lost_period(notice: &RestoreNotice, time_ms: u64) -> bool {
    (notice.lost_from_ms.saturating_sub(CLOCK_SKEW_MAX_MS)..=notice.lost_until_ms.saturating_add(CLOCK_SKEW_MAX_MS))
        .contains(&time_ms)
}

impl<T: Copy + PartialEq> PinTrail<T> {
    /// Creates a trail whose only value counts as having survived every restore, so that no notice releases it.
    pub fn fixed(pin: T) -> Self {
        Self(vec![TrailEntry { pin, learnt_ms: 0, history: u64::MAX }])
    }

    /// Returns the pin's current value, which is the newest in the trail.
    pub fn pin(&self) -> Option<T> {
        self.0.last().map(|step| step.pin)
    }

    /// Returns the cluster's history number when the nodes last showed the current value. Each restore changes that
    /// number, so it tells which restores the value has survived.
    pub fn history(&self) -> u64 {
        self.0.last().map_or(0, |step| step.history)
    }

    /// Returns this trail if it ends with `stored`, and otherwise a new trail with only `stored`, which no notice of a
    /// later restore releases. The two differ if release 0.1 has saved the value, or a person has chosen it.
    pub fn reconciled_with(self, stored: Option<T>) -> Self {
        if self.pin() == stored {
            return self;
        }
        Self(stored.map(|pin| TrailEntry { pin, learnt_ms: 0, history: 0 }).into_iter().collect())
    }

    /// Appends a new value of the pin, unless it equals the current one.
    pub fn push_if_changed(mut self, pin: T, now_ms: u64) -> Self {
        if self.pin() != Some(pin) {
            self.0.push(TrailEntry { pin, learnt_ms: now_ms, history: self.history() });
        }
        if self.0.len() > TRAIL_ENTRIES_MAX {
            self.0.remove(1);
        }
        self
    }

    /// Records that the current value has survived a restore of the cluster, because the nodes have shown it under the
    /// restore's `history` number. The value is then no longer rolled back for that restore.
    pub fn confirm_in_history(mut self, history: u64) -> Self {
        if let Some(newest) = self.0.last_mut() {
            newest.history = newest.history.max(history);
        }
        self
    }

    /// Returns the trail without the newest values that were lost in the restores of the verified `notices`. Returns
    /// `None` if the current value stays valid.
    pub fn roll_back_for_restores(&self, notices: &[RestoreNotice]) -> Option<Self> {
        let is_released = |step: &&TrailEntry<T>| {
            notices.iter().any(|notice| step.history < notice.history && is_in_lost_period(notice, step.learnt_ms))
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
        [RestoreNotice {
            history: 20 * HOUR,
            lost_from_ms: 10 * HOUR,
            lost_until_ms: 20 * HOUR,
            access: None,
            signatures: vec![],
        }]
    }

    fn learnt_at(hours: &[u64]) -> PinTrail<u64> {
        hours.iter().fold(PinTrail::default(), |trail, hour| trail.push_if_changed(*hour, hour * HOUR))
    }

    #[test]
    fn a_notice_releases_only_the_pins_of_its_period() {
        let released = |hours| learnt_at(hours).roll_back_for_restores(&notices()).map(|trail| trail.pin());
        assert_eq!(released(&[1, 5, 12, 15]), Some(Some(5)));
        assert_eq!(released(&[12]), Some(None));
        assert_eq!(released(&[5]), None, "it is in the backup");
        assert_eq!(released(&[12, 21]), None, "the notice is outdated");
        assert_eq!(released(&[1, 5, 11, 12, 13, 14, 15, 16, 17, 18]), Some(Some(1)));
    }

    #[test]
    fn a_pin_that_has_outlived_the_restore_stays() {
        let confirmed = learnt_at(&[12]).confirm_in_history(20 * HOUR);
        assert_eq!(confirmed.roll_back_for_restores(&notices()), None);
        assert_eq!(
            confirmed.push_if_changed(99, 20 * HOUR + 1).roll_back_for_restores(&notices()),
            None,
            "also within the clocks' tolerance"
        );
    }

    #[test]
    fn a_pin_of_an_earlier_release_stays() {
        assert_eq!(learnt_at(&[12]).reconciled_with(Some(13)).roll_back_for_restores(&notices()), None);
    }
}
