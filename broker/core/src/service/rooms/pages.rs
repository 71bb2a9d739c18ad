//! Reads a page of a room's messages and roster events, forwards or backwards from a start position. Retention may
//! delete entries while the page is read.

use prost::Message as _;
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::{PAGE_BYTES_MAX, PAGE_MAX};
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::page_request::Start;
use unibus_proto::v1::start_from::From;
use unibus_proto::v1::{Delivery, FetchRangeResponse, PageExtent, PageRequest, Position, StartFrom};
use unibus_raft_store::env::Env;

use super::messages::decode;
use super::older_clients::readable_end;
use super::restores::{earlier_cut, time_in};
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service};

/// Maximum number of entries that are scanned for one page. Together with the limit in bytes, it lets a call answer
/// soon even if it meets a large file.
const SCAN_ENTRIES_MAX: u64 = 32_768;
const SCAN_BYTES_MAX: usize = 16 << 20;
/// Maximum number of scans in one call. A scan restarts if retention deletes its entries before it has found a message.
const SCAN_ATTEMPTS_MAX: usize = 16;

/// The state of a scan that reads one page of a room's timeline.
struct PageScan<'a> {
    request: &'a PageRequest,
    start: u64,
    /// The sequence that the scan has reached. It has covered everything between `start` and here.
    reached_sequence: u64,
    /// The sequence at which the scan must stop: the room's oldest stored entry when reading backwards, and otherwise
    /// the end of the room.
    end: u64,
    /// The entries of the page so far, in the order in which they were scanned.
    deliveries: Vec<Delivery>,
    messages: u64,
    bytes: usize,
    scanned_bytes: usize,
    /// Maximum number of entries in one read. It shrinks when entries are large.
    entries_per_read_max: u64,
}

impl<'a> PageScan<'a> {
    fn new(request: &'a PageRequest, start: u64, end: u64) -> Self {
        Self {
            request,
            start,
            reached_sequence: start,
            end,
            deliveries: Vec::new(),
            messages: 0,
            bytes: 0,
            scanned_bytes: 0,
            entries_per_read_max: PAGE_MAX.into(),
        }
    }

    fn is_full(&self) -> bool {
        self.messages >= self.request.messages_max || self.bytes >= PAGE_BYTES_MAX
    }

    /// Returns the first sequence and the number of the entries to read next; `None` if the page is complete.
    fn next_read_range(&self) -> Option<(u64, u64)> {
        let scanned = self.reached_sequence.abs_diff(self.start);
        let is_spent = scanned >= SCAN_ENTRIES_MAX || self.scanned_bytes >= SCAN_BYTES_MAX;
        if self.reached_sequence == self.end || self.is_full() || is_spent {
            return None;
        }
        // Windows double while they hold no messages.
        let wanted = (self.request.messages_max - self.messages).max(scanned - self.messages);
        let count = wanted.min(self.entries_per_read_max).min(self.reached_sequence.abs_diff(self.end));
        Some((if self.request.backward { self.reached_sequence - count } else { self.reached_sequence }, count))
    }

    /// Adds the result of one read to the page. `count` entries were requested, and `entries` may be only the first of
    /// them.
    fn add_entries(&mut self, mut entries: Vec<Delivery>, count: u64) {
        if self.request.backward {
            // Timelines are read forwards, so a short read lacks the entries that are needed first.
            if (entries.len() as u64) < count {
                self.entries_per_read_max = (entries.len() as u64).min(count / 2);
                return;
            }
            entries.reverse();
        }

        let scanned_before = self.scanned_bytes;
        for entry in entries {
            if self.is_full() {
                break;
            }
            let size = entry.encoded_len();
            self.reached_sequence = entry.sequence + u64::from(!self.request.backward);
            self.scanned_bytes += size;
            self.messages += u64::from(matches!(entry.entry, Some(Entry::Message(_))));
            if !self.request.count_only && !matches!(entry.entry, Some(Entry::Part(_))) {
                self.bytes += size;
                self.deliveries.push(entry);
            }
        }
        if self.scanned_bytes - scanned_before < PAGE_BYTES_MAX / 2 {
            self.entries_per_read_max = (2 * self.entries_per_read_max).min(PAGE_MAX.into());
        }
    }
}

impl<E: Env> Service<E> {
    /// Reads one page of a room's timeline. The read is linearizable.
    pub(super) async fn fetch_page(
        &self,
        caller: &Caller,
        wanted: &RoomLookup,
        request: &PageRequest,
    ) -> Outcome<FetchRangeResponse> {
        let (user, _) = caller.user()?;
        let mut permit = self.linearizable_permit(caller, wanted, Action::Read).await?;
        let from = match &request.start {
            Some(Start::Position(position)) => From::Sequence(self.validate_position(&permit, position)?),
            Some(Start::From(StartFrom { from: Some(from) })) => *from,
            _ => return Err(Failure::invalid("page.start: not set, expected `from` or `position`")),
        };

        let by_id = RoomLookup::Id(permit.room);
        for _ in 0..SCAN_ATTEMPTS_MAX {
            let mut scan = self.begin_scan(&permit, request, from).await?;
            let scanned = self.run_scan(&permit, &mut scan).await;
            // The entries may lie behind a removal that this node has applied since.
            permit =
                self.local_permit(user, &by_id, Action::Read).ok_or_else(|| self.no_access_failure(user, &by_id))?;
            match scanned {
                Err(failure) if failure.code != ErrorCode::OutOfRange => return Err(failure),
                Err(_) if scan.messages == 0 => {}
                // A page that retention has overtaken ends there, so it never hides a gap.
                _ => {
                    readable_end(caller, &permit.row, scan.start.max(scan.reached_sequence).saturating_sub(1))?;
                    return Ok(self.build_page_response(&permit, scan));
                }
            }
        }
        let message =
            format!("read {}: retention deletes entries faster than this node reads them; retry", permit.row.subject);
        Err(Failure::new(ErrorCode::Overloaded, message))
    }

    /// Returns the sequence of a reader's position. Fails if the position belongs to another room, or if a restore may
    /// have replaced entries before it.
    fn validate_position(&self, permit: &Permit, position: &Position) -> Outcome<u64> {
        let subject = &permit.row.subject;
        if position.room_id[..] != permit.room.0 {
            let message = format!(
                "room {subject}: the position is of another room, which may have been removed or lost in a restore; to \
                 read this room, start at its earliest message"
            );
            return Err(Failure::new(ErrorCode::RoomClosed, message));
        }
        let restored = self.safe_resume_sequence_after_restore(permit, position.history, 0)?;
        let rolled_back = self.cut_of_rollback(permit, position.sequence, time_in(position.history))?;
        let Some(cut) = earlier_cut(restored, rolled_back).filter(|cut| *cut < position.sequence) else {
            return Ok(position.sequence);
        };
        let message = format!(
            "room {subject}: the cluster was restored since the position was read, and the sequences from {cut} on may \
             name other entries; read on from sequence {cut}"
        );
        Err(Failure::new(ErrorCode::OutOfRange, message).fact("expected", cut))
    }

    async fn begin_scan<'a>(&self, permit: &Permit, request: &'a PageRequest, from: From) -> Outcome<PageScan<'a>> {
        let row = &permit.row;
        let start = match from {
            From::Sequence(sequence) if sequence < row.floor && (request.backward || request.skip_deleted) => sequence,
            from => self.start_position(permit, from).await?,
        };
        Ok(match request.backward {
            true => PageScan::new(request, start, row.floor.min(start)),
            false => PageScan::new(request, start.max(row.floor), row.next_sequence),
        })
    }

    async fn run_scan(&self, permit: &Permit, scan: &mut PageScan<'_>) -> Outcome<()> {
        while let Some((from, count)) = scan.next_read_range() {
            let stored = self.read_timeline(permit.shard, permit.room, from, PAGE_BYTES_MAX, count as usize).await?;
            if stored.is_empty() {
                let message = format!("read {}: this node does not have entry {from} yet; retry", permit.row.subject);
                return Err(Failure::new(ErrorCode::Overloaded, message));
            }
            scan.add_entries(decode(&stored)?, count);
        }
        Ok(())
    }

    fn build_page_response(&self, permit: &Permit, scan: PageScan<'_>) -> FetchRangeResponse {
        let PageScan { request, start, reached_sequence, end, mut deliveries, messages, .. } = scan;
        if request.backward {
            deliveries.reverse();
        }
        self.counters().delivered(deliveries.len());

        let room = self.describe_room(permit);
        let floor = room.floor;
        let head = room.head;
        let page = PageExtent {
            room: Some(room),
            first_sequence: start.min(reached_sequence),
            next_sequence: start.max(reached_sequence),
            messages,
            at_end: reached_sequence == end,
            head_time_ms: self.head_time_ms(permit.shard, permit.room, start.max(reached_sequence)),
        };
        FetchRangeResponse { deliveries, floor, head, page: Some(page) }
    }
}
