//! Subscriptions: how they open, and the rooms that they follow. `stream.rs` delivers the entries.
//!
//! Per room, the next wanted sequence is the only state that counts. Entries below it are skipped; when the live tail
//! begins above it, the gap is read from the segments. This one mechanism joins history to the live tail, lets a slow
//! subscriber catch up, and survives a snapshot.

mod ephemeral;
mod position;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::request::Selector;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{
    Heartbeat, StartFrom, SubscribeRequest, SubscribeResponse, start_from::From, subscribe_response,
};
use unibus_raft_store::env::{Env, InstantOf, now};

use crate::delivery::ephemeral::Listening;
use crate::delivery::fanout::{Item, Mailbox, Registration};
use crate::service::permit::{Action, Permit, Wanted};
use crate::service::{Caller, Failure, Outcome, Service};

/// Most rooms of one subscription: its state per room must stay bounded.
const ROOMS_MAX: usize = 20_000;

/// An open subscription; call [`next`](Self::next) until it returns `None`.
pub struct Subscription<E: Env> {
    service: Service<E>,
    caller: Caller,
    user: Handle,
    filter: SubjectFilter,
    /// The room, when the filter is a subject: the stream ends with the room's end.
    single: Option<RoomId>,
    start: From,
    until_end: bool,
    /// The number of entries after which a room ends before its head.
    entries_max: Option<u64>,
    /// Limits the messages of ephemeral rooms to those of a requester or a replier.
    selector: Option<Selector>,
    mailbox: Arc<Mailbox>,
    woken: mpsc::Receiver<()>,
    registration: Registration,
    rooms: BTreeMap<RoomId, Followed<E>>,
    /// Rooms to be read from the segments, in turn.
    behind: VecDeque<RoomId>,
    /// Number of rooms whose head at the time of subscribing has not been delivered yet.
    targets: usize,
    caught_up: bool,
    /// Log time of each group when the subscription began: rooms created later start at 0.
    opened_ms: BTreeMap<GroupId, u64>,
    /// Items from the mailbox that were not processed yet.
    taken: VecDeque<Item>,
    out: VecDeque<SubscribeResponse>,
    /// Bytes of the entries in the last batch of `out`.
    filled_bytes: usize,
    history_turn: bool,
    audited: InstantOf<E>,
    /// Silence after which a sign of life is sent.
    heartbeat: Duration,
    ended: bool,
}

/// The way in which a room is followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Read from the segments; the mailbox ignores the room.
    Behind,
    /// The head was reached and the mailbox takes entries: one more read closes the gap in between.
    Joining,
    /// Read from the mailbox.
    Live,
    /// The user is no longer a member; the position is kept in case they return.
    Left,
}

/// A room of a subscription.
struct Followed<E: Env> {
    shard: GroupId,
    subject: Arc<str>,
    /// The next wanted sequence.
    next: u64,
    /// The sequence after the highest that is known to exist.
    wanted: u64,
    /// Set while a room that starts at its oldest entry has delivered nothing: the floor may move the start.
    may_move: bool,
    /// The sequence after the head at the time of subscribing, or after `entries_max` entries, until it is reached.
    target: Option<u64>,
    mode: Mode,
    /// Listening to an ephemeral room, while the user is a member.
    listening: Option<Listening<E>>,
}

impl<E: Env> Service<E> {
    /// Opens a subscription.
    pub async fn subscribe(&self, caller: &Caller, request: SubscribeRequest) -> Outcome<Subscription<E>> {
        self.check_running()?;
        let (user, _) = caller.user()?;
        let filter: SubjectFilter = request.filter.parse()?;
        let entries_max = entries_max(&request)?;
        let selector = request.selector.as_ref().map(Selector::from_wire).transpose();
        let selector = selector.map_err(|error| Failure::invalid(format!("subscribe: {error}")))?;
        let mut resume = position::resumed(&request)?;
        let restore = self.move_to_cuts(user, &request, &mut resume).await?;
        let (mailbox, woken) = Mailbox::new();
        let registration = self.inner.registry.register(user, &filter, Arc::clone(&mailbox))?;
        let mut subscription = Subscription {
            service: self.clone(),
            caller: caller.clone(),
            user: user.clone(),
            filter,
            single: None,
            start: start(request.start.as_ref()),
            until_end: request.until_end,
            entries_max,
            selector,
            mailbox,
            woken,
            registration,
            rooms: BTreeMap::new(),
            behind: VecDeque::new(),
            targets: 0,
            caught_up: false,
            opened_ms: BTreeMap::new(),
            taken: VecDeque::new(),
            out: VecDeque::new(),
            filled_bytes: 0,
            history_turn: false,
            audited: now::<E>(),
            heartbeat: stream::heartbeat(request.heartbeat_ms),
            ended: false,
        };
        if restore.is_some() {
            subscription.out.push_back(stream::element(subscribe_response::Item::Heartbeat(Heartbeat { restore })));
        }
        subscription.open(&resume).await?;
        Ok(subscription)
    }
}

fn entries_max(request: &SubscribeRequest) -> Outcome<Option<u64>> {
    match request.entries_max {
        0 => Ok(None),
        limit if request.until_end => Ok(Some(limit.into())),
        limit => Err(Failure::invalid(format!(
            "entries_max: found {limit}, expected 0 in a subscription without an end; set until_end as well"
        ))),
    }
}

/// The sequence after the history that a room delivers from `next` on; `None` if there is none.
fn target(next: u64, end: u64, entries_max: Option<u64>) -> Option<u64> {
    (next < end).then(|| entries_max.map_or(end, |limit| end.min(next + limit)))
}

/// The start of rooms without a position of their own.
fn start(start: Option<&StartFrom>) -> From {
    start.and_then(|start| start.from).unwrap_or(From::Latest(unibus_proto::v1::Latest {}))
}

impl<E: Env> Subscription<E> {
    async fn open(&mut self, resume: &BTreeMap<RoomId, u64>) -> Outcome<()> {
        let shards = self.service.shards().clone();
        match self.filter.as_subject() {
            Some(subject) => self.open_single(Wanted::Subject(subject), resume).await?,
            None => {
                if self.needs_newest() {
                    shards.barriers(shards.ids()).await?;
                }
                self.remember_log_times();
                self.open_all(resume).await?;
            }
        }
        if self.rooms.values().any(|followed| followed.listening.is_some()) {
            self.service.inner.ephemeral.told().await;
        }
        Ok(())
    }

    async fn open_single(&mut self, wanted: Wanted, resume: &BTreeMap<RoomId, u64>) -> Outcome<()> {
        // The subject may stand for another room by now, in which the position means nothing.
        let removed = resume.keys().find(|room| self.service.removed(&self.user, &Wanted::Id(**room)).is_some());
        if let Some(room) = removed {
            return Err(self.service.gone(&self.user, &Wanted::Id(*room)));
        }
        let mut permit = self.service.permit(&self.caller, &wanted, Action::Read).await?;
        // A client that gives a position may go on while there is no leader to ask for the newest entry.
        if self.until_end || self.needs_newest() && !resume.contains_key(&permit.room) {
            permit = self.service.permit_now(&self.caller, &wanted, Action::Read).await?;
        }
        self.single = Some(permit.room);
        self.remember_log_times();
        self.open_room(permit, resume).await
    }

    /// Returns true if the answer depends on what is committed right now.
    fn needs_newest(&self) -> bool {
        self.until_end || !matches!(self.start, From::Earliest(_))
    }

    fn remember_log_times(&mut self) {
        let shards = self.service.shards();
        let time = |group| Some((group, shards.group(group).ok()?.view(|machine| machine.log_time())));
        self.opened_ms = shards.ids().filter_map(time).collect();
    }

    async fn open_all(&mut self, resume: &BTreeMap<RoomId, u64>) -> Outcome<()> {
        for permit in self.matching()? {
            self.open_room(permit, resume).await?;
        }
        Ok(())
    }

    /// The rooms that match the filter and that the user may read, according to the local replicas.
    fn matching(&self) -> Outcome<Vec<Permit>> {
        let mut found = Vec::new();
        for (subject, room) in self.service.subjects_below(&self.filter) {
            if self.filter.matches(&subject) {
                found.extend(self.service.permit_here(&self.user, &Wanted::Id(room), Action::Read));
            }
            if found.len() > ROOMS_MAX {
                return Err(self.too_many_rooms());
            }
        }
        Ok(found)
    }

    fn too_many_rooms(&self) -> Failure {
        let message =
            format!("subscribe {}: more than {ROOMS_MAX} rooms match; use several narrower filters", self.filter);
        Failure::new(ErrorCode::QuotaExceeded, message)
    }

    /// Follows a room that existed when the subscription began.
    async fn open_room(&mut self, permit: Permit, resume: &BTreeMap<RoomId, u64>) -> Outcome<()> {
        let resumed = resume.get(&permit.room);
        self.check_live(&permit, resumed.is_some())?;
        let next = match resumed {
            Some(&next) => self.check_resumed(&permit, next).await?,
            None => self.service.start_position(&permit, self.start).await?,
        };
        let target = target(next, permit.row.next_sequence, self.entries_max);
        let may_move = resumed.is_none() && self.takes_what_is_kept();
        self.follow(permit, next, may_move, target).await
    }

    /// Returns true if rooms start at the oldest kept entry, rather than at a given position.
    fn takes_what_is_kept(&self) -> bool {
        matches!(self.start, From::Earliest(_) | From::TimeMs(_))
    }

    /// Checks a position to resume from. One above the local head is checked again after a barrier: this node may be
    /// behind.
    async fn check_resumed(&self, permit: &Permit, next: u64) -> Outcome<u64> {
        if next > permit.row.next_sequence {
            let now = self.service.permit_now(&self.caller, &Wanted::Id(permit.room), Action::Read).await?;
            super::messages::check_position(&now.row, next)?;
        } else {
            super::messages::check_position(&permit.row, next)?;
        }
        Ok(next)
    }

    async fn follow(&mut self, permit: Permit, next: u64, may_move: bool, target: Option<u64>) -> Outcome<()> {
        if self.rooms.len() >= ROOMS_MAX {
            return Err(self.too_many_rooms());
        }
        let listening = self.listen(&permit).await?;
        let Permit { room, shard, row, .. } = permit;
        self.registration.follow(room);
        self.targets += usize::from(target.is_some());
        let subject = row.subject.into();
        let wanted = row.next_sequence;
        let followed = Followed { shard, subject, next, wanted, may_move, target, mode: Mode::Behind, listening };
        self.rooms.insert(room, followed);
        self.behind.push_back(room);
        Ok(())
    }

    /// Follows a room that was created, or that the user got access to, after the subscription began.
    async fn pick_up(&mut self, room: RoomId) -> Outcome<()> {
        if self.single.is_some_and(|single| single != room) || self.rooms.contains_key(&room) {
            return Ok(());
        }
        let Some(permit) = self.service.find_in_shards(&self.user, room) else { return Ok(()) };
        if !permit.row.subject.parse().is_ok_and(|subject| self.filter.matches(&subject)) {
            return Ok(());
        }
        let is_new = permit.row.created_ms > self.opened_ms.get(&permit.shard).copied().unwrap_or(0);
        let may_move = is_new || self.takes_what_is_kept();
        let next = match self.start {
            _ if is_new => permit.row.floor,
            // Entries stored after the subscription began, from the user's addition on.
            From::Latest(_) => permit.since().max(permit.row.floor),
            start => self.service.start_position(&permit, start).await.unwrap_or(permit.since()),
        };
        self.follow(permit, next, may_move, None).await
    }
}
