//! The read position in each room, and the check of new entries against it. Does no I/O.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use unibus_proto::delivery::{count_of, cut_chunk, entry_at, sequence_of, time_ms_of};
use unibus_proto::id::RoomId;
use unibus_proto::position::{Sequence, is_same_history};
use unibus_proto::request::Selector;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{self, CaughtUp, DeliveryBatch, Restore, RoomPosition, SubscribeRequest};
use unibus_trust::mutants;

use super::Start;
use super::entry::{EntryRun, malformed_error};
use super::seen::RecentMessages;
use crate::message::received::Item;
use crate::{Error, ErrorCode, Position};

/// Received items that were not taken yet, in order.
pub(super) type ItemQueue = VecDeque<QueuedItem>;

/// An element of a subscription's queue of received items.
pub(super) enum QueuedItem {
    /// One or more consecutive entries of a room.
    Run(EntryRun),
    /// The marker that all stored messages have been delivered, and live ones follow.
    CaughtUp,
    /// The error that reports that a restore or a rollback has lost entries that were received earlier.
    Cut(Error),
}

/// Tracks a subscription's read position in each room, and checks new entries against it.
pub(super) struct PositionTracker {
    start: Start,
    next: BTreeMap<RoomId, u64>,
    /// The time of the entry before each room's next sequence, by which a node notices a rollback of all disks. 0 means
    /// that the time is unknown.
    last_time_ms: BTreeMap<RoomId, u64>,
    /// When and how the subscription began, by which each node starts a room that has no position at the same entry.
    origin: Option<v1::SubscriptionOrigin>,
    /// The rooms whose position is only tentative, because they have delivered nothing yet, or nothing since the user has
    /// lost them. Their next batch may begin later, for example because retention has deleted the position.
    rooms_with_tentative_start: BTreeSet<RoomId>,
    /// Identifies the last restore of the cluster before the positions were read. It is 0 if there was none, and `None`
    /// until a node has responded. The dated history of a saved position stays here until a node has named the plain
    /// one.
    pub history: Option<u64>,
    /// The lowest sequence that the subscription has read, keyed by room and by the number that identifies a restore of
    /// the cluster. It is kept because a later restore may lose everything that was stored since that restore.
    restored_from: BTreeMap<(RoomId, u64), u64>,
    /// The subjects of the rooms that delivered something.
    subjects: BTreeMap<RoomId, Arc<str>>,
    caught_up: bool,
    /// The publisher of the last message that was taken.
    user: Arc<str>,
    pub seen: RecentMessages,
    pub selector: Option<Selector>,
}

impl PositionTracker {
    pub fn new(start: Start, resume: &BTreeMap<RoomId, Sequence>) -> Self {
        let next = resume.iter().map(|(&room, sequence)| (room, sequence.0)).collect();
        Self {
            start,
            next,
            last_time_ms: BTreeMap::new(),
            origin: None,
            rooms_with_tentative_start: BTreeSet::new(),
            history: None,
            restored_from: BTreeMap::new(),
            subjects: BTreeMap::new(),
            caught_up: false,
            user: Arc::default(),
            seen: RecentMessages::default(),
            selector: None,
        }
    }

    /// Continues a room just after the entry at `position`. The first node to respond reports whether that entry is
    /// lost.
    pub fn continue_after(&mut self, position: Position, subject: &str) {
        let Position { room_id: room, history, sequence } = position;
        self.next.insert(room, sequence.0.saturating_add(1));
        self.last_time_ms.insert(room, position.time_ms().unwrap_or(0));
        self.subjects.insert(room, subject.into());
        self.history = Some(history);
        // A position does not say where its reader began.
        self.note_read(room, 1);
    }

    fn note_read(&mut self, room: RoomId, sequence: u64) {
        if let Some(history) = self.history.filter(|history| *history != 0) {
            let lowest = self.restored_from.entry((room, history)).or_insert(sequence);
            *lowest = sequence.min(*lowest);
        }
    }

    /// Makes a room start at `sequence`, or at its earliest entry if retention deletes that sequence first.
    pub fn start_tentatively(&mut self, room: RoomId, sequence: Sequence) {
        self.next.insert(room, sequence.0);
        if !mutants::is("last-ignores-retention") {
            self.rooms_with_tentative_start.insert(room);
        }
    }

    pub fn has_tentative_starts(&self) -> bool {
        !self.rooms_with_tentative_start.is_empty()
    }

    /// Makes a room start at its earliest remaining entry if its start was tentative and lies below `floor`, the oldest
    /// sequence that retention keeps. The new start stays valid however fast retention deletes. Returns whether the
    /// start has changed.
    pub fn drop_start_below(&mut self, room: RoomId, floor: u64) -> bool {
        let is_dropped =
            self.next.get(&room).is_some_and(|&next| next < floor) && self.rooms_with_tentative_start.remove(&room);
        if is_dropped {
            self.next.remove(&room);
            self.start = Start::Earliest;
        }
        is_dropped
    }

    /// Returns whether the subscription starts after the newest entry of every room, and knows no position yet.
    pub fn starts_at_latest(&self) -> bool {
        self.start == Start::Latest && self.next.is_empty()
    }

    /// Builds the request that continues the subscription at the current positions.
    pub fn request(&self, filter: &SubjectFilter, until_end: bool) -> SubscribeRequest {
        let resume = self.next.iter();
        let position = |(room, &next_sequence): (&RoomId, &u64)| RoomPosition {
            room_id: room.to_bytes(),
            next_sequence,
            time_ms: self.last_time_ms.get(room).copied().unwrap_or(0),
        };
        SubscribeRequest {
            filter: filter.as_str().into(),
            // This is for a node that ignores the origin: a room without a position may have been created meanwhile.
            start: Some(if self.caught_up { Start::Earliest } else { self.start }.wire()),
            resume: resume.map(position).collect(),
            until_end,
            heartbeat_ms: 0,
            history: self.history,
            entries_max: 0,
            selector: self.selector.map(Selector::to_wire),
            restored_from: self
                .restored_from
                .iter()
                .map(|(&(room, history), &sequence)| v1::Position { room_id: room.to_bytes(), history, sequence })
                .collect(),
            accepts_interruptions: !until_end,
            origin: self.origin.clone(),
            interrupted_room_ids: self.rooms_with_tentative_start.iter().map(|room| room.to_bytes()).collect(),
            is_move: false,
            takes_runs: true,
        }
    }

    /// Keeps what another node needs in order to continue the subscription.
    pub fn accept_opening(&mut self, opening: v1::Opening) -> Result<(), Error> {
        self.origin = opening.origin;
        self.accept_positions(opening.positions)
    }

    /// Records that the next batch of each of these rooms may begin after its position.
    pub fn accept_interruptions(&mut self, room_ids: &[Bytes]) -> Result<(), Error> {
        for id in room_ids {
            let room = RoomId::from_bytes(id).map_err(malformed_error)?;
            if self.next.contains_key(&room) {
                self.rooms_with_tentative_start.insert(room);
            }
        }
        Ok(())
    }

    /// Records that a node has responded. A node reports a restore before anything else, so if none was reported, the
    /// cluster counts as never restored.
    pub fn note_response(&mut self) {
        self.history.get_or_insert(0);
    }

    /// Moves each room's position back to the first sequence that a restore or a rollback has lost, and queues an error
    /// for each such room. Returns whether the subscription had begun reading before that event.
    pub fn accept_restore(&mut self, restore: Restore, queue: &mut ItemQueue) -> Result<bool, Error> {
        // A rollback keeps the history, so only its cuts show it.
        let is_unchanged = |known| is_same_history(known, restore.history) && restore.cuts.is_empty();
        if self.history.replace(restore.history).is_none_or(is_unchanged) {
            return Ok(false);
        }
        for RoomPosition { room_id, next_sequence: cut, .. } in restore.cuts {
            let room = RoomId::from_bytes(&room_id).map_err(malformed_error)?;
            let Some(next) = self.next.get_mut(&room).filter(|next| cut < **next) else { continue };
            let last = std::mem::replace(next, cut) - 1;
            self.last_time_ms.remove(&room);
            let name = self.subjects.get(&room).map_or_else(|| room.to_string(), ToString::to_string);
            let message = format!(
                "room {name}: the cluster was restored, and has lost the entries from sequence {cut} on, of which this \
                 subscription had reached {last}; new entries get those sequences again, so read on from sequence {cut}"
            );
            queue.push_back(QueuedItem::Cut(Error::of_cut(&name, cut, message)));
        }
        for room_id in restore.missing_room_ids {
            let room = RoomId::from_bytes(&room_id).map_err(malformed_error)?;
            self.restored_from.retain(|(of, _), _| *of != room);
            self.rooms_with_tentative_start.remove(&room);
            self.last_time_ms.remove(&room);
            let Some((_, subject)) = self.next.remove(&room).zip(self.subjects.get(&room)) else { continue };
            let message = format!(
                "room {subject}: the cluster was restored, and no longer has this room, or you may no longer read it; a \
                 room that appears under this subject is read from its beginning"
            );
            queue.push_back(QueuedItem::Cut(Error::of_cut(subject, 0, message)));
        }
        Ok(true)
    }

    /// Checks that the filter selects the subject of a batch's room, and that this subject has not changed. Otherwise a
    /// node could pass off entries of another room.
    pub fn check_room(&mut self, filter: &SubjectFilter, batch: &DeliveryBatch) -> Result<(), Error> {
        let room = RoomId::from_bytes(&batch.room_id).map_err(malformed_error)?;
        let is_right = match self.subjects.get(&room) {
            Some(known) => *known == batch.subject,
            None => batch.subject.parse().is_ok_and(|subject| filter.matches(&subject)),
        };
        if !is_right {
            let message = format!(
                "room {room}: the node delivered messages under the subject {:?}, which does not match the \
                 subscription's filter {filter} or differs from the subject that it reported for this room before; \
                 use another node",
                batch.subject
            );
            return Err(Error::new(ErrorCode::Corrupt, message));
        }
        self.subjects.entry(room).or_insert_with(|| batch.subject.clone());
        Ok(())
    }

    /// Queues the entries of a batch. Entries that were read before are dropped, and a gap is an error, unless the
    /// room's position is tentative.
    pub fn accept(&mut self, batch: DeliveryBatch, queue: &mut ItemQueue) -> Result<(), Error> {
        let room = RoomId::from_bytes(&batch.room_id).map_err(malformed_error)?;
        let subject = batch.subject.clone();
        let chunks = batch.into_chunks();
        if self.rooms_with_tentative_start.remove(&room)
            && let Some(next) = self.next.get_mut(&room)
            && let Some(chunk) = chunks.iter().find(|chunk| !chunk.is_empty())
        {
            *next = peek_entry(chunk, 0)?.0.start.max(*next);
        }
        chunks.into_iter().try_for_each(|chunk| self.accept_chunk(room, &subject, chunk, queue))
    }

    fn accept_chunk(
        &mut self,
        room: RoomId,
        subject: &Arc<str>,
        chunk: Bytes,
        queue: &mut ItemQueue,
    ) -> Result<(), Error> {
        let mut at = 0;
        while at < chunk.len() {
            let (Range { start: first, end: after_first }, end_of_first) = peek_entry(&chunk, at)?;
            let expected = self.next.get(&room).copied().unwrap_or(first);
            match first.cmp(&expected) {
                // Of a run that was partly read before, only the other messages are taken.
                Ordering::Less if after_first > expected => {
                    let rest = cut_chunk(&chunk.slice(at..end_of_first), first, expected..after_first);
                    self.accept_chunk(room, subject, rest.map_err(malformed_error)?, queue)?;
                    at = end_of_first;
                }
                Ordering::Less => at = end_of_first,
                Ordering::Equal => {
                    let (last, next) = skip_consecutive(&chunk, at..end_of_first, after_first)?;
                    let entry = entry_at(&chunk, last.start).map_err(malformed_error)?;
                    self.last_time_ms.insert(room, time_ms_of(&chunk[entry]).map_err(malformed_error)?);
                    self.next.insert(room, next);
                    let end = last.end;
                    self.note_read(room, first);
                    let mut run = EntryRun::new(room, subject.clone(), chunk.slice(at..end), false);
                    run.next = first;
                    queue.push_back(QueuedItem::Run(run));
                    at = end;
                }
                Ordering::Greater => {
                    let message = format!(
                        "room {room} ({subject}): the node skipped entries in this subscription: it sent \
                         sequence {first}, expected {expected}; subscribe again through another node"
                    );
                    return Err(Error::new(ErrorCode::Corrupt, message));
                }
            }
        }
        Ok(())
    }

    /// Queues messages of an ephemeral room, which have no sequence to check.
    pub fn accept_ephemeral(&mut self, batch: DeliveryBatch, queue: &mut ItemQueue) -> Result<(), Error> {
        let room = RoomId::from_bytes(&batch.room_id).map_err(malformed_error)?;
        let subject = batch.subject.clone();
        for chunk in batch.into_chunks().into_iter().filter(|chunk| !chunk.is_empty()) {
            queue.push_back(QueuedItem::Run(EntryRun::new(room, subject.clone(), chunk, true)));
        }
        Ok(())
    }

    /// Records that the subscription continues at another node, which may repeat ephemeral messages.
    pub fn note_node_change(&mut self) {
        self.seen.note_node_change();
        for next in self.next.values_mut() {
            *next += u64::from(mutants::is("resume-one-late"));
            *next -= u64::from(mutants::is("resume-one-early") && *next > 0);
        }
    }

    /// Records that all stored messages were delivered.
    pub fn note_caught_up(&mut self, caught_up: CaughtUp, queue: &mut ItemQueue) -> Result<(), Error> {
        self.accept_positions(caught_up.positions)?;
        if !self.caught_up {
            self.caught_up = true;
            queue.push_back(QueuedItem::CaughtUp);
        }
        Ok(())
    }

    /// Keeps the node's positions for the rooms that have none or a tentative one, because a later connection needs them.
    /// The positions of the other rooms are already known more exactly.
    fn accept_positions(&mut self, positions: Vec<RoomPosition>) -> Result<(), Error> {
        for RoomPosition { room_id, next_sequence, time_ms } in positions {
            let room = RoomId::from_bytes(&room_id).map_err(malformed_error)?;
            let next = self.next.entry(room).or_insert(next_sequence);
            if self.rooms_with_tentative_start.remove(&room) && *next < next_sequence {
                *next = next_sequence;
                self.last_time_ms.remove(&room);
            }
            if *next == next_sequence && time_ms > 0 {
                self.last_time_ms.insert(room, time_ms);
            }
        }
        Ok(())
    }

    /// Returns whether the subscription has received all stored messages, and now gets live ones.
    pub fn is_caught_up(&self) -> bool {
        self.caught_up
    }

    /// Returns whether each room in `ends` was read up to and including its sequence there.
    pub fn has_reached(&self, ends: &BTreeMap<RoomId, u64>) -> bool {
        ends.iter().all(|(room, &end)| self.next.get(room).is_some_and(|&next| next > end))
    }

    /// Takes the next item from `queue`, skipping repeated ephemeral messages. An entry that cannot be decoded stays
    /// queued.
    pub fn take(&mut self, queue: &mut ItemQueue) -> Option<Result<Item, Error>> {
        loop {
            let item = match queue.front_mut()? {
                QueuedItem::Run(run) => {
                    let item = run.take(&mut self.user);
                    if run.is_empty() {
                        queue.pop_front();
                    }
                    match item.transpose() {
                        Some(item) => item,
                        None => continue,
                    }
                }
                QueuedItem::CaughtUp => {
                    queue.pop_front();
                    Ok(Item::CaughtUp)
                }
                QueuedItem::Cut(cut) => {
                    let cut = cut.clone();
                    queue.pop_front();
                    Err(cut)
                }
            };
            let is_repeated =
                matches!(&item, Ok(Item::Message(message)) if message.ephemeral && self.seen.check_duplicate(message));
            if !is_repeated {
                return Some(item);
            }
        }
    }

    /// The next sequence of each room, not counting queued entries.
    pub fn positions(&self, queue: &ItemQueue) -> BTreeMap<RoomId, Sequence> {
        let mut positions: BTreeMap<_, _> = self.next.iter().map(|(&room, &next)| (room, Sequence(next))).collect();
        for queued in queue.iter().rev() {
            if let QueuedItem::Run(run) = queued
                && !run.ephemeral
            {
                positions.insert(run.room, Sequence(run.next));
            }
        }
        positions
    }
}

/// Returns the sequences of the entry at the byte offset `at` of a chunk, and the offset at which the entry ends.
fn peek_entry(chunk: &[u8], at: usize) -> Result<(Range<u64>, usize), Error> {
    let entry = entry_at(chunk, at).map_err(malformed_error)?;
    let end = entry.end;
    let first = sequence_of(&chunk[entry.clone()]).map_err(malformed_error)?;
    Ok((first..first.saturating_add(count_of(&chunk[entry])), end))
}

/// Skips the entries behind the one in the byte range `last` whose sequences count up from `next`. Returns the byte
/// range of the last of them, and the sequence that would follow.
fn skip_consecutive(chunk: &[u8], mut last: Range<usize>, mut next: u64) -> Result<(Range<usize>, u64), Error> {
    while last.end < chunk.len() {
        let (sequences, end) = peek_entry(chunk, last.end)?;
        if sequences.start != next {
            break;
        }
        last = last.end..end;
        next = sequences.end;
    }
    Ok((last, next))
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Returns the history with which a subscription to one room would resume, and the sequence and time in that room.
    fn resumption(track: &PositionTracker) -> (Option<u64>, u64, u64) {
        let request = track.request(&">".parse().expect("a filter"), false);
        (request.history, request.resume[0].next_sequence, request.resume[0].time_ms)
    }

    #[test]
    fn a_cut_is_reported_although_a_rollback_keeps_the_history() {
        let room = RoomId([1; 16]);
        let at = |next_sequence, time_ms| vec![RoomPosition { room_id: room.to_bytes(), next_sequence, time_ms }];
        let mut track = PositionTracker::new(Start::Latest, &BTreeMap::new());
        track.note_response();
        assert_eq!(track.note_caught_up(CaughtUp { positions: at(3, 20) }, &mut ItemQueue::new()), Ok(()));
        assert_eq!(resumption(&track), (Some(0), 3, 20));
        let entries = [3, 4, 5].map(|sequence| v1::Delivery { sequence, time_ms: 10 * sequence, entry: None });
        assert_eq!(track.accept(DeliveryBatch::of(room.to_bytes(), "a", &entries), &mut ItemQueue::new()), Ok(()));
        assert_eq!(resumption(&track), (Some(0), 6, 50));

        let mut queue = ItemQueue::new();
        assert_eq!(track.accept_restore(Restore { cuts: at(4, 0), ..Restore::default() }, &mut queue), Ok(true));

        assert_eq!(track.take(&mut queue).and_then(|item| item.err()?.cut()), Some(Sequence(4)));
        assert_eq!(resumption(&track), (Some(0), 4, 0));
    }

    #[test]
    fn a_record_that_was_partly_read_gives_only_its_other_messages() {
        let room = RoomId([1; 16]);
        let record = |sequence| {
            let item = v1::RunItem { salt: vec![0; 16].into(), ..Default::default() };
            let run = v1::StoredRun {
                count: 3,
                user: "alice".into(),
                device_id: vec![1; 16].into(),
                producer_id: vec![2; 8].into(),
                first_number: 10 + sequence,
                sealed: prost::Message::encode_to_vec(&v1::SealedRun { head: None, items: vec![item; 3] }).into(),
                originals: Vec::new(),
            };
            v1::Delivery { sequence, time_ms: 1, entry: Some(v1::delivery::Entry::Run(run)) }
        };
        let mut track = PositionTracker::new(Start::Earliest, &BTreeMap::from([(room, Sequence(5))]));
        let mut queue = ItemQueue::new();

        assert_eq!(track.accept(DeliveryBatch::of(room.to_bytes(), "a", &[1, 4, 7].map(record)), &mut queue), Ok(()));

        let places = std::iter::from_fn(|| track.take(&mut queue)).map(|item| match item {
            Ok(Item::Message(message)) => (message.sequence.0, message.number),
            other => panic!("{other:?}"),
        });
        assert_eq!(places.collect::<Vec<_>>(), [(5, 15), (6, 16), (7, 17), (8, 18), (9, 19)]);
        assert_eq!(resumption(&track).1, 10);
    }

    #[test]
    fn the_plain_history_of_a_saved_position_is_no_news() {
        let saved = Position::new(RoomId([1; 16]), 100, Sequence(7)).dated(500);
        let mut track = PositionTracker::new(Start::Earliest, &BTreeMap::new());
        track.continue_after(saved, "a");
        assert_eq!(resumption(&track), (Some(saved.history), 8, 500));

        let mut queue = ItemQueue::new();
        assert_eq!(track.accept_restore(Restore { history: 100, ..Restore::default() }, &mut queue), Ok(false));

        assert!(queue.is_empty());
        assert_eq!(resumption(&track), (Some(100), 8, 500));
    }

    #[test]
    fn a_restore_moves_positions_only_back_and_says_so() {
        let [behind, ahead, lost] = [1, 2, 3].map(|room| RoomId([room; 16]));
        let mut track =
            PositionTracker::new(Start::Latest, &[behind, ahead, lost].map(|room| (room, Sequence(9))).into());
        let mut queue = ItemQueue::new();
        track.note_response();
        let cut = |room: RoomId, next_sequence| RoomPosition { room_id: room.to_bytes(), next_sequence, time_ms: 0 };
        let cuts = vec![cut(behind, 12), cut(ahead, 4)];

        let restore = Restore { history: 100, cuts, missing_room_ids: vec![lost.to_bytes()] };
        assert_eq!(track.accept_restore(restore, &mut queue), Ok(true));

        assert_eq!(track.take(&mut queue).and_then(|item| item.err()?.cut()), Some(Sequence(4)));
        assert_eq!(track.take(&mut queue), None);
        assert_eq!(track.positions(&queue), [(behind, Sequence(9)), (ahead, Sequence(4))].into());
        assert_eq!(track.request(&">".parse().expect("a filter"), false).history, Some(100));
    }

    #[test]
    fn the_next_node_learns_what_was_read_since_a_restore() {
        let room = RoomId([1; 16]);
        let mut track = PositionTracker::new(Start::Latest, &BTreeMap::new());
        for (history, sequence) in [(0, 3), (100, 4), (100, 5)] {
            track.history = Some(history);
            let delivery = v1::Delivery { sequence, ..Default::default() };
            assert_eq!(
                track.accept(DeliveryBatch::of(room.to_bytes(), "a", &[delivery]), &mut ItemQueue::new()),
                Ok(())
            );
        }

        let request = track.request(&">".parse().expect("a filter"), false);
        assert_eq!(request.restored_from, [v1::Position { room_id: room.to_bytes(), history: 100, sequence: 4 }]);
    }

    #[test]
    fn retention_moves_a_start_only_before_the_first_delivery() {
        let [passed, kept, begun, resumed] = [1, 2, 3, 4].map(|room| RoomId([room; 16]));
        let mut track = PositionTracker::new(Start::Latest, &[(resumed, Sequence(5))].into());
        for (room, start) in [(passed, 5), (kept, 9), (begun, 5)] {
            track.start_tentatively(room, Sequence(start));
        }
        let mut queue = ItemQueue::new();
        assert_eq!(track.accept(DeliveryBatch::new(begun.to_bytes(), "ops.a".into()), &mut queue), Ok(()));

        let dropped = [passed, kept, begun, resumed].map(|room| track.drop_start_below(room, 9));

        assert_eq!(dropped, [true, false, false, false]);
        let request = track.request(&">".parse().expect("a filter"), false);
        assert_eq!((request.start, request.resume.len()), (Some(Start::Earliest.wire()), 3));
    }

    #[test]
    fn a_gap_is_accepted_only_once_after_an_interruption() {
        let room = RoomId([1; 16]);
        let batch =
            |sequence| DeliveryBatch::of(room.to_bytes(), "a", &[v1::Delivery { sequence, ..Default::default() }]);
        let mut track = PositionTracker::new(Start::Latest, &[(room, Sequence(3))].into());
        let mut queue = ItemQueue::new();
        assert_eq!(track.accept(batch(7), &mut queue).map_err(|error| error.code), Err(ErrorCode::Corrupt));

        assert_eq!(track.accept_interruptions(&[room.to_bytes()]), Ok(()));

        assert_eq!(track.request(&">".parse().expect("a filter"), false).interrupted_room_ids, [room.to_bytes()]);
        assert_eq!(track.accept(batch(7), &mut queue), Ok(()));
        assert_eq!(track.accept(batch(9), &mut queue).map_err(|error| error.code), Err(ErrorCode::Corrupt));
    }

    #[test]
    fn a_node_cannot_show_a_room_as_another_one() {
        let mut track = PositionTracker::new(Start::Latest, &BTreeMap::new());
        let filter = "ops.*".parse().expect("a filter");
        let mut check = |room, subject: &str| {
            let batch = DeliveryBatch::new(RoomId([room; 16]).to_bytes(), subject.into());
            track.check_room(&filter, &batch).map_err(|error| error.code)
        };
        assert_eq!((check(1, "ops.a"), check(2, "ops.b"), check(1, "ops.a")), (Ok(()), Ok(()), Ok(())));
        assert_eq!(check(1, "ops.b"), Err(ErrorCode::Corrupt), "it was another one before");
        assert_eq!(check(3, "team.secrets"), Err(ErrorCode::Corrupt), "nobody asked for it");
    }
}
