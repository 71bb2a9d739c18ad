//! Leases, from feature level 14 on. Each fetch hands out its jobs under a new lease id, and a worker's result names
//! that id. A lease lasts until its jobs are settled, delivered again or given up. Until then, a late result still counts.

use std::ops::Range;

use unibus_proto::fields::require_at_most;
use unibus_proto::limits::DEAD_MAX;
use unibus_proto::log::HandedOut;
use unibus_proto::row::{ConsumerRow, GroupRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Reject, SequenceRange, Settlement};
use unibus_trust::mutants;

use super::cursor::Cursor;
use super::dead::DeadLetterShelf;
use super::overflow::Overflow;
use super::unacked::end_sequence;
use super::{ConsumerId, settled_range};
use crate::rows::Rows;

/// Minimum time for which a lease outlasts an outage, so that its worker can reconnect and renew it.
const RECONNECT_MS: u64 = 2_000;
/// Lease ids follow log time, so that a consumer never repeats those of a removed one with the same name. No shard
/// commits this many fetches in a millisecond.
const LEASE_IDS_PER_MS: u64 = 1_000;

/// Extends the leases in a consumer's row by the outages since the row was stored.
pub(super) fn extend_by_outages(row: &mut ConsumerRow, group: &GroupRow) {
    let outages_ms = group.outages_ms.saturating_sub(std::mem::replace(&mut row.outages_ms, group.outages_ms));
    if outages_ms == 0 || mutants::is(mutants::OUTAGE_ENDS_LEASES) {
        return;
    }
    for run in row.unacked.iter_mut().filter(|run| is_leased(run)) {
        run.due_ms += outages_ms;
        if run.due_ms > group.outage_ended_ms {
            run.due_ms = run.due_ms.max(group.outage_ended_ms + RECONNECT_MS);
        }
    }
}

fn is_leased(run: &UnackedRun) -> bool {
    !run.waits && !run.dead
}

/// Iterates over the entries whose unexpired leases the fetching worker holds.
fn runs_held_by_worker(cursor: &Cursor) -> impl Iterator<Item = &UnackedRun> {
    let worker_id = cursor.worker_id.filter(|id| *id != 0);
    let is_held =
        move |run: &&UnackedRun| Some(run.worker_id) == worker_id && is_leased(run) && run.due_ms > cursor.now;
    cursor.unacked.runs().iter().filter(is_held)
}

/// Returns how many more entries the fetching worker may hold. A hung worker goes on renewing its leases, so it must
/// never have all of them.
pub(super) fn share_left(cursor: &Cursor) -> u32 {
    if cursor.worker_id.is_none() {
        return u32::MAX;
    }
    let held = runs_held_by_worker(cursor).map(|run| run.count).sum();
    cursor.settings.unacked_max.div_ceil(2).saturating_sub(held)
}

/// Returns the log time at which a worker that has its whole share loses a lease, or 0 if it may take more now.
pub(super) fn share_free_ms(cursor: &Cursor) -> u64 {
    if share_left(cursor) > 0 { 0 } else { runs_held_by_worker(cursor).map(|run| run.due_ms).min().unwrap_or(0) }
}

/// Prepares a fetch that hands out entries, and returns how many of `count_max` it may take.
///
/// Nobody knows which of its prefetched jobs a dead worker had begun, so their deliveries do not count. They are delivered
/// again without prefetch, where the job that kills its worker uses up its own deliveries and no others.
pub(super) fn begin_lease(cursor: &mut Cursor, count_max: u32, prefetch: u32) -> u32 {
    if !cursor.has_lease_ids {
        return count_max;
    }
    cursor.lease_id = (cursor.row.last_lease_id + 1).max(cursor.now.saturating_mul(LEASE_IDS_PER_MS));
    let has_expired = cursor.unacked.runs().iter().any(|run| is_leased(run) && run.due_ms <= cursor.now);
    // Jobs that wait in a worker would begin in bursts beyond the rate. A job with one delivery must never run twice.
    let needs_exact_deliveries = cursor.row.rate.is_some() || cursor.settings.deliveries_max == 1;
    let grants_prefetch = !(has_expired || cursor.has_fetch_ahead && needs_exact_deliveries);
    if grants_prefetch { count_max } else { count_for_free_handlers(count_max, prefetch) }
}

pub(super) fn count_for_free_handlers(count_max: u32, prefetch: u32) -> u32 {
    count_max.saturating_sub(prefetch).max(1).min(count_max)
}

/// Records the lease of the entries that a fetch has handed out, and marks the prefetched ones.
pub(super) fn record_lease(cursor: &mut Cursor, handed_out: &[HandedOut]) {
    if cursor.lease_id == 0 || handed_out.is_empty() {
        return;
    }
    cursor.row.last_lease_id = cursor.lease_id;
    let mut free = cursor.free_handlers;
    // The first jobs are marked too, because a later one may kill the worker before their results are reported.
    if cursor.has_fetch_ahead && handed_out.iter().map(|run| run.count).sum::<u32>() > free {
        free = 0;
    }
    for HandedOut { first_sequence, count, .. } in handed_out {
        let begun = free.min(*count);
        free -= begun;
        if begun < *count {
            for run in cursor.unacked.take(first_sequence + u64::from(begun), first_sequence + u64::from(*count)) {
                cursor.unacked.put(UnackedRun { prefetched: true, ..run });
            }
        }
    }
}

/// The settlements of one request, divided by whether their deliveries are over.
#[derive(Default)]
pub(super) struct CheckedSettlements {
    /// The settlements that take effect.
    pub(super) current: Vec<Settlement>,
    /// The entries whose delivery has ended in another way than their settlement says.
    pub(super) lost: Vec<SequenceRange>,
}

impl CheckedSettlements {
    /// Returns whether a settlement of the entry takes effect.
    pub(super) fn covers(&self, sequence: u64) -> bool {
        self.current.iter().any(|settlement| settled_range(settlement).contains(&sequence))
    }

    fn lose(&mut self, Range { start, end }: Range<u64>) {
        match self.lost.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => self.lost.push(SequenceRange { start, end }),
        }
    }
}

/// Returns the entries of the settlements that name a lease.
pub(super) fn ranges_with_lease(settlements: &[Settlement]) -> Vec<SequenceRange> {
    let named = settlements.iter().filter(|settlement| settlement.lease_id != 0).map(settled_range);
    named.map(|Range { start, end }| SequenceRange { start, end }).collect()
}

/// Keeps of each settlement that names a lease only the entries that are still held under it.
pub(super) fn check_leases(
    rows: &dyn Rows,
    id: &ConsumerId,
    cursor: &Cursor,
    settlements: &[Settlement],
) -> Result<CheckedSettlements, Reject> {
    if !cursor.has_lease_ids || mutants::is(mutants::STALE_RESULT_ACCEPTED) {
        return Ok(CheckedSettlements { current: settlements.to_vec(), lost: Vec::new() });
    }
    let count = ranges_with_lease(settlements).iter().map(|range| (range.end - range.start) as usize).sum();
    require_at_most(count, DEAD_MAX as usize, "messages that are settled with a lease")?;

    let mut checked = CheckedSettlements::default();
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    for settlement in settlements {
        if settlement.lease_id == 0 {
            checked.current.push(*settlement);
            continue;
        }
        let mut rest = settled_range(settlement);
        while !rest.is_empty() {
            let first_sequence = rest.start;
            let run = cursor.unacked.find(first_sequence).copied();
            if let Some(held) = run.filter(|run| is_leased(run) && run.lease_id == settlement.lease_id) {
                rest.start = end_sequence(&held).min(rest.end);
                let count = (rest.start - first_sequence) as u32;
                checked.current.push(Settlement { first_sequence, count, ..*settlement });
                continue;
            }

            rest.start += 1;
            let last_lease_id = run.or_else(|| overflow.find(rows, first_sequence)).map(|run| run.lease_id);
            let last_lease_id = last_lease_id.or_else(|| lease_outside_runs(rows, id, cursor, first_sequence));
            let is_repeated = match settlement.outcome() {
                Outcome::Ack => last_lease_id.is_none(),
                Outcome::InProgress => false,
                _ => last_lease_id == Some(settlement.lease_id),
            };
            if !is_repeated {
                checked.lose(first_sequence..rest.start);
            }
        }
    }
    Ok(checked)
}

/// Returns the last lease of an unfinished entry that is a dead letter or lies ahead of the consumer, or 0 if it has
/// none. Returns `None` if the entry is finished.
fn lease_outside_runs(rows: &dyn Rows, id: &ConsumerId, cursor: &Cursor, sequence: u64) -> Option<u64> {
    let shelves = [(DeadLetterShelf::Dead, cursor.row.dead), (DeadLetterShelf::Revived, cursor.row.revived)];
    let on_shelf =
        |(shelf, summary): (DeadLetterShelf, _)| shelf.find(rows, (id, summary), sequence..sequence + 1, 1).pop();
    let letter = shelves.into_iter().find_map(on_shelf);
    letter.map(|(_, letter)| letter.lease_id).or((sequence >= cursor.row.next_sequence).then_some(0))
}
