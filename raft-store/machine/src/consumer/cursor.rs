//! The deliveries of one consumer: which entries it hands out next, and what a settlement does to them.

use std::collections::BTreeSet;

use unibus_proto::feature::{JOBS_LEVEL, KEPT_ACK_WAITS_LEVEL, WORK_QUEUES_LEVEL};
use unibus_proto::limits::{DEAD_LETTERS_MAX, DEAD_MAX, QUEUED_MAX, RETRY_MS_MAX};
use unibus_proto::log::{EntryKeys, FetchReply, HandedOut};
use unibus_proto::row::{ConsumerRow, FailureRow, GroupRow, RoomRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, FailureReason, Reject, Settlement};

use super::unacked::{QUEUED_DUE_MS, Unacked, end, is_queued};
use super::{dead, in_order, rate};
use crate::fields::invalid;
use crate::limits::Limits;
use crate::mutants;
use crate::rows::Rows;
use crate::step::Step;

/// Reasons that the consumer's row holds below feature level 9: it is rewritten with each fetch.
pub(super) const FAILURES_MAX: usize = 128;
/// Characters of a reason that are kept.
pub(super) const REASON_CHARS_MAX: usize = 200;
const UNEXPLAINED: &str = "failed, and its worker gave no reason";

/// A consumer's row while a command changes it.
#[derive(Clone, PartialEq)]
pub(super) struct Cursor {
    pub(super) row: ConsumerRow,
    pub(super) settings: ConsumerSettings,
    pub(super) unacked: Unacked,
    pub(super) now: u64,
    /// The fetch that the command belongs to; 0 = none.
    pub(super) fetch_id: u64,
    /// True if the shard keeps dead letters in rows of their own.
    pub(super) has_shelves: bool,
    /// The first entry that may not be handed out as a new one, although the room has it.
    pub(super) new_end: u64,
    /// Places in the row for entries that wait for another delivery.
    pub(super) waiting_max: u32,
    /// True if further waiting entries go to rows of their own.
    pub(super) has_overflow: bool,
    /// True if the deliveries of the fetch count without a confirmation.
    pub(super) is_confirmed: bool,
    /// Longest delay that a settlement may ask for.
    pub(super) delay_ms_max: u64,
    /// The keys of the next entries that earlier ones in the overflow have too.
    pub(super) keys_elsewhere: BTreeSet<u64>,
    /// The runs when the rules of `waiting.rs` last held, and the keys that have changed in the overflow since.
    pub(super) checked: Unacked,
    pub(super) touched_keys: BTreeSet<u64>,
}

impl Cursor {
    /// The cursor at a shard's log time, under the rules of its feature level.
    pub(super) fn new(mut row: ConsumerRow, group: &GroupRow, limits: Limits) -> Self {
        let unacked = Unacked::new(std::mem::take(&mut row.unacked));
        Self {
            settings: row.settings.unwrap_or_default(),
            row,
            checked: unacked.clone(),
            unacked,
            now: group.at_ms,
            fetch_id: 0,
            has_shelves: group.feature_level >= WORK_QUEUES_LEVEL,
            new_end: u64::MAX,
            waiting_max: limits.waiting,
            has_overflow: group.feature_level >= JOBS_LEVEL,
            is_confirmed: false,
            delay_ms_max: RETRY_MS_MAX,
            keys_elsewhere: BTreeSet::new(),
            touched_keys: BTreeSet::new(),
        }
    }

    /// The cursor for a command.
    pub(super) fn in_shard<R: Rows>(row: ConsumerRow, step: &Step<'_, R>) -> Self {
        Self::new(row, &step.group, step.limits)
    }

    /// The keys whose entries have changed since `checked`.
    pub(super) fn take_touched_keys(&mut self) -> BTreeSet<u64> {
        let mut keys = std::mem::take(&mut self.touched_keys);
        keys.extend(self.unacked.not_in(&self.checked).chain(self.checked.not_in(&self.unacked)).map(|run| run.key));
        keys
    }

    /// The first entry that is neither acknowledged nor dead.
    pub(super) fn acked_to(&self) -> u64 {
        let in_row = self.unacked.runs().iter().find(|run| !run.dead).map(|run| run.first_sequence);
        let revived = self.row.revived.map(|shelf| shelf.first_sequence);
        let in_overflow = self.row.overflow.map(|summary| summary.first_sequence);
        [in_row, revived, in_overflow].into_iter().flatten().fold(self.row.next_sequence, u64::min)
    }

    /// The number of entries that wait for another delivery, without dead letters that are still on their shelf.
    pub(super) fn waiting(&self) -> u32 {
        self.unacked.waiting() + self.row.overflow.map_or(0, |summary| summary.count)
    }

    pub(super) fn into_row(mut self) -> ConsumerRow {
        let mut failures = std::mem::take(&mut self.row.failures);
        failures.retain(|failure| self.is_given_up(failure.sequence));
        ConsumerRow { unacked: self.unacked.into_runs(), failures, ..self.row }
    }

    fn holds(&self, run: &UnackedRun) -> bool {
        self.fetch_id != 0 && run.fetch_id == self.fetch_id
    }

    /// The entries that the fetch was handed, and that were neither settled nor handed to another since.
    fn held(&self) -> impl Iterator<Item = &UnackedRun> {
        self.unacked.runs().iter().filter(|run| self.holds(run))
    }

    /// Restarts the time of the entries that the fetch holds.
    pub(super) fn renew(&mut self) {
        for held in self.held().copied().collect::<Vec<_>>() {
            self.unacked.take(held.first_sequence, end(&held));
            self.unacked.put(UnackedRun { due_ms: self.renewed_until_ms(&held), ..held });
        }
    }

    /// True if an entry is dead, or will be instead of its next delivery.
    pub(super) fn is_given_up(&self, sequence: u64) -> bool {
        let run = self.unacked.find(sequence);
        run.is_some_and(|run| run.dead || run.deliveries >= self.settings.deliveries_max)
    }

    /// Keeps the reason for which an entry failed, if it is given up.
    pub(super) fn note(&mut self, FailureReason { sequence, reason }: &FailureReason) {
        if reason.is_empty() || !self.is_given_up(*sequence) {
            return;
        }
        let failures = &mut self.row.failures;
        failures.retain(|failure| failure.sequence != *sequence);
        let excess = if self.has_shelves { 0 } else { (failures.len() + 1).saturating_sub(FAILURES_MAX) };
        failures.drain(..excess);
        let reason = reason.chars().take(REASON_CHARS_MAX).collect();
        failures.push(FailureRow { sequence: *sequence, reason, at_ms: self.now });
    }

    /// Notes that a worker has given up entries, where it says no more: without a reason, their time has run out.
    fn note_unexplained(&mut self, from: u64, to: u64) {
        let runs = self.unacked.runs().iter().filter(|run| self.has_shelves && run.dead);
        let dead: Vec<u64> = runs.flat_map(|run| run.first_sequence.max(from)..end(run).min(to)).collect();
        for sequence in dead {
            if self.row.failures.iter().all(|failure| failure.sequence != sequence) {
                self.note(&FailureReason { sequence, reason: UNEXPLAINED.into() });
            }
        }
    }

    /// The number of further entries that may be handed out before some are acknowledged.
    pub(super) fn free_hands(&self) -> u64 {
        self.settings.unacked_max.saturating_sub(self.unacked.in_hand()).into()
    }

    /// True if few enough entries wait for another delivery.
    fn takes_new(&self) -> bool {
        (self.has_overflow || self.unacked.waiting_places() < self.waiting_max) && self.waiting() < QUEUED_MAX
    }

    /// True if this fetch hands out new entries first. If entries that fail again and again always went
    /// first, slow workers would never get others, so about every other fetch begins with new ones; log time
    /// decides, which is the same on every replica. Entries that were given back untried keep their place
    /// before new ones.
    fn turn_is_new(&self) -> bool {
        let is_due = |run: &UnackedRun| run.waits && run.due_ms <= self.now;
        let mut due = in_order::candidates(self.unacked.runs()).into_iter().filter(is_due).peekable();
        self.now % 2 == 1 && due.peek().is_some() && due.all(|run| run.deliveries > 0)
    }

    /// Log time until which an entry that is handed out now belongs to the worker that gets it.
    pub(super) fn until_ms(&self) -> u64 {
        self.now + self.settings.ack_wait_ms
    }

    /// Log time until which a run that is renewed now belongs to its worker.
    fn renewed_until_ms(&self, run: &UnackedRun) -> u64 {
        self.now + self.settings.ack_wait_ms.max(run.ack_wait_ms)
    }

    /// Lets the entries that workers hold keep the ack wait of the `earlier` settings, if the present one is shorter.
    /// A worker learns the ack wait from its fetch, and renews at that pace until the job ends.
    pub(super) fn keep_ack_wait(&mut self, earlier: ConsumerSettings, group: &GroupRow) {
        if group.feature_level < KEPT_ACK_WAITS_LEVEL || earlier.ack_wait_ms <= self.settings.ack_wait_ms {
            return;
        }
        for run in self.unacked.take_if(0..u64::MAX, |run| !run.waits && !run.dead) {
            self.unacked.put(UnackedRun { ack_wait_ms: run.ack_wait_ms.max(earlier.ack_wait_ms), ..run });
        }
    }

    /// Below feature level 13: skips entries that retention has deleted, and counts them as missed, unless their time to
    /// live was over.
    pub(super) fn forget_below(&mut self, room: &RoomRow) {
        let missed_below = room.floor.saturating_sub(room.expired);
        let lost: u64 = self.unacked.take(0, missed_below).iter().map(|run| u64::from(run.count)).sum();
        self.row.missed += lost + missed_below.saturating_sub(self.row.next_sequence);
        self.unacked.take(missed_below, room.floor);
        self.row.next_sequence = self.row.next_sequence.max(room.floor);
    }

    /// Hands out the entries again that an earlier attempt of the fetch holds.
    pub(super) fn repeat(&mut self) -> Vec<HandedOut> {
        let repeated = |run: &UnackedRun| HandedOut {
            first_sequence: run.first_sequence,
            count: run.count,
            deliveries: run.deliveries,
        };
        let runs: Vec<_> = self.held().filter(|run| run.due_ms > self.now).map(repeated).collect();
        if !runs.is_empty() {
            self.renew();
        }
        runs
    }

    /// Hands out at most `left` entries: new ones, and those of the row that are due again.
    pub(super) fn hand_out_any(&mut self, mut left: u64, room: &RoomRow, keys: &EntryKeys) -> Vec<HandedOut> {
        let mut runs = Vec::new();
        let first_new = self.row.next_sequence;
        if self.turn_is_new() {
            left -= self.hand_out_new(left, room, keys, &mut runs);
        }
        left = self.hand_out_again(left, first_new, &mut runs);
        self.hand_out_new(left, room, keys, &mut runs);
        runs.sort_by_key(|run| run.first_sequence);
        runs
    }

    /// The answer of a fetch that has handed out these entries.
    pub(super) fn reply(&self, runs: Vec<HandedOut>) -> FetchReply {
        FetchReply {
            runs,
            until_ms: self.until_ms(),
            confirm: self.held().any(|run| run.unconfirmed),
            ack_wait_ms: if self.fetch_id == 0 { 0 } else { self.settings.ack_wait_ms },
        }
    }

    /// The log time from which on a fetch finds something, as the room is now; `u64::MAX` if only a new entry can change
    /// that, or an end of the pause.
    pub(super) fn ready_ms(&self, room: &RoomRow) -> u64 {
        if self.row.paused {
            return u64::MAX;
        }
        if self.held().any(|run| run.due_ms > self.now) {
            return 0;
        }
        self.work_ms(self.row.next_sequence < room.next_sequence).max(rate::ready_ms(&self.row))
    }

    /// The log time from which on there is an entry to hand out, whatever the pause and the rate allow.
    pub(super) fn work_ms(&self, has_new: bool) -> u64 {
        let has_free_hands = self.free_hands() > 0;
        if has_new && has_free_hands && self.takes_new() {
            return 0;
        }
        let candidates = in_order::candidates(self.unacked.runs()).into_iter();
        let in_row = candidates.filter(|run| has_free_hands || !run.waits).map(|run| run.due_ms);
        let in_overflow =
            self.row.overflow.map(|summary| summary.due_ms).filter(|due_ms| has_free_hands && *due_ms != 0);
        in_row.chain(in_overflow).min().unwrap_or(u64::MAX)
    }

    /// Moves the consumer to another place. Entries from there on are handed out anew; earlier ones that are not
    /// acknowledged still have to be, unless `clears` is set and they are not dead.
    pub(super) fn move_to(&mut self, next_sequence: u64, clears: bool) {
        self.unacked.take(next_sequence, u64::MAX);
        if clears {
            self.unacked = Unacked::new(self.unacked.runs().iter().filter(|run| run.dead).copied().collect());
        }
        self.row.next_sequence = next_sequence;
    }

    /// Hands out entries that are due again, at most `left`. Returns how many more may be handed out.
    fn hand_out_again(&mut self, mut left: u64, first_new: u64, out: &mut Vec<HandedOut>) -> u64 {
        let mut due = in_order::candidates(self.unacked.runs());
        due.retain(|run| run.due_ms <= self.now);
        // An entry that this fetch has just queued behind one in the overflow looks like the first of its key.
        due.retain(|run| run.first_sequence < first_new || !self.keys_elsewhere.contains(&run.key));
        for run in due {
            let was_lost = (run.unconfirmed || self.holds(&run)) && !mutants::is(mutants::LOST_DELIVERY_COUNTED);
            let deliveries = run.deliveries.saturating_sub(was_lost.into());
            if mutants::is(mutants::REDELIVERY_DROPPED) {
                self.unacked.take(run.first_sequence, end(&run));
            } else if deliveries >= self.settings.deliveries_max {
                self.give_up(run.first_sequence, end(&run), run.waits);
                if run.waits {
                    self.note_unexplained(run.first_sequence, end(&run));
                }
            } else {
                let room = if run.waits { self.free_hands() } else { u64::MAX };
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

    /// Hands out entries for the first time, at most `left`. Returns their number.
    fn hand_out_new(&mut self, left: u64, room: &RoomRow, keys: &EntryKeys, out: &mut Vec<HandedOut>) -> u64 {
        if !self.takes_new() {
            return 0;
        }
        let first = self.row.next_sequence;
        let there = room.next_sequence.min(self.new_end).saturating_sub(first);
        if !self.row.key_header.is_empty() {
            return self.hand_out_in_order(left.min(self.free_hands()), there, keys, out);
        }
        let count = left.min(self.free_hands()).min(there);
        if count > 0 {
            self.row.next_sequence += count;
            self.hand_out(first, count, 1, 0, out);
        }
        count
    }

    /// Hands out at most `left` of the next `there` entries, and lets those wait whose key is taken. Ends at the first
    /// one whose key is not known.
    fn hand_out_in_order(&mut self, left: u64, there: u64, keys: &EntryKeys, out: &mut Vec<HandedOut>) -> u64 {
        if keys.header != self.row.key_header {
            return 0;
        }
        let mut taken = in_order::unfinished(self.unacked.runs());
        taken.extend(&self.keys_elsewhere);
        let mut count = 0;
        let mut may_wait = if self.has_overflow { u32::MAX } else { self.waiting_max - self.unacked.waiting_places() };
        let due_ms = if self.has_shelves { QUEUED_DUE_MS } else { self.now };
        for sequence in (self.row.next_sequence..).take(there as usize) {
            let Some(key) = in_order::key_of(keys, sequence).filter(|_| count < left && may_wait > 0) else { break };
            self.row.next_sequence += 1;
            if key == 0 || taken.insert(key) || mutants::is(mutants::KEY_IGNORED) {
                self.hand_out(sequence, 1, 1, key, out);
                count += 1;
            } else {
                let run = UnackedRun { first_sequence: sequence, count: 1, due_ms, key, ..Default::default() };
                let runs_before = self.unacked.runs().len();
                self.unacked.put(UnackedRun { waits: true, ..run });
                let has_joined = self.has_shelves && self.unacked.runs().len() == runs_before;
                may_wait -= u32::from(!has_joined);
            }
        }
        count
    }

    /// Hands out entries that are in no run.
    fn hand_out(&mut self, first_sequence: u64, count: u64, deliveries: u32, key: u64, out: &mut Vec<HandedOut>) {
        let count = count as u32;
        let due_ms = self.until_ms();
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
            Outcome::Nak => self.change(first, end, |cursor, run| cursor.again(run, delay_ms, waits)),
            Outcome::Term => {
                self.give_up(first, end, waits);
                self.note_unexplained(first, end);
            }
            Outcome::Due if self.has_shelves => self.hasten(first, end),
            Outcome::InProgress => self.change(first, end, |cursor, run| match run.dead {
                true => run,
                false => UnackedRun { due_ms: cursor.renewed_until_ms(&run), waits: false, ..run },
            }),
            Outcome::Release => self.change(first, end, |cursor, run| cursor.released(run, delay_ms, waits)),
            Outcome::Unspecified | Outcome::Due => return Err(invalid("settlement: its outcome is not set")),
        }
        Ok(())
    }

    /// Ends the pause of the entries that wait for another delivery.
    pub(super) fn hasten(&mut self, from: u64, to: u64) {
        for run in self.unacked.take(from, to) {
            self.unacked.put(if run.waits { UnackedRun { due_ms: run.due_ms.min(self.now), ..run } } else { run });
        }
    }

    /// Changes entries, which then belong to no fetch any more.
    fn change(&mut self, from: u64, to: u64, change: impl Fn(&Self, UnackedRun) -> UnackedRun) {
        for run in self.unacked.take_if(from..to, |run| !is_queued(run)) {
            let run = change(self, UnackedRun { fetch_id: 0, unconfirmed: false, ..run });
            self.unacked.put(run);
        }
    }

    /// Schedules another delivery after a pause that doubles each time. A dead entry starts over at once.
    fn again(&self, run: UnackedRun, delay_ms: u64, waits: bool) -> UnackedRun {
        let deliveries = if run.dead { 0 } else { run.deliveries };
        let doubled = self.settings.retry_ms.saturating_mul(1 << deliveries.saturating_sub(1).min(32));
        let pause = match delay_ms {
            _ if run.dead => 0,
            0 => doubled.min(RETRY_MS_MAX),
            delay => delay.min(self.delay_ms_max),
        };
        UnackedRun { deliveries, due_ms: self.now + pause, dead: false, waits, ..run }
    }

    /// Schedules another delivery as if this one had not happened.
    fn released(&self, run: UnackedRun, delay_ms: u64, waits: bool) -> UnackedRun {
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

    /// Gives up the waiting entries that have had their last delivery and have a reason, which only the row keeps.
    pub(super) fn give_up_doomed(&mut self) {
        for sequence in self.row.failures.iter().map(|failure| failure.sequence).collect::<Vec<_>>() {
            if self.is_given_up(sequence) && self.unacked.find(sequence).is_some_and(|run| run.waits) {
                self.give_up(sequence, sequence + 1, true);
            }
        }
    }

    /// Marks entries as dead, so that they are not handed out any more. Beyond the limit they are tried
    /// again later: nothing is dropped.
    fn give_up(&mut self, from: u64, to: u64, waits: bool) {
        let space = if self.has_shelves { DEAD_LETTERS_MAX - dead::count(self.row.dead) } else { DEAD_MAX };
        self.change(from, to, |cursor, run| {
            let dead = run.dead || cursor.unacked.count(true) + run.count <= space;
            let due_ms = if dead { 0 } else { cursor.now + RETRY_MS_MAX };
            UnackedRun { dead, due_ms, waits: !dead && (waits || run.waits), ..run }
        });
    }
}
