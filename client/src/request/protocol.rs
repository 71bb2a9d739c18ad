//! Requests and replies: a question to the repliers of a room, and the answer of one of them.
//!
//! All steps are ordinary messages of the room, usually an ephemeral one. Each has one of these headers, with the
//! id of its request (32 hex digits):
//!
//! 1. `unibus-ask`, without a body: asks for a free replier. Repeated until one offers.
//! 2. `unibus-offer`, from a free replier. The first one wins.
//! 3. `unibus-request`: the question, for the producer that `unibus-to` names (16 hex digits); the other repliers
//!    are free again. Repeated at growing intervals until the reply arrives, as ephemeral messages may be lost.
//! 4. `unibus-reply`: the answer, from the same device and producer. The header `unibus-failed` marks a reason why
//!    there is none. Before it may come `unibus-part`, the beginning of the answer while the work goes on, for the
//!    asker to look at: the byte at which a part begins is in `unibus-offset`.
//!
//! A reply with `unibus-invite` lets the requester skip steps 1 and 2 once, with `unibus-direct` on its next question.
//! If the replier refuses a question with `unibus-busy`, the requester searches again under a new id. All ids of a
//! requester begin with the same eight bytes, by which nodes select its messages in an ephemeral room. The other
//! eight count its requests: see [`super::forgotten`].
//!
//! A replier works on a request once: when the request is repeated, so is the answer. In an encrypted room nodes see
//! these headers and the sender, but neither the question nor the answer.
//!
//! A stored room keeps all of these messages, and so a record of who asked what. Its consumers would deliver
//! questions and answers as jobs, so a room that has consumers takes no requests.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::code::Outcome;
use unibus_proto::id::{DeviceId, ProducerId, RequestId};
use unibus_proto::reason::phrase::ROOM_HAS_CONSUMERS;
use unibus_proto::request::{ASK, BUSY, DIRECT, INVITE, OFFER, OFFSET, PART, REPLY, REQUEST, TO, is_marked, kind};
use unibus_proto::subject::Subject;

use super::forgotten::Forgotten;
use crate::headers::FAILED;
use crate::transport::platform::{Platform, timeout};
use crate::{Ack, Client, Error, ErrorCode, Message, Received};

/// First and longest pause before a message is repeated; each pause is twice the one before. The time that an
/// answer needs to travel is added.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));
const REQUEST_AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Time for which an offer is valid: a requester that has not taken it by then has taken another one, or is gone.
pub(crate) const OFFER_STANDS: Duration = Duration::from_millis(200);
/// Time for which an invitation is valid. It counts from the question, so a delayed reply cannot extend it.
pub(crate) const INVITATION_STANDS: Duration = Duration::from_secs(1);
/// Invitations that a requester keeps. Each of its concurrent requests leaves one.
const INVITATIONS_MAX: usize = 256;
/// Shortest timeout of a direct question. A refusal must arrive in time, or a busy replier causes `OUTCOME_UNKNOWN`.
const DIRECT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Time for a message and its answer to travel, in latencies of a publish: up, between nodes and down, both ways.
const TRAVEL_LATENCIES: u32 = 4;
/// Maximum of that time: 300 ms on each of those paths. A slower publish was large, or met a failover.
const TRAVEL_TIME_MAX: Duration = Duration::from_secs(2);
/// Requesters that are remembered. Forgotten ones ask again.
pub(crate) const ASKED_MAX: usize = 256;
/// Answers kept for repetition, and requests known to be done. Older requests are [`Forgotten`].
const ANSWERS_KEPT: usize = 32;
pub(crate) const DONE_KEPT: usize = 65_536;

/// A message of the protocol, with its kind and the id of its request.
pub(crate) type Heard = (&'static str, RequestId, Received);

/// The answer to a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// The answer, with its sender.
    pub message: Received,
    /// The replier could not do the work; the body gives the reason.
    pub failed: bool,
}

impl Reply {
    /// Returns the answer, or an error if the service has failed, so that a reason is never taken for an answer.
    pub fn into_answer(self) -> Result<Received, ServiceError> {
        if !self.failed {
            return Ok(self.message);
        }
        let reason = String::from_utf8_lossy(&self.message.body).into_owned();
        Err(ServiceError { subject: self.message.subject.to_string(), reason })
    }
}

/// The failure of a service's handler, which may have done a part of its work.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceError {
    /// The room of the service.
    pub subject: String,
    /// The reason that the service gave.
    pub reason: String,
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "request to {}: the service has failed: {:?}", self.subject, self.reason)
    }
}

impl std::error::Error for ServiceError {}

/// The answers that a replier has given.
#[derive(Default)]
pub(crate) struct Answers {
    by_request: BTreeMap<RequestId, Message>,
    /// Oldest first.
    order: VecDeque<RequestId>,
    /// Number of answers that are kept in addition to [`ANSWERS_KEPT`].
    extra: usize,
    pub forgotten: Forgotten,
}

impl Answers {
    /// Creates the memory of a replier with parallel handlers, whose answers may all be lost at once.
    pub fn for_handlers(parallel: usize) -> Self {
        Self { extra: parallel.min(DONE_KEPT), ..Self::default() }
    }

    pub fn get(&self, to: RequestId) -> Option<&Message> {
        self.by_request.get(&to)
    }

    pub fn keep(&mut self, to: RequestId, answer: Message) {
        if self.by_request.insert(to, answer).is_some() {
            return;
        }
        self.order.push_back(to);
        if let Some(old) = self.order.len().checked_sub(ANSWERS_KEPT + self.extra + 1) {
            self.by_request.insert(self.order[old], failed("it was answered, but the answer is no longer kept"));
        }
        if self.order.len() > DONE_KEPT
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_request.remove(&oldest);
            self.forgotten.insert(oldest);
        }
    }
}

/// The expected time until the answer to a message arrives, by the latency of publishing it.
pub(crate) fn travel_time(latency: Duration) -> Duration {
    TRAVEL_TIME_MAX.min(TRAVEL_LATENCIES * latency)
}

pub(crate) fn failed(why: impl Into<String>) -> Message {
    Message::new(why.into()).header(FAILED, "true")
}

/// Recognises a message of the protocol.
pub(crate) fn heard(message: Received) -> Option<Heard> {
    let (kind, id) = kind(&message.headers)?;
    Some((kind, id, message))
}

/// Ignores the failure to publish a message that the protocol repeats, or asks for again.
pub(crate) fn unless_repeatable(sent: Result<Ack, Error>) -> Result<(), Error> {
    match sent {
        Err(error) if error.is_transient() || error.outcome == Outcome::Unknown => Ok(()),
        answer => answer.map(drop),
    }
}

/// A replier that has made an offer or an invitation.
struct Addressee {
    user: Arc<str>,
    device: DeviceId,
    producer: ProducerId,
    has_invited: bool,
}

/// The unused invitations of a requester, each with its end. The latest is last.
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

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Drops all invitations, because a replier may have lost its access.
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    fn forget(&self, producer: ProducerId) {
        self.0.lock().retain(|(replier, _)| replier.producer != producer);
    }
}

/// A requester's access to its room, which it may have to itself or share with other requests.
pub(crate) trait Exchange {
    type Platform: Platform;

    fn platform(&self) -> &Self::Platform;
    fn invitations(&self) -> &Invitations;
    /// Returns a new request id, and listens for it in place of the previous one.
    fn begin(&mut self) -> RequestId;
    /// Publishes a message of a request.
    async fn say(&mut self, kind: &'static str, id: RequestId, message: Message) -> Result<(), Error>;
    /// Returns the next message of the protocol, or `None` if none arrives by `until`.
    async fn hear(&mut self, until: Duration) -> Result<Option<Heard>, Error>;
    /// Returns whether a message has arrived in part.
    fn is_downloading(&self) -> bool;
    /// The refusal of a full room or disk, if that holds the requester's messages back.
    fn no_space(&self) -> Option<Error>;
}

/// Repeats a message until a wanted answer to the same request arrives. `None` if none does by `ends`.
async fn ask(
    exchange: &mut impl Exchange,
    (kind, id, message): (&'static str, RequestId, Message),
    (mut pause, pause_max): (Duration, Duration),
    ends: Duration,
    mut wants: impl FnMut(&str, &Received) -> bool,
) -> Result<Option<Heard>, Error> {
    let platform = exchange.platform().clone();
    let mut is_due = true;
    let mut may_have_run = false;
    let failure = |error: Error, may_have_run: bool| if may_have_run { error.unanswered() } else { error };
    while platform.now() < ends {
        let begun = platform.now();
        if is_due {
            let said = exchange.say(kind, id, message.clone());
            let said = timeout(&platform, ends.saturating_sub(begun), said).await;
            said.transpose().map_err(|error| failure(error, may_have_run))?;
            may_have_run = kind == REQUEST;
        }
        let latency = platform.now() - begun;
        // The receiver of a large message needs about as long for it as the sender did.
        let again = ends.min(platform.now() + pause + travel_time(latency).max(latency));
        while let Some((kind, of, heard)) = exchange.hear(again).await.map_err(|error| failure(error, may_have_run))? {
            if of == id && wants(kind, &heard) {
                return Ok(Some((kind, id, heard)));
            }
        }
        // The message that is arriving may be the answer.
        is_due = !exchange.is_downloading();
        pause = pause_max.min(2 * pause);
    }
    Ok(None)
}

/// Gets a question answered by one replier before `ends`. `patience` is the timeout of the whole request.
pub(crate) async fn carry_out(
    exchange: &mut impl Exchange,
    question: Message,
    ends: Duration,
    patience: Duration,
    mut show: impl FnMut(&[u8]),
) -> Result<Reply, Error> {
    let question = question.without_routing().without(&[FAILED]);
    let now = exchange.platform().now_with_suspensions();
    let mut inviter = if patience >= DIRECT_TIMEOUT_MIN { exchange.invitations().take(now) } else { None };
    loop {
        let id = exchange.begin();
        let replier = match inviter.take() {
            Some(replier) => replier,
            None => find_replier(exchange, id, ends, patience).await?,
        };
        let is_direct = replier.has_invited;
        match put_question(exchange, (id, replier), question.clone(), ends, patience, &mut show).await {
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) => {}
            // The question may fit the limits without the header of a direct one.
            Err(error) if is_direct && error.code == ErrorCode::Invalid && error.outcome == Outcome::None => {}
            Err(error) => return Err(error),
        }
    }
}

/// Asks for a free replier until `ends`, and returns the first that offers.
async fn find_replier(
    exchange: &mut impl Exchange,
    id: RequestId,
    ends: Duration,
    patience: Duration,
) -> Result<Addressee, Error> {
    let offer = ask(exchange, (ASK, id, Message::default()), ASK_AGAIN, ends, |kind, _| kind == OFFER).await?;
    // No question can follow an offer that comes at the last moment.
    let offer = offer.filter(|_| exchange.platform().now() < ends);
    let replier = offer.map(|(_, _, Received { user, device, producer, .. })| Addressee {
        user,
        device,
        producer,
        has_invited: false,
    });
    replier.ok_or_else(|| {
        if let Some(refusal) = exchange.no_space() {
            return refusal;
        }
        let message = format!(
            "no replier offered to answer the request within {patience:?}: either no program is serving requests in \
             this room, or all of them are busy, or the timeout is too short for the network, or the cluster is \
             unavailable; start a replier, or raise the timeout"
        );
        Error::new(ErrorCode::Overloaded, message)
    })
}

/// Sends the question to a replier, and waits for its answer until `ends`. Returns `None` if the replier refuses.
async fn put_question(
    exchange: &mut impl Exchange,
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
    let answer = ask(exchange, request, REQUEST_AGAIN, ends, is_answer).await?;
    let (kind, _, message) = answer.ok_or_else(|| {
        let user = &replier.user;
        let cause = exchange.no_space().map(|refusal| format!(": {}", refusal.message)).unwrap_or_default();
        if has_invited {
            return Error::lost(format_args!(
                "the request went directly to the last replier, of user {user}, which did not reply within \
                 {patience:?}{cause}; that replier may be slow or gone (with the service's option `direct` turned off, \
                 every request searches for a free replier)"
            ));
        }
        Error::lost(format_args!("{user} offered to answer, but did not reply within {patience:?}{cause}"))
    })?;

    if kind == BUSY {
        exchange.invitations().forget(producer);
        return Ok(None);
    }
    if is_marked(&message.headers, INVITE, id) {
        exchange.invitations().add(replier, asked_at + INVITATION_STANDS);
    }

    let failed = message.header(FAILED).is_some();
    if let Some(rest) = message.body.get(shown..).filter(|rest| !failed && !rest.is_empty()) {
        show(rest);
    }
    Ok(Some(Reply { failed, message }))
}

impl<P: Platform> Client<P> {
    /// Refuses a stored room that has consumers.
    pub(crate) async fn check_no_consumers(&self, room: &Subject) -> Result<(), Error> {
        let (mine, others) = self.all_consumers(room).await?;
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
        Err(Error::new(ErrorCode::Invalid, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_worked_on_stays_known_when_its_answer_is_not_kept() {
        let (mut answers, id) = (Answers::default(), |number: usize| RequestId((number as u128).to_be_bytes()));
        for number in 0..DONE_KEPT + 10 {
            answers.keep(id(number), failed("the replier gave up on the request"));
            answers.keep(id(number), Message::new("answer"));
        }
        assert_eq!((answers.order.len(), answers.by_request.len()), (DONE_KEPT, DONE_KEPT));
        let whole = answers.by_request.values().filter(|answer| answer.body == "answer").count();
        assert_eq!((whole, answers.by_request.contains_key(&id(9))), (ANSWERS_KEPT, false));
        assert!(answers.by_request[&id(10)].headers.iter().any(|header| header.name == FAILED));
        assert_eq!([9, 10].map(|number| answers.forgotten.may_contain(id(number))), [true, false]);
    }
}
