//! The background task of a publisher for a stored room. It sends the queued messages in batches, handles the answers,
//! and fails over to another node.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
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
use super::stream::{PublishStream, StreamReply};
use super::window::{NextAction, Window};
use crate::error::reason::PUBLISHER_STOPPED;
use crate::transport::core::Core;
use crate::transport::failover::{Deadline, Failover};
use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::{ClientEvent, Error, ErrorCode};

/// Maximum number of immediate resends in a row without progress. Beyond that, reordered requests are not the cause, so
/// the task pauses before each attempt.
const IMMEDIATE_RESENDS_MAX: u32 = 3;
/// Maximum number of times in a row that a publisher corrects its start time after the nodes have refused it as too old
/// or in the future. Further refusals are not caused by a wrong clock.
const OPENING_TIME_CORRECTIONS_MAX: u32 = 3;

#[allow(clippy::large_enum_variant, reason = "answers are the common case")]
enum TaskEvent {
    /// Commands are queued (`true`), or the publisher was dropped and no more will come (`false`).
    Commands(bool),
    Answer(StreamReply),
    Timer,
}

/// The id and the settings of the producer under which a publisher numbers its messages.
pub(super) struct Producer {
    pub id: ProducerId,
    /// True if the caller chose the id. The task then never replaces the producer with a new one.
    pub has_caller_chosen_id: bool,
    /// How long the nodes remember the producer after its last message; `None` means a day.
    pub remembered_for: Option<Duration>,
    /// The producer sequence number that this publisher gives to its first message under `id`.
    pub first_number: u64,
    /// The point from which a later publisher can resume this one's work. The background task updates it, and the
    /// `Publisher` reads it.
    pub point: Arc<Mutex<ResumePoint>>,
    /// The latest refusal because a room or disk is full. The task clears it once a message is answered, and the
    /// `Publisher` reads it.
    pub no_space_error: Arc<Mutex<Option<Error>>>,
    /// Number of earlier producers that the nodes have lost. The task counts them, and the sealing stage reads it.
    pub losses: Arc<AtomicU64>,
    /// The task sets this when it fails, before it answers any message with that error.
    pub is_retired: Arc<AtomicBool>,
}

pub(super) struct PublishTask {
    core: Arc<Core>,
    room: RoomId,
    shard: GroupId,
    producer: Producer,
    /// The time at which the producer id was first used, in milliseconds since the Unix epoch by the nodes' clocks.
    /// `None` until the first request is sent.
    opened_ms: Option<u64>,
    /// The time at which the producer's first request was sent, by this machine's monotonic clock.
    first_sent_at: Duration,
    timeout: Duration,
    window: Window,
    inbox: Inbox,
    inbox_open: bool,
    /// How many messages or bytes must arrive in the inbox before the task is woken.
    threshold: FlushThreshold,
    /// The time at which waiting messages are sent even if they are too few to fill a request.
    paced_until: Option<Duration>,
    stream: Option<PublishStream>,
    reply: mpsc::UnboundedSender<StreamReply>,
    answers: mpsc::UnboundedReceiver<StreamReply>,
    flushes: VecDeque<(u64, oneshot::Sender<Result<(), Error>>)>,
    failure: Option<Error>,
    /// True if the publisher has failed, and a failed message may have been stored nevertheless.
    has_unknown_outcome: bool,
    failover: Failover,
    last_error: Option<Error>,
    paused_until: Duration,
    /// The deadline for the oldest unanswered message. It counts from the time at which that message became the oldest.
    deadline: Deadline,
    /// The time of the last answer, or of the last request that was sent while none was in flight.
    last_activity_at: Duration,
    /// True if the task must change to another stream once no request is in flight, because another node is the leader,
    /// the stream's token is about to expire, or the stream was abandoned.
    must_change_stream: bool,
    resends_in_a_row: u32,
    opening_corrections: u32,
    timer: Option<(Duration, BoxFuture<'static, ()>)>,
}

impl PublishTask {
    pub fn new(
        core: Arc<Core>,
        room: RoomId,
        shard: GroupId,
        producer: Producer,
        timeout: Duration,
        inbox: Inbox,
    ) -> Self {
        let (reply, answers) = mpsc::unbounded_channel();
        Self {
            core,
            room,
            shard,
            window: Window::new(producer.first_number),
            producer,
            opened_ms: None,
            first_sent_at: Duration::ZERO,
            timeout,
            inbox,
            inbox_open: true,
            threshold: FlushThreshold::ANY,
            paced_until: None,
            stream: None,
            reply,
            answers,
            flushes: VecDeque::new(),
            failure: None,
            has_unknown_outcome: false,
            failover: Failover::default(),
            last_error: None,
            paused_until: Duration::ZERO,
            deadline: Deadline::new(timeout),
            last_activity_at: Duration::ZERO,
            must_change_stream: false,
            resends_in_a_row: 0,
            opening_corrections: 0,
            timer: None,
        }
    }

    pub async fn run(mut self) {
        while self.inbox_open || !self.window.is_empty() {
            self.drain_inbox();
            if !self.flushes.is_empty() || !self.inbox_open {
                self.window.stop_lingering();
            }
            self.send_batches().await;
            self.resolve_finished_flushes();
            match self.wait_for_event().await {
                TaskEvent::Commands(open) => self.inbox_open = open,
                TaskEvent::Answer(StreamReply::Response(tag, response)) => {
                    // First takes the commands that arrived before the answer rather than in reaction to it. The window
                    // recognizes a steady flow of messages by them.
                    self.drain_inbox();
                    self.handle_response(tag, &response).await;
                }
                TaskEvent::Answer(StreamReply::Broken(error)) => self.handle_stream_failure(error).await,
                TaskEvent::Timer => self.handle_timer().await,
            }
        }
        self.resolve_finished_flushes();
    }

    fn drain_inbox(&mut self) {
        while let Some(command) = self.inbox.try_next() {
            self.handle_command(command);
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Push(push) => match &self.failure {
                Some(error) => drop(push.done.send(Err(never_sent_error(error)))),
                None if push.known_losses.is_some_and(|known| known < self.producer.losses.load(Ordering::Relaxed)) => {
                    drop(push.done.send(Err(seal_again_error())));
                }
                None => {
                    if self.window.is_empty() {
                        let now = self.core.platform.now();
                        self.deadline = Deadline::new(now + self.timeout);
                        self.replace_producer_if_expired(now);
                    }
                    self.window.push(push);
                }
            },
            Command::Flush(done) => self.flushes.push_back((self.window.end_number(), done)),
        }
    }

    /// Switches to a new producer id after a long time without publishing, because the nodes may have forgotten the
    /// current id. Waiting for the nodes to say so is unsafe: if an answer were lost first, nobody could tell whether
    /// its message was stored.
    fn replace_producer_if_expired(&mut self, now: Duration) {
        let silence = now.saturating_sub(self.last_activity_at);
        let is_doubted = self.producer.remembered_for.is_some_and(|remembered_for| silence > remembered_for / 2);
        if is_doubted && !self.producer.has_caller_chosen_id && self.window.end_number() > 1 {
            self.replace_producer();
        }
    }

    /// Continues as a new producer after the nodes have lost this one. Encrypted messages go back to the sealing stage,
    /// because a rollback of all disks may also have lost the message whose sequence they state.
    fn replace_lost_producer(&mut self) {
        self.producer.losses.fetch_add(1, Ordering::Relaxed);
        self.replace_producer();
        self.window.refuse_sealed(&seal_again_error());
    }

    fn replace_producer(&mut self) {
        let answered = self.window.answered_count();
        self.window.renumber_for_new_producer();
        self.producer.id = ProducerId(random(&self.core.platform));
        self.producer.first_number = 1;
        self.opened_ms = None;
        self.update_resume_point(|point| {
            point.before += answered;
            point.producer = self.producer.id;
        });
    }

    fn update_resume_point(&self, change: impl FnOnce(&mut ResumePoint)) {
        change(&mut self.producer.point.lock());
    }

    /// Records `ms` as the time at which the producer was opened, in Unix milliseconds by the nodes' clocks, and
    /// returns it.
    fn set_opening_time(&mut self, ms: u64) -> u64 {
        if self.opened_ms.replace(ms).is_none() {
            self.first_sent_at = self.core.platform.now_with_suspensions();
        }
        // A later run searches the room back to the point's time, so that must precede the producer's first message.
        if self.producer.first_number == 1 {
            self.update_resume_point(|point| point.opened_ms = ms);
        }
        ms
    }

    fn resolve_finished_flushes(&mut self) {
        let resolved = |window: &Window, end: u64| window.is_empty() || window.first_number() >= end;
        while let Some((_, done)) = self.flushes.pop_front_if(|(end, _)| resolved(&self.window, *end)) {
            let failure =
                self.failure.clone().map(|error| if self.has_unknown_outcome { error.unanswered() } else { error });
            let _ = done.send(failure.map_or(Ok(()), Err));
        }
    }

    /// Sends every batch that can be sent now.
    async fn send_batches(&mut self) {
        self.threshold = FlushThreshold::ANY;
        self.paced_until = None;
        if self.window.is_empty() || self.core.platform.now() < self.paused_until {
            return;
        }
        let now = self.core.platform.now();
        self.must_change_stream |=
            self.stream.as_ref().is_some_and(|stream| now >= stream.renew_at || stream.is_abandoned());
        if self.must_change_stream && self.window.requests_in_flight() == 0 {
            self.drop_stream();
        }
        if self.stream.is_none() && !self.open_publish_stream().await {
            return;
        }
        while !self.must_change_stream {
            let batch = match self.window.take_next_batch(now) {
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
            let opened_ms = self.opened_ms.unwrap_or_else(|| self.set_opening_time(self.core.cluster_ms()));
            let request = PublishRequest {
                request: 0,
                room_id: self.room.to_bytes(),
                producer_id: self.producer.id.to_bytes(),
                opened_ms,
                first_number: batch.first,
                messages: batch.messages,
                kept_ms: self.producer.remembered_for.map_or(0, |remembered_for| remembered_for.as_millis() as u64),
                traceparents: batch.traceparents,
                ttl_ms: batch.ttl_ms,
                ..PublishRequest::default()
            };
            let Some(stream) = &self.stream else { return };
            let now = self.core.platform.now();
            if self.window.requests_in_flight() == 0 {
                self.last_activity_at = now;
            }
            match stream.submit(request, &self.reply) {
                Ok(tag) => self.window.note_sent(tag, batch.first, count, now),
                Err(error) => return self.handle_stream_failure(error).await,
            }
        }
    }

    /// Chooses a node and opens the publish stream to it. Returns false on failure, after scheduling the next attempt.
    async fn open_publish_stream(&mut self) -> bool {
        let node = match self.core.node(&self.core.leader_target(self.shard)).await {
            Ok(node) => node,
            Err(error) => {
                self.back_off_or_fail(error);
                return false;
            }
        };
        match self.core.publish_stream(&node).await {
            Ok(stream) => {
                self.failover.note_node_used(&self.core, &stream.node);
                self.stream = Some(stream);
                true
            }
            Err((generation, error)) => {
                self.handle_node_failure(&node.address, generation, error).await;
                false
            }
        }
    }

    async fn wait_for_event(&mut self) -> TaskEvent {
        let wake_at = self.wake_at();
        // A timer that fires a little early costs less than a new one for each answer.
        let early = self.core.config.answer_timeout / 2;
        let serves = |at: Duration| wake_at.is_none_or(|wanted| at <= wanted && wanted <= at + early);
        if !self.timer.as_ref().is_some_and(|(at, _)| serves(*at)) {
            let after = |at: Duration| at.saturating_sub(self.core.platform.now());
            self.timer = wake_at.map(|at| (at, self.core.platform.sleep(after(at))));
        }
        let timer = async {
            match &mut self.timer {
                Some((_, sleep)) => sleep.await,
                None => std::future::pending().await,
            }
        };
        let event = tokio::select! {
            biased;
            Some(answer) = self.answers.recv() => TaskEvent::Answer(answer),
            open = self.inbox.wait(self.threshold), if self.inbox_open => TaskEvent::Commands(open),
            () = timer => TaskEvent::Timer,
        };
        if matches!(event, TaskEvent::Timer) {
            self.timer = None;
        }
        event
    }

    /// Returns the time at which the task must act even if no command or answer arrives; `None` if it has no messages.
    fn wake_at(&self) -> Option<Duration> {
        if self.window.is_empty() {
            return None;
        }
        let next = match self.silence_deadline() {
            None => self.window.lingers_until().unwrap_or_default().max(self.paused_until),
            Some(silence_deadline) => self.paced_until.map_or(silence_deadline, |paced| paced.min(silence_deadline)),
        };
        Some(self.timeout_at().min(next))
    }

    /// Returns the current stream if requests are in flight on it.
    fn busy_stream(&self) -> Option<&PublishStream> {
        self.stream.as_ref().filter(|_| self.window.requests_in_flight() > 0)
    }

    /// Returns the time at which the requests in flight are resent to another node if the current node stays silent.
    fn silence_deadline(&self) -> Option<Duration> {
        self.busy_stream().map(|stream| stream.watch.silent_at(self.last_activity_at, self.core.config.answer_timeout))
    }

    /// Returns the time at which the publisher fails with a timeout, unless the node responds before.
    fn timeout_at(&self) -> Duration {
        let at = self.deadline.at();
        self.busy_stream().map_or(at, |stream| {
            stream.watch.extended_deadline(at, self.last_activity_at, self.core.config.answer_timeout)
        })
    }

    async fn handle_timer(&mut self) {
        let now = self.core.platform.now();
        if self.window.is_empty() {
            return;
        }
        if self.silence_deadline().is_some_and(|at| now >= at) {
            if let Some(stream) = &self.stream {
                stream.abandon();
                self.core.note_silence(&stream.node);
            }
            self.handle_stream_failure(Error::outcome_unknown("publish: the node does not answer")).await;
        } else if now >= self.timeout_at() {
            let lost = || Error::outcome_unknown("publish: no answer before the timeout");
            let error = self.last_error.clone().unwrap_or_else(lost);
            self.fail_publisher(error);
        } else if self.window.requests_in_flight() == 0 && now >= self.paused_until {
            self.window.rewind();
        }
    }

    async fn handle_response(&mut self, tag: u64, response: &PublishResponse) {
        let (first, now) = (self.window.first_number(), self.core.platform.now());
        self.record_attempt();
        self.last_activity_at = now;
        let verdict = self.window.apply_response(tag, response, now);
        if self.window.first_number() > first {
            self.deadline = Deadline::new(now + self.timeout);
            (self.resends_in_a_row, self.opening_corrections, self.last_error) = (0, 0, None);
            *self.producer.no_space_error.lock() = None;
            self.failover.reset();
            if let Some(stream) = &self.stream {
                self.core.nodes().note_success(&stream.node);
            }
        }
        match verdict {
            NextAction::Continue => self.follow_leader(response.leader),
            NextAction::Resend(_) if self.resends_in_a_row < IMMEDIATE_RESENDS_MAX => self.resends_in_a_row += 1,
            NextAction::Resend(error) => self.back_off_or_fail(error),
            NextAction::Retry(error) => self.handle_request_failure(error).await,
            NextAction::Reopen if !self.producer.has_caller_chosen_id => self.replace_lost_producer(),
            NextAction::Reopen => self.fail_publisher(Error::new(
                ErrorCode::UnknownProducer,
                "publish: the named producer has expired in this room; open a new producer",
            )),
            NextAction::NotOpened(error) => self.correct_opening_time(error, response.time_ms),
            NextAction::Fatal(error) => self.fail_publisher(error),
        }
    }

    /// Corrects the producer's opening time after the nodes have refused its first message because that time was too
    /// old or in the future. `time_ms` is the nodes' time of the refusal.
    ///
    /// The producer keeps its id, so that an earlier attempt that is still in transit does not store a second message.
    fn correct_opening_time(&mut self, error: Error, time_ms: u64) {
        let kept_ms = self.producer.remembered_for.unwrap_or(PRODUCER_LIFETIME).as_millis() as u64;
        // An opening time in the future came from a wrong clock, and says nothing about the producer's age.
        let elapsed = self.core.platform.now_with_suspensions().saturating_sub(self.first_sent_at);
        let age_ms = |opened_ms: u64| time_ms.checked_sub(opened_ms).unwrap_or(elapsed.as_millis() as u64);
        // Within the time for which nodes remember a producer, `UNKNOWN_PRODUCER` proves that no attempt was stored.
        let is_certain = |opened_ms: u64| !self.window.any_maybe_stored() || age_ms(opened_ms) < kept_ms;
        if self.opening_corrections == OPENING_TIME_CORRECTIONS_MAX || !self.opened_ms.is_some_and(is_certain) {
            return self.fail_publisher(error);
        }
        self.opening_corrections += 1;
        self.core.note_cluster_ms(time_ms);
        self.set_opening_time(time_ms);
    }

    /// Handles the failure of a request; the stream itself still works.
    async fn handle_request_failure(&mut self, error: Error) {
        if let Some(leader) = error.leader {
            self.core.nodes().note_leader(self.shard, leader.0);
        }
        let is_repeated = self.last_error.as_ref().is_some_and(|last| last.code == error.code);
        match error.code {
            // The leader's disk is full, which is no reason to leave this node: it forwards to the next leader.
            ErrorCode::RateLimited | ErrorCode::DiskFull => self.back_off_or_fail(error),
            // A burst passes, and leaving would lose the answers to the other requests in flight.
            ErrorCode::Overloaded if !is_repeated => self.back_off_or_fail(error),
            _ => self.handle_stream_failure(error).await,
        }
    }

    fn follow_leader(&mut self, leader: u64) {
        let Some(stream) = &self.stream else { return };
        if leader == 0 || self.core.config.pin.is_some() {
            return;
        }
        let mut nodes = self.core.nodes();
        nodes.note_leader(self.shard, leader);
        if nodes.id_of(&stream.node).is_none_or(|id| id.0 == leader) {
            return;
        }
        let better = nodes.pick(&self.core.platform, &Target::Prefer(leader.into()));
        self.must_change_stream |= better.is_ok_and(|node| node.address != stream.node);
    }

    fn drop_stream(&mut self) {
        self.stream = None;
        self.must_change_stream = false;
        self.window.handle_connection_loss();
        // Answers that still arrive from the old stream are ignored.
        (self.reply, self.answers) = mpsc::unbounded_channel();
    }

    fn record_attempt(&mut self) {
        if let Some(stream) = &self.stream {
            self.deadline.note_attempt(self.last_activity_at, &stream.watch);
        }
    }

    async fn handle_stream_failure(&mut self, error: Error) {
        self.record_attempt();
        let stream = self.stream.take();
        self.drop_stream();
        if let Some(stream) = stream {
            self.handle_node_failure(&stream.node, stream.generation, error).await;
        }
    }

    async fn handle_node_failure(&mut self, address: &str, generation: u64, error: Error) {
        if !self.failover.should_sign_in_again(&self.core, generation, &error).await {
            self.failover.note_node_failed(&self.core, address, &error);
            self.back_off_or_fail(error);
        }
    }

    /// Schedules the next attempt after a backoff, or fails the publisher if the error is permanent.
    fn back_off_or_fail(&mut self, error: Error) {
        let is_signed_out = error.code == ErrorCode::Unauthenticated && !self.failover.may_sign_in();
        if is_signed_out || matches!(error.code.retry(), Retry::Never) {
            return self.fail_publisher(error);
        }
        let after = self.failover.pause(&self.core.platform, &error);
        self.paused_until = self.core.platform.now() + after;
        if error.code == ErrorCode::DiskFull {
            *self.producer.no_space_error.lock() = Some(error.clone());
            // An attempt that is in flight at the deadline would turn a certain refusal into an unknown outcome.
            if self.paused_until + after / 2 > self.deadline.at() {
                self.paused_until += after;
            }
        }
        self.core.events.emit(ClientEvent::Retrying { why: error.clone(), after });
        self.last_error = Some(error.or_earlier_answer(self.last_error.take()));
    }

    fn fail_publisher(&mut self, error: Error) {
        self.producer.is_retired.store(true, Ordering::Relaxed);
        self.has_unknown_outcome |= self.window.fail_all(&error);
        self.failure = Some(error);
    }
}

/// Creates the refusal on which the sealing stage encrypts a message again.
fn seal_again_error() -> Error {
    Error::new(ErrorCode::EpochStale, "publish: the message was encrypted before the nodes lost its producer")
}

/// Converts the error that stopped the publisher into the error for a later message, which was never sent.
fn never_sent_error(error: &Error) -> Error {
    let code = if error.code == ErrorCode::OutcomeUnknown { ErrorCode::Invalid } else { error.code };
    Error { reasons: error.reasons, ..Error::new(code, format!("{PUBLISHER_STOPPED}{error}")) }
}
