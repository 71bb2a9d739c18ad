//! The rate of a consumer. Each delivery moves the time of the next one on by an interval. That time may lag behind
//! log time by a little, the *slack*, so that fast rates allow batches. The interval is longer by as much as makes up
//! for it, so no period has more deliveries than the rate allows.

use unibus_proto::row::ConsumerRow;
use unibus_proto::v1::Rate;

/// The slack: enough for a few commits, and a twentieth of the shortest period.
const SLACK_US: u64 = 50_000;

fn interval_us(rate: Rate) -> u64 {
    (rate.period_ms * 1_000 + SLACK_US).div_ceil(rate.count.into())
}

fn due_us(row: &ConsumerRow, now_ms: u64) -> u64 {
    row.rate_due_us.max(now_ms.saturating_mul(1_000).saturating_sub(SLACK_US))
}

/// The rate after a change, in which a count of 0 removes the limit.
pub(super) fn changed(known: Option<Rate>, change: Option<Rate>) -> Option<Rate> {
    change.or(known).filter(|rate| rate.count > 0)
}

/// Changes the rate. A higher one does not wait for the end of the lower one's interval.
pub(super) fn change(row: &mut ConsumerRow, change: Option<Rate>, now_ms: u64) {
    row.rate = changed(row.rate, change);
    let latest_us = row.rate.map_or(0, |rate| now_ms.saturating_mul(1_000).saturating_add(interval_us(rate)));
    row.rate_due_us = row.rate_due_us.min(latest_us);
}

/// The log time from which on the rate allows a delivery.
pub(super) fn ready_ms(row: &ConsumerRow) -> u64 {
    row.rate_due_us.div_ceil(1_000)
}

/// The number of deliveries that the rate allows now.
pub(super) fn allowance(row: &ConsumerRow, now_ms: u64) -> u64 {
    let Some(rate) = row.rate else { return u64::MAX };
    now_ms.saturating_mul(1_000).checked_sub(due_us(row, now_ms)).map_or(0, |lag_us| lag_us / interval_us(rate) + 1)
}

/// Counts deliveries.
pub(super) fn charge(row: &mut ConsumerRow, deliveries: u64, now_ms: u64) {
    if let Some(rate) = row.rate.filter(|_| deliveries > 0) {
        row.rate_due_us = due_us(row, now_ms).saturating_add(deliveries * interval_us(rate));
    }
}

/// Takes back deliveries that no handler has seen, or else unreadable jobs could use up the whole rate.
pub(super) fn refund(row: &mut ConsumerRow, deliveries: u64) {
    row.rate_due_us = row.rate_due_us.saturating_sub(deliveries * row.rate.map_or(0, interval_us));
}
