//! The state of a running service, which shares the service's handlers among the requesters.
//!
//! An offer reserves a handler, and an invitation does not. If many requesters contend for quick handlers, refusing
//! their direct questions would cost more than answering them. These questions are therefore *held* for a moment, and
//! take turns with the requesters that search for a replier.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, RemoteHandle};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_macros::compiled_once;
use unibus_proto::id::RequestId;
use unibus_proto::request::{ASK, BUSY, DEFERRAL_MAX, DIRECT, OFFER, REPLY, REQUEST, is_marked};

use super::line::Listener;
use super::protocol::{
    AnswerCache, FINISHED_REQUESTS_KEPT, INVITATION_LIFETIME, OFFER_LIFETIME, ProtocolMessage, WAITING_REQUESTS_MAX,
    estimate_travel_time, failure_reply,
};
use super::serve::{ServiceSender, Settings};
use crate::publish::ephemeral::DEFERRED_BATCH_BYTES_MAX;
use crate::{Error, Message, Received};

/// Maximum run time of a request handler that counts as quick. If a handler is slower, a requester does better to
/// search for a free replier than to queue behind that handler.
const QUICK_HANDLER_MAX: Duration = Duration::from_millis(10);
/// Maximum time for which a request that was sent without an offer waits for a free handler before it is refused. It
/// limits the delay behind a handler that turns out to be slow.
const DIRECT_REQUEST_WAIT_MAX: Duration = Duration::from_millis(100);
/// Number of queued requests, sent directly to this service, that it may handle before it offers a handler to a
/// requester that is still searching for a replier. Offers are rationed because each leaves a handler idle for a round
/// trip.
const DIRECT_REQUESTS_PER_OFFER: u32 = 8;
/// An answer normally invites its requester to send the next request directly to this service. While such requests are
/// queueing, one in this many answers omits the invitation, so that requesters search and find idle repliers.
const ANSWERS_PER_SKIPPED_INVITATION: u32 = 32;
/// Extra time for which a stopping service waits for a direct request that was sent just before the permission to send
/// it expired.
const INVITATION_GRACE: Duration = Duration::from_millis(500);
/// Extra time for which a stopping service waits for a request after its offer to handle that request has expired.
const OFFER_GRACE: Duration = Duration::from_secs(1);
/// Time after which a requester that has stopped asking for a free replier has probably given up. A requester that
/// still waits asks every second.
const REQUESTER_SILENCE_MAX: Duration = Duration::from_millis(1_500);
/// Time for which the newest requester is served first after an offer has expired. If requesters give up before their
/// turn, serving them in order would waste every offer. This way, only 4 % of the time is wasted.
const NEWEST_FIRST_PERIOD: Duration = Duration::from_secs(5);

/// Tracks the time until which requesters are allowed to send requests directly to this client's services. A program
/// must not end before that time, or those requests would go unanswered.
#[derive(Default)]
pub(crate) struct InvitationWindow(Mutex<InvitationState>);

#[derive(Default)]
struct InvitationState {
    /// Number of calls of [`InvitationWindow::end`] so far. A service may invite direct requests only while this number
    /// is the same as when the service began.
    round: u64,
    until: Duration,
}

impl InvitationWindow {
    /// Records that a requester may send a request directly until the time `until`. Returns false, and records nothing,
    /// if [`end`](Self::end) was called since the service read `round`.
    fn add(&self, round: u64, until: Duration) -> bool {
        let mut state = self.0.lock();
        if state.round == round {
            state.until = state.until.max(until);
        }
        state.round == round
    }

    /// Stops the running services from inviting requesters to send them requests directly. Returns the time until which
    /// such requests may still arrive.
    pub fn end(&self) -> Duration {
        let mut state = self.0.lock();
        state.round += 1;
        state.until
    }
}

/// A message that the service has published.
enum SentMessage {
    Offer { id: RequestId, lapses_at: Duration },
    Answer { id: RequestId, answer: Message, invites_until: Option<Duration> },
    Other,
}

/// The result of a handler.
struct HandlerResult {
    id: RequestId,
    answer: Message,
    run_time: Duration,
}

/// A request that was sent directly to this service, which had reserved no handler for it. It waits for a free handler,
/// and may still be refused.
struct QueuedDirectRequest {
    id: RequestId,
    question: Received,
    until: Duration,
}

/// Assigns incoming requests to the free handlers of a service.
pub(super) struct Dispatcher {
    sender: Arc<ServiceSender>,
    messages: BoxStream<'static, Result<ProtocolMessage, Error>>,
    handlers: FuturesUnordered<RemoteHandle<HandlerResult>>,
    sending: FuturesUnordered<BoxFuture<'static, Result<SentMessage, Error>>>,
    parallel: usize,
    may_invite: bool,
    invitation_window: Arc<InvitationWindow>,
    round: u64,
    /// Number of requests that the service may still accept.
    requests_left: u64,
    is_stopping: bool,
    failure: Option<Error>,
    /// False once the subscription has failed, or the service has.
    is_listening: bool,
    /// The time until which a request may still arrive, from a requester that was invited to send one directly or whose
    /// offer of a handler has expired.
    questions_expected_until: Duration,

    waiting_requests: WaitingRequests,
    /// The requests for which this service has reserved a handler, each with the time at which that offer expires. The
    /// time is `None` until the offer is published.
    open_offers: BTreeMap<RequestId, Option<Duration>>,
    held: VecDeque<QueuedDirectRequest>,
    held_since_offer: u32,
    answers_under_contention: u32,
    /// True if the last handler took at most [`QUICK_HANDLER_MAX`].
    was_last_handler_quick: bool,

    /// Accepted requests whose answer is not acknowledged yet. An answer whose acknowledgement may be deferred is kept
    /// here, because its requester may repeat the question meanwhile.
    accepted: BTreeMap<RequestId, Option<Message>>,
    /// Accepted requests whose handler has not started. A request waits here if it arrived after the reservation of its
    /// handler had expired.
    queue: VecDeque<(RequestId, Received)>,
    refused: RefusedRequests,
    answers: AnswerCache,
    answered: u64,
}

impl Dispatcher {
    pub fn new(listener: Listener, sender: Arc<ServiceSender>, settings: Settings) -> Self {
        // The stream keeps an unfinished call of the listener, which must not be cancelled.
        let next = |mut listener: Listener| async move { Some((listener.next().await, listener)) };
        let invitation_window = sender.bus.client.core.shared::<InvitationWindow>();
        let round = invitation_window.0.lock().round;
        Self {
            // A service with a limit ends with its last answer, so it cannot outwait invitations.
            may_invite: settings.is_direct && !sender.is_stored && settings.requests_max == u64::MAX,
            invitation_window,
            round,
            sender,
            messages: stream::unfold(listener, next).boxed(),
            handlers: FuturesUnordered::new(),
            sending: FuturesUnordered::new(),
            parallel: settings.parallel,
            requests_left: settings.requests_max,
            is_stopping: settings.requests_max == 0,
            failure: None,
            is_listening: true,
            questions_expected_until: Duration::ZERO,
            waiting_requests: WaitingRequests::default(),
            open_offers: BTreeMap::new(),
            held: VecDeque::new(),
            held_since_offer: 0,
            answers_under_contention: 0,
            was_last_handler_quick: false,
            accepted: BTreeMap::new(),
            queue: VecDeque::new(),
            refused: RefusedRequests::default(),
            answers: AnswerCache::for_handlers(settings.parallel),
            answered: 0,
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns the number of answered requests, or the failure that has stopped the service.
    pub fn result(&self) -> Result<u64, Error> {
        self.failure.clone().map_or(Ok(self.answered), Err)
    }

    /// Runs the service until a request is ready for a handler, and returns that request for [`start`](Self::start).
    /// Returns `None` once the service has ended. Cancel safe.
    #[compiled_once]
    pub async fn next(&mut self) -> Option<(RequestId, Received)> {
        loop {
            let now = self.now();
            self.end_lapsed_offers(now);
            self.assign_handlers(now);
            self.refuse_overdue_questions(now);
            if self.handlers.len() < self.parallel && !self.queue.is_empty() {
                return self.queue.pop_front();
            }
            if self.is_finished(now) {
                return None;
            }

            let alarm = match self.next_deadline(now) {
                Some(deadline) => self.sender.platform().sleep(deadline.saturating_sub(now)).left_future(),
                None => pending::<()>().right_future(),
            };
            let step = tokio::select! {
                biased;
                Some(handled) = self.handlers.next() => {
                    self.send_answer(handled);
                    Ok(())
                }
                Some(sent) = self.sending.next() => sent.map(|sent| self.handle_sent_message(sent)),
                Some(heard) = self.messages.next(), if self.is_listening => match heard {
                    // The acknowledgements decide whether the service has done its work.
                    Err(_) if self.awaits_only_deferred_acks() => {
                        self.is_listening = false;
                        Ok(())
                    }
                    heard => heard.map(|heard| self.handle_message(heard)),
                },
                () = alarm => Ok(()),
            };
            if let Err(error) = step {
                // A service that only outwaits its invitations has done its work.
                if self.is_stopping && self.accepted.is_empty() && self.open_offers.is_empty() {
                    self.questions_expected_until = Duration::ZERO;
                    self.sending.clear();
                    return None;
                }
                self.is_stopping = true;
                self.is_listening = false;
                self.failure.get_or_insert(error);
            }
        }
    }

    /// Runs a handler in a task of its own, which is cancelled when the dispatcher is dropped.
    pub fn start(&mut self, id: RequestId, work: BoxFuture<'static, Option<Message>>) {
        let platform = self.sender.platform().clone();
        let handling = async move {
            let begun = platform.now();
            let answer = work.await.unwrap_or_else(|| failure_reply("the handler panicked"));
            HandlerResult { id, answer, run_time: platform.now() - begun }
        };
        let (task, handled) = handling.remote_handle();
        self.sender.platform().spawn(task.boxed());
        self.handlers.push(handled);
    }

    fn now(&self) -> Duration {
        self.sender.platform().now()
    }

    /// Returns whether a stopping service has sent all its answers, and some of them are not acknowledged yet.
    fn awaits_only_deferred_acks(&self) -> bool {
        let has_answered = !self.accepted.is_empty() && self.accepted.values().all(Option::is_some);
        self.is_stopping && self.open_offers.is_empty() && has_answered
    }

    fn is_finished(&self, now: Duration) -> bool {
        let expects_questions =
            self.is_listening && (!self.open_offers.is_empty() || now < self.questions_expected_until);
        self.is_stopping && self.handlers.is_empty() && self.sending.is_empty() && !expects_questions
    }

    fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let offers = self.open_offers.values().flatten().copied();
        let held = self.held.front().map(|held| held.until);
        let end = (self.is_stopping && now < self.questions_expected_until).then_some(self.questions_expected_until);
        offers.chain(held).chain(end).min()
    }

    fn end_lapsed_offers(&mut self, now: Duration) {
        let standing = self.open_offers.len();
        self.open_offers.retain(|_, lapses_at| lapses_at.is_none_or(|time| now < time));
        if self.open_offers.len() < standing {
            self.waiting_requests.newest_first_until = now + NEWEST_FIRST_PERIOD;
            self.questions_expected_until = self.questions_expected_until.max(now + OFFER_GRACE);
        }
    }

    /// Gives each free handler to a queued request that was sent directly, or offers it to a requester that is
    /// searching for a replier.
    fn assign_handlers(&mut self, now: Duration) {
        while !self.is_stopping
            && self.handlers.len() + self.queue.len() + self.open_offers.len() < self.parallel
            && (self.open_offers.len() as u64) < self.requests_left
        {
            let is_turn_of_askers = self.held.is_empty() || self.held_since_offer >= DIRECT_REQUESTS_PER_OFFER;
            if is_turn_of_askers && let Some(id) = self.waiting_requests.take(now) {
                self.held_since_offer = 0;
                self.send_offer(id);
            } else if let Some(QueuedDirectRequest { id, question, .. }) = self.held.pop_front() {
                self.held_since_offer = self.held_since_offer.saturating_add(1);
                self.accept_request(id, question);
            } else {
                break;
            }
        }
    }

    fn refuse_overdue_questions(&mut self, now: Duration) {
        while let Some(&QueuedDirectRequest { id, until, .. }) = self.held.front()
            && (until <= now || self.is_stopping || !self.was_last_handler_quick)
        {
            self.held.pop_front();
            self.refuse_request(id);
        }
    }

    fn handle_message(&mut self, (kind, id, message): ProtocolMessage) {
        if kind == ASK {
            if !self.open_offers.contains_key(&id) && !self.answers.forgotten.may_contain(id) {
                let now = self.now();
                self.waiting_requests.record_ask(id, now);
            }
            return;
        }
        // A requester that has an offer, from any replier, needs no other one.
        self.waiting_requests.remove(id);
        if kind == REQUEST {
            self.handle_question(id, message);
        }
    }

    fn handle_question(&mut self, id: RequestId, question: Received) {
        let was_offered = self.open_offers.remove(&id).is_some();
        if self.held.iter().any(|held| held.id == id) || !self.sender.is_addressed_to_self(&question) {
            return;
        }
        if let Some(unacknowledged) = self.accepted.get(&id) {
            if let Some(answer) = unacknowledged.clone() {
                self.repeat_unacknowledged_answer(id, answer);
            }
            return;
        }

        let is_direct = is_marked(&question.headers, DIRECT, id);
        let is_closed = self.requests_left == 0 || self.is_stopping && !was_offered;
        if let Some(answer) = self.answers.get(id).cloned() {
            self.send_message(REPLY, id, answer);
        } else if self.refused.ids.contains(&id) {
            self.refuse_request(id);
        } else if self.answers.forgotten.may_contain(id) {
            // The request may or may not have run, so neither an answer nor a refusal would be true.
        } else if is_closed || is_direct && self.held.len() >= WAITING_REQUESTS_MAX {
            self.refuse_request(id);
        } else if is_direct {
            let until = self.now() + DIRECT_REQUEST_WAIT_MAX;
            self.held.push_back(QueuedDirectRequest { id, question, until });
        } else if was_offered || self.queue.len() < WAITING_REQUESTS_MAX {
            self.accept_request(id, question);
        }
    }

    fn accept_request(&mut self, id: RequestId, question: Received) {
        self.requests_left -= 1;
        self.is_stopping |= self.requests_left == 0;
        self.accepted.insert(id, None);
        self.queue.push_back((id, question));
    }

    fn refuse_request(&mut self, id: RequestId) {
        if let Some(oldest) = self.refused.insert(id) {
            self.answers.forgotten.insert(oldest);
        }
        self.send_message(BUSY, id, Message::default());
    }

    fn send_message(&mut self, kind: &'static str, id: RequestId, message: Message) {
        let sender = self.sender.clone();
        self.sending
            .push(Box::pin(async move { sender.send_message(kind, id, message).await.map(|()| SentMessage::Other) }));
    }

    fn repeat_unacknowledged_answer(&mut self, id: RequestId, answer: Message) {
        let sender = self.sender.clone();
        self.sending.push(Box::pin(async move { sender.reply(id, answer, false).await.map(|_| SentMessage::Other) }));
    }

    fn send_offer(&mut self, id: RequestId) {
        self.open_offers.insert(id, None);
        let sender = self.sender.clone();
        self.sending.push(Box::pin(async move {
            let begun = sender.platform().now();
            sender.send_message(OFFER, id, Message::default()).await?;
            let now = sender.platform().now();
            Ok(SentMessage::Offer { id, lapses_at: now + OFFER_LIFETIME + estimate_travel_time(now - begun) })
        }));
    }

    fn send_answer(&mut self, HandlerResult { id, answer, run_time }: HandlerResult) {
        self.was_last_handler_quick = run_time <= QUICK_HANDLER_MAX;
        // The requester counts an invitation from its question, so a later one would be void.
        let invites =
            self.may_invite && !self.is_stopping && run_time < INVITATION_LIFETIME && self.should_invite_next();
        let invites =
            invites && self.invitation_window.add(self.round, self.now() + INVITATION_LIFETIME + INVITATION_GRACE);
        let answer = answer.without_routing();
        // A larger answer is acknowledged once it is uploaded, and copies of it would only fill a thin link.
        if invites && answer.size() <= DEFERRED_BATCH_BYTES_MAX {
            self.accepted.insert(id, Some(answer.clone()));
        }
        let sender = self.sender.clone();
        self.sending.push(Box::pin(async move {
            let begun = sender.platform().now();
            let answer = sender.reply(id, answer, invites).await?;
            let invites_until = invites.then(|| {
                let latency = (sender.platform().now() - begun).saturating_sub(DEFERRAL_MAX);
                begun + latency + INVITATION_LIFETIME + INVITATION_GRACE + estimate_travel_time(latency)
            });
            Ok(SentMessage::Answer { id, answer, invites_until })
        }));
    }

    /// Decides from the current load whether the next answer invites its requester to send another request directly to
    /// this service.
    fn should_invite_next(&mut self) -> bool {
        if self.held.is_empty() {
            return self.was_last_handler_quick || self.waiting_requests.waiting.is_empty();
        }
        self.answers_under_contention = (self.answers_under_contention + 1) % ANSWERS_PER_SKIPPED_INVITATION;
        self.was_last_handler_quick && self.answers_under_contention != 0
    }

    fn handle_sent_message(&mut self, sent: SentMessage) {
        match sent {
            SentMessage::Offer { id, lapses_at } => {
                self.open_offers.entry(id).and_modify(|offer| *offer = Some(lapses_at));
            }
            SentMessage::Answer { id, answer, invites_until } => {
                self.accepted.remove(&id);
                self.answers.remember(id, answer);
                self.answered += 1;
                self.questions_expected_until = self.questions_expected_until.max(invites_until.unwrap_or_default());
            }
            SentMessage::Other => {}
        }
    }
}

/// Owns a service's dispatcher. Dropping the guard cancels the handlers, and starts a background task that refuses the
/// requests that are still sent directly to the service. Their requesters would otherwise wait until their timeout.
pub(super) struct DispatcherGuard {
    dispatcher: Option<Box<Dispatcher>>,
    cleanup_sender: Option<oneshot::Sender<Box<Dispatcher>>>,
}

impl DispatcherGuard {
    pub fn new(dispatcher: Dispatcher) -> Self {
        // The task starts now, because the guard may be dropped outside of a runtime.
        let (cleanup_sender, abandoned) = oneshot::channel::<Box<Dispatcher>>();
        dispatcher.sender.platform().spawn(Box::pin(async move {
            let Ok(mut dispatcher) = abandoned.await else { return };
            while let Some((id, _)) = dispatcher.next().await {
                dispatcher.accepted.remove(&id);
                dispatcher.refuse_request(id);
            }
        }));
        Self { cleanup_sender: dispatcher.may_invite.then_some(cleanup_sender), dispatcher: Some(Box::new(dispatcher)) }
    }

    pub fn dispatcher(&mut self) -> &mut Dispatcher {
        self.dispatcher.as_deref_mut().expect("only the drop takes the dispatcher")
    }
}

impl Drop for DispatcherGuard {
    fn drop(&mut self) {
        if let Some((mut dispatcher, cleanup_sender)) = self.dispatcher.take().zip(self.cleanup_sender.take()) {
            dispatcher.handlers.clear();
            dispatcher.stop();
            cleanup_sender.send(dispatcher).ok();
        }
    }
}

/// The requests whose requesters have asked for a free replier and wait for an offer.
#[derive(Default)]
struct WaitingRequests {
    /// The requests that wait for a replier, in the order of their arrival, each with the time at which its requester
    /// last asked.
    waiting: VecDeque<(RequestId, Duration)>,
    newest_first_until: Duration,
}

impl WaitingRequests {
    fn record_ask(&mut self, id: RequestId, now: Duration) {
        if let Some((_, asked_at)) = self.waiting.iter_mut().find(|(waiting, _)| *waiting == id) {
            *asked_at = now;
            return;
        }
        if self.waiting.len() == WAITING_REQUESTS_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back((id, now));
    }

    fn remove(&mut self, id: RequestId) {
        self.waiting.retain(|(waiting, _)| *waiting != id);
    }

    /// Takes the request that has waited longest. If requesters may have given up, it takes the one that asked last.
    fn take(&mut self, now: Duration) -> Option<RequestId> {
        let first = self.waiting.iter().position(|&(_, asked_at)| now < asked_at + REQUESTER_SILENCE_MAX);
        let latest = || (0..self.waiting.len()).max_by_key(|&index| self.waiting[index].1);
        let index = first.filter(|_| now >= self.newest_first_until).or_else(latest)?;
        self.waiting.remove(index).map(|(id, _)| id)
    }
}

/// The requests that the service has refused. A delayed copy of one must not run, because another replier may be
/// handling that request by now.
#[derive(Default)]
struct RefusedRequests {
    ids: BTreeSet<RequestId>,
    /// The same ids, oldest first.
    order: VecDeque<RequestId>,
}

impl RefusedRequests {
    /// Adds a request. If that exceeds the limit, removes the oldest request and returns it.
    fn insert(&mut self, id: RequestId) -> Option<RequestId> {
        if self.ids.insert(id) {
            self.order.push_back(id);
        }
        if self.order.len() <= FINISHED_REQUESTS_KEPT {
            return None;
        }
        self.ids.take(&self.order.pop_front()?)
    }
}
