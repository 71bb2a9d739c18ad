//! A requester and a replier that work on one request at a time, by the protocol of [`crate::request::protocol`].

use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use unibus_proto::id::{RequestId, RequesterId};
use unibus_proto::request::{ASK, OFFER, OFFSET, PART, REPLY, REQUEST, Selector, TO};
use unibus_proto::subject::Subject;

use crate::e2e::{Opener, RoomSealer, Sealer};
use crate::request::protocol::{
    ASKED_MAX, Answers, Exchange, Heard, Invitations, OFFER_STANDS, carry_out, failed, heard, travel_time,
    unless_repeatable,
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

/// Both directions of a room.
struct Talk<P: Platform> {
    platform: P,
    publisher: Publisher,
    subscription: Subscription<P>,
    opener: Opener<P>,
}

impl<P: Platform> Talk<P> {
    /// Opens the room for a requester, or without one for a replier.
    async fn open(
        client: &Client<P>,
        room: &Subject,
        keys: &Path,
        requester: Option<RequesterId>,
    ) -> Result<Self, Error> {
        let filter = room.as_str().parse().expect("a subject is a filter that selects itself");
        let sealer = || Sealer::new(client.clone(), keys);
        let found = client.room_to_publish(room.into()).await?;
        let room_sealer = RoomSealer::resolve(sealer(), room, &found).await?;
        let publisher = client.publisher(room).in_room(found).open_with(room_sealer).await?;
        let selector = requester.map_or(Selector::Replier(publisher.producer_id()), Selector::Requester);
        let subscription = client.subscribe_as(&filter, selector).await?;
        let platform = client.core.platform.clone();
        let opener = Opener::new(sealer());
        Ok(Self { platform, publisher, subscription, opener })
    }

    /// Publishes a message of a request. One that may not have arrived is repeated, or asked for again.
    async fn say(&self, kind: &str, id: RequestId, message: Message) -> Result<(), Error> {
        let message = message.header(kind, id.to_string());
        unless_repeatable(self.publisher.send(message).await)
    }

    /// The next message that belongs to a request, with its kind and request id. `None` if none arrives by `until`.
    async fn hear(&mut self, until: Option<Duration>) -> Result<Option<Heard>, Error> {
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
            if let Some(heard) = heard(message) {
                return Ok(Some(heard));
            }
        }
    }
}

impl<P: Platform> Exchange for Requester<P> {
    type Platform = P;

    fn platform(&self) -> &P {
        &self.talk.platform
    }

    fn invitations(&self) -> &Invitations {
        &self.invitations
    }

    fn begin(&mut self) -> RequestId {
        self.counter += 1;
        self.id.request(self.counter.to_be_bytes())
    }

    async fn say(&mut self, kind: &'static str, id: RequestId, message: Message) -> Result<(), Error> {
        self.talk.say(kind, id, message).await
    }

    async fn hear(&mut self, until: Duration) -> Result<Option<Heard>, Error> {
        self.talk.hear(Some(until)).await
    }

    fn is_downloading(&self) -> bool {
        self.talk.subscription.is_downloading()
    }

    fn no_space(&self) -> Option<Error> {
        self.talk.publisher.no_space()
    }
}

/// Asks the repliers of a room, one question at a time.
#[doc(hidden)]
pub struct Requester<P: Platform = TokioPlatform> {
    talk: Talk<P>,
    id: RequesterId,
    /// The counter in the latest request id.
    counter: u64,
    invitations: Invitations,
}

/// Answers the requests of a room, one at a time. Any number of repliers share the work.
#[doc(hidden)]
pub struct Replier<P: Platform = TokioPlatform> {
    talk: Talk<P>,
    me: String,
    /// Requests that wait for an offer; the latest is last.
    asked: Vec<RequestId>,
    /// The request that was offered an answer, and the end of the offer.
    offered: Option<(RequestId, Duration)>,
    answers: Answers,
}

impl<P: Platform> Client<P> {
    /// Opens a room to ask its repliers. `keys` is the directory for the keys of encrypted rooms. `INVALID`: the room
    /// has consumers.
    #[doc(hidden)]
    pub async fn requester(&self, room: &Subject, keys: &Path) -> Result<Requester<P>, Error> {
        self.check_no_jobs(room).await?;
        let id = RequesterId(random(&self.core.platform));
        let talk = Talk::open(self, room, keys, Some(id)).await?;
        Ok(Requester { talk, id, counter: 0, invitations: Invitations::default() })
    }

    /// Refuses a room whose messages are delivered as jobs.
    async fn check_no_jobs(&self, room: &Subject) -> Result<(), Error> {
        if !self.room(room).await?.policy.is_some_and(|policy| policy.persist) {
            return Ok(());
        }
        self.check_no_consumers(room).await
    }

    /// Opens a room to answer its requests. `keys` is the directory for the keys of encrypted rooms.
    #[doc(hidden)]
    pub async fn replier(&self, room: &Subject, keys: &Path) -> Result<Replier<P>, Error> {
        let talk = Talk::open(self, room, keys, None).await?;
        let me = talk.publisher.producer_id().to_string();
        Ok(Replier { talk, me, asked: Vec::new(), offered: None, answers: Answers::default() })
    }
}

impl<P: Platform> Requester<P> {
    /// Asks the first free replier, and waits for the answer for up to `patience`. `OVERLOADED`: no replier was free,
    /// and nothing happened. `OUTCOME_UNKNOWN`: a replier was given the question, and may have done the work.
    pub async fn request(&mut self, question: impl Into<Message>, patience: Duration) -> Result<Reply, Error> {
        self.request_in_parts(question, patience, |_| {}).await
    }

    /// As [`request`](Self::request), and shows the answer while it grows, if the replier sends it so. All parts
    /// together are the answer, whatever was lost on the way. A replier that fails may have shown some already.
    pub async fn request_in_parts(
        &mut self,
        question: impl Into<Message>,
        patience: Duration,
        show: impl FnMut(&[u8]),
    ) -> Result<Reply, Error> {
        let question = question.into();
        question.check()?;
        let ends = self.talk.platform.now() + patience;
        Box::pin(self.catch_up()).await?;
        carry_out(self, question, ends, patience, show).await
    }

    /// Takes the items that have arrived since the last request, in order to notice a change of members.
    async fn catch_up(&mut self) -> Result<(), Error> {
        while !self.invitations.is_empty() {
            let Some(item) = self.talk.subscription.next().now_or_never().flatten() else { break };
            let item = match item {
                Err(error) if error.is_cut_of_kept_room() => continue,
                item => item?,
            };
            if matches!(item, Item::Roster(_)) {
                self.invitations.clear();
            }
            if !self.talk.subscription.excludes(&item) {
                self.talk.opener.open(item).await?;
            }
        }
        Ok(())
    }
}

impl<P: Platform> Replier<P> {
    /// The next request, for this replier alone. If it is neither answered nor refused, no other replier gets it.
    pub async fn next(&mut self) -> Result<Asked, Error> {
        loop {
            let until = self.offer().await?;
            let Some((kind, id, message)) = self.talk.hear(until).await? else {
                self.offered = None;
                continue;
            };
            let is_offered = self.offered.is_some_and(|(to, _)| to == id);
            // A requester with an offer of another replier needs none.
            self.asked.retain(|asked| *asked != id);
            match kind {
                ASK if !is_offered && !self.answers.forgotten.may_contain(id) => {
                    self.asked.push(id);
                    let surplus = self.asked.len().saturating_sub(ASKED_MAX);
                    self.asked.drain(..surplus);
                }
                REQUEST => {
                    if is_offered {
                        self.offered = None;
                    }
                    if message.header(TO) != Some(&self.me) {
                        continue;
                    }
                    if let Some(answer) = self.answers.get(id) {
                        self.talk.say(REPLY, id, answer.clone()).await?;
                        continue;
                    }
                    if self.answers.forgotten.may_contain(id) {
                        continue;
                    }
                    self.answers.keep(id, failed("the replier gave up on the request"));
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
        self.answers.keep(to.id, answer.clone());
        self.talk.say(REPLY, to.id, answer).await
    }

    /// Shows the requester a part of the answer that is still to come; `offset` is the number of bytes before it. The
    /// whole answer must follow with [`reply`](Self::reply): parts may be lost.
    pub async fn show(&mut self, to: &Asked, offset: usize, part: impl Into<Message>) -> Result<(), Error> {
        let part = part.into().without_routing().header(OFFSET, offset.to_string());
        part.check()?;
        self.talk.say(PART, to.id, part).await
    }

    /// Answers that a request cannot be carried out, with the reason.
    pub async fn refuse(&mut self, to: &Asked, why: String) -> Result<(), Error> {
        self.reply(to, failed(why)).await
    }

    /// Offers to answer the latest requester, who is most likely still waiting. Returns the end of the offer.
    async fn offer(&mut self) -> Result<Option<Duration>, Error> {
        if self.offered.is_none()
            && let Some(id) = self.asked.pop()
        {
            let begun = self.talk.platform.now();
            self.talk.say(OFFER, id, Message::default()).await?;
            let now = self.talk.platform.now();
            self.offered = Some((id, now + OFFER_STANDS + travel_time(now - begun)));
        }
        Ok(self.offered.map(|(_, until)| until))
    }
}
