//! The outbox: a bus's one ordered queue for a room, which outlives errors.
//!
//! A task passes the queued messages to a publisher, and replaces that publisher when it fails. The task ends, and
//! releases its producer, when the room is idle or removed, or when the bus is closed or dropped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{join, ready};
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use unibus_macros::compiled_once;
use unibus_proto::code::Outcome;
use unibus_proto::limits::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX};
use unibus_proto::v1::Room;

use super::checking::{Answered, CheckedFuture};
use super::pending::PendingPublishes;
use crate::bus::closing::{Closing, Participant, Unfinished};
use crate::bus::{Unibus, parse_subject};
use crate::message::ack::AckFuture;
use crate::transport::platform::timeout;
use crate::transport::trace;
use crate::{Ack, Comparison, Error, ErrorCode, Message, Publication, PublisherBuilder, RoomPublisher};

/// Time without messages after which a room is forgotten, so that a program can write to any number of rooms.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for telling the nodes that a producer has ended. It is short, because later messages and `close` wait
/// for it in an outage, and the nodes forget the producer anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum size in bytes of the messages that wait for the publisher: one full request.
const WAITING_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Minimum size in bytes with which a waiting message counts, which is about the memory of its place in the queue.
const WAITING_BYTES_MIN: usize = 1 << 10;

/// The ordered queue of a bus for one room. All outboxes that a bus and its clones return for a subject share one queue
/// and one producer.
///
/// Messages are stored in the order of the calls. A message that fails does not stop later ones: after an outage or a
/// restore, the outbox goes on by itself. Use a [`RoomPublisher`] if nothing may be stored after a failed message.
///
/// If the room is removed, messages go to the next room with its subject. But once this value or a clone has sent to an
/// encrypted room, it refuses a plaintext one with `ROOM_CLOSED`.
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
/// let offers = bus.outbox("shop.offers")?;
/// offers.send("opened").await?;
/// offers.send(unibus_client::Message::new("20 % off").with_ttl(std::time::Duration::from_secs(3_600))).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Outbox {
    bus: Unibus,
    room: Arc<str>,
    was_encrypted: Arc<AtomicBool>,
}

/// The acknowledgement of a message and its verdict, or its error.
pub type Answer = Result<(Ack, Option<Comparison>), Error>;

/// Completes a message for the room that its subject names when it is sent, or refuses that room.
pub(crate) type Prepare = Box<dyn Fn(&Room, Message) -> Result<Message, Error> + Send + Sync>;

impl Unibus {
    /// Returns the outbox of a room. Nothing is sent yet, and the call fails only if `room` is no valid subject.
    ///
    /// See the example of [`Outbox`].
    pub fn outbox(&self, room: &str) -> Result<Outbox, Error> {
        parse_subject(room)?;
        Ok(Outbox { bus: self.clone(), room: room.into(), was_encrypted: Arc::default() })
    }

    /// Queues a message without waiting for space, and calls `done` with its answer. `done` must not block.
    pub(crate) fn queue_message(
        &self,
        room: &str,
        draft: Draft,
        space: Option<OwnedSemaphorePermit>,
        done: impl FnOnce(Answer) + Send + 'static,
    ) {
        self.queue_command(room, |closing| {
            let reply = Reply { done: Some(Box::new(done)), _unfinished: closing.outboxes.begin_work() };
            Action::Publish(QueuedMessage { draft, space, is_resent: false, reply })
        });
    }

    fn queue_command(&self, room: &str, action: impl FnOnce(&Closing) -> Action) {
        let queues = self.feature_state.get::<Queues>();
        let mut by_room = queues.0.lock();
        // A task removes its queue before it ends, unless it has panicked or its runtime has stopped.
        let queue = match by_room.get(room).filter(|queue| !queue.commands.is_closed()) {
            Some(queue) => queue,
            None => &*by_room.entry(room.into()).insert_entry(OutboxTask::spawn(self, room, &queues)).into_mut(),
        };
        let command = Command { action: action(&queue.closing), queued_at: self.client.core.platform.now() };
        let sent = queue.commands.send(command);
        // A command that was refused answers its caller when it is dropped, and that caller may queue another one.
        drop(by_room);
        drop(sent);
    }
}

#[compiled_once]
impl Outbox {
    /// Publishes a message and waits until a majority of the nodes has fsynced it, or until it is sent if the room
    /// stores nothing.
    ///
    /// Not cancel safe: the message of a cancelled call may or may not be published.
    ///
    /// See the example of [`Outbox`].
    pub async fn send(&self, message: impl Into<Publication>) -> Result<Ack, Error> {
        let (done, answer) = oneshot::channel();
        self.wait_and_queue(message.into(), move |answer| drop(done.send(answer))).await;
        Ok(answer.await.unwrap_or_else(|_| Err(ended_error()))?.0)
    }

    /// Queues a message and returns the future of its acknowledgement. The call waits only while too many messages are
    /// unanswered. [`Unibus::close`] waits for the message, and reports its failure unless the future has returned it.
    ///
    /// Cancel safe: the message of a cancelled call is not published.
    ///
    /// ```no_run
    /// # async fn tour(outbox: unibus_client::Outbox) -> Result<(), unibus_client::Error> {
    /// let answers = [outbox.enqueue("one").await, outbox.enqueue("two").await];
    /// futures::future::try_join_all(answers).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue(&self, message: impl Into<Publication>) -> AckFuture {
        let pending = self.bus.client.core.shared::<PendingPublishes>();
        let (done, answer) = oneshot::channel();
        let done = move |answer: Answer| drop(done.send(answer.map_err(|error| pending.note_failure(error))));
        self.wait_and_queue(message.into(), done).await;
        Box::pin(async move {
            match answer.await {
                Ok(Ok((ack, _))) => Ok(ack),
                Ok(Err(failure)) => Err(failure.read()),
                Err(_) => Err(ended_error()),
            }
        })
    }

    async fn wait_and_queue(&self, publication: Publication, done: impl FnOnce(Answer) + Send + 'static) {
        let bytes = publication.message.size().clamp(WAITING_BYTES_MIN, WAITING_BYTES_MAX) as u32;
        let queues = self.bus.feature_state.get::<Queues>();
        let space = queues.0.lock().get(&*self.room).map(|queue| queue.space.clone());
        let space = match space {
            Some(space) => space.acquire_many_owned(bytes).await.ok(),
            // This is the first message of a new queue.
            None => None,
        };
        let target = Target::Subject { was_encrypted: self.was_encrypted.clone() };
        let draft = Draft { publication, traceparent: trace::current(), target };
        self.bus.queue_message(&self.room, draft, space, done);
    }

    /// Runs `call` with the outbox's publisher, for work that is more than one message. Its messages get the time to
    /// live `ttl`, and follow those that are queued so far. If it fails without effect, and a new publisher may do
    /// better, it runs once more.
    pub(crate) async fn with_publisher<T, F: Future<Output = Result<T, Error>>>(
        &self,
        ttl: Option<Duration>,
        call: impl Fn(RoomPublisher) -> F,
    ) -> Result<T, Error> {
        let platform = &self.bus.client.core.platform;
        let mut is_repeated = false;
        loop {
            let queued_at = platform.now();
            let (loan, lent) = oneshot::channel();
            self.bus.queue_command(&self.room, |_| Action::Lend(loan));
            let (mut publisher, opening) = lent.await.unwrap_or_else(|_| Err(ended_error()))?;
            publisher.set_ttl(ttl)?;

            let error = match call(publisher.without_checking_stage()).await {
                Err(error) if !is_own_refusal(&publisher, &error) => error,
                result => return result,
            };
            publisher.publisher.retire();
            if is_repeated || error.outcome != Outcome::None || !opening.allows_retry(queued_at, platform.now()) {
                return Err(error.for_replaced_publisher());
            }
            is_repeated = true;
        }
    }
}

/// The queues of a bus, by subject.
#[derive(Default)]
struct Queues(Mutex<BTreeMap<String, Queue>>);

struct Queue {
    commands: mpsc::UnboundedSender<Command>,
    /// The bytes that may still wait for the publisher.
    space: Arc<Semaphore>,
    closing: Arc<Closing>,
}

struct Command {
    action: Action,
    queued_at: Duration,
}

#[expect(clippy::large_enum_variant, reason = "nearly every command is a message, which a box would allocate")]
enum Action {
    Publish(QueuedMessage),
    /// Asks for a handle to the publisher.
    Lend(oneshot::Sender<Result<(RoomPublisher, Opening), Error>>),
    /// Ends the publisher. `Unibus::close` waits until the participant is dropped.
    Close(#[allow(dead_code, reason = "it is only dropped")] Participant),
}

/// A message as its caller has handed it over.
pub(crate) struct Draft {
    pub publication: Publication,
    pub traceparent: Option<Arc<str>>,
    pub target: Target,
}

/// The rooms to which a message may go.
pub(crate) enum Target {
    /// Whichever room has the subject, but no plaintext room after an encrypted one.
    Subject { was_encrypted: Arc<AtomicBool> },
    /// One particular room, which the caller recognises.
    Room(Prepare),
}

struct QueuedMessage {
    draft: Draft,
    space: Option<OwnedSemaphorePermit>,
    is_resent: bool,
    reply: Reply,
}

/// Passes a message's answer to its caller exactly once, even if the task ends early.
struct Reply {
    done: Option<Box<dyn FnOnce(Answer) + Send>>,
    _unfinished: Unfinished,
}

impl Reply {
    fn send(mut self, answer: Answer) {
        if let Some(done) = self.done.take() {
            done(answer.map_err(Error::for_replaced_publisher));
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            done(Err(ended_error()));
        }
    }
}

fn ended_error() -> Error {
    Error::outcome_unknown("publish: the outbox's task has ended before the message was answered")
}

/// An attempt to open a publisher.
#[derive(Clone, Copy)]
struct Opening {
    begun_at: Duration,
    /// The time for which the client retries a call.
    patience: Duration,
}

impl Opening {
    /// Returns whether the room may have changed between the lookup and a command that was queued at `queued_at`.
    fn precedes(self, queued_at: Duration) -> bool {
        self.begun_at < queued_at
    }

    /// Returns whether a command that has failed with this opening or its publisher gets a new publisher. One that has
    /// waited out most of an outage does not wait out a second one.
    fn allows_retry(self, queued_at: Duration, now: Duration) -> bool {
        self.precedes(queued_at) && now.saturating_sub(queued_at) < self.patience / 2
    }
}

struct OutboxTask {
    /// A bus without the queues, so that dropping the program's last handle ends the task.
    bus: Unibus,
    room: String,
    queues: Weak<Queues>,
    /// Commands that come before those in the channel `commands`.
    backlog: VecDeque<Command>,
    commands: mpsc::UnboundedReceiver<Command>,
    closing: Arc<Closing>,
    participant: Participant,
}

/// A message that was given to the publisher.
struct SentMessage {
    message: QueuedMessage,
    queued_at: Duration,
    /// The content as it was sent, if the message has an id and its answer comes without a verdict.
    unjudged: Option<Message>,
    answer: CheckedFuture,
}

/// The answers to the messages that were given to a publisher, in order and with their verdicts.
struct Answers<'a> {
    publisher: &'a RoomPublisher,
    unanswered: mpsc::UnboundedReceiver<SentMessage>,
    /// A message that was taken from `unanswered`, and precedes the others there.
    oldest: Option<SentMessage>,
    /// Messages that have got their verdicts together with an earlier one.
    judged: VecDeque<(SentMessage, Answer)>,
}

impl Answers<'_> {
    async fn next(&mut self) -> Option<(SentMessage, Answer)> {
        if self.judged.is_empty() {
            let mut sent = match self.oldest.take() {
                Some(sent) => sent,
                None => self.unanswered.recv().await?,
            };
            let answer = (&mut sent.answer).await;
            // A message that was stored has no verdict, so a new id costs nothing here.
            if sent.unjudged.is_none() || answer.as_ref().is_ok_and(|(ack, _)| !ack.duplicate) {
                return Some((sent, answer));
            }
            Box::pin(self.judge_from(sent, answer)).await;
        }
        self.judged.pop_front()
    }

    /// Gives `first` its verdict, and also the messages with ids after it that are answered already, because the
    /// duplicates among them share one round trip.
    async fn judge_from(&mut self, first: SentMessage, answer: Answer) {
        let mut all = vec![(first, answer)];
        while all.len() < BATCH_MESSAGES_MAX
            && let Ok(mut next) = self.unanswered.try_recv()
        {
            let answer = if next.unjudged.is_some() { (&mut next.answer).now_or_never() } else { None };
            let Some(answer) = answer else {
                self.oldest = Some(next);
                break;
            };
            all.push((next, answer));
        }

        let split = |(mut sent, answer): (SentMessage, Answer)| {
            let id = sent.message.draft.publication.id.clone();
            let (id, message) = id.zip(sent.unjudged.take()).expect("an unjudged message has an id");
            (sent, Answered { id, message, answer: answer.map(|(ack, _)| ack) })
        };
        let (sent, answered): (Vec<_>, Vec<_>) = all.into_iter().map(split).unzip();
        let verdicts = self.publisher.judge_each(answered).await;
        self.judged.extend(sent.into_iter().zip(verdicts));
    }
}

impl OutboxTask {
    fn spawn(bus: &Unibus, room: &str, queues: &Arc<Queues>) -> Queue {
        let (sender, commands) = mpsc::unbounded_channel();
        let closing = bus.client.core.shared::<Closing>();
        let task = Self {
            bus: Unibus { feature_state: Arc::default(), ..bus.clone() },
            room: room.into(),
            queues: Arc::downgrade(queues),
            backlog: VecDeque::new(),
            commands,
            participant: closing.outboxes.join(),
            closing: closing.clone(),
        };
        bus.client.core.platform.spawn(Box::pin(task.run()));
        Queue { commands: sender, space: Arc::new(Semaphore::new(WAITING_BYTES_MAX)), closing }
    }

    async fn run(mut self) {
        while let Some(first) = self.next_or_forget_room() {
            // No publisher is open, so there is none to close.
            if matches!(first.action, Action::Close(_)) {
                continue;
            }
            self.backlog.push_front(first);

            let core = &self.bus.client.core;
            let opening = Opening { begun_at: core.platform.now(), patience: core.config.patience };
            match Box::pin(self.bus.publisher_with(&self.room, PublisherBuilder::with_independent_messages)).await {
                Ok(publisher) => Box::pin(self.publish_until_end(publisher, opening)).await,
                Err(error) => self.fail_waiting(&error, opening),
            }
        }
    }

    fn try_next(&mut self) -> Option<Command> {
        if self.participant.is_closing() {
            // Clones of a closed bus stay usable, so `close` waits only for the commands that are queued now.
            let participant = std::mem::replace(&mut self.participant, self.closing.outboxes.join());
            self.backlog.extend(std::iter::from_fn(|| self.commands.try_recv().ok()));
            let queued_at = self.bus.client.core.platform.now();
            self.backlog.push_back(Command { action: Action::Close(participant), queued_at });
        }
        self.backlog.pop_front().or_else(|| self.commands.try_recv().ok())
    }

    /// Returns the next command, or removes the queue if it is empty.
    fn next_or_forget_room(&mut self) -> Option<Command> {
        let Some(queues) = self.queues.upgrade() else { return self.try_next() };
        // Commands are queued under this lock, so none can arrive before the removal.
        let mut by_room = queues.0.lock();
        let next = self.try_next();
        if next.is_none() {
            by_room.remove(&self.room);
        }
        next
    }

    /// Waits for the next command. Returns `None` if the room is idle or the bus was dropped. Cancel safe.
    async fn wait_for_command(&mut self) -> Option<Command> {
        let idle = self.bus.client.core.platform.sleep(IDLE_TIMEOUT);
        tokio::select! {
            biased;
            command = self.commands.recv() => command,
            () = self.participant.closing() => self.try_next(),
            () = idle => None,
        }
    }

    /// Fails the commands that have waited for a publisher that could not be opened.
    fn fail_waiting(&mut self, error: &Error, opening: Opening) {
        let now = self.bus.client.core.platform.now();
        while let Some(command) = self.try_next() {
            if opening.allows_retry(command.queued_at, now) {
                return self.backlog.push_front(command);
            }
            match command.action {
                Action::Publish(message) => message.reply.send(Err(error.clone())),
                Action::Lend(loan) => drop(loan.send(Err(error.clone()))),
                Action::Close(_) => {}
            }
        }
    }

    /// Uses `publisher` until it fails, the room is idle or the bus closes. Then waits for all its answers, so that the
    /// messages of the next publisher cannot overtake them, and releases its producer.
    async fn publish_until_end(&mut self, publisher: RoomPublisher, opening: Opening) {
        let (sent, unanswered) = mpsc::unbounded_channel();
        let (failure, failed) = oneshot::channel();
        let sending = self.send_commands(&publisher, opening, sent, failed);
        let ((), resends) = join(sending, pass_answers_on(&publisher, opening, unanswered, failure)).await;
        resends.into_iter().rev().for_each(|command| self.backlog.push_front(command));

        if publisher.room().policy.is_none_or(|policy| policy.persist) {
            let release = Box::pin(publisher.release_unconfirmed());
            drop(timeout(&self.bus.client.core.platform, RELEASE_TIMEOUT, release).await);
        }
    }

    async fn send_commands(
        &mut self,
        publisher: &RoomPublisher,
        opening: Opening,
        sent: mpsc::UnboundedSender<SentMessage>,
        mut failed: oneshot::Receiver<()>,
    ) {
        // The outbox reports its own failures to `close`.
        let mut sender = RoomPublisher { pending: Arc::default(), ..publisher.without_checking_stage() };
        loop {
            let next = match self.try_next() {
                Some(command) => Some(command),
                None => tokio::select! {
                    biased;
                    _ = &mut failed => None,
                    next = self.wait_for_command() => next,
                },
            };
            let Some(Command { action, queued_at }) = next else { return };
            let mut message = match action {
                Action::Publish(message) if !publisher.publisher.is_retired() => message,
                Action::Lend(loan) if !publisher.publisher.is_retired() => {
                    drop(loan.send(Ok((publisher.without_checking_stage(), opening))));
                    continue;
                }
                action => return self.backlog.push_front(Command { action, queued_at }),
            };

            let publication = match message.draft.publication_for(publisher.room()) {
                Ok(publication) => publication,
                // The message may be meant for a room that has replaced the publisher's.
                Err(_) if opening.precedes(queued_at) => {
                    return self.backlog.push_front(Command { action: Action::Publish(message), queued_at });
                }
                Err(error) => {
                    message.reply.send(Err(error));
                    continue;
                }
            };
            // A delayed message gets its verdict as a schedule.
            let unjudged = (publication.id.is_some() && publication.due.is_none()).then(|| publication.message.clone());
            let submitted =
                trace::with_traceparent(message.draft.traceparent.clone(), submit(&mut sender, publication));
            let answer = submitted.await.unwrap_or_else(|error| ready(Err(error)).boxed());
            message.space = None;
            drop(sent.send(SentMessage { message, queued_at, unjudged, answer }));
        }
    }
}

impl Draft {
    fn publication_for(&self, room: &Room) -> Result<Publication, Error> {
        let mut publication = self.publication.clone();
        match &self.target {
            Target::Room(prepare) => publication.message = prepare(room, publication.message)?,
            Target::Subject { was_encrypted } => {
                if was_encrypted.load(Ordering::Relaxed) && !is_encrypted(room) {
                    let message = format!(
                        "publish to {}: the encrypted room was removed, and a plaintext room has its subject now; \
                         nothing was sent. To use that room, get another outbox from the bus",
                        room.subject
                    );
                    return Err(Error::new(ErrorCode::RoomClosed, message));
                }
            }
        }
        Ok(publication)
    }

    /// Records that the message has gone to `room`.
    fn note_room(&self, room: &Room) {
        if let Target::Subject { was_encrypted } = &self.target {
            was_encrypted.fetch_or(is_encrypted(room), Ordering::Relaxed);
        }
    }
}

fn is_encrypted(room: &Room) -> bool {
    room.policy.is_some_and(|policy| policy.encrypt)
}

async fn submit(publisher: &mut RoomPublisher, mut publication: Publication) -> Result<CheckedFuture, Error> {
    if let Some(due) = publication.due.take() {
        return Box::pin(publisher.submit_delayed(publication, due)).await;
    }
    let Publication { message, id, ttl, .. } = publication;
    publisher.set_ttl(ttl)?;
    let outgoing = match id {
        Some(id) => publisher.identify(id, message).await?,
        None => message.into(),
    };
    Ok(publisher.submit_untracked(outgoing).await?.map_ok(|ack| (ack, None)).boxed())
}

/// Passes the answers of `publisher` to their callers, and drops `failure` if it must be replaced. Returns the messages
/// that the next publisher sends again.
async fn pass_answers_on(
    publisher: &RoomPublisher,
    opening: Opening,
    unanswered: mpsc::UnboundedReceiver<SentMessage>,
    failure: oneshot::Sender<()>,
) -> Vec<Command> {
    let mut failure = Some(failure);
    let mut resends: Vec<(QueuedMessage, Duration, Error)> = Vec::new();
    let mut answers = Answers { publisher, unanswered, oldest: None, judged: VecDeque::new() };
    while let Some((SentMessage { message, queued_at, .. }, answer)) = answers.next().await {
        let is_unstored = answer.as_ref().is_err_and(|error| error.outcome == Outcome::None);
        // The queue's publisher may be that of a room which was gone before the caller got its outbox.
        let is_gone = |error: &Error| matches!(error.code, ErrorCode::RoomClosed | ErrorCode::RoomNotFound);
        if !answer.as_ref().is_err_and(is_gone) {
            message.draft.note_room(publisher.room());
        }
        if !is_unstored {
            // Sent again, the earlier messages would follow this one.
            resends.drain(..).for_each(|(message, _, error)| message.reply.send(Err(error)));
        }

        match answer {
            Err(error) if !is_own_refusal(publisher, &error) => {
                publisher.publisher.retire();
                drop(failure.take());
                // A restore has lost the producer, or the subject may name a new room.
                let may_succeed = error.code == ErrorCode::OutOfOrder
                    || (matches!(message.draft.target, Target::Subject { .. })
                        && opening.allows_retry(queued_at, publisher.client.core.platform.now()));
                if is_unstored && may_succeed && !message.is_resent {
                    resends.push((message, queued_at, error));
                } else {
                    message.reply.send(Err(error));
                }
            }
            answer => message.reply.send(answer),
        }
    }

    let resend = |(message, queued_at, _)| Command {
        action: Action::Publish(QueuedMessage { is_resent: true, ..message }),
        queued_at,
    };
    resends.into_iter().map(resend).collect()
}

/// Returns whether `error` concerns only its message, so that `publisher` can go on.
fn is_own_refusal(publisher: &RoomPublisher, error: &Error) -> bool {
    let is_refusal = matches!(error.code, ErrorCode::IdReused | ErrorCode::Invalid | ErrorCode::QuotaExceeded);
    is_refusal && !publisher.publisher.is_retired()
}
