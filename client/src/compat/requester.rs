//! A requester and a replier that work on one request at a time, by the protocol of [`crate::request::protocol`].

use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use unibus_proto::id::{RequestId, RequesterId};
use unibus_proto::request::{ASK, OFFER, OFFSET, PART, REPLY, REQUEST, Selector, TO};
use unibus_proto::subject::Subject;

use crate::e2e::{Opener, RoomSealer, Sealer};
use crate::request::protocol::{
    AnswerCache, Invitations, OFFER_LIFETIME, ProtocolMessage, RequestTransport, WAITING_REQUESTS_MAX,
    estimate_travel_time, failure_reply, ignore_transient, parse_protocol_message, perform_request,
};
use crate::transport::platform::{Platform, random, timeout};
use crate::{Client, Error, ErrorCode, Item, Message, Publisher, Received, Reply, Subscription, TokioPlatform};

/// A request that a replier has to answer.
#[derive(Clone, Debug, PartialEq)]
#[doc(hidden)]
pub struct Asked {
    /// The question, with its sender.
    pub message: Received,
    id: RequestId,
}

/// The publisher and the subscription with which one requester or replier uses a room.
struct RoomLink<P: Platform> {
    platform: P,
    publisher: Publisher,
    subscription: Subscription<P>,
    opener: Opener<P>,
}

impl<P: Platform> RoomLink<P> {
    /// Opens the room for the given requester, or for a replier if `requester` is `None`.
    async fn open(
        client: &Client<P>,
        room: &Subject,
        keys: &Path,
        requester: Option<RequesterId>,
    ) -> Result<Self, Error> {
        let filter = room.as_str().parse().expect("a subject is a filter that selects itself");
        let sealer = || Sealer::new(client.clone(), keys);
        let found = client.look_up_room_for_publishing(room.into()).await?;
        let room_sealer = RoomSealer::resolve(sealer(), room, &found).await?;
        let publisher = client.publisher(room).in_room(found).open_with_sealer(room_sealer).await?;
        let selector = requester.map_or(Selector::Replier(publisher.producer_id()), Selector::Requester);
        let subscription = client.subscribe_as(&filter, selector).await?;
        let platform = client.core.platform.clone();
        let opener = Opener::new(sealer());
        Ok(Self { platform, publisher, subscription, opener })
    }

    /// Publishes one message of the request-reply protocol, with the request's `id` in the header `kind`. A transient
    /// failure is ignored, because the protocol repeats lost messages.
    async fn send_message(&self, kind: &str, id: RequestId, message: Message) -> Result<(), Error> {
        let message = message.header(kind, id.to_string());
        ignore_transient(self.publisher.send(message).await)
    }

    /// Waits for the next message that belongs to a request, and returns it with its kind and request id. Returns
    /// `None` if none arrives by `until`.
    async fn receive_message(&mut self, until: Option<Duration>) -> Result<Option<ProtocolMessage>, Error> {
        loop {
            let next = self.subscription.next();
            let next = match until {
                Some(until) => timeout(&self.platform, until.saturating_sub(self.platform.now()), next).await,
                None => Some(next.await),
            };
            let Some(next) = next else { return Ok(None) };
            let ended = || Error::new(ErrorCode::Invalid, "the subscription has ended; open a new one");
            if matches!(&next, Some(Err(error)) if error.is_cut_of_kept_room()) {
                continue;
            }
            let item = next.ok_or_else(ended)??;
            if self.subscription.excludes(&item) {
                continue;
            }
            // A message that was taken is handled, however long its key takes.
            let (Item::Message(message), None) = self.opener.open(item).await? else { continue };
            if let Some(heard) = parse_protocol_message(message) {
                return Ok(Some(heard));
            }
        }
    }
}

impl<P: Platform> RequestTransport for Requester<P> {
    type Platform = P;

    fn platform(&self) -> &P {
        &self.link.platform
    }

    fn invitations(&self) -> &Invitations {
        &self.invitations
    }

    fn begin_attempt(&mut self) -> RequestId {
        self.counter += 1;
        self.id.request(self.counter.to_be_bytes())
    }

    async fn send_message(&mut self, kind: &'static str, id: RequestId, message: Message) -> Result<(), Error> {
        self.link.publisher.send(message.header(kind, id.to_string())).await.map(drop)
    }

    async fn receive_message(&mut self, until: Duration) -> Result<Option<ProtocolMessage>, Error> {
        self.link.receive_message(Some(until)).await
    }

    fn is_downloading(&self) -> bool {
        self.link.subscription.is_downloading()
    }

    fn no_space_error(&self) -> Option<Error> {
        self.link.publisher.no_space_error()
    }
}

/// Asks the repliers of a room, one question at a time.
#[doc(hidden)]
pub struct Requester<P: Platform = TokioPlatform> {
    link: RoomLink<P>,
    id: RequesterId,
    /// The counter that makes this requester's request ids unique, as it was used in the latest id.
    counter: u64,
    invitations: Invitations,
}

/// Answers the requests of a room, one at a time. Any number of repliers share the work.
#[doc(hidden)]
pub struct Replier<P: Platform = TokioPlatform> {
    link: RoomLink<P>,
    own_producer: String,
    /// The requests whose senders are looking for a free replier and have no offer from this one yet, oldest first.
    awaiting_offer: Vec<RequestId>,
    /// The request that this replier has offered to handle, and the time at which that offer expires.
    open_offer: Option<(RequestId, Duration)>,
    answers: AnswerCache,
}

impl<P: Platform> Client<P> {
    /// Opens a room for sending requests to its repliers. `keys` is the directory for the keys of encrypted rooms. The
    /// error is `INVALID` if the room has consumers.
    #[doc(hidden)]
    pub async fn requester(&self, room: &Subject, keys: &Path) -> Result<Requester<P>, Error> {
        self.require_no_consumers_if_stored(room).await?;
        let id = RequesterId(random(&self.core.platform));
        let link = RoomLink::open(self, room, keys, Some(id)).await?;
        Ok(Requester { link, id, counter: 0, invitations: Invitations::default() })
    }

    /// Fails if the room is stored and has consumers, whose workers would get requests as jobs.
    async fn require_no_consumers_if_stored(&self, room: &Subject) -> Result<(), Error> {
        if !self.room(room).await?.policy.is_some_and(|policy| policy.persist) {
            return Ok(());
        }
        self.require_no_consumers(room).await
    }

    /// Opens a room to answer its requests. `keys` is the directory for the keys of encrypted rooms.
    #[doc(hidden)]
    pub async fn replier(&self, room: &Subject, keys: &Path) -> Result<Replier<P>, Error> {
        let link = RoomLink::open(self, room, keys, None).await?;
        let own_producer = link.publisher.producer_id().to_string();
        Ok(Replier {
            link,
            own_producer,
            awaiting_offer: Vec::new(),
            open_offer: None,
            answers: AnswerCache::default(),
        })
    }
}

impl<P: Platform> Requester<P> {
    /// Sends a question to the first free replier, and waits up to `patience` for the answer. The error is `OVERLOADED`
    /// if no replier was free, in which case nothing happened. It is `OUTCOME_UNKNOWN` if a replier was given the
    /// question and may have done the work.
    pub async fn request(&mut self, question: impl Into<Message>, patience: Duration) -> Result<Reply, Error> {
        self.request_in_parts(question, patience, |_| {}).await
    }

    /// Like [`request`](Self::request), but passes each new part of the answer to `show` as it arrives, if the replier
    /// sends parts. The parts add up to the whole answer, even if some messages are lost. A replier that fails may
    /// already have sent some parts.
    pub async fn request_in_parts(
        &mut self,
        question: impl Into<Message>,
        patience: Duration,
        show: impl FnMut(&[u8]),
    ) -> Result<Reply, Error> {
        let question = question.into();
        question.check()?;
        let ends = self.link.platform.now() + patience;
        Box::pin(self.drain_received_items()).await?;
        perform_request(self, question, ends, patience, show).await
    }

    /// Processes what the subscription has received since the last request. If the room's members have changed, the
    /// requester forgets the repliers that had allowed it to send them a request directly.
    async fn drain_received_items(&mut self) -> Result<(), Error> {
        while !self.invitations.is_empty() {
            let Some(item) = self.link.subscription.next().now_or_never().flatten() else { break };
            let item = match item {
                Err(error) if error.is_cut_of_kept_room() => continue,
                item => item?,
            };
            if matches!(item, Item::Roster(_)) {
                self.invitations.clear();
            }
            if !self.link.subscription.excludes(&item) {
                self.link.opener.open(item).await?;
            }
        }
        Ok(())
    }
}

impl<P: Platform> Replier<P> {
    /// Waits for the next request. No other replier gets that request, even if this one neither answers nor refuses it.
    pub async fn next(&mut self) -> Result<Asked, Error> {
        loop {
            let until = self.offer_to_newest_requester().await?;
            let Some((kind, id, message)) = self.link.receive_message(until).await? else {
                self.open_offer = None;
                continue;
            };
            let is_offered = self.open_offer.is_some_and(|(to, _)| to == id);
            // A requester with an offer of another replier needs none.
            self.awaiting_offer.retain(|asked| *asked != id);
            match kind {
                ASK if !is_offered && !self.answers.forgotten.may_contain(id) => {
                    self.awaiting_offer.push(id);
                    let surplus = self.awaiting_offer.len().saturating_sub(WAITING_REQUESTS_MAX);
                    self.awaiting_offer.drain(..surplus);
                }
                REQUEST => {
                    if is_offered {
                        self.open_offer = None;
                    }
                    if message.header(TO) != Some(&self.own_producer) {
                        continue;
                    }
                    if let Some(answer) = self.answers.get(id) {
                        self.link.send_message(REPLY, id, answer.clone()).await?;
                        continue;
                    }
                    if self.answers.forgotten.may_contain(id) {
                        continue;
                    }
                    self.answers.remember(id, failure_reply("the replier gave up on the request"));
                    return Ok(Asked { message, id });
                }
                _ => {}
            }
        }
    }

    /// Answers a request.
    pub async fn reply(&mut self, to: &Asked, answer: impl Into<Message>) -> Result<(), Error> {
        let answer = answer.into().without_routing();
        answer.check()?;
        self.answers.remember(to.id, answer.clone());
        self.link.send_message(REPLY, to.id, answer).await
    }

    /// Shows the requester a part of the answer that is still to come; `offset` is the number of bytes before it. The
    /// whole answer must follow with [`reply`](Self::reply): parts may be lost.
    pub async fn show(&mut self, to: &Asked, offset: usize, part: impl Into<Message>) -> Result<(), Error> {
        let part = part.into().without_routing().header(OFFSET, offset.to_string());
        part.check()?;
        self.link.send_message(PART, to.id, part).await
    }

    /// Answers that a request cannot be carried out, with the reason.
    pub async fn refuse(&mut self, to: &Asked, why: String) -> Result<(), Error> {
        self.reply(to, failure_reply(why)).await
    }

    /// Makes an offer to the newest requester, who is most likely still waiting, unless an offer is open. Returns the
    /// time at which the open offer expires.
    async fn offer_to_newest_requester(&mut self) -> Result<Option<Duration>, Error> {
        if self.open_offer.is_none()
            && let Some(id) = self.awaiting_offer.pop()
        {
            let begun = self.link.platform.now();
            self.link.send_message(OFFER, id, Message::default()).await?;
            let now = self.link.platform.now();
            self.open_offer = Some((id, now + OFFER_LIFETIME + estimate_travel_time(now - begun)));
        }
        Ok(self.open_offer.map(|(_, until)| until))
    }
}
