//! The requester's side. All requests to a room share one `RequestChannel`: a publisher, and a subscription whose task
//! hands each answer to the request that waits for it. The protocol is described in [`super::protocol`].

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use unibus_macros::compiled_once;
use unibus_proto::code::Outcome;
use unibus_proto::id::{DeviceId, RequestId, RequesterId, RoomId};
use unibus_proto::request::{ASK, DIRECT, REQUEST, Selector, UNDELIVERED, is_marked};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{FindReplierRequest, FindReplierResponse, Room};

use super::protocol::{
    Invitations, ProtocolMessage, ReplierLookup, RequestOptions, RequestTransport, is_mere_loss,
    parse_protocol_message, perform_request,
};
use crate::bus::{Unibus, parse_room_id, parse_subject, single_room_filter};
use crate::e2e::{Opener, Refusal};
use crate::transport::link::CallWatchdog;
use crate::transport::nodes::Target;
use crate::transport::platform::{SharedPlatform, random, timeout};
use crate::transport::unary::unary;
use crate::{
    Client, Error, ErrorCode, Item, Message, Received, Reply, RoomKey, RoomPublisher, Subscription, in_same_trace,
};

/// Time without a request after which a requester closes its publisher and subscription for a room. In a stored room,
/// an open subscription receives all messages.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a requester checks whether it still needs its publisher and subscription for a room, and whether
/// the room has gained a consumer.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of devices with unreadable requests that a listener remembers.
const UNREADABLE_DEVICES_MAX: usize = 1_024;

unary!(read find_replier, "MessageService/FindReplier", FindReplierRequest, FindReplierResponse);

type OpeningChannel = BoxFuture<'static, Result<Arc<RequestChannel>, Error>>;

/// The request channels of a bus and its clones: for each room, the publisher and subscription that requests share.
/// Only a channel's own task and its running requests keep the channel alive, so it ends with the runtime at the
/// latest.
#[derive(Default)]
pub(crate) struct RequestChannels {
    open: Mutex<BTreeMap<RoomId, Weak<RequestChannel>>>,
    /// The channels that are being opened. Each opens in a task of its own, so that it outlasts the requests that wait
    /// for it.
    opening: Mutex<BTreeMap<Subject, WeakShared<OpeningChannel>>>,
}

/// The publisher and the subscription that all requests to one room share.
struct RequestChannel {
    client: Client,
    id: RoomId,
    subject: Subject,
    publisher: RoomPublisher,
    requester: RequesterId,
    invitations: Arc<Invitations>,
    state: Mutex<ChannelState>,
}

#[derive(Default)]
struct ChannelState {
    /// The counter that makes this channel's request ids unique, as it was used in the latest id.
    counter: u64,
    waiting: BTreeMap<RequestId, mpsc::UnboundedSender<ProtocolMessage>>,
    /// Observes the download progress of the subscription's current stream.
    watch: Option<CallWatchdog>,
    last_used: Duration,
    /// True if the channel still serves its waiting requests, but accepts no new ones.
    is_retired: bool,
    /// The reason why the channel's task has ended.
    ended: Option<Error>,
}

/// One running request on a shared channel.
struct RunningRequest {
    channel: Arc<RequestChannel>,
    /// The request's current id, and the receiver of the messages for that id.
    attempt: Option<(RequestId, mpsc::UnboundedReceiver<ProtocolMessage>)>,
    /// A message that has arrived before the acknowledgement of the question, and was not handed on yet.
    heard_early: Option<ProtocolMessage>,
}

/// Receives and decrypts those messages of a room that belong to the request protocol.
pub(super) struct Listener {
    room: RoomId,
    own_device: DeviceId,
    subscription: Subscription,
    opener: Opener,
    /// The callback that is told about requests that cannot be decrypted or verified.
    pub on_unreadable: Option<UnreadableObserver>,
    /// The repliers that have allowed this requester to send its next request directly. The listener clears them when
    /// the room's members change.
    invitations: Option<Arc<Invitations>>,
    /// The devices whose last request could not be read. Requesters repeat their messages, but each device is reported
    /// only once.
    unreadable: BTreeSet<DeviceId>,
}

type UnreadableObserver = Box<dyn FnMut(&Received, Error) + Send>;

#[compiled_once]
impl Unibus {
    /// Sends a request to one free replier of a room, and returns its answer. `options` is the timeout of the whole
    /// call, `None` for 10 s, or [`RequestOptions`]. Any number of requests may run at the same time. The first request
    /// to a room opens a publisher and a subscription, which goes on if that request times out. Later requests reuse
    /// both, until the room has had no request for a minute.
    ///
    /// The error is `SERVICE_FAILED`, with a [reason](Error::service_error), if the service's handler has failed.
    /// It is `NO_REPLIER` if nobody serves the room, and `OVERLOADED` or `UNREACHABLE` if no replier got the request in
    /// time for another reason. In these cases nothing happened.
    /// It is `OUTCOME_UNKNOWN` if a replier may have taken it but did not answer in time, `INVALID` if
    /// the room has consumers, and `DISK_FULL` if the room stays full.
    ///
    /// Cancel safe for other requests. A replier may still carry out the cancelled request.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let reply = bus.request("rpc.upper", "hello", None).await?;
    /// assert_eq!(reply.message.body, "HELLO");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn request(
        &self,
        room: &str,
        question: impl Into<Message>,
        options: impl Into<RequestOptions>,
    ) -> Result<Reply, Error> {
        self.request_in_parts(room, question, options, |_| {}).await
    }

    /// Like [`request`](Self::request), but passes each new part of the answer to `show` as it arrives, if the replier
    /// sends parts. The parts add up to the whole answer. A replier that fails may already have sent some parts.
    ///
    /// Cancel safe for other requests. A replier may still carry out the cancelled request.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let show = |part: &[u8]| print!("{}", String::from_utf8_lossy(part));
    /// bus.request_in_parts("rpc.build", "main", std::time::Duration::from_secs(600), show).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn request_in_parts(
        &self,
        room: &str,
        question: impl Into<Message>,
        options: impl Into<RequestOptions>,
        show: impl FnMut(&[u8]),
    ) -> Result<Reply, Error> {
        self.request_if(room, |_| Ok(()), question.into(), options.into(), show).await?.require_success()
    }

    /// Like [`request_in_parts`](Self::request_in_parts), but sends nothing to a room that `check` refuses, and
    /// returns the reply of a failed service.
    pub(crate) async fn request_if(
        &self,
        room: &str,
        check: impl Fn(&Room) -> Result<(), Error>,
        question: Message,
        options: RequestOptions,
        mut show: impl FnMut(&[u8]),
    ) -> Result<Reply, Error> {
        let patience = options.timeout;
        let core = &self.client.core;
        let ends = core.platform.now().saturating_add(patience);
        let subject = parse_subject(room)?;
        question.check()?;
        core.vitals.requests.add(1);

        let mut reused = self.request_channels().find(&subject, |room| check(room).is_ok());
        loop {
            let is_reused = reused.is_some();
            let channel = match reused.take() {
                Some(channel) => channel,
                None => self.await_channel(&subject, ends, patience).await?,
            };
            check(channel.publisher.room())?;
            let mut call = RunningRequest { channel, attempt: None, heard_early: None };
            let reply = Box::pin(perform_request(&mut call, question.clone(), ends, options, &mut show)).await;

            // The room may have been replaced since the channel was opened.
            let may_repeat = is_reused && reply.as_ref().is_err_and(|error| error.outcome == Outcome::None);
            if !(may_repeat && call.channel.state.lock().is_retired && core.platform.now() < ends) {
                return reply;
            }
        }
    }

    /// Waits until the deadline `ends` for a new channel to a room. `patience` is the timeout of the whole request, for
    /// error messages.
    #[compiled_once]
    async fn await_channel(
        &self,
        subject: &Subject,
        ends: Duration,
        patience: Duration,
    ) -> Result<Arc<RequestChannel>, Error> {
        let core = &self.client.core;
        let retries = core.vitals.retries.get();
        let opened =
            timeout(&core.platform, ends.saturating_sub(core.platform.now()), self.open_channel(subject)).await;

        let unsent = |code, why: &str| {
            Error::new(
                code,
                format!("room {subject} could not be opened within {patience:?}, so nothing was sent: {why}"),
            )
        };
        match opened.map(|opened| opened.map_err(Error::without_effect)) {
            // For a request, this code means that a replier may have the question.
            Some(Err(error)) if error.code == ErrorCode::OutcomeUnknown => {
                Err(unsent(ErrorCode::Unreachable, &error.message))
            }
            Some(opened) => opened,
            None if core.vitals.retries.get() > retries => {
                Err(unsent(ErrorCode::Unreachable, "calls to the nodes fail"))
            }
            None => {
                Err(unsent(ErrorCode::Overloaded, "the nodes are slow or far away; try again, or raise the timeout"))
            }
        }
    }

    /// Starts to open a channel to a room, unless an earlier request has done so. Returns the shared future of the
    /// result.
    fn open_channel(&self, subject: &Subject) -> Shared<OpeningChannel> {
        let request_channels = self.request_channels();
        let mut opening = request_channels.opening.lock();
        opening.retain(|_, lookup| lookup.upgrade().is_some_and(|lookup| lookup.peek().is_none()));
        if let Some(running) = opening.get(subject).and_then(WeakShared::upgrade) {
            return running;
        }
        let opened = in_same_trace(RequestChannel::open(self.clone(), subject.clone())).boxed().shared();
        opening.extend(opened.downgrade().map(|lookup| (subject.clone(), lookup)));
        self.client.core.platform.spawn(opened.clone().map(drop).boxed());
        opened
    }

    /// Returns the request channels of this bus and its clones.
    pub(crate) fn request_channels(&self) -> Arc<RequestChannels> {
        self.feature_state.get()
    }
}

impl RequestChannels {
    /// Returns an open channel whose room had this subject when the channel was opened, and is accepted by `is_wanted`.
    fn find(&self, subject: &Subject, is_wanted: impl Fn(&Room) -> bool) -> Option<Arc<RequestChannel>> {
        let open = self.open.lock();
        let mut request_channels = open.values().filter_map(Weak::upgrade);
        request_channels.find(|channel| {
            channel.subject == *subject && !channel.state.lock().is_retired && is_wanted(channel.publisher.room())
        })
    }

    fn insert(&self, channel: &Arc<RequestChannel>) {
        let mut open = self.open.lock();
        open.retain(|_, channel| channel.strong_count() > 0);
        open.insert(channel.id, Arc::downgrade(channel));
    }

    /// Forgets all repliers that have allowed direct requests, so that the next requests search for a replier. A
    /// subscription might report a change of members only after those requests have begun.
    pub(crate) fn drop_invitations(&self) {
        self.open.lock().values().filter_map(Weak::upgrade).for_each(|channel| channel.invitations.clear());
    }

    /// Makes every channel end once its waiting requests are answered.
    pub(crate) fn retire_all(&self) {
        for channel in self.open.lock().values().filter_map(Weak::upgrade) {
            channel.state.lock().is_retired = true;
        }
    }
}

impl RequestChannel {
    async fn open(bus: Unibus, subject: Subject) -> Result<Arc<Self>, Error> {
        let publisher = bus.publisher(subject.as_str()).await?;
        let id = parse_room_id(publisher.room())?;
        // The channel may exist already: a request whose check wants an earlier room of this subject has skipped it.
        let is_same = |room: &Room| room.room_id == publisher.room().room_id && room.policy == publisher.room().policy;
        if let Some(channel) = bus.request_channels().find(&subject, is_same) {
            return Ok(channel);
        }

        let client = bus.client.clone();
        let last_used = client.core.platform.now();
        let state = ChannelState { last_used, ..ChannelState::default() };
        let requester = RequesterId(random(&client.core.platform));
        let invitations = Arc::default();
        let channel =
            Arc::new(Self { client, id, subject, publisher, requester, invitations, state: Mutex::new(state) });
        channel.require_no_consumers_if_stored().await?;

        let mut listener =
            Listener::open(&bus, &channel.subject, &channel.publisher, Selector::Requester(requester)).await?;
        listener.invitations = Some(channel.invitations.clone());
        bus.request_channels().insert(&channel);
        bus.client.core.platform.spawn(channel.clone().run(listener).boxed());
        Ok(channel)
    }

    fn is_stored(&self) -> bool {
        self.publisher.room().policy.is_some_and(|policy| policy.persist)
    }

    async fn require_no_consumers_if_stored(&self) -> Result<(), Error> {
        if self.is_stored() { self.client.require_no_consumers(&self.subject).await } else { Ok(()) }
    }

    async fn run(self: Arc<Self>, listener: Listener) {
        let error = tokio::select! {
            biased;
            error = self.dispatch_replies(listener) => error,
            () = self.wait_until_unused() => Error::new(ErrorCode::Draining, "the subscription for answers was closed"),
        };
        let mut state = self.state.lock();
        state.is_retired = true;
        state.ended = Some(error);
        state.waiting.clear();
    }

    /// Hands each message of a replier to its request, until the subscription fails.
    async fn dispatch_replies(&self, mut listener: Listener) -> Error {
        loop {
            let (kind, id, message) = match listener.next().await {
                Ok(heard) => heard,
                Err(error) => return error,
            };
            let mut state = self.state.lock();
            state.watch = listener.subscription.watch();
            if let Some(request) = state.waiting.get(&id).filter(|_| kind != ASK && kind != REQUEST) {
                request.send((kind, id, message)).ok();
            }
        }
    }

    async fn wait_until_unused(&self) {
        let platform = &self.client.core.platform;
        loop {
            platform.sleep(UPKEEP_INTERVAL).await;
            {
                let mut state = self.state.lock();
                if state.waiting.is_empty() && (state.is_retired || platform.now() > state.last_used + IDLE_TIMEOUT) {
                    state.is_retired = true;
                    return;
                }
            }
            // The next request opens a new channel, and so gets the refusal.
            if self.require_no_consumers_if_stored().await.is_err_and(|error| !error.is_transient()) {
                self.state.lock().is_retired = true;
            }
        }
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        let mut state = self.channel.state.lock();
        if let Some((id, _)) = &self.attempt {
            state.waiting.remove(id);
        }
        state.last_used = self.channel.client.core.platform.now();
    }
}

impl RequestTransport for RunningRequest {
    fn platform(&self) -> &SharedPlatform {
        &self.channel.client.core.platform
    }

    fn invitations(&self) -> &Invitations {
        &self.channel.invitations
    }

    fn begin_attempt(&mut self) -> RequestId {
        let (sender, inbox) = mpsc::unbounded_channel();
        let mut state = self.channel.state.lock();
        state.counter += 1;
        let id = self.channel.requester.request(state.counter.to_be_bytes());
        self.heard_early = None;
        if let Some((previous, _)) = self.attempt.replace((id, inbox)) {
            state.waiting.remove(&previous);
        }
        if state.ended.is_none() {
            state.waiting.insert(id, sender);
        }
        id
    }

    async fn send_message(&mut self, kind: &'static str, id: RequestId, message: Message) -> Result<(), Error> {
        let is_direct = is_marked(&message.headers, DIRECT, id);
        let (_, inbox) = self.attempt.as_mut().expect("a request begins before it sends");
        let mut sending = pin!(self.channel.publisher.send_uncounted(message.header(kind, id.to_string()), is_direct));
        let sent = tokio::select! {
            biased;
            sent = &mut sending => sent,
            // Only a direct question carries this id, so a response shows that a node has accepted it.
            Some(heard) = inbox.recv(), if is_direct => {
                // A notice may be of an earlier copy, and then the node's answer decides about this one.
                let is_notice = heard.0 == UNDELIVERED;
                self.heard_early = Some(heard);
                if !is_notice {
                    return Ok(());
                }
                sending.await
            }
        };
        // Only the publisher of an ephemeral room outlives a lost answer.
        if sent.as_ref().is_err_and(|error| self.channel.is_stored() || !is_mere_loss(error)) {
            self.channel.state.lock().is_retired = true;
        }
        sent.map(drop)
    }

    async fn receive_message(&mut self, until: Duration) -> Result<Option<ProtocolMessage>, Error> {
        if self.heard_early.is_some() {
            return Ok(self.heard_early.take());
        }
        let platform = &self.channel.client.core.platform;
        let (_, inbox) = self.attempt.as_mut().expect("a request begins before it listens");
        match timeout(platform, until.saturating_sub(platform.now()), inbox.recv()).await {
            Some(None) => {
                let ended = self.channel.state.lock().ended.clone();
                Err(ended.unwrap_or_else(subscription_ended_error))
            }
            heard => Ok(heard.flatten()),
        }
    }

    fn replier_lookup(&self) -> ReplierLookup {
        let core = self.channel.client.core.clone();
        let room = self.channel.id;
        Box::new(move || {
            let core = core.clone();
            let request = FindReplierRequest { room: Some(RoomKey::Id(room).wire()) };
            Box::pin(async move { Ok(core.find_replier(&core.target(Target::Any), request).await?.is_served) })
        })
    }

    fn is_downloading(&self) -> bool {
        self.channel.state.lock().watch.as_ref().is_some_and(CallWatchdog::is_downloading)
    }

    fn no_space_error(&self) -> Option<Error> {
        self.channel.publisher.publisher.no_space_error()
    }
}

impl Listener {
    /// Subscribes to the room of `publisher` from now on. The publisher then follows the subscription from node to node.
    pub async fn open(
        bus: &Unibus,
        subject: &Subject,
        publisher: &RoomPublisher,
        selector: Selector,
    ) -> Result<Self, Error> {
        let room = parse_room_id(publisher.room())?;
        let opener = Opener::new(bus.keys());
        let filter = single_room_filter(subject);
        let subscription = bus.client.subscribe_as(&filter, selector, publisher.publisher.request_node.clone()).await?;
        let own_device = bus.client.core.identity.device_id();
        Ok(Self {
            room,
            own_device,
            subscription,
            opener,
            on_unreadable: None,
            invitations: None,
            unreadable: BTreeSet::new(),
        })
    }

    /// Returns the next readable message that belongs to a request. Not cancel safe.
    pub async fn next(&mut self) -> Result<ProtocolMessage, Error> {
        loop {
            let item = match self.subscription.next().await.ok_or_else(subscription_ended_error)? {
                Err(error) if error.is_cut_of_kept_room() => continue,
                item => item?,
            };
            if let (Item::Roster(_), Some(invitations)) = (&item, &self.invitations) {
                invitations.clear();
            }
            // A node makes this notice, so it is not encrypted. No other member can send under this device's id.
            let item = match item {
                Item::Message(notice) if notice.header(UNDELIVERED).is_some() => {
                    let is_own = notice.device == self.own_device && notice.room_id == self.room;
                    match parse_protocol_message(notice) {
                        Some(heard @ (UNDELIVERED, ..)) if is_own => return Ok(heard),
                        _ => continue,
                    }
                }
                item => item,
            };
            match self.opener.open_unboxed(item).await {
                Ok((Item::Message(message), None)) if message.room_id == self.room => {
                    self.unreadable.remove(&message.device);
                    if let Some(heard) = parse_protocol_message(message) {
                        return Ok(heard);
                    }
                }
                Ok((Item::Message(message), Some(refusal))) => self.note_unreadable(message, refusal).await?,
                Err(error) if !error.is_transient() => return Err(error),
                // The protocol repeats a message that is lost here.
                _ => {}
            }
        }
    }

    /// Reports a request that cannot be read, and fails if this program can never read any.
    async fn note_unreadable(&mut self, message: Received, refusal: Refusal) -> Result<(), Error> {
        let is_request = [ASK, REQUEST].into_iter().any(|kind| message.header(kind).is_some());
        if self.unreadable.len() == UNREADABLE_DEVICES_MAX {
            self.unreadable.clear();
        }
        if !is_request || !self.unreadable.insert(message.device) {
            return Ok(());
        }
        if refusal == Refusal::KeyPending {
            self.opener.require_store(&message).await?;
        }
        let message = Received { body: Bytes::new(), ..message };
        if let Some(observer) = &mut self.on_unreadable {
            observer(&message, Error::unreadable(&message, refusal));
        }
        Ok(())
    }
}

fn subscription_ended_error() -> Error {
    Error::new(ErrorCode::Invalid, "the subscription has ended; open a new one")
}
