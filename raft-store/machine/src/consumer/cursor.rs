//! The delivery rules of one consumer: which entries a fetch hands out next, and how a settlement changes them.

use std::collections::BTreeSet;
use std::ops::Range;

use unibus_proto::envelope::SEALED_REASON_PREFIX;
use unibus_proto::fields::invalid;
use unibus_proto::limits::{
    DEAD_LETTERS_MAX, DEAD_MAX, QUEUED_MAX, REASON_CHARS_MAX, RETRY_MS_MAX, SEALED_REASON_CHARS_MAX,
};
use unibus_proto::log::{EntryKeys, FetchReply, HandedOut};
use unibus_proto::row::{ConsumerRow, FailureRow, GroupRow, RoomRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, FailureReason, Reject, Settlement};
use unibus_trust::mutants;

use super::unacked::{KEY_WAIT_DUE_MS, Unacked, end_sequence, waits_for_ordering_key};
use super::{dead, in_order, lease, rate};
use crate::level::{
    ENVELOPES_LEVEL, FETCH_AHEAD_LEVEL, JOBS_LEVEL, KEPT_ACK_WAITS_LEVEL, LEASES_LEVEL, WORK_QUEUES_LEVEL,
};
use crate::limits::Limits;
use crate::step::Step;

/// Maximum number of failure reasons in a consumer's row below feature level 9. It is small because every fetch
/// rewrites the row.
pub(super) const FAILURE_REASONS_MAX: usize = 128;
/// Number of waiting entries in a consumer's row from which a fetch queues no more behind their keys just to find jobs to
/// prefetch. One batch of them keeps the next fetch supplied, and leaves the row far from overflowing.
const PREFETCH_WAITING_MAX: u32 = 256;
const DEFAULT_REASON: &str = "failed, and its worker gave no reason";
/// The reason of a job that waited for a retry when it was given up. Only the reason of a last delivery is stored, so
/// there is none if the limit was lowered after the failure.
const NO_DELIVERY_LEFT_REASON: &str = "failed, and the limit of deliveries allowed no retry";

/// A consumer's delivery state in memory, while a command changes it: a copy of the consumer's stored row, and the
/// options that the shard's feature level enables.
#[derive(Clone, PartialEq)]
pub(super) struct Cursor {
    pub(super) row: ConsumerRow,
    pub(super) settings: ConsumerSettings,
    pub(super) unacked: Unacked,
    pub(super) now: u64,
    /// The id of the fetch to which the command belongs, or 0 if there is none.
    pub(super) fetch_id: u64,
    /// The worker for which this fetch hands out entries; 0 if it has no others. `None` lifts the limit of its share.
    pub(super) worker_id: Option<u64>,
    /// The id of the lease under which this fetch hands out entries, or 0 below feature level 14.
    pub(super) lease_id: u64,
    /// Number of entries of this fetch for which a handler is free. Further ones are prefetched.
    pub(super) free_handlers: u32,
    /// Whether the shard's feature level has the rules for workers that prefetch by default.
    pub(super) has_fetch_ahead: bool,
    /// Whether the shard's feature level identifies each delivery by a lease id.
    pub(super) has_lease_ids: bool,
    /// Whether the shard's feature level stores each dead letter in a row of its own.
    pub(super) has_dead_letter_rows: bool,
    /// Whether the shard's feature level keeps encrypted reasons whole.
    pub(super) has_sealed_reasons: bool,
    /// The sequence at which deliveries of new entries must stop: the next dead letter that lies ahead of the consumer
    /// after a reset, or `u64::MAX` if there is none.
    pub(super) new_entries_end: u64,
    /// Maximum number of waiting entries in the consumer's main row. Adjacent entries that wait only for an earlier
    /// entry with the same ordering key count as one.
    pub(super) waiting_max: u32,
    /// Whether the shard's feature level moves waiting entries to overflow rows when the main row is full.
    pub(super) has_overflow: bool,
    /// Whether this fetch's deliveries count towards the delivery limit at once. Otherwise a redelivery or a last
    /// delivery counts only after the worker confirms that it arrived.
    pub(super) is_confirmed: bool,
    /// Longest retry delay that a settlement may request, in milliseconds.
    pub(super) delay_ms_max: u64,
    /// The ordering keys of the entries that are next to be delivered, if earlier entries with the same key still wait
    /// in the consumer's overflow rows.
    pub(super) keys_in_overflow: BTreeSet<u64>,
    /// A copy of `unacked` from when the delivery order of each ordering key was last checked (see `waiting.rs`).
    /// Comparing the two shows which ordering keys must be checked again.
    pub(super) unacked_at_last_order_check: Unacked,
    /// The ordering keys whose entries in the overflow rows have changed, so that their order must be checked again.
    pub(super) changed_ordering_keys: BTreeSet<u64>,
}

impl Cursor {
    /// Creates a working copy of a consumer's row, with the log time and the feature level of `group`.
    pub(super) fn new(mut row: ConsumerRow, group: &GroupRow, limits: Limits) -> Self {
        lease::extend_by_outages(&mut row, group);
        let unacked = Unacked::new(std::mem::take(&mut row.unacked));
        Self {
            settings: row.settings.unwrap_or_default(),
            row,
            unacked_at_last_order_check: unacked.clone(),
            unacked,
            now: group.at_ms,
            fetch_id: 0,
            worker_id: None,
            lease_id: 0,
            free_handlers: u32::MAX,
            has_fetch_ahead: group.feature_level >= FETCH_AHEAD_LEVEL,
            has_lease_ids: group.feature_level >= LEASES_LEVEL,
            has_dead_letter_rows: group.feature_level >= WORK_QUEUES_LEVEL,
            has_sealed_reasons: group.feature_level >= ENVELOPES_LEVEL,
            new_entries_end: u64::MAX,
            waiting_max: limits.waiting,
            has_overflow: group.feature_level >= JOBS_LEVEL,
            is_confirmed: false,
            delay_ms_max: RETRY_MS_MAX,
            keys_in_overflow: BTreeSet::new(),
            changed_ordering_keys: BTreeSet::new(),
        }
    }

    /// Creates a working copy of a consumer's row, with the log time, feature level and limits of the current log
    /// entry.
    pub(super) fn for_step(row: ConsumerRow, step: &Step<'_>) -> Self {
        Self::new(row, &step.group, step.limits)
    }

    /// Returns the ordering keys whose entries have changed since their order was last checked, and clears
    /// `changed_ordering_keys`.
    pub(super) fn take_changed_ordering_keys(&mut self) -> BTreeSet<u64> {
        let mut keys = std::mem::take(&mut self.changed_ordering_keys);
        keys.extend(
            self.unacked
                .runs_not_in(&self.unacked_at_last_order_check)
                .chain(self.unacked_at_last_order_check.runs_not_in(&self.unacked))
                .map(|run| run.key),
        );
        keys
    }

    /// Returns the sequence of the first entry that is neither acknowledged nor a dead letter.
    pub(super) fn first_unacked_sequence(&self) -> u64 {
        let in_row = self.unacked.runs().iter().find(|run| !run.dead).map(|run| run.first_sequence);
        let revived = self.row.revived.map(|shelf| shelf.first_sequence);
        let in_overflow = self.row.overflow.map(|summary| summary.first_sequence);
        let reopened = self.row.reopened.first().map(|range| range.start);
        [in_row, revived, in_overflow, reopened].into_iter().flatten().fold(self.row.next_sequence, u64::min)
    }

    /// Counts the consumer's entries that wait for a delivery, in its main row and its overflow rows. A dead letter
    /// that is queued for a retry is not counted until it has moved back into the main row.
    pub(super) fn waiting_count(&self) -> u32 {
        self.unacked.waiting_count() + self.row.overflow.map_or(0, |summary| summary.count)
    }

    pub(super) fn into_row(mut self) -> ConsumerRow {
        let mut failures = std::mem::take(&mut self.row.failures);
        failures.retain(|failure| self.is_given_up(failure.sequence));
        ConsumerRow { unacked: self.unacked.into_runs(), failures, ..self.row }
    }

    fn is_held_by_fetch(&self, run: &UnackedRun) -> bool {
        self.fetch_id != 0 && run.fetch_id == self.fetch_id
    }

    /// Iterates over the ranges of entries that the current fetch has leased, and that were neither settled nor given
    /// to another fetch since.
    fn runs_held_by_fetch(&self) -> impl Iterator<Item = &UnackedRun> {
        self.unacked.runs().iter().filter(|run| self.is_held_by_fetch(run))
    }

    /// Renews the leases of the entries that the current fetch holds.
    pub(super) fn renew_leases(&mut self) {
        for held in self.runs_held_by_fetch().copied().collect::<Vec<_>>() {
            self.unacked.take(held.first_sequence, end_sequence(&held));
            self.unacked.put(UnackedRun { due_ms: self.renewed_lease_end_ms(&held), ..held });
        }
    }

    /// Returns whether an entry is a dead letter, or has used up its deliveries and will become one.
    pub(super) fn is_given_up(&self, sequence: u64) -> bool {
        let run = self.unacked.find(sequence);
        run.is_some_and(|run| run.dead || run.deliveries >= self.settings.deliveries_max)
    }

    /// Records why an entry failed, but only if the entry is a dead letter or has used up its deliveries.
    pub(super) fn record_failure(&mut self, FailureReason { sequence, reason }: &FailureReason) {
        if reason.is_empty() || !self.is_given_up(*sequence) {
            return;
        }
        let reason = self.shorten_reason(reason);
        let failures = &mut self.row.failures;
        failures.retain(|failure| failure.sequence != *sequence);
        let excess =
            if self.has_dead_letter_rows { 0 } else { (failures.len() + 1).saturating_sub(FAILURE_REASONS_MAX) };
        failures.drain(..excess);
        failures.push(FailureRow { sequence: *sequence, reason, at_ms: self.now });
    }

    /// Returns as much of a failure's reason as is stored.
    pub(super) fn shorten_reason(&self, reason: &str) -> String {
        let is_sealed = self.has_sealed_reasons && reason.starts_with(SEALED_REASON_PREFIX) && reason.is_ascii();
        reason.chars().take(if is_sealed { SEALED_REASON_CHARS_MAX } else { REASON_CHARS_MAX }).collect()
    }

    /// Gives a default failure reason to each dead letter in `from..to` whose worker reported a failure without one. An
    /// empty reason would mean that the lease expired.
    fn record_default_reason(&mut self, from: u64, to: u64, reason: &str) {
        let runs = self.unacked.runs().iter().filter(|run| self.has_dead_letter_rows && run.dead);
        let dead: Vec<u64> = runs.flat_map(|run| run.first_sequence.max(from)..end_sequence(run).min(to)).collect();
        for sequence in dead {
            if self.row.failures.iter().all(|failure| failure.sequence != sequence) {
                self.record_failure(&FailureReason { sequence, reason: reason.into() });
            }
        }
    }

    /// Returns how many more entries workers may lease before the consumer reaches its limit of unacknowledged entries.
    pub(super) fn free_lease_count(&self) -> u64 {
        self.settings.unacked_max.saturating_sub(self.unacked.leased_count()).into()
    }

    /// Returns whether the number of waiting entries is low enough that new entries may be handed out.
    fn may_deliver_new(&self) -> bool {
        (self.has_overflow || self.unacked.waiting_slots() < self.waiting_max) && self.waiting_count() < QUEUED_MAX
    }

    /// Returns whether this fetch hands out new entries before retries.
    ///
    /// If retries always went first, slow workers would never get past entries that keep failing, so about every second
    /// fetch starts with new entries. Log time decides, because it is the same on every replica. Entries that were
    /// released without an attempt stay ahead of new ones.
    fn serves_new_first(&self) -> bool {
        let is_due = |run: &UnackedRun| run.waits && run.due_ms <= self.now;
        let mut due = in_order::redelivery_candidates(self.unacked.runs()).into_iter().filter(is_due).peekable();
        self.now % 2 == 1 && due.peek().is_some() && due.all(|run| run.deliveries > 0)
    }

    /// Returns the log time at which a lease that starts now expires.
    pub(super) fn lease_end_ms(&self) -> u64 {
        self.now + self.settings.ack_wait_ms
    }

    /// Returns the log time at which a worker's lease on the entries in `run` expires if it is renewed now.
    fn renewed_lease_end_ms(&self, run: &UnackedRun) -> u64 {
        self.now + self.settings.ack_wait_ms.max(run.ack_wait_ms)
    }

    /// If the consumer's acknowledgement timeout was lowered, lets the jobs that workers already hold keep the longer
    /// timeout of the `earlier` settings. A worker learns the timeout when it fetches a job, and renews its lease at
    /// that pace until the job ends.
    pub(super) fn keep_ack_wait(&mut self, earlier: ConsumerSettings, group: &GroupRow) {
        if group.feature_level < KEPT_ACK_WAITS_LEVEL || earlier.ack_wait_ms <= self.settings.ack_wait_ms {
            return;
        }
        for run in self.unacked.take_if(0..u64::MAX, |run| !run.waits && !run.dead) {
            self.unacked.put(UnackedRun { ack_wait_ms: run.ack_wait_ms.max(earlier.ack_wait_ms), ..run });
        }
    }

    /// Drops the consumer's entries that the room has already deleted, and counts them as missed unless they had
    /// expired. Used only below feature level 13.
    pub(super) fn drop_below_floor(&mut self, room: &RoomRow) {
        let missed_below = room.floor.saturating_sub(room.expired);
        let lost: u64 = self.unacked.take(0, missed_below).iter().map(|run| u64::from(run.count)).sum();
        self.row.missed += lost + missed_below.saturating_sub(self.row.next_sequence);
        self.unacked.take(missed_below, room.floor);
        self.row.next_sequence = self.row.next_sequence.max(room.floor);
    }

    /// Answers the retry of a fetch: returns the entries that are still leased to its earlier attempt, and renews their
    /// leases.
    pub(super) fn repeat_fetch(&mut self) -> Vec<HandedOut> {
        let repeated = |run: &UnackedRun| HandedOut {
            first_sequence: run.first_sequence,
            count: run.count,
            deliveries: run.deliveries,
        };
        let runs: Vec<_> = self.runs_held_by_fetch().filter(|run| run.due_ms > self.now).map(repeated).collect();
        if !runs.is_empty() {
            self.renew_leases();
        }
        runs
    }

    /// Hands out at most `left` entries: new ones, and entries in the main row that are due for redelivery.
    pub(super) fn hand_out_new_and_due(&mut self, mut left: u64, room: &RoomRow, keys: &EntryKeys) -> Vec<HandedOut> {
        let mut runs = Vec::new();
        let new = self.new_entries(room);
        if self.serves_new_first() {
            left -= self.hand_out_new(left, room, keys, &mut runs);
        }
        left = self.redeliver_due(left, new, &mut runs);
        self.hand_out_new(left, room, keys, &mut runs);
        runs.sort_by_key(|run| run.first_sequence);
        runs
    }

    /// Builds the reply to a fetch. `runs` are the ranges of entries that the fetch delivers.
    pub(super) fn build_fetch_reply(&self, runs: Vec<HandedOut>) -> FetchReply {
        FetchReply {
            until_ms: self.lease_end_ms(),
            lease_id: runs.first().and_then(|run| self.unacked.find(run.first_sequence)).map_or(0, |run| run.lease_id),
            confirm: self.runs_held_by_fetch().any(|run| run.unconfirmed),
            ack_wait_ms: if self.fetch_id == 0 { 0 } else { self.settings.ack_wait_ms },
            runs,
            lost: Vec::new(),
        }
    }

    /// Returns the earliest log time at which a fetch can get an entry, given the room's current content. Returns
    /// `u64::MAX` if the consumer is paused, or has nothing to hand out until a new entry arrives.
    pub(super) fn ready_ms(&self, room: &RoomRow) -> u64 {
        if self.row.paused {
            return u64::MAX;
        }
        if self.runs_held_by_fetch().any(|run| run.due_ms > self.now) {
            return 0;
        }
        let due_ms = self.next_due_ms(self.row.next_sequence < self.comparable_end(room));
        due_ms.max(rate::next_delivery_ms(&self.row)).max(lease::share_free_ms(self))
    }

    /// Returns the earliest log time at which an entry is due, ignoring the consumer's pause and rate limit. `has_new`
    /// says whether the room has entries that were never delivered.
    pub(super) fn next_due_ms(&self, has_new: bool) -> u64 {
        let has_free_leases = self.free_lease_count() > 0;
        let has_new = has_new || !self.row.reopened.is_empty();
        if has_new && has_free_leases && self.may_deliver_new() {
            return 0;
        }
        let candidates = in_order::redelivery_candidates(self.unacked.runs()).into_iter();
        let in_row = candidates.filter(|run| has_free_leases || !run.waits).map(|run| run.due_ms);
        let in_overflow =
            self.row.overflow.map(|summary| summary.due_ms).filter(|due_ms| has_free_leases && *due_ms != 0);
        in_row.chain(in_overflow).min().unwrap_or(u64::MAX)
    }

    /// Moves the consumer to `next_sequence`, so that all entries from there on are delivered as new. Unacknowledged
    /// entries before that sequence stay pending, unless `clears` is set, which keeps only the dead letters among them.
    pub(super) fn move_to(&mut self, next_sequence: u64, clears: bool) {
        self.unacked.take(next_sequence, u64::MAX);
        if clears {
            self.unacked = Unacked::new(self.unacked.runs().iter().filter(|run| run.dead).copied().collect());
        }
        self.row.next_sequence = next_sequence;
    }

    /// Redelivers at most `left` entries whose retry is due. Entries that have reached the delivery limit become dead
    /// letters instead. Returns `left` minus the number of entries that were redelivered.
    fn redeliver_due(&mut self, mut left: u64, new: Range<u64>, out: &mut Vec<HandedOut>) -> u64 {
        let mut due = in_order::redelivery_candidates(self.unacked.runs());
        due.retain(|run| run.due_ms <= self.now);
        // An entry that this fetch has just queued behind one in the overflow looks like the first of its key.
        due.retain(|run| !new.contains(&run.first_sequence) || !self.keys_in_overflow.contains(&run.key));
        for run in due {
            let was_lost =
                (run.unconfirmed || self.is_held_by_fetch(&run)) && !mutants::is(mutants::LOST_DELIVERY_COUNTED);
            let deliveries = run.deliveries.saturating_sub((was_lost || run.prefetched).into());
            if mutants::is(mutants::REDELIVERY_DROPPED) {
                self.unacked.take(run.first_sequence, end_sequence(&run));
            } else if deliveries >= self.settings.deliveries_max {
                self.turn_into_dead_letters(run.first_sequence, end_sequence(&run), run.waits);
                if run.waits {
                    let reason = if self.has_lease_ids { NO_DELIVERY_LEFT_REASON } else { DEFAULT_REASON };
                    self.record_default_reason(run.first_sequence, end_sequence(&run), reason);
                } else {
                    // A late result of that lease must not look like a repeated one.
                    for run in self.unacked.take(run.first_sequence, end_sequence(&run)) {
                        self.unacked.put(UnackedRun { lease_id: 0, ..run });
                    }
                }
            } else {
                let room = if run.waits { self.free_lease_count() } else { u64::MAX };
                let count = left.min(run.count.into()).min(room);
                if count > 0 {
                    left -= count;
                    self.unacked.take(run.first_sequence, run.first_sequence + count);
                    self.hand_out(run.first_sequence, count, deliveries + 1, run.key, out);
                }
            }
        }
        left
    }

    /// Returns the entries that are next to be delivered as new. Reopened ones come before those at the position.
    fn new_entries(&self, room: &RoomRow) -> Range<u64> {
        match self.row.reopened.first() {
            Some(range) => range.start..range.end,
            None => self.row.next_sequence..self.comparable_end(room).min(self.new_entries_end),
        }
    }

    /// Returns the sequence up to which new entries may be delivered. Equal ordering keys have different hashes on the two
    /// sides of a change of the room's naming key, so later entries wait until the earlier ones are finished.
    fn comparable_end(&self, room: &RoomRow) -> u64 {
        let mut changes = room.naming_changes.iter().copied().filter(|_| !self.row.key_header.is_empty());
        let barrier = changes.find(|change| self.first_unacked_sequence().max(room.floor) < *change);
        // A gap may have moved the position past the change.
        barrier.map_or(room.next_sequence, |change| change.max(self.row.next_sequence))
    }

    /// Moves past the first `count` of the [new entries](Self::new_entries).
    fn pass_new_entries(&mut self, count: u64) {
        match self.row.reopened.first_mut() {
            Some(range) if range.start + count < range.end => range.start += count,
            Some(_) => _ = self.row.reopened.remove(0),
            None => self.row.next_sequence += count,
        }
    }

    /// Hands out at most `left` entries that were never delivered, and returns their number.
    fn hand_out_new(&mut self, left: u64, room: &RoomRow, keys: &EntryKeys, out: &mut Vec<HandedOut>) -> u64 {
        if !self.may_deliver_new() {
            return 0;
        }
        let Range { start: first, end } = self.new_entries(room);
        let there = end.saturating_sub(first);
        if !self.row.key_header.is_empty() {
            return self.hand_out_in_order(left.min(self.free_lease_count()), first..end, keys, out);
        }
        let count = left.min(self.free_lease_count()).min(there);
        if count > 0 {
            self.pass_new_entries(count);
            self.hand_out(first, count, 1, 0, out);
        }
        count
    }

    /// Delivers new entries for a consumer with an ordering key, and returns their number, which is at most `left`.
    /// `new` are the available entries. An entry is queued instead if an earlier entry with the same key is
    /// unfinished. Stops at the first entry whose key is not in `keys`.
    fn hand_out_in_order(&mut self, left: u64, new: Range<u64>, keys: &EntryKeys, out: &mut Vec<HandedOut>) -> u64 {
        if keys.header != self.row.key_header {
            return 0;
        }
        let mut taken = in_order::unfinished_ordering_keys(self.unacked.runs());
        taken.extend(&self.keys_in_overflow);
        let mut count = 0;
        let mut may_wait = if self.has_overflow { u32::MAX } else { self.waiting_max - self.unacked.waiting_slots() };
        let due_ms = if self.has_dead_letter_rows { KEY_WAIT_DUE_MS } else { self.now };
        let handed_out: u64 = out.iter().map(|run| u64::from(run.count)).sum();
        let idle_handlers = u64::from(self.free_handlers).saturating_sub(handed_out);
        let mut waiting = self.unacked.waiting_slots();
        for sequence in new {
            let Some(key) = in_order::ordering_key_of(keys, sequence).filter(|_| count < left && may_wait > 0) else {
                break;
            };
            // A worker that asks for more jobs than there are keys would otherwise move the backlog into the overflow.
            let is_prefetch = self.has_fetch_ahead && count >= idle_handlers;
            if is_prefetch && waiting >= PREFETCH_WAITING_MAX && key != 0 && taken.contains(&key) {
                break;
            }
            self.pass_new_entries(1);
            if key == 0 || taken.insert(key) || mutants::is(mutants::KEY_IGNORED) {
                self.hand_out(sequence, 1, 1, key, out);
                count += 1;
            } else {
                let run = UnackedRun { first_sequence: sequence, count: 1, due_ms, key, ..Default::default() };
                let runs_before = self.unacked.runs().len();
                self.unacked.put(UnackedRun { waits: true, ..run });
                let has_joined = self.has_dead_letter_rows && self.unacked.runs().len() == runs_before;
                may_wait -= u32::from(!has_joined);
                waiting += u32::from(!has_joined);
            }
        }
        count
    }

    /// Leases `count` consecutive entries to the current fetch, and appends them to `out`. The entries must not be in
    /// `unacked` yet.
    fn hand_out(&mut self, first_sequence: u64, count: u64, deliveries: u32, key: u64, out: &mut Vec<HandedOut>) {
        let count = count as u32;
        let due_ms = self.lease_end_ms();
        let fetch_id = self.fetch_id;
        let unconfirmed =
            fetch_id != 0 && !self.is_confirmed && (deliveries > 1 || deliveries >= self.settings.deliveries_max);
        let run = UnackedRun {
            first_sequence,
            count,
            deliveries,
            due_ms,
            key,
            fetch_id,
            unconfirmed,
            lease_id: self.lease_id,
            worker_id: self.worker_id.unwrap_or(0),
            ..UnackedRun::default()
        };
        self.unacked.put(run);
        match out.last_mut() {
            Some(last)
                if last.deliveries == deliveries && last.first_sequence + u64::from(last.count) == first_sequence =>
            {
                last.count += count;
            }
            _ => out.push(HandedOut { first_sequence, count, deliveries }),
        }
    }

    pub(super) fn settle(&mut self, settlement: &Settlement) -> Result<(), Reject> {
        let Settlement { first_sequence: first, count, delay_ms, waits, .. } = *settlement;
        let end = first.saturating_add(count.max(1).into());
        match settlement.outcome() {
            Outcome::Ack if mutants::is(mutants::ACK_FORGOTTEN) => {}
            Outcome::Ack => self.unacked.acknowledge(first, end),
            Outcome::Nak => self.change_runs(first, end, |cursor, run| cursor.schedule_retry(run, delay_ms, waits)),
            Outcome::Term => {
                self.turn_into_dead_letters(first, end, waits);
                self.record_default_reason(first, end, DEFAULT_REASON);
            }
            Outcome::Due if self.has_dead_letter_rows => self.make_due(first, end),
            Outcome::InProgress => self.change_runs(first, end, Self::renew),
            Outcome::Begun if self.has_fetch_ahead => {
                self.change_runs(first, end, |cursor, run| UnackedRun { prefetched: false, ..cursor.renew(run) })
            }
            Outcome::Release => {
                self.change_runs(first, end, |cursor, run| cursor.schedule_release(run, delay_ms, waits))
            }
            Outcome::Unspecified | Outcome::Due | Outcome::Begun => {
                return Err(invalid("settlement: its outcome is not set"));
            }
        }
        Ok(())
    }

    /// Returns the entries of `run` with a renewed lease, unless they are dead letters.
    fn renew(&self, run: UnackedRun) -> UnackedRun {
        if run.dead { run } else { UnackedRun { due_ms: self.renewed_lease_end_ms(&run), waits: false, ..run } }
    }

    /// Ends the retry delay of the waiting entries in `from..to`, so that they are due now.
    pub(super) fn make_due(&mut self, from: u64, to: u64) {
        for run in self.unacked.take(from, to) {
            self.unacked.put(if run.waits { UnackedRun { due_ms: run.due_ms.min(self.now), ..run } } else { run });
        }
    }

    /// Applies `change` to the unacknowledged entries in `from..to`, and detaches them from the fetch that delivered
    /// them. Skips entries that wait only for their ordering key.
    fn change_runs(&mut self, from: u64, to: u64, change: impl Fn(&Self, UnackedRun) -> UnackedRun) {
        for run in self.unacked.take_if(from..to, |run| !waits_for_ordering_key(run)) {
            let run = change(self, UnackedRun { fetch_id: 0, unconfirmed: false, ..run });
            self.unacked.put(UnackedRun { prefetched: run.prefetched && !run.waits && !run.dead, ..run });
        }
    }

    /// Returns the entries of `run`, scheduled for a retry after `delay_ms`, or with exponential backoff if `delay_ms`
    /// is 0. A dead letter is due at once, and its delivery count is reset.
    fn schedule_retry(&self, run: UnackedRun, delay_ms: u64, waits: bool) -> UnackedRun {
        let deliveries = if run.dead { 0 } else { run.deliveries };
        let doubled = self.settings.retry_ms.saturating_mul(1 << deliveries.saturating_sub(1).min(32));
        let pause = match delay_ms {
            _ if run.dead => 0,
            0 => doubled.min(RETRY_MS_MAX),
            delay => delay.min(self.delay_ms_max),
        };
        UnackedRun { deliveries, due_ms: self.now + pause, dead: false, waits, ..run }
    }

    /// Schedules entries that a worker has released for another delivery, and returns their new state. The released
    /// delivery does not count towards the delivery limit.
    fn schedule_release(&self, run: UnackedRun, delay_ms: u64, waits: bool) -> UnackedRun {
        if run.dead || !waits {
            let deliveries = run.deliveries.saturating_sub(u32::from(!run.dead));
            return UnackedRun { deliveries, due_ms: self.now.min(run.due_ms), ..run };
        }
        let due_ms = self.now + delay_ms.min(RETRY_MS_MAX);
        if run.waits {
            // Nobody holds it, so there is no delivery to take back.
            return UnackedRun { due_ms: due_ms.min(run.due_ms), ..run };
        }
        UnackedRun { deliveries: run.deliveries.saturating_sub(1), due_ms, waits, ..run }
    }

    /// Turns waiting entries into dead letters if they have used up their deliveries and have a failure reason. Call it
    /// before entries move to the overflow, because only the main row keeps reasons.
    pub(super) fn give_up_exhausted(&mut self) {
        for sequence in self.row.failures.iter().map(|failure| failure.sequence).collect::<Vec<_>>() {
            if self.is_given_up(sequence) && self.unacked.find(sequence).is_some_and(|run| run.waits) {
                self.turn_into_dead_letters(sequence, sequence + 1, true);
            }
        }
    }

    /// Turns the entries in `from..to` into dead letters. If the consumer has reached its limit of dead letters, the
    /// entries are retried after the longest delay instead, so none is dropped.
    fn turn_into_dead_letters(&mut self, from: u64, to: u64, waits: bool) {
        let space =
            if self.has_dead_letter_rows { DEAD_LETTERS_MAX - dead::shelf_row_count(self.row.dead) } else { DEAD_MAX };
        self.change_runs(from, to, |cursor, run| {
            let dead = run.dead || cursor.unacked.count(true) + run.count <= space;
            let due_ms = if dead { 0 } else { cursor.now + RETRY_MS_MAX };
            UnackedRun { dead, due_ms, waits: !dead && (waits || run.waits), ..run }
        });
    }
}
