//! The task of a publisher: takes messages, sends batches, waits, fails over.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use unibus_proto::code::Retry;
use unibus_proto::id::{GroupId, ProducerId, RoomId};
use unibus_proto::limits::PRODUCER_LIFETIME;
use unibus_proto::v1::{PublishRequest, PublishResponse};

use super::inbox::{Command, FlushThreshold, Inbox};
use super::resume::ResumePoint;
use super::stream::{Lane, LaneReply};
use super::window::{Verdict, Window};
use crate::error::reason::PUBLISHER_STOPPED;
use crate::transport::core::Core;
use crate::transport::failover::{Deadline, Failover};
use crate::transport::nodes::Target;
use crate::transport::platform::{Platform, random};
use crate::{ClientEvent, Error, ErrorCode};

/// Resends in a row without an answer; more mean that the order is not the problem.
const RESENDS_MAX: u32 = 3;
/// Opening times tried in a row; more refusals are not caused by clocks.
const STAMPS_MAX: u32 = 3;

enum Event {
    /// Commands are queued (`true`), or there will be no more.
    Commands(bool),
    Answer(LaneReply),
    Time,
}

/// The producer that numbers a publisher's messages.
pub(super) struct Producer {
    pub id: ProducerId,
    /// The caller chose the id, so no other producer may replace it.
    pub is_chosen: bool,
    /// Time for which nodes remember it after its last message; `None`: a day.
    pub kept: Option<Duration>,
    /// Time to live of the messages in milliseconds; 0 = no limit.
    pub ttl_ms: u64,
    /// Number of the first message.
    pub first: u64,
    /// The state from which another run can resume; the publisher reads it.
    pub point: Arc<Mutex<ResumePoint>>,
    /// The last refusal for lack of space, until a message is answered; the publisher reads it.
    pub no_space: Arc<Mutex<Option<Error>>>,
}

pub(super) struct Actor<P: Platform> {
    core: Arc<Core<P>>,
    room: RoomId,
    shard: GroupId,
    producer: Producer,
    /// Set when number 1 is first sent, by the nodes' clocks.
    opened_ms: Option<u64>,
    /// The time at which number 1 was first sent, by this machine's monotonic clock.
    first_sent: Duration,
    patience: Duration,
    window: Window,
    inbox: Inbox,
    inbox_open: bool,
    /// The messages that must arrive before the task has anything to do with them.
    threshold: FlushThreshold,
    /// The time at which waiting messages are sent although they fill no request.
    paced_until: Option<Duration>,
    lane: Option<Lane>,
    reply: mpsc::UnboundedSender<LaneReply>,
    answers: mpsc::UnboundedReceiver<LaneReply>,
    flushes: VecDeque<(u64, oneshot::Sender<Result<(), Error>>)>,
    failed: Option<Error>,
    /// A message may be stored although the publisher has failed.
    is_in_doubt: bool,
    failover: Failover,
    last_error: Option<Error>,
    paused_until: Duration,
    /// The deadline of the oldest unresolved message, from the time at which it became the oldest.
    deadline: Deadline,
    /// Time of the last request or answer.
    heard_at: Duration,
    /// The leader is elsewhere, or the stream's token is about to end: change streams once no request is in flight.
    moving: bool,
    resends: u32,
    stamps: u32,
    alarm: Option<(Duration, BoxFuture<'static, ()>)>,
}

impl<P: Platform> Actor<P> {
    pub fn new(
        core: Arc<Core<P>>,
        room: RoomId,
        shard: GroupId,
        producer: Producer,
        patience: Duration,
        inbox: Inbox,
    ) -> Self {
        let (reply, answers) = mpsc::unbounded_channel();
        Self {
            core,
            room,
            shard,
            window: Window::new(producer.first),
            producer,
            opened_ms: None,
            first_sent: Duration::ZERO,
            patience,
            inbox,
            inbox_open: true,
            threshold: FlushThreshold::ANY,
            paced_until: None,
            lane: None,
            reply,
            answers,
            flushes: VecDeque::new(),
            failed: None,
            is_in_doubt: false,
            failover: Failover::default(),
            last_error: None,
            paused_until: Duration::ZERO,
            deadline: Deadline::new(patience),
            heard_at: Duration::ZERO,
            moving: false,
            resends: 0,
            stamps: 0,
            alarm: None,
        }
    }

    pub async fn run(mut self) {
        while self.inbox_open || !self.window.is_empty() {
            self.take_all();
            if !self.flushes.is_empty() || !self.inbox_open {
                self.window.hurry();
            }
            self.pump().await;
            self.answer_flushes();
            match self.wait().await {
                Event::Commands(open) => self.inbox_open = open,
                Event::Answer(LaneReply::Response(tag, response)) => {
                    // Takes commands that arrived before the answer rather than because of it: the window recognizes
                    // a steady stream by them.
                    self.take_all();
                    self.heard(tag, &response).await;
                }
                Event::Answer(LaneReply::Broken(error)) => self.lose_lane(error).await,
                Event::Time => self.check_time().await,
            }
        }
        self.answer_flushes();
    }

    fn take_all(&mut self) {
        while let Some(command) = self.inbox.try_next() {
            self.take(command);
        }
    }

    fn take(&mut self, command: Command) {
        match command {
            Command::Push(push) => match &self.failed {
                Some(error) => drop(push.done.send(Err(never_sent(error)))),
                None => {
                    if self.window.is_empty() {
                        let now = self.core.platform.now();
                        self.deadline = Deadline::new(now + self.patience);
                        self.replace_forgotten(now);
                    }
                    self.window.push(push);
                }
            },
            Command::Flush(done) => self.flushes.push_back((self.window.end(), done)),
        }
    }

    /// Replaces the producer after a long silence, as nodes may have forgotten it: the next message is the first of a
    /// new producer. If that were found out later, with an answer lost in between, nobody could tell whether the
    /// message was stored.
    fn replace_forgotten(&mut self, now: Duration) {
        let silence = now.saturating_sub(self.heard_at);
        let is_doubted = self.producer.kept.is_some_and(|kept| silence > kept / 2);
        if is_doubted && !self.producer.is_chosen && self.window.end() > 1 {
            self.reopen();
        }
    }

    fn reopen(&mut self) {
        let answered = self.window.answered();
        self.window.reopen();
        self.producer.id = ProducerId(random(&self.core.platform));
        self.opened_ms = None;
        self.note(|point| {
            point.before += answered;
            point.producer = self.producer.id;
        });
    }

    fn note(&self, change: impl FnOnce(&mut ResumePoint)) {
        change(&mut self.producer.point.lock());
    }

    /// Sets the time at which the producer opens, `ms` by the nodes' clocks.
    fn stamp(&mut self, ms: u64) -> u64 {
        if self.opened_ms.replace(ms).is_none() {
            self.first_sent = self.core.platform.now_with_suspensions();
        }
        self.note(|point| point.opened_ms = ms);
        ms
    }

    fn answer_flushes(&mut self) {
        let resolved = |window: &Window, end: u64| window.is_empty() || window.first() >= end;
        while let Some((_, done)) = self.flushes.pop_front_if(|(end, _)| resolved(&self.window, *end)) {
            let failed = self.failed.clone().map(|error| if self.is_in_doubt { error.unanswered() } else { error });
            let _ = done.send(failed.map_or(Ok(()), Err));
        }
    }

    /// Sends every batch that can be sent now.
    async fn pump(&mut self) {
        self.threshold = FlushThreshold::ANY;
        self.paced_until = None;
        if self.window.is_empty() || self.core.platform.now() < self.paused_until {
            return;
        }
        let now = self.core.platform.now();
        self.moving |= self.lane.as_ref().is_some_and(|lane| now >= lane.renew_at || lane.is_abandoned());
        if self.moving && self.window.in_flight() == 0 {
            self.drop_lane();
        }
        if self.lane.is_none() && !self.open_lane().await {
            return;
        }
        while !self.moving {
            let batch = match self.window.batch(now) {
                Ok(batch) => batch,
                Err(missing) => {
                    self.threshold = missing;
                    self.paced_until = self.window.paced_until().filter(|until| now < *until);
                    return;
                }
            };
            if batch.resent > 0 {
                self.core.events.emit(ClientEvent::Resent { count: batch.resent });
            }
            let count = batch.messages.len();
            let opened_ms = self.opened_ms.unwrap_or_else(|| self.stamp(self.core.cluster_ms()));
            let request = PublishRequest {
                request: 0,
                room_id: self.room.to_bytes(),
                producer_id: self.producer.id.to_bytes(),
                opened_ms,
                first_number: batch.first,
                messages: batch.messages,
                kept_ms: self.producer.kept.map_or(0, |kept| kept.as_millis() as u64),
                traceparents: batch.traceparents,
                ttl_ms: self.producer.ttl_ms,
                ..PublishRequest::default()
            };
            let Some(lane) = &self.lane else { return };
            let now = self.core.platform.now();
            if self.window.in_flight() == 0 {
                self.heard_at = now;
            }
            match lane.submit(request, &self.reply) {
                Ok(tag) => self.window.note_sent(tag, batch.first, count, now),
                Err(error) => return self.lose_lane(error).await,
            }
        }
    }

    /// Chooses a node and opens the stream to it; on failure, sets the time of the next attempt.
    async fn open_lane(&mut self) -> bool {
        let node = match self.core.node(&self.core.leader_target(self.shard)).await {
            Ok(node) => node,
            Err(error) => {
                self.pause(error);
                return false;
            }
        };
        match self.core.lane(&node).await {
            Ok(lane) => {
                self.failover.arrive(&self.core, &lane.node);
                self.lane = Some(lane);
                true
            }
            Err((generation, error)) => {
                self.fail_at(&node.address, generation, error).await;
                false
            }
        }
    }

    async fn wait(&mut self) -> Event {
        let wake_at = self.wake_at();
        // A timer that fires a little early costs less than a new one for each answer.
        let early = self.core.config.answer_timeout / 2;
        let serves = |at: Duration| wake_at.is_none_or(|wanted| at <= wanted && wanted <= at + early);
        if !self.alarm.as_ref().is_some_and(|(at, _)| serves(*at)) {
            let after = |at: Duration| at.saturating_sub(self.core.platform.now());
            self.alarm = wake_at.map(|at| (at, self.core.platform.sleep(after(at))));
        }
        let alarm = async {
            match &mut self.alarm {
                Some((_, sleep)) => sleep.await,
                None => std::future::pending().await,
            }
        };
        let event = tokio::select! {
            biased;
            Some(answer) = self.answers.recv() => Event::Answer(answer),
            open = self.inbox.wait(self.threshold), if self.inbox_open => Event::Commands(open),
            () = alarm => Event::Time,
        };
        if matches!(event, Event::Time) {
            self.alarm = None;
        }
        event
    }

    /// The time at which something must be done even if nothing arrives.
    fn wake_at(&self) -> Option<Duration> {
        if self.window.is_empty() {
            return None;
        }
        let next = match self.silent_at() {
            None => self.window.lingers_until().unwrap_or_default().max(self.paused_until),
            Some(silent_at) => self.paced_until.map_or(silent_at, |paced| paced.min(silent_at)),
        };
        Some(self.gives_up().min(next))
    }

    /// The stream on which requests are in flight.
    fn busy_lane(&self) -> Option<&Lane> {
        self.lane.as_ref().filter(|_| self.window.in_flight() > 0)
    }

    /// The time at which the requests in flight are sent elsewhere, unless the node is heard before.
    fn silent_at(&self) -> Option<Duration> {
        self.busy_lane().map(|lane| lane.watch.silent_at(self.heard_at, self.core.config.answer_timeout))
    }

    /// The time at which the publisher fails, unless the node is heard before.
    fn gives_up(&self) -> Duration {
        let at = self.deadline.at();
        self.busy_lane().map_or(at, |lane| lane.watch.postponed(at, self.heard_at, self.core.config.answer_timeout))
    }

    async fn check_time(&mut self) {
        let now = self.core.platform.now();
        if self.window.is_empty() {
            return;
        }
        if self.silent_at().is_some_and(|at| now >= at) {
            if let Some(lane) = &self.lane {
                lane.abandon();
                self.core.note_silence(&lane.node);
            }
            self.lose_lane(Error::lost("publish: the node does not answer")).await;
        } else if now >= self.gives_up() {
            let lost = || Error::lost("publish: no answer before the timeout");
            let error = self.last_error.clone().unwrap_or_else(lost);
            self.fail(error);
        } else if self.window.in_flight() == 0 && now >= self.paused_until {
            self.window.rewind();
        }
    }

    async fn heard(&mut self, tag: u64, response: &PublishResponse) {
        let (first, now) = (self.window.first(), self.core.platform.now());
        self.credit_attempt();
        self.heard_at = now;
        let verdict = self.window.answer(tag, response, now);
        if self.window.first() > first {
            self.deadline = Deadline::new(now + self.patience);
            (self.resends, self.stamps, self.last_error) = (0, 0, None);
            *self.producer.no_space.lock() = None;
            self.failover.succeed();
            if let Some(lane) = &self.lane {
                self.core.nodes().note_success(&lane.node);
            }
        }
        match verdict {
            Verdict::Go => self.follow_leader(response.leader),
            Verdict::Resend(_) if self.resends < RESENDS_MAX => self.resends += 1,
            Verdict::Resend(error) => self.pause(error),
            Verdict::Retry(error) => self.retry(error).await,
            Verdict::Reopen if !self.producer.is_chosen => self.reopen(),
            Verdict::Reopen => self.fail(Error::new(
                ErrorCode::UnknownProducer,
                "publish: the named producer has expired in this room; open a new producer",
            )),
            Verdict::NotOpened(error) => self.stamp_again(error, response.time_ms),
            Verdict::Fatal(error) => self.fail(error),
        }
    }

    /// Handles a refusal of number 1 at `time_ms` because of its opening time, which was too old or is in the future.
    /// The producer keeps its id, so that an earlier attempt that is still on its way does not store a second
    /// message.
    fn stamp_again(&mut self, error: Error, time_ms: u64) {
        let kept_ms = self.producer.kept.unwrap_or(PRODUCER_LIFETIME).as_millis() as u64;
        // An opening time in the future came from a wrong clock, and says nothing about the producer's age.
        let elapsed = self.core.platform.now_with_suspensions().saturating_sub(self.first_sent);
        let age_ms = |opened_ms: u64| time_ms.checked_sub(opened_ms).unwrap_or(elapsed.as_millis() as u64);
        // For as long as nodes would remember the producer, a refusal as unknown means that no attempt was stored.
        let is_certain = |opened_ms: u64| !self.window.is_doubtful() || age_ms(opened_ms) < kept_ms;
        if self.stamps == STAMPS_MAX || !self.opened_ms.is_some_and(is_certain) {
            return self.fail(error);
        }
        self.stamps += 1;
        self.core.note_cluster_ms(time_ms);
        self.stamp(time_ms);
    }

    /// Handles the failure of a request; the stream itself still works.
    async fn retry(&mut self, error: Error) {
        if let Some(leader) = error.leader {
            self.core.nodes().note_leader(self.shard, leader.0);
        }
        let is_repeated = self.last_error.as_ref().is_some_and(|last| last.code == error.code);
        match error.code {
            // The leader's disk is full, which is no reason to leave this node: it forwards to the next leader.
            ErrorCode::RateLimited | ErrorCode::DiskFull => self.pause(error),
            // A burst passes, and leaving would lose the answers to the other requests in flight.
            ErrorCode::Overloaded if !is_repeated => self.pause(error),
            _ => self.lose_lane(error).await,
        }
    }

    fn follow_leader(&mut self, leader: u64) {
        let Some(lane) = &self.lane else { return };
        if leader == 0 || self.core.config.pin.is_some() {
            return;
        }
        let mut nodes = self.core.nodes();
        nodes.note_leader(self.shard, leader);
        if nodes.id_of(&lane.node).is_none_or(|id| id.0 == leader) {
            return;
        }
        let better = nodes.pick(&self.core.platform, &Target::Prefer(leader.into()));
        self.moving |= better.is_ok_and(|node| node.address != lane.node);
    }

    fn drop_lane(&mut self) {
        self.lane = None;
        self.moving = false;
        self.window.lose_connection();
        // Answers that still arrive from the old stream are ignored.
        (self.reply, self.answers) = mpsc::unbounded_channel();
    }

    fn credit_attempt(&mut self) {
        if let Some(lane) = &self.lane {
            self.deadline.note_attempt(self.heard_at, &lane.watch);
        }
    }

    async fn lose_lane(&mut self, error: Error) {
        self.credit_attempt();
        let lane = self.lane.take();
        self.drop_lane();
        if let Some(lane) = lane {
            self.fail_at(&lane.node, lane.generation, error).await;
        }
    }

    async fn fail_at(&mut self, address: &str, generation: u64, error: Error) {
        if !self.failover.signs_in_anew(&self.core, generation, &error).await {
            self.failover.leave(&self.core, address, &error);
            self.pause(error);
        }
    }

    /// Waits before the next attempt, unless the error is final.
    fn pause(&mut self, error: Error) {
        let is_signed_out = error.code == ErrorCode::Unauthenticated && !self.failover.may_sign_in();
        if is_signed_out || matches!(error.code.retry(), Retry::Never) {
            return self.fail(error);
        }
        let after = self.failover.pause(&self.core.platform, &error);
        self.paused_until = self.core.platform.now() + after;
        if error.code == ErrorCode::DiskFull {
            *self.producer.no_space.lock() = Some(error.clone());
            // An attempt that is in flight at the deadline would turn a certain refusal into an unknown outcome.
            if self.paused_until + after / 2 > self.deadline.at() {
                self.paused_until += after;
            }
        }
        self.core.events.emit(ClientEvent::Retrying { why: error.clone(), after });
        self.last_error = Some(error.or_said(self.last_error.take()));
    }

    fn fail(&mut self, error: Error) {
        self.is_in_doubt |= self.window.fail_all(&error);
        self.failed = Some(error);
    }
}

/// The publisher's error, for a message that was never sent.
fn never_sent(error: &Error) -> Error {
    let code = if error.code == ErrorCode::OutcomeUnknown { ErrorCode::Invalid } else { error.code };
    Error::new(code, format!("{PUBLISHER_STOPPED}{error}"))
}
