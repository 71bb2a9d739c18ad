//! The state of a running service: it shares the handlers among the requesters.
//!
//! An offer reserves a handler, and an invitation does not. If many requesters contend for quick handlers, refusing
//! their direct questions would cost more than answering them. So these questions are *held* for a moment, and take
//! turns with the requesters that search.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, RemoteHandle};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::RequestId;
use unibus_proto::request::{ASK, BUSY, DIRECT, OFFER, REPLY, REQUEST, is_marked};

use super::line::Listener;
use super::protocol::{ASKED_MAX, Answers, DONE_KEPT, Heard, INVITATION_STANDS, OFFER_STANDS, failed, travel_time};
use super::serve::{Settings, Speaker};
use crate::transport::platform::Platform;
use crate::{Error, Message, Received};

/// Longest run of a quick handler. Behind a slower one, a search for a free replier is faster than waiting.
const QUICK_MAX: Duration = Duration::from_millis(10);
/// Time after which a held question is refused. It limits the delay behind a handler that turns out to be slow.
const HOLD_MAX: Duration = Duration::from_millis(100);
/// Held questions that may go before the next offer, which leaves a handler idle for a round trip.
const HELD_PER_OFFER: u32 = 8;
/// While questions are held, one of this many answers has no invitation, so that requesters find idle repliers.
const ANSWERS_PER_SEARCH: u32 = 32;
/// Time that a stopping service allows for a question that was sent at the end of its invitation.
const INVITATION_GRACE: Duration = Duration::from_millis(500);
/// Time that a stopping service allows for the question to an offer that has lapsed.
const OFFER_GRACE: Duration = Duration::from_secs(1);
/// Silence after which a requester has probably given up. One that waits asks every second.
const ASKER_SILENCE: Duration = Duration::from_millis(1_500);
/// Time for which the latest requester goes first after an offer has lapsed. If requesters give up before their turn,
/// serving them in order would waste every offer. This way it wastes 4 % of the time.
const LATEST_FIRST: Duration = Duration::from_secs(5);

/// The invitations of all services of a client, which a program must outwait before it ends.
#[derive(Default)]
pub(crate) struct Invited(Mutex<InvitedState>);

#[derive(Default)]
struct InvitedState {
    /// Number of calls of [`Invited::end`]. A service invites only during the round in which it began.
    round: u64,
    until: Duration,
}

impl Invited {
    /// Records an invitation, or returns false if the round is over.
    fn add(&self, round: u64, until: Duration) -> bool {
        let mut state = self.0.lock();
        if state.round == round {
            state.until = state.until.max(until);
        }
        state.round == round
    }

    /// Keeps the running services from inviting. Returns the time until which direct questions may arrive.
    pub fn end(&self) -> Duration {
        let mut state = self.0.lock();
        state.round += 1;
        state.until
    }
}

/// A message that the service has published.
enum Sent {
    Offer { id: RequestId, lapses_at: Duration },
    Answer { id: RequestId, answer: Message, invites_until: Option<Duration> },
    Other,
}

/// The result of a handler.
struct Handled {
    id: RequestId,
    answer: Message,
    took: Duration,
}

/// A direct question that waits for a handler, and may still be refused.
struct Held {
    id: RequestId,
    question: Received,
    until: Duration,
}

pub(super) struct Desk<P: Platform> {
    speaker: Arc<Speaker<P>>,
    messages: BoxStream<'static, Result<Heard, Error>>,
    handlers: FuturesUnordered<RemoteHandle<Handled>>,
    sending: FuturesUnordered<BoxFuture<'static, Result<Sent, Error>>>,
    parallel: usize,
    may_invite: bool,
    invited: Arc<Invited>,
    round: u64,
    /// Number of requests that the service may still accept.
    left: u64,
    is_stopping: bool,
    failure: Option<Error>,
    /// The time until which a question may arrive without a standing offer.
    expects_until: Duration,

    askers: Askers,
    /// The standing offers. Each has the time at which it lapses, once it is published.
    offered: BTreeMap<RequestId, Option<Duration>>,
    held: VecDeque<Held>,
    held_since_offer: u32,
    contended_answers: u32,
    /// The last handler took at most [`QUICK_MAX`].
    is_quick: bool,

    /// Accepted requests whose answer is not published yet.
    accepted: BTreeSet<RequestId>,
    /// Accepted requests whose handler has not started. One waits here if it arrived after its offer had lapsed.
    queue: VecDeque<(RequestId, Received)>,
    refused: Refused,
    answers: Answers,
    answered: u64,
}

impl<P: Platform> Desk<P> {
    pub fn new(listener: Listener<P>, speaker: Arc<Speaker<P>>, settings: Settings) -> Self {
        // The stream keeps an unfinished call of the listener, which must not be cancelled.
        let next = |mut listener: Listener<P>| async move { Some((listener.next().await, listener)) };
        let invited = speaker.bus.client.core.shared::<Invited>();
        let round = invited.0.lock().round;
        Self {
            // A service with a limit ends with its last answer, so it cannot outwait invitations.
            may_invite: settings.is_direct && !speaker.is_stored && settings.requests_max == u64::MAX,
            invited,
            round,
            speaker,
            messages: stream::unfold(listener, next).boxed(),
            handlers: FuturesUnordered::new(),
            sending: FuturesUnordered::new(),
            parallel: settings.parallel,
            left: settings.requests_max,
            is_stopping: settings.requests_max == 0,
            failure: None,
            expects_until: Duration::ZERO,
            askers: Askers::default(),
            offered: BTreeMap::new(),
            held: VecDeque::new(),
            held_since_offer: 0,
            contended_answers: 0,
            is_quick: false,
            accepted: BTreeSet::new(),
            queue: VecDeque::new(),
            refused: Refused::default(),
            answers: Answers::for_handlers(settings.parallel),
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

    /// Works until a handler must [start](Self::start), and returns its request. `None` means that the service has
    /// ended. Cancel safe.
    pub async fn next(&mut self) -> Option<(RequestId, Received)> {
        loop {
            let now = self.now();
            self.end_lapsed_offers(now);
            self.assign_handlers(now);
            self.refuse_overdue(now);
            if self.handlers.len() < self.parallel && !self.queue.is_empty() {
                return self.queue.pop_front();
            }
            if self.is_finished(now) {
                return None;
            }

            let alarm = match self.next_deadline(now) {
                Some(deadline) => self.speaker.platform().sleep(deadline.saturating_sub(now)).left_future(),
                None => pending::<()>().right_future(),
            };
            let step = tokio::select! {
                biased;
                Some(handled) = self.handlers.next() => {
                    self.answer(handled);
                    Ok(())
                }
                Some(sent) = self.sending.next() => sent.map(|sent| self.note(sent)),
                Some(heard) = self.messages.next(), if self.failure.is_none() => heard.map(|heard| self.hear(heard)),
                () = alarm => Ok(()),
            };
            if let Err(error) = step {
                // A service that only outwaits its invitations has done its work.
                if self.is_stopping && self.accepted.is_empty() && self.offered.is_empty() {
                    self.expects_until = Duration::ZERO;
                    self.sending.clear();
                    return None;
                }
                self.is_stopping = true;
                self.failure.get_or_insert(error);
            }
        }
    }

    /// Runs a handler in a task of its own, which is cancelled when the desk is dropped.
    pub fn start(&mut self, id: RequestId, work: BoxFuture<'static, Option<Message>>) {
        let platform = self.speaker.platform().clone();
        let handling = async move {
            let begun = platform.now();
            let answer = work.await.unwrap_or_else(|| failed("the handler panicked"));
            Handled { id, answer, took: platform.now() - begun }
        };
        let (task, handled) = handling.remote_handle();
        self.speaker.platform().spawn(task.boxed());
        self.handlers.push(handled);
    }

    fn now(&self) -> Duration {
        self.speaker.platform().now()
    }

    fn is_finished(&self, now: Duration) -> bool {
        let expects_questions = self.failure.is_none() && (!self.offered.is_empty() || now < self.expects_until);
        self.is_stopping && self.handlers.is_empty() && self.sending.is_empty() && !expects_questions
    }

    fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let offers = self.offered.values().flatten().copied();
        let held = self.held.front().map(|held| held.until);
        let end = (self.is_stopping && now < self.expects_until).then_some(self.expects_until);
        offers.chain(held).chain(end).min()
    }

    fn end_lapsed_offers(&mut self, now: Duration) {
        let standing = self.offered.len();
        self.offered.retain(|_, lapses_at| lapses_at.is_none_or(|time| now < time));
        if self.offered.len() < standing {
            self.askers.latest_first_until = now + LATEST_FIRST;
            self.expects_until = self.expects_until.max(now + OFFER_GRACE);
        }
    }

    /// Gives each free handler to a held question, or offers it.
    fn assign_handlers(&mut self, now: Duration) {
        while !self.is_stopping
            && self.handlers.len() + self.queue.len() + self.offered.len() < self.parallel
            && (self.offered.len() as u64) < self.left
        {
            let is_turn_of_askers = self.held.is_empty() || self.held_since_offer >= HELD_PER_OFFER;
            if is_turn_of_askers && let Some(id) = self.askers.take(now) {
                self.held_since_offer = 0;
                self.offer(id);
            } else if let Some(Held { id, question, .. }) = self.held.pop_front() {
                self.held_since_offer = self.held_since_offer.saturating_add(1);
                self.accept(id, question);
            } else {
                break;
            }
        }
    }

    fn refuse_overdue(&mut self, now: Duration) {
        while let Some(&Held { id, until, .. }) = self.held.front()
            && (until <= now || self.is_stopping || !self.is_quick)
        {
            self.held.pop_front();
            self.refuse(id);
        }
    }

    fn hear(&mut self, (kind, id, message): Heard) {
        if kind == ASK {
            if !self.offered.contains_key(&id) && !self.answers.forgotten.may_contain(id) {
                let now = self.now();
                self.askers.note(id, now);
            }
            return;
        }
        // A requester that has an offer, from any replier, needs no other one.
        self.askers.remove(id);
        if kind == REQUEST {
            self.hear_question(id, message);
        }
    }

    fn hear_question(&mut self, id: RequestId, question: Received) {
        let was_offered = self.offered.remove(&id).is_some();
        let is_pending = self.accepted.contains(&id) || self.held.iter().any(|held| held.id == id);
        if is_pending || !self.speaker.is_addressed(&question) {
            return;
        }

        let is_direct = is_marked(&question.headers, DIRECT, id);
        let is_closed = self.left == 0 || self.is_stopping && !was_offered;
        if let Some(answer) = self.answers.get(id).cloned() {
            self.say(REPLY, id, answer);
        } else if self.refused.ids.contains(&id) {
            self.refuse(id);
        } else if self.answers.forgotten.may_contain(id) {
            // Only silence is true both of a request that ran and of one that did not.
        } else if is_closed || is_direct && self.held.len() >= ASKED_MAX {
            self.refuse(id);
        } else if is_direct {
            let until = self.now() + HOLD_MAX;
            self.held.push_back(Held { id, question, until });
        } else if was_offered || self.queue.len() < ASKED_MAX {
            self.accept(id, question);
        }
    }

    fn accept(&mut self, id: RequestId, question: Received) {
        self.left -= 1;
        self.is_stopping |= self.left == 0;
        self.accepted.insert(id);
        self.queue.push_back((id, question));
    }

    fn refuse(&mut self, id: RequestId) {
        if let Some(oldest) = self.refused.insert(id) {
            self.answers.forgotten.insert(oldest);
        }
        self.say(BUSY, id, Message::default());
    }

    fn say(&mut self, kind: &'static str, id: RequestId, message: Message) {
        let speaker = self.speaker.clone();
        self.sending.push(Box::pin(async move { speaker.say(kind, id, message).await.map(|()| Sent::Other) }));
    }

    fn offer(&mut self, id: RequestId) {
        self.offered.insert(id, None);
        let speaker = self.speaker.clone();
        self.sending.push(Box::pin(async move {
            let begun = speaker.platform().now();
            speaker.say(OFFER, id, Message::default()).await?;
            let now = speaker.platform().now();
            Ok(Sent::Offer { id, lapses_at: now + OFFER_STANDS + travel_time(now - begun) })
        }));
    }

    fn answer(&mut self, Handled { id, answer, took }: Handled) {
        self.is_quick = took <= QUICK_MAX;
        // The requester counts an invitation from its question, so a later one would be void.
        let invites = self.may_invite && !self.is_stopping && took < INVITATION_STANDS && self.invites_next();
        let invites = invites && self.invited.add(self.round, self.now() + INVITATION_STANDS + INVITATION_GRACE);
        let speaker = self.speaker.clone();
        self.sending.push(Box::pin(async move {
            let begun = speaker.platform().now();
            let answer = speaker.reply(id, answer.without_routing(), invites).await?;
            let now = speaker.platform().now();
            let invites_until = invites.then(|| now + INVITATION_STANDS + INVITATION_GRACE + travel_time(now - begun));
            Ok(Sent::Answer { id, answer, invites_until })
        }));
    }

    /// Decides by the load whether the next answer has an invitation.
    fn invites_next(&mut self) -> bool {
        if self.held.is_empty() {
            return self.is_quick || self.askers.waiting.is_empty();
        }
        self.contended_answers = (self.contended_answers + 1) % ANSWERS_PER_SEARCH;
        self.is_quick && self.contended_answers != 0
    }

    fn note(&mut self, sent: Sent) {
        match sent {
            Sent::Offer { id, lapses_at } => {
                self.offered.entry(id).and_modify(|offer| *offer = Some(lapses_at));
            }
            Sent::Answer { id, answer, invites_until } => {
                self.accepted.remove(&id);
                self.answers.keep(id, answer);
                self.answered += 1;
                self.expects_until = self.expects_until.max(invites_until.unwrap_or_default());
            }
            Sent::Other => {}
        }
    }
}

/// Owns a desk. When it is dropped, the handlers are cancelled, and a task refuses the questions of invited requesters,
/// which would otherwise wait until their timeout.
pub(super) struct DeskGuard<P: Platform> {
    desk: Option<Box<Desk<P>>>,
    closer: Option<oneshot::Sender<Box<Desk<P>>>>,
}

impl<P: Platform> DeskGuard<P> {
    pub fn new(desk: Desk<P>) -> Self {
        // The task starts now, because the guard may be dropped outside of a runtime.
        let (closer, abandoned) = oneshot::channel::<Box<Desk<P>>>();
        desk.speaker.platform().spawn(Box::pin(async move {
            let Ok(mut desk) = abandoned.await else { return };
            while let Some((id, _)) = desk.next().await {
                desk.accepted.remove(&id);
                desk.refuse(id);
            }
        }));
        Self { closer: desk.may_invite.then_some(closer), desk: Some(Box::new(desk)) }
    }

    pub fn desk(&mut self) -> &mut Desk<P> {
        self.desk.as_deref_mut().expect("only the drop takes the desk")
    }
}

impl<P: Platform> Drop for DeskGuard<P> {
    fn drop(&mut self) {
        if let Some((mut desk, closer)) = self.desk.take().zip(self.closer.take()) {
            desk.handlers.clear();
            desk.stop();
            closer.send(desk).ok();
        }
    }
}

/// The requests that wait for an offer.
#[derive(Default)]
struct Askers {
    /// In the order of their first ask, each with the time of its last one.
    waiting: VecDeque<(RequestId, Duration)>,
    latest_first_until: Duration,
}

impl Askers {
    fn note(&mut self, id: RequestId, now: Duration) {
        if let Some((_, asked_at)) = self.waiting.iter_mut().find(|(waiting, _)| *waiting == id) {
            *asked_at = now;
            return;
        }
        if self.waiting.len() == ASKED_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back((id, now));
    }

    fn remove(&mut self, id: RequestId) {
        self.waiting.retain(|(waiting, _)| *waiting != id);
    }

    /// Takes the request that has waited longest. If requesters may have given up, it takes the one that asked last.
    fn take(&mut self, now: Duration) -> Option<RequestId> {
        let first = self.waiting.iter().position(|&(_, asked_at)| now < asked_at + ASKER_SILENCE);
        let latest = || (0..self.waiting.len()).max_by_key(|&index| self.waiting[index].1);
        let index = first.filter(|_| now >= self.latest_first_until).or_else(latest)?;
        self.waiting.remove(index).map(|(id, _)| id)
    }
}

/// The refused requests. A delayed copy of one must not run, as another replier may have its question by now.
#[derive(Default)]
struct Refused {
    ids: BTreeSet<RequestId>,
    /// Oldest first.
    order: VecDeque<RequestId>,
}

impl Refused {
    /// Adds a request, and returns the one that it displaces.
    fn insert(&mut self, id: RequestId) -> Option<RequestId> {
        if self.ids.insert(id) {
            self.order.push_back(id);
        }
        if self.order.len() <= DONE_KEPT {
            return None;
        }
        self.ids.take(&self.order.pop_front()?)
    }
}
