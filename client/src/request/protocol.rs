//! Requests and replies: a question to the repliers of a room, and the answer of one of them.
//!
//! All steps are ordinary messages of the room, usually an ephemeral one. Each has one of these headers, with the
//! id of its request (32 hex digits):
//!
//! 1. `unibus-ask`, without a body: asks for a free replier. Repeated until one offers.
//! 2. `unibus-offer`, from a free replier. The first one wins.
//! 3. `unibus-request`: the question, for the producer that `unibus-to` names (16 hex digits); the other repliers
//!    are free again. Repeated at growing intervals until the reply arrives, as ephemeral messages may be lost.
//! 4. `unibus-reply`: the answer, from the same device and producer. With the header `unibus-failed`, the body is the
//!    reason why there is no answer. While the work goes on, `unibus-part` messages may show the requester the answer
//!    so far. `unibus-offset` gives the byte at which each part begins.
//!
//! A reply with `unibus-invite` lets the requester skip steps 1 and 2 once, with `unibus-direct` on its next question.
//! If the replier refuses a question with `unibus-busy`, the requester searches again under a new id. It also does so
//! if no copy of its question has reached anybody, because the nodes have rejected each, or returned it with
//! `unibus-undelivered`. All ids of a requester begin with the same eight bytes, by which nodes select its messages in
//! an ephemeral room. The other eight count its requests: see [`super::forgotten`].
//!
//! Nodes may defer their acknowledgements of a direct question and of a reply with an invitation, which then cost no
//! packets of their own. Refusals always arrive at once.
//!
//! A replier works on a request once: when the request is repeated, so is the answer. In an encrypted room nodes see
//! these headers and the sender, but neither the question nor the answer.
//!
//! A stored room keeps all of these messages, and so a record of who asked what. Its consumers would deliver
//! questions and answers as jobs, so a room that has consumers takes no requests.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use unibus_proto::code::Outcome;
use unibus_proto::id::{DeviceId, ProducerId, RequestId};
use unibus_proto::limits::REQUEST_TIMEOUT_DEFAULT;
use unibus_proto::reason::phrase::ROOM_HAS_CONSUMERS;
use unibus_proto::request::{
    ASK, BUSY, DEFERRAL_MAX, DIRECT, INVITE, OFFER, OFFSET, PART, REPLY, REQUEST, TO, UNDELIVERED, is_marked, kind,
};
use unibus_proto::subject::Subject;

use super::forgotten::ForgottenRequests;
use crate::Reason;
use crate::headers::FAILED;
use crate::transport::platform::{SharedPlatform, timeout};
use crate::{Ack, Client, Error, ErrorCode, Message, Received};

/// The first and the longest pause before a requester asks again for a free replier. Each pause is twice the previous
/// one, and the expected travel time of an answer is added.
const ASK_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));
/// The first and the longest pause before an unanswered request is sent again to its replier. Each pause is twice the
/// previous one, and the expected travel time of an answer is added.
const QUESTION_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Time before its timeout at which a request that has no offer asks a node whether the room is served at all. It
/// leaves the node time to answer.
const DIAGNOSIS_LEAD: Duration = Duration::from_secs(1);
/// Time for which a replier's offer to handle a request is valid. A requester that has not taken it by then has taken
/// another one, or is gone.
pub(crate) const OFFER_LIFETIME: Duration = Duration::from_millis(200);
/// Time for which a requester may send its next request directly to a replier that has invited it to, without searching
/// for a free one. The time counts from the previous request, so a delayed reply cannot extend it.
pub(crate) const INVITATION_LIFETIME: Duration = Duration::from_secs(1);
/// Maximum number of invitations that a requester keeps. An invitation comes with an answer, and allows one request to
/// be sent directly to that replier, so concurrent requests collect one each.
const INVITATIONS_MAX: usize = 256;
/// Minimum timeout of a request that is sent directly to a replier, without searching for a free one. A busy replier's
/// refusal must arrive in time, or the request would end with `OUTCOME_UNKNOWN`.
const DIRECT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Travel time of a message and its answer, as a multiple of the latency of one publish. Each of the two goes up to a
/// node, between nodes, and down to a client.
const TRAVEL_TIME_FACTOR: u32 = 4;
/// Upper limit of the estimated time from sending a message to receiving its answer. It allows 300 ms for each hop. A
/// higher estimate would stem from a large message or a failover.
const TRAVEL_TIME_MAX: Duration = Duration::from_secs(2);
/// Maximum number of waiting requests that a replier remembers. A requester that was forgotten asks again.
pub(crate) const WAITING_REQUESTS_MAX: usize = 256;
/// Number of recent answers that a replier keeps in full, in order to repeat them.
const ANSWERS_KEPT: usize = 32;
/// Number of requests that a replier remembers by id as answered or refused. Older requests are only summarized, in
/// [`ForgottenRequests`].
pub(crate) const FINISHED_REQUESTS_KEPT: usize = 65_536;

/// A received message of the request protocol: its kind, the id of its request, and the message itself.
pub(crate) type ProtocolMessage = (&'static str, RequestId, Received);

/// The options of a request. A `Duration` converts to the options with that timeout, and `None` to the defaults.
///
/// ```
/// let options = unibus_client::RequestOptions::from(std::time::Duration::from_secs(60)).fail_fast(true);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOptions {
    pub(super) timeout: Duration,
    fails_fast: bool,
}

impl RequestOptions {
    /// Sets whether the request fails with `NO_REPLIER` as soon as nobody serves the room. By default, it waits for a
    /// replier until its timeout, and so outlasts the restart of a service. It waits for a busy replier in any case.
    ///
    /// ```
    /// let options = unibus_client::RequestOptions::default().fail_fast(true);
    /// ```
    #[must_use]
    pub fn fail_fast(self, fails_fast: bool) -> Self {
        Self { fails_fast, ..self }
    }
}

impl Default for RequestOptions {
    fn default() -> Self {
        REQUEST_TIMEOUT_DEFAULT.into()
    }
}

impl From<Duration> for RequestOptions {
    fn from(timeout: Duration) -> Self {
        Self { timeout, fails_fast: false }
    }
}

impl From<Option<Duration>> for RequestOptions {
    fn from(timeout: Option<Duration>) -> Self {
        timeout.map_or_else(Self::default, Self::from)
    }
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// The answer, with its sender.
    pub message: Received,
    /// True if the replier could not do the work. The body then gives the reason. Only the internal calls of front ends
    /// return such a reply.
    #[doc(hidden)]
    pub failed: bool,
}

impl Reply {
    /// Returns the answer. A failed service is an error of the request, so this succeeds for every reply of
    /// [`Unibus::request`](crate::Unibus::request).
    pub fn into_answer(self) -> Result<Received, Error> {
        self.require_success().map(|reply| reply.message)
    }

    pub(crate) fn require_success(self) -> Result<Self, Error> {
        if !self.failed {
            return Ok(self);
        }
        let Received { subject, user, body, .. } = &self.message;
        Err(Error::of_failed_service(subject, user, &String::from_utf8_lossy(body)))
    }
}

impl Error {
    /// Returns the service's reason if this is the `SERVICE_FAILED` error of a request.
    pub fn service_error(&self) -> Option<ServiceError> {
        self.reason_of_failed_service().map(ServiceError::new)
    }
}

/// The failure of a service's handler, as its requester learns of it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceError {
    /// The reason that the service gives.
    pub reason: String,
}

impl ServiceError {
    /// Creates the error with which a handler tells its requester `reason`.
    ///
    /// ```
    /// let error = unibus_client::ServiceError::new("no such customer");
    /// ```
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for ServiceError {}

/// The answers that a replier has given, kept so that a repeated request gets the same answer and does not run again.
#[derive(Default)]
pub(crate) struct AnswerCache {
    by_request: BTreeMap<RequestId, Message>,
    /// The ids of the answered requests, oldest first.
    order: VecDeque<RequestId>,
    /// Number of answers that are kept in addition to [`ANSWERS_KEPT`].
    extra_answers_kept: usize,
    pub forgotten: ForgottenRequests,
}

impl AnswerCache {
    /// Creates the cache of answers for a replier with `parallel` handlers. The cache keeps one additional answer per
    /// handler, because the answers of all handlers may be lost at once.
    pub fn for_handlers(parallel: usize) -> Self {
        Self { extra_answers_kept: parallel.min(FINISHED_REQUESTS_KEPT), ..Self::default() }
    }

    pub fn get(&self, to: RequestId) -> Option<&Message> {
        self.by_request.get(&to)
    }

    pub fn remember(&mut self, to: RequestId, answer: Message) {
        if self.by_request.insert(to, answer).is_some() {
            return;
        }
        self.order.push_back(to);
        if let Some(old) = self.order.len().checked_sub(ANSWERS_KEPT + self.extra_answers_kept + 1) {
            self.by_request.insert(self.order[old], failure_reply("it was answered, but the answer is no longer kept"));
        }
        if self.order.len() > FINISHED_REQUESTS_KEPT
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_request.remove(&oldest);
            self.forgotten.insert(oldest);
        }
    }
}

/// Estimates the time until the answer to a message arrives, from the latency of publishing that message.
pub(crate) fn estimate_travel_time(latency: Duration) -> Duration {
    TRAVEL_TIME_MAX.min(TRAVEL_TIME_FACTOR * latency)
}

pub(crate) fn failure_reply(why: impl Into<String>) -> Message {
    Message::new(why.into()).header(FAILED, "true")
}

/// Returns a message with its kind and request id if it belongs to the request protocol, and otherwise `None`.
pub(crate) fn parse_protocol_message(message: Received) -> Option<ProtocolMessage> {
    let (kind, id) = kind(&message.headers)?;
    Some((kind, id, message))
}

/// Returns true if a publish error is transient or has an unknown outcome.
pub(crate) fn is_mere_loss(error: &Error) -> bool {
    error.is_transient() || error.outcome == Outcome::Unknown
}

/// Returns true if a message was certainly sent nowhere, as is a question whose replier is gone.
fn is_turned_away(error: &Error) -> bool {
    error.code == ErrorCode::Overloaded && error.outcome == Outcome::None
}

/// Ignores a publish error that is transient or has an unknown outcome, because the protocol repeats lost messages.
pub(crate) fn ignore_transient(sent: Result<Ack, Error>) -> Result<(), Error> {
    match sent {
        Err(error) if is_mere_loss(&error) => Ok(()),
        answer => answer.map(drop),
    }
}

/// The replier to which a request is sent, because that replier has offered to handle it or has allowed a direct
/// request.
struct Addressee {
    user: Arc<str>,
    device: DeviceId,
    producer: ProducerId,
    has_invited: bool,
}

/// The repliers that have each allowed a requester to send one request directly, without a search. They are listed
/// oldest first, each with the time at which its invitation expires.
#[derive(Default)]
pub(crate) struct Invitations(Mutex<VecDeque<(Addressee, Duration)>>);

impl Invitations {
    fn add(&self, replier: Addressee, ends: Duration) {
        let mut invitations = self.0.lock();
        if invitations.len() == INVITATIONS_MAX {
            invitations.pop_front();
        }
        invitations.push_back((Addressee { has_invited: true, ..replier }, ends));
    }

    fn take(&self, now: Duration) -> Option<Addressee> {
        let mut invitations = self.0.lock();
        std::iter::from_fn(|| invitations.pop_back()).find(|(_, ends)| now < *ends).map(|(replier, _)| replier)
    }

    /// Forgets all repliers that have allowed a direct request, because one of them may have lost its access to the
    /// room.
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    fn forget(&self, producer: ProducerId) {
        self.0.lock().retain(|(replier, _)| replier.producer != producer);
    }
}

/// Asks a node whether any program serves a room.
pub(crate) type ReplierLookup = Box<dyn Fn() -> BoxFuture<'static, Result<bool, Error>> + Send + Sync>;

/// The means by which a requester sends and receives the messages of one request. The publisher and subscription behind
/// it may belong to that requester alone, or be shared with other requests.
pub(crate) trait RequestTransport {
    fn platform(&self) -> &SharedPlatform;
    fn invitations(&self) -> &Invitations;
    /// Returns a new request id, and listens for it in place of the previous one.
    fn begin_attempt(&mut self) -> RequestId;
    /// Publishes a message of a request. For a direct question, the replier's response may take the place of the node's
    /// acknowledgement, which may come [`DEFERRAL_MAX`] late.
    async fn send_message(&mut self, kind: &'static str, id: RequestId, message: Message) -> Result<(), Error>;
    /// Returns the next message of the protocol, or `None` if none arrives by `until`.
    async fn receive_message(&mut self, until: Duration) -> Result<Option<ProtocolMessage>, Error>;
    /// Returns a function that asks a node whether any program serves the room.
    fn replier_lookup(&self) -> ReplierLookup;
    /// Returns whether a message is still being downloaded.
    fn is_downloading(&self) -> bool;
    /// Returns the nodes' refusal if a full room or disk is holding the requester's messages back.
    fn no_space_error(&self) -> Option<Error>;
}

/// Sends a message at growing intervals until `wants` accepts an answer to the same request, and returns that answer.
/// Returns `None` if none arrives by the deadline `ends`. If no copy of a question has reached anybody, it returns
/// the node's last notice, or fails with its last rejection.
async fn send_until_answered(
    exchange: &mut impl RequestTransport,
    (kind, id, message): (&'static str, RequestId, Message),
    (mut pause, pause_max): (Duration, Duration),
    ends: Duration,
    mut wants: impl FnMut(&str, &Received) -> bool,
) -> Result<Option<ProtocolMessage>, Error> {
    let platform = exchange.platform().clone();
    let is_direct = is_marked(&message.headers, DIRECT, id);
    let mut is_due = true;
    // The number of the question's copies that may have reached the replier.
    let mut copies: u32 = 0;
    let failure = |error: Error, copies: u32| if copies > 0 { error.unanswered() } else { error };
    while platform.now() < ends {
        let begun = platform.now();
        let mut is_lost = false;
        if is_due {
            let said = exchange.send_message(kind, id, message.clone());
            let error = timeout(&platform, ends.saturating_sub(begun), said).await.and_then(Result::err);
            let is_rejected = error.as_ref().is_some_and(is_turned_away);
            match error {
                Some(error) if kind == REQUEST && is_rejected && copies == 0 => return Err(error),
                Some(error) if !is_mere_loss(&error) => return Err(failure(error, copies)),
                error => is_lost = error.is_some(),
            }
            copies += u32::from(kind == REQUEST && !is_rejected);
        }
        // Neither a deferred acknowledgement nor the wait for one from a failed node measures the way to the replier.
        let latency = match (is_direct, is_lost) {
            (false, _) => platform.now() - begun,
            (true, false) => (platform.now() - begun).saturating_sub(DEFERRAL_MAX),
            (true, true) => Duration::ZERO,
        };
        // The receiver of a large message needs about as long for it as the sender did.
        let again = ends.min(begun + latency + pause + estimate_travel_time(latency).max(latency));
        while let Some((kind, of, heard)) =
            exchange.receive_message(again).await.map_err(|error| failure(error, copies))?
        {
            let is_returned = of == id && kind == UNDELIVERED && copies > 0;
            copies -= u32::from(is_returned);
            if is_returned && copies == 0 || of == id && wants(kind, &heard) {
                return Ok(Some((kind, id, heard)));
            }
        }
        // The message that is arriving may be the answer.
        is_due = !exchange.is_downloading();
        pause = pause_max.min(2 * pause);
    }
    Ok(None)
}

/// Performs a whole request: finds a replier, sends the question, and waits for the answer until the deadline `ends`.
/// `show` gets the parts of the answer.
pub(crate) async fn perform_request(
    exchange: &mut impl RequestTransport,
    question: Message,
    ends: Duration,
    options: RequestOptions,
    mut show: impl FnMut(&[u8]),
) -> Result<Reply, Error> {
    let patience = options.timeout;
    let question = question.without_routing().without(&[FAILED]);
    let now = exchange.platform().now_with_suspensions();
    let mut inviter = if patience >= DIRECT_TIMEOUT_MIN { exchange.invitations().take(now) } else { None };
    loop {
        let id = exchange.begin_attempt();
        let replier = match inviter.take() {
            Some(replier) => replier,
            None => find_replier(exchange, id, ends, options).await?,
        };
        let is_direct = replier.has_invited;
        let producer = replier.producer;
        match send_question(exchange, (id, replier), question.clone(), ends, patience, &mut show).await {
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) => {}
            Err(error) if is_turned_away(&error) => exchange.invitations().forget(producer),
            // The question may fit the limits without the header of a direct one.
            Err(error) if is_direct && error.code == ErrorCode::Invalid && error.outcome == Outcome::None => {}
            Err(error) => return Err(error),
        }
    }
}

/// Asks for a free replier until `ends`, and returns the first that offers.
async fn find_replier(
    exchange: &mut impl RequestTransport,
    id: RequestId,
    ends: Duration,
    options: RequestOptions,
) -> Result<Addressee, Error> {
    let platform = exchange.platform().clone();
    let lookup = exchange.replier_lookup();
    let mut is_unserved = false;
    let watch = async {
        if options.fails_fast {
            wait_until_unserved(&platform, &lookup).await;
            is_unserved = true;
            return;
        }
        let left = ends.saturating_sub(platform.now());
        platform.sleep(left - DIAGNOSIS_LEAD.min(left / 2)).await;
        is_unserved = lookup().await == Ok(false);
        pending().await
    };
    let ask = (ASK, id, Message::default());
    let offer = tokio::select! {
        biased;
        offer = send_until_answered(exchange, ask, ASK_BACKOFF, ends, |kind, _| kind == OFFER) => offer?,
        () = watch => None,
    };

    // No question can follow an offer that comes at the last moment.
    let offer = offer.filter(|_| exchange.platform().now() < ends);
    let replier = offer.map(|(_, _, Received { user, device, producer, .. })| Addressee {
        user,
        device,
        producer,
        has_invited: false,
    });
    replier.ok_or_else(|| {
        if let Some(refusal) = exchange.no_space_error() {
            return refusal;
        }
        if is_unserved {
            return Error::new(
                ErrorCode::NoReplier,
                "no program serves the requests of this room, so none got the request",
            );
        }
        let message = format!(
            "no replier offered to answer the request within {:?}: either all of them are busy, or the timeout is too \
             short for the network, or the cluster is unavailable; start another replier, or raise the timeout",
            options.timeout
        );
        Error::new(ErrorCode::Overloaded, message)
    })
}

/// Waits until a node says that nobody serves the room. It keeps asking, because the last replier may end meanwhile.
async fn wait_until_unserved(platform: &SharedPlatform, lookup: &ReplierLookup) {
    let mut pause = ASK_BACKOFF.0;
    while lookup().await != Ok(false) {
        platform.sleep(pause).await;
        pause = ASK_BACKOFF.1.min(2 * pause);
    }
}

/// Sends the question to a replier, and waits for its answer until `ends`. Returns `None` if the replier refuses,
/// or the nodes return the question.
async fn send_question(
    exchange: &mut impl RequestTransport,
    (id, replier): (RequestId, Addressee),
    question: Message,
    ends: Duration,
    patience: Duration,
    mut show: impl FnMut(&[u8]),
) -> Result<Option<Reply>, Error> {
    let Addressee { device, producer, has_invited, .. } = replier;
    let question = question.header(TO, producer.to_string());
    let request = (REQUEST, id, if has_invited { question.header(DIRECT, id.to_string()) } else { question });
    let asked_at = exchange.platform().now_with_suspensions();

    let mut shown: usize = 0;
    let is_answer = |kind: &str, heard: &Received| {
        let is_theirs = (heard.device, heard.producer) == (device, producer);
        let continues = || heard.header(OFFSET).and_then(|at| at.parse().ok()) == Some(shown);
        if is_theirs && kind == PART && continues() {
            show(&heard.body);
            shown += heard.body.len();
        }
        is_theirs && (kind == REPLY || kind == BUSY)
    };
    let answer = send_until_answered(exchange, request, QUESTION_BACKOFF, ends, is_answer).await?;
    let (kind, _, message) = answer.ok_or_else(|| {
        let user = &replier.user;
        let cause = exchange.no_space_error().map(|refusal| format!(": {}", refusal.message)).unwrap_or_default();
        if has_invited {
            return Error::outcome_unknown(format_args!(
                "the request went directly to the last replier, of user {user}, which did not reply within \
                 {patience:?}{cause}; that replier may be slow or gone (with the service's option `direct` turned off, \
                 every request searches for a free replier)"
            ));
        }
        Error::outcome_unknown(format_args!("{user} offered to answer, but did not reply within {patience:?}{cause}"))
    })?;

    if kind != REPLY {
        exchange.invitations().forget(producer);
        return Ok(None);
    }
    if is_marked(&message.headers, INVITE, id) {
        exchange.invitations().add(replier, asked_at + INVITATION_LIFETIME);
    }

    let failed = message.header(FAILED).is_some();
    if let Some(rest) = message.body.get(shown..).filter(|rest| !failed && !rest.is_empty()) {
        show(rest);
    }
    Ok(Some(Reply { failed, message }))
}

impl Client {
    /// Fails if a stored room has consumers, because their workers would get requests as jobs.
    pub(crate) async fn require_no_consumers(&self, room: &Subject) -> Result<(), Error> {
        let (mine, others) = self.count_consumers(room).await?;
        if mine + others == 0 {
            return Ok(());
        }
        let consumers = match mine + others {
            1 => "a consumer, whose workers".into(),
            count => format!("{count} consumers, whose workers"),
        };
        let message = format!(
            "room {room} stores its messages and has {consumers} {ROOM_HAS_CONSUMERS} as if they \
             were jobs, so the request was not sent. Use an ephemeral room, or a room without consumers"
        );
        Err(Error::new(ErrorCode::Invalid, message).because(Reason::RoomHasConsumers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_worked_on_stays_known_when_its_answer_is_not_kept() {
        let (mut answers, id) = (AnswerCache::default(), |number: usize| RequestId((number as u128).to_be_bytes()));
        for number in 0..FINISHED_REQUESTS_KEPT + 10 {
            answers.remember(id(number), failure_reply("the replier gave up on the request"));
            answers.remember(id(number), Message::new("answer"));
        }
        assert_eq!((answers.order.len(), answers.by_request.len()), (FINISHED_REQUESTS_KEPT, FINISHED_REQUESTS_KEPT));
        let whole = answers.by_request.values().filter(|answer| answer.body == "answer").count();
        assert_eq!((whole, answers.by_request.contains_key(&id(9))), (ANSWERS_KEPT, false));
        assert!(answers.by_request[&id(10)].headers.iter().any(|header| header.name == FAILED));
        assert_eq!([9, 10].map(|number| answers.forgotten.may_contain(id(number))), [true, false]);
    }
}
