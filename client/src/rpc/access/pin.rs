//! The head of the access log that a device has seen, and the rule by which a restore releases it.

use serde::{Deserialize, Serialize};
use unibus_host::files::KnownHead;
use unibus_proto::v1::RestoreNotice;
use unibus_trust::access::{Departure, Head};
use unibus_trust::pins::is_in_lost_period;

/// A device's place in the access log. The default is that of a device which has seen no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccessPin {
    #[serde(flatten)]
    pub known: KnownHead,
    /// The place at which the device last left a branch of the log, and the signers that this branch had ended.
    #[serde(default)]
    pub departure: Departure,
    /// The time of that departure, in milliseconds since the Unix epoch; 0 if there was none.
    #[serde(default)]
    pub departed_ms: u64,
}

impl AccessPin {
    /// Returns the pin of a head that came with credentials.
    pub fn given(known: KnownHead) -> Self {
        Self { known, ..Self::default() }
    }

    pub fn head(&self) -> Head {
        Head { height: self.known.height, hash: self.known.hash }
    }

    /// Returns the later of two pins of a device. A head that was learnt before a departure may belong to the abandoned
    /// branch, so it loses however high it is.
    #[must_use]
    pub fn merged(self, other: Self) -> Self {
        let (mut departed, other) = if self.departed_ms >= other.departed_ms { (self, other) } else { (other, self) };
        // The height comes first, because the history number is only a node's word.
        let rank = |pin: &Self| (pin.known.height, pin.known.history);
        let is_abandoned = other.departed_ms < departed.departed_ms && other.known.learnt_ms <= departed.departed_ms;
        if !is_abandoned && rank(&other) > rank(&departed) {
            departed.known = other.known;
        }
        departed
    }

    /// Returns the pin at `head`, which the nodes have shown in this `history`.
    #[must_use]
    pub fn moved_to(self, head: Head, history: u64, now_ms: u64) -> Self {
        let learnt_ms = if head == self.head() { self.known.learnt_ms } else { now_ms };
        let history = history.max(self.known.history);
        Self { known: KnownHead { height: head.height, hash: head.hash, learnt_ms, history }, ..self }
    }

    /// Returns the heads from which the log goes on according to those verified `notices` whose restore has lost this pin.
    pub fn released_to(&self, notices: &[RestoreNotice]) -> Vec<Head> {
        let has_lost = |notice: &&RestoreNotice| {
            self.known.history < notice.history && is_in_lost_period(notice, self.known.learnt_ms)
        };
        notices.iter().filter(has_lost).filter_map(|notice| Head::parse(notice.access.as_ref()?).ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn pin(height: u64, hour: u64) -> AccessPin {
        AccessPin::default().moved_to(Head { height, hash: [height as u8; 32] }, 0, hour * HOUR)
    }

    #[test]
    fn pins_merge_in_any_order_and_an_abandoned_head_never_returns() {
        let departed = AccessPin { departed_ms: 20 * HOUR, ..pin(5, 20) };
        for (one, other, height) in
            [(pin(5, 1), pin(9, 2), 9), (departed.clone(), pin(9, 12), 5), (departed.clone(), pin(9, 21), 9)]
        {
            let merged = one.clone().merged(other.clone());
            assert_eq!((merged.known.height, merged.departed_ms), (height, one.departed_ms));
            assert_eq!(other.merged(one), merged);
        }
    }

    #[test]
    fn no_history_number_outranks_a_higher_head() {
        let frozen = pin(5, 1).moved_to(pin(5, 1).head(), u64::MAX, HOUR);
        assert_eq!(frozen.merged(pin(9, 2)), pin(9, 2));
    }

    #[test]
    fn a_notice_releases_only_a_head_of_its_period_that_was_not_seen_since() {
        let access = Some(pin(3, 0).head().into());
        let period = RestoreNotice { lost_from_ms: 10 * HOUR, lost_until_ms: 20 * HOUR, ..RestoreNotice::default() };
        let notices = [RestoreNotice { history: 20 * HOUR, access, ..period }];
        assert_eq!(pin(5, 12).released_to(&notices), [pin(3, 0).head()]);
        assert_eq!(pin(5, 2).released_to(&notices), [], "it is in the backup");
        assert_eq!(pin(5, 12).moved_to(pin(5, 0).head(), 20 * HOUR, 30 * HOUR).released_to(&notices), []);
        assert_eq!(pin(5, 12).released_to(&[RestoreNotice { access: None, ..notices[0].clone() }]), []);
    }
}
