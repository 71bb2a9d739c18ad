//! Produces the responses of a subscription, alternating between live entries from its mailbox and older entries from
//! the segment files.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::v1::start_from::From;
use unibus_proto::v1::{CaughtUp, DeliveryBatch, Heartbeat, RoomPosition, SubscribeResponse, subscribe_response};
use unibus_raft_store::Runs;
use unibus_raft_store::env::{Env, Instant, now, sleep, timeout};
use unibus_raft_store::mutants;

use super::membership::next_run;
use super::{DeliveryMode, FollowedRoom, Subscription};
use crate::delivery::fanout::{CHUNK_BYTES, Entries, Item, Joiner};
use crate::service::permit::{Permit, RoomLookup};
use crate::service::rooms::older_clients::{lacks_envelopes, readable_end};
use crate::service::{Failure, Outcome};

/// Interval at which the rights and rooms of a subscription are checked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum and the maximum heartbeat interval that a client may ask for. The maximum is also the default.
const HEARTBEAT_INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(500), RECHECK_INTERVAL);
/// Maximum number of entries in one read of a room's history. The limit in bytes is reached first, unless the entries
/// are tiny.
const HISTORY_READ_ENTRIES_MAX: usize = 8_192;
/// Pause before a subscription reads the segment files again, when entries that are known to exist were not in them
/// yet.
const REREAD_PAUSE: Duration = Duration::from_millis(5);

/// Returns the heartbeat interval for a client that asks for `asked_ms`, clamped to the allowed range. 0 selects the
/// default.
pub(super) fn heartbeat_interval(asked_ms: u32) -> Duration {
    match asked_ms {
        0 => HEARTBEAT_INTERVAL_RANGE.1,
        _ => Duration::from_millis(asked_ms.into()).clamp(HEARTBEAT_INTERVAL_RANGE.0, HEARTBEAT_INTERVAL_RANGE.1),
    }
}

impl<E: Env> Subscription<E> {
    /// Waits for the next response of the subscription; `None` after its end. An error ends the subscription.
    pub async fn next(&mut self) -> Option<Outcome<SubscribeResponse>> {
        if self.ended {
            return None;
        }
        match self.produce_next_response().await {
            Ok(Some(response)) => Some(Ok(response)),
            Ok(None) => {
                self.ended = true;
                None
            }
            Err(failure) => {
                self.ended = true;
                Some(Err(failure))
            }
        }
    }

    async fn produce_next_response(&mut self) -> Outcome<Option<SubscribeResponse>> {
        loop {
            if self.service.has_device_expired(self.device_expires_ms) {
                self.recheck_device().await?;
            }
            if let Some(response) = self.pending_responses.pop_front() {
                return Ok(Some(response));
            }
            if self.caught_up && self.until_end {
                return Ok(None);
            }
            if self.rooms_catching_up == 0 && !self.caught_up {
                self.send_caught_up();
                continue;
            }
            self.service.check_running()?;
            self.check_replicas_current()?;
            self.handle_mailbox_overflow()?;
            if self.rechecked_at.elapsed() >= RECHECK_INTERVAL {
                self.recheck_rooms()?;
            }
            self.process_next().await?;
        }
    }

    /// Fails when new entries do not reach this node, so that the subscriber resumes on another one. Entries that are
    /// already here are delivered first.
    fn check_replicas_current(&self) -> Outcome<()> {
        if !self.caught_up || !self.pending_items.is_empty() {
            return Ok(());
        }
        // A new room that matches a wildcard may appear in any shard.
        let needs = |group| self.filter.as_subject().is_none() || self.rooms.values().any(|room| room.shard == group);
        self.service.shards().check_replicas_not_stale("subscribe", needs)
    }

    /// Processes the mailbox's next items or reads one chunk of a room's history, alternating between the two. Waits if
    /// there is neither.
    async fn process_next(&mut self) -> Outcome<()> {
        self.is_history_turn = !self.is_history_turn;
        if self.is_history_turn
            && let Some(room) = self.rooms_behind.pop_front()
        {
            return self.read_history(room).await;
        }
        if self.pending_items.is_empty() {
            self.mailbox.take(&mut self.pending_items, CHUNK_BYTES);
        }
        if !self.pending_items.is_empty() {
            return self.process_pending_items().await;
        }
        if self.rooms_behind.is_empty() {
            self.wait_for_items().await;
        }
        Ok(())
    }

    /// Processes the items that were taken from the mailbox. Stops before a notice about membership or access while
    /// responses are queued, so that earlier entries are delivered before the notice takes effect.
    async fn process_pending_items(&mut self) -> Outcome<()> {
        while let Some(item) = self.pending_items.pop_front() {
            if !matches!(item, Item::Entries(_) | Item::Ephemeral(_)) && !self.pending_responses.is_empty() {
                self.pending_items.push_front(item);
                return Ok(());
            }
            self.process_item(item).await?;
        }
        Ok(())
    }

    async fn wait_for_items(&mut self) {
        let service = self.service.clone();
        let woken = async {
            tokio::select! {
                biased;
                () = service.stopped() => {}
                _ = self.wake_receiver.recv() => {}
            }
        };
        if timeout::<E, _>(self.heartbeat, woken).await.is_none() {
            self.pending_responses
                .push_back(to_subscribe_response(subscribe_response::Item::Heartbeat(Heartbeat::default())));
        }
    }

    async fn process_item(&mut self, item: Item) -> Outcome<()> {
        match item {
            Item::Entries(entries) => {
                self.deliver_live(&entries);
                Ok(())
            }
            Item::Member(room) => self.recheck_room(room).await,
            Item::Access => self.recheck_device().await,
            Item::Reset | Item::Rights => self.recheck_everything().await,
            Item::Ephemeral(burst) => self.deliver_bursts(burst),
            Item::Lease => self.check_leases(),
        }
    }

    fn deliver_live(&mut self, entries: &Entries) {
        let Some(followed) = self.rooms.get_mut(&entries.room) else { return };
        followed.known_end = followed.known_end.max(entries.end());
        // The segments show a message whose time to live is over without its content.
        let is_expired =
            entries.expires_ms > 0 && entries.expires_ms <= self.service.shards().expiry_clock_ms(followed.shard);
        // Only a read from the segments splits runs within a limit on bytes, and stops an older client in time.
        let has_envelopes = || {
            let replica = self.service.shards().group(followed.shard).ok();
            let room = replica.and_then(|replica| replica.view(|machine| machine.room(entries.room)));
            room.is_some_and(|room| room.envelopes_from.is_some_and(|first| first < entries.end()))
        };
        let needs_other_form =
            (entries.has_runs && self.runs == Runs::Split) || (lacks_envelopes(&self.caller) && has_envelopes());
        let is_gap = entries.first > followed.next || is_expired || (needs_other_form && entries.end() > followed.next);
        match followed.mode {
            // The segments have the missing entries. A joining room reads them next anyway.
            DeliveryMode::Live if is_gap => self.switch_to_segment_reads(entries.room),
            DeliveryMode::Joining | DeliveryMode::Live if !is_gap => {
                self.deliver_entries(entries);
                if let Some(committed) = entries.committed {
                    let took = self.service.shards().since_boot().saturating_sub(committed);
                    self.service.counters().deliveries.observe(took);
                }
            }
            DeliveryMode::Joining | DeliveryMode::Live | DeliveryMode::Behind => {}
        }
    }

    /// Queues those of `entries` for the subscriber that it has not received yet, and advances the room's position.
    fn deliver_entries(&mut self, entries: &Entries) {
        let Some(followed) = self.rooms.get_mut(&entries.room) else { return };
        let end = if self.until_end { followed.catch_up_end.unwrap_or(followed.next) } else { u64::MAX };
        let Some(fresh) = entries.within(followed.next, end) else { return };
        followed.next = fresh.end();
        followed.may_skip_deleted = false;
        self.service.counters().delivered(fresh.count as usize);
        if followed.catch_up_end.is_some_and(|catch_up_end| followed.next >= catch_up_end) {
            followed.catch_up_end = None;
            self.rooms_catching_up -= 1;
        }
        let subject = followed.subject.clone();
        self.queue_entries(fresh.room.to_bytes(), subject, fresh.bytes);
    }

    /// Appends encoded entries to the last queued response if they fit there, and otherwise queues a new response.
    fn queue_entries(&mut self, room_id: Bytes, subject: Arc<str>, chunk: Bytes) {
        let filled = self.last_batch_bytes + chunk.len();
        if let Some(SubscribeResponse { item: Some(subscribe_response::Item::Batch(last)) }) =
            self.pending_responses.back_mut()
            && last.room_id == room_id
            && filled <= CHUNK_BYTES
        {
            self.last_batch_bytes = filled;
            return last.push(chunk);
        }
        self.last_batch_bytes = chunk.len();
        let mut batch = DeliveryBatch::new(room_id, subject);
        batch.push(chunk);
        self.pending_responses.push_back(to_subscribe_response(subscribe_response::Item::Batch(batch)));
    }

    /// Reads and delivers the next chunk of a room's history from the segment files. At the end of the history,
    /// switches the room to live delivery.
    async fn read_history(&mut self, room: RoomId) -> Outcome<()> {
        let Some(followed) = self.rooms.get(&room) else { return Ok(()) };
        if followed.mode == DeliveryMode::Live {
            return Ok(());
        }
        if self.until_end && followed.catch_up_end.is_none() {
            return Ok(());
        }
        let FollowedRoom { shard, next, may_skip_deleted, .. } = *followed;
        let count =
            self.entries_max.map_or(HISTORY_READ_ENTRIES_MAX, |limit| HISTORY_READ_ENTRIES_MAX.min(limit as usize));
        let read = match self.service.read_records(shard, room, next, CHUNK_BYTES, count, self.runs).await {
            Err(failure) if failure.code != ErrorCode::OutOfRange => return Err(failure),
            read => read,
        };
        // The notice that ends this stream may still wait in the mailbox.
        self.service.reauthenticate_stream(&self.caller).await?;
        // The entries may lie behind a removal. The rows are at least as new as the segments, except while a snapshot
        // is being installed: then the piece is read again.
        let Some(permit) = self.service.find_read_permit_in_shards(&self.user, room) else {
            return self.handle_access_lost(room);
        };

        // A subscriber that is merely too slow must fail, because it would miss entries.
        let mut absences = self.absences_ahead(&permit, next)?;
        let skips_deleted = read.is_err() && (may_skip_deleted || !absences.is_empty());
        // Every other start asks for the history that a new member may read.
        if !matches!(self.origin.start, From::Latest(_)) {
            absences.clear();
        }
        let run = next_run(if skips_deleted { next.max(permit.row.floor) } else { next }, &absences);
        if run.start > next {
            self.skip_to(&permit, run.start);
            return Ok(());
        }
        let mut entries = read?;
        let end =
            if entries.is_empty() { run.end } else { run.end.min(readable_end(&self.caller, &permit.row, next)?) };
        entries.retain(|entry| entry.sequence.0 < end);

        let is_certain = entries.last().is_none_or(|last| last.sequences().end <= permit.row.next_sequence);
        if !is_certain || (entries.is_empty() && next < self.known_end(room)) {
            sleep::<E>(REREAD_PAUSE).await;
            self.rooms_behind.push_back(room);
            return Ok(());
        }
        if entries.is_empty() {
            self.switch_to_live_delivery(room);
            return Ok(());
        }
        self.rooms_behind.push_back(room);
        Joiner::join(room, &entries).iter().for_each(|entries| self.deliver_entries(entries));
        Ok(())
    }

    /// Moves the position in a room forward, past entries that are deleted or were stored during the user's absence.
    fn skip_to(&mut self, permit: &Permit, next: u64) {
        let Some(followed) = self.rooms.get_mut(&permit.room) else { return };
        followed.next = next;
        followed.may_skip_deleted = true;
        // The end moves with the start. Otherwise a room that was never empty could appear so.
        if followed.catch_up_end.is_some() {
            followed.catch_up_end = super::catch_up_end_sequence(next, permit.row.next_sequence, self.entries_max);
            followed.known_end = followed.known_end.max(permit.row.next_sequence);
            self.rooms_catching_up -= usize::from(followed.catch_up_end.is_none());
        }
        self.rooms_behind.push_back(permit.room);
        self.announce_interruption(permit.room);
    }

    /// Tells the subscriber that the room's next batch may begin after its position.
    fn announce_interruption(&mut self, room: RoomId) {
        if !self.accepts_interruptions {
            return;
        }
        if let Some(SubscribeResponse { item: Some(subscribe_response::Item::Heartbeat(last)) }) =
            self.pending_responses.back_mut()
        {
            return last.interrupted_room_ids.push(room.to_bytes());
        }
        let heartbeat = Heartbeat { interrupted_room_ids: vec![room.to_bytes()], ..Heartbeat::default() };
        self.pending_responses.push_back(to_subscribe_response(subscribe_response::Item::Heartbeat(heartbeat)));
    }

    fn known_end(&self, room: RoomId) -> u64 {
        self.rooms.get(&room).map_or(0, |followed| followed.known_end)
    }

    /// Takes the next of the two steps that switch a room to live delivery. First the mailbox starts to queue the
    /// room's entries, and then one more read finds the entries that arrived in between.
    fn switch_to_live_delivery(&mut self, room: RoomId) {
        let Some(followed) = self.rooms.get_mut(&room) else { return };
        if followed.mode == DeliveryMode::Joining {
            followed.mode = DeliveryMode::Live;
        } else {
            followed.mode = DeliveryMode::Joining;
            self.mailbox.set_live(room);
            self.rooms_behind.push_front(room);
        }
    }

    fn switch_to_segment_reads(&mut self, room: RoomId) {
        self.mailbox.set_not_live(room);
        let Some(followed) = self.rooms.get_mut(&room) else { return };
        // A joining room already waits in `rooms_behind`.
        if std::mem::replace(&mut followed.mode, DeliveryMode::Behind) == DeliveryMode::Live {
            self.rooms_behind.push_back(room);
        }
    }

    fn handle_mailbox_overflow(&mut self) -> Outcome<()> {
        if self.mailbox.is_overrun() {
            let message = "subscribe: this subscriber has fallen too far behind on membership changes; resume from the last positions";
            return Err(Failure::new(ErrorCode::Overloaded, message));
        }
        for room in self.mailbox.take_dropped() {
            self.switch_to_segment_reads(room);
        }
        Ok(())
    }

    /// Follows a room if the user may read it now, and otherwise stops doing so.
    async fn recheck_room(&mut self, room: RoomId) -> Outcome<()> {
        match (self.service.find_read_permit_in_shards(&self.user, room), self.rooms.get_mut(&room)) {
            (None, _) if mutants::is("removal-unnoticed") => Ok(()),
            (None, _) => self.handle_access_lost(room),
            (Some(permit), None) => self.follow_joined_room(permit).await,
            (Some(permit), Some(followed)) => {
                // The user may have been removed and added again. Only reading from disk leaves out such an absence.
                let (since, next) = (permit.member_since_sequence(), followed.next);
                let is_new_membership = std::mem::replace(&mut followed.member_since, since) != since;
                if since > next {
                    self.switch_to_segment_reads(room);
                }
                // Ephemeral messages have no sequence, so any that wait may be from the absence.
                if is_new_membership && !self.service.reads_by_grant(&self.user, &permit) {
                    self.pending_items.retain(|item| !matches!(item, Item::Ephemeral(burst) if burst.room == room));
                    self.mailbox.discard_bursts(room);
                }
                Ok(())
            }
        }
    }

    /// Stops delivering a room that the user may no longer read. Fails if it is the only room of a subscription without
    /// wildcards.
    fn handle_access_lost(&mut self, room: RoomId) -> Outcome<()> {
        let Some(followed) = self.rooms.remove(&room) else { return Ok(()) };
        self.rooms_catching_up -= usize::from(followed.catch_up_end.is_some());
        self.rooms_behind.retain(|behind| *behind != room);
        self.mailbox.set_not_live(room);
        self.registration.unfollow(room);
        if self.single_room == Some(room) {
            let wanted = RoomLookup::Subject(followed.subject.parse()?);
            return Err(self.service.lost_access_failure(&self.user, followed.shard, room, &wanted));
        }
        self.note_lost_room(room, followed.next);
        Ok(())
    }

    /// Keeps the position in a room that the user may not read, unless the room was removed and so cannot return.
    pub(super) fn note_lost_room(&mut self, room: RoomId, next: u64) {
        if self.service.removed_room_permit(&self.user, &RoomLookup::Id(room)).is_none() {
            self.lost_rooms.insert(room, next);
            self.announce_interruption(room);
        }
    }

    /// Stops delivering the rooms that the user may no longer read. Switches a room back to reading from disk if it has
    /// entries that the subscription has not received.
    fn recheck_rooms(&mut self) -> Outcome<()> {
        self.rechecked_at = now::<E>();
        let rooms: Vec<RoomId> = self.rooms.keys().copied().collect();
        for room in rooms {
            let Some(followed) = self.rooms.get(&room) else { continue };
            let (mode, next) = (followed.mode, followed.next);
            match self.service.find_read_permit_in_shards(&self.user, room) {
                None => self.handle_access_lost(room)?,
                Some(permit) if mode == DeliveryMode::Live && permit.row.next_sequence > next => {
                    self.switch_to_segment_reads(room)
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Fails if the subscriber could no longer sign in, and otherwise notes when its device expires.
    async fn recheck_device(&mut self) -> Outcome<()> {
        self.service.reauthenticate_stream(&self.caller).await?;
        self.device_expires_ms = self.service.device_expires_ms(&self.caller);
        Ok(())
    }

    /// Checks everything again after a snapshot or a change of the user's rights, as anything may have changed.
    async fn recheck_everything(&mut self) -> Outcome<()> {
        self.recheck_device().await?;
        self.recheck_rooms()?;
        if self.single_room.is_none() {
            for permit in self.matching_rooms()? {
                self.recheck_room(permit.room).await?;
            }
        }
        Ok(())
    }

    pub(super) fn position_in(&self, room: RoomId, followed: &FollowedRoom<E>) -> RoomPosition {
        RoomPosition {
            room_id: room.to_bytes(),
            next_sequence: followed.next,
            time_ms: self.service.head_time_ms(followed.shard, room, followed.next),
        }
    }

    fn send_caught_up(&mut self) {
        self.caught_up = true;
        let positions = self.rooms.iter().map(|(room, followed)| self.position_in(*room, followed));
        let caught_up = CaughtUp { positions: positions.collect() };
        self.pending_responses.push_back(to_subscribe_response(subscribe_response::Item::CaughtUp(caught_up)));
    }
}

pub(super) fn to_subscribe_response(item: subscribe_response::Item) -> SubscribeResponse {
    SubscribeResponse { item: Some(item) }
}
