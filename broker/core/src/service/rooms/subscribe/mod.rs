//! Subscriptions: how they open, and the rooms that they follow. `stream.rs` delivers the entries.
//!
//! Per room, the next wanted sequence is the only state that counts. Entries below it are skipped; when the live tail
//! begins above it, the gap is read from the segments. This one mechanism joins history to the live tail, lets a slow
//! subscriber catch up, and survives a snapshot.
//!
//! A subscription follows the rooms that its user may read. A notice about members or grants only prompts a new check of
//! that right, and `membership.rs` decides where a room begins or continues.

mod advice;
mod ephemeral;
mod membership;
mod position;
mod stream;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::request::Selector;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{
    Heartbeat, Opening, StartFrom, SubscribeRequest, SubscribeResponse, SubscriptionOrigin, start_from::From,
    subscribe_response,
};
use unibus_raft_store::Runs;
use unibus_raft_store::env::{Env, InstantOf, now};

use crate::delivery::ephemeral::Listening;
use crate::delivery::ephemeral::listeners::Listener;
use crate::delivery::fanout::{Item, Mailbox, Registration, Unwritten};
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service};
use advice::Advice;

/// Maximum number of rooms per subscription, which bounds the state that it keeps.
const ROOMS_PER_SUBSCRIPTION_MAX: usize = 20_000;

/// An open subscription; call [`next`](Self::next) until it returns `None`.
pub struct Subscription<E: Env> {
    service: Service<E>,
    caller: Caller,
    /// The expiry of the caller's device at its last check, in Unix milliseconds; 0 if it never expires.
    device_expires_ms: u64,
    user: Handle,
    filter: SubjectFilter,
    /// The only room of the subscription, if its filter has no wildcard. The subscription ends when the user loses that
    /// room.
    single_room: Option<RoomId>,
    /// The start that this stream's request names.
    start: From,
    origin: Origin,
    /// True if the subscriber accepts a gap in a room after a notice.
    accepts_interruptions: bool,
    /// The form in which the subscriber takes runs.
    runs: Runs,
    until_end: bool,
    /// Maximum number of entries to deliver per room. Only a subscription that stops at the end can have this limit.
    entries_max: Option<u64>,
    /// Restricts the messages of ephemeral rooms to those that are addressed to one requester or replier.
    selector: Option<Selector>,
    advice: Advice<E>,
    /// The direct questions that the subscriber's connection has not written yet, if it reports its writes.
    unwritten: Option<Arc<Unwritten>>,
    mailbox: Arc<Mailbox>,
    wake_receiver: mpsc::Receiver<()>,
    registration: Registration,
    rooms: BTreeMap<RoomId, FollowedRoom<E>>,
    /// The next sequence in each room that the user may no longer read, so that nothing is repeated if the right returns.
    lost_rooms: BTreeMap<RoomId, u64>,
    /// The rooms that must be read from the segment files, in round-robin order.
    rooms_behind: VecDeque<RoomId>,
    /// Number of rooms that have not yet delivered all entries that they had when the subscription began.
    rooms_catching_up: usize,
    caught_up: bool,
    /// Entries and notices that were taken from the subscription's queue, but not processed yet.
    pending_items: VecDeque<Item>,
    pending_responses: VecDeque<SubscribeResponse>,
    /// Size in bytes of the entries in the last response that is queued in `pending_responses`.
    last_batch_bytes: usize,
    is_history_turn: bool,
    rechecked_at: InstantOf<E>,
    /// Idle time after which a heartbeat is sent to the subscriber.
    heartbeat: Duration,
    ended: bool,
}

/// When and how a subscription began, which may have been in an earlier stream.
struct Origin {
    start: From,
    /// Each Raft group's log time at that moment in Unix milliseconds, by the group's number.
    log_times_ms: Vec<u64>,
}

impl Origin {
    fn log_time_ms(&self, group: GroupId) -> u64 {
        self.log_times_ms.get(group.0 as usize).copied().unwrap_or(0)
    }
}

/// What a request says about the earlier streams of its subscription.
struct Resumption {
    /// The next sequence of each room that was read before.
    positions: BTreeMap<RoomId, u64>,
    /// The rooms that continue at their earliest entry if their position was deleted.
    interrupted: BTreeSet<RoomId>,
    has_origin: bool,
}

/// Where a subscription currently gets a room's entries from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryMode {
    /// The subscription reads the room's stored entries from disk. New entries are not queued for it.
    Behind,
    /// The subscription has read the room's stored entries to the end, and new entries are now queued for it. One more
    /// read from disk gets the entries that arrived in between.
    Joining,
    /// New entries of the room reach the subscription through its queue as they are committed.
    Live,
}

/// A subscription's position and state in one of its rooms.
struct FollowedRoom<E: Env> {
    shard: GroupId,
    subject: Arc<str>,
    /// The sequence of the next entry to deliver.
    next: u64,
    /// The sequence after the newest entry that is known to exist in the room.
    known_end: u64,
    /// True if the subscription may move its start in this room forward when retention deletes entries. That holds
    /// until the first delivery, if it starts at the oldest entry or at a time, or if the user has just got the room.
    may_skip_deleted: bool,
    /// The sequence at which the subscription counts as caught up in this room; `None` once it is reached. It is the
    /// room's end when the subscription began, but at most `entries_max` entries after the start.
    catch_up_end: Option<u64>,
    /// The sequence at which the user's membership began, as of the last check; 0 for none.
    member_since: u64,
    mode: DeliveryMode,
    /// The registration for the messages of an ephemeral room; `None` for a stored room.
    listening: Option<Listening<E>>,
    /// The registration that makes a replier of a stored room known to all nodes.
    announcement: Option<Listener>,
}

impl<E: Env> Service<E> {
    /// Opens a subscription to the rooms that match the request's filter and that the caller may read.
    pub async fn subscribe(&self, caller: &Caller, request: SubscribeRequest) -> Outcome<Subscription<E>> {
        self.check_running()?;
        let (user, _) = caller.user()?;
        let filter: SubjectFilter = request.filter.parse()?;
        let entries_max = validate_entries_max(&request)?;
        let selector = request.selector.as_ref().map(Selector::from_wire).transpose();
        let selector = selector.map_err(|error| Failure::invalid(format!("subscribe: {error}")))?;
        let mut positions = position::resume_positions(&request)?;
        let restore = self.rewind_positions_after_restore(user, &request, &mut positions).await?;
        let interrupted = position::interrupted_rooms(&request)?;
        let resume = Resumption { positions, interrupted, has_origin: request.origin.is_some() };
        let start = requested_start(request.start.as_ref());
        let origin = match request.origin {
            Some(origin) => Origin { start: requested_start(origin.start.as_ref()), log_times_ms: origin.log_times_ms },
            None => Origin { start, log_times_ms: Vec::new() },
        };
        let (mailbox, wake_receiver) = Mailbox::new();
        let registration = self.inner.registry.register(user, &filter, Arc::clone(&mailbox))?;
        let mut subscription = Subscription {
            service: self.clone(),
            caller: caller.clone(),
            device_expires_ms: self.device_expires_ms(caller),
            user: user.clone(),
            filter,
            single_room: None,
            start,
            origin,
            accepts_interruptions: request.accepts_interruptions,
            runs: if request.takes_runs { Runs::Whole } else { Runs::Split },
            until_end: request.until_end,
            entries_max,
            selector,
            advice: Advice::new(),
            unwritten: None,
            mailbox,
            wake_receiver,
            registration,
            rooms: BTreeMap::new(),
            lost_rooms: BTreeMap::new(),
            rooms_behind: VecDeque::new(),
            rooms_catching_up: 0,
            caught_up: false,
            pending_items: VecDeque::new(),
            pending_responses: VecDeque::new(),
            last_batch_bytes: 0,
            is_history_turn: false,
            rechecked_at: now::<E>(),
            heartbeat: stream::heartbeat_interval(request.heartbeat_ms),
            ended: false,
        };
        subscription.open(&resume).await?;
        // A requester or replier that has lost its node must not wait for the confirmation of that very node.
        let is_failover = selector.is_some() && !resume.positions.is_empty() && !request.is_move;
        let is_listed = |followed: &FollowedRoom<E>| followed.listening.is_some() || followed.announcement.is_some();
        if !is_failover && subscription.rooms.values().any(is_listed) {
            self.inner.ephemeral.told().await;
        }

        let opening = (request.accepts_interruptions && !resume.has_origin).then(|| subscription.opening(&resume));
        if restore.is_some() || opening.is_some() {
            let heartbeat = Heartbeat { restore, opening, ..Heartbeat::default() };
            let first = stream::to_subscribe_response(subscribe_response::Item::Heartbeat(heartbeat));
            subscription.pending_responses.push_front(first);
        }
        Ok(subscription)
    }
}

fn validate_entries_max(request: &SubscribeRequest) -> Outcome<Option<u64>> {
    match request.entries_max {
        0 => Ok(None),
        limit if request.until_end => Ok(Some(limit.into())),
        limit => Err(Failure::invalid(format!(
            "entries_max: found {limit}, expected 0 in a subscription without an end; set until_end as well"
        ))),
    }
}

/// Returns the sequence at which a subscription that starts a room at `next` counts as caught up: the room's `end`, but
/// at most `entries_max` entries after `next`. Returns `None` if there is nothing to catch up on.
fn catch_up_end_sequence(next: u64, end: u64, entries_max: Option<u64>) -> Option<u64> {
    (next < end).then(|| entries_max.map_or(end, |limit| end.min(next + limit)))
}

/// Returns where the subscription starts in rooms that it does not resume. The default is to deliver only new entries.
fn requested_start(start: Option<&StartFrom>) -> From {
    start.and_then(|start| start.from).unwrap_or(From::Latest(unibus_proto::v1::Latest {}))
}

impl<E: Env> Subscription<E> {
    async fn open(&mut self, resume: &Resumption) -> Outcome<()> {
        let shards = self.service.shards().clone();
        match self.filter.as_subject() {
            Some(subject) => self.open_single_room(RoomLookup::Subject(subject), resume).await?,
            None => {
                // Replicas from before the subscription began could show a membership that had ended by then.
                let is_behind_origin =
                    self.log_times_ms().iter().zip(&self.origin.log_times_ms).any(|(own, at)| own < at);
                if self.needs_read_barrier() || is_behind_origin || self.seems_to_have_lost_a_room(resume) {
                    shards.barriers(shards.ids()).await?;
                }
                self.remember_log_times(resume);
                self.open_matching_rooms(resume).await?;
            }
        }
        Ok(())
    }

    async fn open_single_room(&mut self, wanted: RoomLookup, resume: &Resumption) -> Outcome<()> {
        // The subject may stand for another room by now, in which the position means nothing.
        let removed = resume
            .positions
            .keys()
            .find(|room| self.service.removed_room_permit(&self.user, &RoomLookup::Id(**room)).is_some());
        if let Some(room) = removed {
            return Err(self.service.no_access_failure(&self.user, &RoomLookup::Id(*room)));
        }
        let mut permit = self.service.permit(&self.caller, &wanted, Action::Read).await?;
        // A client that gives a position may go on while there is no leader to ask for the newest entry.
        if self.until_end || self.needs_read_barrier() && !resume.positions.contains_key(&permit.room) {
            permit = self.service.linearizable_permit(&self.caller, &wanted, Action::Read).await?;
        }
        self.single_room = Some(permit.room);
        self.remember_log_times(resume);
        self.open_room(permit, resume).await
    }

    /// Returns true if opening the subscription needs a read barrier, because its start or end depends on the newest
    /// committed entry.
    fn needs_read_barrier(&self) -> bool {
        self.until_end || !matches!(self.start, From::Earliest(_))
    }

    /// Returns true if the local replicas deny the user a room that is resumed. They may only be behind, and a room that
    /// counts as lost later skips deleted entries without an error.
    fn seems_to_have_lost_a_room(&self, resume: &Resumption) -> bool {
        resume.positions.keys().map(|room| RoomLookup::Id(*room)).any(|room| {
            self.service.local_permit(&self.user, &room, Action::Read).is_none()
                && self.service.removed_room_permit(&self.user, &room).is_none()
        })
    }

    fn log_times_ms(&self) -> Vec<u64> {
        let shards = self.service.shards();
        let time = |group| shards.group(group).map_or(0, |replica| replica.view(|machine| machine.log_time()));
        shards.ids().map(time).collect()
    }

    fn remember_log_times(&mut self, resume: &Resumption) {
        if !resume.has_origin {
            self.origin.log_times_ms = self.log_times_ms();
        }
    }

    /// Describes a subscription that has just begun, so that another node can continue it.
    fn opening(&self, resume: &Resumption) -> Opening {
        let start = Some(StartFrom { from: Some(self.origin.start) });
        let origin = SubscriptionOrigin { start, log_times_ms: self.origin.log_times_ms.clone() };
        // Every other start means the same at a later time.
        let is_latest = matches!(self.origin.start, From::Latest(_));
        let begun = self.rooms.iter().filter(|(room, _)| is_latest && !resume.positions.contains_key(room));
        let positions = begun.map(|(room, followed)| self.position_in(*room, followed)).collect();
        Opening { origin: Some(origin), positions }
    }

    async fn open_matching_rooms(&mut self, resume: &Resumption) -> Outcome<()> {
        for permit in self.matching_rooms()? {
            match self.open_room(permit, resume).await {
                // The user has lost the room, which this node has learned only now.
                Err(failure) if matches!(failure.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
                opened => opened?,
            }
        }
        for (&room, &next) in &resume.positions {
            if !self.rooms.contains_key(&room) {
                self.note_lost_room(room, next);
            }
        }
        Ok(())
    }

    /// The rooms that match the filter and that the user may read, according to the local replicas.
    fn matching_rooms(&self) -> Outcome<Vec<Permit>> {
        let mut found = Vec::new();
        for (subject, room) in self.service.subjects_with_prefix(&self.filter) {
            if self.filter.matches(&subject) {
                found.extend(self.service.local_permit(&self.user, &RoomLookup::Id(room), Action::Read));
            }
            if found.len() > ROOMS_PER_SUBSCRIPTION_MAX {
                return Err(self.too_many_rooms_failure());
            }
        }
        Ok(found)
    }

    fn too_many_rooms_failure(&self) -> Failure {
        let message = format!(
            "subscribe {}: more than {ROOMS_PER_SUBSCRIPTION_MAX} rooms match; use several narrower filters",
            self.filter
        );
        Failure::new(ErrorCode::QuotaExceeded, message)
    }

    /// Adds a room that the user may read when the stream opens, at its position in `resume` if it has one.
    async fn open_room(&mut self, permit: Permit, resume: &Resumption) -> Outcome<()> {
        let resumed = resume.positions.get(&permit.room);
        self.check_ephemeral_start(&permit, resumed.is_some())?;
        let (next, may_skip_deleted) = match resumed {
            Some(&next) => {
                let is_interrupted =
                    resume.interrupted.contains(&permit.room) || !self.absences_ahead(&permit, next)?.is_empty();
                self.validate_resume_sequence(&permit, if is_interrupted { next.max(permit.row.floor) } else { next })
                    .await?;
                (next, is_interrupted)
            }
            None if resume.has_origin && self.single_room.is_none() => {
                (self.start_of_joined_room(&permit).await?, true)
            }
            None => {
                let starts_at_oldest_kept = matches!(self.start, From::Earliest(_) | From::TimeMs(_));
                (self.service.start_position(&permit, self.start).await?, starts_at_oldest_kept)
            }
        };
        let catch_up_end = catch_up_end_sequence(next, permit.row.next_sequence, self.entries_max);
        self.follow(permit, next, may_skip_deleted, catch_up_end).await
    }

    /// Checks that a subscription can resume a room at the sequence `next`. A sequence beyond the end of the local
    /// replica is checked again after a read barrier, because this node may be behind.
    async fn validate_resume_sequence(&self, permit: &Permit, next: u64) -> Outcome<()> {
        if next <= permit.row.next_sequence {
            return super::messages::check_sequence_in_range(&permit.row, next);
        }
        let now = self.service.linearizable_permit(&self.caller, &RoomLookup::Id(permit.room), Action::Read).await?;
        super::messages::check_sequence_in_range(&now.row, next)
    }

    async fn follow(
        &mut self,
        permit: Permit,
        next: u64,
        may_skip_deleted: bool,
        catch_up_end: Option<u64>,
    ) -> Outcome<()> {
        if self.rooms.len() >= ROOMS_PER_SUBSCRIPTION_MAX {
            return Err(self.too_many_rooms_failure());
        }
        let listening = self.listen(&permit).await?;
        let announcement = self.announce_replier(&permit)?;
        let member_since = permit.member_since_sequence();
        let Permit { room, shard, row, .. } = permit;
        self.registration.follow(room);
        self.rooms_catching_up += usize::from(catch_up_end.is_some());
        let subject = row.subject.into();
        let known_end = row.next_sequence;
        let followed = FollowedRoom {
            shard,
            subject,
            next,
            known_end,
            may_skip_deleted,
            catch_up_end,
            member_since,
            mode: DeliveryMode::Behind,
            listening,
            announcement,
        };
        self.rooms.insert(room, followed);
        self.rooms_behind.push_back(room);
        Ok(())
    }

    /// Adds a room that was created, or that the user has got the right to read, while the stream is open.
    async fn follow_joined_room(&mut self, permit: Permit) -> Outcome<()> {
        let is_selected = permit.row.subject.parse().is_ok_and(|subject| self.filter.matches(&subject));
        if self.single_room.is_some() || !is_selected {
            return Ok(());
        }
        match self.lost_rooms.remove(&permit.room) {
            // A position from another node may lie beyond this replica's end. The subscriber drops what is repeated.
            Some(next) => {
                let next = next.min(permit.row.next_sequence);
                self.follow(permit, next, self.accepts_interruptions, None).await
            }
            None => {
                let next = self.start_of_joined_room(&permit).await?;
                self.follow(permit, next, true, None).await
            }
        }
    }
}
