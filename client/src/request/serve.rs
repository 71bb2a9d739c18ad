//! Services: repliers that work on several requests at a time. The protocol is described in [`super::protocol`].

use std::fmt::Display;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use unibus_macros::compiled_once;
use unibus_proto::id::{RequestId, RoomId};
use unibus_proto::request::{INVITE, OFFSET, PART, REPLY, Selector, addressee, is_marked};
use unibus_proto::subject::Subject;

use super::dispatcher::{Dispatcher, DispatcherGuard};
use super::line::Listener;
use super::protocol::{failure_reply, ignore_transient};
use crate::bus::{Unibus, catch_panics, parse_room_id, parse_subject};
use crate::headers::FAILED;
use crate::transport::platform::{SharedPlatform, timeout};
use crate::transport::trace;
use crate::{Ack, Error, ErrorCode, Message, Received, RoomPublisher};

/// Default time limit of a handler. It is far longer than requesters wait, yet a hung handler frees its place.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A replier that is subscribed to its room, and answers requests once it [runs](Self::run).
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
/// let service = bus.serve("rpc.ping").await?.parallel(8).limit(100);
/// let service = service.handler_timeout(std::time::Duration::from_secs(30));
/// service.run(|_| async { Ok::<_, String>("pong") }).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "it answers requests only while it runs"]
pub struct Service {
    listener: Listener,
    sender: Arc<ServiceSender>,
    settings: Settings,
    handler_timeout: Duration,
}

/// The options of a [`Service`].
pub(super) struct Settings {
    pub parallel: usize,
    pub requests_max: u64,
    pub is_direct: bool,
}

/// A request that a handler works on.
pub struct Request {
    /// The question, with its sender.
    pub message: Received,
    id: RequestId,
    sender: Arc<ServiceSender>,
}

/// Publishes the messages of a service.
pub(super) struct ServiceSender {
    pub bus: Unibus,
    subject: Subject,
    room: RoomId,
    pub is_stored: bool,
    /// The current publisher; `None` after a failure, until the next message opens another one.
    publisher: Mutex<Option<Arc<RoomPublisher>>>,
}

#[compiled_once]
impl Unibus {
    /// Subscribes to the requests of a room. Any number of services share the work, and each request goes to one of
    /// them. Call [`Service::run`] to answer.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let service = bus.serve("rpc.upper").await?.parallel(8);
    /// service.run(|request| async move { str::from_utf8(&request.message.body).map(str::to_uppercase) }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn serve(&self, room: &str) -> Result<Service, Error> {
        let publisher = self.publisher(room).await?;
        let subject = parse_subject(room)?;
        let room = parse_room_id(publisher.room())?;
        let is_stored = publisher.room().policy.is_some_and(|policy| policy.persist);
        // The selector applies only in an ephemeral room, where the producer never changes.
        let selector = Selector::Replier(publisher.resume_point().producer());
        let listener = Listener::open(self, &subject, &publisher, selector).await?;
        let publisher = Mutex::new(Some(Arc::new(publisher)));
        let sender = Arc::new(ServiceSender { bus: self.clone(), subject, room, is_stored, publisher });
        let settings = Settings { parallel: 1, requests_max: u64::MAX, is_direct: true };
        Ok(Service { listener, sender, settings, handler_timeout: HANDLER_TIMEOUT })
    }
}

impl Service {
    /// Sets the maximum number of handlers that run at the same time. The default and the minimum are 1.
    ///
    /// See the example of [`Service`].
    pub fn parallel(mut self, handlers: usize) -> Self {
        self.settings.parallel = handlers.max(1);
        self
    }

    /// Sets the time after which a handler is cancelled, and its request has failed. The default is one hour, and
    /// `Duration::MAX` sets no limit.
    ///
    /// See the example of [`Service`].
    pub fn handler_timeout(self, limit: Duration) -> Self {
        Self { handler_timeout: limit, ..self }
    }

    /// Ends the service after it has answered this number of requests.
    ///
    /// See the example of [`Service`].
    pub fn limit(mut self, requests: u64) -> Self {
        self.settings.requests_max = requests;
        self
    }

    /// Sets whether a requester may send its next request directly to this service, within one second of the last one.
    /// Direct requests need half as many messages. They are the default in an ephemeral room, unless the service has a
    /// [limit](Self::limit). With `false`, every request first searches for a free replier.
    ///
    /// If the process ends within that second, without [stopping](Self::run_until) the service or
    /// [closing](Unibus::close) the bus, a direct request may end with `OUTCOME_UNKNOWN`. It finds another replier
    /// if the connection has closed before its node wrote the question, unless a subscriber reads all messages.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let service = bus.serve("rpc.charge").await?.direct(false);
    /// # Ok(())
    /// # }
    /// ```
    pub fn direct(mut self, is_allowed: bool) -> Self {
        self.settings.is_direct = is_allowed;
        self
    }

    /// Calls `observer` when a request cannot be decrypted or verified, and so stays unanswered. It gets the request
    /// without a body, and the reason. A requester is reported again only after one of its requests was readable.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let service = bus.serve("rpc.upper").await?.on_unreadable(|request, why| eprintln!("{}: {why}", request.user));
    /// # Ok(())
    /// # }
    /// ```
    pub fn on_unreadable(mut self, observer: impl FnMut(&Received, Error) + Send + 'static) -> Self {
        self.listener.on_unreadable = Some(Box::new(observer));
        self
    }

    /// Calls `handler` for each request, in a task of its own, and sends the result to the requester. Returns the
    /// number of answered requests once the [limit](Self::limit) is reached, or an error if the room can no longer be
    /// used.
    ///
    /// If a handler fails, panics, times out or returns an answer that is too large, the request fails with
    /// `SERVICE_FAILED`, and the service continues. The requester gets the text of the handler's error.
    ///
    /// Not cancel safe: dropping the future cancels the running handlers, whose requesters get `OUTCOME_UNKNOWN`. Use
    /// [`run_until`](Self::run_until) to shut down.
    ///
    /// ```no_run
    /// # async fn tour(service: unibus_client::Service) -> Result<(), Box<dyn std::error::Error>> {
    /// service.run(|request| async move { Ok::<_, String>(request.message.body) }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<F, A, E>(self, handler: impl FnMut(Request) -> F) -> Result<u64, Error>
    where
        F: Future<Output = Result<A, E>> + Send + 'static,
        A: Into<Message>,
        E: Display + 'static,
    {
        self.run_until(pending(), handler).await
    }

    /// Like [`run`](Self::run), until `stop` completes. The service then makes no more offers, answers the requests
    /// that it has accepted, and returns. Until about 1.5 s after its last answer, it stays to refuse
    /// [direct](Self::direct) requests, which then go to other repliers.
    ///
    /// Not cancel safe, for the same reason as [`run`](Self::run).
    ///
    /// ```no_run
    /// # async fn tour(service: unibus_client::Service) -> Result<(), Box<dyn std::error::Error>> {
    /// let stop = tokio::time::sleep(std::time::Duration::from_secs(60));
    /// service.run_until(stop, |_| async { Ok::<_, String>("pong") }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run_until<F, A, E>(
        self,
        stop: impl Future<Output = ()>,
        mut handler: impl FnMut(Request) -> F,
    ) -> Result<u64, Error>
    where
        F: Future<Output = Result<A, E>> + Send + 'static,
        A: Into<Message>,
        E: Display + 'static,
    {
        let mut stop = pin!(stop);
        let sender = self.sender;
        let mut guard = DispatcherGuard::new(Dispatcher::new(self.listener, sender.clone(), self.settings));
        let dispatcher = guard.dispatcher();
        loop {
            let is_stopping = dispatcher.is_stopping();
            let next = tokio::select! {
                biased;
                () = &mut stop, if !is_stopping => {
                    dispatcher.stop();
                    continue;
                }
                next = dispatcher.next() => next,
            };
            let Some((id, message)) = next else { return dispatcher.result() };

            // Headers that were copied from a failed reply must not turn the answer into a failure.
            let answer = |result: Result<A, E>| match result {
                Ok(answer) => answer.into().without(&[FAILED]),
                Err(error) => failure_reply(error.to_string()),
            };
            let traceparent = message.traceparent().map(Arc::from);
            let request = Request { message, id, sender: sender.clone() };
            let work = trace::continue_in_handler(traceparent, catch_panics(|| handler(request).map(answer)));
            let platform = sender.platform().clone();
            let limit = self.handler_timeout;
            let timed_out = move || Some(failure_reply(format!("the handler did not finish within {limit:?}")));
            dispatcher
                .start(id, async move { timeout(&platform, limit, work).await.unwrap_or_else(timed_out) }.boxed());
        }
    }
}

#[compiled_once]
impl Request {
    /// Shows the requester a part of the answer while the handler still works. `offset` is the number of bytes before
    /// the part. Parts may be lost, so the handler must still return the whole answer.
    ///
    /// Cancel safe: a cancelled part may be lost like any other.
    ///
    /// ```no_run
    /// # async fn tour(request: unibus_client::Request) -> Result<(), Box<dyn std::error::Error>> {
    /// request.show(0, "compiling\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn show(&self, offset: usize, part: impl Into<Message>) -> Result<(), Error> {
        self.sender.send_message(PART, self.id, part.into().without_routing().header(OFFSET, offset.to_string())).await
    }
}

impl ServiceSender {
    pub fn platform(&self) -> &SharedPlatform {
        &self.bus.client.core.platform
    }

    /// Returns whether a request is addressed to this service's current producer. A requester accepts an answer only
    /// from the producer that made the offer, so a request to a producer that has failed cannot be answered.
    pub fn is_addressed_to_self(&self, request: &Received) -> bool {
        let producer = self.publisher.lock().as_ref().map(|publisher| publisher.resume_point().producer());
        producer.is_some() && addressee(&request.headers) == producer
    }

    /// Returns the current publisher, and opens another one if the last one has failed.
    async fn publisher(&self) -> Result<Arc<RoomPublisher>, Error> {
        if let Some(publisher) = self.publisher.lock().clone() {
            return Ok(publisher);
        }
        let opened = Box::pin(self.bus.publisher(self.subject.as_str())).await?;
        if parse_room_id(opened.room())? != self.room {
            let message =
                format!("serve {}: the room was removed and created again; restart the service", self.subject);
            return Err(Error::new(ErrorCode::RoomClosed, message));
        }
        Ok(self.publisher.lock().get_or_insert_with(|| Arc::new(opened)).clone())
    }

    async fn send(&self, message: Message, defers_ack: bool) -> Result<Ack, Error> {
        let publisher = self.publisher().await?;
        let sent = publisher.send_uncounted(message, defers_ack).await;

        // Only the publisher of an ephemeral room outlives a failure. An invalid answer is the exception, because its
        // refusal must come from the same producer.
        if self.is_stored && sent.as_ref().is_err_and(|error| error.code != ErrorCode::Invalid) {
            self.publisher.lock().take_if(|current| Arc::ptr_eq(current, &publisher));
        }
        sent
    }

    pub async fn send_message(&self, kind: &str, id: RequestId, message: Message) -> Result<(), Error> {
        let message = message.header(kind, id.to_string());
        message.check()?;
        // A service outlasts its invitations, so the late acknowledgement of one does not delay the service's end.
        let defers_ack = is_marked(&message.headers, INVITE, id);
        ignore_transient(self.send(message, defers_ack).await)
    }

    /// Sends an answer, or a failure if the answer exceeds a limit on messages. Returns what was sent, for the case
    /// that the request is repeated.
    pub async fn reply(&self, id: RequestId, answer: Message, invites: bool) -> Result<Message, Error> {
        if invites {
            match self.send_message(REPLY, id, answer.clone().header(INVITE, id.to_string())).await {
                // The answer may fit the limits without the invitation.
                Err(error) if error.code == ErrorCode::Invalid => {}
                said => return said.map(|()| answer),
            }
        }
        match self.send_message(REPLY, id, answer.clone()).await {
            Err(error) if error.code == ErrorCode::Invalid => {
                let refusal = failure_reply(format!("the answer cannot be sent: {}", error.message));
                self.send_message(REPLY, id, refusal.clone()).await.map(|()| refusal)
            }
            said => said.map(|()| answer),
        }
    }
}
