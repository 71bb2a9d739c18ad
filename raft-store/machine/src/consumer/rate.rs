//! A consumer's rate limit. Each delivery advances the time of the next allowed delivery by one interval. That time may
//! lag slightly behind log time, by the *slack*, so that high rates can deliver batches. The interval is lengthened to
//! compensate for the slack, so no period has more deliveries than the rate allows.

use unibus_proto::row::ConsumerRow;
use unibus_proto::v1::Rate;

/// Amount of unused time, in microseconds, that a rate-limited consumer may make up for with a burst of deliveries. It
/// covers the latency of a few Raft commits, and is a twentieth of the shortest period of a rate.
const BURST_ALLOWANCE_US: u64 = 50_000;

fn delivery_interval_us(rate: Rate) -> u64 {
    (rate.period_ms * 1_000 + BURST_ALLOWANCE_US).div_ceil(rate.count.into())
}

fn next_delivery_us(row: &ConsumerRow, now_ms: u64) -> u64 {
    row.rate_due_us.max(now_ms.saturating_mul(1_000).saturating_sub(BURST_ALLOWANCE_US))
}

/// Returns a consumer's rate limit after a change: `change` if it is given, and otherwise the current limit `known`. A
/// change with a count of 0 removes the limit.
pub(super) fn rate_after_change(known: Option<Rate>, change: Option<Rate>) -> Option<Rate> {
    change.or(known).filter(|rate| rate.count > 0)
}

/// Changes a consumer's rate. A higher rate takes effect at once, without waiting for the old rate's interval to end.
pub(super) fn change_rate(row: &mut ConsumerRow, change: Option<Rate>, now_ms: u64) {
    row.rate = rate_after_change(row.rate, change);
    let latest_us = row.rate.map_or(0, |rate| now_ms.saturating_mul(1_000).saturating_add(delivery_interval_us(rate)));
    row.rate_due_us = row.rate_due_us.min(latest_us);
}

/// Returns the earliest log time at which the rate limit allows the next delivery.
pub(super) fn next_delivery_ms(row: &ConsumerRow) -> u64 {
    row.rate_due_us.div_ceil(1_000)
}

/// Returns the number of deliveries that the consumer's rate limit allows at `now_ms`.
pub(super) fn allowed_deliveries(row: &ConsumerRow, now_ms: u64) -> u64 {
    let Some(rate) = row.rate else { return u64::MAX };
    now_ms
        .saturating_mul(1_000)
        .checked_sub(next_delivery_us(row, now_ms))
        .map_or(0, |lag_us| lag_us / delivery_interval_us(rate) + 1)
}

/// Charges `deliveries` against the rate limit, which delays the next allowed delivery.
pub(super) fn charge_deliveries(row: &mut ConsumerRow, deliveries: u64, now_ms: u64) {
    if let Some(rate) = row.rate.filter(|_| deliveries > 0) {
        row.rate_due_us = next_delivery_us(row, now_ms).saturating_add(deliveries * delivery_interval_us(rate));
    }
}

/// Takes back the charge against a consumer's rate limit for deliveries that reached no handler. Otherwise jobs that
/// workers cannot decrypt could use up the whole rate.
pub(super) fn refund_deliveries(row: &mut ConsumerRow, deliveries: u64) {
    row.rate_due_us = row.rate_due_us.saturating_sub(deliveries * row.rate.map_or(0, delivery_interval_us));
}
